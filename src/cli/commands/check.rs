//! The `check` command, which verifies every precondition and reports all problems at once.

mod accepted;

use std::cmp::Reverse;
use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;

use crate::check::{
    Finding, Purpose, Severity, hazards, kafka, lost_topics, missing_topics, postgres, schemas,
    topics, transactions, verification, worker,
};
use crate::cli::args::CheckArgs;
use crate::config::{Config, WitnessConfig};
use crate::core::plural::counted;
use crate::error::Result;
use crate::kafka::topics::is_other_cluster;
use crate::output::print;
use crate::state::problem::NOT_SET_UP;
use crate::state::tables::{self, Scope};
use accepted::AcceptedWarnings;

/// Runs all checks, prints the findings, and returns the exit code for the most severe one.
pub(crate) async fn check(config: &Config, args: &CheckArgs) -> Result<u8> {
    let accepted = AcceptedWarnings::new(&args.accept)?;
    // The PostgreSQL checks report why the patterns could not be expanded.
    let expanded = tables::expand_connecting(config, Scope::Streamed).await;
    let config = expanded.as_ref().unwrap_or(config);
    let mut findings = Vec::new();
    let mut kafka_findings = Vec::new();
    let routed = topics::routed_topics(config, &mut kafka_findings).await;
    let brokers = timeout(
        postgres::TIME_LIMIT,
        kafka::check(config, &routed, args.purpose, &mut kafka_findings),
    )
    .await
    .unwrap_or_else(|_| {
        kafka_findings.push(kafka::unreachable_finding(
            config,
            "some requests timed out",
        ));
        None
    });
    let witness = match &config.witness {
        WitnessConfig::None => false,
        WitnessConfig::File(_) => true,
        WitnessConfig::Kafka { topic } => brokers
            .as_ref()
            .is_some_and(|brokers| brokers.current.topics.contains_key(topic)),
    };
    let open_for = Duration::from_secs(args.old_transaction);
    let scope = postgres::CheckScope {
        purpose: args.purpose,
        column: args.column.clone(),
        flag: args.flag.to_flag(),
        open_for,
        witness,
    };
    let row = postgres::check_with_timeout(config, &scope, &mut findings).await;
    let is_silent = |finding: &Finding| {
        finding.severity == Severity::Fault && finding.name == postgres::UNREACHABLE
    };
    if config.kafka.exactly_once && brokers.is_some() && !findings.iter().any(is_silent) {
        findings.extend(transactions::check(config).await);
    }
    if brokers.is_some() && !findings.iter().any(is_silent) {
        // Whether a setup publishes the stored rows depends on its options, so it judges them itself.
        findings.extend(match args.purpose {
            Some(Purpose::Init | Purpose::Cutover) => hazards::check(config, |_| None).await,
            _ => hazards::check_stream(config, row.as_ref()).await,
        });
    }
    findings.extend(kafka_findings);
    findings.extend(verification::temporary_directory(config, args.purpose));
    findings.extend(
        schemas::check(
            config,
            &routed,
            brokers.as_ref().map(|brokers| &brokers.current),
        )
        .await,
    );
    if let Some(brokers) = &brokers {
        findings.extend(missing_topics::missing(config, &routed, brokers, row.is_some()).await);
        findings.extend(kafka::compare(config, &brokers.current, row.as_ref(), args.purpose).await);
        // Recorded offsets cannot be compared with those of a different cluster.
        let cluster = row
            .as_ref()
            .map(|row| row.kafka_cluster.as_deref().unwrap_or_default());
        if cluster.is_some_and(|cluster| !is_other_cluster(cluster, &brokers.current.cluster)) {
            findings.extend(lost_topics::check(config).await);
        }
    }
    if !findings
        .iter()
        .any(|finding| finding.severity == Severity::Fault)
    {
        findings.extend(worker::blocked(config).await);
    }
    // List the advice to run `init` last, because `init` would fail on the other faults.
    findings.sort_by_key(|finding| (Reverse(finding.severity), finding.name == NOT_SET_UP));
    let notes =
        findings.split_off(findings.partition_point(|finding| finding.severity > Severity::Note));
    let text = if args.json {
        let findings = Vec::from_iter(findings.iter().map(|finding| accepted.json(finding)));
        format!("{:#}\n", json!({ "findings": findings, "notes": notes }))
    } else {
        report(config, &findings, &notes, &accepted)
    };
    print(&text)?;
    findings.retain(|finding| !accepted.contains(finding));
    Ok(exit_code(&findings))
}

fn report(
    config: &Config,
    findings: &[Finding],
    notes: &[Finding],
    accepted: &AcceptedWarnings<'_>,
) -> String {
    let mut text: String = findings
        .iter()
        .chain(notes)
        .map(|finding| accepted.text(finding) + "\n")
        .collect();
    let count = |severity, one: &str| {
        let count = findings
            .iter()
            .filter(|finding| finding.severity == severity)
            .count();
        counted(count, one)
    };
    if findings.is_empty() {
        let slot = &config.postgres.slot;
        text.push_str(&format!(
            "no problems found with replication slot {slot}, its publication, tables and topics\n"
        ));
    } else {
        let of_these = match findings.iter().filter(|f| accepted.contains(f)).count() {
            0 => String::new(),
            count => format!(" ({count} accepted)"),
        };
        text.push_str(&format!(
            "{}, {}{of_these}\n",
            count(Severity::Fault, "fault"),
            count(Severity::Warning, "warning")
        ));
    }
    text
}

/// Returns the exit code for the findings, as documented in `docs/commands.md`.
fn exit_code(findings: &[Finding]) -> u8 {
    let faults = || {
        findings
            .iter()
            .filter(|finding| finding.severity == Severity::Fault)
    };
    match (faults().count(), findings.len()) {
        (0, 0) => 0,
        (0, _) => 6,
        _ if faults().all(is_unreachable) => 4,
        _ => 3,
    }
}

/// Returns whether the finding only says that a server is unreachable, which does not prove a
/// misconfiguration.
fn is_unreachable(finding: &Finding) -> bool {
    [
        postgres::UNREACHABLE,
        kafka::UNREACHABLE,
        schemas::UNREACHABLE,
    ]
    .contains(&finding.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_is_that_of_the_worst_finding() {
        let warning = Finding::warning("a", "", "", "");
        let fault = Finding::fault("b", "", "", "");
        let silent = postgres::unreachable_finding("");
        let code = |findings: &[&Finding]| {
            exit_code(
                &findings
                    .iter()
                    .map(|finding| (*finding).clone())
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(code(&[]), 0);
        assert_eq!(code(&[&warning]), 6);
        assert_eq!(code(&[&warning, &silent]), 4);
        assert_eq!(code(&[&silent, &fault, &warning]), 3);
    }
}
