//! Reads and validates the standard `OTEL_*` variables.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use hyper::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use hyper::{Request, Uri};
use opentelemetry_sdk::trace::Sampler;
use percent_encoding::percent_decode_str;

use super::client::CollectorClient;
use super::queue::QueueSettings;
use crate::config::{HttpUrl, environment, reject_if, reject_with_hint};
use crate::error::{Error, Result};
use crate::http::TlsFiles;

/// The default size of the queue. One Kafka commit can end the spans of a whole window, which has
/// 10,000 events by default.
const QUEUE_SPANS: u32 = 12_000;
/// The limit of each number.
const NUMBER_MAX: u32 = 1_000_000;

pub(crate) struct TraceSettings {
    pub(super) client: CollectorClient,
    pub(super) queue: QueueSettings,
    pub(super) service_name: Option<String>,
}

impl TraceSettings {
    /// Returns `None` if a variable turns the export off.
    pub(crate) fn from_environment() -> Result<Option<Self>> {
        Self::read(&OtelVariables(environment().collect()))
    }

    fn read(variables: &OtelVariables) -> Result<Option<Self>> {
        let exporters = variables.get("OTEL_TRACES_EXPORTER").unwrap_or("otlp");
        let disabled = variables.get("OTEL_SDK_DISABLED").unwrap_or("false");
        if disabled.eq_ignore_ascii_case("true") || exporters.eq_ignore_ascii_case("none") {
            return Ok(None);
        }
        let has_otlp = exporters
            .split(',')
            .any(|name| name.trim().eq_ignore_ascii_case("otlp"));
        reject_if(!has_otlp, "OTEL_TRACES_EXPORTER must be otlp or none")?;
        variables.check_protocol()?;
        Ok(Some(TraceSettings {
            client: variables.client()?,
            queue: variables.queue()?,
            service_name: variables.get("OTEL_SERVICE_NAME").map(str::to_owned),
        }))
    }
}

/// The environment. Errors do not quote a URL or a header, which might contain a secret.
struct OtelVariables(HashMap<String, String>);

impl OtelVariables {
    /// Returns a variable's value. An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns the name of the variable that decides an option. The one for traces takes precedence.
    fn otlp_name(&self, option: &str) -> String {
        let for_traces = format!("OTEL_EXPORTER_OTLP_TRACES_{option}");
        if self.get(&for_traces).is_some() {
            for_traces
        } else {
            format!("OTEL_EXPORTER_OTLP_{option}")
        }
    }

    fn number(&self, name: &str, default: u32) -> Result<u32> {
        match self.get(name).map(str::parse::<u32>) {
            None => Ok(default),
            Some(Ok(number @ 1..=NUMBER_MAX)) => Ok(number),
            Some(_) => Err(Error::usage(format!(
                "{name} must be a number from 1 to {NUMBER_MAX}"
            ))),
        }
    }

    fn check_protocol(&self) -> Result<()> {
        let name = self.otlp_name("PROTOCOL");
        reject_with_hint(
            self.get(&name)
                .is_some_and(|value| !value.eq_ignore_ascii_case("http/protobuf")),
            format!("{name} must be http/protobuf"),
            "use the collector's HTTP port, which is usually 4318",
        )
    }

    fn queue(&self) -> Result<QueueSettings> {
        let capacity = self.number("OTEL_BSP_MAX_QUEUE_SIZE", QUEUE_SPANS)?;
        let batch_spans = self.number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512)?;
        let delay_ms = self.number("OTEL_BSP_SCHEDULE_DELAY", 5000)?;
        Ok(QueueSettings {
            sampler: self.sampler()?,
            capacity: capacity as usize,
            batch_spans: batch_spans.min(capacity) as usize,
            batch_delay: Duration::from_millis(delay_ms.into()),
        })
    }

    /// Returns the sampler for events with a sampled parent.
    fn sampler(&self) -> Result<Sampler> {
        match self.get("OTEL_TRACES_SAMPLER").unwrap_or("always_on") {
            "always_on"
            | "parentbased_always_on"
            | "parentbased_always_off"
            | "parentbased_traceidratio" => Ok(Sampler::AlwaysOn),
            "always_off" => Ok(Sampler::AlwaysOff),
            "traceidratio" => match self.get("OTEL_TRACES_SAMPLER_ARG").unwrap_or("1").parse() {
                Ok(ratio @ 0.0..=1.0) => Ok(Sampler::TraceIdRatioBased(ratio)),
                _ => Err(Error::usage(
                    "OTEL_TRACES_SAMPLER_ARG must be a number from 0 to 1",
                )),
            },
            _ => Err(Error::usage(
                "OTEL_TRACES_SAMPLER must be always_on, always_off or traceidratio, optionally after parentbased_",
            )),
        }
    }

    fn client(&self) -> Result<CollectorClient> {
        let (url, mut head) = self.endpoint()?;
        head.headers_mut().extend(self.headers()?);
        let tls = self.tls_files()?;
        tls.context_for(&url)?; // fails if a file is unusable
        let timeout_ms = self.number(&self.otlp_name("TIMEOUT"), 10_000)?;
        Ok(CollectorClient {
            url,
            tls,
            head,
            timeout: Duration::from_millis(timeout_ms.into()),
        })
    }

    fn endpoint(&self) -> Result<(HttpUrl, Request<()>)> {
        let name = self.otlp_name("ENDPOINT");
        let value = self.get(&name).unwrap_or("http://localhost:4318").trim();
        let endpoint = match name.as_str() {
            "OTEL_EXPORTER_OTLP_ENDPOINT" => format!("{}/v1/traces", value.trim_end_matches('/')),
            _ => value.to_owned(),
        };
        parse_endpoint(&endpoint).ok_or_else(|| {
            Error::usage(format!(
                "{name} must be an HTTP or HTTPS URL without credentials or a query"
            ))
        })
    }

    fn tls_files(&self) -> Result<TlsFiles> {
        let file = |option: &str| self.get(&self.otlp_name(option)).map(PathBuf::from);
        let (certificate, key) = (file("CLIENT_CERTIFICATE"), file("CLIENT_KEY"));
        reject_if(
            certificate.is_some() != key.is_some(),
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY must be set together",
        )?;
        Ok(TlsFiles::new(
            file("CERTIFICATE"),
            "OTEL_EXPORTER_OTLP_CERTIFICATE",
            certificate.zip(key),
        ))
    }

    fn headers(&self) -> Result<HeaderMap> {
        let name = self.otlp_name("HEADERS");
        let pairs = self.get(&name).unwrap_or_default().split_terminator(',');
        let headers: Option<HeaderMap> = pairs.map(parse_header).collect();
        headers.ok_or_else(|| {
            Error::usage(format!("{name} must have the format name=value,name=value"))
        })
    }
}

