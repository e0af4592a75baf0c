//! Starts a streaming session.
//!
//! [`Startup`](crate::core::startup::Startup) fixes the order of the steps, says why, and decides
//! whether streaming may start. `steps` performs each step, after asserting that it is the next one.

mod steps;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::carry_over::CarryOver;
use super::new_topic::TopicResolver;
use super::position_writer::PositionWriter;
use super::position_writer::notes::NoteWriter;
use super::schemas::SchemaResolver;
use super::session::Session;
use super::session::counters::Counters;
use super::session::health::Health;
use super::session::outcome::SessionOutcome;
use super::session::publish::Pipeline;
use super::session::streaming::Source;
use super::session::transactions::Transactions;
use crate::config::{Config, SenderChoice, SenderKind};
use crate::core::session_state::SessionLimits;
use crate::core::startup::Step;
use crate::core::streaming::StreamedTransactions;
use crate::error::{Error, ErrorKind, Result};
use crate::kafka::producer::transactions::TRANSACTION_MAX;
use crate::kafka::witness::{self, WitnessRecord, WitnessSink, WitnessWriter};
use crate::kafka::{self, Producer};
use crate::output::Throttle;
use crate::postgres::{self, catalog::synchronous_standby::require_no_match};
use crate::state::slot::session_start::note_start;
use crate::state::slot::updates;
use crate::state::tables::{self, Scope};
use crate::state::undelivered::lost_topics::TopicNotes;
use steps::Steps;

/// The time limit for one startup step. It is generous, and only keeps a dead connection from
/// blocking the start forever.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
const STATUS_INTERVAL_MAX: Duration = Duration::from_secs(10);
const TICK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The minimum silence timeout if the configured `wal_sender_timeout` is 0, even if the session has set its own.
const SILENCE_UNKNOWN: Duration = Duration::from_secs(600);
/// The silence timeout is doubled at most this many times, which is about an hour with PostgreSQL's
/// default settings.
const SILENCES_MAX: u32 = 6;

