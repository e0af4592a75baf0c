//! Maps Kafka Connect's key, value and header converters to record formats.

use super::avro::AvroConverter;
use super::settings::{ConnectSettings, SettingTracker, unqualified};
use crate::config::FormatName;
use crate::output::visible;

/// Consumes the settings of the converter `name`, and returns its format. An Avro converter, whose
/// options are still untranslated, is added to `avro`. `worker` holds the Connect worker's settings,
/// or is empty if they are unknown.
pub(super) fn read(
    tracker: &mut SettingTracker,
    worker: &ConnectSettings,
    name: &'static str,
    avro: &mut Vec<AvroConverter>,
) -> FormatName {
    let prefix = format!("{name}.");
    let mut options = tracker.take(&prefix);
    let (class, place) = match tracker.remove(name) {
        Some(class) => (class, ""),
        None => {
            // Connect reads a converter's options only from the configuration that sets the
            // converter (`Plugins.newConverter`).
            for option in options.keys() {
                tracker.note(
                    &format!("{prefix}{option}"),
                    format!("has no effect without {name}"),
                );
            }
            options = worker.under(&prefix);
            match worker.get(name) {
                Some(class) => (class.clone(), " of the Connect worker"),
                None => return not_set(tracker, name),
            }
        }
    };
    let encoding = options.value("converter.encoding").unwrap_or("utf8");
    if class.ends_with("StringConverter") && encoding.to_lowercase().replace('-', "") != "utf8" {
        tracker.differs(
            &format!("{name}.converter.encoding"),
            "outbox-tailer always encodes text as UTF-8",
        );
    }
    let shown = visible(&class);
    let (format, what) = match unqualified(class.trim()) {
        // Unlike the format "text", it replaces NULL with the column's DEFAULT.
        "StringConverter" => (FormatName::Java, "text"),
        // It prints some types differently from `StringConverter`.
        "SimpleHeaderConverter" => (FormatName::Connect, "text"),
        "JsonConverter" if options.is("schemas.enable", "false") => {
            (FormatName::Json, "JSON without schemas")
        }
        "JsonConverter" => (FormatName::JsonSchema, "JSON with schemas"),
        "ShortConverter" | "IntegerConverter" | "LongConverter" => {
            (FormatName::Integer, "a binary integer")
        }
        "ByteArrayConverter" | "ByteBufferConverter" | "BinaryDataConverter" => {
            (FormatName::Bytes, "raw bytes")
        }
        // Debezium Server names only the format.
        "AvroConverter" | "avro" if name != "header.converter" => {
            avro.push(AvroConverter::new(name, &class, options));
            (FormatName::Avro, "Avro")
        }
        _ => {
            tracker.differs(
                name,
                format!("{shown} is not supported; outbox-tailer writes the value as text instead"),
            );
            return FormatName::Java;
        }
    };
    tracker
        .lines
        .push(format!("  {name} = {shown}{place}: written as {what}"));
    format
}

/// Returns the format to assume for a converter that is not set. Kafka's
/// `connect-distributed.properties` and Debezium's image use `JsonConverter` with schemas for keys
/// and values. Headers have a default in Connect (`WorkerConfig`).
fn not_set(tracker: &mut SettingTracker, name: &str) -> FormatName {
    let what = match name {
        "key.converter" => "the key's bytes and its partition",
        "value.converter" => "the value's bytes",
        _ => {
            tracker.note(
                name,
                "not set; assuming Kafka Connect's default, SimpleHeaderConverter",
            );
            return FormatName::Connect;
        }
    };
    tracker.differs(
        name,
        format!("not set in the connector, so the Kafka Connect worker's setting determines {what}; assuming JsonConverter with schemas, as in Kafka's connect-distributed.properties. If yours differs, pass the Connect worker's configuration file with --worker"),
    );
    FormatName::JsonSchema
}
