//! Sends one GET request to one instance of the registry.

use bytes::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, HeaderValue, USER_AGENT};
use hyper::{Request, StatusCode};

use super::avro::MAX_SCHEMA_BYTES;
use super::error::RegistryErrorKind::{Denied, Unavailable, Unusable};
use super::error::{RegistryError, Result};
use crate::config::{HttpUrl, RegistryConfig};
use crate::http::{RequestError, TlsFiles, send};

/// A response holds its schema as a JSON string, whose escapes add to the size.
const MAX_RESPONSE_BYTES: usize = 2 * MAX_SCHEMA_BYTES;

pub(super) struct HttpClient {
    pub config: RegistryConfig,
    tls: TlsFiles,
}

impl HttpClient {
    pub(super) fn new(config: RegistryConfig) -> Self {
        let tls = TlsFiles::new(
            config.tls_ca_file.clone(),
            "schema_registry.tls_ca_file",
            config.tls_identity.clone(),
        );
        HttpClient { config, tls }
    }

    /// Returns the status and the body of the response.
    pub(super) async fn get(&self, url: &HttpUrl, resource: &str) -> Result<(StatusCode, Bytes)> {
        let request = self.request(url, resource)?;
        let tls = self
            .tls
            .context_for(url)
            .map_err(|e| Denied.because(e.diagnostic()))?;
        let timeout = self.config.timeout;
        match tokio::time::timeout(timeout, send(url, tls, request, MAX_RESPONSE_BYTES)).await {
            Ok(Ok(response)) => Ok((response.status(), response.into_body())),
            Ok(Err(error)) => Err(classify(error)),
            Err(_) => Err(Unavailable.because(format!(
                "no response within schema_registry.timeout_ms ({})",
                timeout.as_millis()
            ))),
        }
    }

    fn request(&self, url: &HttpUrl, resource: &str) -> Result<Request<Bytes>> {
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
        let request = request.body(Bytes::new());
        request.map_err(|e| Unusable.because(format!("the request is invalid: {e}")))
    }
}

fn classify(error: RequestError) -> RegistryError {
    match error {
        RequestError::Untrusted(diagnostic) => {
            let hint = "check that the certificate is current and has the host of schema_registry.url as a subject alternative name, and that schema_registry.tls_ca_file contains its CA; from OpenSSL 4.1 on, the common name does not count";
            Denied.because(diagnostic.with_hint(hint))
        }
        RequestError::ResponseTooLarge => Unusable.because(format!(
            "the response exceeds {} MiB",
            MAX_RESPONSE_BYTES >> 20
        )),
        RequestError::Io(diagnostic) => Unavailable.because(*diagnostic),
    }
}
