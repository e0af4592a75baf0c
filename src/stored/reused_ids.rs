//! Finds the ids that a database issues a second time after it has lost published events, and explains how to stop that.
//!
//! A sequence goes back with the database. The new events are published, but a consumer that deduplicates by id drops them.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Write as _;
use std::pin::pin;
use std::time::SystemTime;

use postgres_protocol::escape::escape_identifier;
use serde::Serialize;
use tokio_postgres::Client;

use crate::config::{Config, Kafka, TableConfig, qualified};
use crate::core::event::Time;
use crate::core::fork::{Fork, RowOrigin, proves};
use crate::core::quote;
use crate::error::{Error, Result};
use crate::postgres::{self, sql_error};
use crate::state::forks::full_xid;
use crate::stored::reading;
use crate::stored::topic::{Since, TopicReader, header, origin};

/// At most this many rows are compared with the topics, which bounds memory.
const ROWS_MAX: usize = 1_000_000;
/// A message lists at most this many ranges of ids.
const RANGES_SHOWN: usize = 50;

/// An outbox table whose ids come from a sequence, or are integers that the application counts.
#[derive(Clone)]
pub struct NumberedTable {
    table: TableConfig,
    id_column: String,
    sequence: Option<Sequence>,
}

#[derive(Clone)]
struct Sequence {
    oid: u32,
    /// Qualified and quoted.
    name: String,
    ascends: bool,
}

/// Returns the outbox tables whose ids can recur. Reads only the system catalogs.
///
/// # Errors
/// Fails if the query fails.
pub async fn numbered_tables(client: &Client, config: &Config) -> Result<Vec<NumberedTable>> {
    // The sequence of an identity column depends on the column; a default depends on the sequence that it calls (`pg_depend`).
    let sql = "SELECT a.attname::text, a.atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype, 'numeric'::regtype),
                      s.seqrelid, s.name, s.seqincrement > 0
               FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid JOIN pg_namespace n ON n.oid = c.relnamespace
               LEFT JOIN LATERAL (
                 SELECT q.seqrelid, q.seqincrement, format('%I.%I', qn.nspname, qc.relname) AS name
                 FROM pg_sequence q JOIN pg_class qc ON qc.oid = q.seqrelid JOIN pg_namespace qn ON qn.oid = qc.relnamespace
                 WHERE q.seqrelid IN (
                   SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND refclassid = 'pg_class'::regclass
                     AND refobjid = c.oid AND refobjsubid = a.attnum AND (deptype = 'i' OR NOT a.atthasdef)
                   UNION ALL
                   SELECT d.refobjid FROM pg_attrdef f JOIN pg_depend d ON d.classid = 'pg_attrdef'::regclass AND d.objid = f.oid
                   WHERE f.adrelid = c.oid AND f.adnum = a.attnum AND d.refclassid = 'pg_class'::regclass)
                 LIMIT 1) s ON true
               WHERE n.nspname::text = $1 AND c.relname::text = $2 AND a.attname::text = ANY ($3) AND NOT a.attisdropped
               ORDER BY array_position($3, a.attname::text) LIMIT 1";
    let mut numbered = Vec::new();
    for table in &config.tables {
        let row = client.query_opt(sql, &[&table.schema, &table.table, &table.id.0]).await;
        let Some(row) = row.map_err(|e| sql_error("cannot find the sequence of the event ids", e))? else {
            continue;
        };
        let sequence =
            row.get::<_, Option<u32>>(2).map(|oid| Sequence { oid, name: row.get(3), ascends: row.get(4) });
        if sequence.is_some() || row.get(1) {
            numbered.push(NumberedTable { table: table.clone(), id_column: row.get(0), sequence });
        }
    }
    Ok(numbered)
}

/// What was found for one table.
#[derive(Debug, Default, Serialize)]
pub struct ReusedIds {
    pub table: String,
    /// Published events are known to be lost. Otherwise `ids` might only be events that were published just before the failure.
    pub is_certain: bool,
    /// Ids of new rows that an older record has, too, as inclusive ranges.
    pub ids: Vec<(i64, i64)>,
    /// The id that the sequence must pass.
    pub last_published_id: Option<i64>,
    /// The sequence has not reached that id yet.
    pub is_sequence_behind: bool,
    /// The statement that advances the sequence; `None` if the column has none.
    pub setval: Option<String>,
    /// Why `ids` might be incomplete.
    pub incomplete: Option<String>,
}

