//! Every finding that `check` can report, by severity. A finding's name is its variant in snake case,
//! and is stable across releases. A name is listed under each severity that it can have.
//!
//! Each variant's doc comment is its description in the manual: one line of at most 15 words.

use strum::{IntoStaticStr, VariantArray};

/// A condition under which the worker would not start, would stop or lose events, or the application's own statements fail.
#[derive(Clone, Copy, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Fault {
    /// The brokers belong to another cluster than the recorded one.
    AnotherKafkaCluster,
    /// A configured column is missing, or has a type that cannot be published.
    Column,
    /// The command that `--for` names would refuse to run.
    CommandRefuses,
    /// Two connections to one address reached different servers.
    DifferentServers,
    /// An Avro schema has encryption rules, which the worker does not execute.
    EncryptionRules,
    /// `postgres.failover` is true, but the server is older than PostgreSQL 17.
    FailoverUnsupported,
    /// The worker has halted at a row that the cutover trigger did not mark.
    Fence,
    /// The cutover trigger is missing or disabled.
    FenceMissing,
    /// The replication slot and the position row disagree, so events might be missing.
    Gap,
    /// A handback was interrupted, so new events are held back.
    HandbackUnfinished,
    /// The server is not the one from which events were published so far.
    Identity,
    /// The Kafka user may not read a topic that the command must read.
    KafkaRead,
    /// The brokers reject the login, the TLS handshake or the protocol.
    KafkaRefused,
    /// librdkafka rejects the client settings.
    KafkaSettings,
    /// The brokers do not respond.
    KafkaUnreachable,
    /// The Kafka user may not write to any topic.
    KafkaWrite,
    /// A prefix cannot be added, because every role may call `pg_logical_emit_message`.
    MessagesFromAnyRole,
    /// Kafka rejects the settings in `kafka.new_topics`.
    NewTopics,
    /// A query failed, so the remaining PostgreSQL checks were skipped.
    NotChecked,
    /// The replication slot and the position row have not been created.
    NotSetUp,
    /// The configured tables or prefixes differ from those that were set up for the slot.
    OutboxTables,
    /// The role does not own a schema, table, publication or function that the command needs.
    Ownership,
    /// A new outbox is partitioned, which can lose events on PostgreSQL 14.
    PartitionedOutbox,
    /// `kafka.partitioner` differs from the recorded partitioner.
    PartitionerChanged,
    /// A topic has fewer partitions than recorded.
    PartitionsGone,
    /// The worker has halted at an event that cannot be published.
    Poison,
    /// The connection goes through a connection pooler.
    Pooler,
    /// The replication slot has no position row.
    PositionMissing,
    /// The user or the password cannot be obtained.
    PostgresCredentials,
    /// PostgreSQL rejects the login.
    PostgresRefused,
    /// No primary server responds.
    PostgresUnreachable,
    /// The role lacks privileges that the command uses.
    Privileges,
    /// The publication differs from the definition that `init` recorded.
    PublicationChanged,
    /// The publication has a column list for an outbox table.
    PublicationColumns,
    /// An outbox table is in the publication's EXCEPT list.
    PublicationExcept,
    /// The publication's row filter does not agree with `postgres.row_filter`.
    PublicationFilter,
    /// The replication slot exists, but its publication does not.
    PublicationMissing,
    /// `postgres.publication` is not the publication that the slot was set up with.
    PublicationName,
    /// A partitioned table is published without `publish_via_partition_root`.
    PublicationRoot,
    /// The publication does not publish inserts.
    PublicationWithoutInserts,
    /// An outbox table is not in the publication.
    PublicationWithoutTable,
    /// Automatic recovery has declined to replace the lost slot.
    RecoveryDeclined,
    /// The schema registry rejects the credentials.
    RegistryDenied,
    /// The schema registry does not respond.
    RegistryUnreachable,
    /// UPDATE and DELETE fail on a published table, because it has no replica identity.
    ReplicaIdentity,
    /// A partition has fewer in-sync replicas than `min.insync.replicas`.
    ReplicasInSync,
    /// A replication connection cannot be opened, although the role has REPLICATION.
    ReplicationConnection,
    /// `max_replication_slots` leaves too few free slots to create the worker's.
    ReplicationSlots,
    /// The role lacks the REPLICATION attribute.
    RoleReplication,
    /// Stored rows match no slot's row filter, and are never published.
    RowFilterGap,
    /// Row-level security may hide outbox rows from the role.
    RowSecurity,
    /// The registered schema is not an Avro schema that the worker can use.
    SchemaUnusable,
    /// Schema `outbox_tailer` belongs to another version of this program.
    SchemaVersion,
    /// The replication slot is sealed for a move to another server.
    Sealed,
    /// Two servers in `postgres.url` accept writes.
    SeveralPrimaries,
    /// The slot is not a permanent logical slot in this database that uses pgoutput.
    SlotKind,
    /// The replication slot is invalidated.
    SlotLost,
    /// The position row exists, but its replication slot does not.
    SlotMissing,
    /// The replication slot cannot be streamed yet.
    SlotNotReady,
    /// The next checkpoint may invalidate the replication slot.
    SlotUnreserved,
    /// `postgres.url` leads to a standby server, and to no primary.
    StandbyEndpoint,
    /// The schema registry lacks a configured subject or version.
    SubjectMissing,
    /// `synchronized_standby_slots` lists a slot that no standby server is using.
    SynchronizedStandby,
    /// `synchronous_standby_names` also matches the worker's connection.
    SynchronousStandby,
    /// An outbox table or one of its partitions is not an ordinary, WAL-logged table.
    TableKind,
    /// A configured outbox table does not exist.
    TableMissing,
    /// The brokers report an error for a topic.
    TopicBroken,
    /// The Kafka user may not describe a topic.
    TopicDenied,
    /// A topic that is configured, or that stored rows are routed to, does not exist.
    TopicMissing,
    /// The events are routed to more topics than `kafka.topics_max` allows.
    TopicsMax,
    /// The Kafka user may not use the worker's transactional ids.
    TransactionsDenied,
    /// A Kafka transaction cannot be initialized.
    TransactionsSilent,
    /// The cutover trigger is needed, and cannot set the ownership column.
    Unfenceable,
    /// A new stream could not have updates, and `postgres.updates` is not `false`.
    UpdatesMissing,
    /// `wal_level` is not `logical`, nor `replica` on PostgreSQL 19 or later.
    WalLevel,
    /// No walsender is free for the worker.
    WalSenders,
    /// The witness cannot be read or written.
    Witness,
    /// The witness topic does not exist, although `init` has been run or cannot create it.
    WitnessTopic,
    /// The running worker reports that it cannot publish.
    WorkerBlocked,
    /// The role that `postgres.worker_role` names does not exist.
    WorkerRole,
}

