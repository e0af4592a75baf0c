//! The TLS modes of PostgreSQL connections.

use serde::Deserialize;

/// libpq's `sslmode` (PostgreSQL manual, "SSL Support"), without `allow`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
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
