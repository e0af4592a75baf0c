//! A growing array of bytes that keeps a bounded part in memory, and the rest in a file.

use std::ops::Range;

/// The size of a page. Smaller ones slow down a long run of inserts. A buffer with a very small limit
/// has smaller ones.
const PAGE_BYTES_MAX: usize = 16 << 10;
const PAGE_BYTES_MIN: usize = 64;
/// The number of pages that stay allocated between transactions.
const PAGES_KEPT: usize = 16;
/// How often in a row a frame is asked for the same page of the file before it loads that page. Updates in
/// random order need only a few bytes of each page, which are cheaper to read and write in the file.
const REQUESTS_TO_LOAD: u32 = 8;

/// Says why a [`SpillFile`] could not be written or read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SpillError(pub String);

/// The storage for the part of a transaction that exceeds the memory limit. The core performs no
/// I/O, so its caller provides this.
pub trait SpillFile: Send + Sync {
    /// Stores `bytes` at this offset, which can be beyond the end.
    fn write_at(&mut self, at: u64, bytes: &[u8]) -> Result<(), SpillError>;
    /// Fills `bytes` from this offset on.
    fn read_at(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), SpillError>;
    /// Discards the contents, and frees their space.
    fn discard(&mut self);
}

/// Keeps everything in memory.
impl SpillFile for Vec<u8> {
    fn write_at(&mut self, at: u64, bytes: &[u8]) -> Result<(), SpillError> {
        let range = at as usize..at as usize + bytes.len();
        self.resize(self.len().max(range.end), 0);
        self[range].copy_from_slice(bytes);
        Ok(())
    }

    fn read_at(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), SpillError> {
        bytes.copy_from_slice(&self[at as usize..][..bytes.len()]);
        Ok(())
    }

    fn discard(&mut self) {
        *self = Vec::new();
    }
}

/// A place in memory for one page. Its bytes are allocated when it is first used.
#[derive(Default)]
struct Frame {
    page: u64,
    /// Whether the file lacks the page's present contents.
    is_dirty: bool,
    bytes: Vec<u8>,
    /// The last other page that the frame was asked for, and how often in a row.
    requested: (u64, u32),
}

/// Page `n` is cached in frame `n % frames_usable`, so the file is used only once the length exceeds
/// the limit.
pub(super) struct SpillBuffer {
    file: Box<dyn SpillFile>,
    frames: Vec<Frame>,
    frames_max: u64,
    /// The number of frames that may be used now, which is lower after [`Self::flush`].
    frames_usable: u64,
    page_bytes: u64,
    len: u64,
}

