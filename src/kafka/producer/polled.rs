//! librdkafka's producer, the thread that polls it, and its callbacks.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use rdkafka::client::Client;
use rdkafka::config::ClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message as _;
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer as _, ProducerContext};

use super::delivery_errors::without_offset;
use super::rejections::{FailedRecord, TimestampAge};
use super::reports::ReportQueue;
use super::statistics::ProducerStatistics;
use crate::config::KafkaConfig;
use crate::core::batches::is_acknowledgement;
use crate::core::session_state::{DeliveryError, Report};
use crate::error::{Error, Result};
use crate::kafka::client::{Detached, ErrorContext, OTHER_CLUSTER};

/// The opaque value of a record that is not an event, such as the witness record. It produces no
/// delivery report.
pub(in crate::kafka) const NO_EVENT: usize = usize::MAX;

/// The timeout of each poll of librdkafka by the background thread.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
const QUEUE_FULL_TIMEOUT: Duration = Duration::from_secs(2);

type ProducerCallbacks = ErrorContext<Arc<ReportQueue>>;
type ProducerRecord<'a> = BaseRecord<'a, [u8], [u8], usize>;

/// librdkafka's producer, with a background thread that polls it to run its callbacks.
pub(crate) struct PolledProducer {
    /// A time just before the client was created, from which its statistics count their `age`.
    pub created: Instant,
    pub inner: Detached<BaseProducer<ProducerCallbacks>>,
    pub kafka: KafkaConfig,
    /// Whether the session polls instead of the background thread. That saves a wake-up, and memory
    /// is freed by the thread that allocates the next record.
    caller_polls: AtomicBool,
    /// Whether a record was sent since the last commit.
    pub has_sent: AtomicBool,
    /// The number of committed transactions that had records; an empty one sends no request.
    pub commits: AtomicI64,
    /// Whether a probe has found the client [lost](crate::kafka::workarounds::broker_loss), whatever its statistics show.
    pub is_lost: AtomicBool,
    poller: OnceLock<Thread>,
}

impl PolledProducer {
    pub(in crate::kafka) fn start(config: &ClientConfig, kafka: &KafkaConfig) -> Result<Arc<Self>> {
        Self::reporting_to(Arc::default(), config, kafka)
    }

    /// Starts another producer, whose delivery reports go to this one's queue.
    pub(in crate::kafka) fn start_beside(&self, config: &ClientConfig) -> Result<Arc<Self>> {
        Self::reporting_to(self.context().deliveries.clone(), config, &self.kafka)
    }

    fn reporting_to(
        queue: Arc<ReportQueue>,
        config: &ClientConfig,
        kafka: &KafkaConfig,
    ) -> Result<Arc<Self>> {
        let mut context = ProducerCallbacks::new(kafka);
        context.deliveries = queue;
        let producer = Arc::new(PolledProducer {
            created: Instant::now(),
            inner: Detached::new(kafka, config.create_with_context(context))?,
            kafka: kafka.clone(),
            caller_polls: false.into(),
            has_sent: false.into(),
            commits: 0.into(),
            is_lost: false.into(),
            poller: OnceLock::new(),
        });
        let weak = Arc::downgrade(&producer);
        let poll = move || {
            while let Some(producer) = weak.upgrade() {
                if producer.caller_polls.load(Ordering::Relaxed) {
                    std::thread::park_timeout(POLL_TIMEOUT);
                } else {
                    producer.inner.poll(POLL_TIMEOUT);
                }
                producer.queue().release_consequence();
            }
        };
        let poller = std::thread::Builder::new()
            .name("kafka events".to_owned())
            .spawn(poll)
            .map_err(|e| {
                Error::transient("could not start the thread that polls the Kafka client")
                    .with_source(e)
            })?;
        let _ = producer.poller.set(poller.thread().clone());
        Ok(producer)
    }

    pub(crate) fn client(&self) -> &Client<ProducerCallbacks> {
        self.inner.client()
    }

    pub(in crate::kafka) fn queue(&self) -> &ReportQueue {
        &self.context().deliveries
    }

    pub(crate) fn context(&self) -> &ProducerCallbacks {
        self.inner.context()
    }

