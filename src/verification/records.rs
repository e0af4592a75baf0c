//! Reads the committed records of the topics that the selected rows are routed to.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, SystemTime};

use bytemuck::{Pod, Zeroable};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use tokio::task::spawn_blocking;

use super::fingerprint::{Fingerprint, RecordHasher};
use super::rows::ScannedRows;
use super::sorter::Sorter;
use super::topic_log::{PartitionLog, TopicLog};
use crate::config::KafkaConfig;
use crate::error::{Error, Result};
use crate::kafka::retention;
use crate::stored::offsets::{high_watermarks, wait_until_stable};
use crate::stored::topic::{ReadStart, TopicReader};

/// More than the framing of a record and of a batch that holds only that record, and than that of one
/// header (Kafka protocol, record batch version 2).
const RECORD_OVERHEAD: usize = 100;
const HEADER_OVERHEAD: usize = 10;

/// One record in a topic. Entries sort by their fingerprint, and then by their offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RecordEntry {
    pub fingerprint: Fingerprint,
    pub offset: i64,
    pub partition: i32,
    pub is_republished: u32,
}

/// Returns the records, and one description for each of `scanned.topics`.
pub(super) async fn read(
    kafka: &KafkaConfig,
    scanned: &ScannedRows,
    hasher: RecordHasher,
    wait: Duration,
) -> Result<(Sorter<RecordEntry>, Vec<TopicLog>)> {
    let topics = scanned.topics.clone();
    let high = high_watermarks(kafka, topics.iter().cloned().collect(), BTreeSet::new()).await?;
    wait_until_stable(kafka, high.clone(), wait).await?;
    let settings = retention::read(kafka, &topics).await?;
    // With few rows, this keeps the records of a large topic from being written to temporary files.
    let wanted = scanned
        .rows
        .in_memory()
        .map(|rows| rows.iter().map(|row| row.fingerprint.identity).collect());
    let kafka = kafka.clone();
    let read = spawn_blocking(move || {
        let reader = TopicReader::new(&kafka)?;
        let stable = reader.end_offsets(&topics, |_, e| Err(e))?;
        let mut collector = RecordCollector {
            hasher,
            wanted,
            records: Sorter::new(),
        };
        let mut logs = Vec::new();
        for name in topics {
            let partitions =
                stable[&name]
                    .iter()
                    .enumerate()
                    .map(|(partition, &end)| PartitionLog {
                        end,
                        has_open_transaction: high[&name]
                            .get(partition)
                            .is_some_and(|high| end < *high),
                        ..PartitionLog::default()
                    });
            let mut log = TopicLog {
                partitions: partitions.collect(),
                retention: settings.get(&name).copied(),
                name,
                read_at_ms: 0,
            };
            collector.read_topic(&reader, &mut log)?;
            logs.push(log);
        }
        Ok((collector.records, logs))
    });
    read.await
        .map_err(|e| Error::bug("the task that reads the topics failed").with_source(e))?
}

struct RecordCollector {
    hasher: RecordHasher,
    /// The identities of all selected rows, if they fit in memory.
    wanted: Option<HashSet<u64>>,
    records: Sorter<RecordEntry>,
}

impl RecordCollector {
    fn read_topic(&mut self, reader: &TopicReader, log: &mut TopicLog) -> Result<()> {
        let mut next_offsets = vec![0; log.partitions.len()];
        let mut result = Ok(());
        let take = |message: &BorrowedMessage<'_>| {
            let index = message.partition() as usize;
            let Some(partition) = log.partitions.get_mut(index) else {
                return;
            };
            // The reader starts over if retention deletes the segment that it is reading.
            if result.is_ok() && message.offset() >= next_offsets[index] {
                next_offsets[index] = message.offset() + 1;
                result = self.add(message, partition);
            }
        };
        reader.read(
            &[(log.name.clone(), ReadStart::Beginning)].into(),
            take,
            |_, e| Err(e),
        )?;
        result?;
        for (partition, start) in log
            .partitions
            .iter_mut()
            .zip(reader.start_offsets(&log.name)?)
        {
            partition.start = start;
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        log.read_at_ms = now.as_millis().try_into().unwrap_or(i64::MAX);
        Ok(())
    }

    fn add(&mut self, message: &BorrowedMessage<'_>, partition: &mut PartitionLog) -> Result<()> {
        let mut bytes = RECORD_OVERHEAD + message.key_len() + message.payload_len();
        let headers = message
            .headers()
            .into_iter()
            .flat_map(|headers| headers.iter());
        let headers = headers.map(|header| {
            bytes += HEADER_OVERHEAD + header.key.len() + header.value.map_or(0, <[u8]>::len);
            (header.key, header.value)
        });
        let (fingerprint, is_republished) =
            self.hasher
                .fingerprint(message.topic(), message.key(), message.payload(), headers);
        partition.bytes += bytes as i64;
        partition.largest_record_bytes = partition.largest_record_bytes.max(bytes as i64);
        if message.offset() >= partition.end {
            return Ok(());
        }
        partition.records += 1;
        if self
            .wanted
            .as_ref()
            .is_some_and(|wanted| !wanted.contains(&fingerprint.identity))
        {
            return Ok(());
        }
        self.records.push(RecordEntry {
            fingerprint,
            offset: message.offset(),
            partition: message.partition(),
            is_republished: is_republished.into(),
        })
    }
}
