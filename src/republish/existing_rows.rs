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

use postgres_protocol::escape::escape_literal;
use tokio_postgres::{Client, Row, Transaction};

use super::publisher::{CommitMark, Publisher};
use crate::config::{Config, TableConfig};
use crate::core::Step;
use crate::core::topics::TopicPattern;
use crate::error::{Cause, Error, ErrorKind, Refusal, Result};
use crate::kafka::reading::offsets::checks::Destination;
use crate::kafka::witness;
use crate::outbox::order::EventOrder;
use crate::outbox::reading::{self, READ_TABLE, Scan};
use crate::outbox::rows::StoredTable;
use crate::outbox::topics::topics_of_matching_rows;
use crate::output::ProgressMeter;
use crate::postgres::catalog::descriptor::{Descriptor, describe};
use crate::postgres::catalog::event::output;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::{self, CouldNot, Query, SqlSession};
use crate::state::rows::watermark::{self, Watermark};
use crate::state::slot::position;
use crate::state::slot::snapshot::identify_by_sql;
use crate::state::undelivered::lost_topics::{self, publishes_to};
use crate::state::undelivered::not_streamed::published_rows;
use crate::state::undelivered::quarantine;

const BATCH_ROWS: usize = 10_000;
const BATCH_BYTES: usize = 16 << 20;

/// Marks an error as one that keeps only this table from being added.
pub(crate) fn about_table(error: Error, table: &str) -> Error {
    error.with_cause(Cause::FaultyTable(table.to_owned()))
}

/// Returns the table that [`about_table`] has named.
pub(crate) fn faulty_table(error: &Error) -> Option<&str> {
    match error.typed_cause()? {
        Cause::FaultyTable(table) => Some(table),
        _ => None,
    }
}