impl SpillBuffer {
    /// Creates a buffer whose pages in memory take at most `limit` bytes.
    pub(super) fn new(limit: usize, file: Box<dyn SpillFile>) -> Self {
        let page_bytes = (limit / PAGES_KEPT).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX);
        let frames_max = (limit / page_bytes).max(1) as u64;
        SpillBuffer {
            file,
            frames: Vec::new(),
            frames_max,
            frames_usable: frames_max,
            page_bytes: page_bytes as u64,
            len: 0,
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Overwrites the bytes from `at` on. The buffer grows if they extend beyond its end.
    fn write(&mut self, mut at: u64, mut bytes: &[u8]) -> Result<(), SpillError> {
        while !bytes.is_empty() {
            let range = self.within_page(at, bytes.len());
            let (part, rest) = bytes.split_at(range.len());
            if let Some(frame) = self.frame(at)? {
                frame.bytes[range].copy_from_slice(part);
                frame.is_dirty = true;
            } else {
                self.file.write_at(at, part)?;
            }
            (at, bytes) = (at + part.len() as u64, rest);
            self.len = self.len.max(at);
        }
        Ok(())
    }

    /// Appends bytes that are never changed, and that only [`Self::read_message`] reads, as a whole.
    pub(super) fn append_message(&mut self, bytes: &[u8]) -> Result<(), SpillError> {
        let uncached = self.uncached(self.len, bytes.len());
        self.write(self.len, &bytes[..uncached.start])?;
        if !uncached.is_empty() {
            self.file.write_at(self.len, &bytes[uncached.clone()])?;
            self.len += uncached.len() as u64;
        }
        self.write(self.len, &bytes[uncached.end..])
    }

    pub(super) fn read_message(&mut self, at: u64, len: usize) -> Result<Vec<u8>, SpillError> {
        let (mut bytes, uncached) = (vec![0; len], self.uncached(at, len));
        self.read(at, &mut bytes[..uncached.start])?;
        if !uncached.is_empty() {
            (self.file).read_at(at + uncached.start as u64, &mut bytes[uncached.clone()])?;
        }
        self.read(at + uncached.end as u64, &mut bytes[uncached.end..])?;
        Ok(bytes)
    }

    /// Returns the part of a message at `at` that bypasses the frames: the whole pages of one that
    /// exceeds the limit. Its reader needs memory for all of it, so it should not fill the frames too.
    fn uncached(&self, at: u64, len: usize) -> Range<usize> {
        if len as u64 <= self.frames_max * self.page_bytes {
            return len..len;
        }
        let start = (at.next_multiple_of(self.page_bytes) - at) as usize;
        start..len - ((at + len as u64) % self.page_bytes) as usize
    }

    pub(super) fn append_zeros(&mut self, count: u64) -> Result<(), SpillError> {
        let end = self.len + count;
        while self.len < end {
            let part = (end - self.len).min(PAGE_BYTES_MAX as u64);
            self.write(self.len, &[0; PAGE_BYTES_MAX][..part as usize])?;
        }
        Ok(())
    }

    fn read(&mut self, mut at: u64, mut bytes: &mut [u8]) -> Result<(), SpillError> {
        while !bytes.is_empty() {
            let range = self.within_page(at, bytes.len());
            let (part, rest) = bytes.split_at_mut(range.len());
            match self.frame(at)? {
                Some(frame) => part.copy_from_slice(&frame.bytes[range]),
                None => self.file.read_at(at, part)?,
            }
            (at, bytes) = (at + part.len() as u64, rest);
        }
        Ok(())
    }

    pub(super) fn read_words<const N: usize>(&mut self, at: u64) -> Result<[u64; N], SpillError> {
        let mut words = [[0; 8]; N];
        self.read(at, words.as_flattened_mut())?;
        Ok(words.map(u64::from_ne_bytes))
    }

    pub(super) fn write_words<const N: usize>(
        &mut self,
        at: u64,
        words: [u64; N],
    ) -> Result<(), SpillError> {
        self.write(at, words.map(u64::to_ne_bytes).as_flattened())
    }

    /// Ensures that reading needs no more room in the file. If the file is in use, this also frees most
    /// of the memory, which the events in flight need next.
    pub(super) fn flush(&mut self) -> Result<(), SpillError> {
        if self.has_spilled() {
            for frame in &mut self.frames {
                frame.store(&mut *self.file)?;
            }
            self.frames.clear();
            self.frames_usable = self.frames_max.min(PAGES_KEPT as u64);
        }
        Ok(())
    }

    /// Empties the buffer, and frees the file and most of the memory.
    pub(super) fn clear(&mut self) {
        if self.has_spilled() {
            self.file.discard();
        }
        self.frames.truncate(PAGES_KEPT);
        for (page, frame) in (0..).zip(&mut self.frames) {
            (frame.page, frame.is_dirty) = (page, false);
        }
        (self.len, self.frames_usable) = (0, self.frames_max);
    }

    fn has_spilled(&self) -> bool {
        self.len > self.frames_max * self.page_bytes
    }

    /// Returns the part of its page that `len` bytes from `at` on occupy.
    fn within_page(&self, at: u64, len: usize) -> Range<usize> {
        let offset = (at % self.page_bytes) as usize;
        offset..(offset + len).min(self.page_bytes as usize)
    }

    /// Returns the frame that has the byte at `at`, or `None` if its page stays in the file.
    #[inline]
    fn frame(&mut self, at: u64) -> Result<Option<&mut Frame>, SpillError> {
        let page = at / self.page_bytes;
        let place = (page % self.frames_usable) as usize;
        if place >= self.frames.len() {
            self.frames.resize_with(place + 1, Frame::default);
        }
        let (frame, start) = (&mut self.frames[place], page * self.page_bytes);
        if frame.page != page || frame.bytes.is_empty() {
            let is_in_file = start < self.len;
            if is_in_file && frame.request(page) < REQUESTS_TO_LOAD {
                return Ok(None);
            }
            frame.store(&mut *self.file)?;
            frame.bytes.resize(self.page_bytes as usize, 0);
            if is_in_file {
                self.file.read_at(start, &mut frame.bytes)?;
            }
            frame.page = page;
        }
        Ok(Some(frame))
    }
}

impl Frame {
    /// Counts a request for a page that the frame does not have, and returns how many came in a row.
    fn request(&mut self, page: u64) -> u32 {
        let (last, count) = self.requested;
        self.requested = (page, if last == page { count + 1 } else { 1 });
        self.requested.1
    }

    fn store(&mut self, file: &mut dyn SpillFile) -> Result<(), SpillError> {
        if self.is_dirty {
            file.write_at(self.page * self.bytes.len() as u64, &self.bytes)?;
            self.is_dirty = false;
        }
        Ok(())
    }
}
