//! Builds the OpenSSL contexts for connections to PostgreSQL and to the schema registry.

use std::path::Path;

use openssl::error::ErrorStack;
use openssl::pkey::PKey;
use openssl::ssl::{SslContext, SslContextBuilder, SslMethod, SslMode, SslVerifyMode, SslVersion};
use openssl::x509::X509;
use openssl::x509::verify::X509VerifyFlags;

use crate::config::{check_size, read_limited};
use crate::core::Diagnostic;
use crate::error::{Error, Result};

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
    if !own
        .public_key()
        .map_err(bad_certificate)?
        .public_eq(&private)
    {
        return Err(Error::usage(format!(
            "private key {} does not match certificate {}",
            key.display(),
            certificate.display()
        )));
    }
    context.set_certificate(&own).map_err(bad_certificate)?;
    chain
        .into_iter()
        .try_for_each(|issuer| context.add_extra_chain_cert(issuer))
        .map_err(bad_certificate)?;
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
    let system: Vec<X509> = system
        .iter()
        .filter_map(|certificate| X509::from_der(certificate).ok())
        .collect();
    if system.is_empty() {
        return Err(Error::usage(
            Diagnostic::new("found no CA certificate to verify the server with").with_hint(
                format!("set {key}, or install the system's CA certificates"),
            ),
        ));
    }
    Ok(system)
}

fn certificates(path: &Path) -> Result<Vec<X509>> {
    let pem = read_limited(path).map_err(|e| unreadable(path, "certificate", e))?;
    let certificates =
        X509::stack_from_pem(&pem).map_err(|e| unreadable(path, "certificate", e))?;
    if certificates.is_empty() {
        return Err(Error::usage(format!(
            "{} contains no PEM certificate",
            path.display()
        )));
    }
    Ok(certificates)
}

fn unreadable(path: &Path, what: &str, e: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::usage(format!("could not read the {what} in {}", path.display())).with_source(e)
}
