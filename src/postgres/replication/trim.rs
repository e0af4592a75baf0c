//! Shortens the values of an oversized pgoutput message while it arrives, so that its event can be
//! named without holding all of it.
//!
//! If anything is cut, the remaining values still exceed the limit. That is how the router knows
//! never to publish or store such a row.

use bytes::{Buf as _, BytesMut};

use crate::core::updates::UNCUT_VALUE_BYTES;

/// The headers of CopyData and XLogData.
const HEADER_BYTES: usize = 30;

/// The progress through the message at the start of a buffer.
pub(super) struct Trimmer {
    /// The size of the message, less the bytes that were cut so far.
    bytes: usize,
    /// The offset of the first part that is not parsed yet. It can be beyond the buffer's end.
    at: usize,
    next: NextPart,
    limit: usize,
    /// How many more bytes of values to keep in this tuple.
    budget: usize,
    /// How many bytes to drop at `at`, as they arrive.
    excess: usize,
}

#[derive(Clone, Copy)]
enum NextPart {
    /// The kind of a tuple and its number of columns.
    Tuple,
    /// One of this many remaining columns.
    Column(u16),
    /// The length and the bytes of a value, after which this many columns remain.
    Value(u16),
    /// The prefix of a logical decoding message.
    Prefix,
}

impl Trimmer {
    /// Returns `None` unless the buffer starts with a change of more than `limit` bytes. `has_xid`
    /// says whether that is part of a streamed transaction.
    pub(super) fn start(buffer: &[u8], limit: usize, has_xid: bool) -> Option<Self> {
        let (header, message) = buffer.split_first_chunk::<HEADER_BYTES>()?;
        let bytes = 1 + (&header[1..]).get_u32() as usize;
        let (fixed_bytes, next) = match (header[0], header[5], message.first()?) {
            _ if bytes <= limit => return None,
            (b'd', b'w', b'I' | b'U' | b'D') => (4, NextPart::Tuple), // the table's OID
            (b'd', b'w', b'M') => (9, NextPart::Prefix),              // the flags and the LSN
            _ => return None,
        };
        Some(Trimmer {
            bytes,
            at: HEADER_BYTES + 1 + 4 * usize::from(has_xid) + fixed_bytes,
            next,
            limit,
            budget: limit.saturating_add(1),
            excess: 0,
        })
    }

    /// Processes the new bytes. Returns `None` while more is needed, and otherwise has corrected
    /// the message's length.
    pub(super) fn advance(&mut self, buffer: &mut BytesMut) -> Option<()> {
        loop {
            let arrived = self.excess.min(buffer.len().checked_sub(self.at)?);
            if arrived > 0 {
                buffer.copy_within(self.at + arrived.., self.at);
                buffer.truncate(buffer.len() - arrived);
                self.excess -= arrived;
            }
            if self.excess > 0 {
                return None;
            }
            if self.at >= self.bytes {
                buffer[1..5].copy_from_slice(&(self.bytes as u32 - 1).to_be_bytes());
                return Some(());
            }
            let (bytes, next) = self.parse(&mut buffer[self.at..])?;
            self.at += bytes;
            self.next = next;
        }
    }

    /// Parses the next part, and returns its size and the kind of the part after it.
    fn parse(&mut self, rest: &mut [u8]) -> Option<(usize, NextPart)> {
        Some(match self.next {
            NextPart::Tuple => {
                let [_, high, low] = *rest.first_chunk()?;
                self.budget = self.limit.saturating_add(1); // an Update's new row must exceed it alone
                (3, NextPart::Column(u16::from_be_bytes([high, low])))
            }
            NextPart::Column(0) => (0, NextPart::Tuple),
            NextPart::Column(left) if *rest.first()? == b't' => (1, NextPart::Value(left - 1)),
            NextPart::Column(left) => (1, NextPart::Column(left - 1)),
            NextPart::Prefix => (
                rest.iter().position(|byte| *byte == 0)? + 1,
                NextPart::Value(0),
            ),
            NextPart::Value(left) => {
                let length = rest.first_chunk_mut()?;
                // The decoder rejects a length that exceeds the message.
                let available = self.bytes.saturating_sub(self.at + 4);
                let whole = u32::from_be_bytes(*length) as usize;
                if whole > available {
                    return Some((4 + available, NextPart::Column(left)));
                }
                let kept = whole.min(self.budget.max(UNCUT_VALUE_BYTES));
                *length = (kept as u32).to_be_bytes();
                self.budget = self.budget.saturating_sub(kept);
                self.excess = whole - kept;
                self.bytes -= self.excess;
                (4 + kept, NextPart::Column(left))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::pgoutput::encode;

    const LIMIT: usize = 10_000;

    fn framed(message: &[u8]) -> Vec<u8> {
        let length = (HEADER_BYTES - 1 + message.len()) as u32;
        [b"d", &length.to_be_bytes()[..], b"w", &[0; 24], message].concat()
    }

    fn insert(sizes: [usize; 3]) -> Vec<u8> {
        let values = sizes.map(|size| vec![b'x'; size]);
        let values = values.iter().flat_map(|value| [None, Some(&value[..])]);
        let mut message = Vec::new();
        encode::insert(7, values, &mut message);
        framed(&message)
    }

    fn logical(size: usize) -> Vec<u8> {
        let length = (size as u32).to_be_bytes();
        framed(&[&b"M"[..], &[1; 9], b"orders\0", &length, &vec![b'x'; size]].concat())
    }

    #[test]
    fn values_are_cut_to_just_above_the_limit_however_they_arrive() {
        for (whole, trimmed) in [
            (insert([10, 90_000, 20]), insert([10, LIMIT - 9, 20])),
            (insert([90_000; 3]), insert([LIMIT + 1, 4096, 4096])),
            (insert([LIMIT, 0, 0]), insert([LIMIT, 0, 0])),
            (logical(90_000), logical(LIMIT + 1)),
        ] {
            for step in [1, 7, 5000, 1 << 20] {
                let stream = [&whole[..], b"next"].concat();
                let mut buffer = BytesMut::from(&stream[..=HEADER_BYTES]);
                let mut trimmer = Trimmer::start(&buffer, LIMIT, false).unwrap();
                let mut chunks = stream[HEADER_BYTES + 1..].chunks(step);
                while trimmer.advance(&mut buffer).is_none() {
                    assert!(buffer.len() <= trimmed.len());
                    buffer.extend_from_slice(chunks.next().unwrap());
                }
                buffer.extend(chunks.flatten());
                assert!(buffer[..] == [&trimmed[..], b"next"].concat(), "{step}");
            }
        }
        assert!(Trimmer::start(&insert([1, 2, 3]), LIMIT, false).is_none());
    }
}
