//! Reads topics from given offsets, and the offsets of consumer groups. It never commits an offset.
//!
//! Create, use and drop a consumer inside [`reading`](crate::kafka::workarounds::watchdog::reading), because it can deadlock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::RDKafkaErrorCode::{
    self, AllBrokersDown, BrokerTransportFailure, GroupAuthorizationFailed, OperationTimedOut,
    Resolve,
};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::metadata::Metadata;
use rdkafka::{Offset, TopicPartitionList};

use crate::config::KafkaConfig;
use crate::core::quote;
use crate::error::{Error, Result};
use crate::kafka::client::bootstrap;
use crate::kafka::client::broker_errors::{ConnectionFailure, is_connection_error};
use crate::kafka::client::{ErrorContext, REQUEST_TIMEOUT, property_error, with_properties};
use crate::kafka::producer::fenced::{self, Freshness};
use crate::kafka::workarounds::watchdog::timed;

const IGNORED: [RDKafkaErrorCode; 5] = [
    GroupAuthorizationFailed,
    AllBrokersDown,
    BrokerTransportFailure,
    OperationTimedOut,
    Resolve,
];
const GROUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for a broker that is connected, but slow to send metadata, such as a list of all topics.
const SLOW_METADATA_TIMEOUT: Duration = Duration::from_secs(20);
/// A longer wait is divided, so that it does not look like a deadlock.
const POLL_TIMEOUT_MAX: Duration = Duration::from_secs(1);
/// How often a reader tries to rule out a fenced broker. The timeouts double each time.
const FRESHNESS_ROUNDS: u32 = 3;
const TIMED_OUT: KafkaError = KafkaError::MessageConsumption(OperationTimedOut);

/// A Kafka consumer with manually assigned partitions. It returns errors instead of logging them.
pub(crate) struct PartitionReader(Option<BaseConsumer<ErrorContext>>);

impl Drop for PartitionReader {
    fn drop(&mut self) {
        timed(|| self.0 = None);
    }
}

impl PartitionReader {
    /// Makes one call into the consumer. There is no other access to it, so the watchdog sees every call.
    pub(crate) fn call<'a, T>(
        &'a self,
        call: impl FnOnce(&'a BaseConsumer<ErrorContext>) -> T,
    ) -> T {
        let consumer = self.0.as_ref().expect("only `drop` takes the consumer");
        timed(|| call(consumer))
    }

    /// Starts fetching from these partitions and offsets, and from no others.
    pub(crate) fn assign(&self, from: &TopicPartitionList) -> KafkaResult<()> {
        // librdkafka keeps a partition paused across assignments. Resuming comes first because it is
        // synchronous, whereas a new assignment starts its fetchers in the background.
        self.call(|consumer| consumer.resume(&from.clone()))?;
        self.call(|consumer| consumer.assign(from))
    }

    /// Stops fetching from a partition until it is assigned again.
    pub(crate) fn pause(&self, topic: &str, partition: i32) -> KafkaResult<()> {
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition(topic, partition);
        self.call(|consumer| consumer.pause(&partitions))
    }

    /// Returns the offset of the next record in each assigned partition.
    pub(crate) fn position(&self) -> KafkaResult<TopicPartitionList> {
        self.call(|consumer| consumer.position())
    }

    pub(crate) fn fetch_metadata(
        &self,
        topic: Option<&str>,
        timeout: Duration,
    ) -> KafkaResult<Metadata> {
        self.call(|consumer| consumer.fetch_metadata(topic, timeout))
    }

