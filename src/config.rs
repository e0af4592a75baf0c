//! Builds the validated configuration from the file, the environment and the flags.
//!
//! A flag overrides an `OUTBOX_TAILER_...` variable, which overrides the file, which overrides the
//! default. `PG*` variables are not read. An unknown key is an error that suggests the closest
//! known name.

pub(crate) mod accept;
mod connection;
pub(crate) mod draft;
pub(crate) mod effective;
mod http_url;
mod kafka;
mod layers;
mod lines;
mod logs;
mod masking;
mod memory;
mod misplaced;
pub(crate) mod offline;
mod outbox;
mod patterns;
mod postgres;
mod properties;
mod registry;
mod runbook;
mod secret;
mod sender;
mod table;
mod text;
pub(crate) mod tls;
mod validation;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use serde::Deserialize;

use crate::core::logical::prefix_id;
use crate::core::outbox_config::{OnPoison, Time};
use crate::error::Result;

pub(crate) use http_url::HttpUrl;
pub(crate) use kafka::{KafkaConfig, split_broker};
pub use layers::Overrides;
pub(crate) use layers::{SEARCH_DIRECTORIES, environment, find_config_file};
pub(crate) use logs::log_filter;
pub(crate) use memory::limit as memory_limit;
pub(crate) use outbox::{FormatName, ORDER_HEADER, sample_table};
pub(crate) use patterns::{DroppedTable, TableMatches, TablePattern};
pub(crate) use postgres::PostgresConfig;
pub(crate) use registry::RegistryConfig;
pub(crate) use runbook::{RunbookUrl, manual_location};
pub(crate) use secret::{TokenProvider, likely_mistake};
pub(crate) use sender::{SenderChoice, SenderKind, SenderReason};
pub(crate) use table::{TableConfig, qualified, split_name, stream_error};
pub(crate) use text::{read as read_text, read_limited};
pub(crate) use tls::TlsConfig;
pub use tls::TlsMode;
pub(crate) use validation::{did_you_mean, is_listed, reject_if, reject_with_hint};
pub(crate) use worker::{PassInterval, VerifyConfig, WitnessConfig, WorkerConfig, duration};

/// Kafka's own topics (`org.apache.kafka.common.internals.Topic`), and the witness topic that other
/// services are likely to use.
const SYSTEM_TOPICS: [&str; 5] = [
    "__cluster_metadata",
    "__consumer_offsets",
    "__share_group_state",
    "__transaction_state",
    worker::WITNESS_TOPIC,
];

/// The maximum number of `[[outbox]]` sections, each of which takes kilobytes of memory.
const SECTIONS_MAX: usize = 20_000;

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
    pub observe: worker::ObserveConfig,
    pub prune: worker::PruneConfig,
    pub recover: worker::RecoverConfig,
    /// `None` unless `verify.interval` is set, or the worker's pruning needs passes.
    pub verify: Option<VerifyConfig>,
}

