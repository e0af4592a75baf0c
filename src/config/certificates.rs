//! Validates the TLS certificate and key files before any connection is opened.

use std::path::{Path, PathBuf};

use super::kafka::KafkaConfig;
use super::messages::usage_error;
use super::postgres::PostgresConfig;
use super::size::{check_size, read_limited};
use super::tls_mode::TlsMode;
use crate::core::quote;
use crate::error::{Error, Result};

/// Checks that the TLS files that the PostgreSQL connection will use are readable, unencrypted PEM
/// files.
pub(super) fn check(settings: &PostgresConfig) -> Result<()> {
    let tls = &settings.tls;
    let by_tcp =
        |host: &tokio_postgres::config::Host| matches!(host, tokio_postgres::config::Host::Tcp(_));
    if !settings.url.get_hosts().iter().any(by_tcp) || tls.mode == Some(TlsMode::Disable) {
        return Ok(());
    }
    let verifies = tls.mode != Some(TlsMode::Prefer);
    let ca_file = tls
        .ca_file
        .as_ref()
        .filter(|file| verifies && file.as_os_str() != "system");
    check_pem(ca_file, "tls_ca_file", "CERTIFICATE-----", "x509")?;
    check_pem(
        tls.certificate_file.as_ref(),
        "tls_certificate_file",
        "CERTIFICATE-----",
        "x509",
    )?;
    check_pem(
        tls.key_file.as_ref(),
        "tls_key_file",
        "PRIVATE KEY-----",
        "pkey",
    )
}

/// Applies the size limit to the files that librdkafka reads. The names of those properties end in `.location` or `.file`
/// (its CONFIGURATION.md).
pub(super) fn check_sizes(kafka: &KafkaConfig) -> Result<()> {
    let files = kafka
        .properties
        .iter()
        .filter(|(name, _)| name.ends_with(".location") || name.ends_with(".file"));
    // An OpenSSL engine is a shared library.
    for (name, path) in files.filter(|(name, _)| *name != "ssl.engine.location") {
        check_size(Path::new(path)).map_err(|e| {
            Error::usage(format!("kafka.properties: {name}: could not read {path}")).with_source(e)
        })?;
    }
    Ok(())
}

fn check_pem(file: Option<&PathBuf>, key: &str, label: &str, command: &str) -> Result<()> {
    let Some(file) = file else { return Ok(()) };
    let shown = Path::new(file).display();
    let read = read_limited(file);
    let bytes = read.map_err(|e| {
        Error::usage(format!("postgres.{key}: could not read {shown}")).with_source(e)
    })?;
    let text = String::from_utf8_lossy(&bytes);
    let input = quote::option("-in", &shown);
    if text.contains("ENCRYPTED") {
        return Err(usage_error(
            format!("postgres.{key}: {shown} is encrypted"),
            format!("decrypt it: openssl pkey {input} -out plain.key"),
        ));
    }
    if text
        .lines()
        .any(|line| line.starts_with("-----BEGIN ") && line.contains(label))
    {
        return Ok(());
    }
    Err(usage_error(
        format!("postgres.{key}: {shown} is not a PEM file with a -----BEGIN {label} line"),
        format!(
            "if it is in DER format, convert it: openssl {command} -inform der {input} -out new.pem"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of, with};

    #[test]
    fn an_unusable_certificate_file_is_reported_with_a_fix() {
        let folder =
            std::env::temp_dir().join(format!("outbox-tailer-certificates-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let of = |name: &str, bytes: &[u8]| {
            std::fs::write(folder.join(name), bytes).unwrap();
            folder.join(name).display().to_string()
        };
        let pem =
            |label: &str| format!("text\n-----BEGIN {label}-----\nAA==\n-----END {label}-----\n");
        let good = of("ca.pem", pem("CERTIFICATE").as_bytes());
        let der = of("der.crt", &[0x30, 0x82, 1, 2]);
        let encrypted = of("key.pem", pem("ENCRYPTED PRIVATE KEY").as_bytes());
        let config = |settings: &str| BASE.replace("[kafka]", &format!("{settings}\n[kafka]"));
        assert!(with(&config(&format!("tls_ca_file = '{good}'")), &[]).is_ok());
        // The file is not read when TLS is disabled.
        assert!(with(&config("tls_ca_file = '/no/ca'\ntls_mode = 'disable'"), &[]).is_ok());
        for (settings, expected) in [
            (
                "tls_ca_file = '/no/ca.pem'".to_owned(),
                "postgres.tls_ca_file: could not read /no/ca.pem: ",
            ),
            (
                format!("tls_ca_file = '{}'", folder.display()),
                "postgres.tls_ca_file: could not read ",
            ),
            (
                format!("tls_ca_file = '{der}'"),
                "convert it: openssl x509 -inform der",
            ),
            (
                format!("tls_ca_file = '{}'", of("empty", b"")),
                "-----BEGIN CERTIFICATE-----",
            ),
            (
                format!("tls_certificate_file = '{good}'\ntls_key_file = '{good}'"),
                "-----BEGIN PRIVATE KEY-----",
            ),
            (
                format!("tls_certificate_file = '{good}'\ntls_key_file = '{encrypted}'"),
                "is encrypted; decrypt it",
            ),
        ] {
            let message = error_of(&config(&settings), &[]);
            assert!(message.contains(expected), "{settings}: {message}");
        }
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
