//! TLS to the brokers, with the properties and the defaults of librdkafka (`rd_kafka_ssl_set_certs`).

use std::path::Path;

use openssl::error::ErrorStack;
use openssl::pkcs12::Pkcs12;
use openssl::pkey::PKey;
use openssl::ssl::{Ssl, SslContext, SslContextBuilder, SslMethod, SslMode, SslVerifyMode};
use openssl::x509::X509;
use openssl::x509::verify::X509VerifyFlags;

use crate::config::read_limited;
use crate::error::{Error, Result};

/// Returns the value of a property, which is empty if it is not set.
type Properties<'a> = &'a dyn Fn(&str) -> String;
type Applied = Result<(), Box<dyn std::error::Error>>;
type Apply = fn(&mut SslContextBuilder, &str, Properties<'_>) -> Applied;

/// How each property changes the context. A later certificate or key replaces an earlier one.
const PROPERTIES: [(&str, Apply); 11] = [
    ("ssl.cipher.suites", |context, list, _| {
        Ok(context.set_cipher_list(list)?)
    }),
    ("ssl.curves.list", |context, list, _| {
        Ok(context.set_groups_list(list)?)
    }),
    ("ssl.sigalgs.list", |context, list, _| {
        Ok(context.set_sigalgs_list(list)?)
    }),
    ("ssl.ca.location", |context, path, _| match path {
        "probe" => Ok(()),
        path => Ok(trust_path(context, path.as_ref())?),
    }),
    ("ssl.ca.pem", |context, pem, _| {
        Ok(trust(context, X509::stack_from_pem(pem.as_bytes())?)?)
    }),
    ("ssl.crl.location", |context, path, _| {
        context.set_ca_file(path)?;
        Ok(context
            .cert_store_mut()
            .set_flags(X509VerifyFlags::CRL_CHECK)?)
    }),
    ("ssl.certificate.location", |context, path, _| {
        Ok(context.set_certificate_chain_file(path)?)
    }),
    ("ssl.certificate.pem", |context, pem, _| {
        set_chain(context, X509::stack_from_pem(pem.as_bytes())?)
    }),
    ("ssl.key.location", |context, path, all| {
        set_key(context, &read_limited(path.as_ref())?, all)
    }),
    ("ssl.key.pem", |context, pem, all| {
        set_key(context, pem.as_bytes(), all)
    }),
    ("ssl.keystore.location", |context, path, all| {
        let store = Pkcs12::from_der(&read_limited(path.as_ref())?)?;
        let store = store.parse2(&all("ssl.keystore.password"))?;
        let issuers = store.ca.into_iter().flatten();
        set_chain(context, store.cert.into_iter().chain(issuers).collect())?;
        let key = store.pkey.ok_or("it has no private key")?;
        Ok(context.set_private_key(&key)?)
    }),
];

/// Where systems keep their CA certificates, in the order in which librdkafka searches them.
const SYSTEM_STORES: &str = "
    /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/certs/ca-bundle.crt /etc/pki/tls/certs/ca-bundle.trust.crt
    /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem /etc/ssl/ca-bundle.pem /etc/pki/tls/cacert.pem
    /etc/ssl/cert.pem /etc/ssl/cacert.pem /etc/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
    /etc/ssl/certs /usr/local/etc/ssl/cert.pem /usr/local/etc/ssl/cacert.pem
    /usr/local/etc/ssl/certs/cert.pem /usr/local/etc/ssl/certs/cacert.pem";

pub(super) struct Tls {
    context: SslContext,
    checks_host: bool,
}

impl Tls {
    /// Blocks. librdkafka has just accepted the same files, so an error is likely to pass.
    pub(super) fn new(properties: Properties<'_>) -> Result<Self> {
        let failed = |e| Error::transient("could not initialize OpenSSL").with_source(e);
        let mut context = SslContext::builder(SslMethod::tls_client()).map_err(failed)?;
        // A write that would block is repeated from a buffer that may have moved (SSL_CTX_set_mode(3)).
        context.set_mode(SslMode::ACCEPT_MOVING_WRITE_BUFFER | SslMode::ENABLE_PARTIAL_WRITE);
        for (name, apply) in PROPERTIES {
            let value = properties(name);
            if !value.is_empty() {
                apply(&mut context, &value, properties).map_err(|e| {
                    Error::transient(format!("kafka.properties: could not use {name}")).because(e)
                })?;
            }
        }
        if properties("enable.ssl.certificate.verification") != "false" {
            context.set_verify(SslVerifyMode::PEER);
            let has_file = !matches!(&*properties("ssl.ca.location"), "" | "probe");
            if !has_file && properties("ssl.ca.pem").is_empty() {
                trust_system(&mut context, properties("ssl.ca.location") == "probe")
                    .map_err(failed)?;
            }
        }
        Ok(Tls {
            context: context.build(),
            checks_host: properties("ssl.endpoint.identification.algorithm") != "none",
        })
    }

    /// Prepares a connection to a host name that has been resolved, or to an IP address.
    pub(super) fn session(&self, host: &str) -> Result<Ssl, ErrorStack> {
        let mut session = Ssl::new(&self.context)?;
        // A certificate has neither a final dot nor a zone.
        let host = host
            .strip_suffix('.')
            .filter(|name| !name.is_empty())
            .unwrap_or(host);
        let address = host.split_once('%').map_or(host, |(address, _)| address);
        match address.parse() {
            Ok(address) if self.checks_host => session.param_mut().set_ip(address)?,
            Ok(_) => {} // SNI carries no addresses (RFC 6066)
            Err(_) => {
                session.set_hostname(host)?;
                if self.checks_host {
                    session.param_mut().set_host(host)?;
                }
            }
        }
        Ok(session)
    }
}

/// Trusts the CAs that librdkafka trusts if none is configured. OpenSSL has a default file and a default
/// directory, and `SSL_CERT_FILE` and `SSL_CERT_DIR` each replace only one of them.
fn trust_system(context: &mut SslContextBuilder, probes: bool) -> Result<(), ErrorStack> {
    // The defaults of an embedded OpenSSL do not fit the system. Whether librdkafka knows that depends on
    // how it was built, so such a build trusts both.
    if probes || cfg!(feature = "vendored-tls") {
        let mut stores = SYSTEM_STORES.split_whitespace().map(Path::new);
        let is_found = stores.any(|store| trust_path(context, store).is_ok());
        if is_found && probes {
            return Ok(());
        }
    }
    context.set_default_verify_paths()
}

fn trust_path(context: &mut SslContextBuilder, path: &Path) -> Result<(), ErrorStack> {
    match path.is_dir() {
        true => context.load_verify_locations(None, Some(path)),
        false => context.set_ca_file(path),
    }
}

fn trust(context: &mut SslContextBuilder, authorities: Vec<X509>) -> Result<(), ErrorStack> {
    let store = context.cert_store_mut();
    authorities
        .into_iter()
        .try_for_each(|it| store.add_cert(it))
}

fn set_chain(context: &mut SslContextBuilder, chain: Vec<X509>) -> Applied {
    let mut chain = chain.into_iter();
    let own = chain.next().ok_or("it has no certificate")?;
    context.set_certificate(&own)?;
    Ok(chain.try_for_each(|issuer| context.add_extra_chain_cert(issuer))?)
}

fn set_key(context: &mut SslContextBuilder, pem: &[u8], properties: Properties<'_>) -> Applied {
    let password = properties("ssl.key.password");
    let key = PKey::private_key_from_pem_passphrase(pem, password.as_bytes())?;
    Ok(context.set_private_key(&key)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;
    use std::process::Command;

    use openssl::asn1::Asn1Time;
    use openssl::hash::MessageDigest;
    use openssl::pkey::Private;
    use openssl::ssl::{NameType, SslAcceptor};
    use openssl::stack::Stack;
    use openssl::x509::extension::SubjectAlternativeName;
    use openssl::x509::{X509Name, X509StoreContext};

    use super::*;

    /// Returns a self-signed certificate for `broker.test` and 127.0.0.1.
    fn identity() -> Result<(X509, PKey<Private>), ErrorStack> {
        let key = PKey::generate_ed25519()?;
        let mut name = X509Name::builder()?;
        name.append_entry_by_text("CN", "broker")?;
        let name = name.build();
        let mut new = X509::builder()?;
        new.set_version(2)?;
        new.set_subject_name(&name)?;
        new.set_issuer_name(&name)?;
        new.set_pubkey(&key)?;
        new.set_not_before(&*Asn1Time::from_unix(0)?)?;
        new.set_not_after(&*Asn1Time::days_from_now(1)?)?;
        let mut hosts = SubjectAlternativeName::new();
        hosts.dns("broker.test").ip("127.0.0.1");
        new.append_extension(hosts.build(&new.x509v3_context(None, None))?)?;
        new.sign(&key, MessageDigest::null())?;
        Ok((new.build(), key))
    }

    /// Returns the name that the server is told, or `None` if the client rejects the server.
    fn handshake(host: &str, is_trusted: bool, (name, value): (&str, &str)) -> Option<String> {
        let (certificate, key) = identity().unwrap();
        let mut server = SslAcceptor::mozilla_modern_v5(SslMethod::tls()).unwrap();
        server.set_certificate(&certificate).unwrap();
        server.set_private_key(&key).unwrap();
        let authority = match is_trusted {
            true => certificate,
            false => identity().unwrap().0,
        };
        let tls = Tls::new(&|asked| match asked {
            "ssl.ca.pem" => String::from_utf8(authority.to_pem().unwrap()).unwrap(),
            _ if asked == name => value.to_owned(),
            _ => String::new(),
        });
        let (near, far) = UnixStream::pair().unwrap();
        let accepting = std::thread::spawn(move || server.build().accept(far));
        let _client = tls.unwrap().session(host).unwrap().connect(near).ok()?;
        let accepted = accepting.join().unwrap().unwrap();
        let told = accepted.ssl().servername(NameType::HOST_NAME);
        Some(told.unwrap_or_default().to_owned())
    }

    /// Runs itself in a second process, because threads share their environment.
    #[test]
    fn ssl_cert_file_does_not_hide_the_directory_of_the_system() {
        if std::env::var_os("SSL_CERT_FILE").is_none_or(|file| file != "/dev/null") {
            let output = Command::new(std::env::current_exe().unwrap())
                .arg("ssl_cert_file_does_not_hide")
                .env("SSL_CERT_FILE", "/dev/null")
                .env_remove("SSL_CERT_DIR")
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            return;
        }
        let tls = Tls::new(&|_| String::new()).unwrap();
        let is_trusted = |path: &Path| {
            let root = X509::from_pem(&std::fs::read(path).ok()?).ok()?;
            let (mut check, chain) = (X509StoreContext::new().ok()?, Stack::new().ok()?);
            check
                .init(tls.context.cert_store(), &root, &chain, |it| {
                    it.verify_cert()
                })
                .ok()
        };
        // OpenSSL finds a CA by a file name such as 1a2b3c4d.0, which not every system has.
        let files = std::fs::read_dir("/etc/ssl/certs").into_iter().flatten();
        let paths = files.map(|file| file.unwrap().path());
        let roots = Vec::from_iter(paths.filter(|path| path.extension() == Some("0".as_ref())));
        assert!(roots.is_empty() || roots.iter().any(|root| is_trusted(root) == Some(true)));
    }

    #[test]
    fn the_chain_and_the_host_are_checked_unless_that_is_turned_off() {
        let defaults = ("", "");
        let any_host = ("ssl.endpoint.identification.algorithm", "none");
        let unchecked = ("enable.ssl.certificate.verification", "false");
        for (host, is_trusted, property, expected) in [
            ("broker.test.", true, defaults, Some("broker.test")),
            ("127.0.0.1", true, defaults, Some("")),
            ("other.test", true, defaults, None),
            ("127.0.0.2", true, defaults, None),
            ("broker.test", false, defaults, None),
            ("other.test", true, any_host, Some("other.test")),
            ("broker.test", false, any_host, None),
            ("other.test", false, unchecked, Some("other.test")),
        ] {
            let told = handshake(host, is_trusted, property);
            assert_eq!(told.as_deref(), expected, "{host} {property:?}");
        }
    }
}
