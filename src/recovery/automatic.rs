//! Starts a recovery for a worker: takes the locks, and lets [`crate::core::recovery`] decide.
//!
//! Two sessions hold a lock each. The one that replaces the slot holds the lock of all setup
//! commands. The other holds the slot's recovery lock, which keeps workers from starting, and the
//! recovery ends as soon as that session does. No other recovery can begin until both are gone.

use std::time::Duration;

use crate::config::Config;
use crate::core::fork::HistoryLoss;
use crate::core::recovery::{Admission, Decline, Situation, admit};
use crate::core::{Diagnostic, plural::counted_as, start_check::Checkpoint, startup::Startup};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::postgres::SqlSession;
use crate::recovery::plan::{AutomaticRun, RecoverOptions, RecoveryPlan};
use crate::recovery::reporter::{ProgressReporter, connect};
use crate::recovery::{assessment::declined, replace_slot, report::RecoveryReport};
use crate::state::audit::{self, DropDetail, InitDetail};
use crate::state::context::Context;
use crate::state::rows::ownership::OwnershipPhase;
use crate::state::slot::diagnosis::{self, StartProblem};
use crate::state::slot::recovery::{self, RecoveryFacts};
use crate::state::slot::refusal::LastRefusal;
use crate::state::slot::snapshot::StateSnapshot;
use crate::state::slot::updates::{Intent, UpdateFacts};
use crate::state::tables::{self, Scope};

/// How long one attempt waits for older transactions, in PostgreSQL or in Kafka.
const WAIT_SECONDS: u64 = 600;

/// An automatic recovery that holds the locks and has been admitted. Dropping it releases them.
pub(crate) struct AdmittedRecovery {
    config: Config,
    sql: SqlSession,
    guard: SqlSession,
    plan: RecoveryPlan,
    reporter: ProgressReporter,
    /// The server's timeline, if it lacks WAL that a worker has published.
    pub timeline_after_loss: Option<u32>,
}

impl AdmittedRecovery {
    /// Takes the locks and decides whether the worker may repair `gap`, which `startup` has found.
    ///
    /// Returns `None` if the worker must run its start check again, a standby error while another
    /// process holds a lock, and a refusal if an operator must recover.
    pub(crate) async fn new(
        config: &Config,
        startup: &Startup<Error>,
        gap: &Error,
    ) -> Result<Option<Self>> {
        let slot = &config.postgres.slot;
        let ctx = context(config, connect(&config.postgres).await?);
        let guard = connect(&config.postgres).await?;
        if !ctx.try_lock_setup().await? || !recovery::try_lock(&guard.client, slot).await? {
            return Err(Error::new(
                ErrorKind::Standby,
                "another worker or a command is changing the setup",
            )
            .because(gap.cause()));
        }
        let reporter = ProgressReporter::announced(&config.postgres);
        let client = ctx.client();
        let config = &tables::expand(client, config, Scope::Streamed).await?;
        let (decision, _) = audit::last_decision(client, slot, i64::MAX).await?;
        let snapshot = StateSnapshot::of(client, config, Some(&mut ctx.replication().await?))
            .await?
            .require_witness()?;
        let facts = RecoveryFacts::read(client, config).await?;
        let setup_change = setup_change(client, config, &snapshot).await?;
        let row = snapshot.row.as_ref();
        let refusal = row.and_then(|row| row.refusal.as_ref());
        let witness = snapshot.witness.clone().flatten().map(Checkpoint::from);
        let checkpoints = Vec::from_iter(
            startup
                .last_checkpoint()
                .cloned()
                .into_iter()
                .chain(witness),
        );
        let other_name = facts.other_database(&snapshot.server.database);
        let admission = admit(&Situation {
            server: &snapshot.server,
            slot: snapshot.slot.as_ref(),
            row: row.map(|row| row.persisted()),
            checkpoints: &checkpoints,
            is_outdated: startup.decision() != Some(decision),
            is_other_database: other_name.is_some()
                || refusal.is_some_and(|refusal| refusal.is(Refusal::Identity)),
            is_position_modified: snapshot.has_persistent_refusal,
            is_setup_changed: setup_change.is_some(),
            has_prefixes: row.is_some_and(|row| !row.descriptor.prefixes.is_empty()),
            declined: refusal.and_then(LastRefusal::decline),
            started: facts.started,
            started_max: config.recover.max_per_day,
        });
        let loss = match admission {
            Admission::Examine(loss) => loss,
            Admission::Restart => {
                unlock([&ctx.sql, &guard]).await;
                return Ok(None);
            }
            Admission::Decline(reason) => {
                if let Some(refusal) = refusal
                    && refusal.decline() == Some(reason)
                {
                    return Err(refusal.decline_error());
                }
                let evidence = match reason {
                    Decline::Setup => setup_change.map(Diagnostic::new),
                    Decline::OtherDatabase => other_name,
                    Decline::Limit => {
                        let started = counted_as(
                            facts.started,
                            "automatic recovery has",
                            "automatic recoveries have",
                        );
                        Some(
                            Diagnostic::new(format!(
                                "{started} started in the last 24 hours (recover.max_per_day)"
                            ))
                            .with_hint("find out what drops or invalidates the slot"),
                        )
                    }
                    _ => None,
                };
                return Err(declined(reason, evidence));
            }
        };
        let timeline = snapshot.server.system.timeline;
        let args = RecoverOptions {
            wait: WAIT_SECONDS,
            ..RecoverOptions::default()
        };
        let plan = RecoveryPlan {
            is_slot_intact: snapshot.start().is_ok(),
            automatic: Some(AutomaticRun { loss }),
            ..RecoveryPlan::new(
                snapshot,
                args,
                Some(Error::refusal(Refusal::Gap, gap.cause())),
            )
        };
        Ok(Some(AdmittedRecovery {
            config: config.clone(),
            sql: ctx.sql,
            guard,
            plan,
            reporter,
            timeline_after_loss: (loss == HistoryLoss::Certain).then_some(timeline),
        }))
    }

