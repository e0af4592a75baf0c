//! Decides which rows are the skipped and quarantined events, which a recovery must not publish.
//!
//! An entry names its event by id and key, and other events can have the same ones: an event store
//! numbers each kind of aggregate separately. A row's [`Standing`] attributes the entry to all such
//! rows, which makes `prune` keep them. Here that would omit events, so each entry gets one row:
//!
//! - If the entry has a copy of the event, the row with that content. That also finds a row that was
//!   updated, or copied to a table which has replaced its own.
//! - Otherwise the oldest of the rows that Kafka lacks, because the stream halts at the first event
//!   that it cannot publish. That is reported as a doubt.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use postgres_protocol::escape::escape_literal;
use tokio_postgres::{Transaction, types::Type};

use super::deliveries::{Deliveries, Delivery};
use super::skips::Skips;
use crate::config::TableConfig;
use crate::core::pgoutput::{Message, Value, decode};
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Lsn, Step, fork::is_random_id, plural::counted};
use crate::error::{Error, Result};
use crate::outbox::reading::{self, READ_TABLE, Scan, bytes};
use crate::outbox::records::{Digest, digest_of};
use crate::outbox::{rows::StoredTable, unproven::PassedWatermark};
use crate::postgres::xid::long_age;
use crate::postgres::{Query, catalog::event::output};
use crate::state::rows::standing::Standing;
use crate::state::undelivered::withheld::{self, WithheldEntry};

/// The key in a broker's rejection is cut after this many bytes.
const CUT_KEY_BYTES: usize = 64;

/// The rows for which a recovery departs from their standing.
#[derive(Default)]
pub(super) struct WithheldRows {
    /// By table OID, the rows that are withheld although their standing is unproven.
    held: BTreeMap<u32, BTreeSet<Digest>>,
    /// By table OID, the rows that are other events although their standing is withheld.
    released: BTreeMap<u32, BTreeSet<Digest>>,
    contests: Vec<Contest>,
    pub doubts: Vec<Diagnostic>,
}

/// Released rows of which one is the event of an entry.
struct Contest {
    table: String,
    id: String,
    /// The oldest comes first.
    rows: Vec<Digest>,
    /// Whether the rows might have another key than the entry.
    is_key_unsure: bool,
}

/// A row that an entry might name.
struct NamedRow {
    digest: Digest,
    key: Option<Vec<u8>>,
    /// Whether its standing attributes an entry to it.
    looks_withheld: bool,
    /// Whether it would be published if no entry named it.
    is_unproven: bool,
    /// A hash of each of [`StoredTable::columns`].
    values: Vec<u64>,
}

/// The rows that have one id, the oldest first.
#[derive(Default)]
struct RowsOfId {
    rows: Vec<NamedRow>,
    by_key: BTreeMap<Option<Vec<u8>>, Vec<usize>>,
}

/// Matches the entries of one table with its rows.
pub(super) struct EntryMatcher<'a> {
    pub transaction: &'a Transaction<'a>,
    pub table: &'a StoredTable,
    pub settings: &'a TableConfig,
    pub passed: Option<&'a PassedWatermark>,
}

impl WithheldRows {
    /// Determines the rows of a table's entries.
    pub(super) async fn assign(
        &mut self,
        matcher: &EntryMatcher<'_>,
        mut entries: Vec<WithheldEntry>,
    ) -> Result<()> {
        let table = matcher.table;
        // A random id names one event, so the standing is right.
        entries.retain(|entry| entry.is_of_replaced_table || !is_random_id(entry.id.as_bytes()));
        if entries.is_empty() {
            return Ok(());
        }
        let by_id = matcher.read_rows(&entries).await?;
        let mut held = BTreeSet::new();
        let mut unmatched = Vec::new();
        for entry in &entries {
            let Some(of_id) = by_id.get(entry.id.as_bytes()) else {
                continue;
            };
            let mut rows = matcher.with_key(entry, of_id);
            if !rows.iter().any(|row| row.is_unproven) {
                continue;
            }
            if is_random_id(entry.id.as_bytes()) {
                held.extend(rows.iter().map(|row| row.digest));
                continue;
            }
            if let Some(copy) = entry.copy {
                let copy = matcher.read_copy(copy).await?;
                let equal = Vec::from_iter(rows.iter().filter(|row| row.has_values(&copy)));
                if !equal.is_empty() {
                    held.extend(equal.iter().map(|row| row.digest));
                    continue;
                }
                // The row was updated or deleted. An event for another topic is not that row.
                let route = matcher.route_of(copy);
                rows.retain(|row| row.has_values(&route));
            }
            unmatched.push((entry, rows));
        }
        let copied = held.clone();
        for (entry, mut rows) in unmatched {
            rows.retain(|row| row.looks_withheld && !copied.contains(&row.digest));
            if matcher.precedes_watermark(entry) && rows.iter().any(|row| !row.is_unproven) {
                continue;
            }
            rows.retain(|row| row.is_unproven);
            let is_key_unsure =
                !table.standings.event.is_id_unique && rows.iter().any(|row| row.key != entry.key);
            let digests = Vec::from_iter(rows.iter().map(|row| row.digest));
            if entry.skips_all || digests.len() <= 1 && !is_key_unsure {
                held.extend(digests);
            } else if !entry.is_dead_letter {
                // All rows that might be a dead letter are published, which at worst repeats it.
                self.contests.push(Contest {
                    table: table.name.clone(),
                    id: entry.id.clone(),
                    rows: digests,
                    is_key_unsure,
                });
            }
        }
        let rows = by_id.values().flat_map(|of_id| &of_id.rows);
        for row in rows.filter(|row| row.is_unproven) {
            let departures = match (row.looks_withheld, held.contains(&row.digest)) {
                (false, true) => &mut self.held,
                (true, false) => &mut self.released,
                _ => continue,
            };
            departures.entry(table.oid).or_default().insert(row.digest);
        }
        Ok(())
    }

