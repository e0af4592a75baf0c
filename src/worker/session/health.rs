//! Reports a session's health: figures in the shared status, and stalls in the log.

use std::time::Duration;

use tokio::time::Instant;

use super::{Course, Session};
use crate::core::session_state::SessionTimeout;
use crate::error::{Error, Result};
use crate::kafka::KafkaHealth;
use crate::kafka::broker_errors::describe_throttling;
use crate::worker::observe::{EventCounts, StreamProgress, WorkerState};

/// The worker is not ready if an acknowledgement, position write or witness write takes this long.
const STUCK_AFTER: Duration = Duration::from_secs(8);
/// A broker may report a topic as missing for a while, before it has caught up with the cluster's metadata.
const MISSING_TOPIC_AFTER: Duration = Duration::from_secs(20);

const UNWITNESSED: &str = "the position has not been written to the witness, so it is not confirmed to the slot; run `outbox-tailer check` to find the cause";

impl Session {
    /// Copies the session's figures and state into the shared status.
    pub(super) fn tell(&self, course: &Course, behind: bool) {
        let relay = &self.line.relay;
        let progress = self.line.progress();
        self.board.set_progress(StreamProgress {
            received: self.line.received(),
            published: relay.published(),
            acknowledged: progress.confirmable().map_or(self.line.flush.position(), |position| position.lsn),
            confirmed: self.line.flush.confirmed_flush_lsn(),
            in_flight_events: progress.in_flight_events(),
            in_flight_bytes: progress.in_flight_bytes(),
            oldest_commit_micros: progress.front().map(|event| event.commit_time_micros),
            parked_events: relay.quarantine().parked_count(),
            counts: EventCounts {
                ignored: relay.ignored(),
                quarantined: relay.quarantine().counts(),
                unexpanded: relay.driver.unexpanded.counts,
                ..course.counts
            },
        });
        if self.line.is_ending() {
            return;
        }
        let kafka = self.kafka.borrow();
        if let Some(why) = self.meeting.wait_reason() {
            self.board.set_state(WorkerState::Blocked, self.with_blocked(&why));
        } else if let Some(why) = &kafka.fault {
            self.board.set_state(WorkerState::Blocked, self.with_blocked(why));
        } else if let Some(why) = self.untaken.as_ref().filter(|_| !course.stuck) {
            self.board.set_state(WorkerState::Blocked, why.clone());
        } else if course.stuck {
            let text = format!("Kafka has not acknowledged the oldest event{}", why(&kafka));
            self.board.set_state(WorkerState::Blocked, self.with_blocked(&text));
        } else if course.held_up.is_some_and(|(_, since)| since.elapsed() >= STUCK_AFTER) {
            let busy = course.busy.as_ref().map(|why| format!("the position row cannot be updated: {why}"));
            self.board.set_state(WorkerState::Blocked, busy.as_deref().unwrap_or(UNWITNESSED));
        } else {
            self.board.set_state(if behind { WorkerState::CatchingUp } else { WorkerState::Streaming }, "");
        }
    }

    /// Runs the periodic checks, about once a second. Fails if PostgreSQL or Kafka has not
    /// responded for too long.
    pub(super) async fn tick(&mut self, course: &mut Course) -> Result<()> {
        self.producer.check()?;
        if self.line.stuck(course.now()) >= MISSING_TOPIC_AFTER {
            self.producer.check_topics(&self.kafka.borrow())?;
        }
        self.meeting.tick();
        if self.meeting.rejections_expired() {
            self.line.relay.driver.router.forget_rejected_topics();
        }
        let status = self.line.tick(course.now()).map_err(|lost| match lost {
            SessionTimeout::Silent(silent) => {
                course.server_silent = true;
                let silent = silent.as_secs();
                Error::transient(format!("PostgreSQL has sent nothing on the replication connection for {silent} s, although a reply was requested"))
            }
            SessionTimeout::Stuck(stuck) => {
                let stuck = stuck.as_secs();
                Error::transient(format!("Kafka has not acknowledged the oldest event for {stuck} s"))
            }
        })?;
        if let Some(status) = status {
            self.status(status).await?;
            if !self.line.is_ending() && (self.is_paused() || !self.line.has_room(course.now())) {
                self.stream.read_while_paused().await?;
            }
        }
        course.shown = 0;
        self.log_unexpanded();
        self.board.set_lost_topics(self.notes.lost.borrow().len());
        self.board.set_kafka_metrics(self.producer.statistics());
        for (topic, partitions) in &self.kafka.borrow().partitions {
            self.board.set_partition_count(topic, *partitions);
        }
        self.watch_rights(course);
        self.watch_position(course);
        self.watch_kafka(course);
        self.watch_blocked(course);
        Ok(())
    }

