//! Reading topics from given offsets: nothing is committed to a group.

use std::ops::{ControlFlow, Deref};
use std::time::{Duration, Instant};

use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::BorrowedMessage;

use super::client::{Ears, Quiet, property_error, with_properties};
use super::heard::Cause;
use crate::config::Kafka;
use crate::error::Result;

/// A consumer that is given its partitions; each error comes as a result.
pub(crate) struct Reader(BaseConsumer<Quiet>);

impl Deref for Reader {
    type Target = BaseConsumer<Quiet>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Reader {
    /// The next message, or why there is none.
    ///
    /// librdkafka looks for the coordinator of any `group.id`, without which it assigns nothing, and tells once that
    /// the user may not see the group (`rd_kafka_cgrp_handle_FindCoordinator`). It reads all the same: offsets are
    /// given, so the coordinator is not needed, and neither is that right.
    pub(crate) fn poll(&self, timeout: Duration) -> Option<Result<BorrowedMessage<'_>, KafkaError>> {
        let until = Instant::now() + timeout;
        loop {
            let next = self.0.poll(until.saturating_duration_since(Instant::now()));
            let denied = Some(RDKafkaErrorCode::GroupAuthorizationFailed);
            match &next {
                Some(Err(e)) if e.rdkafka_error_code() == denied => {}
                _ => return next,
            }
        }
    }

    /// Gives the messages from these offsets on to the end of each partition, or until `take` has enough. Blocks.
    /// With several topics it can return early, because rust-rdkafka's `PartitionEOF` does not name the topic.
    ///
    /// # Errors
    /// `OperationTimedOut` when nothing is heard for so long as `silence`.
    pub(crate) fn read(
        &self,
        from: &TopicPartitionList,
        silence: Duration,
        mut take: impl FnMut(&BorrowedMessage<'_>) -> ControlFlow<()>,
    ) -> Result<(), KafkaError> {
        self.assign(from)?;
        let mut open: Vec<i32> = from.elements().iter().map(|element| element.partition()).collect();
        while !open.is_empty() {
            match self.poll(silence) {
                None => return Err(KafkaError::MessageConsumption(RDKafkaErrorCode::OperationTimedOut)),
                Some(Err(KafkaError::PartitionEOF(partition))) => {
                    if let Some(at) = open.iter().position(|open| *open == partition) {
                        open.swap_remove(at);
                    }
                }
                Some(Err(e)) => return Err(e),
                Some(Ok(message)) if take(&message).is_break() => return Ok(()),
                Some(Ok(_)) => {}
            }
        }
        Ok(())
    }

    /// Why a question was not answered.
    pub(crate) fn cause(&self) -> Cause {
        // Takes what was said meanwhile.
        for _ in 0..100 {
            if self.0.poll(Duration::ZERO).is_none() {
                break;
            }
        }
        self.0.context().0.heard.cause(true)
    }
}

/// A reader with the operator's settings and these; it tells the end of each partition.
///
/// # Errors
/// A mistake for a property that librdkafka refuses.
pub(crate) fn consumer(kafka: &Kafka, settings: &[(&str, &str)]) -> Result<Reader> {
    let mut config = with_properties(kafka)?;
    config.set("group.id", "outbox-tailer").set("enable.auto.commit", "false");
    // The end is told by an answer without records, which the broker holds back for so long.
    config.set("enable.partition.eof", "true").set("fetch.wait.max.ms", "10");
    // Retention can delete the segment that is being read. librdkafka's default, `largest`, would then jump to the end and skip
    // every record that is left (CONFIGURATION.md). An offset beyond the end, after a truncation, also restarts at the beginning.
    config.set("auto.offset.reset", "earliest");
    for (name, value) in settings {
        config.set(*name, *value);
    }
    let consumer: BaseConsumer<Quiet> =
        config.create_with_context(Quiet(Ears::of(kafka))).map_err(property_error)?;
    // Takes the request for a token, without which no question would be answered.
    let _ = consumer.poll(Duration::ZERO);
    Ok(Reader(consumer))
}
