//! Reports a session's health: figures in the shared status, and stalls in the log.

use std::time::Duration;

use super::publish::Pipeline;
use crate::core::Step;
use crate::core::quote::Command;
use crate::core::session_state::SessionState;
use crate::core::{Diagnostic, Lsn};
use crate::error::{Error, Result};
use crate::kafka::producer::statistics::ProducerStatistics;
use crate::output::Throttle;
use crate::state::undelivered::blocked::BlockedEvent;
use crate::worker::carry_over::CarryOver;
use crate::worker::observe::status::{StreamProgress, WindowUsage, WorkerState};
use crate::worker::task::Stopwatch;

/// The worker is not ready if Kafka takes this long to acknowledge an event, or if storing the
/// position takes this long, in the database or in its external copy (the witness).
const STUCK_AFTER: Duration = Duration::from_secs(8);
/// A broker may report a topic as missing for a while, before it has caught up with the cluster's metadata.
const MISSING_TOPIC_AFTER: Duration = Duration::from_secs(20);

fn witness_stalled(pipeline: &Pipeline) -> Diagnostic {
    let stalled =
        "the position has not been written to the witness, so it is not confirmed to the slot";
    match pipeline.has_witness_topic {
        true => pipeline.producer.explain_wait(stalled),
        false => Diagnostic::new(stalled)
            .with_step(Step::run(Command::tailer("check")).followed_by(" to find the cause")),
    }
}

#[derive(Default)]
pub(crate) struct Health {
    /// Whether Kafka has not acknowledged the oldest event for [`STUCK_AFTER`].
    pub(super) is_stuck: bool,
    is_stuck_logged: bool,
    /// Whether the broker has accepted an event, which makes the previous session's rejection obsolete.
    is_accepting: bool,
    /// The time since the stuck producer was last checked for following a fenced broker.
    fence_checked: Stopwatch,
    /// The time since Kafka last became reachable.
    reachable: Stopwatch,
    /// Why the position row cannot be updated at the moment.
    busy: Option<String>,
    busy_log: Throttle,
    /// The confirmed LSN, and the time for which it has not advanced although events wait.
    stalled: Option<(Lsn, Stopwatch)>,
    is_stall_logged: bool,
    /// The producer's statistics at the last tick.
    statistics: ProducerStatistics,
}

impl Health {
    /// Copies the session's figures and state into the shared status.
    pub(super) fn report(
        &self,
        state: &SessionState,
        pipeline: &Pipeline,
        carry: &CarryOver,
        behind: bool,
    ) {
        let progress = state.progress();
        let figures = StreamProgress {
            received: state.received().into(),
            published: state.relay.published().into(),
            acknowledged: progress
                .confirmable()
                .map_or(state.flush.position(), |position| position.lsn)
                .into(),
            confirmed: state.flush.confirmed_flush_lsn().into(),
            is_in_fallback: carry.fallback.is_active(),
            parked_events: state.relay.quarantine().parked_count(),
            window: WindowUsage {
                events: progress.in_flight_events(),
                bytes: progress.in_flight_bytes(),
                held_bytes: state.streams.held_bytes(),
                oldest_commit_micros: progress.front().map(|event| event.commit_time_micros),
                schema_wait: pipeline.schemas.waited(),
            },
        };
        carry
            .status
            .lock()
            .set_progress(figures, pipeline.counters.totals(state));
        if !state.is_ending() {
            match self.obstacle(pipeline, carry) {
                Some(why) => carry.status.set_state(WorkerState::Blocked, why),
                None if behind => carry.status.set_state(WorkerState::CatchingUp, ""),
                None => carry.status.set_state(WorkerState::Streaming, ""),
            }
        }
    }

