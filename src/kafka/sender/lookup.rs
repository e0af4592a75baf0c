//! The task that fetches metadata, and starts a task for each leader. It has its own connection, so
//! that it never waits behind a Produce request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{MetadataRequest, MetadataResponse, TopicName};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::leader;
use super::link::{IDLE_AFTER, Link};
use super::messages::{leaders, text};
use super::settings::Address;
use super::shared::{Peer, Shared, State};

pub(super) async fn run(shared: Arc<Shared>) {
    let mut link = Link::new(&shared, Peer::Metadata);
    let (mut tasks, mut served) = (JoinSet::new(), BTreeSet::new());
    loop {
        let next = shared.wait(|state, now| state.decisions.next_lookup(now));
        let Ok(topics) = timeout(IDLE_AFTER, next).await else {
            link.close();
            continue;
        };
        let Some(response) = fetch(&mut link, &topics).await else {
            continue;
        };
        if response.brokers.is_empty() {
            link.leave();
        }
        let cluster = &shared.settings.cluster;
        shared.update(|state, now| {
            let found = response.cluster_id.as_deref().unwrap_or_default();
            if !cluster.is_empty() && !found.is_empty() && found != cluster {
                state.is_other_cluster = true;
                return state.decisions.close();
            }
            if !apply(state, &topics, &response, now) {
                link.close(); // the next broker might know more
            }
            for &broker in state.addresses.keys() {
                if state.decisions.needs(broker) && served.insert(broker) {
                    tasks.spawn(leader::run(shared.clone(), broker));
                }
            }
        });
    }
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

/// Applies an answer, and returns whether a partition has got a new leader.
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
