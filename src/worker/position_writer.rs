//! The task that updates the position row and checks that the worker still owns it.
//!
//! Each update also checks the epoch and the publication definition. They are checked every few
//! seconds as well, because on an idle server the position might not move for hours.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_postgres::Statement;
use tokio_postgres::error::SqlState;

use crate::config::Config;
use crate::core::fallback::ServerProgress;
use crate::core::quarantine::{Quarantine, QuarantinedEvent};
use crate::core::session_state::Advance;
use crate::core::{EventPosition, Lsn};
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::{
    DDL_IN_PROGRESS_SQL, Descriptor, descriptor_with_prefixes_sql, table_parameters,
};
use crate::postgres::catalog::synchronous_standby::SyncCommitTracker;
use crate::postgres::{STATEMENT_TIMEOUT, SqlSession, sql_error};
use crate::state::position::{FROM_SQL, MOVE_SQL};
use crate::state::quarantine::{self, ADOPT_SQL, DISCARD_STAGED_SQL};

mod advance;
mod invisible_commit;
mod notes;
mod publication_change;
mod synchronous_commits;
mod table_changes;
mod transaction_status;

pub(crate) use notes::{NoteWriter, SessionNotes};
use table_changes::MatchedTables;
pub(crate) use table_changes::is_table_change;

/// How often an idle worker checks that it still owns the position row, and polls for requests
/// about parked events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the publication is checked for changes. A longer `worker.position_interval` extends
/// this, up to the maximum.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// A result or notification that the position writer sends to the session.
#[derive(Debug)]
pub(crate) enum WriterEvent {
    /// The position row is committed at `lsn`, which is unchanged if an optional update was not
    /// needed. `wal_end` is the last known end of the WAL.
    Committed {
        lsn: Lsn,
        wal_end: Lsn,
    },
    /// The position was not moved, because the row is locked or a publication change is in
    /// progress.
    Busy(String),
    /// The quarantined events up to this one are staged in the database.
    Staged(EventPosition),
    /// An operator has asked to retry or skip parked events.
    ParkedRequest,
    /// An operator has skipped the event that blocks the stream.
    Skipped,
    /// Whether it is certain that none of the queried subtransactions was rolled back.
    Subtransactions {
        is_intact: bool,
    },
    Fallback(ServerProgress),
    /// The position row has no table that the session does not know.
    TablesKnown,
    /// Dropped tables were removed from the position row.
    TablesForgotten,
}

/// A query about streamed transactions, which the [`WriterEvent`] of the same name answers.
#[derive(Debug)]
pub(crate) enum TransactionQuery {
    Subtransactions(Vec<u32>),
    /// The server's progress, and whether this transaction is still open.
    Fallback(Option<u32>),
}

/// A new position, with the quarantined events that must be stored together with it.
#[derive(Debug)]
pub(crate) struct AdvanceRequest {
    pub advance: Advance,
    pub quarantined: Vec<Arc<QuarantinedEvent>>,
}

/// Updates the position row in a separate task, so that a slow write never delays the stream.
pub(crate) struct PositionWriter {
    pub requests: mpsc::Sender<AdvanceRequest>,
    pub results: mpsc::Receiver<Result<WriterEvent>>,
    staging: mpsc::Sender<Vec<Arc<QuarantinedEvent>>>,
    queries: mpsc::Sender<TransactionQuery>,
    table_checks: mpsc::Sender<()>,
    /// Whether a write of quarantined events ahead of the position is in progress.
    pub is_staging: bool,
    /// `worker.window_events` and `worker.window_bytes`.
    window: (usize, u64),
}

