//! Runs one streaming session, from `START_REPLICATION` until the stream ends.
//!
//! ```text
//! stream ─▶ relay ─▶ producer ─▶ delivery reports ─▶ position writer ─▶ witness writer
//!   ▲                                                                        │
//!   └───────────────────────── standby status update ◀───────────────────────┘
//! ```
//!
//! The session owns the stream, the producer and both writers. Whatever is in flight ends with it,
//! and the next session starts from the persisted position. [`SessionState`] decides; this module
//! does the I/O.
//!
//! `streaming` reads the stream, `publish` passes its events to the producer, and `transactions`
//! commits them with `delivery = "exactly_once"`. `outcome` records why the session ends. `counters`,
//! `spans`, `health` and `blocked` only observe.

mod blocked;
pub(super) mod counters;
pub(super) mod health;
pub(super) mod outcome;
pub(super) mod publish;
mod spans;
pub(super) mod streaming;
pub(super) mod transactions;

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{MissedTickBehavior, interval, sleep, sleep_until};

use super::carry_over::CarryOver;
use super::observe::status::WorkerState;
use super::position_writer::tables::is_table_change;
use super::position_writer::{PositionWriter, Request, WriterEvent};
use crate::core::sender::transaction::Intake;
use crate::core::session_state::{SessionAction, SessionState, SessionTimeout};
use crate::error::{Error, Result};
use crate::kafka::admin::tools;
use crate::kafka::producer::commits::CommitOutcome;
use crate::kafka::witness::WitnessWriter;
use health::{Health, unacknowledged_for};
use outcome::{SessionOutcome, is_refusal};
use publish::Pipeline;
use transactions::Transactions;

/// When the server is this many WAL bytes ahead, the stream is read in large chunks.
const BEHIND_BYTES: u64 = 1 << 20;
/// How often a lagging session with a full window polls for delivery reports.
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often it polls while it waits for a silent server. A coalesced read ends sooner.
const READING_REPORT_POLL_INTERVAL: Duration = Duration::from_millis(25);

pub(super) struct Session {
    pub state: SessionState,
    pub pipeline: Pipeline,
    pub position_writer: PositionWriter,
    /// `None` if there is no witness, or if Kafka transactions write its record.
    pub witness_writer: Option<WitnessWriter>,
    pub transactions: Option<Transactions>,
    pub health: Health,
    pub tick_interval: Duration,
}

impl Session {
    /// Runs until the stream fails, an event cannot be published, or `stop` becomes true.
    pub(super) async fn run(
        mut self,
        carry: &mut CarryOver,
        mut stop: watch::Receiver<bool>,
    ) -> SessionOutcome {
        let before = self.state.flush.position();
        carry.witness_failed = false;
        if let Err(error) = self.serve(carry, &mut stop).await {
            self.pipeline.outcome.fail(error);
        }
        let Session {
            mut state,
            pipeline,
            position_writer,
            transactions,
            ..
        } = self;
        let Pipeline {
            source,
            producer,
            mut counters,
            mut outcome,
            ..
        } = pipeline;
        outcome.advanced = state.flush.position() > before;
        outcome.conclude(&state, counters.unacknowledged.blocked_event(&state));
        counters.tick(&mut state);
        if !producer.offsets().unstored().is_empty() {
            position_writer.finish().await;
        }
        // The stream ends first, so that another worker can have the slot.
        source.close(&state, carry).await;
        if outcome.error.is_some() || outcome.undelivered > 0 {
            producer.purge();
            // An open Kafka transaction would block `read_committed` consumers.
            if transactions.is_some_and(|transactions| transactions.commit.is_none()) {
                producer.abort().await;
            }
        }
        carry.status.lock().has_reduced_requests = producer.has_reduced_requests();
        counters.log_summary(&state);
        if *stop.borrow() {
            carry.batch_limits.clear();
        }
        // Without a stored offset, nothing would show that a partition has lost the omitted events.
        let has_offsets = !producer.offsets().is_urgent();
        let prefix = state.acknowledged_prefix().filter(|_| has_offsets);
        carry.startup.set_acknowledged_prefix(prefix);
        outcome.carry_over(&state, &counters, carry);
        outcome
    }

