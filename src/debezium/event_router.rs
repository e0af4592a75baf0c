//! Translates the settings of the outbox event router
//! (`io.debezium.transforms.outbox.EventRouterConfigDefinition`).

use super::converters::{ConverterFormat, ConverterFormats};
use super::file::ConnectorRuntime;
use super::outbox::{HeaderSource, OutboxSection, SectionHeader};
use super::tracker::{SettingTracker, split_list};
use crate::core::topics::TopicPattern;

/// The name of the header that holds the event id.
const ID: &str = "id";

/// Translates the event router's settings, whose names start with the prefix `router`.
pub(crate) fn read(
    tracker: &mut SettingTracker,
    router: &str,
    forms: ConverterFormats,
    disposition: ConnectorRuntime,
) -> OutboxSection {
    let mut outbox = OutboxSection::default();
    topic(tracker, router, &mut outbox);
    let mut column = |theirs: &str, default: &str, ours: &str| {
        let value = tracker.becomes(
            &format!("{router}table.field.event.{theirs}"),
            &format!("outbox.{ours}"),
        );
        value.map_or(default.to_owned(), |value| value.trim().to_owned())
    };
    outbox.id = column("id", "id", "id");
    outbox.key = column("key", "aggregateid", "key");
    outbox.payload = column("payload", "payload", "payload");
    tracker
        .remaining
        .remove(&format!("{router}table.field.event.type")); // Debezium never reads it
    placements(tracker, router, disposition, &mut outbox);
    missing_columns(tracker, router, &mut outbox);
    timestamp(tracker, router, disposition, &mut outbox);
    if is_enabled(
        tracker,
        &format!("{router}route.tombstone.on.empty.payload"),
        "outbox.empty_payload",
    ) {
        outbox.tombstones = true;
    }
    outbox.key_format = forms.key.name();
    if forms.key == ConverterFormat::Bytes {
        outbox.key_format = "text"; // "text" writes a bytea key as raw bytes
    }
    outbox.header_format = forms.header.name();
    payload(tracker, router, forms.value, &mut outbox);
    outbox
}

/// Consumes a boolean setting and returns whether it is true. False is the default and needs no
/// translation.
fn is_enabled(tracker: &mut SettingTracker, name: &str, ours: &str) -> bool {
    if tracker.is(name, "true") {
        return tracker.becomes(name, ours).is_some();
    }
    if tracker.remaining.contains_key(name) {
        tracker.note(name, "not needed");
    }
    false
}

fn topic(tracker: &mut SettingTracker, router: &str, outbox: &mut OutboxSection) {
    let regex_name = format!("{router}route.topic.regex");
    let column = tracker.becomes(&format!("{router}route.by.field"), "outbox.topic");
    let column = column.map_or("aggregatetype".to_owned(), |column| {
        column.trim().to_owned()
    });
    let regex = tracker.becomes(&regex_name, "outbox.topic");
    let replacement = tracker.becomes(&format!("{router}route.topic.replacement"), "outbox.topic");
    let regex = regex.unwrap_or_else(|| "(?<routedByValue>.*)".to_owned());
    let replacement = replacement.unwrap_or_else(|| "outbox.event.${routedByValue}".to_owned());
    outbox.routed_by.clone_from(&column);
    match as_topic_pattern(&column, &regex, &replacement) {
        Some(topic) => outbox.topic = topic,
        None => {
            outbox.topic = format!("{{{column}}}");
            rewrite(tracker, &regex_name, regex, replacement, outbox);
        }
    }
}

/// Applies a regex replacement to the topic. A Java-only expression is still written to the
/// generated file, where `init` will reject it.
pub(crate) fn rewrite(
    tracker: &mut SettingTracker,
    name: &str,
    regex: String,
    replacement: String,
    outbox: &mut OutboxSection,
) {
    let tried =
        TopicPattern::parse(&outbox.topic).and_then(|topic| topic.rewritten(&regex, &replacement));
    match tried {
        Ok(topic) => match topic.fixed() {
            Some(fixed) => outbox.topic = fixed.to_owned(),
            None => outbox.rewrite = Some((regex, replacement)),
        },
        Err(why) => {
            tracker
                .differs(name, &format!("outbox-tailer cannot apply this regular expression or its replacement ({why}); rewrite outbox.topic_regex"));
            outbox.rewrite = Some((regex, replacement));
        }
    }
}

