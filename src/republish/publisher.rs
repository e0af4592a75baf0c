//! Publishes stored rows and parked copies through the same driver as the worker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::{Client, Row};

use crate::config::Config;
use crate::core::driver::{DeliveryFault, Driver, Goal, NextStep, Outcome, Report};
use crate::core::hazards::{Hazard, Hazards};
use crate::core::logical::MessageSource;
use crate::core::pgoutput::{Message, Relation, decode};
use crate::core::quarantine::QuarantinedEvent;
use crate::core::record::Unpublishable;
use crate::core::resend::{QueuedRow, Resend};
use crate::core::routing::{Router, RouterOptions};
use crate::core::row::{Event, EventOrigin, RawRow, RowFormat};
use crate::core::window::WindowLimits;
use crate::core::{Sources, UnpublishableEvent, quote};
use crate::error::{Error, Refusal, Result};
use crate::kafka::admin::tools;
use crate::kafka::producer::commits::{CommitOutcome, EncodedWitness};
use crate::kafka::producer::transactions::{TRANSACTION_MAX, transactional_id};
use crate::kafka::reading::offsets::OffsetMark;
use crate::kafka::{self, ClusterMetadata, Producer};
use crate::outbox::rows::{StoredTable, null_key_remedy, unpublishable};
use crate::outbox::schemas::{Purpose, SchemaFetcher};
use crate::output::note;
use crate::postgres;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::tables::{tables, topic};
use crate::postgres::time::{now_ms, postgres_micros};
use crate::state::slot::position::{self, PositionRow};
use crate::state::slot::snapshot::identify_by_sql;
use crate::state::undelivered::parked::ParkedCopy;

mod offsets;
mod resend;

use offsets::OffsetKeeper;
use resend::Staging;

/// How long to wait for Kafka before printing a note about the delay.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// The longest delay that the rate limiter compensates for by sending faster.
const CATCH_UP_MAX: Duration = Duration::from_millis(100);

/// Creates a producer for stored rows. With `delivery = "exactly_once"`, `purpose` is appended to
/// its `transactional.id`, so on first use it fences other producers with that purpose. The
/// worker's purpose is "".
pub(crate) async fn producer(
    config: &Config,
    client: &Client,
    purpose: &str,
) -> Result<(Producer, ClusterMetadata)> {
    let mut id = None;
    if config.kafka.exactly_once {
        let server = identify_by_sql(client).await?;
        let prefix = &config.kafka.transactional_id_prefix;
        id = Some(
            transactional_id(prefix, &server.system.identifier, &config.postgres.slot) + purpose,
        );
    }
    Producer::connect(config, id).await
}

/// The rows of a batch, numbered from 1, that are in their topics. It is written to the witness
/// topic in the same transactions as the rows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CommitMark {
    /// Keeps an aborted record from counting: see `witness::read_value`.
    in_transaction: bool,
    batch: String,
    rows: u64,
    /// The quarantined rows, which are only safe once the database has them too.
    except: Vec<u64>,
    /// The offsets that the topics had reached with these rows.
    #[serde(default)]
    pub offsets: BTreeMap<String, OffsetMark>,
}

impl CommitMark {
    pub(crate) fn covers(&self, batch: &str, number: u64) -> bool {
        self.batch == batch && number <= self.rows && !self.except.contains(&number)
    }
}

/// Builds the [`CommitMark`] of each transaction of a batch.
struct CommitMarker {
    topic: String,
    key: String,
    /// The number of rows that the publisher had taken before the batch.
    rows_before: u64,
    mark: CommitMark,
}

