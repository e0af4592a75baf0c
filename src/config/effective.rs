//! Lists the settings that are in effect, each with its source.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize as _, Serialize};
use toml::{Table, Value};

use super::layers::{dotted, leaves};
use super::masking::masked;
use super::outbox::{OutboxKeys, sample_table};
use super::postgres::CONNECT_TIMEOUT;
use super::{Config, Merged, TableConfig};
use crate::core::outbox_config::{Header, NullKey, OnPoison, Time};
use crate::core::quote;
use crate::error::{Error, Result};

const DEFAULT: &str = "default";
const CONNECTION_STRING: &str = "the connection string";

/// The defaults of `[[outbox]]` that depend on no other key.
const OUTBOX_DEFAULTS: [(&str, &str); 11] = [
    ("key_format", "text"),
    ("payload_format", "text"),
    ("header_format", "text"),
    ("empty_payload", "keep"),
    ("envelope_nulls", "keep"),
    ("envelope_payload", "payload"),
    ("null_headers", "keep"),
    ("time_precision", "adaptive"),
    ("decimals", "precise"),
    ("timestamp_unit", "ms"),
    ("on_poison", "stop"),
];

/// A setting whose value is safe to print.
#[derive(Serialize)]
pub(crate) struct Setting {
    pub(super) key: String,
    pub(super) value: Value,
    source: String,
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let assignment = format!("{} = {}", self.key, self.value);
        f.write_str(&quote::visible(&format!(
            "{assignment:<59} # {}",
            self.source
        )))
    }
}

/// The value and the source of each path.
#[derive(Default)]
struct SettingList(BTreeMap<String, (Value, String)>);

/// Returns the settings, sorted by key. `config` is the result of validating `merged`.
pub(super) fn settings(merged: &Merged, config: &Config) -> Result<Vec<Setting>> {
    let lines = &merged.lines.by_path;
    let source = |path: &str| {
        // One variable sets all `[[outbox]]` sections.
        let origin = merged
            .lines
            .origins
            .get(path.split('[').next().unwrap_or(path));
        match (origin, lines.get(path)) {
            (Some(origin), _) => origin.name.clone(),
            (None, Some(line)) => format!("{}:{line}", merged.source_name),
            (None, None) => DEFAULT.to_owned(),
        }
    };
    let mut list = SettingList::default();
    for (section, keys) in merged.table.iter().filter(|(_, keys)| keys.is_table()) {
        for (path, value) in leaves(section.clone(), keys) {
            list.add(&path, value.clone(), &source(&path));
        }
    }
    list.add_derived(config);
    for (index, keys) in merged.outboxes().iter().enumerate() {
        let entry = format!("outbox[{index}]");
        for (path, value) in leaves(entry.clone(), keys) {
            list.add(&path, value.clone(), &source(&path));
        }
        let keys = OutboxKeys::deserialize(keys.clone())
            .map_err(|e| Error::bug("a validated [[outbox]] is invalid").with_source(e))?;
        list.add_outbox_defaults(&entry, &keys.validate()?);
    }
    if merged.outboxes().is_empty() {
        list.add_outbox_defaults("outbox[0]", &sample_table()?);
    }
    let settings = list.0.into_iter().map(|(key, (value, source))| Setting {
        value: masked(&key, &value),
        key,
        source,
    });
    Ok(settings.collect())
}

impl SettingList {
    /// Adds a setting, unless a higher source has set it.
    fn add(&mut self, path: &str, value: impl Into<Value>, source: &str) {
        let entry = self.0.entry(path.to_owned());
        entry.or_insert_with(|| (value.into(), source.to_owned()));
    }

