//! Passes records to librdkafka one batch per partition at a time; [`crate::core::batches`] explains why.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use rdkafka::TopicPartitionList;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::BaseRecord;

use super::pause::PausedPartitions;
use super::pool::Pool;
use crate::core::batches::{BatchLimits, Batches, PartitionBatch, Queued};
use crate::core::progress::Seq;
use crate::core::record::Record;
use crate::core::session_state::{DeliveryError, Report};
use crate::kafka::producer::polled::PolledProducer;
use crate::kafka::producer::rejections::{FailedRecord, TimestampAge};

/// The maximum size of a buffer that a partition's records share. One allocation per record would
/// fragment the heap.
const CHUNK_BYTES: usize = 32 << 10;
/// The length that marks a null field in an [`OwnedRecord`].
const NULL: i64 = -1;

pub(super) struct Batcher {
    pub batches: Batches<OwnedRecord, BytesMut>,
    began: Instant,
    /// The time of the last dispatch, measured from `began`.
    dispatched: Duration,
    lingers: bool,
    /// Whether a Kafka transaction is open in which nothing was sent yet.
    pub is_opening: bool,
}

pub(super) struct OwnedRecord {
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
    pub(super) fn new(limits: BatchLimits, is_transactional: bool) -> Self {
        Batcher {
            lingers: !limits.linger.is_zero(),
            batches: Batches::new(limits),
            began: Instant::now(),
            dispatched: Duration::ZERO,
            is_opening: is_transactional,
        }
    }

    pub(super) fn push(&mut self, seq: Seq, record: &Record<'_>, oversized: bool) {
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

    /// Returns the time at which a batch that lingered at the last dispatch is due.
    pub(super) fn lingers_until(&self) -> Option<Instant> {
        self.batches
            .due_after(self.dispatched)
            .map(|due| self.began + due)
    }

    /// Sends every batch that may be sent now. A record that librdkafka does not accept gets a failed report.
    ///
    /// While `more_follow` is set, the first batches of a transaction are held back and then sent
    /// together: each new partition costs an AddPartitionsToTxn request, unless librdkafka can
    /// combine them.
    pub(super) fn dispatch(&mut self, first: &PolledProducer, pool: &Pool, more_follow: bool) {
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
        let mut by_producer: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        while let Some(batch) = next(&mut self.batches, now) {
            let producer = pool.producer_of(&batch.topic, batch.partition);
            by_producer.entry(producer).or_default().push(batch);
        }
        self.is_opening &= by_producer.is_empty();
        let sent = by_producer
            .into_iter()
            .try_for_each(|(producer, batches)| match producer {
                0 => send(first, batches),
                other => send(&pool.others[other - 1], batches),
            });
        if let Err((seq, why)) = sent {
            self.batches.close();
            let is_cause = matches!(why, DeliveryError::TooLarge { .. });
            let report = Report::Failed {
                seq,
                why: Box::new(why),
            };
            if is_cause {
                first.queue().push(report);
            } else {
                first.queue().push_consequence(report);
            }
        }
    }
}

/// The event that librdkafka did not accept, if any, and why.
type Sent = Result<(), (Seq, DeliveryError)>;

/// Enqueues the batches. A partition is paused while it receives several records, so that they stay
/// one batch.
fn send(producer: &PolledProducer, batches: Vec<PartitionBatch<OwnedRecord>>) -> Sent {
    let enqueue = |batch| enqueue(producer, batch);
    let (singles, multiples): (Vec<_>, Vec<_>) = batches
        .into_iter()
        .partition(|batch| batch.records.len() == 1);
    singles.into_iter().try_for_each(enqueue)?;
    let Some(first) = multiples.first() else {
        return Ok(());
    };
    let mut partitions = TopicPartitionList::with_capacity(multiples.len());
    for batch in &multiples {
        partitions.add_partition(&batch.topic, batch.partition);
    }
    let _paused = PausedPartitions::new(&producer.inner, partitions).map_err(|error| {
        (
            first.records[0].seq,
            producer.not_accepted(&first.topic, &error),
        )
    })?;
    multiples.into_iter().try_for_each(enqueue)
}

fn enqueue(producer: &PolledProducer, batch: PartitionBatch<OwnedRecord>) -> Sent {
    for Queued { seq, record, .. } in batch.records {
        let age = record.timestamp_ms.map_or(TimestampAge::Current, |ms| {
            TimestampAge::of(ms, producer.kafka.has_column_timestamps)
        });
        let mut fields = &record.fields[..];
        let key = take_field(&mut fields);
        let payload = take_field(&mut fields);
        let mut headers = OwnedHeaders::new();
        while !fields.is_empty() {
            let name = take_field(&mut fields).and_then(|name| str::from_utf8(name).ok());
            headers = headers.insert(Header {
                key: name.expect("a header's name was a string"),
                value: take_field(&mut fields),
            });
        }
        let message = BaseRecord {
            topic: &batch.topic,
            partition: Some(batch.partition),
            key,
            payload,
            timestamp: record.timestamp_ms,
            headers: Some(headers),
            delivery_opaque: age.pack(seq),
        };
        producer
            .send(message)
            .map_err(|(error, message)| match error.rdkafka_error_code() {
                Some(RDKafkaErrorCode::MessageSizeTooLarge) => {
                    let headers = message.headers.as_ref();
                    let record = FailedRecord::new(&batch.topic, key, payload, headers);
                    (seq, record.too_large())
                }
                _ => (seq, producer.not_accepted(&batch.topic, &error)),
            })?;
    }
    Ok(())
}
