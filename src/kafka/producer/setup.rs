//! Creates the producer, with the size limits that its topics require.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::config::ClientConfig;

use super::connections::Writer;
use super::delivery_errors::RejectionContext;
use super::engine::Engine;
use super::observer::{Observer, observer_config};
use super::polled::PolledProducer;
use super::reports::ReportQueue;
use super::{FIXED_PROPERTIES, Producer, fenced, statistics};
use crate::config::{Config, KafkaConfig, SenderKind};
use crate::core::Step;
use crate::core::batches::BatchLimits;
use crate::core::record::TopicMetadata;
use crate::error::{Result, blocking};
use crate::kafka::admin::cluster::Cluster;
use crate::kafka::admin::metadata::{self, Leaders};
use crate::kafka::admin::tools;
use crate::kafka::admin::topics::{ClusterMetadata, DEFAULT_LIMIT_BYTES, TopicDescription};
use crate::kafka::client::broker_errors::ConnectionFailure;
use crate::kafka::client::{REQUEST_TIMEOUT, bootstrap, with_properties};
use crate::kafka::librdkafka::{Clients, end_txn};
use crate::kafka::reading::offsets::HIGH_WATERMARK;
use crate::kafka::sender::trial::{self, TriedLeader};
use crate::kafka::sender::{Sender, Shared};
use crate::kafka::workarounds::broker_loss::STATISTICS_INTERVAL_MS;

/// The default `transaction.timeout.ms`: how long `read_committed` consumers are blocked if a
/// worker is killed and none takes over.
const TRANSACTION_TIMEOUT_MS: usize = 30_000;
/// Bytes reserved for a Produce request's fixed fields and topic name, which librdkafka counts
/// against `batch.size`.
const REQUEST_OVERHEAD_BYTES: usize = 512;
const IN_FLIGHT: &str = "max.in.flight.requests.per.connection";
/// The most that an idempotent producer allows.
const IN_FLIGHT_REQUESTS: usize = 5;
/// Batches queued per connection beyond `max.in.flight`, so that a connection never waits for the next
/// one. On saturated brokers, a lower limit saves requests but no time: the events wait here instead.
const SPARE_BATCHES: usize = 4;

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
    const DEFAULT: Self = TopicSizeLimits {
        smallest: DEFAULT_LIMIT_BYTES,
        largest: DEFAULT_LIMIT_BYTES,
        are_known: true,
    };

    fn of(kafka: &KafkaConfig, topics: &BTreeMap<String, TopicDescription>) -> Self {
        // librdkafka's mock broker reports no limits, so librdkafka's default applies.
        let unknown = if kafka.brokers_report_limits {
            UNKNOWN_LIMIT_BYTES
        } else {
            CLIENT_LIMIT_BYTES
        };
        // The limits of a topic that is discovered later are unknown.
        let undiscovered =
            (kafka.has_dynamic_topics || topics.is_empty()).then(TopicDescription::default);
        let mut limits = TopicSizeLimits {
            smallest: usize::MAX,
            largest: 0,
            are_known: !topics.is_empty()
                && topics
                    .values()
                    .all(|topic| topic.max_message_bytes.is_some()),
        };
        for topic in topics.values().chain(&undiscovered) {
            limits.smallest = limits
                .smallest
                .min(topic.batch_bytes().unwrap_or(CLIENT_LIMIT_BYTES));
            limits.largest = limits
                .largest
                .max(topic.max_message_bytes.unwrap_or(unknown));
        }
        limits
    }
}

impl Producer {
    /// Creates a producer that sends with librdkafka, as all but the streaming session's do.
    pub(crate) async fn connect(
        settings: &Config,
        transactional_id: Option<String>,
    ) -> Result<(Self, ClusterMetadata)> {
        Self::connect_with(SenderKind::Librdkafka, settings, transactional_id).await
    }

