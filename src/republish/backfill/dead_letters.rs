//! `--include-dead-letters`: releases a dead letter once Kafka has acknowledged its event. Its row
//! then counts as published, and `parked` no longer lists it.

use std::collections::HashSet;

use serde::Serialize;
use tokio_postgres::Row;

use super::PLACE;
use crate::core::fork::is_random_id;
use crate::core::plural::{counted, counted_as};
use crate::error::Result;
use crate::outbox::reading::READ_TABLE;
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::Selection;
use crate::postgres::catalog::event::output;
use crate::postgres::{Query, apply, from_row};
use crate::state::context::Context;
use crate::state::undelivered::dead_letters::{self, DeadLetterEntry};

/// A row that has one of the selected ids.
#[apply(from_row)]
struct NamedRow {
    id: String,
    /// A NULL key is empty.
    key: String,
    place: String,
}

/// Tracks the rows that one run sends, and counts the dead letters with the selected ids.
#[derive(Default, Serialize)]
pub(super) struct DeadLetterRelease {
    /// The [`PLACE`] of each row.
    #[serde(skip)]
    sent: HashSet<String>,
    released: usize,
    remaining: usize,
}

impl DeadLetterRelease {
    /// Notes a row whose last column is its [`PLACE`].
    pub(super) fn sent(&mut self, row: &Row) {
        self.sent.insert(row.get(row.len() - 1));
    }

    /// Releases the dead letters of one table. Every sent row must have been acknowledged.
    pub(super) async fn release(
        &mut self,
        ctx: &Context<'_>,
        table: &StoredTable,
        ids: &[String],
    ) -> Result<()> {
        let (client, event) = (ctx.client(), &table.standings.event);
        let selection = Selection {
            id: ids.to_vec(),
            ..Selection::default()
        };
        let sql = format!(
            "SELECT {} AS id, {} AS key, {PLACE} AS place FROM {} WHERE {}",
            output(&event.id),
            output(&event.key),
            table.from,
            table.without_unconvertible(&selection.condition(client, table).await?)
        );
        let rows: Vec<NamedRow> = client.rows(READ_TABLE, &sql, &[]).await?;
        // An operator can spell an id differently than its row does.
        let ids = rows.iter().map(|row| &row.id).chain(ids);
        let ids = Vec::from_iter(ids.map(String::as_str));
        let entries = dead_letters::read(client, ctx.slot_name(), table.oid, &ids).await?;
        let published = self.published(&entries, &rows, event.is_id_unique);
        if !published.is_empty() {
            dead_letters::delete(client, &published).await?;
        }
        self.released += published.len();
        self.remaining += entries.len() - published.len();
        Ok(())
    }

    /// Returns the row ids of the entries whose events were sent.
    fn published(
        &self,
        entries: &[DeadLetterEntry],
        rows: &[NamedRow],
        is_id_unique: bool,
    ) -> Vec<i64> {
        // A row with another key was either corrected, or has taken over the id. A kept copy can be
        // the last one, so it stays in that doubt.
        let names = |entry: &DeadLetterEntry, row: &NamedRow| {
            entry.event_id == row.id
                && (entry.key == row.key.as_bytes()
                    || is_random_id(row.id.as_bytes())
                    || is_id_unique && !entry.is_kept)
        };
        let is_published = |entry: &&DeadLetterEntry| {
            let named = Vec::from_iter(rows.iter().filter(|row| names(entry, row)));
            let Some(row) = named.first() else {
                return false;
            };
            // If there are more copies than rows, the row of one copy is gone.
            let copies = entries.iter().filter(|it| it.is_kept && names(it, row));
            copies.count() <= named.len() && named.iter().all(|it| self.sent.contains(&it.place))
        };
        let published = entries.iter().filter(is_published);
        published.map(|entry| entry.row_id).collect()
    }

    /// Returns the lines for the report of the backfill.
    pub(super) fn lines(&self) -> String {
        let mut text = format!("released {}\n", counted(self.released, "dead letter"));
        if self.remaining > 0 {
            text += &format!(
                "{} listed, because a row with that id was not published, has another key or is gone; see `outbox-tailer parked`\n",
                counted_as(self.remaining, "dead letter stays", "dead letters stay")
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANDOM_ID: &str = "3f2b8c1e-7a4d-4e9b-8c3a-5d6e7f809a1b";

    /// Takes the key of each entry and whether it is kept, and the key of each row and whether it
    /// was sent. Returns the indexes of the released entries.
    fn released(
        id: &str,
        is_id_unique: bool,
        entries: &[(&str, bool)],
        rows: &[(&str, bool)],
    ) -> Vec<i64> {
        let entries = (entries.iter().zip(0..)).map(|(&(key, is_kept), row_id)| DeadLetterEntry {
            row_id,
            event_id: id.into(),
            key: key.into(),
            is_kept,
        });
        let rows = rows.iter().map(|&(key, was_sent)| NamedRow {
            id: id.into(),
            key: key.into(),
            place: was_sent.to_string(),
        });
        let release = DeadLetterRelease {
            sent: [true.to_string()].into(),
            ..DeadLetterRelease::default()
        };
        release.published(
            &Vec::from_iter(entries),
            &Vec::from_iter(rows),
            is_id_unique,
        )
    }

    #[test]
    fn a_dead_letter_is_released_only_if_it_has_rows_and_all_were_sent() {
        let entries = ["sent", "unsent", "gone", "half"].map(|key| (key, false));
        let rows = [
            ("sent", true),
            ("unsent", false),
            ("half", true),
            ("half", false),
        ];
        assert_eq!(released("1", false, &entries, &rows), [0]);
    }

    #[test]
    fn one_row_does_not_release_two_kept_copies() {
        let two = [("a", true); 2];
        assert!(released("1", false, &two, &two[..1]).is_empty());
        assert_eq!(released("1", false, &two, &two), [0, 1]);
    }

    #[test]
    fn a_row_with_another_key_releases_a_kept_copy_only_if_its_id_is_random() {
        let row = [("corrected", true)];
        assert_eq!(released("1", true, &[("", false)], &row), [0]);
        assert!(released("1", true, &[("a", true)], &row).is_empty());
        assert_eq!(released(RANDOM_ID, false, &[("a", true)], &row), [0]);
    }
}