/// A condition that may cause trouble later, although the worker can run. `check --accept` takes these names.
#[derive(Clone, Copy, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Warning {
    /// `message.max.bytes` in `kafka.properties` is below a topic's size limit.
    ClientSizeLimit,
    /// CloudNativePG does not synchronize the replication slot to its standby servers.
    CloudnativepgSlot,
    /// A column's type does not suit its role in the record, or `delayed`.
    ColumnType,
    /// A dead-letter topic deletes old records.
    DeadLetterRetention,
    /// Rows that are meant for later would be published before they are due.
    DelayedRows,
    /// The DEFAULT partition of an outbox table contains events.
    EventsInDefaultPartition,
    /// The timestamps of stored rows are already older than their topic's retention.
    ExpiredTimestamp,
    /// `idle_replication_slot_timeout` is shorter than three days.
    IdleTimeout,
    /// A prefix looks like a pattern, but is taken literally.
    IgnoredPrefix,
    /// PostgreSQL does not convert logical decoding messages from the database's encoding to UTF-8.
    MessagesEncoding,
    /// Every role may call `pg_logical_emit_message`, and so publish events.
    MessagesFromAnyRole,
    /// Avro keys have a length prefix, which Confluent's wire format lacks.
    KeyLengthPrefix,
    /// The key schema is about to change, which moves keys to other partitions.
    KeySchema,
    /// The events of one key can have different key schemas.
    KeySubject,
    /// Rows wait for a poller although the cutover is complete.
    LeftToPollers,
    /// A topic's `min.insync.replicas` is 1, or is not below its replication factor.
    MinInsyncReplicas,
    /// The stored rows lack the JSON member that is the payload.
    MissingPayload,
    /// The records contain only the length of the event id.
    NoIds,
    /// An id or key column allows NULL, which halts the worker.
    NullableColumn,
    /// A long-running transaction retains WAL, and delays the creation of a slot.
    OldTransaction,
    /// No column reliably sorts the stored events of a key for `recover`.
    Order,
    /// Events are parked.
    Parked,
    /// Another producer of a topic uses a different partitioner.
    Partitioner,
    /// A topic has more partitions than the partitioner uses.
    PartitionsGrown,
    /// Patroni does not keep the replication slot as a permanent slot.
    PatroniSlot,
    /// A table pattern matches no table.
    PatternUnmatched,
    /// A host other than the primary is a connection pooler.
    Pooler,
    /// The user or the password for a host other than the primary cannot be obtained.
    PostgresCredentials,
    /// A host other than the primary rejects the login.
    PostgresRefused,
    /// A host other than the primary does not respond.
    PostgresUnreachable,
    /// An old prepared transaction retains WAL, and delays the creation of a slot.
    PreparedTransaction,
    /// The role will need privileges on schema `outbox_tailer` once that exists.
    PrivilegesAfterInit,
    /// The publication was altered, but matches its recorded definition again.
    PublicationChanged,
    /// The publication covers all tables, so an outbox table can be excluded unnoticed.
    PublicationAllTables,
    /// The publication has more than the inserts and updates of the outbox tables.
    PublicationExcess,
    /// The publication may have been created or altered after the replication slot.
    PublicationYoungerThanSlot,
    /// Something other than `prune` deletes outbox rows, so automatic recovery would decline.
    RecoveryDeletes,
    /// No column reliably orders the events of a key, so automatic recovery could decline.
    RecoveryOrder,
    /// The Kafka user may not read the topics, which automatic recovery must do.
    RecoveryRead,
    /// A prefix, a copied database or the daily limit rules out automatic recovery.
    RecoveryUnavailable,
    /// Without a witness, automatic recovery cannot recognize a restored copy.
    RecoveryWitness,
    /// Different events on one topic can have the same id.
    RepeatedIds,
    /// A topic has fewer than three replicas.
    ReplicationFactor,
    /// No replication slot is free for `peek` or for recreating the worker's slot.
    ReplicationSlots,
    /// The server uses so many transaction ids within `prune.retention` that pruning stops.
    RetentionTooLong,
    /// An outbox table contains rows that a new replication slot will not stream.
    RowsBeforeSlot,
    /// Stored rows do not fit the current Avro schemas.
    RowsUnfit,
    /// A schema that is in use has been deleted from the registry.
    SchemaDeleted,
    /// Another slot already streams the table to the same topic.
    SecondSlot,
    /// The replication slot lacks the failover option.
    SlotFailover,
    /// A failover to one of the standby servers would lose the replication slot.
    StandbySlot,
    /// A subscription replicates rows into an outbox table.
    Subscription,
    /// No temporary file can be created for a large transaction or comparison.
    TemporaryDirectory,
    /// The server lacks its timeline history file.
    TimelineHistory,
    /// An event topic is compacted.
    TopicCompacted,
    /// A topic has lost events that it had acknowledged.
    TopicLostEvents,
    /// A topic that a later event might be routed to does not exist.
    TopicMissing,
    /// A topic's configuration cannot be read.
    TopicSettingsDenied,
    /// The brokers do not support DescribeConfigs.
    TopicSettingsUnsupported,
    /// A topic's `max.message.bytes` is below the broker default.
    TopicSizeLimit,
    /// A topic rejects the timestamps that events have after a long outage.
    TopicTimeLimit,
    /// An `OTEL_*` variable is unusable, so the worker exports no spans.
    TraceSettings,
    /// A topic allows an out-of-sync replica to become leader.
    UncleanElection,
    /// The cutover trigger could not set the ownership column if pollers use the table.
    Unfenceable,
    /// An object can fit several branches of an Avro union.
    UnionAmbiguous,
    /// The role cannot read the ownership column, to detect that the pollers have finished.
    UnseenPollers,
    /// Tables match a pattern, but `init` has not added them.
    UnstreamedTables,
    /// The server's major version is newer than those that were tested.
    UntestedVersion,
    /// Continuous verification has not found a matching record for some events.
    UnverifiedEvents,
    /// The stream cannot apply every update, and `postgres.updates` is not `false`.
    UpdatesMissing,
    /// Verification passes fail, lack a privilege, or do not run for another slot.
    VerificationDelayed,
    /// `max_slot_wal_keep_size` is below `max_wal_size`.
    WalLimit,
    /// No walsender is free for a worker that takes over.
    WalSenders,
    /// Nothing limits the WAL that the replication slot retains.
    WalUnlimited,
    /// The last record of the witness topic can expire.
    WitnessTopic,
}

