//! The state that the worker keeps from one streaming session to the next.

use std::collections::BTreeMap;

use crate::config::{Config, WitnessConfig};
use crate::core::fallback::Fallback;
use crate::core::startup::Startup;
use crate::core::{Diagnostic, EventPosition};
use crate::error::Error;
use crate::postgres::encoding::is_untranslatable;
use crate::worker::reused_ids::ReusedIdsCheck;
use crate::worker::schemas::SharedSchemas;
use crate::worker::session::SessionOutcome;
use crate::worker::standby::StandbyCheck;

/// The silence timeout is doubled at most this many times, which is about an hour with PostgreSQL's
/// default settings.
const SILENCES_MAX: u32 = 6;

pub(crate) struct CrossSessionState {
    pub startup: Startup<Error>,
    /// The error with which the last session ended, if the broker was not accepting its oldest
    /// event.
    pub blocked_reason: Option<Diagnostic>,
    /// The last event that the broker might have rejected while it was blocking.
    pub suspects_until: Option<EventPosition>,
    /// Batch sizes for topics that have rejected larger batches, because their limit is unknown or was lowered.
    pub batch_limits: BTreeMap<String, usize>,
    /// Whether the last session ended because the witness record could not be written.
    pub witness_failed: bool,
    /// The last event that was published.
    pub published: Option<EventPosition>,
    /// The number of sessions that have ended with a silent server since the position last moved.
    pub silences: u32,
    /// Whether to stream text in the database's encoding, because the server failed to convert a
    /// value to UTF-8.
    pub uses_database_encoding: bool,
    pub fallback: Fallback,
    pub standby: StandbyCheck,
    pub reused_ids: ReusedIdsCheck,
    pub schemas: SharedSchemas,
}

impl CrossSessionState {
    pub(crate) fn new(config: &Config) -> Self {
        CrossSessionState {
            startup: Startup::new(&config.postgres.slot, config.witness != WitnessConfig::None)
                .fencing(config.kafka.exactly_once),
            blocked_reason: None,
            suspects_until: None,
            batch_limits: BTreeMap::new(),
            witness_failed: false,
            published: None,
            silences: 0,
            uses_database_encoding: false,
            fallback: Fallback::default(),
            standby: StandbyCheck::default(),
            reused_ids: ReusedIdsCheck::default(),
            schemas: SharedSchemas::default(),
        }
    }

    pub(crate) fn record_outcome(&mut self, outcome: &SessionOutcome) {
        let mut line = outcome.summary;
        if let Some((topic, bytes)) = &outcome.batch_limit {
            // Halving ends at batches that fit, or at one event that does not, and is much faster
            // than sending events singly.
            tracing::info!(
                topic,
                bytes,
                "reducing the batch size for this topic, because the broker rejected a larger batch"
            );
            self.batch_limits.insert(topic.clone(), *bytes);
            line.batch_refused = false;
        }
        self.startup.ended(line);
        self.suspects_until = outcome
            .last_sent
            .max(self.suspects_until)
            .filter(|_| outcome.is_rejected);
        self.blocked_reason = outcome
            .result
            .as_ref()
            .err()
            .filter(|_| outcome.is_rejected)
            .map(Error::diagnostic);
        self.fallback = outcome.fallback;
        self.witness_failed = outcome.witness_failed;
        self.published = outcome.published;
        self.uses_database_encoding |= outcome.result.as_ref().is_err_and(is_untranslatable);
        self.silences = match outcome {
            SessionOutcome { advanced: true, .. } => 0,
            SessionOutcome {
                server_silent: true,
                ..
            } => (self.silences + 1).min(SILENCES_MAX),
            _ => self.silences,
        };
    }
}
