//! Finds the ids that a database issues a second time after it has lost published events, and explains how to stop that.
//!
//! A failover or a restore rewinds sequences with the rest of the database. The new events are
//! published, but a consumer that deduplicates by id drops them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use postgres_protocol::escape::escape_identifier;
use rdkafka::message::{BorrowedMessage, Message as _};
use serde::Serialize;
use tokio_postgres::Client;

use crate::config::{Config, TableConfig, WitnessConfig, qualified};
use crate::core::convert::Format;
use crate::core::event::Time;
use crate::core::fork::{Fork, RowOrigin, proves};
use crate::core::member::MemberType;
use crate::core::quote;
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::digest::{Digest, digest};
use crate::outbox::reading;
use crate::outbox::topic::{ReadStart, TopicReader, header, origin};
use crate::postgres::catalog::members::MemberSql;
use crate::postgres::{self, sql_error};
use crate::state::forks::full_xid;

/// At most this many rows of all tables together are compared with the topics, which bounds memory.
const ROWS_MAX: usize = 1_000_000;
/// A message lists at most this many ranges of ids.
const RANGES_SHOWN: usize = 50;

/// An outbox table whose ids come from a sequence, or are integers that the application counts.
pub(crate) struct NumberedTable {
    pub table: TableConfig,
    /// The name of the id's column or member.
    pub id_column: String,
    /// The names of the key and payload columns, if records contain their text unchanged.
    content_columns: Option<[String; 2]>,
    sequence: Option<IdSequence>,
}

impl NumberedTable {
    /// Returns the OID of the sequence that generates the ids.
    pub(crate) fn sequence(&self) -> Option<u32> {
        Some(self.sequence.as_ref()?.oid)
    }
}

/// A row that might have been written after a fork in the database's history.
struct NewRow {
    xid: i64,
    /// A hash of the key and payload, or `None` if they cannot be compared with a record.
    content: Option<Digest>,
}

fn content(key: Option<&[u8]>, payload: Option<&[u8]>) -> Digest {
    digest([key.or(Some(b"")), payload.or(Some(b""))])
}

/// The new rows of all tables, by id and table index.
type NewRows = BTreeMap<(i64, usize), NewRow>;

/// The result of searching the topics for the ids of one table's new rows.
#[derive(Clone, Default)]
struct IdScan {
    matching: BTreeSet<i64>,
    /// The matching ids for which a record has another key or payload than the row.
    differing: BTreeSet<i64>,
    /// The furthest id, in the sequence's direction, among the records published before a fork.
    last: Option<i64>,
    /// Why a topic could not be read.
    error: Option<String>,
}

struct IdSequence {
    oid: u32,
    /// The sequence's name, schema-qualified and quoted.
    name: String,
    ascends: bool,
}

/// Returns the outbox tables whose ids can recur. Reads only the system catalogs.
pub(crate) async fn numbered_tables(
    client: &Client,
    config: &Config,
) -> Result<Vec<NumberedTable>> {
    // The sequence of an identity column depends on the column; a default depends on the sequence that it calls (`pg_depend`).
    let sql = "SELECT a.attname::text, a.atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype, 'numeric'::regtype),
                      s.seqrelid, s.name, s.seqincrement > 0,
                      ARRAY(SELECT o.attname::text FROM pg_attribute o
                            WHERE o.attrelid = c.oid AND o.attnum > 0 AND o.atttypid <> 'bytea'::regtype)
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
        if let Some(id) = table.member(&table.id) {
            numbered.extend((id.kind == MemberType::Bigint).then(|| NumberedTable {
                table: table.clone(),
                id_column: id.name.clone(),
                content_columns: None,
                sequence: None,
            }));
            continue;
        }
        let row = client
            .query_opt(sql, &[&table.schema, &table.table, &table.id.0])
            .await;
        let Some(row) = row.map_err(|e| {
            sql_error(
                "could not look up the sequence that generates the event ids",
                e,
            )
        })?
        else {
            continue;
        };
        let sequence = row.get::<_, Option<u32>>(2).map(|oid| IdSequence {
            oid,
            name: row.get(3),
            ascends: row.get(4),
        });
        if sequence.is_some() || row.get(1) {
            let columns: Vec<String> = row.get(5);
            let [key, payload] = [&table.key, &table.payload]
                .map(|names| names.0.iter().find(|name| columns.contains(name)).cloned());
            let is_plain = table.key_form == Format::Text
                && table.payload_form == Format::Text
                && !table.uses_avro()
                && table.envelope.is_empty();
            let content_columns = key
                .zip(payload)
                .filter(|_| is_plain)
                .map(<[String; 2]>::from);
            numbered.push(NumberedTable {
                table: table.clone(),
                id_column: row.get(0),
                content_columns,
                sequence,
            });
        }
    }
    Ok(numbered)
}