impl NumberedTable {
    /// Compares the rows that are newer than a fork with the records that are older. A missing privilege or an unavailable server
    /// makes the result incomplete.
    ///
    /// `since`: no record of a lost history is older.
    pub async fn reused_ids(
        &self,
        config: &Config,
        forks: &[Fork],
        topics: &BTreeSet<String>,
        since: Option<SystemTime>,
    ) -> ReusedIds {
        let is_certain = forks.iter().any(|fork| fork.is_certain);
        let mut found = ReusedIds { table: self.table.name(), is_certain, ..ReusedIds::default() };
        let rows = self.new_rows(config, forks).await.unwrap_or_else(|e| {
            found.incomplete = Some(e.line());
            HashMap::new()
        });
        if rows.len() >= ROWS_MAX {
            found.incomplete = Some(format!("only {ROWS_MAX} rows were compared"));
        }
        let topics: Vec<(String, bool)> = topics
            .iter()
            .filter(|topic| self.table.topic.may_be(topic))
            .map(|topic| (topic.clone(), has_column_timestamps(config, topic)))
            .collect();
        let (table, kafka, forks) = (self.clone(), config.kafka.clone(), forks.to_vec());
        let scan = tokio::task::spawn_blocking(move || table.scan(&kafka, &topics, since, &forks, &rows));
        match scan.await.unwrap_or_else(|e| Err(Error::bug("reading topics").because(e))) {
            Ok((ids, last)) => (found.ids, found.last_published_id) = (ranges(ids), last),
            Err(e) => found.incomplete = Some(e.line()),
        }
        if let Some(sequence) = &self.sequence {
            found.setval = Some(sequence.setval(found.last_published_id));
            if let Some(last) = found.last_published_id {
                found.is_sequence_behind = sequence.is_behind(config, last).await.unwrap_or(false);
            }
        }
        found
    }

    /// Returns the id and the transaction of each row that might be newer than a fork.
    async fn new_rows(&self, config: &Config, forks: &[Fork]) -> Result<HashMap<i64, i64>> {
        let first_new = |fork: &Fork| fork.last_update.map_or(0, |last| last.xid).max(fork.shared_below_xid);
        let first = forks.iter().map(first_new).min().unwrap_or(i64::MAX);
        let (id, xid) =
            (reading::text(&format!("r.{}", escape_identifier(&self.id_column))), full_xid("r.xmin"));
        let table = qualified(&self.table);
        let query = format!("SELECT {id}, {xid} FROM {table} r WHERE {xid} >= {first} LIMIT {ROWS_MAX}");
        let mut sql = postgres::connect(&config.postgres).await?;
        let transaction = sql.client.transaction().await.map_err(reading::unreadable)?;
        reading::without_limits(&transaction).await?;
        let (mut rows, mut new) = (pin!(reading::rows(&transaction, &query).await?), HashMap::new());
        while let Some(row) = reading::next(&mut rows).await? {
            new.extend(row.get::<_, Option<&[u8]>>(0).and_then(number).map(|id| (id, row.get::<_, i64>(1))));
        }
        Ok(new)
    }

    /// Returns the ids of `rows` that an older record has, and the last id of all older records. Blocks.
    fn scan(
        &self,
        kafka: &Kafka,
        topics: &[(String, bool)],
        since: Option<SystemTime>,
        forks: &[Fork],
        rows: &HashMap<i64, i64>,
    ) -> Result<(BTreeSet<i64>, Option<i64>)> {
        let later =
            if self.sequence.as_ref().is_none_or(|sequence| sequence.ascends) { i64::max } else { i64::min };
        let (reader, mut reused, mut last) = (TopicReader::new(kafka)?, BTreeSet::new(), None);
        for (topic, has_column_timestamps) in topics {
            let Some(partitions) = reader.partitions(topic)? else { continue };
            let start = since.filter(|_| !has_column_timestamps).map_or(Since::Beginning, Since::Time);
            reader.read(topic, partitions, start, false, |message| {
                let record = origin(message, *has_column_timestamps);
                let id = header(message, &self.table.id_header);
                let Some(id) = id.and_then(|id| number(&self.table.outbox.plain_header(id))) else { return };
                if !forks.iter().all(|fork| fork.precedes(record)) {
                    last = Some(last.map_or(id, |last| later(last, id)));
                }
                let row = rows.get(&id).map(|xid| RowOrigin { xid: *xid, has_random_id: false });
                if row.is_some_and(|row| !proves(forks, row, record)) {
                    reused.insert(id);
                }
            })?;
        }
        Ok((reused, last))
    }
}

