//! Sorts more fixed-size entries than fit in memory.

mod merge;
mod radix;

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::sync::mpsc::Receiver;

use bytemuck::Pod;

use crate::error::{Error, Result};

/// The memory that one sorter fills before it writes a sorted run to a temporary file.
const RUN_BYTES: usize = 32 << 20;

pub(super) fn temporary_file_error(e: io::Error) -> Error {
    let message = format!(
        "could not use a temporary file in {}",
        std::env::temp_dir().display()
    );
    let hint = "set TMPDIR to a writable directory with 400 bytes free for each event, plus the payloads that are encoded as Avro";
    Error::transient(message).because(e).with_hint(hint)
}

/// An external merge sort. Its files have no name, so they disappear even if the process is killed.
///
/// An entry must begin with the `u64` that [`Ord`] compares first. Sorting is fastest if that is a hash.
pub(super) struct Sorter<T, const BYTES: usize = RUN_BYTES> {
    entries: Vec<T>,
    run_len: usize,
    runs: Vec<File>,
}

/// An auxiliary sorter, which uses a quarter of the memory.
pub(super) type SmallSorter<T> = Sorter<T, { RUN_BYTES / 4 }>;

impl<T, const BYTES: usize> Default for Sorter<T, BYTES> {
    fn default() -> Self {
        Sorter {
            entries: Vec::new(),
            run_len: BYTES / size_of::<T>(),
            runs: Vec::new(),
        }
    }
}

impl<T: Pod + Ord + Send, const BYTES: usize> Sorter<T, BYTES> {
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
        radix::sort(&mut self.entries);
        let mut file = tempfile::tempfile()?;
        file.write_all(bytemuck::cast_slice(&self.entries))?;
        file.rewind()?;
        self.runs.push(file);
        self.entries.clear();
        Ok(())
    }

    pub(super) fn into_sorted(mut self) -> Result<Sorted<T>> {
        radix::sort(&mut self.entries);
        let mut sorted = Sorted::<T> {
            batch: Default::default(),
            later: None,
        };
        if self.runs.is_empty() {
            sorted.batch = self.entries.into_iter();
        } else {
            let later = merge::spawn(self.runs, self.run_len, self.entries);
            sorted.later = Some(
                later.map_err(|e| Error::transient("could not start a thread").with_source(e))?,
            );
            sorted.receive()?;
        }
        Ok(sorted)
    }
}

/// The entries of a [`Sorter`] in ascending order.
pub(super) struct Sorted<T> {
    /// The next entries. It is empty only at the end.
    batch: std::vec::IntoIter<T>,
    /// The batches that follow, if there were temporary files to merge.
    later: Option<Receiver<io::Result<Vec<T>>>>,
}

impl<T> Sorted<T> {
    pub(super) fn peek(&self) -> Option<&T> {
        self.batch.as_slice().first()
    }

    pub(super) fn pop(&mut self) -> Result<Option<T>> {
        self.pop_if(|_| true)
    }

    /// Removes and returns the smallest entry if it satisfies `condition`.
    #[inline]
    pub(super) fn pop_if(&mut self, condition: impl FnOnce(&T) -> bool) -> Result<Option<T>> {
        if !self.peek().is_some_and(condition) {
            return Ok(None);
        }
        let entry = self.batch.next();
        if self.peek().is_none() {
            self.receive()?;
        }
        Ok(entry)
    }

    fn receive(&mut self) -> Result<()> {
        if let Some(later) = &self.later {
            let batch = later
                .recv()
                .map_err(|_| Error::bug("the thread that merges sorted runs failed"))?;
            self.batch = batch.map_err(temporary_file_error)?.into_iter();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_come_back_sorted_from_any_number_of_runs() {
        let mut random = fastrand::Rng::with_seed(1);
        let sizes = [(0, 7), (1, 7), (7, 7), (8, 7), (100, 7), (70_000, 30_000)];
        for ((count, run_len), distinct) in sizes
            .into_iter()
            .flat_map(|size| [(size, 3), (size, u64::MAX)])
        {
            let entry = |_| [random.u64(..distinct).reverse_bits(), random.u64(..30)];
            let mut entries = Vec::from_iter((0..count).map(entry));
            let mut sorter: Sorter<_> = Sorter {
                run_len,
                ..Sorter::default()
            };
            entries
                .iter()
                .for_each(|entry| sorter.push(*entry).unwrap());
            assert_eq!(sorter.in_memory().is_some(), count <= run_len);
            let mut sorted = sorter.into_sorted().unwrap();
            entries.sort_unstable();
            assert_eq!(
                Vec::from_iter(std::iter::from_fn(|| sorted.pop_if(|_| true).unwrap())),
                entries
            );
        }
    }

    #[test]
    fn a_truncated_run_is_an_error() {
        let mut sorter: Sorter<_> = Sorter {
            run_len: 7,
            ..Sorter::default()
        };
        (0..10).for_each(|number| sorter.push([number, 0_u64]).unwrap());
        sorter.runs[0].set_len(32).unwrap();
        assert!(sorter.into_sorted().is_err());
    }
}
