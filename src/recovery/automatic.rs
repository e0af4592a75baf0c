//! Starts a recovery for a worker: takes the locks, and lets [`crate::core::recovery`] decide.
//!
//! Two sessions hold a lock each. The one that replaces the slot holds the lock of all setup
//! commands. The other holds the slot's recovery lock, which keeps workers from starting, and the
//! recovery ends as soon as that session does. No other recovery can begin until both are gone.

use tokio_postgres::Client;

use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::plural::counted_as;
use crate::core::recovery::{Admission, Decline, Situation, admit};
use crate::core::start_check::Checkpoint;
use crate::core::startup::Startup;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::postgres::replication::ReplicationSession;
use crate::postgres::{self, SqlSession, sql_error};
use crate::recovery::context::{AutomaticRun, RecoveryContext};
use crate::recovery::decline::declined;
use crate::recovery::options::RecoverOptions;
use crate::recovery::replace_slot;
use crate::recovery::report::RecoveryReport;
use crate::state::audit::{self, AuditAction};
use crate::state::context::Context;
use crate::state::diagnosis;
use crate::state::ownership::OwnershipPhase;
use crate::state::recovery::{self, RecoveryFacts};
use crate::state::refusal::LastRefusal;
use crate::state::snapshot::StateSnapshot;
use crate::state::tables::{self, Scope};

/// How long one attempt waits for older transactions, in PostgreSQL or in Kafka.
const WAIT_SECONDS: u64 = 600;

/// Makes the server release the locks within a minute if the worker's host dies. The operating
/// system's default is usually two hours.
const KEEPALIVES: &str =
    "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3";

/// An automatic recovery that holds the locks and has been admitted. Dropping it releases them.
pub(crate) struct AdmittedRecovery {
    config: Config,
    sql: SqlSession,
    guard: SqlSession,
    context: RecoveryContext,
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
        let sql = connect(config).await?;
        let guard = connect(config).await?;
        let ctx = Context {
            config,
            sql,
            dry_run: false,
            wait: std::time::Duration::ZERO,
        };
        let is_locked = ctx.try_lock_setup().await?;
        let sql = ctx.sql;
        let client = &sql.client;
        if !is_locked || !recovery::try_lock(&guard.client, slot).await? {
            let busy = Diagnostic::new("another worker or a command is changing the setup");
            return Err(Error::new(
                ErrorKind::Standby,
                busy.with_detail(gap.cause()),
            ));
        }
        let config = &tables::expand(client, config, Scope::Streamed).await?;
        let (decision, _) = audit::last_decision(client, slot, i64::MAX).await?;
        let mut replication = ReplicationSession::connect(&config.postgres, &sql.endpoint).await?;
        let snapshot = StateSnapshot::of(client, config, Some(&mut replication))
            .await?
            .require_witness()?;
        drop(replication);
        let facts = RecoveryFacts::read(client, config).await?;
        let setup_change = setup_change(client, config, &snapshot).await?;
        let row = snapshot.row.as_ref();
        let refusal = row.and_then(|row| row.refusal.as_ref());
        let witness = snapshot.witness.clone().flatten();
        let remembered = startup.last_checkpoint().cloned().into_iter();
        let checkpoints = Vec::from_iter(remembered.chain(witness.clone().map(Checkpoint::from)));
        let database = &snapshot.server.database;
        let other_name = facts.database.filter(|name| name != database);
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
                unlock([&sql, &guard]).await;
                return Ok(None);
            }
            Admission::Decline(reason)
                if refusal.and_then(LastRefusal::decline) == Some(reason) =>
            {
                return Err(
                    refusal.map_or_else(|| declined(reason, None), LastRefusal::decline_error)
                );
            }
            Admission::Decline(reason) => {
                let evidence = match reason {
                    Decline::Setup => setup_change.map(Diagnostic::new),
                    Decline::OtherDatabase => other_name.map(|name| {
                        format!("the position row was created in database {name}").into()
                    }),
                    Decline::Limit => Some(too_often(facts.started)),
                    _ => None,
                };
                return Err(declined(reason, evidence));
            }
        };
        let context = RecoveryContext {
            position: row.map(|row| witness.iter().fold(row.confirmed, |p, w| p.min(w.position))),
            is_slot_intact: snapshot.start().is_ok(),
            cause: Some(Error::refusal(Refusal::Gap, gap.cause())),
            automatic: Some(AutomaticRun {
                loss,
                may_be_pruned: facts.may_be_pruned,
            }),
            row: snapshot.row,
            witness,
        };
        Ok(Some(AdmittedRecovery {
            config: config.clone(),
            sql,
            guard,
            context,
        }))
    }

    /// Publishes the missing events and replaces the slot. Returns a refusal if an operator must
    /// recover instead. Like the command, it can be interrupted at any point.
    pub(crate) async fn run(mut self) -> Result<RecoveryReport> {
        let options = RecoverOptions {
            wait: WAIT_SECONDS,
            ..RecoverOptions::default()
        };
        let mut init = Context {
            config: &self.config,
            sql: self.sql,
            dry_run: false,
            wait: std::time::Duration::from_secs(WAIT_SECONDS),
        };
        let report = tokio::select! {
            lost = self.guard.closed() => return Err(lost),
            report = Box::pin(replace_slot(&mut init, &options, &self.context, None, false)) => report?,
        };
        unlock([&init.sql, &self.guard]).await;
        Ok(report)
    }
}

async fn connect(config: &Config) -> Result<SqlSession> {
    let sql = postgres::connect(&config.postgres).await?;
    let set = sql.client.batch_execute(KEEPALIVES).await;
    set.map_err(|e| sql_error("could not set the server's TCP keepalives", e))?;
    Ok(sql)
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

fn too_often(started: u32) -> Diagnostic {
    Diagnostic::new(format!(
        "{} started in the last 24 hours (recover.max_per_day)",
        counted_as(
            started,
            "automatic recovery has",
            "automatic recoveries have"
        )
    ))
    .with_hint("find out what drops or invalidates the slot")
}

/// Describes the first difference from a complete setup that nothing but the slot is missing from.
async fn setup_change(
    client: &Client,
    config: &Config,
    snapshot: &StateSnapshot<'_>,
) -> Result<Option<String>> {
    let slot = &config.postgres.slot;
    for action in [AuditAction::Init, AuditAction::Drop] {
        if audit::newest(client, slot, action).await?.is_some() {
            return Ok(Some(format!(
                "the command {} was interrupted",
                action.name()
            )));
        }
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
    Ok(problems.next().map(|problem| problem.error().cause()))
}
