//! Reports on continuous verification, and recommends it wherever rows are pruned.

use crate::check::finding::{Finding, Severity};
use crate::check::purpose::Purpose;
use crate::check::server::InspectedServer;
use crate::config::Config;
use crate::error::Result;
use crate::state::verification;

/// Tries the directory in which a large comparison keeps its files.
pub(crate) fn temporary_directory(config: &Config, purpose: Option<Purpose>) -> Option<Finding> {
    let compares =
        config.verify.is_some() || matches!(purpose, Some(Purpose::Verify | Purpose::Backfill));
    let error = compares.then(tempfile::tempfile)?.err()?;
    let directory = std::env::temp_dir();
    Some(Finding::warning(
        "temporary_directory",
        format!(
            "could not create a file in {}: {error}",
            directory.display()
        ),
        "temporary files, to compare more than about 50,000 events with Kafka",
        "mount a writable volume there, or set TMPDIR to one",
    ))
}

pub(crate) async fn check(server: &InspectedServer<'_>, purpose: Purpose) -> Result<Vec<Finding>> {
    let client = &server.sql.client;
    let config = server.config;
    if let Err(missing) = verification::check(client, config).await {
        let needed = "the tables in which continuous verification stores its result";
        return Ok(vec![Finding::of(
            Severity::Fault,
            "verification_missing",
            &missing.diagnostic(),
            needed,
        )]);
    }
    let Some(row) = verification::read(client, &config.postgres.slot).await? else {
        let is_pruned = config.prune.retention.is_some() || purpose == Purpose::Prune;
        return Ok(Vec::from_iter(
            (is_pruned && config.verify.is_none()).then(recommendation),
        ));
    };
    let mut findings = Vec::new();
    if config.verify.is_none() && purpose == Purpose::Run {
        findings.push(Finding::warning(
            "verification_stopped",
            "continuous verification is on in the database, but this configuration has no verify.interval",
            "a worker that verifies, because prune deletes only verified rows",
            "set verify.interval again, or run `outbox-tailer init` to turn verification off",
        ));
    }
    if let Some(problem) = row.status.problem() {
        let needed = "a record in Kafka for each event, or an operator's decision";
        findings.push(Finding::of(
            Severity::Warning,
            "unverified_events",
            &problem,
            needed,
        ));
    }
    if let Some(failure) = &row.status.failure {
        findings.push(Finding::warning(
            "verification_delayed",
            format!("the current verification pass is not complete: {failure}"),
            "complete passes, because prune deletes only verified rows",
            "remove the cause; the worker then continues by itself",
        ));
    }
    Ok(findings)
}

fn recommendation() -> Finding {
    Finding::new(
        Severity::Note,
        "verification_off",
        "prune deletes rows that Kafka has acknowledged, without checking that their records are in the topic",
        "continuous verification, for which the worker needs SELECT on the outbox tables and the Read ACL on the topics",
        "set interval = \"10min\" in [verify], run `outbox-tailer init`, and then `outbox-tailer check --for run` for the grants",
    )
}
