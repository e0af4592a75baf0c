//! Sorts more fixed-size entries than fit in memory.

use std::cmp::Reverse;
use std::collections::binary_heap::{BinaryHeap, PeekMut};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, Write as _};

use bytemuck::Pod;

use crate::core::Diagnostic;
use crate::error::{Error, Result};

/// The memory that one sorter fills before it writes a sorted run to a temporary file.
const RUN_BYTES: usize = 32 << 20;
const BUFFER_BYTES: usize = 64 << 10;

pub(super) fn temporary_file_error(e: io::Error) -> Error {
    let message = format!(
        "could not use a temporary file in {}",
        std::env::temp_dir().display()
    );
    let hint = "set TMPDIR to a writable directory with 300 bytes free for each event, plus the payloads that are encoded as Avro";
    Error::transient(Diagnostic::new(message).with_detail(e).with_hint(hint))
}

/// An external merge sort. Its files have no name, so they disappear even if the process is killed.
pub(super) struct Sorter<T> {
    entries: Vec<T>,
    run_len: usize,
    runs: Vec<File>,
}

impl<T: Pod + Ord> Sorter<T> {
    pub(super) fn new() -> Self {
        Sorter {
            entries: Vec::new(),
            run_len: RUN_BYTES / size_of::<T>(),
            runs: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, entry: T) -> Result<()> {
        if self.entries.len() == self.run_len {
            self.write_run().map_err(temporary_file_error)?;
        }
        self.entries.push(entry);
        Ok(())
    }

    /// Returns all entries in no particular order, unless some are in temporary files.
    pub(super) fn in_memory(&self) -> Option<&[T]> {
        self.runs.is_empty().then_some(&self.entries)
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.entries.sort_unstable();
        let mut file = BufWriter::new(tempfile::tempfile()?);
        file.write_all(bytemuck::cast_slice(&self.entries))?;
        let mut file = file.into_inner()?;
        file.rewind()?;
        self.runs.push(file);
        self.entries.clear();
        Ok(())
    }

    pub(super) fn into_sorted(mut self) -> Result<Sorted<T>> {
        self.entries.sort_unstable();
        let runs = self
            .runs
            .into_iter()
            .map(|file| BufReader::with_capacity(BUFFER_BYTES, file));
        let mut sorted = Sorted {
            runs: runs.collect(),
            last_run: self.entries.into_iter(),
            heads: BinaryHeap::new(),
        };
        for run in 0..=sorted.runs.len() {
            let first = sorted.read(run)?;
            sorted
                .heads
                .extend(first.map(|entry| Reverse((entry, run))));
        }
        Ok(sorted)
    }
}

/// The entries of a [`Sorter`] in ascending order.
pub(super) struct Sorted<T> {
    runs: Vec<BufReader<File>>,
    /// The run that was still in memory. Its number is `runs.len()`.
    last_run: std::vec::IntoIter<T>,
    /// The smallest unread entry of each run, with the number of that run.
    heads: BinaryHeap<Reverse<(T, usize)>>,
}

impl<T: Pod + Ord> Sorted<T> {
    pub(super) fn peek(&self) -> Option<&T> {
        self.heads.peek().map(|Reverse((entry, _))| entry)
    }

    /// Removes and returns the smallest entry if it satisfies `condition`.
    pub(super) fn pop_if(&mut self, condition: impl FnOnce(&T) -> bool) -> Result<Option<T>> {
        let Some(&Reverse((entry, run))) = self.heads.peek().filter(|head| condition(&head.0.0))
        else {
            return Ok(None);
        };
        let next = self.read(run)?;
        let mut head = self.heads.peek_mut().expect("there is a smallest entry");
        match next {
            // Replacing the head reorders the heap once, where a pop and a push would do it twice.
            Some(next) => head.0.0 = next,
            None => drop(PeekMut::pop(head)),
        }
        Ok(Some(entry))
    }

    /// Reads the next entry of a run.
    fn read(&mut self, run: usize) -> Result<Option<T>> {
        let Some(file) = self.runs.get_mut(run) else {
            return Ok(self.last_run.next());
        };
        let mut entry = T::zeroed();
        match file.read_exact(bytemuck::bytes_of_mut(&mut entry)) {
            Ok(()) => Ok(Some(entry)),
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(e) => Err(temporary_file_error(e)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_come_back_sorted_from_any_number_of_runs() {
        let mut random = fastrand::Rng::with_seed(1);
        for count in [0, 1, 7, 8, 100] {
            let mut entries: Vec<u64> = (0..count).map(|_| random.u64(..30)).collect();
            let mut sorter = Sorter {
                run_len: 7,
                ..Sorter::new()
            };
            entries
                .iter()
                .for_each(|entry| sorter.push(*entry).unwrap());
            assert_eq!(sorter.in_memory().is_some(), count <= 7);
            let mut sorted = sorter.into_sorted().unwrap();
            entries.sort_unstable();
            assert_eq!(
                Vec::from_iter(std::iter::from_fn(|| sorted.pop_if(|_| true).unwrap())),
                entries
            );
        }
    }
}
