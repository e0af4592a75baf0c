//! The task that gets the producer id, and sends the requests of Kafka transactions.

use std::sync::Arc;

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest,
    ProducerId,
};
use tokio::time::sleep;

use super::link::Link;
use super::messages::{added, by_topic};
use super::settings::Address;
use super::shared::{Peer, Shared, State};
use crate::core::sender::Next;
use crate::core::sender::codes::{self, COORDINATOR_NOT_AVAILABLE, Code, NONE, Retry};
use crate::core::sender::transaction::{Call, Identity};

/// FindCoordinator's `key_type` for a transactional id.
const TRANSACTION: i8 = 1;

pub(super) async fn run(shared: Arc<Shared>) {
    let mut link = Link::new(&shared, Peer::Coordinator);
    let mut search = Link::new(&shared, Peer::Search);
    let mut searches = 0_u32;
    let is_needed = || shared.state.lock().decisions.needs_coordinator();
    loop {
        link.close();
        let needed = shared.wait(|state, _| match state.decisions.needs_coordinator() {
            true => Next::Now(()),
            false => Next::Nothing,
        });
        needed.await;
        sleep(shared.settings.limits.backoff.after(searches)).await;
        searches = searches.saturating_add(1);
        let Some(broker) = find(&shared, &mut search, &mut link).await else {
            continue;
        };
        while link.address().is_some() && is_needed() {
            let Some(call) = link.idle(|it, now| it.decisions.next_call(now)).await else {
                continue;
            };
            match send(&shared, &mut link, broker, call).await {
                None => shared.decide(|decisions, now| decisions.call_lost(now)),
                // Any other broker can assign a producer id too.
                Some(code) if code != NONE && broker.is_none() => link.leave(),
                Some(code) if codes::of_coordinator(code) == Retry::Elsewhere => break,
                Some(_) => searches = 0,
            }
        }
    }
}

/// Connects to the coordinator, and returns its id. Without transactions, any broker will do.
async fn find(shared: &Shared, search: &mut Link<'_>, link: &mut Link<'_>) -> Option<Option<i32>> {
    let Some(id) = &shared.settings.transactional_id else {
        return link.connect_to_any().await.map(|()| None);
    };
    let request = FindCoordinatorRequest::default()
        .with_key(id.0.clone())
        .with_key_type(TRANSACTION);
    search.connect_to_any().await?;
    let found = search.call(&request, search.patience(), |_| false).await?;
    search.close();
    let code = match (found.error_code, Address::new(&found.host, found.port)) {
        (NONE, Some(address)) => {
            shared.update(|state, now| state.note_answer(NONE, now));
            return link.connect(address).await.map(|()| Some(found.node_id.0));
        }
        (NONE, None) => COORDINATOR_NOT_AVAILABLE,
        (code, _) => code,
    };
    search.leave();
    shared.update(|state, now| {
        state.note_answer(code, now);
        state.decisions.call_failed(code, now);
    });
    None
}

/// Sends a call and applies its answer. Returns the error code, or `None` if there is no answer.
async fn send(
    shared: &Shared,
    link: &mut Link<'_>,
    broker: Option<i32>,
    call: Call,
) -> Option<Code> {
    let (settings, limit) = (&shared.settings, shared.settings.request_timeout);
    let id = settings.transactional_id.clone();
    let has_left = |state: &State| {
        !state.listed.is_empty() && broker.is_some_and(|id| !state.listed.contains(&id))
    };
    match call {
        Call::InitProducerId => {
            let request = InitProducerIdRequest::default()
                .with_transactional_id(id)
                .with_transaction_timeout_ms(settings.transaction_timeout_ms);
            let answer = link.call(&request, limit, has_left).await?;
            let (producer_id, epoch) = (answer.producer_id.0, answer.producer_epoch);
            let identity = match answer.error_code {
                NONE if producer_id >= 0 && epoch >= 0 => Ok(Identity { producer_id, epoch }),
                NONE => Err(COORDINATOR_NOT_AVAILABLE), // a negative id would turn idempotence off
                code => Err(code),
            };
            let code = identity.err().unwrap_or(NONE);
            shared.update(|state, now| {
                state.note_answer(code, now);
                state.decisions.initialized(identity, now);
            });
            Some(code)
        }
        Call::AddPartitions(identity, partitions) => {
            let request = AddPartitionsToTxnRequest::default()
                .with_v3_and_below_transactional_id(id?)
                .with_v3_and_below_producer_id(ProducerId(identity.producer_id))
                .with_v3_and_below_producer_epoch(identity.epoch)
                .with_v3_and_below_topics(topics_to_add(&partitions));
            let answer = link.call(&request, limit, has_left).await?;
            let codes = added(&answer);
            shared.decide(|decisions, now| decisions.added(&codes, now));
            // An error about the coordinator is the same for all partitions.
            Some(codes.into_values().next().unwrap_or(NONE))
        }
        Call::End { identity, commits } => {
            let request = EndTxnRequest::default()
                .with_transactional_id(id?)
                .with_producer_id(ProducerId(identity.producer_id))
                .with_producer_epoch(identity.epoch)
                .with_committed(commits);
            let code = link.call(&request, limit, has_left).await?.error_code;
            shared.decide(|decisions, now| decisions.ended(code, now));
            Some(code)
        }
    }
}

fn topics_to_add(partitions: &[(Arc<str>, i32)]) -> Vec<AddPartitionsToTxnTopic> {
    let topics = by_topic(partitions.iter().map(|(topic, id)| (&**topic, *id)));
    Vec::from_iter(topics.map(|(name, partitions)| {
        let topic = AddPartitionsToTxnTopic::default().with_name(name);
        topic.with_partitions(partitions)
    }))
}
