//! Recognizes a Java keystore, which librdkafka cannot read, and says how to convert it.

use openssl::pkcs12::Pkcs12;

use crate::config::KafkaConfig;
use crate::core::{Diagnostic, Step, quote::Command};

/// The first bytes of a JKS and of a JCEKS file (OpenJDK, `JavaKeyStore` and `JceKeyStore`).
const MAGIC_NUMBERS: [[u8; 4]; 2] = [[0xfe, 0xed, 0xfe, 0xed], [0xce; 4]];

/// Describes the first TLS file that is a Java keystore, if one is. `error` is librdkafka's.
pub(in crate::kafka) fn java_keystore(kafka: &KafkaConfig, error: &str) -> Option<Diagnostic> {
    let named_by = |property: &str, has_format: fn(&[u8]) -> bool| {
        let path = kafka.properties.get(property)?;
        has_format(&std::fs::read(path).ok()?).then_some(path)
    };
    let (property, step) = if let Some(path) = named_by("ssl.keystore.location", is_jks) {
        let convert = Command::new("keytool")
            .flag("-importkeystore")
            .option("-srckeystore", path)
            .option("-destkeystore", format!("{path}.p12"))
            .flag("-deststoretype PKCS12");
        let step = Step::with("convert it to PKCS#12 with", convert)
            .followed_by(", and name the new file and its password in [kafka.properties]");
        ("ssl.keystore.location", step)
    } else {
        let list = Command::new("keytool")
            .flag("-list -rfc")
            .option("-keystore", named_by("ssl.ca.location", is_trust_store)?);
        let step = Step::with("print its certificates with", list).followed_by(
            " and its password, save them in a file, and name that in [kafka.properties]",
        );
        ("ssl.ca.location", step)
    };
    let unreadable =
        format!("{property} names a Java keystore, which the Kafka client cannot read");
    Some(
        Diagnostic::new(unreadable)
            .with_detail(error)
            .with_step(step),
    )
}

fn is_jks(file: &[u8]) -> bool {
    MAGIC_NUMBERS.iter().any(|magic| file.starts_with(magic))
}

/// Returns whether a file has one of `keytool`'s formats. Its default since Java 9 is PKCS#12, which
/// librdkafka reads for the client's key, but not for CAs.
fn is_trust_store(file: &[u8]) -> bool {
    is_jks(file) || Pkcs12::from_der(file).is_ok()
}
