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
use super::client::client_config;
use super::end_txn;
use super::lost::Lost;
use super::offsets::HIGH_WATERMARK;
use super::refused::Known;
use super::served::{Queue, Served};
use super::topic_settings::Settings;
use super::topics::{ASK_TIMEOUT, Missing, Preflight, TopicFacts, answers, ask_brokers, has_silent_leader};
use super::{stranded, tools};
use crate::config::{Kafka, Worker};
use crate::core::Diagnostic;
use crate::core::line::Report;
use crate::core::progress::Seq;
use crate::core::router::{Record, TopicName};
use crate::error::{Error, Result};
use crate::kafka::figures::KafkaFigures;
use crate::output::Throttle;

/// How often a broker is asked whether it is there, how long it may take, and how often it is asked
/// once none has answered: so a frozen one shows within 8 s.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
const WATCH_INTERVAL_SILENT: Duration = Duration::from_secs(1);
const SILENT: &str = "Kafka does not answer";
const PURGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Whoever reads committed records waits for so long where a worker was killed and none takes over.
const TRANSACTION_TIMEOUT_MS: &str = "30000";

/// One session's producer. After a failed delivery it is dropped with everything in it and a new
/// one starts from the persisted position: a message is never sent again alone.
pub(crate) struct Producer {
    /// `Some` until it is dropped.
    inner: Option<Arc<Served>>,
    reports: Arc<Queue>,
    /// librdkafka's `message.max.bytes` in force.
    pub max_message_bytes: usize,
    /// See [`crate::core::line::Bounds`].
    pub alone_over_bytes: usize,
    /// Whether the topics' size limits are known.
    pub knows_limits: bool,
    batcher: Mutex<Batcher>,
    config: ClientConfig,
    /// A commit that took less time was not retried.
    pub(super) retry_backoff: Duration,
    /// A larger record is oversized: see [`Producer::add_topic`].
    topic_limits: BTreeMap<String, usize>,
}

/// The window, in events and bytes, that fits librdkafka's queue: half of it, so that the queue is
/// never full for long.
pub(crate) fn window(kafka: &Kafka, worker: &Worker) -> (usize, usize) {
    let given = |name: &str| kafka.properties.get(name).and_then(|n| n.parse::<usize>().ok());
    let half =
        |window: usize, queue: Option<usize>| queue.map_or(window, |queue| window.min(queue / 2).max(1));
    let kbytes = given("queue.buffering.max.kbytes");
    (
        half(worker.window_events, given("queue.buffering.max.messages")),
        half(worker.window_bytes, kbytes.map(|kbytes| kbytes.saturating_mul(1024))),
    )
}

impl Drop for Producer {
    /// Destroying a client blocks, and must not hold up what else there is to do.
    fn drop(&mut self) {
        let inner = self.inner.take();
        tokio::task::spawn_blocking(move || drop(inner));
    }
}