/// Checks the unpublished rows of all of `config`'s tables, without changing anything. Returns an
/// error for each table whose rows have no known order or cannot be converted to UTF-8.
pub(crate) async fn check(config: &Config, is_wanted: &str, any_order: bool) -> Result<Vec<Error>> {
    let mut sql = postgres::connect(&config.postgres).await?;
    let now = describe(&sql.client, config).await?;
    let encoding = Utf8Converter::of(&config.postgres).await?;
    let mut faults = Vec::new();
    let mut stored = describe_tables(&sql.client, config, &now, is_wanted).await?;
    for (table, configured) in stored.iter_mut().zip(config.tables.chunks(1)) {
        let condition = unpublished(&sql.client, config, table, None).await?;
        // This uses another session, so it runs before the table is locked.
        if let Some(encoding) = &encoding
            && let [event, ..] = &*table
                .find_unconvertible(config, encoding, &condition)
                .await?
        {
            let refusal = event
                .refusal(&table.name)
                .with_hint("correct the row; deleting it loses the event");
            faults.push(about_table(refusal, &table.name));
        } else if !any_order {
            let snapshot = reading::snapshot_of(&mut sql.client, configured).await?;
            if has_rows(&snapshot, table, &condition).await? {
                match check_order(config, &snapshot, table, &condition).await {
                    Err(e) if faulty_table(&e).is_some() => faults.push(e),
                    checked => checked?,
                }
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
    /// The slot's tables and prefixes whose rows are not published here.
    others: Vec<TableConfig>,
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
    /// Describes the tables, and determines what is left of an interrupted run. `config` is `whole`
    /// with only the tables to publish. Only the rows that match the SQL condition `is_wanted` are published.
    pub(crate) async fn open(
        config: Config,
        whole: &Config,
        is_wanted: &str,
        any_order: bool,
    ) -> Result<Self> {
        let is_published =
            |table: &TableConfig| config.tables.iter().any(|own| own.name() == table.name());
        let others = whole
            .outboxes()
            .filter(|table| table.prefix.is_some() || !is_published(table));
        let others = others.cloned().collect();
        let sql = postgres::connect(&config.postgres).await?;
        let descriptor = describe(&sql.client, &config).await?;
        let mut rows = ExistingRows {
            tables: describe_tables(&sql.client, &config, &descriptor, is_wanted).await?,
            destination: published_rows::destination(&sql.client, &config.postgres.slot).await?,
            config,
            others,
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
        rows.settle_unfinished_batch().await?;
        if !rows.destination.is_intact(&rows.config.kafka).await? {
            rows.start_over().await?;
        }
        Ok(rows)
    }

    /// Forgets which rows were published. Their loss then no longer counts, unless another table shares
    /// the topic.
    async fn start_over(&mut self) -> Result<()> {
        let (client, slot) = (&self.sql.client, &self.config.postgres.slot);
        let mut topics =
            BTreeSet::from_iter(std::mem::take(&mut self.destination).offsets.into_keys());
        if let Some(output) = &self.output {
            topics.extend(output.publisher.lost_topics().iter().cloned());
        }
        let is_shared = |topic: &str| self.others.iter().any(|table| publishes_to(table, topic));
        topics.retain(|topic| !is_shared(topic));
        lost_topics::forget(client, slot, topics).await?;
        published_rows::forget_all(client, slot).await
    }

    /// Returns the output, after connecting to Kafka if there is none yet. `holder` is the session
    /// that has locked the tables, if any: reading a column's default needs a lock too.
    async fn connect(&mut self, holder: Option<&Client>) -> Result<&mut Output> {
        if let Some(output) = self.output.take() {
            return Ok(self.output.insert(output));
        }
        let (config, client) = (&self.config, &self.sql.client);
        let slot = &config.postgres.slot;
        let row = position::read(client, slot).await?;
        // A separate transactional id keeps this producer from fencing the running worker.
        let (mut publisher, cluster, partition_counts) = Box::pin(Publisher::open(
            config,
            holder.unwrap_or(client),
            "/init",
            row.as_ref(),
            &self.descriptor,
            None,
        ))
        .await?;
        position::record_kafka(client, slot, &cluster, &partition_counts).await?;
        quarantine::discard_earlier_recoveries(client, slot).await?;
        publisher.apply_on_poison().await?;
        let mut mark = None;
        if config.kafka.exactly_once
            && let Some(topic) = config.witness.topic()
        {
            let server = identify_by_sql(client).await?;
            let key = witness::WitnessRecord::key(slot, &server.system.identifier) + "/init";
            mark = Some((topic.into(), key));
        }
        Ok(self.output.insert(Output {
            publisher,
            cluster,
            partition_counts,
            mark,
        }))
    }

    async fn settle_unfinished_batch(&mut self) -> Result<()> {
        let config = &self.config.clone();
        let slot = &config.postgres.slot;
        let mut sent = published_rows::unfinished_batch(&self.sql.client, slot).await?;
        if sent.is_empty() {
            return Ok(());
        }
        let output = self.connect(None).await?;
        output.publisher.fence().await?; // the mark cannot change after this
        let mut mark = CommitMark::default();
        if let Some((_, key)) = &output.mark
            && let Some(value) = witness::read_value(config, key).await?
        {
            mark = serde_json::from_slice(&value).unwrap_or_default();
        }
        sent.retain(|row| mark.covers(&row.batch, row.number.unsigned_abs()));
        let (tables, digests): (Vec<_>, Vec<_>) =
            sent.iter().map(|row| (row.table, &*row.digest)).unzip();
        if !sent.is_empty() {
            self.destination.cluster = output.cluster.clone();
            self.destination.offsets.extend(mark.offsets);
        }
        published_rows::record(&self.sql.client, slot, &tables, &digests, &self.destination).await
    }

    /// Takes note of the tables' current definition. Fails if a table was replaced.
    pub(crate) fn observe(&mut self, now: &Descriptor) -> Result<()> {
        for StoredTable { name, oid, .. } in &self.tables {
            if now.table(name).is_none_or(|table| table.oid != *oid) {
                return Err(replaced(name));
            }
            if self
                .descriptor
                .partitions_of(name)
                .ne(now.partitions_of(name))
            {
                self.passed = None; // an attached partition brings rows of old transactions
            }
        }
        self.descriptor = now.clone();
        Ok(())
    }

    /// Publishes the unpublished rows that are committed now. After an error that
    /// [`reading::Restarts`] accepts, open the rows again, because the columns can have changed.
    pub(crate) async fn catch_up(&mut self, client: &mut Client) -> Result<()> {
        self.observe(&describe(&*client, &self.config).await?)?;
        let (xid, lsn) = watermark::observe(client).await?;
        let transaction = reading::snapshot(client).await?;
        reading::lock_tables(&transaction, &self.config.tables).await?;
        self.publish(&transaction).await?;
        transaction.rollback().await.could_not(READ_TABLE)?;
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
            let (config, table) = (&self.config, &mut self.tables[at]);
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
            let output = self.connect(Some(transaction.client())).await?;
            output.publisher.add_topics(topics).await?;
            let mut rows = Scan::start(transaction, &sql).await?;
            while let Some(row) = rows.next().await? {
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
            let mut rows = Scan::start(transaction, &sql).await?;
            let mut keys = BTreeSet::new();
            let mut needs_order = false;
            while let Some(row) = rows.next().await? {
                let key = self.tables[at].key_of(&row);
                needs_order |= key.is_some_and(|key| !keys.insert(key.to_vec()));
                if self.add_to_batch(at, row) || self.output.is_none() {
                    (self.batch, self.batch_bytes) = (Vec::new(), 0);
                    return Ok(false);
                }
            }
            if needs_order && !self.any_order {
                check_order(&self.config, transaction, &mut self.tables[at], &condition).await?;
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
            match publisher
                .publish(&self.tables[*at], row)
                .await
                .map_err(with_poison_hint)
            {
                // Record the rows before the unpublishable one, or every rerun would duplicate them.
                Err(e) if is_poison(&e) && publisher.is_usable() => {
                    result = Err(e);
                    break;
                }
                published => published?,
            }
        }
        publisher.discard_pending();
        publisher.flush().await.map_err(with_poison_hint)?;
        let taken = (publisher.rows() - before) as usize;
        let offsets = publisher.offsets();
        if let Some(topic) = publisher.lost_topics().first().cloned() {
            self.start_over().await?;
            return Err(run_again(format!(
                "topic {topic} was recreated or truncated while the existing rows were being published"
            )));
        }
        self.destination.cluster.clone_from(&output.cluster);
        self.destination.offsets.extend(offsets);
        let what = "record the published rows";
        let transaction = self.sql.client.transaction().await.could_not(what)?;
        published_rows::record(
            &transaction,
            slot,
            &tables[..taken],
            &digests[..taken],
            &self.destination,
        )
        .await?;
        let quarantined = publisher.commit_quarantined(&transaction).await?;
        transaction.commit().await.could_not(what)?;
        self.published += taken as u64 - quarantined;
        self.quarantined += quarantined;
        self.progress.update(self.published);
        result
    }

    /// Returns [`Publisher::expired`].
    pub(crate) fn expired(&self) -> u64 {
        (self.output.as_ref()).map_or(0, |output| output.publisher.expired())
    }

    /// Records in a new position row how keys were assigned to partitions.
    pub(crate) async fn record_kafka(&self, client: &impl Query) -> Result<()> {
        let Some(output) = &self.output else {
            return Ok(());
        };
        let mut counts = output.partition_counts.clone();
        counts.extend(output.publisher.partition_counts.clone());
        position::record_kafka(client, &self.config.postgres.slot, &output.cluster, &counts).await
    }
}

async fn describe_tables(
    client: &Client,
    config: &Config,
    now: &Descriptor,
    is_wanted: &str,
) -> Result<Vec<StoredTable>> {
    let filters = RowFilters::of(client, config).await?;
    let mut tables = Vec::new();
    for table in &config.tables {
        let name = table.name();
        let oid = now.table(&name).ok_or_else(|| replaced(&name))?.oid;
        let stored = StoredTable::describe(client, table, oid).await?;
        let condition = format!("{} AND {is_wanted}", filters.condition(oid));
        tables.push(stored.restricted_to(&condition));
    }
    Ok(tables)
}

fn run_again(message: String) -> Error {
    Error::transient(message).with_hint("run this command again")
}

fn replaced(table: &str) -> Error {
    run_again(format!(
        "table {table} was dropped or replaced while it was being added"
    ))
}

/// Returns SQL for 128 bits that identify a row by all of its published columns and its route.
/// Its id would not do, because ids can repeat in different keys and after a TRUNCATE.
fn digest(table: &StoredTable) -> String {
    format!(
        "encode(substr(sha256(convert_to(ROW({}, {}::text)::text, getdatabaseencoding())), 1, 16), 'hex')",
        Vec::from_iter(
            table
                .columns
                .iter()
                .map(|column| reading::column(&column.name))
        )
        .join(", "),
        route(&table.topic)
    )
}

/// Returns SQL for the route of row `r`. With a map, that is the row's own topic, so that a new entry
/// does not publish the other rows again.
fn route(topic: &TopicPattern) -> String {
    let Some((column, map)) = topic.map() else {
        return escape_literal(&topic.route());
    };
    let entries = escape_literal(&serde_json::json!(map.spellings()).to_string());
    let default = map.default.as_deref().map_or("NULL".into(), escape_literal);
    let column = reading::column(column);
    let value = format!(
        "CASE WHEN num_nulls({column}) = 0 THEN {} END",
        output(&column)
    );
    format!(
        "coalesce({entries}::jsonb ->> {value}, {entries}::jsonb ->> rtrim({value}), {default})"
    )
}

/// Returns the query for the rows to publish. Their digest follows their values.
fn select(table: &StoredTable, condition: &str) -> String {
    table.in_order(
        &format!("{}, {}", table.select_list(), digest(table)),
        condition,
    )
}

/// Returns the SQL condition for the rows that are not published yet.
async fn unpublished(
    client: &impl Query,
    config: &Config,
    table: &StoredTable,
    passed: Option<&Watermark>,
) -> Result<String> {
    let slot = &config.postgres.slot;
    let is_new = published_rows::is_unpublished(client, slot, table.oid, &digest(table)).await?;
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
    Ok(Scan::start(transaction, &sql)
        .await?
        .next()
        .await?
        .is_some())
}

/// Works like [`StoredTable::check_order`], but also fails if the configured `order` column has
/// the same value, or NULL, in several events of a key.
async fn check_order(
    config: &Config,
    transaction: &Transaction<'_>,
    table: &mut StoredTable,
    condition: &str,
) -> Result<()> {
    let checked = async {
        if let EventOrder::Configured { .. } | EventOrder::Unreliable(..) = table.order_source {
            table
                .check_columns(transaction, condition, |_| true)
                .await?;
        }
        table
            .check_order(config, transaction, condition, |_| true)
            .await
    };
    checked.await.map_err(|e| {
        if e.kind != ErrorKind::Usage || e.sqlstate().is_some() {
            return e;
        }
        let hint = "or add --any-order to accept any order (the table was not added)";
        about_table(
            Error::usage(e.diagnostic().with_step(Step::new(hint).lossy())),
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
    let hint = "once the event can be published or on_poison is set, run this command again, because the table was not added (deleting the row would lose the event)";
    match error.typed_cause() {
        Some(Cause::UnpublishableRow { table, .. }) => {
            let table = table.clone();
            about_table(error.with_hint(hint), &table)
        }
        _ => error.with_hint(hint),
    }
}
