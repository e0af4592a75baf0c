//! Stored rows on their way to Kafka, as the stream would have brought them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::json;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::{Client, Row};

use crate::catalog::tables::topic;
use crate::config::Config;
use crate::core::driver::{Goal, NextStep};
use crate::core::event::OnPoison;
use crate::core::flush::Flush;
use crate::core::line::{Bounds, Fault, Line, Report};
use crate::core::pgoutput::{Begin, Commit};
use crate::core::quote;
use crate::core::{Checks, Lsn, Output, Poison, Relay, RelayError, Sources, Wait};
use crate::error::{Error, Kind, Refusal, Result, stopped};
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
    line: Line,
    producer: Producer,
    config: Config,
    began: Instant,
    /// Rows so far; for the line each is a transaction, and its number the place in the log.
    rows: u64,
    /// The tables, and the topics that are known so far.
    sources: Sources,
    /// The Relation message of each table, by OID.
    relations: BTreeMap<u32, Arc<[u8]>>,
    /// The table whose Relation message was taken last.
    described: Option<u32>,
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
            line: new_line(config, &sources, &mut producer, false, config.kafka.exactly_once),
            fenced: config.kafka.exactly_once.then_some(false),
            producer,
            config: config.clone(),
            began,
            rows: 0,
            sources,
            relations: BTreeMap::new(),
            described: None,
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
        let relation = self.relations.entry(table.oid).or_insert_with(|| table.relation().encode().into());
        self.resend.pending.push_back(QueuedRow { table: table.oid, relation: Arc::clone(relation), insert });
        self.send_pending(false).await
    }

    /// Publishes what was parked, and waits until it is acknowledged. `witness`: goes into the same Kafka transaction. Gives how
    /// many are delivered, from the first on, also beside an error as [`Publisher::publish`] has it.
    pub(crate) async fn publish_parked(
        &mut self,
        parked: &[Parked],
        witness: Option<WitnessRecord>,
    ) -> (usize, Result<()>) {
        let before = self.rows;
        let published = self.all_of(parked, witness).await;
        if published.is_ok() || self.fenced.is_some() {
            return (if published.is_ok() { parked.len() } else { 0 }, published);
        }
        // The last one was not sent, or was refused; those before it may be on their way.
        let sent = self.rows.saturating_sub(before + 1);
        if self.is_at_work() && self.drain().await.is_err() {
            tracing::debug!("one more is refused");
        }
        let delivered = self.acknowledged().saturating_sub(before).min(sent);
        (usize::try_from(delivered).unwrap_or(0), published)
    }

    async fn all_of(&mut self, parked: &[Parked], witness: Option<WitnessRecord>) -> Result<()> {
        for event in parked {
            self.have_room().await?;
            self.describe(&event.relation)?;
            self.transaction(&event.message, event.committed_at).await?;
        }
        if self.fenced.is_some() { self.commit(witness).await } else { self.drain().await }
    }

    /// Ends a Kafka transaction that has lasted long enough: to be called now and then where nothing is published for long, or
    /// the broker gives it up.
    pub(crate) async fn commit_in_time(&mut self) -> Result<()> {
        if self.line.is_commit_due(self.began.elapsed()) { self.send_pending(false).await } else { Ok(()) }
    }

    async fn have_room(&mut self) -> Result<()> {
        while !self.line.has_room(self.began.elapsed()) {
            self.reported().await?;
        }
        Ok(())
    }

    /// Fences others off, before the first event.
    pub(crate) async fn fence(&mut self) -> Result<()> {
        if self.fenced == Some(false) {
            let mut fence = std::pin::pin!(self.producer.fence());
            while timeout(SILENCE, &mut fence).await.ok().transpose()?.is_none() {
                self.producer.check()?;
                note("Kafka's transaction coordinator does not answer (see `outbox-tailer check`); waiting");
            }
            self.fenced = Some(true);
        }
        Ok(())
    }

    async fn commit(&mut self, witness: Option<WitnessRecord>) -> Result<()> {
        self.line.commit();
        while self.line.relay.driver.next_step(Goal::RoomWithoutCommit, Duration::ZERO) != NextStep::Commit {
            if !self.is_at_work() {
                return Err(Error::wait("the Kafka transaction cannot be committed after a failed delivery"));
            }
            self.reported().await?;
        }
        let mut commit = self.producer.commit(witness);
        let done = loop {
            match timeout(SILENCE, commit.done()).await {
                Ok(done) => break done,
                Err(_) => {
                    self.producer.check()?;
                    note("Kafka does not commit the transaction; waiting");
                }
            }
        };
        self.take_reports()?; // what it refuses is told there
        if done? == Committed::NeedsNewEpoch {
            self.producer.replace_client(&self.config.kafka)?;
            self.fenced = Some(false);
        }
        self.line.committed();
        Ok(())
    }

    /// Takes a Relation message.
    fn describe(&mut self, relation: &[u8]) -> Result<()> {
        let (at, now) = (Lsn::from(self.rows), self.began.elapsed());
        self.line.wal(at, relation, now).map(drop).map_err(unpublishable)
    }

    /// Takes an Insert message, as a transaction of its own.
    async fn transaction(&mut self, insert: &[u8], committed_at: SystemTime) -> Result<()> {
        self.fence().await?;
        self.rows += 1;
        let (at, now) = (Lsn::from(self.rows), self.began.elapsed());
        let commit_time_micros = postgres_micros(committed_at);
        let begin = Begin { commit_lsn: at, commit_time_micros, xid: 0 };
        self.line.wal(at, &begin.encode(), now).map_err(unpublishable)?;
        let published = self.insert(insert, at, now).await;
        if !self.is_at_work() {
            return published;
        }
        let commit = Commit { commit_lsn: at, end_lsn: at, commit_time_micros };
        // Also of one that cannot be published: others may follow.
        self.line.wal(at, &commit.encode(), now).map_err(unpublishable)?;
        published
    }

    async fn insert(&mut self, insert: &[u8], at: Lsn, now: Duration) -> Result<()> {
        while let Some(wait) = self.hand_over(insert, at, now)? {
            match wait {
                Wait::Topic(topic) => self.meet([topic].into()).await?,
                Wait::Partition { .. } => {
                    while self.line.relay.is_held() {
                        self.reported().await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether more can be published: not after a failed delivery.
    pub(crate) fn is_at_work(&self) -> bool {
        !self.line.is_ending()
    }

    /// Gives what the event waits for; nothing is sent then.
    fn hand_over(&mut self, insert: &[u8], at: Lsn, now: Duration) -> Result<Option<Wait>> {
        loop {
            match self.line.wal(at, insert, now) {
                Err(RelayError::Poison(poison)) => {
                    if !self.line.relay.sets_aside(&poison) {
                        return Err(poisoned(&poison));
                    }
                    self.line.relay.refuse(*poison);
                }
                Err(other) => return Err(stopped(other)),
                Ok(Some(Output::Publish { seq, .. })) if self.only_checks => {
                    return self.line.report(Report::Acked(seq), now).map(|()| None).map_err(failed);
                }
                Ok(Some(Output::Publish { seq, record })) => {
                    self.producer.send(seq, &record);
                    self.producer.dispatch(true);
                    return Ok(None);
                }
                // Unless it waits, the event is parked.
                Ok(_) => return Ok(self.line.relay.waits().cloned()),
            }
        }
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
                self.line.relay.driver.router.reject_topic(topic.clone(), why.clone());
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
            self.line.relay.driver.router.add_topic(topic.clone());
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
        self.send_pending(true).await
    }

    async fn drain(&mut self) -> Result<()> {
        for report in self.line.relay.driver.unexpanded.take_reports() {
            tracing::warn!("{report}");
        }
        self.take_reports()?;
        while self.is_at_work() && self.line.relay.in_flight_events() > 0 {
            if self.fenced.is_some() { self.commit(None).await? } else { self.reported().await? }
        }
        Ok(())
    }

    /// Number of rows given so far.
    pub(crate) fn rows(&self) -> u64 {
        self.rows
    }

    /// Number of rows of which all are acknowledged, and those before them.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.line.relay.confirmable().map_or(self.resend.delivered, |position| position.lsn.into())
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

    async fn reported(&mut self) -> Result<()> {
        self.producer.dispatch(false);
        if timeout(SILENCE, self.producer.reported()).await.is_err() {
            self.producer.check()?;
            note("Kafka does not acknowledge; waiting");
        }
        self.take_reports()
    }

    fn take_reports(&mut self) -> Result<()> {
        if self.only_checks {
            return Ok(());
        }
        self.producer.take_reports(&mut self.reports);
        let now = self.began.elapsed();
        let reported = self.reports.drain(..).try_for_each(|report| self.line.report(report, now));
        let Err(fault) = reported else {
            self.producer.dispatch(true);
            return Ok(());
        };
        self.learn_from(&fault);
        self.producer.purge();
        Err(failed(fault))
    }
}

fn new_line(
    config: &Config,
    sources: &Sources,
    producer: &mut Producer,
    applies_on_poison: bool,
    in_transactions: bool,
) -> Line {
    let mut tables = sources.clone();
    tables
        .tables
        .iter_mut()
        .filter(|_| !applies_on_poison)
        .for_each(|table| table.outbox.on_poison = OnPoison::Stop);
    let (window_events, window_bytes) = kafka::window(&config.kafka, &config.worker);
    let bounds = Bounds {
        window_events,
        window_bytes,
        alone_over_bytes: producer.alone_over_bytes,
        knows_limits: producer.knows_limits,
        // There is no position, no server that streams and no end to wait for.
        position_interval: Duration::ZERO,
        idle_interval: Duration::ZERO,
        status_interval: Duration::ZERO,
        silence_timeout: Duration::ZERO,
        shutdown_timeout: Duration::ZERO,
    };
    let topics = tables.topics.clone();
    // A parked event can hold a value that could not be converted to UTF-8.
    let relay = Relay::of(tables, [].into(), Checks { texts: true, ..Checks::default() });
    let mut line = Line::new(relay, Flush::new(Lsn::from(0), None), bounds);
    for topic in topics {
        producer.add_topic(&topic);
        line.relay.driver.router.add_topic(topic);
    }
    if in_transactions {
        line.publish_in_transactions(TRANSACTION_MAX);
        line.caught_up(false);
    }
    line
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

fn failed(fault: Fault) -> Error {
    match fault {
        Fault::Event(poison) | Fault::ToSetAside(poison) => poisoned(&poison),
        Fault::Batch(reason) => Error::wait(format!(
            "the broker refused a batch, and which of its events it meant is not known: {reason} (with DescribeConfigs on the topic its size limit is known)"
        )),
        Fault::Delivery(why) => Error::wait(why),
        Fault::Unknown(seq) => Error::bug(format!("a report for event {seq}, which is not in flight")),
    }
}

fn unpublishable(error: RelayError) -> Error {
    match error {
        RelayError::Poison(poison) => poisoned(&poison),
        other => stopped(other),
    }
}

/// Its detail names the event.
fn poisoned(poison: &Poison) -> Error {
    let Poison { event_id, table, key, why, .. } = poison;
    let (id, key) = (quote::value(event_id), quote::value(key.as_deref().unwrap_or("NULL")));
    let text = format!("event {id} of {}, key {key}, cannot be published: {why}", quote::text(table));
    Error::refusal(Refusal::Poison, text)
        .with_detail(json!({ "event_id": event_id, "table": table, "why": why.to_string() }))
}
