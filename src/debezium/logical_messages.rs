//! Translates the settings with which a connector turns logical decoding messages into outbox events.
//!
//! Debezium publishes each message that its prefix lists admit to one topic. The transform
//! `DecodeLogicalDecodingMessageContent` makes it look like an insert, with a column for each member of
//! its JSON content, so that the event router accepts it.

use super::plan::OutboxSection;
use super::settings::{ConnectSettings, SettingTracker};
use super::tables::alternatives;
use super::transforms::{DECODER, ROUTER, applies, topic_prefix};
use crate::config::FormatName;
use crate::output::visible;

const INCLUDE_LIST: &str = "message.prefix.include.list";
const EXCLUDE_LIST: &str = "message.prefix.exclude.list";

/// Returns the topic to which Debezium publishes messages that no router receives.
pub(super) fn source_topic(settings: &ConnectSettings) -> String {
    format!("{}.message", topic_prefix(settings))
}

/// Returns whether a transform receives the messages, or `None` if that cannot be determined.
pub(super) fn receives(settings: &ConnectSettings, transform: &str) -> Option<bool> {
    applies(settings, transform, Some(&[source_topic(settings)]))
}

/// The exclude list applies only without an include list (`LogicalDecodingMessageFilter`).
fn excludes_all(settings: &ConnectSettings) -> bool {
    settings.list(INCLUDE_LIST).is_empty() && settings.list(EXCLUDE_LIST).contains(&".*")
}

/// Returns the names of the decoder and of the router that turn messages into events, if there are any.
pub(super) fn transforms(settings: &ConnectSettings) -> Option<(&str, &str)> {
    let mut names = settings.list("transforms").into_iter();
    let mut next = |class| {
        names.find(|name| {
            settings.text(&format!("transforms.{name}.type")) == class
                && receives(settings, name) != Some(false)
        })
    };
    next(DECODER)
        .zip(next(ROUTER))
        .filter(|_| !excludes_all(settings))
}

/// Reports that messages will no longer be published, for a connector that does not route them.
pub(super) fn report_unrouted(tracker: &mut SettingTracker) {
    let why = format!(
        "outbox-tailer publishes logical decoding messages (pg_logical_emit_message) only as outbox events, which this connector does not, so topic {} will receive no more of them",
        visible(&source_topic(tracker))
    );
    if excludes_all(tracker) {
        tracker.note(
            EXCLUDE_LIST,
            "not needed: outbox-tailer publishes only the messages whose prefix is in [[outbox]]",
        );
    } else if let Some(name) = [INCLUDE_LIST, EXCLUDE_LIST]
        .iter()
        .find(|name| !tracker.list(name).is_empty())
    {
        tracker.differs(name, why);
    } else if tracker.is("plugin.name", "pgoutput") {
        tracker.note("message.prefix.*", format!("not set; {why}"));
    }
}

/// Translates the prefix lists. An empty prefix stands for those that the user has to fill in.
pub(super) fn prefixes(tracker: &mut SettingTracker) -> Vec<String> {
    // A single dot is taken as literal, because that is how such lists are written.
    let is_literal = |text: &String| {
        !text.is_empty()
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._-:/@#= ".contains(c))
    };
    let (mut prefixes, mut expressions) = (Vec::new(), Vec::new());
    for expression in tracker.list(INCLUDE_LIST) {
        let names: Vec<String> = if expression.contains('(') {
            alternatives(expression)
        } else {
            expression.split('|').flat_map(alternatives).collect()
        };
        if names.iter().all(is_literal) {
            prefixes.extend(names);
        } else {
            expressions.push(visible(expression).into_owned());
        }
    }
    prefixes.sort();
    prefixes.dedup();
    if !prefixes.is_empty() {
        tracker.explain(
            INCLUDE_LIST,
            "becomes outbox.prefix; Debezium ignores case, but outbox-tailer does not, so check how the application spells it",
        );
    }
    if prefixes.is_empty() || !expressions.is_empty() {
        let what = if expressions.is_empty() {
            "not set, so Debezium publishes every prefix that is not excluded".to_owned()
        } else {
            format!("cannot translate {}", expressions.join(", "))
        };
        tracker.differs(
            INCLUDE_LIST,
            format!("{what}; outbox.prefix is not a regular expression. Write one [[outbox]] section for each prefix that the application uses: messages with any other prefix will be ignored"),
        );
        prefixes.push(String::new());
    }
    tracker.note_if_set(EXCLUDE_LIST, "not needed: other prefixes are ignored");
    prefixes
}

/// Adapts the translation of a router to the messages that it receives from `decoder`, and reports what
/// differs. `converter` is the format of the value converter.
pub(super) fn adapt(
    tracker: &mut SettingTracker,
    decoder: &str,
    converter: FormatName,
    outbox: &mut OutboxSection,
) {
    let setting = format!("transforms.{decoder}");
    tracker.note(
        &setting,
        "becomes an [[outbox]] section for each prefix. Debezium also publishes non-transactional messages; outbox-tailer only counts and logs them, because they survive a rollback. Messages are not stored, so --dry-run cannot compare their records, and `outbox-tailer recover` cannot bring them back",
    );
    if receives(tracker, decoder).is_none() {
        tracker.differs(
            &format!("{setting}.predicate"),
            "some messages might bypass this transform; outbox-tailer publishes all of them as events",
        );
    }
    let nulls = format!("{setting}.fields.null.include");
    let kept = Vec::from_iter(tracker.is(&nulls, "true").then_some("nulls"));
    tracker.becomes(&nulls, "outbox.expanded_keeps");
    // The transform expands a payload that is an object, and the router one that is a string.
    let Some(expanded) = converter.expanded() else {
        return;
    };
    let assumption = "the translation assumes that the payload member is a JSON object. If it is a string that contains JSON";
    if !outbox.is_expanded {
        tracker.differs(&setting, format!(r#"{assumption}, Debezium does not expand it: set payload_format = "{converter}" for the prefix"#));
    } else if outbox.expanded_keeps != kept {
        tracker.differs(&setting, format!("{assumption}, the event router's settings decide about nulls and empty arrays: set expanded_keeps for the prefix accordingly"));
    }
    outbox.payload_format = expanded;
    outbox.expanded_keeps = kept;
    if outbox.has_envelope_schema() {
        tracker.differs(
            "value.converter",
            format!(
                "for a message, Debezium names the envelope's schema VALUE and outbox-tailer .VALUE.Value, where VALUE is its {}",
                visible(&outbox.routed_by)
            ),
        );
    }
}
