//! The layers of the configuration, from the lowest: defaults, file, environment and flags.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::validation::{
    did_you_mean, is_listed, reject_if, reject_with_hint, shortened, usage_error,
};
use super::{connection, text};
use crate::core::quote;
use crate::error::Result;

/// The lowest layer. A key that is not listed is optional.
const DEFAULTS: &str = r#"
outbox = []

[postgres]
slot = "outbox_tailer"
publication = "outbox_tailer"
row_filter = false
messages_from_any_role = false
accept_partitions_on_14 = false
silence_timeout_ms = 30_000

[kafka]
brokers = ""
delivery = "at_least_once"
transactional_id_prefix = "outbox-tailer"
properties = {}
topics_max = 1000

[schema_registry]
url = ""
timeout_ms = 10_000
refresh_interval_ms = 60_000
application_encrypts = false

[witness]
kind = "kafka"

[worker]
window_events = 16_000
window_bytes = 16_777_216
streaming = true
streaming_buffer_bytes = 8_388_608
update_buffer_bytes = 16_777_216
position_interval_ms = 100
idle_interval_ms = 10_000
shutdown_timeout_ms = 10_000
reconnect_max_ms = 10_000
exit_on_refusal = false
wait_for_takeover = false
watermark_interval_ms = 60_000
set_aside_max_events = 10_000
set_aside_max_bytes = 1_073_741_824

[observe]
listen = "127.0.0.1:9464"
traces = false

[prune]
verify = true
compare_values = true

[recover]
automatic = false
max_per_day = 20
"#;

/// The keys that environment variables can set: a section, its keys whose variable is taken as text,
/// and those whose variable is a TOML value, such as a number, `true` or `{ "linger.ms" = 5 }`.
const VARIABLES: &[(&str, &str, &str)] = &[
    (
        "postgres",
        "url url_file user_file password password_file tls_mode tls_ca_file tls_certificate_file tls_key_file slot publication worker_role",
        "password_command row_filter updates messages_from_any_role accept_partitions_on_14 failover connect_timeout_ms silence_timeout_ms receive_buffer_bytes",
    ),
    (
        "schema_registry",
        "url user password password_file token token_file tls_ca_file tls_certificate_file tls_key_file",
        "headers timeout_ms refresh_interval_ms key_length_prefix application_encrypts",
    ),
    ("", "", "outbox"),
    ("witness", "kind topic file", ""),
    (
        "worker",
        "instance",
        "window_events window_bytes streaming streaming_buffer_bytes update_buffer_bytes position_interval_ms idle_interval_ms shutdown_timeout_ms reconnect_max_ms exit_on_refusal wait_for_takeover watermark_interval_ms row_bytes_max set_aside_max_events set_aside_max_bytes",
    ),
    (
        "observe",
        "listen runbook_url",
        "status_page traces wal_budget_bytes",
    ),
    ("prune", "retention", "verify compare_values"),
    ("recover", "", "automatic max_per_day"),
    ("verify", "interval", "rate"),
    (
        "kafka",
        "brokers delivery sender partitioner transactional_id_prefix sasl_password sasl_password_file oauth_token_file",
        "oauth_token_command properties producers topics_max new_topics",
    ),
];

/// The variables that are named after a flag, each with the key that it sets, in the order of
/// [`Overrides`]. The key's own variable takes precedence.
pub(super) const FLAGS: [(&str, Key); 5] = [
    ("DATABASE_URL", ("postgres", "url")),
    ("BROKERS", ("kafka", "brokers")),
    ("SLOT", ("postgres", "slot")),
    ("PUBLICATION", ("postgres", "publication")),
    ("EXIT_ON_REFUSAL", ("worker", "exit_on_refusal")),
];
/// The variables that the argument parser reads, which are not configuration keys.
pub(super) const COMMAND_LINE: &[&str] = &["CONFIG", "LOG", "LOG_FORMAT"];

/// Groups of keys that provide the same secret. If a layer sets one key of a group, all keys of
/// that group in lower layers are ignored.
const SECRETS: [(&str, &str); 7] = [
    ("postgres", "url url_file"),
    ("postgres", "user_file"),
    ("postgres", "password password_file password_command"),
    ("kafka", "sasl_password sasl_password_file"),
    ("kafka", "oauth_token_file oauth_token_command"),
    ("schema_registry", "password password_file"),
    ("schema_registry", "token token_file"),
];

