//! Decodes and encodes what protocol version 2 adds: the messages that delimit a streamed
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
        match r.0.len() {
            0 => Ok(Some(control)),
            n => Err(DecodeError::Trailing(n)),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        match *self {
            Control::Start { xid, is_first } => with_xid(&[b'S', is_first.into()], xid),
            Control::Stop => vec![b'E'],
            Control::Commit { xid, commit } => {
                let mut bytes = with_xid(&commit.encode(), xid);
                bytes[0] = b'c';
                bytes
            }
            Control::Abort { xid, subxid } => with_xid(&with_xid(b"A", subxid), xid),
        }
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

/// Returns a message of protocol version 1 as it is sent inside a block.
///
/// # Panics
/// Panics if the message is empty.
pub fn with_xid(plain: &[u8], xid: u32) -> Vec<u8> {
    [&plain[..1], &xid.to_be_bytes(), &plain[1..]].concat()
}
