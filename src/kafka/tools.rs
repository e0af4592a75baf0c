//! Kafka's own programs, as whoever puts something right has to call them.

use crate::config::Kafka;
use crate::core::quote;

/// The program with these arguments. Where the brokers want a login, it takes an administrator's.
pub fn command(kafka: &Kafka, program: &str, arguments: &str) -> String {
    let protocol = kafka.properties.get("security.protocol").map(|protocol| protocol.to_lowercase());
    let login = match protocol.as_deref() {
        None | Some("plaintext") => "",
        Some(_) => " --command-config admin.properties",
    };
    format!("{program} --bootstrap-server {}{login} {arguments}", quote::shell(&kafka.brokers))
}

/// Gives the worker's user these rights, such as `Write`.
pub fn allow(kafka: &Kafka, rights: &[&str], resource: &str) -> String {
    let user = kafka.properties.get("sasl.username").map_or("...", String::as_str);
    let rights: String = rights.iter().map(|right| format!("--operation {right} ")).collect();
    let principal = format!("User:{user}");
    let principal = quote::shell(&principal);
    // The quotes show where a placeholder has to be replaced, and are harmless otherwise.
    let principal = if principal.ends_with('\'') { principal.into_owned() } else { format!("'{principal}'") };
    command(kafka, "kafka-acls.sh", &format!("--add --allow-principal {principal} {rights}{resource}"))
}
