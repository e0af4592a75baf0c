//! What a recovery tells.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::core::quote;
use crate::error::{Error, Result};
use crate::output::{print, visible};
use crate::recovery::options::RecoverOptions;
use crate::stored::gaps::Missing;
use crate::stored::reused_ids::ReusedIds;

/// So many gaps are printed; all of them with `--json`.
const SHOWN_GAPS: usize = 20;

/// What was done, or would be.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub dry_run: bool,
    pub slot: String,
    /// Where the stream goes on; `None` while that is not decided.
    pub position: Option<String>,
    /// Events that no watermark proved, and that were found in the topic.
    pub delivered: u64,
    /// Events that were published, or would be.
    pub published: u64,
    /// Those of them whose key and id are in the topic, but in a record that might be from a history that the database has lost.
    pub unproven: u64,
    /// Events that wait now, because an earlier one of their key is parked.
    pub parked: u64,
    /// Events that cannot be published, and wait.
    pub unpublishable: u64,
    /// Events that cannot be published, and went to their dead-letter topic.
    pub dead_letters: u64,
    /// Keys of which a later event had been published before.
    pub keys_out_of_order: u64,
    /// Table and id of what was left out because of `--skip`.
    pub left_out: BTreeSet<(String, String)>,
    pub missing: Vec<Missing>,
    pub reused_ids: Vec<ReusedIds>,
}

impl Report {
    pub(super) fn print(&self, args: &RecoverOptions) -> Result<()> {
        let text = if args.json {
            serde_json::to_string(self).map_err(|e| Error::bug("a report as JSON").because(e))? + "\n"
        } else {
            self.text()
        };
        print(&text).map(drop)
    }

    fn text(&self) -> String {
        let Report {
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
        let verb = if self.dry_run { "would publish" } else { "published" };
        let mut text =
            format!("{verb} {published} events that were missing in the topic; {delivered} were there\n");
        if self.unproven > 0 {
            text.push_str(&format!(
                "{} of the missing events had the key and id of a record that might belong to an event which the database has lost\n",
                self.unproven
            ));
        }
        if *unpublishable > 0 {
            text.push_str(&format!(
                "parked {unpublishable} events that cannot be published: see `outbox-tailer parked`\n"
            ));
        }
        if self.dead_letters > 0 {
            text.push_str(&format!(
                "published {} dead letters: see `outbox-tailer parked`\n",
                self.dead_letters
            ));
        }
        if *parked > 0 {
            text.push_str(&format!("parked {parked} events behind earlier ones of their keys\n"));
        }
        if *keys_out_of_order > 0 {
            text.push_str(&format!(
                "of {keys_out_of_order} keys later events had been published before: these came after them\n"
            ));
        }
        for (table, id) in left_out {
            text.push_str(&format!("left out for good: event {} of {}\n", quote::value(id), visible(table)));
        }
        for Missing { table, key, from, to } in missing.iter().take(SHOWN_GAPS) {
            let numbers = if from == to { from.to_string() } else { format!("{from} to {to}") };
            text.push_str(&format!(
                "missing: {}, key {}, {numbers}: neither in the table nor in the topic\n",
                visible(table),
                quote::value(key)
            ));
        }
        if missing.len() > SHOWN_GAPS {
            text.push_str(&format!("missing: {} more (--json lists them all)\n", missing.len() - SHOWN_GAPS));
        }
        if let Some(position) = &self.position {
            text.push_str(&format!("made slot {slot}, position {position}; the worker goes on from there\n"));
        }
        text
    }
}
