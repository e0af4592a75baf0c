//! The three that are asked, each within a few seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use tokio::time::timeout;

use crate::config::{Config, Witness};
use crate::core::Lsn;
use crate::error::{Error, Kind, Result};
use crate::inspect::standbys::Danger;
use crate::kafka::{self, Preflight};
use crate::output::seconds;
use crate::ownership::Phase;
use crate::state::lost_topics::TopicNotes;
use crate::state::problem::Problem;
use crate::state::snapshot::Snapshot;
use crate::state::{aside, not_streamed};
use crate::worker::observe::slot::{self, IDLE_BYTES, Sample};
use crate::worker::observe::trend::OBSERVATION_MIN;
use crate::{inspect, postgres};

/// Whole, and the part that is for connecting.
const POSTGRES_LIMIT: Duration = Duration::from_secs(4);
const CONNECT_LIMIT: Duration = Duration::from_secs(3);
/// Whole, and the part after which librdkafka says why nobody answers.
const KAFKA_LIMIT: Duration = Duration::from_secs(4);
const KAFKA_ASK_LIMIT: Duration = Duration::from_secs(3);

/// What PostgreSQL said.
pub(crate) struct Server {
    pub sample: Sample,
    /// When the last checkpoint began, and where the log was then.
    pub checkpoint: Option<(SystemTime, Lsn)>,
    /// Events that wait for an operator.
    pub parked: i64,
    /// `None` if the count has failed.
    pub not_streamed: Option<not_streamed::Count>,
    /// By topic: over how many partitions keys are placed.
    pub placed: BTreeMap<String, i32>,
    /// The id of the Kafka cluster that the events went to.
    pub cluster: Option<String>,
    pub topic_notes: TopicNotes,
    pub refusal: Option<Error>,
    /// The publication was altered and is what it was: the worker looks into it by itself.
    pub altered: Option<Error>,
    /// Where pollers have had a part in the outbox.
    pub phase: Option<Phase>,
}

/// Before PostgreSQL 17 only the last position write is known, which a worker outlives.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Away {
    pub since: Duration,
    pub at_most: bool,
}

impl std::fmt::Display for Away {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let at_most = if self.at_most { "at most " } else { "" };
        write!(f, "{at_most}{}", seconds(self.since.as_secs_f64()))
    }
}

impl Server {
    /// How long ago the server was where the slot is, as far as one look can tell.
    ///
    /// Of a worker that streams, the time of the last position write says little: it writes while it is
    /// behind, too. The last checkpoint is the one earlier place in the log whose time is known.
    pub(crate) fn lag(&self) -> Option<Duration> {
        let glance = self.sample.lag_at_a_glance()?;
        let unconfirmed = self.sample.unconfirmed_bytes()?;
        let Some((since, written)) = self.since_checkpoint() else { return Some(glance) };
        // 1: there, or even further back.
        let part = (unconfirmed as f64 / written.max(1) as f64).min(1.0);
        if unconfirmed < IDLE_BYTES || (part < 1.0 && !self.sample.is_active()) {
            return Some(glance);
        }
        Some(glance.max(since.mul_f64(part)))
    }

    /// Whether that worker was the last to take the slot.
    pub(crate) fn was_taken_by(&self, instance: &str) -> bool {
        let last = self.sample.row.as_ref().and_then(|row| row.instance.as_deref()).unwrap_or_default();
        last.strip_prefix(instance).is_some_and(|rest| rest.starts_with('/'))
    }

    /// Since when no worker has the slot; `None` while one has it.
    pub(crate) fn away(&self) -> Option<Away> {
        let written = || self.sample.at.duration_since(self.sample.row.as_ref()?.updated_at).ok();
        let inactive = self.sample.slot.as_ref().and_then(|slot| slot.inactive);
        let since =
            || Away { since: inactive.or_else(written).unwrap_or_default(), at_most: inactive.is_none() };
        (!self.sample.is_active()).then(since)
    }

    /// Until the slot is lost if it stays where it is, at the rate since the last checkpoint.
    pub(crate) fn until_lost(&self, budget_bytes: Option<u64>) -> Option<Duration> {
        let (since, written) = self.since_checkpoint()?;
        // Full-page writes inflate the rate just after a checkpoint.
        slot::until_lost(self.sample.headroom_bytes(budget_bytes), written.cast_signed(), since)
            .filter(|_| since >= OBSERVATION_MIN || self.sample.headroom_bytes(budget_bytes) == Some(0))
    }

    /// How long ago it was, and how much was written since.
    fn since_checkpoint(&self) -> Option<(Duration, u64)> {
        let (at, end) = self.checkpoint?;
        let since = self.sample.at.duration_since(at).unwrap_or_default();
        Some((since, u64::from(self.sample.wal_end).saturating_sub(end.into())))
    }
}

