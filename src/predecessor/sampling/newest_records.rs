//! Reads the newest records of topics, within limits on time and memory.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::message::{BorrowedMessage, Message as _, Timestamp};

use super::sample::{ComparedRecord, Extent, Sample, event_headers};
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

/// Returns a sample without rows. `uncommitted` is from [`TopicReader::uncommitted`]. Blocks.
pub(crate) fn read(
    reader: &TopicReader,
    uncommitted: &TopicReader,
    topics: &BTreeSet<String>,
) -> Sample {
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
        match read_topic(reader, uncommitted, topic, share, &mut sample) {
            Ok(bytes) => bytes_left = bytes_left.saturating_sub(bytes),
            Err(e) => sample.omit(&format!("topic {topic} was not compared"), e),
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
    uncommitted: &TopicReader,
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
    let (mut records, mut bytes, mut is_cut_short) = (Vec::new(), 0, false);
    let take = |message: &BorrowedMessage<'_>| {
        let headers = event_headers(headers_of(message));
        bytes += message.key_len() + message.payload_len() + size_of_val(&*headers);
        for (name, value) in &headers {
            bytes += name.len() + value.as_ref().map_or(0, Vec::len);
        }
        records.push(ComparedRecord {
            topic: topic.to_owned(),
            partition: message.partition(),
            key: message.key().map(Vec::from),
            value: message.payload().map(Vec::from),
            headers,
            timestamp_ms: message.timestamp().to_millis(),
            has_append_time: matches!(message.timestamp(), Timestamp::LogAppendTime(_)),
        });
        is_cut_short = bytes >= share.bytes || Instant::now() >= share.deadline;
        match is_cut_short {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    };
    // These come first, so that only an open transaction can make the read end before them.
    let high_watermarks = uncommitted.topic_offsets(topic, partitions as usize, Offset::End)?;
    let ranges = reader.read_newest((topic, partitions as usize), count as i64, take)?;
    if is_cut_short {
        sample.omissions.push(format!("read only some of the newest records in topic {topic} within the comparison's limits on time and memory"));
    } else {
        let extents = extents(&ranges, &high_watermarks, &records);
        if extents.contains(&Extent::Hidden) {
            sample.omissions.push(format!(
                "an open Kafka transaction hides the newest records in topic {topic}, so they were not compared"
            ));
        }
        sample.extents.insert(topic.to_owned(), extents);
    }
    sample.partitions.insert(topic.to_owned(), partitions);
    sample.records.append(&mut records);
    Ok(bytes)
}

/// Returns the extent of each partition, given the offsets that were read and their records.
fn extents(
    ranges: &[Range<i64>],
    high_watermarks: &[i64],
    records: &[ComparedRecord],
) -> Vec<Extent> {
    let mut counts = vec![0; ranges.len()];
    for record in records {
        counts[record.partition as usize] += 1;
    }
    let extent = |((range, high), count): ((&Range<i64>, &i64), i64)| match range.start {
        _ if range.end < *high => Extent::Hidden,
        start if count < range.end - start => Extent::Sparse,
        0 => Extent::All,
        _ => Extent::Newest,
    };
    ranges
        .iter()
        .zip(high_watermarks)
        .zip(counts)
        .map(extent)
        .collect()
}
