//! Keeps the ids and keys of the compared events, for naming a few of them, and the payloads that
//! are encoded as Avro.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;

use super::sorter::temporary_file_error;
use crate::core::schemas::InputKind;
use crate::error::Result;
use crate::postgres::xid::Xid;

/// The offset of an event in [`EventNames`].
pub(super) type NameRef = u64;

/// The id, the key, the payload if it is encoded as Avro, and the name from `payload_record`.
type Parts<T> = [Option<T>; 4];
/// The index of the event's table, the length of each part, and the row's `xmin`.
type Header = [u32; 6];
/// The length of a part that is `None`.
const NULL: u32 = u32::MAX;

/// A comparison that needs no more than this needs no temporary directory.
const MEMORY_BYTES: usize = 4 << 20;

pub(super) struct ScannedTable {
    /// The index of the table in the configuration.
    pub index: usize,
    pub name: String,
    pub key_kind: InputKind,
    pub value_kind: InputKind,
}

#[derive(Default)]
pub(super) struct EventNames {
    pub tables: Vec<ScannedTable>,
    /// Has the first `file_len` bytes, which end with a whole event.
    file: Option<File>,
    file_len: u64,
    /// The bytes after those in the file.
    newest: Vec<u8>,
}

impl EventNames {
    /// Adds an event of the last of `tables`.
    pub(super) fn add(&mut self, xmin: Xid, parts: Parts<&[u8]>) -> Result<NameRef> {
        let name = self.file_len + self.newest.len() as u64;
        let [id, key, payload, record] =
            parts.map(|part| part.map_or(NULL, |part| part.len() as u32));
        let header: Header = [
            self.tables.len() as u32 - 1,
            id,
            key,
            payload,
            record,
            xmin.0,
        ];
        self.newest.extend(bytemuck::bytes_of(&header));
        for part in parts.into_iter().flatten() {
            self.newest.extend(part);
        }
        if self.newest.len() > MEMORY_BYTES {
            self.spill().map_err(temporary_file_error)?;
        }
        Ok(name)
    }

    fn spill(&mut self) -> io::Result<()> {
        let file = self.file.take().map_or_else(tempfile::tempfile, Ok)?;
        self.file
            .insert(file)
            .write_all_at(&self.newest, self.file_len)?;
        self.file_len += self.newest.len() as u64;
        self.newest.clear();
        Ok(())
    }

    /// Returns the index of an event's table, and its parts.
    pub(super) fn get(&self, name: NameRef) -> Result<(usize, Parts<Vec<u8>>)> {
        let mut header = Header::default();
        self.read(bytemuck::bytes_of_mut(&mut header), name)?;
        let [table, lengths @ .., _] = header;
        let len: usize = lengths
            .iter()
            .filter(|&&len| len != NULL)
            .map(|&len| len as usize)
            .sum();
        let mut bytes = vec![0; len];
        self.read(&mut bytes, name + size_of::<Header>() as u64)?;
        let mut rest = &bytes[..];
        // `NULL` is more than is left.
        let parts = lengths.map(|len| rest.split_off(..len as usize).map(Vec::from));
        Ok((table as usize, parts))
    }

    pub(super) fn xmin(&self, name: NameRef) -> Result<Xid> {
        let mut header = Header::default();
        self.read(bytemuck::bytes_of_mut(&mut header), name)?;
        let [.., xmin] = header;
        Ok(Xid(xmin))
    }

    fn read(&self, into: &mut [u8], at: u64) -> Result<()> {
        match &self.file {
            Some(file) if at < self.file_len => file.read_exact_at(into, at),
            _ => (&self.newest[(at - self.file_len) as usize..]).read_exact(into),
        }
        .map_err(temporary_file_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_before_and_after_they_move_to_a_file() {
        let mut names = EventNames::default();
        let add = |names: &mut EventNames, parts: Parts<&[u8]>| {
            names.tables.push(ScannedTable {
                index: 0,
                name: String::new(),
                key_kind: InputKind::Text,
                value_kind: InputKind::Text,
            });
            let expected = (
                names.tables.len() - 1,
                parts.map(|part| part.map(Vec::from)),
            );
            (names.add(Xid(7), parts).unwrap(), expected)
        };
        let first = add(&mut names, [Some(b"a"), None, Some(b""), Some(b"r")]);
        assert_eq!(names.get(first.0).unwrap(), first.1);
        assert!(names.file.is_none());
        let key = vec![b'k'; MEMORY_BYTES];
        let second = add(&mut names, [Some(b"b"), Some(&key), None, None]);
        assert!(names.file.is_some());
        let third = add(&mut names, [Some(b"c"), Some(b""), None, None]);
        for (name, expected) in [first, second, third] {
            assert!(names.get(name).unwrap() == expected);
            assert_eq!(names.xmin(name).unwrap(), Xid(7));
        }
    }
}
