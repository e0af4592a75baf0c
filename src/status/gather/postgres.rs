//! Reads the slot and the worker's tables.

use futures_util::TryFutureExt as _;
use tokio::time::timeout;

use super::timeouts::{CONNECT_LIMIT, TIME_LIMIT};
use crate::check::with_real_owner;
use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::catalog::updates::failing_tables;
use crate::postgres::{self, Query, replication::ReplicationSession};
use crate::prune::wraparound;
use crate::recovery::{RecoveryPhase, running_recovery};
use crate::setup::open_transactions::{self, OpenTransaction};
use crate::state::rows::ownership::OwnershipPhase;
use crate::state::rows::pruning::PruningStatus;
use crate::state::rows::{verification, watermark};
use crate::state::slot::diagnosis::StartProblem;
use crate::state::slot::position::destinations::unrecorded_change;
use crate::state::slot::recovery;
use crate::state::slot::snapshot::StateSnapshot;
use crate::state::slot::updates::{Intent, UpdateFacts};
use crate::state::tables::{self, Scope};
use crate::state::takeover::Unfinished;
use crate::state::undelivered::lost_topics::TopicNotes;
use crate::state::undelivered::owed::Owed;
use crate::state::undelivered::{dead_letters, not_streamed};
use crate::status::facts::postgres::PostgresStatus;
use crate::worker::observe::slot;

pub(super) async fn read_in_time(config: &Config) -> Result<PostgresStatus> {
    let limit = TIME_LIMIT + config.postgres.password_timeout();
    let silent = |_| {
        Error::transient(format!(
            "PostgreSQL did not respond within {} s",
            limit.as_secs()
        ))
    };
    let reading = read(config).or_else(async |e| Err(with_real_owner(config, e).await));
    timeout(limit, reading).await.map_err(silent)?
}

/// Fails with a configuration error if `init` has not been run or the configuration is wrong.
async fn read(config: &Config) -> Result<PostgresStatus> {
    let mut settings = config.postgres.clone();
    // Divide the timeout, so that one unreachable host leaves time for the others.
    let hosts = settings.url.get_hosts().len().max(1) as u32;
    settings.connect_timeout = settings.connect_timeout.min(CONNECT_LIMIT / hosts);
    let sql = postgres::connect(&settings).await?;
    let client = &sql.client;
    if config.worker.wait_for_takeover
        && let Some(stage @ (Unfinished::NotBegun | Unfinished::Consumers)) =
            Unfinished::read(client, &config.postgres.slot).await?
    {
        return Err(Error::new(ErrorKind::Standby, stage.describe()));
    }
    let config = &tables::expand(client, config, Scope::Streamed).await?;
    let name = &config.postgres.slot;
    // A recovery that ends during these reads leaves a lost slot in them, so look before and after.
    let earlier_recovery = running_recovery(client, name).await?;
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
    let sender = (snapshot.row.as_ref()).map(|row| config.kafka.effective_sender(row.sender));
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
        .or(earlier_recovery)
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
        failing_tables: failing_tables(client, config).await.unwrap_or_default(),
        missing_updates: (UpdateFacts::read(client, config, Intent::Continue)
            .await
            .ok())
        .and_then(|facts| facts.for_owner().warning()),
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
            None => None,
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
        sender,
        refusal,
        is_refusal_recorded,
        altered,
    })
}
