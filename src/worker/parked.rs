//! Retries parked events at an operator's request. This runs before streaming, so that no later
//! event of a key overtakes them.

use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::{interval, timeout};
use tokio_postgres::Client;

use crate::config::Config;
use crate::core::hazards::Hazard;
use crate::core::pgoutput::texts;
use crate::core::{Lsn, Sources};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::outbox::publisher::{Publisher, producer};
use crate::postgres::replication::ReplicationStream;
use crate::state::expired;
use crate::state::parked::{self, ParkedCopy, ParkedKey, ParkedStore};
use crate::state::quarantine::{self, batch_len};
use crate::worker::observe::status::{SharedStatus, WorkerState};
use crate::worker::retried::RetryRecord;

const BATCH_EVENTS_MAX: usize = 500;
/// The worker is not ready once no batch has finished for this long.
const STUCK_AFTER: Duration = Duration::from_secs(8);
const STUCK: &str = "Kafka is not acknowledging the parked events that are being retried";
/// The total time for which failures that are not an event's own fault may delay the stream.
const FAILURE_BUDGET: Duration = Duration::from_secs(60);

pub(crate) async fn has_request(client: &Client, config: &Config) -> Result<bool> {
    Ok(quarantine::table_exists(client).await?
        && parked::has_request(client, &config.postgres.slot).await?)
}

/// Publishes the requested keys. An event that fails stays parked, and so do the later events of its key.
///
/// Fails only if PostgreSQL or all of Kafka is unavailable. The request then remains for the next start.
pub(crate) async fn deliver(
    store: ParkedStore<'_>,
    config: &Config,
    sources: Sources,
    stream: &mut ReplicationStream,
    status: &SharedStatus,
) -> Result<()> {
    let progress = watch::Sender::new(Instant::now());
    let on_batch = || {
        progress.send_replace(Instant::now());
        status.set_state(WorkerState::CatchingUp, "");
    };
    let mut retry = ParkedRetry {
        store,
        config,
        sources,
        status,
        budget: FAILURE_BUDGET,
        output: None,
    };
    let mut work = pin!(retry.run(on_batch));
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            result = &mut work => return result,
            _ = ticks.tick() => {}
        }
        // This confirms nothing, because the witness record does not have the position yet.
        stream.status(Lsn::from(0), Lsn::from(0), false).await?;
        stream.read_while_paused().await?;
        if progress.borrow().elapsed() >= STUCK_AFTER {
            status.set_state(WorkerState::Blocked, STUCK);
        }
    }
}

struct ParkedRetry<'a> {
    store: ParkedStore<'a>,
    config: &'a Config,
    sources: Sources,
    status: &'a SharedStatus,
    /// The remaining part of [`FAILURE_BUDGET`].
    budget: Duration,
    /// The publisher, which is replaced after a failed delivery, and with `delivery =
    /// "exactly_once"` the retry record.
    output: Option<(Publisher, Option<RetryRecord>)>,
}