/// # Errors
/// A mistake when `init` was not run, or in what is configured; a wait when there is no answer.
pub(crate) async fn postgres(config: &Config) -> Result<Server> {
    let mut settings = config.postgres.clone();
    // One dead host must not use up the time of the others.
    let hosts = u32::try_from(settings.url.get_hosts().len()).unwrap_or(u32::MAX).max(1);
    settings.connect_timeout = settings.connect_timeout.min(CONNECT_LIMIT / hosts);
    let asked = async {
        let sql = postgres::connect(&settings).await?;
        let (client, name) = (&sql.client, &config.postgres.slot);
        let sample = slot::read(client, name).await?;
        let snapshot = Snapshot::of(client, config, None).await?;
        let checkpoint = "SELECT checkpoint_time, redo_lsn FROM pg_control_checkpoint()";
        let checkpoint = client.query_one(checkpoint, &[]).await.ok();
        let phase = snapshot.phase;
        let mut server = Server {
            sample,
            checkpoint: checkpoint.map(|row| (row.get(0), row.get(1))),
            refusal: None,
            altered: None,
            phase,
            parked: aside::waiting(client, name).await.unwrap_or_default(),
            not_streamed: not_streamed::count(client, name).await.ok(),
            placed: BTreeMap::new(),
            cluster: None,
            topic_notes: TopicNotes::read(client, config, name).await.unwrap_or_default(),
        };
        if phase == Some(Phase::Returned) {
            return Ok(server); // the worker has left, as it was wanted
        }
        match snapshot.problems().into_iter().next() {
            None | Some(Problem::NotReady(_)) => {}
            Some(altered @ Problem::PublicationAltered(_)) => server.altered = Some(altered.error()),
            Some(problem) => match problem.error() {
                mistake if mistake.kind == Kind::Mistake => return Err(mistake),
                refusal => server.refusal = Some(refusal),
            },
        }
        let Some(row) = snapshot.row else { return Ok(server) };
        (server.placed, server.cluster) = (row.partitions, row.kafka_cluster);
        Ok(server)
    };
    let silent = |_| Error::wait(format!("PostgreSQL did not respond within {} s", POSTGRES_LIMIT.as_secs()));
    timeout(POSTGRES_LIMIT, asked).await.map_err(silent)?
}

/// What a failover would lose, by those who would take over.
pub(crate) async fn standbys(config: &Config) -> Vec<Danger> {
    inspect::standbys::ask_all(&config.postgres, CONNECT_LIMIT).await
}

/// # Errors
/// A wait when Kafka does not answer or a topic is missing.
pub(crate) async fn kafka(config: &Config) -> Result<Preflight> {
    let mut kafka = config.kafka.clone();
    kafka.knows_limits = false; // and need not tell them now
    let topics = config.topics();
    let asked = kafka::preflight_within(KAFKA_ASK_LIMIT, &kafka, topics);
    let silent = |_| Error::wait(format!("no response from Kafka at {}", kafka.brokers));
    timeout(KAFKA_LIMIT, asked).await.map_err(silent)?
}

/// Returns the witness topic if Kafka says that it does not exist.
pub(crate) async fn missing_witness(config: &Config) -> Option<&str> {
    let Witness::Kafka { topic } = &config.witness else { return None };
    let exists = timeout(KAFKA_LIMIT, kafka::exists(&config.kafka, topic)).await.ok()?.ok()?;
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

    /// A checkpoint 100 s ago at 1 MB, the log's end at 3 MB, the last position write a second ago.
    pub(crate) fn server(confirmed: u64, active_pid: Option<i32>) -> Server {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let confirmed = Lsn::from(confirmed);
        let slot = slot::Slot {
            active_pid,
            holder: Some(crate::core::start_check::WORKER_NAME.to_owned()),
            wal_status: Some("reserved".into()),
            safe_wal_bytes: Some(2_000_000),
            restart: Some(confirmed),
            confirmed: Some(confirmed),
            inactive: None,
        };
        let row = position::Seen {
            confirmed,
            updated_at: now - Duration::from_secs(1),
            committed_at: None,
            instance: None,
            epoch: 1,
        };
        let sample = Sample {
            at: now,
            wal_end: Lsn::from(3_000_000),
            slot: Some(slot),
            pollers_deliver: false,
            keep_bytes: None,
            idle_timeout: None,
            row: Some(row),
        };
        let checkpoint = Some((now - 100 * Duration::from_secs(1), Lsn::from(1_000_000)));
        Server {
            sample,
            checkpoint,
            parked: 0,
            not_streamed: None,
            placed: BTreeMap::new(),
            cluster: None,
            topic_notes: TopicNotes::default(),
            refusal: None,
            altered: None,
            phase: None,
        }
    }

    #[test]
    fn a_worker_that_streams_far_behind_is_not_taken_for_one_that_keeps_up() {
        let lag = |confirmed, active_pid| server(confirmed, active_pid).lag().unwrap().as_secs();
        assert_eq!(lag(2_000_000, Some(1)), 50);
        assert_eq!(lag(500_000, Some(1)), 100);
        assert_eq!(lag(2_990_000, Some(1)), 0);
        // Nobody has the slot since the last write, unless it is further back than the checkpoint.
        assert_eq!(lag(2_000_000, None), 1);
        assert_eq!(lag(500_000, None), 100);
    }

    #[test]
    fn a_slot_that_stands_is_lost_at_the_rate_at_which_the_log_grows() {
        assert_eq!(server(2_000_000, None).until_lost(None), Some(MINUTE + Duration::from_secs(40)));
    }

    #[test]
    fn there_is_no_estimate_within_a_minute_of_a_checkpoint() {
        let mut server = server(2_000_000, None);
        server.checkpoint = Some((server.sample.at - Duration::from_secs(59), Lsn::from(1_000_000)));
        assert_eq!(server.until_lost(None), None);
        server.sample.slot.as_mut().unwrap().safe_wal_bytes = Some(0);
        assert_eq!(server.until_lost(None), Some(Duration::ZERO), "exhausted headroom is not an estimate");
    }
}
