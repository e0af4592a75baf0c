//! Decides on the coordinator's requests: the producer id, and Kafka transactions (KIP-98).
//!
//! All transactions of a sender share one epoch, so a broker cannot tell a late request from a current one:
//!
//! - A late EndTxn would commit part of the next transaction. After a lost answer, the commit is
//!   repeated until it is answered, and the sender then closes. Its successor fences the copy.
//! - A late batch would join the transaction after an aborted one. While one might arrive, the abort is
//!   left to the successor or to `transaction.timeout.ms`, both of which raise the epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use super::codes::{
    self, CONCURRENT_TRANSACTIONS, Code, NONE, OPERATION_NOT_ATTEMPTED, REQUEST_TIMED_OUT, Retry,
    TOPIC_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::queues::{Entry, NO_LEADER, Turn};
use super::transaction::{Call, Completion, Identity, Intake, Phase, Transaction, WITNESS};
use super::{Failure, Next, Outcome, Sender};

/// How long CONCURRENT_TRANSACTIONS is retried at once, because any pause takes over a millisecond. The
/// coordinator answers that after every commit, while it writes the markers. Busy brokers need much longer.
const MARKERS_USUAL: Duration = Duration::from_millis(3);

impl<R: Default> Sender<R> {
    /// Starts to fence the other producers with this transactional id.
    pub fn fence(&mut self) {
        if self.transaction.phase == Phase::Unfenced {
            self.transaction.phase = Phase::Initializing;
        }
    }

    /// Starts to commit, and returns the batch to which the caller appends the witness record. Nothing
    /// may be pushed until the commit is complete. Returns `None` if no transaction is open.
    pub fn commit(&mut self, witness_bytes: usize, now: Duration) -> Option<&mut R> {
        let witness = self.begin_commit(now)?;
        let entry = Entry {
            seq: WITNESS,
            bytes: witness_bytes,
            turn: Turn::Last,
            since: now,
        };
        Some(self.queues.push(witness, entry))
    }

    /// Lets the open transaction end once its records are acknowledged. Returns the witness partition.
    pub(crate) fn begin_commit(&mut self, now: Duration) -> Option<usize> {
        let is_open = self.transaction.phase == Phase::Open && !self.is_closed;
        let witness = self.transaction.witness.filter(|_| is_open)?;
        self.transaction.phase = Phase::Witnessing;
        self.transaction.commit_began = now;
        Some(witness)
    }

    /// Closes the sender, and aborts the open transaction if that is safe.
    pub fn abort(&mut self) {
        self.close();
        match self.transaction.phase {
            Phase::Open | Phase::Witnessing if !self.transaction.added.is_empty() => {
                self.transaction.phase = Phase::Aborting;
            }
            _ => self.finish(Ok(Completion::Closed)),
        }
    }

    /// Returns whether the open transaction should take more events.
    ///
    /// The coordinator adds no partition until it has written the previous transaction's markers.
    /// An event that joins meanwhile is spared the wait for a whole transaction.
    pub fn intake(&self) -> Intake {
        let transaction = &self.transaction;
        let is_open = transaction.witness.is_some() && transaction.phase == Phase::Open;
        if !is_open || self.is_closed || !transaction.added.is_empty() {
            return Intake::Over;
        }
        // An event for a partition that the outstanding request omits would need a second one.
        match transaction.adding.len() {
            0 => Intake::Free,
            adding if adding == self.queues.partitions.len() => Intake::Free,
            _ => Intake::Undecided,
        }
    }

    /// Returns whether the sender needs a connection to the coordinator.
    pub fn needs_coordinator(&self) -> bool {
        match self.transaction.phase {
            Phase::Unfenced | Phase::Finished => false,
            Phase::Initializing => true,
            _ => self.transaction.witness.is_some(),
        }
    }

    pub fn next_call(&mut self, now: Duration) -> Next<Call> {
        let Transaction {
            phase, retry_at, ..
        } = self.transaction;
        if !self.needs_coordinator() || self.is_closed && phase != Phase::Aborting {
            return Next::Nothing;
        }
        if retry_at > now {
            return Next::At(retry_at);
        }
        let Some(identity) = self.transaction.identity else {
            return Next::Now(Call::InitProducerId);
        };
        let end = |commits| Next::Now(Call::End { identity, commits });
        let waiting = || (self.queues.waiting()).map(|index| &self.queues.partitions[index]);
        match phase {
            Phase::Witnessing if self.queues.records == 0 => {
                self.transaction.phase = Phase::Committing { was_lost: false };
                end(true)
            }
            Phase::Committing { .. } => end(true),
            Phase::Aborting if waiting().any(|partition| partition.is_in_flight) => Next::Nothing,
            Phase::Aborting if waiting().any(|partition| partition.is_in_doubt) => {
                self.finish(Ok(Completion::Closed));
                Next::Nothing
            }
            Phase::Aborting => end(false),
            _ => self.add_partitions(identity),
        }
    }