    /// Corrects `unproven`, the SQL condition for the rows to publish according to their standing.
    pub(super) fn correct(
        &self,
        table: &StoredTable,
        unproven: String,
        is_covered: &str,
    ) -> String {
        let (held, released) = (self.held.get(&table.oid), self.released.get(&table.oid));
        if held.is_none() && released.is_none() {
            return unproven;
        }
        let is_among = |digests: Option<&BTreeSet<Digest>>| {
            digests.map_or("false".to_owned(), |digests| table.has_digest(digests))
        };
        format!(
            "CASE WHEN {unproven} THEN NOT {} WHEN {is_covered} THEN false ELSE {} END",
            is_among(held),
            is_among(released)
        )
    }

    /// Gives each remaining entry its row. Call it once the topics have been searched.
    pub(super) fn settle(&mut self, events: &mut Deliveries, skips: &mut Skips<'_>) {
        for mut contest in self.contests.drain(..) {
            (contest.rows).retain(|row| {
                events
                    .of(*row)
                    .is_some_and(|found| found != Delivery::Delivered)
            });
            let Some(oldest) = contest.rows.first() else {
                continue;
            };
            events.remove(*oldest);
            skips.events.insert(*oldest);
            if contest.rows.len() > 1 || contest.is_key_unsure {
                self.doubts.push(contest.doubt());
            }
        }
    }
}

impl Contest {
    fn doubt(&self) -> Diagnostic {
        Diagnostic::new(format!(
            "{} of table {} that Kafka lacks might be the skipped or parked event {}",
            counted(self.rows.len(), "row"),
            self.table,
            quote::value(&self.id)
        ))
        .with_detail("recover takes the oldest for that event, and publishes any others")
        .with_step(
            Step::with(
                "if that is the wrong row, and the topic is not compacted, publish it afterwards with",
                Command::tailer("backfill --include-skipped").option("--id", &self.id),
            )
            .giving_up("repeats the other events with that id"),
        )
    }
}

impl NamedRow {
    /// Returns whether the row has these hashes, each at its index.
    fn has_values(&self, values: &[(usize, u64)]) -> bool {
        values.iter().all(|(at, value)| self.values[*at] == *value)
    }
}

