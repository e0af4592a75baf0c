//! Keeps the ids and keys of the compared events in a [`Spool`], for naming a few of them.
//! A payload that is encoded as Avro follows its name.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use super::sorter::temporary_file_error;
use crate::error::Result;

/// The offset of an event's name in the file.
pub(super) type NameRef = u64;

/// The table's index in the configuration, the length of the id, and the length of the key.
type NameHeader = [u64; 3];
/// The length that stands for a NULL key.
const NULL: usize = usize::MAX;

/// A comparison that needs no more than this needs no temporary directory.
const MEMORY_BYTES: usize = 4 << 20;

/// Bytes that move to a temporary file when they outgrow the memory. Unlike `SpooledTempFile`, it
/// can be read without exclusive access.
enum Spool {
    Memory(Vec<u8>),
    File(File),
}

impl Spool {
    fn read_exact_at(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        match self {
            Spool::Memory(bytes) => (&bytes[at as usize..]).read_exact(into),
            Spool::File(file) => file.read_exact_at(into, at),
        }
    }

    fn try_clone(&self) -> io::Result<Self> {
        match self {
            Spool::Memory(bytes) => Ok(Spool::Memory(bytes.clone())),
            Spool::File(file) => file.try_clone().map(Spool::File),
        }
    }
}

impl Write for Spool {
    fn write(&mut self, more: &[u8]) -> io::Result<usize> {
        match self {
            Spool::Memory(bytes) if bytes.len() + more.len() <= MEMORY_BYTES => bytes.write(more),
            Spool::Memory(bytes) => {
                let mut file = tempfile::tempfile()?;
                file.write_all(bytes)?;
                *self = Spool::File(file);
                self.write(more)
            }
            Spool::File(file) => file.write(more),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct EventNames {
    file: BufWriter<Spool>,
    len: u64,
}

/// Reads the keys and payloads of [`EventNames`], to encode them as Avro.
pub(super) struct Payloads(Spool);

impl Payloads {
    /// Returns the payload, and the name from `payload_record`, which is empty if there is none.
    pub(super) fn get(&self, name: NameRef) -> Result<(Vec<u8>, Vec<u8>)> {
        self.read(name).map_err(temporary_file_error)
    }

    /// Returns the text of the key column, which is empty for a NULL.
    pub(super) fn key(&self, name: NameRef) -> Result<Vec<u8>> {
        let read = self.key_range(name).and_then(|range| {
            let mut key = vec![0; (range.end - range.start) as usize];
            self.0.read_exact_at(&mut key, range.start).map(|()| key)
        });
        read.map_err(temporary_file_error)
    }

    fn key_range(&self, name: NameRef) -> io::Result<Range<u64>> {
        let mut header = NameHeader::default();
        self.0
            .read_exact_at(bytemuck::bytes_of_mut(&mut header), name)?;
        let [_, id_len, key_len] = header;
        let key_len = if key_len == NULL as u64 { 0 } else { key_len };
        let start = name + size_of::<NameHeader>() as u64 + id_len;
        Ok(start..start + key_len)
    }

    fn read(&self, name: NameRef) -> io::Result<(Vec<u8>, Vec<u8>)> {
        let at = self.key_range(name)?.end;
        let mut lengths = [0_usize; 2];
        self.0
            .read_exact_at(bytemuck::bytes_of_mut(&mut lengths), at)?;
        let mut payload = vec![0; lengths[0] + lengths[1]];
        self.0
            .read_exact_at(&mut payload, at + size_of_val(&lengths) as u64)?;
        let record = payload.split_off(lengths[0]);
        Ok((payload, record))
    }
}

impl EventNames {
    pub(super) fn new() -> Self {
        EventNames {
            file: BufWriter::with_capacity(64 << 10, Spool::Memory(Vec::new())),
            len: 0,
        }
    }

    pub(super) fn add(&mut self, table: usize, id: &[u8], key: Option<&[u8]>) -> Result<NameRef> {
        let name = self.len;
        let header: NameHeader =
            [table, id.len(), key.map_or(NULL, <[u8]>::len)].map(|number| number as u64);
        for part in [bytemuck::bytes_of(&header), id, key.unwrap_or_default()] {
            self.file.write_all(part).map_err(temporary_file_error)?;
            self.len += part.len() as u64;
        }
        Ok(name)
    }

    /// Keeps the payload of the event whose name was added last.
    pub(super) fn add_payload(&mut self, payload: &[u8], record: Option<&[u8]>) -> Result<()> {
        let record = record.unwrap_or_default();
        let lengths = [payload.len(), record.len()];
        for part in [bytemuck::bytes_of(&lengths), payload, record] {
            self.file.write_all(part).map_err(temporary_file_error)?;
            self.len += part.len() as u64;
        }
        Ok(())
    }

    /// Returns a reader for the payloads that have been added.
    pub(super) fn payloads(&mut self) -> Result<Payloads> {
        let file = self
            .file
            .flush()
            .and_then(|()| self.file.get_ref().try_clone());
        file.map(Payloads).map_err(temporary_file_error)
    }

    /// Returns the table's index, the id and the key.
    pub(super) fn get(&mut self, name: NameRef) -> Result<(usize, String, Option<String>)> {
        self.read(name).map_err(temporary_file_error)
    }

    fn read(&mut self, name: NameRef) -> io::Result<(usize, String, Option<String>)> {
        self.file.flush()?;
        let file = self.file.get_ref();
        let mut header = NameHeader::default();
        file.read_exact_at(bytemuck::bytes_of_mut(&mut header), name)?;
        let [table, id_len, key_len] = header.map(|number| number as usize);
        let mut bytes = vec![0; id_len + if key_len == NULL { 0 } else { key_len }];
        file.read_exact_at(&mut bytes, name + size_of::<NameHeader>() as u64)?;
        let (id, key) = bytes.split_at(id_len);
        Ok((
            table,
            String::from_utf8_lossy(id).into(),
            (key_len != NULL).then(|| String::from_utf8_lossy(key).into()),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_before_and_after_they_move_to_a_file() {
        let mut names = EventNames::new();
        let first = names.add(1, b"a", None).unwrap();
        assert_eq!(names.get(first).unwrap(), (1, "a".to_owned(), None));
        assert!(matches!(names.file.get_ref(), Spool::Memory(_)));
        let key = vec![b'k'; MEMORY_BYTES];
        let second = names.add(2, b"b", Some(&key)).unwrap();
        assert!(names.payloads().unwrap().key(second).unwrap() == key);
        assert!(matches!(names.file.get_ref(), Spool::File(_)));
        assert_eq!(names.get(first).unwrap(), (1, "a".to_owned(), None));
    }
}
