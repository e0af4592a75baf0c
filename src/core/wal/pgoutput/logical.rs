//! Decodes the parts of a logical decoding message, which [`super::Message`] omits.
//!
//! Source of the format: `logicalrep_write_message` in PostgreSQL's `proto.c`.

use super::{Cursor, DecodeError};
use crate::core::wal::event_position::Lsn;

/// A message from `pg_logical_emit_message`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogicalMessage<'a> {
    pub is_transactional: bool,
    /// The end of the message's WAL record, which `pg_logical_emit_message` returns.
    pub lsn: Lsn,
    pub prefix: &'a [u8],
    /// The bytes as they were emitted. The server does not convert their encoding.
    pub content: &'a [u8],
}

impl<'a> LogicalMessage<'a> {
    /// Decodes what follows the type byte, and inside a block the transaction id.
    pub fn decode(body: &'a [u8]) -> Result<Self, DecodeError> {
        let mut r = Cursor(body);
        let message = LogicalMessage {
            is_transactional: r.u8()? & 1 != 0,
            lsn: r.lsn()?,
            prefix: r.terminated()?,
            content: r.counted()?,
        };
        r.end().and(Ok(message))
    }
}
