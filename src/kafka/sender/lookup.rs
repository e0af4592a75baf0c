//! The task that fetches metadata. It has its own connection, so that it never waits behind a Produce
//! request. If it gets none, the leaders' tasks fetch metadata too.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{MetadataRequest, MetadataResponse, TopicName};
use tokio::time::timeout;

use super::link::Link;
use super::messages::{leaders, text};
use super::settings::Address;
use super::shared::{Peer, Shared, State};

/// How long the connection waits for another lookup. A broker might allow only a few connections.
const KEPT_OPEN: Duration = Duration::from_millis(500);

pub(super) async fn run(shared: Arc<Shared>) {
    let mut link = Link::new(&shared, Peer::Metadata);
    loop {
        let next = || shared.wait(|state, now| state.decisions.next_lookup(now));
        let topics = match timeout(KEPT_OPEN, next()).await {
            Ok(topics) => topics,
            Err(_) => {
                link.close();
                next().await
            }
        };
        let response = fetch(&mut link, &topics).await;
        shared.update(|state, _| state.has_lookup_failed = response.is_none());
        let Some(response) = response else {
            continue;
        };
        if response.brokers.is_empty() {
            link.leave();
        }
        if !accept(&shared, &topics, &response) {
            link.close(); // the next broker might know more
        }
    }
}

/// Applies an answer, and returns whether a partition has got a new leader.
pub(super) fn accept(shared: &Shared, topics: &[Arc<str>], response: &MetadataResponse) -> bool {
    let cluster = &shared.settings.cluster;
    let is_news = shared.update(|state, now| {
        state.outages.remove(&Peer::Metadata);
        let found = response.cluster_id.as_deref().unwrap_or_default();
        if !cluster.is_empty() && !found.is_empty() && found != cluster {
            state.is_other_cluster = true;
            state.decisions.close();
            return false;
        }
        apply(state, topics, response, now)
    });
    shared.leaders_changed.notify_one();
    is_news
}

pub(super) async fn fetch(link: &mut Link<'_>, topics: &[Arc<str>]) -> Option<MetadataResponse> {
    let mut named = Vec::new();
    for topic in topics {
        named.push(MetadataRequestTopic::default().with_name(Some(TopicName(text(topic)))));
    }
    let request = MetadataRequest::default()
        .with_topics(Some(named))
        .with_allow_auto_topic_creation(false);
    link.connect_to_any().await?;
    link.call(&request, link.patience(), |_| false).await
}

fn apply(state: &mut State, topics: &[Arc<str>], answer: &MetadataResponse, now: Duration) -> bool {
    // A broker that the controller has fenced can list none at all.
    if answer.brokers.is_empty() {
        return state.decisions.looked_up(&[], now);
    }
    state.listed.clear();
    state.addresses.retain(|id, _| state.decisions.needs(*id));
    for broker in answer.brokers.iter().filter(|it| it.node_id.0 >= 0) {
        if let Some(address) = Address::new(&broker.host, broker.port) {
            state.listed.insert(broker.node_id.0);
            state.addresses.insert(broker.node_id.0, address);
        }
    }
    let is_listed = |id| state.listed.contains(&id);
    let found = topics
        .iter()
        .map(|it| (&**it, leaders(answer, it, is_listed)));
    state.decisions.looked_up(&Vec::from_iter(found), now)
}