    async fn serve(
        &mut self,
        carry: &mut CarryOver,
        stop: &mut watch::Receiver<bool>,
    ) -> Result<()> {
        let mut ticks = interval(self.tick_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Whether reading waits for the answer to a Kafka transaction's first AddPartitionsToTxn.
        let mut awaits_coordinator = false;
        loop {
            let Session {
                state,
                pipeline,
                position_writer,
                witness_writer,
                transactions,
                health,
                ..
            } = self;
            pipeline.take_reports(state);
            let more = pipeline.publish(state, position_writer).await?;
            let behind = u64::from(pipeline.server_end).saturating_sub(state.received().into())
                > BEHIND_BYTES;
            let intake = pipeline.producer.intake();
            // What has arrived during that wait belongs to the next Kafka transaction.
            let is_cut_off = awaits_coordinator && intake != Intake::Free;
            let more_follow = transactions.is_some()
                && !is_cut_off
                && (more || behind || pipeline.source.has_more(state));
            awaits_coordinator = intake == Intake::Undecided && !more_follow;
            state.caught_up(!more_follow && intake == Intake::Over);
            let (mut reads, until) = loop {
                match state.next_action(pipeline.now()) {
                    SessionAction::Commit(checkpoint) => {
                        let transactions = transactions.as_mut().ok_or_else(|| {
                            Error::bug(
                                "a commit was requested, but Kafka transactions are not in use",
                            )
                        })?;
                        if transactions.prepare(*checkpoint, &state.relay) {
                            transactions.commit(&pipeline.producer)?;
                        } else {
                            position_writer.request(Request::CheckTables);
                        }
                    }
                    SessionAction::Persist(advance) => {
                        let quarantined =
                            state.relay.quarantine().events_before(advance.position.lsn);
                        let updater = state.relay.take_updater();
                        position_writer.request(Request::Advance(advance, quarantined, updater));
                    }
                    // The writer is idle, so sending does not block. If it has ended, its result
                    // reports why.
                    SessionAction::Witness(checkpoint) => {
                        if let Some(writer) = witness_writer {
                            let _ = writer.requests.send(checkpoint).await;
                        }
                    }
                    SessionAction::Tell(status) => pipeline.source.send_status(status).await?,
                    SessionAction::Wait { reads, until } => break (reads, until),
                    SessionAction::End => return Ok(()),
                }
            };
            let is_in_flight = state.progress().in_flight_events() > 0;
            // Wait for Kafka first: if the session failed, the next one would stage the same rows
            // again.
            if position_writer.is_full(state.relay.quarantine()) && !is_in_flight {
                position_writer.stage(state.relay.quarantine());
            }
            if awaits_coordinator || pipeline.is_paused(state, position_writer) {
                reads = false;
                pipeline.reset_silence(state); // the server is not silent; the worker has stopped reading
            }
            if transactions.is_some() {
                pipeline.producer.dispatch(reads && more_follow);
            }
            // A lagging session is awake anyway, and polling for reports costs less than a wakeup
            // for each.
            let is_awake = behind && !health.is_stuck && !state.is_committing();
            let polls_reports = pipeline.producer.set_caller_polls(is_awake);
            health.report(state, pipeline, carry, behind);
            // The first ready arm wins, so those that a backlog keeps ready come last.
            // 1. A stop, so that no load can delay it.
            // 2. The answers to the session's own requests. Each comes once, and unblocks events
            //    or the next step of durability. The position writer leads, because it can halt.
            // 3. Delivery reports, which free the window. Every iteration takes them anyway.
            // 4. Health and timers, so that status updates and timeouts continue under load.
            // 5. More work: the messages that are already buffered, and only then the socket.
            tokio::select! {
                biased;
                _ = stop.changed(), if !state.is_ending() => {
                    let in_flight = state.progress().in_flight_events();
                    tracing::info!(in_flight, "stopping: waiting for Kafka to acknowledge the events in flight");
                    state.stop(pipeline.now());
                    carry.status.set_state(WorkerState::Stopping, "");
                }
                event = position_writer.next_event(), if state.moves_position() => self.on_writer_event(event, carry)?,
                Some(resolution) = pipeline.topics.resolved() => pipeline.on_topics_resolved(state, resolution)?,
                Some(fetched) = pipeline.schemas.resolve(&mut state.relay.driver.router.schemas) => fetched?,
                Some(written) = async { Some(witness_writer.as_mut()?.results.recv().await) } => {
                    carry.witness_failed = !matches!(written, Some(Ok(_)));
                    state.witnessed(written.ok_or_else(|| Error::bug("the witness writer task ended unexpectedly"))??);
                }
                Some(result) = async { transactions.as_mut()?.committed().await } => self.on_commit(result)?,
                () = pipeline.producer.reported(), if !polls_reports => {}
                () = sleep(REPORT_POLL_INTERVAL), if polls_reports && !reads => {}
                () = sleep(READING_REPORT_POLL_INTERVAL), if polls_reports && is_in_flight => {}
                Ok(()) = pipeline.kafka.changed() => health.on_kafka_health(pipeline),
                _ = ticks.tick() => self.tick(carry).await?,
                () = sleep_until(pipeline.began + until.unwrap_or_default()), if until.is_some() => {}
                () = yield_now(), if more => {}
                filled = pipeline.source.stream.fill(behind), if reads && !more => match filled {
                    Ok(()) => pipeline.reset_silence(state),
                    Err(_) if state.is_ending() => state.end(pipeline.now(), true),
                    Err(error) => return Err(error),
                }
            }
        }
    }

    fn on_writer_event(&mut self, event: Result<WriterEvent>, carry: &mut CarryOver) -> Result<()> {
        let Session {
            state,
            pipeline,
            health,
            ..
        } = self;
        let now = pipeline.now();
        match event {
            Ok(WriterEvent::Committed { lsn, wal_end }) => {
                health.on_position_written(lsn > state.flush.position());
                state.persisted(lsn, now);
                pipeline.server_end = wal_end;
            }
            Ok(WriterEvent::Busy(why)) => {
                state.not_persisted(now);
                health.on_position_busy(state, &why);
            }
            Ok(WriterEvent::Staged(last)) => state.relay.quarantine_mut().mark_staged(last),
            Ok(WriterEvent::Subtransactions(are_intact)) => state.streams.verified(are_intact),
            Ok(WriterEvent::PublicationUnchanged(wal_end)) => state.publication_checked(wal_end),
            Ok(WriterEvent::TablesKnown) => {
                if let Some(transactions) = &mut self.transactions {
                    transactions.commit(&pipeline.producer)?;
                }
            }
            Ok(_) if state.is_ending() => {}
            Ok(WriterEvent::ServerProgress(server)) => {
                if carry
                    .fallback
                    .try_end(server, state.read_progress(), carry.status.uptime())
                {
                    tracing::info!(
                        "reconnecting to receive large transactions while they are open again"
                    );
                    state.switch_protocol();
                }
            }
            // The relay would take a new table with the name of a forgotten one for a swap.
            Ok(WriterEvent::TablesForgotten) => {
                pipeline.outcome.restart_requested = true;
                state.stop(now);
            }
            Ok(WriterEvent::PartitionDetached) => pipeline.counters.count_detach(),
            Ok(WriterEvent::Skipped) => {
                pipeline.outcome.restart(
                    "an operator skipped the blocked event: restarting the stream without it",
                );
                state.end(now, false);
            }
            Ok(WriterEvent::ParkedRequest) => {
                pipeline.outcome.restart("an operator requested a retry of parked events: restarting the stream to publish them first");
                pipeline.outcome.retries_parked = true;
                state.stop(now);
            }
            Err(error) if is_table_change(&error) => {
                pipeline
                    .outcome
                    .restart(&format!("{}: restarting the stream", error.line()));
                state.end_without_position(now);
            }
            Err(error) if is_refusal(&error) => {
                state.end_without_position(now);
                pipeline.outcome.refuse(error, &carry.status);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Handles the result of a Kafka commit. On success its events count as acknowledged.
    fn on_commit(&mut self, result: Result<CommitOutcome>) -> Result<()> {
        let Session {
            state, pipeline, ..
        } = self;
        match result {
            Ok(commit) => {
                pipeline
                    .counters
                    .acknowledged(state.progress().all_in_flight());
                state.committed();
                match commit {
                    CommitOutcome::Continued => Ok(()),
                    // The next session finds the position in the witness record.
                    CommitOutcome::NeedsNewEpoch => Err(pipeline.outcome.error.take().unwrap_or_else(|| {
                        Error::transient("the Kafka transaction was committed after a retry; restarting with a new producer epoch")
                    })),
                }
            }
            // A rejected event is a more useful error than the failure of its transaction.
            Err(error) => {
                pipeline.take_reports(state);
                if pipeline.outcome.error.is_some() {
                    Ok(())
                } else {
                    pipeline.outcome.is_commit_denied = tools::needs_acl(&error.diagnostic());
                    Err(error)
                }
            }
        }
    }

    /// Runs the periodic checks, about once a second. Fails if PostgreSQL or Kafka has not
    /// responded for too long.
    async fn tick(&mut self, carry: &mut CarryOver) -> Result<()> {
        let Session {
            state,
            pipeline,
            position_writer,
            health,
            ..
        } = self;
        health.check_producer(state, pipeline)?;
        pipeline.topics.tick(&mut state.relay.driver.router);
        if carry.fallback.is_active() && !state.is_ending() {
            position_writer.read_progress(carry.fallback.xid());
        }
        let status = state.tick(pipeline.now()).map_err(|timeout| match timeout {
            SessionTimeout::Silent(time) => {
                carry.silences += 1;
                Error::transient(format!("PostgreSQL has sent nothing on the replication connection for {} s, although a reply was requested", time.as_secs()))
            }
            SessionTimeout::Stuck(time) => Error::transient(unacknowledged_for(pipeline, time)),
        })?;
        if let Some(status) = status {
            pipeline.source.send_status(status).await?;
            if !state.is_ending()
                && (pipeline.is_paused(state, position_writer) || !state.has_room(pipeline.now()))
            {
                pipeline.source.stream.read_while_paused().await?;
            }
        }
        pipeline.counters.tick(state);
        health.tick(state, pipeline, carry);
        Ok(())
    }
}
