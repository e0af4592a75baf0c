//! Runs the decisions of the built-in sender against brokers and a coordinator, request by request.
//!
//! - [`cluster`]: Kafka, which checks what consumers would read.
//! - [`session`]: the sender's caller, which checks each request and each outcome.
//! - [`network`]: the scheduler, which loses and delays messages, and checks for progress.
//! - [`addresses`]: the search for a broker that answers.

mod addresses;
mod cluster;
mod network;
mod session;

use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;

use fastrand::Rng;
use outbox_tailer::core::sender::queues::Turn;

use crate::{RUN_LOCK, variable, with_seed};

const BROKERS: i32 = 3;
/// The models identify a partition by its index here.
const PARTITIONS: [(&str, i32); 6] = [("a", 0), ("a", 1), ("a", 2), ("b", 0), ("b", 1), ("w", 0)];
const WITNESS_PARTITION: usize = 5;

fn index(topic: &str, id: i32) -> usize {
    PARTITIONS.iter().position(|it| *it == (topic, id)).unwrap()
}

/// An event's record is its index. A witness record is the number of events before it.
type Records = Vec<usize>;

#[derive(Clone, Copy)]
struct Event {
    partition: usize,
    bytes: usize,
    turn: Turn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    LostRequest,
    LostAnswer,
    LateAnswer,
    LateRequest,
    LateCommit,
    /// A proxy answers EndTxn with REQUEST_TIMED_OUT, and passes it on later.
    ImpatientProxy,
    ErrorBeforeAppend,
    ErrorAfterAppend,
    /// The leader names an offset with REQUEST_TIMED_OUT, and then loses the batch.
    Truncation,
    PermanentError,
    /// A gateway rejects every batch of a request because of one record.
    RejectedRequest,
    /// A gateway closes the connection at every request above the safe size.
    RequestLimit,
    OmittedPartition,
    NoOffset,
    LeaderChange,
    NamedLeader,
    NoLeader,
    FencedBroker,
    StaleMetadata,
    MetadataError,
    ForgottenProducer,
    Throttling,
    WrappedSequence,
    BusyCoordinator,
    DeniedWitness,
    Stop,
    Abort,
    Crash,
    /// Must stay the last variant.
    Successor,
}

struct Dice {
    rng: Rng,
    /// One bit for each fault that can occur. Some bugs show only in the absence of other faults.
    enabled: u32,
    occurred: BTreeSet<Fault>,
}

impl Dice {
    fn strikes(&mut self, fault: Fault, one_in: u32) -> bool {
        let strikes = self.enabled & (1 << fault as u32) != 0 && self.rng.u32(..one_in) == 0;
        self.note(fault, strikes)
    }

    fn note(&mut self, fault: Fault, has_occurred: bool) -> bool {
        self.occurred.extend(has_occurred.then_some(fault));
        has_occurred
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }

    fn pause(&mut self, max_ms: u64) -> Duration {
        Duration::from_millis(self.rng.u64(1..=max_ms))
    }
}

#[test]
fn every_history_of_the_builtin_sender_satisfies_the_invariants() {
    let _guard = RUN_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let (first, seeds) = (variable("SEED", 1), variable("SEEDS", 5_000).div_ceil(5));
    let mut occurred = BTreeSet::new();
    for seed in first..first + seeds {
        let mut network = network::Network::new(seed);
        with_seed(seed, || {
            addresses::run(seed);
            network.run(variable("TRACE", 0) > 0);
        });
        occurred.append(&mut network.dice.occurred);
    }
    println!("sim: builtin sender: seeds={seeds} first={first}");
    let is_complete = occurred.len() == Fault::Successor as usize + 1;
    assert!(
        seeds < 500 || is_complete,
        "only these faults occurred: {occurred:?}"
    );
}
