//! Runs the PostgreSQL checks in order.

use std::time::Duration;

use tokio::time::timeout;

use crate::check::finding::error_text;
use crate::check::login::connect;
use crate::check::purpose::Purpose;
use crate::check::server::InspectedServer;
use crate::check::{
    Finding, Severity, cluster_managers, grants, not_streamed, patterns, prefixes, publication,
    quarantine, recovery, rows, setup, slot, standbys, verification, worker_role,
};
use crate::config::{Config, WitnessConfig};
use crate::core::start_check::Slot;
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::catalog::slot::read_slot;
use crate::postgres::{SqlSession, replication};
use crate::setup::fresh::open_transactions;
use crate::setup::trigger::FlagColumn;
use crate::state::ownership::{self, OwnershipPhase};
use crate::state::position::{self, PositionRow};
use crate::state::snapshot::{self, StateSnapshot};
use crate::state::tables;

/// The default age above which an open transaction is reported. It leaves room for batch jobs.
pub(crate) const OLD_TRANSACTION_SECONDS: u64 = 300;

pub(crate) use crate::check::login::{UNREACHABLE, unreachable_finding};

/// The timeout for all checks of one server together. Each request also has its own, shorter
/// timeout.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(30);
/// What each outbox table adds to [`TIME_LIMIT`] for PostgreSQL, because it takes several queries.
const TIME_PER_TABLE: Duration = Duration::from_millis(250);

/// The options of the PostgreSQL checks.
pub(crate) struct CheckScope {
    /// The command whose privileges to check, or `None` for the command that should be run next.
    pub purpose: Option<Purpose>,
    /// The column in which the pollers mark delivered rows, for a cutover. `None` selects the
    /// default.
    pub column: Option<String>,
    pub flag: Option<FlagColumn>,
    /// Transactions that have been open for at least this long are reported.
    pub open_for: Duration,
    /// Whether the witness is available to be read.
    pub witness: bool,
}

/// Runs the PostgreSQL checks. Returns the position row if it exists and can be read.
pub(crate) async fn check(
    config: &Config,
    scope: &CheckScope,
    findings: &mut Vec<Finding>,
) -> Option<PositionRow> {
    let (sql, standbys) = connect(&config.postgres, findings).await?;
    check_primary(config, sql, &standbys, scope, findings).await.unwrap_or_else(|e| {
        let fix = "resolve this error, then run the command again: the remaining PostgreSQL checks were skipped";
                findings.push(Finding::fault("not_checked", error_text(&e), "a server on which every check query succeeds", fix));
        None
    })
}