    /// Returns why the session is blocked, if it is.
    fn obstacle(&self, pipeline: &Pipeline, carry: &CarryOver) -> Option<Diagnostic> {
        let fault = || pipeline.kafka.borrow().fault.clone();
        let stuck = || unacknowledged(pipeline, "Kafka has not acknowledged the oldest event");
        if let Some(why) = wait_reason(pipeline)
            .or_else(fault)
            .or_else(|| self.is_stuck.then(stuck))
        {
            Some(match &pipeline.counters.notes.lock().blocked {
                Some(event) => event.append_to(why),
                None => why,
            })
        } else if carry.blocked_reason.is_some() && !self.is_accepting {
            carry.blocked_reason.clone()
        } else {
            self.is_stalled().then(|| {
                self.busy
                    .as_ref()
                    .map_or_else(|| witness_stalled(pipeline), Diagnostic::new)
            })
        }
    }

    fn is_stalled(&self) -> bool {
        self.stalled
            .is_some_and(|(_, since)| since.elapsed() >= STUCK_AFTER)
    }

    pub(super) fn on_position_written(&mut self, has_moved: bool) {
        if has_moved {
            self.busy_log.reset(); // a skipped write does not show that the row is free
        }
        self.busy = None;
    }

    pub(super) fn on_position_busy(&mut self, state: &SessionState, why: &str) {
        let why = self
            .busy
            .insert(format!("the position row cannot be updated: {why}"));
        if self.busy_log.allows("") {
            tracing::warn!(position = %state.flush.position(), "{why}");
        }
    }

    pub(super) fn on_kafka_health(&mut self, pipeline: &mut Pipeline) {
        match &pipeline.kafka.borrow_and_update().fault {
            None => {
                self.reachable.restart();
                let waiting = if self.is_stuck {
                    "; the worker is not ready until Kafka acknowledges the waiting events"
                } else {
                    ""
                };
                tracing::info!(ready = !self.is_stuck, "Kafka is reachable again{waiting}");
            }
            Some(fault) => tracing::warn!(ready = false, "{fault}"),
        }
    }

    /// Passes the latest probe's findings to the producer, and fails if it cannot deliver any more.
    pub(super) fn check_producer(
        &mut self,
        state: &SessionState,
        pipeline: &mut Pipeline,
    ) -> Result<()> {
        let stuck = state.stuck(pipeline.now());
        let (producer, kafka) = (&mut pipeline.producer, pipeline.kafka.borrow());
        producer.follow_leaders(&kafka.leaders);
        producer.check()?;
        if let Some(failure) = producer.pool_failure() {
            let why = Diagnostic::new(
                "the worker uses one Kafka producer instead of its pool, until SIGHUP or a restart",
            )
            .with_detail(failure.cause())
            .with_steps(failure.steps());
            pipeline.counters.status.lock().pool_failure = Some(why.clone());
            return Err(Error::transient(why));
        }
        if stuck >= MISSING_TOPIC_AFTER {
            producer.check_topics(&kafka)?;
        }
        if self.is_stuck && self.fence_checked.elapsed() >= STUCK_AFTER {
            self.fence_checked.restart();
            producer.suspect_fenced_broker(kafka.partitions.first().map(|(name, _)| name.clone()));
        }
        Ok(())
    }

    pub(super) fn tick(
        &mut self,
        state: &SessionState,
        pipeline: &Pipeline,
        carry: &mut CarryOver,
    ) {
        let mut status = carry.status.lock();
        status
            .lost_topics
            .clone_from(&pipeline.counters.notes.lock().lost);
        let statistics = pipeline.producer.statistics();
        status.kafka.advance(self.statistics, statistics);
        self.statistics = statistics;
        for (topic, count) in &pipeline.kafka.borrow().partitions {
            if let Some(partitions) = status.topics.get_mut(topic) {
                partitions.current = *count;
            }
        }
        drop(status);
        // Rows that wait for their commit are not in flight, but can still fail like those of the last session.
        let has_work = state.progress().in_flight_events() > 0 || state.relay.is_in_transaction();
        let is_idle = !has_work && pipeline.now() >= STUCK_AFTER;
        if carry.blocked_reason.is_some()
            && !self.is_accepting
            && (pipeline.counters.acknowledged_events() > 0 || is_idle)
        {
            self.is_accepting = true;
            tracing::info!(ready = true, "streaming: Kafka accepts events again");
        }
        self.watch_position(state, pipeline);
        self.watch_kafka(state, pipeline);
        self.watch_blocked(state, pipeline);
        let kafka = pipeline.kafka.borrow();
        carry.incidents.observe_leaders(&kafka.leaders);
        if kafka.fault.is_some() || self.is_stuck {
            carry.incidents.count();
        }
    }

