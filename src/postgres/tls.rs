//! TLS for both kinds of PostgreSQL session, with libpq's meaning of the modes. Like libpq and librdkafka, it uses OpenSSL.

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::{convert::Infallible, io, net::IpAddr, path::Path, pin::Pin};

use futures_util::future::BoxFuture;
use openssl::ssl::{self, ErrorCode, Ssl, SslContext, SslVerifyMode};
use openssl::{
    error::ErrorStack,
    hash::MessageDigest,
    nid::Nid,
    x509::{X509, X509VerifyResult},
};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_openssl::SslStream;
use tokio_postgres::Socket;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};

use super::Endpoint;
use crate::config::tls::{client_context, load_cas};
use crate::config::{TlsConfig, TlsMode};
use crate::core::Diagnostic;
use crate::error::{Error, Result};

/// The `sslrootcert` value that selects the system's trusted CAs instead of a file (PostgreSQL
/// manual).
const SYSTEM: &str = "system";

/// Builds a TLS connector. It reads the certificates at each call, so that the next connection uses
/// rotated ones. An unreadable file, or one without a certificate, is a configuration error.
pub(crate) fn connector(
    tls: &TlsConfig,
    mode: TlsMode,
    endpoint: &Endpoint,
) -> Result<TlsConnector> {
    let file = tls
        .ca_file
        .as_deref()
        .filter(|path| *path != Path::new(SYSTEM));
    if tls.ca_file.is_some() && file.is_none() && mode != TlsMode::VerifyFull {
        // Anyone can get a certificate from a public CA for a host name that they control.
        return Err(Error::usage("sslrootcert=system requires TLS mode verify-full")
            .because("anyone can obtain a certificate from a public CA, so the host name must be verified")
            .with_hint("set postgres.tls_mode to verify-full, or leave it unset"));
    }
    let trusted_cas = match (mode, file) {
        (TlsMode::VerifyFull | TlsMode::VerifyCa, _) | (TlsMode::Require, Some(_)) => {
            Some(load_cas(file, "postgres.tls_ca_file")?)
        }
        _ => None,
    };
    let identity = tls.certificate_file.as_deref().zip(tls.key_file.as_deref());
    Ok(TlsConnector {
        context: client_context(trusted_cas, identity)?,
        host: endpoint.host_name(),
        checks_name: mode == TlsMode::VerifyFull,
        security_bits: Arc::default(),
    })
}

/// `SSL_R_UNEXPECTED_EOF_WHILE_READING` (openssl/sslerr.h): OpenSSL 3 reports a closed socket as a protocol error.
const UNEXPECTED_EOF: i32 = 294;

/// The reason why the server's certificate was rejected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct CertificateRejected(Diagnostic);

/// Returns a configuration error if `error` concerns the certificate or the TLS protocol, and
/// `None` if the connection was merely lost.
pub(crate) fn configuration_error(what: &str, error: &io::Error) -> Option<Error> {
    let cause = error.get_ref()?;
    if let Some(CertificateRejected(why)) = cause.downcast_ref() {
        let error = Error::usage(format!("{what} over TLS")).because(why.cause());
        return Some(error.with_steps(why.steps()));
    }
    let failure: &ssl::Error = cause.downcast_ref()?;
    let errors = failure.ssl_error()?.errors();
    if failure.code() != ErrorCode::SSL || errors.iter().any(|e| e.reason_code() == UNEXPECTED_EOF)
    {
        return None;
    }
    let reason = errors
        .iter()
        .find_map(|e| e.reason())
        .unwrap_or("protocol error");
    Some(Error::usage(format!("{what} over TLS")).with_source(io::Error::other(reason)))
}

#[derive(Clone)]
pub(crate) struct TlsConnector {
    context: SslContext,
    host: String,
    checks_name: bool,
    /// The strength of the weakest key in the server's certificate chain, after the handshake.
    pub security_bits: Arc<OnceLock<u32>>,
}

