//! Sends one GET request to one instance of the registry, on a connection of its own.

use std::error::Error as StdError;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, LengthLimitError, Limited};
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, HeaderValue, USER_AGENT};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use openssl::ssl::{Ssl, SslContext};
use openssl::x509::X509VerifyResult;
use openssl::x509::verify::X509CheckFlags;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_openssl::SslStream;

use super::avro::MAX_SCHEMA_BYTES;
use super::error::RegistryErrorKind::{Denied, Unavailable, Unusable};
use super::error::{RegistryError, Result};
use crate::config::{RegistryConfig, RegistryUrl, tls};
use crate::core::Diagnostic;

/// A response holds its schema as a JSON string, whose escapes add to the size.
const MAX_RESPONSE_BYTES: usize = 2 * MAX_SCHEMA_BYTES;

/// How long the certificate files are not read again. Parsing a system's CA bundle is slow.
const TLS_CONTEXT_LIFETIME: Duration = Duration::from_secs(10);

pub(super) struct HttpClient {
    pub config: RegistryConfig,
    tls_context: Mutex<Option<(Instant, SslContext)>>,
}

impl HttpClient {
    pub(super) fn new(config: RegistryConfig) -> Self {
        HttpClient {
            config,
            tls_context: None.into(),
        }
    }

    /// Returns the status and the body of the response. Redirects are not followed, because they
    /// could send the credentials to another host.
    pub(super) async fn get(
        &self,
        url: &RegistryUrl,
        resource: &str,
    ) -> Result<(StatusCode, Bytes)> {
        let request = self.request(url, resource)?;
        let context = url.uses_tls.then(|| self.tls_context()).transpose()?;
        let send = async {
            let socket = TcpStream::connect((url.host.as_str(), url.port))
                .await
                .map_err(|e| failed("could not connect", &e))?;
            match context {
                Some(context) => exchange(handshake(&context, url, socket).await?, request).await,
                None => exchange(socket, request).await,
            }
        };
        let timeout = self.config.timeout;
        let response = tokio::time::timeout(timeout, send).await;
        response.map_err(|_| {
            Unavailable.because(format!(
                "no response within schema_registry.timeout_ms ({})",
                timeout.as_millis()
            ))
        })?
    }

    fn request(&self, url: &RegistryUrl, resource: &str) -> Result<Request<Empty<Bytes>>> {
        let mut request = Request::get(format!("{}{resource}", url.base_path))
            .header(HOST, &url.authority)
            .header(
                ACCEPT,
                "application/vnd.schemaregistry.v1+json, application/json",
            )
            .header(
                USER_AGENT,
                concat!("outbox-tailer/", env!("CARGO_PKG_VERSION")),
            );
        let secret = self.config.authorization();
        if let Some(secret) = secret.map_err(|e| Denied.because(e.diagnostic()))? {
            let mut value = HeaderValue::from_str(secret.reveal())
                .map_err(|_| Denied.because("the token contains a control character"))?;
            value.set_sensitive(true);
            request = request.header(AUTHORIZATION, value);
        }
        if let Some(headers) = request.headers_mut() {
            headers.extend(self.config.headers.clone());
        }
        let request = request.body(Empty::new());
        request.map_err(|e| Unusable.because(format!("the request is invalid: {e}")))
    }

    fn tls_context(&self) -> Result<SslContext> {
        let mut cached = self.tls_context.lock();
        if let Some((created, context)) = &*cached
            && created.elapsed() < TLS_CONTEXT_LIFETIME
        {
            return Ok(context.clone());
        }
        let ca_file = self.config.tls_ca_file.as_deref();
        let identity = self
            .config
            .tls_identity
            .as_ref()
            .map(|(certificate, key)| (&**certificate, &**key));
        let context = tls::load_cas(ca_file, "schema_registry.tls_ca_file")
            .and_then(|cas| tls::client_context(Some(cas), identity))
            .map_err(|e| Denied.because(e.diagnostic()))?;
        *cached = Some((Instant::now(), context.clone()));
        Ok(context)
    }
}

/// Describes an I/O error by its innermost cause, because hyper's own message names only a stage.
fn failed(what: &str, error: &(dyn StdError + 'static)) -> RegistryError {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    Unavailable.because(Diagnostic::new(what).with_detail(causes.last().unwrap_or(error)))
}

/// Performs the TLS handshake, during which OpenSSL verifies the chain and the host name.
async fn handshake(
    context: &SslContext,
    url: &RegistryUrl,
    socket: TcpStream,
) -> Result<SslStream<TcpStream>> {
    let prepare = || {
        let mut ssl = Ssl::new(context)?;
        if let Ok(address) = url.host.parse::<IpAddr>() {
            ssl.param_mut().set_ip(address)?;
        } else {
            let name = url.host.trim_end_matches('.');
            ssl.set_hostname(name)?;
            ssl.param_mut()
                .set_hostflags(X509CheckFlags::NO_PARTIAL_WILDCARDS);
            ssl.param_mut().set_host(name)?;
        }
        SslStream::new(ssl, socket)
    };
    let mut stream = prepare().map_err(|e| failed("could not initialize OpenSSL", &e))?;
    let connected = Pin::new(&mut stream).connect().await;
    let verdict = stream.ssl().verify_result();
    if verdict != X509VerifyResult::OK {
        let diagnostic = Diagnostic::new("the server's certificate is not trusted")
            .with_detail(verdict.error_string())
            .with_hint("check that the certificate is current and names the host in schema_registry.url, and that schema_registry.tls_ca_file contains its CA");
        return Err(Denied.because(diagnostic));
    }
    connected.map_err(|e| failed("the TLS handshake failed", &e))?;
    Ok(stream)
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Empty<Bytes>>,
) -> Result<(StatusCode, Bytes)> {
    let lost = |e: &(dyn StdError + 'static)| failed("the request failed", e);
    let started = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = started.map_err(|e| lost(&e))?;
    let mut response = pin!(async {
        let response = sender.send_request(request).await.map_err(|e| lost(&e))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
        match body.collect().await {
            Ok(body) => Ok((status, body.to_bytes())),
            Err(e) if e.is::<LengthLimitError>() => Err(Unusable.because(format!(
                "the response exceeds {} MiB",
                MAX_RESPONSE_BYTES >> 20
            ))),
            Err(e) => Err(lost(&*e)),
        }
    });
    // The connection is polled here and not in a task, so that a timeout closes it. If it ends
    // first, the response is complete or has the error.
    tokio::select! {
        response = &mut response => return response,
        _ = connection => {}
    }
    response.await
}
