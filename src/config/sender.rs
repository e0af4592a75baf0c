//! `kafka.sender`, the reasons for a sender, and the properties that the built-in one accepts.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::validation::is_listed;

pub(super) const OTHER_SENDER: &str = "or set kafka.sender to \"librdkafka\"";

/// The properties that the built-in sender implements. Its one request in flight is within any
/// `max.in.flight`, and the size of the queue limits the window.
const IMPLEMENTED: &str = "
    batch.num.messages batch.size broker.address.family client.id compression.level compression.type
    enable.ssl.certificate.verification linger.ms max.in.flight.requests.per.connection message.max.bytes
    metadata.max.age.ms queue.buffering.max.kbytes queue.buffering.max.messages reconnect.backoff.max.ms
    reconnect.backoff.ms request.timeout.ms retry.backoff.max.ms retry.backoff.ms sasl.mechanism
    sasl.username security.protocol socket.connection.setup.timeout.ms socket.keepalive.enable
    socket.nagle.disable socket.receive.buffer.bytes socket.send.buffer.bytes socket.timeout.ms
    ssl.ca.location ssl.ca.pem ssl.certificate.location ssl.certificate.pem ssl.cipher.suites
    ssl.crl.location ssl.curves.list ssl.endpoint.identification.algorithm ssl.key.* ssl.keystore.*
    ssl.sigalgs.list topic.metadata.propagation.max.ms topic.metadata.refresh.interval.ms
    transaction.timeout.ms";

/// The properties of consumers, and those that change neither how events are sent nor how they are
/// secured. The sender's connections are never idle for long, and it caches no address.
const OF_OTHER_CLIENTS: &str = "
    auto.commit.* auto.offset.reset check.crcs client.rack consume.* coordinator.query.interval.ms
    enable.auto.* enable.partition.eof fetch.* group.* heartbeat.interval.ms isolation.level
    max.partition.fetch.bytes max.poll.* offset.store.* partition.assignment.strategy queued.*
    receive.message.max.bytes session.timeout.ms share.*

    broker.address.ttl client.software.* connections.max.idle.ms debug enable.metrics.push
    enable.random.seed log.* log_level message.copy.max.bytes statistics.interval.ms
    sticky.partitioning.linger.ms topic.metadata.refresh.fast.* topic.metadata.refresh.sparse";

/// The properties that librdkafka no longer uses, and those of mechanisms that the sender lacks.
const WITHOUT_EFFECT: &str = "
    api.version.fallback.ms broker.version.fallback builtin.features https.ca.* internal.termination.signal
    metadata.recovery.rebootstrap.trigger.ms produce.offset.report queue.buffering.backpressure.threshold
    reconnect.backoff.jitter.ms sasl.kerberos.* socket.blocking.max.ms ssl.ca.certificate.stores";

/// The properties of which it implements only the default.
const DEFAULTS: [(&str, &str); 6] = [
    ("api.version.request", "true"),
    ("client.dns.lookup", "use_all_dns_ips"),
    ("enable.sasl.oauthbearer.unsecure.jwt", "false"),
    ("metadata.recovery.strategy", "rebootstrap"),
    ("sasl.oauthbearer.method", "default"),
    ("socket.max.fails", "1"),
];

/// What sends the records of a streaming session.
#[derive(
    Debug, Clone, Copy, PartialEq, Serialize, Deserialize, strum::Display, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum SenderKind {
    Librdkafka,
    Builtin,
}

/// Why a stream has its sender. Audit records store these names.
///
/// The variants' comments are part of `docs/reference.md`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum SenderReason {
    /// `kafka.sender` names the sender. This is tested at every start.
    Configured,
    /// librdkafka, because the built-in sender lacks one of `kafka.properties`, as for OIDC. This is tested at
    /// every start.
    Property,
    /// librdkafka, because `kafka.producers` is above 1. This is tested at every start.
    Producers,
    /// The built-in sender, because the stream was created with `exactly_once`.
    ExactlyOnce,
    /// The built-in sender, because the event topics had more than 6 partitions in all, and more than 2 on a
    /// broker.
    ManyPartitions,
    /// librdkafka, because the delivery was `at_least_once`, and the event topics had at most 6 partitions in all,
    /// or at most 2 on each broker.
    FewPartitions,
    /// librdkafka, because the built-in sender could not connect, log in or write. The command has printed why.
    TrialFailed,
    /// librdkafka, because a broker took over 100 ms for each write to the witness topic, for 4 s.
    SlowBrokers,
    /// librdkafka, because `compression.type` is zstd, and a broker lacks that codec.
    MissingCodec,
    /// librdkafka, because no choice is stored, as when one of the first three reasons applied when the stream was
    /// created.
    NotChosen,
}