    fn add_partitions(&mut self, identity: Identity) -> Next<Call> {
        let (queues, transaction) = (&self.queues, &mut self.transaction);
        // A partition that does not exist would fail the request for all.
        let is_new = |index: &usize| {
            !transaction.covers(*index) && queues.partitions[*index].leader != NO_LEADER
        };
        let mut new = Vec::from_iter(queues.waiting().filter(is_new));
        if new.is_empty() {
            return Next::Nothing;
        }
        new.sort_unstable_by_key(|index| queues.partitions[*index].front().seqs[0]);
        // This saves the commit a request.
        if transaction.phase == Phase::Open && !transaction.is_witness_rejected {
            new.extend(transaction.witness.filter(is_new));
        }
        transaction.adding = new;
        let names = transaction.adding.iter().map(|index| {
            let partition = &queues.partitions[*index];
            (queues.topics[partition.topic].name.clone(), partition.id)
        });
        Next::Now(Call::AddPartitions(identity, names.collect()))
    }

    pub fn initialized(&mut self, answer: Result<Identity, Code>, now: Duration) {
        match answer {
            _ if self.transaction.phase == Phase::Finished => {}
            Ok(identity) => {
                self.transaction.identity = Some(identity);
                self.begin();
            }
            Err(code) => self.call_failed(code, now),
        }
    }

    /// Applies the error code of each topic and partition of an AddPartitionsToTxn answer.
    pub fn added(&mut self, answer: &BTreeMap<(&str, i32), Code>, now: Duration) {
        let mut error = None;
        for index in std::mem::take(&mut self.transaction.adding) {
            let partition = &self.queues.partitions[index];
            let name = (&*self.queues.topics[partition.topic].name, partition.id);
            match *answer.get(&name).unwrap_or(&OPERATION_NOT_ATTEMPTED) {
                NONE => _ = self.transaction.added.insert(index),
                OPERATION_NOT_ATTEMPTED => _ = error.get_or_insert(OPERATION_NOT_ATTEMPTED),
                // Only the witness partition is added without a batch.
                TOPIC_AUTHORIZATION_FAILED | UNKNOWN_TOPIC_OR_PARTITION
                    if !partition.is_waiting() =>
                {
                    self.transaction.is_witness_rejected = true;
                }
                code @ TOPIC_AUTHORIZATION_FAILED => {
                    return self.fail(index, Failure::Broker(code));
                }
                code @ UNKNOWN_TOPIC_OR_PARTITION => {
                    self.doubt_leader(index, partition.leader);
                    error = Some(code);
                }
                code => error = Some(code),
            }
        }
        match error {
            Some(code) => self.call_failed(code, now),
            None => (self.transaction.failures, self.transaction.busy_since) = (0, None),
        }
    }

    pub fn ended(&mut self, code: Code, now: Duration) {
        match (code, self.transaction.phase) {
            (_, Phase::Finished) => {}
            (NONE, Phase::Committing { was_lost: false }) => self.begin(),
            (NONE, _) => self.finish(Ok(Completion::Closed)),
            // Whoever has given up waiting might still pass the request on.
            (REQUEST_TIMED_OUT, _) => self.call_lost(now),
            _ => self.call_failed(code, now),
        }
    }

    /// Takes note that the last call got no answer. The coordinator might still carry it out.
    pub fn call_lost(&mut self, now: Duration) {
        if let Phase::Committing { was_lost } = &mut self.transaction.phase {
            *was_lost = true;
        }
        self.call_failed(REQUEST_TIMED_OUT, now);
    }

    /// Applies an error of the last call, or of the search for the coordinator.
    pub fn call_failed(&mut self, code: Code, now: Duration) {
        let (transaction, backoff) = (&mut self.transaction, self.limits.backoff);
        let pause = if code == CONCURRENT_TRANSACTIONS {
            match now - *transaction.busy_since.get_or_insert(now) {
                waited if waited < MARKERS_USUAL => Duration::ZERO,
                waited => (waited / 2).min(backoff.max),
            }
        } else {
            transaction.failures = transaction.failures.saturating_add(1);
            backoff.after(transaction.failures)
        };
        transaction.retry_at = now + pause;
        if codes::of_coordinator(code) != Retry::Never || transaction.phase == Phase::Finished {
            return;
        }
        let is_awaited = transaction.witness.is_some() && transaction.phase != Phase::Open;
        if is_awaited {
            self.finish(Err(code));
        } else if let Some(oldest) = self.queues.oldest().filter(|_| !self.is_closed) {
            self.fail(oldest, Failure::Coordinator(code));
        }
    }

    fn begin(&mut self) {
        let transaction = &mut self.transaction;
        transaction.busy_since = None;
        (transaction.phase, transaction.failures) = (Phase::Open, 0);
        transaction.added.clear();
        if transaction.witness.is_some() {
            let begun = Outcome::Completed(Ok(Completion::Continued));
            self.outcomes.push(begun);
        }
    }

    fn finish(&mut self, result: Result<Completion, Code>) {
        self.close();
        self.transaction.phase = Phase::Finished;
        self.outcomes.push(Outcome::Completed(result));
    }
}
