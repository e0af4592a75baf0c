//! Publishes stored rows and parked copies through the same driver as the worker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::json;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::{Client, Row};

use crate::catalog::tables::topic;
use crate::config::Config;
use crate::core::aside::Aside;
use crate::core::driver::{Driver, Fault, Goal, NextStep, Outcome, Report};
use crate::core::pgoutput::{Message, Relation, decode};
use crate::core::routing::{Options, Router};
use crate::core::row::{self, Event, Origin, RowFormat};
use crate::core::window::WindowLimits;
use crate::core::{Diagnostic, Poison, Sources, quote};
use crate::error::{Error, Kind, Refusal, Result};
use crate::kafka::transactions::{Committed, TRANSACTION_MAX, WitnessRecord, transactional_id};
use crate::kafka::{self, Preflight, Producer};
use crate::output::{Waiting, note};
use crate::postgres;
use crate::postgres::time::postgres_micros;
use crate::state::facts::identify_by_sql;
use crate::state::parked::Parked;
use crate::state::position;
use crate::stored::rows::Stored;

mod resend;

use resend::{QueuedRow, Resend};

/// A topic that was just made is not known to every broker.
const MADE: Duration = Duration::from_secs(30);
/// How long Kafka may say nothing before that is told.
const SILENCE: Duration = Duration::from_secs(10);

/// With a rate, so much lost time is made up for.
const MAKE_UP: Duration = Duration::from_millis(100);

/// A producer for stored rows. With `delivery = "exactly_once"` it fences off others of the same purpose, once it is used; that
/// of the stream is "".
pub(crate) async fn producer(
    config: &Config,
    client: &Client,
    purpose: &str,
) -> Result<(Producer, Preflight)> {
    let mut id = None;
    if config.kafka.exactly_once {
        let server = identify_by_sql(client).await?;
        id = Some(transactional_id(&server.system.identifier, &config.postgres.slot) + purpose);
    }
    Producer::with_transactions(&config.kafka, &config.worker, config.topics(), id).await
}

/// Publishes stored rows in the order in which they are given.
pub(crate) struct Publisher {
    driver: Driver,
    producer: Producer,
    config: Config,
    began: Instant,
    /// The number of rows that were sent or parked.
    rows: u64,
    /// The tables, and the topics that are known so far.
    sources: Sources,
    /// By table OID.
    formats: BTreeMap<u32, Arc<RowFormat>>,
    /// Topics that cannot be created, each with the reason.
    rejected_topics: Vec<(String, String)>,
    resend: Resend,
    /// Rows are routed, but not sent.
    only_checks: bool,
    placed: BTreeMap<String, i32>,
    reports: Vec<Report>,
    /// With `delivery = "exactly_once"`: whether others are fenced off.
    fenced: Option<bool>,
    /// Least time between two events, and when the next one may go.
    pace: Option<(Duration, Instant)>,
}

impl Publisher {
    /// `rate`: events a second at most.
    pub(crate) fn new(config: &Config, sources: Sources, mut producer: Producer, rate: Option<u32>) -> Self {
        let began = Instant::now();
        Publisher {
            driver: new_driver(config, &sources, Some(&mut producer), false),
            fenced: config.kafka.exactly_once.then_some(false),
            producer,
            config: config.clone(),
            began,
            rows: 0,
            sources,
            formats: BTreeMap::new(),
            rejected_topics: Vec::new(),
            resend: Resend::default(),
            only_checks: false,
            placed: BTreeMap::new(),
            reports: Vec::new(),
            pace: rate.map(|rate| (Duration::from_secs(1) / rate.max(1), began)),
        }
    }

    /// Hands over one row, as soon as there is room for it.
    ///
    /// # Errors
    /// A refusal when it can never be published, a wait when Kafka's producer gave up.
    pub(crate) async fn publish(&mut self, table: &Stored, row: &Row) -> Result<()> {
        let mut insert = Vec::new();
        table.insert(row, &mut insert);
        self.publish_encoded(table, insert).await
    }