/// Marks a topic that the configuration would reject, after all transforms have been applied to it.
pub(crate) fn check_topic(tracker: &mut SettingTracker, router: &str, outbox: &OutboxSection) {
    let topic = TopicPattern::parse(&outbox.topic).and_then(|topic| match &outbox.rewrite {
        Some((regex, replacement)) => topic.rewritten(regex, replacement),
        None => Ok(topic),
    });
    if let Ok(Err(why)) = topic.map(|topic| topic.check_constant_text()) {
        let why =
            format!("the topic name is invalid: {why}; correct it in the generated configuration");
        tracker.differs(&format!("{router}route.topic.replacement"), &why);
    }
}

/// Converts the replacement to a topic pattern if `regex` matches every value as a whole. Returns
/// `None` if the regex has to be applied at run time.
fn as_topic_pattern(column: &str, regex: &str, replacement: &str) -> Option<String> {
    let named = regex
        .strip_prefix("(?<")
        .and_then(|rest| rest.strip_suffix(">.*)"));
    let groups: &[&str] = match (regex, named) {
        (_, Some(name)) => &["$0", "$1", &format!("${{{name}}}")],
        ("(.*)", _) => &["$0", "$1"],
        (".*", _) => &["$0"],
        _ => return None,
    };
    let mut topic = String::new();
    let mut rest = replacement;
    while let Some(c) = rest.chars().next() {
        if let Some(group) = groups.iter().find(|group| rest.starts_with(**group)) {
            topic.push_str(&format!("{{{column}}}"));
            rest = &rest[group.len()..];
            continue;
        }
        match c {
            '$' => return None,
            '\\' => {
                rest = &rest[1..];
                topic.push(rest.chars().next()?);
                rest = &rest[rest.chars().next()?.len_utf8()..];
            }
            _ => {
                topic.push(c);
                rest = &rest[c.len_utf8()..];
            }
        }
    }
    Some(topic)
}

/// Translates `table.fields.additional.placement`, a comma-separated list of
/// `column:placement:alias`.
fn placements(
    tracker: &mut SettingTracker,
    router: &str,
    disposition: ConnectorRuntime,
    outbox: &mut OutboxSection,
) {
    let name = format!("{router}table.fields.additional.placement");
    let placements = tracker.remaining.get(&name).cloned().unwrap_or_default();
    let lower = placements.to_lowercase();
    let places = [
        ("header", "headers"),
        ("envelope", "envelope"),
        ("partition", "partition"),
    ];
    let ours: Vec<String> = places
        .iter()
        .filter(|(place, _)| lower.contains(&format!(":{place}")))
        .map(|(_, ours)| format!("outbox.{ours}"))
        .collect();
    let ours = if ours.is_empty() {
        "no setting".to_owned()
    } else {
        ours.join(", ")
    };
    tracker.becomes(&name, &ours);
    for placement in split_list(&placements) {
        let mut parts = placement.split(':').map(str::trim);
        let column = parts.next().unwrap_or_default();
        let place = parts.next().unwrap_or_default();
        let alias = parts.next().unwrap_or(column).to_owned();
        match place.to_ascii_lowercase().as_str() {
            "header" => {
                header(tracker, &name, SectionHeader { name: alias, from: HeaderSource::Column(column.to_owned()) }, outbox);
            }
            "envelope" => outbox.envelope.push((alias, column.to_owned())),
            "partition" if disposition == ConnectorRuntime::Server => tracker
                .lines
                .push(format!("  {column}:partition: not needed: Debezium Server ignores this placement and partitions by key, as outbox-tailer does")),
            "partition" => outbox.partition = Some(column.to_owned()),
            _ => tracker.differs(&name, &format!("{placement} has an unknown placement (expected header, envelope or partition)")),
        }
    }
}

/// Adds a header, replacing an earlier one of the same name. Connect would write both, but
/// consumers read the last one.
pub(crate) fn header(
    tracker: &mut SettingTracker,
    setting: &str,
    header: SectionHeader,
    outbox: &mut OutboxSection,
) {
    let name = &header.name;
    if name == ID {
        tracker.differs(
            setting,
            "a second header named id is omitted; outbox.id_header can rename the header with the event id",
        );
        return;
    }
    if outbox.headers.iter().any(|other| other.name == *name) {
        tracker.differs(
            setting,
            &format!("header {name} is defined twice; outbox-tailer writes only the last one"),
        );
        outbox.headers.retain(|other| other.name != *name);
    }
    outbox.headers.push(header);
}

