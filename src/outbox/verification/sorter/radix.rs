//! Sorts in place by the leading bytes of a hash, which moves each large entry only a few times.

use bytemuck::Pod;

/// Slices up to this length are sorted by comparison.
const SHORT: usize = 48;
/// Two bytes split a run into buckets of a few entries, unless those have equal hashes.
const LAST_SHIFT: u32 = 48;

/// Sorts `entries`, which must begin with the `u64` that [`Ord`] compares first.
pub(super) fn sort<T: Pod + Ord>(entries: &mut [T]) {
    sort_by_byte(entries, 56);
}

fn sort_by_byte<T: Pod + Ord>(entries: &mut [T], shift: u32) {
    if entries.len() <= SHORT || shift < LAST_SHIFT {
        return entries.sort_unstable();
    }
    let hash = |entry: &T| bytemuck::pod_read_unaligned::<u64>(&bytemuck::bytes_of(entry)[..8]);
    let mut start = 0;
    for end in distribute(entries, |entry| (hash(entry) >> shift) as u8) {
        sort_by_byte(&mut entries[start..end], shift - 8);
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
