//! Performs the I/O that starts a streaming session.
//!
//! The `Startup` state machine in [`crate::core`] decides the order of the steps, and whether
//! streaming may start.

mod consistency;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::{Config, WitnessConfig};
use crate::core::fallback::{Doubt, FallbackReason};
use crate::core::session_state::SessionLimits;
use crate::core::start_check::consistent_point::ConsistencyCheck;
use crate::core::start_check::{Checkpoint, Slot, StartError};
use crate::core::startup::{Claim, Step};
use crate::core::streaming::{StreamMode, StreamedTransactions};
use crate::core::{EventPosition, Lsn, Relay};
use crate::error::{Error, ErrorKind, Result};
use crate::kafka::previous_prefix::PreviousPrefix;
use crate::kafka::transactions::{TRANSACTION_MAX, transactional_id};
use crate::kafka::witness::{self, WitnessRecord, WitnessSink, WitnessWriter};
use crate::kafka::{self, Producer};
use crate::postgres::catalog::columns::check_columns;
use crate::postgres::catalog::delayed;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::row_filters;
use crate::postgres::catalog::slot::{database, read_slot};
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::replication::{self, Protocol, ReplicationStream};
use crate::postgres::{self, SqlSession};
use crate::setup::trigger::overwritten_delayed_values;
use crate::state::diagnosis;
use crate::state::lost_topics::TopicNotes;
use crate::state::ownership::{HELD_BACK, Ownership, OwnershipPhase};
use crate::state::position::PositionRow;
use crate::state::problem::StartProblem;
use crate::state::tables::{self, Scope};
use crate::state::{audit, facts, position, quarantine, recovery, refusal, verification};
use crate::worker::destination::{Destination, PendingProducer, connect};
use crate::worker::memory::CrossSessionState;
use crate::worker::new_topic::{ResolverContext, TopicResolver};
use crate::worker::observe::entries::EntryCounter;
use crate::worker::observe::{SharedStatus, WorkerState};
use crate::worker::position_writer::{NoteWriter, PositionWriter};
use crate::worker::schemas::SchemaResolver;
use crate::worker::session::Session;
use crate::worker::session::transactions::TransactionState;
use crate::worker::{parked, publication, standby};

/// The time limit for one startup step. It is generous, and only keeps a dead connection from
/// blocking the start forever.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
const STATUS_INTERVAL_MAX: Duration = Duration::from_secs(10);
const TICK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// After this long without a producer id for its transactions, the worker reports that it is blocked.
const FENCE_SLOW: Duration = Duration::from_secs(8);
const NO_COORDINATOR: &str = "Kafka's transaction coordinator is not answering; check that the brokers can create topic __transaction_state and that its replicas are in sync (transaction.state.log.replication.factor, transaction.state.log.min.isr)";
/// The minimum silence timeout if `wal_sender_timeout` is 0.
const SILENCE_UNKNOWN: Duration = Duration::from_secs(600);

/// Runs all startup steps and returns a session that is ready to stream.
pub(crate) async fn start(
    config: &Config,
    shared_status: &Arc<SharedStatus>,
    memory: &mut CrossSessionState,
) -> Result<Session> {
    // Creating the producer takes longest, so it overlaps with the queries. Exceptions: a standby
    // worker will probably not need a producer, and a transactional.id needs the server's system
    // identifier first.
    let early = !memory.standby.is_fresh() && !config.kafka.exactly_once;
    let connecting = early.then(|| connect(config, None));
    let sql = postgres::connect(&config.postgres).await?;
    let config = &with_step_timeout(tables::expand(&sql.client, config, Scope::Streamed)).await??;
    memory.startup.begin();
    let mut start = StartupDriver {
        config,
        shared_status,
        memory,
        sql,
        connecting,
        results: StartupResults::default(),
    };
    loop {
        match start.memory.startup.next_step() {
            Ok(Step::Begin) => return with_step_timeout(start.into_session(shared_status)).await?,
            Ok(step) => {
                if step == Step::Take {
                    start.verify_consistency(shared_status).await?;
                }
                with_step_timeout(start.run_step(step)).await??;
            }
            Err(in_use @ StartError::InUse(_)) => {
                return Err(with_step_timeout(start.stand_by(in_use)).await??);
            }
            Err(why) => {
                if matches!(
                    why,
                    StartError::Gap(_) | StartError::Ahead(_) | StartError::Identity(_)
                ) {
                    with_step_timeout(
                        start.check_reused_ids(matches!(why, StartError::Identity(_))),
                    )
                    .await?;
                }
                let StartupDriver {
                    memory,
                    results: found,
                    ..
                } = start;
                let name = &config.postgres.slot;
                let server = memory.startup.observed_server();
                return Err(diagnosis::classify(
                    why,
                    name,
                    server,
                    found.slot.as_ref(),
                    found.row.as_ref(),
                )
                .error());
            }
        }
    }
}