impl ParkedRetry<'_> {
    async fn run(&mut self, on_batch: impl Fn()) -> Result<()> {
        self.store.extend_requests().await?;
        if self.config.kafka.exactly_once {
            // Connect first, because the retry record might name an event that was skipped since
            // and is about to be deleted.
            self.output = Some(self.connect().await?);
        }
        self.store.delete_skipped().await?;
        for key in self.store.requested().await? {
            let key_text = key.key.as_deref().map(texts::display);
            match self.publish_key(&key, &on_batch).await? {
                None => tracing::info!(
                    key = key_text.as_deref(),
                    delivered = key.ids.len(),
                    "published the parked events of this key"
                ),
                Some((next, why)) => {
                    tracing::warn!(
                        key = key_text.as_deref(),
                        delivered = next,
                        "retry failed, so the event is still parked: {why}"
                    );
                    self.store.keep_parked(&key.ids[next..], &why).await?;
                }
            }
        }
        Ok(())
    }

    /// Publishes the events of a key. If one fails, returns its index and the reason.
    ///
    /// Batches start with one event and double. After a failure the size returns to one, which
    /// isolates the event at fault.
    async fn publish_key(
        &mut self,
        key: &ParkedKey,
        on_batch: impl Fn(),
    ) -> Result<Option<(usize, String)>> {
        let Some(source) = self
            .sources
            .tables
            .iter()
            .find(|table| table.oid == key.table)
        else {
            return Ok(Some((
                0,
                "the event's table is no longer configured; restore its [[outbox]] section"
                    .to_owned(),
            )));
        };
        let outbox = source.outbox.clone();
        // A batch is one Kafka transaction, so it must fit into the in-flight window.
        let (window_events, _) = crate::kafka::window(&self.config.kafka, &self.config.worker);
        let mut next = 0;
        let mut limit = 1;
        while next < key.ids.len() {
            if self.budget.is_zero() {
                return Ok(Some((
                    next,
                    "the event was not retried, because failures of an earlier key used up the time for retries".to_owned(),
                )));
            }
            let (mut publisher, mut record) = match self.output.take() {
                Some(output) => output,
                None => self.connect().await?,
            };
            let count = batch_len(
                key.sizes[next..]
                    .iter()
                    .take(limit)
                    .map(|size| size.unsigned_abs()),
            );
            let events = self
                .store
                .read(key, &key.ids[next..next + count], &outbox)
                .await?;
            let (began, before) = (Instant::now(), publisher.hazards.clone());
            let (delivered, result) = publish(&mut publisher, record.as_mut(), key, &events).await;
            // This must precede the next Kafka transaction, and any new producer, which could fence
            // that of a newer worker.
            self.store.delete(&events[..delivered]).await?;
            if let events @ 1.. = publisher.expired() - before.count(Hazard::ExpiredTimestamp) {
                expired::add_streamed(self.store.client, self.store.slot, events).await?;
            }
            self.status
                .lock()
                .hazards
                .add(publisher.hazards.since(&before));
            let is_poison = result
                .as_ref()
                .is_err_and(|e| e.kind == ErrorKind::Refusal(Refusal::Poison));
            if result.is_ok() || is_poison {
                on_batch();
            } else {
                self.budget = self.budget.saturating_sub(began.elapsed());
            }
            if result.is_ok() || (is_poison && events.len() == 1 && publisher.is_usable()) {
                self.output = Some((publisher, record));
            }
            let Err(error) = result else {
                next += count;
                limit = BATCH_EVENTS_MAX.min(window_events).min(limit * 2);
                continue;
            };
            next = key.ids.partition_point(|id| *id < events[delivered].id);
            if events.len() == 1 || self.budget.is_zero() {
                return Ok(Some((next, reason(&events[delivered], &error))));
            }
            limit = 1;
        }
        Ok(None)
    }

    /// Creates a publisher. With transactions, also deletes the events that Kafka has committed and the database still holds.
    async fn connect(&self) -> Result<(Publisher, Option<RetryRecord>)> {
        let (producer, _) = producer(self.config, self.store.client, "/parked").await?;
        let mut publisher = Publisher::new(self.config, self.sources.clone(), producer, None);
        publisher.fence().await?; // the retry record cannot change after this
        let record = RetryRecord::read(self.config, self.store.client).await?;
        if let Some(record) = &record {
            let events = self.store.delete_up_to(record.marks()).await?;
            if events > 0 {
                tracing::info!(
                    events,
                    "skipping parked events that an earlier retry has already published"
                );
            }
        }
        Ok((publisher, record))
    }
}

fn reason(event: &ParkedCopy, error: &Error) -> String {
    match &event.missing {
        Some(column) => format!(
            "the parked copy of the event has no column {column}; if the column was renamed, list both names in [[outbox]], or set missing_columns = \"ignore\" to omit a header; then restart the worker and retry"
        ),
        None => error.detail["why"]
            .as_str()
            .map_or_else(|| error.line(), str::to_owned),
    }
}

/// Publishes a batch, in one Kafka transaction if there is a retry record. Returns how many events
/// were delivered, even on failure.
async fn publish(
    publisher: &mut Publisher,
    record: Option<&mut RetryRecord>,
    key: &ParkedKey,
    events: &[ParkedCopy],
) -> (usize, Result<()>) {
    if events.is_empty() {
        return (0, Ok(()));
    }
    let updated = record.as_ref().map(|record| record.with(key, events));
    let published = publisher.publish_parked(events, updated.as_ref().map(RetryRecord::encode));
    let timed_out = |_| {
        (
            0,
            Err(Error::transient(format!(
                "Kafka did not acknowledge the event within {} s",
                FAILURE_BUDGET.as_secs()
            ))),
        )
    };
    let (delivered, result) = timeout(FAILURE_BUDGET, published)
        .await
        .unwrap_or_else(timed_out);
    if let (Some(record), Some(updated), Ok(())) = (record, updated, &result) {
        *record = updated;
    }
    (delivered, result)
}