impl TlsConnector {
    /// Performs the TLS handshake, during which OpenSSL verifies the chain. As in libpq, the host
    /// name is checked afterwards, before anything is sent.
    pub(crate) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        socket: S,
    ) -> io::Result<BufferedTlsStream<S>> {
        let host = &self.host;
        let mut ssl = Ssl::new(&self.context)?;
        if host.parse::<IpAddr>().is_err() {
            ssl.set_hostname(host.trim_end_matches('.'))?; // RFC 6066, section 3: no address, no trailing dot
        }
        let mut stream = SslStream::new(ssl, BufReader::with_capacity(16 << 10, socket))?;
        let connected = Pin::new(&mut stream).connect().await;
        let verdict = stream.ssl().verify_result();
        if self.context.verify_mode() == SslVerifyMode::PEER && verdict != X509VerifyResult::OK {
            let remedy = match verdict.as_raw() {
                // X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED (openssl/x509_vfy.h)
                9 | 10 => {
                    "renew the server's or the CA's certificate, or check this machine's clock"
                }
                _ => {
                    "set postgres.tls_ca_file (sslrootcert) to the certificate of the CA that signed it"
                }
            };
            let why = Diagnostic::new("the server's certificate is not trusted")
                .with_detail(verdict.error_string())
                .with_hint(remedy);
            return Err(io::Error::other(CertificateRejected(why)));
        }
        connected.map_err(|e| e.into_io_error().unwrap_or_else(io::Error::other))?;
        let names = stream
            .ssl()
            .peer_certificate()
            .as_ref()
            .map(CertificateNames::of)
            .unwrap_or_default();
        if self.checks_name && !names.match_host(host) {
            let why = Diagnostic::new(format!("the server's certificate is for {}, not for {host}", names.list()))
                .with_hint("use one of the certificate's names in postgres.url, or issue a certificate for this host");
            return Err(io::Error::other(CertificateRejected(why)));
        }
        let chain = stream.ssl().verified_chain().into_iter().flatten();
        let chain = chain.chain(stream.ssl().peer_cert_chain().into_iter().flatten());
        let keys = chain.filter_map(|certificate| certificate.public_key().ok());
        let weakest = keys.map(|key| key.security_bits()).min();
        let _ = self.security_bits.set(weakest.unwrap_or(u32::MAX));
        Ok(BufferedTlsStream(stream))
    }
}

impl MakeTlsConnect<Socket> for TlsConnector {
    type Stream = BufferedTlsStream<Socket>;
    type TlsConnect = Self;
    type Error = Infallible;

    fn make_tls_connect(&mut self, _host: &str) -> Result<Self, Infallible> {
        Ok(self.clone())
    }
}

impl TlsConnect<Socket> for TlsConnector {
    type Stream = BufferedTlsStream<Socket>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<BufferedTlsStream<Socket>>>;

    fn connect(self, socket: Socket) -> Self::Future {
        Box::pin(self.handshake(socket))
    }
}

/// A TLS stream over a buffered socket. The buffer saves two system calls per TLS record, and the
/// walsender sends one record per message.
pub(crate) struct BufferedTlsStream<S>(SslStream<BufReader<S>>);

impl<S: AsyncRead + Unpin> BufferedTlsStream<S> {
    /// Returns the stream for an I/O call after clearing the thread's OpenSSL error queue, as
    /// SSL_get_error(3) requires. Entries left by librdkafka would turn a read that would block
    /// into a failure.
    fn for_io(&mut self) -> Pin<&mut SslStream<BufReader<S>>> {
        let _ = ErrorStack::get();
        Pin::new(&mut self.0)
    }

    pub(crate) fn socket(&self) -> &S {
        self.0.get_ref().get_ref()
    }

    /// Returns whether bytes have left the socket, but have not been returned by a read yet.
    pub(crate) fn has_buffered(&self) -> bool {
        self.0.ssl().pending() > 0 || !self.0.get_ref().buffer().is_empty()
    }

    /// Returns the digest of the server's certificate for `tls-server-end-point` channel binding
    /// (RFC 5929). It uses the signature's hash, with SHA-256 in place of MD5 and SHA-1. Returns
    /// `None` if the signature names no hash, as with Ed25519.
    pub(crate) fn server_end_point(&self) -> Option<Vec<u8>> {
        let certificate = self.0.ssl().peer_certificate()?;
        let digest = match certificate
            .signature_algorithm()
            .object()
            .nid()
            .signature_algorithms()?
            .digest
        {
            Nid::MD5 | Nid::SHA1 => MessageDigest::sha256(),
            other => MessageDigest::from_nid(other)?,
        };
        Some(certificate.digest(digest).ok()?.to_vec())
    }
}