/// Returns whether the timestamps of records in `topic` can come from a column.
pub fn has_column_timestamps(config: &Config, topic: &str) -> bool {
    config.tables.iter().any(|table| table.topic.may_be(topic) && matches!(table.timestamp, Time::Column(..)))
}

impl Sequence {
    /// Returns a statement that advances the sequence to `id`, and leaves it there if it is already further.
    fn setval(&self, id: Option<i64>) -> String {
        let name = quote::literal(&self.name);
        let id = id.map_or("LAST_ID_IN_KAFKA".to_owned(), |id| id.to_string());
        let further = if self.ascends { "greatest" } else { "least" };
        format!("SELECT setval({name}, {further}({id}, nextval({name})));")
    }

    async fn is_behind(&self, config: &Config, id: i64) -> Result<bool> {
        let sql = postgres::connect(&config.postgres).await?;
        let row =
            sql.client.query_one("SELECT pg_sequence_last_value($1::oid::regclass)", &[&self.oid]).await;
        let last: Option<i64> = row.map_err(|e| sql_error("cannot read the sequence", e))?.get(0);
        Ok(last.is_none_or(|last| if self.ascends { last < id } else { last > id }))
    }
}

impl ReusedIds {
    /// Returns whether anything suggests that ids were reused, or will be.
    pub fn is_suspected(&self) -> bool {
        self.is_certain || self.is_sequence_behind || !self.ids.is_empty()
    }

    /// Returns the warning for an operator, as one line.
    pub fn warning(&self) -> String {
        let lost = if self.is_certain || self.is_sequence_behind { "has lost" } else { "might have lost" };
        let mut text = format!(
            "table {} has numbers for ids, and the database {lost} events that are in Kafka. A sequence then issues their ids again, and consumers that deduplicate by id will drop new events.",
            quote::text(&self.table)
        );
        if !self.ids.is_empty() {
            let range = |(from, to): &(i64, i64)| {
                if from == to { from.to_string() } else { format!("{from} to {to}") }
            };
            let shown: Vec<String> = self.ids.iter().take(RANGES_SHOWN).map(range).collect();
            let which = if self.is_certain { "Reused ids" } else { "Possibly reused ids" };
            let _ = write!(text, " {which}: {}", shown.join(", "));
            let hidden =
                self.ids.iter().skip(RANGES_SHOWN).map(|(from, to)| to.abs_diff(*from) + 1).sum::<u64>();
            text.push_str(&if hidden > 0 { format!(" and {hidden} more.") } else { ".".to_owned() });
        } else if self.incomplete.is_none() {
            text.push_str(" No id has been reused so far.");
        }
        if let Some(why) = &self.incomplete {
            let _ = write!(text, " Not all reused ids can be listed: {why}.");
        }
        if let Some(last) = self.last_published_id {
            let _ = write!(text, " Ids up to {last} are in Kafka.");
        }
        match &self.setval {
            Some(setval) => text + " To stop further reuse, run: " + setval,
            None => {
                text + " To stop further reuse, advance whatever generates the ids past those in Kafka, with setval if it is a sequence."
            }
        }
    }
}

/// Parses an id that is an integer or ends with one, such as `evt-17`.
fn number(id: &[u8]) -> Option<i64> {
    let id = std::str::from_utf8(id).ok()?;
    let prefix = id.trim_end_matches(|c: char| c.is_ascii_digit());
    id.parse().or_else(|_| id[prefix.len()..].parse()).ok()
}

fn ranges(ids: BTreeSet<i64>) -> Vec<(i64, i64)> {
    let mut ranges: Vec<(i64, i64)> = Vec::new();
    for id in ids {
        match ranges.last_mut() {
            Some((_, to)) if *to + 1 == id => *to = id,
            _ => ranges.push((id, id)),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_parsed_and_listed_as_ranges() {
        let ids = ["3", "-1", "evt-4", "5", "9", "none", ""].iter().filter_map(|id| number(id.as_bytes()));
        let found = ReusedIds { is_certain: true, ids: ranges(ids.collect()), ..ReusedIds::default() };
        assert!(found.warning().contains(" Reused ids: -1, 3 to 5, 9. "), "{}", found.warning());
    }

    #[test]
    fn setval_never_moves_a_sequence_back() {
        let sequence = |ascends| Sequence { oid: 1, name: "public.\"it's\"".to_owned(), ascends };
        let name = "'public.\"it''s\"'";
        assert_eq!(
            sequence(true).setval(Some(7)),
            format!("SELECT setval({name}, greatest(7, nextval({name})));")
        );
        assert!(sequence(false).setval(Some(-7)).contains("least(-7, "));
    }
}
