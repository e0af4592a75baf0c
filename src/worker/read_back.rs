//! Reads back a streamed row now and then, and reports the columns that its transaction has changed
//! after the INSERT: see [`crate::outbox::read_back`].
//!
//! A task with its own short-lived connection does that, so neither the stream nor the position
//! writer ever waits for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_postgres::Client;

use super::observe::status::SharedStatus;
use super::task::{AbortOnDrop, Stopwatch, spawn};
use crate::config::Config;
use crate::error::Result;
use crate::outbox::read_back::{self, Sample, Sampler};
use crate::postgres::Query;
use crate::postgres::catalog::slot::with_slot_copy;

/// How often a row of each table is sampled.
const INTERVAL: Duration = Duration::from_secs(60);
/// The server can stream a commit before other sessions see it.
const VISIBILITY_DELAY: Duration = Duration::from_secs(1);
/// The pause after a connection, in which the samples of other tables collect for the next one.
const PAUSE: Duration = Duration::from_secs(10);
/// The limit for one connection. It is below [`INTERVAL`], so that samples cannot pile up.
const TIME_LIMIT: Duration = Duration::from_secs(45);
/// How long a copy of the slot waits for an event, and the time until the next copy. It takes a
/// replication slot, and each row in doubt has the server decode all changes since it was made.
const WATCH: Duration = Duration::from_secs(30);
const WATCH_INTERVAL: Duration = Duration::from_secs(600);

/// A session's sampler, and the task that reads its rows back.
pub(crate) struct ReadBack {
    /// No row is read back while the stream applies the updates that this would find.
    pub is_needed: bool,
    sampler: Sampler,
    renewed: Stopwatch,
    /// Set by the task if it needs samples before the interval has passed.
    wants_more: Arc<AtomicBool>,
    samples: mpsc::UnboundedSender<Sample>,
    _task: AbortOnDrop<()>,
}

impl ReadBack {
    /// Spawns the task for the stream of the walsender with this process id.
    pub(super) fn start(
        config: &Config,
        walsender: i32,
        status: SharedStatus,
        is_needed: bool,
    ) -> Self {
        let (samples, incoming) = mpsc::unbounded_channel();
        let wants_more = Arc::default();
        let reader = RowReader {
            wants_more: Arc::clone(&wants_more),
            config: config.clone(),
            walsender,
            status,
        };
        let outboxes = config.tables.iter().map(|table| &table.outbox);
        ReadBack {
            is_needed,
            sampler: Sampler::new(outboxes, config.worker.row_bytes_max),
            renewed: Stopwatch::default(),
            wants_more,
            samples,
            _task: spawn(reader.run(incoming)),
        }
    }

    /// Takes each message that the relay has read, except the rows that it has ignored.
    #[inline]
    pub(super) fn observe(&mut self, message: &[u8]) {
        if (self.is_needed || !message.starts_with(b"I"))
            && let Some(sample) = self.sampler.take(message)
        {
            let _ = self.samples.send(sample); // the task ends only with the session
        }
    }

    pub(super) fn tick(&mut self) {
        if self.wants_more.swap(false, Ordering::Relaxed) || self.renewed.elapsed() >= INTERVAL {
            self.renewed.restart();
            self.sampler.renew();
        }
    }
}

struct RowReader {
    wants_more: Arc<AtomicBool>,
    config: Config,
    walsender: i32,
    status: SharedStatus,
}

impl RowReader {
    async fn run(self, mut incoming: mpsc::UnboundedReceiver<Sample>) {
        let mut next_watch = Instant::now();
        while let Some(first) = incoming.recv().await {
            sleep(VISIBILITY_DELAY).await;
            let mut samples = vec![first];
            while let Ok(sample) = incoming.try_recv() {
                samples.push(sample);
            }
            // The session reports an outage, and there will be other samples.
            let read = self.read_back(&samples, &mut incoming, &mut next_watch);
            match timeout(TIME_LIMIT, read).await {
                Ok(Ok(())) => {}
                Ok(Err(e)) => tracing::debug!("could not read back rows: {}", e.line()),
                Err(_) => tracing::debug!("could not read back rows in time"),
            }
            sleep(PAUSE).await;
        }
    }

    async fn read_back(
        &self,
        samples: &[Sample],
        incoming: &mut mpsc::UnboundedReceiver<Sample>,
        next_watch: &mut Instant,
    ) -> Result<()> {
        let sql = read_back::connect(&self.config).await?;
        // After a failover, the new server can give the same ids to another transaction and row.
        let has_stream = "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = $1)";
        let is_same_server: bool = (sql.client)
            .one("find the walsender", has_stream, &[&self.walsender])
            .await?;
        let mut is_in_doubt = false;
        for sample in samples.iter().filter(|_| is_same_server) {
            is_in_doubt |= !self.report(&sql.client, sample, None).await;
        }
        tracing::debug!(rows = samples.len(), "finished reading back rows");
        if is_in_doubt && Instant::now() >= *next_watch {
            *next_watch = Instant::now() + WATCH_INTERVAL;
            self.watch(&sql.client, incoming).await?;
        }
        Ok(())
    }

    /// Reads back the next rows with a copy of the slot, because the slot itself has passed the row
    /// in doubt.
    async fn watch(
        &self,
        client: &Client,
        incoming: &mut mpsc::UnboundedReceiver<Sample>,
    ) -> Result<()> {
        let slot = &self.config.postgres.slot;
        with_slot_copy(client, "inspect the WAL", slot, |copy| async move {
            let end = Instant::now() + WATCH;
            self.wants_more.store(true, Ordering::Relaxed);
            while let Ok(Some(sample)) = timeout_at(end, incoming.recv()).await
                && Instant::now() < end
            {
                sleep(VISIBILITY_DELAY).await;
                self.report(client, &sample, Some(&copy)).await;
            }
            Ok(())
        })
        .await
    }

    /// Logs the new findings in a row. Returns `false` if that takes a copy of the slot.
    async fn report(&self, client: &Client, sample: &Sample, slot_copy: Option<&str>) -> bool {
        match sample.read_back(client, slot_copy).await {
            Ok(Some(changed)) => {
                let new = self.status.lock().changed_columns.add(changed);
                if let Some(found) = new.describe() {
                    tracing::error!("{found}");
                }
            }
            Ok(None) => return false,
            Err(e) => tracing::debug!("could not read back a row: {}", e.line()),
        }
        true
    }
}
