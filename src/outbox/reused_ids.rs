//! Finds the ids that a database issues a second time after it has lost published events, and explains how to stop that.
//!
//! A failover or a restore rewinds sequences with the rest of the database. The new events are
//! published, but a consumer that deduplicates by id drops them.
//!
//! After a failover, numeric ids and ids from a sequence might have been reused. An automatic recovery must rule
//! that out, with the witness of `exactly_once`, or by comparing rows with their records. That comparison needs
//! `key_format` and `payload_format` to be `text`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use rdkafka::message::{BorrowedMessage, Message as _};
use serde::Serialize;
use tokio_postgres::Client;

use super::gaps::{add_to_ranges, range_text};
use super::reading::{self, Scan};
use super::records::{Digest, digest};
use super::topic::{ReadStart, TopicReader, header, origin};
use crate::config::{Config, TableConfig, qualified};
use crate::core::fork::{Fork, RowOrigin, proves};
use crate::core::{convert::Format, member::MemberType, outbox_config::Time, quote};
use crate::error::{ErrorKind, Result};
use crate::postgres::catalog::members::MemberSql;
use crate::postgres::xid::{FullXid, full_xid};
use crate::postgres::{self, Query, apply, from_row};

/// At most this many rows of all tables together are compared with the topics, which bounds memory.
const ROWS_MAX: usize = 1_000_000;
/// A message lists at most this many ranges of ids.
const RANGES_SHOWN: usize = 50;

/// An outbox table whose ids come from a sequence, or are integers that the application counts.
#[derive(Clone)]
pub(crate) struct NumberedTable {
    pub table: TableConfig,
    /// The name of the id's column or member.
    pub id_column: String,
    /// The names of the key and payload columns, if records contain their text unchanged.
    content_columns: Option<[String; 2]>,
    sequence: Option<IdSequence>,
}

#[derive(Clone)]
struct IdSequence {
    oid: u32,
    /// The sequence's name, schema-qualified and quoted.
    name: String,
    ascends: bool,
}

#[apply(from_row)]
struct IdColumn {
    id_column: String,
    is_integer: bool,
    sequence_oid: Option<u32>,
    sequence_name: String,
    ascends: bool,
    /// The table's columns other than those of type `bytea`.
    text_columns: Vec<String>,
}

/// Returns the outbox tables whose ids can recur. Reads only the system catalogs.
pub(crate) async fn numbered_tables(
    client: &Client,
    config: &Config,
) -> Result<Vec<NumberedTable>> {
    let mut numbered = Vec::new();
    for table in &config.tables {
        numbered.extend(numbered_table(client, table).await?);
    }
    Ok(numbered)
}

/// Works like [`numbered_tables`] for one table.
pub(super) async fn numbered_table(
    client: &impl Query,
    table: &TableConfig,
) -> Result<Option<NumberedTable>> {
    // The sequence of an identity column depends on the column; a default depends on the sequence that it calls (`pg_depend`).
    let sql = "SELECT a.attname::text AS id_column, a.atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype, 'numeric'::regtype) AS is_integer,
                      s.seqrelid AS sequence_oid, concat(s.name) AS sequence_name, (s.seqincrement > 0) IS TRUE AS ascends,
                      ARRAY(SELECT o.attname::text FROM pg_attribute o
                            WHERE o.attrelid = c.oid AND o.attnum > 0 AND o.atttypid <> 'bytea'::regtype) AS text_columns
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
    if let Some(id) = table.member(&table.id) {
        return Ok((id.kind == MemberType::Bigint).then(|| NumberedTable {
            table: table.clone(),
            id_column: id.name.clone(),
            content_columns: None,
            sequence: None,
        }));
    }
    let what = "look up the sequence that generates the event ids";
    let found = client
        .optional::<IdColumn>(what, sql, &[&table.schema, &table.table, &table.id.0])
        .await?;
    let Some(id) = found.filter(|id| id.is_integer || id.sequence_oid.is_some()) else {
        return Ok(None);
    };
    let [key, payload] = [&table.key, &table.payload].map(|names| {
        names
            .0
            .iter()
            .find(|name| id.text_columns.contains(name))
            .cloned()
    });
    let is_plain = [table.key_form, table.payload_form] == [Format::Text; 2]
        && !table.uses_avro()
        && table.envelope.is_empty();
    Ok(Some(NumberedTable {
        table: table.clone(),
        id_column: id.id_column,
        content_columns: key.zip(payload).filter(|_| is_plain).map(Into::into),
        sequence: id.sequence_oid.map(|oid| IdSequence {
            oid,
            name: id.sequence_name,
            ascends: id.ascends,
        }),
    }))
}

