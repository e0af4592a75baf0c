//! Helpers that encode the pgoutput messages of a server with two tables.

use outbox_tailer::core::Lsn;
use outbox_tailer::core::pgoutput::logical::LogicalMessage;
use outbox_tailer::core::pgoutput::stream::Control;
use outbox_tailer::core::pgoutput::{Begin, Column, Commit, Relation, encode};

pub const OUTBOX_OID: u32 = 100;
pub const OTHER_OID: u32 = 200;

pub fn begin(commit_lsn: u64) -> Vec<u8> {
    Begin {
        commit_lsn: Lsn::from(commit_lsn),
        commit_time_micros: 0,
        xid: 7,
    }
    .encode()
}

pub fn commit(commit_lsn: u64, end_lsn: u64) -> Vec<u8> {
    let commit_lsn = Lsn::from(commit_lsn);
    let end_lsn = Lsn::from(end_lsn);
    Commit {
        commit_lsn,
        end_lsn,
        commit_time_micros: 0,
    }
    .encode()
}

/// Encodes a Relation message whose columns all have type `text`.
pub fn relation(oid: u32, name: &str, columns: &[&str]) -> Vec<u8> {
    let columns = columns
        .iter()
        .map(|name| Column {
            name: (*name).into(),
            type_oid: 25,
        })
        .collect();
    Relation {
        oid,
        schema: "public".into(),
        name: name.into(),
        columns,
    }
    .encode()
}

/// Encodes an Insert message. A value of `None` is SQL NULL.
pub fn insert(oid: u32, values: &[Option<&str>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode::insert(
        oid,
        values.iter().map(|value| value.map(str::as_bytes)),
        &mut bytes,
    );
    bytes
}

/// Returns the offset of the replica identity in a Relation message that has the default one.
fn identity_at(relation: &[u8]) -> usize {
    6 + relation[5..]
        .windows(2)
        .position(|it| it == b"\0d")
        .unwrap()
}

/// Makes the first column of a Relation message the table's primary key.
#[allow(dead_code)] // not every test program needs it
pub fn with_key(mut relation: Vec<u8>) -> Vec<u8> {
    let identity = identity_at(&relation);
    relation[identity + 3] = 1;
    relation
}

/// Gives the table of a Relation message `REPLICA IDENTITY FULL`.
#[allow(dead_code)] // not every test program needs it
pub fn with_full_identity(mut relation: Vec<u8>) -> Vec<u8> {
    let identity = identity_at(&relation);
    relation[identity] = b'f';
    relation
}

/// Stands for a TOASTed value that an update keeps.
pub const UNCHANGED: &str = "(unchanged)";

/// Encodes an Update message. It has the `old` key if that has changed, or the whole old row with FULL.
#[allow(dead_code)] // not every test program needs it
pub fn update(oid: u32, old: Option<&[Option<&str>]>, new: &[Option<&str>]) -> Vec<u8> {
    let mut bytes = [&b"U"[..], &oid.to_be_bytes()].concat();
    for (kind, values) in old.map(|old| (b'K', old)).into_iter().chain([(b'N', new)]) {
        bytes.extend([kind, 0, values.len() as u8]);
        for value in values {
            match *value {
                None => bytes.push(b'n'),
                Some(UNCHANGED) => bytes.push(b'u'),
                Some(text) => {
                    bytes.push(b't');
                    bytes.extend((text.len() as u32).to_be_bytes());
                    bytes.extend(text.as_bytes());
                }
            }
        }
    }
    bytes
}

/// Encodes a message that the core only decodes.
#[allow(dead_code)] // not every test program needs it
pub trait Encode {
    fn encode(&self) -> Vec<u8>;
}

impl Encode for Control {
    fn encode(&self) -> Vec<u8> {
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

impl Encode for LogicalMessage<'_> {
    /// Returns the whole message as protocol version 1 sends it.
    fn encode(&self) -> Vec<u8> {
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

/// Returns a message of protocol version 1 as it is sent inside a block.
///
/// # Panics
/// Panics if the message is empty.
pub fn with_xid(plain: &[u8], xid: u32) -> Vec<u8> {
    [&plain[..1], &xid.to_be_bytes(), &plain[1..]].concat()
}
