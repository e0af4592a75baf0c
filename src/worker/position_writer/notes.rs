//! Stores what the session learns about its topics, its rows and a blocked event, over the connection that moves
//! the position.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::ages::AgeWriter;
use super::connection::Connection;
use crate::config::{Config, TableConfig};
use crate::error::{Error, Result};
use crate::kafka::Producer;
use crate::kafka::reading::offsets::AcknowledgedOffsets;
use crate::state::rows::ages::RowAges;
use crate::state::undelivered::blocked::BlockedEvent;
use crate::state::undelivered::expired;
use crate::state::undelivered::lost_topics::{self, TopicNotes};

/// The pause after a failed statement, which keeps repeated failures from flooding the server's
/// log.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Offsets are stored, and those of other processes are read, at `worker.watermark_interval`, within
/// these limits. Each store leaves a dead row for each active partition, which an old snapshot keeps.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// What the session and its [`NoteWriter`] share.
#[derive(Default)]
pub(crate) struct SessionNotes {
    /// The topics whose loss no operator has accepted yet.
    pub lost: BTreeSet<String>,
    /// The event that an operator may skip.
    pub blocked: Option<BlockedEvent>,
    /// The number of events with an expired timestamp that the stored count lacks.
    pub expired: u64,
}

pub(crate) struct NoteWriter {
    config: Config,
    tables: Vec<TableConfig>,
    offsets: Arc<AcknowledgedOffsets>,
    interval: Duration,
    stored: Instant,
    reloaded: Instant,
    notes: Arc<Mutex<SessionNotes>>,
    stored_blocked: Option<BlockedEvent>,
    pub(super) ages: AgeWriter,
    /// When the last attempt failed, if it did.
    failed_at: Option<Instant>,
}

impl NoteWriter {
    /// Creates the writer from what earlier sessions have `stored`, and compares the topics with it.
    pub(crate) async fn new(
        config: &Config,
        producer: &Producer,
        stored: TopicNotes,
        ages: RowAges,
        notes: Arc<Mutex<SessionNotes>>,
    ) -> Self {
        let tables = Vec::from_iter(config.outboxes().cloned());
        for topic in &stored.lost {
            tracing::warn!(topic, "{}", lost_topics::describe(&tables, topic));
        }
        notes.lock().lost = stored.lost;
        producer.compare_offsets(&stored.marks).await;
        producer.watch_offsets();
        NoteWriter {
            config: config.clone(),
            tables,
            offsets: producer.offsets(),
            interval: (config.worker.watermark_interval).clamp(INTERVAL_MIN, INTERVAL_MAX),
            stored: Instant::now(),
            reloaded: Instant::now(),
            notes,
            stored_blocked: None,
            ages: AgeWriter::new(ages),
            failed_at: None,
        }
    }

    /// Stores losses, updates of older rows, and the offsets if a partition has none yet. Call this before
    /// the position moves, so that every partition published to before it has a stored offset.
    pub(super) async fn store_urgent(&mut self, connection: &Connection) {
        self.store(connection, false).await;
    }

    /// Stores all new offsets and losses.
    pub(super) async fn store_all(&mut self, connection: &Connection) {
        self.store(connection, true).await;
    }

    async fn store(&mut self, connection: &Connection, is_due: bool) {
        if !self.is_pausing()
            && let Err(e) = self.try_store(connection, is_due).await
        {
            self.failed(&e);
        }
    }

    /// Brings all notes up to date, and returns whether an operator has skipped the blocked event.
    pub(super) async fn refresh(&mut self, connection: &Connection) -> bool {
        !self.is_pausing()
            && self
                .try_refresh(connection)
                .await
                .inspect_err(|e| self.failed(e))
                .unwrap_or(false)
    }

    fn is_pausing(&self) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() < RETRY_AFTER)
    }

    /// Logs the first of a series of failures. The stream does not depend on the notes.
    fn failed(&mut self, error: &Error) {
        if self.failed_at.replace(Instant::now()).is_none() {
            tracing::warn!(
                "`status`, `prune` and `skip` might miss a lost topic or a blocked event: {}",
                error.line()
            );
        }
    }

    async fn try_store(&mut self, connection: &Connection, is_due: bool) -> Result<()> {
        let (client, slot) = (connection.client(), &connection.slot);
        self.ages.store(connection).await?;
        if is_due || self.offsets.is_urgent() {
            let new = self.offsets.unstored();
            let stored = lost_topics::store(client, slot, &new).await;
            for topic in new.lost.keys() {
                if self.notes.lock().lost.insert(topic.clone()) || stored.is_ok() {
                    tracing::error!(topic, "{}", lost_topics::describe(&self.tables, topic));
                }
            }
            stored?;
            self.offsets.stored(&new);
            if !new.is_empty() {
                self.stored = Instant::now();
            }
        }
        let events = self.notes.lock().expired;
        if events > 0 {
            expired::add(client, slot, expired::Counter::Worker, events).await?;
            self.notes.lock().expired -= events;
        }
        Ok(())
    }

    /// Reads what commands and verification passes have stored, and what operators have accepted.
    async fn reload(&mut self, connection: &Connection) -> Result<()> {
        let stored = TopicNotes::read(connection.client(), &self.config, &connection.slot).await?;
        self.offsets.reload(&stored.marks);
        self.reloaded = Instant::now();
        let mut notes = self.notes.lock();
        for topic in stored.lost.difference(&notes.lost) {
            tracing::error!(topic, "{}", lost_topics::describe(&self.tables, topic));
        }
        notes.lost = stored.lost;
        Ok(())
    }

    async fn try_refresh(&mut self, connection: &Connection) -> Result<bool> {
        let (client, slot) = (connection.client(), &connection.slot);
        let is_due = self.stored.elapsed() >= self.interval;
        self.try_store(connection, is_due).await?;
        self.ages.close_if_quiet(connection).await?;
        if self.reloaded.elapsed() >= self.interval || !self.notes.lock().lost.is_empty() {
            self.reload(connection).await?;
        }
        let blocked = self.notes.lock().blocked.clone();
        if blocked != self.stored_blocked {
            match &blocked {
                Some(event) => event.store(client, slot).await?,
                None => BlockedEvent::clear(client, slot).await?,
            }
            self.stored_blocked = blocked;
        }
        let is_skipped = match &self.stored_blocked {
            Some(event) => event.is_skipped(client, slot).await?,
            None => false,
        };
        self.failed_at = None;
        Ok(is_skipped)
    }
}