/// Publishes stored rows in the order in which they are given.
pub(crate) struct Publisher {
    driver: Driver,
    pub producer: Producer,
    schemas: SchemaFetcher,
    config: Config,
    began: Instant,
    /// The outbox tables, and the topics that have been resolved so far.
    pub sources: Sources,
    /// The row format of each table, by table OID.
    formats: BTreeMap<u32, Arc<RowFormat>>,
    /// Topics that cannot be created, each with the reason.
    rejected_topics: Vec<(String, String)>,
    resend: Resend,
    staging: Staging,
    offsets: OffsetKeeper,
    /// Whether rows are only routed, to find unpublishable ones, and not sent.
    only_checks: bool,
    /// The partition count that the partitioner uses for each topic that [`Publisher::add_topics`] resolved.
    pub partition_counts: BTreeMap<String, i32>,
    reports: Vec<Report>,
    /// Whether other producers have been fenced yet. `None` unless `delivery = "exactly_once"`.
    fenced: Option<bool>,
    /// The rate limit: the minimum interval between events, and when the next one is due.
    pace: Option<(Duration, Instant)>,
    marker: Option<CommitMarker>,
    /// The hazards of the rows before number `next_hazard_row`, so that a resent row counts once.
    pub hazards: Hazards,
    next_hazard_row: u64,
}

impl Publisher {
    /// Creates a [`producer`] and a publisher for the tables in `now`. Also returns the id of the
    /// cluster, and the partition counts of the configured topics.
    pub(crate) async fn open(
        config: &Config,
        client: &Client,
        purpose: &str,
        row: Option<&PositionRow>,
        now: &Descriptor,
        rate: Option<u32>,
    ) -> Result<(Self, String, BTreeMap<String, i32>)> {
        let (producer, cluster) = producer(config, client, purpose).await?;
        let counts = match row {
            Some(row) => row.placement(config, &cluster)?,
            None => kafka::check_partition_counts(&config.kafka, &BTreeMap::new(), &cluster)?,
        };
        let sources = tables(
            client,
            config,
            now,
            &cluster,
            &counts,
            producer.max_message_bytes,
        )
        .await?;
        Ok((
            Self::new(config, sources, producer, rate),
            cluster.cluster,
            counts,
        ))
    }

    /// Creates a publisher that sends at most `rate` events per second.
    pub(crate) fn new(
        config: &Config,
        sources: Sources,
        mut producer: Producer,
        rate: Option<u32>,
    ) -> Self {
        let began = Instant::now();
        Publisher {
            driver: new_driver(config, &sources, Some(&mut producer), false),
            fenced: config.kafka.exactly_once.then_some(false),
            producer,
            schemas: SchemaFetcher::new(config),
            config: config.clone(),
            began,
            sources,
            formats: BTreeMap::new(),
            rejected_topics: Vec::new(),
            resend: Resend::default(),
            staging: Staging::default(),
            offsets: OffsetKeeper::default(),
            only_checks: false,
            partition_counts: BTreeMap::new(),
            reports: Vec::new(),
            marker: None,
            hazards: Hazards::default(),
            next_hazard_row: 0,
            pace: rate.map(|rate| (Duration::from_secs(1) / rate.max(1), began)),
        }
    }

    /// Sends one row as soon as the in-flight window has capacity. Returns a refusal if the event
    /// is unpublishable, and a transient error if the producer failed.
    pub(crate) async fn publish(&mut self, table: &StoredTable, row: &Row) -> Result<()> {
        let values = table.values(row).into_iter();
        self.publish_values(
            table,
            values.map(|value| value.map(<[u8]>::to_vec)).collect(),
        )
        .await
    }

    /// Works like [`Publisher::publish`], for values in the order of [`StoredTable::values`].
    pub(crate) async fn publish_values(
        &mut self,
        table: &StoredTable,
        values: Vec<Option<Vec<u8>>>,
    ) -> Result<()> {
        self.keep_pace().await;
        if !self.formats.contains_key(&table.oid) {
            self.formats.insert(table.oid, self.bind(table.relation())?);
        }
        let format = self.formats[&table.oid].clone();
        self.resend.pending.push_back(QueuedRow { format, values });
        self.send_pending(false).await
    }

    fn bind(&self, relation: Relation) -> Result<Arc<RowFormat>> {
        let table = format!("{}.{}", relation.schema, relation.name);
        let format = self
            .driver
            .router
            .bind(relation)
            .ok_or_else(|| Error::bug(format!("{table} is not a configured outbox table")))?;
        format.map(Arc::new).map_err(|why| {
            Error::refusal(
                Refusal::Columns,
                format!("rows of {} cannot be published: {why}", quote::text(&table)),
            )
        })
    }

