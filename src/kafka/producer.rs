//! The idempotent producer and its delivery reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::producer::{Producer as _, PurgeConfig};
use tokio::sync::watch;

use super::batcher::Batcher;
use super::broker_loss::BrokerLoss;
use super::client::{RECOVERY_STRATEGY, client_config};
use super::offsets::HIGH_WATERMARK;
use super::polled_producer::{PolledProducer, ReportQueue};
use super::rejections::RejectionContext;
use super::topic_settings::TopicSettings;
use super::topics::{
    ClusterMetadata, OnMissingTopic, REQUEST_TIMEOUT, TopicDescription, fetch_cluster_metadata,
    has_unreachable_leader, ping,
};
use super::{end_txn, fenced};
use super::{stranded, tools};
use crate::config::{KafkaConfig, WorkerConfig};
use crate::core::Diagnostic;
use crate::core::progress::Seq;
use crate::core::router::{Record, TopicMetadata};
use crate::core::session_state::Report;
use crate::error::{Error, Result};
use crate::kafka::statistics::ProducerStatistics;
use crate::output::Throttle;

/// The interval between health probes. Together with `WATCH_TIMEOUT`, it detects a frozen broker
/// within 8 s.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between health probes after one has failed.
const WATCH_INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(1);
const NO_ANSWER: &str = "Kafka does not answer";
const PURGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The default `transaction.timeout.ms`: how long `read_committed` consumers are blocked if a
/// worker is killed and none takes over.
const TRANSACTION_TIMEOUT_MS: &str = "30000";

/// The Kafka producer of one streaming session. After a failed delivery it is dropped with all
/// queued records, and a new one resumes from the stored position. A single record is never retried
/// on its own.
pub(crate) struct Producer {
    /// Always `Some`, except during `drop`.
    inner: Option<Arc<PolledProducer>>,
    reports: Arc<ReportQueue>,
    /// The effective value of librdkafka's `message.max.bytes`.
    pub max_message_bytes: usize,
    /// The smallest batch size limit of any topic. A larger record is sent in a batch of its own.
    pub alone_over_bytes: usize,
    /// Whether the topics' size limits are known.
    pub knows_limits: bool,
    batcher: Mutex<Batcher>,
    config: ClientConfig,
    pub(super) kafka: Arc<KafkaConfig>,
    /// The shortest duration of a commit that librdkafka has retried.
    pub(super) retry_backoff: Duration,
    /// Batch size limits of topics that accept less than `alone_over_bytes`; see
    /// [`Producer::add_topic`].
    topic_limits: BTreeMap<String, usize>,
}

/// Returns the in-flight window, in events and bytes. It is capped at half of librdkafka's queue,
/// so that the queue is never full for long.
pub(crate) fn window(kafka: &KafkaConfig, worker: &WorkerConfig) -> (usize, usize) {
    let configured = |name: &str| {
        kafka
            .properties
            .get(name)
            .and_then(|n| n.parse::<usize>().ok())
    };
    let half = |window: usize, queue: Option<usize>| {
        queue.map_or(window, |queue| window.min(queue / 2).max(1))
    };
    let kbytes = configured("queue.buffering.max.kbytes");
    (
        half(
            worker.window_events,
            configured("queue.buffering.max.messages"),
        ),
        half(
            worker.window_bytes,
            kbytes.map(|kbytes| kbytes.saturating_mul(1024)),
        ),
    )
}

impl Drop for Producer {
    /// Destroys the client on a blocking thread, so that it does not stall the runtime.
    fn drop(&mut self) {
        let inner = self.inner.take();
        tokio::task::spawn_blocking(move || drop(inner));
    }
}

