//! Compares the rows of the outbox tables with the records in their topics.
//!
//! ```text
//! rows ───▶ route ─▶ fingerprint ─▶ sort ─┐
//!                                         ├─▶ match by id ─▶ judge ─▶ check order ─▶ summary
//! records ─────────▶ fingerprint ─▶ sort ─┘
//! ```
//!
//! Only a committed record proves that an event is in Kafka. The position and the watermarks merely
//! distinguish an event that is missing from one that is not due yet. The sorts spill to temporary
//! files, so memory does not grow with the number of events.
//!
//! Matching gives each row an [`Answer`](judgement::Answer), from which [`judgement`] decides what happens to it.
//!
//! [`verify`] compares a selection with its whole topics, [`pass`] the rows that no pass has
//! compared, [`unlisting`] the unverified ones, and [`locate`] one event or one key.

pub(crate) mod advice;
mod answer;
mod avro_keys;
mod compaction;
pub(crate) mod cost;
mod dead_letters;
mod detached;
mod fingerprint;
mod history;
mod identity_filter;
pub(crate) mod judgement;
mod listed;
pub(crate) mod locate;
mod matching;
mod names;
pub(crate) mod pass;
mod records;
mod row_entry;
mod rows;
pub(crate) mod schedule;
mod sorter;
pub(crate) mod summary;
pub(crate) mod unlisting;
pub(crate) mod verdict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::config::{Config, TableConfig};
use crate::core::Lsn;
use crate::core::outbox_config::Time;
use crate::error::{Result, blocking};
use crate::outbox::reading::{self, READ_TABLE, Restarts, ScanTimer};
use crate::outbox::record_schemas::RecordSchemas;
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::Selection;
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::{self, CouldNot};
use avro_keys::AvroKeyMatcher;
use detached::DetachedPartition;
use fingerprint::RecordHasher;
use history::StreamHistory;
use identity_filter::IdentityFilter;
use judgement::Judgement;
use matching::Matcher;
use records::{RecordReader, RecordScope, RecordSpan};
use rows::{PassFacts, RowCondition, RowScan, ScannedRows};
use sorter::Sorter;
use summary::Summary;

/// How long a pass or `prune` waits for an open Kafka transaction.
const TRANSACTION_WAIT: Duration = Duration::from_secs(15);

/// Which rows and which records one comparison covers.
#[derive(Default)]
struct Scope<'a> {
    selection: Selection,
    /// Narrows the selection. No index serves such a condition, so tables are then scanned in page ranges.
    condition: Option<RowCondition<'a>>,
    /// Whether to read the other rows of the selected rows' keys too, which can show that compaction has
    /// replaced a record.
    reads_whole_keys: bool,
    /// A partition whose rows are compared instead of those of the tables.
    detached: Option<&'a DetachedPartition>,
    /// What a pass knows about each table, by OID.
    facts: BTreeMap<u32, PassFacts>,
    /// With more rows than this, the comparison fails: see [`rows::too_many`].
    rows_max: Option<u64>,
    timer: Option<&'a ScanTimer>,
    /// An LSN before which all these rows were committed. With it, the comparison does not wait for the worker.
    committed_before: Option<Lsn>,
    records: RecordScope,
    /// How long to wait for the worker to catch up, and again for open Kafka transactions.
    wait: Duration,
    /// The number of events that the summary names for each verdict.
    limit: usize,
    /// Selects the events that are all returned.
    keep: Option<fn(Judgement) -> bool>,
}

/// Gives every selected event one verdict, and names up to `limit` events for each verdict.
///
/// `wait` limits how long it waits for the worker to catch up, and for open Kafka transactions.
pub(crate) async fn verify(
    config: &Config,
    selection: &Selection,
    wait: Duration,
    limit: usize,
) -> Result<Summary> {
    let scope = Scope {
        selection: selection.clone(),
        wait,
        limit,
        ..Scope::default()
    };
    compare(config, scope).await
}

/// Gives every row in the scope one verdict.
async fn compare(config: &Config, mut scope: Scope<'_>) -> Result<Summary> {
    let mut restarts = Restarts::default();
    loop {
        // Unboxed, this large future would overflow the stack of a debug build.
        match Box::pin(compare_snapshot(config, &mut scope)).await {
            Ok(summary) => return Ok(summary),
            Err(error) => restarts.allow(error)?,
        }
    }
}

