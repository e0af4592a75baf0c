//! The options that are combined, and a set of configurations with every pair of their values.

use std::collections::BTreeSet;

use fastrand::Rng;

/// The values of each field of [`Options`], in the order of the fields.
const VALUES: [&[&str]; 10] = [
    &["at_least_once", "exactly_once"],
    &["stop", "park_key", "dead_letter"],
    &["", ".{event_type}"],
    &["text", "json", "expanded", "avro"],
    &["UTF8", "LATIN1", "WIN1252"],
    &["none", "lz4", "zstd"],
    &["", "window_events = 1", "window_bytes = 4096"],
    &["20000", "200000", "1048588"],
    &["rows", "messages", "both"],
    &["", "[verify]\ninterval = '1s'\n"],
];

#[derive(Debug, Clone, Copy)]
pub struct Options {
    pub delivery: &'static str,
    pub on_poison: &'static str,
    /// The suffix that follows the test's name in `topic`.
    pub topic_suffix: &'static str,
    pub payload_format: &'static str,
    pub encoding: &'static str,
    pub compression: &'static str,
    /// A line of `[worker]`.
    pub window: &'static str,
    /// The topics' `max.message.bytes`, until it is raised.
    pub limit_bytes: usize,
    /// Whether the events are written as `rows`, as logical `messages`, or as `both`.
    pub source: &'static str,
    /// The section `[verify]`.
    pub verify: &'static str,
    /// Whether every transaction is large enough to be streamed. It is not part of the pairs.
    pub is_streamed: bool,
}

type Row = [&'static str; VALUES.len()];
/// Two options by their indexes, each with a value.
type Pair = [(usize, &'static str); 2];

fn option_pairs() -> impl Iterator<Item = (usize, usize)> {
    (0..VALUES.len()).flat_map(|second| (0..second).map(move |first| (first, second)))
}

fn pairs(row: Row) -> impl Iterator<Item = Pair> {
    option_pairs().map(move |(first, second)| [(first, row[first]), (second, row[second])])
}

/// Draws configurations until every pair of values of two options is in one of them.
pub fn covering_set(rng: &mut Rng) -> Vec<Options> {
    const CANDIDATES: usize = 500;
    const MOST_ROWS: usize = 28;
    let all: usize = option_pairs()
        .map(|(first, second)| VALUES[first].len() * VALUES[second].len())
        .sum();
    let mut covered = BTreeSet::new();
    let mut set = Vec::new();
    while covered.len() < all {
        assert!(
            set.len() < MOST_ROWS,
            "{} of {all} pairs are covered",
            covered.len()
        );
        let candidates =
            (0..CANDIDATES).map(|_| VALUES.map(|values| values[rng.usize(..values.len())]));
        let row =
            candidates.max_by_key(|row| pairs(*row).filter(|pair| !covered.contains(pair)).count());
        let row = row.expect("there are candidates");
        covered.extend(pairs(row));
        let [
            delivery,
            on_poison,
            topic_suffix,
            payload_format,
            encoding,
            compression,
            window,
            limit,
            source,
            verify,
        ] = row;
        set.push(Options {
            delivery,
            on_poison,
            topic_suffix,
            payload_format,
            encoding,
            compression,
            window,
            limit_bytes: limit.parse().unwrap(),
            source,
            verify,
            is_streamed: false,
        });
    }
    set
}
