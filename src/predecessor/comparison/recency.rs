//! Says which of two sampled rows is the newer one.
//!
//! No single value shows that: an UPDATE renews a row's transaction id, and one transaction can write
//! many rows. So a row is newer than another only if no measure says otherwise.

use crate::core::convert::{Unit, time_ms};
use crate::predecessor::columns::{is_integer, is_time};
use crate::predecessor::sampling::sample::{PublishedTable, SampledRow};

/// Values that grow with time. The first comes from the row's transaction, and the others from columns.
#[derive(Clone, PartialEq)]
pub(crate) struct Recency(Vec<i64>);

impl Recency {
    pub(crate) fn of(table: &PublishedTable, row: &SampledRow) -> Self {
        let mut measures = vec![-row.age];
        for (at, column) in table.final_columns() {
            let is_id = table.position(&table.config.id) == Some(at);
            let measure = if is_integer(column)
                && (is_id || table.constraints.serial.contains(&column.name))
            {
                row.text(at).and_then(|text| text.parse().ok())
            } else if is_time(column) && (column.default.is_some() || !column.optional) {
                let time = |text: &str| time_ms(column, Unit::default(), text.as_bytes()).ok();
                row.text(at).and_then(time)
            } else {
                continue;
            };
            measures.push(measure.unwrap_or(i64::MIN));
        }
        Recency(measures)
    }

    /// Returns the highest value of each measure.
    pub(crate) fn newest(all: impl IntoIterator<Item = Self>) -> Option<Self> {
        all.into_iter().reduce(|a, b| a.combine(&b, i64::max))
    }

    /// Returns the lowest value of each measure.
    pub(crate) fn oldest(all: impl IntoIterator<Item = Self>) -> Option<Self> {
        all.into_iter().reduce(|a, b| a.combine(&b, i64::min))
    }

    fn combine(&self, other: &Self, choose: fn(i64, i64) -> i64) -> Self {
        let pairs = self.0.iter().zip(&other.0);
        Recency(pairs.map(|(a, b)| choose(*a, *b)).collect())
    }

    pub(crate) fn is_at_least(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(a, b)| a >= b)
    }

    pub(crate) fn is_after(&self, other: &Self) -> bool {
        self.is_at_least(other) && self != other
    }

    /// Works like [`Recency::is_at_least`], but goes only by the columns, which no UPDATE renews.
    pub(crate) fn was_inserted_since(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).skip(1).all(|(a, b)| a >= b)
    }
}