async fn with_step_timeout<T>(step: impl Future<Output = T>) -> Result<T> {
    let timed_out = |_| {
        Error::transient(format!(
            "a startup step did not finish within {} s",
            STEP_TIMEOUT.as_secs()
        ))
    };
    tokio::time::timeout(STEP_TIMEOUT, step)
        .await
        .map_err(timed_out)
}

struct StartupDriver<'a> {
    config: &'a Config,
    shared_status: &'a SharedStatus,
    memory: &'a mut CrossSessionState,
    sql: SqlSession,
    connecting: Option<PendingProducer>,
    results: StartupResults,
}

/// The results of the startup steps so far.
#[derive(Default)]
struct StartupResults {
    slot: Option<Slot>,
    row: Option<PositionRow>,
    ownership: Option<Ownership>,
    replication: Option<replication::ReplicationSession>,
    accepted: Option<Descriptor>,
    skips: BTreeSet<(EventPosition, String)>,
    destination: Option<Destination>,
    encoding: Option<Utf8Converter>,
    relay: Option<Relay>,
    sender_timeout: Option<Duration>,
    stream: Option<ReplicationStream>,
    previous_prefix: Option<PreviousPrefix>,
    taken: Option<Claim>,
}

/// Unwraps the result of an earlier startup step. A missing result is a bug.
fn required<T>(found: Option<T>) -> Result<T> {
    found.ok_or_else(|| Error::bug("a startup step ran before a step that it depends on"))
}

