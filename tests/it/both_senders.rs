//! Chooses the sender of each test, and the tests that have a second trial with the other sender. That
//! trial is named `NAME::builtin` or `NAME::librdkafka`.

use crate::support::sender::Sender;

/// Parts of the names of the tests of `exactly_once`. They begin with the built-in sender, because a
/// new stream with that delivery gets it.
const BUILTIN_FIRST: &[&str] = &[
    "exactly_once",
    "kafka_transaction",
    "a_witness_record_behind_an_open_transaction",
    "prefixes_change_in_the_middle_of_a_transaction",
    "recover_aborts_the_transaction_of_a_killed_worker",
];

/// The modules whose tests need librdkafka, or choose their senders themselves.
const ABOUT_SENDERS: &[&str] = &[
    "delivery::pool::",
    "delivery::sender_choice::",
    "delivery::senders::",
];

/// The beginnings of the full names of the tests that have a second trial.
const SELECTED: &[&str] = &[
    "delivery::error_causes::",
    "delivery::exactly_once::",
    "delivery::kills::a_kill_after_some_acknowledgements",
    "delivery::kills::a_kill_before_the_append",
    "delivery::kills::a_kill_between_the_append",
    "delivery::normal_operation::a_steady_stream",
    "delivery::normal_operation::kafka_is_reached_over_tls",
    "delivery::parked::a_kill_during_an_exactly_once_retry",
    "delivery::quarantine::a_dead_letter",
    "delivery::quarantine::an_event_that_only_the_broker_rejects",
    "delivery::quarantine::many_invalid_events",
    "delivery::record_bytes::batches_stay_below",
    "delivery::record_bytes::the_timestamp_is",
    "delivery::senders::a_partition_that_is_lost",
    "delivery::senders::a_witness_topic_that_is_deleted",
    "delivery::topics::a_topic_that_is_deleted",
    "delivery::topics::events_are_routed",
    "delivery::transactions::a_large_backlog",
    "deployment::hosted::a_new_prefix",
    "deployment::hosted::a_team_needs_acls",
    "differential::",
    "faults::broker_errors::",
    "faults::brokers::",
    "faults::clock::",
    "faults::commit_markers::kafka_4_2",
    "faults::disks::the_worker_survives_a_full_kafka_disk",
    "faults::fenced_brokers::",
    "faults::lost_topics::a_topic_recreated_under_the_worker",
    "faults::network_faults::",
    "faults::producers::",
    "faults::refusals::a_payload_that_only_the_broker_rejects",
    "faults::refusals::a_streaming_worker_notices_a_raised_limit",
    "faults::refusals::a_topic_recreated_with_fewer_partitions",
    "faults::refusals::an_oversized_payload",
    "faults::refusals::keys_keep_their_partitions",
    "faults::refusals::lowering_the_size_limit",
    "faults::refusals::the_invalid_event",
    "faults::round_trips::small_transactions",
    "faults::servers_fail::a_frozen_worker",
    "faults::servers_fail::kills_at_random",
    "faults::servers_fail::sigterm",
    "faults::servers_fail::the_worker_survives",
    "faults::servers_fail::the_worker_waits_until_a_deleted_topic",
    "migration::debezium_connectors::",
    "security::acls::",
    "security::logins::",
    "setup::init::the_oldest_kafka",
];

/// Parts of the names that are left out again.
const EXCEPTIONS: &[&str] = &[
    // Only librdkafka has the mechanism.
    "from_an_oidc_server",
    "survives_a_fenced_broker",
    // No worker streams.
    "exactly_once_requires",
    "only_the_common_name",
    "not_blamed_on_the_ca",
    "the_suggested_command",
    "the_acls_that_init_suggests",
    "the_acl_for_topics",
    // They test a command, and commands use librdkafka.
    "a_backfill_continues",
    "a_topic_counts_as_lost",
    "init_needs_no_create_acl",
    "recover_publishes_nothing",
    "::status_",
    // They test PostgreSQL's side.
    "postgresql",
    "a_copy_that_lacks",
    "a_corrupted_replication_message",
    "a_dead_walsender",
    "a_silent_sql_session",
    "a_slot_held_by",
    "a_table_added_during",
    "keeps_its_replication_connection",
];

/// The second trials of `make test`. All others are in the shards of the pre-release tests.
pub const ESSENTIAL: [&str; 2] = [
    "a_steady_stream_meets_the_delivery_guarantees",
    "kills_at_random_moments_lose_and_reorder_nothing",
];

/// Returns the sender of a test's first trial, and that of its second one.
pub fn in_order(name: &str) -> [Sender; 2] {
    let is_builtin_first = BUILTIN_FIRST.iter().any(|part| name.contains(part))
        && !ABOUT_SENDERS.iter().any(|start| name.starts_with(start));
    match is_builtin_first {
        true => [Sender::Builtin, Sender::Librdkafka],
        false => [Sender::Librdkafka, Sender::Builtin],
    }
}

pub fn includes(name: &str) -> bool {
    SELECTED.iter().any(|start| name.starts_with(start))
        && !EXCEPTIONS.iter().any(|part| name.contains(part))
}

/// Fails if a renamed test has left an entry without effect.
pub fn assert_entries_match(names: &[String]) {
    for entry in [
        BUILTIN_FIRST,
        ABOUT_SENDERS,
        SELECTED,
        EXCEPTIONS,
        &ESSENTIAL,
    ]
    .concat()
    {
        let is_used = names.iter().any(|name| name.contains(entry));
        assert!(is_used, "no test matches {entry} in both_senders.rs");
    }
}
