//! Retries parked events at an operator's request. This runs before streaming, so that no later
//! event of a key overtakes them.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{interval, timeout};
use tokio_postgres::Client;

use super::observe::status::{SharedStatus, WorkerState};
use super::task::Stopwatch;
use crate::config::Config;
use crate::core::hazards::Hazard;
use crate::core::pgoutput::texts;
use crate::core::{Lsn, Sources};
use crate::error::{Cause, Error, ErrorKind, Refusal, Result};
use crate::kafka::producer::commits::EncodedWitness;
use crate::kafka::{self, witness};
use crate::postgres::replication::ReplicationStream;
use crate::postgres::time::postgres_micros;
use crate::republish::publisher::{Publisher, producer};
use crate::state::slot::snapshot::identify_by_sql;
use crate::state::undelivered::expired;
use crate::state::undelivered::parked::{ParkedCopy, ParkedKey, ParkedStore, RetryMark};
use crate::state::undelivered::quarantine::batch_len;

const BATCH_EVENTS_MAX: usize = 500;
/// The worker is not ready once no batch has finished for this long.
const STUCK_AFTER: Duration = Duration::from_secs(8);
const STUCK: &str = "Kafka is not acknowledging the parked events that are being retried";
/// The total time for which failures that are not an event's own fault may delay the stream.
const FAILURE_BUDGET: Duration = Duration::from_secs(60);

/// The retry record covers at most this many keys, because every transaction writes all of it.
const KEYS_MAX: usize = 200;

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
    let last_batch = &Mutex::default();
    let mut retry = ParkedRetry {
        store,
        config,
        sources,
        status,
        last_batch,
        budget: FAILURE_BUDGET,
        output: None,
    };
    let mut work = pin!(retry.run());
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            result = &mut work => return result,
            _ = ticks.tick() => {}
        }
        // This confirms nothing, because the witness record does not have the position yet.
        stream.status(Lsn::from(0), Lsn::from(0), false).await?;
        stream.read_while_paused().await?;
        if last_batch.lock().elapsed() >= STUCK_AFTER {
            status.set_state(WorkerState::Blocked, kafka::unacknowledged(STUCK));
        }
    }
}

struct ParkedRetry<'a> {
    store: ParkedStore<'a>,
    config: &'a Config,
    sources: Sources,
    status: &'a SharedStatus,
    last_batch: &'a Mutex<Stopwatch>,
    /// The remaining part of [`FAILURE_BUDGET`].
    budget: Duration,
    /// The publisher, which is replaced after a failed delivery, and with `delivery =
    /// "exactly_once"` the retry record.
    output: Option<(Publisher, Option<RetryRecord>)>,
}