    /// Logs when witness writes stall or resume. A stalled position row is logged elsewhere.
    fn watch_position(&mut self, state: &SessionState, pipeline: &Pipeline) {
        let (confirmed, persisted) = (state.flush.confirmed_flush_lsn(), state.flush.position());
        let acknowledged = state.progress().confirmable();
        let waits = confirmed < persisted || acknowledged.is_some_and(|p| p.events_end > persisted);
        let unmoved = self.stalled.filter(|(was, _)| *was == confirmed);
        self.stalled = waits.then_some(unmoved.unwrap_or((confirmed, Stopwatch::default())));
        let is_held_up = self.busy.is_none() && confirmed < persisted && self.is_stalled();
        match (self.is_stall_logged, is_held_up) {
            (false, true) => {
                tracing::warn!(ready = false, position = %persisted, "{}", witness_stalled(pipeline))
            }
            (true, false) => tracing::info!(ready = true, "writes to the witness succeed again"),
            _ => {}
        }
        self.is_stall_logged = is_held_up;
    }

    /// Logs missing acknowledgements, unless a Kafka outage, which was already logged, explains
    /// them.
    fn watch_kafka(&mut self, state: &SessionState, pipeline: &Pipeline) {
        let is_stuck = state.stuck(pipeline.now()) >= STUCK_AFTER;
        let answers = pipeline.kafka.borrow().fault.is_none();
        if std::mem::replace(&mut self.is_stuck, is_stuck) && !is_stuck {
            self.is_stuck_logged = false;
            tracing::info!(ready = answers, "Kafka acknowledges events again");
        }
        if is_stuck && !self.is_stuck_logged && answers && self.reachable.elapsed() >= STUCK_AFTER {
            self.is_stuck_logged = true;
            let in_flight = state.progress().in_flight_events();
            let why = unacknowledged_for(pipeline, STUCK_AFTER);
            tracing::warn!(ready = false, in_flight, "{why}");
        }
    }

    /// Updates the event that an operator may skip: one that Kafka does not acknowledge, or one that waits for its topic or schema.
    fn watch_blocked(&self, state: &SessionState, pipeline: &Pipeline) {
        let unacknowledged = self
            .is_stuck
            .then(|| pipeline.counters.unacknowledged.blocked_event(state));
        let blocked = unacknowledged.flatten().or_else(|| {
            _ = wait_reason(pipeline)?;
            Some(BlockedEvent::new(&*state.relay.waiting_event()?, None))
        });
        let mut notes = pipeline.counters.notes.lock();
        if let Some(event) = blocked.as_ref().filter(|_| notes.blocked != blocked) {
            tracing::info!("{}", event.describe());
        }
        notes.blocked = blocked;
    }
}

/// Returns why the next event is waiting for its topic or its schema, if it is.
fn wait_reason(pipeline: &Pipeline) -> Option<Diagnostic> {
    pipeline
        .topics
        .wait_reason()
        .or_else(|| pipeline.schemas.wait_reason())
}

/// Describes missing acknowledgements, with their likely cause.
fn unacknowledged(pipeline: &Pipeline, message: &str) -> Diagnostic {
    // librdkafka would report a deleted topic only half a minute later.
    match &pipeline.kafka.borrow().deleted[..] {
        [] => pipeline.producer.explain_stuck_events(message),
        gone => Diagnostic::new(message)
            .with_detail(format!("topic {} no longer exists", gone.join(", "))),
    }
}

pub(super) fn unacknowledged_for(pipeline: &Pipeline, time: Duration) -> Diagnostic {
    let seconds = time.as_secs();
    unacknowledged(
        pipeline,
        &format!("Kafka has not acknowledged the oldest event for {seconds} s"),
    )
}
