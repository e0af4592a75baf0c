//! Describes a comparison with a poller, for `cutover` and `init`.

use super::comparison::Comparison;
use super::differences::{DifferenceKind, some_of};
use super::moved_keys;
use super::suggestion::{Suggestion, suggest};
use crate::config::Config;

#[derive(Clone, Copy)]
pub(super) struct ReportOptions {
    /// Only a dry run shows excerpts, because a real run's output often goes to a deployment's log.
    pub is_dry_run: bool,
    /// Whether the slot exists, or this run publishes rows. Other settings would then change a stream
    /// that has begun, so none is suggested.
    pub is_too_late: bool,
}

pub(crate) struct TakeoverReport {
    pub lines: Vec<String>,
    pub keys_move: bool,
}

pub(super) fn report(
    comparison: &Comparison,
    config: &Config,
    options: ReportOptions,
) -> TakeoverReport {
    let suggestion = match options.is_too_late {
        true => Suggestion::default(),
        false => suggest(comparison, config, options.is_dry_run),
    };
    let mut lines = moved_keys::warnings(comparison, config, suggestion.partitioner);
    let keys_move = !lines.is_empty();
    lines.extend(comparison.notes());
    lines.extend(differences(comparison, options));
    lines.extend(advice(&suggestion, options));
    TakeoverReport { lines, keys_move }
}

fn differences(comparison: &Comparison, options: ReportOptions) -> Vec<String> {
    let (label, verdict) = match comparison.differences.keys().next() {
        None => ("note", "all are equal"),
        Some(worst) if worst.is_minor() => ("note", "all differences are minor"),
        Some(_) => ("warning", "consumers would notice differences"),
    };
    let mut lines = vec![format!("{label}: {}", comparison.summary(verdict))];
    for (kind, found) in comparison.shown() {
        let mark = if kind.is_minor() { "minor:" } else { "!" };
        lines.push(format!("  {mark} {}", kind.describe(found.records)));
        if *kind == DifferenceKind::Unpublishable {
            lines.push(format!(
                "      such as {}; a new row like it halts the worker, unless on_poison is set",
                found.event
            ));
        }
        if options.is_dry_run || !kind.has_excerpts() {
            let [before, after] = &found.example;
            lines.push(format!("      before: {before}"));
            lines.push(format!("      after:  {after}"));
        }
    }
    lines
}

fn advice(suggestion: &Suggestion, options: ReportOptions) -> Vec<String> {
    let mut lines = Vec::new();
    if !suggestion.toml.is_empty() {
        lines.push("to match these records, add or replace the settings below, and decide what a comment leaves open; a column must be final at the INSERT, because the worker sees no UPDATE:".to_owned());
        lines.extend(suggestion.toml.iter().map(|line| format!("  {line}")));
        lines.push(match options.is_dry_run {
            true => "then repeat this dry run",
            false => "this command continues with the current settings; change them only if the worker has published nothing yet, and then run `outbox-tailer init --accept-kafka`",
        }.to_owned());
    }
    let parts = suggestion
        .remaining
        .iter()
        .filter(|kind| **kind != DifferenceKind::Unpublishable);
    let parts = some_of(parts.map(DifferenceKind::part));
    if !parts.is_empty() {
        lines.push(format!("found no id_header, headers, key or partitioner that is certain to reproduce: {parts}; docs/messages.md has the other settings, such as key_format and envelope"));
    }
    lines
}
