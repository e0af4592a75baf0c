//! Compares the names in a server's certificate with the host by libpq's rules, which differ from OpenSSL's.

use std::net::IpAddr;

use openssl::nid::Nid;
use openssl::x509::X509;

/// The host names and IP addresses that a certificate was issued for.
#[derive(Debug, Default)]
pub(super) struct CertificateNames {
    dns: Vec<String>,
    addresses: Vec<IpAddr>,
    common: Option<String>,
}

impl CertificateNames {
    pub(super) fn of(certificate: &X509) -> Self {
        let mut names = CertificateNames::default();
        for name in certificate.subject_alt_names().iter().flatten() {
            names.dns.extend(name.dnsname().map(str::to_owned));
            names.addresses.extend(name.ipaddress().and_then(address));
        }
        let common = certificate
            .subject_name()
            .entries_by_nid(Nid::COMMONNAME)
            .next();
        names.common = common.and_then(|entry| entry.data().to_string().ok());
        names
    }

    /// Returns whether the certificate is valid for `host` by libpq's rules
    /// (`pgtls_verify_peer_name_matches_certificate_guts`). The common name counts only if there is
    /// no alternative name of the host's type (DNS name or IP address).
    pub(super) fn match_host(&self, host: &str) -> bool {
        let is_host = |name: &String| matches(name, host);
        let (named, of_its_kind) = match host.parse::<IpAddr>() {
            Ok(ip) => (self.addresses.contains(&ip), !self.addresses.is_empty()),
            Err(_) => (false, !self.dns.is_empty()),
        };
        named || self.dns.iter().any(is_host) || (!of_its_kind && self.common.iter().any(is_host))
    }

    pub(super) fn list(&self) -> String {
        let addresses = self.addresses.iter().map(IpAddr::to_string);
        let alternative: Vec<String> = self.dns.iter().cloned().chain(addresses).collect();
        match &self.common {
            _ if !alternative.is_empty() => alternative.join(", "),
            Some(common) => common.clone(),
            None => "no name".to_owned(),
        }
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// Returns whether a certificate name matches `host`. A leading `*` matches one label (libpq's
/// `wildcard_certificate_match`).
fn matches(name: &str, host: &str) -> bool {
    let covers = |(_, rest): (&str, &str)| {
        name.strip_prefix("*.")
            .is_some_and(|name| name.eq_ignore_ascii_case(rest))
    };
    name.eq_ignore_ascii_case(host) || host.split_once('.').is_some_and(covers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_compared_as_libpq_does() {
        let names = |dns: &[&str], addresses: &[&str], common: Option<&str>| CertificateNames {
            dns: dns.iter().map(|name| (*name).to_owned()).collect(),
            addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
            common: common.map(str::to_owned),
        };
        let cases = [
            (names(&[], &[], Some("db.example")), "DB.example", true),
            (
                names(&["other"], &[], Some("db.example")),
                "db.example",
                false,
            ),
            (
                names(&[], &["10.0.0.1"], Some("db.example")),
                "db.example",
                true,
            ),
            (names(&["*.example"], &[], None), "db.example", true),
            (names(&["*.example"], &[], None), "a.db.example", false),
            (names(&["*.example"], &[], None), "example", false),
            (names(&["*"], &[], None), "db", false),
            (names(&["d*.example"], &[], None), "db.example", false),
            (names(&["db"], &["10.0.0.1"], None), "10.0.0.1", true),
            (
                names(&["db"], &["10.0.0.2"], Some("10.0.0.1")),
                "10.0.0.1",
                false,
            ),
            (names(&["db"], &[], Some("10.0.0.1")), "10.0.0.1", true),
            (names(&["10.0.0.1"], &["10.0.0.2"], None), "10.0.0.1", true),
            (names(&[], &["::1"], None), "::1", true),
            (names(&[], &[], None), "db", false),
        ];
        for (names, host, expected) in cases {
            assert_eq!(names.match_host(host), expected, "{names:?} {host:?}");
        }
    }
}
