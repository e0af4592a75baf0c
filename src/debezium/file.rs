//! Parses the files that can hold a connector's configuration: Kafka Connect's JSON and properties,
//! Strimzi's `KafkaConnector`, and Debezium Server's `application.properties`, environment
//! variables or `DebeziumServer` resource.

use std::collections::BTreeMap;
use std::path::Path;

use regex::Regex;
use serde_json::Value;

use crate::config;
use crate::error::{Error, Result};

/// A connector's settings, keyed by their Kafka Connect names.
pub(crate) type ConnectSettings = BTreeMap<String, String>;

/// The runtime that hosts the connector. It affects which router settings reach the producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectorRuntime {
    Connect,
    /// Debezium Server, whose Kafka sink passes neither the partition nor the timestamp to the
    /// producer (`KafkaChangeConsumer`).
    Server,
}

pub(crate) struct ConnectorFile {
    pub settings: ConnectSettings,
    /// The Connect worker's settings, or empty if they are unknown. They supply the defaults for
    /// the connector.
    pub worker: ConnectSettings,
    /// The bootstrap servers of the Connect worker or Debezium Server, if known.
    pub brokers: Option<String>,
    pub runtime: ConnectorRuntime,
}

/// Reads the connector from `path`, and the Connect worker's settings from `worker` if given. It is
/// a configuration error if a file is unreadable, if `path` does not define exactly one connector,
/// or if `worker` sets no key converter.
pub(crate) fn read(path: &Path, worker: Option<&Path>) -> Result<ConnectorFile> {
    let connector = read_connector(path)?;
    let Some(path) = worker else {
        return Ok(connector);
    };
    let bytes = bytes(path)?;
    let worker = parse_worker(&config::decode(&bytes).unwrap_or_else(|_| latin1(&bytes)))
        .ok_or_else(|| Error::usage(format!("{}: key.converter is not set in this file; pass the Kafka Connect worker's configuration, such as connect-distributed.properties", path.display())))?;
    Ok(ConnectorFile {
        brokers: worker
            .get("bootstrap.servers")
            .cloned()
            .or(connector.brokers),
        worker,
        ..connector
    })
}

fn bytes(path: &Path) -> Result<Vec<u8>> {
    config::read_limited(path)
        .map_err(|e| Error::usage(format!("could not read {}", path.display())).with_source(e))
}

fn read_connector(path: &Path) -> Result<ConnectorFile> {
    let bytes = bytes(path)?;
    let text = config::decode(&bytes).or_else(|what| {
        // Kafka Connect reads a properties file as Latin-1 (`Properties.load(InputStream)`). JSON and YAML are Unicode.
        let latin1 = latin1(&bytes);
        if is_connector(&properties(&latin1)) || other_format(&latin1).is_some() {
            Ok(latin1)
        } else {
            Err(Error::usage(format!("{}{what}", path.display())))
        }
    })?;
    parse(&text).map_err(|what| Error::usage(format!("{}: {what}", path.display())))
}

/// Decodes ISO 8859-1, whose bytes are the first 256 code points of Unicode.
fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// Parses a Connect worker's settings from properties, a `KafkaConnect` resource, or container
/// variables such as `CONNECT_KEY_CONVERTER`.
fn parse_worker(text: &str) -> Option<ConnectSettings> {
    let documents: Vec<Value> = serde_saphyr::from_multiple(text).unwrap_or_default();
    let mut found = Vec::new();
    documents
        .iter()
        .for_each(|document| collect(document, &mut found));
    found.push(properties(text));
    found
        .into_iter()
        .map(from_variables)
        .find(|settings: &ConnectSettings| settings.contains_key("key.converter"))
}

/// Renames the environment variables of a Kafka Connect image to the settings that they stand for.
fn from_variables(settings: ConnectSettings) -> ConnectSettings {
    let name = |name: String| match name
        .strip_prefix("CONNECT_")
        .or(VARIABLES.contains(&&*name).then_some(&name))
    {
        Some(variable) => variable.to_lowercase().replace('_', "."),
        None => name,
    };
    settings
        .into_iter()
        .map(|(variable, value)| (name(variable), value))
        .collect()
}

