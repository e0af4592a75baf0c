//! The tasks that each send one broker's batches.
//!
//! Each has one request in flight. A broker serves one request of a connection at a time, so a second
//! would only wait there, where it cannot grow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use tokio::task::JoinSet;

use super::link::Link;
use super::lookup;
use super::messages::{by_topic, produced};
use super::records::{Format, Records};
use super::settings::Settings;
use super::shared::{Peer, Shared, State};
use crate::core::sender::{Next, Request};

const ALL_REPLICAS: i16 = -1;
/// More than this is compressed on another thread, because the session shares this one.
const INLINE_COMPRESSION_BYTES: usize = 16 << 10;

enum Work {
    Send(Request<Records>),
    LookUp(Vec<Arc<str>>),
}

/// Starts a task for each broker that becomes a leader.
pub(super) async fn run_all(shared: Arc<Shared>) {
    let (mut tasks, mut served) = (JoinSet::new(), BTreeSet::new());
    loop {
        shared.leaders_changed.notified().await;
        let state = shared.state.lock();
        for &broker in state.addresses.keys().filter(|_| state.is_prepared) {
            if state.decisions.needs(broker) && served.insert(broker) {
                tasks.spawn(run(shared.clone(), broker));
            }
        }
    }
}

async fn run(shared: Arc<Shared>, broker: i32) {
    let peer = Peer::Leader(broker);
    let mut link = Link::new(&shared, peer);
    let needed_address = |state: &mut State, _| match state.addresses.get(&broker) {
        Some(address) if state.decisions.needs(broker) => Next::Now(address.clone()),
        _ => {
            state.outages.remove(&peer);
            Next::Nothing
        }
    };
    loop {
        if !shared.state.lock().decisions.needs(broker) {
            link = Link::new(&shared, peer);
        }
        link.connect(shared.wait(needed_address).await).await;
        match link.idle(|state, now| next_work(state, broker, now)).await {
            Some(Work::Send(request)) => send(&shared, &mut link, request).await,
            Some(Work::LookUp(topics)) => {
                match lookup::fetch(&mut link, &topics).await {
                    Some(response) => _ = lookup::accept(&shared, &topics, &response),
                    // Otherwise a broker that answers no lookup would get no batch either.
                    None => shared.state.lock().has_lookup_failed = false,
                }
            }
            None => {}
        }
    }
}

/// A lookup comes first, because a backlog would leave it no turn.
fn next_work(state: &mut State, broker: i32, now: Duration) -> Next<Work> {
    let lookup_due = match (state.has_lookup_failed).then(|| state.decisions.next_lookup(now)) {
        Some(Next::Now(topics)) => return Next::Now(Work::LookUp(topics)),
        Some(Next::At(due)) => Some(due),
        Some(Next::Nothing) | None => None,
    };
    match state.decisions.next_request(broker, now) {
        Next::Now(request) => Next::Now(Work::Send(request)),
        Next::At(due) => Next::At(lookup_due.map_or(due, |other| other.min(due))),
        Next::Nothing => lookup_due.map_or(Next::Nothing, Next::At),
    }
}

async fn send(shared: &Shared, link: &mut Link<'_>, request: Request<Records>) {
    let settings = &shared.settings;
    // librdkafka does not compress for such a broker either.
    let format = Format {
        codec: settings.format.codec.filter(|_| link.has_codec()),
        ..settings.format
    };
    let message = encode(&request, format, settings).await;
    let sent = shared.now();
    let is_in_vain = |state: &State| {
        let is_listed = state.listed.contains(&request.broker);
        state.decisions.is_misdirected(&request, is_listed)
    };
    let Some(response) = link
        .call(&message, settings.request_timeout, is_in_vain)
        .await
    else {
        return shared.decide(|decisions, now| decisions.lost(request, now));
    };
    let mut answer = produced(&response);
    shared.errors.throttled(answer.throttle);
    shared.update(|state, now| {
        state.round_trips.insert(request.broker, now - sent);
        (answer.leaders).retain(|_, (leader, _)| state.addresses.contains_key(leader));
        state.decisions.answered(request, &answer, now);
    });
}

async fn encode(request: &Request<Records>, format: Format, settings: &Settings) -> ProduceRequest {
    let identity = request.identity;
    let pending = request.batches.iter().map(|it| it.records.pending_bytes());
    if format.codec.is_some() && pending.sum::<usize>() > INLINE_COMPRESSION_BYTES {
        let batches = request.batches.clone();
        let compress = move || {
            for batch in batches {
                batch.records.encode(format, identity, batch.sequence);
            }
        };
        let _ = tokio::task::spawn_blocking(compress).await;
    }
    let partitions = request.batches.iter().map(|batch| {
        let records = batch.records.encode(format, identity, batch.sequence);
        let data = PartitionProduceData::default().with_index(batch.partition);
        (&*batch.topic, data.with_records(Some(records)))
    });
    let topics = by_topic(partitions).map(|(name, partitions)| {
        let topic = TopicProduceData::default().with_name(name);
        topic.with_partition_data(partitions)
    });
    ProduceRequest::default()
        .with_transactional_id(settings.transactional_id.clone())
        .with_acks(ALL_REPLICAS)
        .with_timeout_ms(settings.replication_timeout_ms)
        .with_topic_data(topics.collect())
}