/// The sender of a stream's workers.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct SenderChoice {
    pub kind: SenderKind,
    pub reason: SenderReason,
}

impl SenderChoice {
    pub(crate) fn librdkafka(reason: SenderReason) -> Self {
        let kind = SenderKind::Librdkafka;
        SenderChoice { kind, reason }
    }
}

impl fmt::Display for SenderReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Configured => "kafka.sender is set",
            Self::Property => "the built-in sender lacks one of kafka.properties",
            Self::Producers => "kafka.producers is above 1",
            Self::ExactlyOnce => "the stream was created with exactly_once",
            Self::ManyPartitions => "the stream was created with many partitions on a broker",
            Self::FewPartitions => "the stream was created with few partitions",
            Self::TrialFailed => "the built-in sender failed its trial",
            Self::SlowBrokers => "the brokers answered too slowly for the built-in sender",
            Self::MissingCodec => "a broker lacked the codec of compression.type",
            Self::NotChosen => "no other was chosen when the stream was created",
        })
    }
}

impl fmt::Display for SenderChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, because {}", self.kind, self.reason)
    }
}

/// Returns whether the built-in sender implements the property `name`, or can safely ignore it.
pub(super) fn builtin_accepts(properties: &BTreeMap<String, String>, name: &str) -> bool {
    let is = |name, value| (properties.get(name)).is_some_and(|it| it.eq_ignore_ascii_case(value));
    match DEFAULTS.iter().find(|(known, _)| *known == name) {
        Some(&(name, default)) => is(name, default),
        None if name == "compression.level" => !is("compression.type", "lz4"),
        None => [IMPLEMENTED, OF_OTHER_CLIENTS, WITHOUT_EFFECT]
            .into_iter()
            .any(|list| is_listed(list, name)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of, with};

    const BUILTIN: [(&str, &str); 1] = [("OUTBOX_TAILER_KAFKA_SENDER", "builtin")];

    #[test]
    fn the_configuration_overrides_the_stored_choice_only_where_it_needs_a_sender() {
        use super::SenderKind::{Builtin, Librdkafka};
        use super::{SenderChoice, SenderReason::*};

        let choice = |kind, reason| SenderChoice { kind, reason };
        let stored = choice(Builtin, ManyPartitions);
        for (setting, expected) in [
            ("", stored),
            ("producers = 1", stored),
            ("properties.'linger.ms' = 5", stored),
            ("sender = 'builtin'", choice(Builtin, Configured)),
            ("sender = 'librdkafka'", choice(Librdkafka, Configured)),
            ("producers = 2", choice(Librdkafka, Producers)),
            (
                "properties.'api.version.request' = false",
                choice(Librdkafka, Property),
            ),
        ] {
            let kafka = with(&format!("{BASE}{setting}"), &[]).unwrap().kafka;
            assert_eq!(kafka.effective_sender(Some(stored)), expected, "{setting}");
        }
        let unset = with(BASE, &[]).unwrap().kafka;
        assert_eq!(unset.effective_sender(None), choice(Librdkafka, NotChosen));
    }

    #[test]
    fn what_the_builtin_sender_would_ignore_is_an_error_that_names_the_other_one() {
        for (setting, name) in [
            ("producers = 2", "kafka.producers"),
            (
                "properties = { 'ssl.providers' = 'fips', 'security.protocol' = 'SSL' }",
                "ssl.providers",
            ),
            ("properties.'api.version.request' = false", "api.version"),
            (
                "properties = { 'compression.codec' = 'LZ4', 'compression.level' = 9 }",
                "compression.level",
            ),
        ] {
            let file = format!("{BASE}{setting}\n");
            assert!(with(&file, &[]).is_ok(), "{setting}");
            let error = error_of(&file, &BUILTIN);
            assert!(
                error.contains(name) && error.contains("\"librdkafka\""),
                "{error}"
            );
        }
    }

    #[test]
    fn properties_that_cannot_affect_the_sender_are_accepted() {
        for property in [
            "'broker.version.fallback' = '0.10.0.0'",
            "'api.version.fallback.ms' = 0",
            "'socket.max.fails' = 1",
            "'sasl.kerberos.service.name' = 'kafka'\nproperties.'security.protocol' = 'SSL'",
        ] {
            with(&format!("{BASE}properties.{property}\n"), &BUILTIN).unwrap();
        }
    }

    #[test]
    fn aliases_defaults_and_the_properties_of_consumers_stay_legal() {
        let file = format!(
            "{BASE}producers = 1\n[kafka.properties]\n'max.in.flight' = 2\n'fetch.max.bytes' = 9000000\n'api.version.request' = true\n"
        );
        with(&file, &BUILTIN).unwrap();
    }
}
