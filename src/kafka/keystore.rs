//! Recognizes a Java keystore, which librdkafka cannot read, and says how to convert it.

use std::io::Read as _;

use crate::config::KafkaConfig;
use crate::core::{Diagnostic, Step, quote::Command};

/// The first bytes of a JKS and of a JCEKS file (OpenJDK, `JavaKeyStore` and `JceKeyStore`).
const MAGIC_NUMBERS: [[u8; 4]; 2] = [[0xfe, 0xed, 0xfe, 0xed], [0xce; 4]];

/// Describes the first TLS file that is a Java keystore, if one is. `error` is librdkafka's.
pub(super) fn java_keystore(kafka: &KafkaConfig, error: &str) -> Option<Diagnostic> {
    let named_by = |property| kafka.properties.get(property).filter(|path| is_java(path));
    let (property, step) = if let Some(path) = named_by("ssl.keystore.location") {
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
            .option("-keystore", named_by("ssl.ca.location")?);
        let step = Step::with("print its certificates with", list)
            .followed_by(", save them in a file, and name that in [kafka.properties]");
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

fn is_java(path: &str) -> bool {
    let mut start = [0; 4];
    let read = std::fs::File::open(path).and_then(|mut file| file.read_exact(&mut start));
    read.is_ok() && MAGIC_NUMBERS.contains(&start)
}