/// The variables that Debezium's image accepts without the `CONNECT_` prefix.
const VARIABLES: [&str; 3] = ["BOOTSTRAP_SERVERS", "KEY_CONVERTER", "VALUE_CONVERTER"];

/// Unsupported ways to register a connector, as (identifying pattern, description).
const OTHER_FORMATS: [(&str, &str); 3] = [
    (
        r"(?i)\bCREATE\s+(SOURCE|SINK)\s+CONNECTOR\b",
        "a ksqlDB statement",
    ),
    (
        r"(?m)^[^#\r\n]*\bcurl(\.exe)?\s",
        "a script with a curl command",
    ),
    (r#"(?m)^\s*resource\s+"\w+"\s"#, "a Terraform configuration"),
];

/// Returns the description of the entry in [`OTHER_FORMATS`] that matches the text, if any.
fn other_format(text: &str) -> Option<&'static str> {
    let matches = |pattern| Regex::new(pattern).is_ok_and(|pattern| pattern.is_match(text));
    let found = OTHER_FORMATS
        .iter()
        .find(|(pattern, _)| !is_json(text) && matches(pattern));
    found.map(|(_, name)| *name)
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '['])
}

pub(crate) fn parse(text: &str) -> Result<ConnectorFile, String> {
    let other = |why| match other_format(text) {
        Some(format) => format!(
            "the file is {format}, which is not supported; save the JSON that Kafka Connect returns for GET /connectors/NAME, and use that file"
        ),
        None => why,
    };
    parse_connector(text).map_err(|why| {
        if is_connector(&properties(text)) {
            why
        } else {
            other(why)
        }
    })
}

fn parse_connector(text: &str) -> Result<ConnectorFile, String> {
    let mut found = Vec::new();
    if is_json(text) {
        // serde's message gives a line and column and never a value, so it cannot leak a password.
        let json: Value = serde_json::from_str(text).map_err(|e| {
            format!("invalid JSON (comments and trailing commas are not allowed): {e}")
        })?;
        collect(&json, &mut found);
    } else {
        // Properties written with colons also parse as YAML, which strips quotes from values. Those
        // written with = do not.
        let documents: Vec<Value> = serde_saphyr::from_multiple(text).unwrap_or_default();
        documents
            .iter()
            .for_each(|document| collect(document, &mut found));
        let settings = properties(text);
        if found.is_empty() && !settings.keys().any(|name| is_class_setting(name)) {
            return Err("connector.class was not found; provide Kafka Connect JSON (without comments), a Strimzi KafkaConnector (YAML without tabs), or a properties file".to_owned());
        }
        if found.is_empty() {
            found.push(settings);
        }
    }
    let (found, mut workers): (Vec<_>, Vec<_>) = found
        .into_iter()
        .partition(|settings: &ConnectSettings| settings.keys().any(|name| is_class_setting(name)));
    let mut connectors: Vec<ConnectorFile> =
        found.into_iter().map(connector).collect::<Result<_, _>>()?;
    if connectors.len() > 1 {
        connectors.retain(|connector| is_connector(&connector.settings));
    }
    match connectors.len() {
        0 => Err("the file defines no Debezium PostgreSQL connector".to_owned()),
        1 if workers.len() == 1 => {
            let worker = workers.remove(0);
            let brokers = worker.get("bootstrap.servers").cloned();
            Ok(ConnectorFile { worker, brokers, ..connectors.remove(0) })
        }
        1 => Ok(connectors.remove(0)),
        _ => Err("the file defines several Debezium PostgreSQL connectors; put each into its own file and adopt them one at a time".to_owned()),
    }
}

/// Returns whether `name` is `connector.class`, including its Debezium Server property and variable
/// forms.
fn is_class_setting(name: &str) -> bool {
    name.to_lowercase()
        .replace('_', ".")
        .ends_with("connector.class")
}

fn is_connector(settings: &ConnectSettings) -> bool {
    settings.iter().any(|(name, value)| {
        is_class_setting(name) && value.trim_end().ends_with("PostgresConnector")
    })
}