/// Returns the URL, and the head of a request to it. Only the latter keeps a final slash.
fn parse_endpoint(text: &str) -> Option<(HttpUrl, Request<()>)> {
    let url = HttpUrl::parse(text).filter(|_| !text.contains('@'))?;
    let head = Request::post(text.parse::<Uri>().ok()?.path())
        .header(HOST, url.authority.as_str())
        .header(CONTENT_TYPE, "application/x-protobuf")
        .header(USER_AGENT, "outbox-tailer");
    Some((url, head.body(()).ok()?))
}

fn parse_header(pair: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = pair.split_once('=')?;
    let value = percent_decode_str(value.trim()).decode_utf8_lossy();
    Some((name.trim().parse().ok()?, value.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<Option<TraceSettings>> {
        let named = variables
            .iter()
            .map(|&(name, value)| (format!("OTEL_{name}"), value.to_owned()));
        TraceSettings::read(&OtelVariables(named.collect()))
    }

    #[test]
    fn the_variable_for_traces_takes_precedence_unless_it_is_empty() {
        for (general, for_traces, expected) in [
            ("", "", "http://localhost:4318/v1/traces"),
            ("http://a/otlp/", "", "http://a/otlp/v1/traces"),
            ("http://a", "http://b", "http://b/"),
            ("http://a", "http://b/spans/", "http://b/spans/"),
        ] {
            let settings = read(&[
                ("EXPORTER_OTLP_ENDPOINT", general),
                ("EXPORTER_OTLP_TRACES_ENDPOINT", for_traces),
            ]);
            let CollectorClient { url, head, .. } = settings.unwrap().unwrap().client;
            assert_eq!(format!("http://{}{}", url.authority, head.uri()), expected);
        }
    }

    #[test]
    fn the_standard_variables_turn_the_export_off() {
        for variable in [("SDK_DISABLED", "TRUE"), ("TRACES_EXPORTER", "none")] {
            assert!(read(&[variable]).unwrap().is_none());
        }
    }

    #[test]
    fn an_unusable_variable_is_named_without_its_value() {
        for (name, value) in [
            ("TRACES_EXPORTER", "zipkin"),
            ("TRACES_SAMPLER", "xray"),
            ("TRACES_SAMPLER_ARG", "10%"),
            ("BSP_SCHEDULE_DELAY", "0"),
            ("BSP_MAX_QUEUE_SIZE", "4000000000"),
            ("EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("EXPORTER_OTLP_TRACES_TIMEOUT", "10s"),
            ("EXPORTER_OTLP_ENDPOINT", "http://"),
            ("EXPORTER_OTLP_ENDPOINT", "collector:4318"),
            ("EXPORTER_OTLP_ENDPOINT", "http://u:secret@collector:4318"),
            ("EXPORTER_OTLP_HEADERS", "authorization: secret"),
            ("EXPORTER_OTLP_HEADERS", "authorization=secret%0A"),
            ("EXPORTER_OTLP_CLIENT_KEY", "client.key"),
        ] {
            let Err(error) = read(&[("TRACES_SAMPLER", "traceidratio"), (name, value)]) else {
                panic!("{name}={value} was accepted");
            };
            let line = error.line();
            assert!(line.contains(name) && !line.contains("secret"), "{line}");
        }
    }
}
