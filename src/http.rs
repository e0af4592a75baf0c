//! Sends one HTTP request on a connection of its own, to a schema registry or a trace collector.

use std::error::Error as StdError;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use openssl::ssl::{Ssl, SslContext};
use openssl::x509::X509VerifyResult;
use openssl::x509::verify::X509CheckFlags;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_openssl::SslStream;

use crate::config::{HttpUrl, tls};
use crate::core::Diagnostic;
use crate::error::Error;

/// How long the certificate files are not read again. Parsing a system's CA bundle is slow.
const TLS_CONTEXT_LIFETIME: Duration = Duration::from_secs(10);

type Result<T, E = RequestError> = std::result::Result<T, E>;

pub(crate) enum RequestError {
    /// The server's certificate failed verification.
    Untrusted(Box<Diagnostic>),
    ResponseTooLarge,
    Io(Box<Diagnostic>),
}

/// The certificate files of a client. Renewed files take effect without a restart.
#[derive(Debug)]
pub(crate) struct TlsFiles {
    /// `None` selects the system's CAs.
    ca_file: Option<PathBuf>,
    /// The name of the setting for `ca_file`, for hints.
    ca_setting: &'static str,
    /// The client's certificate and key.
    identity: Option<(PathBuf, PathBuf)>,
    context: Mutex<Option<(Instant, SslContext)>>,
}

impl TlsFiles {
    pub(crate) fn new(
        ca_file: Option<PathBuf>,
        ca_setting: &'static str,
        identity: Option<(PathBuf, PathBuf)>,
    ) -> Self {
        TlsFiles {
            ca_file,
            ca_setting,
            identity,
            context: None.into(),
        }
    }

    /// Returns the context for a connection to `url`, or `None` if that does not use TLS.
    pub(crate) fn context_for(&self, url: &HttpUrl) -> Result<Option<SslContext>, Error> {
        if !url.uses_tls {
            return Ok(None);
        }
        let mut cached = self.context.lock();
        if let Some((created, context)) = &*cached
            && created.elapsed() < TLS_CONTEXT_LIFETIME
        {
            return Ok(Some(context.clone()));
        }
        let cas = tls::load_cas(self.ca_file.as_deref(), self.ca_setting)?;
        let identity = self
            .identity
            .as_ref()
            .map(|(certificate, key)| (&**certificate, &**key));
        let context = tls::client_context(Some(cas), identity)?;
        *cached = Some((Instant::now(), context.clone()));
        Ok(Some(context))
    }
}

/// Sends a request to the host of `url`. The caller sets the `Host` header, and limits the time.
///
/// Redirects are not followed, because they could send credentials to another host.
pub(crate) async fn send(
    url: &HttpUrl,
    tls: Option<SslContext>,
    request: Request<Bytes>,
    max_response_bytes: usize,
) -> Result<Response<Bytes>> {
    let socket = TcpStream::connect((url.host.as_str(), url.port))
        .await
        .map_err(|e| failed("could not connect", &e))?;
    let _ = socket.set_nodelay(true); // affects only the speed
    match tls {
        Some(context) => {
            let stream = handshake(&context, url, socket).await?;
            exchange(stream, request, max_response_bytes).await
        }
        None => exchange(socket, request, max_response_bytes).await,
    }
}

/// Describes an I/O error by its innermost cause, because hyper's own message names only a stage.
fn failed(what: &str, error: &(dyn StdError + 'static)) -> RequestError {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    let diagnostic = Diagnostic::new(what).with_detail(causes.last().unwrap_or(error));
    RequestError::Io(Box::new(diagnostic))
}

/// Performs the TLS handshake, during which OpenSSL verifies the chain and the host name.
async fn handshake(
    context: &SslContext,
    url: &HttpUrl,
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
            .with_detail(verdict.error_string());
        return Err(RequestError::Untrusted(Box::new(diagnostic)));
    }
    connected.map_err(|e| failed("the TLS handshake failed", &e))?;
    Ok(stream)
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Bytes>,
    max_response_bytes: usize,
) -> Result<Response<Bytes>> {
    let request = request.map(Full::new);
    let lost = |e: &(dyn StdError + 'static)| failed("the request failed", e);
    let started = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = started.map_err(|e| lost(&e))?;
    let mut response = pin!(async {
        let response = sender.send_request(request).await.map_err(|e| lost(&e))?;
        let (head, body) = response.into_parts();
        match Limited::new(body, max_response_bytes).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(e) if e.is::<LengthLimitError>() => Err(RequestError::ResponseTooLarge),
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
