//! Queries PostgreSQL and Kafka for `status`, each with a timeout of a few seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use futures_util::TryFutureExt as _;
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use crate::check::{with_real_owner, worker::WorkerStatus};
use crate::config::Config;
use crate::core::{Diagnostic, Lsn, pgoutput};
use crate::error::{Cause, Error, ErrorKind, Result};
use crate::kafka::admin::topics::is_other_cluster;
use crate::kafka::{self, Cluster, ClusterMetadata};
use crate::output::seconds;
use crate::postgres::{
    self, Query, query::Params, replication::ReplicationSession, time::system_time,
};
use crate::prune::wraparound;
use crate::recovery::{RecoveryPhase, RecoveryProgress, running_recovery};
use crate::setup::open_transactions::{self, OpenTransaction};
use crate::state::rows::ownership::OwnershipPhase;
use crate::state::rows::pruning::PruningStatus;
use crate::state::rows::verification::{self, VerificationStatus};
use crate::state::rows::watermark;
use crate::state::slot::diagnosis::StartProblem;
use crate::state::slot::position::destinations::unrecorded_change;
use crate::state::slot::recovery::{self, PastRecovery};
use crate::state::slot::snapshot::StateSnapshot;
use crate::state::tables::{self, Scope};
use crate::state::undelivered::lost_topics::TopicNotes;
use crate::state::undelivered::owed::Owed;
use crate::state::undelivered::{dead_letters, not_streamed};
use crate::worker::observe::slot::{self, IDLE_BYTES, SampledSlot, SlotSample};
use crate::worker::observe::trend::OBSERVATION_MIN;

/// The timeout for all queries to PostgreSQL, or to Kafka.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(4);
/// The timeout for connecting, and for each request to Kafka. It is shorter, so that the client can
/// report why it failed.
pub(super) const CONNECT_LIMIT: Duration = Duration::from_secs(3);

/// The state of the slot and of the worker's tables, as read from PostgreSQL.
pub(super) struct PostgresStatus {
    pub sample: SlotSample,
    /// See [`SlotSample::headroom_bytes`].
    pub headroom: Option<u64>,
    /// The time and redo LSN of the last checkpoint.
    pub checkpoint: Option<(SystemTime, Lsn)>,
    /// `None` if reading it failed.
    pub owed: Option<Owed>,
    /// The number of dead letters that were not released. `None` if reading it failed.
    pub dead_letters: Option<u64>,
    pub not_streamed: Option<Diagnostic>,
    /// The tables that match a pattern and that `init` has not added.
    pub unstreamed_tables: Vec<String>,
    /// The dropped tables that the worker has not forgotten yet.
    pub dropped_tables: Vec<String>,
    /// The partition count that the partitioner uses for each topic.
    pub partition_counts: BTreeMap<String, i32>,
    /// The id of the Kafka cluster that is recorded in the position row.
    pub cluster: Option<String>,
    pub topic_notes: TopicNotes,
    /// Describes a change of `topic` that `init` has not recorded.
    pub topic_change: Option<Diagnostic>,
    /// `None` if continuous verification is off.
    pub verification: Option<VerificationStatus>,
    /// `None` if the worker does not prune, or has not tried yet.
    pub pruning: Option<PruningStatus>,
    pub retention_too_long: Option<Diagnostic>,
    /// Set if nothing has pruned for so long that old rows will appear to be new.
    pub never_pruned: Option<Diagnostic>,
    pub refusal: Option<Error>,
    /// Whether only a worker's record shows the refusal, whose cause might be gone.
    pub is_refusal_recorded: bool,
    /// The progress of the worker or the command that is recovering the slot.
    pub recovery: Option<RecoveryProgress>,
    /// The oldest transaction that the recovery or the walsender is waiting for.
    pub blocking: Option<OpenTransaction>,
    /// The oldest transaction for which the slot retains WAL, if most of that WAL is confirmed.
    pub retaining: Option<OpenTransaction>,
    pub last_recovery: Option<PastRecovery>,
    /// Set if the publication was altered but matches its recorded definition again. The worker
    /// verifies that automatically.
    pub altered: Option<Error>,
    /// The phase of the cutover or handback, if pollers have ever delivered this outbox.
    pub phase: Option<OwnershipPhase>,
}