fn missing_columns(tracker: &mut SettingTracker, router: &str, outbox: &mut OutboxSection) {
    let current_name = format!("{router}table.field.additional.missing");
    let legacy_name = format!("{router}table.fields.additional.error.on.missing");
    outbox.missing_ignored =
        tracker.is(&current_name, "ignore") || tracker.is(&legacy_name, "false");
    for name in [current_name, legacy_name] {
        tracker.becomes(&name, "outbox.missing_columns");
    }
}

fn timestamp(
    tracker: &mut SettingTracker,
    router: &str,
    disposition: ConnectorRuntime,
    outbox: &mut OutboxSection,
) {
    let name = format!("{router}table.field.event.timestamp");
    if disposition == ConnectorRuntime::Server {
        if tracker.remaining.contains_key(&name) {
            tracker.note(
                &name,
                "not needed: Debezium Server does not use it as the record timestamp",
            );
        }
        return;
    }
    outbox.timestamp_column = tracker
        .becomes(&name, "outbox.timestamp_column")
        .map(|column| column.trim().to_owned());
}

fn payload(
    tracker: &mut SettingTracker,
    router: &str,
    format: ConverterFormat,
    outbox: &mut OutboxSection,
) {
    let name = format!("{router}table.expand.json.payload");
    if format == ConverterFormat::Avro {
        outbox.is_expanded = is_enabled(tracker, &name, "outbox.payload_format");
        outbox.payload_format = format.name();
        return;
    }
    let expanded = is_enabled(
        tracker,
        &name,
        "outbox.payload_format, which matches Debezium's output: null fields and empty arrays are dropped, numbers are formatted as in Java, and field order can vary in an array of objects with different fields; use \"text\" to publish the payload as stored",
    );
    outbox.is_expanded = expanded;
    let enveloped = !outbox.envelope.is_empty();
    if format == ConverterFormat::Text && (expanded || enveloped) {
        // Text is also the substitute for an unsupported converter.
        let is_substitute = tracker
            .differences
            .iter()
            .any(|name| name == "value.converter");
        let what = if is_substitute {
            "as text, an object is written as Struct{...}, which is not JSON"
        } else {
            "StringConverter writes an object as Struct{...}, which is not JSON, and outbox-tailer does the same"
        };
        tracker.note(
            "value.converter",
            &format!("{what}; set outbox.payload_format = \"expanded\" for JSON"),
        );
    }
    if format == ConverterFormat::Bytes && enveloped {
        tracker.differs(
            "value.converter",
            "a byte converter cannot write an envelope; outbox-tailer writes it as JSON",
        );
    }
    let schema = format == ConverterFormat::Json { schema: true };
    outbox.payload_format = match format {
        ConverterFormat::Bytes | ConverterFormat::Integer if !enveloped => format.name(),
        ConverterFormat::Text if expanded => "expanded-java",
        ConverterFormat::Text => format.name(),
        _ if expanded && schema => "expanded-schema",
        _ if expanded => "expanded",
        _ => ConverterFormat::Json { schema }.name(),
    };
    for (option, value, kept) in [
        (
            "table.json.payload.null.behavior",
            "optional_bytes",
            "nulls",
        ),
        (
            "table.json.payload.empty.array.behavior",
            "optional_string",
            "empty_arrays",
        ),
    ] {
        let name = format!("{router}{option}");
        if expanded && tracker.is(&name, value) {
            tracker.becomes(&name, "outbox.expanded_keeps");
            outbox.expanded_keeps.push(kept);
        }
    }
    if enveloped && schema {
        tracker.lines.push(format!("  outbox-tailer names the value schema after each event's {}; Debezium keeps the name from the first event after it starts", outbox.routed_by));
    }
    let version = format!("{router}table.field.event.schema.version");
    if tracker.remaining.contains_key(&version) && enveloped && schema {
        tracker.differs(
            &version,
            "outbox-tailer omits \"version\" from the value schema; the rest is identical",
        );
    }
}
