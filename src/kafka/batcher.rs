//! Passes records to librdkafka one batch per partition at a time; [`crate::core::batches`] explains why.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use rdkafka::TopicPartitionList;
use rdkafka::config::ClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Header, Headers as _, OwnedHeaders};
use rdkafka::producer::BaseRecord;

use super::pause::PausedPartitions;
use super::polled_producer::{PolledProducer, ReportQueue};
use super::rejections::TimestampAge;
use crate::config::KafkaConfig;
use crate::core::batches::{BatchLimits, Batches, PartitionBatch, Queued};
use crate::core::progress::Seq;
use crate::core::router::Record;
use crate::core::session_state::{DeliveryError, Report};

/// Bytes reserved for a Produce request's fixed fields and topic name, which librdkafka counts
/// against `batch.size`.
const REQUEST_OVERHEAD_BYTES: usize = 512;
/// Batches queued per broker beyond `max.in.flight`, so that a connection never waits for the next
/// one.
const SPARE_BATCHES: usize = 4;
/// The maximum size of a buffer that a partition's records share. One allocation per record would
/// fragment the heap.
const CHUNK_BYTES: usize = 32 << 10;
/// The length that marks a null field in an [`OwnedRecord`].
const NULL: i64 = -1;

pub(super) struct Batcher {
    batches: Batches<OwnedRecord, BytesMut>,
    began: Instant,
    /// The time of the last dispatch, measured from `began`.
    dispatched: Duration,
    lingers: bool,
    /// Whether a Kafka transaction is open in which nothing was sent yet.
    is_opening: bool,
    times_from_rows: bool,
}

struct OwnedRecord {
    /// The key, the value, and the name and value of each header, each preceded by its length.
    fields: Bytes,
    timestamp_ms: Option<i64>,
}

fn put_field(buffer: &mut BytesMut, field: Option<&[u8]>) {
    buffer.put_i64_ne(field.map_or(NULL, |field| field.len() as i64));
    buffer.extend_from_slice(field.unwrap_or_default());
}

fn take_field<'a>(fields: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(fields.get_i64_ne()).ok()?;
    Some(
        fields
            .split_off(..length)
            .expect("a field has the length that precedes it"),
    )
}

impl Batcher {
    /// Creates a batcher whose batches librdkafka, with this configuration, never has to split
    /// (`rd_kafka_msgset_writer_write_msgq`).
    pub(crate) fn new(config: &ClientConfig, brokers: usize, kafka: &KafkaConfig) -> Self {
        let native = config.create_native_config().ok();
        // librdkafka accepts other notations of a number than Rust does.
        let number = |name: &str| native.as_ref()?.get(name).ok()?.parse::<usize>().ok();
        let number = |name| number(name).unwrap_or(1);
        let length = |name| config.get(name).map_or(0, str::len);
        let overhead = REQUEST_OVERHEAD_BYTES + length("client.id") + length("transactional.id");
        let is_transactional = config.get("transactional.id").is_some();
        // A transaction already batches records, and lingering would delay its commit.
        let linger = kafka
            .properties
            .get("linger.ms")
            .filter(|_| !is_transactional);
        let linger = linger
            .and_then(|ms| Duration::try_from_secs_f64(ms.trim().parse::<f64>().ok()? / 1e3).ok());
        let linger = linger.unwrap_or_default();
        let per_broker = number("max.in.flight.requests.per.connection") + SPARE_BATCHES;
        let limits = BatchLimits {
            records: number("batch.num.messages"),
            bytes: number("batch.size")
                .min(number("message.max.bytes"))
                .saturating_sub(overhead),
            in_flight: per_broker * brokers.max(1),
            linger,
        };
        Batcher {
            batches: Batches::new(limits),
            began: Instant::now(),
            dispatched: Duration::ZERO,
            lingers: !linger.is_zero(),
            is_opening: is_transactional,
            times_from_rows: kafka.has_column_timestamps,
        }
    }

    pub(crate) fn limit_topic(&mut self, topic: &str, bytes: usize) {
        self.batches.limit_topic(topic, bytes);
    }

    pub(crate) fn push(&mut self, seq: Seq, record: &Record<'_>, oversized: bool) {
        let (buffer, queued_bytes) = self.batches.buffer(record.topic, record.partition);
        let bytes = record.batch_bytes + 2 * size_of::<i64>() * record.headers.len();
        if buffer.capacity() < bytes {
            *buffer = BytesMut::with_capacity(queued_bytes.min(CHUNK_BYTES).max(bytes));
        }
        put_field(buffer, record.has_key.then_some(record.key));
        put_field(buffer, record.value);
        for (name, value) in &record.headers {
            put_field(buffer, Some(name.as_bytes()));
            put_field(buffer, *value);
        }
        let owned = OwnedRecord {
            fields: buffer.split().freeze(),
            timestamp_ms: record.timestamp_ms,
        };
        let since = if self.lingers {
            self.began.elapsed()
        } else {
            Duration::ZERO
        }; // saves reading the clock
        // The batch header, which `batch_bytes` includes, is larger than the offset and timestamp deltas can get.
        let queued = Queued {
            seq,
            bytes: record.batch_bytes,
            since,
            record: owned,
        };
        self.batches
            .push(record.topic, record.partition, queued, oversized);
    }

    pub(crate) fn report(&mut self, report: &Report) {
        match report {
            Report::Acked(seq) => self.batches.acknowledged(*seq),
            Report::Failed { .. } => self.close(),
        }
    }

    /// Resets the per-partition state after the librdkafka client has been replaced.
    pub(crate) fn new_client(&mut self) {
        self.batches.forget_acknowledgements();
    }