pub(super) const ENV_PREFIX: &str = "OUTBOX_TAILER_";

const DEFAULT_FILE: &str = "outbox-tailer.toml";
/// The directories to search, in order. Packages install the file in the second one.
pub(crate) const SEARCH_DIRECTORIES: [&str; 2] = [".", "/etc/outbox-tailer"];

/// A section and the name of a key in it.
type Key = (&'static str, &'static str);
/// The settings from the environment or from the flags, each with the name of its variable or flag.
type Layer = BTreeMap<Key, (Value, String)>;
/// The values that override the file, by their dotted path.
pub(super) type Origins = BTreeMap<String, Origin>;

/// The variable or flag that has set a value.
#[derive(Clone)]
pub(super) struct Origin {
    pub name: String,
    pub is_empty: bool,
}

/// Values from the command line, which override the environment and the file.
#[derive(Debug, Default, Clone)]
pub struct Overrides {
    pub url: Option<String>,
    pub brokers: Option<String>,
    pub slot: Option<String>,
    pub publication: Option<String>,
    pub exit_on_refusal: bool,
}

/// Returns the process environment. Invalid UTF-8 becomes U+FFFD, which is rejected later in the
/// variables that are used.
pub(crate) fn environment() -> impl Iterator<Item = (String, String)> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    std::env::vars_os().map(move |(name, value)| (text(name), text(value)))
}

/// Returns each key that a variable can set, and whether the variable is taken as text.
pub(super) fn variables() -> Vec<(Key, bool)> {
    let mut all = Vec::new();
    for &(section, text, literal) in VARIABLES {
        for (keys, is_text) in [(text, true), (literal, false)] {
            all.extend(keys.split_whitespace().map(|key| ((section, key), is_text)));
        }
    }
    all
}

/// Returns the name of a key's variable.
pub(super) fn env_name((section, key): (&str, &str)) -> String {
    ENV_PREFIX.to_owned()
        + format!("{section}_{key}")
            .to_uppercase()
            .trim_start_matches('_')
}

/// Returns the configuration file in the first directory that has one, unless flags or environment
/// variables specify both PostgreSQL and Kafka. Such a configuration is complete, and a file that
/// happens to be present must not change it.
///
/// Fails if another user could have written the file.
pub(crate) fn find_config_file(
    folders: &[&str],
    env: &[(String, String)],
    flags: &Overrides,
) -> Result<Option<PathBuf>> {
    let (mut has_url, mut has_brokers) = (flags.url.is_some(), flags.brokers.is_some());
    for (name, value) in env.iter().filter(|(_, value)| !value.is_empty()) {
        match name.strip_prefix(ENV_PREFIX) {
            Some("POSTGRES_URL" | "POSTGRES_URL_FILE" | "DATABASE_URL") => has_url = true,
            Some("KAFKA_BROKERS" | "BROKERS") => has_brokers = !value.trim().is_empty(),
            _ => {}
        }
    }
    for folder in folders {
        let path = Path::new(folder).join(DEFAULT_FILE);
        // The owner of the directory entry matters, even if it is a symbolic link.
        let Some(entry) = path.symlink_metadata().ok().filter(|entry| !entry.is_dir()) else {
            continue;
        };
        let name = path.strip_prefix(".").unwrap_or(&path).display();
        let option = quote::option("--config", &name);
        if has_url && has_brokers {
            tracing::info!(
                "ignoring {name} because flags or environment variables specify both PostgreSQL and Kafka; pass {option} to read it"
            );
            continue;
        }
        // The file must be trusted, because it can name programs to run.
        let has_trusted_owner = [0, rustix::process::geteuid().as_raw()].contains(&entry.uid());
        reject_with_hint(
            !has_trusted_owner || path.metadata().is_ok_and(|file| file.mode() & 0o002 != 0),
            format!("configuration file {name} is owned by another user or is world-writable"),
            format!("if you trust it, pass {option}"),
        )?;
        return Ok(Some(path));
    }
    Ok(None)
}

