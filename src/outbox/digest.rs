//! The 128-bit hashes that identify stored events and their records.

use sha2::{Digest as _, Sha256};
use tokio_postgres::Row;

use crate::outbox::records::RecordIdentity;

/// The first 128 bits of a SHA-256 hash, enough to make collisions negligible.
pub(crate) type Digest = [u8; 16];

/// Hashes a list of optional byte strings. Length prefixes keep different lists from hashing the
/// same input.
pub(crate) fn digest<'a>(parts: impl IntoIterator<Item = Option<&'a [u8]>>) -> Digest {
    let mut digest = Sha256::new();
    for part in parts {
        digest.update(part.map_or(-1, |part| part.len() as i64).to_be_bytes());
        digest.update(part.unwrap_or_default());
    }
    let digest = digest.finalize();
    std::array::from_fn(|at| digest[at])
}

/// Returns the fingerprint that identifies an event's record.
pub(crate) fn fingerprint(RecordIdentity { topic, key, id }: RecordIdentity<'_>) -> Digest {
    digest([Some(topic.as_bytes()), key, id])
}

/// Reads the value of [`crate::postgres::catalog::event::EventSql::digest`].
pub(crate) fn digest_of(row: &Row, at: usize) -> Digest {
    let digest: &[u8] = row.get(at);
    std::array::from_fn(|at| digest[at])
}
