//! Sends requests to the collector, and retries them as OTLP prescribes. It blocks the export thread.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::header::RETRY_AFTER;
use hyper::{Request, Response};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message as _;

use crate::config::HttpUrl;
use crate::error::{Error, Result};
use crate::http::{self, RequestError, TlsFiles};

const MAX_RESPONSE_BYTES: usize = 1 << 20;
const RETRIES: u32 = 3;
const FIRST_BACKOFF: Duration = Duration::from_millis(100);

/// This does not implement `Debug`, because the headers are secrets.
pub(super) struct CollectorClient {
    pub url: HttpUrl,
    pub tls: TlsFiles,
    /// The method, path and headers of every request.
    pub head: Request<()>,
    /// The limit of one attempt, and the time after which no retry starts.
    pub timeout: Duration,
}

impl CollectorClient {
    /// Returns how many spans the collector rejected although it accepted the request.
    pub(super) fn export(&self, body: &Bytes) -> Result<u64> {
        let started = Instant::now();
        let mut result = self.send_blocking(body);
        for retry in 0..RETRIES {
            match retry_delay(&result, retry) {
                Some(delay) if started.elapsed() + delay < self.timeout => {
                    std::thread::sleep(delay)
                }
                _ => break,
            }
            result = self.send_blocking(body);
        }
        let (head, body) = result?.into_parts();
        if !head.status.is_success() {
            let message = format!("the collector answered {}", head.status);
            return Err(Error::transient(message));
        }
        let response = ExportTraceServiceResponse::decode(body).unwrap_or_default();
        let rejected = response.partial_success.unwrap_or_default().rejected_spans;
        Ok(rejected.try_into().unwrap_or(0))
    }

    fn send_blocking(&self, body: &Bytes) -> Result<Response<Bytes>> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| Error::transient("could not start the HTTP client").with_source(e))?;
        let result = runtime.block_on(self.send(body));
        runtime.shutdown_background(); // does not wait for a DNS lookup that has timed out
        result
    }

    async fn send(&self, body: &Bytes) -> Result<Response<Bytes>> {
        let request = self.head.clone().map(|()| body.clone());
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

/// Returns how long to wait before a retry, or `None` if the result is final.
fn retry_delay(result: &Result<Response<Bytes>>, retry: u32) -> Option<Duration> {
    let backoff = (FIRST_BACKOFF * 2_u32.pow(retry)).mul_f64(1.0 + fastrand::f64());
    let Ok(response) = result else {
        return Some(backoff);
    };
    if !matches!(response.status().as_u16(), 429 | 502..=504) {
        return None;
    }
    let header = response.headers().get(RETRY_AFTER);
    let seconds = header.and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
    Some(backoff.max(Duration::from_secs(seconds.unwrap_or(0).into())))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_temporary_failure_is_retried_and_no_sooner_than_the_collector_asks() {
        let delay = |status: u16, retry_after: &str| {
            let head = Response::builder()
                .status(status)
                .header(RETRY_AFTER, retry_after);
            retry_delay(&Ok(head.body(Bytes::new()).unwrap()), 0)
        };
        for status in [200, 400, 401, 500] {
            assert_eq!(delay(status, "7"), None, "{status}");
        }
        assert_eq!(delay(429, "7"), Some(Duration::from_secs(7)));
        assert!(delay(503, "soon") >= Some(FIRST_BACKOFF));
        assert!(retry_delay(&Err(Error::transient("refused")), 2) >= Some(FIRST_BACKOFF * 4));
    }
}
