//! Parses the files that can hold a connector's configuration: Kafka Connect's JSON and properties,
//! Strimzi's `KafkaConnector`, and Debezium Server's `application.properties`, environment
//! variables or `DebeziumServer` resource.

use std::path::Path;

use serde_json::Value;

use super::settings::ConnectSettings;
use crate::config::{is_listed, read_text};
use crate::core::Diagnostic;
use crate::core::convert::{MalformedEscape, parse_properties};
use crate::error::{Error, Result};

/// The variables that Debezium's image accepts without the `CONNECT_` prefix.
const VARIABLES: &str = "BOOTSTRAP_SERVERS KEY_CONVERTER VALUE_CONVERTER";
/// The parts of a record, each of which has a converter.
const PARTS: [&str; 3] = ["key", "value", "header"];

/// The hint for a file in which no connector is found.
const FORMATS: &str = "provide Kafka Connect JSON (without comments, as GET /connectors/NAME returns it) or properties, \
    a Strimzi KafkaConnector (YAML without tabs), or Debezium Server's properties, variables or resource";

#[derive(Default)]
pub(super) struct ConnectorFile {
    pub settings: ConnectSettings,
    /// The Connect worker's settings, or empty if they are unknown. They supply the defaults for
    /// the connector.
    pub worker: ConnectSettings,
    /// The bootstrap servers of the Connect worker or Debezium Server, if known.
    pub brokers: Option<String>,
    /// Whether the connector runs in Debezium Server, whose Kafka sink passes neither the partition nor
    /// the timestamp to the producer (`KafkaChangeConsumer`).
    pub is_server: bool,
}

/// Reads the connector from `path`, and the Connect worker's settings from `worker` if given. It is
/// a configuration error if a file is unreadable, if `path` does not define exactly one connector,
/// or if `worker` sets no key converter.
pub(super) fn read(path: &Path, worker: Option<&Path>) -> Result<ConnectorFile> {
    let text = read_text(path, "connector file")?;
    let mut connector = parse(&text).map_err(|why| invalid(path, why))?;
    if let Some(path) = worker {
        let text = read_text(path, "--worker file")?;
        connector.worker = parse_worker(&text).map_err(|why| invalid(path, why))?;
        connector.brokers = connector
            .worker
            .get("bootstrap.servers")
            .cloned()
            .or(connector.brokers);
    }
    Ok(connector)
}

/// Reports a problem with the content of a file.
pub(super) fn invalid(path: &Path, why: impl Into<Diagnostic>) -> Error {
    Error::usage(why.into().prefixed(&format!("{}: ", path.display())))
}

/// Parses a Connect worker's settings from properties, a `KafkaConnect` resource, or container
/// variables such as `CONNECT_KEY_CONVERTER`.
fn parse_worker(text: &str) -> Result<ConnectSettings, Diagnostic> {
    let has_converter = |settings: &ConnectSettings| settings.contains_key("key.converter");
    let mut found = in_yaml(text).into_iter().map(from_variables);
    let settings = match found.find(has_converter) {
        Some(settings) => settings,
        None => from_variables(properties(text)?),
    };
    if !has_converter(&settings) {
        let hint =
            "pass the Kafka Connect worker's configuration, such as connect-distributed.properties";
        return Err(Diagnostic::new("key.converter is not set in this file").with_hint(hint));
    }
    Ok(settings)
}

/// Renames the environment variables of a Kafka Connect image to the settings that they stand for.
fn from_variables(settings: ConnectSettings) -> ConnectSettings {
    let rename = |(name, value): (String, String)| match name.strip_prefix("CONNECT_") {
        Some(variable) => (dotted(variable), value),
        None if is_listed(VARIABLES, &name) => (dotted(&name), value),
        None => (name, value),
    };
    ConnectSettings(settings.0.into_iter().map(rename).collect())
}

/// Returns the name of the setting that an environment variable stands for.
fn dotted(variable: &str) -> String {
    variable.to_lowercase().replace('_', ".")
}

pub(super) fn parse(text: &str) -> Result<ConnectorFile, Diagnostic> {
    let found = if text.trim_start().starts_with(['{', '[']) {
        // serde's message gives a line and column and never a value, so it cannot leak a password.
        let invalid =
            |e| format!("invalid JSON (comments and trailing commas are not allowed): {e}");
        collect(&serde_json::from_str(text).map_err(invalid)?)
    } else {
        // Properties written with colons also parse as YAML, which strips quotes from values. Those
        // written with = do not.
        match (in_yaml(text), properties(text)) {
            (found, _) if !found.is_empty() => found,
            (_, Ok(settings)) if has_class(&settings) => vec![settings],
            (_, Err(why)) => return Err(why),
            _ => return Err(Diagnostic::new("connector.class was not found").with_hint(FORMATS)),
        }
    };
    let (found, workers): (Vec<_>, _) = found.into_iter().partition(has_class);
    let mut connectors: Vec<_> = found.into_iter().map(connector).collect::<Result<_, _>>()?;
    if connectors.len() > 1 {
        connectors.retain(|connector| is_connector(&connector.settings));
    }
    let mut connector = connectors
        .pop()
        .ok_or("the file defines no Debezium PostgreSQL connector")?;
    if !connectors.is_empty() {
        return Err(
            Diagnostic::new("the file defines several Debezium PostgreSQL connectors")
                .with_hint("put each into its own file and adopt them one at a time"),
        );
    }
    if let [worker] = &workers[..] {
        connector.brokers = worker.get("bootstrap.servers").cloned();
        connector.worker = worker.clone();
    }
    Ok(connector)
}

