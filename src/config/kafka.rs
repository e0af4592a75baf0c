//! The `[kafka]` section: broker addresses, authentication and librdkafka properties.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Deserialize;

use super::lines::Lines;
use super::properties::{self, MECHANISM, Properties};
use super::secret::{Secret, SecretCommand, TokenProvider, TokenSource, if_empty, read_secret};
use super::sender::{OTHER_SENDER, SenderChoice, SenderKind, SenderReason, builtin_accepts};
use super::text::check_size;
use super::validation::{
    is_host_name, is_listed, reject_if, reject_with_hint, usage_error, within,
};
use crate::core::{Diagnostic, record::Partitioner};
use crate::error::{Error, Result};

const PREFIX_MAX_BYTES: usize = 128;

const METHOD: &str = "sasl.oauthbearer.method";
const PROTOCOL: &str = "security.protocol";

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KafkaConfig {
    #[serde(deserialize_with = "comma_separated")]
    pub brokers: String,
    delivery: Delivery,
    /// See [`KafkaConfig::effective_sender`].
    sender: Option<SenderKind>,
    #[serde(default)]
    pub partitioner: Partitioner,
    /// The text with which every `transactional.id` begins.
    pub transactional_id_prefix: String,
    sasl_password: Option<Secret>,
    pub(super) sasl_password_file: Option<PathBuf>,
    pub(super) oauth_token_file: Option<PathBuf>,
    pub(super) oauth_token_command: Option<SecretCommand>,
    /// The librdkafka properties that the operator set. They never include those that the delivery
    /// guarantees depend on.
    #[serde(deserialize_with = "scalars")]
    pub properties: Properties,
    /// The number of librdkafka producers in a streaming session. With `None`, it follows from the partitions per broker.
    pub producers: Option<usize>,
    /// The maximum number of discovered topics, in addition to those that the configuration names. The
    /// default is far more than an application needs, and far fewer than routing by an ID column would create.
    pub topics_max: usize,
    /// The settings for creating a missing topic. With `None`, the worker waits until the topic
    /// exists.
    pub new_topics: Option<NewTopics>,

    /// Whether the brokers can report their limits. librdkafka's mock broker cannot.
    #[serde(skip)]
    pub brokers_report_limits: bool,
    /// The provider of OAUTHBEARER tokens, if they come from a file or a command.
    #[serde(skip)]
    pub tokens: Option<Arc<TokenProvider>>,
    /// Whether events are published in Kafka transactions, so that `read_committed` consumers see
    /// no duplicates.
    #[serde(skip)]
    pub exactly_once: bool,
    /// Whether any topic name depends on row values, so that topics are discovered at run time.
    #[serde(skip)]
    pub has_dynamic_topics: bool,
    /// The witness topic, which needs more ACLs than the others.
    #[serde(skip)]
    pub witness_topic: Option<String>,
    /// Whether the worker verifies or recovers events, and so needs the Read ACL on their topics.
    #[serde(skip)]
    pub reads_events: bool,
    /// Describes all properties that librdkafka will reject when a client is created.
    #[serde(skip)]
    pub(super) rejected_properties: Option<Diagnostic>,
    /// Whether any table takes the record timestamp from a column.
    #[serde(skip)]
    pub has_column_timestamps: bool,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Delivery {
    AtLeastOnce,
    ExactlyOnce,
}

/// The `[kafka.new_topics]` section: settings for the topics that the worker creates.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewTopics {
    /// The partition count. Here and in `replication_factor`, -1 selects the broker default.
    #[serde(default = "brokers_default")]
    pub partitions: i32,
    #[serde(default = "brokers_default")]
    pub replication_factor: i32,
    #[serde(default, deserialize_with = "scalars")]
    pub settings: Properties,
}

fn brokers_default() -> i32 {
    -1
}

/// Deserializes the brokers' addresses into librdkafka's format.
fn comma_separated<'de, D: serde::Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings")]
    enum Addresses {
        Text(String),
        List(Vec<String>),
    }
    Ok(match Addresses::deserialize(from)? {
        Addresses::Text(text) => text,
        Addresses::List(list) => list.join(","),
    })
}