/// Information, or something that could not be verified. A note does not affect the exit code.
#[derive(Clone, Copy, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Note {
    /// PostgreSQL 14 can omit the events of a partition that was filled before its attachment.
    AttachedPartitions,
    /// The worker will recover a lost slot by itself.
    AutomaticRecovery,
    /// `kafka.sender` is not set, and the built-in sender would need fewer requests.
    BuiltinSender,
    /// CloudNativePG does not synchronize the replication slot, but `recover.automatic` is set.
    CloudnativepgSlot,
    /// `key`, `id` or `order` lists several existing columns, but only the first is used.
    ColumnList,
    /// Kafka 4.3.0 to 4.4.0 can lose or duplicate `exactly_once` records of a leaderless partition.
    CommitMarkers,
    /// A password or token is configured for a connection without TLS.
    CredentialsWithoutTls,
    /// Every row has a due time, which the worker ignores.
    DelayedRows,
    /// The database encoding is not UTF-8.
    Encoding,
    /// Another replication slot is inactive, and retains more WAL than `max_wal_size`.
    InactiveSlot,
    /// `security.protocol` disables the configured Kafka login or TLS settings.
    KafkaSecurityIgnored,
    /// A key subject has a newer version than the one that keys stay with.
    KeySchema,
    /// Logical decoding messages cannot be recovered or verified.
    MessagesUnrecoverable,
    /// Nothing has pruned the outbox for 2^31 transactions, so old rows will seem new.
    NeverPruned,
    /// `check --offline` has skipped a command, a plugin or an absent file.
    NotChecked,
    /// Events were left out of the stream, and are recorded in `outbox_tailer.not_streamed`.
    NotStreamed,
    /// An earlier release created the cutover trigger.
    OldTrigger,
    /// This is how `recover` sorts the stored events of a key.
    Order,
    /// The column that sorts stored events could not be compared with its sequence.
    OrderUnchecked,
    /// Stored rows match no slot's row filter, as `other_rows` declares.
    OtherRows,
    /// It could not be verified that Patroni keeps the replication slot.
    PatroniSlot,
    /// The worker's role cannot log in, so its members need REPLICATION themselves.
    RoleLogin,
    /// `~/.postgresql/root.crt` exists, but is not used.
    RootCertificateIgnored,
    /// Every inserted row has been deleted, so there are none to republish.
    RowsDeleted,
    /// The stored rows could not all be tried against the configuration.
    RowsUntried,
    /// Another slot streams the table to the same topic.
    SecondSlot,
    /// Some standby servers cannot be reached through `postgres.url`.
    StandbysNotAsked,
    /// Other hosts can reach `observe.listen`, but do not get the status page.
    StatusPageLocal,
    /// The worker's role is a superuser.
    Superuser,
    /// `topic` has changed, and `init` has not recorded that.
    TopicChanged,
    /// The role cannot read the columns that determine the topic.
    TopicsUnchecked,
    /// An `OTEL_*` variable is ignored, but spans are exported.
    TraceSettings,
    /// The role cannot see how long some transactions have been open.
    TransactionsHidden,
    /// A row is published as it was inserted, because that was chosen.
    UpdatesOff,
    /// Verification passes read more than 50 GB a day from the outbox tables.
    VerificationCost,
    /// `prune` deletes rows without proof.
    VerificationOff,
    /// A certificate of the PostgreSQL server has a weak key.
    WeakKey,
    /// The worker connects with the table owner's privileges, despite `postgres.worker_role`.
    WorkerAsOwner,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::hazards::Hazard;

    fn names<K: Copy + VariantArray + Into<&'static str>>() -> Vec<&'static str> {
        K::VARIANTS.iter().map(|kind| (*kind).into()).collect()
    }

    #[test]
    fn every_hazard_is_a_warning() {
        for hazard in Hazard::ALL {
            assert!(names::<Warning>().contains(&hazard.name()), "{hazard:?}");
        }
    }

    #[test]
    fn every_finding_has_a_short_description() {
        let table = include_str!("kinds.rs")
            .split("#[cfg(test)]")
            .next()
            .unwrap();
        let rows = Vec::from_iter(table.lines().filter_map(|line| line.strip_prefix("    ")));
        for row in rows.chunks(2) {
            let description = row[0].strip_prefix("/// ").expect(row[0]);
            assert!(description.split(' ').count() <= 15, "{description}");
        }
    }
}