/// Applies the sections of the file on top of the defaults.
pub(super) fn with_defaults(file: Table) -> Table {
    let mut table = DEFAULTS.parse().expect("the defaults are valid TOML");
    for (section, keys) in file {
        merge(&mut table, &section, keys);
    }
    table
}

/// Applies the environment variables to `table`, and returns the keys that they set.
pub(super) fn apply_environment(
    table: &mut Table,
    origins: &mut Origins,
    env: impl Iterator<Item = (String, String)>,
) -> Result<Vec<String>> {
    let mut layer = Layer::new();
    for (name, text) in env {
        let Some(rest) = name.strip_prefix(ENV_PREFIX) else {
            continue;
        };
        let is_named = |&(key, _): &_| FLAGS.contains(&(rest, key)) || env_name(key) == name;
        let Some((key, is_text)) = variables().into_iter().find(is_named) else {
            check_unknown_variable(&name, rest, &text)?;
            continue;
        };
        reject_if(
            text.contains(char::REPLACEMENT_CHARACTER),
            format!("environment variable {name} is not valid UTF-8"),
        )?;
        // Treat an empty value, as from `${CA:-}` in a template, as unset.
        if text.is_empty() && (key.1.ends_with("_file") || key.1 == "tls_mode") {
            continue;
        }
        let value = if is_text {
            text.into()
        } else {
            let mut literal: Table = format!("value = {text}").parse().unwrap_or_default();
            literal.remove("value").ok_or(usage_error(
                format!("environment variable {name} is not a TOML value"),
                "write a number, a boolean, an array or an inline table",
            ))?
        };
        if env_name(key) == name || !layer.contains_key(&key) {
            layer.insert(key, (value, name));
        }
    }
    // Each layer is flattened by itself, or one dotted key would replace all that share its first word.
    if let Some(Value::Table(kafka)) = table.get_mut("kafka") {
        for (key, value) in kafka {
            join_dotted_names(key, value)?;
        }
    }
    let mut names = Vec::new();
    for ((section, key), (value, _)) in &mut layer {
        join_dotted_names(key, value)?;
        names.push(dotted(section, key));
    }
    apply_layer(table, origins, layer);
    Ok(names)
}

pub(super) fn apply_flags(table: &mut Table, origins: &mut Origins, flags: Overrides) {
    let text = [flags.url, flags.brokers, flags.slot, flags.publication];
    let values = text.into_iter().map(|text| text.map(Value::String));
    let values = values.chain([flags.exit_on_refusal.then_some(true.into())]);
    let given = values.zip(FLAGS).filter_map(|(value, (name, key))| {
        let flag = format!("--{}", name.to_lowercase().replace('_', "-"));
        Some((key, (value?, flag)))
    });
    apply_layer(table, origins, given.collect());
}

/// Handles an unknown variable. It is an error if its name starts with a section name, because that
/// is probably a typo. Otherwise it is ignored.
fn check_unknown_variable(name: &str, rest: &str, value: &str) -> Result<()> {
    if is_kubernetes_service_variable(rest, value) || COMMAND_LINE.contains(&rest) {
        return Ok(());
    }
    let has_section = VARIABLES
        .iter()
        .any(|&(section, ..)| name.starts_with(&env_name((section, ""))) && !section.is_empty());
    let known = Vec::from_iter(variables().into_iter().map(|(key, _)| env_name(key)));
    let unknown = format!("unknown environment variable {}", shortened(name));
    let hint = did_you_mean(name, &known.join(" "));
    reject_with_hint(has_section || rest.starts_with("OUTBOX"), &unknown, hint)?;
    tracing::warn!("ignoring {unknown}");
    Ok(())
}

