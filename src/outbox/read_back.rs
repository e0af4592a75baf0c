//! Compares a sample of the streamed rows with the stored ones, to find an application that updates
//! a row in the transaction that inserts it. Without [updates](crate::core::updates), only the INSERT is
//! published.
//!
//! A row whose `xmin` is the event's transaction id was last written by that transaction. If its
//! text differs from the INSERT's, that transaction has updated it, unless an ALTER explains the
//! difference. Whatever is in doubt is no finding.
//!
//! A savepoint has an id of its own, and no query tells it from that of a later transaction. So for
//! any other `xmin`, the WAL must show that the event's transaction has updated the table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use sha2::{Digest as _, Sha256};
use tokio_postgres::Client;

use super::reading::READ_TABLE;
use crate::config::Config;
use crate::core::outbox_event::ColumnName;
use crate::core::pgoutput::{self, Message, Relation};
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Outbox, Step};
use crate::error::Result;
use crate::postgres::catalog::event::output;
use crate::postgres::{self, Query, SqlSession};

/// A larger row is not sampled, which bounds the memory. A row with a placeholder is small.
pub(crate) const ROW_BYTES_MAX: usize = 64 << 10;
/// The number of changed columns that a message names.
const NAMED_MAX: usize = 5;

/// Lists the unique indexes of table `$1` that `=` can use, each with the table as a FROM item.
/// There are none if the role cannot read every row.
const UNIQUE_INDEXES: &str = "
SELECT CASE relkind WHEN 'p' THEN '' ELSE 'ONLY ' END || c.oid::regclass::text,
       ARRAY(SELECT attname::text FROM pg_attribute
             WHERE attrelid = c.oid AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1]))
FROM pg_class c JOIN pg_index ON indrelid = c.oid
WHERE c.oid = $1 AND indisunique AND indisvalid AND indpred IS NULL AND indexprs IS NULL
  AND has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE')
  AND NOT row_security_active(c.oid)
  AND NOT EXISTS (
    SELECT FROM unnest(indkey::int2[], indclass::oid[], indcollation::oid[]) k (number, class, collation_oid)
    JOIN pg_opclass o ON o.oid = class JOIN pg_attribute ON attrelid = c.oid AND attnum = number
    WHERE opcnamespace <> 'pg_catalog'::regnamespace OR collation_oid <> attcollation)
ORDER BY indisprimary DESC, indexrelid";

/// Lists the columns of table `$1`, each with its type and whether its values still have the text
/// that they had in transaction `$2`. That is in doubt if the column or its enum was altered since,
/// and for a type whose text depends on other objects or on the locale.
const COLUMNS: &str = "
WITH RECURSIVE part (number, type_oid) AS (
  SELECT attnum, atttypid FROM pg_attribute WHERE attrelid = $1 AND attnum > 0
  UNION SELECT number, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END
  FROM part JOIN pg_type t ON t.oid = type_oid)
SELECT attname::text, atttypid, age(a.xmin) NOT BETWEEN 0 AND age($2::text::xid) AND NOT EXISTS (
  SELECT FROM part JOIN pg_type t ON t.oid = type_oid
  WHERE number = attnum AND (
    typtype = 'c'
    OR typnamespace = 'pg_catalog'::regnamespace AND typname ~ '^(reg.*|aclitem|money)$'
    OR EXISTS (SELECT FROM pg_enum e WHERE enumtypid = t.oid AND age(e.xmin) BETWEEN 0 AND age($2::text::xid))))
FROM pg_attribute a WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped ORDER BY attnum";

/// Whether slot `$1`, which decodes with `test_decoding`, has an update of table `$2` in transaction `$3`.
const HAS_UPDATE: &str = "
SELECT EXISTS (
  SELECT FROM pg_logical_slot_peek_changes($1::text::name, NULL, NULL, 'skip-empty-xacts', '1') change
  JOIN pg_class c ON c.oid = $2 OR c.oid IN (SELECT relid FROM pg_partition_tree($2::oid))
  JOIN pg_namespace n ON n.oid = c.relnamespace
  WHERE change.xid = $3::text::xid AND starts_with(data, format('table %I.%I: UPDATE:', nspname, relname)))";

/// Picks rows from the pgoutput messages of committed transactions: the first of each outbox table,
/// and another one after each [`Sampler::renew`].
pub(crate) struct Sampler {
    /// The configured tables, by schema and name.
    configured: BTreeMap<(String, String), RecordColumns>,
    /// The outbox tables that the stream has described, by OID.
    described: BTreeMap<u32, Arc<DescribedTable>>,
    /// The tables whose next row is sampled.
    due: BTreeSet<u32>,
    xid: u32,
    row_bytes_max: usize,
}

/// The columns from which a table's records are built.
struct RecordColumns {
    id: ColumnName,
    all: Vec<ColumnName>,
}

