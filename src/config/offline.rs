//! Loads the configuration on a machine that might lack the files and programs that it names.

use std::io::ErrorKind::{InvalidFilename, NotFound};
use std::path::{Path, PathBuf};

use super::effective::{self, Setting};
use super::properties::PLUGINS;
use super::validation::is_listed;
use super::{Config, KafkaConfig, Merged, Overrides, PostgresConfig, RegistryConfig, text, tls};
use crate::error::Result;

/// Replaces an absent `postgres.url_file`, so that the other keys can be validated.
const STAND_IN_URL: &str = "host=absent.invalid user=absent dbname=absent";

pub(crate) struct OfflineConfig {
    /// It lacks the absent files, so it must not be used to connect.
    pub config: Config,
    pub settings: Vec<Setting>,
    pub unchecked: Unchecked,
}

/// A message for each setting that was not checked.
#[derive(Default)]
pub(crate) struct Unchecked(pub Vec<String>);

/// Works like [`super::load`], but reads every file that exists, and lists the others.
pub(crate) fn load(
    file: Option<&Path>,
    env: impl Iterator<Item = (String, String)>,
    flags: &Overrides,
) -> Result<OfflineConfig> {
    let merged = Merged::read(file, env, flags)?;
    let mut sections = merged.sections()?;
    let mut unchecked = Unchecked::default();
    let postgres = &mut sections.postgres;
    if postgres.connection_string.is_none()
        && unchecked.remove_absent("postgres.url_file", &mut postgres.url_file)
    {
        // The absent file might name the CA that this mode requires.
        let ca_file = match postgres.tls_mode {
            Some(tls::TlsMode::VerifyCa) => " sslrootcert=/absent",
            _ => "",
        };
        postgres.connection_string = Some(format!("{STAND_IN_URL}{ca_file}"));
    }
    let mut config = sections.validate(file.is_some(), &merged.lines)?;
    let settings = effective::settings(&merged, &config)?;
    check_postgres(&mut config.postgres, &mut unchecked)?;
    check_kafka(&mut config.kafka, &mut unchecked)?;
    if let Some(registry) = &mut config.schema_registry {
        check_registry(registry, &mut unchecked)?;
    }
    Ok(OfflineConfig {
        config,
        settings,
        unchecked,
    })
}

impl Unchecked {
    fn add(&mut self, key: &str, why: &str) {
        self.0.push(format!("{key} was not checked, because {why}"));
    }

    /// Returns whether the file of `key` does not exist, and lists it in that case.
    pub(crate) fn is_absent(&mut self, key: &str, file: &Path) -> bool {
        let is_absent = file
            .metadata()
            .is_err_and(|e| matches!(e.kind(), NotFound | InvalidFilename));
        if is_absent {
            // The value might be a misplaced secret.
            self.add(key, "its file does not exist");
        }
        is_absent
    }

    /// Works like [`Self::is_absent`], and also unsets the key.
    fn remove_absent(&mut self, key: &str, file: &mut Option<PathBuf>) -> bool {
        file.take_if(|file| self.is_absent(key, file)).is_some()
    }

    fn read(&mut self, key: &str, file: Option<&Path>) -> Result<()> {
        match file {
            Some(file) if !self.is_absent(key, file) => text::read(file, key).map(drop),
            _ => Ok(()),
        }
    }
}

fn check_postgres(postgres: &mut PostgresConfig, unchecked: &mut Unchecked) -> Result<()> {
    let user_file = postgres.user_file.as_deref();
    if user_file.is_some_and(|file| !unchecked.is_absent("postgres.user_file", file)) {
        postgres.reread()?;
    }
    let key = match postgres.password_file {
        Some(_) => "postgres.password_file",
        None => "postgres.url passfile",
    };
    unchecked.read(key, postgres.password_file())?;
    if postgres.password_command.is_some() {
        unchecked.add("postgres.password_command", "that would run it");
    }
    let tls = &mut postgres.tls;
    if !tls.uses_system_cas() {
        unchecked.remove_absent("postgres.tls_ca_file", &mut tls.ca_file);
    }
    unchecked.remove_absent("postgres.tls_certificate_file", &mut tls.certificate_file);
    unchecked.remove_absent("postgres.tls_key_file", &mut tls.key_file);
    tls.check_files(postgres.url.get_hosts())
}

fn check_kafka(kafka: &mut KafkaConfig, unchecked: &mut Unchecked) -> Result<()> {
    kafka.check_rejected_properties()?;
    kafka.check_mechanism()?;
    kafka.check_login()?;
    unchecked.read(
        "kafka.sasl_password_file",
        kafka.sasl_password_file.as_deref(),
    )?;
    unchecked.read("kafka.oauth_token_file", kafka.oauth_token_file.as_deref())?;
    if kafka.oauth_token_command.is_some() {
        unchecked.add("kafka.oauth_token_command", "that would run it");
    }
    if kafka.properties.contains_key(PLUGINS) {
        unchecked.add(
            "kafka.properties",
            "that would run the code in plugin.library.paths",
        );
        kafka.properties.clear();
    }
    for (name, value) in &kafka.properties {
        // With `probe`, librdkafka searches for the system's CAs.
        if is_listed("*.location *.file *.keytab", name) && !matches!(&**value, "" | "probe") {
            unchecked.is_absent(&format!("kafka.properties.{name}"), value.as_ref());
        }
    }
    kafka.check_file_sizes()
}

fn check_registry(registry: &mut RegistryConfig, unchecked: &mut Unchecked) -> Result<()> {
    const CA_FILE: &str = "schema_registry.tls_ca_file";
    unchecked.read(
        "schema_registry.password_file",
        registry.password_file.as_deref(),
    )?;
    unchecked.read("schema_registry.token_file", registry.token_file.as_deref())?;
    unchecked.remove_absent(CA_FILE, &mut registry.tls_ca_file);
    if let Some(file) = &registry.tls_ca_file {
        tls::load_cas(Some(file), CA_FILE)?;
    }
    if let Some((certificate, key)) = &registry.tls_identity {
        let lacks_certificate =
            unchecked.is_absent("schema_registry.tls_certificate_file", certificate);
        let lacks_key = unchecked.is_absent("schema_registry.tls_key_file", key);
        if !lacks_certificate && !lacks_key {
            tls::client_context(None, Some((certificate, key)))?;
        }
    }
    Ok(())
}