/// Returns the cluster's topics that match a topic pattern with a column in it. The database does
/// not know the topics that only the lost history used.
pub(crate) async fn routed_topics(config: &Config) -> Result<BTreeSet<String>> {
    let patterns: Vec<_> = config
        .tables
        .iter()
        .map(|table| &table.topic)
        .filter(|topic| topic.fixed().is_none())
        .collect();
    if patterns.is_empty() {
        return Ok(BTreeSet::new());
    }
    let kafka = config.kafka.clone();
    let all = tokio::task::spawn_blocking(move || TopicReader::new(&kafka)?.topics()).await;
    let is_internal = |name: &String| {
        name.starts_with("__")
            || matches!(&config.witness, WitnessConfig::Kafka { topic } if topic == name)
    };
    let all = all.map_err(|e| Error::bug("the task that lists topics failed").with_source(e))??;
    Ok(all
        .into_keys()
        .filter(|name| {
            !is_internal(name) && patterns.iter().any(|pattern| pattern.may_route_to(name))
        })
        .collect())
}

/// The reused event ids that were found for one table.
#[derive(Debug, Default, Serialize)]
pub(crate) struct ReusedIds {
    pub table: String,
    /// Whether the database is known to have lost published events.
    pub is_certain: bool,
    /// Ids of new rows that also occur in an older record with a different key or payload, as
    /// inclusive ranges.
    pub ids: Vec<(i64, i64)>,
    /// Ids of new rows that also occur in an older record with no known difference. That record
    /// might be the row's own, published just before the failure.
    pub possible_ids: Vec<(i64, i64)>,
    /// The id that the sequence must pass.
    pub last_published_id: Option<i64>,
    /// Whether the sequence has yet to reach `last_published_id`.
    pub is_sequence_behind: bool,
    /// The statement that advances the sequence; `None` if the column has none.
    pub setval: Option<String>,
    /// Why `ids` might be incomplete.
    pub incomplete: Option<String>,
    /// Whether there were too many rows to compare.
    #[serde(skip)]
    is_truncated: bool,
    /// Whether keys and payloads were compared, so that `possible_ids` have equal ones.
    #[serde(skip)]
    compares_contents: bool,
}

