//! librdkafka's producer, the thread that polls it, and its callbacks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use rdkafka::client::{Client, OAuthToken};
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message as _;
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer as _, ProducerContext};
use rdkafka::{ClientContext, Statistics};
use tokio::sync::Notify;

use super::client::{Ears, property_error};
use super::end_txn::EndTxnCounter;
use super::heard::Heard;
use super::refused::{Age, Known, delivery_error};
use crate::config::KafkaConfig;
use crate::core::batches::is_acknowledgement;
use crate::core::session_state::{DeliveryError, Report};
use crate::error::{Error, Result};
use crate::kafka::figures::KafkaFigures;

/// Carries delivery reports and statistics from librdkafka's callbacks to the streaming session.
#[derive(Default)]
pub(crate) struct Queue {
    pub(super) reports: Mutex<Vec<Report>>,
    pub(super) ready: Notify,
    pub(super) figures: Mutex<KafkaFigures>,
    pub(super) ears: Ears,
    /// The first topic that has rejected a batch for its size.
    pub(super) too_large_for: OnceLock<String>,
    /// The details for error messages about rejected records.
    pub(super) known: OnceLock<Arc<Known>>,
    pub(super) end_txn: EndTxnCounter,
    /// The first delivery that librdkafka reported as successful without an offset. No later report is trusted.
    pub(super) without_offset: OnceLock<String>,
}

impl Queue {
    pub(crate) fn of(kafka: &KafkaConfig) -> Arc<Self> {
        Arc::new(Queue { ears: Ears::of(kafka), ..Queue::default() })
    }

    pub(super) fn push(&self, report: Report) {
        let mut reports = self.reports.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        reports.push(report);
        if reports.len() == 1 {
            self.ready.notify_one();
        }
    }
}

/// The opaque value of a record that is not an event, such as the witness record. It produces no
/// delivery report.
pub(super) const NO_EVENT: usize = usize::MAX;

/// The timeout of each poll of librdkafka by the background thread.
const SERVE_TIME: Duration = Duration::from_millis(100);
const QUEUE_FULL_TIMEOUT: Duration = Duration::from_secs(2);

type Message<'a> = BaseRecord<'a, [u8], [u8], usize>;

/// librdkafka's producer, with a background thread that polls it to run its callbacks.
pub(crate) struct Served {
    pub(super) producer: BaseProducer<Reports>,
    /// Whether the session polls instead of the background thread. That saves a wake-up, and memory
    /// is freed by the thread that allocates the next record.
    pub(super) by_session: AtomicBool,
    /// Whether polling can fetch an OAuth token. That can take seconds, so the session must then
    /// never poll.
    gets_tokens: bool,
    /// Whether a record was sent since the last commit.
    pub(super) has_sent: AtomicBool,
    server: OnceLock<Thread>,
}

impl Served {
    pub(crate) fn start(config: &ClientConfig, kafka: &KafkaConfig, reports: &Arc<Queue>) -> Result<Arc<Self>> {
        let producer = config.create_with_context(Reports(Arc::clone(reports))).map_err(property_error)?;
        let (by_session, gets_tokens) = (AtomicBool::new(false), kafka.tokens.is_some());
        let has_sent = AtomicBool::new(false);
        let served =
            Arc::new(Served { producer, by_session, gets_tokens, has_sent, server: OnceLock::new() });
        let client = Arc::downgrade(&served);
        let serve = move || {
            while let Some(served) = client.upgrade() {
                if served.by_session.load(Ordering::Relaxed) {
                    std::thread::park_timeout(SERVE_TIME);
                } else {
                    served.producer.poll(SERVE_TIME);
                }
            }
        };
        let server = std::thread::Builder::new().name("kafka events".to_owned()).spawn(serve);
        let server = server.map_err(|e| Error::transient("could not start the thread that polls the Kafka client").with_source(e))?;
        let _ = served.server.set(server.thread().clone());
        Ok(served)
    }

