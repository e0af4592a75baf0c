//! What libpq thinks of a server's certificate: OpenSSL judges the chain, libpq's own rules the name.
//!
//! webpki reads no certificate of version 1, takes none that is its own authority, and looks at no common name.
//! The recipe of PostgreSQL's manual ("Creating Certificates") makes all three.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use openssl::error::ErrorStack;
use openssl::nid::Nid;
use openssl::stack::Stack;
use openssl::x509::store::X509StoreBuilder;
use openssl::x509::verify::{X509VerifyFlags, X509VerifyParam};
use openssl::x509::{X509, X509PurposeId, X509StoreContext, X509VerifyResult};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{DigitallySignedStruct, OtherError, PeerMisbehaved, SignatureScheme};

/// What of the server's certificate is checked.
#[derive(Debug)]
pub(crate) enum Checks {
    Nothing,
    Chain(Vec<X509>),
    ChainAndName(Vec<X509>),
}

#[derive(Debug)]
pub(crate) struct Verifier {
    pub checks: Checks,
    pub provider: Arc<CryptoProvider>,
}

/// Why a certificate was not taken.
#[derive(Debug)]
pub(crate) struct Refused(String);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refused {}

impl Refused {
    /// Finds it in what became of a handshake.
    pub(crate) fn find(error: &rustls::Error) -> Option<&Self> {
        if let rustls::Error::Other(OtherError(cause)) = error { cause.downcast_ref() } else { None }
    }
}

fn refused(why: String) -> rustls::Error {
    rustls::Error::Other(OtherError(Arc::new(Refused(why))))
}