/// Compares the rows that are newer than a fork with the records that are older, reading each topic once. A missing privilege or
/// an unavailable server makes a result incomplete.
///
/// `since` is a time before which no record of the lost history was published.
pub(crate) async fn find_reused_ids(
    config: &Config,
    tables: Vec<NumberedTable>,
    forks: Vec<Fork>,
    topics: &BTreeSet<String>,
    since: Option<SystemTime>,
) -> Vec<ReusedIds> {
    let is_certain = forks.iter().any(|fork| fork.is_certain);
    let mut sql = postgres::connect(&config.postgres).await;
    let mut rows = NewRows::new();
    let mut all = Vec::new();
    for (at, table) in tables.iter().enumerate() {
        let incomplete = match &mut sql {
            Ok(sql) => table
                .add_new_rows(&mut sql.client, &forks, at, &mut rows)
                .await
                .err()
                .map(|e| e.line()),
            Err(e) => Some(e.line()),
        };
        let limited =
            (rows.len() >= ROWS_MAX).then(|| format!("only {ROWS_MAX} rows were compared"));
        let is_truncated = limited.is_some();
        let incomplete = incomplete.or(limited);
        all.push(ReusedIds {
            is_truncated,
            compares_contents: table.content_columns.is_some(),
            table: table.table.name(),
            is_certain,
            incomplete,
            ..ReusedIds::default()
        });
    }
    let tables = Arc::new(tables);
    let config = config.clone();
    let scanned = Arc::clone(&tables);
    let topics = topics.clone();
    let scans =
        tokio::task::spawn_blocking(move || scan(&config, &scanned, &topics, since, &forks, &rows))
            .await;
    let scans = scans
        .unwrap_or_else(|e| Err(Error::bug("the task that reads topics failed").with_source(e)));
    let scans = scans.unwrap_or_else(|e| {
        vec![
            IdScan {
                error: Some(e.line()),
                ..IdScan::default()
            };
            tables.len()
        ]
    });
    for ((found, table), scan) in all.iter_mut().zip(&*tables).zip(scans) {
        found.possible_ids = ranges(&scan.matching - &scan.differing);
        found.ids = ranges(scan.differing);
        found.last_published_id = scan.last;
        found.incomplete = scan.error.or(found.incomplete.take());
        found.setval = table
            .sequence
            .as_ref()
            .map(|sequence| sequence.setval(scan.last));
        if let (Some(sequence), Some(last), Ok(sql)) = (&table.sequence, scan.last, &sql) {
            found.is_sequence_behind = sequence.is_behind(&sql.client, last).await.unwrap_or(false);
        }
    }
    all
}

impl NumberedTable {
    pub(crate) fn name(&self) -> String {
        self.table.name()
    }

    pub(crate) fn sequence_oid(&self) -> Option<u32> {
        self.sequence.as_ref().map(|sequence| sequence.oid)
    }

    /// Adds the rows that might have been written after a fork to `new`. `at` is the index of this
    /// table.
    async fn add_new_rows(
        &self,
        client: &mut Client,
        forks: &[Fork],
        at: usize,
        new: &mut NewRows,
    ) -> Result<()> {
        let first_new = |fork: &Fork| {
            fork.last_update
                .map_or(0, |last| last.xid)
                .max(fork.shared_below_xid)
        };
        let first = forks.iter().map(first_new).min().unwrap_or(i64::MAX);
        let columns = [&self.id_column]
            .into_iter()
            .chain(self.content_columns.iter().flatten());
        let columns: Vec<String> = columns
            .map(|name| reading::text(&format!("r.{}", escape_identifier(name))))
            .collect();
        let columns = columns.join(", ");
        let xid = full_xid("r.xmin");
        let members = MemberSql::read(&*client, &self.table).await?;
        let from = members.relation(&qualified(&self.table), None);
        let limit = ROWS_MAX - new.len();
        let query =
            format!("SELECT {xid}, {columns} FROM {from} WHERE {xid} >= {first} LIMIT {limit}");
        let transaction = client.transaction().await.map_err(reading::unreadable)?;
        reading::disable_timeouts(&transaction).await?;
        let mut rows = pin!(reading::rows(&transaction, &query).await?);
        while let Some(row) = reading::next(&mut rows).await? {
            let content = self
                .content_columns
                .is_some()
                .then(|| content(row.get(2), row.get(3)));
            let id = row.get::<_, Option<&[u8]>>(1).and_then(number);
            new.extend(id.map(|id| {
                (
                    (id, at),
                    NewRow {
                        xid: row.get(0),
                        content,
                    },
                )
            }));
        }
        Ok(())
    }
}

/// The tables that can be routed to one topic and encode their ids in the same way.
struct TableGroup<'a> {
    first: &'a TableConfig,
    /// The indexes of the tables in the group.
    tables: BTreeSet<usize>,
    has_column_timestamps: bool,
    /// The lowest and the highest id of the records that are older than a fork.
    older: Option<(i64, i64)>,
}