/// Collects the connector and Connect worker settings in a document. A connector can be bare,
/// wrapped in `{"name": ..., "config": {...}}`, a `KafkaConnector`, or in a list of these. A worker
/// can be a `KafkaConnect` or bare settings.
fn collect(value: &Value, found: &mut Vec<ConnectSettings>) {
    let Some(object) = value.as_object() else {
        let variables: ConnectSettings = value
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(variable)
            .collect();
        if variables.keys().any(|name| is_variable(name)) {
            return found.push(from_variables(variables));
        }
        return value
            .as_array()
            .into_iter()
            .flatten()
            .for_each(|value| collect(value, found));
    };
    if value["kind"] == "DebeziumServer" {
        return found.push(from_operator_resource(&value["spec"]));
    }
    if value["kind"] == "KafkaConnect" {
        let mut settings = ConnectSettings::new();
        flatten("", &value["spec"]["config"], &mut settings);
        settings.insert(
            "bootstrap.servers".to_owned(),
            text(&value["spec"]["bootstrapServers"]),
        );
        found.push(settings);
        return;
    }
    let of_strimzi = (value["kind"] == "KafkaConnector").then(|| &value["spec"]);
    let envelope = of_strimzi.unwrap_or(value);
    let named = |settings: &mut ConnectSettings, name: &str, value: &Value| {
        if !value.is_null() {
            settings
                .entry(name.to_owned())
                .or_insert_with(|| text(value));
        }
    };
    if of_strimzi.is_some() || envelope["config"].is_object() {
        let mut settings = ConnectSettings::new();
        flatten("", &envelope["config"], &mut settings);
        named(&mut settings, "connector.class", &envelope["class"]);
        named(
            &mut settings,
            "name",
            if of_strimzi.is_some() {
                &value["metadata"]["name"]
            } else {
                &value["name"]
            },
        );
        found.push(settings);
    } else if object.keys().any(|key| {
        is_server(key, &value[key]) || is_variable(key) || IDENTIFYING_KEYS.contains(&key.as_str())
    }) {
        let mut settings = ConnectSettings::new();
        flatten("", value, &mut settings);
        found.push(from_variables(settings));
    } else {
        object.values().for_each(|value| collect(value, found));
    }
}

/// Parses a container's environment entry, which is either `NAME=value` or an object with `name`
/// and `value`.
fn variable(value: &Value) -> Option<(String, String)> {
    if let Some(text) = value.as_str() {
        return text
            .split_once('=')
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
    }
    let value = value.as_object()?;
    Some((
        value.get("name")?.as_str()?.to_owned(),
        text(value.get("value")?),
    ))
}

/// Returns whether `key` starts a Debezium Server setting such as
/// `debezium.source.connector.class`, flat or as nested YAML. A container that is merely named
/// `debezium` does not count.
fn is_server(key: &str, value: &Value) -> bool {
    let parts = value.as_object().into_iter().flatten();
    key.starts_with("debezium.")
        || (key == "debezium"
            && parts
                .into_iter()
                .any(|(part, _)| part.starts_with("source")))
}

fn is_variable(name: &str) -> bool {
    ["DEBEZIUM_", "CONNECT_"]
        .iter()
        .any(|before| name.starts_with(before))
        || VARIABLES.contains(&name)
}