impl PostgresStatus {
    pub(super) fn slot(&self) -> Option<&SampledSlot> {
        self.sample.slot.as_ref()
    }

    pub(super) fn parked_events(&self) -> u64 {
        self.owed.as_ref().map_or(0, |owed| owed.parked_events)
    }

    /// Returns how long before the sample `time` was.
    pub(super) fn age(&self, time: SystemTime) -> Duration {
        self.sample.at.duration_since(time).unwrap_or_default()
    }

    /// Estimates the lag in time from a single sample.
    ///
    /// The age of the position row is not enough, because a worker also updates it while it is
    /// behind. So this interpolates from the last checkpoint, which is the only earlier LSN whose
    /// time is known.
    pub(super) fn lag(&self) -> Option<Duration> {
        let mut lag = self.sample.estimated_lag()?;
        let unconfirmed = self.sample.unconfirmed_bytes()?;
        if let Some((since, written)) = self.since_checkpoint()
            && unconfirmed >= IDLE_BYTES
        {
            // The fraction is 1 if the slot is at or before the checkpoint.
            let part = (unconfirmed as f64 / written.max(1) as f64).min(1.0);
            if part >= 1.0 || self.sample.is_active() {
                lag = lag.max(since.mul_f64(part));
            }
        }
        Some(lag)
    }

    /// Returns whether `worker` was the last one to acquire the slot.
    pub(super) fn was_acquired_by(&self, worker: &WorkerStatus) -> bool {
        let last = self
            .sample
            .row
            .as_ref()
            .and_then(|row| row.instance.as_ref());
        last.is_some_and(|last| last.starts_with(&format!("{}/", worker.instance)))
    }

    /// Describes how long the slot has been inactive. Before PostgreSQL 17 only an upper bound is known:
    /// the time since the last position write.
    pub(super) fn inactivity(&self) -> String {
        let written = self.sample.row.as_ref().map(|row| self.age(row.updated_at));
        match self.slot().and_then(|slot| slot.inactive) {
            Some(inactive) => duration(inactive),
            None => format!("at most {}", duration(written.unwrap_or_default())),
        }
    }

    /// Estimates the time until a slot that does not advance is invalidated, at the WAL rate since
    /// the last checkpoint. Returns `None` if that checkpoint is too recent.
    pub(super) fn until_lost(&self) -> Option<Duration> {
        let (since, written) = self.since_checkpoint()?;
        // Full-page writes inflate the rate just after a checkpoint.
        slot::until_lost(self.headroom, written.cast_signed(), since)
            .filter(|_| since >= OBSERVATION_MIN || self.headroom == Some(0))
    }

    /// Returns the time since the last checkpoint and the bytes of WAL written since then.
    fn since_checkpoint(&self) -> Option<(Duration, u64)> {
        let (at, end) = self.checkpoint?;
        Some((
            self.age(at),
            u64::from(self.sample.wal_end).saturating_sub(end.into()),
        ))
    }
}

pub(super) fn duration(time: Duration) -> String {
    seconds(time.as_secs_f64())
}