async fn check_primary(
    config: &Config,
    sql: SqlSession,
    standbys: &[SqlSession],
    scope: &CheckScope,
    findings: &mut Vec<Finding>,
) -> Result<Option<PositionRow>> {
    let config = &tables::expand_for_check(&sql.client, config).await?;
    let server = InspectedServer::new(config, sql).await?;
    let client = &server.sql.client;
    // The slot of another database is reported below, and says nothing about this one's setup.
    let is_here = |slot: &Slot| {
        slot.database
            .as_ref()
            .is_none_or(|name| *name == server.database)
    };
    let slot = read_slot(client, &config.postgres.slot)
        .await?
        .filter(is_here);
    let next = match &slot {
        Some(_) => Purpose::Run,
        None if position::read(client, &config.postgres.slot)
            .await
            .is_ok_and(|row| row.is_some()) =>
        {
            if config.recover.automatic {
                Purpose::Run
            } else {
                Purpose::Recover
            }
        }
        None if is_handed_back(&server).await => Purpose::Run, // `init` would refuse
        None => Purpose::Init,
    };
    let purpose = scope.purpose.unwrap_or(next);
    findings.extend(server.settings().await?);
    findings.extend(standbys::check(&server, standbys).await?);
    findings.extend(cluster_managers::check(&server, standbys, slot.is_some()).await?);
    findings.extend(server.open_transactions(scope.open_for, purpose).await?);
    findings.extend(server.free_slots(slot.is_some()).await?);
    let mut replication = server.replication(slot.as_ref(), purpose, findings).await?;

    let now = position::describe(client, config).await?;
    findings.extend(patterns::check(&server).await?);
    findings.extend(prefixes::check(&server).await?);
    findings.extend(setup::columns(&server, &now).await?);
    findings.extend(publication::replica_identity(&server).await?);
    findings.extend(publication::subscription(&server, &now).await?);
    findings.extend(rows::check(&server, &now, purpose).await?);
    if matches!(purpose, Purpose::Init | Purpose::Cutover) {
        findings.extend(worker_role::check(&server).await?);
    }
    let missing = grants::missing(&server, purpose, scope.purpose.is_some()).await?;
    let denied = missing
        .iter()
        .any(|finding| finding.severity == Severity::Fault);
    findings.extend(missing);
    if !denied {
        let column = scope.column.as_deref();
        let flag = scope.flag.as_ref();
        findings.extend(
            setup::cutover_trigger(&server, &now, slot.is_some(), purpose, column, flag).await?,
        );
    }

    findings.extend(slot::slot(&server, slot.as_ref()).await?);
    let mut witness = replication.as_mut().filter(|_| scope.witness);
    if let WitnessConfig::File(path) = &config.witness
        && path
            .parent()
            .is_some_and(|folder| !folder.as_os_str().is_empty() && !folder.is_dir())
        && witness.take().is_some()
    {
        findings.push(unusable_witness(format!(
            "the directory of witness file {} does not exist",
            path.display()
        )));
    }
    let facts = snapshot::SnapshotScope {
        config: Some(config),
        witness,
        before_init: true,
    };
    let snapshot = match StateSnapshot::read(client, &config.postgres.slot, facts).await {
        Err(e) if matches!(e.kind, ErrorKind::Usage | ErrorKind::Refusal(_)) => {
            findings.extend(publication::publication(config, &now, slot.is_some(), None));
            // Missing privileges are among the findings already.
            findings.extend((!denied).then(|| setup::unreadable_row(&e)));
            return Ok(None);
        }
        read => read?,
    };
    findings.extend(
        snapshot
            .witness_error
            .as_ref()
            .map(|e| unusable_witness(error_text(e))),
    );
    let own_slot = snapshot.slot.as_ref().filter(|slot| is_here(slot));
    findings.extend(publication::publication(
        config,
        &now,
        own_slot.is_some(),
        snapshot.row.as_ref(),
    ));
    // After a handback, the pollers deliver and no slot is needed.
    if snapshot.slot.is_some() || snapshot.phase != Some(OwnershipPhase::Returned) {
        // List what has stopped the stream before anything that is needed to repair it.
        findings.splice(
            0..0,
            snapshot
                .problems()
                .into_iter()
                .filter_map(|problem| slot::finding(problem, purpose)),
        );
    }
    let refusal = snapshot.row.as_ref().and_then(|row| row.refusal.as_ref());
    if config.recover.automatic
        && config.prefixes.is_empty()
        && !refusal.is_some_and(|refusal| refusal.is_declined())
    {
        recovery::advise_waiting(findings);
    }
    if snapshot.row.is_none() {
        findings.extend(setup::before_init(&server, &now, own_slot, purpose).await?);
    } else if !denied {
        findings.extend(quarantine::check(&server).await?);
        findings.extend(not_streamed::note(&server).await?);
        findings.extend(verification::check(&server, purpose).await?);
        findings.extend(setup::row_filter_gaps(&server, &now).await?);
    }
    if config.recover.automatic && !denied && matches!(purpose, Purpose::Init | Purpose::Run) {
        findings
            .extend(recovery::check(&server, &now, snapshot.row.as_ref(), scope.witness).await?);
    }
    Ok(snapshot.row)
}

fn unusable_witness(found: String) -> Finding {
    let fix = "give the worker access to the witness (for a topic: the Read, Write and Describe ACLs), or correct [witness]";
    Finding::fault(
        "witness",
        found,
        "a witness topic or file that the worker can read and write",
        fix,
    )
}

async fn is_handed_back(server: &InspectedServer<'_>) -> bool {
    let config = server.config;
    matches!(
        ownership::returned(&server.sql.client, &config.postgres.slot, &config.tables).await,
        Ok(Some(_))
    )
}

