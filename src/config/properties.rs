//! Validates `[kafka.properties]`, and reports all unusable properties in one error.

use std::collections::BTreeMap;

use rdkafka::{ClientConfig, error::KafkaError};

use super::lines::Lines;
use super::misplaced::move_hint;
use super::sender::{OTHER_SENDER, SenderKind, builtin_accepts};
use super::validation::{is_listed, shortened};
use crate::core::{Diagnostic, Step, quote};
use crate::error::{Error, Result};

pub(super) type Properties = BTreeMap<String, String>;

pub(super) const MECHANISM: &str = "sasl.mechanism";
/// librdkafka loads plugins as soon as this property is set, and they can define further properties.
pub(super) const PLUGINS: &str = "plugin.library.paths";
const IN_FLIGHT: &str = "max.in.flight.requests.per.connection";

const REMOVE: &str = "remove it";

/// The properties that idempotence, stopping after a failed delivery and the worker's limits depend on.
/// Each row has their names, the spellings of the worker's own value, and the hint for any other value.
const FIXED: [(&str, &str, &str); 11] = [
    ("acks request.required.acks", "all -1", REMOVE),
    (
        "enable.idempotence enable.gapless.guarantee",
        "true t 1",
        REMOVE,
    ),
    (
        "allow.auto.create.topics delivery.report.only.error",
        "false f 0",
        REMOVE,
    ),
    ("message.timeout.ms delivery.timeout.ms", "0", REMOVE),
    ("retries message.send.max.retries", "2147483647", REMOVE),
    ("queuing.strategy", "fifo", REMOVE),
    ("partitioner_cb topic.blacklist", "", REMOVE),
    (
        "bootstrap.servers metadata.broker.list",
        "",
        "use kafka.brokers",
    ),
    ("partitioner", "", "use kafka.partitioner"),
    (
        "sasl.password",
        "",
        "use kafka.sasl_password or kafka.sasl_password_file, which are never printed",
    ),
    ("transactional.id", "", "use kafka.transactional_id_prefix"),
];

/// The spellings of fixed properties that earlier releases accepted with any value.
const IGNORED: &str = "topic.delivery.timeout.ms topic.message.timeout.ms topic.partitioner";

/// Returns the properties for the clients: under their canonical names, and without the fixed ones.
///
/// If only librdkafka objects to some, it returns their description too instead of failing, because a
/// command that creates no Kafka client works despite them.
pub(super) fn validate(
    given: &Properties,
    sender: Option<SenderKind>,
    lines: &Lines,
) -> Result<(Properties, Option<Diagnostic>)> {
    let mut properties = Properties::new();
    let mut problems = BTreeMap::new();
    for (name, value) in given {
        if let Err(problem) = add(&mut properties, name, value) {
            problems.insert(name.as_str(), problem);
        }
    }
    let mut must_fail = !problems.is_empty();
    for (name, value) in given {
        if problems.contains_key(name.as_str()) || !properties.contains_key(canonical(name)) {
            continue;
        }
        let is_unimplemented =
            sender == Some(SenderKind::Builtin) && !builtin_accepts(&properties, canonical(name));
        must_fail |= is_unimplemented;
        // Another sender is no remedy for a property that librdkafka rejects too.
        if !given.contains_key(PLUGINS)
            && let Some(problem) = librdkafka_problem(name, value)
        {
            problems.insert(name, problem);
        } else if is_unimplemented {
            let problem = format!(
                "{} is not implemented by the built-in sender; {REMOVE}, {OTHER_SENDER}",
                shown(name)
            );
            problems.insert(name, problem);
        }
    }
    match (!problems.is_empty()).then(|| describe(&problems, lines)) {
        Some(problems) if must_fail => Err(Error::usage(problems)),
        problems => Ok((properties, problems)),
    }
}

/// Adds a property, unless it is ignored or only repeats a fixed value. The error says why no sender can use it.
fn add(properties: &mut Properties, name: &str, value: &str) -> Result<(), String> {
    // librdkafka also takes a topic's property with this prefix (`rd_kafka_topic_conf_set`).
    let unprefixed = name.strip_prefix("topic.").unwrap_or(name);
    let has_name = |names: &str| is_listed(names, name) || is_listed(names, unprefixed);
    if let Some((_, own, hint)) = FIXED.iter().find(|(names, ..)| has_name(names)) {
        if is_listed(own, &value.trim().to_ascii_lowercase()) {
            return Ok(());
        }
        if is_listed(IGNORED, name) {
            tracing::warn!(
                "kafka.properties: {name} is ignored, because outbox-tailer manages it to guarantee delivery and ordering; {REMOVE}"
            );
            return Ok(());
        }
        let limit = (own.split_whitespace().next())
            .map_or(String::new(), |own| format!(" to anything but \"{own}\""));
        return Err(format!(
            "{name} cannot be set{limit}, because outbox-tailer manages it to guarantee delivery and ordering; {hint}"
        ));
    }
    if let Some(hint) = move_hint(name) {
        return Err(format!("{name} is not a librdkafka property; {hint}"));
    }
    let name = canonical(name);
    // librdkafka does not define which of the two would apply.
    if properties.insert(name.into(), value.into()).is_some() {
        return Err(format!(
            "{name} is set twice, once through a librdkafka alias"
        ));
    }
    if name == IN_FLIGHT && !matches!(value.parse(), Ok(1..=5_u32)) {
        return Err(format!(
            "{name} = {}: an idempotent producer allows 1 to 5 requests in flight",
            shown(value)
        ));
    }
    Ok(())
}

