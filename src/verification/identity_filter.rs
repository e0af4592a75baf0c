//! Keeps the records that belong to no compared row out of the temporary files.

/// In these 2 MiB, a million identities let less than 1% of the others pass.
const WORDS: usize = 1 << 18;

/// A Bloom filter for the identities of fingerprints, which are hashes already.
pub(super) struct IdentityFilter(Vec<u64>);

impl Default for IdentityFilter {
    fn default() -> Self {
        IdentityFilter(vec![0; WORDS])
    }
}

impl IdentityFilter {
    pub(super) fn insert(&mut self, identity: u64) {
        let (word, bits) = place(identity);
        self.0[word] |= bits;
    }

    /// Returns `false` only if the identity was never inserted.
    pub(super) fn might_contain(&self, identity: u64) -> bool {
        let (word, bits) = place(identity);
        self.0[word] & bits == bits
    }
}

/// Returns the index of an identity's word, and its bits in that word.
fn place(identity: u64) -> (usize, u64) {
    let bit = |shift: u32| 1_u64 << ((identity >> shift) % 64);
    (
        identity as usize % WORDS,
        bit(32) | bit(38) | bit(44) | bit(50),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_inserted_identity_passes_and_few_others_do() {
        let million = |seed| {
            let mut random = fastrand::Rng::with_seed(seed);
            (0..1_000_000).map(move |_| random.u64(..))
        };
        let mut filter = IdentityFilter::default();
        million(1).for_each(|identity| filter.insert(identity));
        assert!(million(1).all(|identity| filter.might_contain(identity)));
        let others = million(2).filter(|&identity| filter.might_contain(identity));
        assert!(others.count() < 10_000);
    }
}
