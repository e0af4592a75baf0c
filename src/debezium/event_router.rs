//! Translates the settings of the outbox event router
//! (`io.debezium.transforms.outbox.EventRouterConfigDefinition`).

use std::collections::BTreeMap;

use super::plan::{Field, OutboxSection};
use super::settings::SettingTracker;
use crate::config::FormatName;
use crate::core::topics::TopicPattern;

/// The translation of one event router's settings into `outbox`.
pub(super) struct EventRouter<'a> {
    pub tracker: &'a mut SettingTracker,
    pub outbox: &'a mut OutboxSection,
    /// The prefix of the router's settings.
    pub prefix: &'a str,
    /// Whether the connector runs in Debezium Server.
    pub is_server: bool,
    /// The headers so far, which later transforms can replace or drop.
    pub headers: HeaderList,
}

/// Keeps headers in the order in which they were added, and finds them by name.
#[derive(Default)]
pub(super) struct HeaderList {
    /// A removed header leaves `None`, so that the positions stay valid.
    headers: Vec<Option<Field>>,
    positions: BTreeMap<String, usize>,
}

impl HeaderList {
    /// Appends a header, and returns the one of the same name that it replaces.
    fn push(&mut self, header: Field) -> Option<Field> {
        let replaced = self.remove(&header.name);
        self.positions
            .insert(header.name.clone(), self.headers.len());
        self.headers.push(Some(header));
        replaced
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<Field> {
        self.headers[self.positions.remove(name)?].take()
    }

    pub(super) fn into_vec(self) -> Vec<Field> {
        self.headers.into_iter().flatten().collect()
    }
}

impl EventRouter<'_> {
    /// Translates the settings. `converter` is the format of the value converter.
    pub(super) fn read(&mut self, converter: FormatName) {
        self.topic();
        self.outbox.id = self
            .column("table.field.event.id", "id")
            .unwrap_or("id".into());
        self.outbox.key = self
            .column("table.field.event.key", "key")
            .unwrap_or("aggregateid".into());
        self.outbox.payload = self
            .column("table.field.event.payload", "payload")
            .unwrap_or("payload".into());
        self.tracker
            .remove(&format!("{}table.field.event.type", self.prefix)); // Debezium never reads it
        self.placements();
        for (option, value) in [
            ("table.field.additional.missing", "ignore"),
            ("table.fields.additional.error.on.missing", "false"),
        ] {
            self.outbox.missing_ignored |= self.is(option, value);
            self.becomes(option, "missing_columns");
        }
        const TIMESTAMP: &str = "table.field.event.timestamp";
        if self.is_server {
            self.tracker.note_if_set(
                &self.name(TIMESTAMP),
                "not needed: Debezium Server does not use it as the record timestamp",
            );
        }
        self.outbox.timestamp_column = self.column(TIMESTAMP, "timestamp_column");
        self.outbox.tombstones =
            self.is_enabled("route.tombstone.on.empty.payload", "empty_payload");
        self.payload(converter);
    }

    fn name(&self, option: &str) -> String {
        self.prefix.to_owned() + option
    }

    fn is(&self, option: &str, value: &str) -> bool {
        self.tracker.is(&self.name(option), value)
    }

    fn becomes(&mut self, option: &str, key: &str) -> Option<String> {
        self.tracker
            .becomes(&self.name(option), &format!("outbox.{key}"))
    }

    fn column(&mut self, option: &str, key: &str) -> Option<String> {
        Some(self.becomes(option, key)?.trim().into())
    }

    /// Consumes a boolean setting and returns whether it is true. False is the default and needs no
    /// translation.
    fn is_enabled(&mut self, option: &str, key: &str) -> bool {
        if !self.is(option, "true") {
            self.tracker.note_if_set(&self.name(option), "not needed");
        }
        self.becomes(option, key).is_some()
    }

    fn topic(&mut self) {
        let column = self
            .column("route.by.field", "topic")
            .unwrap_or("aggregatetype".into());
        let regex = self
            .becomes("route.topic.regex", "topic")
            .unwrap_or("(?<routedByValue>.*)".into());
        let replacement = self
            .becomes("route.topic.replacement", "topic")
            .unwrap_or("outbox.event.${routedByValue}".into());
        self.outbox.topic = format!("{{{column}}}");
        self.outbox.routed_by = column;
        match as_topic_pattern(&self.outbox.topic, &regex, &replacement) {
            Some(topic) => self.outbox.topic = topic,
            None => self.rewrite(&self.name("route.topic.regex"), &regex, &replacement),
        }
    }

    /// Applies a regex replacement to the topic. A Java-only expression is still written to the
    /// generated file, where `init` will reject it.
    pub(super) fn rewrite(&mut self, setting: &str, regex: &str, replacement: &str) {
        self.outbox.rewrite = Some((regex.into(), replacement.into()));
        match self.pattern().as_ref().map(TopicPattern::fixed) {
            Ok(Some(fixed)) => (self.outbox.topic, self.outbox.rewrite) = (fixed.into(), None),
            Ok(None) => {}
            Err(why) => self.tracker.differs(
                setting,
                format!("outbox-tailer cannot apply this regular expression or its replacement ({why}); rewrite outbox.topic_regex"),
            ),
        }
    }

    fn pattern(&self) -> Result<TopicPattern, String> {
        let topic = TopicPattern::parse(&self.outbox.topic)?;
        match &self.outbox.rewrite {
            Some((regex, replacement)) => topic.rewritten(regex, replacement),
            None => Ok(topic),
        }
    }