impl EntryMatcher<'_> {
    /// Reads the rows that have the id and key of an entry, or that are unproven and have a withheld standing.
    async fn read_rows(&self, entries: &[WithheldEntry]) -> Result<BTreeMap<Vec<u8>, RowsOfId>> {
        let (table, standings) = (self.table, &self.table.standings);
        let event = &standings.event;
        let looks_withheld = standings.any("true", |standing| {
            matches!(
                standing,
                Standing::Parked
                    | Standing::Skipped
                    | Standing::PartialDeadLetter
                    | Standing::DeadLetter
            )
        });
        let is_covered = self.passed.map_or("false".into(), PassedWatermark::covers);
        let mut is_unproven = format!("({is_covered}) IS NOT TRUE");
        if let Some(column) = &standings.owner_column {
            is_unproven += &format!(" AND ({}) IS TRUE", column.is_stream_owned());
        }
        if let Some(entries) = &standings.not_streamed {
            is_unproven += &format!(
                " AND NOT EXISTS (SELECT {} AND ({}))",
                entries.of_row,
                entries.existed()
            );
        }
        if let Some(released) = &standings.released {
            is_unproven += &format!(" AND NOT {}", released.covers());
        }
        let names = Vec::from_iter(entries.iter().filter_map(|entry| {
            let key = str::from_utf8(entry.key.as_deref().unwrap_or_default()).ok()?;
            (!key.contains('\0')).then_some((&entry.id, key))
        }));
        // The values stay in the database's encoding, because a row can be withheld for having no other.
        let values = String::from_iter(table.columns.iter().map(|column| {
            let value = reading::column(&column.name);
            format!("CASE WHEN {value} IS DISTINCT FROM NULL THEN convert_to(format('%s', {value}), getdatabaseencoding()) END, ")
        }));
        let sql = format!(
            "SELECT {values}{}, {looks_withheld}, {is_unproven} FROM {}
             WHERE ({}, {}) IN (SELECT e->>0, e->>1 FROM jsonb_array_elements({}) e)
                OR {is_unproven} AND {looks_withheld} AND NOT {}
             ORDER BY {} DESC, r.cmin::text::bigint, r.ctid",
            event.digest(),
            table.from,
            output(&event.id),
            output(&event.key),
            escape_literal(&serde_json::json!(names).to_string()),
            event.has_random_id(),
            long_age("r.xmin")
        );
        let is_utf8 = "SELECT getdatabaseencoding() = 'UTF8'";
        let is_utf8: bool = self.transaction.one(READ_TABLE, is_utf8, &[]).await?;
        let count = table.columns.len();
        let mut by_id = BTreeMap::<_, RowsOfId>::new();
        let mut rows = Scan::start(self.transaction, &sql).await?;
        while let Some(row) = rows.next().await? {
            let values = || (0..count).map(|at| bytes(&row, at));
            // The entries are in UTF-8, so such a row cannot be compared, and keeps its standing.
            if !is_utf8 && !values().flatten().all(<[u8]>::is_ascii) {
                continue;
            }
            let id = bytes(&row, table.id_at).unwrap_or_default();
            let key = table.key_of(&row).map(<[u8]>::to_vec);
            let of_id = by_id.entry(id.to_vec()).or_default();
            (of_id.by_key.entry(key.clone()).or_default()).push(of_id.rows.len());
            of_id.rows.push(NamedRow {
                digest: digest_of(&row, count),
                key,
                looks_withheld: row.get(count + 1),
                is_unproven: row.get(count + 2),
                values: values().map(hash).collect(),
            });
        }
        Ok(by_id)
    }

    /// Returns the rows that have the entry's key, or else those that might.
    fn with_key<'r>(&self, entry: &WithheldEntry, of_id: &'r RowsOfId) -> Vec<&'r NamedRow> {
        if let Some(indexes) = of_id.by_key.get(&entry.key) {
            return indexes.iter().map(|at| &of_id.rows[*at]).collect();
        }
        let key = entry
            .key
            .as_deref()
            .and_then(|key| str::from_utf8(key).ok());
        match key.filter(|_| !self.table.standings.event.is_id_unique) {
            None => of_id.rows.iter().collect(),
            Some(key) if entry.is_record_key => {
                let rows = of_id.rows.iter();
                rows.filter(|row| self.may_be_record_key(key, row))
                    .collect()
            }
            Some(_) => Vec::new(),
        }
    }

    /// Returns whether the row's record might have this key. Every format but Avro contains the text
    /// of a plain key.
    fn may_be_record_key(&self, record_key: &str, row: &NamedRow) -> bool {
        let kind = Type::from_oid(self.table.columns[self.table.key_at].type_oid);
        let is_verbatim = kind.is_some_and(|kind| {
            reading::is_integer(&kind) || matches!(kind, Type::TEXT | Type::VARCHAR | Type::UUID)
        });
        let is_plain = |key: &&str| {
            key.chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))
        };
        let key = row.key.as_deref().and_then(|key| str::from_utf8(key).ok());
        !is_verbatim
            || self.settings.key_schema.is_some()
            || record_key.len() >= CUT_KEY_BYTES
            || key
                .filter(is_plain)
                .is_none_or(|key| record_key.contains(key))
    }

    /// Returns the index and the hash of each column that a stored copy has.
    async fn read_copy(&self, copy: i64) -> Result<Vec<(usize, u64)>> {
        let (relation, insert) = withheld::read_copy(self.transaction, copy).await?;
        let (Ok(Message::Relation(relation)), Ok(Message::Insert { new, .. })) =
            (decode(&relation), decode(&insert))
        else {
            return Err(Error::bug(
                "could not decode the copy of a parked or dead-lettered event",
            ));
        };
        let mut values = Vec::new();
        for (column, value) in relation.columns.iter().zip(new.values()) {
            let value = match value {
                Value::Text(text) => Some(text),
                _ => None,
            };
            let at = (self.table.columns.iter()).position(|stored| stored.name == column.name);
            values.extend(at.map(|at| (at, hash(value))));
        }
        Ok(values)
    }

    /// Returns those values of a copy that choose the topic.
    fn route_of(&self, mut copy: Vec<(usize, u64)>) -> Vec<(usize, u64)> {
        let table = self.table;
        copy.retain(|(at, _)| {
            table
                .topic
                .columns()
                .any(|name| name == table.columns[*at].name)
        });
        copy
    }

    /// Returns whether the entry's event was streamed before the watermark, which then covers its row.
    fn precedes_watermark(&self, entry: &WithheldEntry) -> bool {
        let lsn = entry.commit_lsn;
        lsn != Lsn::from(0) && self.passed.is_some_and(|passed| lsn < passed.lsn())
    }
}

fn hash(value: Option<&[u8]>) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
