//! Records why a session ends, and what the next one needs to know about that.

use super::counters::Counters;
use crate::config::Config;
use crate::core::Step;
use crate::core::driver::DeliveryFault;
use crate::core::quote::Command;
use crate::core::record::Unpublishable;
use crate::core::session_state::SessionState;
use crate::core::{RelayError, UnpublishableEvent};
use crate::error::poison_error;
use crate::error::{Cause, Error, ErrorKind, Refusal, Result, from_relay_error};
use crate::kafka::Producer;
use crate::postgres::{self, encoding::is_untranslatable};
use crate::state::undelivered::blocked::BlockedEvent;
use crate::state::undelivered::quarantine;
use crate::worker::carry_over::CarryOver;
use crate::worker::observe::status::{SharedStatus, WorkerState};
use crate::worker::schemas::unfit_error;
use crate::worker::size_limits::Oversized;

const POISON: ErrorKind = ErrorKind::Refusal(Refusal::Poison);

#[derive(Default)]
pub(crate) struct SessionOutcome {
    /// The error that the session returns once its events in flight are settled. It is `None` after
    /// a graceful stop.
    pub error: Option<Error>,
    /// Whether the position advanced during the session.
    pub advanced: bool,
    /// The number of events that were sent to Kafka but not acknowledged.
    pub undelivered: usize,
    /// The session ended on purpose, so that the next one applies an operator's skip or retry, or
    /// uses other tables or another protocol version.
    pub restart_requested: bool,
    /// Whether that purpose is a retry of parked events.
    pub retries_parked: bool,
    /// Whether a Kafka commit has failed for lack of an ACL, as the next one probably will.
    pub is_commit_denied: bool,
    /// An event that the broker rejected, and that the next session must quarantine.
    pub rejected_event: Option<Box<UnpublishableEvent>>,
    /// The oldest event, if the broker rejects it for a reason outside the event, such as a missing ACL.
    blocked: Option<BlockedEvent>,
    /// A topic that has rejected a batch of several events for its size, and the batch size to try next.
    batch_limit: Option<(String, usize)>,
    /// The event of a `poison` refusal, if it is too large for its topic.
    oversized: Option<Oversized>,
}

pub(crate) fn is_refusal(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Refusal(_))
}

impl SessionOutcome {
    pub(super) fn restart(&mut self, why: &str) {
        tracing::info!("{why}");
        self.restart_requested = true;
    }

    /// Records an error that ends the session. A pending refusal takes precedence, because the next
    /// session might not detect its cause again. The refusal of an unpublishable event is the
    /// exception: the events before it must be delivered first.
    pub(super) fn fail(&mut self, error: Error) {
        if (self.error.as_ref())
            .is_none_or(|pending| !is_refusal(pending) || pending.kind == POISON)
        {
            self.error = Some(error);
        }
    }

    /// Records a refusal, which takes effect when the events in flight are settled.
    pub(super) fn refuse(&mut self, error: Error, status: &SharedStatus) {
        if (self.error.as_ref()).is_none_or(|pending| !is_refusal(pending) && error.kind != POISON)
        {
            // Only the next startup check can determine whether the change has omitted a row.
            if error.kind == ErrorKind::Refusal(Refusal::Publication) {
                status.set_state(WorkerState::Starting, error.diagnostic().message());
            } else {
                status.set_state(WorkerState::Blocked, error.diagnostic());
            }
            self.error = Some(error);
        }
    }

    /// Returns the refusal for an event that cannot be turned into a record.
    pub(super) fn unpublishable(
        &mut self,
        event: Box<UnpublishableEvent>,
        state: &SessionState,
    ) -> Error {
        let driver = &state.relay.driver;
        if let Unpublishable::TooLarge { bytes, limits } = event.why
            && limits.exceeded_topic_limit(bytes).is_some()
        {
            let could_be_parked = !driver.exceeds_quarantine(event.place);
            self.oversized = Oversized::new(&event, driver.halted_topic(), bytes, could_be_parked);
        }
        if driver.exceeds_quarantine(event.place) {
            let raise = Step::new("raise the limit that is reached, and restart the worker");
            let retry = (state.relay.quarantine().parked_count() > 0).then(|| {
                Step::with(
                    "or publish the parked events with",
                    Command::tailer("parked --retry"),
                )
            });
            return poison_error(&event, [raise].into_iter().chain(retry));
        }
        match driver.unfit_schema(event.place) {
            Some(schema) => unfit_error(&event, schema),
            None => from_relay_error(RelayError::Poison(event)),
        }
    }

