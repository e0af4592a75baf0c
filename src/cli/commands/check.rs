//! The `check` command, which verifies every precondition and reports all problems at once.

use std::path::Path;

use serde_json::json;
use strum::VariantArray as _;

use crate::check::{
    self, CheckArgs, Finding, Severity,
    kinds::{Fault, Warning},
};
use crate::config::{
    Config, Overrides, SenderChoice, did_you_mean, effective::Setting, environment, offline,
};
use crate::core::{plural::counted, quote};
use crate::error::{Error, Result};
use crate::output::print;

/// These findings only say that a server is unreachable, which does not prove a misconfiguration.
const UNREACHABLE: [Fault; 3] = [
    Fault::PostgresUnreachable,
    Fault::KafkaUnreachable,
    Fault::RegistryUnreachable,
];

/// Runs all checks, prints the findings, and returns the exit code for the most severe one.
pub(crate) async fn check(config: &Config, args: &CheckArgs) -> Result<u8> {
    validate_accepted(args)?;
    let subject = format!(
        "replication slot {}, its publication, tables and topics",
        config.postgres.slot
    );
    let (findings, sender) = check::run(config, args).await;
    report(findings, &[], sender, &subject, args)
}

/// Works like [`check`] without any connection, and also prints the settings.
pub(crate) fn check_offline(
    file: Option<&Path>,
    flags: &Overrides,
    args: &CheckArgs,
) -> Result<u8> {
    validate_accepted(args)?;
    let loaded = offline::load(file, environment(), flags)?;
    let findings = check::offline::run(&loaded.config, loaded.unchecked)?;
    let subject = "the configuration; no server was contacted";
    report(findings, &loaded.settings, None, subject, args)
}

fn validate_accepted(args: &CheckArgs) -> Result<()> {
    let warnings: Vec<&str> = Warning::VARIANTS.iter().map(Into::into).collect();
    if let Some(unknown) = args
        .accept
        .iter()
        .find(|name| !warnings.contains(&name.as_str()))
    {
        let problem = format!(
            "cannot apply --accept: no warning is named \"{}\"",
            quote::text(unknown)
        );
        let hint = format!(
            "correct the name, or remove it if it is that of a fault, which cannot be accepted; {}",
            did_you_mean(unknown, &warnings.join(" "))
        );
        return Err(Error::usage(problem).with_hint(hint));
    }
    Ok(())
}

/// Prints the settings, the sender and the findings about `subject`, and returns the exit code.
fn report(
    mut all: Vec<Finding>,
    settings: &[Setting],
    sender: Option<SenderChoice>,
    subject: &str,
    args: &CheckArgs,
) -> Result<u8> {
    for finding in &mut all {
        // Some names are also those of faults, which cannot be accepted.
        finding.accepted = finding.severity == Severity::Warning
            && args.accept.iter().any(|name| name == finding.name);
    }
    let (findings, notes) =
        all.split_at(all.partition_point(|finding| finding.severity > Severity::Note));
    let text = if args.json {
        let mut object = json!({ "findings": findings, "notes": notes });
        if args.offline {
            object["settings"] = json!(settings);
        } else {
            object["sender"] = json!(sender);
        }
        format!("{object:#}\n")
    } else {
        let mut text = String::from_iter(settings.iter().map(|setting| format!("{setting}\n")));
        text.extend(args.offline.then_some('\n'));
        text.extend(all.iter().map(|finding| format!("{finding}\n")));
        text.extend(sender.map(|sender| format!("the sender is {sender}\n")));
        text + &summary(findings, subject)
    };
    print(&text)?;
    Ok(exit_code(findings))
}

fn summary(findings: &[Finding], subject: &str) -> String {
    if findings.is_empty() {
        return format!("no problems found with {subject}\n");
    }
    let faults = findings.iter().filter(|finding| finding.is_fault()).count();
    let counts = counted(faults, "fault") + ", " + &counted(findings.len() - faults, "warning");
    match findings.iter().filter(|finding| finding.accepted).count() {
        0 => counts + "\n",
        accepted => format!("{counts} ({accepted} accepted)\n"),
    }
}

/// Returns the exit code for the faults and warnings, as documented in `docs/commands.md`.
fn exit_code(findings: &[Finding]) -> u8 {
    let codes = findings
        .iter()
        .filter(|finding| !finding.accepted)
        .map(|finding| match finding.severity {
            _ if UNREACHABLE.iter().any(|kind| finding.is(*kind)) => 4,
            Severity::Fault => 3,
            _ => 6,
        });
    codes.min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_is_that_of_the_worst_finding() {
        let warning = || Finding::new(Warning::Parked, "", "", "");
        let fault = |kind: Fault| Finding::new(kind, "", "", "");
        let silent = || fault(Fault::PostgresUnreachable);
        assert_eq!(exit_code(&[]), 0);
        assert_eq!(exit_code(&[warning()]), 6);
        assert_eq!(exit_code(&[warning(), silent()]), 4);
        assert_eq!(exit_code(&[silent(), fault(Fault::Gap), warning()]), 3);
    }
}
