//! Builds the validated configuration from the file, the environment and the flags.
//!
//! A flag overrides an `OUTBOX_TAILER_...` variable, which overrides the file, which overrides the
//! default. `PG*` variables are not read. An unknown key is an error that suggests the closest
//! known name.

mod certificates;
mod connection;
mod environment;
mod file;
mod kafka;
mod layers;
mod logs;
mod messages;
mod outbox;
mod parameters;
mod passfile;
mod patterns;
mod postgres;
mod prefixes;
mod recover;
mod registry;
mod secret;
mod size;
mod text;
pub(crate) mod tls;
mod tls_mode;
pub(crate) mod token;
mod validation;
mod verify;
mod witness;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;

use crate::core::event::{OnPoison, Time};
use crate::core::logical::prefix_id;
use crate::error::{Error, Result};

pub(crate) use file::{SEARCH_DIRECTORIES, find_config_file};
pub(crate) use kafka::KafkaConfig;
pub use layers::Overrides;
pub(crate) use layers::environment;
pub(crate) use logs::log_filter;
use messages::usage_error;
pub(crate) use outbox::{TableConfig, qualified, split_name, stream_error};
pub(crate) use patterns::{DroppedTable, TableMatches, TablePattern};
pub(crate) use postgres::{PostgresConfig, TlsConfig};
pub(crate) use registry::{RegistryConfig, RegistryUrl};
pub(crate) use secret::likely_mistake;
pub(crate) use size::{check_size, read_limited};
pub(crate) use text::decode;
pub use tls_mode::TlsMode;
pub(crate) use verify::VerifyConfig;
pub(crate) use witness::WitnessConfig;
pub(crate) use worker::{ObserveConfig, PruneConfig, WorkerConfig, duration};

#[derive(Debug, Clone)]
pub struct Config {
    pub postgres: PostgresConfig,
    pub kafka: KafkaConfig,
    /// `None` if no URL is set.
    pub schema_registry: Option<RegistryConfig>,
    /// The concrete outbox tables. Those of a pattern are present only after `state::tables::expand`.
    pub tables: Vec<TableConfig>,
    /// The entries that name a prefix of logical decoding messages instead of a table.
    pub prefixes: Vec<TableConfig>,
    pub(crate) patterns: Vec<TablePattern>,
    pub(crate) matches: TableMatches,
    pub witness: WitnessConfig,
    pub worker: WorkerConfig,
    pub observe: ObserveConfig,
    pub prune: PruneConfig,
    pub recover: recover::RecoverConfig,
    /// `None` if continuous verification is off.
    pub verify: Option<VerifyConfig>,
}

impl Config {
    /// Returns the settings of each `[[outbox]]` entry once, however many tables it matches.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &TableConfig> {
        let named = self.tables.iter().filter(|table| table.pattern.is_none());
        let patterns = self.wildcard_patterns().map(|pattern| &pattern.mapping);
        named.chain(patterns).chain(&self.prefixes)
    }

    /// Returns the concrete tables, followed by the prefixes.
    pub(crate) fn outboxes(&self) -> impl Iterator<Item = &TableConfig> {
        self.tables.iter().chain(&self.prefixes)
    }

    /// Fails if every `[[outbox]]` has a prefix. `what` names the command or the key that needs rows.
    pub(crate) fn require_table(&self, what: &str) -> Result<()> {
        if self.tables.is_empty() && self.patterns.is_empty() && !self.prefixes.is_empty() {
            return Err(Error::usage(format!(
                "{what} needs an outbox table: every [[outbox]] has a prefix, and logical decoding messages are not stored"
            )));
        }
        Ok(())
    }

    /// Returns the id of each configured prefix.
    pub(crate) fn prefix_ids(&self) -> BTreeMap<String, u32> {
        let prefixes = self
            .prefixes
            .iter()
            .filter_map(|entry| entry.prefix.as_ref());
        prefixes
            .map(|prefix| (prefix.clone(), prefix_id(prefix)))
            .collect()
    }

    /// Returns the patterns in the order of the file, which is their precedence.
    pub(crate) fn wildcard_patterns(&self) -> impl Iterator<Item = &TablePattern> {
        self.patterns.iter().filter(|pattern| !pattern.is_literal)
    }

    /// Returns the first pattern that matches `schema.table`.
    pub(crate) fn pattern_for(&self, name: &str) -> Option<&TablePattern> {
        self.wildcard_patterns()
            .find(|pattern| pattern.split(name).is_some())
    }

    /// Returns whether this recorded table matched a pattern and has been dropped.
    pub(crate) fn is_dropped(&self, name: &str) -> bool {
        let mut dropped = self.matches.dropped.iter();
        dropped.any(|dropped| dropped.table.name() == name)
    }

    /// Returns the outboxes and the patterns, whose topics are needed even while they match nothing.
    fn mappings(&self) -> impl Iterator<Item = &TableConfig> {
        let patterns = self.wildcard_patterns().map(|pattern| &pattern.mapping);
        self.outboxes().chain(patterns)
    }

    /// Returns the topics that the configuration names. Other topics are discovered from row values
    /// at run time.
    pub fn topics(&self) -> Vec<String> {
        let named = self
            .mappings()
            .flat_map(|table| table.topic.fixed().into_iter().chain(table.topic.allowed()));
        let named: BTreeSet<&str> = named.chain(self.dead_letter_topics()).collect();
        named.into_iter().map(str::to_owned).collect()
    }

    /// Returns the dead-letter topics.
    pub fn dead_letter_topics(&self) -> impl Iterator<Item = &str> {
        self.entries().filter_map(|table| match &table.on_poison {
            OnPoison::DeadLetter(topic) => Some(topic.as_str()),
            OnPoison::Stop | OnPoison::ParkKey => None,
        })
    }

    /// Returns whether any key or payload is encoded as Avro.
    pub(crate) fn uses_avro(&self) -> bool {
        self.entries().any(|table| table.uses_avro())
    }

    /// Returns whether any table parks or dead-letters its unpublishable events.
    pub fn uses_quarantine(&self) -> bool {
        self.entries()
            .any(|table| table.on_poison != OnPoison::Stop)
    }
}