/// Compares `rows` with the records that are older than a fork, and returns a result for each table. Blocks.
fn scan(
    config: &Config,
    tables: &[NumberedTable],
    topics: &BTreeSet<String>,
    since: Option<SystemTime>,
    forks: &[Fork],
    rows: &NewRows,
) -> Result<Vec<IdScan>> {
    let mut writers: BTreeMap<&str, Vec<TableGroup<'_>>> = BTreeMap::new();
    let mut starts = BTreeMap::new();
    for topic in topics {
        let has_column_timestamps = has_column_timestamps(config, topic);
        for (at, NumberedTable { table, .. }) in tables
            .iter()
            .enumerate()
            .filter(|(_, t)| t.table.topic.may_route_to(topic))
        {
            let groups = writers.entry(topic).or_default();
            match groups.iter_mut().find(|w| {
                w.first.id_header == table.id_header && w.first.header_form == table.header_form
            }) {
                Some(group) => drop(group.tables.insert(at)),
                None => groups.push(TableGroup {
                    first: table,
                    tables: [at].into(),
                    has_column_timestamps,
                    older: None,
                }),
            }
            starts.insert(
                topic.clone(),
                since
                    .filter(|_| !has_column_timestamps)
                    .map_or(ReadStart::Beginning, ReadStart::Time),
            );
        }
    }
    let mut scans = vec![IdScan::default(); tables.len()];
    let take = |message: &BorrowedMessage<'_>| {
        for group in writers.get_mut(message.topic()).into_iter().flatten() {
            let record = origin(message, group.has_column_timestamps);
            let id = header(message, &group.first.id_header);
            let Some(id) = id.and_then(|id| number(&group.first.outbox.plain_header(id))) else {
                continue;
            };
            if !forks.iter().all(|fork| fork.precedes(record)) {
                group.older = Some(
                    group
                        .older
                        .map_or((id, id), |(low, high)| (low.min(id), high.max(id))),
                );
            }
            for ((_, at), row) in rows.range((id, 0)..=(id, usize::MAX)) {
                if group.tables.contains(at)
                    && !proves(
                        forks,
                        RowOrigin {
                            xid: row.xid,
                            has_random_id: false,
                        },
                        record,
                    )
                {
                    scans[*at].matching.insert(id);
                    if row
                        .content
                        .is_some_and(|row| row != content(message.key(), message.payload()))
                    {
                        scans[*at].differing.insert(id);
                    }
                }
            }
        }
    };
    let mut denied = BTreeMap::new();
    TopicReader::new(&config.kafka)?.read(&starts, take, |topic, e| {
        denied.insert(topic.to_owned(), e.line());
        // A pattern can match a topic of another application, which this user may not read.
        if e.kind == ErrorKind::Usage {
            Ok(())
        } else {
            Err(e)
        }
    })?;
    for (topic, groups) in writers {
        for (at, older) in groups
            .iter()
            .flat_map(|group| group.tables.iter().map(|at| (*at, group.older)))
        {
            let scan = &mut scans[at];
            let ids = older
                .into_iter()
                .flat_map(<[i64; 2]>::from)
                .chain(scan.last);
            let ascends = tables[at]
                .sequence
                .as_ref()
                .is_none_or(|sequence| sequence.ascends);
            scan.last = if ascends { ids.max() } else { ids.min() };
            scan.error = denied.get(topic).cloned().or(scan.error.take());
        }
    }
    Ok(scans)
}

/// Returns whether the timestamps of records in `topic` can come from a column.
pub(crate) fn has_column_timestamps(config: &Config, topic: &str) -> bool {
    config
        .tables
        .iter()
        .any(|table| table.topic.may_route_to(topic) && matches!(table.timestamp, Time::Column(..)))
}

