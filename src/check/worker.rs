//! Relates what a running worker reports to the faults of `check`.

use serde::Deserialize;

use super::{finding::Finding, kinds::Fault};
use crate::config::Config;
use crate::core::{Diagnostic, Step};
use crate::error::Refusal;
use crate::kafka::admin::tools;
use crate::worker_status::{WorkerState, WorkerStatus, fetch_status};

/// Returns a fault if the running worker reports that it is blocked. Some causes appear only on
/// writing, which `check` never does.
pub(super) async fn blocked(config: &Config) -> Option<Finding> {
    let worker = fetch_status(config, &mut false).await.ok()?;
    let fault = |needed| Finding::of(Fault::WorkerBlocked, &worker.diagnostic, needed);
    match worker.state {
        // Only the WAL shows which columns a row had, so no other check finds this.
        WorkerState::Refused if worker.refusal.as_deref() == Some(Refusal::Columns.name()) => {
            return Some(fault("rows that have the configured columns"));
        }
        // Only a write reveals a missing ACL. `check` examines the other causes of a disconnection
        // itself, and its result is newer than the worker's.
        WorkerState::Disconnected if tools::needs_acl(&worker.diagnostic) => {}
        WorkerState::Blocked => {}
        _ => return None,
    }
    let mut finding = fault("a worker that can publish; it retries automatically");
    finding.found.insert_str(0, "the worker reports: ");
    Some(finding)
}

impl WorkerStatus {
    /// Describes the faults despite which the worker streams. If it does not, its state says why.
    pub(crate) fn faults(&self) -> Vec<Diagnostic> {
        let findings = self.findings.iter().filter(|_| self.ready);
        let findings = findings.filter_map(|finding| ReportedFinding::deserialize(finding).ok());
        findings
            .filter(|it| it.severity == "fault" && is_setup_fault(&it.name))
            .map(|it| describe_fault(&it.name, &it.found).with_steps(it.steps))
            .collect()
    }
}

/// The parts of a [`Finding`] that `status` shows.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ReportedFinding {
    severity: String,
    name: String,
    found: String,
    steps: Vec<Step>,
}

/// Returns `false` for a check that has not finished, and for the passing conditions that `status`
/// examines itself.
pub(crate) fn is_setup_fault(name: &str) -> bool {
    let passing = [
        Fault::HandbackUnfinished,
        Fault::NotChecked,
        Fault::PostgresUnreachable,
        Fault::ReplicaIdentity,
        Fault::SlotUnreserved,
    ];
    !passing.map(<&str>::from).contains(&name)
}

pub(crate) fn describe_fault(name: &str, found: &str) -> Diagnostic {
    Diagnostic::new(format!("the worker's setup has the fault {name}")).with_detail(found)
}
