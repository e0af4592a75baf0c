//! Fetches and compiles schemas. The resources and error codes are those of Confluent's Schema
//! Registry API reference.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hyper::StatusCode;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use super::avro::{MAX_SCHEMA_BYTES, compile};
use super::error::RegistryErrorKind::{Denied, NotFound, Unavailable, Unusable};
use super::{error::Result, http::HttpClient, rules::wants_encryption};
use crate::config::RegistryConfig;
use crate::core::{
    Diagnostic, avro::AvroSchema, quote, schemas::SchemaVersion, subject::context_of,
};

/// The maximum number of schemas that one schema refers to, directly or not.
const MAX_REFERENCES: usize = 200;

/// The bytes that are escaped in a path segment: all but the unreserved ones of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaResponse {
    /// The response for an id has neither this nor `version`.
    id: Option<u32>,
    version: Option<u32>,
    /// This has the prefix of a context if the registry has found the subject in one.
    subject: Option<String>,
    /// This is absent for Avro.
    schema_type: Option<String>,
    schema: String,
    references: Option<Vec<SchemaReference>>,
    /// Lists of rules by phase, such as `domainRules`.
    #[serde(default)]
    rule_set: serde_json::Value,
    /// This can tag fields for those rules.
    #[serde(default)]
    metadata: serde_json::Value,
}

/// A version of a subject.
#[derive(Deserialize, Clone, PartialEq, Eq, Hash)]
struct SchemaReference {
    subject: String,
    /// The latest version is -1.
    version: i64,
}

impl SchemaReference {
    fn resource(&self) -> String {
        let subject = utf8_percent_encode(&self.subject, ESCAPED);
        match self.version {
            // Consumers can still read the id of a soft-deleted version.
            version @ 0.. => format!("/subjects/{subject}/versions/{version}?deleted=true"),
            _ => format!("/subjects/{subject}/versions/latest"),
        }
    }

