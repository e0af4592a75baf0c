//! Queries PostgreSQL and Kafka for `status`, each with a timeout of a few seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use tokio::time::timeout;

use crate::check;
use crate::check::standbys::FailoverRisk;
use crate::config::{Config, WitnessConfig};
use crate::core::Lsn;
use crate::error::{Error, ErrorKind, Result};
use crate::kafka::{self, ClusterMetadata};
use crate::output::seconds;
use crate::postgres;
use crate::postgres::replication::ReplicationSession;
use crate::state::lost_topics::TopicNotes;
use crate::state::ownership::OwnershipPhase;
use crate::state::problem::StartProblem;
use crate::state::recovery::{self, PastRecovery};
use crate::state::snapshot::StateSnapshot;
use crate::state::tables::{self, Scope};
use crate::state::verification::{self, VerificationStatus};
use crate::state::{not_streamed, quarantine};
use crate::worker::observe::slot::{self, IDLE_BYTES, SlotSample};
use crate::worker::observe::trend::OBSERVATION_MIN;

/// The timeout for all PostgreSQL queries together, including `CONNECT_LIMIT`.
const POSTGRES_LIMIT: Duration = Duration::from_secs(4);
const CONNECT_LIMIT: Duration = Duration::from_secs(3);
const WITNESS_LIMIT: Duration = Duration::from_secs(3);
/// The overall Kafka timeout. `KAFKA_ASK_LIMIT` is shorter, so that librdkafka can report why a
/// request failed.
const KAFKA_LIMIT: Duration = Duration::from_secs(4);
const KAFKA_ASK_LIMIT: Duration = Duration::from_secs(3);

/// The state of the slot and of the worker's tables, as read from PostgreSQL.
pub(crate) struct PostgresStatus {
    pub sample: SlotSample,
    /// The time and redo LSN of the last checkpoint.
    pub checkpoint: Option<(SystemTime, Lsn)>,
    /// The number of parked events.
    pub parked: i64,
    /// The number of events in `outbox_tailer.not_streamed`, or `None` if counting failed.
    pub not_streamed: Option<not_streamed::NotStreamedCount>,
    /// The tables that match a pattern and that `init` has not added.
    pub unstreamed_tables: Vec<String>,
    /// The dropped tables that the worker has not forgotten yet.
    pub dropped_tables: Vec<String>,
    /// The partition count that the partitioner uses for each topic.
    pub partition_counts: BTreeMap<String, i32>,
    /// The id of the Kafka cluster that is recorded in the position row.
    pub cluster: Option<String>,
    pub topic_notes: TopicNotes,
    /// `None` if continuous verification is off.
    pub verification: Option<VerificationStatus>,
    pub refusal: Option<Error>,
    /// Whether a worker or a command is recovering the slot. Only read with `recover.automatic`.
    pub is_recovering: bool,
    pub last_recovery: Option<PastRecovery>,
    /// Set if the publication was altered but matches its recorded definition again. The worker
    /// verifies that automatically.
    pub altered: Option<Error>,
    /// The phase of the cutover or handback, if pollers have ever delivered this outbox.
    pub phase: Option<OwnershipPhase>,
}

/// How long the slot has been inactive. Before PostgreSQL 17 only an upper bound is known: the time
/// since the last position write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inactivity {
    pub since: Duration,
    pub at_most: bool,
}

impl std::fmt::Display for Inactivity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let at_most = if self.at_most { "at most " } else { "" };
        write!(f, "{at_most}{}", seconds(self.since.as_secs_f64()))
    }
}

impl PostgresStatus {
    /// Estimates the lag in time from a single sample.
    ///
    /// The age of the position row is not enough, because a worker also updates it while it is
    /// behind. So this interpolates from the last checkpoint, which is the only earlier LSN whose
    /// time is known.
    pub(crate) fn lag(&self) -> Option<Duration> {
        let glance = self.sample.estimated_lag()?;
        let unconfirmed = self.sample.unconfirmed_bytes()?;
        let Some((since, written)) = self.since_checkpoint() else {
            return Some(glance);
        };
        // The fraction is 1 if the slot is at or before the checkpoint.
        let part = (unconfirmed as f64 / written.max(1) as f64).min(1.0);
        if unconfirmed < IDLE_BYTES || (part < 1.0 && !self.sample.is_active()) {
            return Some(glance);
        }
        Some(glance.max(since.mul_f64(part)))
    }