    /// Publishes the missing events and replaces the slot. Returns a refusal if an operator must
    /// recover instead. Like the command, it can be interrupted at any point.
    pub(crate) async fn run(mut self) -> Result<RecoveryReport> {
        let mut ctx = context(&self.config, self.sql);
        let report = tokio::select! {
            lost = self.guard.closed() => return Err(lost),
            report = Box::pin(replace_slot(&mut ctx, &self.plan, &self.reporter.tracker)) => report?,
        };
        unlock([&ctx.sql, &self.guard]).await;
        Ok(report)
    }
}

fn context(config: &Config, sql: SqlSession) -> Context<'_> {
    Context {
        config,
        sql,
        dry_run: false,
        wait: Duration::from_secs(WAIT_SECONDS),
    }
}

/// Releases the locks now, because the worker's next start can precede the end of these sessions.
async fn unlock(sessions: [&SqlSession; 2]) {
    for sql in sessions {
        // A session that fails has lost its locks too.
        let _ = sql
            .client
            .batch_execute("SELECT pg_advisory_unlock_all()")
            .await;
    }
}

/// Describes the first difference from a complete setup that nothing but the slot is missing from.
async fn setup_change(
    client: &tokio_postgres::Client,
    config: &Config,
    snapshot: &StateSnapshot<'_>,
) -> Result<Option<String>> {
    let slot = &config.postgres.slot;
    if audit::newest::<InitDetail>(client, slot).await?.is_some() {
        return Ok(Some("the command init was interrupted".to_owned()));
    }
    if audit::newest::<DropDetail>(client, slot).await?.is_some() {
        return Ok(Some("the command drop was interrupted".to_owned()));
    }
    if snapshot
        .phase
        .is_some_and(|phase| phase != OwnershipPhase::Streaming)
    {
        return Ok(Some("a cutover or a handback is in progress".to_owned()));
    }
    let (Some(row), Some((_, now))) = (&snapshot.row, &snapshot.catalog) else {
        return Ok(None);
    };
    let mut problems = diagnosis::seal(slot, row)
        .into_iter()
        .chain(diagnosis::publication(config, row, now));
    let updates = UpdateFacts::read(client, config, Intent::Recover).await?;
    let problem = (problems.next().map(StartProblem::error)).or_else(|| updates.require().err());
    Ok(problem.map(|error| error.cause()))
}
