//! Passes events from the replication stream to the producer, and handles its delivery reports.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::counters::Counters;
use super::outcome::{SessionOutcome, is_refusal};
use super::streaming::{Input, Source, falls_back_after, unsendable_row};
use crate::config::{TableConfig, stream_error};
use crate::core::Lsn;
use crate::core::driver::{Outcome, Report};
use crate::core::session_state::SessionState;
use crate::error::{Cause, Error, Result};
use crate::kafka::{KafkaHealth, Producer};
use crate::postgres::encoding::is_untranslatable;
use crate::postgres::time::now_ms;
use crate::worker::new_topic::{TopicResolution, TopicResolver};
use crate::worker::position_writer::PositionWriter;
use crate::worker::schemas::SchemaResolver;

/// The number of messages decoded before other work gets a turn. The server ends the connection if
/// a status update is late by half of `wal_sender_timeout`.
const MESSAGES_AT_ONCE: usize = 1000;
/// Queued records are dispatched after this time even if there is more to decode. A backlog of rows that need no record
/// never fills the window, and would otherwise delay them until its end.
const DISPATCH_DELAY_MAX: Duration = Duration::from_millis(100);

/// The part of a session that leads from the replication stream to Kafka's acknowledgement.
pub(crate) struct Pipeline {
    pub source: Source,
    pub producer: Producer,
    /// The result of the latest periodic Kafka health check.
    pub kafka: watch::Receiver<KafkaHealth>,
    pub has_witness_topic: bool,
    pub topics: TopicResolver,
    pub schemas: SchemaResolver,
    pub counters: Counters,
    pub outcome: SessionOutcome,
    /// The configured outbox tables, for the hints in errors about their columns.
    pub tables: Vec<TableConfig>,
    /// The server's WAL end when it was last queried.
    pub server_end: Lsn,
    pub began: Instant,
    pub last_dispatch: Duration,
    /// A buffer that is empty between calls.
    pub reports: Vec<Report>,
}

impl Pipeline {
    /// Returns the time since the session began, which is the clock of [`SessionState`].
    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn reset_silence(&self, state: &mut SessionState) {
        state.reset_silence(self.now());
        self.counters.status.lock().last_received.restart();
    }

    /// Returns whether decoding has to wait, for topic metadata, for a schema, or until quarantined events are written to the database.
    pub(super) fn is_paused(&self, state: &SessionState, writer: &PositionWriter) -> bool {
        self.topics.is_resolving()
            || self.schemas.is_resolving()
            || writer.is_full(state.relay.quarantine())
    }

    /// Publishes the buffered events. Returns whether more are left for the next turn.
    pub(super) async fn publish(
        &mut self,
        state: &mut SessionState,
        writer: &PositionWriter,
    ) -> Result<bool> {
        state.relay.driver.clock_ms = now_ms();
        let published = self.publish_buffered(state, writer).await;
        let published = published.map_err(|error| unsendable_row(state, &error).unwrap_or(error));
        self.counters.take_hazards(state);
        let more = matches!(published, Ok(true));
        // Each dispatch costs a round trip to librdkafka's main thread, so it waits until no more can be decoded.
        let now = self.now();
        if !more || now >= self.last_dispatch + DISPATCH_DELAY_MAX {
            self.last_dispatch = now;
            self.take_reports(state);
            self.producer.dispatch(true);
        }
        match published {
            Ok(true) => self.reset_silence(state), // a Unix socket is also read while publishing
            Ok(false) => {}
            Err(error) if falls_back_after(state, &error) => {}
            Err(error) if is_refusal(&error) || is_untranslatable(&error) => {
                self.refuse(state, error)
            }
            // The events in flight can still be acknowledged, and the position can advance.
            Err(_) if state.is_ending() => state.end(now, true),
            // The next session begins with this transaction, so it repeats no event.
            Err(error) if error.typed_cause() == Some(&Cause::TransactionPostponed) => {
                state.end(now, true);
                self.outcome.fail(error);
            }
            Err(error) => return Err(error),
        }
        Ok(more)
    }

