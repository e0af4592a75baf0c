//! Reads a collector's response: what it has rejected, why, and how long to wait.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, DATE, HeaderMap, HeaderName, RETRY_AFTER};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message as _;

use crate::core::quote;
use crate::error::{Error, Result};

/// The longest pause, so that one wrong header cannot end the export.
const PAUSE_MAX: Duration = Duration::from_secs(3600);
const REASON_CHARS_MAX: usize = 300;
/// A shorter header value is no secret, and masking it would garble the reason.
const SECRET_BYTES_MIN: usize = 4;

/// What the collector says about a request that it has accepted.
#[derive(Debug)]
pub(super) struct Receipt {
    pub rejected_spans: u64,
    /// Why spans were rejected, or a warning if none were.
    pub message: Option<String>,
}

/// `google.rpc.Status`, the body of an error response.
#[derive(prost::Message)]
struct RpcStatus {
    #[prost(string, tag = "2")]
    message: String,
}

/// Fails unless the collector has accepted the request, whose headers are `sent`.
pub(super) fn receipt(response: &Response<Bytes>, sent: &HeaderMap) -> Result<Receipt> {
    if response.status().is_success() {
        let body = ExportTraceServiceResponse::decode(response.body().clone()).unwrap_or_default();
        let partial = body.partial_success.unwrap_or_default();
        return Ok(Receipt {
            rejected_spans: partial.rejected_spans.try_into().unwrap_or(0),
            message: printable(partial.error_message, sent),
        });
    }
    let mut message = format!("the collector answered {}", response.status());
    if let Some(seconds @ 1..) = retry_after(response).map(|pause| pause.as_secs()) {
        message += &format!(", so the export pauses for {seconds} s");
    }
    Err(match printable(error_text(response), sent) {
        Some(reason) => Error::transient(message).because(reason),
        None => Error::transient(message),
    })
}

/// Returns the pause that the collector asks for, which can be zero, or `None` if the response is final.
pub(super) fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    if !matches!(response.status().as_u16(), 429 | 502..=504) {
        return None;
    }
    let date = |name| httpdate::parse_http_date(header(response, name)).ok();
    // The collector's clock can differ from this host's.
    let now = date(DATE).unwrap_or_else(SystemTime::now);
    let pause = match date(RETRY_AFTER) {
        Some(until) => until.duration_since(now).unwrap_or_default(),
        None => Duration::from_secs(header(response, RETRY_AFTER).parse().unwrap_or(0)),
    };
    Some(pause.min(PAUSE_MAX))
}

fn header(response: &Response<Bytes>, name: HeaderName) -> &str {
    let value = response.headers().get(name);
    value.and_then(|value| value.to_str().ok()).unwrap_or("")
}

/// Returns the reason in an error response. A gateway in front of the collector can give it as text.
fn error_text(response: &Response<Bytes>) -> String {
    let body = response.body().clone();
    match header(response, CONTENT_TYPE).split(';').next() {
        Some("text/plain" | "application/json") => String::from_utf8_lossy(&body).into_owned(),
        _ => RpcStatus::decode(body).unwrap_or_default().message,
    }
}

/// Shortens and escapes the collector's text, and masks the credentials that it quotes.
fn printable(mut text: String, sent: &HeaderMap) -> Option<String> {
    for value in sent.values().filter(|value| value.is_sensitive()) {
        let value = String::from_utf8_lossy(value.as_bytes());
        for word in value
            .split(' ')
            .filter(|word| word.len() >= SECRET_BYTES_MIN)
        {
            text = text.replace(word, "***");
        }
    }
    if let Some((end, _)) = text.char_indices().nth(REASON_CHARS_MAX) {
        text.replace_range(end.., "...");
    }
    let text = text.trim();
    (!text.is_empty()).then(|| quote::text(text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_temporary_failure_is_retried_and_no_sooner_than_the_collector_asks() {
        for (status, header, seconds) in [
            (200, "7", None),
            (400, "7", None),
            (500, "7", None),
            (429, "7", Some(7)),
            (503, "soon", Some(0)),
            (503, "99999999999", Some(3600)),
            (429, "Wed, 01 Jan 2020 12:01:30 GMT", Some(90)),
            (429, "Wed, 01 Jan 2020 11:00:00 GMT", Some(0)),
        ] {
            let head = Response::builder()
                .status(status)
                .header(DATE, "Wed, 01 Jan 2020 12:00:00 GMT")
                .header(RETRY_AFTER, header);
            let pause = retry_after(&head.body(Bytes::new()).unwrap());
            assert_eq!(pause, seconds.map(Duration::from_secs), "{status} {header}");
        }
    }

    #[test]
    fn a_reason_is_short_and_escaped() {
        let reason = |kind: &str, body: &str| {
            let head = Response::builder().status(400).header(CONTENT_TYPE, kind);
            let response = head.body(Bytes::from(body.to_owned())).unwrap();
            let error = receipt(&response, &HeaderMap::new()).unwrap_err();
            error.diagnostic().detail().unwrap_or("").to_owned()
        };
        assert_eq!(reason("application/x-protobuf", "\x08\x03\x12\x02no"), "no");
        assert_eq!(reason("text/plain; charset=utf-8", "a\nb\n"), r"a\nb");
        assert_eq!(reason("text/html", "<html>"), "");
        assert_eq!(
            reason("text/plain", &"é".repeat(999)),
            "é".repeat(300) + "..."
        );
    }
}
