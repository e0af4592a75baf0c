//! Reads and validates the standard `OTEL_*` variables.
//!
//! As OpenTelemetry specifies, an invalid number or an unknown choice is reported and then counts as
//! unset. Only a setting without which the spans cannot reach their destination is an error.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hyper::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use hyper::{Request, Uri};
use opentelemetry::KeyValue;
use opentelemetry_sdk::trace::Sampler;
use percent_encoding::percent_decode_str;

use super::client::CollectorClient;
use super::queue::QueueSettings;
use crate::config::{HttpUrl, environment, is_listed, reject_if, reject_with_hint};
use crate::error::{Error, Result};
use crate::http::TlsFiles;

/// The default size of the queue. One Kafka commit can end the spans of a whole window, which has
/// 16,000 events by default.
const QUEUE_SPANS: u32 = 18_000;
/// The limit of each number. As a timeout of 24 days, it stands for none.
const NUMBER_MAX: u32 = i32::MAX as u32;

pub(crate) struct TraceSettings {
    pub(super) client: CollectorClient,
    pub(super) queue: QueueSettings,
    /// The attributes of the service. Later ones override earlier ones.
    pub(super) attributes: Vec<KeyValue>,
    /// The certificate files, each with its variable.
    pub files: Vec<(String, PathBuf)>,
    /// A message for each value that is ignored.
    pub ignored: Vec<String>,
}

impl TraceSettings {
    /// Returns `None` if a variable turns the export off. Reads no file.
    pub(crate) fn from_environment() -> Result<Option<Self>> {
        Self::read(environment().collect())
    }

    fn read(values: HashMap<String, String>) -> Result<Option<Self>> {
        let mut variables = OtelVariables {
            values,
            ..OtelVariables::default()
        };
        if !variables.is_export_on()? {
            return Ok(None);
        }
        variables.check_protocol()?;
        Ok(Some(TraceSettings {
            client: variables.client()?,
            queue: variables.queue(),
            attributes: variables.attributes(),
            files: variables.files,
            ignored: variables.ignored,
        }))
    }

    /// Fails if the endpoint needs a certificate that is unusable.
    pub(crate) fn check_tls(&self) -> Result<()> {
        self.client.tls.context_for(&self.client.url).map(drop)
    }
}

/// The environment. Messages quote no value, because it might contain a secret.
#[derive(Default)]
struct OtelVariables {
    values: HashMap<String, String>,
    files: Vec<(String, PathBuf)>,
    ignored: Vec<String>,
}

