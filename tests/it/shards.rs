//! Divides the long tests among the shards, so that those take about equally long.
//!
//! `durations.txt` has the seconds that each test took beside others, in the format in which a run writes them.
//! Every shard computes the same division from it, so each test runs in one of them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use crate::Test;
use crate::support::servers::ROOT;

/// This test takes as long as a whole shard, so it has the last one to itself.
const ALONE: &str = "a_backlog_beyond_the_limit_is_compared_in_steps";
/// This test draws other histories in each of the remaining shards.
const EVERYWHERE: &str = "_in_many_histories";
/// The tests that run earlier releases share a shard, because they share those builds.
const RELEASES: &str = "releases";
/// The builds take about ten minutes, during which none of the six test threads runs.
const RELEASE_BUILD_SECONDS: u64 = 3600;
/// The estimate for a test that is not in the file.
const UNMEASURED_SECONDS: u64 = 30;

static DURATIONS: LazyLock<HashMap<String, u64>> = LazyLock::new(|| {
    let text = std::fs::read_to_string(format!("{ROOT}/tests/it/durations.txt")).unwrap();
    let parse = |line: &str| {
        let (seconds, name) = line.trim().split_once(" s  ").expect("SECONDS s  NAME");
        (name.to_owned(), seconds.parse().unwrap())
    };
    text.lines().map(parse).collect()
});

/// Returns how long the test with this full name is expected to take.
pub fn seconds(name: &str) -> u64 {
    DURATIONS.get(name).copied().unwrap_or(UNMEASURED_SECONDS)
}

/// Shard `number` of `count`, counted from 1.
pub struct Shard {
    pub number: usize,
    count: usize,
    /// The shard of each [`group`].
    numbers: HashMap<String, usize>,
}

impl Shard {
    /// Divides `tests`, and selects the shard that `k/n` names.
    pub fn new(text: &str, tests: &[Test]) -> Self {
        let parsed = text
            .split_once('/')
            .and_then(|(k, n)| k.parse().ok().zip(n.parse().ok()));
        let (number, count): (usize, usize) = parsed.expect("OUTBOX_SHARD is k/n");
        let mut groups = BTreeMap::from([(RELEASES.to_owned(), RELEASE_BUILD_SECONDS)]);
        let is_divided =
            |test: &&Test| test.is_long() && test.name != ALONE && !test.name.ends_with(EVERYWHERE);
        for test in tests.iter().filter(is_divided) {
            *groups.entry(group(test)).or_default() += seconds(&test.full_name());
        }
        // The longest remaining group goes to the shard that has the least so far.
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_key(|(_, seconds)| Reverse(*seconds));
        let mut totals = vec![0; (count - 1).max(1)];
        let mut numbers = HashMap::new();
        for (group, seconds) in groups {
            let least = (0..totals.len()).min_by_key(|at| totals[*at]).unwrap();
            totals[least] += seconds;
            numbers.insert(group, least + 1);
        }
        Shard {
            number,
            count,
            numbers,
        }
    }

    pub fn includes(&self, test: &Test) -> bool {
        let is_last = self.number == self.count;
        match test.name {
            _ if !test.is_long() => false,
            ALONE => is_last,
            name if name.ends_with(EVERYWHERE) => !is_last || self.count == 1,
            _ => self.numbers[&group(test)] == self.number,
        }
    }
}

/// Returns a name that the tests have in common which must be in one shard.
fn group(test: &Test) -> String {
    match test.unless {
        Some((condition, _)) if condition.ends_with("::no_release") => RELEASES.to_owned(),
        _ => test.full_name(),
    }
}
