//! Decodes an Update message's tuples and its table's key, so that it can be applied to a row.
//!
//! Source of the formats: PostgreSQL manual, "Logical Replication Message Formats".

use super::{Cursor, Decoded, Tuple, Unchanged, encode, expect_tuple, tuple};

/// The body of an Update message.
pub(in crate::core) struct Update<'a> {
    pub relation: u32,
    /// The previous values of the replica identity. The server omits them if they are the same in
    /// `new`, and none is stored out of line (`ExtractReplicaIdentity` in `heapam.c`).
    pub old: Option<Tuple<'a>>,
    pub new: Tuple<'a>,
}

impl<'a> Update<'a> {
    pub(in crate::core) fn decode(body: &'a [u8]) -> Decoded<Self> {
        let mut r = Cursor(body);
        let update = Self::read(&mut r)?;
        r.end().and(Ok(update))
    }

    pub(super) fn read(r: &mut Cursor<'a>) -> Decoded<Self> {
        let relation = r.u32()?;
        let mut old = None;
        if expect_tuple(r, b"KON")? != b'N' {
            old = Some(tuple(r, Unchanged::Allowed)?);
            expect_tuple(r, b"N")?;
        }
        let new = tuple(r, Unchanged::Allowed)?;
        Ok(Update { relation, old, new })
    }

    /// Returns an Insert message with the values that `row` has after this update, or `None` if
    /// their column counts differ.
    pub(in crate::core) fn apply(&self, row: Tuple<'_>) -> Option<Vec<u8>> {
        let values = (self.new.cells().zip(row.values())).map(|(new, old)| match new {
            Cell::Unchanged => old.text(),
            Cell::Null => None,
            Cell::Text(text) => Some(text),
        });
        (row.len() == self.new.len()).then(|| {
            let mut message = Vec::new();
            encode::insert(self.relation, values, &mut message);
            message
        })
    }
}

/// A value in a tuple of an Update message.
enum Cell<'a> {
    Null,
    Text(&'a [u8]),
    /// A TOASTed value that the update has kept, and that the server does not send.
    Unchanged,
}

impl<'a> Tuple<'a> {
    fn cells(&self) -> impl Iterator<Item = Cell<'a>> + use<'a> {
        let mut r = Cursor(self.bytes);
        (0..self.columns).map_while(move |_| match r.u8().ok()? {
            b'n' => Some(Cell::Null),
            b'u' => Some(Cell::Unchanged),
            _ => r.counted().ok().map(Cell::Text),
        })
    }
}

/// The replica identity in a Relation message.
pub(in crate::core) struct RowIdentity {
    /// The qualified name, which might not be converted to UTF-8 yet.
    pub table: Vec<u8>,
    /// Whether it has `REPLICA IDENTITY USING INDEX`.
    pub uses_index: bool,
    /// Whether each column is part of the key. It is empty if no key identifies a row, as with
    /// `REPLICA IDENTITY FULL`, under which two rows can be equal.
    is_key: Vec<bool>,
}

impl RowIdentity {
    /// Decodes the body of a Relation message.
    pub(in crate::core) fn decode(body: &[u8]) -> Decoded<Self> {
        let mut r = Cursor(body);
        r.u32()?;
        let table = [r.terminated()?, r.terminated()?].join(&b'.');
        let kind = r.u8()?;
        let mut is_key = Vec::new();
        for _ in 0..r.u16()? {
            is_key.push(r.u8()? & 1 != 0);
            r.terminated()?;
            r.take(8)?; // the type and its modifier
        }
        if !matches!(kind, b'd' | b'i') || !is_key.contains(&true) {
            is_key.clear();
        }
        Ok(RowIdentity {
            table,
            uses_index: kind == b'i',
            is_key,
        })
    }

    pub(in crate::core) fn has_key(&self) -> bool {
        !self.is_key.is_empty()
    }

    /// Returns the values of the key as one string, or `None` unless `row` has them all.
    pub(in crate::core) fn key_of(&self, row: Tuple<'_>) -> Option<Vec<u8>> {
        let mut key = Vec::new();
        for (cell, _) in row.cells().zip(&self.is_key).filter(|(_, is_key)| **is_key) {
            let Cell::Text(text) = cell else {
                return None;
            };
            key.extend(encode::length(text));
            key.extend_from_slice(text);
        }
        (self.has_key() && row.len() == self.is_key.len()).then_some(key)
    }
}