/// Converts a `DebeziumServer` resource to the properties that Debezium's operator generates from
/// it.
fn from_operator_resource(spec: &Value) -> ConnectSettings {
    let mut settings = ConnectSettings::new();
    let mut put =
        |name: String, value: &Value| flatten(&format!("debezium.{name}"), value, &mut settings);
    put(
        "source.connector.class".to_owned(),
        &spec["source"]["class"],
    );
    put("source".to_owned(), &spec["source"]["config"]);
    put("sink.type".to_owned(), &spec["sink"]["type"]);
    put(
        format!("sink.{}", text(&spec["sink"]["type"])),
        &spec["sink"]["config"],
    );
    for part in ["key", "value", "header"] {
        put(format!("format.{part}"), &spec["format"][part]["type"]);
        put(format!("format.{part}"), &spec["format"][part]["config"]);
    }
    let transforms = spec["transforms"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    let names: Vec<Value> = (0..transforms.len())
        .map(|at| format!("t{at}").into())
        .collect();
    for (name, transform) in names.iter().zip(transforms) {
        let name = format!("transforms.{}", text(name));
        for option in ["type", "predicate", "negate"] {
            put(format!("{name}.{option}"), &transform[option]);
        }
        put(name, &transform["config"]);
    }
    put("transforms".to_owned(), &names.into());
    for (name, predicate) in spec["predicates"].as_object().into_iter().flatten() {
        put(format!("predicates.{name}.type"), &predicate["type"]);
        put(format!("predicates.{name}"), &predicate["config"]);
    }
    settings
}

/// Keys that identify an object as the settings of a connector or of a Connect worker.
const IDENTIFYING_KEYS: [&str; 2] = ["connector.class", "bootstrap.servers"];

/// Flattens nested objects into dotted names, so that `{"a": {"b": 1}}` becomes `a.b = 1`.
fn flatten(prefix: &str, value: &Value, settings: &mut ConnectSettings) {
    match value {
        Value::Null => {}
        Value::Object(inner) => {
            for (name, value) in inner {
                let dot = if prefix.is_empty() { "" } else { "." };
                flatten(&format!("{prefix}{dot}{name}"), value, settings);
            }
        }
        _ => drop(settings.insert(prefix.to_owned(), text(value))),
    }
}

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(text).collect::<Vec<_>>().join(","),
        _ => value.to_string(),
    }
}

/// Builds a connector from raw settings, renaming those of Debezium Server to their Kafka Connect
/// names.
fn connector(settings: ConnectSettings) -> Result<ConnectorFile, String> {
    let mut theirs = ConnectSettings::new();
    for (name, value) in &settings {
        // Debezium Server also reads its settings from environment variables.
        let shell = name.starts_with("DEBEZIUM_");
        let name = if shell {
            name.to_lowercase().replace('_', ".")
        } else {
            name.clone()
        };
        if name.starts_with("debezium.") {
            theirs
                .entry(name)
                .or_insert_with(|| expand_placeholders(value));
        }
    }
    // A profile-specific value takes precedence, and containers run with the `prod` profile.
    for (name, value) in &settings {
        if let Some(name) = name
            .strip_prefix("%prod.")
            .filter(|name| name.starts_with("debezium."))
        {
            theirs.insert(name.to_owned(), expand_placeholders(value));
        }
    }
    if theirs.is_empty() {
        return Ok(ConnectorFile {
            settings,
            worker: ConnectSettings::new(),
            brokers: None,
            runtime: ConnectorRuntime::Connect,
        });
    }
    let sink = theirs
        .get("debezium.sink.type")
        .map_or("kafka", |sink| sink.trim());
    if sink != "kafka" {
        return Err(
            "debezium.sink.type is not kafka, and outbox-tailer publishes to Kafka only".to_owned(),
        );
    }
    let brokers = theirs.remove("debezium.sink.kafka.producer.bootstrap.servers");
    let mut settings =
        ConnectSettings::from([("name".to_owned(), "in Debezium Server".to_owned())]);
    for part in ["key", "value", "header"] {
        format(&mut theirs, part, &mut settings)?;
    }
    for (name, value) in theirs {
        let name = name.trim_start_matches("debezium.");
        let name = match name.strip_prefix("sink.kafka.producer.") {
            Some(name) => format!("producer.override.{name}"),
            None => name.trim_start_matches("source.").to_owned(),
        };
        if !["sink.", "format.", "termination.wait"]
            .iter()
            .any(|start| name.starts_with(start))
        {
            settings.insert(name, value);
        }
    }
    Ok(ConnectorFile {
        settings,
        worker: ConnectSettings::new(),
        brokers,
        runtime: ConnectorRuntime::Server,
    })
}