impl ParkedRetry<'_> {
    async fn run(&mut self) -> Result<()> {
        self.store.extend_requests().await?;
        if self.config.kafka.exactly_once {
            // Connect first, because the retry record might name an event that was skipped since
            // and is about to be deleted.
            self.output = Some(self.connect().await?);
        }
        self.store.delete_skipped().await?;
        for mut key in self.store.requested().await? {
            key.table = self.current_table(&key).await?;
            let key_text = key.key.as_deref().map(texts::display);
            match self.publish_key(&key).await? {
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

    /// Returns the OID of the key's table or, if that is not configured, of the table that has its name
    /// now. Earlier releases left the parked events with a table that was replaced.
    async fn current_table(&self, key: &ParkedKey) -> Result<u32> {
        let tables = &self.sources.tables;
        if tables.iter().any(|table| table.oid == key.table) {
            return Ok(key.table);
        }
        let name = self.store.former_name(key).await?;
        let successor = name.and_then(|(schema, name)| {
            (tables.iter())
                .find(|table| table.outbox.schema == schema && table.outbox.table == name)
        });
        Ok(successor.map_or(key.table, |table| table.oid))
    }

    /// Publishes the events of a key. If one fails, returns its index and the reason.
    ///
    /// Batches start with one event and double. After a failure the size returns to one, which
    /// isolates the event at fault.
    async fn publish_key(&mut self, key: &ParkedKey) -> Result<Option<(usize, String)>> {
        let Some(source) = self
            .sources
            .tables
            .iter()
            .find(|table| table.oid == key.table)
        else {
            let why = "the event's table is no longer configured; restore its [[outbox]] section";
            return Ok(Some((0, why.into())));
        };
        // A batch is one Kafka transaction, so it must fit into the in-flight window.
        let (window_events, _) = kafka::window(self.config);
        let (mut next, mut limit) = (0, 1);
        while next < key.ids.len() {
            if self.budget.is_zero() {
                let why = "the event was not retried, because failures of an earlier key used up the time for retries";
                return Ok(Some((next, why.into())));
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
                .read(key, &key.ids[next..next + count], &source.outbox)
                .await?;
            let (began, before) = (Stopwatch::default(), publisher.hazards.clone());
            let (delivered, result) = publish(&mut publisher, &mut record, key, &events).await;
            // This must precede the next Kafka transaction, and any new producer, which could fence
            // that of a newer worker.
            self.store.delete(&events[..delivered]).await?;
            if let events @ 1.. = publisher.expired() - before.count(Hazard::ExpiredTimestamp) {
                expired::add(
                    self.store.client,
                    self.store.slot,
                    expired::Counter::Worker,
                    events,
                )
                .await?;
            }
            self.status
                .lock()
                .hazards
                .add(publisher.hazards.since(&before));
            if (result.as_ref()).is_err_and(|e| e.kind != ErrorKind::Refusal(Refusal::Poison)) {
                self.budget = self.budget.saturating_sub(began.elapsed());
            } else {
                self.last_batch.lock().restart();
                self.status.set_state(WorkerState::CatchingUp, "");
                if result.is_ok() || (events.len() == 1 && publisher.is_usable()) {
                    self.output = Some((publisher, record));
                }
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
            let events = self.store.delete_up_to(&record.marks).await?;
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
        None => match error.typed_cause() {
            Some(Cause::UnpublishableRow { why, .. }) => why.clone(),
            _ => error.line(),
        },
    }
}

/// Publishes a batch, in one Kafka transaction if there is a retry record. Returns how many events
/// were delivered, even on failure.
async fn publish(
    publisher: &mut Publisher,
    record: &mut Option<RetryRecord>,
    key: &ParkedKey,
    events: &[ParkedCopy],
) -> (usize, Result<()>) {
    if events.is_empty() {
        return (0, Ok(()));
    }
    let mut updated = record.clone();
    let published = publisher.publish_parked(
        events,
        updated.as_mut().map(|record| record.add(key, events)),
    );
    let Ok((delivered, result)) = timeout(FAILURE_BUDGET, published).await else {
        let why = format!(
            "Kafka did not acknowledge the event within {} s",
            FAILURE_BUDGET.as_secs()
        );
        return (0, Err(Error::transient(kafka::unacknowledged(why))));
    };
    if result.is_ok() {
        *record = updated;
    }
    (delivered, result)
}

/// Lists the parked events that were published with `delivery = "exactly_once"`.
///
/// It is written to the witness topic in the same Kafka transaction as the events. That prevents
/// duplicates if the database still has them after a crash, or has them again after a failover to a
/// lagging standby server.
#[derive(Clone)]
struct RetryRecord {
    topic: String,
    key: String,
    /// The last published event of each key, oldest first.
    marks: Vec<RetryMark>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredRetryRecord {
    marks: Vec<RetryMark>,
    /// The id and commit time of each event of the last transaction. The oldest records have only this field.
    delivered: Vec<(i64, i64)>,
}

/// Returns the marks of a stored retry record.
fn stored_marks(value: &[u8]) -> Vec<RetryMark> {
    let stored: StoredRetryRecord = serde_json::from_slice(value).unwrap_or_default();
    match stored.delivered.last() {
        Some(&(id, time)) if stored.marks.is_empty() => vec![RetryMark(id, time, None)],
        _ => stored.marks,
    }
}

impl RetryRecord {
    /// Returns `None` unless events are published in transactions.
    async fn read(config: &Config, client: &Client) -> Result<Option<Self>> {
        let (Some(topic), true) = (config.witness.topic(), config.kafka.exactly_once) else {
            return Ok(None);
        };
        let server = identify_by_sql(client).await?;
        let key = witness::WitnessRecord::key(&config.postgres.slot, &server.system.identifier)
            + "/parked";
        let value = witness::read_value(config, &key).await?.unwrap_or_default();
        Ok(Some(RetryRecord {
            topic: topic.to_owned(),
            key,
            marks: stored_marks(&value),
        }))
    }

    /// Adds events of a key, and returns the record for the transaction that publishes them.
    fn add(&mut self, key: &ParkedKey, events: &[ParkedCopy]) -> EncodedWitness {
        let time = |event: &ParkedCopy| postgres_micros(event.committed_at);
        let marks = &mut self.marks;
        marks.retain(|mark| key.ids.binary_search(&mark.0).is_err());
        marks.extend(
            events
                .last()
                .map(|last| RetryMark(last.id, time(last), Some(last.ordinal))),
        );
        marks.drain(..marks.len().saturating_sub(KEYS_MAX));
        // `in_transaction` keeps an aborted record from counting: see `witness::read_value`.
        let value = json!({ "in_transaction": true, "marks": marks });
        EncodedWitness {
            topic: self.topic.clone(),
            key: self.key.clone(),
            value: value.to_string().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marks_of_every_stored_format_are_read() {
        for (fields, marks) in [
            (r#""delivered":[[1,10],[2,20]]"#, json!([[2, 20, null]])),
            (
                r#""delivered":[[2,20]],"marks":[[1,10,0],[2,20,3]]"#,
                json!([[1, 10, 0], [2, 20, 3]]),
            ),
            (r#""marks":[[2,20,3]]"#, json!([[2, 20, 3]])),
        ] {
            let value = format!(r#"{{"in_transaction":true,{fields}}}"#);
            assert_eq!(json!(stored_marks(value.as_bytes())), marks, "{value}");
        }
    }
}
