//! The part that several details share: what a slot still owed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The stored and printed format of [`crate::state::undelivered::owed::Owed`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OwedCounts {
    pub parked_events: u64,
    pub kept_dead_letters: u64,
    pub skipped_events: u64,
    pub not_streamed_events: u64,
    pub unverified_events: BTreeMap<String, u64>,
    pub lost_topics: BTreeSet<String>,
}