impl Producer {
    /// Creates the producer, and fetches the cluster id and the metadata of `topics`.
    ///
    /// The client is created first, with Kafka's default size limits, because librdkafka needs half
    /// a second to get its producer id (it asks before a broker is connected, and again 500 ms
    /// later). It is recreated if the topics have other limits.
    ///
    /// With a `transactional.id`, nothing can be sent before [`Producer::fence`].
    pub(crate) async fn with_transactions(
        kafka: &KafkaConfig,
        worker: &WorkerConfig,
        topics: Vec<String>,
        transactional_id: Option<String>,
    ) -> Result<(Self, ClusterMetadata)> {
        let config_for = |limits| {
            let mut config = producer_config(kafka, worker, limits)?;
            if let Some(id) = &transactional_id {
                config.set("transactional.id", id);
                if !kafka.properties.contains_key("transaction.timeout.ms") {
                    config.set("transaction.timeout.ms", TRANSACTION_TIMEOUT_MS);
                }
                end_txn::configure(&mut config);
            }
            Ok::<_, Error>(config)
        };
        let mut config = config_for(TopicSizeLimits::DEFAULT)?;
        let mut reports = ReportQueue::new(kafka);
        let inner = PolledProducer::start(&config, kafka, &reports)?;
        let (mut inner, facts, settings) = fetch_cluster_metadata(
            inner,
            None,
            kafka,
            topics,
            REQUEST_TIMEOUT,
            OnMissingTopic::Fail,
        )
        .await?;
        let brokers = count_brokers(Arc::clone(&inner), facts.topics.keys().next().cloned()).await;
        let limits = TopicSizeLimits::of(kafka, &facts.topics, &settings);
        let required = config_for(limits)?;
        if required.config_map() != config.config_map() {
            config = required;
            reports = ReportQueue::new(kafka);
            let replaced =
                std::mem::replace(&mut inner, PolledProducer::start(&config, kafka, &reports)?);
            tokio::task::spawn_blocking(move || drop(replaced));
        }
        reports.context.broker_errors.enable_warnings();
        if transactional_id.is_some() || config.get(RECOVERY_STRATEGY) == Some("none") {
            stranded::watch(&inner, kafka);
        }
        let max_message_bytes = client_limit_bytes(&config);
        let _ = reports.rejection_context.set(Arc::new(RejectionContext {
            denied: Default::default(),
            topics: settings,
            allow: tools::allow(kafka, &["Write"]),
        }));
        let producer = Producer {
            inner: Some(inner),
            reports,
            max_message_bytes,
            alone_over_bytes: limits.smallest,
            knows_limits: limits.are_known,
            batcher: Mutex::new(Batcher::new(&config, brokers, kafka)),
            retry_backoff: end_txn::retry_backoff(&config),
            config,
            kafka: Arc::new(kafka.clone()),
            topic_limits: BTreeMap::new(),
        };
        Ok((producer, facts))
    }

    pub(crate) fn transactional_id(&self) -> Option<String> {
        self.config.get("transactional.id").map(str::to_owned)
    }

    /// Replaces the client of a producer that has nothing in flight. Call [`Producer::fence`] again
    /// before the next transaction.
    pub(crate) fn replace_client(&mut self, kafka: &KafkaConfig) -> Result<()> {
        let reports = ReportQueue::new(kafka);
        let old = self
            .inner
            .replace(PolledProducer::start(&self.config, kafka, &reports)?);
        tokio::task::spawn_blocking(move || drop(old));
        reports.context.broker_errors.enable_warnings();
        let _ = reports.rejection_context.set(
            self.reports
                .rejection_context
                .get()
                .cloned()
                .unwrap_or_default(),
        );
        stranded::watch(&self.shared(), kafka);
        self.reports = reports;
        self.batcher().new_client();
        Ok(())
    }

    /// Limits the batches of a topic that was discovered at run time to its `max.message.bytes`.
    pub(crate) fn add_topic(&mut self, topic: &TopicMetadata) {
        if let Some(limit) = topic.limits.topic {
            self.limit_batches(&topic.name, limit);
        }
    }

    /// Lowers the size limit of one topic's batches. A larger record is sent alone.
    pub(crate) fn limit_batches(&mut self, topic: &str, bytes: usize) {
        if bytes < self.batch_limit(topic) {
            self.batcher().limit_topic(topic, bytes);
            self.topic_limits.insert(topic.to_owned(), bytes);
        }
    }

    fn batch_limit(&self, topic: &str) -> usize {
        self.topic_limits
            .get(topic)
            .copied()
            .unwrap_or(self.alone_over_bytes)
    }

    /// Returns the topic that has rejected a batch for its size, and the limit that its batches had.
    pub(crate) fn rejected_size(&self) -> Option<(&str, usize)> {
        self.reports
            .too_large_for
            .get()
            .map(|topic| (topic.as_str(), self.batch_limit(topic)))
    }

