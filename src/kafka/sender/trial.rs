//! Tries the sender against a cluster. It writes no event, and fences no producer.
//!
//! It connects and logs in to each leader. For a new stream, it then writes a tombstone with the key `sender-trial`
//! to the witness topic, and repeats that while the answers are slow. Without a witness topic it writes nothing, so
//! it misses a broker that is slow only to write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, ApiVersionsRequest, EndTxnRequest, FindCoordinatorRequest,
    InitProducerIdRequest, ProduceRequest,
};
use rdkafka::ClientConfig;
use tokio::time::timeout;

use super::Sender;
use super::connection::{Broken, Connection};
use super::link::Link;
use super::lookup;
use super::settings::{Address, Settings};
use super::shared::{Peer, Shared};
use crate::config::KafkaConfig;
use crate::core::batches::BatchLimits;
use crate::core::record::Record;
use crate::core::sender::addresses::Rotation;
use crate::core::sender::leaders::TOPICS_PER_REQUEST;
use crate::core::session_state::Report;
use crate::error::{Error, Result, blocking};
use crate::kafka::client::broker_errors::{ConnectionFailure, ConnectionFailureKind};
use crate::kafka::producer::delivery_errors::unacknowledged;
use crate::kafka::producer::reports::ReportQueue;

/// How often each address is tried. A name's first IP addresses might not work.
const ROUNDS: u32 = 3;
/// The limit for finding the leaders, and again for reaching them.
const TIME_LIMIT: Duration = Duration::from_secs(16);
/// The sender writes 1 MB per round trip and broker, which is less than 10 MB/s beyond this time.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(100);
/// A broker is slow only if all its answers are for this long. A saturated one delays most of them, and
/// that is where the sender helps most.
const SLOW_FOR: Duration = Duration::from_secs(4);
/// No witness record has this key.
const KEY: &[u8] = b"sender-trial";

/// What the trial has learned of a leader that the sender can use.
pub(crate) struct TriedLeader {
    pub has_codec: bool,
    pub is_slow: bool,
}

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

/// Connects and logs in to each leader of `topics`. Returns a result for each, or else why it has not
/// found them. It requests only versions and metadata.
pub(in crate::kafka) async fn run(
    shared: &Shared,
    topics: &[Arc<str>],
) -> Vec<Result<TriedLeader, ConnectionFailure>> {
    let Ok(Some(leaders)) = timeout(TIME_LIMIT, find_leaders(shared, topics)).await else {
        return vec![Err(cause(shared, Peer::Metadata))];
    };
    let trials = leaders.into_iter().map(|(broker, address)| async move {
        let peer = Peer::Leader(broker);
        let tried = timeout(TIME_LIMIT, try_leader(shared, peer, &address)).await;
        let tried = tried.ok().flatten();
        tried.ok_or_else(|| cause(shared, peer).at(broker, Some(&address.to_string())))
    });
    join_all(trials).await
}

/// Writes tombstones to the witness topic, and returns whether the broker is slow to acknowledge them.
pub(in crate::kafka) async fn is_writing_slow(
    sender: &Sender,
    reports: &ReportQueue,
    topic: &str,
) -> Result<bool> {
    let tombstone = Record {
        topic,
        partition: 0,
        key: KEY,
        has_key: true,
        value: None,
        // A batch is compressed only if that makes it smaller.
        headers: vec![("padding", Some(&[b' '; 256]))],
        timestamp_ms: None,
        batch_bytes: 0,
    };
    sender.prepare(&Default::default());
    let began = sender.shared.now();
    for seq in (0..).take_while(|_| sender.shared.now() - began < SLOW_FOR) {
        sender.push(seq, &tombstone, false);
        sender.dispatch();
        let mut arrived = Vec::new();
        let report = async {
            while arrived.is_empty() {
                reports.ready.notified().await;
                reports.take(&mut arrived);
            }
        };
        let _ = timeout(TIME_LIMIT, report).await;
        let failure = format!("could not write to witness topic {topic}");
        match arrived.pop() {
            Some(Report::Acked(_)) => {}
            Some(Report::Failed { why, .. }) => return Err(Error::transient(failure).because(why)),
            None => return Err(Error::transient(unacknowledged(failure))),
        }
        let round_trips = &sender.shared.state.lock().round_trips;
        if round_trips.values().all(|took| *took <= ROUND_TRIP_MAX) {
            return Ok(false);
        }
    }
    Ok(true)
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

async fn try_leader(shared: &Shared, peer: Peer, address: &Address) -> Option<TriedLeader> {
    let mut link = Link::new(shared, peer);
    while link.connect(address.clone()).await.is_none() {
        if gives_up(shared, peer, &link) {
            return None;
        }
    }
    link.inspect(|connection| check_versions(connection, &shared.settings))?;
    let has_codec = link.has_codec();
    let is_slow = is_answering_slow(shared, &mut link).await?;
    Some(TriedLeader { has_codec, is_slow })
}

async fn is_answering_slow(shared: &Shared, link: &mut Link<'_>) -> Option<bool> {
    let began = shared.now();
    while shared.now() - began < SLOW_FOR {
        let (request, sent) = (ApiVersionsRequest::default(), shared.now());
        link.call(&request, link.patience(), |_| false).await?;
        if shared.now() - sent <= ROUND_TRIP_MAX {
            return Some(false);
        }
    }
    Some(true)
}

/// Fails if the broker lacks a request that the sender needs.
fn check_versions(connection: &Connection<'_>, settings: &Settings) -> Result<(), Broken> {
    connection.version::<InitProducerIdRequest>()?;
    if settings.kafka.exactly_once {
        connection.version::<FindCoordinatorRequest>()?;
        connection.version::<AddPartitionsToTxnRequest>()?;
        connection.version::<EndTxnRequest>()?;
    }
    connection.version::<ProduceRequest>().map(drop)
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