/// The reused event ids that were found for one table.
#[derive(Debug, Clone, Default, Serialize)]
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
    /// The statement that advances the sequence; `None` if the column has none, or it has caught up.
    pub setval: Option<String>,
    /// Why `ids` might be incomplete.
    pub incomplete: Option<String>,
    /// Whether the sequence is known to have reached `last_published_id`.
    #[serde(skip)]
    has_sequence_caught_up: bool,
    /// Whether there were too many rows to compare.
    #[serde(skip)]
    is_truncated: bool,
    /// Whether keys and payloads were compared, so that `possible_ids` have equal ones.
    #[serde(skip)]
    compares_contents: bool,
}

/// The rows that might have been written after a fork, by id and table index. Each has its transaction
/// id, and a hash of its key and payload if those can be compared with a record.
type NewRows = BTreeMap<(i64, usize), (FullXid, Option<Digest>)>;

fn content(key: Option<&[u8]>, payload: Option<&[u8]>) -> Digest {
    digest([key.or(Some(b"")), payload.or(Some(b""))])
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
    let mut sql = postgres::connect(&config.postgres).await;
    let mut rows = NewRows::new();
    let mut all = Vec::new();
    for (at, table) in tables.iter().enumerate() {
        let error = match &mut sql {
            Ok(sql) => table
                .add_new_rows(&mut sql.client, &forks, at, &mut rows)
                .await
                .err()
                .map(|e| e.cause()),
            Err(e) => Some(e.line()),
        };
        let is_truncated = rows.len() >= ROWS_MAX;
        all.push(ReusedIds {
            table: table.name(),
            is_certain: forks.iter().any(|fork| fork.is_certain),
            incomplete: error
                .or(is_truncated.then(|| format!("only {ROWS_MAX} rows were compared"))),
            is_truncated,
            compares_contents: table.content_columns.is_some(),
            ..ReusedIds::default()
        });
    }
    let scan = IdScan {
        config: config.clone(),
        tables: tables.clone(),
        topics: topics.clone(),
        since,
        forks,
        rows,
    };
    let found = all.clone();
    match TopicReader::run(&config.kafka, move |reader| scan.run(reader, found)).await {
        Ok(found) => all = found,
        Err(e) => all
            .iter_mut()
            .for_each(|found| found.incomplete = Some(e.line())),
    }
    for (found, table) in all.iter_mut().zip(tables) {
        let Some(sequence) = table.sequence else {
            continue;
        };
        if let (Some(last), Ok(sql)) = (found.last_published_id, &sql)
            && let Ok(Some(is_behind)) = sequence.is_behind(&sql.client, last).await
        {
            found.is_sequence_behind = is_behind;
            found.has_sequence_caught_up = !is_behind;
        }
        if !found.has_sequence_caught_up {
            found.setval = Some(sequence.setval(found.last_published_id));
        }
    }
    all
}

impl NumberedTable {
    pub(crate) fn name(&self) -> String {
        self.table.name()
    }

    /// Returns the OID of the sequence that generates the ids.
    pub(crate) fn sequence(&self) -> Option<u32> {
        Some(self.sequence.as_ref()?.oid)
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
        let firsts = forks.iter().map(|fork| {
            fork.last_update
                .map_or(FullXid::ZERO, |last| last.xid)
                .max(fork.shared_below_xid)
        });
        let first = firsts.min().unwrap_or(FullXid::MAX);
        let columns = [&self.id_column]
            .into_iter()
            .chain(self.content_columns.iter().flatten());
        let columns = reading::select_list(columns.map(String::as_str));
        let xid = full_xid("r.xmin");
        let from = MemberSql::read(&*client, &self.table)
            .await?
            .relation(&qualified(&self.table), None);
        let sql = format!(
            "SELECT {xid}, {columns} FROM {from} WHERE {xid} >= {first} LIMIT {}",
            ROWS_MAX - new.len()
        );
        let snapshot = reading::snapshot_of(client, std::slice::from_ref(&self.table)).await?;
        let mut rows = Scan::start(&snapshot, &sql).await?;
        while let Some(row) = rows.next().await? {
            if let Some(id) = reading::bytes(&row, 1).and_then(number) {
                let content = self
                    .content_columns
                    .is_some()
                    .then(|| content(row.get(2), row.get(3)));
                new.insert((id, at), (row.get(0), content));
            }
        }
        Ok(())
    }
}

