//! Translates the connector settings that decide which records are published, and with which
//! guarantee.
//!
//! The source is Debezium's manual: "Connector properties" of the PostgreSQL connector, and
//! "Exactly once delivery". Most of these settings matter only if they have a non-default value.

use super::file::ConnectSettings;
use super::tracker::{SettingTracker, split_list};

const EXACTLY_ONCE: &str = "exactly.once.support";
/// The Connect worker's setting for exactly-once delivery. It applies to every source connector of
/// that worker (KIP-618).
const WORKER_EXACTLY_ONCE: &str = "exactly.once.source.support";

/// Returns whether the connector delivers exactly once. `worker` is empty if the Connect worker's settings are unknown.
pub(crate) fn exactly_once(tracker: &mut SettingTracker, worker: &ConnectSettings) -> bool {
    let is_enabled = worker
        .get(WORKER_EXACTLY_ONCE)
        .is_some_and(|value| value.trim().eq_ignore_ascii_case("enabled"));
    if is_enabled || tracker.is(EXACTLY_ONCE, "required") {
        let name = if tracker.remaining.contains_key(EXACTLY_ONCE) {
            EXACTLY_ONCE
        } else {
            WORKER_EXACTLY_ONCE
        };
        tracker.differs(
            name,
            "becomes kafka.delivery = \"exactly_once\", but the takeover itself is at least once: events that Debezium has published and not yet confirmed to the slot are published again. To avoid that, pause the producers until the slot has caught up",
        );
        return true;
    }
    if worker.is_empty() && tracker.remaining.contains_key(EXACTLY_ONCE) {
        tracker.differs(
            EXACTLY_ONCE,
            "Debezium delivers exactly once if the Kafka Connect worker has exactly.once.source.support = enabled; pass that worker's configuration file with --worker, or set kafka.delivery = \"exactly_once\"",
        );
    } else if tracker.remaining.contains_key(EXACTLY_ONCE) {
        tracker.note(
            EXACTLY_ONCE,
            "has no effect: the Connect worker does not enable exactly-once delivery",
        );
    }
    false
}

/// Reports the settings whose value changes which records are published. `uses_source_topics` is
/// true if predicates or schema names depend on the names of Debezium's change topics.
pub(crate) fn read(tracker: &mut SettingTracker, uses_source_topics: bool) {
    let names: Vec<String> = tracker.remaining.keys().cloned().collect();
    for name in names {
        let value = tracker.get(&name).unwrap_or_default().to_ascii_lowercase();
        if let Some(why) = difference(&name, &value, uses_source_topics) {
            tracker.differs(&name, why);
        } else if let Some(why) = remark(&name, &value) {
            tracker.note(&name, why);
        }
    }
}

/// Describes the difference that consumers could notice for this setting, if any. `value` must be
/// lowercase.
fn difference(name: &str, value: &str, uses_source_topics: bool) -> Option<&'static str> {
    let is_harmless = |parameter: &str| {
        let parameter = parameter.replace(' ', "");
        parameter.is_empty() || parameter == "origin=any" || parameter.starts_with("debug-mode=")
    };
    Some(match (name, value) {
        ("skipped.operations", _) if split_list(value).any(|operation| operation == "c") => {
            "Debezium skips inserts, but outbox-tailer publishes every insert"
        }
        ("slot.stream.params", _) if !value.split(';').all(is_harmless) => {
            "outbox-tailer does not pass these parameters to pgoutput, so it also publishes rows that were replicated from another server"
        }
        ("snapshot.mode", "always") => {
            "Debezium republishes all stored rows at each start, but outbox-tailer does not; `outbox-tailer backfill` does that on request"
        }
        ("snapshot.mode", "initial_only") => {
            "Debezium stops after its snapshot, but outbox-tailer publishes every new event"
        }
        ("snapshot.mode", "custom" | "configuration_based") => {
            "this mode can take snapshots or turn streaming off; outbox-tailer takes no snapshot and always streams"
        }
        ("lsn.flush.mode", "manual") | ("flush.lsn.source", "false") => {
            "Debezium does not advance the slot's confirmed_flush_lsn, but the takeover waits for that, and outbox-tailer publishes everything after it; let the connector flush its LSN first"
        }
        ("topic.naming.strategy", _)
            if uses_source_topics && !value.ends_with(".schematopicnamingstrategy") =>
        {
            "predicates and schema names were translated assuming SchemaTopicNamingStrategy; check the tables and envelope_schema in [[outbox]]"
        }
        _ => return None,
    })
}

/// Describes a change that affects the operator but not the consumers, if this setting causes one.
/// `value` must be lowercase.
fn remark(name: &str, value: &str) -> Option<&'static str> {
    Some(match (name, value) {
        ("snapshot.mode", "when_needed") => {
            "outbox-tailer takes no snapshot: if the replication slot is lost, it halts until `outbox-tailer recover` has published the missing events"
        }
        ("event.processing.failure.handling.mode", "warn" | "skip" | "ignore") => {
            "Debezium skips an event that it cannot process; outbox-tailer halts at such an event, unless on_poison in [[outbox]] is set"
        }
        ("include.unknown.datatypes", "true") => {
            "Debezium writes a column of an unknown type as bytes, and outbox-tailer might write it differently; the record comparison of --dry-run shows whether it does"
        }
        ("signal.data.collection" | "signal.enabled.channels" | "signal.kafka.topic", _) => {
            "outbox-tailer reads no signals; use `outbox-tailer backfill` instead of an ad hoc snapshot"
        }
        ("notification.enabled.channels" | "notification.sink.topic.name", _) => {
            "outbox-tailer sends no notifications"
        }
        ("openlineage.integration.enabled", "true") => "outbox-tailer sends no lineage events",
        _ if name.ends_with(".table.op.invalid.behavior") && value == "fatal" => {
            "an UPDATE of the outbox table stops Debezium; outbox-tailer ignores it"
        }
        _ => return None,
    })
}
