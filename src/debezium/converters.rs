//! Maps Kafka Connect's key, value and header converters to record formats.

use super::avro::AvroConverter;
use super::file::ConnectSettings;
use super::tracker::SettingTracker;
use crate::output::visible;

/// The output format of a Kafka Connect converter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConverterFormat {
    Text,
    /// The output of `SimpleHeaderConverter`, which prints some types differently from
    /// `StringConverter`.
    Header,
    Json {
        schema: bool,
    },
    Bytes,
    Integer,
    Avro,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConverterFormats {
    pub key: ConverterFormat,
    pub value: ConverterFormat,
    pub header: ConverterFormat,
}

impl ConverterFormat {
    /// Returns the name of this format in the worker's configuration.
    pub(crate) fn name(self) -> &'static str {
        match self {
            ConverterFormat::Text => "java", // replaces NULL with the column's DEFAULT, unlike "text"
            ConverterFormat::Header => "connect",
            ConverterFormat::Bytes => "bytes",
            ConverterFormat::Integer => "integer",
            ConverterFormat::Avro => "avro",
            ConverterFormat::Json { schema: false } => "json",
            ConverterFormat::Json { schema: true } => "json-schema",
        }
    }
}

/// Consumes the converter settings, and returns their formats and the Avro converters, whose options
/// are still untranslated. `worker` holds the Connect worker's settings, or is empty if they are unknown.
pub(crate) fn read(
    tracker: &mut SettingTracker,
    worker: &ConnectSettings,
) -> (ConverterFormats, Vec<AvroConverter>) {
    let mut avro = Vec::new();
    let formats = ConverterFormats {
        key: converter(tracker, worker, "key.converter", &mut avro),
        value: converter(tracker, worker, "value.converter", &mut avro),
        header: converter(tracker, worker, "header.converter", &mut avro),
    };
    (formats, avro)
}

fn converter(
    tracker: &mut SettingTracker,
    worker: &ConnectSettings,
    name: &'static str,
    avro: &mut Vec<AvroConverter>,
) -> ConverterFormat {
    let mut options = tracker.take(&format!("{name}."));
    let (class, place) = match (tracker.remaining.remove(name), worker.get(name)) {
        (Some(class), _) => (class, ""),
        (None, theirs) => {
            // Connect reads a converter's options only from the configuration that sets the
            // converter (`Plugins.newConverter`).
            for option in options.keys() {
                tracker.note(
                    &format!("{name}.{option}"),
                    &format!("has no effect without {name}"),
                );
            }
            let before = format!("{name}.");
            let own = |(option, value): (&String, &String)| {
                Some((option.strip_prefix(&before)?.to_owned(), value.clone()))
            };
            options = worker.iter().filter_map(own).collect();
            match theirs {
                Some(class) => (class.clone(), " of the Connect worker"),
                None => return not_set(tracker, name),
            }
        }
    };
    let schema = options
        .get("schemas.enable")
        .is_none_or(|value| !value.trim().eq_ignore_ascii_case("false"));
    let is_utf_8 = |encoding: &String| encoding.trim().to_lowercase().replace('-', "") == "utf8";
    if class.ends_with("StringConverter")
        && options
            .get("converter.encoding")
            .is_some_and(|name| !is_utf_8(name))
    {
        tracker.differs(
            &format!("{name}.converter.encoding"),
            "outbox-tailer always encodes text as UTF-8",
        );
    }
    let format = match class.trim().rsplit('.').next().unwrap_or_default() {
        "StringConverter" => ConverterFormat::Text,
        "SimpleHeaderConverter" => ConverterFormat::Header,
        "JsonConverter" => ConverterFormat::Json { schema },
        "ShortConverter" | "IntegerConverter" | "LongConverter" => ConverterFormat::Integer,
        "ByteArrayConverter" | "ByteBufferConverter" | "BinaryDataConverter" => {
            ConverterFormat::Bytes
        }
        // Debezium Server names only the format.
        "AvroConverter" | "avro" if name != "header.converter" => {
            avro.push(AvroConverter::new(name, &class, options));
            ConverterFormat::Avro
        }
        _ => {
            tracker.differs(
                name,
                &format!(
                    "{} is not supported; outbox-tailer writes the value as text instead",
                    visible(&class)
                ),
            );
            return ConverterFormat::Text;
        }
    };
    let what = match format {
        ConverterFormat::Text | ConverterFormat::Header => "written as text",
        ConverterFormat::Bytes => "written as raw bytes",
        ConverterFormat::Integer => "written as a binary integer",
        ConverterFormat::Avro => "written as Avro",
        ConverterFormat::Json { schema: false } => "written as JSON without schemas",
        ConverterFormat::Json { schema: true } => "written as JSON with schemas",
    };
    tracker
        .lines
        .push(format!("  {name} = {}{place}: {what}", visible(&class)));
    format
}

/// Returns the format to assume for a converter that is not set. Kafka's
/// `connect-distributed.properties` and Debezium's image use `JsonConverter` with schemas for keys
/// and values. Headers have a default in Connect (`WorkerConfig`).
fn not_set(tracker: &mut SettingTracker, name: &str) -> ConverterFormat {
    if name == "header.converter" {
        tracker.note(
            name,
            "not set; assuming Kafka Connect's default, SimpleHeaderConverter",
        );
        return ConverterFormat::Header;
    }
    let what = if name == "key.converter" {
        "the key's bytes and its partition"
    } else {
        "the value's bytes"
    };
    tracker.differs(
        name,
        &format!(
            "not set in the connector, so the Kafka Connect worker's setting determines {what}; assuming JsonConverter with schemas, as in Kafka's connect-distributed.properties. If yours differs, pass the Connect worker's configuration file with --worker"
        ),
    );
    ConverterFormat::Json { schema: true }
}