    /// Logs the payloads that were published as a string since the previous call.
    pub(super) fn log_unexpanded(&mut self) {
        for report in self.line.relay.driver.unexpanded.take_reports() {
            tracing::warn!("{report}");
        }
    }

    /// Logs when witness writes stall or resume. A stalled position row is logged elsewhere.
    fn watch_position(&self, course: &mut Course) {
        let (flush, acknowledged) = (&self.line.flush, self.line.progress().confirmable());
        let (told, persisted) = (flush.confirmed_flush_lsn(), flush.position());
        let waits = told < persisted || acknowledged.is_some_and(|p| p.events_end > persisted);
        let moved = course.held_up.is_none_or(|(was, _)| was != told);
        course.held_up = match course.held_up {
            _ if !waits => None,
            Some(since) if !moved => Some(since),
            _ => Some((told, Instant::now())),
        };
        let is_held_up = course.busy.is_none()
            && told < persisted
            && course.held_up.is_some_and(|(_, since)| since.elapsed() >= STUCK_AFTER);
        if is_held_up && !course.held_up_told {
            tracing::warn!(
                ready = false,
                position = %persisted,
                "{UNWITNESSED}"
            );
        }
        if course.held_up_told && !is_held_up {
            tracing::info!(ready = true, "writes to the witness succeed again");
        }
        course.held_up_told = is_held_up;
    }

    /// Clears the previous session's rejection once the broker accepts an event, or none is
    /// waiting.
    fn watch_rights(&mut self, course: &Course) {
        let is_idle = self.line.progress().in_flight_events() == 0 && course.now() >= STUCK_AFTER;
        if self.untaken.is_some() && (course.counts.acknowledged > 0 || is_idle) {
            self.untaken = None;
            tracing::info!(ready = true, "streaming: Kafka accepts events again");
        }
    }

    /// Logs missing acknowledgements, unless a Kafka outage, which was already logged, explains
    /// them.
    fn watch_kafka(&self, course: &mut Course) {
        let now = course.now();
        let is_stuck = self.line.stuck(now) >= STUCK_AFTER;
        let was_stuck = std::mem::replace(&mut course.stuck, is_stuck);
        let answers = self.kafka.borrow().fault.is_none();
        if was_stuck && !is_stuck {
            course.stuck_told = false;
            tracing::info!(ready = answers, "Kafka acknowledges events again");
        }
        if is_stuck && !course.stuck_told && answers && now - course.answers_since >= STUCK_AFTER {
            course.stuck_told = true;
            tracing::warn!(
                ready = false,
                in_flight = self.line.progress().in_flight_events(),
                "Kafka has not acknowledged the oldest event for {} s{}; the slot does not advance and retains WAL",
                STUCK_AFTER.as_secs(),
                why(&self.kafka.borrow())
            );
        }
    }
}

/// Returns the likely cause of missing acknowledgements, as a suffix for a message. librdkafka
/// would report a deleted topic only half a minute later.
fn why(kafka: &KafkaHealth) -> String {
    match (&kafka.deleted[..], kafka.throttle_time) {
        ([], None) => String::new(),
        ([], Some(pause)) => format!(": {}", describe_throttling(pause)),
        (gone, _) => format!(": topic {} no longer exists", gone.join(", ")),
    }
}