/// Deserializes Kafka settings, whose values are all text to Kafka.
fn scalars<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Properties, D::Error> {
    let text = |(name, value)| match value {
        toml::Value::String(text) => Ok((name, text)),
        toml::Value::Integer(_) | toml::Value::Boolean(_) | toml::Value::Float(_) => {
            Ok((name, value.to_string()))
        }
        _ => Err(serde::de::Error::custom(format!(
            "{name} must be a string, a number or a boolean"
        ))),
    };
    toml::Table::deserialize(from)?
        .into_iter()
        .map(text)
        .collect()
}

impl KafkaConfig {
    /// Returns the default settings for these brokers.
    #[cfg(test)]
    pub(crate) fn for_test(brokers: &str) -> Self {
        let file = format!(
            "postgres.url = 'host=127.0.0.1 user=u'
             kafka.brokers = '{brokers}'
             outbox = [{{ table = 'public.outbox', topic = 'events' }}]"
        );
        let config = super::parse(
            Some(&file),
            String::new(),
            std::iter::empty(),
            &Default::default(),
        );
        config.unwrap().kafka
    }

    /// The default of `transactional_id_prefix`.
    pub const DEFAULT_PREFIX: &str = "outbox-tailer";

    /// The size of the largest pool. Each producer has its own threads and its own copy of the metadata.
    pub const PRODUCERS_MAX: usize = 8;

    /// Returns the prefix that this worker's witness records name. They omit the default.
    pub fn recorded_prefix(&self) -> Option<String> {
        let prefix = &self.transactional_id_prefix;
        (prefix != KafkaConfig::DEFAULT_PREFIX).then(|| prefix.clone())
    }

    /// Returns the sender that these settings require, if they leave no choice.
    pub(crate) fn required_sender(&self) -> Option<SenderChoice> {
        let reason = match self.sender {
            Some(_) => SenderReason::Configured,
            None if !self.suits_builtin_sender() => SenderReason::Property,
            None if self.producers > Some(1) => SenderReason::Producers,
            None => return None,
        };
        let kind = self.sender.unwrap_or(SenderKind::Librdkafka);
        Some(SenderChoice { kind, reason })
    }

    /// Returns the sender of a stream that has stored this choice.
    pub(crate) fn effective_sender(&self, stored: Option<SenderChoice>) -> SenderChoice {
        let fallback = SenderChoice::librdkafka(SenderReason::NotChosen);
        self.required_sender().or(stored).unwrap_or(fallback)
    }

    /// Returns whether the built-in sender accepts all properties.
    pub(crate) fn suits_builtin_sender(&self) -> bool {
        let mut names = self.properties.keys();
        names.all(|name| builtin_accepts(&self.properties, name))
    }

    /// Returns the SASL password. The password file is reread on each call, so that a new producer
    /// picks up a rotated password.
    pub fn sasl_password(&self) -> Result<Option<Secret>> {
        read_secret(
            &self.sasl_password,
            &self.sasl_password_file,
            "kafka.sasl_password_file",
        )
    }

    /// Returns `sasl_password_file` if that file is empty.
    pub fn empty_password_file(&self) -> Option<&Path> {
        if_empty(&self.sasl_password_file)
    }

    /// Fails if librdkafka rejects any property. Its own error would name only one.
    pub(crate) fn check_rejected_properties(&self) -> Result<()> {
        match &self.rejected_properties {
            Some(rejected) => Err(Error::usage(rejected.clone())),
            None => Ok(()),
        }
    }