impl IdSequence {
    /// Returns a statement that advances the sequence to `id`, and leaves it there if it is already further.
    fn setval(&self, id: Option<i64>) -> String {
        let name = quote::literal(&self.name);
        let id = id.map_or("LAST_ID_IN_KAFKA".to_owned(), |id| id.to_string());
        let further = if self.ascends { "greatest" } else { "least" };
        format!("SELECT setval({name}, {further}({id}, nextval({name})));")
    }

    async fn is_behind(&self, client: &Client, id: i64) -> Result<bool> {
        let row = client
            .query_one(
                "SELECT pg_sequence_last_value($1::oid::regclass)",
                &[&self.oid],
            )
            .await;
        let last: Option<i64> = row
            .map_err(|e| sql_error("could not read the sequence", e))?
            .get(0);
        Ok(last.is_none_or(|last| if self.ascends { last < id } else { last > id }))
    }
}

impl ReusedIds {
    /// Returns whether anything suggests that ids were reused, or will be.
    pub(crate) fn is_suspected(&self) -> bool {
        self.is_certain
            || self.is_sequence_behind
            || !self.ids.is_empty()
            || !self.possible_ids.is_empty()
    }

    /// Returns whether an id in Kafka belongs to another event than the row that has it or will get
    /// it, or the comparison cannot rule that out.
    pub(crate) fn shows_reuse(&self) -> bool {
        self.is_sequence_behind
            || self.is_truncated
            || !self.ids.is_empty()
            || !(self.possible_ids.is_empty() || self.compares_contents)
    }

    /// Returns the warning for an operator, as one line.
    pub(crate) fn warning(&self) -> String {
        let lost = if self.is_certain || self.is_sequence_behind {
            "has lost"
        } else {
            "might have lost"
        };
        let mut text = format!(
            "table {} has numeric ids, and the database {lost} events that are in Kafka. A sequence then issues their ids again, and consumers that deduplicate by id will drop new events.",
            quote::text(&self.table)
        );
        if !self.ids.is_empty() {
            let _ = write!(text, " Reused ids: {}.", list(&self.ids));
        }
        if !self.possible_ids.is_empty() {
            let _ = write!(
                text,
                " Possibly reused ids: {}. Each of these might instead be one event that was published just before the failure.",
                list(&self.possible_ids)
            );
        } else if self.ids.is_empty() && self.incomplete.is_none() {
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
                text + " To stop further reuse, advance the id generator past the ids in Kafka (with setval if it is a sequence)."
            }
        }
    }
}

fn list(ids: &[(i64, i64)]) -> String {
    let range = |(from, to): &(i64, i64)| {
        if from == to {
            from.to_string()
        } else {
            format!("{from} to {to}")
        }
    };
    let shown = ids
        .iter()
        .take(RANGES_SHOWN)
        .map(range)
        .collect::<Vec<_>>()
        .join(", ");
    match ids
        .iter()
        .skip(RANGES_SHOWN)
        .map(|(from, to)| to.abs_diff(*from) + 1)
        .sum::<u64>()
    {
        0 => shown,
        hidden => format!("{shown} and {hidden} more"),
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
        let ids = ["3", "-1", "evt-4", "5", "9", "none", ""]
            .iter()
            .filter_map(|id| number(id.as_bytes()));
        let found = ReusedIds {
            is_certain: true,
            ids: ranges(ids.collect()),
            ..ReusedIds::default()
        };
        assert!(
            found.warning().contains(" Reused ids: -1, 3 to 5, 9. "),
            "{}",
            found.warning()
        );
    }

    #[test]
    fn setval_never_moves_a_sequence_back() {
        let sequence = |ascends| IdSequence {
            oid: 1,
            name: "public.\"it's\"".to_owned(),
            ascends,
        };
        let name = "'public.\"it''s\"'";
        assert_eq!(
            sequence(true).setval(Some(7)),
            format!("SELECT setval({name}, greatest(7, nextval({name})));")
        );
        assert!(sequence(false).setval(Some(-7)).contains("least(-7, "));
    }
}