    /// Returns whether the worker named `instance` was the last one to acquire the slot.
    pub(crate) fn was_acquired_by(&self, instance: &str) -> bool {
        let last = self
            .sample
            .row
            .as_ref()
            .and_then(|row| row.instance.as_deref())
            .unwrap_or_default();
        last.strip_prefix(instance)
            .is_some_and(|rest| rest.starts_with('/'))
    }

    /// Returns how long the slot has been inactive, or `None` while it is active.
    pub(crate) fn inactivity(&self) -> Option<Inactivity> {
        let written = || {
            self.sample
                .at
                .duration_since(self.sample.row.as_ref()?.updated_at)
                .ok()
        };
        let inactive = self.sample.slot.as_ref().and_then(|slot| slot.inactive);
        let since = || Inactivity {
            since: inactive.or_else(written).unwrap_or_default(),
            at_most: inactive.is_none(),
        };
        (!self.sample.is_active()).then(since)
    }

    /// Estimates the time until a slot that does not advance is invalidated, at the WAL rate since
    /// the last checkpoint. Returns `None` if that checkpoint is too recent.
    pub(crate) fn until_lost(&self, budget_bytes: Option<u64>) -> Option<Duration> {
        let (since, written) = self.since_checkpoint()?;
        // Full-page writes inflate the rate just after a checkpoint.
        slot::until_lost(
            self.sample.headroom_bytes(budget_bytes),
            written.cast_signed(),
            since,
        )
        .filter(|_| since >= OBSERVATION_MIN || self.sample.headroom_bytes(budget_bytes) == Some(0))
    }

    /// Returns the time since the last checkpoint and the bytes of WAL written since then.
    fn since_checkpoint(&self) -> Option<(Duration, u64)> {
        let (at, end) = self.checkpoint?;
        let since = self.sample.at.duration_since(at).unwrap_or_default();
        Some((
            since,
            u64::from(self.sample.wal_end).saturating_sub(end.into()),
        ))
    }
}

/// Reads the state from PostgreSQL. Fails with a configuration error if `init` has not been run or
/// the configuration is wrong, and with a transient error on timeout.
pub(crate) async fn postgres(config: &Config) -> Result<PostgresStatus> {
    let mut settings = config.postgres.clone();
    // Divide the timeout, so that one unreachable host leaves time for the others.
    let hosts = u32::try_from(settings.url.get_hosts().len())
        .unwrap_or(u32::MAX)
        .max(1);
    settings.connect_timeout = settings.connect_timeout.min(CONNECT_LIMIT / hosts);
    let password_timeout = settings.password_timeout();
    let limit = POSTGRES_LIMIT + password_timeout;
    let asked = async {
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
            if let Ok(Ok(complete)) = timeout(WITNESS_LIMIT + password_timeout, with_witness).await
            {
                snapshot = complete;
            }
        }
        let checkpoint = "SELECT checkpoint_time, redo_lsn FROM pg_control_checkpoint()";
        let checkpoint = client.query_one(checkpoint, &[]).await.ok();
        let phase = snapshot.phase;
        let mut server = PostgresStatus {
            sample,
            checkpoint: checkpoint.map(|row| (row.get(0), row.get(1))),
            refusal: None,
            is_recovering: config.recover.automatic && recovery::is_locked(client, name).await?,
            last_recovery: recovery::last_automatic(client, name).await.ok().flatten(),
            altered: None,
            phase,
            parked: quarantine::count_parked(client, name)
                .await
                .unwrap_or_default(),
            not_streamed: not_streamed::count(client, name).await.ok(),
            unstreamed_tables: config.matches.unstreamed_names(),
            dropped_tables: config.matches.dropped_names(),
            partition_counts: BTreeMap::new(),
            cluster: None,
            verification: verification::read(client, name)
                .await
                .ok()
                .flatten()
                .map(|row| row.status),
            topic_notes: TopicNotes::read(client, config, name)
                .await
                .unwrap_or_default(),
        };
        if phase == Some(OwnershipPhase::Returned) {
            return Ok(server); // a missing slot is expected after a handback
        }
        match snapshot.problems().into_iter().next() {
            None | Some(StartProblem::NotReady(_)) => {}
            Some(altered @ StartProblem::PublicationAltered(_)) => {
                server.altered = Some(altered.error())
            }
            Some(problem) => match problem.error() {
                error if error.kind == ErrorKind::Usage => return Err(error),
                refusal => server.refusal = Some(refusal),
            },
        }
        let Some(row) = snapshot.row else {
            return Ok(server);
        };
        if let Some(found) = &mut server.refusal
            && let Some(record) = row.refusal.filter(|record| record.is_declined())
            && found.kind == record.error().kind
        {
            *found = record.error(); // it adds why automatic recovery has declined
        }
        (server.partition_counts, server.cluster) = (row.partitions, row.kafka_cluster);
        Ok(server)
    };
    let silent = |_| {
        Error::transient(format!(
            "PostgreSQL did not respond within {} s",
            limit.as_secs()
        ))
    };
    timeout(limit, asked).await.map_err(silent)?
}

