//! The list of what a slot still owes: the events that it has passed, or began after, and that
//! Kafka is not known to have.
//!
//! `status` shows the list. A command that discards or forgets a part of it names that part in its
//! output, and under the key `owed` in its audit record.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use super::lost_topics::TopicNotes;
use super::not_streamed::{self, NotStreamedCount};
use super::skips::is_table_removed;
use crate::config::Config;
use crate::core::{plural::counted, quote};
use crate::error::Result;
use crate::postgres::Query;
use crate::state::audit::{AuditAction, OwedCounts, actions_sql};
use crate::state::rows::verification;
use crate::state::schema;

const READ: &str = "count what the replication slot still owes";

/// What a slot still owes. An event can be in several parts.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(into = "OwedCounts")]
pub(crate) struct Owed {
    /// An event that an operator has given up counts as skipped instead.
    pub parked_events: u64,
    /// The dead letters that lack their value, of which the database keeps a copy.
    pub kept_dead_letters: u64,
    pub skipped_events: u64,
    pub not_streamed: NotStreamedCount,
    /// The events that verification has left to an operator, by verdict.
    pub unverified_events: BTreeMap<String, u64>,
    pub lost_topics: BTreeSet<String>,
}

impl From<Owed> for OwedCounts {
    fn from(owed: Owed) -> Self {
        Self {
            parked_events: owed.parked_events,
            kept_dead_letters: owed.kept_dead_letters,
            skipped_events: owed.skipped_events,
            not_streamed_events: owed.not_streamed.events,
            unverified_events: owed.unverified_events,
            lost_topics: owed.lost_topics,
        }
    }
}

impl Owed {
    /// Reads the list of the configured slot. It has only the lost topics that are recorded.
    pub(crate) async fn read(client: &impl Query, config: &Config) -> Result<Self> {
        if !schema::exists(client).await? {
            return Ok(Self::default());
        }
        let slot = &config.postgres.slot;
        let verification = verification::read(client, slot).await?;
        Ok(Owed {
            not_streamed: not_streamed::count(client, slot).await?,
            unverified_events: verification
                .map(|row| row.status.unverified_events)
                .unwrap_or_default(),
            lost_topics: TopicNotes::read(client, config, slot).await?.lost,
            ..Self::withheld(client, slot, None).await?
        })
    }

    /// Reads the part of the list that concerns the table or prefix with this id and name, which
    /// `config` no longer has.
    pub(crate) async fn of_removed(
        client: &impl Query,
        config: &Config,
        id: u32,
        name: &str,
    ) -> Result<Self> {
        let slot = &config.postgres.slot;
        let mut owed = Self::withheld(client, slot, Some((id, name))).await?;
        let sql = "SELECT count(*) FROM outbox_tailer.not_streamed WHERE slot = $1 AND table_oid = $2::oid";
        owed.not_streamed.events = i64::unsigned_abs(client.one(READ, sql, &[slot, &id]).await?);
        let sql = "SELECT verdict, count(*) FROM outbox_tailer.unverified
                   WHERE slot = $1 AND table_oid = $2::oid AND verdict NOT IN ('accounted_for', 'due', 'not_found') GROUP BY 1";
        for (verdict, count) in client.rows(READ, sql, &[slot, &id]).await? {
            owed.unverified_events
                .insert(verdict, i64::unsigned_abs(count));
        }
        let remaining = TopicNotes::read(client, config, slot).await?.lost;
        owed.lost_topics = &TopicNotes::read_all(client, slot).await?.lost - &remaining;
        Ok(owed)
    }

    /// Counts the quarantined and the skipped events, of one table or prefix or of all.
    async fn withheld(
        client: &impl Query,
        slot: &str,
        source: Option<(u32, &str)>,
    ) -> Result<Self> {
        let (id, name) = source.unzip();
        let sql = "SELECT count(*) FILTER (WHERE way = 'parked'), count(*) FILTER (WHERE way = 'dead_letter' AND has_copy)
                   FROM outbox_tailer.set_aside
                   WHERE slot = $1 AND wanted IS DISTINCT FROM 'give_up' AND coalesce(table_oid::oid = $2, true)";
        let (parked, kept) = client.one(READ, sql, &[&slot, &id]).await?;
        // An event can be skipped twice. Skips outlast `drop` and `handback`, which end the list.
        let sql = format!(
            "SELECT count(DISTINCT (table_name, event_id, key, commit_lsn, ordinal)) FROM outbox_tailer.skip s
             WHERE slot = $1 AND undone_at IS NULL AND released_at IS NULL AND coalesce(table_name = $2, true) AND NOT {is_table_removed}
               AND id > (SELECT coalesce(max(id), 0) FROM outbox_tailer.audit WHERE slot = $1 AND action IN ({ends_stream}))",
            is_table_removed = is_table_removed(),
            ends_stream = actions_sql(AuditAction::ends_stream)
        );
        let skipped = client.one(READ, &sql, &[&slot, &name]).await?;
        Ok(Owed {
            parked_events: i64::unsigned_abs(parked),
            kept_dead_letters: i64::unsigned_abs(kept),
            skipped_events: i64::unsigned_abs(skipped),
            ..Self::default()
        })
    }

    /// Returns the number of events whose copy in `outbox_tailer.set_aside` can be the only one.
    pub(crate) fn stored_copies(&self) -> u64 {
        self.parked_events + self.kept_dead_letters
    }

    /// Returns the number of events whose record verification has found to be missing.
    pub(crate) fn missing_events(&self) -> u64 {
        self.unverified_events.get("missing").copied().unwrap_or(0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts().is_empty()
    }

    fn parts(&self) -> Vec<String> {
        let counts = [
            (self.parked_events, "parked event"),
            (self.kept_dead_letters, "kept dead letter"),
            (self.skipped_events, "skipped event"),
            (self.not_streamed.events, "never streamed event"),
            (self.unverified_events.values().sum(), "unverified event"),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        let mut parts = Vec::from_iter(counts.map(|(count, noun)| counted(count, noun)));
        if !self.lost_topics.is_empty() {
            let names = Vec::from_iter(self.lost_topics.iter().map(|topic| quote::text(topic)));
            let topics = counted(names.len(), "lost topic");
            parts.push(format!("{topics} ({})", names.join(", ")));
        }
        parts
    }
}

/// Names and counts the parts that are not empty.
impl fmt::Display for Owed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.parts().join(", "))
    }
}
