//! Checks the delivery guarantees for millions of messages, using one bit per event and a few bytes
//! per key.
//!
//! The events are numbered from 0 in commit order, and everything follows from the number: event `n`
//! has the id `n` as a uuid, the key `n % keys` and the revision `n / keys + 1`.

/// SQL expressions over `n` and `keys` for the `event_id`, `order_id` and `revision` of event `n`.
pub const NUMBERED: &str = "lpad(to_hex(n), 32, '0')::uuid, n % keys, n / keys + 1";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Events that are missing from the topic.
    pub lost: u64,
    /// Events first seen after a later event with the same key, or in a different partition.
    pub inverted: u64,
    /// Second and further occurrences.
    pub duplicates: u64,
    /// Messages with an unknown id, or with a key or revision that does not match their id.
    pub spurious: u64,
}

impl Counts {
    /// Returns whether the delivery guarantees hold. Duplicates are allowed.
    pub fn meets_guarantees(&self) -> bool {
        self.lost == 0 && self.inverted == 0 && self.spurious == 0
    }
}

pub struct Tally {
    events: u64,
    seen: Vec<u64>,
    /// For each key, the highest revision seen so far and its partition.
    newest: Vec<(u64, i32)>,
    distinct: u64,
    counts: Counts,
}

impl Tally {
    pub fn new(events: u64, keys: u64) -> Self {
        Tally {
            events,
            seen: vec![0; events.div_ceil(64) as usize],
            newest: vec![(0, -1); keys as usize],
            distinct: 0,
            counts: Counts::default(),
        }
    }

    /// Counts the next message of a partition, and returns its event number unless it is spurious.
    pub fn record(
        &mut self,
        partition: i32,
        id: &[u8],
        key: &[u8],
        revision: &[u8],
    ) -> Option<u64> {
        let keys = self.newest.len() as u64;
        let event = number_of(id).filter(|n| {
            *n < self.events
                && decimal(key) == Some(n % keys)
                && decimal(revision) == Some(n / keys + 1)
        });
        let Some(n) = event else {
            self.counts.spurious += 1;
            return None;
        };
        let word = (n / 64) as usize;
        let bit = 1 << (n % 64);
        if self.seen[word] & bit != 0 {
            self.counts.duplicates += 1;
            return Some(n);
        }
        self.seen[word] |= bit;
        self.distinct += 1;
        let (newest, home) = &mut self.newest[(n % keys) as usize];
        let revision = n / keys + 1;
        if revision < *newest || (*home >= 0 && *home != partition) {
            self.counts.inverted += 1;
        }
        (*newest, *home) = (revision.max(*newest), partition);
        Some(n)
    }

    pub fn counts(&self) -> Counts {
        Counts {
            lost: self.events - self.distinct,
            ..self.counts
        }
    }
}

/// Parses a UUID as a number.
fn number_of(id: &[u8]) -> Option<u64> {
    let digits = id.iter().filter(|b| **b != b'-');
    digits.into_iter().try_fold(0u64, |n, b| {
        let digit = char::from(*b).to_digit(16)?;
        (n >> 60 == 0).then_some(n << 4 | u64::from(digit))
    })
}

fn decimal(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