/// Returns whether `name` is `connector.class`, including its Debezium Server property and variable
/// forms.
fn is_class_setting(name: &str) -> bool {
    dotted(name).ends_with("connector.class")
}

fn has_class(settings: &ConnectSettings) -> bool {
    settings.keys().any(|name| is_class_setting(name))
}

fn is_connector(settings: &ConnectSettings) -> bool {
    settings.iter().any(|(name, value)| {
        is_class_setting(name) && value.trim_end().ends_with("PostgresConnector")
    })
}

fn in_yaml(text: &str) -> Vec<ConnectSettings> {
    let documents: Vec<Value> = serde_saphyr::from_multiple(text).unwrap_or_default();
    documents.iter().flat_map(collect).collect()
}

/// Collects the connector and Connect worker settings in a document. A connector can be bare,
/// wrapped in `{"name": ..., "config": {...}}`, a `KafkaConnector`, or in a list of these. A worker
/// can be a `KafkaConnect` or bare settings.
fn collect(value: &Value) -> Vec<ConnectSettings> {
    let spec = &value["spec"];
    let mut settings = ConnectSettings::default();
    let mut unwrap = |wrapper: &Value, name: &Value| {
        flatten("name", name, &mut settings);
        flatten("connector.class", &wrapper["class"], &mut settings);
        flatten("", &wrapper["config"], &mut settings);
    };
    match (value, value["kind"].as_str()) {
        (_, Some("DebeziumServer")) => add_operator_resource(spec, &mut settings),
        (_, Some("KafkaConnect")) => {
            flatten("", &spec["config"], &mut settings);
            settings.set("bootstrap.servers", text(&spec["bootstrapServers"]));
        }
        (_, Some("KafkaConnector")) => unwrap(spec, &value["metadata"]["name"]),
        _ if value["config"].is_object() => unwrap(value, &value["name"]),
        (Value::Object(object), _) => {
            if !object.iter().any(is_setting) {
                return object.values().flat_map(collect).collect();
            }
            flatten("", value, &mut settings);
            settings = from_variables(settings);
        }
        (Value::Array(items), _) => {
            settings.extend(items.iter().filter_map(variable));
            if !settings.keys().any(|name| is_variable(name)) {
                return items.iter().flat_map(collect).collect();
            }
            settings = from_variables(settings);
        }
        _ => return Vec::new(),
    }
    vec![settings]
}

/// Parses a container's environment entry, which is either `NAME=value` or an object with `name`
/// and `value`.
fn variable(entry: &Value) -> Option<(String, String)> {
    match entry.as_str().and_then(|text| text.split_once('=')) {
        Some((name, value)) => Some((name.into(), value.into())),
        None => Some((entry["name"].as_str()?.into(), text(entry.get("value")?))),
    }
}

/// Returns whether a member identifies its object as the settings of a connector, a Connect worker or
/// Debezium Server, flat or as nested YAML. A container that is merely named `debezium` does not count.
fn is_setting((key, value): (&String, &Value)) -> bool {
    let mut members = value.as_object().into_iter().flatten();
    is_variable(key)
        || is_listed("connector.class bootstrap.servers debezium.*", key)
        || (key == "debezium" && members.any(|(name, _)| name.starts_with("source")))
}

fn is_variable(name: &str) -> bool {
    is_listed("DEBEZIUM_* CONNECT_*", name) || is_listed(VARIABLES, name)
}

