//! Reads and validates the standard `OTEL_*` variables. The OpenTelemetry crates ignore some of
//! them, and silently replace an invalid value with the default.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use hyper::header::{HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

use crate::config::{HttpUrl, environment, reject_if, reject_with_hint};
use crate::error::{Error, Result};
use crate::http::TlsFiles;

/// The default size of the queue. One Kafka commit can end the spans of a whole window, which has
/// 10,000 events by default.
const QUEUE_SPANS: u32 = 12_000;
/// The limit of each number. The queue is allocated at startup.
const NUMBER_MAX: u32 = 1_000_000;

/// The settings of the export. They do not implement `Debug`, because the headers are secrets.
pub(crate) struct TraceSettings {
    /// The whole URL, including any final slash.
    pub(super) endpoint: String,
    pub(super) url: HttpUrl,
    pub(super) tls: TlsFiles,
    /// The HTTP headers, with percent-encoded values.
    pub(super) headers: HashMap<String, String>,
    pub(super) timeout: Duration,
    pub(super) service_name: Option<String>,
    pub(super) queue_spans: usize,
    pub(super) batch_spans: usize,
    pub(super) batch_delay: Duration,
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
        variables.check_sampler()?;
        let (endpoint, url) = variables.endpoint()?;
        let tls = variables.tls_files()?;
        tls.context_for(&url)?; // fails if a file is unusable
        let timeout_ms = variables.number(&variables.otlp_name("TIMEOUT"), 10_000)?;
        let delay_ms = variables.number("OTEL_BSP_SCHEDULE_DELAY", 5000)?;
        Ok(Some(TraceSettings {
            endpoint,
            url,
            tls,
            headers: variables.headers()?,
            timeout: Duration::from_millis(timeout_ms.into()),
            service_name: variables.get("OTEL_SERVICE_NAME").map(str::to_owned),
            queue_spans: variables.number("OTEL_BSP_MAX_QUEUE_SIZE", QUEUE_SPANS)? as usize,
            batch_spans: variables.number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512)? as usize,
            batch_delay: Duration::from_millis(delay_ms.into()),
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

    /// Validates the sampler, which the SDK reads itself.
    fn check_sampler(&self) -> Result<()> {
        let sampler = self.get("OTEL_TRACES_SAMPLER").unwrap_or("always_on");
        match sampler.strip_prefix("parentbased_").unwrap_or(sampler) {
            "always_on" | "always_off" => Ok(()),
            "traceidratio" => {
                let ratio = self.get("OTEL_TRACES_SAMPLER_ARG").unwrap_or("1");
                reject_if(
                    !matches!(ratio.parse::<f64>(), Ok(0.0..=1.0)),
                    "OTEL_TRACES_SAMPLER_ARG must be a number from 0 to 1",
                )
            }
            _ => Err(Error::usage(
                "OTEL_TRACES_SAMPLER must be always_on, always_off or traceidratio, optionally after parentbased_",
            )),
        }
    }

    fn endpoint(&self) -> Result<(String, HttpUrl)> {
        let name = self.otlp_name("ENDPOINT");
        let value = self.get(&name).unwrap_or("http://localhost:4318").trim();
        let Some(url) = HttpUrl::parse(value).filter(|_| !value.contains('@')) else {
            return Err(Error::usage(format!(
                "{name} must be an HTTP or HTTPS URL without credentials or a query"
            )));
        };
        let endpoint = match name.as_str() {
            "OTEL_EXPORTER_OTLP_ENDPOINT" => format!("{url}/v1/traces"),
            _ => value.to_owned(),
        };
        Ok((endpoint, url))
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

    fn headers(&self) -> Result<HashMap<String, String>> {
        let name = self.otlp_name("HEADERS");
        let pairs = self.get(&name).unwrap_or_default().split_terminator(',');
        let headers: Option<HashMap<_, _>> = pairs.map(parse_header).collect();
        headers.ok_or_else(|| {
            Error::usage(format!("{name} must have the format name=value,name=value"))
        })
    }
}

fn parse_header(pair: &str) -> Option<(String, String)> {
    let (name, value) = pair.split_once('=')?;
    let (name, value) = (name.trim(), value.trim());
    let is_valid = HeaderName::try_from(name).is_ok()
        && HeaderValue::from_str(&percent_decode_str(value).decode_utf8_lossy()).is_ok();
    is_valid.then(|| (name.to_owned(), value.to_owned()))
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
            ("http://a", "http://b/spans/", "http://b/spans/"),
        ] {
            let settings = read(&[
                ("EXPORTER_OTLP_ENDPOINT", general),
                ("EXPORTER_OTLP_TRACES_ENDPOINT", for_traces),
            ]);
            assert_eq!(settings.unwrap().unwrap().endpoint, expected);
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