struct DescribedTable {
    relation: Relation,
    /// The index of the id's column, or `None` if the id is a member.
    id: Option<usize>,
    /// The indexes of the record's columns.
    record: BTreeSet<usize>,
}

/// A row as its INSERT wrote it.
pub(crate) struct Sample {
    table: Arc<DescribedTable>,
    xid: u32,
    values: Vec<Option<Vec<u8>>>,
}

impl Sampler {
    /// Creates a sampler that skips any message above `row_bytes_max`, which might be shortened.
    pub(crate) fn new<'a>(
        outboxes: impl IntoIterator<Item = &'a Outbox>,
        row_bytes_max: Option<usize>,
    ) -> Self {
        let configured = outboxes.into_iter().map(|outbox| {
            // The column that marks a row as delayed is not in the record for that reason.
            let mut outbox = outbox.clone();
            outbox.delayed = None;
            let all = outbox.columns().map(|(column, _)| column).collect();
            let id = outbox.id;
            ((outbox.schema, outbox.table), RecordColumns { id, all })
        });
        Sampler {
            configured: configured.collect(),
            described: BTreeMap::new(),
            due: BTreeSet::new(),
            xid: 0,
            row_bytes_max: row_bytes_max.unwrap_or(usize::MAX).min(ROW_BYTES_MAX),
        }
    }

    /// Takes the next message, and returns its row if that is to be read back.
    #[inline]
    pub(crate) fn take(&mut self, message: &[u8]) -> Option<Sample> {
        // This runs for every event, so it decodes only what it needs. An Insert begins with its
        // table's OID, and a Begin ends with its transaction id.
        match *message {
            [b'I', a, b, c, d, ..]
                if self.due.contains(&u32::from_be_bytes([a, b, c, d]))
                    && message.len() <= self.row_bytes_max =>
            {
                return self.sample(message);
            }
            [b'B', .., a, b, c, d] => self.xid = u32::from_be_bytes([a, b, c, d]),
            [b'R', ..] => self.describe(message),
            _ => {}
        }
        None
    }

    /// Lets the next row of every table be sampled.
    pub(crate) fn renew(&mut self) {
        self.due.extend(self.described.keys());
    }

    #[cold]
    fn describe(&mut self, message: &[u8]) {
        let Ok(Message::Relation(relation)) = pgoutput::decode(message) else {
            return;
        };
        let oid = relation.oid;
        let name = (relation.schema.clone(), relation.name.clone());
        let Some(columns) = self.configured.get(&name) else {
            self.described.remove(&oid);
            self.due.remove(&oid);
            return;
        };
        let index = |column: &ColumnName| column.0.iter().find_map(|it| position(&relation, it));
        let table = DescribedTable {
            id: index(&columns.id),
            record: columns.all.iter().filter_map(index).collect(),
            relation,
        };
        if self.described.insert(oid, Arc::new(table)).is_none() {
            self.due.insert(oid);
        }
    }

    #[cold]
    fn sample(&mut self, message: &[u8]) -> Option<Sample> {
        let Ok(Message::Insert { relation, new }) = pgoutput::decode(message) else {
            return None;
        };
        self.due.remove(&relation);
        let table = self.described.get(&relation)?;
        (new.len() == table.relation.columns.len()).then(|| Sample {
            table: Arc::clone(table),
            xid: self.xid,
            values: new.values().map(|it| it.text().map(Vec::from)).collect(),
        })
    }
}

fn position(relation: &Relation, name: &str) -> Option<usize> {
    relation.columns.iter().position(|it| it.name == name)
}

/// Opens a session for [`Sample::read_back`]. Its statements do not wait for a lock, and each is a
/// transaction of its own, so that a frozen client holds no lock either.
pub(crate) async fn connect(config: &Config) -> Result<SqlSession> {
    let sql = postgres::connect(&config.postgres).await?;
    let settings = "SET lock_timeout = 1; SET statement_timeout = '10s'; SET enable_seqscan = off";
    sql.client.script("set the timeouts", settings).await?;
    Ok(sql)
}

impl Sample {
    pub(crate) fn table_oid(&self) -> u32 {
        self.table.relation.oid
    }