    /// Publishes parked events and waits for their acknowledgement, without resending. If Kafka
    /// transactions are used, the events and `witness` share one. Returns how many leading events
    /// were delivered, even after an error.
    pub(crate) async fn publish_parked(
        &mut self,
        parked: &[ParkedCopy],
        witness: Option<EncodedWitness>,
    ) -> (usize, Result<()>) {
        let before = self.resend.rows;
        let mut result = self.submit_parked(parked).await;
        // After an error, a Kafka transaction is left uncommitted. Without one, the earlier events
        // are already in flight and are awaited.
        if result.is_ok() || self.fenced.is_none() {
            result = result.and(self.wait(Goal::Drained, witness).await);
        }
        self.offsets.store(&self.config, &self.producer).await;
        (self.acknowledged().saturating_sub(before) as usize, result)
    }

    async fn submit_parked(&mut self, parked: &[ParkedCopy]) -> Result<()> {
        let mut messages = MessageSource::new(&self.driver.router);
        for event in parked {
            let Ok(Message::Relation(relation)) = decode(&event.relation) else {
                return Err(Error::bug(
                    "could not decode the column definitions of a parked event",
                ));
            };
            let Ok(Message::Insert { new, .. }) = decode(&event.message) else {
                return Err(Error::bug("could not decode the values of a parked event"));
            };
            let (format, row) = match messages.find_by_id(relation.oid) {
                Some(prefix) => messages.parked_row(&self.driver.router, prefix, new),
                None => (self.bind(relation)?, new),
            };
            self.submit(
                &format,
                RawRow::Tuple(row),
                event.committed_at,
                Goal::RoomWithoutCommit,
            )
            .await?;
        }
        Ok(())
    }

    /// Begins a batch, each of whose Kafka transactions includes a [`CommitMark`] with this topic and
    /// key. The publisher must have been flushed.
    pub(crate) fn mark_commits(&mut self, topic: &str, key: &str, batch: String) {
        self.marker = Some(CommitMarker {
            topic: topic.to_owned(),
            key: key.to_owned(),
            rows_before: self.resend.rows,
            mark: CommitMark {
                in_transaction: true,
                batch,
                ..CommitMark::default()
            },
        });
    }

    /// Commits the Kafka transaction if it has been open long enough. Call this periodically while
    /// nothing is published, or the broker aborts the transaction.
    pub(crate) async fn commit_if_due(&mut self) -> Result<()> {
        if self.driver.window.is_commit_due(self.began.elapsed()) {
            self.send_pending(true).await
        } else {
            Ok(())
        }
    }

    /// Fences other producers with the same `transactional.id`, unless that is already done. It
    /// must precede the first event.
    pub(crate) async fn fence(&mut self) -> Result<()> {
        if self.fenced == Some(false) {
            let subject = "Kafka's transaction coordinator";
            wait_for(&self.producer, self.producer.fence(), subject).await??;
            self.fenced = Some(true);
        }
        Ok(())
    }

    /// Takes delivery reports and commits Kafka transactions until the driver has reached `goal`.
    async fn wait(&mut self, goal: Goal, mut witness: Option<EncodedWitness>) -> Result<()> {
        loop {
            self.take_reports()?;
            match self.driver.next_step(goal, self.began.elapsed()) {
                NextStep::Done => return Ok(()),
                NextStep::Failed => {
                    return Err(Error::transient(
                        "nothing can be published after a failed delivery",
                    ));
                }
                NextStep::Commit => self.commit(witness.take()).await?,
                NextStep::AwaitReport => {
                    self.producer.dispatch(false);
                    if timeout(NOTE_INTERVAL, self.producer.reported())
                        .await
                        .is_err()
                    {
                        self.producer.check()?;
                        let waiting = "waiting for Kafka to acknowledge the events in flight";
                        note(&self.producer.explain_wait(waiting).to_string());
                    }
                }
            }
        }
    }