    /// Adds the values that validation supplies, except those that depend on the host or a server.
    fn add_derived(&mut self, config: &Config) {
        let Config {
            postgres, kafka, ..
        } = config;
        if let Some(mode) = postgres.tls.mode {
            self.add("postgres.tls_mode", mode.to_string(), CONNECTION_STRING);
        }
        for (key, file) in [
            ("postgres.tls_ca_file", &postgres.tls.ca_file),
            (
                "postgres.tls_certificate_file",
                &postgres.tls.certificate_file,
            ),
            ("postgres.tls_key_file", &postgres.tls.key_file),
        ] {
            if let Some(file) = file {
                self.add(key, file.display().to_string(), CONNECTION_STRING);
            }
        }
        let timeout = postgres.connect_timeout;
        let source = if timeout == CONNECT_TIMEOUT {
            DEFAULT
        } else {
            CONNECTION_STRING
        };
        self.add(
            "postgres.connect_timeout_ms",
            timeout.as_millis() as i64,
            source,
        );
        self.add("kafka.partitioner", kafka.partitioner.name(), DEFAULT);
        if let Some(new) = &kafka.new_topics {
            self.add("kafka.new_topics.partitions", new.partitions, DEFAULT);
            self.add(
                "kafka.new_topics.replication_factor",
                new.replication_factor,
                DEFAULT,
            );
        }
        if let Some(topic) = config.witness.topic() {
            self.add("witness.topic", topic, DEFAULT);
        }
        // Validation caps this number.
        if let Some((events, _)) = self.0.get_mut("worker.window_events") {
            *events = Value::Integer(config.worker.window_events as i64);
        }
    }

    fn add_outbox_defaults(&mut self, entry: &str, table: &TableConfig) {
        let mut add =
            |key: &str, value: Value, source: &str| self.add(&dotted(entry, key), value, source);
        let preset = &table.preset;
        // A map is listed entry by entry.
        if table.topic.map().is_none() {
            add("topic", table.topic.to_string().into(), preset);
        }
        add("id_header", table.id_header.clone().into(), preset);
        add(
            "headers",
            Value::Array(table.headers.iter().map(preset_header).collect()),
            preset,
        );
        for (key, column) in &table.preset_columns {
            add(key, column.0[0].clone().into(), preset);
        }
        let missing_columns = if table.leaves_out_missing {
            "ignore"
        } else {
            "refuse"
        };
        add("missing_columns", missing_columns.into(), preset);

        let null_key = if table.null_key == NullKey::Refuse {
            "refuse"
        } else {
            "spread"
        };
        for (key, value) in OUTBOX_DEFAULTS.into_iter().chain([("null_key", null_key)]) {
            add(key, value.into(), DEFAULT);
        }
        add("expanded_keeps", Value::Array(Vec::new()), DEFAULT);
        if table.prefix.is_none() {
            add("table", table.name().into(), DEFAULT);
            add("other_rows", false.into(), DEFAULT);
        }
        if table.timestamp == Time::Produce {
            add("timestamp", "produce".into(), DEFAULT);
        }
        if let Some(order) = &table.order {
            add("order", order.0.clone().into(), DEFAULT);
        }
        if let OnPoison::DeadLetter(topic) = &table.on_poison {
            add("dead_letter_topic", topic.clone().into(), DEFAULT);
        }
        for (part, schema, subject) in [
            ("key", &table.key_schema, "<topic>-key"),
            ("payload", &table.payload_schema, "<topic>-value"),
        ] {
            if schema.is_some() {
                add(&format!("{part}_subject"), subject.into(), DEFAULT);
                add(&format!("{part}_schema_version"), "latest".into(), DEFAULT);
            }
        }
    }
}

/// Returns a header of a preset as the file would have it.
fn preset_header(header: &Header) -> Value {
    let mut keys = Table::new();
    match header {
        Header::SpanContext(_) => keys.insert("span_context".into(), true.into()),
        _ => keys.insert("name".into(), header.name().into()),
    };
    if let Some(column) = header.column() {
        keys.insert("column".into(), column.0[0].clone().into());
    }
    if let Header::Constant(_, value) = header {
        keys.insert("value".into(), value.clone().into());
    }
    keys.into()
}
