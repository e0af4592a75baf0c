//! Sends requests to the collector, and retries them as OTLP prescribes. It blocks the export thread.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::{Request, Response};

use super::response::{Receipt, receipt, retry_after};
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
    /// The earliest time for the next request, even if that has other spans.
    pub paused_until: Instant,
}

impl CollectorClient {
    pub(super) fn export(&mut self, body: &Bytes) -> Result<Receipt> {
        self.pause();
        let deadline = Instant::now() + self.timeout;
        let mut retry = 0;
        loop {
            let result = self.send_blocking(body);
            let delay = retry_delay(&result, retry);
            self.paused_until = Instant::now() + delay.unwrap_or_default();
            if delay.is_none() || retry == RETRIES || self.paused_until >= deadline {
                return receipt(&result?, self.head.headers());
            }
            self.pause();
            retry += 1;
        }
    }

    fn pause(&self) {
        std::thread::sleep(self.paused_until.saturating_duration_since(Instant::now()));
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
    match result {
        Ok(response) => Some(backoff.max(retry_after(response)?)),
        Err(_) => Some(backoff),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_grows_if_the_collector_asks_for_no_pause() {
        let unavailable = Response::builder().status(503).body(Bytes::new()).unwrap();
        assert!(retry_delay(&Ok(unavailable), 0) >= Some(FIRST_BACKOFF));
        assert!(retry_delay(&Err(Error::transient("refused")), 2) >= Some(FIRST_BACKOFF * 4));
    }
}