    /// Fails if SASL with PLAIN or SCRAM lacks a credential. librdkafka's own error would ask for
    /// `sasl.password`, which cannot be set.
    pub(crate) fn check_login(&self) -> Result<()> {
        let has = |name: &str, values| {
            let value = self.properties.get(name);
            value.is_some_and(|value| is_listed(values, &value.to_ascii_uppercase()))
        };
        if !has("security.protocol", "SASL*") || !has(MECHANISM, "PLAIN SCRAM*") {
            return Ok(());
        }
        let failure = Error::usage("could not authenticate to Kafka");
        if let Some(file) = self.empty_password_file() {
            return Err(failure
                .because(format!(
                    "kafka.sasl_password_file {} is empty",
                    file.display()
                ))
                .with_hint("write the password into that file"));
        }
        let password = self.sasl_password.as_ref().map_or("", Secret::reveal);
        if password.is_empty() && self.sasl_password_file.is_none() {
            return Err(failure.because("no SASL password is configured").with_hint(
                "set kafka.sasl_password_file, kafka.sasl_password or OUTBOX_TAILER_KAFKA_SASL_PASSWORD",
            ));
        }
        if self
            .properties
            .get("sasl.username")
            .is_none_or(String::is_empty)
        {
            return Err(failure
                .because("no SASL user is configured")
                .with_hint(r#"set "sasl.username" in [kafka.properties]"#));
        }
        Ok(())
    }

    /// Fails where creating a client would, because librdkafka lacks the SASL mechanism. Its default
    /// is GSSAPI (`rd_kafka_sasl_select_provider`).
    pub(super) fn check_mechanism(&self) -> Result<()> {
        const MECHANISMS: [&str; 5] = [
            "PLAIN",
            "SCRAM-SHA-1",
            "SCRAM-SHA-256",
            "SCRAM-SHA-512",
            "OAUTHBEARER",
        ];
        let property = |name| {
            self.properties
                .get(name)
                .map_or("", |value| value.trim_start())
        };
        let uses_sasl = property("security.protocol")
            .to_ascii_uppercase()
            .starts_with("SASL");
        if uses_sasl && !MECHANISMS.contains(&property(MECHANISM)) {
            return Err(Error::usage(format!(
                "kafka.properties: {MECHANISM} is missing or not supported"
            ))
            .with_hint("set it to PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER"));
        }
        Ok(())
    }

    /// Applies the size limit to the files that librdkafka reads. The names of those properties end in `.location` or `.file`
    /// (its CONFIGURATION.md).
    pub(super) fn check_file_sizes(&self) -> Result<()> {
        for (name, path) in &self.properties {
            // An OpenSSL engine is a shared library.
            if is_listed("*.location *.file", name) && name != "ssl.engine.location" {
                check_size(path.as_ref()).map_err(|e| {
                    Error::usage(format!("kafka.properties: {name}: could not read {path}"))
                        .with_source(e)
                })?;
            }
        }
        Ok(())
    }

    pub(super) fn validate(mut self, lines: &Lines) -> Result<Self> {
        (self.properties, self.rejected_properties) =
            properties::validate(&self.properties, self.sender, lines)?;
        self.validate_keys().map_err(|e| lines.at_key(e))
    }

    fn validate_keys(mut self) -> Result<Self> {
        reject_with_hint(
            self.brokers
                .split(',')
                .all(|broker| broker.trim().is_empty()),
            "kafka.brokers is missing",
            "set it in the configuration file, in OUTBOX_TAILER_KAFKA_BROKERS or with --brokers",
        )?;
        let schemes = check_brokers(&self.brokers)?;
        reject_with_hint(
            self.sender == Some(SenderKind::Builtin) && self.producers > Some(1),
            "kafka.producers is above 1, but the built-in sender has no pool",
            format!("remove kafka.producers, {OTHER_SENDER}"),
        )?;
        if let Some(NewTopics {
            partitions,
            replication_factor,
            ..
        }) = self.new_topics
        {
            reject_if(
                [partitions, replication_factor]
                    .iter()
                    .any(|&count| count < 1 && count != brokers_default()),
                format!(
                    "kafka.new_topics: partitions ({partitions}) and replication_factor ({replication_factor}) must be at least 1, or -1 for the broker default"
                ),
            )?;
        }
        self.tokens = self.token_source()?.map(TokenProvider::new);
        within("kafka.properties", self.check_oauth())?;
        if self.tokens.is_some() {
            self.properties
                .insert(MECHANISM.into(), "OAUTHBEARER".into());
        }
        self.check_protocol(&schemes)?;
        let prefix = self.transactional_id_prefix.as_bytes();
        reject_with_hint(
            !(1..=PREFIX_MAX_BYTES).contains(&prefix.len())
                || !prefix.iter().all(u8::is_ascii_graphic),
            "kafka.transactional_id_prefix is invalid",
            format!("write 1 to {PREFIX_MAX_BYTES} visible ASCII characters, without spaces"),
        )?;
        self.exactly_once = self.delivery == Delivery::ExactlyOnce;
        if let Some(producers) = self.producers {
            let most = KafkaConfig::PRODUCERS_MAX;
            reject_if(
                !(1..=most).contains(&producers),
                format!("kafka.producers ({producers}) must be between 1 and {most}"),
            )?;
            reject_with_hint(
                producers > 1 && self.exactly_once,
                format!("kafka.producers is {producers}, but a Kafka transaction has one producer"),
                "remove kafka.producers, or set kafka.delivery to \"at_least_once\"",
            )?;
        }
        self.brokers_report_limits = true;
        Ok(self)
    }

    fn token_source(&self) -> Result<Option<TokenSource>> {
        let file = self.oauth_token_file.clone().map(TokenSource::File);
        let Some(command) = self.oauth_token_command.clone() else {
            return Ok(file);
        };
        reject_with_hint(
            file.is_some(),
            "kafka.oauth_token_file and kafka.oauth_token_command are both set",
            "remove one of them",
        )?;
        command.validate(
            "kafka.oauth_token_command",
            r#"["get-token", "--for", "kafka"]"#,
        )?;
        Ok(Some(TokenSource::Command(command)))
    }

    /// Checks that the properties agree with the source of OAUTHBEARER tokens.
    fn check_oauth(&self) -> Result<()> {
        const EXTENSIONS: &str = "sasl.oauthbearer.extensions";
        let is = |name, value| {
            self.properties
                .get(name)
                .is_some_and(|found| found.eq_ignore_ascii_case(value))
        };
        let (is_oidc, is_bearer) = (is(METHOD, "oidc"), is(MECHANISM, "OAUTHBEARER"));
        if self.tokens.is_none() {
            reject_with_hint(
                is_oidc && !cfg!(feature = "oidc"),
                format!("{METHOD} = oidc is not supported by this build"),
                "rebuild with `--features oidc`, or set kafka.oauth_token_command to a program that prints a token",
            )?;
            return reject_with_hint(
                is_bearer && !is_oidc && !is("enable.sasl.oauthbearer.unsecure.jwt", "true"),
                format!("{MECHANISM} = OAUTHBEARER requires a token source"),
                format!(
                    "set kafka.oauth_token_file or kafka.oauth_token_command, or {METHOD} = \"oidc\" with a token endpoint"
                ),
            );
        }
        reject_with_hint(
            is_oidc,
            format!("{METHOD} = oidc fetches its own tokens"),
            "remove either that property, or kafka.oauth_token_file and kafka.oauth_token_command",
        )?;
        reject_with_hint(
            self.properties.contains_key(MECHANISM) && !is_bearer,
            format!("the configured {MECHANISM} does not use OAuth tokens"),
            "set it to OAUTHBEARER, or remove kafka.oauth_token_file and kafka.oauth_token_command",
        )?;
        // Only librdkafka's OIDC client reads this property, and the `rdkafka` crate sets a token without extensions
        // (`Client::handle_oauth_refresh_event`).
        reject_with_hint(
            self.properties
                .get(EXTENSIONS)
                .is_some_and(|list| !list.trim().is_empty()),
            format!(
                "{EXTENSIONS} cannot be sent with a token from kafka.oauth_token_file or kafka.oauth_token_command"
            ),
            format!(
                "use {METHOD} = \"oidc\", which sends them, or another SASL mechanism, or remove the property if the brokers do not need it"
            ),
        )
    }

    /// Checks `security.protocol` against the other settings. Without that property, librdkafka neither
    /// encrypts nor authenticates, whatever else is set.
    fn check_protocol(&self, schemes: &[String]) -> Result<()> {
        let protocol = self.protocol();
        if let Some(scheme) = schemes.iter().find(|scheme| **scheme != protocol) {
            return Err(usage_error(
                format!("kafka.brokers uses {scheme}://, but {PROTOCOL} is {protocol}"),
                format!(
                    "set \"{PROTOCOL}\" in [kafka.properties], and remove {scheme}:// from kafka.brokers"
                ),
            ));
        }
        let Some(ignored) = self.ignored_security() else {
            return Ok(());
        };
        if !self.properties.contains_key(PROTOCOL) {
            return Err(Error::usage(format!(
                "kafka.properties: {PROTOCOL} is missing, although there are SASL or TLS settings"
            ))
            .because("Kafka connections would be unauthenticated and unencrypted")
            .with_hint(format!(
                "set \"{PROTOCOL}\" in [kafka.properties] to SASL_SSL, SSL or SASL_PLAINTEXT"
            ))
            .with_hint(
                "to connect without either, remove those settings, or set it to PLAINTEXT",
            ));
        }
        tracing::warn!("{ignored}");
        Ok(())
    }

    fn protocol(&self) -> String {
        let given = self.properties.get(PROTOCOL);
        given.map_or("PLAINTEXT", String::as_str).to_uppercase()
    }

    /// Describes a login or TLS settings that have no effect with the configured `security.protocol`.
    pub(crate) fn ignored_security(&self) -> Option<Diagnostic> {
        let has = |names| self.properties.keys().any(|name| is_listed(names, name));
        let has_login = self.sasl_password.is_some()
            || self.sasl_password_file.is_some()
            || self.tokens.is_some()
            || has("sasl.username sasl.oauthbearer.client.id");
        let (found, protocols) = match self.protocol().trim() {
            "PLAINTEXT" if has_login || has("sasl.* ssl.* enable.ssl.*") => (
                "SASL or SSL settings are ignored because security.protocol is PLAINTEXT, so Kafka connections are unauthenticated and unencrypted",
                "SASL_SSL, SSL or SASL_PLAINTEXT",
            ),
            "SSL" if has_login => (
                "the SASL login is ignored because security.protocol is SSL",
                "SASL_SSL",
            ),
            _ => return None,
        };
        let hint = format!("set {PROTOCOL} to {protocols}, or remove the ignored settings");
        Some(Diagnostic::new(format!("kafka.properties: {found}")).with_hint(hint))
    }

    pub fn compresses(&self) -> bool {
        self.properties
            .get("compression.type")
            .is_some_and(|codec| codec != "none")
    }
}

/// Returns the protocol prefix, the host and the port of a broker's address.
pub(crate) fn split_broker(broker: &str) -> (&str, &str, &str) {
    let (scheme, address) = broker.split_once("://").unwrap_or(("", broker));
    match address.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (scheme, host, port),
        _ => (scheme, address, "9092"),
    }
}

/// Validates the broker addresses, because librdkafka would keep waiting for an invalid one.
/// Returns their protocol prefixes, such as `SSL`.
fn check_brokers(brokers: &str) -> Result<Vec<String>> {
    let mut schemes = Vec::new();
    for broker in brokers
        .split(',')
        .map(str::trim)
        .filter(|broker| !broker.is_empty())
    {
        let (scheme, host, port) = split_broker(broker);
        if !scheme.is_empty() {
            schemes.push(scheme.to_uppercase());
        }
        // Do not print the value, which might contain a password.
        reject_with_hint(
            !is_host_name(host) || port.parse::<u16>().is_err(),
            "kafka.brokers is not a valid list of addresses",
            "write host:port,host:port, and put credentials in [kafka.properties] and kafka.sasl_password_file",
        )?;
    }
    Ok(schemes)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of, with};

