//! Completes the settings that the user has given to a configuration with a new `[[outbox]]` section,
//! and writes it without their secrets.

use std::io::Write as _;
use std::path::Path;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio_postgres::config::{ChannelBinding, Host};
use toml::{Table, Value};

use super::layers::{ENV_PREFIX, Overrides, dotted};
use super::masking::masked;
use super::validation::is_listed;
use super::{Config, Merged, PostgresConfig, environment};
use crate::error::{Error, Result};

/// The characters that are encoded in the parts of a URL.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');
/// The keys that the written `postgres.url` replaces, and those that belong to one role's login.
const URL_KEYS: &str = "postgres.url postgres.url_file postgres.user_file postgres.password";
const LOGIN_KEYS: &str = "postgres.password_file postgres.password_command";
/// The line of `[worker]` with which a worker can start before the takeover.
pub(crate) const WAIT_FOR_TAKEOVER: &str = "wait_for_takeover = true";
const PASSWORD_HINT: &str =
    "# the password comes from ~/.pgpass, OUTBOX_TAILER_POSTGRES_PASSWORD or password_file";
/// The settings that production usually needs: a section, a key, and its value and purpose.
const PRODUCTION: [[&str; 3]; 4] = [
    [
        "postgres",
        "worker_role",
        r#""tailer"  # is granted what the worker needs; let the worker log in as it"#,
    ],
    [
        "prune",
        "retention",
        r#""7d"  # deletes the rows of published events"#,
    ],
    [
        "verify",
        "interval",
        r#""auto"  # compares new rows with Kafka"#,
    ],
    [
        "outbox",
        "on_poison",
        r#""park_key"  # without it, an unpublishable event halts the worker"#,
    ],
];

/// The settings from the file, the environment and the flags.
pub(crate) struct Draft(Merged);

/// The text of a configuration, and what it lacks.
#[derive(Default)]
pub(crate) struct DraftFile {
    pub text: String,
    /// The same text, with a comment for each setting that production usually needs.
    pub with_hints: String,
    /// The given settings that are left out, because they might be secret.
    pub withheld: Vec<String>,
    /// The variable that would override its `postgres.url`.
    pub url_variable: Option<String>,
}

impl DraftFile {
    /// Appends a section, unless it has no lines. `heading` includes the brackets.
    fn add_section(&mut self, heading: &str, lines: &[String]) {
        let is_missing = |key: &str| !lines.iter().any(|line| line.contains(&format!("{key} = ")));
        let hints = PRODUCTION
            .iter()
            .filter(|[section, key, _]| {
                *section == heading.trim_matches(['[', ']']) && is_missing(key)
            })
            .map(|[_, key, value]| format!("# {key} = {value}"));
        let hinted = Vec::from_iter(lines.iter().cloned().chain(hints));
        for (text, lines) in [(&mut self.text, lines), (&mut self.with_hints, &*hinted)] {
            if !lines.is_empty() {
                let gap = if text.is_empty() { "" } else { "\n" };
                *text += &format!("{gap}{heading}\n{}\n", lines.join("\n"));
            }
        }
    }
}

impl Draft {
    pub(crate) fn read(file: Option<&Path>, flags: &Overrides) -> Result<Self> {
        Merged::read(file, environment(), flags).map(Draft)
    }

    #[cfg(test)]
    pub(crate) fn parse(file: &str) -> Self {
        let flags = &Overrides::default();
        Draft(Merged::new(Some(file), String::new(), std::iter::empty(), flags).unwrap())
    }

    /// Returns the configuration that has these lines in `[kafka]`, and those as its only `[[outbox]]`.
    pub(crate) fn config(&self, kafka: &[String], outbox: &[String]) -> Result<Config> {
        let mut merged = self.0.clone();
        if let Some(Value::Table(section)) = merged.table.get_mut("kafka") {
            section.extend(parse(kafka)?);
        }
        let outboxes = Value::from(vec![parse(outbox)?]);
        merged.table.insert("outbox".to_owned(), outboxes);
        merged.validate()
    }

    /// Writes the configuration that [`Draft::config`] returns, for a login as `role`.
    pub(crate) fn file(
        &self,
        postgres: &PostgresConfig,
        role: &str,
        kafka: &[String],
        outbox: &[String],
    ) -> Result<DraftFile> {
        let (postgres, replaced) = (postgres.reread()?, parse(kafka)?);
        let keeps_login = postgres.url.get_user() == Some(role);
        let origin = self.0.lines.origins.get("postgres.url");
        let mut file = DraftFile {
            url_variable: (origin.map(|origin| origin.name.clone()))
                .filter(|name| name.starts_with(ENV_PREFIX) && !keeps_login),
            ..DraftFile::default()
        };
        let mut sections = Vec::from_iter(self.0.table.iter().filter(|(_, keys)| keys.is_table()));
        sections.sort_by_key(|(name, _)| (*name != "postgres", *name != "kafka"));
        for (section, keys) in sections {
            let (mut lines, mut has_password) = (Vec::new(), false);
            if section == "postgres" {
                lines.push(format!("url = {}", Value::from(url(&postgres, role))));
            }
            for (key, value) in keys.as_table().into_iter().flatten() {
                let path = dotted(section, key);
                let is_replaced = is_listed(URL_KEYS, &path)
                    || (is_listed(LOGIN_KEYS, &path) && !keeps_login)
                    || (section == "kafka" && replaced.contains_key(key))
                    || path == "worker.wait_for_takeover";
                if !is_replaced {
                    let before = lines.len();
                    self.add_given(&path, key, value, &mut lines, &mut file.withheld);
                    has_password |= is_listed(LOGIN_KEYS, &path) && lines.len() > before;
                }
            }
            let needs_password = !has_password && (postgres.has_password() || !keeps_login);
            match section.as_str() {
                "postgres" if needs_password => lines.push(PASSWORD_HINT.to_owned()),
                "kafka" => lines.extend_from_slice(kafka),
                "worker" => lines.push(WAIT_FOR_TAKEOVER.to_owned()),
                _ => {}
            }
            file.add_section(&format!("[{section}]"), &lines);
        }
        file.add_section("[[outbox]]", outbox);
        Ok(file)
    }