    /// Returns the structured diagnostic of a failed delivery, which `core` passes on only as the
    /// text `line`.
    pub(crate) fn diagnose(&self, line: String) -> Diagnostic {
        let denied = self
            .reports
            .rejection_context
            .get()
            .and_then(|known| known.denied.get());
        denied
            .filter(|denied| denied.to_string() == line)
            .cloned()
            .unwrap_or_else(|| line.into())
    }

    /// Fetches the metadata of further topics, omitting those that do not exist.
    pub(crate) async fn fetch_topics(
        &self,
        kafka: &KafkaConfig,
        topics: Vec<String>,
    ) -> Result<BTreeMap<String, TopicDescription>> {
        let Some(served) = self.inner.clone() else {
            return Ok(BTreeMap::new());
        };
        let asked = fetch_cluster_metadata(
            served,
            None,
            kafka,
            topics,
            REQUEST_TIMEOUT,
            OnMissingTopic::Omit,
        )
        .await?;
        Ok(asked.1.topics)
    }

    pub(super) fn shared(&self) -> Arc<PolledProducer> {
        Arc::clone(
            self.inner
                .as_ref()
                .expect("the client exists until the producer is dropped"),
        )
    }

    /// Locks the batcher.
    pub(super) fn batcher(&self) -> MutexGuard<'_, Batcher> {
        self.batcher.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn polled(&self) -> &PolledProducer {
        self.inner
            .as_ref()
            .expect("the client exists until the producer is dropped")
    }

    /// Queues a copy of a record for [`Producer::dispatch`]. Its outcome arrives as a report.
    pub(crate) fn send(&self, seq: Seq, record: &Record<'_>) {
        self.batcher().push(
            seq,
            record,
            record.batch_bytes > self.batch_limit(record.topic),
        );
    }

    /// Passes queued records to librdkafka. Call it after [`Producer::send`] and [`Producer::take_reports`], before
    /// waiting for anything. `more_follow`: the caller is about to send more records and to call this again.
    pub(crate) fn dispatch(&self, more_follow: bool) {
        self.batcher().dispatch(self.polled(), more_follow);
    }