impl Producer {
    /// Builds the producer, and asks the brokers about the topics beside it.
    ///
    /// The producer comes first, with the limits that topics usually have, because librdkafka needs
    /// half a second for its producer id (it asks before a broker is connected, and again 500 ms
    /// later); for topics with other limits it is built again.
    ///
    /// With a `transactional.id`, nothing can be sent before [`Producer::fence`].
    ///
    /// # Errors
    /// As [`super::preflight`].
    pub(crate) async fn with_transactions(
        kafka: &Kafka,
        worker: &Worker,
        topics: Vec<String>,
        transactional_id: Option<String>,
    ) -> Result<(Self, Preflight)> {
        let of_limits = |limits| {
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
        let mut config = of_limits(Limits::USUAL)?;
        let mut reports = Queue::of(kafka);
        let inner = Served::start(&config, kafka, &reports)?;
        let (mut inner, facts, settings) =
            ask_brokers(inner, None, kafka, topics, ASK_TIMEOUT, Missing::IsToldAtOnce).await?;
        let brokers = count_brokers(Arc::clone(&inner), facts.topics.keys().next().cloned()).await;
        let limits = Limits::of(kafka, &facts.topics, &settings);
        let fitting = of_limits(limits)?;
        if fitting.config_map() != config.config_map() {
            config = fitting;
            reports = Queue::of(kafka);
            let unfit = std::mem::replace(&mut inner, Served::start(&config, kafka, &reports)?);
            tokio::task::spawn_blocking(move || drop(unfit));
        }
        reports.ears.heard.speak_up();
        if transactional_id.is_some() {
            stranded::watch(&inner, kafka);
        }
        let max_message_bytes = client_limit_bytes(&config);
        let _ = reports.known.set(Arc::new(Known {
            denied: Default::default(),
            topics: settings,
            client_bytes: max_message_bytes,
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
            topic_limits: BTreeMap::new(),
        };
        Ok((producer, facts))
    }

    pub(crate) fn transactional_id(&self) -> Option<String> {
        self.config.get("transactional.id").map(str::to_owned)
    }

    /// Replaces the client of a producer that has nothing in flight. Its transactions need [`Producer::fence`] again.
    ///
    /// # Errors
    /// When the client cannot be created.
    pub(crate) fn replace_client(&mut self, kafka: &Kafka) -> Result<()> {
        let reports = Queue::of(kafka);
        let old = self.inner.replace(Served::start(&self.config, kafka, &reports)?);
        tokio::task::spawn_blocking(move || drop(old));
        reports.ears.heard.speak_up();
        let _ = reports.known.set(self.reports.known.get().cloned().unwrap_or_default());
        stranded::watch(&self.shared(), kafka);
        self.reports = reports;
        self.batcher().new_client();
        Ok(())
    }

    /// Keeps the batches of a topic that an event has led to within its `max.message.bytes`.
    pub(crate) fn add_topic(&mut self, topic: &TopicName) {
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
        self.topic_limits.get(topic).copied().unwrap_or(self.alone_over_bytes)
    }

    /// Returns the topic that has rejected a batch for its size, and the limit that its batches had.
    pub(crate) fn rejected_size(&self) -> Option<(&str, usize)> {
        self.reports.too_large_for.get().map(|topic| (topic.as_str(), self.batch_limit(topic)))
    }

    /// Returns the diagnostic of a failed delivery, which the core reports as a line.
    pub(crate) fn diagnose(&self, line: String) -> Diagnostic {
        let denied = self.reports.known.get().and_then(|known| known.denied.get());
        denied.filter(|denied| denied.to_string() == line).cloned().unwrap_or_else(|| line.into())
    }

    /// What the brokers say of more topics; of those that are there.
    ///
    /// # Errors
    /// A wait when no broker answers.
    pub(crate) async fn ask(
        &self,
        kafka: &Kafka,
        topics: Vec<String>,
    ) -> Result<BTreeMap<String, TopicFacts>> {
        let Some(served) = self.inner.clone() else { return Ok(BTreeMap::new()) };
        let asked = ask_brokers(served, None, kafka, topics, ASK_TIMEOUT, Missing::IsLeftOut).await?;
        Ok(asked.1.topics)
    }

    pub(super) fn shared(&self) -> Arc<Served> {
        Arc::clone(self.inner.as_ref().expect("the client exists until the producer is dropped"))
    }

    pub(super) fn batcher(&self) -> MutexGuard<'_, Batcher> {
        self.batcher.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn served(&self) -> &Served {
        self.inner.as_ref().expect("the client exists until the producer is dropped")
    }

    /// Queues a copy of a record for [`Producer::dispatch`]. Its outcome arrives as a report.
    pub(crate) fn send(&self, seq: Seq, record: &Record<'_>) {
        self.batcher().push(seq, record, record.batch_bytes > self.batch_limit(record.topic));
    }

    /// Passes queued records to librdkafka. Call it after [`Producer::send`] and [`Producer::take_reports`], before
    /// waiting for anything. `more_follow`: the caller is about to send more records and to call this again.
    pub(crate) fn dispatch(&self, more_follow: bool) {
        if let Some(failure) = self.batcher().dispatch(self.served(), more_follow) {
            self.reports.push(failure);
        }
    }

    /// librdkafka's own figures, a few seconds old.
    pub(crate) fn figures(&self) -> KafkaFigures {
        *self.reports.figures.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// What Kafka says of the topics, asked now and then for as long as the producer lives: a broker
    /// that freezes while nothing is in flight shows in no other way.
    pub(crate) fn watch(&self, topics: &Watched) -> watch::Receiver<Answer> {
        let (told, answers) = watch::channel(Answer::default());
        let producer = self.inner.as_ref().map(Arc::downgrade).unwrap_or_default();
        let topics = topics.clone();
        tokio::spawn(async move {
            let mut interval = WATCH_INTERVAL;
            let mut outage: Option<(Instant, Throttle)> = None;
            loop {
                tokio::time::sleep(interval).await;
                let Some(producer) = producer.upgrade() else { return };
                let topics = topics.all();
                let asked = tokio::task::spawn_blocking(move || Answer::ask(&producer, &topics));
                let answer = asked.await.unwrap_or_default();
                interval = if answer.fault.is_none() { WATCH_INTERVAL } else { WATCH_INTERVAL_SILENT };
                match (&answer.fault, &mut outage) {
                    (None, _) => outage = None,
                    // The session logs the beginning.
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
                told.send_if_modified(|before| {
                    let changed = !before.is_like(&answer);
                    *before = answer;
                    changed
                });
            }
        });
        answers
    }

    /// # Errors
    /// A wait when this one will never send anything any more.
    pub(crate) fn check(&self) -> Result<()> {
        self.reports.ears.lost.check()
    }

    /// Fails if a batch waits for a topic that does not exist. librdkafka would keep it for ever: pausing a partition
    /// marks it as desired, and then it outlives its topic (`rd_kafka_topic_partition_cnt_update`).
    ///
    /// # Errors
    /// A wait, after which the topic is to be resolved or created again.
    pub(crate) fn check_topics(&self, answer: &Answer) -> Result<()> {
        match answer.gone.iter().chain(&answer.missing).find(|topic| self.batcher().has_unresolved(topic)) {
            Some(topic) => Err(Error::wait(format!("topic {topic} does not exist and might have been deleted"))),
            None => Ok(()),
        }
    }

    /// Whether [`Producer::take_reports`] looks for them itself, again and again. Else somebody waits for
    /// [`Producer::reported`].
    pub(crate) fn look_often(&self, often: bool) {
        self.served().let_session(often);
    }

    /// Waits until there are reports, or a lingering batch is due for [`Producer::dispatch`]; cancel-safe.
    pub(crate) async fn reported(&self) {
        let (reported, due) = (self.reports.ready.notified(), self.batcher().lingers_until());
        match due {
            Some(due) => drop(tokio::time::timeout_at(due.into(), reported).await),
            None => reported.await,
        }
    }

    /// Takes all reports that are there, in the order in which they came.
    pub(crate) fn take_reports(&self, into: &mut Vec<Report>) {
        let served = self.served();
        loop {
            let before = into.len();
            if served.by_session.load(Ordering::Relaxed) {
                served.producer.poll(Duration::ZERO); // takes the reports of one answer of a broker
            }
            let mut reports = self.reports.reports.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            into.append(&mut reports);
            drop(reports);
            if into.len() == before {
                return;
            }
            let mut batcher = self.batcher();
            into[before..].iter().for_each(|report| batcher.report(report));
        }
    }

    /// Stops sending: drops what is queued and forgets what is in flight. librdkafka waits for each of its
    /// threads, and one that looks up a name may take very long: it sends nothing meanwhile.
    pub(crate) fn purge(&self) {
        self.batcher().close();
        let (Some(served), (done, purged)) = (self.inner.clone(), mpsc::channel()) else { return };
        let purge = move || {
            served.producer.purge(PurgeConfig::default().queue().inflight());
            let _ = done.send(());
        };
        // Without a thread it ends with the session.
        if std::thread::Builder::new().name("kafka purge".to_owned()).spawn(purge).is_ok() {
            let _ = purged.recv_timeout(PURGE_TIMEOUT);
        }
    }
}

/// Returns the number of brokers in the cluster, or 1 if it is unknown. `topic` keeps the response small.
async fn count_brokers(served: Arc<Served>, topic: Option<String>) -> usize {
    let count =
        move || Some(served.client().fetch_metadata(topic.as_deref(), ASK_TIMEOUT).ok()?.brokers().len());
    tokio::task::spawn_blocking(count).await.ok().flatten().unwrap_or(1)
}

/// The topics that are asked about while the stream runs, and whether each has to be there: those that events have led
/// to need not until the next one does.
#[derive(Debug, Clone, Default)]
pub(crate) struct Watched(Arc<Mutex<BTreeMap<String, bool>>>);

impl Watched {
    pub(crate) fn add(&self, topic: String, has_to_be_there: bool) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(topic, has_to_be_there);
    }

    fn all(&self) -> BTreeMap<String, bool> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// What Kafka says when it is asked while the stream runs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Answer {
    /// Why events cannot get through.
    pub fault: Option<String>,
    /// The fault is that a broker does not answer.
    is_silent: bool,
    /// Of each topic, as far as it was told.
    pub partitions: Vec<(String, i32)>,
    /// Topics that have been there, and need not be until the next event leads to them.
    pub gone: Vec<String>,
    /// Topics that have to exist, and do not.
    pub missing: Vec<String>,
    /// By a quota, for so long at a time.
    pub held_back: Option<Duration>,
}

impl Answer {
    fn ask(producer: &Served, topics: &BTreeMap<String, bool>) -> Self {
        let (client, heard) = (producer.client(), producer.heard());
        let mut answer = Answer { held_back: heard.held_back(), ..Answer::default() };
        let silent = |answer, told| Answer {
            fault: Some(format!("{SILENT}: {}", heard.cause(told))),
            is_silent: true,
            ..answer
        };
        if topics.is_empty() && answers(client, heard, WATCH_TIMEOUT).is_err() {
            return silent(answer, false);
        }
        // Only those are asked of whom librdkafka complains.
        let mut asked = BTreeSet::new();
        for (topic, has_to_be_there) in topics {
            let Ok(metadata) = client.fetch_metadata(Some(topic), WATCH_TIMEOUT) else {
                return silent(answer, false);
            };
            asked.extend(metadata.brokers().iter().map(|b| b.id()).filter(|id| !heard.complains_of(*id)));
            let found = metadata.topics().iter().find(|t| t.name() == topic);
            match found.map(|found| (found, found.error(), found.partitions())) {
                Some((found, None, partitions)) if !partitions.is_empty() => {
                    let count = i32::try_from(partitions.len()).unwrap_or(i32::MAX);
                    answer.partitions.push((topic.clone(), count));
                    if has_silent_leader(client, found, &mut asked, WATCH_TIMEOUT) {
                        return silent(answer, true);
                    }
                }
                _ if !has_to_be_there => answer.gone.push(topic.clone()),
                Some((_, Some(error), _))
                    if RDKafkaErrorCode::from(error) != RDKafkaErrorCode::UnknownTopicOrPartition =>
                {
                    answer.fault = Some(format!("could not read the metadata of topic {topic}: {}", RDKafkaErrorCode::from(error)));
                }
                _ => {
                    answer.fault = Some(format!("topic {topic} no longer exists; recreate it"));
                    answer.missing.push(topic.clone());
                }
            }
        }
        answer
    }

    /// Whether nothing new is to be told: during an outage each look may hear something else.
    fn is_like(&self, other: &Answer) -> bool {
        self.fault == other.fault || self.is_silent && other.is_silent
    }
}

/// `max.message.bytes` of a topic whose broker has the default.
const USUAL_LIMIT_BYTES: usize = 1_048_588;

/// What a client takes where a topic does not tell its limit, and so the broker has to judge. A broker hangs up on a
/// larger request (`socket.request.max.bytes`, 100 MiB), and would be asked again and again.
const UNKNOWN_LIMIT_BYTES: usize = 100_000_000;
/// librdkafka's own `message.max.bytes` and `batch.size`.
const CLIENT_LIMIT_BYTES: usize = 1_000_000;

/// How large a batch may be for the topics.
#[derive(Clone, Copy)]
struct Limits {
    /// Every topic takes one of this size.
    smallest: usize,
    /// None takes a larger one.
    largest: usize,
    /// All of them have told.
    are_known: bool,
}

impl Limits {
    const USUAL: Limits = Limits { smallest: USUAL_LIMIT_BYTES, largest: USUAL_LIMIT_BYTES, are_known: true };

    fn of(
        kafka: &Kafka,
        topics: &BTreeMap<String, TopicFacts>,
        settings: &BTreeMap<String, Settings>,
    ) -> Self {
        // Those of a mock broker are librdkafka's.
        let unknown = if kafka.knows_limits { UNKNOWN_LIMIT_BYTES } else { CLIENT_LIMIT_BYTES };
        let limit = |facts: &TopicFacts| facts.max_message_bytes;
        let batch = |(name, facts): (&String, &TopicFacts)| {
            settings.get(name).and_then(Settings::batch_bytes).or(limit(facts)).unwrap_or(CLIENT_LIMIT_BYTES)
        };
        let met = kafka.meets_topics;
        Limits {
            smallest: topics
                .iter()
                .map(batch)
                .chain(met.then_some(CLIENT_LIMIT_BYTES))
                .min()
                .unwrap_or(CLIENT_LIMIT_BYTES),
            largest: topics
                .values()
                .map(|facts| limit(facts).unwrap_or(unknown))
                .chain(met.then_some(unknown))
                .max()
                .unwrap_or(unknown),
            are_known: !topics.is_empty() && topics.values().all(|facts| limit(facts).is_some()),
        }
    }
}

fn producer_config(kafka: &Kafka, worker: &Worker, limits: Limits) -> Result<ClientConfig> {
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
    config.get("message.max.bytes").and_then(|n| n.parse().ok()).unwrap_or(CLIENT_LIMIT_BYTES)
}

/// `message.max.bytes` of the producer that a worker would make for these topics.
///
/// # Errors
/// When the password file cannot be read.
pub(crate) fn max_message_bytes(
    kafka: &Kafka,
    worker: &Worker,
    topics: &BTreeMap<String, TopicFacts>,
) -> Result<usize> {
    Ok(client_limit_bytes(&producer_config(kafka, worker, Limits::of(kafka, topics, &BTreeMap::new()))?))
}

/// What the operator may change.
fn defaults(config: &mut ClientConfig, worker: &Worker, limits: Limits) {
    let largest = limits.largest.max(CLIENT_LIMIT_BYTES);
    config
        // Room for the key and headers beside the value that the broker's limit is about.
        .set("message.max.bytes", (largest + 4096).min(1_000_000_000).to_string())
        .set("batch.size", limits.smallest.min(CLIENT_LIMIT_BYTES).to_string())
        // The window bounds what is in flight; reports may lag behind it.
        .set(
            "queue.buffering.max.messages",
            worker.window_events.saturating_mul(2).clamp(1000, 2_000_000).to_string(),
        )
        .set(
            "queue.buffering.max.kbytes",
            (worker.window_bytes / 1024 * 2 + 1_048_576).min(2_097_151).to_string(),
        )
        .set("max.in.flight.requests.per.connection", "5");
}

/// What the promise rests on (librdkafka, CONFIGURATION.md).
fn fixed(config: &mut ClientConfig) {
    config
        .set("acks", "all")
        .set("enable.idempotence", "true")
        // Without it librdkafka goes on after a permanent failure, and a replay inverts a key.
        .set("enable.gapless.guarantee", "true")
        // Never give a message up because of time: the stream waits, and says so.
        .set("message.timeout.ms", "0")
        // Records linger in the batcher; a batch that reaches librdkafka is complete.
        .set("linger.ms", "0");
    config.set(HIGH_WATERMARK.0, HIGH_WATERMARK.1);
    Lost::show(config);
}
