//! Switches between reading the slot with and without streamed transactions.

use super::Session;
use crate::core::fallback::{FallbackReason, ServerProgress};
use crate::error::{Error, ErrorKind, Refusal};
use crate::worker::position_writer::TransactionQuery;

/// The SQLSTATE class `operator_intervention`, which includes a server shutdown.
const OPERATOR_INTERVENTION: &str = "57";

impl Session {
    /// Starts a fallback if the server failed while it decoded an open transaction, and returns
    /// whether it did. If that transaction commits, the fallback meets the same error.
    pub(super) fn falls_back_after(&mut self, error: &Error) -> bool {
        let is_from_decoding = error.kind == ErrorKind::Refusal(Refusal::Publication)
            || error
                .sqlstate()
                .is_some_and(|code| !code.starts_with(OPERATOR_INTERVENTION));
        let falls_back = is_from_decoding && self.state.streams.server_failed();
        if falls_back {
            tracing::warn!(
                "PostgreSQL could not stream an open transaction: {}",
                error.diagnostic().message()
            );
        }
        falls_back
    }

    /// Records the fallback that this session has asked for, if any, for the next session.
    pub(super) fn record_doubt(&mut self) {
        let Some(doubt) = self.state.streams.doubt() else {
            return;
        };
        let why = match doubt.reason {
            FallbackReason::Memory => "its outbox rows exceed worker.streaming_buffer_bytes",
            FallbackReason::Subtransaction => {
                "one of its subtransactions might have been rolled back without notice"
            }
            FallbackReason::Server | FallbackReason::Publication => {
                "PostgreSQL could not decode it while it was open"
            }
            FallbackReason::Unexpected => "it contains a message that cannot be held",
            FallbackReason::LogicalMessage => {
                "it contains a logical decoding message, whose savepoint might be rolled back without notice"
            }
        };
        tracing::info!(
            xid = doubt.xid,
            reason = doubt.reason.name(),
            "reconnecting to read a large transaction after its commit: {why}"
        );
        self.fallback
            .begin(doubt, self.shared_status.started.elapsed());
        self.shared_status.record_fallback(doubt.reason);
    }

    /// Asks for the server's progress, if a fallback is waiting for it.
    pub(super) fn poll_fallback(&self) {
        if self.fallback.is_active() && !self.state.is_ending() {
            self.position_writer
                .ask(TransactionQuery::Fallback(self.fallback.xid()));
        }
    }

    pub(super) fn on_server_progress(&mut self, server: ServerProgress) {
        let now = self.shared_status.started.elapsed();
        if !self.state.is_ending()
            && self
                .fallback
                .try_end(server, self.state.read_progress(), now)
        {
            tracing::info!("reconnecting to receive large transactions while they are open again");
            self.state.switch_protocol();
        }
    }
}
