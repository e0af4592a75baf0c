//! Merges sorted runs on a thread of its own, while the caller processes earlier entries.

use std::cmp::Reverse;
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
            // The runs that have entries left are boxed, so that the heap moves only pointers.
            let mut runs = BinaryHeap::new();
            let on_disk = files.iter().map(|_| (Vec::new(), run_len));
            for (number, (buffer, unread)) in on_disk.chain([(last_run, 0)]).enumerate() {
                let mut run = Run {
                    head: T::zeroed(),
                    number,
                    buffer,
                    next: 0,
                    unread,
                };
                if run.advance(&files)? {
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
                    if !run.0.advance(&files)? {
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

/// A sorted run. Runs sort by their heads, and then by their numbers, which differ.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Run<T> {
    head: T,
    /// The index of the run's file, if it has one.
    number: usize,
    buffer: Vec<T>,
    /// The index in `buffer` of the entry after `head`.
    next: usize,
    /// The number of entries that are left in the file.
    unread: usize,
}

impl<T: Pod> Run<T> {
    /// Moves `head` to the next entry, and returns whether there is one.
    fn advance(&mut self, files: &[File]) -> io::Result<bool> {
        if self.next == self.buffer.len() {
            if self.unread == 0 {
                return Ok(false);
            }
            let len = self.unread.min(BUFFER_BYTES / size_of::<T>());
            self.buffer.resize(len, T::zeroed());
            (&files[self.number]).read_exact(bytemuck::cast_slice_mut(&mut self.buffer))?;
            self.unread -= len;
            self.next = 0;
        }
        self.head = self.buffer[self.next];
        self.next += 1;
        Ok(true)
    }
}
