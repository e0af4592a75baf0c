//! Reads the replication stream, and holds rows until their commit. If a streamed transaction
//! cannot be held, it falls back to reading it afterwards.

use bytes::Bytes;
use tokio_postgres::error::SqlState;

use crate::core::Step;
use crate::core::fallback::FallbackReason;
use crate::core::quote::Command;
use crate::core::session_state::{Due, SessionState, StatusUpdate};
use crate::core::updates::Released;
use crate::core::{Lsn, quote};
use crate::error::{Error, ErrorKind, Refusal, Result, from_relay_error};
use crate::output::Throttle;
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::replication::{ReplicationStream, StreamMessage};
use crate::state::slot::diagnosis::StartProblem;
use crate::worker::carry_over::CarryOver;
use crate::worker::position_writer::{PositionWriter, Request};

/// The SQLSTATE class `operator_intervention`, which includes a server shutdown.
const OPERATOR_INTERVENTION: &str = "57";

pub(crate) struct Source {
    pub stream: ReplicationStream,
    /// Converts text to UTF-8 if the server sends it in the database's own encoding.
    pub encoding: Option<Utf8Converter>,
    /// The server may send the same notice thousands of times.
    pub notice_log: Throttle,
}

pub(super) enum Input {
    /// A pgoutput message of a committed transaction, and the original Insert if it is an updated row.
    Message(Lsn, Bytes, Option<Bytes>),
    /// Any other message, which needs nothing more.
    Handled,
    /// No complete message is buffered.
    Empty,
}

impl Source {
    /// Takes the next message: a held one whose transaction has committed, or else one from the server.
    #[inline]
    pub(super) fn take(
        &mut self,
        state: &mut SessionState,
        writer: &PositionWriter,
    ) -> Result<Input> {
        match state.replay().map_err(from_relay_error)? {
            Some(Due::Released(Released::Message {
                lsn,
                bytes,
                inserted,
            })) => return Ok(Input::Message(lsn, bytes.into(), inserted.map(Bytes::from))),
            Some(Due::Released(Released::Ignored(changes))) => {
                state.relay.ignore(changes).map_err(from_relay_error)?
            }
            Some(Due::Verify(xids)) => writer.request(Request::Subtransactions(xids)),
            Some(Due::PublicationCheck) => writer.request(Request::CheckPublication),
            None => match self.stream.take()?.or_else(|| self.take_foreign(state)) {
                None => {
                    let limit = state.relay.driver.router.row_bytes_max;
                    self.stream.trim_above(limit, state.streams.is_in_block());
                    return Ok(Input::Empty);
                }
                Some(StreamMessage::Wal { lsn, data }) => {
                    if !state.hold(lsn, &data).map_err(from_relay_error)? {
                        return Ok(Input::Message(lsn, data, None));
                    }
                    self.stream.free(data);
                }
                Some(StreamMessage::Keepalive {
                    wal_end,
                    reply_requested,
                }) => state
                    .keepalive(wal_end, reply_requested)
                    .map_err(from_relay_error)?,
                Some(StreamMessage::Notice { rows_skipped, text }) => {
                    if rows_skipped {
                        let what = format!(
                            "PostgreSQL is omitting rows from the replication stream: {text}"
                        );
                        return Err(StartProblem::publication_changed(what).error());
                    }
                    if self.notice_log.allows(&text) {
                        tracing::warn!("PostgreSQL sent a notice: {}", quote::text(&text));
                    }
                }
            },
        }
        Ok(Input::Handled)
    }

    /// Returns whether more messages have arrived, or are about to: PostgreSQL sends the rest of a
    /// committed transaction without waiting for anything.
    pub(super) fn has_more(&self, state: &SessionState) -> bool {
        state.relay.waiting_for().is_some()
            || state.relay.is_in_transaction()
            || !self.stream.is_exhausted()
    }

    /// Takes a large message with another application's prefix, so that it is never held in memory.
    fn take_foreign(&mut self, state: &SessionState) -> Option<StreamMessage> {
        self.stream
            .take_foreign(state.streams.is_in_block(), |prefix: &[u8]| {
                (self.encoding.is_none() || prefix.is_ascii()) && !state.relay.has_prefix(prefix)
            })
    }

    /// Sends a standby status update. Nothing else confirms an LSN to the slot.
    pub(super) async fn send_status(&mut self, status: StatusUpdate) -> Result<()> {
        self.stream
            .status(status.received, status.flushed, status.ask_reply)
            .await
    }

    /// Ends the stream, and begins the fallback that the session has asked for, if any.
    pub(super) async fn close(self, state: &SessionState, carry: &mut CarryOver) {
        let reads = self.stream.reads();
        tracing::debug!(
            reads = reads.all,
            coalesced_reads = reads.coalesced,
            "replication socket read statistics"
        );
        if let Some(doubt) = state.streams.doubt() {
            carry.fall_back(doubt);
            if matches!(
                doubt.reason,
                FallbackReason::Memory | FallbackReason::LogicalMessage
            ) {
                return self.stream.interrupt().await;
            }
        }
        self.stream.finish().await
    }
}

/// Starts a fallback if the server failed while it decoded an open transaction, and returns whether
/// it did. If that transaction commits, the fallback gets the same error.
pub(super) fn falls_back_after(state: &mut SessionState, error: &Error) -> bool {
    let is_from_decoding = error.kind == ErrorKind::Refusal(Refusal::Publication)
        || error
            .sqlstate()
            .is_some_and(|code| !code.starts_with(OPERATOR_INTERVENTION));
    let falls_back = is_from_decoding && state.streams.server_failed();
    if falls_back {
        tracing::warn!(
            "PostgreSQL could not stream an open transaction: {}",
            error.diagnostic().message()
        );
    }
    falls_back
}

/// Returns a refusal if the server could not send a row of a committed transaction because of its
/// size. No later session would get past that row either.
pub(super) fn unsendable_row(state: &SessionState, error: &Error) -> Option<Error> {
    // A `bytea` value fails as an internal error, whose text is not translated.
    let is_too_large = error.sqlstate() == Some(SqlState::PROGRAM_LIMIT_EXCEEDED.code())
        || error.line().contains("invalid memory alloc request size");
    let begin = state.relay.transaction().filter(|_| is_too_large)?;
    let problem = format!(
        "PostgreSQL cannot send a row of transaction {} (commit LSN {}), because its text exceeds 1 GB",
        begin.xid, begin.commit_lsn
    );
    Some(Error::refusal(Refusal::Poison, problem)
        .because("no later event is published until the slot is replaced")
        .with_hint(format!("find the row with WHERE xmin = '{}', copy it into another table, and delete it", begin.xid))
        .with_step(Step::with("then drop the slot and run", Command::tailer("recover")).giving_up("gives up the slot's logical decoding messages and the events whose rows are deleted"))
        .with_hint("see docs/operations.md#a-row-that-postgresql-cannot-send"))
}
