//! Merges sorted runs on a thread of its own, while the caller processes earlier entries.

use std::cmp::Ordering;
use std::collections::binary_heap::{BinaryHeap, PeekMut};
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::mpsc::{Receiver, sync_channel};

use bytemuck::Pod;

/// The size of one read from a run, and of one batch of the result.
const BUFFER_BYTES: usize = 64 << 10;
const QUEUED_BATCHES: usize = 32;

/// Merges `files`, which have `run_len` entries each, with `last_run`. The last batch is empty or an
/// error. The thread also ends when the receiver is dropped.
pub(super) fn spawn<T: Pod + Ord + Send>(
    files: Vec<File>,
    run_len: usize,
    last_run: Vec<T>,
) -> io::Result<Receiver<io::Result<Vec<T>>>> {
    let (sender, receiver) = sync_channel(QUEUED_BATCHES);
    let thread = std::thread::Builder::new().name("merge".to_owned());
    thread.spawn(move || {
        let merge = || {
            let mut runs = open(files, run_len, last_run)?;
            loop {
                let batch = next_batch(&mut runs)?;
                if batch.is_empty() || sender.send(Ok(batch)).is_err() {
                    return Ok(Vec::new());
                }
            }
        };
        let _ = sender.send(merge());
    })?;
    Ok(receiver)
}

/// The runs that have entries left. They are boxed so that the heap moves only pointers.
type Runs<T> = BinaryHeap<Box<Run<T>>>;

fn open<T: Pod + Ord>(files: Vec<File>, run_len: usize, last_run: Vec<T>) -> io::Result<Runs<T>> {
    let on_disk = files.into_iter().map(|file| (Vec::new(), Some(file)));
    let mut runs = Runs::new();
    for (buffer, file) in on_disk.chain([(last_run, None)]) {
        let mut run = Box::new(Run {
            head: T::zeroed(),
            buffer,
            next: 0,
            file,
            unread: run_len,
        });
        if run.advance()? {
            runs.push(run);
        }
    }
    Ok(runs)
}

fn next_batch<T: Pod + Ord>(runs: &mut Runs<T>) -> io::Result<Vec<T>> {
    let len = BUFFER_BYTES / size_of::<T>();
    let mut batch = Vec::with_capacity(len);
    while batch.len() < len
        && let Some(mut run) = runs.peek_mut()
    {
        batch.push(run.head);
        if !run.advance()? {
            PeekMut::pop(run);
        }
    }
    Ok(batch)
}

/// A sorted run. The one with the smallest head is the greatest, and so the top of the heap.
struct Run<T> {
    head: T,
    buffer: Vec<T>,
    /// The index in `buffer` of the entry after `head`.
    next: usize,
    file: Option<File>,
    /// The number of entries that are left in `file`.
    unread: usize,
}

impl<T: Pod> Run<T> {
    /// Moves `head` to the next entry, and returns whether there is one.
    fn advance(&mut self) -> io::Result<bool> {
        if self.next == self.buffer.len() {
            let Some(file) = self.file.as_mut().filter(|_| self.unread > 0) else {
                return Ok(false);
            };
            let len = self.unread.min(BUFFER_BYTES / size_of::<T>());
            self.buffer.resize(len, T::zeroed());
            file.read_exact(bytemuck::cast_slice_mut(&mut self.buffer))?;
            self.unread -= len;
            self.next = 0;
        }
        self.head = self.buffer[self.next];
        self.next += 1;
        Ok(true)
    }
}

impl<T: Ord> Ord for Run<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        other.head.cmp(&self.head)
    }
}

impl<T: Ord> PartialOrd for Run<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T: Ord> PartialEq for Run<T> {
    fn eq(&self, other: &Self) -> bool {
        self.head == other.head
    }
}

impl<T: Ord> Eq for Run<T> {}