    /// Returns whether the client has permanently lost its brokers, or follows a fenced one.
    pub(in crate::kafka) fn must_be_replaced(&self) -> bool {
        self.statistics().has_no_brokers || self.is_lost.load(Ordering::Relaxed)
    }

    pub(crate) fn statistics(&self) -> ProducerStatistics {
        *self.context().statistics.lock()
    }

    /// Enqueues a record in librdkafka, and retries briefly if its queue is full. The queue holds
    /// twice the in-flight window, so it is full only until the polling thread has freed the
    /// records that it has reported.
    #[expect(
        clippy::result_large_err,
        reason = "rdkafka returns the record with the error"
    )]
    pub(in crate::kafka) fn send<'a>(
        &self,
        mut message: ProducerRecord<'a>,
    ) -> Result<(), (KafkaError, ProducerRecord<'a>)> {
        self.has_sent.store(true, Ordering::Relaxed);
        let mut full_since = None;
        loop {
            match self.inner.send(message) {
                Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), returned))
                    if full_since.get_or_insert_with(Instant::now).elapsed()
                        < QUEUE_FULL_TIMEOUT =>
                {
                    message = returned;
                    self.set_caller_polls(false);
                    std::thread::sleep(Duration::from_millis(1));
                }
                sent => return sent,
            }
        }
    }

    pub(in crate::kafka) fn not_accepted(&self, topic: &str, error: &KafkaError) -> DeliveryError {
        (self.queue().rejections()).not_accepted(self.client(), topic, error)
    }

    pub(in crate::kafka) fn set_caller_polls(&self, enabled: bool) {
        // Polling can fetch an OAuth token. That can take seconds, so the session must then never poll.
        let enabled = enabled && self.kafka.tokens.is_none();
        if self.caller_polls.swap(enabled, Ordering::Relaxed) && !enabled {
            self.poller.get().inspect(|poller| poller.unpark());
        }
    }

    /// Queues the delivery reports of one Produce response, unless the background thread does that.
    pub(in crate::kafka) fn poll_as_caller(&self) {
        if self.caller_polls.load(Ordering::Relaxed) {
            self.inner.poll(Duration::ZERO);
        }
    }
}

impl ProducerContext for ProducerCallbacks {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, opaque: usize) {
        let queue = &self.deliveries;
        // librdkafka numbers the records of a batch without an offset from -1, so all but the first
        // seem to have one.
        if let Ok(message) = result
            && !is_acknowledgement(message.offset())
        {
            let describe = || without_offset(message.topic(), message.partition());
            queue.without_offset.get_or_init(describe);
        }
        if opaque == NO_EVENT {
            return;
        }
        let (seq, age) = TimestampAge::unpack(opaque);
        let failed = |why| Report::Failed {
            seq,
            why: Box::new(why),
        };
        match (result, queue.without_offset.get()) {
            // The position must not pass a record that only the other cluster has.
            _ if self.is_other_cluster() => {
                queue.push(failed(DeliveryError::Other(OTHER_CLUSTER.to_owned())));
            }
            (Ok(message), None) => {
                queue
                    .offsets
                    .acknowledged(message.topic(), message.partition(), message.offset());
                queue.push(Report::Acked(seq));
            }
            (Ok(_), Some(why)) => queue.push(failed(DeliveryError::Other(why.clone()))),
            (Err((error, message)), _) => {
                let rejections = queue.rejections();
                let (key, value) = (message.key(), message.payload());
                let record = FailedRecord::new(message.topic(), key, value, message.headers());
                let code = error
                    .rdkafka_error_code()
                    .unwrap_or(RDKafkaErrorCode::Unknown);
                let report = failed(rejections.describe(code, &record, age));
                let denied_topic = self.broker_errors.denied_topic.get();
                match (error.rdkafka_error_code(), denied_topic) {
                    (Some(RDKafkaErrorCode::PurgeQueue), Some(topic)) => {
                        let why =
                            rejections.denied(topic, RDKafkaErrorCode::TopicAuthorizationFailed);
                        queue.push(failed(DeliveryError::Untaken(why)));
                    }
                    (Some(RDKafkaErrorCode::PurgeQueue), None) => queue.push_consequence(report),
                    _ => queue.push(report),
                }
            }
        }
    }
}