    /// Returns the columns of the record that the inserting transaction has changed. Fails if the
    /// table is locked against readers.
    ///
    /// Returns `None` if only the WAL can tell, and there is no `slot_copy`. That must be from
    /// [`with_slot_copy`](crate::postgres::catalog::slot::with_slot_copy), and precede the event.
    pub(crate) async fn read_back(
        &self,
        client: &Client,
        slot_copy: Option<&str>,
    ) -> Result<Option<ChangedColumns>> {
        let (mut changed, has_same_xid) = self.differing_columns(client).await?;
        if !changed.is_empty() {
            // An ALTER can have committed just before the row was read.
            changed = &changed & &self.comparable_columns(client).await?;
        }
        // With another id, the row is another event, which has replaced this one.
        if self.table.id.is_some_and(|id| changed.contains(&id)) {
            changed.clear();
        }
        if !changed.is_empty() && !has_same_xid {
            let Some(copy) = slot_copy else {
                return Ok(None);
            };
            let (table, xid) = (self.table_oid(), self.xid.to_string());
            if !client
                .one::<bool>("inspect the WAL", HAS_UPDATE, &[&copy, &table, &xid])
                .await?
            {
                changed.clear();
            }
        }
        let relation = &self.table.relation;
        let table = format!("{}.{}", relation.schema, relation.name);
        let named = |at: usize| (table.clone(), relation.columns[at].name.clone());
        Ok(Some(ChangedColumns(
            changed.into_iter().map(named).collect(),
        )))
    }

    /// Returns the columns of the record whose stored text differs, if a unique index finds the row,
    /// and whether its `xmin` is the event's transaction id.
    async fn differing_columns(&self, client: &Client) -> Result<(BTreeSet<usize>, bool)> {
        let what = "read the unique indexes of the outbox table";
        let indexes: Vec<(String, Vec<String>)> = client
            .rows(what, UNIQUE_INDEXES, &[&self.table_oid()])
            .await?;
        if indexes.is_empty() {
            return Ok(Default::default());
        }
        let comparable = self.comparable_columns(client).await?;
        let lookup = indexes
            .iter()
            .find_map(|(table, key)| Some((table, self.has_key(key, &comparable)?)));
        let Some((table, has_key)) = lookup else {
            return Ok(Default::default());
        };
        let compared = &self.table.record & &comparable;
        // Only digests are fetched, because the final values can have any size.
        let digests = Vec::from_iter(compared.iter().map(|&at| {
            let column = self.column_sql(at);
            let text = format!("convert_to({}, 'UTF8')", output(&column));
            format!("CASE WHEN {column} IS NOT NULL THEN sha256({text}) END")
        }));
        let select = format!(
            "SELECT ARRAY[{}]::bytea[], r.xmin = '{}'::xid FROM {table} r WHERE {has_key}",
            digests.join(", "),
            self.xid
        );
        let (stored, has_same_xid): (Vec<Option<Vec<u8>>>, bool) =
            (client.optional(READ_TABLE, &select, &[]).await?).unwrap_or_default();
        let inserted = |at: usize| Some(Sha256::digest(self.values[at].as_ref()?).to_vec());
        let pairs = compared.into_iter().zip(stored);
        let differing = pairs.filter(|(at, digest)| inserted(*at) != *digest);
        Ok((differing.map(|(at, _)| at).collect(), has_same_xid))
    }

    /// Returns the columns whose text only an UPDATE can have changed since the event.
    async fn comparable_columns(&self, client: &Client) -> Result<BTreeSet<usize>> {
        let relation = &self.table.relation;
        let what = "read the columns of the outbox table";
        let mut columns: Vec<(String, u32, bool)> = client
            .rows(what, COLUMNS, &[&relation.oid, &self.xid.to_string()])
            .await?;
        // The stream lacks the columns that are new or not published.
        columns.retain(|(name, ..)| position(relation, name).is_some());
        // An ALTER can follow the event although its transaction id is older.
        let now = columns.iter().map(|(name, type_oid, _)| (name, *type_oid));
        if !now.eq(relation.columns.iter().map(|it| (&it.name, it.type_oid))) {
            return Ok(BTreeSet::new());
        }
        Ok((0..columns.len()).filter(|&at| columns[at].2).collect())
    }

    /// Returns the SQL condition that row `r` has this row's values in the columns of `key`, or
    /// `None` if one of them is NULL or not `comparable`.
    fn has_key(&self, key: &[String], comparable: &BTreeSet<usize>) -> Option<String> {
        let is_equal = |name: &String| {
            let at = position(&self.table.relation, name).filter(|at| comparable.contains(at))?;
            let value = escape_literal(str::from_utf8(self.values[at].as_ref()?).ok()?);
            Some(format!("{} = {value}", self.column_sql(at)))
        };
        let conditions: Option<Vec<String>> = key.iter().map(is_equal).collect();
        Some(conditions?.join(" AND "))
    }

    fn column_sql(&self, at: usize) -> String {
        let name = &self.table.relation.columns[at].name;
        format!("r.{}", escape_identifier(name))
    }
}

/// The columns, each after its table, that a transaction has changed in a row that it had inserted.
#[derive(Clone, Default)]
pub(crate) struct ChangedColumns(BTreeSet<(String, String)>);

