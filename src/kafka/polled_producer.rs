//! librdkafka's producer, the thread that polls it, and its callbacks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use rdkafka::client::{Client, OAuthToken};
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message as _;
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer as _, ProducerContext};
use rdkafka::{ClientContext, Statistics};
use tokio::sync::Notify;

use super::broker_errors::BrokerErrors;
use super::client::{ErrorContext, property_error};
use super::end_txn::EndTxnCounter;
use super::rejections::{RejectionContext, TimestampAge, delivery_error};
use crate::config::KafkaConfig;
use crate::core::batches::is_acknowledgement;
use crate::core::session_state::{DeliveryError, Report};
use crate::error::{Error, Result};
use crate::kafka::statistics::ProducerStatistics;

/// Carries delivery reports and statistics from librdkafka's callbacks to the streaming session.
#[derive(Default)]
pub(crate) struct ReportQueue {
    pub(super) reports: Mutex<Vec<Report>>,
    pub(super) ready: Notify,
    pub(super) statistics: Mutex<ProducerStatistics>,
    pub(super) context: ErrorContext,
    /// The first topic that has rejected a batch for its size.
    pub(super) too_large_for: OnceLock<String>,
    /// The details for error messages about rejected records.
    pub(super) rejection_context: OnceLock<Arc<RejectionContext>>,
    pub(super) end_txn: EndTxnCounter,
    /// The first delivery that librdkafka reported as successful without an offset. No later report is trusted.
    pub(super) without_offset: OnceLock<String>,
    /// The first failure that is only a consequence of another one, and when it was reported.
    consequence: Mutex<Option<(Instant, Report)>>,
}

impl ReportQueue {
    pub(crate) fn new(kafka: &KafkaConfig) -> Arc<Self> {
        Arc::new(ReportQueue {
            context: ErrorContext::new(kafka),
            ..ReportQueue::default()
        })
    }

    pub(super) fn push(&self, report: Report) {
        let mut reports = self
            .reports
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        reports.push(report);
        if reports.len() == 1 {
            self.ready.notify_one();
        }
    }

    /// Holds back a failure, so that the failure which caused it is reported first. When a batch
    /// fails a transaction, librdkafka purges its queue and rejects new records before it reports
    /// that batch (`rd_kafka_txn_set_abortable_error`).
    pub(super) fn push_consequence(&self, report: Report) {
        self.consequence().get_or_insert((Instant::now(), report));
    }

    /// Reports the held failure once its cause is overdue. Not every cause has a delivery report.
    fn release_consequence(&self) {
        let is_overdue = |(since, _): &mut (Instant, Report)| since.elapsed() >= CAUSE_TIMEOUT;
        if let Some((_, report)) = self.consequence().take_if(is_overdue) {
            self.push(report);
        }
    }

    fn consequence(&self) -> MutexGuard<'_, Option<(Instant, Report)>> {
        self.consequence
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// The opaque value of a record that is not an event, such as the witness record. It produces no
/// delivery report.
pub(super) const NO_EVENT: usize = usize::MAX;

/// The timeout of each poll of librdkafka by the background thread.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
const CAUSE_TIMEOUT: Duration = Duration::from_secs(2);
const QUEUE_FULL_TIMEOUT: Duration = Duration::from_secs(2);

type ProducerRecord<'a> = BaseRecord<'a, [u8], [u8], usize>;

/// librdkafka's producer, with a background thread that polls it to run its callbacks.
pub(crate) struct PolledProducer {
    pub(super) inner: BaseProducer<DeliveryContext>,
    /// Whether the session polls instead of the background thread. That saves a wake-up, and memory
    /// is freed by the thread that allocates the next record.
    pub(super) caller_polls: AtomicBool,
    /// Whether polling can fetch an OAuth token. That can take seconds, so the session must then
    /// never poll.
    fetches_tokens: bool,
    /// Whether a record was sent since the last commit.
    pub(super) has_sent: AtomicBool,
    poller: OnceLock<Thread>,
}

impl PolledProducer {
    pub(crate) fn start(
        config: &ClientConfig,
        kafka: &KafkaConfig,
        reports: &Arc<ReportQueue>,
    ) -> Result<Arc<Self>> {
        let producer = config
            .create_with_context(DeliveryContext(Arc::clone(reports)))
            .map_err(property_error)?;
        let by_session = AtomicBool::new(false);
        let gets_tokens = kafka.tokens.is_some();
        let has_sent = AtomicBool::new(false);
        let served = Arc::new(PolledProducer {
            inner: producer,
            caller_polls: by_session,
            fetches_tokens: gets_tokens,
            has_sent,
            poller: OnceLock::new(),
        });
        let client = Arc::downgrade(&served);
        let poll = move || {
            while let Some(served) = client.upgrade() {
                if served.caller_polls.load(Ordering::Relaxed) {
                    std::thread::park_timeout(POLL_TIMEOUT);
                } else {
                    served.inner.poll(POLL_TIMEOUT);
                }
                served.queue().release_consequence();
            }
        };
        let server = std::thread::Builder::new()
            .name("kafka events".to_owned())
            .spawn(poll);
        let server = server.map_err(|e| {
            Error::transient("could not start the thread that polls the Kafka client")
                .with_source(e)
        })?;
        let _ = served.poller.set(server.thread().clone());
        Ok(served)
    }