/// Returns the state in PostgreSQL, the metadata of the configured topics, and the topics that have
/// lost acknowledged events. A missing topic is a transient error.
pub(super) async fn servers(
    config: &Config,
) -> (
    Result<PostgresStatus>,
    Result<ClusterMetadata>,
    BTreeSet<String>,
) {
    let server = async {
        let server = postgres_in_time(config).await;
        let mut lost = BTreeSet::new();
        if let Ok(server) = &server {
            lost = server
                .topic_notes
                .compare_offsets(config, CONNECT_LIMIT)
                .await
                .lost;
        }
        (server, lost)
    };
    let kafka = async {
        let mut kafka = config.kafka.clone();
        kafka.brokers_report_limits = false; // `status` does not need the topics' size limits
        let cluster = Cluster::new(&kafka).with_timeout(CONNECT_LIMIT);
        let silent = |_| Error::transient(format!("no answer from Kafka at {}", kafka.brokers));
        timeout(TIME_LIMIT, cluster.preflight(config.topics()))
            .await
            .map_err(silent)?
    };
    let ((server, mut lost), kafka) = tokio::join!(server, kafka);
    // Recorded offsets cannot be compared with those of a different cluster.
    if let (Ok(server), Ok(kafka)) = (&server, &kafka)
        && is_other_cluster(
            server.cluster.as_deref().unwrap_or_default(),
            &kafka.cluster,
        )
    {
        lost.clone_from(&server.topic_notes.lost);
    }
    (server, kafka, lost)
}

pub(super) async fn postgres_in_time(config: &Config) -> Result<PostgresStatus> {
    let limit = TIME_LIMIT + config.postgres.password_timeout();
    let silent = |_| {
        Error::transient(format!(
            "PostgreSQL did not respond within {} s",
            limit.as_secs()
        ))
    };
    let read = postgres(config).or_else(async |e| Err(with_real_owner(config, e).await));
    timeout(limit, read).await.map_err(silent)?
}

/// Fails with a configuration error if `init` has not been run or the configuration is wrong.
async fn postgres(config: &Config) -> Result<PostgresStatus> {
    let mut settings = config.postgres.clone();
    // Divide the timeout, so that one unreachable host leaves time for the others.
    let hosts = settings.url.get_hosts().len().max(1) as u32;
    settings.connect_timeout = settings.connect_timeout.min(CONNECT_LIMIT / hosts);
    let sql = postgres::connect(&settings).await?;
    let client = &sql.client;
    let config = &tables::expand(client, config, Scope::Streamed).await?;
    let name = &config.postgres.slot;
    let sample = slot::read(client, name).await?;
    let mut snapshot = StateSnapshot::of(client, config, None).await?;
    // Only the witness shows whether a slot that is ahead of the position row is a gap. A running
    // worker has decided that already, and a Kafka outage is reported separately.
    if !sample.is_active() && matches!(snapshot.start(), Err(StartProblem::SlotAhead(_))) {
        let with_witness = async {
            let mut session = ReplicationSession::connect(&settings, &sql.endpoint).await?;
            StateSnapshot::of(client, config, Some(&mut session)).await
        };
        if let Ok(Ok(complete)) =
            timeout(CONNECT_LIMIT + settings.password_timeout(), with_witness).await
        {
            snapshot = complete;
        }
    }
    let (mut refusal, mut altered) = (None, None);
    let problem = snapshot.problems().into_iter().next();
    let is_refusal_recorded = matches!(problem, Some(StartProblem::Recorded(_)));
    match problem {
        // A missing slot is expected after a handback.
        _ if snapshot.phase == Some(OwnershipPhase::Returned) => snapshot.row = None,
        None | Some(StartProblem::NotReady(_)) => {}
        Some(problem @ StartProblem::PublicationAltered(_)) => altered = Some(problem.error()),
        Some(problem) => {
            let error = problem.error();
            refusal = Some(
                match snapshot.row.as_ref().and_then(|row| row.refusal.as_ref()) {
                    _ if error.kind == ErrorKind::Usage => return Err(error),
                    // The record adds why automatic recovery has declined.
                    Some(record) if record.is_declined() && record.error().kind == error.kind => {
                        record.error()
                    }
                    _ => error,
                },
            );
        }
    }
    let topic_change = match &snapshot.row {
        Some(row) => unrecorded_change(client, config, row).await.unwrap_or(None),
        None => None,
    };
    let (partition_counts, cluster) = snapshot
        .row
        .map(|row| (row.partitions, row.kafka_cluster))
        .unwrap_or_default();
    let checkpoint = "SELECT checkpoint_time, redo_lsn FROM pg_control_checkpoint()";
    let owed = Owed::read(client, config).await.ok();
    let left_out = owed
        .as_ref()
        .map(|owed| owed.not_streamed)
        .unwrap_or_default();
    // In its first phase, `recover` has yet to find out that a worker is streaming.
    let is_streaming = sample.is_active() && refusal.is_none();
    let recovery = running_recovery(client, name)
        .await?
        .filter(|progress| !is_streaming || progress.phase != RecoveryPhase::Check);
    let oldest = |found: Result<Vec<OpenTransaction>>| found.ok()?.into_iter().next();
    let blocking = match sample.slot.as_ref().and_then(|slot| slot.active_pid) {
        _ if recovery.is_some() => oldest(open_transactions::blocking(client, None).await),
        None => None,
        walsender => oldest(open_transactions::blocking(client, walsender).await),
    };
    let mut retaining = None;
    if sample.retained_bytes().map(|bytes| bytes / 2) > sample.unconfirmed_bytes() {
        retaining = oldest(open_transactions::holding_back(client, name).await);
    }
    Ok(PostgresStatus {
        headroom: sample.headroom_bytes(config.observe.wal_budget_bytes),
        sample,
        checkpoint: client
            .one("read the last checkpoint", checkpoint, &[])
            .await
            .ok(),
        recovery,
        blocking,
        retaining,
        last_recovery: recovery::last_automatic(client, name).await.unwrap_or(None),
        owed,
        dead_letters: dead_letters::count(client, name).await.ok(),
        not_streamed: not_streamed::describe(client, &config.postgres, left_out).await,
        unstreamed_tables: config.matches.unstreamed_names(),
        dropped_tables: config.matches.dropped_names(),
        verification: verification::read(client, name)
            .await
            .unwrap_or(None)
            .map(|row| row.status)
            .filter(|status| status.is_relevant(config)),
        pruning: match config.prune.retention {
            Some(retention) => PruningStatus::read_with_beginning(client, name, retention)
                .await
                .unwrap_or(None),
            None => PruningStatus::read_without_retention(client, name)
                .await
                .unwrap_or(None),
        },
        retention_too_long: wraparound::check_configured(client, config)
            .await
            .unwrap_or(None),
        never_pruned: watermark::check_age(client, config).await.unwrap_or(None),
        topic_notes: TopicNotes::read(client, config, name)
            .await
            .unwrap_or_default(),
        topic_change,
        phase: snapshot.phase,
        partition_counts,
        cluster,
        refusal,
        is_refusal_recorded,
        altered,
    })
}

