//! Finds the columns from which a poller takes its records' timestamps.

use super::sample::{Pair, PublishedTable};
use crate::core::convert::{Unit, time_ms};

/// Returns each column that equals the timestamp of every record, with its unit.
pub(super) fn timestamp_columns(table: &PublishedTable, pairs: &[Pair<'_>]) -> Vec<(String, Unit)> {
    let mut found = Vec::new();
    for (at, column) in table.final_columns().filter(|_| !pairs.is_empty()) {
        let fits = |unit: &Unit| {
            pairs.iter().all(|(record, row)| {
                let stored = row.values.get(at).and_then(Option::as_deref);
                let stored = stored.and_then(|value| time_ms(column, *unit, value).ok());
                // A poller might round the microseconds that the worker cuts off.
                let difference = record
                    .timestamp_ms
                    .zip(stored)
                    .map(|(a, b)| a.saturating_sub(b));
                matches!(difference, Some(0 | 1)) && !record.has_append_time
            })
        };
        let unit = [Unit::Milliseconds, Unit::Microseconds]
            .into_iter()
            .find(fits);
        found.extend(unit.map(|unit| (column.name.clone(), unit)));
    }
    found
}
