//! Decodes the bytes of a pgoutput message, protocol version 1, into a [`Message`].
//!
//! Source of the formats: PostgreSQL manual, "Logical Replication Message Formats". Decoding
//! borrows from the input and allocates only for a Relation's columns; every length is checked
//! against the bytes that are there, so malformed input is an error, never a panic or a huge
//! allocation.

pub mod encode;
pub mod logical;
pub mod stream;
pub mod texts;
pub(in crate::core) mod update;

use crate::core::text::plural::counted;
use crate::core::wal::event_position::Lsn;

/// One pgoutput message of protocol version 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message<'a> {
    Begin(Begin),
    Commit(Commit),
    Origin,
    Relation(Relation),
    /// A Type message, or a stray Stream Abort. Neither has any effect on the changes.
    Type,
    Insert {
        relation: u32,
        new: Tuple<'a>,
    },
    Update {
        relation: u32,
    },
    Delete {
        relation: u32,
    },
    Truncate {
        relations: u32,
    },
    /// A message from `pg_logical_emit_message`. A non-transactional one arrives outside Begin and
    /// Commit.
    Logical {
        transactional: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Begin {
    /// The LSN of the transaction's commit record.
    pub commit_lsn: Lsn,
    /// The commit time, in microseconds since 2000-01-01 UTC (PostgreSQL's epoch).
    pub commit_time_micros: i64,
    pub xid: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Commit {
    pub commit_lsn: Lsn,
    /// The first byte after the commit record. This LSN may be confirmed once all earlier events
    /// are acknowledged.
    pub end_lsn: Lsn,
    /// The commit time, in microseconds since 2000-01-01 UTC (PostgreSQL's epoch).
    pub commit_time_micros: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relation {
    pub oid: u32,
    pub schema: String,
    pub name: String,
    pub columns: Vec<Column>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub type_oid: u32,
}

/// The values of a row, in the order of the Relation's columns.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Tuple<'a> {
    columns: u16,
    bytes: &'a [u8],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value<'a> {
    Null,
    Text(&'a [u8]),
}

impl<'a> Value<'a> {
    /// Returns the value's text, or `None` for SQL NULL.
    #[inline]
    pub(crate) fn text(self) -> Option<&'a [u8]> {
        match self {
            Value::Null => None,
            Value::Text(text) => Some(text),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("the pgoutput message is {} too short", counted(missing, "byte"))]
    Truncated { missing: usize },
    #[error("the pgoutput message has {}", counted(.0, "trailing byte"))]
    Trailing(usize),
    #[error("unknown pgoutput message type {0:#04x}")]
    UnknownType(u8),
    #[error("unknown tuple marker {0:#04x}")]
    UnknownTuple(u8),
    #[error("unknown column kind {0:#04x}")]
    UnknownColumnKind(u8),
    #[error("an Insert message contains an unchanged TOAST value")]
    UnchangedToast,
    #[error("received a column value in binary format, although text format was requested")]
    Binary,
    #[error("an identifier is not valid UTF-8")]
    NotUtf8,
    #[error("a string is not NUL-terminated")]
    UnterminatedString,
}

type Decoded<T> = Result<T, DecodeError>;

/// Decodes one pgoutput message. Fails on anything that protocol version 1 in text format does not
/// allow.
pub fn decode(bytes: &[u8]) -> Decoded<Message<'_>> {
    let mut r = Cursor(bytes);
    let message = match r.u8()? {
        b'B' => Message::Begin(Begin {
            commit_lsn: r.lsn()?,
            commit_time_micros: r.i64()?,
            xid: r.u32()?,
        }),
        b'C' => Message::Commit(r.commit()?),
        b'O' => {
            r.lsn()?;
            r.string()?;
            Message::Origin
        }
        b'R' => Message::Relation(relation(&mut r)?),
        b'Y' => {
            r.u32()?;
            r.string()?;
            r.string()?;
            Message::Type
        }
        b'I' => {
            let relation = r.u32()?;
            expect_tuple(&mut r, b"N")?;
            let new = tuple(&mut r, Unchanged::Forbidden)?;
            Message::Insert { relation, new }
        }
        b'U' => Message::Update {
            relation: update::Update::read(&mut r)?.relation,
        },
        b'D' => {
            let relation = r.u32()?;
            expect_tuple(&mut r, b"KO")?;
            tuple(&mut r, Unchanged::Allowed)?;
            Message::Delete { relation }
        }
        b'T' => {
            let relations = r.u32()?;
            r.u8()?; // CASCADE, RESTART IDENTITY
            let oids_len = (relations as usize).saturating_mul(4);
            r.take(oids_len)?;
            Message::Truncate { relations }
        }
        b'M' => {
            let transactional = r.u8()? & 1 != 0;
            r.lsn()?;
            r.string()?;
            r.counted()?;
            Message::Logical { transactional }
        }
        // PostgreSQL 18 can send a Stream Abort although streaming is off. When it discards the
        // changes of a transaction that it knows to be rolled back, it marks its subtransactions as
        // streamed (`ReorderBufferCheckAndTruncateAbortedTXN` calls `ReorderBufferTruncateTXN` in
        // `reorderbuffer.c`). None of those changes was sent. `Message` cannot get a new variant.
        b'A' => {
            r.take(8)?; // the ids of the transaction and the subtransaction
            Message::Type
        }
        other => return Err(DecodeError::UnknownType(other)),
    };
    r.end()?;
    Ok(message)
}

fn relation(r: &mut Cursor<'_>) -> Decoded<Relation> {
    let oid = r.u32()?;
    let schema = match r.string()? {
        "" => "pg_catalog", // the protocol's short form
        name => name,
    };
    let name = r.string()?.to_owned();
    r.u8()?; // replica identity
    let mut columns = Vec::new();
    for _ in 0..r.u16()? {
        r.u8()?; // flags: part of the key
        columns.push(Column {
            name: r.string()?.to_owned(),
            type_oid: r.u32()?,
        });
        r.u32()?; // type modifier
    }
    Ok(Relation {
        oid,
        schema: schema.to_owned(),
        name,
        columns,
    })
}

fn expect_tuple(r: &mut Cursor<'_>, allowed: &[u8]) -> Decoded<u8> {
    let marker = r.u8()?;
    if allowed.contains(&marker) {
        Ok(marker)
    } else {
        Err(DecodeError::UnknownTuple(marker))
    }
}

/// Whether a tuple may omit an unchanged TOAST value. An insert may not, because it always carries
/// the whole row (PostgreSQL manual, "TupleData").
#[derive(Clone, Copy, PartialEq)]
enum Unchanged {
    Allowed,
    Forbidden,
}

/// Reads a tuple and checks that every column is well formed.
fn tuple<'a>(r: &mut Cursor<'a>, unchanged: Unchanged) -> Decoded<Tuple<'a>> {
    let columns = r.u16()?;
    let start = r.0;
    for _ in 0..columns {
        match r.u8()? {
            b'n' => {}
            b'u' if unchanged == Unchanged::Allowed => {}
            b'u' => return Err(DecodeError::UnchangedToast),
            b't' => _ = r.counted()?,
            b'b' => return Err(DecodeError::Binary),
            other => return Err(DecodeError::UnknownColumnKind(other)),
        }
    }
    Ok(Tuple {
        columns,
        bytes: &start[..start.len() - r.0.len()],
    })
}

impl<'a> Tuple<'a> {
    /// Returns the number of columns.
    pub fn len(&self) -> usize {
        usize::from(self.columns)
    }

    pub fn is_empty(&self) -> bool {
        self.columns == 0
    }

    /// Returns the size of the values, with their lengths.
    pub(in crate::core) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the values in column order.
    pub fn values(&self) -> impl Iterator<Item = Value<'a>> + use<'a> {
        let mut r = Cursor(self.bytes);
        (0..self.columns).map(move |_| value(&mut r).expect("checked when the tuple was decoded"))
    }
}

/// Reads one column value from an insert's tuple, which [`tuple()`] has already validated.
fn value<'a>(r: &mut Cursor<'a>) -> Decoded<Value<'a>> {
    match r.u8()? {
        b'n' => Ok(Value::Null),
        _ => r.counted().map(Value::Text),
    }
}

struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, len: usize) -> Decoded<&'a [u8]> {
        match self.0.split_at_checked(len) {
            Some((taken, rest)) => {
                self.0 = rest;
                Ok(taken)
            }
            None => Err(DecodeError::Truncated {
                missing: len - self.0.len(),
            }),
        }
    }

    fn array<const N: usize>(&mut self) -> Decoded<[u8; N]> {
        Ok(self.take(N)?.try_into().expect("take(N) returns N bytes"))
    }

    fn u8(&mut self) -> Decoded<u8> {
        Ok(self.array::<1>()?[0])
    }

    fn u16(&mut self) -> Decoded<u16> {
        Ok(u16::from_be_bytes(self.array()?))
    }

    fn u32(&mut self) -> Decoded<u32> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    fn i64(&mut self) -> Decoded<i64> {
        Ok(i64::from_be_bytes(self.array()?))
    }

    fn lsn(&mut self) -> Decoded<Lsn> {
        Ok(Lsn::from(u64::from_be_bytes(self.array()?)))
    }

    #[inline(always)]
    fn commit(&mut self) -> Decoded<Commit> {
        self.u8()?; // flags, unused
        Ok(Commit {
            commit_lsn: self.lsn()?,
            end_lsn: self.lsn()?,
            commit_time_micros: self.i64()?,
        })
    }

    /// Reads bytes that are preceded by their length.
    #[inline(always)]
    fn counted(&mut self) -> Decoded<&'a [u8]> {
        let len = self.u32()? as usize;
        self.take(len)
    }

    /// Reads bytes that are followed by NUL.
    fn terminated(&mut self) -> Decoded<&'a [u8]> {
        let end = self
            .0
            .iter()
            .position(|&byte| byte == 0)
            .ok_or(DecodeError::UnterminatedString)?;
        Ok(&self.take(end + 1)?[..end])
    }

    fn string(&mut self) -> Decoded<&'a str> {
        str::from_utf8(self.terminated()?).or(Err(DecodeError::NotUtf8))
    }

    #[inline(always)]
    fn end(&self) -> Decoded<()> {
        match self.0.len() {
            0 => Ok(()),
            n => Err(DecodeError::Trailing(n)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn insert(columns: &[u8], count: u16) -> Vec<u8> {
        [
            &b"I"[..],
            &7u32.to_be_bytes(),
            b"N",
            &count.to_be_bytes(),
            columns,
        ]
        .concat()
    }

    fn check(bytes: &[u8], expected: Result<Message<'_>, DecodeError>) {
        assert_eq!(decode(bytes), expected);
    }

    #[test]
    fn an_insert_gives_null_empty_and_text_values() {
        let bytes = insert(b"nt\0\0\0\0t\0\0\0\x02ab", 3);
        let Ok(Message::Insert { relation: 7, new }) = decode(&bytes) else {
            panic!()
        };
        let values: Vec<_> = new.values().collect();
        assert_eq!(values, [Value::Null, Value::Text(b""), Value::Text(b"ab")]);
    }

    #[test]
    fn a_length_beyond_the_message_is_an_error_and_allocates_nothing() {
        let bytes = insert(b"t\xff\xff\xff\xffab", 1);
        check(
            &bytes,
            Err(DecodeError::Truncated {
                missing: 0xffff_ffff - 2,
            }),
        );
        let truncate = [&b"T"[..], &u32::MAX.to_be_bytes(), b"\0"].concat();
        assert!(matches!(
            decode(&truncate),
            Err(DecodeError::Truncated { .. })
        ));
    }

    #[test]
    fn an_unchanged_toast_value_in_an_insert_is_an_error() {
        check(&insert(b"u", 1), Err(DecodeError::UnchangedToast));
    }

    #[test]
    fn binary_values_unknown_kinds_and_trailing_bytes_are_errors() {
        check(&insert(b"b\0\0\0\0", 1), Err(DecodeError::Binary));
        check(&insert(b"x", 1), Err(DecodeError::UnknownColumnKind(b'x')));
        check(&insert(b"nn", 1), Err(DecodeError::Trailing(1)));
        check(b"S\0\0\0\0", Err(DecodeError::UnknownType(b'S')));
        check(b"", Err(DecodeError::Truncated { missing: 1 }));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]
        #[test]
        fn any_bytes_decode_or_fail_without_panic(
            tag in proptest::sample::select(b"BCORYIUDTMSE".to_vec()),
            rest in proptest::collection::vec(any::<u8>(), 0..80),
        ) {
            let mut bytes = vec![tag];
            bytes.extend(rest);
            if let Ok(Message::Insert { new, .. }) = decode(&bytes) {
                prop_assert_eq!(new.values().count(), new.len());
            }
        }
    }
}
