//! The report that `recover` prints.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use crate::config::Config;
use crate::core::plural::{counted, counted_as};
use crate::core::quote::{self, Command};
use crate::core::{Step, hazards::Hazards};
use crate::error::{Destructive, Error, Refusal, UPDATES_MISSING};
use crate::outbox::{gaps::MissingRange, reused_ids::ReusedIds};
use crate::output::{Report, visible};
use crate::recovery::{assessment::Assessment, plan::RecoveryPlan};
use crate::state::undelivered::expired;

/// The text report and the log list at most this many gaps; `--json` lists all.
const SHOWN_GAPS: usize = 20;
/// The audit record lists at most this many.
pub(super) const AUDITED_GAPS: usize = 1000;

/// What a recovery did, or would do in a dry run.
#[derive(Debug, Default, Serialize)]
pub(crate) struct RecoveryReport {
    pub dry_run: bool,
    pub slot: String,
    /// The LSN at which streaming resumes, or `None` if no slot was created.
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
    /// The number of missing events that were omitted because their key has a later record in a
    /// compacted topic.
    pub superseded: u64,
    /// The first few keys of those events.
    #[serde(skip)]
    pub superseded_keys: BTreeSet<String>,
    /// The number of events that count as delivered because they precede `--since`.
    pub assumed_delivered: u64,
    /// The number of events that were left unpublished, and recorded in `outbox_tailer.not_streamed`.
    pub not_streamed: u64,
    pub doubts: Assessment,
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
    /// Explains why the superseded events are omitted, and names some of their keys.
    pub(crate) fn superseded_reason(&self) -> String {
        let keys = Vec::from_iter(self.superseded_keys.iter().map(|key| quote::value(key)));
        format!(
            "the topic is compacted, and has a later event with the same key (such as {}); if such a key has started again at revision 1, its new events are lost, so have the application emit its current state again",
            keys.join(", ")
        )
    }

    /// Logs the missing revisions for a worker, which prints no report.
    pub(super) fn log_missing(&self) {
        for range in self.missing.iter().take(SHOWN_GAPS) {
            tracing::warn!("{}", missing_line(range));
        }
        if let more @ 1.. = self.missing.len().saturating_sub(SHOWN_GAPS) {
            tracing::warn!(
                "missing: {more} more (a completed recovery lists up to {AUDITED_GAPS} in outbox_tailer.audit)"
            );
        }
    }
}

fn missing_line(range: &MissingRange) -> String {
    let revisions = if range.from == range.to {
        format!("revision {}", range.from)
    } else {
        format!("revisions {} to {}", range.from, range.to)
    };
    format!(
        "missing: {}, key {}, {revisions}: neither in the table nor in the topic; these events are lost, unless the application leaves gaps when it numbers a key's events",
        visible(&range.table),
        quote::value(&range.key)
    )
}

impl Report for RecoveryReport {}

