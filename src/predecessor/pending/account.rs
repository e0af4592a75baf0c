//! Puts each row that was read into one class. `compare`, `cutover` and the first `init` share this.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use super::backlog::Backlog;
use crate::core::plural::counted;
use crate::predecessor::comparison::Comparison;
use crate::predecessor::comparison::marking::PollerKind;
use crate::predecessor::comparison::recency::Recency;
use crate::predecessor::comparison::unrecorded;

/// The number of rows in each class.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Account {
    with_record: usize,
    /// Delivered rows whose record provably does not exist.
    without_record: usize,
    /// Delivered rows whose record need not be in the sample, or that could not be paired.
    not_comparable: usize,
    pending: usize,
    passed_over: usize,
    due_later: usize,
    unpublishable: usize,
    /// Whether a table has rows that were not read.
    is_partial: bool,
}

impl Account {
    /// Classifies the rows of a sample. A table's [`Backlog`] replaces its undelivered ones.
    pub(crate) fn of(comparison: &Comparison) -> Self {
        let mut account = Account::default();
        for (index, table) in comparison.sample.tables.iter().enumerate() {
            let undelivered = account.add_delivered(comparison, index);
            match &table.backlog {
                Some(backlog) => account.add_backlog(backlog),
                None => account.pending += undelivered,
            }
            // A table whose topics have no records is not sampled.
            account.is_partial |= table.has_unread_rows || table.columns.is_empty();
        }
        account
    }

    /// Counts the delivered rows of the table with this index. Returns the number of its other rows.
    fn add_delivered(&mut self, comparison: &Comparison, index: usize) -> usize {
        let Comparison {
            sample,
            ours,
            pairs,
            ..
        } = comparison;
        let table = &sample.tables[index];
        let paired = BTreeSet::from_iter(pairs.values().copied());
        let unpublishable = unrecorded::unpublishable(sample, ours, pairs);
        let unpublishable = BTreeSet::from_iter(unpublishable.into_iter().map(|(at, _)| at));
        let absent =
            (comparison.unrecorded.iter()).filter(|rows| rows.table == table.config.name());
        let absent = BTreeSet::from_iter(absent.flat_map(|rows| &rows.ids));
        let recorded = comparison.pairs_of(index).into_iter();
        let newest = Recency::newest(recorded.map(|(_, row)| Recency::of(table, row)));
        let deletes = comparison.kinds.contains(&PollerKind::Deletes {
            has_only_pending_rows: true,
        });
        let mut undelivered = 0;
        let rows = sample.rows.iter().enumerate();
        for (at, row) in rows.filter(|(_, row)| row.table == index) {
            let is_delivered = row.is_delivered.unwrap_or_else(|| match &newest {
                _ if deletes => row.is_deleted,
                Some(newest) => newest.is_at_least(&Recency::of(table, row)),
                None => true,
            });
            let class =
                if unpublishable.contains(&at) || (paired.contains(&at) && ours[at].is_err()) {
                    &mut self.unpublishable
                } else if paired.contains(&at) {
                    &mut self.with_record
                } else if !is_delivered {
                    &mut undelivered
                } else if absent.contains(&table.id(row)) {
                    &mut self.without_record
                } else {
                    &mut self.not_comparable
                };
            *class += 1;
        }
        undelivered
    }

    fn add_backlog(&mut self, backlog: &Backlog) {
        self.pending += backlog.rows - backlog.stuck();
        self.passed_over += backlog.passed_over.len();
        self.due_later += backlog.due_later.len();
        self.is_partial |= backlog.is_partial;
    }

    fn classes(&self) -> impl Iterator<Item = (usize, &'static str)> {
        let classes = [
            (self.with_record, "delivered with a record"),
            (self.without_record, "delivered without one"),
            (self.not_comparable, "no longer comparable"),
            (self.pending, "pending"),
            (self.passed_over, "passed over"),
            (self.due_later, "due later"),
            (self.unpublishable, "unpublishable"),
        ];
        classes.into_iter().filter(|(rows, _)| *rows > 0)
    }

    /// Returns the number of rows that were read.
    pub(crate) fn rows(&self) -> usize {
        self.classes().map(|(rows, _)| rows).sum()
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = counted(self.rows(), "row");
        match self.is_partial {
            true => write!(f, "read a sample of {rows}")?,
            false => write!(f, "read {rows}")?,
        }
        for (at, (rows, class)) in self.classes().enumerate() {
            write!(f, "{} {rows} {class}", if at == 0 { ':' } else { ',' })?;
        }
        Ok(())
    }
}
