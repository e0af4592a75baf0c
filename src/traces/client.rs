//! The HTTP client of the OTLP exporter. It blocks the SDK's export thread, which has no runtime.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response, Uri};
use opentelemetry_http::{HttpClient, HttpError};

use super::stats::SharedSpanStats;
use crate::config::HttpUrl;
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::http::{self, RequestError, TlsFiles};

const MAX_RESPONSE_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct CollectorClient {
    pub url: HttpUrl,
    pub tls: TlsFiles,
    pub timeout: Duration,
    pub stats: SharedSpanStats,
}

#[async_trait::async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(
        &self,
        request: Request<Bytes>,
    ) -> std::result::Result<Response<Bytes>, HttpError> {
        let result = self.send_blocking(request);
        // The exporter's own error omits the cause.
        let failure = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(Diagnostic::new(format!(
                "the collector answered {}",
                response.status()
            ))),
            Err(error) => Some(error.diagnostic()),
        };
        self.stats.lock().request_failure = failure;
        result.map_err(|error| HttpError::from(error.line()))
    }
}

impl CollectorClient {
    fn send_blocking(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| Error::transient("could not start the HTTP client").with_source(e))?;
        let result = runtime.block_on(self.send(request));
        runtime.shutdown_background(); // does not wait for a DNS lookup that has timed out
        result
    }

    async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>> {
        // The exporter gives the whole URL, but a request line has only the path.
        let path = request.uri().path().parse::<Uri>();
        let (Ok(path), Ok(host)) = (path, HeaderValue::from_str(&self.url.authority)) else {
            return Err(Error::usage("the collector's URL is invalid"));
        };
        *request.uri_mut() = path;
        request.headers_mut().insert(HOST, host);
        let tls = self.tls.context_for(&self.url)?;
        let response = http::send(&self.url, tls, request, MAX_RESPONSE_BYTES);
        match tokio::time::timeout(self.timeout, response).await {
            Ok(result) => result.map_err(describe),
            Err(_) => Err(Error::transient(format!(
                "the collector did not respond within {} ms",
                self.timeout.as_millis()
            ))),
        }
    }
}

fn describe(error: RequestError) -> Error {
    match error {
        RequestError::Untrusted(diagnostic) => {
            let hint = "check that the certificate is current and names the collector's host, and that OTEL_EXPORTER_OTLP_CERTIFICATE contains its CA";
            Error::transient(*diagnostic).with_hint(hint)
        }
        RequestError::ResponseTooLarge => Error::transient("the collector's response is too large"),
        RequestError::Io(diagnostic) => {
            let hint =
                "check that the collector is running, and that the endpoint is its HTTP port";
            Error::transient(*diagnostic).with_hint(hint)
        }
    }
}
