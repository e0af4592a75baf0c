//! Publishes the rows of tables that are about to be streamed.
//!
//! The rows are sent in batches, key by key and in order. After each batch, a digest of every row
//! is recorded ([`published_rows`]), so that a later pass, or a later run, sends only the others.
//! An interruption can duplicate one batch. With `delivery = "exactly_once"`, a [`CommitMark`] shows
//! how much of that batch Kafka has.
//!
//! A digest counts only for the place to which its row went. It includes the table's topic setting,
//! and all digests are discarded if their [`Destination`] has lost records.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde_json::json;
use tokio_postgres::{Client, GenericClient, IsolationLevel, Row, Transaction};

use crate::config::{Config, WitnessConfig};
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::offsets::checks::Destination;
use crate::kafka::{self, witness};
use crate::outbox::publisher::{CommitMark, Publisher, producer};
use crate::outbox::reading::{self, disable_timeouts, text, unreadable};
use crate::outbox::rows::StoredTable;
use crate::outbox::topics::topics_of_matching_rows;
use crate::output::ProgressMeter;
use crate::postgres::catalog::descriptor::{Descriptor, describe};
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::catalog::tables::tables;
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::{self, SqlSession, sql_error};
use crate::state::facts::identify_by_sql;
use crate::state::not_streamed::published_rows;
use crate::state::watermark::{self, Watermark};
use crate::state::{position, quarantine};

const BATCH_ROWS: usize = 10_000;
const BATCH_BYTES: usize = 16 << 20;

/// The key in an error's detail that names the one table to which the error applies.
const FAULTY: &str = "faulty_table";

/// Marks an error as one that keeps only this table from being added.
pub(crate) fn about_table(error: Error, table: &str) -> Error {
    error.with_detail(json!({ FAULTY: table }))
}

/// Returns the table that [`about_table`] has named.
pub(crate) fn faulty_table(error: &Error) -> Option<&str> {
    error.detail[FAULTY].as_str()
}

/// Checks the unpublished rows of all of `config`'s tables, without changing anything. Returns an
/// error for each table whose rows have no known order or cannot be converted to UTF-8.
pub(crate) async fn check(config: &Config, any_order: bool) -> Result<Vec<Error>> {
    let mut sql = postgres::connect(&config.postgres).await?;
    let now = describe(&sql.client, config).await?;
    let encoding = Utf8Converter::of(&config.postgres).await?;
    let mut faults = Vec::new();
    for table in describe_tables(&sql.client, config, &now).await? {
        let transaction = snapshot(&mut sql.client).await?;
        let condition = unpublished(&transaction, config, &table, None).await?;
        if !has_rows(&transaction, &table, &condition).await? {
            continue;
        }
        if let Some(encoding) = &encoding {
            let found = table
                .find_unconvertible(config, encoding, &condition)
                .await?;
            if let Some(event) = found.first() {
                let refusal = event.refusal(&table.name);
                let hinted = refusal
                    .diagnostic()
                    .with_hint("correct the row; deleting it loses the event");
                faults.push(about_table(Error::new(refusal.kind, hinted), &table.name));
                continue;
            }
        }
        if !any_order {
            match check_order(config, &transaction, &table, &condition).await {
                Err(e) if faulty_table(&e).is_some() => faults.push(e),
                checked => checked?,
            }
        }
    }
    Ok(faults)
}

/// Publishes the rows of all tables in its configuration.
///
/// For a new slot, call [`ExistingRows::publish`] in the slot's snapshot. For an existing one, call
/// [`ExistingRows::catch_up`], lock out the writers, and call [`ExistingRows::read_rest`] and
/// [`ExistingRows::send`]. The caller must hold the lock that serializes setup commands.
pub(crate) struct ExistingRows {
    config: Config,
    any_order: bool,
    /// Records the progress, outside the transactions that read the rows.
    sql: SqlSession,
    descriptor: Descriptor,
    tables: Vec<StoredTable>,
    /// The rows of the transactions that this watermark covers are all published.
    passed: Option<Watermark>,
    /// `None` until there is a row to publish, because the topics need not exist otherwise.
    output: Option<Output>,
    destination: Destination,
    /// The rows to send next, each with the index of its table.
    batch: Vec<(usize, Row)>,
    batch_bytes: usize,
    progress: ProgressMeter,
    /// The rows that this run has published, and those that it has parked or dead-lettered.
    pub published: u64,
    pub quarantined: u64,
}

