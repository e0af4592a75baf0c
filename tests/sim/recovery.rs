//! Models a sequence that reissues ids after the server has lost history, and a `recover` that must
//! handle them.
//!
//! [`Event::id`] identifies an event across all histories, and only the oracle may use it. `recover` sees the key and the value
//! of the sequence. A transaction's id is the LSN of its first row: like a real one it grows, and recurs after a failover.

use std::collections::{HashMap, HashSet};

use outbox_tailer::core::fork::{
    Fork, HistoryLoss, LossEvidence, PositionUpdate, RecordOrigin, RowOrigin, proves,
};
use outbox_tailer::core::full_xid::FullXid;
use outbox_tailer::core::start_check;

use crate::server::{Event, Server};
use crate::transactions::State;
use crate::world::{Env, note};

const TOPIC: &str = "events";

/// The part of a server's state that `recover` depends on. A standby or a backup has it as it was when it was copied.
#[derive(Debug, Clone, Default)]
pub struct Counters {
    sequence: u32,
    /// The transaction that last advanced the position, and the server's incarnation at that time.
    position_update: (u64, u32),
}

impl Server {
    pub fn nextval(&mut self) -> u32 {
        self.counters.sequence += 1;
        self.counters.sequence
    }

    pub fn last_value(&self) -> u32 {
        self.counters.sequence
    }

    /// Notes that the next transaction advances the position.
    pub fn position_moves(&mut self) {
        self.counters.position_update = (self.end, self.incarnation);
    }
}

/// Derives the forks as `state::forks` does, with a watermark just before each promotion that a worker has followed.
/// Also returns the loss since the position last moved.
pub fn forks_as_of(env: &Env, topic: &[Event], is_torn: bool) -> (Vec<Fork>, HistoryLoss) {
    let server = &env.servers[0];
    let unbounded = Fork {
        settled_ms: i64::MAX,
        end_offsets: [(TOPIC.to_owned(), vec![topic.len().try_into().unwrap()])].into(),
        ..Fork::default()
    };
    let followed = server
        .history
        .iter()
        .filter(|(left, _)| *left < server.row.timeline);
    let mut forks: Vec<Fork> = followed
        .map(|(_, switch)| Fork {
            shared_below_xid: FullXid(u64::from(*switch).cast_signed()),
            ..unbounded.clone()
        })
        .collect();
    let (xid, incarnation) = server.counters.position_update;
    let evidence = LossEvidence {
        server: &start_check::Server::new("db".to_owned(), server.system(), server.history.clone()),
        row: Some(server.row.facts()),
        witness: env.witness.as_ref(),
        is_witness_exact: env.settings.exactly_once && !is_torn && !env.is_witness_rewritten,
        was_restarted: incarnation != server.incarnation,
        is_logical_copy: false,
    };
    let held: Vec<_> = env.witness.iter().cloned().collect();
    let judged = evidence
        .server
        .check_start("slot", None, evidence.row, &held);
    let loss = if matches!(judged, Err(start_check::StartError::Identity(_))) {
        HistoryLoss::Certain
    } else {
        evidence.loss()
    };
    if loss != HistoryLoss::RuledOut {
        let last_update = Some(PositionUpdate {
            xid: FullXid(xid.cast_signed()),
            at_ms: 0,
        });
        forks.push(Fork {
            is_certain: loss == HistoryLoss::Certain,
            last_update,
            ..unbounded
        });
    }
    (forks, loss)
}

/// Returns the stored events that no record in `topic` proves.
pub fn unproven(env: &Env, forks: &[Fork], topic: &[Event]) -> Vec<Event> {
    let label = |event: &Event| env.issued[&event.id];
    let mut offsets: HashMap<_, Vec<i64>> = HashMap::new();
    for (offset, event) in (0..).zip(topic) {
        offsets.entry(label(event)).or_default().push(offset);
    }
    let mut missing = Vec::new();
    for transaction in &env.servers[0].committed {
        let Some((first_lsn, _)) = transaction.rows.first() else {
            continue;
        };
        let row = RowOrigin {
            xid: FullXid(first_lsn.cast_signed()),
            has_random_id: false,
        };
        let is_proof = |offset: &i64| {
            proves(
                forks,
                row,
                RecordOrigin {
                    topic: TOPIC,
                    partition: 0,
                    offset: *offset,
                    timestamp_ms: None,
                },
            )
        };
        let is_proven = |event: &Event| {
            offsets
                .get(&label(event))
                .is_some_and(|found| found.iter().any(is_proof))
        };
        missing.extend(transaction.events().filter(|event| !is_proven(event)));
    }
    missing
}

/// Returns the records that a `read_committed` consumer can read now, partition by partition.
pub fn committed_records(env: &Env) -> Vec<Event> {
    let mut topic = Vec::new();
    for partition in &env.broker.partitions {
        let state = |at: &usize| env.broker.transactions.state(partition.written_in[*at]);
        let committed = (0..partition.high).filter(|at| state(at) == State::Committed);
        topic.extend(committed.map(|at| partition.log[at]));
    }
    topic
}

/// Runs `recover` on a copy of the topic as it is at the end of a history.
///
/// `is_torn` means that a late EndTxn has committed events without their witness record. The real
/// producer prevents that (`kafka::end_txn`), and the real `recover` relies on it.
///
/// # Panics
/// Panics if `recover` skips an event that was never published, duplicates one although no history
/// can be lost, or publishes again in a second run.
pub fn recover(env: &Env, is_torn: bool) {
    let mut topic = committed_records(env);
    let before: HashSet<u32> = topic.iter().map(|event| event.id).collect();
    let (forks, _) = forks_as_of(env, &topic, is_torn);
    let published = unproven(env, &forks, &topic);
    note!(
        env,
        "recover publishes {} events, with {forks:?}",
        published.len()
    );
    let after: HashSet<u32> = published.iter().map(|event| event.id).collect();
    for Event { id, .. } in env.servers[0]
        .committed
        .iter()
        .flat_map(|transaction| transaction.events())
    {
        let was_published = before.contains(&id);
        let is_published = after.contains(&id);
        assert!(
            was_published || is_published,
            "recover skips event {id}: a lost event had its id, {}",
            env.issued[&id].1
        );
        assert!(
            !(was_published && is_published && forks.is_empty()),
            "recover duplicates event {id}"
        );
    }
    topic.extend(published);
    assert_eq!(
        unproven(env, &forks, &topic),
        [],
        "a second recover publishes events again"
    );
}
