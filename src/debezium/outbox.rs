//! Expresses a connector's row-to-record mapping as `[[outbox]]` sections.

use std::fmt::Write as _;

/// The `[[outbox]]` settings that apply to all tables, or all prefixes, of one event router.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct OutboxSection {
    pub topic: String,
    /// The column by which Debezium chooses the topic.
    pub routed_by: String,
    /// A regular expression, and the replacement for topic names that match it.
    pub rewrite: Option<(String, String)>,
    pub id: String,
    pub key: String,
    pub key_format: &'static str,
    pub key_subject: Option<&'static str>,
    pub partition: Option<String>,
    pub payload: String,
    pub payload_format: &'static str,
    pub payload_subject: Option<&'static str>,
    /// Whether the router expands a payload that contains JSON.
    pub is_expanded: bool,
    /// The values of `expanded_keeps`: the JSON values that an expanded payload keeps instead of
    /// dropping.
    pub expanded_keeps: Vec<&'static str>,
    /// Whether empty payloads become tombstones too.
    pub tombstones: bool,
    /// The envelope's fields, as (field name, column).
    pub envelope: Vec<(String, String)>,
    /// The prefix that precedes the table name in the name of the envelope's schema.
    pub prefix: String,
    pub headers: Vec<SectionHeader>,
    pub header_format: &'static str,
    pub time_precision: Option<String>,
    pub decimals: Option<String>,
    pub missing_ignored: bool,
    pub timestamp_column: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SectionHeader {
    pub name: String,
    pub from: HeaderSource,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HeaderSource {
    Column(String),
    Constant(String),
}

impl OutboxSection {
    pub(crate) fn has_envelope_schema(&self) -> bool {
        !self.envelope.is_empty() && self.payload_format.ends_with("-schema")
    }

    /// Rewrites a fixed topic as a pattern with a replacement if there is an envelope schema. The
    /// schema's name includes the routing value even when all events go to one topic.
    pub(crate) fn keep_routing_value_for_schema(&mut self) {
        if self.has_envelope_schema() && !self.topic.contains('{') {
            let column = format!("{{{}}}", self.routed_by);
            self.rewrite = Some((".*".to_owned(), std::mem::replace(&mut self.topic, column)));
        }
    }

    /// Returns the topic pattern, with columns in braces. A regex replacement can produce any name,
    /// so it yields a bare placeholder.
    pub(crate) fn topic_pattern(&self) -> &str {
        if self.rewrite.is_some() {
            "{topic}"
        } else {
            &self.topic
        }
    }

    /// Returns the columns that appear in the records, except for the key.
    pub(crate) fn published_columns(&self) -> impl Iterator<Item = &str> {
        let envelope = self.envelope.iter().map(|(_, column)| column);
        [&self.id, &self.payload]
            .into_iter()
            .chain(self.columns_in_headers())
            .chain(envelope)
            .map(String::as_str)
    }

    fn columns_in_headers(&self) -> impl Iterator<Item = &String> {
        self.headers.iter().filter_map(|header| match &header.from {
            HeaderSource::Column(column) => Some(column),
            HeaderSource::Constant(_) => None,
        })
    }

    /// Returns the keys of an `[[outbox]]` section with their TOML values. Defaults are omitted,
    /// except for column names.
    pub(crate) fn keys(&self) -> Vec<(&'static str, String)> {
        let mut keys = vec![("topic", toml_string(&self.topic))];
        if let Some((regex, replacement)) = &self.rewrite {
            keys.extend([
                ("topic_regex", toml_string(regex)),
                ("topic_replacement", toml_string(replacement)),
            ]);
        }
        keys.extend([
            ("id", toml_string(&self.id)),
            ("key", toml_string(&self.key)),
        ]);
        let format = |key, form: &str| (form != "text").then(|| (key, toml_string(form)));
        keys.extend(format("key_format", self.key_format));
        let subject = |key, subject: Option<&str>| Some((key, toml_string(subject?)));
        keys.extend(subject("key_subject", self.key_subject));
        // Debezium also publishes events without a key.
        keys.push(("null_key", toml_string("spread")));
        keys.extend(
            self.partition
                .as_ref()
                .map(|column| ("partition", toml_string(column))),
        );
        keys.push(("payload", toml_string(&self.payload)));
        keys.extend(format("payload_format", self.payload_format));
        keys.extend(subject("payload_subject", self.payload_subject));
        if !self.expanded_keeps.is_empty() {
            let kept: Vec<String> = self
                .expanded_keeps
                .iter()
                .map(|kept| toml_string(kept))
                .collect();
            keys.push(("expanded_keeps", format!("[{}]", kept.join(", "))));
        }
        keys.extend(
            self.tombstones
                .then(|| ("empty_payload", toml_string("tombstone"))),
        );
        let pair = |name: &str, kind: &str, value: &str| {
            format!(
                "{{ name = {}, {kind} = {} }}",
                toml_string(name),
                toml_string(value)
            )
        };
        if !self.envelope.is_empty() {
            let members: Vec<String> = self
                .envelope
                .iter()
                .map(|(name, column)| pair(name, "column", column))
                .collect();
            keys.push(("envelope", format!("[{}]", members.join(", "))));
        }
        let headers = self.headers.iter().map(|header| match &header.from {
            HeaderSource::Column(column) => pair(&header.name, "column", column),
            HeaderSource::Constant(value) => pair(&header.name, "value", value),
        });
        keys.push((
            "headers",
            format!("[{}]", headers.collect::<Vec<_>>().join(", ")),
        ));
        // All text formats print an id identically, so the format matters only for other headers.
        let is_text = matches!(self.header_format, "connect" | "java");
        let converted = !is_text || self.columns_in_headers().next().is_some();
        keys.extend(format("header_format", self.header_format).filter(|_| converted));
        keys.extend(
            self.time_precision
                .as_ref()
                .map(|mode| ("time_precision", toml_string(mode))),
        );
        keys.extend(
            self.decimals
                .as_ref()
                .map(|mode| ("decimals", toml_string(mode))),
        );
        keys.extend(
            self.missing_ignored
                .then(|| ("missing_columns", toml_string("ignore"))),
        );
        keys.extend(
            self.timestamp_column
                .as_ref()
                .map(|column| ("timestamp_column", toml_string(column))),
        );
        keys
    }

    /// Renders one `[[outbox]]` section for each table.
    pub(crate) fn sections(&self, tables: &[String]) -> String {
        let mut file = String::new();
        for table in tables {
            // Writing to a string cannot fail.
            let _ = writeln!(file, "\n[[outbox]]\ntable = {}", toml_string(table));
            if self.has_envelope_schema() {
                let _ = writeln!(
                    file,
                    "envelope_schema = {}",
                    toml_string(&format!("{}.{table}", self.prefix))
                );
            }
            for (key, value) in self.keys() {
                let _ = writeln!(file, "{key} = {value}");
            }
            if !self.headers.iter().any(|header| header.name == "revision") {
                file.push_str("# A column that increases with each event of a key. recover, backfill and handover sort stored rows by it.\n# order = \"\"\n");
            }
        }
        file
    }

    /// Renders one `[[outbox]]` section for each prefix of logical decoding messages.
    pub(crate) fn prefix_sections(&self, prefixes: &[String]) -> String {
        let mut file = String::new();
        for prefix in prefixes {
            file.push_str("\n[[outbox]]\n");
            if prefix.is_empty() {
                file.push_str("# Set this to a prefix that the application passes to pg_logical_emit_message, and copy the section for each further one\n");
            }
            for (key, value) in [vec![("prefix", toml_string(prefix))], self.keys()].concat() {
                let _ = writeln!(file, "{key} = {value}");
            }
        }
        file
    }
}

/// Quotes `text` as a TOML string.
pub(crate) fn toml_string(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}