    fn name(&self) -> String {
        let subject = quote::value(&start_of(&self.subject));
        match self.version {
            version @ 0.. => format!("version {version} of subject {subject}"),
            _ => format!("the latest version of subject {subject}"),
        }
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ErrorResponse {
    error_code: u32,
    message: String,
}

/// Reads schemas from the registry. Clones share their state.
#[derive(Clone)]
pub struct RegistryClient {
    http: Arc<HttpClient>,
    /// The index of the URL to try first.
    preferred: Arc<AtomicUsize>,
}

impl RegistryClient {
    /// Creates a client, without any I/O.
    pub fn new(config: &RegistryConfig) -> Self {
        RegistryClient {
            http: Arc::new(HttpClient::new(config.clone())),
            preferred: Arc::default(),
        }
    }

    /// Fetches a version of a subject, even if it is soft-deleted, or the latest version for `None`.
    pub async fn by_subject(&self, subject: &str, version: Option<u32>) -> Result<SchemaVersion> {
        let wanted = SchemaReference {
            subject: subject.to_owned(),
            version: version.map_or(-1, i64::from),
        };
        let fetch = async {
            let response =
                self.get(&wanted.resource(), subject)
                    .await
                    .map_err(|error| match error.kind {
                        NotFound => {
                            NotFound.because(error.diagnostic.with_hint("register the schema"))
                        }
                        _ => error,
                    })?;
            let (Some(id), Some(version)) = (response.id, response.version) else {
                return Err(Unavailable.because("the response lacks the id or the version"));
            };
            Ok(SchemaVersion {
                id,
                version,
                avro: self.compile(response).await?,
            })
        };
        fetch
            .await
            .map_err(|error| error.within(format!("could not load {}", wanted.name())))
    }

    /// Fetches the schema that has this id in the context of `subject`. Each context has its own ids.
    pub async fn by_id(&self, id: u32, subject: &str) -> Result<Arc<AvroSchema>> {
        let query = match context_of(subject) {
            "" => String::new(),
            context => format!("?subject={}", utf8_percent_encode(context, ESCAPED)),
        };
        let fetch = async {
            self.compile(
                self.get(&format!("/schemas/ids/{id}{query}"), subject)
                    .await?,
            )
            .await
        };
        fetch
            .await
            .map_err(|error| error.within(format!("could not load the schema with id {id}")))
    }

    /// Fetches the schemas that `root` refers to, depth first, and compiles it.
    async fn compile(&self, mut root: SchemaResponse) -> Result<Arc<AvroSchema>> {
        let (rule_set, metadata) = (root.rule_set.take(), root.metadata.to_string());
        let mut bytes = root.schema.len();
        let mut seen = HashSet::new();
        // Each schema in `complete` follows those that it refers to, so the root is last.
        let (mut open, mut complete) = (vec![(String::new(), root)], Vec::new());
        while let Some((_, last)) = open.last_mut() {
            let Some(reference) = last.references.as_mut().and_then(Vec::pop) else {
                complete.extend(open.pop().map(|(name, response)| (name, response.schema)));
                continue;
            };
            if !seen.insert(reference.clone()) {
                continue;
            }
            if seen.len() > MAX_REFERENCES || bytes > MAX_SCHEMA_BYTES {
                return Err(Unusable.because(format!(
                    "its references exceed the limit of {MAX_REFERENCES} schemas or {} MiB",
                    MAX_SCHEMA_BYTES >> 20
                )));
            }
            let response = self
                .get(&reference.resource(), &reference.subject)
                .await
                .map_err(|mut error| {
                    if error.kind == NotFound {
                        error.kind = Unusable;
                    }
                    error.within(format!("it refers to {}", reference.name()))
                })?;
            bytes += response.schema.len();
            open.push((reference.name(), response));
        }
        let (_, root) = complete.pop().unwrap_or_default();
        // A large schema takes long enough to delay the other tasks.
        let compiled = tokio::task::spawn_blocking(move || {
            let references = complete.iter().map(|(_, text)| text.as_str());
            let texts = Vec::from_iter(references.chain([&*root, &*metadata]));
            compile(&root, &complete).map(|mut schema| {
                schema.wants_encryption = wants_encryption(&rule_set, &texts);
                schema
            })
        })
        .await;
        let compiled = compiled.map_err(|e| Unusable.because(e.to_string()))?;
        compiled.map(Arc::new).map_err(|why| Unusable.because(why))
    }

    /// Requests a schema from each instance in turn, until one is available. `subject` is the
    /// subject in the request.
    async fn get(&self, resource: &str, subject: &str) -> Result<SchemaResponse> {
        let urls = &self.http.config.urls;
        let first = self.preferred.load(Ordering::Relaxed);
        let mut outages = Vec::new();
        for at in (first..urls.len()).chain(0..first) {
            let response = self.http.get(&urls[at], resource).await;
            let result = response.and_then(|(status, body)| interpret(status, &body, subject));
            match result.map_err(|error| error.within(format!("schema registry {}", urls[at]))) {
                Err(error) if error.kind == Unavailable => outages.push(error.diagnostic.cause()),
                result => {
                    self.preferred.store(at, Ordering::Relaxed);
                    return result;
                }
            }
        }
        let hint = "check that the registry is running, and that schema_registry.url is its URL";
        Err(Unavailable.because(Diagnostic::new(outages.join("; ")).with_hint(hint)))
    }
}

fn start_of(text: &str) -> String {
    text.chars().take(300).collect()
}

/// Parses a response, or classifies its error.
fn interpret(status: StatusCode, body: &[u8], subject: &str) -> Result<SchemaResponse> {
    if status == StatusCode::OK {
        let mut response: SchemaResponse = serde_json::from_slice(body)
            .map_err(|_| Unavailable.because("the response is not a schema in JSON"))?;
        if let Some(other) = &response.schema_type
            && other != "AVRO"
        {
            let other = quote::value(&start_of(other));
            return Err(Unusable.because(format!("the schema's type is {other}, not AVRO")));
        }
        // An unqualified reference is in the schema's own context.
        let context = match context_of(response.subject.as_deref().unwrap_or_default()) {
            "" => context_of(subject),
            context => context,
        };
        for reference in response.references.iter_mut().flatten() {
            if context_of(&reference.subject).is_empty() {
                reference.subject.insert_str(0, context);
            }
        }
        return Ok(response);
    }
    let error: ErrorResponse = serde_json::from_slice(body).unwrap_or_default();
    let answered = Diagnostic::new(format!("it answered HTTP {status}"));
    let mut explained = answered.clone();
    if !error.message.is_empty() {
        explained = explained.with_detail(quote::text(&start_of(&error.message)));
    }
    Err(match (status.as_u16(), error.error_code) {
        (404, 40401) => NotFound.because("the subject does not exist"),
        (404, 40402) => NotFound.because("the version does not exist"),
        (404, 40403) => NotFound.because("the schema does not exist"),
        // The body is not shown, because a gateway might quote the credentials in it.
        (401, _) => Denied.because(
            answered.with_hint("check the user and password, or the token, in [schema_registry]"),
        ),
        (403, _) => {
            Denied.because(answered.with_hint("allow these credentials to read the subject"))
        }
        (400 | 414 | 422, _) => Unusable.because(explained),
        // Any other 404 comes from a proxy or a wrong path, and says nothing about the subject.
        _ => Unavailable.because(explained),
    })
}