struct Output {
    publisher: Publisher,
    cluster: String,
    partition_counts: BTreeMap<String, i32>,
    /// The topic and the key of the [`CommitMark`], if rows are published in transactions.
    mark: Option<(String, String)>,
}

impl ExistingRows {
    /// Describes the tables, and determines what is left of an interrupted run.
    pub(crate) async fn open(config: Config, any_order: bool) -> Result<Self> {
        let sql = postgres::connect(&config.postgres).await?;
        let descriptor = describe(&sql.client, &config).await?;
        let mut rows = ExistingRows {
            tables: describe_tables(&sql.client, &config, &descriptor).await?,
            destination: published_rows::destination(&sql.client, &config.postgres.slot).await?,
            config,
            any_order,
            sql,
            descriptor,
            passed: None,
            output: None,
            batch: Vec::new(),
            batch_bytes: 0,
            progress: ProgressMeter::new("existing rows published", None),
            published: 0,
            quarantined: 0,
        };
        let slot = rows.config.postgres.slot.clone();
        rows.settle_unfinished_batch(&slot).await?;
        if !rows.destination.is_intact(&rows.config.kafka).await? {
            published_rows::forget_all(&rows.sql.client, &slot).await?;
            rows.destination = Destination::default();
        }
        Ok(rows)
    }

    async fn settle_unfinished_batch(&mut self, slot: &str) -> Result<()> {
        let mut sent = published_rows::unfinished_batch(&self.sql.client, slot).await?;
        if sent.is_empty() {
            return Ok(());
        }
        let output =
            Output::of(&mut self.output, &self.config, &self.sql, &self.descriptor).await?;
        output.publisher.fence().await?; // the mark cannot change after this
        let value = match &output.mark {
            Some((_, key)) => witness::read_value(&self.config, key).await?,
            None => None,
        };
        let mark: CommitMark = value
            .and_then(|value| serde_json::from_slice(&value).ok())
            .unwrap_or_default();
        sent.retain(|row| mark.covers(&row.batch, row.number));
        let (tables, digests): (Vec<u32>, Vec<&str>) =
            sent.iter().map(|row| (row.table, &*row.digest)).unzip();
        if !sent.is_empty() {
            self.destination.cluster.clone_from(&output.cluster);
            self.destination.offsets.extend(mark.offsets);
        }
        published_rows::record(&self.sql.client, slot, &tables, &digests, &self.destination).await
    }

    /// Takes note of the tables' current definition. Fails if a table was replaced.
    pub(crate) fn observe(&mut self, now: &Descriptor) -> Result<()> {
        let is_replaced =
            |table: &&StoredTable| now.table(&table.name).map(|t| t.oid) != Some(table.oid);
        if let Some(table) = self.tables.iter().find(is_replaced) {
            return Err(replaced(&table.name));
        }
        let has_same_partitions = self.tables.iter().all(|table| {
            let before = self.descriptor.partitions_of(&table.name);
            before.eq(now.partitions_of(&table.name))
        });
        if !has_same_partitions {
            self.passed = None; // an attached partition brings rows of old transactions
        }
        self.descriptor = now.clone();
        Ok(())
    }

    /// Publishes the unpublished rows that are committed now.
    pub(crate) async fn catch_up(&mut self, client: &mut Client) -> Result<()> {
        self.observe(&describe(&*client, &self.config).await?)?;
        let (xid, lsn) = watermark::observe(client).await?;
        let transaction = snapshot(client).await?;
        self.publish(&transaction).await?;
        transaction.rollback().await.map_err(unreadable)?;
        self.passed = Some(Watermark {
            lsn,
            xid,
            taken_at: String::new(),
        });
        Ok(())
    }