impl OtelVariables {
    /// Returns a variable's value. An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<&str> {
        let value = self.values.get(name)?.trim();
        (!value.is_empty()).then_some(value)
    }

    /// Parses a variable in lower case, or records that it is not what is `expected`.
    fn parse<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let value = parse(&self.get(name)?.to_ascii_lowercase());
        if value.is_none() {
            self.ignored
                .push(format!("{name} is ignored, because it is not {expected}"));
        }
        value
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

    fn number(&mut self, name: &str, least: u32) -> Option<u32> {
        let expected = format!("a number from {least} to {NUMBER_MAX}");
        self.parse(name, &expected, |text| {
            text.parse()
                .ok()
                .filter(|number| (least..=NUMBER_MAX).contains(number))
        })
    }

    fn is_export_on(&mut self) -> Result<bool> {
        const EXPORTER: &str = "OTEL_TRACES_EXPORTER";
        if self.parse("OTEL_SDK_DISABLED", "true or false", |text| {
            text.parse().ok()
        }) == Some(true)
        {
            return Ok(false);
        }
        let exporter = self.parse(EXPORTER, "otlp or none", |list| {
            let known = [
                "otlp",
                "none",
                "zipkin",
                "jaeger",
                "console",
                "logging",
                "otlp/stdout",
            ];
            known
                .into_iter()
                .find(|known| list.split(',').any(|name| name.trim() == *known))
        });
        match exporter {
            None | Some("otlp") => Ok(true),
            Some("none") => Ok(false),
            Some(_) => Err(Error::usage(format!("{EXPORTER} must be otlp or none"))),
        }
    }

    /// Fails for gRPC, which has a port of its own. `http/json` shares that of `http/protobuf`.
    fn check_protocol(&mut self) -> Result<()> {
        let name = self.otlp_name("PROTOCOL");
        let is_grpc = self.parse(&name, "http/protobuf", |text| {
            is_listed("grpc http/protobuf", text).then_some(text == "grpc")
        });
        reject_with_hint(
            is_grpc == Some(true),
            format!("{name} must be http/protobuf"),
            "use the collector's HTTP port, which is usually 4318",
        )
    }

    fn queue(&mut self) -> QueueSettings {
        let capacity = self
            .number("OTEL_BSP_MAX_QUEUE_SIZE", 1)
            .unwrap_or(QUEUE_SPANS);
        let batch_spans = self
            .number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 1)
            .unwrap_or(512);
        let delay_ms = self.number("OTEL_BSP_SCHEDULE_DELAY", 0).unwrap_or(5000);
        QueueSettings {
            sampler: self.sampler(),
            capacity: capacity as usize,
            batch_spans: batch_spans.min(capacity) as usize,
            batch_delay: Duration::from_millis(delay_ms.into()),
        }
    }

    /// Returns the sampler for events with a sampled parent, which every `parentbased_` sampler selects.
    fn sampler(&mut self) -> Sampler {
        let expected = "always_on, always_off, traceidratio or a parentbased_ sampler";
        let name = self.parse("OTEL_TRACES_SAMPLER", expected, |text| {
            is_listed("always_on always_off traceidratio parentbased_*", text)
                .then(|| text.to_owned())
        });
        match name.as_deref() {
            Some("always_off") => Sampler::AlwaysOff,
            Some("traceidratio") => {
                let ratio = self.parse("OTEL_TRACES_SAMPLER_ARG", "a number from 0 to 1", |text| {
                    text.parse::<f64>()
                        .ok()
                        .filter(|ratio| (0.0..=1.0).contains(ratio))
                });
                Sampler::TraceIdRatioBased(ratio.unwrap_or(1.0))
            }
            _ => Sampler::AlwaysOn,
        }
    }

    fn attributes(&mut self) -> Vec<KeyValue> {
        let decode = |text: &str| {
            percent_decode_str(text.trim())
                .decode_utf8_lossy()
                .into_owned()
        };
        let entries = self.entries("OTEL_RESOURCE_ATTRIBUTES");
        let pairs = entries.iter().filter_map(|entry| entry.split_once('='));
        let mut attributes =
            Vec::from_iter(pairs.map(|(key, value)| KeyValue::new(decode(key), decode(value))));
        if attributes.len() < entries.len() {
            let message =
                "a part of OTEL_RESOURCE_ATTRIBUTES is ignored, because it is not name=value";
            self.ignored.push(message.to_owned());
        }
        let service = self.get("OTEL_SERVICE_NAME");
        attributes.extend(service.map(|name| KeyValue::new("service.name", name.to_owned())));
        attributes
    }

    /// Splits a variable at its commas, and omits empty entries.
    fn entries(&self, name: &str) -> Vec<&str> {
        let entries = self.get(name).unwrap_or_default().split(',');
        entries.filter(|entry| !entry.trim().is_empty()).collect()
    }

    fn client(&mut self) -> Result<CollectorClient> {
        let (url, mut head) = self.endpoint()?;
        head.headers_mut().extend(self.headers()?);
        let timeouts = [
            "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT",
            "OTEL_EXPORTER_OTLP_TIMEOUT",
        ];
        let timeout_ms = match timeouts.iter().find_map(|name| self.number(name, 0)) {
            Some(0) => NUMBER_MAX,
            given => given.unwrap_or(10_000),
        };
        Ok(CollectorClient {
            url,
            tls: self.tls_files()?,
            head,
            timeout: Duration::from_millis(timeout_ms.into()),
            paused_until: Instant::now(),
        })
    }

    fn endpoint(&self) -> Result<(HttpUrl, Request<()>)> {
        let name = self.otlp_name("ENDPOINT");
        let value = self.get(&name).unwrap_or("http://localhost:4318");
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

    fn tls_files(&mut self) -> Result<TlsFiles> {
        let mut file = |option: &str| {
            let name = self.otlp_name(option);
            let path = PathBuf::from(self.get(&name)?);
            self.files.push((name, path.clone()));
            Some(path)
        };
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
        let pairs = self.entries(&name).into_iter();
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
    let mut value: HeaderValue = value.parse().ok()?;
    value.set_sensitive(true);
    Some((name.trim().parse().ok()?, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<Option<TraceSettings>> {
        let named = variables
            .iter()
            .map(|&(name, value)| (format!("OTEL_{name}"), value.to_owned()));
        TraceSettings::read(named.collect())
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
            ("EXPORTER_OTLP_PROTOCOL", "GRPC"),
            ("EXPORTER_OTLP_ENDPOINT", "http://"),
            ("EXPORTER_OTLP_ENDPOINT", "collector:4318"),
            ("EXPORTER_OTLP_ENDPOINT", "http://u:secret@collector:4318"),
            ("EXPORTER_OTLP_HEADERS", "authorization: secret"),
            ("EXPORTER_OTLP_HEADERS", "authorization=secret%0A"),
            ("EXPORTER_OTLP_CLIENT_KEY", "client.key"),
        ] {
            let Err(error) = read(&[(name, value)]) else {
                panic!("{name}={value} was accepted");
            };
            let line = error.line();
            assert!(line.contains(name) && !line.contains("secret"), "{line}");
        }
    }

    #[test]
    fn an_invalid_number_or_choice_is_reported_and_ignored() {
        for (name, value) in [
            ("SDK_DISABLED", "1"),
            ("TRACES_EXPORTER", "oltp"),
            ("TRACES_SAMPLER", "xray"),
            ("TRACES_SAMPLER_ARG", "10%"),
            ("BSP_SCHEDULE_DELAY", "-1"),
            ("BSP_MAX_QUEUE_SIZE", "0"),
            ("EXPORTER_OTLP_PROTOCOL", "http/json"),
            ("EXPORTER_OTLP_TRACES_TIMEOUT", "10s"),
            ("RESOURCE_ATTRIBUTES", "team=orders, billing"),
        ] {
            let variables = [
                ("TRACES_SAMPLER", "traceidratio"),
                ("EXPORTER_OTLP_TIMEOUT", "7"),
                (name, value),
            ];
            let settings = read(&variables).unwrap().unwrap();
            assert!(
                matches!(&settings.ignored[..], [only] if only.contains(name)),
                "{name}"
            );
            assert_eq!(settings.client.timeout.as_millis(), 7);
            assert_eq!(settings.queue.capacity, QUEUE_SPANS as usize);
        }
    }

    #[test]
    fn values_mean_what_the_specification_says() {
        let with = |name, value| {
            let settings = read(&[(name, value)]).unwrap().unwrap();
            assert!(settings.ignored.is_empty(), "{:?}", settings.ignored);
            settings
        };
        let sampler = |name| with("TRACES_SAMPLER", name).queue.sampler;
        assert!(matches!(sampler("ALWAYS_OFF"), Sampler::AlwaysOff));
        assert!(matches!(
            sampler("parentbased_jaeger_remote"),
            Sampler::AlwaysOn
        ));
        let timeout = |ms| with("EXPORTER_OTLP_TIMEOUT", ms).client.timeout;
        assert_eq!(timeout("0"), timeout("2147483647"));
        assert!(with("BSP_SCHEDULE_DELAY", "0").queue.batch_delay.is_zero());
        assert_eq!(
            with("RESOURCE_ATTRIBUTES", ",team = Orders%2C%20billing").attributes,
            [KeyValue::new("team", "Orders, billing")]
        );
    }
}
