//! Reads the end offsets of topics, and finds open Kafka transactions that hide records from a `read_committed` consumer.

use std::collections::BTreeSet;
use std::time::Duration;

use super::topic::{Offsets, TopicReader};
use crate::config::KafkaConfig;
use crate::error::{Result, blocking};
use crate::output::Waiter;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the high watermarks of the `required` topics, and of those `optional` topics that can be
/// described.
pub(crate) async fn high_watermarks(
    kafka: &KafkaConfig,
    required: BTreeSet<String>,
    optional: BTreeSet<String>,
) -> Result<Offsets> {
    let kafka = kafka.clone();
    blocking("reads end offsets", move || {
        TopicReader::uncommitted(&kafka)?.end_offsets(required.union(&optional), |topic, e| {
            tracing::debug!("{}", e.line());
            if required.contains(topic) {
                Err(e)
            } else {
                Ok(())
            }
        })
    })
    .await?
}

/// Waits until every record below `ends` is committed or aborted. If that takes longer than `limit`, returns a description of a
/// partition in which a transaction is still open.
///
/// A `read_committed` consumer reads only up to the last stable offset: the first offset of the oldest open transaction of any
/// producer (Kafka's manual, consumer setting `isolation.level`). Committed records after it are hidden, too.
pub(crate) async fn wait_until_stable(
    kafka: &KafkaConfig,
    mut ends: Offsets,
    limit: Duration,
) -> Result<Option<String>> {
    let mut waiting = Waiter::new(limit);
    let mut reader = TopicReader::new(kafka)?;
    let open = loop {
        let poll = move || (first_unstable(&reader, &mut ends), reader, ends);
        let open;
        (open, reader, ends) = blocking("reads last stable offsets", poll).await?;
        match open {
            Ok(Some(open)) if !waiting.has_timed_out() => {
                if waiting.needs_note(Duration::from_secs(2)) {
                    waiting.note_once("transaction", || format!("waiting: {open}"));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            open => break open,
        }
    };
    tokio::task::spawn_blocking(move || drop(reader)); // destroying a client blocks
    open
}

/// Removes the topics without open transactions from `ends`, and describes the first partition that
/// has one.
fn first_unstable(reader: &TopicReader, ends: &mut Offsets) -> Result<Option<String>> {
    let mut first = None;
    for (topic, stable) in reader.end_offsets(ends.keys(), |_, e| Err(e))? {
        match stable.iter().zip(&ends[&topic]).position(|(stable, end)| stable < end) {
            None => drop(ends.remove(&topic)),
            Some(partition) => drop(first.get_or_insert(format!(
                "an open Kafka transaction hides the records from offset {} in partition {partition} of topic {topic}",
                stable[partition]
            ))),
        }
    }
    Ok(first)
}