    /// Returns librdkafka's latest statistics, which are a few seconds old.
    pub(crate) fn statistics(&self) -> ProducerStatistics {
        *self
            .reports
            .statistics
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Probes the brokers and topics periodically for as long as the producer lives. Nothing else
    /// detects a broker that freezes while no record is in flight.
    pub(crate) fn watch(&self, topics: &WatchedTopics) -> watch::Receiver<KafkaHealth> {
        let (sender, answers) = watch::channel(KafkaHealth::default());
        let producer = self.inner.as_ref().map(Arc::downgrade).unwrap_or_default();
        let topics = topics.clone();
        tokio::spawn(async move {
            let mut interval = WATCH_INTERVAL;
            let mut outage: Option<(Instant, Throttle)> = None;
            loop {
                tokio::time::sleep(interval).await;
                let Some(producer) = producer.upgrade() else {
                    return;
                };
                let topics = topics.all();
                let asked =
                    tokio::task::spawn_blocking(move || KafkaHealth::probe(&producer, &topics));
                let answer = asked.await.unwrap_or_default();
                interval = if answer.fault.is_none() {
                    WATCH_INTERVAL
                } else {
                    WATCH_INTERVAL_AFTER_FAILURE
                };
                match (&answer.fault, &mut outage) {
                    (None, _) => outage = None,
                    // The session logs the start of the outage.
                    (Some(_), None) => outage = Some((Instant::now(), Throttle::after(""))),
                    (Some(fault), Some((since, log))) => {
                        if log.allows("") {
                            tracing::warn!(
                                ready = false,
                                seconds = since.elapsed().as_secs(),
                                "events still cannot be delivered: {fault}"
                            );
                        }
                    }
                }
                sender.send_if_modified(|before| {
                    let changed = !before.has_same_fault(&answer);
                    *before = answer;
                    changed
                });
            }
        });
        answers
    }

    /// Returns a transient error if the client has permanently lost its brokers and must be
    /// replaced.
    pub(crate) fn check(&self) -> Result<()> {
        self.reports.context.broker_loss.check()
    }

    /// Finds out in the background whether the client follows a fenced broker, which would never
    /// acknowledge a record. [`Producer::check`] then fails.
    pub(crate) fn suspect_fenced_broker(&self, topic: Option<String>) {
        let (client, kafka) = (self.shared(), Arc::clone(&self.kafka));
        tokio::task::spawn_blocking(move || {
            if fenced::is_misled(client.client(), &kafka, topic.as_deref(), fenced::TIMEOUT) {
                client.queue().context.broker_loss.mark_lost();
            }
        });
    }

    /// Returns a transient error if a batch waits for a topic that does not exist; the topic must
    /// then be resolved or created again. librdkafka would keep the batch forever: pausing a
    /// partition marks it as desired, so it outlives its topic
    /// (`rd_kafka_topic_partition_cnt_update`).
    pub(crate) fn check_topics(&self, answer: &KafkaHealth) -> Result<()> {
        match answer
            .deleted
            .iter()
            .chain(&answer.missing)
            .find(|topic| self.batcher().has_unresolved(topic))
        {
            Some(topic) => Err(Error::transient(format!(
                "topic {topic} does not exist and might have been deleted"
            ))),
            None => Ok(()),
        }
    }

    /// Chooses who polls librdkafka. If `enabled`, the caller does, by calling
    /// [`Producer::take_reports`] often. Otherwise a background thread polls, and the caller waits
    /// on [`Producer::reported`].
    pub(crate) fn set_caller_polls(&self, enabled: bool) {
        self.polled().set_caller_polls(enabled);
    }

    /// Waits until there are delivery reports, or a lingering batch is due for
    /// [`Producer::dispatch`]. Cancel-safe.
    pub(crate) async fn reported(&self) {
        let reported = self.reports.ready.notified();
        let due = self.batcher().lingers_until();
        match due {
            Some(due) => drop(tokio::time::timeout_at(due.into(), reported).await),
            None => reported.await,
        }
    }

    /// Appends all available delivery reports to `into`, in order of arrival.
    pub(crate) fn take_reports(&self, into: &mut Vec<Report>) {
        let served = self.polled();
        loop {
            let before = into.len();
            if served.caller_polls.load(Ordering::Relaxed) {
                served.inner.poll(Duration::ZERO); // handles the reports of one Produce response
            }
            let mut reports = self
                .reports
                .reports
                .lock()
                .unwrap_or_else(std::sync::PoisonError::into_inner);
            into.append(&mut reports);
            drop(reports);
            if into.len() == before {
                return;
            }
            let mut batcher = self.batcher();
            into[before..]
                .iter()
                .for_each(|report| batcher.report(report));
        }
    }

    /// Stops sending: discards queued records and abandons those in flight. The wait is limited,
    /// because librdkafka waits for all its threads, and one can be stuck in a DNS lookup. Such a
    /// thread sends nothing meanwhile.
    pub(crate) fn purge(&self) {
        self.batcher().close();
        let (Some(served), (done, purged)) = (self.inner.clone(), mpsc::channel()) else {
            return;
        };
        let purge = move || {
            served
                .inner
                .purge(PurgeConfig::default().queue().inflight());
            let _ = done.send(());
        };
        // If no thread can be spawned, the records are discarded when the session drops the
        // producer.
        if std::thread::Builder::new()
            .name("kafka purge".to_owned())
            .spawn(purge)
            .is_ok()
        {
            let _ = purged.recv_timeout(PURGE_TIMEOUT);
        }
    }
}

/// Returns the number of brokers in the cluster, or 1 if it is unknown. `topic` keeps the response small.
async fn count_brokers(producer: Arc<PolledProducer>, topic: Option<String>) -> usize {
    let count = move || {
        Some(
            producer
                .client()
                .fetch_metadata(topic.as_deref(), REQUEST_TIMEOUT)
                .ok()?
                .brokers()
                .len(),
        )
    };
    tokio::task::spawn_blocking(count)
        .await
        .ok()
        .flatten()
        .unwrap_or(1)
}

/// The topics that the health probe checks, each with whether it must exist. A topic that was
/// discovered from an event need not exist until the next event is routed to it.
#[derive(Debug, Clone, Default)]
pub(crate) struct WatchedTopics(Arc<Mutex<BTreeMap<String, bool>>>);

impl WatchedTopics {
    pub(crate) fn add(&self, topic: String, is_required: bool) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(topic, is_required);
    }

