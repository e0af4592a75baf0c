//! Finds the columns from which a poller takes its records' timestamps, and the times in their headers
//! and values.

use postgres_types::Type;

use crate::core::convert::{Rfc3339, Unit, time_ms};
use crate::core::{outbox_config::Header, outbox_event::ColumnName};
use crate::predecessor::columns::has_type;
use crate::predecessor::sampling::sample::{Pair, PublishedTable, SampledRow};

/// Returns each column that equals the timestamp of every record, with its unit.
pub(crate) fn timestamp_columns(table: &PublishedTable, pairs: &[Pair<'_>]) -> Vec<(String, Unit)> {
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

/// Returns an entry called `name` for each timestamp column that gives these rows these texts.
///
/// Some libraries drop the zeros of a round time. So a tenth of the texts may differ from the best
/// style, and the comparison reports those.
pub(crate) fn rfc3339_columns(
    table: &PublishedTable,
    name: &str,
    texts: &[(&SampledRow, Option<&[u8]>)],
) -> Vec<Header> {
    // Of the styles that fit equally well, the last one is chosen.
    let styles = [Some(0), None, Some(3), Some(6)].map(|digits| {
        [false, true].map(|has_numeric_offset| Rfc3339 {
            digits,
            has_numeric_offset,
        })
    });
    let columns = table.final_columns();
    let times =
        columns.filter(|(_, column)| has_type(column, &[Type::TIMESTAMPTZ, Type::TIMESTAMP]));
    let entries = times.filter_map(|(at, column)| {
        let both = texts
            .iter()
            .map(|(row, text)| (row.values[at].as_deref(), *text));
        let set = both.filter(|both| *both != (None, None));
        let set: Vec<_> = set
            .map(|(value, text)| value.zip(text))
            .collect::<Option<_>>()?;
        let matches = |style: &Rfc3339| {
            let fits = |(value, text): &&(&[u8], &[u8])| {
                style.text(column, value).is_ok_and(|ours| ours == *text)
            };
            set.iter().filter(fits).count()
        };
        let style = styles.into_iter().flatten().max_by_key(matches)?;
        let entry = Header::Time(name.into(), ColumnName::new(&column.name), style);
        (matches(&style) * 10 > set.len() * 9).then_some(entry)
    });
    entries.collect()
}