    /// Works like [`Publisher::publish`], for the output of [`Stored::insert`].
    pub(crate) async fn publish_encoded(&mut self, table: &Stored, insert: Vec<u8>) -> Result<()> {
        self.keep_pace().await;
        if !self.formats.contains_key(&table.oid) {
            let format = self.bind(table.relation())?;
            self.formats.insert(table.oid, Arc::new(format));
        }
        self.resend.pending.push_back(QueuedRow { format: Arc::clone(&self.formats[&table.oid]), insert });
        self.send_pending(false).await
    }

    fn bind(&self, relation: Relation) -> Result<RowFormat> {
        let table = format!("{}.{}", relation.schema, relation.name);
        let format = self
            .driver
            .router
            .bind(relation)
            .ok_or_else(|| Error::bug(format!("{table} is not a configured outbox table")))?;
        format.map_err(|why| {
            Error::refusal(
                Refusal::Columns,
                format!("rows of {} cannot be published: {why}", quote::text(&table)),
            )
        })
    }

    /// Publishes parked copies, in one Kafka transaction with `witness` if there are transactions, and waits until they are
    /// acknowledged. Returns how many are delivered, from the first on, also after an error. Nothing is resent.
    pub(crate) async fn publish_parked(
        &mut self,
        parked: &[Parked],
        witness: Option<WitnessRecord>,
    ) -> (usize, Result<()>) {
        let before = self.rows;
        let mut result = self.submit_parked(parked).await;
        // After an error, a Kafka transaction is left uncommitted; without one, the earlier events are on their way.
        if result.is_ok() || self.fenced.is_none() {
            result = result.and(self.wait(Goal::Drained, witness).await);
        }
        (usize::try_from(self.acknowledged().saturating_sub(before)).unwrap_or(0), result)
    }

    async fn submit_parked(&mut self, parked: &[Parked]) -> Result<()> {
        for event in parked {
            let Ok(Message::Relation(relation)) = decode(&event.relation) else {
                return Err(Error::bug("could not decode the column definitions of a parked event"));
            };
            let format = self.bind(relation)?;
            self.submit(&format, &event.message, event.committed_at, Goal::RoomWithoutCommit).await?;
        }
        Ok(())
    }

    /// Commits the Kafka transaction if it has lasted long enough. Call it now and then while nothing is published, or the broker
    /// aborts the transaction.
    pub(crate) async fn commit_in_time(&mut self) -> Result<()> {
        if self.driver.window.is_commit_due(self.began.elapsed()) { self.settle().await } else { Ok(()) }
    }

    /// Fences others off, before the first event.
    pub(crate) async fn fence(&mut self) -> Result<()> {
        if self.fenced == Some(false) {
            let mut fence = std::pin::pin!(self.producer.fence());
            while timeout(SILENCE, &mut fence).await.ok().transpose()?.is_none() {
                self.producer.check()?;
                note("waiting for Kafka's transaction coordinator, which does not answer; run `outbox-tailer check` to see why");
            }
            self.fenced = Some(true);
        }
        Ok(())
    }

    /// Takes delivery reports and commits Kafka transactions until the driver has reached `goal`.
    async fn wait(&mut self, goal: Goal, mut witness: Option<WitnessRecord>) -> Result<()> {
        loop {
            self.take_reports()?;
            match self.driver.next_step(goal, self.began.elapsed()) {
                NextStep::Done => return Ok(()),
                NextStep::Failed => {
                    return Err(Error::wait("nothing can be published after a failed delivery"));
                }
                NextStep::Commit => self.commit(witness.take()).await?,
                NextStep::AwaitReport => {
                    self.producer.dispatch(false);
                    if timeout(SILENCE, self.producer.reported()).await.is_err() {
                        self.producer.check()?;
                        note("waiting for Kafka to acknowledge the events in flight");
                    }
                }
            }
        }
    }

    async fn commit(&mut self, witness: Option<WitnessRecord>) -> Result<()> {
        let mut commit = self.producer.commit(witness);
        let done = loop {
            match timeout(SILENCE, commit.done()).await {
                Ok(done) => break done,
                Err(_) => {
                    self.producer.check()?;
                    note("waiting for Kafka to commit the transaction");
                }
            }
        };
        self.take_reports()?; // what it refuses is told there
        if done? == Committed::NeedsNewEpoch {
            self.producer.replace_client(&self.config.kafka)?;
            self.fenced = Some(false);
        }
        self.driver.window.committed();
        Ok(())
    }

