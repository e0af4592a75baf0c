//! The report that `recover` prints.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::core::hazards::Hazards;
use crate::core::plural::{counted, counted_as};
use crate::core::quote;
use crate::error::{Error, Result};
use crate::outbox::gaps::MissingRange;
use crate::outbox::reused_ids::ReusedIds;
use crate::output::{print, visible};
use crate::recovery::messages::LostMessages;
use crate::recovery::options::RecoverOptions;
use crate::state::expired;

/// The text report lists at most this many gaps; `--json` lists all.
const SHOWN_GAPS: usize = 20;

/// What a recovery did, or would do in a dry run.
#[derive(Debug, Default, Serialize)]
pub(crate) struct RecoveryReport {
    pub dry_run: bool,
    pub slot: String,
    /// The LSN at which streaming resumes, or `None` before the new slot exists.
    pub position: Option<String>,
    /// The number of events that no watermark proved delivered but that were found in the topic.
    pub delivered: u64,
    /// The number of events that were published, or would be in a dry run.
    pub published: u64,
    /// The number of published events whose timestamp was past their topic's retention.
    pub expired_events: u64,
    #[serde(skip)]
    pub hazards: Hazards,
    /// The number of published events whose key and id were already in the topic, in a record that
    /// has another value or might be from a lost history.
    pub unproven: u64,
    /// The number of events that were parked behind an earlier parked event with the same key.
    pub parked: u64,
    /// The number of events that were parked because they are unpublishable.
    pub unpublishable: u64,
    /// The number of unpublishable events that were sent to a dead-letter topic.
    pub dead_letters: u64,
    /// The number of keys for which a missing event was published after a later one.
    pub keys_out_of_order: u64,
    /// The table and id of each event that was skipped with `--skip`.
    pub left_out: BTreeSet<(String, String)>,
    /// The tables that were dropped before the worker had certainly published all their events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dropped_tables: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_messages: Option<LostMessages>,
    pub missing: Vec<MissingRange>,
    pub reused_ids: Vec<ReusedIds>,
}

impl RecoveryReport {
    pub(super) fn print(&self, args: &RecoverOptions) -> Result<()> {
        let text = if args.json {
            serde_json::to_string(self).map_err(|e| {
                Error::bug("could not serialize the recovery report as JSON").with_source(e)
            })? + "\n"
        } else {
            self.text()
        };
        print(&text).map(drop)
    }

    fn text(&self) -> String {
        let RecoveryReport {
            slot,
            delivered,
            published,
            parked,
            unpublishable,
            keys_out_of_order,
            left_out,
            missing,
            ..
        } = self;
        let verb = if self.dry_run {
            "would publish"
        } else {
            "published"
        };
        let mut text = format!(
            "{verb} {} missing from Kafka; {} already there\n",
            counted(published, "event"),
            counted_as(delivered, "was", "were")
        );
        text.push_str(&expired::line(self.expired_events));
        if self.unproven > 0 {
            text.push_str(&format!(
                "{} counted as missing although Kafka has a record with the same key and id: that record has a different value, or might belong to an event that the database lost in a failover or restore\n",
                counted_as(self.unproven, "event was", "events were")
            ));
        }
        if *unpublishable > 0 {
            text.push_str(&format!(
                "parked {} that cannot be published; see `outbox-tailer parked`\n",
                counted(unpublishable, "event")
            ));
        }
        if self.dead_letters > 0 {
            text.push_str(&format!(
                "published {}; see `outbox-tailer parked`\n",
                counted(self.dead_letters, "dead letter")
            ));
        }
        if *parked > 0 {
            text.push_str(&format!(
                "parked {} behind an earlier parked event with the same key\n",
                counted(parked, "event")
            ));
        }
        if *keys_out_of_order > 0 {
            text.push_str(&format!(
                "{} now out of order: a later event with the same key was already in Kafka\n",
                counted_as(keys_out_of_order, "key is", "keys are")
            ));
        }
        for (table, id) in left_out {
            text.push_str(&format!(
                "skipped permanently: event {} of {}\n",
                quote::value(id),
                visible(table)
            ));
        }
        for MissingRange {
            table,
            key,
            from,
            to,
        } in missing.iter().take(SHOWN_GAPS)
        {
            let numbers = if from == to {
                format!("number {from}")
            } else {
                format!("numbers {from} to {to}")
            };
            text.push_str(&format!(
                "missing: {}, key {}, sequence {numbers}: neither in the table nor in the topic\n",
                visible(table),
                quote::value(key)
            ));
        }
        if missing.len() > SHOWN_GAPS {
            text.push_str(&format!(
                "missing: {} more (--json lists them all)\n",
                missing.len() - SHOWN_GAPS
            ));
        }
        if let Some(position) = &self.position {
            text.push_str(&format!("created replication slot {slot} at position {position}; the worker resumes from there\n"));
        }
        text
    }
}
