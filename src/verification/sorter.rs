//! Sorts more fixed-size entries than fit in memory.

use std::cmp::Reverse;
use std::collections::binary_heap::{BinaryHeap, PeekMut};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::mpsc::{Receiver, sync_channel};

use bytemuck::Pod;

use crate::error::{Error, Result};

/// The memory that one sorter fills before it writes a sorted run to a temporary file.
pub(super) const RUN_BYTES: usize = 32 << 20;
pub(super) const SMALL_RUN_BYTES: usize = RUN_BYTES / 4;

pub(super) fn temporary_file_error(e: io::Error) -> Error {
    let message = format!(
        "could not use a temporary file in {}",
        std::env::temp_dir().display()
    );
    let hint = "set TMPDIR to a writable directory with 400 bytes free for each event, plus the payloads that are encoded as Avro";
    Error::transient(message).because(e).with_hint(hint)
}

/// An external merge sort. Its file has no name, so it disappears even if the process is killed.
///
/// An entry must begin with the `u64` that [`Ord`] compares first. Sorting is fastest if that is a hash.
pub(super) struct Sorter<T, const BYTES: usize = RUN_BYTES> {
    entries: Vec<T>,
    run_len: usize,
    /// Holds `runs` sorted runs, one after the other.
    file: Option<File>,
    runs: usize,
}

/// An auxiliary sorter, which uses a quarter of the memory.
pub(super) type SmallSorter<T> = Sorter<T, SMALL_RUN_BYTES>;

impl<T, const BYTES: usize> Default for Sorter<T, BYTES> {
    fn default() -> Self {
        Self::with_memory(BYTES)
    }
}

impl<T, const BYTES: usize> Sorter<T, BYTES> {
    pub(super) fn with_memory(bytes: usize) -> Self {
        Sorter {
            entries: Vec::new(),
            run_len: bytes / size_of::<T>(),
            file: None,
            runs: 0,
        }
    }

    pub(super) fn memory(&self) -> usize {
        self.run_len * size_of::<T>()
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
        self.file.is_none().then_some(&self.entries)
    }

    fn write_run(&mut self) -> io::Result<()> {
        radix_sort(&mut self.entries, FIRST_SHIFT);
        let file = self.file.take().map_or_else(tempfile::tempfile, Ok)?;
        let file = self.file.insert(file);
        file.write_all(bytemuck::cast_slice(&self.entries))?;
        self.runs += 1;
        self.entries.clear();
        Ok(())
    }

