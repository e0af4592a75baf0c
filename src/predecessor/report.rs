//! Describes a comparison with a poller, for `compare`, `cutover` and `init`.

use super::comparison::Comparison;
use super::comparison::differences::DifferenceKind;
use super::comparison::marking::PollerKind;
use super::comparison::other_rows::{self, KindColumn};
use super::comparison::unrecorded::UnrecordedRows;
use super::comparison::{moved_keys, resent_rows};
use super::excerpts::some_of;
use super::settings::suggestion::{Suggestion, suggest};
use crate::config::Config;
use crate::config::accept::{Acceptable, Difference};
use crate::core::{Diagnostic, plural::counted_as, quote};

pub(crate) const BUILT_AT_COMMIT: &str = "note: the worker builds a record at the commit, but this comparison reads today's rows; check that nothing sets a column of the record later";

#[derive(Clone, Copy)]
pub(super) struct ReportOptions {
    /// Only a dry run shows excerpts, because a real run's output often goes to a deployment's log.
    pub is_dry_run: bool,
    /// Whether the slot exists, or this run creates it in any case. Other settings would then change a stream
    /// that has begun, so none is suggested.
    pub is_too_late: bool,
}

pub(crate) struct TakeoverReport {
    pub lines: Vec<String>,
    pub keys_move: bool,
    /// What consumers would notice.
    pub differences: Vec<Difference>,
    /// Whether rows that have a record were marked with a timestamp, as a poller does.
    pub has_marked_rows: bool,
    /// The suggested settings and comments, which are among the lines too.
    pub settings: Vec<String>,
}

pub(super) fn report(
    comparison: &Comparison,
    config: &Config,
    options: ReportOptions,
) -> TakeoverReport {
    // A real run that finds nothing to refuse continues with the current settings.
    let stops =
        || comparison.is_noticeable() || !moved_keys::warnings(comparison, config, None).is_empty();
    let suggestion = match !options.is_too_late && (options.is_dry_run || stops()) {
        true => suggest(comparison, config, options.is_dry_run),
        false => Suggestion::default(),
    };
    let mut report = findings(comparison, config, &suggestion, options);
    // Without a record, a real run is probably that of a new service.
    if comparison.sampled() > 0 || options.is_dry_run {
        report.lines.insert(0, BUILT_AT_COMMIT.to_owned());
    }
    if options.is_dry_run && !report.settings.is_empty() {
        report.lines.push("then repeat this dry run".to_owned());
    }
    report
}

/// Returns the warnings, the verdict, the differences and the suggested settings.
pub(super) fn findings(
    comparison: &Comparison,
    config: &Config,
    suggestion: &Suggestion,
    options: ReportOptions,
) -> TakeoverReport {
    let mut lines = moved_keys::warnings(comparison, config, suggestion.partitioner);
    let keys_move = !lines.is_empty();
    lines.extend(comparison.notes());
    lines.extend(differences(comparison, options));
    for found in &comparison.uncompared {
        let rows = counted_as(found.rows, "delivered row was", "delivered rows were");
        lines.push(format!(
            "warning: {rows} not compared, because no record has their id or payload, {}",
            example(found)
        ));
        lines.extend(distinction(found, options));
        lines.push(
            "      the poller changes their values, or does not send them to these topics"
                .to_owned(),
        );
    }
    let mut noticed = noticed(comparison, keys_move);
    let kinds = other_rows::find(comparison);
    lines.extend(kinds.iter().filter_map(KindColumn::note));
    // The delivered rows without a record already show what sets them apart.
    if comparison.unrecorded.is_empty() {
        let others = kinds.iter().filter_map(|it| it.finding(options.is_dry_run));
        noticed.extend(others.map(|it| Acceptable::OtherRows.of(it)));
    }
    if let Some(resent) = resent_rows::find(comparison) {
        lines.push(format!("warning: {resent}"));
        noticed.push(Acceptable::ResentRows.of(resent));
    }
    lines.extend(advice(suggestion));
    TakeoverReport {
        lines,
        keys_move,
        differences: noticed,
        has_marked_rows: comparison.compared() > 0
            && (comparison.kinds.iter()).any(|kind| matches!(kind, PollerKind::Timestamp { .. })),
        settings: suggestion.toml(),
    }
}