    pub(crate) fn client(&self) -> &Client<DeliveryContext> {
        self.inner.client()
    }

    pub(crate) fn broker_errors(&self) -> &BrokerErrors {
        &self.inner.context().0.context.broker_errors
    }

    pub(super) fn queue(&self) -> &ReportQueue {
        &self.inner.context().0
    }

    /// Enqueues a record in librdkafka, and retries briefly if its queue is full. The queue holds
    /// twice the in-flight window, so it is full only until the polling thread has freed the
    /// records that it has reported.
    #[expect(
        clippy::result_large_err,
        reason = "rdkafka returns the record with the error"
    )]
    pub(super) fn send<'a>(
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

    pub(super) fn set_caller_polls(&self, enabled: bool) {
        let serve = enabled && !self.fetches_tokens;
        if self.caller_polls.swap(serve, Ordering::Relaxed) && !serve {
            self.poller.get().inspect(|server| server.unpark());
        }
    }
}

pub(crate) struct DeliveryContext(Arc<ReportQueue>);

impl ClientContext for DeliveryContext {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        self.0.context.broker_errors.log(level, facility, message);
    }

    fn stats(&self, statistics: Statistics) {
        self.0.context.broker_loss.update(&statistics);
        self.0.context.broker_errors.statistics(&statistics);
        self.0.end_txn.statistics(&statistics);
        let brokers = || {
            statistics
                .brokers
                .values()
                .filter(|broker| broker.nodeid >= 0)
        };
        let figures = ProducerStatistics {
            queue_messages: statistics.msg_cnt,
            request_errors: brokers().map(|b| b.txerrs + b.req_timeouts).sum(),
            retries: brokers().map(|b| b.txretries).sum(),
            round_trip_micros: brokers()
                .filter_map(|b| Some(b.rtt.as_ref()?.avg))
                .max()
                .unwrap_or(0),
        };
        *self
            .0
            .statistics
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner) = figures;
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.0.context.broker_errors.error(&error, reason);
    }

    fn generate_oauth_token(
        &self,
        _: Option<&str>,
    ) -> std::result::Result<OAuthToken, Box<dyn std::error::Error>> {
        self.0.context.token()
    }
}

impl ProducerContext for DeliveryContext {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, opaque: usize) {
        // librdkafka numbers the records of a batch without an offset from -1, so all but the first
        // seem to have one.
        if let Ok(message) = result
            && !is_acknowledgement(message.offset())
        {
            self.0.without_offset.get_or_init(|| {
                let topic = message.topic();
                let partition = message.partition();
                format!(
                    "a record for topic {topic}, partition {partition}, was reported as delivered without an offset; it might not have been written and will be sent again"
                )
            });
        }
        if opaque == NO_EVENT {
            return;
        }
        let (seq, age) = TimestampAge::unpack(opaque);
        let report = match result {
            Ok(message) => match self.0.without_offset.get() {
                None => {
                    self.0.context.offsets.acknowledged(
                        message.topic(),
                        message.partition(),
                        message.offset(),
                    );
                    Report::Acked(seq)
                }
                Some(why) => Report::Failed {
                    seq,
                    why: Box::new(DeliveryError::Other(why.clone())),
                },
            },
            Err((error, message)) => {
                let known = self.0.rejection_context.get_or_init(Arc::default);
                let why = Box::new(delivery_error(error, message, age, known));
                if matches!(*why, DeliveryError::Rejected { size: true, .. }) {
                    self.0
                        .too_large_for
                        .get_or_init(|| message.topic().to_owned());
                }
                if error.rdkafka_error_code() == Some(RDKafkaErrorCode::PurgeQueue) {
                    return self.0.push_consequence(Report::Failed { seq, why });
                }
                Report::Failed { seq, why }
            }
        };
        self.0.push(report);
    }
}
