//! The TLS settings of connections to PostgreSQL, and the OpenSSL contexts for those and for
//! connections to the schema registry.

use std::path::{Path, PathBuf};

use openssl::error::ErrorStack;
use openssl::pkey::PKey;
use openssl::ssl::{SslContext, SslContextBuilder, SslMethod, SslMode, SslVerifyMode, SslVersion};
use openssl::x509::X509;
use openssl::x509::verify::X509VerifyFlags;
use serde::Deserialize;
use tokio_postgres::config::Host;

use super::text::{check_size, read_limited};
use super::validation::{reject_if, reject_with_hint};
use crate::core::quote;
use crate::error::{Error, Result};

/// libpq's `sslmode` (PostgreSQL manual, "SSL Support"), without `allow`, from the weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum TlsMode {
    Disable,
    /// Uses TLS if the server supports it, without verifying the certificate.
    Prefer,
    /// Requires TLS, without verifying the certificate. With a CA file it behaves like `verify-ca`,
    /// as in libpq.
    Require,
    VerifyCa,
    VerifyFull,
}

#[derive(Debug, Clone, Default)]
pub struct TlsConfig {
    /// The TLS mode. `None` means `prefer` for loopback addresses and Unix sockets, and
    /// `verify-full` otherwise.
    pub mode: Option<TlsMode>,
    /// The CA bundle. The value `system` selects the system's CAs regardless of other settings,
    /// like libpq's `sslrootcert=system`.
    pub ca_file: Option<PathBuf>,
    pub certificate_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
}

impl TlsConfig {
    pub(super) fn uses_system_cas(&self) -> bool {
        self.ca_file
            .as_ref()
            .is_some_and(|file| file.as_os_str() == "system")
    }

    /// Checks that the files that a connection to `hosts` will use are readable, unencrypted PEM files.
    pub(super) fn check_files(&self, hosts: &[Host]) -> Result<()> {
        if self.mode == Some(TlsMode::Disable)
            || hosts.iter().all(|host| matches!(host, Host::Unix(_)))
        {
            return Ok(());
        }
        let reads_ca_file = self.mode != Some(TlsMode::Prefer) && !self.uses_system_cas();
        for (file, key, label, command) in [
            (
                if reads_ca_file { &self.ca_file } else { &None },
                "tls_ca_file",
                "CERTIFICATE-----",
                "x509",
            ),
            (
                &self.certificate_file,
                "tls_certificate_file",
                "CERTIFICATE-----",
                "x509",
            ),
            (&self.key_file, "tls_key_file", "PRIVATE KEY-----", "pkey"),
        ] {
            let Some(file) = file else { continue };
            let shown = file.display();
            let failed =
                |e| Error::usage(format!("postgres.{key}: could not read {shown}")).with_source(e);
            let bytes = read_limited(file).map_err(failed)?;
            let text = String::from_utf8_lossy(&bytes);
            let input = quote::option("-in", &shown);
            reject_with_hint(
                text.contains("ENCRYPTED"),
                format!("postgres.{key}: {shown} is encrypted"),
                format!("decrypt it: openssl pkey {input} -out plain.key"),
            )?;
            reject_with_hint(
                !text
                    .lines()
                    .any(|line| line.starts_with("-----BEGIN ") && line.contains(label)),
                format!("postgres.{key}: {shown} is not a PEM file with a -----BEGIN {label} line"),
                format!(
                    "if it is in DER format, convert it: openssl {command} -inform der {input} -out new.pem"
                ),
            )?;
        }
        Ok(())
    }
}

/// Builds a context that verifies the server's chain if there are `trusted_cas`, but not its host
/// name. `identity` is the files of the client's certificate and of its key.
pub(crate) fn client_context(
    trusted_cas: Option<Vec<X509>>,
    identity: Option<(&Path, &Path)>,
) -> Result<SslContext> {
    let mut context = context(trusted_cas)
        .map_err(|e| Error::usage("could not initialize OpenSSL").with_source(e))?;
    if let Some((certificate, key)) = identity {
        set_identity(&mut context, certificate, key)?;
    }
    Ok(context.build())
}