    /// Decodes buffered messages and passes their records to the producer while the window has
    /// room. Returns whether it stopped only to give other work a turn.
    async fn publish_buffered(
        &mut self,
        state: &mut SessionState,
        writer: &PositionWriter,
    ) -> Result<bool> {
        let now = self.now();
        for _ in 0..MESSAGES_AT_ONCE {
            if !state.has_room(now) || self.is_paused(state, writer) {
                return Ok(false);
            }
            let message;
            let outcome = if state.relay.waiting_for().is_some() {
                state.relay.resume(now)
            } else {
                let (lsn, data, mut inserted) = match self.source.take(state, writer)? {
                    Input::Empty => return Ok(false),
                    Input::Handled => continue,
                    Input::Message(lsn, data, inserted) => (lsn, data, inserted),
                };
                // A conversion could make a shortened row seem to be within the limit.
                let limit = state.relay.driver.router.row_bytes_max;
                message = match &self.source.encoding {
                    Some(encoding) if data.len() <= limit => encoding.utf8(data).await?,
                    _ => data,
                };
                if let Some(encoding) = &self.source.encoding
                    && let Some(original) = inserted.take()
                {
                    inserted = Some(encoding.utf8(original).await?);
                }
                let read = state.read(lsn, &message, inserted.as_deref(), now);
                let Some(outcome) = read.map_err(|e| stream_error(&self.tables, e))? else {
                    continue;
                };
                outcome
            };
            if let Outcome::Parked(event) | Outcome::DeadLetter { event, .. } = &outcome {
                self.counters.quarantined(event);
            }
            let is_dead_letter = matches!(outcome, Outcome::DeadLetter { .. });
            match outcome {
                Outcome::Publish { seq, record } | Outcome::DeadLetter { seq, record, .. } => {
                    let shown = self.counters.sending(seq, &record, is_dead_letter);
                    self.producer.send(seq, &record);
                    self.counters.sent(state, seq, shown);
                }
                Outcome::Ignored(reason) => self.counters.log_ignored(state, reason),
                Outcome::NeedsTopic(topic) => self.topics.request(topic)?,
                Outcome::NeedsSchema(request) => self.schemas.request(*request, self.server_end),
                Outcome::Unpublishable(event) => {
                    return Err(self.outcome.unpublishable(event, state));
                }
                Outcome::Parked(_) | Outcome::Blocked { .. } => {}
            }
        }
        Ok(true)
    }

    /// Applies the delivery reports that have arrived. After a failed delivery the producer is purged.
    pub(super) fn take_reports(&mut self, state: &mut SessionState) {
        self.producer.take_reports(&mut self.reports);
        let now = self.now();
        self.counters.reported(state, &self.reports); // applying a report removes its event from the window
        for report in self.reports.drain(..) {
            if let Report::Failed { seq, .. } = report
                && self.producer.was_accompanied(seq)
            {
                state.relay.driver.window.note_accompanied(seq);
            }
            if let Err(fault) = state.report(report, now) {
                self.outcome
                    .delivery_failed(fault, state, &self.producer, &self.counters.status);
                self.producer.purge();
            }
        }
    }

    /// Passes the topic resolver's result to the router, so that the waiting event can continue.
    pub(super) fn on_topics_resolved(
        &mut self,
        state: &mut SessionState,
        resolution: Result<TopicResolution>,
    ) -> Result<()> {
        match resolution {
            Ok(resolution) => {
                let router = &mut state.relay.driver.router;
                self.topics.apply(
                    resolution,
                    router,
                    &mut self.producer,
                    &self.counters.status,
                );
            }
            Err(error) if is_refusal(&error) => self.refuse(state, error),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Stops reading. The events in flight before the refusal can still be delivered and confirmed.
    fn refuse(&mut self, state: &mut SessionState, error: Error) {
        state.end(self.now(), true);
        self.outcome.refuse(error, &self.counters.status);
    }
}