#[derive(Debug, Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
struct RawConfig {
    postgres: postgres::RawPostgres,
    kafka: kafka::RawKafka,
    schema_registry: registry::RawRegistry,
    outbox: Vec<outbox::RawTable>,
    witness: witness::RawWitness,
    worker: worker::RawWorker,
    observe: worker::RawObserve,
    prune: worker::RawPrune,
    recover: recover::RawRecover,
    verify: verify::RawVerify,
}

/// Reads the file, if there is one, applies the environment and the flags on top of it, and
/// validates the result.
pub fn load(
    file: Option<&Path>,
    env: impl Iterator<Item = (String, String)>,
    flags: &Overrides,
) -> Result<Config> {
    let text = file
        .map(|path| text::read(path, "configuration file"))
        .transpose()?;
    let source_name = file.map_or("configuration".to_owned(), |path| {
        path.display().to_string()
    });
    let config = parse(text.as_deref(), source_name, env, flags)?;
    certificates::check(&config.postgres)?;
    certificates::check_sizes(&config.kafka)?;
    Ok(config)
}

/// Works like [`load`], but takes the file's content and does not check the certificate files.
/// Errors refer to the file as `source_name`.
pub fn parse(
    file: Option<&str>,
    source_name: String,
    env: impl Iterator<Item = (String, String)>,
    flags: &Overrides,
) -> Result<Config> {
    let text = file.unwrap_or_default();
    let mut table: toml::Table = text.parse().map_err(|e: toml::de::Error| {
        let before = text.bytes().take(e.span().map_or(0, |span| span.start));
        let line = 1 + before.filter(|b| *b == b'\n').count();
        let hint = messages::typography_hint(text.lines().nth(line - 1).unwrap_or_default());
        usage_error(format!("{source_name}, line {line}: {}", e.message()), hint)
    })?;
    let by_environment = layers::apply_environment(&mut table, env)?;
    layers::apply_flags(&mut table, flags);
    let raw = RawConfig::deserialize(table).map_err(|e: toml::de::Error| {
        // The last line of the error's text names the key.
        let text = e.to_string();
        let key = text
            .lines()
            .find_map(|line| line.strip_prefix("in `"))
            .unwrap_or_default();
        let key = key.trim_end_matches('`');
        let is_there = |name: &String| name == key || key.starts_with(&format!("{name}."));
        let by_environment =
            by_environment.iter().any(is_there) || (file.is_none() && !by_environment.is_empty());
        let origin = if by_environment {
            "environment"
        } else {
            &source_name
        };
        let shown = if key.is_empty() {
            String::new()
        } else {
            format!(", key `{key}`")
        };
        let (problem, hint) = messages::explain(key, e.message());
        usage_error(format!("{origin}{shown}: {problem}"), hint)
    })?;
    validate(raw, file.is_some())
}