    /// Marks a topic that the configuration would reject, after all transforms have been applied to it.
    pub(super) fn check_topic(&mut self) {
        if let Ok(Err(why)) = self.pattern().map(|topic| topic.check_constant_text()) {
            let why = format!(
                "the topic name is invalid: {why}; correct it in the generated configuration"
            );
            self.tracker
                .differs(&self.name("route.topic.replacement"), why);
        }
    }

    /// Translates `table.fields.additional.placement`, a comma-separated list of
    /// `column:placement:alias`.
    fn placements(&mut self) {
        let name = self.name("table.fields.additional.placement");
        let given = self.tracker.clone();
        let mut keys = vec![
            (":header", "outbox.headers"),
            (":envelope", "outbox.envelope"),
            (":partition", "outbox.partition"),
        ];
        keys.retain(|(place, _)| given.text(&name).to_lowercase().contains(place));
        let keys = Vec::from_iter(keys.iter().map(|(_, key)| *key)).join(", ");
        self.tracker
            .becomes(&name, if keys.is_empty() { "no setting" } else { &keys });
        for placement in given.list(&name) {
            let mut parts = placement.split(':').map(str::trim);
            let column = parts.next().unwrap_or_default();
            let place = parts.next().unwrap_or_default();
            let field = Field {
                name: parts.next().unwrap_or(column).into(),
                source: column.into(),
                is_constant: false,
            };
            match &*place.to_ascii_lowercase() {
                "header" => self.add_header(&name, field),
                "envelope" => self.outbox.envelope.push(field),
                "partition" if self.is_server => self.tracker.note(
                    &format!("{column}:partition"),
                    "not needed: Debezium Server ignores this placement and partitions by key, as outbox-tailer does",
                ),
                "partition" => self.outbox.partition = Some(field.source),
                _ => self.tracker.differs(&name, format!("{placement} has an unknown placement (expected header, envelope or partition)")),
            }
        }
    }

    /// Adds a header, replacing an earlier one of the same name. Connect would write both, but
    /// consumers read the last one.
    pub(super) fn add_header(&mut self, setting: &str, header: Field) {
        if header.name == "id" {
            return self.tracker.differs(setting, "a second header named id is omitted; outbox.id_header can rename the header with the event id");
        }
        if let Some(Field { name, .. }) = self.headers.push(header) {
            self.tracker.differs(
                setting,
                format!("header {name} is defined twice; outbox-tailer writes only the last one"),
            );
        }
    }

    fn payload(&mut self, converter: FormatName) {
        const EXPAND: &str = "table.expand.json.payload";
        self.outbox.payload_format = converter;
        if converter == FormatName::Avro {
            self.outbox.is_expanded = self.is_enabled(EXPAND, "payload_format");
            return;
        }
        let is_expanded = self.is_enabled(
            EXPAND,
            r#"payload_format, which matches Debezium's output: null fields and empty arrays are dropped, numbers are formatted as in Java, and field order can vary in an array of objects with different fields; use "text" to publish the payload as stored"#,
        );
        self.outbox.is_expanded = is_expanded;
        let has_envelope = !self.outbox.envelope.is_empty();
        if converter == FormatName::Java && (is_expanded || has_envelope) {
            // This format is also the substitute for an unsupported converter.
            let what = if self.tracker.differences.contains(&"value.converter".into()) {
                "as text, an object is written as Struct{...}, which is not JSON"
            } else {
                "StringConverter writes an object as Struct{...}, which is not JSON, and outbox-tailer does the same"
            };
            self.tracker.note(
                "value.converter",
                format!(r#"{what}; set outbox.payload_format = "expanded" for JSON"#),
            );
        }
        if converter == FormatName::Bytes && has_envelope {
            self.tracker.differs(
                "value.converter",
                "a byte converter cannot write an envelope; outbox-tailer writes it as JSON",
            );
        }
        if (has_envelope && converter.expanded().is_none()) || converter == FormatName::Connect {
            self.outbox.payload_format = FormatName::Json;
        }
        if is_expanded && let Some(format) = self.outbox.payload_format.expanded() {
            self.outbox.payload_format = format;
        }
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
            if is_expanded && self.is(option, value) {
                self.becomes(option, "expanded_keeps");
                self.outbox.expanded_keeps.push(kept);
            }
        }
        if self.outbox.has_envelope_schema() {
            self.tracker.lines.push(format!("  outbox-tailer names the value schema after each event's {}; Debezium keeps the name from the first event after it starts", self.outbox.routed_by));
            let version = self.name("table.field.event.schema.version");
            if self.tracker.contains_key(&version) {
                self.tracker.differs(
                    &version,
                    r#"outbox-tailer omits "version" from the value schema; the rest is identical"#,
                );
            }
        }
    }
}

/// Converts the replacement to a topic pattern with `placeholder` if `regex` matches every value as a
/// whole. Returns `None` if the regex has to be applied at run time.
fn as_topic_pattern(placeholder: &str, regex: &str, replacement: &str) -> Option<String> {
    let groups: &[&str] = match regex {
        "(.*)" => &["$0", "$1"],
        ".*" => &["$0"],
        _ => &[
            "$0",
            "$1",
            &format!("${{{}}}", regex.strip_prefix("(?<")?.strip_suffix(">.*)")?),
        ],
    };
    let mut topic = String::new();
    let mut chars = replacement.chars();
    loop {
        while let Some(rest) = groups
            .iter()
            .find_map(|group| chars.as_str().strip_prefix(group))
        {
            topic += placeholder;
            chars = rest.chars();
        }
        topic.push(match chars.next() {
            None => return Some(topic),
            Some('$') => return None,
            Some('\\') => chars.next()?,
            Some(c) => c,
        });
    }
}
