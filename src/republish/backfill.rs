//! The bookkeeping of `backfill`: which rows it omits because the stream did not publish them either,
//! and which entries of `outbox_tailer.not_streamed` it clears.

pub(crate) mod args;
mod dead_letters;
pub(crate) mod plan;
pub(crate) mod publish;
pub(crate) mod rollback;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fmt;

use serde::Serialize;
use tokio_postgres::types::Json;
use tokio_postgres::{Client, Row, Transaction};

use self::args::BackfillArgs;
use crate::core::plural::counted;
use crate::error::Result;
use crate::outbox::reading::READ_TABLE;
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::selection_error;
use crate::output::{Report, note};
use crate::postgres::Query;
use crate::state::rows::pruning::is_known_to_have_pruned;
use crate::state::rows::standing::Standing;
use crate::state::undelivered::not_streamed::Entry;

/// The JSON key and the description of each reason to omit a row.
const REASONS: [(&str, &str); 7] = [
    (
        "delayed",
        "meant for later; to publish them now, run backfill without the delayed setting",
    ),
    (
        "dead_letter",
        "dead letters; to publish one, fix the cause and add --include-dead-letters to its --id, which `outbox-tailer parked` lists",
    ),
    (
        "parked",
        "parked; `outbox-tailer parked --retry` publishes them",
    ),
    (
        "skipped",
        "skipped by an operator; to publish one, add --include-skipped to its --id, which outbox_tailer.audit lists",
    ),
    ("no_id_or_key", "the id or the key is NULL"),
    ("not_utf8", "the id cannot be converted to UTF-8"),
    ("pollers", "the pollers have yet to publish them"),
];

/// Returns the reason why `backfill` omits a row with this standing.
pub(crate) fn omission(standing: Standing, includes_skipped: bool) -> Option<&'static str> {
    match standing {
        Standing::Parked => Some("parked"),
        Standing::Skipped => (!includes_skipped).then_some("skipped"),
        Standing::DeadLetter | Standing::PartialDeadLetter => Some("dead_letter"),
        Standing::Pollers | Standing::Bypassed => Some("pollers"),
        Standing::NotStreamed
        | Standing::Released
        | Standing::Polled
        | Standing::Unproven
        | Standing::Disputed
        | Standing::Acknowledged => None,
    }
}

/// Works like [`omission`], for a backfill with these arguments.
fn omission_with(args: &BackfillArgs, standing: Standing) -> Option<&'static str> {
    match standing {
        Standing::DeadLetter | Standing::PartialDeadLetter if args.include_dead_letters => None,
        _ => omission(standing, args.include_skipped),
    }
}

/// The result of a dry run.
#[derive(Serialize)]
pub(crate) struct BackfillCounts {
    /// The number of rows to publish.
    pub events: u64,
    /// The number of omitted rows for every reason.
    pub omitted: BTreeMap<&'static str, u64>,
    /// `Some(true)` if rows are known to have been pruned. Nothing can show that none were.
    pruned: Option<bool>,
}

impl BackfillCounts {
    pub(crate) fn new() -> Self {
        BackfillCounts {
            events: 0,
            omitted: REASONS.map(|(key, _)| (key, 0)).into(),
            pruned: None,
        }
    }

    /// Counts the rows of `table` that match `condition`. A condition that compares a column with a
    /// value of another type is a usage error.
    pub(crate) async fn add(
        &mut self,
        client: &Client,
        table: &StoredTable,
        condition: &str,
        args: &BackfillArgs,
    ) -> Result<()> {
        let StoredTable {
            id,
            key,
            from,
            is_delayed,
            ..
        } = table;
        let is_readable = table.without_unconvertible("true");
        let sql = format!(
            "SELECT {is_delayed}, {}, CASE WHEN {id} IS NULL OR {key} IS NULL THEN 'no_id_or_key'
                                           WHEN NOT ({is_readable}) THEN 'not_utf8' END, count(*)
             FROM {from} WHERE {condition} GROUP BY 1, 2, 3",
            table.standings.sql("true")
        );
        let groups: Vec<Row> = client
            .rows(READ_TABLE, &sql, &[])
            .await
            .map_err(selection_error)?;
        for group in groups {
            let reason = match group.get(0) {
                true => Some("delayed"),
                false => omission_with(args, Standing::of(&group, 1)).or(group.get(2)),
            };
            let count = reason.and_then(|reason| self.omitted.get_mut(reason));
            *count.unwrap_or(&mut self.events) += group.get::<_, i64>(3) as u64;
        }
        Ok(())
    }