/// Returns the configuration of the outbox table that `init --sample` creates.
pub(crate) fn sample_table() -> Result<TableConfig> {
    let mut table =
        outbox::validate_table(outbox::RawTable::with_order_preset("public.outbox_event"))?;
    table.is_default = true;
    Ok(table)
}

fn validate(raw: RawConfig, has_file: bool) -> Result<Config> {
    let mut config = Config {
        worker: worker::validate(&raw.worker)?,
        postgres: postgres::validate(raw.postgres, has_file)?,
        kafka: kafka::validate(raw.kafka)?,
        schema_registry: registry::validate(raw.schema_registry)?,
        witness: witness::validate(raw.witness)?,
        observe: worker::observe(raw.observe)?,
        prune: worker::prune(raw.prune)?,
        recover: recover::validate(&raw.recover)?,
        verify: verify::validate(raw.verify)?,
        tables: Vec::new(),
        prefixes: Vec::new(),
        patterns: Vec::new(),
        matches: TableMatches::default(),
    };
    if raw.outbox.is_empty() {
        config.tables.push(sample_table()?);
    }
    for entry in raw.outbox {
        if let Some(prefix) = entry.prefix.clone() {
            config.prefixes.push(prefixes::validate(&prefix, entry)?);
            continue;
        }
        let text = entry.table.clone();
        let table = outbox::validate_table(entry)?;
        match TablePattern::parse(&text, &table)? {
            Some(pattern) => config.patterns.push(pattern),
            None => config.tables.push(table),
        }
    }
    let patterns = config.patterns.iter_mut().map(|found| &mut found.mapping);
    for entry in patterns
        .chain(&mut config.tables)
        .chain(&mut config.prefixes)
    {
        entry.outbox.partitioner = config.kafka.partitioner;
    }
    prefixes::check(&config.prefixes, config.postgres.row_filter)?;
    if config.verify.is_some() {
        config.require_table("verify.interval")?;
    }
    if config.kafka.exactly_once && !matches!(config.witness, WitnessConfig::Kafka { .. }) {
        return Err(Error::usage(
            "kafka.delivery = \"exactly_once\" requires witness.kind = \"kafka\": the witness record is written in the same Kafka transaction as the events",
        ));
    }
    if config.uses_avro() && config.schema_registry.is_none() {
        return Err(usage_error(
            "the format \"avro\" requires a schema registry",
            "set url in [schema_registry]",
        ));
    }
    let has_dynamic_topics = config.entries().any(|table| table.topic.fixed().is_none());
    let has_column_timestamps = config
        .entries()
        .any(|table| matches!(table.timestamp, Time::Column(..)));
    config.kafka.has_dynamic_topics = has_dynamic_topics;
    config.kafka.has_column_timestamps = has_column_timestamps;
    for dead_letter_topic in config.dead_letter_topics() {
        let is_witness =
            matches!(&config.witness, WitnessConfig::Kafka { topic } if topic == dead_letter_topic);
        if is_witness
            || config
                .entries()
                .any(|table| table.topic.fixed() == Some(dead_letter_topic))
        {
            return Err(usage_error(
                format!(
                    "dead_letter_topic {dead_letter_topic} is already used for events or witness records"
                ),
                "choose a different topic",
            ));
        }
    }
    let mut names = BTreeSet::new();
    for table in config.entries() {
        if !names.insert(table.name()) {
            return Err(Error::usage(format!(
                "table {} appears in more than one [[outbox]] section",
                table.name()
            )));
        }
    }
    Ok(config)
}

