//! Connects and logs in to each leader as the sender would. It requests only versions and
//! metadata, so it writes nothing and fences no producer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rdkafka::ClientConfig;
use tokio::time::timeout;

use super::connection::Connection;
use super::link::Link;
use super::lookup;
use super::settings::{Address, Settings};
use super::shared::{Peer, Shared};
use crate::config::KafkaConfig;
use crate::core::batches::BatchLimits;
use crate::core::sender::addresses::Rotation;
use crate::core::sender::leaders::TOPICS_PER_REQUEST;
use crate::error::{Result, blocking};
use crate::kafka::client::broker_errors::{ConnectionFailure, ConnectionFailureKind};

/// How often each address is tried. A name's first IP addresses might not work.
const ROUNDS: u32 = 3;
/// The limit for finding the leaders, and again for reaching them.
const TIME_LIMIT: Duration = Duration::from_secs(16);

/// Returns the state of a sender that has no tasks.
pub(in crate::kafka) async fn prepare(
    config: ClientConfig,
    batches: BatchLimits,
    kafka: KafkaConfig,
) -> Result<Shared> {
    let read = move || Settings::read(&config, batches, kafka, String::new());
    let settings = blocking("reads the sender's certificates", read).await??;
    Ok(Shared::new(settings, Arc::default()))
}

/// Returns the highest `metadata.version` that each broker supports, unless one does not tell.
pub(in crate::kafka) async fn metadata_versions(shared: &Shared) -> Option<Vec<i16>> {
    let cluster = lookup::fetch(&mut Link::new(shared, Peer::Metadata), &[]).await?;
    let mut versions = Vec::new();
    for broker in &cluster.brokers {
        let (address, rotation) = (
            Address::new(&broker.host, broker.port)?,
            &mut Rotation::default(),
        );
        let opened = Connection::open(&address, &shared.settings, rotation, TIME_LIMIT).await;
        versions.push(opened.ok()?.supported("metadata.version").await?);
    }
    (!versions.is_empty()).then_some(versions)
}

/// Returns why the sender cannot find the leaders of `topics`, or else a failure for each one that it cannot use.
pub(in crate::kafka) async fn run(shared: &Shared, topics: &[Arc<str>]) -> Vec<ConnectionFailure> {
    let Ok(Some(leaders)) = timeout(TIME_LIMIT, find_leaders(shared, topics)).await else {
        return vec![cause(shared, Peer::Metadata)];
    };
    let trials = leaders.into_iter().map(|(broker, address)| async move {
        let peer = Peer::Leader(broker);
        let has_failed = timeout(TIME_LIMIT, reach(shared, peer, &address)).await != Ok(true);
        has_failed.then(|| cause(shared, peer).at(broker, Some(&address.to_string())))
    });
    join_all(trials).await.into_iter().flatten().collect()
}

async fn find_leaders(shared: &Shared, topics: &[Arc<str>]) -> Option<BTreeMap<i32, Address>> {
    let mut link = Link::new(shared, Peer::Metadata);
    let mut leaders = BTreeMap::new();
    // Without a topic, one request still tests the login.
    let none = topics.is_empty().then_some(topics);
    for topics in topics.chunks(TOPICS_PER_REQUEST).chain(none) {
        let answer = loop {
            match lookup::fetch(&mut link, topics).await {
                Some(answer) => break answer,
                None if gives_up(shared, Peer::Metadata, &link) => return None,
                None => {}
            }
        };
        let partitions = answer.topics.iter().flat_map(|topic| &topic.partitions);
        let ids = BTreeSet::from_iter(partitions.map(|partition| partition.leader_id.0));
        for broker in answer
            .brokers
            .iter()
            .filter(|it| ids.contains(&it.node_id.0))
        {
            let address = Address::new(&broker.host, broker.port);
            leaders.extend(address.map(|address| (broker.node_id.0, address)));
        }
    }
    Some(leaders)
}

async fn reach(shared: &Shared, peer: Peer, address: &Address) -> bool {
    let mut link = Link::new(shared, peer);
    while link.connect(address.clone()).await.is_none() {
        if gives_up(shared, peer, &link) {
            return false;
        }
    }
    true
}

/// Returns whether to stop after a failure. Repeating a rejected login could lock the account.
fn gives_up(shared: &Shared, peer: Peer, link: &Link<'_>) -> bool {
    link.failed_rounds() >= ROUNDS || cause(shared, peer).kind == ConnectionFailureKind::Login
}

fn cause(shared: &Shared, peer: Peer) -> ConnectionFailure {
    match shared.state.lock().outages.get(&peer) {
        Some(outage) => outage.cause.clone(),
        None => shared.errors.cause(false),
    }
}
