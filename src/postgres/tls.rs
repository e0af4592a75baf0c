//! One rustls configuration for both kinds of PostgreSQL session, with libpq's meaning of the modes.

mod verifier;

use std::path::Path;
use std::sync::Arc;

use openssl::pkey::PKey;
use openssl::x509::X509;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::config::{Tls, TlsMode, check_size, read_limited};
use crate::error::{Error, Result};
use crate::postgres::tls::verifier::{Checks, Verifier};

pub(crate) use crate::postgres::tls::verifier::Refused;

/// In place of a file: the authorities that the system trusts (`sslrootcert` in the PostgreSQL manual).
const SYSTEM: &str = "system";

/// Explains [`accepts_any_public_certificate`].
pub(crate) const ANY_PUBLIC_CERTIFICATE: &str = "the TLS mode is verify-ca without a CA file, which accepts any certificate from any of the system's CAs, whatever host it was issued for";
pub(crate) const ANY_PUBLIC_CERTIFICATE_HINT: &str =
    "set postgres.tls_ca_file to the server's CA, or postgres.tls_mode to verify-full";

/// Returns whether the settings seem to authenticate the server, but let anyone with a public certificate pass.
pub(crate) fn accepts_any_public_certificate(tls: &Tls) -> bool {
    tls.mode == Some(TlsMode::VerifyCa) && tls.ca_file.is_none()
}

/// Builds the client configuration; certificates are read anew at each call, so that rotated ones
/// are picked up at the next connect.
///
/// # Errors
/// A mistake that names the file when one cannot be read or holds no certificate.
pub(crate) fn client_config(tls: &Tls, mode: TlsMode) -> Result<ClientConfig> {
    let file = tls.ca_file.as_deref().filter(|path| *path != Path::new(SYSTEM));
    if tls.ca_file.is_some() && file.is_none() && mode != TlsMode::VerifyFull {
        // Anybody may have a certificate of theirs, for a name of his own.
        return Err(Error::mistake(
            "the system's authorities (sslrootcert=system) say something only about a name: postgres.tls_mode must be verify-full, or not be set",
        ));
    }
    #[allow(deprecated)] // newer releases of rustls advise another one, for its post-quantum key exchange
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let checks = match (mode, file) {
        (TlsMode::VerifyFull, _) => Checks::ChainAndName(authorities(file)?),
        (TlsMode::VerifyCa, _) | (TlsMode::Require, Some(_)) => Checks::Chain(authorities(file)?),
        (TlsMode::Disable | TlsMode::Prefer | TlsMode::Require, _) => Checks::Nothing,
    };
    let verifier = Arc::new(Verifier { checks, provider: Arc::clone(&provider) });
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|e| Error::bug("TLS versions").because(e))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let (Some(certificate), Some(key)) = (&tls.certificate_file, &tls.key_file) else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = certificates(certificate)?;
    let pem = read_limited(key).map_err(|e| unreadable(key, "private key", e))?;
    let der = PrivateKeyDer::from_pem_slice(&pem).map_err(|e| unreadable(key, "private key", e))?;
    // rustls would compare them by webpki, which reads no certificate of version 1.
    let own = PKey::private_key_from_der(der.secret_der()).map_err(|e| unreadable(key, "private key", e))?;
    let certified =
        parse(certificate, &chain[0])?.public_key().map_err(|e| unreadable(certificate, "certificate", e))?;
    if !certified.public_eq(&own) {
        return Err(Error::mistake(format!("{} does not fit {}", key.display(), certificate.display())));
    }
    let signing = provider.key_provider.load_private_key(der);
    let signing = signing.map_err(|e| unreadable(key, "private key", e))?;
    Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, signing)))))
}

/// Those in the file, or the system's.
fn authorities(file: Option<&Path>) -> Result<Vec<X509>> {
    if let Some(path) = file {
        return certificates(path)?.iter().map(|certificate| parse(path, certificate)).collect();
    }
    // rustls-native-certs reads this file instead of the system's store.
    if let Some(path) = std::env::var_os("SSL_CERT_FILE") {
        check_size(path.as_ref()).map_err(|e| unreadable(path.as_ref(), "certificate", e))?;
    }
    let system = rustls_native_certs::load_native_certs().certs;
    let system: Vec<X509> =
        system.iter().filter_map(|certificate| X509::from_der(certificate).ok()).collect();
    if system.is_empty() {
        return Err(Error::mistake(
            "no certificate authority to verify the server with: set postgres.tls_ca_file, or install the system's",
        ));
    }
    Ok(system)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let pem = read_limited(path).map_err(|e| unreadable(path, "certificate", e))?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let certificates = read.map_err(|e| unreadable(path, "certificate", e))?;
    if certificates.is_empty() {
        return Err(Error::mistake(format!("{} holds no PEM certificate", path.display())));
    }
    Ok(certificates)
}

fn parse(path: &Path, certificate: &CertificateDer<'_>) -> Result<X509> {
    X509::from_der(certificate).map_err(|e| unreadable(path, "certificate", e))
}

fn unreadable(path: &Path, what: &str, e: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::mistake(format!("cannot read the {what} in {}", path.display())).because(e)
}