impl PositionWriter {
    /// Spawns the task, which ends when the SQL session closes, at the first error, or when the
    /// writer is dropped.
    ///
    /// Set `shared` if the outbox is shared with pollers, so that the task promptly notices when
    /// `handback` takes the row.
    pub(crate) async fn start(
        sql: SqlSession,
        config: &Config,
        epoch: i64,
        confirmed: Lsn,
        accepted: Descriptor,
        shared: bool,
        mut notes: NoteWriter,
    ) -> Result<Self> {
        let mut store = PositionStore::new(sql, config, epoch, confirmed, accepted).await?;
        let (requests, mut incoming) = mpsc::channel::<AdvanceRequest>(1);
        let (staging, mut to_stage) = mpsc::channel::<Vec<Arc<QuarantinedEvent>>>(1);
        let (queries, mut to_answer) = mpsc::channel(1);
        let (table_checks, mut to_check) = mpsc::channel(1);
        let (done, results) = mpsc::channel(1);
        let mut epoch_poll = every(POLL_INTERVAL);
        let mut request_poll = every(POLL_INTERVAL);
        let mut drop_poll = every(POLL_INTERVAL);
        let mut note_refresh = every(POLL_INTERVAL);
        let mut publication_poll = every(
            config
                .worker
                .position_interval
                .clamp(CHECK_INTERVAL, CHECK_INTERVAL_MAX),
        );
        tokio::spawn(async move {
            loop {
                let before = store.confirmed;
                let result = tokio::select! {
                    ended = store.sql.closed() => Err(ended),
                    advance = incoming.recv() => match advance {
                        None => return,
                        Some(request) => match store.in_time(notes.store_offsets(&store.sql.client, &store.slot)).await {
                            Ok(()) => store.advance(request).await,
                            Err(e) => Err(e),
                        },
                    },
                    Some(asides) = to_stage.recv() => match store.stage(&asides).await {
                        Ok(()) => Ok(WriterEvent::Staged(asides[asides.len() - 1].place)),
                        Err(e) => Err(e.during("could not write to outbox_tailer.set_aside")),
                    },
                    Some(query) = to_answer.recv() => store.answer(query).await,
                    Some(()) = to_check.recv() => store.check_known_tables().await,
                    _ = drop_poll.tick(), if store.matched.has_dropped() => match store.forget_dropped().await {
                        Ok(false) => continue,
                        Ok(true) => Ok(WriterEvent::TablesForgotten),
                        Err(e) => Err(e),
                    },
                    _ = note_refresh.tick() => match store.in_time(notes.refresh(&store.sql.client, &store.slot)).await {
                        Ok(false) => continue,
                        Ok(true) => Ok(WriterEvent::Skipped),
                        Err(e) => Err(e),
                    },
                    _ = publication_poll.tick() => match store.check().await {
                        Ok(()) => continue,
                        Err(e) => Err(e),
                    },
                    _ = epoch_poll.tick(), if shared => match store.check_epoch().await {
                        Ok(()) => continue,
                        Err(e) => Err(e),
                    },
                    _ = request_poll.tick(), if store.has_quarantine => match store.has_parked_request().await {
                        Ok(false) => continue,
                        Ok(true) => Ok(WriterEvent::ParkedRequest),
                        Err(e) => Err(e),
                    },
                };
                let over = result.is_err();
                if done.send(result).await.is_err() || over {
                    return;
                }
                if store.confirmed > before {
                    publication_poll.reset();
                    store.record_watermark(store.confirmed).await;
                    store.record_waiters().await;
                }
            }
        });
        let window = (
            config.worker.window_events,
            config.worker.window_bytes as u64,
        );
        Ok(PositionWriter {
            requests,
            results,
            staging,
            queries,
            table_checks,
            is_staging: false,
            window,
        })
    }

    /// Sends a query, unless one is waiting. That loses only a periodic `Fallback` query: a session
    /// in a fallback verifies no subtransactions, and any other awaits each answer.
    pub(crate) fn ask(&self, query: TransactionQuery) {
        let _ = self.queries.try_send(query); // if the task has ended, its result says why
    }

    /// Asks for [`WriterEvent::TablesKnown`]. The caller awaits each answer.
    pub(crate) fn check_tables(&self) {
        let _ = self.table_checks.try_send(()); // if the task has ended, its result says why
    }

    /// Returns whether the quarantined events that exist only in memory fill the in-flight window.
    /// If so, the caller must stop reading the stream.
    pub(crate) fn is_full(&self, quarantine: &Quarantine) -> bool {
        let (events, bytes) = quarantine.unstaged();
        events >= self.window.0 || bytes >= self.window.1
    }

    /// Starts staging the unstored quarantined events, unless that is in progress. There must be at
    /// least one.
    pub(crate) fn stage(&mut self, quarantine: &Quarantine) {
        if !std::mem::replace(&mut self.is_staging, true) {
            let _ = self.staging.try_send(quarantine.to_stage()); // if the task has ended, its result says why
        }
    }
}

