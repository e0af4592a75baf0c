//! The URL of a schema registry or a trace collector.

use std::fmt;

use hyper::Uri;

/// An HTTP or HTTPS URL without a query.
#[derive(Debug, Clone)]
pub(crate) struct HttpUrl {
    pub uses_tls: bool,
    /// The host and the port, as the URL has them.
    pub authority: String,
    /// A name or an address, without the brackets of IPv6.
    pub host: String,
    pub port: u16,
    /// The path that precedes each resource, without a final slash.
    pub base_path: String,
}

impl HttpUrl {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let uri: Uri = text.trim().parse().ok()?;
        let (uses_tls, default_port) = match uri.scheme_str()? {
            "http" => (false, 80),
            "https" => (true, 443),
            _ => return None,
        };
        let (authority, host) = (uri.authority()?.as_str(), uri.host()?);
        let port = if authority == host {
            default_port
        } else {
            uri.port_u16()?
        };
        (port != 0 && !host.is_empty() && !text.contains(['?', '#'])).then(|| HttpUrl {
            uses_tls,
            authority: authority.to_owned(),
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            base_path: uri.path().trim_end_matches('/').to_owned(),
        })
    }
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.uses_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority, self.base_path)
    }
}
