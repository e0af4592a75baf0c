//! Changes to one `[[outbox]]` section, and their TOML.

use crate::config::{ORDER_HEADER, TableConfig};
use crate::core::convert::Unit;
use crate::core::outbox_config::{Header, NullKey, Time};
use crate::core::{Outbox, member::Member, outbox_event::ColumnName, quote};

/// The settings to change. `None` keeps the configured value.
#[derive(Default)]
pub(crate) struct SettingChanges {
    pub key: Option<String>,
    pub id_header: Option<String>,
    /// Each follows the configured headers, or replaces the one that has its name.
    pub headers: Vec<Header>,
    /// The names of the configured headers to remove.
    pub removed_headers: Vec<String>,
    pub omits_null_headers: Option<bool>,
    pub timestamp: Option<(String, Unit)>,
    /// The TOML value of `topic`. No record is rebuilt with it, because its topics were not read.
    pub topic: Option<String>,
}

impl SettingChanges {
    pub(crate) fn apply(&self, outbox: &mut Outbox) {
        if let Some(key) = &self.key {
            // Only `key = false` has permitted a missing key.
            if outbox.member(&outbox.key) == Some(&Member::no_key()) {
                outbox.null_key = NullKey::Refuse;
            }
            outbox.key = ColumnName::new(key);
        }
        if let Some(name) = &self.id_header {
            outbox.id_header.clone_from(name);
            outbox.headers.retain(|header| header.name() != name);
        }
        if let Some(omits) = self.omits_null_headers {
            outbox.omits_null_headers = omits;
        }
        if let Some((column, unit)) = &self.timestamp {
            outbox.timestamp = Time::Column(ColumnName::new(column), *unit);
        }
        let is_removed = |header: &Header| {
            self.removed_headers
                .iter()
                .any(|name| name == header.name())
        };
        outbox.headers.retain(|header| !is_removed(header));
        for new in &self.headers {
            let is_replaced =
                |old: &&mut Header| !new.name().is_empty() && old.name() == new.name();
            match outbox.headers.iter_mut().find(is_replaced) {
                Some(old) => *old = new.clone(),
                None => outbox.headers.push(new.clone()),
            }
        }
    }

    /// Returns a line for each key of the section that changes.
    pub(crate) fn to_toml(&self, table: &TableConfig) -> Vec<String> {
        let mut changed = table.outbox.clone();
        self.apply(&mut changed);
        let mut lines = Vec::from_iter(self.topic.iter().map(|topic| format!("topic = {topic}")));
        lines.extend(self.key.iter().map(|key| format!("key = {}", string(key))));
        lines.extend(
            self.id_header
                .iter()
                .map(|name| format!("id_header = {}", string(name))),
        );
        if changed.headers != table.headers {
            let headers = Vec::from_iter(changed.headers.iter().map(header));
            lines.push(format!("headers = [{}]", headers.join(", ")));
        }
        if let Some(omits) = self.omits_null_headers {
            let value = if omits { "omit" } else { "keep" };
            lines.push(format!("null_headers = {}", string(value)));
        }
        if let Some((column, unit)) = &self.timestamp {
            lines.push(format!("timestamp_column = {}", string(column)));
            if *unit == Unit::Microseconds {
                lines.push(r#"timestamp_unit = "us""#.to_owned());
            } else if matches!(table.timestamp, Time::Column(_, Unit::Microseconds)) {
                lines.push(r#"timestamp_unit = "ms""#.to_owned());
            }
        }
        let order_header = |outbox: &Outbox| {
            outbox
                .headers
                .iter()
                .find(|header| header.name() == ORDER_HEADER)
                .cloned()
        };
        if let Some(order) = &table.order
            && order_header(&changed) != order_header(table)
        {
            lines.push(format!("order = {}", column(order)));
        }
        lines
    }
}

/// Returns a sentence that leaves the choice among `settings` to the user.
pub(crate) fn undecided(reason: &str, settings: impl IntoIterator<Item = String>) -> String {
    let settings = Vec::from_iter(settings);
    match &*settings {
        [] => reason.to_owned(),
        _ => format!("{reason}; it might be {}", settings.join(" or ")),
    }
}

/// Returns an element of `headers` or of `envelope`.
pub(crate) fn header(header: &Header) -> String {
    let mut keys = Vec::new();
    if !header.name().is_empty() {
        keys.push(format!("name = {}", string(header.name())));
    }
    keys.extend(
        header
            .column()
            .map(|name| format!("column = {}", column(name))),
    );
    match header {
        Header::Column(..) => {}
        Header::Constant(_, value) => keys.push(format!("value = {}", string(value))),
        Header::Mapped(_, _, map) => {
            let entry =
                |(value, text): (&String, &String)| format!("{} = {}", string(value), string(text));
            let entries = Vec::from_iter(map.entries.iter().map(entry));
            keys.push(format!("map = {{ {} }}", entries.join(", ")));
            keys.extend(
                map.default
                    .iter()
                    .map(|text| format!("default = {}", string(text))),
            );
        }
        Header::Time(_, _, style) => {
            keys.push("rfc3339 = true".into());
            keys.extend(style.digits.map(|digits| format!("digits = {digits}")));
            keys.extend(style.has_numeric_offset.then(|| r#"utc = "+00:00""#.into()));
        }
        Header::Spread(_) => keys.push("spread = true".into()),
        Header::SpanContext(_) => keys.push("span_context = true".into()),
        Header::Base64(..) => keys.push("base64 = true".into()),
        Header::SpreadBase64(_) => keys.push("spread = true, base64 = true".into()),
    }
    format!("{{ {} }}", keys.join(", "))
}

fn column(column: &ColumnName) -> String {
    match &*Vec::from_iter(column.0.iter().map(|name| string(name))) {
        [name] => name.clone(),
        names => format!("[{}]", names.join(", ")),
    }
}

/// Returns a TOML string on one line, without a hidden character or a backtick, which the `toml`
/// crate would leave as they are. TOML has the escapes that `serde_json` writes.
pub(crate) fn string(text: &str) -> String {
    quote::lines(&serde_json::Value::from(text).to_string()).replace('`', r"\u0060")
}
