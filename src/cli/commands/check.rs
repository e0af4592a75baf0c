//! The `check` command, which verifies every precondition and reports all problems at once.

use std::path::Path;

use serde_json::json;
use strum::VariantArray as _;

use crate::check::{
    self, CheckArgs, Finding, Purpose, Severity,
    kinds::{Fault, Warning},
};
use crate::config::{
    Config, Overrides, SenderChoice, did_you_mean, effective::Setting, environment, offline,
};
use crate::core::{plural::counted, quote};
use crate::error::{Error, ErrorKind, Result};
use crate::migration::cutover::{CutoverArgs, preview};
use crate::output::print;
use crate::setup::{init, options::InitOptions, preconditions::refuse_after_handback};
use crate::state::context::Context;
use crate::state::tables::{Scope, expand_connecting};

/// These findings only say that a server is unreachable, which does not prove a misconfiguration.
const UNREACHABLE: [Fault; 3] = [
    Fault::PostgresUnreachable,
    Fault::KafkaUnreachable,
    Fault::RegistryUnreachable,
];

/// Runs all checks, prints the findings, and returns the exit code for the most severe one.
pub(crate) async fn check(config: &Config, args: &CheckArgs) -> Result<u8> {
    validate_accepted(args)?;
    if args.schema_only {
        let subject = "the outbox tables and the publication; no slot and no topic was checked";
        return report(
            check::schema_only::run(config).await,
            &[],
            None,
            subject,
            args,
        );
    }
    let subject = format!(
        "replication slot {}, its publication, tables and topics",
        config.postgres.slot
    );
    let (mut findings, sender) = check::run(config, args).await;
    // The command would refuse these findings too, and they say more.
    let is_refused = |it: &Finding| {
        (it.is_fault() && !it.is(Fault::NotSetUp))
            || it.is(Warning::Unfenceable)
            || it.is(Warning::SecondSlot)
    };
    if !findings.iter().any(is_refused) {
        findings.splice(..0, Box::pin(refusals(config, args)).await);
    }
    report(findings, &[], sender, &subject, args)
}

/// Returns a fault for each refusal in the plan of the command that `--for` names.
async fn refusals(config: &Config, args: &CheckArgs) -> Vec<Finding> {
    let Some(purpose @ (Purpose::Init | Purpose::Cutover)) = args.purpose else {
        return Vec::new();
    };
    let found = async {
        let scope = match purpose {
            Purpose::Init => Scope::Matching,
            _ => Scope::Streamed,
        };
        let config = &expand_connecting(config, scope).await?;
        let ctx = &Context::open_to_set_up(config, &[], true, 0).await?;
        if purpose == Purpose::Init {
            return preview_init(ctx).await;
        }
        let args = CutoverArgs {
            column: args.column.clone(),
            flag: args.flag.clone(),
            ..CutoverArgs::default()
        };
        preview::refusals(ctx, &args).await
    };
    let fault = |kind, error: &Error| {
        Finding::of(
            kind,
            &error.diagnostic(),
            "a command that finds nothing to refuse",
        )
    };
    match found.await {
        Ok(refusals) => refusals
            .iter()
            .map(|it| fault(Fault::CommandRefuses, it))
            .collect(),
        Err(e) if e.kind == ErrorKind::Transient => vec![fault(Fault::NotChecked, &e)],
        Err(e) => vec![fault(Fault::CommandRefuses, &e)],
    }
}

/// Plans `init` with the option for existing rows, because those have a warning of their own.
async fn preview_init(ctx: &Context<'_>) -> Result<Vec<Error>> {
    let options = InitOptions {
        dry_run: true,
        from_now: true,
        ..InitOptions::default()
    };
    // It leaves such a stream to the takeover.
    if ctx.config.worker.wait_for_takeover && ctx.is_fresh().await? {
        return Ok(Vec::new());
    }
    refuse_after_handback(ctx).await?;
    init::plan(ctx, &options).await.map(|_| Vec::new())
}

/// Works like [`check()`] without any connection, and also prints the settings.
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