    pub(super) fn delivery_failed(
        &mut self,
        fault: DeliveryFault,
        state: &SessionState,
        producer: &Producer,
        status: &SharedStatus,
    ) {
        let rejected_size = producer.rejected_size();
        self.oversized = None;
        let error = match fault {
            DeliveryFault::Event(event) => {
                if let Unpublishable::Rejected { bytes, .. } = event.why {
                    self.oversized =
                        Oversized::new(&event, rejected_size.map(|(topic, _)| topic), bytes, true);
                }
                poison_error(&event, producer.timestamp_remedy())
            }
            DeliveryFault::ToSetAside(event) => {
                status
                    .lock()
                    .last_events
                    .retain(|shown| shown.id != event.event_id);
                self.rejected_event = Some(event.clone());
                let poison = RelayError::Poison(event);
                Error::transient(format!(
                    "{poison}; restarting the stream to apply on_poison to it"
                ))
            }
            DeliveryFault::Batch(reason) => {
                // Halving ends at batches that fit, or at one event that does not, and is much
                // faster than sending events singly.
                if let Some((topic, limit)) = rejected_size {
                    let rejected = limit.min(state.progress().in_flight_bytes());
                    self.batch_limit = Some((topic.to_owned(), rejected / 2));
                }
                Error::transient(format!("the broker rejected a record batch: {reason}"))
            }
            DeliveryFault::Delivery(why) => Error::transient(producer.diagnose(why)),
            DeliveryFault::Unknown(seq) => Error::bug(format!(
                "received a delivery report for sequence number {seq}, which is not in flight"
            )),
        };
        self.fail(error);
    }

    /// Adds what the final state shows. `oldest` is the oldest unacknowledged event.
    pub(super) fn conclude(&mut self, state: &SessionState, oldest: Option<BlockedEvent>) {
        self.undelivered = state.progress().in_flight_events();
        self.restart_requested |= state.is_switching();
        self.blocked = oldest.filter(|_| state.untaken);
        if let (Some(error), Some(event)) = (&mut self.error, &self.blocked)
            && error.kind == ErrorKind::Transient
        {
            *error = Error::transient(event.append_to(error.diagnostic()));
        }
    }

    pub(super) fn carry_over(
        &mut self,
        state: &SessionState,
        counters: &Counters,
        carry: &mut CarryOver,
    ) {
        let mut summary = state.ended();
        if let Some((topic, bytes)) = self.batch_limit.take() {
            tracing::info!(
                topic,
                bytes,
                "reducing the batch size for this topic, because the broker rejected a larger batch"
            );
            carry.batch_limits.insert(topic, bytes);
            summary.batch_refused = false;
        }
        carry.startup.ended(summary);
        let error = self.error.as_ref();
        carry.is_routine_restart = error.is_none() && (self.retries_parked || state.is_switching());
        let is_postponed =
            error.is_some_and(|it| it.typed_cause() == Some(&Cause::TransactionPostponed));
        let is_blocked = state.untaken || self.is_commit_denied || is_postponed;
        carry.blocked_reason = error.filter(|_| is_blocked).map(Error::diagnostic);
        carry.delivery_failed = state.relay.driver.has_failed();
        carry.published = counters.last_published();
        carry.uses_database_encoding |= error.is_some_and(is_untranslatable);
        if self.advanced {
            carry.silences = 0;
        }
    }

    /// Looks up the limit of an oversized event, and stores a rejected or blocked one.
    pub(crate) async fn record(&mut self, config: &Config) -> Result<()> {
        if let (Some(oversized), Some(Error { kind: POISON, .. })) = (&self.oversized, &self.error)
        {
            self.error = oversized.refusal(&config.kafka).await;
            self.restart_requested = true;
        }
        let slot = &config.postgres.slot;
        let connect = || postgres::connect(&config.postgres);
        if let Some(event) = &self.rejected_event {
            quarantine::record_rejection(&connect().await?.client, slot, event).await?;
        }
        if let Some(event) = &self.blocked
            && let Err(e) = async { event.store(&connect().await?.client, slot).await }.await
        {
            tracing::warn!(
                "`outbox-tailer skip` will not be able to find the blocked event: {}",
                e.line()
            );
        }
        if self.error.is_none() && self.undelivered > 0 && !self.restart_requested {
            tracing::warn!(
                undelivered = self.undelivered,
                "stopped before Kafka acknowledged all events; the remaining ones are published at the next start"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_delivery_replaces_no_pending_refusal_except_that_of_an_event() {
        for refusal in Refusal::ALL {
            let mut outcome = SessionOutcome::default();
            outcome.fail(Error::refusal(refusal, "pending"));
            outcome.fail(Error::transient("delivery failed"));
            let expected = if refusal == Refusal::Poison {
                ErrorKind::Transient
            } else {
                ErrorKind::Refusal(refusal)
            };
            assert_eq!(outcome.error.unwrap().kind, expected);
        }
    }
}