    async fn commit(&mut self, witness: Option<EncodedWitness>) -> Result<()> {
        let mut mark = None;
        if let Some(marker) = &mut self.marker {
            marker.mark.rows = self.resend.rows - marker.rows_before;
            marker.mark.offsets = self.producer.offsets().highest();
            let value =
                serde_json::to_vec(&marker.mark).expect("numbers and strings can be serialized");
            mark = Some(EncodedWitness {
                topic: marker.topic.clone(),
                key: marker.key.clone(),
                value,
            });
        }
        let mut commit = self.producer.commit(witness.or(mark));
        let done = wait_for(
            &self.producer,
            commit.done(),
            "Kafka to commit the transaction",
        )
        .await?;
        self.take_reports()?; // delivery reports explain a rejection better than the commit error
        if done? == CommitOutcome::NeedsNewEpoch {
            self.offsets.end_client(&self.config, &self.producer).await;
            self.producer.replace_client()?;
            self.fenced = Some(false);
        }
        self.driver.window.committed();
        Ok(())
    }

    /// Waits for the goal `room`, then submits a row. Returns the event if it was quarantined.
    async fn submit(
        &mut self,
        format: &RowFormat,
        row: RawRow<'_>,
        committed_at: SystemTime,
        room: Goal,
    ) -> Result<Option<Arc<QuarantinedEvent>>> {
        let origin = EventOrigin::stored(self.resend.rows + 1, postgres_micros(committed_at));
        let event = Event::new(format, row, origin).ok_or_else(|| {
            Error::bug("a stored row does not match its table's column definitions")
        })?;
        let quarantined = loop {
            self.wait(room, None).await?;
            self.fence().await?;
            if !self.only_checks {
                self.offsets
                    .before_record(&self.config, &self.producer)
                    .await;
            }
            self.driver.clock_ms = now_ms();
            let (seq, record, quarantined) = match self.driver.submit(&event, self.began.elapsed())
            {
                Outcome::Publish { seq, record } => (seq, record, None),
                Outcome::DeadLetter { seq, record, event } => (seq, record, Some(event)),
                Outcome::Parked(event) => break Some(event),
                Outcome::Unpublishable(poison) => return Err(self.not_routed(&poison)),
                Outcome::Ignored(reason) => unreachable!("a stored row is ignored: {reason:?}"),
                Outcome::Blocked { .. } => continue,
                Outcome::NeedsTopic(topic) => {
                    self.add_topics([topic].into()).await?;
                    continue;
                }
                Outcome::NeedsSchema(request) => {
                    let fetched = self
                        .schemas
                        .fetch_to_publish(&request.name, Purpose::StoredRows)
                        .await;
                    let router = &mut self.driver.router;
                    let schema = fetched.map_err(|e| {
                        e.into_error_of(&router.table_name(event.table()), &event.name())
                    })?;
                    router.schemas.add(request.name, schema, request.commit_lsn);
                    continue;
                }
            };
            if self.only_checks {
                self.driver
                    .report(Report::Acked(seq))
                    .expect("an acknowledgement cannot fail");
            } else {
                self.producer.send(seq, &record);
                self.count_hazards();
                self.producer.dispatch(true);
            }
            break quarantined;
        };
        self.resend.rows += 1;
        if let (Some(marker), Some(_)) = (&mut self.marker, &quarantined) {
            marker
                .mark
                .except
                .push(self.resend.rows - marker.rows_before);
        }
        Ok(quarantined)
    }

    /// Counts the hazards of the row that is about to be dispatched, and warns of a new one.
    fn count_hazards(&mut self) {
        let found = std::mem::take(&mut self.driver.hazards);
        if !found.is_empty() && self.resend.rows >= self.next_hazard_row {
            self.next_hazard_row = self.resend.rows + 1;
            for warning in self.hazards.add(found) {
                tracing::warn!("{warning}");
            }
        }
    }