/// Maps a setting such as `debezium.format.key = json` to a converter (`ConverterBuilder`). An
/// option such as `debezium.format.schemas.enable` applies to all converters.
fn format(
    theirs: &mut ConnectSettings,
    part: &str,
    settings: &mut ConnectSettings,
) -> Result<(), String> {
    let name = format!("debezium.format.{part}");
    let format = theirs.remove(&name);
    let format = format.as_deref().map_or("json", str::trim).to_lowercase();
    let own = format!("{name}.");
    let class = match format.as_str() {
        "json" | "jsonbytearray" => "org.apache.kafka.connect.json.JsonConverter",
        "simplestring" => "org.apache.kafka.connect.storage.StringConverter",
        "binary" => "io.debezium.converters.BinaryDataConverter",
        "clientprovided" => theirs
            .get(&format!("{own}class"))
            .map(String::as_str)
            .unwrap_or_default(),
        _ => &format,
    };
    settings.insert(format!("{part}.converter"), class.to_owned());
    let parts = ["key", "value", "header"].map(|part| format!("debezium.format.{part}."));
    for (name, value) in theirs.iter() {
        let option = name.strip_prefix(&own).or_else(|| {
            let common = name.strip_prefix("debezium.format.")?;
            (!parts.iter().any(|part| name.starts_with(part))).then_some(common)
        });
        let Some(option) = option else { continue };
        let option = format!("{part}.converter.{option}");
        if name.starts_with(&own) {
            settings.insert(option, value.clone());
        } else {
            settings.entry(option).or_insert_with(|| value.clone());
        }
    }
    Ok(())
}

/// Replaces each Quarkus placeholder `${NAME:default}` with its default. Escaped placeholders
/// belong to Debezium and are only unescaped.
fn expand_placeholders(value: &str) -> String {
    let mut out = String::new();
    let mut rest = value;
    while let Some((before, after)) = rest.split_once("${") {
        if let Some(before) = ["\\$", "$", "\\"]
            .iter()
            .find_map(|escape| before.strip_suffix(escape))
        {
            out.extend([before, "${"]);
            rest = after;
            continue;
        }
        let Some((name, behind)) = after.split_once('}') else {
            break;
        };
        match name.split_once(':') {
            Some((_, default)) => out.extend([before, default]),
            None => out.extend([before, "${", name, "}"]),
        }
        rest = behind;
    }
    out + rest
}

/// Parses Java's properties format (`java.util.Properties`, "load").
fn properties(text: &str) -> ConnectSettings {
    let mut settings = ConnectSettings::new();
    // A line ends with LF, CR LF or CR.
    let text = text.replace("\r\n", "\n");
    let mut lines = text.split(['\n', '\r']).map(str::trim_start);
    while let Some(mut part) = lines.next() {
        if part.is_empty() || part.starts_with(['#', '!']) {
            continue;
        }
        let mut line = part.to_owned();
        // A line that ends with an odd number of backslashes continues on the next line.
        while part.bytes().rev().take_while(|b| *b == b'\\').count() % 2 == 1 {
            line.pop();
            part = lines.next().unwrap_or_default();
            line.push_str(part);
        }
        let mut name = String::new();
        let mut value = String::new();
        let mut chars = line.chars().peekable();
        while let Some(c) = chars.next_if(|c| !matches!(c, '=' | ':') && !c.is_whitespace()) {
            name.push(if c == '\\' { escaped(&mut chars) } else { c });
        }
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        if chars.next_if(|c| matches!(c, '=' | ':')).is_some() {
            while chars.next_if(|c| c.is_whitespace()).is_some() {}
        }
        while let Some(c) = chars.next() {
            value.push(if c == '\\' { escaped(&mut chars) } else { c });
        }
        settings.insert(name, value);
    }
    settings
}

