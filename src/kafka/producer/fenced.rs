//! Detects metadata that comes from a fenced broker.
//!
//! A broker that is cut off from the controller keeps claiming to lead its partitions, with the end
//! offsets of that moment. It still lists itself among the brokers, but the others do not.

use std::collections::BTreeSet;
use std::time::Duration;

use rdkafka::client::{Client, ClientContext};
use rdkafka::metadata::{Metadata, MetadataBroker};

use crate::config::KafkaConfig;
use crate::kafka::admin::metadata;
use crate::kafka::client::ClientState;
use crate::kafka::client::bootstrap;

pub(in crate::kafka) const TIMEOUT: Duration = Duration::from_secs(2);
/// How many times [`check`] asks a broker.
const ATTEMPTS: usize = 3;

/// Whether a metadata response describes the cluster as it is now.
pub(in crate::kafka) enum Freshness {
    Current,
    /// It lists a broker that this other response does not.
    Stale(Metadata),
    /// No second broker has answered.
    Unknown,
}

/// Compares `view` with what other brokers say, each within `timeout`. If a broker is missing, new
/// clients [bootstrap] from the others. Blocks.
pub(in crate::kafka) fn check(
    view: &Metadata,
    kafka: &KafkaConfig,
    timeout: Duration,
) -> Freshness {
    let freshness = match view.brokers() {
        [_] => Freshness::Current,
        _ => ask_others(view, kafka, timeout),
    };
    match &freshness {
        Freshness::Stale(newer) => bootstrap_from(newer, kafka),
        // The next client could start at the broker that is not listed.
        Freshness::Current if view.brokers().len() < kafka.brokers.split(',').count() => {
            bootstrap_from(view, kafka);
        }
        Freshness::Current | Freshness::Unknown => {}
    }
    freshness
}

/// Asks each broker through a client that bootstraps from it alone. Another broker might send the
/// response, but only one that the first has listed.
fn ask_others(view: &Metadata, kafka: &KafkaConfig, timeout: Duration) -> Freshness {
    let topic = view.topics().first().map(|topic| topic.name()); // keeps the responses small
    let ask = |broker| {
        let mut kafka = kafka.clone();
        kafka.brokers = address(broker);
        let answer = metadata::fetch(&*metadata::connect(&kafka).ok()?, topic, timeout).ok();
        answer.filter(|answer| !answer.brokers().is_empty())
    };
    // The sender is unknown if it was a bootstrap server. It is asked last, because it might have
    // dropped the broker that does not answer by then.
    let (sender, others): (Vec<_>, Vec<_>) =
        (view.brokers().iter()).partition(|broker| broker.id() == view.orig_broker_id());
    let mut agreeing = BTreeSet::from_iter(sender.iter().map(|broker| broker.id()));
    for broker in others.into_iter().chain(sender).cycle().take(ATTEMPTS) {
        let Some(answer) = ask(broker) else { continue };
        if !ids(view).is_subset(&ids(&answer)) {
            return Freshness::Stale(answer);
        }
        agreeing.insert(broker.id());
        if agreeing.len() > 1 {
            return Freshness::Current;
        }
    }
    Freshness::Unknown
}

/// Returns whether a client whose records are not acknowledged is known to follow a fenced broker.
/// `topic` keeps the responses small. Blocks.
pub(in crate::kafka) fn is_misled(
    client: &Client<impl ClientContext>,
    state: &ClientState,
    kafka: &KafkaConfig,
    topic: Option<&str>,
) -> bool {
    if let Ok(view) = client.fetch_metadata(topic, TIMEOUT) {
        return matches!(check(&view, kafka, TIMEOUT), Freshness::Stale(_));
    }
    // The request might be queued behind a Produce request that a fenced broker cannot complete.
    let connected = BTreeSet::from_iter(state.connected.lock().keys().copied());
    if !connected.is_empty()
        && let Some(current) = current_view(kafka, topic)
        && !connected.is_subset(&ids(&current))
        // `connected` is a few seconds old, and the client might have left that broker since.
        && client.fetch_metadata(topic, TIMEOUT).is_err()
    {
        bootstrap_from(&current, kafka);
        return true;
    }
    false
}

/// Fetches metadata that is known to be current, with a new client.
fn current_view(kafka: &KafkaConfig, topic: Option<&str>) -> Option<Metadata> {
    let view = metadata::fetch(&*metadata::connect(kafka).ok()?, topic, TIMEOUT).ok()?;
    match check(&view, kafka, TIMEOUT) {
        Freshness::Current => Some(view),
        Freshness::Stale(newer) => Some(newer),
        Freshness::Unknown => None,
    }
}

fn bootstrap_from(view: &Metadata, kafka: &KafkaConfig) {
    let mut addresses = Vec::from_iter(view.brokers().iter().map(address));
    addresses.sort_unstable();
    bootstrap::remember(kafka, addresses.join(","));
}

fn ids(view: &Metadata) -> BTreeSet<i32> {
    view.brokers().iter().map(MetadataBroker::id).collect()
}

fn address(broker: &MetadataBroker) -> String {
    match broker.host() {
        host if host.contains(':') => format!("[{host}]:{}", broker.port()),
        host => format!("{host}:{}", broker.port()),
    }
}
