//! Reduces a record to hashes, in the same way whether it was built from a row or read from Kafka.

use std::hash::{BuildHasher as _, Hash, Hasher as _, RandomState};

use bytemuck::{Pod, Zeroable};
use tokio_postgres::Client;

use crate::catalog::columns::read_columns;
use crate::config::Config;
use crate::error::Result;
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
        self.state.hash_one(value)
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
        let mut headers_hash = self.state.build_hasher();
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