#[cfg(test)]
mod reference_tests;

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn with(file: &str, env: &[(&str, &str)]) -> Result<Config> {
        let dir = std::env::temp_dir().join(format!(
            "outbox-tailer-config-{}-{:?}",
            std::process::id(),
            std::thread::current().id()
        ));
        std::fs::create_dir_all(&dir).unwrap();
        let path = dir.join("c.toml");
        std::fs::write(&path, file).unwrap();
        let env = env.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        load(Some(&path), env, &Overrides::default())
    }

    pub(crate) const BASE: &str =
        "[postgres]\nurl = 'postgres://u:p@localhost/db'\n[kafka]\nbrokers = 'b:9092'\n";

    pub(crate) fn error_of(file: &str, env: &[(&str, &str)]) -> String {
        with(file, env)
            .expect_err("the configuration should be invalid")
            .line()
    }

    #[test]
    fn an_unknown_key_is_rejected_with_a_suggestion() {
        let file = BASE.replace("url =", "publicaton = 'x'\nurl =");
        assert!(
            error_of(&file, &[]).contains("did you mean `publication`?"),
            "{}",
            error_of(&file, &[])
        );
        let text = error_of(BASE, &[("OUTBOX_TAILER_POSTGRES_SLOTT", "x")]);
        assert!(
            text.contains("did you mean `OUTBOX_TAILER_POSTGRES_SLOT`?"),
            "{text}"
        );
    }

    #[test]
    fn a_dissimilar_name_gets_no_suggestion() {
        let text = error_of("[[outbox]]\ntable = 't'\npreset = 'x'", &[]);
        assert!(
            text.contains("valid names: ") && !text.contains("did you mean"),
            "{text}"
        );
    }

    #[test]
    fn slot_names_that_the_server_would_reject_or_truncate_are_invalid() {
        for slot in ["MySlot", "orders-cdc", "", &"a".repeat(64)] {
            let text = error_of(BASE, &[("OUTBOX_TAILER_POSTGRES_SLOT", slot)]);
            assert!(text.contains("1 to 63 characters"), "{text}");
        }
        assert!(with(BASE, &[("OUTBOX_TAILER_POSTGRES_SLOT", "1234")]).is_ok());
    }

    #[test]
    fn errors_for_common_typos_show_the_correct_syntax() {
        for (file, expected) in [
            (
                "[postgres]\ntls_mode = 'VERIFY-FULL'",
                "did you mean `verify-full`?",
            ),
            (
                "[postgres]\ntls_mode = 'verify_ca'",
                "did you mean `verify-ca`?",
            ),
            (
                "[outbox]\ntable = 't'",
                "write [[outbox]] with double brackets",
            ),
            (
                "[[outbox]]\ntable = 't'\nheaders = ['event_type']",
                "write headers = [{ name =",
            ),
            (
                "[[outbox]]\ntable = 't'\nheaders = 'event_type'",
                "write headers = [{ name =",
            ),
            (
                "[[outbox]]\ntable = 't'\nheaders = { eventType = 'event_type' }",
                "write headers = [{ name =",
            ),
            (
                "[[outbox]]\ntable = 't'\n[outbox.headers]\neventType = 'event_type'",
                "write headers = [{ name =",
            ),
            (
                "[postgres]\nconnect_timeout_ms = '1000'",
                "write a number without quotes",
            ),
            (
                "[postgres]\nfailover = 'true'",
                "write true or false without quotes",
            ),
            ("[postgres]\nslot = \u{201c}s\u{201d}", "line 2: "),
            (
                "[postgres]\nslot = \u{201c}s\u{201d}",
                "replace the typographic quotes or spaces",
            ),
            (
                "[postgres]\nslot =\u{a0}'s'",
                "replace the typographic quotes or spaces",
            ),
            ("[Postgres]\nslot = 's'", "did you mean `postgres`?"),
        ] {
            let message = error_of(file, &[]);
            assert!(message.contains(expected), "{file}: {message}");
        }
    }

    #[test]
    fn a_password_file_may_be_empty_but_not_missing() {
        let file = std::env::temp_dir().join(format!("outbox-tailer-empty-{}", std::process::id()));
        let config = format!("{BASE}sasl_password_file = {file:?}\n");
        let message = || {
            with(&config, &[])
                .unwrap()
                .kafka
                .sasl_password()
                .expect_err("the file does not exist")
                .line()
        };
        assert!(message().starts_with(&format!(
            "could not read kafka.sasl_password_file {}",
            file.display()
        )));
        std::fs::write(&file, "\n").unwrap();
        let kafka = with(&config, &[]).unwrap().kafka;
        assert_eq!(kafka.sasl_password().unwrap().unwrap().reveal(), "");
        assert_eq!(kafka.empty_password_file(), Some(&*file));
        std::fs::write(&file, "\u{feff}S3cr3t\r\n").unwrap();
        let secret = with(&config, &[])
            .unwrap()
            .kafka
            .sasl_password()
            .unwrap()
            .unwrap();
        assert_eq!(secret.reveal(), "S3cr3t");
        std::fs::remove_file(&file).unwrap();
    }
}