/// Returns a topic that the slot has used, and that Kafka says does not exist. `configured` and
/// `lost` are results of [`servers`].
pub(super) async fn deleted_topic(
    config: &Config,
    server: &PostgresStatus,
    configured: &Result<ClusterMetadata>,
    lost: &BTreeSet<String>,
) -> Option<String> {
    if let Err(e) = configured {
        let Some(Cause::MissingTopic(topic)) = e.typed_cause() else {
            return None;
        };
        let was_used = lost.contains(topic) || server.partition_counts.contains_key(topic);
        return was_used.then(|| topic.clone());
    }
    if lost.is_empty() {
        return None;
    }
    // The topics that column values choose are not among the configured ones.
    let cluster = Cluster::new(&config.kafka).with_timeout(CONNECT_LIMIT);
    let existing = cluster.existing_topics(lost.iter().cloned().collect());
    let existing = timeout(TIME_LIMIT, existing).await.ok()?.ok()?.topics;
    lost.iter().find(|it| !existing.contains_key(*it)).cloned()
}

/// Returns the witness topic if Kafka says that it does not exist.
pub(super) async fn missing_witness(config: &Config) -> Option<&str> {
    let topic = config.witness.topic()?;
    let exists = timeout(TIME_LIMIT, kafka::exists(&config.kafka, topic)).await;
    matches!(exists, Ok(Ok(false))).then_some(topic)
}

