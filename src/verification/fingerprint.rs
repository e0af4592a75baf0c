//! Reduces a record to hashes, in the same way whether it was built from a row or read from Kafka.

use std::hash::{BuildHasher as _, DefaultHasher, Hash, Hasher, RandomState};

use bytemuck::{Pod, Zeroable};
use tokio_postgres::Client;

use crate::catalog::columns::read_columns;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::stored::records::{REPUBLISHED_HEADER, RecordHeader, RecordIdentity, is_event_header};

/// The hashes of a record. Records that differ have equal hashes with a probability of 2^-64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct Fingerprint {
    /// The hash of the [`RecordIdentity`], by which a row finds its records.
    pub identity: u64,
    pub value: u64,
    pub headers: u64,
}

/// Hashes with a key that is random for each run, so that no event can be crafted to collide.
pub(super) struct RecordHasher {
    state: RandomState,
    id_headers: Vec<String>,
    /// Whether the value is part of the identity, because some table's id header is not unique.
    is_identified_by_value: bool,
}

impl RecordHasher {
    pub(super) async fn new(client: &Client, config: &Config) -> Result<Self> {
        let mut is_identified_by_value = false;
        for table in &config.tables {
            is_identified_by_value |= !table.has_ids(&read_columns(client, table).await?);
        }
        if is_identified_by_value && config.uses_avro() {
            return Err(Error::usage(
                Diagnostic::new("Avro records cannot be compared with their rows")
                    .with_detail(
                        "a table has a bytea id, of which its records contain only the length",
                    )
                    .with_hint("set header_format = \"text\" in [[outbox]]"),
            ));
        }
        let mut id_headers =
            Vec::from_iter(config.tables.iter().map(|table| table.id_header.clone()));
        id_headers.sort_unstable();
        id_headers.dedup();
        Ok(RecordHasher {
            state: RandomState::new(),
            id_headers,
            is_identified_by_value,
        })
    }

    pub(super) fn hash(&self, value: impl Hash) -> u64 {
        let mut hasher = BufferedHasher::new(&self.state);
        value.hash(&mut hasher);
        hasher.finish()
    }

    /// Returns the record's fingerprint, and whether `backfill` or `repair` published the record.
    pub(super) fn fingerprint<'a>(
        &self,
        topic: &str,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: impl Iterator<Item = RecordHeader<'a>>,
    ) -> (Fingerprint, bool) {
        let mut is_republished = false;
        let mut headers_hash = BufferedHasher::new(&self.state);
        let mut headers = headers
            .inspect(|(name, _)| is_republished |= *name == REPUBLISHED_HEADER)
            .filter(|(name, _)| is_event_header(name))
            .inspect(|header| header.hash(&mut headers_hash));
        let identity = RecordIdentity::new(topic, key, &mut headers, &self.id_headers);
        headers.for_each(drop);
        let value = self.hash(value);
        let tie_breaker = (self.is_identified_by_value || identity.id.is_none()).then_some(value);
        let identity = self.hash((identity, tie_breaker));
        (
            Fingerprint {
                identity,
                value,
                headers: headers_hash.finish(),
            },
            is_republished,
        )
    }
}

/// Joins the many short writes of [`Hash`] implementations, each of which costs SipHash a call and a partial word.
struct BufferedHasher {
    hasher: DefaultHasher,
    buffer: [u8; 192],
    len: usize,
}

impl BufferedHasher {
    fn new(state: &RandomState) -> Self {
        BufferedHasher {
            hasher: state.build_hasher(),
            buffer: [0; _],
            len: 0,
        }
    }
}

impl Hasher for BufferedHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        if let Some(free) = self.buffer.get_mut(self.len..self.len + bytes.len()) {
            free.copy_from_slice(bytes);
            self.len += bytes.len();
        } else {
            self.hasher.write(&self.buffer[..self.len]);
            self.hasher.write(bytes);
            self.len = 0;
        }
    }

    fn finish(&self) -> u64 {
        let mut hasher = self.hasher.clone();
        hasher.write(&self.buffer[..self.len]);
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_byte_of_a_short_or_long_value_changes_the_hash() {
        let hasher = RecordHasher {
            state: RandomState::new(),
            id_headers: Vec::new(),
            is_identified_by_value: false,
        };
        let mut hashes = HashSet::new();
        for len in [1, 100, 176, 177, 500] {
            for changed in 0..2 * len {
                let mut bytes = vec![0_u8; 2 * len];
                bytes[changed] = 1;
                assert!(hashes.insert(hasher.hash(bytes.split_at(len))));
            }
        }
    }
}