/// The comparison of the new rows with the records that are older than a fork.
struct IdScan {
    config: Config,
    tables: Vec<NumberedTable>,
    topics: BTreeSet<String>,
    since: Option<SystemTime>,
    forks: Vec<Fork>,
    rows: NewRows,
}

/// The tables that can be routed to one topic and encode their ids in the same way.
struct TableGroup<'a> {
    first: &'a TableConfig,
    /// The indexes of the tables in the group.
    tables: BTreeSet<usize>,
    has_column_timestamps: bool,
    /// The lowest and the highest id of the records that are older than a fork.
    older: Option<[i64; 2]>,
}

impl IdScan {
    /// Completes `results`, which has one entry for each table. Blocks.
    fn run(self, reader: &TopicReader, mut results: Vec<ReusedIds>) -> Result<Vec<ReusedIds>> {
        let IdScan { tables, forks, .. } = &self;
        let mut writers: BTreeMap<&str, Vec<TableGroup<'_>>> = BTreeMap::new();
        let mut starts = BTreeMap::new();
        for topic in &self.topics {
            let has_column_timestamps = has_column_timestamps(&self.config, topic);
            let start = self
                .since
                .filter(|_| !has_column_timestamps)
                .map_or(ReadStart::Beginning, ReadStart::Time);
            for (at, NumberedTable { table, .. }) in tables.iter().enumerate() {
                if !table.topic.may_route_to(topic) {
                    continue;
                }
                starts.insert(topic.clone(), start);
                let groups = writers.entry(topic).or_default();
                match groups.iter_mut().find(|group| {
                    group.first.id_header == table.id_header
                        && group.first.header_form == table.header_form
                }) {
                    Some(group) => _ = group.tables.insert(at),
                    None => groups.push(TableGroup {
                        first: table,
                        tables: [at].into(),
                        has_column_timestamps,
                        older: None,
                    }),
                }
            }
        }
        // For each table index and id that an older record has, whether one has another key or payload than the row.
        let mut differs = BTreeMap::new();
        let take = |message: &BorrowedMessage<'_>| {
            for group in writers.get_mut(message.topic()).into_iter().flatten() {
                let record = origin(message, group.has_column_timestamps);
                let Some(id) = header(message, &group.first.id_header)
                    .and_then(|id| number(&group.first.plain_header(id)))
                else {
                    continue;
                };
                if !forks.iter().all(|fork| fork.precedes(record)) {
                    let [low, high] = group.older.unwrap_or([id; 2]);
                    group.older = Some([low.min(id), high.max(id)]);
                }
                for (&(_, at), &(xid, stored)) in self.rows.range((id, 0)..=(id, usize::MAX)) {
                    if group.tables.contains(&at)
                        && !proves(
                            forks,
                            RowOrigin {
                                xid,
                                has_random_id: false,
                            },
                            record,
                        )
                    {
                        *differs.entry((at, id)).or_insert(false) |= stored.is_some_and(|stored| {
                            stored != content(message.key(), message.payload())
                        });
                    }
                }
            }
        };
        let mut denied = BTreeMap::new();
        reader.read(&starts, take, |topic, e| {
            denied.insert(topic.to_owned(), e.line());
            // A pattern can match a topic of another application, which this user may not read.
            if e.kind == ErrorKind::Usage {
                Ok(())
            } else {
                Err(e)
            }
        })?;
        for ((at, id), differs) in differs {
            let found = &mut results[at];
            add_to_ranges(
                if differs {
                    &mut found.ids
                } else {
                    &mut found.possible_ids
                },
                id,
            );
        }
        for (topic, groups) in writers {
            for group in groups {
                for at in group.tables {
                    let found = &mut results[at];
                    let ids = group
                        .older
                        .into_iter()
                        .flatten()
                        .chain(found.last_published_id);
                    let ascends = tables[at].sequence.iter().all(|sequence| sequence.ascends);
                    found.last_published_id = if ascends { ids.max() } else { ids.min() };
                    found.incomplete = denied.get(topic).cloned().or(found.incomplete.take());
                }
            }
        }
        Ok(results)
    }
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
    /// It is not atomic, so it can move back a sequence that other sessions are using.
    fn setval(&self, id: Option<i64>) -> String {
        let name = quote::literal(&self.name);
        let id = id.map_or("LAST_ID_IN_KAFKA".to_owned(), |id| id.to_string());
        let further = if self.ascends { "greatest" } else { "least" };
        format!("SELECT setval({name}, {further}({id}, nextval({name})));")
    }

    /// Returns whether the sequence has yet to reach `id`, or `None` if this role may not read it.
    async fn is_behind(&self, client: &Client, id: i64) -> Result<Option<bool>> {
        // A missing privilege must not be mistaken for an unused sequence, whose value is NULL.
        let sql = "SELECT pg_sequence_last_value($1::oid::regclass) WHERE has_sequence_privilege($1::oid, 'SELECT, USAGE')";
        let row: Option<Option<i64>> = client
            .optional("read the sequence", sql, &[&self.oid])
            .await?;
        let precedes = |last: i64| if self.ascends { last < id } else { last > id };
        Ok(row.map(|last| last.is_none_or(precedes)))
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
            text += &format!(" Reused ids: {}.", list(&self.ids));
        }
        if !self.possible_ids.is_empty() {
            text += &format!(
                " Possibly reused ids: {}. Each of these might instead be one event that was published just before the failure.",
                list(&self.possible_ids)
            );
        } else if self.ids.is_empty() && self.incomplete.is_none() {
            text += " No id has been reused so far.";
        }
        if let Some(why) = &self.incomplete {
            text += &format!(" Not all reused ids can be listed: {why}.");
        }
        if let Some(last) = self.last_published_id {
            text += &format!(
                " Ids up to {last} are in Kafka. Any of them that is issued after this search is reused too."
            );
        }
        if self.has_sequence_caught_up {
            return text + " The sequence has caught up with them, so leave it as it is.";
        }
        text += " To stop further reuse, pause the application first.";
        match &self.setval {
            Some(setval) => {
                text + " If the sequence is still behind the ids in Kafka, run: " + setval
            }
            None => {
                text + " Then advance the id generator past the ids in Kafka (with setval if it is a sequence)."
            }
        }
    }
}