    /// Publishes the unpublished rows in the transaction's snapshot.
    pub(crate) async fn publish(&mut self, transaction: &Transaction<'_>) -> Result<()> {
        for at in 0..self.tables.len() {
            let (config, table) = (&self.config, &self.tables[at]);
            let condition = unpublished(transaction, config, table, self.passed.as_ref()).await?;
            if !has_rows(transaction, table, &condition).await? {
                continue;
            }
            if !self.any_order {
                check_order(config, transaction, table, &condition).await?;
            }
            let topics =
                topics_of_matching_rows(transaction, config, &table.topic, &table.from, &condition)
                    .await?;
            let sql = select(table, &condition);
            let output = Output::of(&mut self.output, config, &self.sql, &self.descriptor).await?;
            output.publisher.add_topics(topics).await?;
            let mut rows = pin!(reading::rows(transaction, &sql).await?);
            while let Some(row) = reading::next(&mut rows).await? {
                if self.add_to_batch(at, row) {
                    self.send().await?;
                }
            }
        }
        self.send().await
    }

    /// Reads the unpublished rows for [`ExistingRows::send`], in a transaction that has locked out
    /// the writers. Returns `false` if they are too much work to do under that lock.
    pub(crate) async fn read_rest(&mut self, transaction: &Transaction<'_>) -> Result<bool> {
        let Some(passed) = self.passed.clone() else {
            return Ok(false);
        };
        for at in 0..self.tables.len() {
            let condition =
                unpublished(transaction, &self.config, &self.tables[at], Some(&passed)).await?;
            let sql = format!(
                "{} LIMIT {BATCH_ROWS}",
                select(&self.tables[at], &condition)
            );
            let mut rows = pin!(reading::rows(transaction, &sql).await?);
            let mut keys = BTreeSet::new();
            let mut needs_order = false;
            while let Some(row) = reading::next(&mut rows).await? {
                let key = self.tables[at].key_of(&row);
                needs_order |= key.is_some_and(|key| !keys.insert(key.to_vec()));
                if self.add_to_batch(at, row) || self.output.is_none() {
                    (self.batch, self.batch_bytes) = (Vec::new(), 0);
                    return Ok(false);
                }
            }
            if needs_order && !self.any_order {
                check_order(&self.config, transaction, &self.tables[at], &condition).await?;
            }
        }
        Ok(true)
    }

    /// Returns whether the batch is full afterwards.
    fn add_to_batch(&mut self, table: usize, row: Row) -> bool {
        let values = self.tables[table].values(&row).into_iter().flatten();
        self.batch_bytes += values.map(<[u8]>::len).sum::<usize>();
        self.batch.push((table, row));
        self.batch.len() >= BATCH_ROWS || self.batch_bytes >= BATCH_BYTES
    }