/// Returns the standby servers on which the slot would not survive a failover.
pub(crate) async fn standbys(config: &Config) -> Vec<FailoverRisk> {
    check::standbys::failover_risks(&config.postgres, CONNECT_LIMIT).await
}

/// Fetches the metadata of the configured topics. Fails with a transient error if Kafka is
/// unreachable or a topic is missing.
pub(crate) async fn kafka(config: &Config) -> Result<ClusterMetadata> {
    let mut kafka = config.kafka.clone();
    kafka.brokers_report_limits = false; // `status` does not need the topics' size limits
    let topics = config.topics();
    let asked = kafka::preflight_within(KAFKA_ASK_LIMIT, &kafka, topics);
    let silent = |_| Error::transient(format!("no answer from Kafka at {}", kafka.brokers));
    timeout(KAFKA_LIMIT, asked).await.map_err(silent)?
}

/// Returns the witness topic if Kafka says that it does not exist.
pub(crate) async fn missing_witness(config: &Config) -> Option<&str> {
    let WitnessConfig::Kafka { topic } = &config.witness else {
        return None;
    };
    let exists = timeout(KAFKA_LIMIT, kafka::exists(&config.kafka, topic))
        .await
        .ok()?
        .ok()?;
    (!exists).then_some(topic)
}

/// Returns the topics that have lost acknowledged events.
pub(crate) async fn lost_topics(config: &Config, notes: TopicNotes) -> BTreeSet<String> {
    notes.compare(config, KAFKA_ASK_LIMIT).await.lost
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::state::position;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns a server with a checkpoint 100 s ago at 1 MB, the end of WAL at 3 MB, and a position
    /// written a second ago.
    pub(crate) fn server(confirmed: u64, active_pid: Option<i32>) -> PostgresStatus {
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
            sample,
            checkpoint,
            parked: 0,
            not_streamed: None,
            unstreamed_tables: Vec::new(),
            dropped_tables: Vec::new(),
            partition_counts: BTreeMap::new(),
            cluster: None,
            topic_notes: TopicNotes::default(),
            verification: None,
            refusal: None,
            is_recovering: false,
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
            server(2_000_000, None).until_lost(None),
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
        assert_eq!(server.until_lost(None), None);
        server.sample.slot.as_mut().unwrap().safe_wal_bytes = Some(0);
        assert_eq!(
            server.until_lost(None),
            Some(Duration::ZERO),
            "exhausted headroom is not an estimate"
        );
    }
}