impl Config {
    /// Returns whether the worker runs verification passes.
    pub(crate) fn verifies(&self) -> bool {
        self.verify.is_some()
    }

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
        reject_with_hint(
            self.tables.is_empty() && self.patterns.is_empty() && !self.prefixes.is_empty(),
            format!(
                "{what} needs an outbox table: this configuration streams only logical decoding messages, which no table stores"
            ),
            format!(
                "do without {what}, or use a configuration that has an [[outbox]] with a table"
            ),
        )
    }

    /// Returns the id of each configured prefix.
    pub(crate) fn prefix_ids(&self) -> BTreeMap<String, u32> {
        let prefixes = self.prefixes.iter().flat_map(|entry| &entry.prefix);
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
        self.matches
            .dropped
            .iter()
            .any(|dropped| dropped.table.name() == name)
    }

    /// Returns the topics that the configuration names, including those of a pattern that matches
    /// nothing. Other topics are discovered from row values at run time.
    pub fn topics(&self) -> Vec<String> {
        let mut topics = BTreeSet::from_iter(self.dead_letter_topics());
        for table in self.entries().chain(&self.tables) {
            topics.extend(table.topic.allowed().chain(table.topic.fixed()));
        }
        topics.into_iter().map(str::to_owned).collect()
    }

    /// Returns the dead-letter topics.
    pub fn dead_letter_topics(&self) -> impl Iterator<Item = &str> {
        self.entries().filter_map(|table| match &table.on_poison {
            OnPoison::DeadLetter(topic) => Some(topic.as_str()),
            OnPoison::Stop | OnPoison::ParkKey => None,
        })
    }

    /// Returns the topics to which neither events nor dead letters may go.
    fn system_topics(&self) -> impl Iterator<Item = &str> {
        SYSTEM_TOPICS.into_iter().chain(self.witness.topic())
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

    /// Adds the entry of an `[[outbox]]` section whose `table` is `name`.
    fn add(&mut self, name: &str, mut table: TableConfig) {
        table.outbox.partitioner = self.kafka.partitioner;
        self.kafka.has_dynamic_topics |= table.topic.fixed().is_none();
        self.kafka.has_column_timestamps |= matches!(table.timestamp, Time::Column(..));
        match TablePattern::new(name, &table) {
            Some(pattern) => self.patterns.push(pattern),
            None if table.prefix.is_some() => self.prefixes.push(table),
            None => self.tables.push(table),
        }
    }

    /// Checks the sections against each other.
    fn check_combinations(&self) -> Result<()> {
        let mut by_id = BTreeMap::new();
        for prefix in self.prefixes.iter().flat_map(|entry| &entry.prefix) {
            reject_with_hint(
                self.postgres.row_filter,
                format!(
                    "outbox prefix {prefix:?} cannot be combined with postgres.row_filter: publications do not filter messages, so every slot would publish all of them"
                ),
                "publish the prefix through a slot of its own",
            )?;
            if let Some(other) = by_id.insert(prefix_id(prefix), prefix) {
                reject_with_hint(
                    other == prefix,
                    format!("prefix {prefix:?} appears in more than one [[outbox]] section"),
                    "keep only one of them",
                )?;
                return Err(validation::usage_error(
                    format!("prefixes {other:?} and {prefix:?} have the same hash value"),
                    "choose another prefix for one of them",
                ));
            }
        }
        if self.verify.is_some() {
            self.require_table("verify.interval")?;
        }
        let witness_topic = self.witness.topic();
        reject_if(
            self.kafka.exactly_once && witness_topic.is_none(),
            "kafka.delivery = \"exactly_once\" requires witness.kind = \"kafka\": the witness record is written in the same Kafka transaction as the events",
        )?;
        reject_with_hint(
            self.uses_avro() && self.schema_registry.is_none(),
            "the format \"avro\" requires a schema registry",
            "set url in [schema_registry]",
        )?;
        let event_topics = || self.entries().flat_map(|table| table.topic.named());
        let used = BTreeSet::from_iter(self.system_topics().chain(event_topics()));
        for topic in self.dead_letter_topics() {
            reject_with_hint(
                used.contains(topic),
                format!("dead_letter_topic {topic} is already used for events or witness records"),
                "choose a different topic",
            )?;
        }
        for topic in event_topics() {
            reject_with_hint(
                self.system_topics().any(|system| system == topic),
                format!("topic {topic} is reserved for witness records or for Kafka itself"),
                "choose a different topic in [[outbox]]",
            )?;
        }
        let mut names = BTreeSet::new();
        for name in self.entries().map(|table| table.name()) {
            let problem = format!("table {name} appears in more than one [[outbox]] section");
            reject_with_hint(!names.insert(name), problem, "keep only one of them")?;
        }
        Ok(())
    }
}

/// The sections of the file, with the other layers applied.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Sections {
    postgres: PostgresConfig,
    kafka: KafkaConfig,
    schema_registry: RegistryConfig,
    outbox: Vec<outbox::OutboxKeys>,
    witness: worker::WitnessKeys,
    worker: WorkerConfig,
    observe: worker::ObserveConfig,
    prune: worker::PruneConfig,
    recover: worker::RecoverConfig,
    #[serde(default)]
    verify: worker::VerifyKeys,
}