impl fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let delivered = match self.delivered {
            0 => String::new(),
            count => format!("; Kafka already had {}", counted(count, "other event")),
        };
        write!(
            f,
            "{} {} missing from Kafka{delivered}\n{}",
            if self.dry_run {
                "would publish"
            } else {
                "published"
            },
            counted(self.published, "event"),
            expired::line(self.expired_events)
        )?;
        let omitted = format!(" omitted: {}", self.superseded_reason());
        let lines = [
            (
                self.unproven,
                "",
                "event was",
                "events were",
                " counted as missing although Kafka has a record with the same key and id: that record has a different value, or might belong to an event that the database lost in a failover or restore",
            ),
            (
                self.unpublishable,
                "parked ",
                "event",
                "events",
                " that cannot be published; see `outbox-tailer parked`",
            ),
            (
                self.dead_letters,
                "published ",
                "dead letter",
                "dead letters",
                "; see `outbox-tailer parked`",
            ),
            (
                self.parked,
                "parked ",
                "event",
                "events",
                " behind an earlier parked event with the same key",
            ),
            (
                self.superseded,
                "",
                "event is",
                "events are",
                omitted.as_str(),
            ),
            (
                self.assumed_delivered,
                "",
                "event precedes --since and counts",
                "events precede --since and count",
                " as delivered",
            ),
            (
                self.not_streamed,
                "",
                "event stays",
                "events stay",
                " unpublished, and listed in outbox_tailer.not_streamed; see `outbox-tailer status`",
            ),
            (
                self.keys_out_of_order,
                "",
                "key is",
                "keys are",
                " now out of order: a later event with the same key was already in Kafka",
            ),
        ];
        for (count, before, one, many, after) in lines {
            if count > 0 {
                writeln!(f, "{before}{}{after}", counted_as(count, one, many))?;
            }
        }
        for (table, id) in &self.left_out {
            writeln!(
                f,
                "skipped permanently: event {} of {}",
                quote::value(id),
                visible(table)
            )?;
        }
        for range in self.missing.iter().take(SHOWN_GAPS) {
            writeln!(f, "{}", missing_line(range))?;
        }
        if let more @ 1.. = self.missing.len().saturating_sub(SHOWN_GAPS) {
            writeln!(f, "missing: {more} more (--json lists them all)")?;
        }
        if let Some(position) = &self.position {
            writeln!(
                f,
                "created replication slot {} at position {position}; the worker resumes from there",
                self.slot
            )?;
        }
        Ok(())
    }
}

/// The logical decoding messages that are lost when the slot is replaced. No table holds them.
#[derive(Debug, Serialize)]
pub(crate) struct LostMessages {
    prefixes: Vec<String>,
    /// The LSN up to which they were published, if one is known.
    after: Option<String>,
}

impl LostMessages {
    /// Returns `None` if the slot has no prefix, neither recorded nor configured.
    pub(super) fn of(config: &Config, plan: &RecoveryPlan) -> Option<Self> {
        let mut prefixes = config.prefix_ids();
        if let Some(row) = &plan.row {
            prefixes.extend(row.descriptor.prefixes.clone());
        }
        (!prefixes.is_empty()).then(|| LostMessages {
            prefixes: prefixes.into_keys().collect(),
            after: plan.position.map(|lsn| lsn.to_string()),
        })
    }

    /// Returns the error of a recovery that an operator has not allowed to lose the messages.
    pub(super) fn refusal(&self, plan: &RecoveryPlan) -> Error {
        let mut error = Error::refusal(Refusal::Gap, format!("cannot recover {}", self.describe()))
            .because("they exist only in the WAL, and nothing was changed");
        if let Some(cause) = plan
            .cause
            .as_ref()
            .filter(|it| it.detail[UPDATES_MISSING] == true)
        {
            // `accept-gap` would refuse, but the halt's other steps keep the slot.
            error = error.with_steps(cause.diagnostic().without_advice_to_run("recover").steps());
        } else if plan.is_slot_intact {
            let accept = Command::tailer("accept-gap --dry-run");
            let step = Step::with("the slot still holds them: run", accept);
            error =
                error.with_step(step.followed_by(" to see whether streaming can resume from it"));
        }
        error.or_give_up(
            "or, to replace the slot anyway",
            Destructive::AbandonMessages,
        )
    }

    /// Returns the error with which a recovery ends although it has replaced the slot.
    pub(super) fn incomplete(&self, is_dry_run: bool) -> Error {
        let (is, are) = if is_dry_run {
            ("would be", "would not be")
        } else {
            ("is", "were not")
        };
        Error::refusal(Refusal::Gap, format!("the recovery {is} incomplete"))
            .because(format!("{} {are} recovered", self.describe()))
            .with_hint("have the application emit them again once the slot is replaced")
    }

    fn describe(&self) -> String {
        let prefixes = self.prefixes.iter().map(|prefix| format!("{prefix:?}"));
        let prefixes = Vec::from_iter(prefixes).join(" or ");
        match &self.after {
            Some(lsn) => format!("the messages with prefix {prefixes} that committed after {lsn}"),
            None => format!("the unpublished messages with prefix {prefixes}"),
        }
    }
}