fn every(period: Duration) -> Interval {
    let mut interval = interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// The position writer's SQL session, prepared statements and state.
struct PositionStore {
    sql: SqlSession,
    slot: String,
    publication: String,
    schemas: Vec<String>,
    tables: Vec<String>,
    matched: MatchedTables,
    epoch: i64,
    confirmed: Lsn,
    accepted: Descriptor,
    answer_timeout: Duration,
    /// The end of the WAL at the last query.
    wal_end: Lsn,
    /// Whether `synchronous_standby_names` matches this worker.
    is_synchronous_standby: bool,
    waits: SyncCommitTracker,
    written: Instant,
    /// When the lock of waiting commands was last tried.
    commands_checked: Instant,
    /// When a publication change was first seen in progress, and when to search the WAL for its
    /// commit next.
    change: Option<(Instant, Instant)>,
    /// The xid of the publication change, once the position has reached its commit. The position
    /// stays there until the change is visible.
    held_at: Option<String>,
    /// Whether this session has seen a moment with no publication change in progress. Until then, a
    /// change might have committed before the position, where the slot no longer shows it.
    has_seen_no_change: bool,
    /// Whether the failure to record a watermark has been logged.
    has_watermark_warning: bool,
    /// Whether the quarantine table exists, and must therefore be polled for operators' requests.
    has_quarantine: bool,
    in_flight: Statement,
    check: Statement,
    advance: Statement,
    /// The variant of `advance` that also commits the staged quarantined events.
    advance_with_quarantine: Option<Statement>,
    /// The value of column `slot` in the quarantine rows that this session stages.
    staging_name: String,
    last_staged: Option<EventPosition>,
    watermark_interval: Duration,
    /// The LSN of the last watermark, and when it was requested.
    watermark: Option<(Lsn, Instant)>,
}

impl PositionStore {
    async fn new(
        sql: SqlSession,
        config: &Config,
        epoch: i64,
        confirmed: Lsn,
        accepted: Descriptor,
    ) -> Result<Self> {
        let descriptor = descriptor_with_prefixes_sql(config);
        let now = format!("WITH now AS MATERIALIZED (SELECT {descriptor} AS descriptor)");
        // The definitions are large if there are many tables, and are needed only for a diagnosis.
        let found = |is_needed: &str| {
            format!(
                "CASE WHEN {is_needed} THEN now.descriptor END, p.epoch, p.confirmed_lsn, CASE WHEN {is_needed} THEN p.descriptor END,
                 current_setting('synchronous_standby_names'), pg_current_wal_flush_lsn()"
            )
        };
        let query = format!("{now} SELECT {} {FROM_SQL}", found("true"));
        let found = found("NOT EXISTS (SELECT FROM moved)");
        // One statement compares the publication definition and moves the position, so both use one
        // snapshot. That rules out visible changes, and the preceding `in_flight` query rules out
        // changes that are not visible yet.
        let advance = |besides: &str| {
            format!(
                "{now}, moved AS ({MOVE_SQL}){besides} SELECT {found}, EXISTS (SELECT FROM moved) {FROM_SQL}"
            )
        };
        let may_be_asked = quarantine::table_exists(&sql.client).await?;
        let keep = if may_be_asked {
            Some(sql.client.prepare(&advance(ADOPT_SQL)).await)
        } else {
            None
        };
        let prepared = |e| {
            sql_error(
                "could not prepare the statements that update the position row",
                e,
            )
        };
        if may_be_asked {
            let discarded = sql
                .client
                .execute(DISCARD_STAGED_SQL, &[&config.postgres.slot, &epoch])
                .await;
            discarded.map_err(|e| sql_error("could not write to outbox_tailer.set_aside", e))?;
        }
        let (mut schemas, mut tables) = table_parameters(&config.tables);
        for dropped in &config.matches.dropped {
            schemas.push(dropped.table.schema.clone());
            tables.push(dropped.table.table.clone());
        }
        let wal_end = sql
            .client
            .query_one("SELECT pg_current_wal_flush_lsn()", &[])
            .await;
        Ok(PositionStore {
            in_flight: sql
                .client
                .prepare(DDL_IN_PROGRESS_SQL)
                .await
                .map_err(prepared)?,
            check: sql.client.prepare(&query).await.map_err(prepared)?,
            advance: sql.client.prepare(&advance("")).await.map_err(prepared)?,
            advance_with_quarantine: keep.transpose().map_err(prepared)?,
            staging_name: quarantine::staging_name(&config.postgres.slot, epoch),
            last_staged: None,
            has_quarantine: may_be_asked,
            wal_end: wal_end.map_err(prepared)?.get(0),
            sql,
            slot: config.postgres.slot.clone(),
            publication: config.postgres.publication.clone(),
            schemas,
            tables,
            matched: MatchedTables::new(config),
            epoch,
            confirmed,
            accepted,
            answer_timeout: STATEMENT_TIMEOUT + config.postgres.silence_timeout,
            is_synchronous_standby: false,
            waits: SyncCommitTracker::default(),
            written: Instant::now(),
            commands_checked: Instant::now(),
            change: None,
            held_at: None,
            has_seen_no_change: false,
            has_watermark_warning: false,
            watermark_interval: config.worker.watermark_interval,
            watermark: None,
        })
    }

    /// Runs a query with a client-side timeout, because this connection can be dead while the
    /// replication connection still works.
    async fn query_in_time<T>(
        &self,
        query: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, AdvanceError> {
        Ok(self.in_time(query).await??)
    }

    /// Fails if `work` does not finish within `answer_timeout`.
    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let silent = |_| {
            let limit = self.answer_timeout.as_secs();
            Error::transient(format!(
                "PostgreSQL did not answer within {limit} s on the connection that updates the position row"
            ))
        };
        tokio::time::timeout(self.answer_timeout, work)
            .await
            .map_err(silent)
    }
}

enum AdvanceError {
    Sql(tokio_postgres::Error),
    Other(Error),
}

impl AdvanceError {
    fn during(self, context: &str) -> Error {
        match self {
            AdvanceError::Sql(e) => sql_error(context, e),
            AdvanceError::Other(e) => e,
        }
    }
}

impl From<tokio_postgres::Error> for AdvanceError {
    fn from(e: tokio_postgres::Error) -> Self {
        AdvanceError::Sql(e)
    }
}

impl From<Error> for AdvanceError {
    fn from(e: Error) -> Self {
        AdvanceError::Other(e)
    }
}

fn is_busy(e: &tokio_postgres::Error) -> bool {
    let busy = [
        SqlState::LOCK_NOT_AVAILABLE,
        SqlState::QUERY_CANCELED,
        SqlState::T_R_DEADLOCK_DETECTED,
    ];
    e.code().is_some_and(|code| busy.contains(code))
}