/// Fails unless the server's settings and the role allow a logical slot to be created and streamed.
pub(crate) async fn require_replication(config: &Config) -> Result<()> {
    let server =
        InspectedServer::new(config, crate::postgres::connect(&config.postgres).await?).await?;
    let slot = read_slot(&server.sql.client, &config.postgres.slot).await?;
    // Walsenders that are merely busy are a reason to try again, which the connection below reports.
    let senders = server
        .free_senders(None)
        .await?
        .filter(|_| server.number("max_wal_senders") == Some(0));
    let slots = server.free_slots(slot.is_some()).await?;
    require(
        [server.wal_level(), slots, senders, server.failover_slots()]
            .into_iter()
            .flatten(),
    )?;
    replication::ReplicationSession::connect(&config.postgres, &server.sql.endpoint)
        .await
        .map(drop)
}

/// Fails if the role lacks a privilege for the command, so that the command does not fail halfway
/// through.
pub(crate) async fn require_privileges(config: &Config, purpose: Purpose) -> Result<()> {
    let server =
        InspectedServer::new(config, crate::postgres::connect(&config.postgres).await?).await?;
    require(grants::missing(&server, purpose, true).await?)
}

fn require(findings: impl IntoIterator<Item = Finding>) -> Result<()> {
    let faults = findings
        .into_iter()
        .filter(|finding| finding.severity == Severity::Fault);
    let faults: Vec<String> = faults
        .map(|fault| format!("{}; to fix this: {}", fault.found, fault.fix))
        .collect();
    if faults.is_empty() {
        Ok(())
    } else {
        Err(Error::usage(faults.join("; ")))
    }
}

/// Returns the faults and warnings of the PostgreSQL checks, for the worker's status page.
pub(crate) async fn for_worker(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    let open_for = Duration::from_secs(OLD_TRANSACTION_SECONDS);
    let scope = CheckScope {
        purpose: Some(Purpose::Run),
        column: None,
        flag: None,
        open_for,
        witness: false,
    };
    check_with_timeout(config, &scope, &mut findings).await;
    findings.retain(|finding| finding.severity > Severity::Note);
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
}

/// Runs [`check`] with a timeout, and reports a timeout as a finding.
pub(crate) async fn check_with_timeout(
    config: &Config,
    scope: &CheckScope,
    findings: &mut Vec<Finding>,
) -> Option<position::PositionRow> {
    let limit = TIME_LIMIT + TIME_PER_TABLE * config.tables.len() as u32;
    let checked = timeout(limit, check(config, scope, findings)).await;
    checked.unwrap_or_else(|_| {
        findings.push(unreachable_finding("the PostgreSQL checks timed out"));
        None
    })
}

impl InspectedServer<'_> {
    async fn open_transactions(
        &self,
        open_for: Duration,
        purpose: Purpose,
    ) -> Result<Vec<Finding>> {
        let open = open_transactions(&self.sql.client, open_for).await?;
        let (hidden, open): (Vec<_>, Vec<_>) = open.into_iter().partition(|open| open.hidden);
        let finding = |open: crate::setup::fresh::OpenTransaction| {
            let name = if open.prepared {
                "prepared_transaction"
            } else {
                "old_transaction"
            };
            let found = format!(
                "{}: until it ends, PostgreSQL retains all WAL since it began and cannot create a logical replication slot",
                open.description
            );
            let or = if open.prepared {
                " -- or COMMIT PREPARED, depending on its transaction manager's decision"
            } else {
                ""
            };
            Finding::warning(name, found, "no long-running transactions", open.end + or)
        };
        let mut findings: Vec<Finding> = open.into_iter().map(finding).collect();
        let creates_slot = matches!(purpose, Purpose::Init | Purpose::Recover | Purpose::Cutover);
        if creates_slot && !hidden.is_empty() {
            let hidden: Vec<String> = hidden.into_iter().map(|open| open.description).collect();
            findings.push(Finding::new(
                Severity::Note,
                "transactions_hidden",
                format!(
                    "role {} cannot see how long these transactions have been open, and creating a replication slot waits for them to end: {}",
                    self.role,
                    hidden.join(", ")
                ),
                "a role that can see other sessions in pg_stat_activity",
                format!("GRANT pg_read_all_stats TO {};", self.role),
            ));
        }
        Ok(findings)
    }
}