    /// Publishes the batch, and records its rows once Kafka has acknowledged them.
    pub(crate) async fn send(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        let Some(output) = self.output.as_mut().filter(|_| !batch.is_empty()) else {
            return Ok(());
        };
        let slot = &self.config.postgres.slot;
        let publisher = &mut output.publisher;
        let (tables, digests): (Vec<u32>, Vec<&str>) = batch
            .iter()
            .map(|(at, row)| (self.tables[*at].oid, row.get::<_, &str>(row.len() - 1)))
            .unzip();
        if let Some((topic, key)) = &output.mark {
            let name = format!("{:016x}", fastrand::u64(..));
            published_rows::begin_batch(&self.sql.client, slot, &name, &tables, &digests).await?;
            publisher.mark_commits(topic, key, name);
        }
        let mut result = Ok(());
        let before = publisher.rows();
        for (at, row) in &batch {
            result = publisher.publish(&self.tables[*at], row).await;
            match result {
                Ok(()) => {}
                // Record the rows before the unpublishable one, or every rerun would duplicate them.
                Err(ref e) if is_poison(e) && publisher.is_usable() => break,
                Err(e) => return Err(with_poison_hint(e)),
            }
        }
        publisher.discard_pending();
        publisher.flush().await.map_err(with_poison_hint)?;
        let taken = (publisher.rows() - before) as usize;
        let offsets = publisher.offsets();
        if let Some(topic) = offsets.lost.keys().next() {
            published_rows::forget_all(&self.sql.client, slot).await?;
            let fact = format!(
                "topic {topic} was recreated or truncated while the existing rows were being published"
            );
            return Err(Error::transient(
                Diagnostic::new(fact).with_hint("run this command again"),
            ));
        }
        self.destination.cluster.clone_from(&output.cluster);
        self.destination.offsets.extend(offsets.marks);
        let failed = |e| sql_error("could not record the published rows", e);
        let transaction = self.sql.client.transaction().await.map_err(failed)?;
        published_rows::record(
            &transaction,
            slot,
            &tables[..taken],
            &digests[..taken],
            &self.destination,
        )
        .await?;
        let quarantined = publisher.commit_quarantined(&transaction).await?;
        transaction.commit().await.map_err(failed)?;
        self.published += taken as u64 - quarantined;
        self.quarantined += quarantined;
        self.progress.update(self.published);
        result.map_err(with_poison_hint)
    }

    /// Returns [`Publisher::expired`].
    pub(crate) fn expired(&self) -> u64 {
        (self.output.as_ref()).map_or(0, |output| output.publisher.expired())
    }

    /// Records in a new position row how keys were assigned to partitions.
    pub(crate) async fn record_kafka(&self, client: &impl GenericClient) -> Result<()> {
        let Some(output) = &self.output else {
            return Ok(());
        };
        let mut counts = output.partition_counts.clone();
        counts.extend(output.publisher.partition_counts().clone());
        position::record_kafka(client, &self.config.postgres.slot, &output.cluster, &counts).await
    }
}

impl Output {
    /// Returns the output in `place`, after connecting to Kafka if there is none yet.
    async fn of<'a>(
        place: &'a mut Option<Output>,
        config: &Config,
        sql: &SqlSession,
        now: &Descriptor,
    ) -> Result<&'a mut Output> {
        let output = match place.take() {
            Some(output) => output,
            None => Box::pin(Output::connect(config, &sql.client, now)).await?,
        };
        Ok(place.insert(output))
    }

    async fn connect(config: &Config, client: &Client, now: &Descriptor) -> Result<Self> {
        let slot = &config.postgres.slot;
        // A separate transactional id keeps this producer from fencing the running worker.
        let (producer, facts) = producer(config, client, "/init").await?;
        let row = position::read(client, slot).await?;
        let counts = match row {
            Some(row) => row.placement(config, &facts)?,
            None => kafka::check_partition_counts(None, &BTreeMap::new(), &facts)?,
        };
        position::record_kafka(client, slot, &facts.cluster, &counts).await?;
        let limit = producer.max_message_bytes;
        let sources = tables(client, config, now, &facts, &counts, limit).await?;
        let mut publisher = Publisher::new(config, sources, producer, None);
        if quarantine::table_exists(client).await? {
            quarantine::discard_earlier_recoveries(client, slot).await?;
            publisher.apply_on_poison().await?;
        }
        let mut mark = None;
        if let (WitnessConfig::Kafka { topic }, true) = (&config.witness, config.kafka.exactly_once)
        {
            let server = identify_by_sql(client).await?;
            let key = witness::WitnessRecord::key(slot, &server.system.identifier) + "/init";
            mark = Some((topic.clone(), key));
        }
        Ok(Output {
            publisher,
            cluster: facts.cluster,
            partition_counts: counts,
            mark,
        })
    }
}