impl ChangedColumns {
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Adds the columns of `found`, and returns those that are new.
    pub(crate) fn add(&mut self, found: Self) -> Self {
        let mut new = found.0;
        new.retain(|column| self.0.insert(column.clone()));
        ChangedColumns(new)
    }

    /// Names the columns and the effect, without any step. Returns `None` if there are none.
    pub(crate) fn cause(&self) -> Option<Diagnostic> {
        let name = |(table, column): &(String, String)| {
            quote::text(&format!("{table}.{}", quote::identifier(column))).into_owned()
        };
        let names = Vec::from_iter(self.0.iter().take(NAMED_MAX).map(name)).join(", ");
        let columns = match self.count() {
            0 => return None,
            1 => format!("column {names}"),
            2..=NAMED_MAX => format!("columns {names}"),
            count => format!("columns {names} and {} more", count - NAMED_MAX),
        };
        let message = format!("the application updates {columns} between an INSERT and its commit");
        let effect = "the worker publishes only the INSERT, so its records lack the final values";
        Some(Diagnostic::new(message).with_detail(effect))
    }

    /// Works like [`Self::cause`], but adds the steps for events that a worker publishes.
    pub(crate) fn describe(&self) -> Option<Diagnostic> {
        let repair = Step::with(
            "a repair includes rows that were updated later, and consumers that drop duplicates by id will ignore it; to see what it would publish, run",
            Command::tailer("repair --different --dry-run"),
        );
        Some(self.cause()?.with_steps([
            Step::new("turn pruning off: remove prune.retention, restart the workers, and stop any job that deletes outbox rows"),
            Step::new("turn updates on as `outbox-tailer check` describes, or give the INSERT the final values"),
            Step::new("copy the outbox rows to another table, because only they have those values"),
            repair,
        ]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::pgoutput::{Begin, encode};
    use crate::core::topics::TopicPattern;

    const ROW_BYTES: usize = 100;

    fn sampler() -> Sampler {
        let outbox = |table| Outbox::new("public", table, TopicPattern::constant("orders"));
        Sampler::new(&[outbox("one"), outbox("two")], Some(ROW_BYTES))
    }

    fn describe(sampler: &mut Sampler, oid: u32, table: &str) {
        let columns = ["id", "mark", "aggregateid", "payload"].map(|name| (name, 25, -1));
        sampler.take(&encode::relation(oid, "public", table, columns.into_iter()));
    }

    fn insert(sampler: &mut Sampler, oid: u32, payload: &[u8]) -> Option<Sample> {
        let mut message = Vec::new();
        let row = [Some(&b"1"[..]), None, Some(&b"k"[..]), Some(payload)];
        encode::insert(oid, row.into_iter(), &mut message);
        sampler.take(&message)
    }

    #[test]
    fn each_outbox_table_is_sampled_once_until_the_sampler_is_renewed() {
        let mut sampler = sampler();
        let sampled = |sampler: &mut Sampler| {
            for (oid, table) in [(1, "one"), (2, "two"), (3, "other")] {
                describe(sampler, oid, table);
            }
            let rows = [1, 3, 1, 2, 2].map(|oid| insert(sampler, oid, b"{}"));
            Vec::from_iter(rows.iter().flatten().map(Sample::table_oid))
        };
        assert_eq!(sampled(&mut sampler), [1, 2]);
        assert!(sampled(&mut sampler).is_empty());
        sampler.renew();
        assert_eq!(sampled(&mut sampler), [1, 2]);
    }

    #[test]
    fn a_row_that_might_be_shortened_gives_way_to_the_next() {
        let mut sampler = sampler();
        let begin = Begin {
            commit_lsn: 50.into(),
            commit_time_micros: 1,
            xid: 0x0102_0304,
        };
        sampler.take(&begin.encode());
        describe(&mut sampler, 1, "one");
        assert!(insert(&mut sampler, 1, &[b'x'; ROW_BYTES]).is_none());
        let sample = insert(&mut sampler, 1, b"{}").unwrap();
        assert_eq!(sample.xid, begin.xid);
        assert_eq!(sample.values[3].as_deref(), Some(&b"{}"[..]));
        assert_eq!(sample.table.record, BTreeSet::from([0, 2, 3]));
    }

    #[test]
    fn a_column_is_new_once_and_a_message_names_only_a_few() {
        let columns = |numbers: std::ops::Range<u8>| {
            ChangedColumns(numbers.map(|n| ("s.t".into(), format!("c{n}"))).collect())
        };
        let mut all = ChangedColumns::default();
        assert!(all.describe().is_none());
        assert_eq!(all.add(columns(0..6)).count(), 6);
        let new = all.add(columns(5..7)).cause().unwrap();
        assert!(new.message().contains("column s.t.c6 between"), "{new}");
        let all = all.describe().unwrap();
        assert!(all.message().contains("s.t.c4 and 2 more"), "{all}");
    }
}