    /// Creates the producer, and fetches the cluster id and the metadata of the configured topics.
    ///
    /// The client is created first, with Kafka's default size limits, because librdkafka needs half
    /// a second to get its producer id (it asks before a broker is connected, and again 500 ms
    /// later). It is recreated if the topics have other limits.
    ///
    /// With a `transactional.id`, nothing can be sent before [`Producer::fence`].
    pub(crate) async fn connect_with(
        kind: SenderKind,
        settings: &Config,
        transactional_id: Option<String>,
    ) -> Result<(Self, ClusterMetadata)> {
        let kafka = &settings.kafka;
        let sending = |limits| producer_config(settings, limits, transactional_id.as_deref());
        let config_for = |limits| match kind {
            SenderKind::Librdkafka => sending(limits),
            SenderKind::Builtin => observer_config(kafka),
        };
        let assumed = config_for(TopicSizeLimits::DEFAULT)?;
        let mut client = PolledProducer::start(&assumed, kafka)?;
        let cluster = Cluster::through(&client)
            .preflight(settings.topics())
            .await?;
        // Naming a topic keeps the response small.
        let (asked, topic) = (client.clone(), cluster.topics.keys().next().cloned());
        let brokers = blocking("counts the brokers", move || {
            metadata::fetch(&asked, topic.as_deref(), REQUEST_TIMEOUT)
                .map_or(1, |found| found.brokers().len())
        })
        .await?;
        let limits = TopicSizeLimits::of(kafka, &cluster.topics);
        let config = config_for(limits)?;
        if config.config_map() != assumed.config_map() {
            client = PolledProducer::start(&config, kafka)?;
        }
        let sending = sending(limits)?;
        let (batches, max_message_bytes) = (
            batch_limits(&sending, brokers, kafka),
            client_limit_bytes(&sending),
        );
        let reports = client.context().deliveries.clone();
        let engine = match kind {
            SenderKind::Librdkafka => {
                let clients = Clients::new(
                    client.clone(),
                    sending,
                    batches,
                    batches_per_connection(kafka),
                );
                Engine::Librdkafka(Box::new(clients))
            }
            SenderKind::Builtin => {
                let id = cluster.cluster.clone();
                let sender = Sender::start(sending, batches, kafka.clone(), reports.clone(), id);
                Engine::Builtin(sender.await?)
            }
        };
        let producer = Producer {
            engine,
            reports,
            observer: Observer::new(client, &config),
            observer_config: config,
            transactional_id,
            max_message_bytes,
            alone_over_bytes: limits.smallest,
            knows_limits: limits.are_known,
            topic_limits: BTreeMap::new(),
        };
        producer.describe_topics(cluster.topics.clone());
        Ok((producer, cluster))
    }

    /// Returns whether a new producer might have bootstrapped from a fenced broker, which its
    /// replacement would not. `topic` keeps the responses small.
    pub(crate) async fn should_bootstrap_again(&self, topic: Option<String>) -> Result<bool> {
        let client = self.observer.client();
        let healthy = blocking("compares the brokers' metadata", move || {
            if let Ok(view) = metadata::fetch(&client, topic.as_deref(), fenced::TIMEOUT) {
                fenced::check(&view, &client.kafka, fenced::TIMEOUT);
            }
            bootstrap::healthy(&client.kafka)
        });
        let used = self.observer_config.get("bootstrap.servers");
        Ok(healthy.await?.is_some_and(|list| used != Some(&list)))
    }

    /// Prepares the connections for the partitions of these topics. Call it before their first record
    /// is sent. Without it, librdkafka sends everything through one producer.
    pub(crate) fn spread(&mut self, topics: &Leaders) {
        self.engine.spread(topics);
        self.watch_connections();
    }

    /// Makes the first librdkafka producer the only one. Call it before [`Producer::spread`].
    pub(crate) fn disable_pool(&mut self) {
        self.engine.disable_pool();
    }

    /// Takes note of the partitions' current leaders.
    pub(crate) fn follow_leaders(&mut self, topics: &Leaders) {
        if self.engine.follow_leaders(topics) {
            self.watch_connections();
        }
    }

    fn watch_connections(&self) {
        let writers = self
            .clients()
            .zip(self.engine.needs())
            .map(|(client, needs)| Writer {
                client: Arc::<PolledProducer>::downgrade(&client),
                needs,
            });
        self.observer.connections.lock().producers = writers.collect();
    }

    /// Replaces the client of a producer that has no pool and nothing in flight. Call [`Producer::fence`] again
    /// before the next transaction.
    pub(crate) fn replace_client(&mut self) -> Result<()> {
        let topics = self.reports.rejections().topics.clone();
        let client = self.engine.replace_client()?;
        self.reports = client.context().deliveries.clone();
        self.observer = Observer::new(client, &self.observer_config);
        self.describe_topics(topics);
        Ok(())
    }