    fn all(&self) -> BTreeMap<String, bool> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// The result of one periodic probe of the brokers and topics.
#[derive(Debug, Clone, Default)]
pub(crate) struct KafkaHealth {
    /// The reason why events cannot be delivered, if there is one.
    pub fault: Option<String>,
    /// Whether `fault` is that a broker does not answer.
    is_unreachable: bool,
    /// The partition count of each topic whose metadata was received.
    pub partitions: Vec<(String, i32)>,
    /// Deleted topics that are not needed until the next event is routed to them.
    pub deleted: Vec<String>,
    /// Required topics that do not exist.
    pub missing: Vec<String>,
    /// The throttle time, if a broker quota is throttling the producer.
    pub throttle_time: Option<Duration>,
}

impl KafkaHealth {
    fn probe(producer: &PolledProducer, topics: &BTreeMap<String, bool>) -> Self {
        let client = producer.client();
        let errors = producer.broker_errors();
        let mut answer = KafkaHealth {
            throttle_time: errors.throttle_time(),
            ..KafkaHealth::default()
        };
        let unreachable = |answer, has_metadata| KafkaHealth {
            fault: Some(format!("{NO_ANSWER}: {}", errors.cause(has_metadata))),
            is_unreachable: true,
            ..answer
        };
        if topics.is_empty() && ping(client, errors, WATCH_TIMEOUT).is_err() {
            return unreachable(answer, false);
        }
        // Probe only those leaders for which librdkafka has reported a connection error.
        let mut checked = BTreeSet::new();
        for (topic, is_required) in topics {
            let Ok(metadata) = client.fetch_metadata(Some(topic), WATCH_TIMEOUT) else {
                return unreachable(answer, false);
            };
            checked.extend(
                metadata
                    .brokers()
                    .iter()
                    .map(|b| b.id())
                    .filter(|id| !errors.has_recent_error(*id)),
            );
            let found = metadata.topics().iter().find(|t| t.name() == topic);
            match found.map(|found| (found, found.error(), found.partitions())) {
                Some((found, None, partitions)) if !partitions.is_empty() => {
                    let count = i32::try_from(partitions.len()).unwrap_or(i32::MAX);
                    answer.partitions.push((topic.clone(), count));
                    if has_unreachable_leader(client, found, &mut checked, WATCH_TIMEOUT) {
                        return unreachable(answer, true);
                    }
                }
                _ if !is_required => answer.deleted.push(topic.clone()),
                Some((_, Some(error), _))
                    if RDKafkaErrorCode::from(error)
                        != RDKafkaErrorCode::UnknownTopicOrPartition =>
                {
                    answer.fault = Some(format!(
                        "could not read the metadata of topic {topic}: {}",
                        RDKafkaErrorCode::from(error)
                    ));
                }
                _ => {
                    answer.fault = Some(format!("topic {topic} no longer exists; recreate it"));
                    answer.missing.push(topic.clone());
                }
            }
        }
        answer
    }

    /// Returns whether two probes found the same fault. All outages count as the same, because
    /// their error texts vary between probes.
    fn has_same_fault(&self, other: &KafkaHealth) -> bool {
        self.fault == other.fault || self.is_unreachable && other.is_unreachable
    }
}

/// Kafka's default `max.message.bytes`.
const DEFAULT_LIMIT_BYTES: usize = 1_048_588;

/// The client's size limit if a topic's limit is unknown, so that the broker decides. A broker
/// disconnects on a request above `socket.request.max.bytes` (100 MiB), and librdkafka would retry
/// it forever.
const UNKNOWN_LIMIT_BYTES: usize = 100_000_000;
/// librdkafka's default `message.max.bytes` and `batch.size`.
const CLIENT_LIMIT_BYTES: usize = 1_000_000;

/// The range of the topics' batch size limits.
#[derive(Clone, Copy)]
struct TopicSizeLimits {
    /// The largest batch size that every topic accepts.
    smallest: usize,
    /// The largest batch size that any topic accepts.
    largest: usize,
    /// Whether the limit of every topic could be read.
    are_known: bool,
}

impl TopicSizeLimits {
    const DEFAULT: TopicSizeLimits = TopicSizeLimits {
        smallest: DEFAULT_LIMIT_BYTES,
        largest: DEFAULT_LIMIT_BYTES,
        are_known: true,
    };