    /// Waits for `room`, and submits a row that is encoded as pgoutput's Insert. Returns the event if it is set aside.
    async fn submit(
        &mut self,
        format: &RowFormat,
        insert: &[u8],
        committed_at: SystemTime,
        room: Goal,
    ) -> Result<Option<Arc<Aside>>> {
        let origin = Origin::stored(self.rows + 1, postgres_micros(committed_at));
        let event = match decode(insert) {
            Ok(Message::Insert { new, .. }) => Event::new(format, row::Row::Tuple(new), origin),
            _ => None,
        };
        let event = event.ok_or_else(|| Error::bug("a stored row does not match its table's column definitions"))?;
        let aside = loop {
            self.wait(room, None).await?;
            self.fence().await?;
            let (seq, record, aside) = match self.driver.submit(&event, self.began.elapsed()) {
                Outcome::Publish { seq, record } => (seq, record, None),
                Outcome::DeadLetter { seq, record, event } => (seq, record, Some(event)),
                Outcome::Parked(event) => break Some(event),
                Outcome::Unpublishable(poison) => return Err(poisoned(&poison)),
                Outcome::Ignored(reason) => unreachable!("a stored row is ignored: {reason:?}"),
                Outcome::Blocked { .. } => continue,
                Outcome::NeedsTopic(topic) => {
                    self.meet([topic].into()).await?;
                    continue;
                }
            };
            if self.only_checks {
                self.driver.report(Report::Acked(seq)).expect("an acknowledgement cannot fail");
            } else {
                self.producer.send(seq, &record);
                self.producer.dispatch(true);
            }
            break aside;
        };
        self.rows += 1;
        Ok(aside)
    }

    /// Returns whether more can be published, which is not so after a failed delivery.
    pub(crate) fn is_at_work(&self) -> bool {
        !self.driver.has_failed()
    }

    /// Asks for topics together, and places their keys as the worker does.
    ///
    /// # Errors
    /// A wait that names one that is missing.
    pub(crate) async fn meet(&mut self, topics: BTreeSet<String>) -> Result<()> {
        let (config, named) = (&self.config, self.config.topics());
        let is_new = |topic: &String| !named.contains(topic) && !self.placed.contains_key(topic);
        let mut topics: Vec<String> = topics.into_iter().filter(is_new).collect();
        if topics.is_empty() {
            return Ok(());
        }
        let mut found = kafka::found(&config.kafka, topics.clone()).await?;
        for topic in topics.clone().into_iter().filter(|topic| !found.topics.contains_key(topic)) {
            if let Some(why) = kafka::collision(&config.kafka, &topic).await {
                topics.retain(|other| *other != topic);
                self.driver.router.reject_topic(topic.clone(), why.clone());
                self.rejected_topics.push((topic, why));
            }
        }
        if found.topics.len() < topics.len() {
            found = ask(config, topics).await?;
        }
        let (slot, mut sql) = (&config.postgres.slot, postgres::connect(&config.postgres).await?);
        let row = position::read(&sql.client, slot).await?;
        let mut placed = BTreeMap::new();
        for (name, facts) in &found.topics {
            let partitions = match &row {
                Some(row) if row.partitions.contains_key(name) => row.partitions[name],
                Some(row) => {
                    position::place(&mut sql.client, slot, row.epoch, name, facts.partitions).await?
                }
                None => facts.partitions,
            };
            placed.insert(name.clone(), partitions);
        }
        kafka::check_placement(None, &placed, &found)?;
        let limit = self.producer.max_message_bytes;
        for (name, facts) in &found.topics {
            let topic = topic(config, name, placed[name], facts.max_message_bytes, limit);
            self.producer.add_topic(&topic);
            self.driver.router.add_topic(topic.clone());
            self.sources.topics.push(topic);
        }
        self.placed.extend(placed);
        Ok(())
    }

    /// Over how many partitions the keys of the topics that were met are placed.
    pub(crate) fn placed(&self) -> &BTreeMap<String, i32> {
        &self.placed
    }