/// How long to wait for the slot to advance: three times the default of
/// `worker.position_interval_ms`.
const WATCH_FOR: Duration = Duration::from_millis(300);
/// Decoding stops after the transaction that reaches this number of messages.
const MESSAGES_MAX: i32 = 1000;

pub(super) enum SlotProgress {
    /// The slot has advanced just now, or its worker reports that it streams.
    Advancing,
    /// The slot has confirmed every event.
    Idle,
    /// The oldest event that the slot has not confirmed was committed this long ago.
    Pending(Duration),
}

/// Waits briefly for the slot to advance. If it does not, searches it for unconfirmed events. This
/// shows from PostgreSQL alone whether events are being published, for when no worker reports that.
///
/// The slot's distance from the end of WAL is not enough: a few pending events are no larger than
/// the WAL of other tables, which a healthy worker also leaves unconfirmed.
pub(super) async fn probe(config: &Config, before: &SlotSample) -> Result<SlotProgress> {
    let confirmed = |sample: &SlotSample| sample.slot.as_ref()?.confirmed;
    let probed = async {
        let client = &postgres::connect(&config.postgres).await?.client;
        let has_advanced = async || {
            let now = slot::read(client, &config.postgres.slot).await;
            now.is_ok_and(|now| before.is_active() && confirmed(&now) > confirmed(before))
        };
        if before.is_active() {
            sleep(WATCH_FOR).await;
        }
        if !has_advanced().await {
            let config = tables::expand(client, config, Scope::Streamed).await?;
            let pending = oldest_event(client, &config).await;
            if !has_advanced().await {
                return pending;
            }
        }
        Ok(SlotProgress::Advancing)
    };
    timeout(TIME_LIMIT, probed)
        .await
        .map_err(|_| Error::transient("timed out while checking the slot for pending events"))?
}

