//! Finds out whether the brokers can have KAFKA-20734, which omits the markers of a Kafka transaction.

use std::ops::RangeInclusive;

use tokio::time::timeout;

use super::client::REQUEST_TIMEOUT;
use super::producer::setup::idle_builtin_sender;
use super::sender::trial::metadata_versions;
use crate::config::Config;
use crate::core::Diagnostic;

/// The highest `metadata.version` of Kafka 4.3 and of 4.4. A patch release does not change it.
const AFFECTED: RangeInclusive<i16> = 30..=33;

/// Describes the risk for `exactly_once`, unless every broker has another version.
pub(crate) async fn risk(config: &Config) -> Option<Diagnostic> {
    // librdkafka does not pass a broker's features on.
    let versions = async {
        config.kafka.suits_builtin_sender().then_some(())?;
        metadata_versions(&idle_builtin_sender(config).await.ok()?).await
    };
    let versions = timeout(REQUEST_TIMEOUT, Box::pin(versions)).await;
    describe(versions.ok().flatten().as_deref())
}

fn describe(versions: Option<&[i16]>) -> Option<Diagnostic> {
    let brokers = match versions {
        None => "the version of these brokers is unknown",
        Some(all) if all.iter().any(|it| AFFECTED.contains(it)) => "a broker runs Kafka 4.3 or 4.4",
        Some(_) => return None,
    };
    let risk = "Kafka 4.3.0 to 4.4.0 can lose records if their partition has no leader when a transaction commits, and duplicate them if it has none when one is aborted";
    Some(
        Diagnostic::new(risk)
            .with_detail(brokers)
            .with_hint("see docs/commit-markers.md"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_affected_or_unknown_broker_is_a_risk() {
        assert!(describe(Some(&[29, 34])).is_none());
        for versions in [Some(&[29, 30][..]), Some(&[33]), None] {
            assert!(describe(versions).is_some());
        }
    }
}