impl StartupDriver<'_> {
    async fn run_step(&mut self, step: Step) -> Result<()> {
        let client = &self.sql.client;
        let slot = &self.config.postgres.slot;
        let opening = &mut self.memory.startup;
        match step {
            Step::Decision => {
                let since = opening.decision().unwrap_or(i64::MAX);
                // If the worker's own tables cannot be read, a later step reports that.
                if let Ok((newest, started_over)) = audit::last_decision(client, slot, since).await
                {
                    opening.decided(newest, started_over);
                }
            }
            Step::Slot => {
                self.results.slot = read_slot(client, slot).await?;
                opening
                    .slot(self.results.slot.clone())
                    .map_err(|why| StartProblem::from(why).error())?;
            }
            Step::Row => {
                self.results.row = position::read(client, slot).await?;
                opening
                    .row(self.results.row.as_ref().map(PositionRow::persisted))
                    .map_err(|why| StartProblem::from(why).error())?;
            }
            Step::Allowed => self.check_allowed().await?,
            Step::Server => self.identify_server().await?,
            Step::Publication => self.check_publication().await?,
            Step::Kafka => self.connect_kafka().await?,
            Step::Witness => {
                let system = &opening.observed_server().system.identifier;
                // With `exactly_once`, only the second read, after fencing, has to be exact.
                let first = self.config.kafka.exactly_once && self.results.stream.is_none();
                let witness = if first {
                    witness::read(self.config, system).await?
                } else {
                    witness::read_final(self.config, system).await?
                };
                let previous = PreviousPrefix::of(&self.config.kafka, witness.as_ref());
                if !first && previous != self.results.previous_prefix {
                    return Err(Error::transient(
                        "a worker with another kafka.transactional_id_prefix published while this worker was starting",
                    ));
                }
                self.results.previous_prefix = previous;
                opening.witness(witness.map(Checkpoint::from));
            }
            Step::System => {
                opening.system(
                    required(self.results.replication.as_mut())?
                        .identify_system()
                        .await?,
                );
            }
            Step::Stream => self.start_replication().await?,
            Step::Fence => self.fence().await?,
            Step::Take => {
                self.acquire_position().await?;
                self.record_prefix().await?;
            }
            Step::Parked => self.retry_parked().await?,
            Step::SetAside => {
                let quarantine =
                    quarantine::read(client, slot, self.config.worker.quarantine_limit).await?;
                required(self.results.relay.as_mut())?.set_quarantine(quarantine);
            }
            Step::Begin => {} // handled by `start`
        }
        Ok(())
    }

    async fn check_allowed(&mut self) -> Result<()> {
        let client = &self.sql.client;
        let slot = &self.config.postgres.slot;
        let row = self.results.row.as_ref();
        if let Some(sealed) = row.and_then(|row| diagnosis::seal(slot, row)) {
            return Err(sealed.error());
        }
        // Starting would occupy the old slot, and fence the producer of the recovery.
        if self.config.recover.automatic && recovery::is_locked(client, slot).await? {
            return Err(Error::new(ErrorKind::Standby, recovery::in_progress(slot)));
        }
        quarantine::check(client, self.config).await?;
        verification::check(client, self.config).await?;
        self.results.ownership = Ownership::read(client, slot).await?;
        if let Some(ownership) = &mut self.results.ownership {
            ownership.allows_stream(client).await?;
            if ownership.phase == OwnershipPhase::Returning {
                tracing::warn!("{HELD_BACK}");
            }
            if ownership.phase == OwnershipPhase::Draining {
                ownership.take_over(client).await?;
            }
        }
        if let Some(record) = row.and_then(|row| row.refusal.as_ref())
            && let Some(refusal) = refusal::unresolved_refusal(client, slot, record).await?
        {
            return Err(refusal);
        }
        Ok(())
    }

    async fn identify_server(&mut self) -> Result<()> {
        let database = database(&self.sql.client).await?;
        let (replication, server) =
            facts::connect(&self.config.postgres, &self.sql, database).await?;
        self.memory.startup.server(server);
        self.results.replication = Some(replication);
        Ok(())
    }

    /// Returns why this standby worker waits: another worker has the slot, or something would
    /// prevent a takeover.
    async fn stand_by(self, in_use: StartError) -> Result<Error> {
        let StartupDriver {
            config,
            memory,
            sql,
            connecting,
            results: found,
            ..
        } = self;
        let mut replication = required(found.replication)?;
        let kafka = async {
            Ok(connecting
                .unwrap_or_else(|| connect(config, None))
                .result()
                .await?
                .1)
        };
        let readiness = standby::check(config, &sql, &mut replication, kafka);
        Ok(memory
            .standby
            .evaluate(StartProblem::from(in_use).error(), readiness)
            .await)
    }

    async fn check_publication(&mut self) -> Result<()> {
        let config = self.config;
        let client = &self.sql.client;
        let row = required(self.results.row.as_ref())?;
        let CrossSessionState {
            startup, fallback, ..
        } = &mut *self.memory;
        let fall_back = || {
            if config.worker.streaming {
                let reason = FallbackReason::Publication;
                fallback.begin(
                    Doubt { xid: None, reason },
                    self.shared_status.started.elapsed(),
                );
                self.shared_status.record_fallback(reason);
            }
        };
        let accepted =
            publication::check(&self.sql, config, row, &mut startup.changed, fall_back).await?;
        self.results.accepted = Some(accepted);
        check_columns(client, &config.tables).await?;
        row_filters::check_keys(client, config).await?;
        let mut warnings = delayed::warnings(client, config).await?;
        warnings.extend(overwritten_delayed_values(client, &config.tables).await?);
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        self.results.skips = audit::skips(client, &config.postgres.slot).await?;
        Ok(())
    }

    async fn connect_kafka(&mut self) -> Result<()> {
        let config = self.config;
        let found = &mut self.results;
        let system = &self.memory.startup.observed_server().system.identifier;
        let prefix = &config.kafka.transactional_id_prefix;
        let id = config
            .kafka
            .exactly_once
            .then(|| transactional_id(prefix, system, &config.postgres.slot));
        let connecting = self
            .connecting
            .take()
            .unwrap_or_else(|| connect(config, id));
        let row = required(found.row.as_ref())?;
        let destination = Destination::new(connecting, &self.sql.client, config, row).await?;
        if self.memory.uses_database_encoding {
            found.encoding = Utf8Converter::of(&config.postgres).await?;
        }
        let accepted = required(found.accepted.as_ref())?;
        let skips = std::mem::take(&mut found.skips);
        let texts = found.encoding.is_some();
        let ownership = found.ownership.as_ref();
        let relay = destination
            .relay(&self.sql.client, config, accepted, ownership, skips, texts)
            .await?;
        found.relay = Some(relay);
        found.destination = Some(destination);
        Ok(())
    }

    async fn check_reused_ids(&mut self, is_older_copy: bool) {
        let CrossSessionState {
            startup: opening,
            reused_ids,
            ..
        } = &mut *self.memory;
        if let Some(row) = &self.results.row {
            reused_ids
                .start(
                    self.config,
                    &self.sql.client,
                    opening.observed_server(),
                    row,
                    is_older_copy,
                )
                .await;
        }
    }

    async fn start_replication(&mut self) -> Result<()> {
        if let Some(unknown) = facts::missing_history(self.memory.startup.observed_server()) {
            tracing::warn!("{unknown}");
        }
        let start = self.memory.startup.start().clone();
        if let Some((from, to)) = start.phantom {
            tracing::error!(
                phantom_from = %from,
                phantom_to = %to,
                "the promoted standby server had not received all WAL that was already published: events in ({from}, {to}] are in Kafka but no longer in the database"
            );
        }
        let is_promoted = required(self.results.row.as_ref())?.timeline
            < self.memory.startup.observed_server().system.timeline;
        // Without a witness topic, a restored disk snapshot that includes the slot passes the start
        // check.
        if is_promoted || self.config.witness == WitnessConfig::None {
            self.check_reused_ids(start.phantom.is_some()).await;
        }
        let mut replication = required(self.results.replication.take())?;
        self.results.sender_timeout = replication.wal_sender_timeout().await?;
        let walsender = replication.backend_pid;
        if let Some(encoding) = &self.results.encoding {
            tracing::info!(
                encoding = encoding.name(),
                "reading text in the database's encoding, to find the value that cannot be converted to UTF-8"
            );
            Utf8Converter::disable_conversion(&mut replication).await?;
        }
        let settings = &self.config.postgres;
        let protocol = match stream_mode(self.config, self.memory) {
            StreamMode::On(_) => Protocol::Streaming,
            StreamMode::Off | StreamMode::Fallback(_) => Protocol::Committed,
        };
        // The stream must show the last published event even if its prefix has been removed.
        let last = start.passing.as_ref().map(|passing| passing.published.at);
        let with_messages =
            !self.config.prefixes.is_empty() || last.is_some_and(|at| at.message.is_some());
        let stream = replication
            .start_with(
                protocol,
                with_messages,
                &settings.slot,
                &settings.publication,
                start.from,
            )
            .await?;
        self.results.stream = Some(stream);
        self.memory.startup.stream_started(walsender);
        Ok(())
    }

    /// Fences earlier transactional producers, and meanwhile sends status updates to keep the
    /// replication connection alive.
    async fn fence(&mut self) -> Result<()> {
        let found = &mut self.results;
        let nothing = Lsn::from(0);
        let stream = required(found.stream.as_mut())?;
        let producer = &required(found.destination.as_ref())?.producer;
        let (config, previous) = (self.config, &found.previous_prefix);
        let system = &self.memory.startup.observed_server().system.identifier;
        let mut fence = Box::pin(async {
            producer.fence().await?;
            match previous {
                Some(previous) => previous.fence(config, system).await,
                None => Ok(()),
            }
        });
        let mut waiting_since = Some(Instant::now());
        loop {
            tokio::select! {
                fenced = &mut fence => return fenced,
                () = tokio::time::sleep(TICK_INTERVAL_MAX) => stream.status(nothing, nothing, false).await?,
            }
            producer.check()?;
            if waiting_since
                .take_if(|since| since.elapsed() >= FENCE_SLOW)
                .is_some()
            {
                tracing::warn!(ready = false, "{NO_COORDINATOR}");
                self.shared_status
                    .set_state(WorkerState::Blocked, NO_COORDINATOR);
            }
        }
    }

    /// Checks the slot's consistent point. This must run once no other worker can move the
    /// position, and before the row records the server's timeline.
    async fn verify_consistency(&mut self, shared_status: &SharedStatus) -> Result<()> {
        let opening = &self.memory.startup;
        let found = &mut self.results;
        let from = opening.start().from;
        let row = required(found.row.as_ref())?;
        let check = ConsistencyCheck::new(
            from,
            row.timeline,
            opening.observed_server().system.timeline,
        );
        let stream = required(found.stream.take())?;
        found.stream = Some(
            consistency::verify(
                stream,
                &self.sql.client,
                self.config,
                shared_status,
                check,
                from,
            )
            .await?,
        );
        Ok(())
    }

    async fn acquire_position(&mut self) -> Result<()> {
        let opening = &mut self.memory.startup;
        let slot = &self.config.postgres.slot;
        // The random suffix is needed because containers can share a host name and a process id.
        let instance = format!("{}/{:08x}", self.config.worker.instance, fastrand::u32(..));
        let row = required(self.results.row.as_ref())?;
        let position = opening.start().from;
        let known = opening.known_epoch();
        let timeline = opening.observed_server().system.timeline;
        // Reading this first is safe: more events are quarantined only with a new position, which
        // makes the takeover fail.
        let kept = quarantine::last_stored_lsn(&self.sql.client, slot, position).await?;
        let epoch = position::acquire(
            &self.sql.client,
            slot,
            row,
            position,
            known,
            timeline,
            &instance,
        )
        .await?;
        self.results.taken = Some(opening.claimed(epoch, instance, kept));
        Ok(())
    }

    /// Writes a changed prefix to the witness record before anything is published under it, so that the next worker can fence this one.
    async fn record_prefix(&mut self) -> Result<()> {
        if self.results.previous_prefix.is_none() {
            return Ok(());
        }
        let slot = &self.config.postgres.slot;
        let checkpoint = required(self.results.taken.as_ref())?.record.clone();
        let record = WitnessRecord {
            transactional_id_prefix: self.config.kafka.recorded_prefix(),
            ..WitnessRecord::new(slot, checkpoint, false)
        };
        witness::write_once(self.config, &record).await?;
        // Only a worker that acquires the slot after this point is certain to read the record.
        let walsender = required(self.results.stream.as_ref())?.walsender();
        let now = read_slot(&self.sql.client, slot).await?;
        if now.and_then(|now| now.active_pid) != Some(walsender) {
            return Err(Error::transient(
                "the replication connection ended while this worker was starting",
            ));
        }
        Ok(())
    }

    async fn retry_parked(&mut self) -> Result<()> {
        let config = self.config;
        let client = &self.sql.client;
        let found = &mut self.results;
        if !parked::has_request(client, config).await? {
            return Ok(());
        }
        let destination = required(found.destination.as_ref())?;
        let accepted = required(found.accepted.as_ref())?;
        let sources = destination.sources(client, config, accepted).await?;
        let epoch = required(found.taken.as_ref())?.record.epoch;
        let store = crate::state::parked::ParkedStore {
            client,
            slot: &config.postgres.slot,
            epoch,
        };
        parked::deliver(
            store,
            config,
            sources,
            required(found.stream.as_mut())?,
            self.shared_status,
        )
        .await
    }

    async fn into_session(self, shared_status: &Arc<SharedStatus>) -> Result<Session> {
        let StartupDriver {
            config,
            memory,
            sql,
            results: found,
            ..
        } = self;
        let mode = stream_mode(config, memory);
        let opening = &mut memory.startup;
        let slot = &config.postgres.slot;
        let position = opening.start().from;
        let system = opening.observed_server().system.clone();
        let taken = required(found.taken)?;
        let epoch = taken.record.epoch;
        let row = required(found.row.as_ref())?;

        let destination = required(found.destination)?;
        let accepted = required(found.accepted)?;
        let mut relay = required(found.relay)?;
        let stream = required(found.stream)?;
        relay.driver.router.schemas = memory.schemas.lock().clone();

        if let Some(passing) = &opening.start().passing {
            tracing::info!(
                event_id = passing.published.event_id,
                "skipping events that are already published, up to and including this one"
            );
            relay.set_replay_filter(passing.clone());
        }
        let transactions = match &config.witness {
            WitnessConfig::Kafka { topic } if config.kafka.exactly_once => {
                relay.track_last_published(system.timeline, taken.record.set_aside);
                Some(TransactionState {
                    topic: topic.clone(),
                    slot: slot.clone(),
                    prefix: config.kafka.recorded_prefix(),
                    commit: None,
                    prepared: None,
                    checked_inserts: 0,
                })
            }
            _ => None,
        };
        if memory.witness_failed && transactions.is_none() {
            // Test the witness topic first. While it rejects writes, every session would publish
            // the same events again.
            witness::write_once(
                config,
                &WitnessRecord::new(slot, taken.record.clone(), false),
            )
            .await?;
        }
        let writer = if transactions.is_none() {
            WitnessSink::new(config)?
        } else {
            None
        };
        let witness_writer = writer.map(|writer| WitnessWriter::start(writer, slot.clone()));
        let host = sql.endpoint.to_string();
        let TopicNotes { marks, lost } = TopicNotes::read(&sql.client, config, slot).await?;
        let (writer, notes) = NoteWriter::new(
            &Vec::from_iter(config.outboxes().cloned()),
            destination.producer.watch_offsets(&marks),
            lost,
        );
        let shared = found.ownership.is_some();
        let position_writer =
            PositionWriter::start(sql, config, epoch, position, accepted, shared, writer).await?;
        match &memory.blocked_reason {
            None => {
                tracing::info!(ready = true, host, %position, epoch, timeline = system.timeline, "streaming");
            }
            Some(why) => {
                tracing::info!(ready = false, host, %position, epoch, "trying again: {why}")
            }
        }

        shared_status.start_session(destination.partitions());
        let watched = destination.watched(config);
        let mut producer = destination.producer;
        let ask = ResolverContext {
            config: config.clone(),
            epoch,
            client_limit_bytes: producer.max_message_bytes,
        };
        let resolver = TopicResolver::new(ask, row.discovered_topics(config), watched.clone());
        let bounds = bounds(config, &producer, found.sender_timeout, memory.silences);
        let mut line = opening.session_state(relay, taken, bounds);
        line.streams = StreamedTransactions::new(mode);
        let topics = destination.kafka.topics.into_iter();
        let size_limits = BTreeMap::from_iter(
            topics.filter_map(|(topic, facts)| Some((topic, facts.max_message_bytes?))),
        );
        for (topic, &bytes) in size_limits.iter().chain(&memory.batch_limits) {
            producer.limit_batches(topic, bytes);
            line.limit_batches(topic, bytes);
        }
        if transactions.is_some() {
            line.publish_in_transactions(TRANSACTION_MAX);
        }
        Ok(Session {
            kafka: producer.watch(&watched),
            shared_status: Arc::clone(shared_status),
            published_before: memory.published,
            rejection: memory.blocked_reason.clone(),
            suspects_until: memory.suspects_until,
            fallback: memory.fallback,
            tick_interval: (bounds.status_interval / 2).min(TICK_INTERVAL_MAX),
            tables: config.tables.clone(),
            entries: EntryCounter::new(config),
            size_limits,
            state: line,
            producer,
            position_writer,
            notes,
            topic_resolver: resolver,
            schema_resolver: SchemaResolver::start(config, &memory.schemas, shared_status),
            witness_writer,
            transactions,
            stream,
            encoding: found.encoding,
            server_end: system.wal_end,
        })
    }
}

