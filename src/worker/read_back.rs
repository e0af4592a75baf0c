//! Reads back a streamed row now and then, and reports the columns that its transaction has changed
//! after the INSERT: see [`crate::outbox::read_back`].
//!
//! A task with its own short-lived connection does that, so neither the stream nor the position
//! writer ever waits for it.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::observe::status::SharedStatus;
use super::task::{AbortOnDrop, Stopwatch, spawn};
use crate::config::Config;
use crate::error::Result;
use crate::outbox::read_back::{self, Sample, Sampler};
use crate::postgres::Query;

/// How often a row of each table is sampled.
const INTERVAL: Duration = Duration::from_secs(60);
/// The server can stream a commit before other sessions see it.
const VISIBILITY_DELAY: Duration = Duration::from_secs(1);
/// The pause after a connection, in which the samples of other tables collect for the next one.
const PAUSE: Duration = Duration::from_secs(10);
/// The limit for one connection. It is below [`INTERVAL`], so that samples cannot pile up.
const TIME_LIMIT: Duration = Duration::from_secs(45);

/// A session's sampler, and the task that reads its rows back.
pub(crate) struct ReadBack {
    sampler: Sampler,
    renewed: Stopwatch,
    samples: mpsc::UnboundedSender<Sample>,
    _task: AbortOnDrop<()>,
}

impl ReadBack {
    /// Spawns the task for the stream of the walsender with this process id.
    pub(super) fn start(config: &Config, walsender: i32, status: SharedStatus) -> Self {
        let (samples, incoming) = mpsc::unbounded_channel();
        let reader = RowReader {
            config: config.clone(),
            walsender,
            status,
        };
        let outboxes = config.tables.iter().map(|table| &table.outbox);
        ReadBack {
            sampler: Sampler::new(outboxes, config.worker.row_bytes_max),
            renewed: Stopwatch::default(),
            samples,
            _task: spawn(reader.run(incoming)),
        }
    }

    /// Takes each message that the relay has read, except the rows that it has ignored.
    #[inline]
    pub(super) fn observe(&mut self, message: &[u8]) {
        if let Some(sample) = self.sampler.take(message) {
            let _ = self.samples.send(sample); // the task ends only with the session
        }
    }

    pub(super) fn tick(&mut self) {
        if self.renewed.elapsed() >= INTERVAL {
            self.renewed.restart();
            self.sampler.renew();
        }
    }
}

struct RowReader {
    config: Config,
    walsender: i32,
    status: SharedStatus,
}

impl RowReader {
    async fn run(self, mut incoming: mpsc::UnboundedReceiver<Sample>) {
        while let Some(first) = incoming.recv().await {
            sleep(VISIBILITY_DELAY).await;
            let mut samples = vec![first];
            while let Ok(sample) = incoming.try_recv() {
                samples.push(sample);
            }
            // The session reports an outage, and there will be other samples.
            match timeout(TIME_LIMIT, self.read_back(&samples)).await {
                Ok(Ok(())) => tracing::debug!(rows = samples.len(), "finished reading back rows"),
                Ok(Err(e)) => tracing::debug!("could not read back rows: {}", e.line()),
                Err(_) => tracing::debug!("could not read back rows in time"),
            }
            sleep(PAUSE).await;
        }
    }

    async fn read_back(&self, samples: &[Sample]) -> Result<()> {
        let sql = read_back::connect(&self.config).await?;
        // After a failover, the new server can give the same ids to another transaction and row.
        let has_stream = "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = $1)";
        let is_same_server: bool = (sql.client)
            .one("find the walsender", has_stream, &[&self.walsender])
            .await?;
        if !is_same_server {
            return Ok(());
        }
        for sample in samples {
            match sample.read_back(&sql.client).await {
                Ok(changed) => {
                    let new = self.status.lock().changed_columns.add(changed);
                    if let Some(found) = new.describe() {
                        tracing::error!("{found}");
                    }
                }
                Err(e) => tracing::debug!("could not read back a row: {}", e.line()),
            }
        }
        Ok(())
    }
}