    pub(crate) fn has_unresolved(&self, topic: &str) -> bool {
        self.batches.has_unresolved(topic)
    }

    pub(crate) fn next_transaction(&mut self) {
        self.is_opening = true;
    }

    pub(crate) fn close(&mut self) {
        self.batches.close();
    }

    /// Returns the time at which a batch that lingered at the last dispatch is due.
    pub(crate) fn lingers_until(&self) -> Option<Instant> {
        self.batches
            .due()
            .filter(|due| *due > self.dispatched)
            .map(|due| self.began + due)
    }

    /// Sends every batch that may be sent now. Returns the failure of a record that librdkafka did not accept.
    ///
    /// While `more_follow` is set, the first batches of a transaction are held back and then sent
    /// together: each new partition costs an AddPartitionsToTxn request, unless librdkafka can
    /// combine them.
    pub(crate) fn dispatch(&mut self, producer: &PolledProducer, more_follow: bool) {
        if self.is_opening && more_follow {
            return;
        }
        let next = if self.is_opening {
            Batches::next_batch_of_burst
        } else {
            Batches::next_batch
        };
        let now = self.began.elapsed();
        self.dispatched = now;
        let batches: Vec<_> = std::iter::from_fn(|| next(&mut self.batches, now)).collect();
        self.is_opening &= batches.is_empty();
        let Err((seq, why)) = self.send(producer, batches) else {
            return;
        };
        self.close();
        let push = match why {
            DeliveryError::TooLarge { .. } => ReportQueue::push,
            _ => ReportQueue::push_consequence,
        };
        let why = Box::new(why);
        push(producer.queue(), Report::Failed { seq, why });
    }

    fn send(
        &self,
        producer: &PolledProducer,
        batches: Vec<PartitionBatch<OwnedRecord>>,
    ) -> Result<(), (Seq, DeliveryError)> {
        let (singles, multiples): (Vec<_>, Vec<_>) = batches
            .into_iter()
            .partition(|batch| batch.records.len() == 1);
        singles
            .into_iter()
            .try_for_each(|batch| self.enqueue(producer, batch))?;
        let Some(first) = multiples.first().map(|batch| batch.records[0].seq) else {
            return Ok(());
        };
        let mut partitions = TopicPartitionList::with_capacity(multiples.len());
        for batch in &multiples {
            partitions.add_partition(&batch.topic, batch.partition);
        }
        let _paused = PausedPartitions::new(&producer.inner, partitions)
            .map_err(|error| (first, not_accepted(producer, &error)))?;
        multiples
            .into_iter()
            .try_for_each(|batch| self.enqueue(producer, batch))
    }

    fn enqueue(
        &self,
        producer: &PolledProducer,
        batch: PartitionBatch<OwnedRecord>,
    ) -> Result<(), (Seq, DeliveryError)> {
        for Queued { seq, record, .. } in batch.records {
            // A failed delivery report lacks the record's timestamp, so its age is saved here.
            let age = match record.timestamp_ms.map_or(TimestampAge::Current, age) {
                TimestampAge::Future if !self.times_from_rows => TimestampAge::Current, // the timestamp is not from a column, so a clock is wrong
                age => age,
            };
            let mut fields = &record.fields[..];
            let key = take_field(&mut fields);
            let payload = take_field(&mut fields);
            let mut headers = OwnedHeaders::new();
            while !fields.is_empty() {
                let name = take_field(&mut fields).and_then(|name| str::from_utf8(name).ok());
                let name = name.expect("a header's name was a string");
                headers = headers.insert(Header {
                    key: name,
                    value: take_field(&mut fields),
                });
            }
            let message = BaseRecord::<[u8], [u8], usize> {
                topic: &batch.topic,
                partition: Some(batch.partition),
                key,
                payload,
                timestamp: record.timestamp_ms,
                headers: Some(headers),
                delivery_opaque: age.pack(seq),
            };
            producer.send(message).map_err(|(error, message)| {
                match error.rdkafka_error_code() {
                    Some(RDKafkaErrorCode::MessageSizeTooLarge) => (seq, too_large(&message)),
                    _ => (seq, not_accepted(producer, &error)),
                }
            })?;
        }
        Ok(())
    }
}

fn too_large(message: &BaseRecord<'_, [u8], [u8], usize>) -> DeliveryError {
    let text =
        |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    let length = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    let headers = || message.headers.iter().flat_map(|headers| headers.iter());
    let header_bytes: usize = headers()
        .map(|header| header.key.len() + length(header.value))
        .sum();
    DeliveryError::TooLarge {
        event_id: text(headers().next().and_then(|header| header.value)),
        key: text(message.key),
        bytes: length(message.key) + length(message.payload) + header_bytes,
    }
}

fn not_accepted(producer: &PolledProducer, error: &KafkaError) -> DeliveryError {
    let cause = match producer.client().fatal_error() {
        Some((code, reason)) => format!("{code}: {reason}"),
        None => error.to_string(),
    };
    DeliveryError::Other(format!("the Kafka producer failed: {cause}"))
}

/// Classifies a record's timestamp against the local clock, with a tolerance of 5 s.
fn age(timestamp_ms: i64) -> TimestampAge {
    const LATENCY_MS: i64 = 5000;
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let ahead = timestamp_ms.saturating_sub(i64::try_from(now.as_millis()).unwrap_or(i64::MAX));
    if ahead.saturating_abs() < LATENCY_MS {
        TimestampAge::Current
    } else if ahead < 0 {
        TimestampAge::Old
    } else {
        TimestampAge::Future
    }
}