    /// Determines and prints what is known about pruned rows, which a consumer that rebuilds its state
    /// would lack.
    pub(crate) async fn note_pruning(&mut self, client: &Client, slot: &str) -> Result<()> {
        let is_known = is_known_to_have_pruned(client, slot).await?;
        self.pruned = is_known.then_some(true);
        note(match is_known {
            true => {
                "note: rows of this slot's outbox tables have been pruned, so a backfill can lack some events of a key"
            }
            false => {
                "note: it is unknown whether rows were pruned or otherwise deleted; a backfill publishes only those that remain"
            }
        });
        Ok(())
    }

    /// Returns one line of output for each reason for which rows were omitted.
    pub(crate) fn omitted_lines(&self) -> String {
        let lines = REASONS.map(|(key, why)| match self.omitted[key] {
            0 => String::new(),
            rows => format!("omitted {rows}: {why}\n"),
        });
        lines.concat()
    }
}

impl Report for BackfillCounts {}

impl fmt::Display for BackfillCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "would publish {}\n{}",
            counted(self.events, "event"),
            self.omitted_lines()
        )
    }
}

/// Where a row is stored. An update changes that, and then the entry stays.
const PLACE: &str = "concat(r.tableoid, r.ctid)";

/// Deletes an entry of `outbox_tailer.not_streamed` once Kafka has acknowledged every row that it
/// can name. `prune` may then delete those rows.
#[derive(Default)]
pub(crate) struct Clearing {
    /// The unacknowledged rows of each entry that has several, by table OID and entry.
    shared: HashMap<(u32, Entry), HashSet<String>>,
    /// The sequence number, the place and the entries of each row that is in flight.
    sent: VecDeque<(u64, String, Vec<Json<Entry>>)>,
}

impl Clearing {
    /// Prepares for the rows of a table in one snapshot. Returns what to append to their select list.
    pub(crate) async fn begin(
        &mut self,
        snapshot: &Transaction<'_>,
        table: &StoredTable,
    ) -> Result<String> {
        let Some(entries) = &table.standings.not_streamed else {
            return Ok(String::new());
        };
        let entries = entries.select();
        if !table.standings.event.is_id_unique {
            let sql = format!(
                "SELECT entry, array_agg({PLACE}) FROM {}, LATERAL ({entries}) e (entry) GROUP BY 1 HAVING count(*) > 1",
                table.from
            );
            let shared: Vec<(_, Vec<String>)> = snapshot.rows(READ_TABLE, &sql, &[]).await?;
            for (Json(entry), places) in shared {
                let known = self.shared.entry((table.oid, entry));
                known.or_insert_with(|| HashSet::from_iter(places));
            }
        }
        Ok(format!(", {PLACE}, ARRAY({entries})"))
    }

    pub(crate) fn sent(&mut self, number: u64, row: &Row) {
        let at = row.len() - 2;
        self.sent.push_back((number, row.get(at), row.get(at + 1)));
    }

    /// Clears what the first `acknowledged` rows allow. All rows in flight must be of `table`.
    pub(crate) async fn clear(
        &mut self,
        client: &Client,
        table: &StoredTable,
        acknowledged: u64,
    ) -> Result<()> {
        let mut cleared = Vec::new();
        let count = self.sent.partition_point(|row| row.0 <= acknowledged);
        for (_, place, entries) in self.sent.drain(..count) {
            for Json(entry) in entries {
                let entry = (table.oid, entry);
                let rows = self.shared.get_mut(&entry);
                if rows.is_none_or(|rows| rows.remove(&place) && rows.is_empty()) {
                    cleared.push(entry.1);
                }
            }
        }
        if !cleared.is_empty()
            && let Some(entries) = &table.standings.not_streamed
        {
            entries.delete(client, &cleared).await?;
        }
        Ok(())
    }
}
