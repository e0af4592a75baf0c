//! Decodes and encodes the parts of a logical decoding message, which [`super::Message`] omits.
//!
//! Source of the format: `logicalrep_write_message` in PostgreSQL's `proto.c`.

use super::{Cursor, DecodeError};
use crate::core::event_position::Lsn;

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
        let is_transactional = r.u8()? & 1 != 0;
        let lsn = r.lsn()?;
        let end = r.0.iter().position(|&byte| byte == 0);
        let prefix = r.take(end.ok_or(DecodeError::UnterminatedString)?)?;
        r.u8()?;
        let len = r.u32()? as usize;
        let content = r.take(len)?;
        match r.0.len() {
            0 => Ok(LogicalMessage {
                is_transactional,
                lsn,
                prefix,
                content,
            }),
            n => Err(DecodeError::Trailing(n)),
        }
    }

    /// Returns the whole message as protocol version 1 sends it.
    pub fn encode(&self) -> Vec<u8> {
        let len = u32::try_from(self.content.len()).unwrap_or(u32::MAX); // PostgreSQL's limit is 1 GiB
        [
            &[b'M', self.is_transactional.into()][..],
            &u64::from(self.lsn).to_be_bytes(),
            self.prefix,
            &[0],
            &len.to_be_bytes(),
            self.content,
        ]
        .concat()
    }
}