impl Sections {
    fn validate(self, has_file: bool, lines: &lines::Lines) -> Result<Config> {
        let at_key = |error| lines.at_key(error);
        let mut config = Config {
            worker: self.worker.validate().map_err(at_key)?,
            postgres: self.postgres.validate(has_file).map_err(at_key)?,
            kafka: self.kafka.validate(lines)?,
            schema_registry: self.schema_registry.validate().map_err(at_key)?,
            witness: self.witness.validate().map_err(at_key)?,
            observe: self.observe,
            prune: self.prune,
            recover: self.recover.validate().map_err(at_key)?,
            verify: None,
            tables: Vec::new(),
            prefixes: Vec::new(),
            patterns: Vec::new(),
            matches: TableMatches::default(),
        };
        config.kafka.witness_topic = config.witness.topic().map(str::to_owned);
        if self.outbox.is_empty() {
            config.add("", sample_table()?);
        }
        let mut entries = Vec::new();
        for (index, entry) in self.outbox.into_iter().enumerate() {
            let name = entry.table.clone();
            let mut table = entry.validate().map_err(|e| lines.at_outbox(index, e))?;
            table.section = lines.outbox(index);
            entries.push((name, table));
        }
        let mut reserved = BTreeSet::from_iter(config.system_topics().map(str::to_owned));
        reserved.insert(outbox::DEFAULT_DEAD_LETTER_TOPIC.to_owned()); // another service might use it
        for (_, table) in &entries {
            if let OnPoison::DeadLetter(topic) = &table.on_poison {
                reserved.insert(topic.clone());
            }
        }
        let reserved = Arc::new(reserved);
        for (name, mut table) in entries {
            table.outbox.topic.reserve(Arc::clone(&reserved));
            config.add(&name, table);
        }
        let has_tables = !config.tables.is_empty() || !config.patterns.is_empty();
        let needs_passes = config.prune.retention.is_some() && config.prune.verify && has_tables;
        config.verify = self.verify.validate(needs_passes).map_err(at_key)?;
        config.kafka.reads_events = config.verifies() || config.recover.automatic;
        config.check_combinations().map_err(at_key)?;
        Ok(config)
    }
}

/// Reads the file, if there is one, applies the environment and the flags on top of it, and
/// validates the result.
pub fn load(
    file: Option<&Path>,
    env: impl Iterator<Item = (String, String)>,
    flags: &Overrides,
) -> Result<Config> {
    let config = Merged::read(file, env, flags)?.validate()?;
    config
        .postgres
        .tls
        .check_files(config.postgres.url.get_hosts())?;
    config.kafka.check_file_sizes()?;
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
    Merged::new(file, source_name, env, flags)?.validate()
}

/// The values of all layers, before validation.
#[derive(Clone)]
struct Merged {
    table: toml::Table,
    /// The content of the file.
    text: Option<String>,
    source_name: String,
    /// The keys that variables have set.
    by_environment: Vec<String>,
    lines: lines::Lines,
}

impl Merged {
    fn read(
        file: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        flags: &Overrides,
    ) -> Result<Self> {
        let Some(path) = file else {
            return Self::new(None, "configuration".into(), env, flags);
        };
        let text = text::read(path, "configuration file")?;
        Self::new(Some(&text), path.display().to_string(), env, flags)
    }

    fn new(
        file: Option<&str>,
        source_name: String,
        env: impl Iterator<Item = (String, String)>,
        flags: &Overrides,
    ) -> Result<Self> {
        let text = file.unwrap_or_default();
        // The headings are counted first, because parsing takes many times the size of the file.
        check_section_count(&source_name, text.lines().filter(is_outbox_heading).count())?;
        let own: toml::Table = text
            .parse()
            .map_err(|e| validation::syntax_error(&source_name, text, &e))?;
        let mut table = layers::with_defaults(own.clone());
        let mut origins = layers::Origins::new();
        let by_environment = layers::apply_environment(&mut table, &mut origins, env)?;
        layers::apply_flags(&mut table, &mut origins, flags.clone());
        // An inline array has no headings.
        let source = origins.get("outbox").map_or(&source_name, |it| &it.name);
        check_section_count(source, outboxes(&table).len())?;
        Ok(Merged {
            lines: lines::Lines::new(&source_name, text, &own, &table, origins),
            table,
            text: file.map(str::to_owned),
            source_name,
            by_environment,
        })
    }

    fn sections(&self) -> Result<Sections> {
        Sections::deserialize(self.table.clone()).map_err(|e| {
            let key = validation::key_of(&e);
            let sets_key =
                |name| self.text.is_none() || format!("{key}.").starts_with(&format!("{name}."));
            let origin = if self.by_environment.iter().any(sets_key) {
                "environment"
            } else {
                &self.source_name
            };
            let error = validation::key_error(origin, &e, misplaced::hint);
            let is_invalid =
                |keys: &toml::Value| outbox::OutboxKeys::deserialize(keys.clone()).is_err();
            match self.outboxes().iter().position(is_invalid) {
                Some(index) if key.starts_with("outbox") => self.lines.at_outbox(index, error),
                _ => self.lines.at_key(error),
            }
        })
    }

    fn outboxes(&self) -> &[toml::Value] {
        outboxes(&self.table)
    }