    /// Adds a line for each value at or below `path` that is not a default. `key` is its TOML key.
    fn add_given(
        &self,
        path: &str,
        key: &str,
        value: &Value,
        lines: &mut Vec<String>,
        withheld: &mut Vec<String>,
    ) {
        if let Value::Table(table) = value {
            for (name, value) in table {
                let key = format!("{key}.{}", Value::from(&**name));
                self.add_given(&dotted(path, name), &key, value, lines, withheld);
            }
        } else if self.0.lines.place(path).is_none() {
            // The default applies.
        } else if masked(path, value) == *value {
            lines.push(format!("{key} = {value}"));
        } else {
            lines.push(format!("# {key} is not shown, because it might be secret"));
            withheld.push(path.to_owned());
        }
    }
}

/// Writes a configuration to a file that must not exist yet.
pub(crate) fn write_new(path: &Path, text: &str) -> Result<()> {
    std::fs::File::create_new(path)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(|e| Error::usage(format!("could not write {}", path.display())).with_source(e))
}

fn parse(lines: &[String]) -> Result<Table> {
    let invalid = |e| Error::bug("the generated settings are not valid TOML").with_source(e);
    lines.join("\n").parse().map_err(invalid)
}

/// Rebuilds the connection string for `role`, from the parameters that are known not to be secret.
fn url(postgres: &PostgresConfig, role: &str) -> String {
    let encode = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
    let path = |file: &Path| encode(&file.to_string_lossy());
    let (url, tls) = (&postgres.url, &postgres.tls);
    let hosts = url.get_hosts().iter().enumerate().map(|(at, host)| {
        let ports = url.get_ports();
        let port = ports.get(at).or(ports.first()).unwrap_or(&5432);
        match host {
            Host::Tcp(address) if address.contains(':') => format!("[{address}]:{port}"),
            Host::Tcp(name) => format!("{name}:{port}"),
            Host::Unix(socket) => format!("{}:{port}", path(socket)),
        }
    });
    let requires_binding = url.get_channel_binding() == ChannelBinding::Require;
    let parameters = [
        ("sslmode", tls.mode.map(|mode| mode.to_string())),
        ("sslrootcert", tls.ca_file.as_deref().map(path)),
        ("sslcert", tls.certificate_file.as_deref().map(path)),
        ("sslkey", tls.key_file.as_deref().map(path)),
        (
            "channel_binding",
            requires_binding.then(|| "require".to_owned()),
        ),
        ("options", url.get_options().map(encode)),
    ];
    let parameters = parameters
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", value?)));
    let query = Vec::from_iter(parameters).join("&");
    format!(
        "postgres://{}@{}/{}{}{query}",
        encode(role),
        Vec::from_iter(hosts).join(","),
        encode(url.get_dbname().or(url.get_user()).unwrap_or_default()),
        if query.is_empty() { "" } else { "?" },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_the_given_settings_and_no_secret() {
        let draft = Draft::parse(
            r#"postgres.url = "postgres://reader:S3CR3T@db:5433,[::1]:5432/my%20shop?sslmode=require&sslpassword=S3CR3T"
               postgres.slot = "other"
               [kafka]
               brokers = "k:9092"
               partitioner = "fnv1a"
               sasl_password = "S3CR3T"
               properties = { "security.protocol" = "SASL_SSL", "sasl.mechanism" = "PLAIN", "sasl.username" = "u" }"#,
        );
        let kafka = ["partitioner = 'crc32'".to_owned()];
        let outbox = ["table = 'outbox'".to_owned()];
        let postgres = draft.config(&kafka, &outbox).unwrap().postgres;
        let file = draft
            .file(&postgres, "shop@owner", &kafka, &outbox)
            .unwrap();
        let expected = r#"[postgres]
url = "postgres://shop%40owner@db:5433,[::1]:5432/my%20shop?sslmode=require"
slot = "other"
# the password comes from ~/.pgpass, OUTBOX_TAILER_POSTGRES_PASSWORD or password_file

[kafka]
brokers = "k:9092"
properties."sasl.mechanism" = "PLAIN"
# properties."sasl.username" is not shown, because it might be secret
properties."security.protocol" = "SASL_SSL"
# sasl_password is not shown, because it might be secret
partitioner = 'crc32'

[worker]
wait_for_takeover = true

[[outbox]]
table = 'outbox'
"#;
        assert_eq!(file.text, expected);
        assert_eq!(file.withheld.len(), 2);

        let enable = |text: String, [_, key, _]: [&str; 3]| {
            text.replace(&format!("# {key} = "), &format!("{key} = "))
        };
        let production = Draft::parse(&PRODUCTION.into_iter().fold(file.with_hints, enable));
        let config = production.config(&[], &outbox).unwrap();
        assert!(config.worker.wait_for_takeover && config.postgres.worker_role.is_some());
        assert!(config.prune.retention.is_some() && config.verify.is_some());
    }
}
