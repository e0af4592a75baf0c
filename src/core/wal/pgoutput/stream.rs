//! Decodes what protocol version 2 adds: the messages that delimit a streamed
//! transaction, and the transaction id on each of its changes.
//!
//! Source of the formats: PostgreSQL manual, "Logical Replication Message Formats".

use super::{Commit, Cursor, DecodeError};

/// A message that delimits a streamed transaction, or one block of its changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    Start {
        xid: u32,
        is_first: bool,
    },
    Stop,
    Commit {
        xid: u32,
        commit: Commit,
    },
    /// `subxid` equals `xid` if the whole transaction was rolled back.
    Abort {
        xid: u32,
        subxid: u32,
    },
}

impl Control {
    /// Decodes a Stream Start, Stop, Commit or Abort message. Returns `None` for any other type.
    pub fn decode(bytes: &[u8]) -> Result<Option<Control>, DecodeError> {
        let mut r = Cursor(bytes);
        let control = match r.u8()? {
            b'S' => Control::Start {
                xid: r.u32()?,
                is_first: r.u8()? == 1,
            },
            b'E' => Control::Stop,
            b'c' => Control::Commit {
                xid: r.u32()?,
                commit: r.commit()?,
            },
            b'A' => Control::Abort {
                xid: r.u32()?,
                subxid: r.u32()?,
            },
            _ => return Ok(None),
        };
        r.end().and(Ok(Some(control)))
    }
}

/// A message between Stream Start and Stream Stop, other than Origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change<'a> {
    pub tag: u8,
    /// The transaction or subtransaction that made the change.
    pub xid: u32,
    /// The rest of the message, which is the same as in protocol version 1.
    pub body: &'a [u8],
}

impl<'a> Change<'a> {
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut r = Cursor(bytes);
        Ok(Change {
            tag: r.u8()?,
            xid: r.u32()?,
            body: r.0,
        })
    }

    /// Returns the message as protocol version 1 sends it.
    pub fn to_plain(&self) -> Vec<u8> {
        [&[self.tag], self.body].concat()
    }
}

/// Returns the table's OID from the body of a Relation or Insert message.
pub(crate) fn relation_oid(body: &[u8]) -> Result<u32, DecodeError> {
    Cursor(body).u32()
}
