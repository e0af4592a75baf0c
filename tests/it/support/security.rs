//! Certificates, and servers and roles that need credentials.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use openssl::asn1::Asn1Time;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{PKey, Private};
use openssl::rsa::Rsa;
use openssl::x509::extension::BasicConstraints;
use openssl::x509::{X509, X509Name};

use super::servers::Postgres;
use super::test_env::TestEnv;

pub struct Certified {
    pub certificate: X509,
    pub key: PKey<Private>,
}

impl Certified {
    pub fn write(&self, folder: &Path, name: &str) {
        for (kind, pem) in [
            ("crt", self.certificate.to_pem().unwrap()),
            ("key", self.key.private_key_to_pem_pkcs8().unwrap()),
        ] {
            let path = folder.join(format!("{name}.{kind}"));
            std::fs::write(&path, pem).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        }
    }
}

/// Creates a self-signed certificate like `openssl req -new -x509`, or a version 1 certificate
/// signed by a CA like `openssl x509 -req`.
pub fn certify(name: &str, authority: Option<&Certified>) -> Certified {
    let key = PKey::from_rsa(Rsa::generate(2048).unwrap()).unwrap();
    let mut subject = X509Name::builder().unwrap();
    subject.append_entry_by_nid(Nid::COMMONNAME, name).unwrap();
    let subject = subject.build();
    let mut created = X509::builder().unwrap();
    created.set_subject_name(&subject).unwrap();
    created
        .set_issuer_name(authority.map_or(&*subject, |a| a.certificate.subject_name()))
        .unwrap();
    created
        .set_not_before(&Asn1Time::days_from_now(0).unwrap())
        .unwrap();
    created
        .set_not_after(&Asn1Time::days_from_now(2).unwrap())
        .unwrap();
    created.set_pubkey(&key).unwrap();
    if authority.is_none() {
        created.set_version(2).unwrap(); // 3, counted from 0
        created
            .append_extension(BasicConstraints::new().critical().ca().build().unwrap())
            .unwrap();
    }
    created
        .sign(authority.map_or(&key, |a| &a.key), MessageDigest::sha256())
        .unwrap();
    Certified {
        certificate: created.build(),
        key,
    }
}

/// A CA that issues test certificates in PEM format.
pub struct TestCa {
    pub file: PathBuf,
    pub issuer: rcgen::CertifiedIssuer<'static, rcgen::KeyPair>,
}

impl TestCa {
    pub fn new(folder: &Path, name: &str) -> Self {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        let issuer =
            rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap())
                .unwrap();
        let file = folder.join(format!("{name}.crt"));
        std::fs::write(&file, issuer.pem()).unwrap();
        TestCa { file, issuer }
    }

    /// Returns a certificate and its key for a host name.
    pub fn certify(&self, host: &str) -> (String, String) {
        self.certify_as("test", host)
    }

    pub fn certify_as(&self, common_name: &str, alternative_name: &str) -> (String, String) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new([alternative_name.to_owned()]).unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, common_name);
        (
            params.signed_by(&key, &self.issuer).unwrap().pem(),
            key.serialize_pem(),
        )
    }
}

/// Returns a stopped server on which every role except `postgres` needs a SCRAM password.
pub fn server_with_passwords(version: &str, settings: &[&str]) -> Postgres {
    let server = Postgres::stopped(version, settings);
    let rules = "local all all trust\nhost all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n";
    std::fs::write(server.data.join("pg_hba.conf"), rules).unwrap();
    server
}

/// Starts a server with TLS and passwords, whose certificate is for `localhost`.
pub fn server_with_tls(authority: &TestCa) -> Postgres {
    let server = server_with_passwords("17", &["ssl=on"]);
    let (certificate, key) = authority.certify("localhost");
    for (name, text) in [("server.crt", certificate), ("server.key", key)] {
        let path = server.data.join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
    server.start_again();
    server
}

/// Gives the outbox an owner that is not a superuser, and logs in as it. Returns the name of a
/// role for the worker, which needs quoting and has no privileges.
pub fn with_roles(env: &mut TestEnv, attributes: &str) -> String {
    let name = env.database.clone();
    env.sql(&format!(
        "CREATE ROLE owner_{name} LOGIN REPLICATION; CREATE ROLE \"Worker-{name}\" {attributes};
         GRANT CREATE ON DATABASE {name} TO owner_{name}; ALTER TABLE outbox_event OWNER TO owner_{name}"
    ));
    env.log_in_as(&format!("owner_{name}"));
    format!("Worker-{name}")
}