/// Returns whether Kubernetes generated this variable. A pod gets variables for each Service in its
/// namespace (Kubernetes documentation, "Service", "Environment variables"): `..._SERVICE_HOST`,
/// `..._SERVICE_PORT`, `..._SERVICE_PORT_<NAME>`, `..._PORT`, and `..._PORT_<NUMBER>_TCP` with an
/// optional `_PROTO`, `_PORT` or `_ADDR`.
fn is_kubernetes_service_variable(rest: &str, value: &str) -> bool {
    let words = Vec::from_iter(rest.split('_'));
    match words[..] {
        [.., "SERVICE", "HOST"] => true,
        _ if words.windows(2).any(|pair| pair == ["SERVICE", "PORT"]) => true,
        [.., "PORT", port, protocol, "PROTO" | "PORT" | "ADDR"] | [.., "PORT", port, protocol]
            if port.parse::<u16>().is_ok() && matches!(protocol, "TCP" | "UDP" | "SCTP") =>
        {
            true
        }
        // Kubernetes sets `..._PORT` to a URL. A plain number means that a user set it.
        [.., "PORT"] => value.contains("://"),
        _ => false,
    }
}

/// Returns whether this setting provides the secret of a group in [`SECRETS`]. A connection string can contain several.
fn provides(key: &str, value: &Value, group: &str) -> bool {
    let url = match (key, value.as_str()) {
        (_, Some("")) => return false,
        _ if is_listed(group, key) => return true,
        ("url", Some(url)) => url.to_owned(),
        // Validation reports a file that cannot be read.
        ("url_file", Some(path)) => text::read(Path::new(path), key).unwrap_or_default(),
        _ => return false,
    };
    let url = connection::split(&url).unwrap_or_default();
    let has = |name| url.last(name).is_some_and(|value| !value.is_empty());
    (is_listed(group, "password") && (has("password") || has("passfile")))
        || (group == "user_file" && (has("user") || has("username")))
}

fn apply_layer(table: &mut Table, origins: &mut Origins, layer: Layer) {
    for (section, group) in SECRETS {
        if layer
            .iter()
            .any(|((of, key), (value, _))| *of == section && provides(key, value, group))
            && let Some(Value::Table(lower)) = table.get_mut(section)
        {
            lower.retain(|key, _| !is_listed(group, key));
        }
    }
    for ((section, key), (value, name)) in layer {
        // An empty URL stays an error: the lower layer's might be another role's or another server's.
        if value.as_str() == Some("")
            && key != "url"
            && SECRETS.iter().any(|(_, group)| is_listed(group, key))
        {
            continue;
        }
        for (path, value) in leaves(dotted(section, key), &value) {
            let (name, is_empty) = (name.clone(), value.as_str() == Some(""));
            origins.insert(path, Origin { name, is_empty });
        }
        match table.get_mut(section) {
            _ if section.is_empty() => merge(table, key, value),
            Some(Value::Table(keys)) => merge(keys, key, value),
            _ => {} // deserialization reports a section that is not a table
        }
    }
}

/// Returns the path of `key` in the table at `parent`, which is empty for the root.
pub(super) fn dotted(parent: &str, key: &str) -> String {
    match parent {
        "" => key.to_owned(),
        _ => format!("{parent}.{key}"),
    }
}

/// Returns the value at `path`, or all values inside it if it is a table, each with its own path.
pub(super) fn leaves(path: String, value: &Value) -> Vec<(String, &Value)> {
    match value {
        Value::Table(table) => table
            .iter()
            .flat_map(|(key, value)| leaves(dotted(&path, key), value))
            .collect(),
        _ => vec![(path, value)],
    }
}

/// Sets a key. Tables are merged, so that overriding one property does not remove authentication or
/// TLS settings.
fn merge(table: &mut Table, key: &str, value: Value) {
    match (table.get_mut(key), value) {
        (Some(Value::Table(lower)), Value::Table(value)) => lower.extend(value),
        (_, value) => drop(table.insert(key.to_owned(), value)),
    }
}

