//! The warnings that `check --accept` names, which are shown but do not affect the exit code.

use serde_json::{Value, json};

use crate::check::{Finding, Severity};
use crate::core::{Diagnostic, quote};
use crate::error::{Error, Result};

/// The names of the findings that can be warnings. `tests/structure.rs` compares them with the code.
const WARNINGS: &[&str] = &[
    "client_size_limit",
    "cloudnativepg_slot",
    "dead_letter_retention",
    "delayed_rows",
    "events_in_default_partition",
    "expired_timestamp",
    "idle_timeout",
    "ignored_prefix",
    "messages_encoding",
    "messages_from_any_role",
    "key_length_prefix",
    "key_schema",
    "key_subject",
    "left_to_pollers",
    "min_insync_replicas",
    "missing_payload",
    "no_ids",
    "nullable_column",
    "old_transaction",
    "order",
    "parked",
    "partitioner",
    "partitions_grown",
    "patroni_slot",
    "pattern_unmatched",
    "pooler",
    "postgres_credentials",
    "postgres_refused",
    "postgres_unreachable",
    "prepared_transaction",
    "privileges_after_init",
    "publication_changed",
    "publication_all_tables",
    "publication_excess",
    "publication_younger_than_slot",
    "recovery_deletes",
    "recovery_order",
    "recovery_read",
    "recovery_unavailable",
    "recovery_witness",
    "repeated_ids",
    "replication_factor",
    "replication_slots",
    "rows_before_slot",
    "rows_unfit",
    "schema_deleted",
    "slot_failover",
    "standby_slot",
    "subscription",
    "synchronous_standby",
    "temporary_directory",
    "timeline_history",
    "topic_compacted",
    "topic_lost_events",
    "topic_missing",
    "topic_settings_denied",
    "topic_settings_unsupported",
    "topic_size_limit",
    "topic_time_limit",
    "unclean_election",
    "unfenceable",
    "union_ambiguous",
    "unseen_pollers",
    "unstreamed_tables",
    "untested_version",
    "unverified_events",
    "verification_delayed",
    "verification_stopped",
    "wal_limit",
    "wal_senders",
    "wal_unlimited",
    "witness_topic",
];

pub(super) struct AcceptedWarnings<'a>(&'a [String]);

impl<'a> AcceptedWarnings<'a> {
    /// Fails if a name is not that of a warning.
    pub(super) fn new(names: &'a [String]) -> Result<Self> {
        let Some(unknown) = names.iter().find(|name| !WARNINGS.contains(&name.as_str())) else {
            return Ok(AcceptedWarnings(names));
        };
        let fact = format!(
            "cannot apply --accept: no warning is named \"{}\"",
            quote::text(unknown)
        );
        let hint = format!(
            "faults cannot be accepted, and the warnings are {}",
            WARNINGS.join(", ")
        );
        Err(Error::usage(Diagnostic::new(fact).with_hint(hint)))
    }

    /// Returns whether the finding is accepted. Some names are also those of faults, which are not.
    pub(super) fn contains(&self, finding: &Finding) -> bool {
        finding.severity == Severity::Warning && self.0.iter().any(|name| name == finding.name)
    }

    pub(super) fn text(&self, finding: &Finding) -> String {
        let text = finding.to_string();
        if self.contains(finding) {
            text.replacen('\n', " (accepted)\n", 1)
        } else {
            text
        }
    }

    pub(super) fn json(&self, finding: &Finding) -> Value {
        let mut value = json!(finding);
        if self.contains(finding) {
            value["accepted"] = true.into();
        }
        value
    }
}