    /// Waits until every event is acknowledged.
    pub(crate) async fn settle(&mut self) -> Result<()> {
        self.send_pending(true).await?;
        for report in self.driver.unexpanded.take_reports() {
            tracing::warn!("{report}");
        }
        Ok(())
    }

    /// Returns the number of rows that were sent or parked.
    pub(crate) fn rows(&self) -> u64 {
        self.rows
    }

    /// Number of rows of which all are acknowledged, and those before them.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.driver.progress().front().map_or(self.rows, |oldest| u64::from(oldest.place.commit_lsn) - 1)
    }

    async fn keep_pace(&mut self) {
        let Some((pause, due)) = &mut self.pace else { return };
        let now = Instant::now();
        // Timers have a resolution of a millisecond: a few events go at a time.
        if *due > now + Duration::from_millis(2) {
            sleep_until(*due).await;
        }
        // What was missed by sleeping too long is made up for, a long wait is not.
        *due = (*due).max(now - MAKE_UP) + *pause;
    }

    fn take_reports(&mut self) -> Result<()> {
        if self.only_checks {
            return Ok(());
        }
        self.producer.take_reports(&mut self.reports);
        let reported = self.reports.drain(..).try_for_each(|report| self.driver.report(report));
        let Err(fault) = reported else {
            self.producer.dispatch(true);
            return Ok(());
        };
        self.learn_from(&fault);
        self.producer.purge();
        Err(failed(fault, &self.producer))
    }
}

/// Without a producer, the driver has neither limits nor Kafka transactions.
fn new_driver(
    config: &Config,
    sources: &Sources,
    producer: Option<&mut Producer>,
    apply_on_poison: bool,
) -> Driver {
    // A parked copy can hold a value that could not be converted to UTF-8.
    let router =
        Router::new(sources.clone(), Options { check_text: true, apply_on_poison, ..Options::default() });
    let Some(producer) = producer else { return Driver::new(router, None) };
    sources.topics.iter().for_each(|topic| producer.add_topic(topic));
    let (events, bytes) = kafka::window(&config.kafka, &config.worker);
    let limits = WindowLimits {
        events,
        bytes,
        alone_over_bytes: producer.alone_over_bytes,
        knows_topic_limits: producer.knows_limits,
    };
    let mut driver = Driver::new(router, Some(limits));
    if config.kafka.exactly_once {
        driver.window.use_transactions(TRANSACTION_MAX);
    }
    driver
}

/// Asks for topics together; makes those that are missing where the configuration wants that.
async fn ask(config: &Config, topics: Vec<String>) -> Result<Preflight> {
    let waiting = Waiting::new(MADE);
    loop {
        let missing = match kafka::preflight(&config.kafka, topics.clone()).await {
            Err(e) if e.kind == Kind::Wait && config.kafka.new_topics.is_some() => e,
            found => return found,
        };
        let there = kafka::found(&config.kafka, topics.clone()).await?.topics;
        for topic in topics.iter().filter(|topic| !there.contains_key(*topic)) {
            kafka::make_topic(&config.kafka, topic).await?;
        }
        waiting.pause(Duration::from_millis(100), || missing.line()).await?;
    }
}

fn failed(fault: Fault, producer: &Producer) -> Error {
    match fault {
        Fault::Event(poison) | Fault::ToSetAside(poison) => poisoned(&poison),
        Fault::Batch(reason) => Error::wait(
            Diagnostic::new("the broker rejected a batch without identifying the event at fault")
                .with_detail(reason)
                .with_hint("grant the DescribeConfigs ACL on the topic, so that its size limit can be read"),
        ),
        Fault::Delivery(why) => Error::wait(producer.diagnose(why)),
        Fault::Unknown(seq) => Error::bug(format!("received a delivery report for event {seq}, which is not in flight")),
    }
}

/// Its detail names the event.
fn poisoned(poison: &Poison) -> Error {
    let Poison { event_id, table, key, why, .. } = poison;
    let (id, key) = (quote::value(event_id), quote::value(key.as_deref().unwrap_or("NULL")));
    let text = format!("event {id} of table {} (key {key}) cannot be published: {why}", quote::text(table));
    Error::refusal(Refusal::Poison, text)
        .with_detail(json!({ "event_id": event_id, "table": table, "why": why.to_string() }))
}