/// Runs all startup steps. Returns a session that is ready to stream, and the `max.message.bytes`
/// of its topics.
pub(super) async fn start(
    config: &Config,
    carry: &mut CarryOver,
) -> Result<(Session, BTreeMap<String, usize>)> {
    // A stream that this worker has read and that is gone now is a fault, unless a command has ended it.
    if config.worker.wait_for_takeover && carry.startup.last_checkpoint().is_none() {
        in_time(carry.takeover_watch.require_complete(config)).await?;
    }
    // If this start fails, the next one is not routine.
    let is_routine = std::mem::take(&mut carry.is_routine_restart);
    let sql = postgres::connect(&config.postgres).await?;
    in_time(require_no_match(&sql.client, ErrorKind::Transient)).await?;
    let config = &in_time(tables::expand(&sql.client, config, Scope::Streamed)).await?;
    let mut steps = Steps::begin(config, &sql, carry);

    in_time(steps.read_decision()).await?;
    in_time(steps.read_slot()).await?;
    let row = in_time(steps.read_row()).await?;
    let SenderChoice {
        kind: sender,
        reason,
    } = steps.begin_connecting(row.as_ref());
    let ownership = in_time(steps.check_allowed(row.as_ref())).await?;
    let mut replication = in_time(steps.identify_server()).await?;
    let found = in_time(steps.check_start(Step::Publication, row, Some(&mut replication))).await?;
    let accepted = in_time(steps.check_publication(&found)).await?;
    let (mut destination, mut relay, encoding) =
        in_time(steps.connect_kafka(&found, &accepted, ownership.as_ref())).await?;
    // With `exactly_once`, only the second read, after fencing, has to be exact.
    in_time(steps.read_witness(!config.kafka.exactly_once)).await?;
    let row = in_time(steps.read_row()).await?;
    in_time(steps.identify_system(&mut replication)).await?;
    let row = in_time(steps.check_start(Step::Stream, row, Some(&mut replication))).await?;
    let (mut stream, sender_timeout) =
        in_time(steps.start_replication(&row, replication, encoding.as_ref())).await?;
    if config.kafka.exactly_once {
        in_time(steps.fence(&destination.producer, &mut stream)).await?;
        in_time(stream.keep_alive_during(steps.read_witness(true))).await?;
    }
    in_time(steps.read_slot()).await?;
    let row = in_time(steps.read_row()).await?;
    let row = in_time(steps.check_start(Step::Take, row, None)).await?;
    let mut stream = steps.check_consistent_point(&row, stream).await?;
    let acquiring = steps.acquire_position(&row, stream.walsender);
    let claim = in_time(stream.keep_alive_during(acquiring)).await?;
    let epoch = claim.record.epoch;
    in_time(steps.retry_parked(&destination, &accepted, epoch, &mut stream)).await?;
    relay.set_quarantine(in_time(steps.read_quarantine()).await?);
    steps.expect(Step::Begin);
    let stream_mode = steps.stream_mode();

    let slot = &config.postgres.slot;
    let (start, system) = (
        carry.startup.start(),
        &carry.startup.observed_server().system,
    );
    let (position, timeline) = (start.from, system.timeline);
    // The steps since `found` was read can have written the position row.
    let ages = in_time(note_start(&sql.client, config, &found, position, epoch)).await?;
    relay.driver.router.schemas = carry.schemas.lock().clone();
    // A topic may reject every record. Each attempt would then duplicate a window of other events.
    relay.driver.waits_for_first_records = carry.delivery_failed;
    relay.driver.router.row_bytes_max = config.worker.row_bytes_max.unwrap_or(usize::MAX);
    if let Some(passing) = &start.passing {
        tracing::info!(
            event_id = passing.published.event_id,
            "skipping events that are already published, up to and including this one"
        );
        relay.set_replay_filter(passing.clone());
    }
    let transactions = Transactions::new(config);
    let mut witness_writer = None;
    if transactions.is_some() {
        relay.track_last_published(timeline, claim.record.set_aside);
    } else {
        // Test the witness topic first. While it rejects writes, every session would publish the
        // same events again.
        if carry.witness_failed {
            let record = WitnessRecord::new(slot, claim.record.clone(), false);
            in_time(stream.keep_alive_during(witness::write_once(config, &record))).await?;
        }
        if let Some(sink) = WitnessSink::new(config)? {
            sink.watch_with(&destination.producer);
            let is_builtin = sender == SenderKind::Builtin;
            witness_writer = Some(WitnessWriter::start(sink, slot.clone(), is_builtin));
        }
    }
    // The pool comes last, because it could use up the connections that the other steps need.
    if carry.status.lock().pool_failure.is_some() {
        destination.producer.disable_pool();
    }
    if carry.status.lock().has_reduced_requests {
        destination.producer.reduce_requests();
    }
    let leaders = destination.leaders(config);
    destination.producer.spread(&leaders);
    let counters = Counters::new(config, carry);
    let host = sql.endpoint.to_string();
    let oids = accepted.table_oids();
    let waiting_rows = in_time(updates::waiting_rows(&sql.client, config, &accepted, oids)).await?;
    let stored = in_time(TopicNotes::read(&sql.client, config, slot)).await?;
    let notes = NoteWriter::new(
        config,
        &destination.producer,
        stored,
        ages,
        counters.notes.clone(),
    );
    let notes = stream.keep_alive_during(notes).await;
    let catalog = (config.verifies()).then(|| carry.incidents.watch_catalog(accepted.table_oids()));
    let has_pollers = ownership.is_some();
    let position_writer =
        PositionWriter::start(sql, config, epoch, position, has_pollers, notes, catalog);
    let position_writer = in_time(position_writer).await?;
    let sender_reason: &str = reason.into();
    match &carry.blocked_reason {
        None => {
            tracing::info!(ready = true, host, %position, epoch, timeline, %sender, sender_reason, "streaming")
        }
        Some(why) => {
            tracing::info!(ready = false, host, %position, epoch, %sender, sender_reason, "trying again: {why}")
        }
    }
    if !is_routine {
        carry.incidents.count();
    }
    carry.incidents.observe_leaders(&leaders);
    carry.status.lock().start_session(destination.partitions());

    let (watched, size_limits) = (destination.watched(config), destination.size_limits());
    let mut producer = destination.producer;
    let limits = limits(config, &producer, sender_timeout, carry.silences);
    let mut state = carry.startup.session_state(relay, claim, limits);
    state.streams = StreamedTransactions::new(stream_mode);
    state.rows = waiting_rows;
    for (topic, &bytes) in size_limits.iter().chain(&carry.batch_limits) {
        producer.limit_batches(topic, bytes);
        state.limit_batches(topic, bytes);
    }
    if transactions.is_some() {
        state.publish_in_transactions(TRANSACTION_MAX);
    }
    let pipeline = Pipeline {
        source: Source {
            stream,
            encoding,
            notice_log: Throttle::default(),
        },
        kafka: producer.watch(&watched),
        has_witness_topic: config.witness.topic().is_some(),
        topics: TopicResolver::new(
            config,
            epoch,
            &producer,
            row.discovered_topics(config),
            watched,
        ),
        schemas: SchemaResolver::start(config, &carry.schemas, &carry.status),
        producer,
        counters,
        outcome: SessionOutcome::default(),
        tables: config.tables.clone(),
        server_end: system.wal_end,
        began: Instant::now(),
        last_dispatch: Duration::ZERO,
        reports: Vec::new(),
    };
    let session = Session {
        state,
        pipeline,
        position_writer,
        witness_writer,
        transactions,
        health: Health::default(),
        tick_interval: (limits.status_interval / 2).min(TICK_INTERVAL_MAX),
    };
    Ok((session, size_limits))
}

async fn in_time<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(STEP_TIMEOUT, step).await.map_err(|_| {
        Error::transient(format!(
            "a startup step did not finish within {} s",
            STEP_TIMEOUT.as_secs()
        ))
    })?
}

/// Returns the session's limits and intervals. `silences` counts the recent sessions that ended
/// with a silent server.
fn limits(
    config: &Config,
    producer: &Producer,
    sender_timeout: Option<Duration>,
    silences: u32,
) -> SessionLimits {
    let (window_events, window_bytes) = kafka::window(config);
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
            * 2u32.pow(silences.min(SILENCES_MAX)),
        shutdown_timeout: config.worker.shutdown_timeout,
    }
}