    pub(crate) fn client(&self) -> &Client<Reports> {
        self.producer.client()
    }

    pub(crate) fn heard(&self) -> &Heard {
        &self.producer.context().0.ears.heard
    }

    pub(super) fn queue(&self) -> &Queue {
        &self.producer.context().0
    }

    /// Enqueues a record in librdkafka, and retries briefly if its queue is full. The queue holds
    /// twice the in-flight window, so it is full only until the polling thread has freed the
    /// records that it has reported.
    #[expect(clippy::result_large_err, reason = "rdkafka returns the record with the error")]
    pub(super) fn send<'a>(&self, mut message: Message<'a>) -> Result<(), (KafkaError, Message<'a>)> {
        self.has_sent.store(true, Ordering::Relaxed);
        let mut full_since = None;
        loop {
            match self.producer.send(message) {
                Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), returned))
                    if full_since.get_or_insert_with(Instant::now).elapsed() < QUEUE_FULL_TIMEOUT =>
                {
                    message = returned;
                    self.let_session(false);
                    std::thread::sleep(Duration::from_millis(1));
                }
                sent => return sent,
            }
        }
    }

    pub(super) fn let_session(&self, serve: bool) {
        let serve = serve && !self.gets_tokens;
        if self.by_session.swap(serve, Ordering::Relaxed) && !serve {
            self.server.get().inspect(|server| server.unpark());
        }
    }
}

pub(crate) struct Reports(Arc<Queue>);

impl ClientContext for Reports {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        self.0.ears.heard.log(level, facility, message);
    }

    fn stats(&self, statistics: Statistics) {
        self.0.ears.lost.hear(&statistics);
        self.0.ears.heard.statistics(&statistics);
        self.0.end_txn.statistics(&statistics);
        let brokers = || statistics.brokers.values().filter(|broker| broker.nodeid >= 0);
        let figures = KafkaFigures {
            queue_messages: statistics.msg_cnt,
            request_errors: brokers().map(|b| b.txerrs + b.req_timeouts).sum(),
            retries: brokers().map(|b| b.txretries).sum(),
            round_trip_micros: brokers().filter_map(|b| Some(b.rtt.as_ref()?.avg)).max().unwrap_or(0),
        };
        *self.0.figures.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = figures;
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.0.ears.heard.error(&error, reason);
    }

    fn generate_oauth_token(
        &self,
        _: Option<&str>,
    ) -> std::result::Result<OAuthToken, Box<dyn std::error::Error>> {
        self.0.ears.token()
    }
}

impl ProducerContext for Reports {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, opaque: usize) {
        // librdkafka numbers the records of a batch without an offset from -1, so all but the first
        // seem to have one.
        if let Ok(message) = result
            && !is_acknowledgement(message.offset())
        {
            self.0.without_offset.get_or_init(|| {
                let (topic, partition) = (message.topic(), message.partition());
                format!(
                    "a record for topic {topic}, partition {partition}, was reported as delivered without an offset; it might not have been written and will be sent again"
                )
            });
        }
        if opaque == NO_EVENT {
            return;
        }
        let (seq, age) = Age::of(opaque);
        let report = match result {
            Ok(message) => match self.0.without_offset.get() {
                None => {
                    self.0.ears.offsets.acknowledged(message.topic(), message.partition(), message.offset());
                    Report::Acked(seq)
                }
                Some(why) => Report::Failed { seq, why: Box::new(DeliveryError::Other(why.clone())) },
            },
            Err((error, message)) => {
                let known = self.0.known.get_or_init(Arc::default);
                let why = Box::new(delivery_error(error, message, age, known));
                if matches!(*why, DeliveryError::Rejected { size: true, .. }) {
                    self.0.too_large_for.get_or_init(|| message.topic().to_owned());
                }
                Report::Failed { seq, why }
            }
        };
        self.0.push(report);
    }
}