/// Finds the oldest unconfirmed event by decoding a temporary copy of the slot, so that the slot
/// itself stays available.
async fn oldest_event(client: &Client, config: &Config) -> Result<SlotProgress> {
    let what = "read a temporary copy of the replication slot";
    let copy = format!("outbox_tailer_status_{:016x}", fastrand::u64(..));
    client.script(what, "SET statement_timeout = 1000").await?;
    let create = "SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, true)";
    client
        .run(what, create, &[&config.postgres.slot, &copy])
        .await?;
    // An insert begins with I and its table's OID, a commit with C, and a transactional message with M, 1, its LSN
    // and its prefix (PostgreSQL manual, "Logical Replication Message Formats").
    let query = "
        WITH messages AS MATERIALIZED (
            SELECT * FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, $3, 'proto_version', '1',
                                                              'publication_names', quote_ident($2),
                                                              'messages', (cardinality($6::bytea[]) > 0)::text)
        ), inserts AS (
            SELECT 'I'::bytea || oidsend(c.oid) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
            WHERE n.nspname || '.' || c.relname = ANY ($4::text[])
            UNION SELECT 'I'::bytea || oidsend(oid) FROM unnest($5::oid[]) oid
        )
        SELECT count(*) < $3, clock_timestamp(),
               (SELECT data FROM messages WHERE get_byte(data, 0) = ascii('C')
                AND xid IN (SELECT xid FROM messages WHERE substr(data, 1, 5) IN (TABLE inserts)
                              OR substr(data, 1, 2) = decode('4d01', 'hex')
                                 AND EXISTS (SELECT FROM unnest($6::bytea[]) p WHERE substr(data, 11, length(p)) = p))
                ORDER BY lsn LIMIT 1)
        FROM messages";
    let tables = Vec::from_iter(config.tables.iter().map(|table| table.name()));
    let dropped = Vec::from_iter(config.matches.dropped.iter().map(|dropped| dropped.oid));
    let prefixes = config.prefix_ids().into_keys();
    let prefixes = Vec::from_iter(prefixes.map(|prefix| (prefix + "\0").into_bytes()));
    let params: Params = &[
        &copy,
        &config.postgres.publication,
        &MESSAGES_MAX,
        &tables,
        &dropped,
        &prefixes,
    ];
    let (is_complete, now, commit): (bool, SystemTime, Option<Vec<u8>>) =
        client.one(what, query, params).await?;
    match commit.as_deref().map(pgoutput::decode) {
        Some(Ok(pgoutput::Message::Commit(commit))) => {
            let age = now.duration_since(system_time(commit.commit_time_micros));
            Ok(SlotProgress::Pending(age.unwrap_or_default()))
        }
        None if is_complete => Ok(SlotProgress::Idle),
        _ => Err(Error::transient(format!(
            "the first {MESSAGES_MAX} messages in the replication slot contain no outbox event"
        ))),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::state::slot::position;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns a server with a checkpoint 100 s ago at 1 MB, the end of WAL at 3 MB, and a position
    /// written a second ago.
    pub(in super::super) fn server(confirmed: u64, active_pid: Option<i32>) -> PostgresStatus {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let confirmed = Lsn::from(confirmed);
        let slot = slot::SampledSlot {
            active_pid,
            holder: Some(crate::core::start_check::WORKER_NAME.to_owned()),
            wal_status: Some("reserved".into()),
            safe_wal_bytes: Some(2_000_000),
            restart: Some(confirmed),
            confirmed: Some(confirmed),
            inactive: None,
        };
        let row = position::PositionView {
            confirmed,
            updated_at: now - Duration::from_secs(1),
            committed_at: None,
            instance: None,
            epoch: 1,
        };
        let sample = SlotSample {
            decoding: slot::DecodingStats::default(),
            at: now,
            wal_end: Lsn::from(3_000_000),
            slot: Some(slot),
            pollers_deliver: false,
            keep_bytes: None,
            idle_timeout: None,
            row: Some(row),
        };
        let checkpoint = Some((now - 100 * Duration::from_secs(1), Lsn::from(1_000_000)));
        PostgresStatus {
            headroom: sample.headroom_bytes(None),
            sample,
            checkpoint,
            owed: None,
            dead_letters: None,
            not_streamed: None,
            unstreamed_tables: Vec::new(),
            topic_change: None,
            dropped_tables: Vec::new(),
            partition_counts: BTreeMap::new(),
            cluster: None,
            topic_notes: TopicNotes::default(),
            verification: None,
            pruning: None,
            retention_too_long: None,
            never_pruned: None,
            refusal: None,
            is_refusal_recorded: false,
            recovery: None,
            blocking: None,
            retaining: None,
            last_recovery: None,
            altered: None,
            phase: None,
        }
    }

    #[test]
    fn lag_is_interpolated_from_the_last_checkpoint() {
        let lag = |confirmed, active_pid| server(confirmed, active_pid).lag().unwrap().as_secs();
        assert_eq!(lag(2_000_000, Some(1)), 50);
        assert_eq!(lag(500_000, Some(1)), 100);
        assert_eq!(lag(2_990_000, Some(1)), 0);
        // An inactive slot lags since the last position write, unless it is behind the checkpoint.
        assert_eq!(lag(2_000_000, None), 1);
        assert_eq!(lag(500_000, None), 100);
    }

    #[test]
    fn time_to_invalidation_follows_from_the_wal_rate() {
        assert_eq!(
            server(2_000_000, None).until_lost(),
            Some(MINUTE + Duration::from_secs(40))
        );
    }

    #[test]
    fn there_is_no_estimate_within_a_minute_of_a_checkpoint() {
        let mut server = server(2_000_000, None);
        server.checkpoint = Some((
            server.sample.at - Duration::from_secs(59),
            Lsn::from(1_000_000),
        ));
        assert_eq!(server.until_lost(), None);
        server.sample.slot.as_mut().unwrap().safe_wal_bytes = Some(0);
        server.headroom = server.sample.headroom_bytes(None);
        assert_eq!(
            server.until_lost(),
            Some(Duration::ZERO),
            "exhausted headroom is not an estimate"
        );
    }
}
