//! Finds the signs that a table also holds rows that are no events, such as jobs that the poller runs.
//!
//! The worker would publish those too. Their records are absent, but so are those of all old events. So
//! the only evidence is a column that sets them apart.

use std::collections::BTreeSet;

use super::Comparison;
use crate::core::{Diagnostic, quote};
use crate::predecessor::columns::{STATUS, UPDATED, is_text};
use crate::predecessor::excerpts::{excerpt, some_of};
use crate::predecessor::sampling::sample::{PublishedTable, SampledRow};

/// A column says what kind a row is only if the compared rows repeat each value this often, on average.
const ROWS_PER_VALUE: usize = 20;

/// A column that says what kind a row is, and that neither the record nor the poller's marking uses.
pub(crate) struct KindColumn {
    table: String,
    name: String,
    /// Whether all compared rows have one value.
    is_constant: bool,
    /// Excerpts of the values that only delivered rows without a pair have.
    other_values: BTreeSet<String>,
}

pub(crate) fn find(comparison: &Comparison) -> Vec<KindColumn> {
    let (sample, mut found) = (&comparison.sample, Vec::new());
    for (index, table) in sample.tables.iter().enumerate() {
        let compared = Vec::from_iter(comparison.pairs_of(index).into_iter().map(|(_, row)| row));
        let is_delivered = |row: &&SampledRow| row.table == index && row.is_delivered == Some(true);
        for at in unused_text_columns(table) {
            let known = BTreeSet::from_iter(compared.iter().map(|row| &row.values[at]));
            if known.is_empty() || known.len() * ROWS_PER_VALUE > compared.len() {
                continue;
            }
            let delivered = sample.rows.iter().filter(is_delivered);
            let others = delivered.map(|row| &row.values[at]);
            let show = |value: &Option<Vec<u8>>| match value {
                Some(value) => excerpt(value, 0),
                None => "NULL".to_owned(),
            };
            found.push(KindColumn {
                table: table.config.name(),
                name: table.columns[at].name.clone(),
                is_constant: known.len() == 1 && !known.contains(&None),
                other_values: others.filter(|it| !known.contains(it)).map(show).collect(),
            });
        }
    }
    found
}

fn unused_text_columns(table: &PublishedTable) -> impl Iterator<Item = usize> {
    let used = table.config.columns();
    let used = BTreeSet::from_iter(used.filter_map(|(name, _)| table.position(&name)));
    let unused = table.final_columns().filter(move |(at, column)| {
        let is_the_pollers = STATUS.include(&column.name) || UPDATED.include(&column.name);
        is_text(column) && !used.contains(at) && !is_the_pollers
    });
    // A row filter already decides which rows are the worker's.
    let is_decided = table.config.has_other_rows;
    unused.filter(move |_| !is_decided).map(|(at, _)| at)
}

impl KindColumn {
    /// Describes the rows of another kind, if there are any. Only a dry run may `show_values`.
    pub(crate) fn finding(&self, show_values: bool) -> Option<Diagnostic> {
        let values = match show_values {
            true => format!(" ({})", some_of(self.other_values.clone())),
            false => String::new(),
        };
        let fact = format!(
            "delivered rows of table {} have a value in column {} that no row with a record has{values}",
            quote::text(&self.table),
            quote::quoted_identifier(&self.name)
        );
        (!self.other_values.is_empty()).then(|| {
            Diagnostic::new(fact)
                .with_detail("the worker publishes every new row at once")
                .with_hint("if such rows are jobs and no events, move them to another table")
        })
    }

    /// Names the column if it never varies, because a rare job would not show in a sample.
    pub(crate) fn note(&self) -> Option<String> {
        (self.is_constant && self.other_values.is_empty()).then(|| {
            format!(
                "note: the records omit column {} of table {}, which has one value in all rows that were read; the worker publishes every new row at once, so if another value marks a job, move jobs to another table",
                quote::quoted_identifier(&self.name),
                quote::text(&self.table)
            )
        })
    }
}