/// Decodes the escape sequence after a backslash. A UTF-16 surrogate becomes the replacement
/// character.
fn escaped(chars: &mut impl Iterator<Item = char>) -> char {
    match chars.next() {
        Some('n') => '\n',
        Some('t') => '\t',
        Some('r') => '\r',
        Some('f') => '\u{c}',
        Some('u') => {
            let digits: String = chars.take(4).collect();
            let code = u32::from_str_radix(&digits, 16).ok();
            code.and_then(char::from_u32)
                .unwrap_or(char::REPLACEMENT_CHARACTER)
        }
        other => other.unwrap_or('\\'),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_are_parsed_as_in_java() {
        let settings = properties("# a comment\na\\ b = \\u0061\\tc\\=d\nlist: one,\\\n   two\n");
        assert_eq!(settings["a b"], "a\tc=d");
        assert_eq!(settings["list"], "one,two");
    }

    const CLASS: &str = "io.debezium.connector.postgresql.PostgresConnector";

    fn settings(text: &str) -> ConnectSettings {
        parse(text)
            .unwrap_or_else(|e| panic!("{text}: {e}"))
            .settings
    }

    #[test]
    fn a_connector_is_found_in_every_supported_file_format() {
        let strimzi = format!(
            "# ours\n---\nkind: ConfigMap\ndata: {{ a: b }}\n---\napiVersion: kafka.strimzi.io/v1beta2\nkind: KafkaConnector\nmetadata:\n  name: shop\n  labels: {{ strimzi.io/cluster: c }}\nspec:\n  class: {CLASS}\n  tasksMax: 1\n  config:\n    database.port: 5432\n    slot.drop.on.stop: false\n    slot.name: \"s\"\n"
        );
        let flat = format!(
            "\"connector.class\": \"{CLASS}\", \"slot.name\": \"s\", \"database.port\": 5432"
        );
        for text in [
            strimzi,
            format!("{{\"name\": \"shop\", \"config\": {{{flat}}}}}"),
            format!(
                "{{\"shop\": {{\"info\": {{\"name\": \"shop\", \"config\": {{{flat}}}, \"tasks\": []}}}}}}"
            ),
            format!(
                "{{\"kind\": \"List\", \"items\": [{{\"kind\": \"KafkaConnector\", \"metadata\": {{\"name\": \"shop\"}}, \"spec\": {{\"class\": \"{CLASS}\", \"config\": {{{flat}}}}}}}]}}"
            ),
            format!(
                "name=shop\r\nconnector.class={CLASS}\r\nslot.name=s\r\ndatabase.port=5432\r\n"
            ),
            format!(
                "name: shop\nconfig:\n  connector.class: \"{CLASS}\"\n  slot.name: s\n  database.port: 5432\n"
            ),
            format!(
                "name: shop\nconnector.class: \"{CLASS}\"\nslot.name: s\ndatabase.port: '5432'\n"
            ),
        ] {
            let settings = settings(&text);
            assert_eq!(settings["connector.class"], CLASS, "{text}");
            assert_eq!(
                [
                    &settings["name"],
                    &settings["slot.name"],
                    &settings["database.port"]
                ],
                ["shop", "s", "5432"]
            );
        }
        let two = format!(
            "name: a\nconfig: {{ connector.class: {CLASS} }}\n---\nname: b\nconfig: {{ connector.class: {CLASS} }}\n"
        );
        assert!(
            parse(&two)
                .err()
                .unwrap()
                .contains("several Debezium PostgreSQL connectors")
        );
    }

    #[test]
    fn connect_worker_settings_are_found_in_the_connector_file_or_their_own() {
        let worker = "kind: KafkaConnect\nspec:\n  bootstrapServers: k:9092\n  config:\n    key.converter: a.StringConverter\n";
        let both =
            format!("{worker}---\nkind: KafkaConnector\nspec:\n  class: {CLASS}\n  config: {{}}\n");
        let found = parse(&both).unwrap();
        assert_eq!(
            (found.brokers.as_deref(), &*found.worker["key.converter"]),
            (Some("k:9092"), "a.StringConverter")
        );
        let variables =
            "CONNECT_BOOTSTRAP_SERVERS=k:9092\nCONNECT_KEY_CONVERTER=a.StringConverter\n";
        for text in [
            worker,
            variables,
            "bootstrap.servers=k:9092\nkey.converter=a.StringConverter\n",
        ] {
            let found = parse_worker(text).unwrap();
            assert_eq!(
                (&*found["bootstrap.servers"], &*found["key.converter"]),
                ("k:9092", "a.StringConverter")
            );
        }
        assert!(parse_worker("a=b\n").is_none());
    }

    #[test]
    fn debezium_server_properties_are_mapped_to_connector_settings() {
        let file = format!(
            "debezium.sink.type=kafka\ndebezium.sink.kafka.producer.bootstrap.servers=k:9092\ndebezium.sink.kafka.producer.linger.ms=5\n\
             debezium.source.connector.class={CLASS}\ndebezium.source.database.hostname=${{DB_HOST:db}}\n%prod.debezium.source.slot.name=live\n\
             debezium.source.slot.name=local\n%dev.debezium.source.slot.name=dev\ndebezium.format.value=simplestring\ndebezium.transforms=outbox\n\
             debezium.transforms.outbox.route.topic.replacement=outbox.$${{routedByValue}}\nquarkus.log.level=INFO\n"
        );
        let connector = parse(&file).unwrap();
        assert_eq!(connector.brokers.as_deref(), Some("k:9092"));
        let settings = connector.settings;
        let of = |name: &str| settings[name].as_str();
        assert_eq!(
            (
                of("connector.class"),
                of("database.hostname"),
                of("slot.name")
            ),
            (CLASS, "db", "live")
        );
        assert_eq!(
            of("key.converter"),
            "org.apache.kafka.connect.json.JsonConverter"
        );
        assert_eq!(
            of("value.converter"),
            "org.apache.kafka.connect.storage.StringConverter"
        );
        assert_eq!(
            of("transforms.outbox.route.topic.replacement"),
            "outbox.${routedByValue}"
        );
        assert_eq!(of("producer.override.linger.ms"), "5");
        assert!(
            !settings
                .keys()
                .any(|name| name.starts_with("quarkus") || name.starts_with("debezium"))
        );
        // The settings can also be given as variables or as YAML.
        let variables = format!(
            "DEBEZIUM_SINK_TYPE=kafka\nDEBEZIUM_SOURCE_CONNECTOR_CLASS={CLASS}\nDEBEZIUM_SOURCE_SLOT_NAME=s\n"
        );
        let yaml = format!(
            "debezium:\n  sink: {{ type: kafka }}\n  source:\n    connector: {{ class: {CLASS} }}\n    slot.name: s\n"
        );
        for text in [variables, yaml] {
            let settings = parse(&text).unwrap().settings;
            assert_eq!(
                (
                    settings["connector.class"].as_str(),
                    settings["slot.name"].as_str()
                ),
                (CLASS, "s")
            );
        }
        assert!(
            parse(&file.replace("type=kafka", "type=kinesis"))
                .err()
                .unwrap()
                .contains("publishes to Kafka only")
        );
    }

    #[test]
    fn escaped_placeholders_are_kept() {
        for escaped in ["$${x}", "\\${x}", "\\$${x}"] {
            assert_eq!(
                expand_placeholders(&format!("a.{escaped}.{escaped}")),
                "a.${x}.${x}",
                "{escaped}"
            );
        }
    }

    #[test]
    fn settings_are_read_from_container_environment_variables() {
        let variables = [
            ("DEBEZIUM_SINK_TYPE", "kafka"),
            ("DEBEZIUM_SOURCE_CONNECTOR_CLASS", CLASS),
            ("DEBEZIUM_SOURCE_SLOT_NAME", "s"),
        ];
        let lines = |each: &dyn Fn(&str, &str) -> String| {
            variables
                .iter()
                .map(|(name, value)| each(name, value))
                .collect::<String>()
        };
        let listed = lines(&|name, value| format!("      - {name}={value}\n"));
        let named = lines(&|name, value| format!("      \"{name}\": \"{value}\"\n"));
        let unquoted = lines(&|name, value| {
            format!(
                "      {name}: {}\n",
                if value == "s" { "\"s\"" } else { value }
            )
        });
        let of_a_pod =
            lines(&|name, value| format!("    - name: {name}\n      value: \"{value}\"\n"));
        for text in [
            format!("services:\n  debezium:\n    environment:\n{listed}"),
            format!("services:\n  cdc:\n    environment:\n{named}"),
            format!("services:\n  cdc:\n    environment:\n{unquoted}"),
            format!("kind: Deployment\nspec:\n  containers:\n  - name: cdc\n    env:\n{of_a_pod}"),
        ] {
            let settings = settings(&text);
            assert_eq!(
                (&*settings["connector.class"], &*settings["slot.name"]),
                (CLASS, "s"),
                "{text}"
            );
        }
        let worker = "services:\n  connect:\n    environment:\n      - BOOTSTRAP_SERVERS=k:9092\n      - KEY_CONVERTER=a.StringConverter\n      - CONNECT_KEY_CONVERTER_SCHEMAS_ENABLE=false\n";
        let found = parse_worker(worker).unwrap();
        let of = |name: &str| found[name].as_str();
        assert_eq!(
            [
                of("bootstrap.servers"),
                of("key.converter"),
                of("key.converter.schemas.enable")
            ],
            ["k:9092", "a.StringConverter", "false"]
        );
    }

    #[test]
    fn a_debezium_server_resource_is_mapped_as_the_operator_does() {
        let text = format!(
            "apiVersion: debezium.io/v1alpha1
kind: DebeziumServer
spec:
  sink: {{ type: kafka, config: {{ producer.bootstrap.servers: 'k:9092' }} }}
  source: {{ class: {CLASS}, config: {{ slot.name: s, database.port: 5432 }} }}
  format: {{ value: {{ type: simplestring }}, key: {{ config: {{ schemas.enable: false }} }} }}
  transforms:
  - {{ type: a.Filter, predicate: p, negate: true }}
  - {{ type: a.EventRouter, config: {{ route.topic.replacement: all }} }}
  predicates: {{ p: {{ type: a.TopicNameMatches, config: {{ pattern: shop.* }} }} }}
"
        );
        let found = parse(&text).unwrap();
        assert_eq!(
            (found.brokers.as_deref(), found.runtime),
            (Some("k:9092"), ConnectorRuntime::Server)
        );
        for (name, value) in [
            ("connector.class", CLASS),
            ("slot.name", "s"),
            (
                "key.converter",
                "org.apache.kafka.connect.json.JsonConverter",
            ),
            ("key.converter.schemas.enable", "false"),
            (
                "value.converter",
                "org.apache.kafka.connect.storage.StringConverter",
            ),
            ("transforms", "t0,t1"),
            ("transforms.t0.negate", "true"),
            ("transforms.t1.route.topic.replacement", "all"),
            ("predicates.p.pattern", "shop.*"),
        ] {
            assert_eq!(
                found.settings.get(name).map(String::as_str),
                Some(value),
                "{name}"
            );
        }
    }

    #[test]
    fn properties_may_be_latin_1_but_json_may_not() {
        let path =
            std::env::temp_dir().join(format!("outbox-tailer-latin1-{}", std::process::id()));
        let file = |line: &[u8]| {
            [
                format!("connector.class={CLASS}\nname=shop\n").as_bytes(),
                line,
            ]
            .concat()
        };
        std::fs::write(&path, file(b"# f\xfcr den Shop\n")).unwrap();
        assert_eq!(read(&path, None).unwrap().settings["name"], "shop");
        std::fs::write(&path, file(b"slot.name=b\xfccher\n")).unwrap();
        assert_eq!(read(&path, None).unwrap().settings["slot.name"], "bücher");
        std::fs::write(&path, b"{\"name\": \"b\xfccher\"}").unwrap();
        let error = read(&path, None).err().unwrap().line();
        assert!(
            error.contains("line 1") && error.contains("UTF-8"),
            "{error}"
        );
        std::fs::write(
            &path,
            format!("\u{feff}{{\"config\": {{\"connector.class\": \"{CLASS}\"}}}}"),
        )
        .unwrap();
        assert_eq!(
            read(&path, None).unwrap().settings["connector.class"],
            CLASS
        );
        std::fs::remove_file(&path).unwrap();
    }
}