/// Builds the OpenSSL context. It avoids `SslConnector`, which would parse the system's CA bundle
/// for every connection.
fn context(trusted_cas: Option<Vec<X509>>) -> Result<SslContextBuilder, ErrorStack> {
    let mut context = SslContext::builder(SslMethod::tls_client())?;
    // These three settings override the distribution's openssl.cnf. Level 1 is OpenSSL's own
    // default up to 3.1.
    context.set_security_level(1);
    context.set_min_proto_version(Some(SslVersion::TLS1_2))?;
    context.set_cipher_list("ECDHE+AESGCM:ECDHE+CHACHA20")?;
    // A write that would block is repeated from a buffer that may have moved (SSL_CTX_set_mode(3)).
    let writes = SslMode::ACCEPT_MOVING_WRITE_BUFFER | SslMode::ENABLE_PARTIAL_WRITE;
    context.set_mode(writes | SslMode::AUTO_RETRY | SslMode::NO_AUTO_CHAIN);
    context.set_verify(if trusted_cas.is_some() {
        SslVerifyMode::PEER
    } else {
        SslVerifyMode::NONE
    });
    // An intermediate CA may be trusted without its root.
    context
        .verify_param_mut()
        .set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
    for authority in trusted_cas.into_iter().flatten() {
        context.cert_store_mut().add_cert(authority)?;
    }
    Ok(context)
}

fn set_identity(context: &mut SslContextBuilder, certificate: &Path, key: &Path) -> Result<()> {
    let bad_certificate = |e| unreadable(certificate, "certificate", e);
    let bad_key = |e| unreadable(key, "private key", e);
    let mut chain = certificates(certificate)?;
    let own = chain.remove(0);
    let pem = read_limited(key).map_err(|e| unreadable(key, "private key", e))?;
    // Without a passphrase, OpenSSL would ask for one on the terminal.
    let private = PKey::private_key_from_pem_passphrase(&pem, b"").map_err(bad_key)?;
    reject_if(
        !own.public_key()
            .map_err(bad_certificate)?
            .public_eq(&private),
        format!(
            "private key {} does not match certificate {}",
            key.display(),
            certificate.display()
        ),
    )?;
    context.set_certificate(&own).map_err(bad_certificate)?;
    for issuer in chain {
        context
            .add_extra_chain_cert(issuer)
            .map_err(bad_certificate)?;
    }
    context.set_private_key(&private).map_err(bad_key)
}

/// Loads the CA certificates from `file`, or from the system's store if it is `None`. `key` is the
/// setting for that file.
pub(crate) fn load_cas(file: Option<&Path>, key: &str) -> Result<Vec<X509>> {
    if let Some(path) = file {
        return certificates(path);
    }
    // rustls-native-certs reads this file instead of the system's store.
    if let Some(path) = std::env::var_os("SSL_CERT_FILE") {
        check_size(path.as_ref()).map_err(|e| unreadable(path.as_ref(), "certificate", e))?;
    }
    let system = rustls_native_certs::load_native_certs().certs;
    let system = Vec::from_iter(system.iter().flat_map(|der| X509::from_der(der)));
    reject_with_hint(
        system.is_empty(),
        "found no CA certificate to verify the server with",
        format!("set {key}, or install the system's CA certificates"),
    )?;
    Ok(system)
}

fn certificates(path: &Path) -> Result<Vec<X509>> {
    let pem = read_limited(path).map_err(|e| unreadable(path, "certificate", e))?;
    let certificates =
        X509::stack_from_pem(&pem).map_err(|e| unreadable(path, "certificate", e))?;
    reject_if(
        certificates.is_empty(),
        format!("{} contains no PEM certificate", path.display()),
    )?;
    Ok(certificates)
}

fn unreadable(path: &Path, what: &str, e: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::usage(format!("could not read the {what} in {}", path.display())).with_source(e)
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