    fn poll_once(&self, timeout: Duration) -> Option<KafkaResult<BorrowedMessage<'_>>> {
        self.call(|consumer| consumer.poll(timeout.min(POLL_TIMEOUT_MAX)))
    }

    /// Returns the next message or error, or `None` after `timeout`.
    ///
    /// librdkafka assigns partitions only with a `group.id`, looks up that group's coordinator, and
    /// reports once if the user lacks the ACL for the group
    /// (`rd_kafka_cgrp_handle_FindCoordinator`). That error is ignored: with explicit offsets,
    /// neither the coordinator nor the ACL is needed. Connection errors are ignored too, because
    /// librdkafka reports them for any broker, and reconnects to those that it needs.
    pub(crate) fn poll(
        &self,
        timeout: Duration,
    ) -> Option<Result<BorrowedMessage<'_>, KafkaError>> {
        // A message is usually waiting, and reading the clock for each would slow a long read.
        let mut next = self.poll_once(Duration::ZERO);
        let mut until = None;
        loop {
            match &next {
                Some(Err(e))
                    if e.rdkafka_error_code()
                        .is_some_and(|code| IGNORED.contains(&code)) => {}
                None if until.is_none_or(|until| Instant::now() < until) => {}
                _ => return next,
            }
            let until = until.get_or_insert_with(|| Instant::now() + timeout);
            next = self.poll_once(until.saturating_duration_since(Instant::now()));
        }
    }

    /// Passes messages to `take`, from the given offsets to the end of each partition or until
    /// `take` breaks. Blocks, and fails with `OperationTimedOut` if nothing arrives for
    /// `idle_timeout`.
    ///
    /// With several topics it can return early, because rust-rdkafka's `PartitionEOF` does not name
    /// the topic.
    pub(crate) fn read(
        &self,
        from: &TopicPartitionList,
        idle_timeout: Duration,
        mut take: impl FnMut(&BorrowedMessage<'_>) -> ControlFlow<()>,
    ) -> Result<(), KafkaError> {
        self.assign(from)?;
        let mut open = Vec::from_iter(from.elements().iter().map(|element| element.partition()));
        while !open.is_empty() {
            match self.poll(idle_timeout).ok_or(TIMED_OUT)? {
                Ok(message) if take(&message).is_break() => break,
                Ok(_) => {}
                Err(KafkaError::PartitionEOF(partition)) => {
                    if let Some(at) = open.iter().position(|open| *open == partition) {
                        open.swap_remove(at);
                    }
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Works like [`Self::read`] for one range of offsets in each partition of one topic. It ends even
    /// if records are appended faster than it reads, and passes no record twice.
    pub(crate) fn read_ranges(
        &self,
        topic: &str,
        ranges: &[Range<i64>],
        idle_timeout: Duration,
        mut take: impl FnMut(&BorrowedMessage<'_>) -> ControlFlow<()>,
    ) -> Result<(), KafkaError> {
        let mut left = ranges.to_vec();
        let mut from = TopicPartitionList::new();
        for (partition, range) in (0..).zip(ranges).filter(|(_, range)| !range.is_empty()) {
            let start = if range.start == 0 {
                Offset::Beginning
            } else {
                Offset::Offset(range.start)
            };
            from.add_partition_offset(topic, partition, start)?;
        }
        self.assign(&from)?;
        let mut open = from.count();
        while open > 0 {
            let (partition, message) = match self.poll(idle_timeout).ok_or(TIMED_OUT)? {
                Ok(message) => (message.partition(), Some(message)),
                Err(KafkaError::PartitionEOF(partition)) => (partition, None),
                Err(e) => return Err(e),
            };
            let Some(range) = left
                .get_mut(partition as usize)
                .filter(|range| !range.is_empty())
            else {
                continue;
            };
            match message {
                // The consumer starts over if retention deletes the segment that it is reading.
                Some(message) if message.offset() < range.start => {}
                Some(message) if message.offset() < range.end => {
                    range.start = message.offset() + 1;
                    if take(&message).is_break() {
                        return Ok(());
                    }
                }
                _ => range.start = range.end,
            }
            if range.is_empty() {
                open -= 1;
                self.pause(topic, partition)?;
            }
        }
        Ok(())
    }

    /// Returns the most likely reason why a request to the brokers failed.
    pub(crate) fn cause(&self) -> ConnectionFailure {
        // Each poll runs the callback of one pending error or log line. After a log line it returns
        // `None`, although more might be pending.
        for _ in 0..100 {
            self.poll_once(Duration::ZERO);
        }
        self.call(|consumer| consumer.context().broker_errors.cause(true))
    }

    /// Describes a failed request. If it reached no broker, that is explained instead of quoting
    /// librdkafka's code.
    pub(crate) fn failure(&self, message: String, e: KafkaError) -> Error {
        let is_deleted = e == KafkaError::MessageConsumption(RDKafkaErrorCode::UnknownPartition);
        if is_connection_error(&e) && !is_deleted {
            self.cause().into_error(message)
        } else {
            Error::transient(message).with_source(e)
        }
    }
}

/// The behaviour of a new reader if it is unknown whether its metadata comes from a fenced broker.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum IfUnknown {
    /// It reads anyway. The caller must be able to live with missing the newest records.
    Read,
    /// It asks again for about half a minute, and then fails with a transient error.
    Retry,
}

/// Works like [`consumer`], but avoids a fenced broker, whose old end offsets would hide records.
/// `topic` keeps the metadata responses small, and `failure` is the message of an error. Blocks.
pub(crate) fn current_consumer(
    kafka: &KafkaConfig,
    settings: &[(&str, &str)],
    topic: Option<&str>,
    if_unknown: IfUnknown,
    failure: &str,
) -> Result<PartitionReader> {
    for round in 0..FRESHNESS_ROUNDS {
        let reader = consumer(kafka, settings)?;
        let view = reader.fetch_metadata(topic, fenced::TIMEOUT).or_else(|e| {
            let timeout = match e.rdkafka_error_code() {
                Some(OperationTimedOut) if topic.is_none() => SLOW_METADATA_TIMEOUT,
                _ => REQUEST_TIMEOUT,
            };
            reader.fetch_metadata(topic, timeout)
        });
        let view = view.map_err(|e| {
            bootstrap::forget();
            reader.failure(failure.to_owned(), e)
        })?;
        match fenced::check(&view, kafka, fenced::TIMEOUT * 2_u32.pow(round)) {
            Freshness::Current => return Ok(reader),
            Freshness::Unknown if if_unknown == IfUnknown::Read => return Ok(reader),
            Freshness::Unknown | Freshness::Stale(_) => {}
        }
    }
    Err(Error::transient(failure)
        .because("the broker that answers might be cut off from the controller and report old offsets, and the other brokers did not respond in time")
        .with_hint("check that every broker is running, and reachable at its advertised address"))
}

/// Creates a reader with `[kafka.properties]` and `settings` applied. It reports the end of each
/// partition.
pub(crate) fn consumer(kafka: &KafkaConfig, settings: &[(&str, &str)]) -> Result<PartitionReader> {
    let mut config = with_properties(kafka)?;
    config
        .set("group.id", "outbox-tailer")
        .set("enable.auto.commit", "false")
        // The end of a partition shows as an empty fetch response, which the broker delays by
        // fetch.wait.max.ms.
        .set("enable.partition.eof", "true")
        .set("fetch.wait.max.ms", "10")
        // Retention can delete the segment that is being read. librdkafka's default, `largest`, would then jump to the end and skip
        // every record that is left (CONFIGURATION.md). An offset beyond the end, after a truncation, also restarts at the beginning.
        .set("auto.offset.reset", "earliest");
    for (name, value) in settings {
        config.set(*name, *value);
    }
    let created = timed(|| config.create_with_context(ErrorContext::new(kafka)));
    let reader = PartitionReader(Some(created.map_err(|e| property_error(kafka, e))?));
    // Polling runs the OAuth token callback; without a token, no request would be answered.
    let _ = reader.poll_once(Duration::ZERO);
    Ok(reader)
}

/// The offset of the next record that a group will consume, by topic and partition.
pub(crate) type CommittedOffsets = BTreeMap<(String, i32), i64>;

/// Returns the offsets of those partitions in which the group has committed one. Blocks. It only
/// sends OffsetFetch, so it neither joins the group nor causes a rebalance.
pub(crate) fn committed_offsets(
    kafka: &KafkaConfig,
    group: &str,
    partitions: &BTreeSet<(String, i32)>,
) -> Result<CommittedOffsets> {
    if partitions.is_empty() {
        return Ok(CommittedOffsets::new());
    }
    let is_denied = |e: &KafkaError| e.rdkafka_error_code() == Some(GroupAuthorizationFailed);
    let failed = |e| {
        let message = format!(
            "could not read the offsets of consumer group {}",
            quote::value(group)
        );
        if is_denied(&e) {
            Error::usage(message).with_hint("grant this Kafka user the Describe ACL on the group")
        } else {
            Error::transient(message).with_source(e)
        }
    };
    let mut wanted = TopicPartitionList::new();
    for (topic, partition) in partitions {
        wanted.add_partition(topic, *partition);
    }
    let reader = consumer(kafka, &[("group.id", group)])?;
    let found = reader
        .call(|consumer| consumer.committed_offsets(wanted, GROUP_TIMEOUT))
        .map_err(|e| {
            // librdkafka reports a denied FindCoordinator through the queue, and lets the request time out.
            let queued = std::iter::from_fn(|| reader.poll_once(Duration::ZERO)?.err());
            failed(queued.take(100).find(is_denied).unwrap_or(e))
        })?;
    let mut offsets = CommittedOffsets::new();
    for element in found.elements() {
        element.error().map_err(failed)?;
        if let Offset::Offset(offset) = element.offset() {
            offsets.insert((element.topic().to_owned(), element.partition()), offset);
        }
    }
    Ok(offsets)
}