/// Compares the rows of one snapshot. After an error that [`Restarts`] accepts, `scope` can be used again.
async fn compare_snapshot(config: &Config, scope: &mut Scope<'_>) -> Result<Summary> {
    let (selection, wait) = (scope.selection.clone(), scope.wait);
    let (whole_config, all_tables) = (config, &config.tables);
    let uncovered = selection.uncovered(config);
    let config = &selection.restrict(config)?;
    let sql = postgres::connect(&config.postgres).await?;
    let client = &sql.client;
    let mut session = postgres::connect(&config.postgres).await?;
    let snapshot = reading::snapshot(&mut session.client).await?;

    let hasher = RecordHasher::new(client, config).await?;
    // The position is read before any end offset, so that every confirmed row has its record before those.
    let history =
        StreamHistory::read(client, &snapshot, config, scope.committed_before, wait).await?;
    let history = Arc::new(history);
    let is_scanning = Arc::new(AtomicBool::new(true));
    // A reader with a rate limit is in no hurry. The scan finds the oldest row, and the schemas under
    // which Avro keys are compared.
    let may_read_ahead = scope.records.rate.is_none()
        && !matches!(scope.records.span, RecordSpan::FromOldestRow { .. })
        && all_tables.iter().all(|table| table.key_schema.is_none());
    // A pass runs within the worker's memory limit.
    let (sort_bytes, value_bytes_max) = match scope.records.rate {
        Some(_) => (sorter::SMALL_RUN_BYTES, config.worker.row_bytes_max),
        None => (sorter::RUN_BYTES, None),
    };
    let reader = RecordReader {
        kafka: config.kafka.clone(),
        scope: std::mem::take(&mut scope.records),
        wait,
        hasher: hasher.clone(),
        is_scanning: Arc::downgrade(&is_scanning),
        records: Sorter::with_memory(sort_bytes),
        keys: Sorter::default(),
        forks: history.forks.clone(),
        has_column_timestamps: (all_tables.iter())
            .any(|it| matches!(it.timestamp, Time::Column(..))),
        logs: Vec::new(),
        avro_keys: AvroKeyMatcher::new(config, hasher.clone(), history.clone()),
    };
    // A few rows narrow down which records to read. Many do not, so the topics are then read during the scan.
    let (on_spill, spilled) = oneshot::channel();
    let read_ahead = async {
        match spilled.await {
            Ok(topics) if may_read_ahead => reader.read(topics, None).await,
            _ => Ok(reader),
        }
    };
    let (condition, rows_max, timer) = (scope.condition, scope.rows_max, scope.timer);
    let scan =
        async {
            let mut scan = RowScan {
                config,
                whole_config,
                facts: &scope.facts,
                detached: scope.detached,
                client,
                snapshot,
                history: &history,
                hasher: &hasher,
                encoding: Utf8Converter::of(&config.postgres).await?,
                on_spill: Some(on_spill),
                value_bytes_max,
                rows_max,
                timer,
                scanned: ScannedRows::with_memory(sort_bytes),
            };
            scan.scanned.keys = scope.reads_whole_keys.then(IdentityFilter::default);
            let is_read =
                |table: &&TableConfig| scope.detached.is_none_or(|it| it.root == table.name());
            for table in config.tables.iter().filter(is_read) {
                scan.read_table(table, Some(&selection), condition).await?;
            }
            if let Some(selected) = condition.filter(|_| scope.reads_whole_keys) {
                let others = |table: &StoredTable| format!("({}) IS NOT TRUE", selected(table));
                for table in config.tables.iter().filter(is_read) {
                    scan.read_table(table, None, Some(&others)).await?;
                }
            }
            for other in all_tables.iter().filter(|_| selection.table.is_some()) {
                if config.tables.iter().any(|table| {
                    table.name() != other.name() && table.topic.may_overlap(&other.topic)
                }) {
                    scan.read_table(other, None, None).await?;
                }
            }
            scan.snapshot.rollback().await.could_not(READ_TABLE)?;
            is_scanning.store(false, Ordering::Relaxed);
            Ok(scan.scanned)
        };
    // The reader has a part of the scope, so it must outlast a scan that is to start again.
    let scan = async {
        match scan.await {
            Err(error) if !Restarts::can_avoid(&error) => Err(error),
            scanned => Ok(scanned),
        }
    };
    let (scanned, reader) = tokio::try_join!(scan, read_ahead)?;
    let mut scanned = match scanned {
        Ok(scanned) => scanned,
        Err(error) => {
            scope.records = reader.scope;
            return Err(error);
        }
    };
    drop((sql, session));
    let RecordReader {
        mut records,
        keys,
        logs,
        avro_keys,
        scope: read,
        ..
    } = reader.read_rest(&mut scanned).await?;
    scanned.letters.retain(|_| read.explains_absences());
    let letters = dead_letters::search(&config.kafka, scanned.letters).await?;

    let mut summary = Summary {
        uncovered,
        slot: config.postgres.slot.clone(),
        unmatched: selection
            .values()
            .filter(|value| !scanned.matched.contains(value))
            .collect(),
        selection,
        tables: config.tables.iter().map(|table| table.name()).collect(),
        topics: logs
            .iter()
            .map(|log| (log.name.clone(), log.offsets()))
            .collect(),
        lsn: history.wal_end.clone(),
        position: history.position.map(|lsn| lsn.to_string()),
        names: scanned.names,
        limit: scope.limit,
        keep: scope.keep,
        ..Summary::default()
    };
    let (schemas, ignores_values) = (RecordSchemas::new(config), !config.prune.compare_values);
    blocking("compares rows with records", move || {
        avro_keys.finish(&summary.names, &mut records)?;
        let mut matcher = Matcher {
            logs: &logs,
            history: &history,
            hasher: &hasher,
            schemas,
            letters,
            ignores_values,
        };
        matcher.add_unpublishable(scanned.unpublishable, &mut summary)?;
        matcher.match_records(scanned.rows, records, keys, &mut summary)?;
        summary.events.sort_by_key(|event| event.verdict);
        Ok(summary)
    })
    .await?
}