    /// Returns the number of rows whose timestamp was past their topic's retention when they were sent.
    pub(crate) fn expired(&self) -> u64 {
        self.hazards.count(Hazard::ExpiredTimestamp)
    }

    /// Returns the refusal for an event that has no record. A stored row can be older than its schema.
    fn not_routed(&self, event: &UnpublishableEvent) -> Error {
        let error = unpublishable_error(event).with_steps(null_key_remedy(&event.why));
        if let Some(raise) =
            tools::raise_limit(&self.config.kafka, self.driver.halted_topic(), &event.why)
        {
            return error.with_step(raise);
        }
        let is_refused = matches!(event.why, Unpublishable::Refused(_));
        let table = self
            .config
            .tables
            .iter()
            .find(|table| is_refused && table.name() == event.table);
        let setting = match table.map(|table| (&table.payload_schema, &table.key_schema)) {
            Some((Some(_), Some(_))) => "payload_schema_version or key_schema_version",
            Some((Some(_), None)) => "payload_schema_version",
            Some((None, Some(_))) => "key_schema_version",
            _ => return error,
        };
        let hint = format!(
            "if the event fits another version of that schema, set {setting} to that version for this command"
        );
        error.with_hint(hint)
    }

    /// Returns whether more events can be published, which is false after a failed delivery.
    pub(crate) fn is_usable(&self) -> bool {
        !self.driver.has_failed()
    }

    /// Resolves new topics in one batch, and records their partition counts as the worker does.
    /// Returns a transient error if a topic does not exist and cannot be created.
    pub(crate) async fn add_topics(&mut self, topics: BTreeSet<String>) -> Result<()> {
        let config = &self.config;
        let named = config.topics();
        let mut topics = Vec::from_iter(topics);
        topics.retain(|topic| !named.contains(topic) && !self.partition_counts.contains_key(topic));
        if topics.is_empty() {
            return Ok(());
        }
        let mut found = kafka::existing_topics(&config.kafka, topics.clone()).await?;
        let mut missing = topics.clone();
        missing.retain(|topic| !found.topics.contains_key(topic));
        for (topic, why) in kafka::collisions(&config.kafka, &missing).await {
            topics.retain(|other| *other != topic);
            missing.retain(|other| *other != topic);
            self.driver.router.reject_topic(topic.clone(), why.clone());
            self.rejected_topics.push((topic, why));
        }
        if !missing.is_empty() {
            found = if config.kafka.new_topics.is_some() {
                kafka::create_topics(&config.kafka, &missing).await?;
                kafka::wait_for_topics(&config.kafka, topics, Error::line).await?
            } else {
                kafka::preflight(&config.kafka, topics).await?
            };
        }
        let slot = &config.postgres.slot;
        let mut sql = postgres::connect(&config.postgres).await?;
        let row = position::read(&sql.client, slot).await?;
        let mut counts = BTreeMap::new();
        for (name, facts) in &found.topics {
            let partitions = match &row {
                Some(row) if row.partitions.contains_key(name) => row.partitions[name],
                Some(row) => {
                    position::pin_partition_count(
                        &mut sql.client,
                        slot,
                        row.epoch,
                        name,
                        facts.partitions,
                    )
                    .await?
                }
                None => facts.partitions,
            };
            counts.insert(name.clone(), partitions);
        }
        kafka::check_partition_counts(&self.config.kafka, &counts, &found)?;
        let limit = self.producer.max_message_bytes;
        for (name, facts) in &found.topics {
            let topic = topic(config, name, counts[name], facts.max_message_bytes, limit);
            self.producer.add_topic(&topic);
            self.driver.router.add_topic(topic.clone());
            self.sources.topics.push(topic);
        }
        self.driver.router.retention_ms.extend(found.retention_ms());
        self.sources.retention_ms.extend(found.retention_ms());
        self.partition_counts.extend(counts);
        Ok(())
    }