    const PLAINTEXT: (&str, &str) = (
        "OUTBOX_TAILER_KAFKA_PROPERTIES",
        "{ 'security.protocol' = 'PLAINTEXT' }",
    );

    #[test]
    fn a_login_is_ignored_without_a_sasl_protocol() {
        for (protocol, setting, is_ignored) in [
            ("plaintext", "", false),
            ("plaintext", "sasl_password_file = '/absent'", true),
            ("plaintext", "properties.ssl.ca.location = 'probe'", true),
            ("SSL", "properties.ssl.ca.location = 'probe'", false),
            ("SSL", "properties.sasl.username = 'u'", true),
            ("SSL", "oauth_token_file = '/absent'", true),
            ("SASL_SSL", "sasl_password = 'p'", false),
        ] {
            let file = format!("{BASE}properties.security.protocol = '{protocol}'\n{setting}");
            let found = with(&file, &[]).unwrap().kafka.ignored_security();
            assert_eq!(found.is_some(), is_ignored, "{file}");
        }
    }

    #[test]
    fn sasl_or_tls_settings_require_a_protocol() {
        for setting in [
            "sasl_password = 'p'",
            "sasl_password_file = '/absent'",
            "oauth_token_command = ['true']",
            "properties.sasl.mechanism = 'PLAIN'",
            "properties.ssl.ca.location = 'probe'",
            "properties.enable.ssl.certificate.verification = 'true'",
        ] {
            let file = format!("{BASE}{setting}\n");
            let error = error_of(&file, &[]);
            assert!(error.contains("security.protocol is missing"), "{error}");
            with(&file, &[PLAINTEXT]).unwrap();
        }
    }

