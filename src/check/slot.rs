//! Checks the replication slot, and converts the problems found by the start check into findings.

use crate::check::finding::{Finding, Severity};
use crate::check::platform::Activation;
use crate::check::purpose::Purpose;
use crate::check::server::InspectedServer;
use crate::core::quote::{self, Command};
use crate::core::start_check::Slot;
use crate::error::{Refusal, Result};
use crate::postgres::sql_error;
use crate::state::diagnosis;
use crate::state::problem::{NOT_SET_UP, ProblemDescription, StartProblem};

/// Returns the risks to a slot that is currently usable.
pub(crate) async fn slot(
    server: &InspectedServer<'_>,
    slot: Option<&Slot>,
) -> Result<Vec<Finding>> {
    let settings = &server.config.postgres;
    let name = &settings.slot;
    let mut findings = Vec::new();
    let Some(slot) =
        slot.filter(|slot| diagnosis::unusable(name, slot, &server.database).is_none())
    else {
        return Ok(findings);
    };
    if slot.wal_status.as_deref() == Some("unreserved") {
        let unlimited = [("max_slot_wal_keep_size", "-1")];
        let raise = server.platform.advise(&unlimited, Activation::Reload, "");
        findings.push(Finding::fault(
            "slot_unreserved",
            format!("replication slot {name} retains more WAL than max_slot_wal_keep_size: the next checkpoint may invalidate it"),
            "a worker that catches up before the next checkpoint",
            format!("start the worker, or raise the limit: {raise}"),
        ));
    }
    let sql = "SELECT (to_jsonb(s)->>'failover')::boolean FROM pg_replication_slots s WHERE slot_name = $1";
    let row = server.sql.client.query_opt(sql, &[name]).await;
    let row = row.map_err(|e| sql_error("could not read the replication slot", e))?;
    if settings.failover != Some(false)
        && row.is_some_and(|row| row.get::<_, Option<bool>>(0) == Some(false))
    {
        findings.push(Finding::warning(
            "slot_failover",
            format!("replication slot {name} is not synchronized to standby servers: a failover would lose it"),
            "a slot with failover = true, or postgres.failover = false if there are no standby servers",
            format!(
                "ALTER_REPLICATION_SLOT {} (FAILOVER true); -- with the worker stopped, in {}",
                quote::quoted_identifier(name),
                Command::new("psql")
                    .operand(format!("dbname={} replication=database", conninfo_value(&server.database)))
            ),
        ));
    }
    Ok(findings)
}

/// Quotes a value of a connection string (PostgreSQL manual, "Connection Strings").
fn conninfo_value(value: &str) -> String {
    if value.contains(|c: char| c.is_whitespace() || matches!(c, '\'' | '\\')) {
        format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'"))
    } else {
        value.to_owned()
    }
}

/// Reports a problem as a fault.
pub(crate) fn fault(problem: StartProblem) -> Finding {
    let ProblemDescription {
        name,
        needed,
        error,
    } = problem.explain();
    Finding::of(Severity::Fault, name, &error.diagnostic(), needed)
}

/// Returns the finding for a problem, unless another part of `check` examines its subject.
pub(crate) fn finding(problem: StartProblem, purpose: Purpose) -> Option<Finding> {
    let severity = match &problem {
        StartProblem::TableMissing(_) => return None,
        StartProblem::PublicationAltered(_) => Severity::Warning,
        // Recorded refusals of other kinds may stem from an earlier configuration.
        StartProblem::Recorded(record) => {
            let is_current = matches!(
                record.kind(),
                Some(Refusal::Poison | Refusal::Fence | Refusal::Gap)
            );
            (is_current || record.is_last_event_missing() || record.renamed_at().is_some())
                .then_some(Severity::Fault)?
        }
        _ => Severity::Fault,
    };
    let mut finding = Finding {
        severity,
        ..fault(problem)
    };
    if finding.name == NOT_SET_UP {
        finding.fix = match purpose {
            Purpose::Cutover => {
                "run `outbox-tailer cutover` with the --column or --flag that your pollers use; try it with --dry-run first"
            }
            _ => "run `outbox-tailer init`; to migrate from pollers, run `outbox-tailer cutover` instead; from Debezium, `outbox-tailer adopt CONNECTOR_FILE`",
        }
        .to_owned();
    }
    Some(finding)
}
