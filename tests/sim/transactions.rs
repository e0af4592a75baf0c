//! Models Kafka transactions as a session and a `read_committed` consumer see them.
//!
//! All workers of the slot, including a clone's, share one `transactional.id`. A transaction's
//! records are in the log immediately, and hide all later records until it is committed or aborted.

use outbox_tailer::core::start_check::Checkpoint;

use crate::broker::Broker;

#[derive(Default)]
pub struct Transactions {
    all: Vec<Transaction>,
    /// The producer that currently owns the `transactional.id`.
    producer: Option<usize>,
    /// A producer that has retried an EndTxn request whose first copy is still in transit.
    repeated: Option<usize>,
}

struct Transaction {
    state: State,
    /// Events that the broker has acknowledged.
    stored: Vec<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    Open,
    Committed,
    Aborted,
}

/// A commit request that may still arrive although its session has ended.
pub struct LateCommit {
    transaction: usize,
    pub record: Checkpoint,
}

impl Transactions {
    pub fn state(&self, transaction: Option<usize>) -> State {
        transaction.map_or(State::Committed, |transaction| self.all[transaction].state)
    }

    fn begin(&mut self) -> usize {
        self.all.push(Transaction {
            state: State::Open,
            stored: Vec::new(),
        });
        self.all.len() - 1
    }

    pub fn stored(&mut self, transaction: usize, event: u32) {
        self.all[transaction].stored.push(event);
    }

    fn end(&mut self, transaction: usize, state: State) -> bool {
        let is_open = self.all[transaction].state == State::Open;
        if is_open {
            self.all[transaction].state = state;
        }
        is_open
    }
}

impl Broker {
    /// Models `init_transactions`: fences the previous owner of the `transactional.id` and aborts
    /// its open transaction.
    pub fn fence(&mut self) -> usize {
        self.abort();
        let producer = self.connect();
        self.transactions.producer = Some(producer);
        self.producers[producer].transaction = Some(self.transactions.begin());
        producer
    }

    /// Aborts the open transaction, on request or after `transaction.timeout.ms`.
    pub fn abort(&mut self) {
        let owner = self.transactions.producer;
        if let Some(transaction) = owner.and_then(|owner| self.producers[owner].transaction) {
            self.transactions.end(transaction, State::Aborted);
        }
    }

    /// Tries to commit, and returns whether that succeeded. Returns `None` while records are still
    /// in flight.
    pub fn commit(&mut self, producer: usize) -> Option<bool> {
        let transaction = self.producers[producer].transaction?;
        if self.producers[producer].has_failed()
            || self.transactions.state(Some(transaction)) != State::Open
        {
            return Some(false);
        }
        if !self.producers[producer].is_idle() {
            return None;
        }
        self.mark_committed(transaction);
        self.producers[producer].transaction = Some(self.transactions.begin());
        Some(true)
    }

    fn mark_committed(&mut self, transaction: usize) -> bool {
        let is_committed = self.transactions.end(transaction, State::Committed);
        if is_committed {
            self.acked
                .append(&mut self.transactions.all[transaction].stored);
        }
        is_committed
    }

    /// Returns the commit request of a session that has ended, if all of its records had arrived.
    pub fn late_commit(&self, producer: usize, record: Checkpoint) -> Option<LateCommit> {
        let is_sent = self.producers[producer].is_idle() && !self.producers[producer].has_failed();
        let transaction = self.producers[producer].transaction.filter(|_| is_sent)?;
        Some(LateCommit {
            transaction,
            record,
        })
    }

    /// Notes that the commit that has just succeeded was a retry. The worker would now replace its producer; the model
    /// does not, so that safety is shown not to depend on that.
    pub fn repeat_end_txn(&mut self, producer: usize) {
        self.transactions.repeated = Some(producer);
    }

    /// Delivers the first copy of a retried EndTxn, which commits whatever the producer's open
    /// transaction holds. Returns the producer if that happened.
    pub fn deliver_repeated_end_txn(&mut self) -> Option<usize> {
        let producer = self.transactions.repeated.take()?;
        self.mark_committed(self.producers[producer].transaction?)
            .then_some(producer)
    }

    /// Delivers a late commit request, and returns whether its transaction was still open.
    pub fn arrives(&mut self, late: &LateCommit) -> bool {
        self.mark_committed(late.transaction)
    }
}