    pub(super) fn into_sorted(mut self) -> Result<Sorted<T>> {
        radix_sort(&mut self.entries, FIRST_SHIFT);
        let mut sorted = Sorted::<T> {
            batch: Default::default(),
            later: None,
        };
        if let Some(file) = self.file {
            let later = spawn_merge(file, self.runs, self.run_len, self.entries);
            sorted.later = Some(
                later.map_err(|e| Error::transient("could not start a thread").with_source(e))?,
            );
            sorted.receive()?;
        } else {
            sorted.batch = self.entries.into_iter();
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

/// The size of one read from a run, and of one batch of the result.
const BUFFER_BYTES: usize = 64 << 10;
/// Many runs share the memory of one, but each reads at least this much at a time.
const READ_BYTES_MIN: usize = 4 << 10;
const QUEUED_BATCHES: usize = 32;

/// Merges the `count` runs in `file`, which have `run_len` entries each, with `last_run`, on a thread of its own while
/// the caller processes earlier entries. The last batch is empty or an
/// error. The thread also ends when the receiver is dropped.
fn spawn_merge<T: Pod + Ord + Send>(
    file: File,
    count: usize,
    run_len: usize,
    last_run: Vec<T>,
) -> io::Result<Receiver<io::Result<Vec<T>>>> {
    let read_len = (run_len / count).clamp(
        READ_BYTES_MIN / size_of::<T>(),
        BUFFER_BYTES / size_of::<T>(),
    );
    let (sender, receiver) = sync_channel(QUEUED_BATCHES);
    let thread = std::thread::Builder::new().name("merge".to_owned());
    thread.spawn(move || {
        let merge = || {
            // The runs that have entries left are boxed, so that the heap moves only pointers.
            let mut runs = BinaryHeap::new();
            let on_disk = (0..count).map(|number| (Vec::new(), number * run_len, run_len));
            for (buffer, at, unread) in on_disk.chain([(last_run, usize::MAX, 0)]) {
                let mut run = Run {
                    head: T::zeroed(),
                    at,
                    buffer,
                    next: 0,
                    unread,
                };
                if run.advance(&file, read_len)? {
                    runs.push(Reverse(Box::new(run)));
                }
            }
            let len = BUFFER_BYTES / size_of::<T>();
            loop {
                let mut batch = Vec::with_capacity(len);
                while batch.len() < len
                    && let Some(mut run) = runs.peek_mut()
                {
                    batch.push(run.0.head);
                    if !run.0.advance(&file, read_len)? {
                        PeekMut::pop(run);
                    }
                }
                if batch.is_empty() || sender.send(Ok(batch)).is_err() {
                    return Ok(Vec::new());
                }
            }
        };
        let _ = sender.send(merge());
    })?;
    Ok(receiver)
}

/// A sorted run. Runs sort by their heads, and then by their places in the file, which differ.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Run<T> {
    head: T,
    /// The index in the file of the first unread entry.
    at: usize,
    buffer: Vec<T>,
    /// The index in `buffer` of the entry after `head`.
    next: usize,
    /// The number of entries that are left in the file.
    unread: usize,
}

impl<T: Pod> Run<T> {
    /// Moves `head` to the next entry, and returns whether there is one.
    fn advance(&mut self, file: &File, read_len: usize) -> io::Result<bool> {
        if self.next == self.buffer.len() {
            if self.unread == 0 {
                return Ok(false);
            }
            let len = self.unread.min(read_len);
            self.buffer.resize(len, T::zeroed());
            let offset = self.at as u64 * size_of::<T>() as u64;
            file.read_exact_at(bytemuck::cast_slice_mut(&mut self.buffer), offset)?;
            self.at += len;
            self.unread -= len;
            self.next = 0;
        }
        self.head = self.buffer[self.next];
        self.next += 1;
        Ok(true)
    }
}

/// Slices up to this length are sorted by comparison.
const SHORT: usize = 48;
/// Two bytes split a run into buckets of a few entries, unless those have equal hashes.
const FIRST_SHIFT: u32 = 56;
const LAST_SHIFT: u32 = 48;

/// Sorts in place by the leading bytes of a hash, which moves each large entry only a few times.
fn radix_sort<T: Pod + Ord>(entries: &mut [T], shift: u32) {
    if entries.len() <= SHORT || shift < LAST_SHIFT {
        return entries.sort_unstable();
    }
    let hash = |entry: &T| bytemuck::pod_read_unaligned::<u64>(&bytemuck::bytes_of(entry)[..8]);
    let mut start = 0;
    for end in distribute(entries, |entry| (hash(entry) >> shift) as u8) {
        radix_sort(&mut entries[start..end], shift - 8);
        start = end;
    }
}

/// Groups the entries by bucket, and returns the index at which each bucket ends.
fn distribute<T>(entries: &mut [T], bucket_of: impl Fn(&T) -> u8) -> [usize; 256] {
    let mut counts = [0; 256];
    for entry in entries.iter() {
        counts[usize::from(bucket_of(entry))] += 1;
    }
    let mut total = 0;
    let ends = counts.map(|count| {
        total += count;
        total
    });
    // The entries of a bucket before this index are in their final place.
    let mut unplaced: [usize; 256] = std::array::from_fn(|bucket| ends[bucket] - counts[bucket]);
    // Each swap places one entry. The displaced one waits for the next round, so that the processor
    // can overlap the cache misses of successive swaps.
    while unplaced != ends {
        for bucket in 0..256 {
            for at in unplaced[bucket]..ends[bucket] {
                let place = &mut unplaced[usize::from(bucket_of(&entries[at]))];
                entries.swap(at, *place);
                *place += 1;
            }
        }
    }
    ends
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_come_back_sorted_from_any_number_of_runs() {
        let mut random = fastrand::Rng::with_seed(1);
        let sizes = [
            (0, 7),
            (1, 7),
            (7, 7),
            (8, 7),
            (20_000, 7),
            (70_000, 30_000),
        ];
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
        sorter.file.as_ref().unwrap().set_len(32).unwrap();
        assert!(sorter.into_sorted().is_err());
    }
}