fn list(ids: &[(i64, i64)]) -> String {
    let (shown, hidden) = ids.split_at(ids.len().min(RANGES_SHOWN));
    let shown = Vec::from_iter(shown.iter().map(|&(from, to)| range_text(from, to))).join(", ");
    match hidden.iter().map(|&(from, to)| to.abs_diff(from) + 1).sum() {
        0_u64 => shown,
        hidden => format!("{shown} and {hidden} more"),
    }
}

/// Parses an id that is an integer or ends with one, such as `evt-17`.
fn number(id: &[u8]) -> Option<i64> {
    let id = std::str::from_utf8(id).ok()?;
    let prefix = id.trim_end_matches(|c: char| c.is_ascii_digit());
    id.parse().or_else(|_| id[prefix.len()..].parse()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_parsed_and_listed_as_ranges() {
        let ids = ["3", "-1", "evt-4", "5", "9", "none", ""]
            .iter()
            .filter_map(|id| number(id.as_bytes()));
        let mut ranges = Vec::new();
        BTreeSet::from_iter(ids)
            .into_iter()
            .for_each(|id| add_to_ranges(&mut ranges, id));
        let found = ReusedIds {
            is_certain: true,
            ids: ranges,
            ..ReusedIds::default()
        };
        assert!(
            found.warning().contains(" Reused ids: -1, 3 to 5, 9. "),
            "{}",
            found.warning()
        );
    }

    #[test]
    fn the_application_is_paused_only_for_a_sequence_that_has_not_caught_up() {
        let behind = ReusedIds {
            setval: Some("SELECT setval".to_owned()),
            ..ReusedIds::default()
        };
        assert!(behind.warning().contains("pause the application first"));
        let caught_up = ReusedIds {
            has_sequence_caught_up: true,
            ..ReusedIds::default()
        };
        let warning = caught_up.warning();
        assert!(!warning.contains("pause") && !warning.contains("setval"));
    }

    #[test]
    fn setval_never_moves_an_idle_sequence_back() {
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
