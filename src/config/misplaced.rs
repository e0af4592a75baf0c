//! Finds the section of a key that was written in another one, such as at the end of the file.

use serde::Deserialize as _;

use super::layers::variables;
use super::outbox::OutboxKeys;
use super::validation::is_listed;

/// The first words of common librdkafka properties. TOML takes that word for the key if the name is unquoted.
const PROPERTIES: &str = "batch client compression linger message sasl security socket ssl";

/// Returns where the key `name` belongs, which `section` does not have.
pub(super) fn hint(section: &str, name: &str) -> Option<String> {
    match section {
        // These are the fields of a header or the like, which no misplaced line ends up in.
        _ if section.starts_with("outbox.") => None,
        "kafka" if name.starts_with("bootstrap") => Some("use kafka.brokers".to_owned()),
        "kafka" if name.contains('.') || is_listed(PROPERTIES, name) => {
            Some("move librdkafka's properties to [kafka.properties]".to_owned())
        }
        "kafka" if is_listed("password password_file", name) => Some(format!(
            "use sasl_{name} for Kafka, or move {name} to [postgres]"
        )),
        _ => move_hint(name),
    }
}

/// Returns the advice to move the key `name`, if any section has it.
pub(super) fn move_hint(name: &str) -> Option<String> {
    let mut sections = Vec::from_iter(is_outbox_key(name).then(|| "[[outbox]]".to_owned()));
    for ((section, key), _) in variables() {
        if key == name && !section.is_empty() {
            sections.push(format!("[{section}]"));
        }
    }
    (!sections.is_empty()).then(|| format!("{name} belongs in {}", sections.join(" or ")))
}

fn is_outbox_key(name: &str) -> bool {
    let keys = toml::Table::from_iter([(name.to_owned(), true.into())]);
    !OutboxKeys::deserialize(keys).is_err_and(|e| e.message().starts_with("unknown field"))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of};

    #[test]
    fn a_key_in_the_wrong_section_is_sent_to_its_own() {
        for (rest, expected) in [
            ("[[outbox]]\npartitioner = 'crc32'", "belongs in [kafka]"),
            ("[[outbox]]\nretention = '7d'", "belongs in [prune]"),
            ("[verify]\nkey = 'k'", "belongs in [[outbox]]"),
            ("topic = 't'", "belongs in [[outbox]] or [witness]"),
            ("[kafka.properties]\ndelivery = 'x'", "belongs in [kafka]"),
            ("[kafka.new_topics]\nslot = 's'", "belongs in [postgres]"),
            ("security.protocol = 'SSL'", "to [kafka.properties]"),
            ("'request.timeout.ms' = 1", "to [kafka.properties]"),
            ("bootstrap_servers = 'b'", "use kafka.brokers"),
            ("password = 'p'", "use sasl_password for Kafka"),
        ] {
            let text = error_of(&format!("{BASE}{rest}"), &[]);
            assert!(
                text.contains(expected) && !text.contains("did you mean"),
                "{text}"
            );
        }
        assert!(error_of("brokers = 'b'", &[]).contains("belongs in [kafka]"));
    }

    #[test]
    fn a_value_or_a_field_of_a_header_is_not_a_misplaced_key() {
        for rest in [
            "[witness]\nkind = 'topic'",
            "[[outbox]]\nheaders = [{ key = 'k' }]",
        ] {
            let text = error_of(&format!("{BASE}{rest}"), &[]);
            assert!(!text.contains("belongs"), "{text}");
        }
    }
}
