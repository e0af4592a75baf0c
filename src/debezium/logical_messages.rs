//! Translates the settings with which a connector turns logical decoding messages into outbox events.
//!
//! Debezium publishes each message that its prefix lists admit to one topic. The transform
//! `DecodeLogicalDecodingMessageContent` makes it look like an insert, with a column for each member of
//! its JSON content, so that the event router accepts it.

use super::converters::ConverterFormat;
use super::file::ConnectSettings;
use super::outbox::OutboxSection;
use super::tables::alternatives;
use super::tracker::{SettingTracker, split_list};
use super::transforms::{DECODER, ROUTER, applies_to_topic};
use crate::output::visible;

const INCLUDE_LIST: &str = "message.prefix.include.list";
const EXCLUDE_LIST: &str = "message.prefix.exclude.list";

/// The names of the transforms that turn messages into events.
pub(crate) struct MessageTransforms {
    decoder: String,
    pub router: String,
}

/// Returns the topic to which Debezium publishes messages that no router receives.
pub(crate) fn source_topic(settings: &ConnectSettings) -> String {
    let prefix = settings
        .get("topic.prefix")
        .or(settings.get("database.server.name"));
    format!("{}.message", prefix.map_or("", |prefix| prefix.trim()))
}

fn list<'a>(settings: &'a ConnectSettings, name: &str) -> Vec<&'a str> {
    split_list(settings.get(name).map_or("", String::as_str)).collect()
}

/// The exclude list applies only without an include list (`LogicalDecodingMessageFilter`).
fn excludes_all(settings: &ConnectSettings) -> bool {
    list(settings, INCLUDE_LIST).is_empty() && list(settings, EXCLUDE_LIST).contains(&".*")
}

/// Returns the transforms, or `None` if no router receives decoded messages.
pub(crate) fn transforms(settings: &ConnectSettings) -> Option<MessageTransforms> {
    let topic = source_topic(settings);
    let is = |name: &str, class: &str| {
        let found = settings.get(&format!("transforms.{name}.type"));
        found.is_some_and(|found| found.trim() == class)
            && applies_to_topic(settings, name, &topic) != Some(false)
    };
    let mut names = list(settings, "transforms").into_iter();
    let decoder = names.find(|name| is(name, DECODER))?.to_owned();
    let router = names.find(|name| is(name, ROUTER))?.to_owned();
    (!excludes_all(settings)).then_some(MessageTransforms { decoder, router })
}

/// Reports that messages will no longer be published, for a connector that does not route them.
pub(crate) fn report_unrouted(tracker: &mut SettingTracker) {
    if excludes_all(&tracker.remaining) {
        return tracker.note(
            EXCLUDE_LIST,
            "not needed: outbox-tailer publishes only the messages whose prefix is in [[outbox]]",
        );
    }
    let why = format!(
        "outbox-tailer publishes logical decoding messages (pg_logical_emit_message) only as outbox events, which this connector does not, so topic {} will receive no more of them",
        visible(&source_topic(&tracker.remaining))
    );
    match [INCLUDE_LIST, EXCLUDE_LIST]
        .into_iter()
        .find(|name| !list(&tracker.remaining, name).is_empty())
    {
        Some(name) => tracker.differs(name, &why),
        None if tracker.is("plugin.name", "pgoutput") => {
            tracker.note("message.prefix.*", &format!("not set; {why}"))
        }
        None => {}
    }
}

/// Translates the prefix lists. An empty prefix stands for those that the user has to fill in.
pub(crate) fn prefixes(tracker: &mut SettingTracker) -> Vec<String> {
    // A single dot is taken as literal, because that is how such lists are written.
    let is_literal = |text: &String| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-:/@#= ".contains(c);
        !text.is_empty() && text.chars().all(is_plain)
    };
    let (mut prefixes, mut expressions) = (Vec::new(), Vec::new());
    for expression in list(&tracker.remaining, INCLUDE_LIST) {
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
            &format!("{what}; outbox.prefix is not a regular expression. Write one [[outbox]] section for each prefix that the application uses: messages with any other prefix will be ignored"),
        );
        prefixes.push(String::new());
    }
    if tracker.remaining.contains_key(EXCLUDE_LIST) {
        tracker.note(EXCLUDE_LIST, "not needed: other prefixes are ignored");
    }
    prefixes
}

/// Adapts the translation of a router to the messages that it receives, and reports what differs.
/// `value` is the format of the value converter.
pub(crate) fn adapt(
    tracker: &mut SettingTracker,
    MessageTransforms { decoder, .. }: &MessageTransforms,
    value: ConverterFormat,
    outbox: &mut OutboxSection,
) {
    let setting = format!("transforms.{decoder}");
    tracker.note(
        &setting,
        "becomes an [[outbox]] section for each prefix. Debezium also publishes non-transactional messages; outbox-tailer only counts and logs them, because they survive a rollback. Messages are not stored, so --dry-run cannot compare their records, and `outbox-tailer recover` cannot bring them back",
    );
    let topic = source_topic(&tracker.remaining);
    if applies_to_topic(&tracker.remaining, decoder, &topic).is_none() {
        tracker.differs(
            &format!("{setting}.predicate"),
            "some messages might bypass this transform; outbox-tailer publishes all of them as events",
        );
    }
    let nulls = format!("{setting}.fields.null.include");
    let keeps_nulls = tracker.is(&nulls, "true");
    tracker.becomes(&nulls, "outbox.expanded_keeps");
    // The transform expands a payload that is an object, and the router one that is a string.
    outbox.payload_format = match value {
        ConverterFormat::Text => "expanded-java",
        ConverterFormat::Json { schema: false } => "expanded",
        ConverterFormat::Json { schema: true } => "expanded-schema",
        _ => return,
    };
    let kept = Vec::from_iter(keeps_nulls.then_some("nulls"));
    if !outbox.is_expanded {
        tracker.differs(
            &setting,
            &format!(
                "the translation assumes that the payload member is a JSON object. If it is a string that contains JSON, Debezium does not expand it: set payload_format = \"{}\" for the prefix",
                value.name()
            ),
        );
    } else if outbox.expanded_keeps != kept {
        tracker.differs(
            &setting,
            "the translation assumes that the payload member is a JSON object. If it is a string that contains JSON, the event router's settings decide about nulls and empty arrays: set expanded_keeps for the prefix accordingly",
        );
    }
    outbox.expanded_keeps = kept;
    if outbox.has_envelope_schema() {
        tracker.differs(
            "value.converter",
            &format!(
                "for a message, Debezium names the envelope's schema VALUE and outbox-tailer .VALUE.Value, where VALUE is its {}",
                visible(&outbox.routed_by)
            ),
        );
    }
}