    #[test]
    fn brokers_may_be_a_list() {
        let file = |list| BASE.replace("'b:9092'", list);
        let config = with(&file("['a:1', 'b:2']"), &[]).unwrap();
        assert_eq!(config.kafka.brokers, "a:1,b:2");
        for (list, expected) in [
            ("[]", "is missing"),
            ("['', '']", "is missing"),
            ("['a:b']", "not a valid list"),
            ("[9092]", "a list of strings"),
        ] {
            assert!(error_of(&file(list), &[]).contains(expected), "{list}");
        }
    }

    #[test]
    fn invalid_broker_addresses_are_rejected_without_being_printed() {
        let message = |brokers: &str| {
            with(BASE, &[("OUTBOX_TAILER_KAFKA_BROKERS", brokers)]).map_err(|e| e.line())
        };
        for brokers in [
            "b",
            "b:9092, c:9093",
            "[::1]:9092",
            "PLAINTEXT://b:9092",
            "kafka_1.x-y:1,",
        ] {
            assert!(message(brokers).is_ok(), "{brokers}");
        }
        for brokers in [
            "b:999999",
            "sasl://u:S3cr3t@b:9092",
            "'b:9092'",
            "b:9092;c:9092",
            ":9092",
        ] {
            let text = message(brokers).unwrap_err();
            assert!(
                text.contains("write host:port") && !text.contains("S3cr3t"),
                "{brokers}: {text}"
            );
        }
        assert!(
            message("SSL://b:9092")
                .unwrap_err()
                .contains("uses SSL://, but security.protocol is PLAINTEXT")
        );
    }