    fn describe_topics(&self, topics: BTreeMap<String, TopicDescription>) {
        let _ = self.reports.rejections.set(RejectionContext {
            topics,
            allow: tools::allow(&self.observer.client().kafka, &["Write"]),
            ..Default::default()
        });
    }

    pub(crate) fn transactional_id(&self) -> Option<String> {
        self.transactional_id.clone()
    }

    /// Fetches the metadata of further topics, omitting those that do not exist.
    pub(crate) async fn fetch_topics(
        &self,
        topics: Vec<String>,
    ) -> Result<BTreeMap<String, TopicDescription>> {
        Ok(Cluster::through(&self.observer.client())
            .existing_topics(topics)
            .await?
            .topics)
    }

    /// Limits the batches of a topic that was discovered at run time to its `max.message.bytes`.
    pub(crate) fn add_topic(&mut self, topic: &TopicMetadata) {
        self.limit_batches(&topic.name, topic.limits.topic.unwrap_or(usize::MAX));
    }

    /// Lowers the size limit of one topic's batches. A larger record is sent alone.
    pub(crate) fn limit_batches(&mut self, topic: &str, bytes: usize) {
        if bytes < self.batch_limit(topic) {
            self.engine.limit_batches(topic, bytes);
            self.topic_limits.insert(topic.to_owned(), bytes);
        }
    }

    /// Returns whether the built-in sender has given up the large requests that `message.max.bytes` allows.
    pub(crate) fn has_reduced_requests(&self) -> bool {
        self.engine
            .builtin()
            .is_some_and(|sender| sender.has_reduced_requests())
    }

    /// Makes the built-in sender give up large requests, as its predecessor has.
    pub(crate) fn reduce_requests(&self) {
        if let Some(sender) = self.engine.builtin() {
            sender.reduce_requests();
        }
    }

    /// Returns the topic that has rejected a batch for its size, and the limit that its batches had.
    pub(crate) fn rejected_size(&self) -> Option<(&str, usize)> {
        let topic = self.reports.rejections().too_large_for.get()?;
        Some((topic, self.batch_limit(topic)))
    }

    /// Returns the step that lets a topic accept the timestamp that it has rejected, if one has.
    pub(crate) fn timestamp_remedy(&self) -> Option<Step> {
        self.reports.rejections().timestamp_remedy.get().cloned()
    }
}

/// Returns the in-flight window, in events and bytes. It is capped at half of librdkafka's queue,
/// so that the queue is never full for long.
pub(crate) fn window(Config { kafka, worker, .. }: &Config) -> (usize, usize) {
    let cap = |window: usize, name, unit| {
        property(kafka, name).map_or(window, |queue| {
            window.min(queue.saturating_mul(unit) / 2).max(1)
        })
    };
    (
        cap(worker.window_events, "queue.buffering.max.messages", 1),
        cap(worker.window_bytes, "queue.buffering.max.kbytes", 1024),
    )
}

/// Returns the `message.max.bytes` that a worker's producer would use for these topics.
pub(crate) fn max_message_bytes(
    settings: &Config,
    topics: &BTreeMap<String, TopicDescription>,
) -> Result<usize> {
    let config = producer_config(settings, TopicSizeLimits::of(&settings.kafka, topics), None)?;
    Ok(client_limit_bytes(&config))
}

/// Works like [`trial::run`].
pub(crate) async fn try_builtin_sender(
    settings: &Config,
    topics: &[Arc<str>],
) -> Result<Vec<Result<TriedLeader, ConnectionFailure>>> {
    Ok(trial::run(&idle_builtin_sender(settings).await?, topics).await)
}

/// Works like [`trial::is_writing_slow`]. It has no transactional id, so it fences no worker.
pub(in crate::kafka) async fn is_writing_slow(settings: &Config, topic: &str) -> Result<bool> {
    let config = producer_config(settings, TopicSizeLimits::DEFAULT, None)?;
    let (kafka, reports) = (settings.kafka.clone(), Arc::<ReportQueue>::default());
    let _ = reports.rejections.set(RejectionContext {
        allow: tools::allow(&kafka, &["Write"]),
        ..Default::default()
    });
    let batches = batch_limits(&config, 1, &kafka);
    let sender = Sender::start(config, batches, kafka, reports.clone(), String::new()).await?;
    trial::is_writing_slow(&sender, &reports, topic).await
}