    fn of(
        kafka: &KafkaConfig,
        topics: &BTreeMap<String, TopicDescription>,
        settings: &BTreeMap<String, TopicSettings>,
    ) -> Self {
        // librdkafka's mock broker reports no limits, so librdkafka's default applies.
        let unknown = if kafka.brokers_report_limits {
            UNKNOWN_LIMIT_BYTES
        } else {
            CLIENT_LIMIT_BYTES
        };
        let limit = |facts: &TopicDescription| facts.max_message_bytes;
        let batch = |(name, facts): (&String, &TopicDescription)| {
            settings
                .get(name)
                .and_then(TopicSettings::batch_bytes)
                .or(limit(facts))
                .unwrap_or(CLIENT_LIMIT_BYTES)
        };
        let discovers_topics = kafka.has_dynamic_topics;
        TopicSizeLimits {
            smallest: topics
                .iter()
                .map(batch)
                .chain(discovers_topics.then_some(CLIENT_LIMIT_BYTES))
                .min()
                .unwrap_or(CLIENT_LIMIT_BYTES),
            largest: topics
                .values()
                .map(|facts| limit(facts).unwrap_or(unknown))
                .chain(discovers_topics.then_some(unknown))
                .max()
                .unwrap_or(unknown),
            are_known: !topics.is_empty() && topics.values().all(|facts| limit(facts).is_some()),
        }
    }
}

fn producer_config(
    kafka: &KafkaConfig,
    worker: &WorkerConfig,
    limits: TopicSizeLimits,
) -> Result<ClientConfig> {
    let mut config = client_config(kafka)?;
    defaults(&mut config, worker, limits);
    for (name, value) in &kafka.properties {
        config.set(name, value);
    }
    if kafka
        .properties
        .get("batch.size")
        .is_some_and(|given| given.parse().is_ok_and(|n: usize| n > limits.smallest))
    {
        config.set("batch.size", limits.smallest.to_string()); // a batch over the limit fails as a whole
    }
    fixed(&mut config);
    Ok(config)
}

fn client_limit_bytes(config: &ClientConfig) -> usize {
    config
        .get("message.max.bytes")
        .and_then(|n| n.parse().ok())
        .unwrap_or(CLIENT_LIMIT_BYTES)
}

/// Returns the `message.max.bytes` that a worker's producer would use for these topics.
pub(crate) fn max_message_bytes(
    kafka: &KafkaConfig,
    worker: &WorkerConfig,
    topics: &BTreeMap<String, TopicDescription>,
) -> Result<usize> {
    Ok(client_limit_bytes(&producer_config(
        kafka,
        worker,
        TopicSizeLimits::of(kafka, topics, &BTreeMap::new()),
    )?))
}

/// Sets the producer properties that `[kafka.properties]` may override.
fn defaults(config: &mut ClientConfig, worker: &WorkerConfig, limits: TopicSizeLimits) {
    let largest = limits.largest.max(CLIENT_LIMIT_BYTES);
    config
        // Leaves a margin for the key and headers, so that the broker's limit is the one that
        // applies.
        .set(
            "message.max.bytes",
            (largest + 4096).min(1_000_000_000).to_string(),
        )
        .set(
            "batch.size",
            limits.smallest.min(CLIENT_LIMIT_BYTES).to_string(),
        )
        // The in-flight window bounds the queue, but delivery reports can lag behind it.
        .set(
            "queue.buffering.max.messages",
            worker
                .window_events
                .saturating_mul(2)
                .clamp(1000, 2_000_000)
                .to_string(),
        )
        .set(
            "queue.buffering.max.kbytes",
            (worker.window_bytes / 1024 * 2 + 1_048_576)
                .min(2_097_151)
                .to_string(),
        )
        .set("max.in.flight.requests.per.connection", "5");
}

/// Sets the producer properties that the delivery guarantee depends on, which cannot be overridden
/// (librdkafka, CONFIGURATION.md).
fn fixed(config: &mut ClientConfig) {
    config
        .set("acks", "all")
        .set("enable.idempotence", "true")
        // Without this, librdkafka continues after a permanent failure, and a replay reorders a
        // key's events.
        .set("enable.gapless.guarantee", "true")
        // Never time a record out: the worker waits, and reports that it is blocked.
        .set("message.timeout.ms", "0")
        // Records linger in the batcher; a batch that reaches librdkafka is complete.
        .set("linger.ms", "0");
    config.set(HIGH_WATERMARK.0, HIGH_WATERMARK.1);
    BrokerLoss::enable_statistics(config);
}
