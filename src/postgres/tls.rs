//! TLS for both kinds of PostgreSQL session, with libpq's meaning of the modes. Like libpq and librdkafka, it uses OpenSSL.

mod names;
mod stream;

use std::path::Path;

use crate::config::tls::{client_context, load_cas};
use crate::config::{TlsConfig, TlsMode};
use crate::core::Diagnostic;
use crate::error::{Error, Result};

pub(crate) use stream::{BufferedTlsStream, TlsConnector, configuration_error};

/// The `sslrootcert` value that selects the system's trusted CAs instead of a file (PostgreSQL
/// manual).
const SYSTEM: &str = "system";

/// The warning for settings that [`accepts_any_public_certificate`] detects.
pub(crate) const ANY_PUBLIC_CERTIFICATE: &str = "the TLS mode is verify-ca without a CA file, which accepts any certificate from any of the system's CAs, whatever host it was issued for";
pub(crate) const ANY_PUBLIC_CERTIFICATE_HINT: &str =
    "set postgres.tls_ca_file to the server's CA, or postgres.tls_mode to verify-full";

/// Returns whether the settings seem to authenticate the server, but let anyone with a public certificate pass.
pub(crate) fn accepts_any_public_certificate(tls: &TlsConfig) -> bool {
    tls.mode == Some(TlsMode::VerifyCa) && tls.ca_file.is_none()
}

/// Builds a TLS connector. It reads the certificates at each call, so that the next connection uses
/// rotated ones. An unreadable file, or one without a certificate, is a configuration error.
pub(crate) fn connector(tls: &TlsConfig, mode: TlsMode) -> Result<TlsConnector> {
    let file = tls
        .ca_file
        .as_deref()
        .filter(|path| *path != Path::new(SYSTEM));
    if tls.ca_file.is_some() && file.is_none() && mode != TlsMode::VerifyFull {
        // Anyone can get a certificate from a public CA for a host name that they control.
        return Err(Error::usage(
            Diagnostic::new("sslrootcert=system requires TLS mode verify-full")
                .with_detail("anyone can obtain a certificate from a public CA, so the host name must be verified")
                .with_hint("set postgres.tls_mode to verify-full, or leave it unset"),
        ));
    }
    let trusted_cas = match (mode, file) {
        (TlsMode::VerifyFull | TlsMode::VerifyCa, _) | (TlsMode::Require, Some(_)) => {
            Some(load_cas(file, "postgres.tls_ca_file")?)
        }
        (TlsMode::Disable | TlsMode::Prefer | TlsMode::Require, _) => None,
    };
    let identity = tls.certificate_file.as_deref().zip(tls.key_file.as_deref());
    let context = client_context(trusted_cas, identity)?;
    Ok(TlsConnector::new(context, mode == TlsMode::VerifyFull))
}