/// Flattens the Kafka settings under `key` of `[kafka]`. TOML parses an unquoted `linger.ms = 5` as a
/// nested table, but it must mean the same as `"linger.ms" = 5`.
fn join_dotted_names(key: &str, value: &mut Value) -> Result<()> {
    let (key, properties) = match key {
        "properties" => (key, Some(value)),
        "new_topics" => ("new_topics.settings", value.get_mut("settings")),
        _ => (key, None),
    };
    let Some(Value::Table(properties)) = properties else {
        return Ok(());
    };
    let mut left = Vec::from_iter(std::mem::take(properties));
    while let Some((name, value)) = left.pop() {
        if let Value::Table(inner) = value {
            left.extend(
                inner
                    .into_iter()
                    .map(|(part, value)| (format!("{name}.{part}"), value)),
            );
        } else {
            let problem = format!("kafka.{key}: {} is set twice", shortened(&name));
            reject_if(properties.insert(name, value).is_some(), problem)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::super::parse;
    use super::super::tests::{BASE, error_of, with};
    use super::*;

    #[test]
    fn the_default_file_is_used_only_if_needed_and_trusted() {
        let folder =
            std::env::temp_dir().join(format!("outbox-tailer-beside-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let find = |env: &[(&str, &str)], flags: &Overrides| {
            let env = env.iter().map(|&(name, value)| (name.into(), value.into()));
            find_config_file(&[folder.to_str().unwrap()], &Vec::from_iter(env), flags)
        };
        let none = Overrides::default();
        assert_eq!(find(&[], &none).unwrap(), None);
        let in_both =
            || find_config_file(&["/nowhere", folder.to_str().unwrap()], &[], &none).unwrap();
        assert_eq!(in_both(), None);
        let file = folder.join(DEFAULT_FILE);
        std::fs::write(&file, "").unwrap();
        assert_eq!(find(&[], &none).unwrap(), Some(file.clone()));
        assert_eq!(in_both(), Some(file.clone()));
        let url = ("OUTBOX_TAILER_POSTGRES_URL", "postgres://u@h/d");
        assert_eq!(find(&[url], &none).unwrap(), Some(file.clone()));
        assert_eq!(
            find(&[url, ("OUTBOX_TAILER_KAFKA_BROKERS", "")], &none).unwrap(),
            Some(file.clone())
        );
        assert_eq!(
            find(&[url, ("OUTBOX_TAILER_BROKERS", "k")], &none).unwrap(),
            None
        );
        let flags = Overrides {
            brokers: Some("k".to_owned()),
            ..Overrides::default()
        };
        assert_eq!(find(&[url], &flags).unwrap(), None);
        // A world-writable directory is accepted, but a world-writable file is not.
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o777)).unwrap();
        assert_eq!(find(&[], &none).unwrap(), Some(file.clone()));
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o666)).unwrap();
        assert!(find(&[], &none).unwrap_err().line().contains("--config"));
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn the_environment_wins_over_the_file_and_is_taken_literally() {
        let env = [
            ("OUTBOX_TAILER_KAFKA_BROKERS", "other:1"),
            ("OUTBOX_TAILER_POSTGRES_PASSWORD", "a$HOME$b"),
            ("PGHOST", "10.9.9.9"),
        ];
        let config = with(BASE, &env).unwrap();
        assert_eq!(config.kafka.brokers, "other:1");
        assert_eq!(config.postgres.password().unwrap().unwrap(), b"a$HOME$b");
    }

    /// The configured password files do not exist, so reading one would fail.
    #[test]
    fn a_secret_in_a_higher_layer_overrides_every_source_in_lower_layers() {
        let file = "[postgres]\nurl = 'postgres://u@localhost/db'\npassword_file = '/no/file'\n[kafka]\nbrokers = 'b:9092'\nsasl_password_file = '/no/file'\nproperties.security.protocol = 'SASL_SSL'\n";
        let postgres = |env: &[(&str, &str)], flags: &Overrides| {
            let env = env
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let config = parse(Some(file), "c.toml".to_owned(), env, flags).unwrap();
            config
                .postgres
                .password()
                .ok()
                .flatten()
                .map(|secret| String::from_utf8(secret).unwrap())
        };
        let none = Overrides::default();
        let url = |url: &str| Overrides {
            url: Some(url.to_owned()),
            ..Overrides::default()
        };
        assert_eq!(postgres(&[], &none), None);
        for (name, value) in [
            ("OUTBOX_TAILER_POSTGRES_PASSWORD", "new"),
            ("OUTBOX_TAILER_POSTGRES_URL", "postgres://u:new@h/db"),
            ("OUTBOX_TAILER_POSTGRES_URL", "host=h user=u password=new"),
            (
                "OUTBOX_TAILER_DATABASE_URL",
                "jdbc:postgresql://h/db?user=u&password=new",
            ),
        ] {
            assert_eq!(
                postgres(&[(name, value)], &none).as_deref(),
                Some("new"),
                "{name}={value}"
            );
        }
        assert_eq!(
            postgres(&[], &url("postgres://u:new@h/db")).as_deref(),
            Some("new")
        );
        let env = [("OUTBOX_TAILER_POSTGRES_PASSWORD", "old")];
        assert_eq!(
            postgres(&env, &url("postgres://u:new@h/db")).as_deref(),
            Some("new")
        );
        // A layer without a password keeps the password setting of the lower layers.
        assert_eq!(
            postgres(&env, &url("postgres://u@h/db")).as_deref(),
            Some("old")
        );
        for (name, value) in [
            ("OUTBOX_TAILER_POSTGRES_URL", "postgres://u@h/db"),
            ("OUTBOX_TAILER_POSTGRES_PASSWORD", ""),
        ] {
            assert_eq!(postgres(&[(name, value)], &none), None, "{name}");
        }
        let kafka = with(file, &[("OUTBOX_TAILER_KAFKA_SASL_PASSWORD", "new")])
            .unwrap()
            .kafka;
        assert_eq!(kafka.sasl_password().unwrap().unwrap().reveal(), "new");
        assert!(with(file, &[]).unwrap().kafka.sasl_password().is_err());
    }

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        for service in [
            "",
            "KAFKA_",
            "KAFKA_HEADLESS_",
            "POSTGRES_",
            "POSTGRESQL_",
            "WORKER_",
            "OUTBOX_",
            "CONFIG_",
        ] {
            for (rest, value) in [
                ("SERVICE_HOST", "10.0.0.7"),
                ("SERVICE_PORT", "9092"),
                ("SERVICE_PORT_TCP_CLIENT", "9092"),
                ("PORT", "tcp://10.0.0.7:9092"),
                ("PORT_9092_TCP", "tcp://10.0.0.7:9092"),
                ("PORT_9092_TCP_PROTO", "tcp"),
                ("PORT_9092_TCP_PORT", "9092"),
                ("PORT_9092_TCP_ADDR", "10.0.0.7"),
                ("PORT_53_UDP_ADDR", "10.0.0.7"),
            ] {
                let name = format!("OUTBOX_TAILER_{service}{rest}");
                assert!(
                    is_kubernetes_service_variable(&name[ENV_PREFIX.len()..], value),
                    "{name}"
                );
                assert!(with(BASE, &[(&name, value)]).is_ok(), "{name}");
            }
        }
        // A user might set these by analogy with other programs, so they are errors.
        for name in [
            "KAFKA_PORT",
            "POSTGRES_PORT",
            "POSTGRES_HOST",
            "KAFKA_PORT_9092",
            "KAFKA_PORT_X_TCP",
        ] {
            let message = error_of(BASE, &[(&format!("OUTBOX_TAILER_{name}"), "9092")]);
            assert!(
                message.contains("unknown environment variable"),
                "{message}"
            );
        }
    }

    #[test]
    fn variables_may_have_the_names_of_flags_and_the_longer_name_wins() {
        let flags = [
            ("OUTBOX_TAILER_DATABASE_URL", "postgres://u@other/db"),
            ("OUTBOX_TAILER_BROKERS", "other:1"),
            ("OUTBOX_TAILER_SLOT", "short"),
            ("OUTBOX_TAILER_PUBLICATION", "short"),
            ("OUTBOX_TAILER_EXIT_ON_REFUSAL", "true"),
        ];
        let config = with(BASE, &flags).unwrap();
        assert_eq!(config.postgres.url.get_hosts().len(), 1);
        assert_eq!(
            format!("{:?}", config.postgres.url.get_hosts()[0]),
            "Tcp(\"other\")"
        );
        assert_eq!(
            (config.kafka.brokers.as_str(), config.postgres.slot.as_str()),
            ("other:1", "short")
        );
        assert_eq!(
            (
                config.postgres.publication.as_str(),
                config.worker.exit_on_refusal
            ),
            ("short", true)
        );
        for order in [[0, 1], [1, 0]] {
            let both = [
                ("OUTBOX_TAILER_SLOT", "short"),
                ("OUTBOX_TAILER_POSTGRES_SLOT", "long"),
            ];
            assert_eq!(
                with(BASE, &order.map(|i| both[i])).unwrap().postgres.slot,
                "long"
            );
        }
    }

    #[test]
    fn a_very_long_unknown_name_is_rejected_quickly() {
        let began = std::time::Instant::now();
        let message = error_of(
            BASE,
            &[(&format!("OUTBOX_TAILER_KAFKA_{}", "A".repeat(100_000)), "x")],
        );
        assert!(
            message.contains("unknown environment variable OUTBOX_TAILER_KAFKA_AAA")
                && message.len() < 4000,
            "{message}"
        );
        let message = error_of(&format!("{BASE}{} = 1\n", "a".repeat(100_000)), &[]);
        assert!(
            message.contains("unknown field `aaa") && message.len() < 4000,
            "{message}"
        );
        assert!(
            began.elapsed() < std::time::Duration::from_secs(1),
            "{:?}",
            began.elapsed()
        );
    }

    #[test]
    fn a_variable_with_invalid_utf8_is_reported() {
        let message = error_of(BASE, &[("OUTBOX_TAILER_POSTGRES_PASSWORD", "p\u{fffd}")]);
        assert_eq!(
            message,
            "environment variable OUTBOX_TAILER_POSTGRES_PASSWORD is not valid UTF-8"
        );
        assert!(with(BASE, &[("OUTBOX_TAILER_THEIRS", "\u{fffd}")]).is_ok());
    }

    #[test]
    fn property_names_may_be_unquoted() {
        let file = format!(
            "{BASE}[kafka.properties]\nsecurity.protocol = 'SSL'\n'linger.ms' = 5\nssl.ca.location = '/ca'\n"
        );
        let properties = with(&file, &[]).unwrap().kafka.properties;
        assert_eq!(properties["security.protocol"], "SSL");
        assert_eq!(
            (
                properties["linger.ms"].as_str(),
                properties["ssl.ca.location"].as_str()
            ),
            ("5", "/ca")
        );
        let twice = format!("{BASE}[kafka.properties]\nlinger.ms = 1\n'linger.ms' = 5\n");
        assert!(error_of(&twice, &[]).contains("linger.ms is set twice"));
    }

    #[test]
    fn a_variable_overrides_only_the_properties_that_it_contains() {
        let file = format!("{BASE}[kafka.properties]\ncompression.type = 'lz4'\nlinger.ms = 1\n");
        let variable = "{ compression.level = 3, 'linger.ms' = 5 }";
        let config = with(&file, &[("OUTBOX_TAILER_KAFKA_PROPERTIES", variable)]).unwrap();
        let values = Vec::from_iter(config.kafka.properties.values());
        assert_eq!(values, ["3", "lz4", "5"]);
    }

    #[test]
    fn settings_of_new_topics_are_written_like_properties() {
        let file = |settings| format!("{BASE}[kafka.new_topics]\nsettings = {{ {settings} }}\n");
        let config = with(&file("retention.ms = 5, preallocate = true"), &[]).unwrap();
        let settings = config.kafka.new_topics.unwrap().settings;
        assert_eq!(settings["retention.ms"], "5");
        assert_eq!(settings["preallocate"], "true");
        assert!(error_of(&file("a = [1]"), &[]).contains("a must be a string, a number"));
    }

    #[test]
    fn an_error_names_the_variable_that_overrides_the_file() {
        for name in [
            "DATABASE_URL",
            "POSTGRES_URL",
            "BROKERS",
            "SLOT",
            "OBSERVE_LISTEN",
        ] {
            let name = format!("{ENV_PREFIX}{name}");
            let message = error_of(BASE, &[(&name, "")]);
            assert!(
                message.contains(&format!("{name}, which is set but empty")),
                "{message}"
            );
            let message = error_of(BASE, &[(&name, "a b")]);
            assert!(message.ends_with(&format!("correct {name}")), "{message}");
        }
    }
}