fn unreadable(e: ErrorStack) -> rustls::Error {
    refused(format!("OpenSSL cannot read the server's certificate: {e}"))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let (authorities, with_name) = match &self.checks {
            Checks::Nothing => return Ok(ServerCertVerified::assertion()),
            Checks::Chain(authorities) => (authorities, false),
            Checks::ChainAndName(authorities) => (authorities, true),
        };
        let certificate = X509::from_der(end_entity).map_err(unreadable)?;
        let judged = judge(authorities, &certificate, intermediates).map_err(unreadable)?;
        if judged != X509VerifyResult::OK {
            let remedy = match judged.as_raw() {
                // X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED (openssl/x509_vfy.h)
                9 | 10 => "renew it, or the authority's, or see to this machine's clock",
                _ => "postgres.tls_ca_file (sslrootcert) must hold the authority that has signed it",
            };
            return Err(refused(format!(
                "the server's certificate is not trusted: {}; {remedy}",
                judged.error_string()
            )));
        }
        let names = Names::of(&certificate);
        if with_name && !names.hold(name) {
            return Err(refused(format!(
                "the server's certificate is for {} and not for {}: put a name of the certificate into postgres.url, or have one made for this name",
                names.list(),
                name.to_str()
            )));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let mut mapping = self.provider.signature_verification_algorithms.mapping.iter();
        let Some((_, algorithms)) = mapping.find(|(scheme, _)| *scheme == signed.scheme) else {
            return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
        };
        let key = key_of(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|e| refused(e.to_string()))?;
        // An algorithm for another kind of key than this one is no match: up to TLS 1.2 a scheme names no curve.
        if algorithms
            .iter()
            .any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok())
        {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(refused("the server has signed the handshake with another key than its certificate's".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key_of(certificate)?, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The key alone: webpki does not read every certificate around it.
fn key_of(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, rustls::Error> {
    let key =
        X509::from_der(certificate).and_then(|certificate| certificate.public_key()?.public_key_to_der());
    Ok(SubjectPublicKeyInfoDer::from(key.map_err(unreadable)?))
}

/// As a TLS client of OpenSSL does. An intermediate authority may be trusted without its own (`PARTIAL_CHAIN`).
fn judge(
    authorities: &[X509],
    certificate: &X509,
    sent: &[CertificateDer<'_>],
) -> Result<X509VerifyResult, ErrorStack> {
    let mut rules = X509VerifyParam::new()?;
    rules.set_purpose(X509PurposeId::SSL_SERVER)?;
    rules.set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
    rules.set_auth_level(1); // OpenSSL's own default for TLS
    let mut trusted = X509StoreBuilder::new()?;
    for authority in authorities {
        trusted.add_cert(authority.clone())?;
    }
    trusted.set_param(&rules)?;
    let mut chain = Stack::new()?;
    for certificate in sent {
        chain.push(X509::from_der(certificate)?)?;
    }
    X509StoreContext::new()?.init(&trusted.build(), certificate, &chain, |context| {
        let trusted = context.verify_cert()?;
        Ok(if trusted { X509VerifyResult::OK } else { context.error() })
    })
}

/// The names that a certificate is for.
#[derive(Debug, Default)]
struct Names {
    dns: Vec<String>,
    addresses: Vec<IpAddr>,
    common: Option<String>,
}

impl Names {
    fn of(certificate: &X509) -> Self {
        let mut names = Names::default();
        for name in certificate.subject_alt_names().iter().flatten() {
            names.dns.extend(name.dnsname().map(str::to_owned));
            names.addresses.extend(name.ipaddress().and_then(address));
        }
        let common = certificate.subject_name().entries_by_nid(Nid::COMMONNAME).next();
        names.common = common.and_then(|entry| entry.data().to_string().ok());
        names
    }

    /// libpq's rules (`pgtls_verify_peer_name_matches_certificate_guts`): the common name counts where there is no
    /// alternative name of the host's own kind.
    fn hold(&self, host: &ServerName<'_>) -> bool {
        let text = host.to_str();
        let is_host = |name: &String| matches(name, &text);
        let (named, of_its_kind) = match host {
            ServerName::IpAddress(ip) => {
                (self.addresses.contains(&IpAddr::from(*ip)), !self.addresses.is_empty())
            }
            _ => (false, !self.dns.is_empty()),
        };
        named || self.dns.iter().any(is_host) || (!of_its_kind && self.common.iter().any(is_host))
    }

    fn list(&self) -> String {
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
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// A leading `*` stands for one label (libpq's `wildcard_certificate_match`).
fn matches(name: &str, host: &str) -> bool {
    let covers =
        |(_, rest): (&str, &str)| name.strip_prefix("*.").is_some_and(|name| name.eq_ignore_ascii_case(rest));
    name.eq_ignore_ascii_case(host) || host.split_once('.').is_some_and(covers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_compared_as_libpq_does() {
        let names = |dns: &[&str], addresses: &[&str], common: Option<&str>| Names {
            dns: dns.iter().map(|name| (*name).to_owned()).collect(),
            addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
            common: common.map(str::to_owned),
        };
        let cases = [
            (names(&[], &[], Some("db.example")), "DB.example", true),
            (names(&["other"], &[], Some("db.example")), "db.example", false),
            (names(&[], &["10.0.0.1"], Some("db.example")), "db.example", true),
            (names(&["*.example"], &[], None), "db.example", true),
            (names(&["*.example"], &[], None), "a.db.example", false),
            (names(&["*.example"], &[], None), "example", false),
            (names(&["*"], &[], None), "db", false),
            (names(&["d*.example"], &[], None), "db.example", false),
            (names(&["db"], &["10.0.0.1"], None), "10.0.0.1", true),
            (names(&["db"], &["10.0.0.2"], Some("10.0.0.1")), "10.0.0.1", false),
            (names(&["db"], &[], Some("10.0.0.1")), "10.0.0.1", true),
            (names(&["10.0.0.1"], &["10.0.0.2"], None), "10.0.0.1", true),
            (names(&[], &["::1"], None), "::1", true),
            (names(&[], &[], None), "db", false),
        ];
        for (names, host, expected) in cases {
            let host = ServerName::try_from(host).unwrap();
            assert_eq!(names.hold(&host), expected, "{names:?} {host:?}");
        }
    }
}
