//! Decodes an Update message's tuples and its table's replica identity, so that it can be applied to a row.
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

    /// Returns whether the new row lacks a value, because that is unchanged.
    pub(in crate::core) fn keeps_values(&self) -> bool {
        self.new.cells().any(|cell| matches!(cell, Cell::Unchanged))
    }

    /// Returns the new values. One that is unchanged comes from `old`, if that has it.
    pub(in crate::core) fn new_cells(&self) -> impl Iterator<Item = Cell<'a>> + use<'a> {
        let mut old = self.old.into_iter().flat_map(|old| old.cells());
        self.new.cells().map(move |new| match (new, old.next()) {
            (Cell::Unchanged, Some(text @ Cell::Text(_))) => text,
            _ => new,
        })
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
#[derive(Clone, Copy)]
pub(in crate::core) enum Cell<'a> {
    Null,
    Text(&'a [u8]),
    /// A TOASTed value that the update has kept, and that the server does not send.
    Unchanged,
}

impl<'a> Tuple<'a> {
    pub(in crate::core) fn cells(&self) -> impl Iterator<Item = Cell<'a>> + use<'a> {
        let mut r = Cursor(self.bytes);
        (0..self.columns).map_while(move |_| match r.u8().ok()? {
            b'n' => Some(Cell::Null),
            b'u' => Some(Cell::Unchanged),
            _ => r.counted().ok().map(Cell::Text),
        })
    }
}

/// The columns and the replica identity in a Relation message. Its names might not be converted to
/// UTF-8 yet.
pub(in crate::core) struct Layout {
    /// The qualified name.
    pub table: Vec<u8>,
    /// Whether the table has `REPLICA IDENTITY FULL`, under which two rows can have the same key.
    pub is_full: bool,
    pub columns: Vec<LayoutColumn>,
}

#[derive(PartialEq)]
pub(in crate::core) struct LayoutColumn {
    pub name: Vec<u8>,
    pub type_oid: u32,
    /// Whether the column is part of the replica identity.
    pub is_key: bool,
}

impl Layout {
    /// Decodes the body of a Relation message.
    pub(in crate::core) fn decode(body: &[u8]) -> Decoded<Self> {
        let mut r = Cursor(body);
        r.u32()?;
        let table = [r.terminated()?, r.terminated()?].join(&b'.');
        let is_full = r.u8()? == b'f';
        let mut columns = Vec::new();
        for _ in 0..r.u16()? {
            columns.push(LayoutColumn {
                is_key: r.u8()? & 1 != 0 || is_full,
                name: r.terminated()?.to_vec(),
                type_oid: r.u32()?,
            });
            r.u32()?; // the type modifier
        }
        Ok(Layout {
            table,
            is_full,
            columns,
        })
    }

    /// Returns the columns of the replica identity, each with its place in a row.
    pub(in crate::core) fn key_columns(&self) -> impl Iterator<Item = (usize, &LayoutColumn)> {
        self.columns.iter().enumerate().filter(|(_, it)| it.is_key)
    }
}