fn noticed(comparison: &Comparison, keys_move: bool) -> Vec<Difference> {
    let mut found = Vec::new();
    let mut add = |name: Acceptable, cause| found.push(name.of(Diagnostic::new(cause)));
    if keys_move {
        let cause = "keys can move to other partitions";
        add(Acceptable::MovedKeys, cause.to_owned());
    }
    let unrecorded = comparison.unrecorded.iter().map(|it| it.rows);
    if let rows @ 1.. = unrecorded.sum::<usize>() {
        let rows = counted_as(rows, "delivered row has", "delivered rows have");
        add(Acceptable::RowsWithoutRecord, format!("{rows} no record"));
    }
    for (kind, occurrences) in comparison.shown().filter(|(kind, _)| !kind.is_minor()) {
        let name = match kind {
            DifferenceKind::Partition => Acceptable::MovedKeys,
            _ => Acceptable::Records,
        };
        add(name, kind.describe(occurrences.records));
    }
    let hint =
        "change the settings until the records match; --dry-run prints examples and suggestions";
    let with_hint = |it: Difference| it.name.of(it.diagnostic.with_hint(hint));
    found.into_iter().map(with_hint).collect()
}

fn differences(comparison: &Comparison, options: ReportOptions) -> Vec<String> {
    let (label, verdict) = if comparison.is_noticeable() {
        ("warning", "consumers would notice differences")
    } else if comparison.differences.is_empty() {
        ("note", "all are equal")
    } else {
        ("note", "all differences are minor")
    };
    let mut lines = vec![format!("{label}: {}", comparison.summary(verdict))];
    for rows in &comparison.unrecorded {
        lines.extend(unrecorded(rows, options));
    }
    for (kind, found) in comparison.shown() {
        let mark = if kind.is_minor() { "minor:" } else { "!" };
        lines.push(format!("  {mark} {}", kind.describe(found.records)));
        if *kind == DifferenceKind::Unpublishable {
            lines.push(format!(
                "      such as {}; a new row like it halts the worker, unless on_poison is set",
                found.event
            ));
        }
        let needs_example = !matches!(kind, DifferenceKind::AddedHeader(_));
        if needs_example && (options.is_dry_run || !kind.has_excerpts()) {
            let [before, after] = &found.example;
            lines.push(format!("      before: {before}"));
            lines.push(format!("      after:  {after}"));
        }
        if !found.members.is_empty() {
            lines.push(format!("      {}", found.members));
        }
        if options.is_dry_run {
            let examples = found.members.examples();
            lines.extend(examples.map(|example| format!("        {example}")));
        }
        if matches!(kind, DifferenceKind::AddedHeader(name) if name == "id") {
            lines.push("      Spring reserves this name for its own message ids; if consumers use Spring, choose another with id_header".to_owned());
        }
    }
    lines
}

fn unrecorded(found: &UnrecordedRows, options: ReportOptions) -> Vec<String> {
    let rows = counted_as(found.rows, "delivered row has", "delivered rows have");
    let mut lines = vec![format!(
        "  ! {rows} no record in the topic that the worker would choose, {}",
        example(found)
    )];
    lines.extend(distinction(found, options));
    lines.extend([
        "      if the poller sends them to another topic, set topic to a column or a map".to_owned(),
        "      if it has skipped them, they stay unpublished, but the worker publishes every new row like them; only a row filter prevents that (docs/frameworks.md#rows-that-are-not-the-workers)".to_owned(),
    ]);
    lines
}

fn example(found: &UnrecordedRows) -> String {
    let (event, table) = (quote::value(&found.event), quote::text(&found.table));
    format!("such as event {event} of {table}")
}

/// Names the column that sets some rows apart, if there is one.
fn distinction(found: &UnrecordedRows, options: ReportOptions) -> Option<String> {
    let column = quote::quoted_identifier(found.columns.first()?);
    let values = match options.is_dry_run {
        true => format!(": {}", some_of(found.values.clone())),
        false => String::new(),
    };
    Some(format!(
        "      column {column} sets such rows apart{values}"
    ))
}

fn advice(suggestion: &Suggestion) -> Vec<String> {
    let mut lines = Vec::new();
    let parts = suggestion
        .remaining
        .iter()
        .filter(|kind| **kind != DifferenceKind::Unpublishable);
    let parts = some_of(parts.map(DifferenceKind::part));
    if !parts.is_empty() {
        lines.push(format!("found no setting that is certain to reproduce: {parts}; docs/configuration.md has more, such as maps, key templates, key_format and envelope"));
    }
    let toml = suggestion.toml();
    if !toml.is_empty() {
        lines.push("to match these records, add or replace the settings below, and decide what a comment leaves open:".to_owned());
        lines.extend(toml.iter().map(|line| format!("  {line}")));
    }
    lines
}