/// Adds the properties that Debezium's operator generates from a `DebeziumServer` resource.
fn add_operator_resource(spec: &Value, settings: &mut ConnectSettings) {
    let mut put = |name: &str, value: &Value| flatten(&format!("debezium.{name}"), value, settings);
    let (source, sink) = (&spec["source"], &spec["sink"]);
    put("source.connector.class", &source["class"]);
    put("source", &source["config"]);
    put("sink.type", &sink["type"]);
    put(&format!("sink.{}", text(&sink["type"])), &sink["config"]);
    for part in PARTS {
        for member in ["type", "config"] {
            put(&format!("format.{part}"), &spec["format"][part][member]);
        }
    }
    let mut names = Vec::new();
    for transform in spec["transforms"].as_array().into_iter().flatten() {
        let name = format!("t{}", names.len());
        for option in ["type", "predicate", "negate"] {
            put(&format!("transforms.{name}.{option}"), &transform[option]);
        }
        put(&format!("transforms.{name}"), &transform["config"]);
        names.push(name);
    }
    put("transforms", &names.into());
    for (name, predicate) in spec["predicates"].as_object().into_iter().flatten() {
        put(&format!("predicates.{name}.type"), &predicate["type"]);
        put(&format!("predicates.{name}"), &predicate["config"]);
    }
}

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
        _ => settings.set(prefix, text(value)),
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
    let mut server = ConnectSettings::default();
    for (name, value) in settings.iter() {
        // Debezium Server also reads its settings from environment variables.
        let name = if name.starts_with("DEBEZIUM_") {
            &dotted(name)
        } else {
            name
        };
        if let Some(name) = name.strip_prefix("debezium.") {
            server
                .entry(name.into())
                .or_insert(expand_placeholders(value));
        }
    }
    // A profile-specific value takes precedence, and containers run with the `prod` profile.
    for (name, value) in settings.under("%prod.debezium.").iter() {
        server.set(name, expand_placeholders(value));
    }
    let mut connector = ConnectorFile::default();
    if server.is_empty() {
        connector.settings = settings;
        return Ok(connector);
    }
    if server
        .value("sink.type")
        .is_some_and(|sink| sink != "kafka")
    {
        return Err(
            "debezium.sink.type is not kafka, and outbox-tailer publishes to Kafka only".into(),
        );
    }
    connector.is_server = true;
    connector.brokers = server.remove("sink.kafka.producer.bootstrap.servers");
    connector.settings.set("name", "in Debezium Server");
    add_converters(server.take("format."), &mut connector.settings);
    for (name, value) in server.iter() {
        let name = match name.strip_prefix("sink.kafka.producer.") {
            Some(name) => &format!("producer.override.{name}"),
            None => name.trim_start_matches("source."),
        };
        if !is_listed("sink.* format.* termination.wait*", name) {
            connector.settings.set(name, value);
        }
    }
    Ok(connector)
}

/// Maps the settings under `debezium.format.`, such as `key = json`, to converters (`ConverterBuilder`).
/// An option such as `schemas.enable` applies to all converters.
fn add_converters(mut formats: ConnectSettings, settings: &mut ConnectSettings) {
    // What remains in `formats` are the shared options.
    let parts = PARTS.map(|part| {
        (
            part,
            formats.remove(part),
            formats.take(&format!("{part}.")),
        )
    });
    for (part, format, own) in parts {
        let format = format.as_deref().unwrap_or("json").trim().to_lowercase();
        let class = match &*format {
            "json" | "jsonbytearray" => "org.apache.kafka.connect.json.JsonConverter",
            "simplestring" => "org.apache.kafka.connect.storage.StringConverter",
            "binary" => "io.debezium.converters.BinaryDataConverter",
            "clientprovided" => own.get("class").map_or("", String::as_str),
            other => other,
        };
        settings.set(format!("{part}.converter"), class);
        for (option, value) in formats.iter().chain(own.iter()) {
            settings.set(format!("{part}.converter.{option}"), value);
        }
    }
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

/// Parses Java properties. The error quotes no value, because that can be a password.
fn properties(text: &str) -> Result<ConnectSettings, Diagnostic> {
    let entries = parse_properties(text).map_err(|MalformedEscape(line)| {
        Diagnostic::new(format!(
            r"line {line}: \u is not followed by four hexadecimal digits"
        ))
        .with_hint(r"in Java properties, write a backslash as \\")
    })?;
    let mut settings = ConnectSettings::default();
    settings.extend(entries);
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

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
                .message()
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
        assert!(parse_worker("a=b\n").is_err());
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
                .message()
                .contains("publishes to Kafka only")
        );
    }

    #[test]
    fn the_format_of_one_part_is_not_an_option_of_another() {
        let settings = settings(&format!(
            "debezium.source.connector.class={CLASS}\ndebezium.format.key=avro\ndebezium.format.value=avro\n\
             debezium.format.header=json\ndebezium.format.schemas.enable=false\n"
        ));
        assert_eq!(
            settings.names("key.converter.* value.converter.*"),
            [
                "key.converter.schemas.enable",
                "value.converter.schemas.enable"
            ]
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
            (found.brokers.as_deref(), found.is_server),
            (Some("k:9092"), true)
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
    fn the_last_password_counts_and_keeps_its_surrogate_pair() {
        let settings = settings(&format!(
            "connector.class={CLASS}\ndatabase.password=old\ndatabase.password=a\\uD83D\\uDE00b\n"
        ));
        assert_eq!(settings["database.password"], "a😀b");
    }

    #[test]
    fn yaml_is_not_held_to_the_escapes_of_properties() {
        let connector = format!("connector.class: {CLASS}\ndatabase.sslrootcert: C:\\users\n");
        assert_eq!(settings(&connector)["database.sslrootcert"], r"C:\users");
        let worker = "CONNECT_KEY_CONVERTER: a\nCONNECT_PLUGIN_PATH: C:\\users\n";
        assert_eq!(parse_worker(worker).unwrap()["plugin.path"], r"C:\users");
    }
}