impl TlsStream for BufferedTlsStream<Socket> {
    fn channel_binding(&self) -> ChannelBinding {
        self.server_end_point()
            .map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for BufferedTlsStream<S> {
    /// Reads all TLS records that are already buffered, because `SSL_read` returns at most one. If
    /// a later record fails, the bytes before it are returned and the next call reports the error.
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.for_io().poll_read(cx, buf))?;
        while buf.remaining() > 0 && !self.0.get_ref().buffer().is_empty() {
            let before = buf.remaining();
            if self.for_io().poll_read(cx, buf).is_pending() || buf.remaining() == before {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for BufferedTlsStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.for_io().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.for_io().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.for_io().poll_shutdown(cx)
    }
}

/// The host names and IP addresses that a certificate was issued for. libpq's rules for comparing
/// them with the host differ from OpenSSL's.
#[derive(Debug, Default)]
struct CertificateNames {
    dns: Vec<String>,
    addresses: Vec<IpAddr>,
    common: Option<String>,
}

impl CertificateNames {
    fn of(certificate: &X509) -> Self {
        let mut names = CertificateNames::default();
        for name in certificate.subject_alt_names().iter().flatten() {
            names.dns.extend(name.dnsname().map(str::to_owned));
            if let Some(bytes) = name.ipaddress() {
                names
                    .addresses
                    .extend(<[u8; 4]>::try_from(bytes).map(IpAddr::from));
                names
                    .addresses
                    .extend(<[u8; 16]>::try_from(bytes).map(IpAddr::from));
            }
        }
        let common = certificate
            .subject_name()
            .entries_by_nid(Nid::COMMONNAME)
            .next();
        names.common = common.and_then(|entry| entry.data().to_string().ok());
        names
    }

    /// Returns whether the certificate is valid for `host` by libpq's rules
    /// (`pgtls_verify_peer_name_matches_certificate_guts`). The common name counts only if there is
    /// no alternative name of the host's type (DNS name or IP address).
    fn match_host(&self, host: &str) -> bool {
        let is_host = |name: &String| matches(name, host);
        let (named, of_its_kind) = match host.parse::<IpAddr>() {
            Ok(ip) => (self.addresses.contains(&ip), !self.addresses.is_empty()),
            Err(_) => (false, !self.dns.is_empty()),
        };
        named || self.dns.iter().any(is_host) || (!of_its_kind && self.common.iter().any(is_host))
    }

    fn list(&self) -> String {
        let addresses = self.addresses.iter().map(IpAddr::to_string);
        let alternative: Vec<String> = self.dns.iter().cloned().chain(addresses).collect();
        match &self.common {
            _ if !alternative.is_empty() => alternative.join(", "),
            Some(common) => common.clone(),
            None => "no name".to_owned(),
        }
    }
}

/// Returns whether a certificate name matches `host`. A leading `*` matches one label (libpq's
/// `wildcard_certificate_match`).
fn matches(name: &str, host: &str) -> bool {
    let covers = |(_, rest): (&str, &str)| {
        name.strip_prefix("*.")
            .is_some_and(|name| name.eq_ignore_ascii_case(rest))
    };
    name.eq_ignore_ascii_case(host) || host.split_once('.').is_some_and(covers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_compared_as_libpq_does() {
        let names = |dns: &[&str], addresses: &[&str], common: Option<&str>| CertificateNames {
            dns: dns.iter().map(|name| (*name).to_owned()).collect(),
            addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
            common: common.map(str::to_owned),
        };
        let cases = [
            (names(&[], &[], Some("db.example")), "DB.example", true),
            (
                names(&["other"], &[], Some("db.example")),
                "db.example",
                false,
            ),
            (
                names(&[], &["10.0.0.1"], Some("db.example")),
                "db.example",
                true,
            ),
            (names(&["*.example"], &[], None), "db.example", true),
            (names(&["*.example"], &[], None), "a.db.example", false),
            (names(&["*.example"], &[], None), "example", false),
            (names(&["*"], &[], None), "db", false),
            (names(&["d*.example"], &[], None), "db.example", false),
            (names(&["db"], &["10.0.0.1"], None), "10.0.0.1", true),
            (
                names(&["db"], &["10.0.0.2"], Some("10.0.0.1")),
                "10.0.0.1",
                false,
            ),
            (names(&["db"], &[], Some("10.0.0.1")), "10.0.0.1", true),
            (names(&["10.0.0.1"], &["10.0.0.2"], None), "10.0.0.1", true),
            (names(&[], &["::1"], None), "::1", true),
            (names(&[], &[], None), "db", false),
        ];
        for (names, host, expected) in cases {
            assert_eq!(names.match_host(host), expected, "{names:?} {host:?}");
        }
    }
}