    #[test]
    fn properties_from_the_environment_are_merged_with_those_of_the_file() {
        let file = format!("{BASE}[kafka.properties]\n\"security.protocol\" = \"SASL_SSL\"\n");
        let kafka = with(
            &file,
            &[("OUTBOX_TAILER_KAFKA_PROPERTIES", "{ 'linger.ms' = 5 }")],
        )
        .unwrap()
        .kafka;
        assert_eq!(
            (
                &*kafka.properties["security.protocol"],
                &*kafka.properties["linger.ms"]
            ),
            ("SASL_SSL", "5")
        );
        let secret = with(BASE, &[("OUTBOX_TAILER_KAFKA_PROPERTIES", "'S3cr3t'")])
            .unwrap_err()
            .line();
        assert!(
            !secret.contains("S3cr3t") && secret.starts_with("environment"),
            "{secret}"
        );
    }

    #[test]
    fn oauthbearer_has_one_source_of_tokens() {
        let bearer = "[kafka.properties]\nsecurity.protocol = 'SASL_SSL'\n\"sasl.mechanism\" = \"OAUTHBEARER\"\n";
        let oidc = format!("{bearer}\"sasl.oauthbearer.method\" = \"oidc\"\n");
        assert!(
            error_of(&format!("{BASE}{bearer}"), &[])
                .contains("token source; set kafka.oauth_token_file")
        );
        match with(&format!("{BASE}{oidc}"), &[]) {
            Ok(config) => assert!(cfg!(feature = "oidc") && config.kafka.tokens.is_none()),
            Err(e) => {
                assert!(
                    !cfg!(feature = "oidc") && e.line().contains("--features oidc"),
                    "{}",
                    e.line()
                )
            }
        }
        let file = ("OUTBOX_TAILER_KAFKA_OAUTH_TOKEN_FILE", "/run/token");
        let command = (
            "OUTBOX_TAILER_KAFKA_OAUTH_TOKEN_COMMAND",
            "['get-token', '--json']",
        );
        for given in [file, command] {
            let kafka = with(BASE, &[given, PLAINTEXT]).unwrap().kafka;
            assert!(kafka.tokens.is_some() && kafka.properties["sasl.mechanism"] == "OAUTHBEARER");
        }
        assert!(error_of(BASE, &[file, command]).contains("both set"));
        assert!(
            error_of(BASE, &[("OUTBOX_TAILER_KAFKA_OAUTH_TOKEN_COMMAND", "[]")])
                .contains("does not name a program")
        );
        let scram = bearer.replace("OAUTHBEARER", "SCRAM-SHA-256");
        assert!(error_of(&format!("{BASE}{scram}"), &[file]).contains("does not use OAuth tokens"));
        assert!(error_of(&format!("{BASE}{oidc}"), &[file]).contains("fetches its own tokens"));
    }
}