async fn describe_tables(
    client: &Client,
    config: &Config,
    now: &Descriptor,
) -> Result<Vec<StoredTable>> {
    let filters = RowFilters::read(client, &[&config.postgres.publication]).await?;
    let mut tables = Vec::new();
    for table in &config.tables {
        let name = table.name();
        let oid = now.table(&name).ok_or_else(|| replaced(&name))?.oid;
        let stored = StoredTable::describe(client, table, oid).await?;
        tables.push(stored.with_row_filters(&filters));
    }
    Ok(tables)
}

fn replaced(table: &str) -> Error {
    let fact = format!("table {table} was dropped or replaced while it was being added");
    Error::transient(Diagnostic::new(fact).with_hint("run this command again"))
}

async fn snapshot(client: &mut Client) -> Result<Transaction<'_>> {
    let transaction = client
        .build_transaction()
        .isolation_level(IsolationLevel::RepeatableRead);
    let transaction = transaction.start().await.map_err(unreadable)?;
    disable_timeouts(&transaction).await?;
    Ok(transaction)
}

fn columns(table: &StoredTable) -> impl Iterator<Item = String> {
    let columns = table.columns.iter();
    columns.map(|column| format!("r.{}", escape_identifier(&column.name)))
}

/// Returns SQL for 128 bits that identify a row by all of its published columns and its route.
/// Its id would not do, because ids can repeat in different keys and after a TRUNCATE.
fn digest(table: &StoredTable) -> String {
    format!(
        "encode(substr(sha256(convert_to(ROW({}, {}::text)::text, getdatabaseencoding())), 1, 16), 'hex')",
        Vec::from_iter(columns(table)).join(", "),
        escape_literal(&table.topic.route())
    )
}

/// Returns the query for the rows to publish. Their digest follows their values.
fn select(table: &StoredTable, condition: &str) -> String {
    let values = columns(table).map(|column| text(&column));
    let list = Vec::from_iter(values.chain([digest(table)]));
    table.in_order(&list.join(", "), condition)
}

/// Returns the SQL condition for the rows that are not published yet.
async fn unpublished(
    transaction: &Transaction<'_>,
    config: &Config,
    table: &StoredTable,
    passed: Option<&Watermark>,
) -> Result<String> {
    let slot = &config.postgres.slot;
    let is_new =
        published_rows::is_unpublished(transaction, slot, table.oid, &digest(table)).await?;
    Ok(match (is_new, passed) {
        (None, _) => "true".to_owned(),
        (Some(is_new), None) => is_new,
        // This spares most rows the digest and the lookup.
        (Some(is_new), Some(passed)) => format!(
            "CASE WHEN {} THEN false ELSE {is_new} END",
            passed.covers("r")
        ),
    })
}

async fn has_rows(
    transaction: &Transaction<'_>,
    table: &StoredTable,
    condition: &str,
) -> Result<bool> {
    let sql = format!("SELECT FROM {} WHERE {condition} LIMIT 1", table.from);
    let mut rows = pin!(reading::rows(transaction, &sql).await?);
    Ok(reading::next(&mut rows).await?.is_some())
}

async fn check_order(
    config: &Config,
    transaction: &Transaction<'_>,
    table: &StoredTable,
    condition: &str,
) -> Result<()> {
    let checked = table.check_distinct_order(config, transaction, condition);
    checked.await.map_err(|e| {
        if e.kind != ErrorKind::Usage || e.sqlstate().is_some() {
            return e;
        }
        let hint = "or add --any-order to accept any order; the table was not added";
        about_table(
            Error::usage(e.diagnostic().with_hint_after(", ", hint)),
            &table.name,
        )
    })
}

fn is_poison(error: &Error) -> bool {
    error.kind == ErrorKind::Refusal(Refusal::Poison)
}

fn with_poison_hint(error: Error) -> Error {
    if !is_poison(&error) {
        return error;
    }
    let hint = "the table was not added; remove the cause or set on_poison, and run this command again; deleting the row loses the event";
    let hinted = Error::new(error.kind, error.diagnostic().with_hint(hint));
    match error.detail["table"].as_str() {
        Some(table) => about_table(hinted, table),
        None => hinted,
    }
}