/// Resolves those of librdkafka's aliases whose properties the worker reads.
fn canonical(name: &str) -> &str {
    match name {
        "compression.codec" => "compression.type",
        "max.in.flight" => IN_FLIGHT,
        "queue.buffering.max.ms" => "linger.ms",
        "sasl.mechanisms" => MECHANISM,
        name => name,
    }
}

/// Returns why librdkafka rejects the name or the value, if it does.
fn librdkafka_problem(name: &str, value: &str) -> Option<String> {
    let created = ClientConfig::new().set(name, value).create_native_config();
    // The whole error has the value, which might be a secret.
    let Err(KafkaError::ClientConfig(_, reason, ..)) = created else {
        return None;
    };
    let reason = reason.trim().replace('`', "'"); // backticks delimit our own commands
    Some(format!("librdkafka rejects {}: {reason}", shown(name)))
}

/// Lists the properties' names, with one step for each problem.
fn describe(problems: &BTreeMap<&str, String>, lines: &Lines) -> Diagnostic {
    let names = Vec::from_iter(problems.keys().copied().map(shown)).join(", ");
    let steps = problems.iter().map(|(name, problem)| {
        let place = lines.place(&format!("kafka.properties.{name}"));
        let place = place.as_deref().unwrap_or("[kafka.properties]");
        Step::new(format!("correct {place}: {problem}"))
    });
    Diagnostic::new(format!("kafka.properties: cannot use {names}")).with_steps(steps)
}

fn shown(text: &str) -> String {
    quote::text(&shortened(text)).into_owned()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of, with};

    const SENDERS: [(&str, &str); 2] = [
        ("OUTBOX_TAILER_KAFKA_SENDER", "librdkafka"),
        ("OUTBOX_TAILER_KAFKA_SENDER", "builtin"),
    ];

    /// Returns a file whose properties begin at line 6.
    fn file(properties: &str) -> String {
        format!("{BASE}[kafka.properties]\n{properties}")
    }

    #[test]
    fn a_fixed_property_with_the_workers_value_reaches_no_client() {
        let file = file(
            "acks = 'ALL'\nrequest.required.acks = -1\nenable.idempotence = true\nretries = 2147483647
             delivery.timeout.ms = 0\nallow.auto.create.topics = false\nlinger.ms = 5",
        );
        for sender in SENDERS {
            let kafka = with(&file, &[sender]).unwrap().kafka;
            assert_eq!(Vec::from_iter(kafka.properties.keys()), ["linger.ms"]);
            assert_eq!(kafka.rejected_properties, None);
        }
    }

    #[test]
    fn a_topics_partitioner_and_timeouts_reach_no_client() {
        let file = file(
            "topic.partitioner = 'random'\ntopic.message.timeout.ms = 6\ntopic.delivery.timeout.ms = 6",
        );
        for sender in SENDERS {
            assert!(with(&file, &[sender]).unwrap().kafka.properties.is_empty());
        }
    }

    #[test]
    fn one_error_names_every_unusable_property_and_its_line() {
        let cases = [
            ("acks = 1", "acks cannot be set to anything but \"all\""),
            ("bootstrap.servers = 'b'", "use kafka.brokers"),
            ("'buffer.memory' = 1", "librdkafka rejects buffer.memory"),
            ("delivery = 'x'", "belongs in [kafka]"),
            ("enable.idempotence = false", "idempotence cannot be set"),
            ("linger.ms = 'soon'", "librdkafka rejects linger.ms"),
            ("max.in.flight = 6", "1 to 5"),
            ("metadata.broker.list = ''", "use kafka.brokers"),
            ("partitioner = 'murmur2_random'", "use kafka.partitioner"),
            ("queue.buffering.max.ms = 1", "linger.ms is set twice"),
            ("sasl.jaas.config = 'S3cr3t'", "JAAS"),
            ("sasl.password = 'S3cr3t'", "use kafka.sasl_password"),
            ("ssl.truststore.location = 'a.jks'", "ssl.ca.location"),
            ("topic.acks = 1", "anything but \"all\""),
            ("topic.request.required.acks = 1", "anything but \"all\""),
        ];
        let file = file(&cases.map(|(line, _)| line).join("\n"));
        for sender in SENDERS {
            let error = with(&file, &[sender]).unwrap_err();
            let (steps, text) = (error.diagnostic().steps(), error.line());
            assert!(
                !text.contains("S3cr3t") && !text.contains("kafka.sender"),
                "{text}"
            );
            assert_eq!(steps.len(), cases.len(), "{text}");
            for ((step, (_, says)), line) in steps.iter().zip(cases).zip(6..) {
                let (step, place) = (step.text(), format!("correct line {line} of "));
                assert!(step.starts_with(&place) && step.contains(says), "{step}");
            }
        }
    }

    #[test]
    fn a_property_of_a_variable_is_not_blamed_on_the_file() {
        let variable = ("OUTBOX_TAILER_KAFKA_PROPERTIES", "{ acks = 1 }");
        let text = error_of(&file("acks = 'all'\nretries = 3"), &[variable]);
        for place in ["OUTBOX_TAILER_KAFKA_PROPERTIES: acks", "line 7 of"] {
            assert!(text.contains(place), "{text}");
        }
    }

    #[test]
    fn the_configuration_loads_if_only_librdkafka_rejects_properties() {
        let file = file("buffer.memory = 1\nmax.block.ms = 1");
        let rejected = with(&file, &[]).unwrap().kafka.rejected_properties;
        assert_eq!(rejected.unwrap().steps().len(), 2);
    }

    #[test]
    fn no_plugin_is_loaded() {
        let file = file("plugin.library.paths = '/absent'\nof.plugin = 1");
        assert_eq!(with(&file, &[]).unwrap().kafka.rejected_properties, None);
    }
}