    fn validate(&self) -> Result<Config> {
        self.sections()?.validate(self.text.is_some(), &self.lines)
    }
}

fn outboxes(sections: &toml::Table) -> &[toml::Value] {
    let entries = sections.get("outbox").and_then(toml::Value::as_array);
    entries.map_or(&[], Vec::as_slice)
}

fn is_outbox_heading(line: &&str) -> bool {
    let name = line.trim_start().strip_prefix("[[");
    name.and_then(|name| name.split_once("]]"))
        .is_some_and(|(name, _)| name.trim() == "outbox")
}

fn check_section_count(source: &str, count: usize) -> Result<()> {
    reject_with_hint(
        count > SECTIONS_MAX,
        format!("{source} has {count} [[outbox]] sections, but the limit is {SECTIONS_MAX}"),
        r#"replace the sections of similar tables with one pattern, such as table = "tenant_*.outbox""#,
    )
}

#[cfg(test)]
mod reference_tests;
#[cfg(test)]
pub(crate) mod wide_tests;

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn with(file: &str, env: &[(&str, &str)]) -> Result<Config> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("c.toml");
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
    fn an_error_names_its_line_or_its_outbox_section() {
        let first = "[[outbox]]\ntable = 't'\n";
        for (rest, place) in [
            ("[worker]\n\nwindow_events = 0", "line 9 of"),
            (
                "[worker]\nstreaming = true\nwindow_events = 'x'",
                "line 9 of",
            ),
            ("[worker]\nwindow_event = 1", "line 8 of"),
            ("[prun]\nretention = '1h'", "line 7 of"),
            (
                "[[outbox]]\ntable = 'u'\ntopik = 'x'",
                "section at line 7 of",
            ),
            ("\n[[outbox]]\ntopic = 'x'", "section at line 8 of"),
        ] {
            let text = error_of(&format!("{BASE}{first}{rest}"), &[]);
            assert!(text.contains(place), "{text}");
        }
        let text = format!("{BASE}{first}");
        let config = parse(
            Some(&text),
            "f".into(),
            [].into_iter(),
            &Overrides::default(),
        );
        let missing = config.unwrap().tables[0].not_found().to_string();
        assert!(missing.contains("section at line 5 of f"), "{missing}");
        let variable = [("OUTBOX_TAILER_WORKER_WINDOW_EVENTS", "0")];
        let text = error_of(&format!("{BASE}[worker]\nwindow_events = 5"), &variable);
        assert!(!text.contains("line"), "{text}");
    }

    #[test]
    fn a_shell_variable_in_the_file_leads_to_the_variable_of_its_key() {
        let url = "postgres://u:p@localhost/db";
        for (file, variable) in [
            (BASE.replace(url, "${DATABASE_URL}"), "POSTGRES_URL"),
            (BASE.replace(url, "$DATABASE_URL"), "POSTGRES_URL"),
            (BASE.replace("localhost", "${HOST}"), "POSTGRES_URL"),
            (BASE.replace("b:9092", "${BROKERS}"), "KAFKA_BROKERS"),
            (
                format!("postgres.url = '{url}'\nkafka.brokers = ['${{BROKER}}']"),
                "KAFKA_BROKERS",
            ),
            (format!("{BASE}producers = '${{N}}'"), "KAFKA_PRODUCERS"),
        ] {
            let steps = with(&file, &[]).unwrap_err().diagnostic().steps();
            let expected = format!("set OUTBOX_TAILER_{variable} instead");
            assert!(steps[0].text().contains(&expected), "{steps:?}");
        }
        let unexpanded = [("OUTBOX_TAILER_POSTGRES_URL", "${DATABASE_URL}")];
        assert!(error_of(BASE, &unexpanded).contains("unexpanded variable"));
        assert!(with(&BASE.replace(":p@", ":${p}@"), &[]).is_ok());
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
            ("[prune]\nretention = 7", "such as \"7d\""),
            ("[verify]\ninterval = 1.5", "such as \"7d\""),
            ("[Postgres]\nslot = 's'", "did you mean `postgres`?"),
        ] {
            let message = error_of(file, &[]);
            assert!(message.contains(expected), "{file}: {message}");
        }
    }

    #[test]
    fn a_password_file_may_be_empty_but_not_missing() {
        let file = std::env::temp_dir().join(format!("outbox-tailer-empty-{}", std::process::id()));
        let config = format!(
            "{BASE}sasl_password_file = {file:?}\nproperties.security.protocol = 'SASL_SSL'\n"
        );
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
