//! Reads the newest records of topics, within limits on time and memory.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use rdkafka::message::Message as _;

use super::sample::{ComparedRecord, Sample, event_headers};
use crate::core::plural::counted;
use crate::error::Result;
use crate::kafka::workarounds::headers::headers_of;
use crate::outbox::topic::TopicReader;

/// The number of records, which the topics and their partitions share equally.
const RECORDS: usize = 2_000;
/// The bounds of a partition's share. Transaction markers count too, and can take every other offset.
const PER_PARTITION: (usize, usize) = (4, 100);
const BYTES_MAX: usize = 32 << 20;
const TIME_LIMIT: Duration = Duration::from_secs(30);

/// Returns a sample without rows. Blocks.
pub(super) fn read(reader: &TopicReader, topics: &BTreeSet<String>) -> Sample {
    let mut sample = Sample::default();
    let (deadline, mut bytes_left) = (Instant::now() + TIME_LIMIT, BYTES_MAX);
    for (done, topic) in topics.iter().enumerate() {
        if Instant::now() > deadline || bytes_left == 0 {
            let topics = counted(topics.len(), "topic");
            sample.omissions.push(format!(
                "read only {done} of {topics} within the comparison's limits on time and memory"
            ));
            break;
        }
        let share = TopicShare {
            records: RECORDS / topics.len(),
            bytes: bytes_left / (topics.len() - done),
            deadline,
        };
        match read_topic(reader, topic, share, &mut sample) {
            Ok(bytes) => bytes_left = bytes_left.saturating_sub(bytes),
            Err(e) => sample
                .omissions
                .push(format!("topic {topic} was not compared: {}", e.line())),
        }
    }
    sample
}

struct TopicShare {
    records: usize,
    bytes: usize,
    deadline: Instant,
}

/// Adds a topic to the sample, and returns the size of its records.
fn read_topic(
    reader: &TopicReader,
    topic: &str,
    share: TopicShare,
    sample: &mut Sample,
) -> Result<usize> {
    let Some(partitions) = reader.partitions(topic)? else {
        sample.omissions.push(format!(
            "topic {topic} does not exist, so it has no records to compare"
        ));
        return Ok(0);
    };
    let count = (share.records / partitions as usize).clamp(PER_PARTITION.0, PER_PARTITION.1);
    let (mut records, mut bytes) = (Vec::new(), 0);
    reader.read_newest((topic, partitions as usize), count as i64, |message| {
        let headers = event_headers(headers_of(message));
        let header_bytes = headers.iter().map(|header| size_of_val(header) + header.0.len() + header.1.len());
        bytes += message.key_len() + message.payload_len() + header_bytes.sum::<usize>();
        records.push(ComparedRecord {
            topic: topic.to_owned(),
            partition: message.partition(),
            key: message.key().map(Vec::from),
            value: message.payload().map(Vec::from),
            headers,
            timestamp_ms: message.timestamp().to_millis(),
        });
        if bytes < share.bytes && Instant::now() < share.deadline {
            return ControlFlow::Continue(());
        }
        sample.omissions.push(format!("read only some of the newest records in topic {topic} within the comparison's limits on time and memory"));
        ControlFlow::Break(())
    })?;
    sample.partitions.insert(topic.to_owned(), partitions);
    sample.records.append(&mut records);
    Ok(bytes)
}