pub(in crate::kafka) async fn idle_builtin_sender(settings: &Config) -> Result<Shared> {
    let config = producer_config(settings, TopicSizeLimits::DEFAULT, None)?;
    let batches = batch_limits(&config, 1, &settings.kafka);
    trial::prepare(config, batches, settings.kafka.clone()).await
}

fn property(kafka: &KafkaConfig, name: &str) -> Option<usize> {
    kafka.properties.get(name)?.parse().ok()
}

fn client_limit_bytes(config: &ClientConfig) -> usize {
    let limit = config.get("message.max.bytes").and_then(|n| n.parse().ok());
    limit.unwrap_or(CLIENT_LIMIT_BYTES)
}

fn producer_config(
    Config { kafka, worker, .. }: &Config,
    limits: TopicSizeLimits,
    transactional_id: Option<&str>,
) -> Result<ClientConfig> {
    let mut config = with_properties(kafka)?;
    let defaults = [
        // Leaves a margin for the key and headers, so that the broker's limit is the one that applies.
        (
            "message.max.bytes",
            (limits.largest.max(CLIENT_LIMIT_BYTES) + 4096).min(1_000_000_000),
        ),
        ("batch.size", limits.smallest.min(CLIENT_LIMIT_BYTES)),
        // The in-flight window bounds the queue, but delivery reports can lag behind it.
        (
            "queue.buffering.max.messages",
            worker
                .window_events
                .saturating_mul(2)
                .clamp(1000, 2_000_000),
        ),
        (
            "queue.buffering.max.kbytes",
            (worker.window_bytes / 1024 * 2 + 1_048_576).min(2_097_151),
        ),
        (IN_FLIGHT, IN_FLIGHT_REQUESTS),
    ];
    let transaction =
        transactional_id.and(Some(("transaction.timeout.ms", TRANSACTION_TIMEOUT_MS)));
    for (name, value) in defaults.into_iter().chain(transaction) {
        if !kafka.properties.contains_key(name) {
            config.set(name, value.to_string());
        }
    }
    if property(kafka, "batch.size") > Some(limits.smallest) {
        config.set("batch.size", limits.smallest.to_string()); // a batch over the limit fails as a whole
    }
    for (name, value) in FIXED_PROPERTIES.into_iter().chain([HIGH_WATERMARK]) {
        config.set(name, value);
    }
    statistics::enable(&mut config, STATISTICS_INTERVAL_MS);
    if let Some(id) = transactional_id {
        end_txn::configure(config.set("transactional.id", id));
    }
    Ok(config)
}

fn batches_per_connection(kafka: &KafkaConfig) -> usize {
    property(kafka, IN_FLIGHT).unwrap_or(IN_FLIGHT_REQUESTS) + SPARE_BATCHES
}

/// Returns the limits of batches that librdkafka, with this configuration, never has to split
/// (`rd_kafka_msgset_writer_write_msgq`).
fn batch_limits(config: &ClientConfig, brokers: usize, kafka: &KafkaConfig) -> BatchLimits {
    let native = config.create_native_config().ok();
    // librdkafka accepts other notations of a number than Rust does.
    let number = |name| native.as_ref()?.get(name).ok()?.parse::<usize>().ok();
    let number = |name| number(name).unwrap_or(1);
    let length = |name| config.get(name).map_or(0, str::len);
    let overhead = REQUEST_OVERHEAD_BYTES + length("client.id") + length("transactional.id");
    let linger = (kafka.properties.get("linger.ms"))
        // A transaction already batches records, and lingering would delay its commit.
        .filter(|_| config.get("transactional.id").is_none())
        .and_then(|ms| Duration::try_from_secs_f64(ms.trim().parse::<f64>().ok()? / 1e3).ok());
    BatchLimits {
        records: number("batch.num.messages"),
        bytes: number("batch.size")
            .min(number("message.max.bytes"))
            .saturating_sub(overhead),
        in_flight: batches_per_connection(kafka) * brokers.max(1),
        linger: linger.unwrap_or_default(),
    }
}