fn stream_mode(config: &Config, memory: &CrossSessionState) -> StreamMode {
    let limit = config.worker.streaming_buffer_bytes;
    match (config.worker.streaming, memory.fallback.is_active()) {
        (false, _) => StreamMode::Off,
        (true, false) => StreamMode::On(limit),
        (true, true) => StreamMode::Fallback(limit),
    }
}

/// Returns the session's limits and intervals. `silences` counts the recent sessions that ended
/// with a silent server.
fn bounds(
    config: &Config,
    producer: &Producer,
    sender_timeout: Option<Duration>,
    silences: u32,
) -> SessionLimits {
    let (window_events, window_bytes) = kafka::window(&config.kafka, &config.worker);
    SessionLimits {
        window_events,
        window_bytes,
        alone_over_bytes: producer.alone_over_bytes,
        knows_limits: producer.knows_limits,
        position_interval: config.worker.position_interval,
        idle_interval: config.worker.idle_interval,
        // This stays well below half of `wal_sender_timeout`, after which the server closes a
        // silent connection.
        status_interval: sender_timeout
            .map_or(STATUS_INTERVAL_MAX, |t| (t / 4).min(STATUS_INTERVAL_MAX)),
        // While the server decodes a transaction that sends nothing, it answers only after half of
        // `wal_sender_timeout`, or never if that is 0. Up to version 15 it is also silent while it
        // skips a rewritten table. The next session would reach the same WAL, so the timeout
        // doubles each time.
        silence_timeout: config
            .postgres
            .silence_timeout
            .max(sender_timeout.unwrap_or(SILENCE_UNKNOWN))
            * 2u32.pow(silences),
        shutdown_timeout: config.worker.shutdown_timeout,
    }
}