    /// Waits until every event is acknowledged, and stores the offsets.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.send_pending(true).await?;
        self.offsets.store(&self.config, &self.producer).await;
        for report in self.driver.unexpanded.take_reports() {
            tracing::warn!("{report}");
        }
        if let objects @ 1.. = std::mem::take(&mut self.driver.ambiguous_objects) {
            tracing::warn!(
                objects,
                "published objects that fit several branches of a union"
            );
        }
        Ok(())
    }

    /// Returns the highest acknowledged offset of each topic.
    pub(crate) fn offsets(&self) -> BTreeMap<String, OffsetMark> {
        self.producer.offsets().highest()
    }

    /// Returns the topics that have lost records between the first row and the last flush.
    pub(crate) fn lost_topics(&self) -> &BTreeSet<String> {
        &self.offsets.lost
    }

    /// Stores no offsets, because the topic is none of the stream's and may be deleted at any time.
    pub(crate) fn store_no_offsets(&mut self) {
        self.offsets.is_disabled = true;
    }

    /// Returns the number of rows that were sent or parked.
    pub(crate) fn rows(&self) -> u64 {
        self.resend.rows
    }

    /// Returns the number of leading rows that have all been acknowledged.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.resend.acknowledged(&self.driver)
    }

    async fn keep_pace(&mut self) {
        let Some((pause, due)) = &mut self.pace else {
            return;
        };
        let now = Instant::now();
        // Timers have a resolution of one millisecond, so a few events are sent at a time.
        if *due > now + Duration::from_millis(2) {
            sleep_until(*due).await;
        }
        // Compensate for oversleeping, but not for a long stall.
        *due = (*due).max(now - CATCH_UP_MAX) + *pause;
    }

    fn take_reports(&mut self) -> Result<()> {
        if self.only_checks {
            return Ok(());
        }
        self.producer.take_reports(&mut self.reports);
        let reported = self
            .reports
            .drain(..)
            .try_for_each(|report| self.driver.report(report));
        let Err(fault) = reported else {
            self.producer.dispatch(true);
            return Ok(());
        };
        self.resend
            .delivery_failed(&self.driver, &fault, self.producer.rejected_size());
        self.producer.purge();
        Err(match fault {
            DeliveryFault::Event(poison) | DeliveryFault::ToSetAside(poison) => {
                unpublishable_error(&poison)
            }
            DeliveryFault::Batch(reason) => Error::transient(
                "the broker rejected a batch without identifying the event at fault",
            )
            .because(reason)
            .with_hint(
                "grant the DescribeConfigs ACL on the topic, so that its size limit can be read",
            ),
            DeliveryFault::Delivery(why) => Error::transient(self.producer.diagnose(why)),
            DeliveryFault::Unknown(seq) => Error::bug(format!(
                "received a delivery report for event {seq}, which is not in flight"
            )),
        })
    }
}

/// Awaits a request, with a note whenever it takes long. Fails if the producer does.
async fn wait_for<T>(
    producer: &Producer,
    request: impl Future<Output = T>,
    subject: &str,
) -> Result<T> {
    let mut request = std::pin::pin!(request);
    loop {
        if let Ok(done) = timeout(NOTE_INTERVAL, &mut request).await {
            return Ok(done);
        }
        producer.check()?;
        note(
            &producer
                .explain_wait(format!("waiting for {subject}"))
                .to_string(),
        );
    }
}

/// Creates a driver. Without a producer it has no in-flight limits and uses no Kafka transactions.
fn new_driver(
    config: &Config,
    sources: &Sources,
    producer: Option<&mut Producer>,
    apply_on_poison: bool,
) -> Driver {
    // A parked copy can hold a value that could not be converted to UTF-8.
    let router = Router::new(
        sources.clone(),
        RouterOptions {
            check_text: true,
            apply_on_poison,
            ..RouterOptions::default()
        },
    );
    let Some(producer) = producer else {
        return Driver::new(router, None);
    };
    for topic in &sources.topics {
        producer.add_topic(topic);
    }
    let (events, bytes) = kafka::window(config);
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

fn unpublishable_error(event: &UnpublishableEvent) -> Error {
    let key = event.key.as_deref().unwrap_or("NULL");
    unpublishable(&event.table, &event.event_id, key, event.why.to_string())
}
