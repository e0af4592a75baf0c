//! Kafka transactions, as the session and whoever reads committed records see them.
//!
//! One `transactional.id` for all workers of the slot, a clone's too. What a transaction has written is in the log at once, and
//! hides what follows it until it is committed or aborted.

use outbox_tailer::core::start_check::Held;

use crate::broker::Broker;

#[derive(Default)]
pub struct Transactions {
    all: Vec<Transaction>,
    /// Who has the `transactional.id`.
    producer: Option<usize>,
    /// A producer that has repeated an EndTxn request, whose first copy is still on its way.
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

/// A request to commit that may still arrive although nobody waits for the answer.
pub struct Late {
    transaction: usize,
    pub record: Held,
}

impl Transactions {
    pub fn state(&self, transaction: Option<usize>) -> State {
        transaction.map_or(State::Committed, |transaction| self.all[transaction].state)
    }

    fn begin(&mut self) -> usize {
        self.all.push(Transaction { state: State::Open, stored: Vec::new() });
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
    /// `init_transactions`: whoever had the `transactional.id` is fenced off, and its open transaction aborted.
    pub fn fence(&mut self) -> usize {
        self.abort();
        let producer = self.connect();
        self.transactions.producer = Some(producer);
        self.producers[producer].transaction = Some(self.transactions.begin());
        producer
    }

    /// The coordinator gives up what is open (`transaction.timeout.ms`), or is asked to.
    pub fn abort(&mut self) {
        let owner = self.transactions.producer;
        if let Some(transaction) = owner.and_then(|owner| self.producers[owner].transaction) {
            self.transactions.end(transaction, State::Aborted);
        }
    }

    /// `None`: records are still on their way. Else whether the transaction is committed.
    pub fn commit(&mut self, producer: usize) -> Option<bool> {
        let transaction = self.producers[producer].transaction?;
        if self.producers[producer].has_given_up()
            || self.transactions.state(Some(transaction)) != State::Open
        {
            return Some(false);
        }
        if !self.producers[producer].is_idle() {
            return None;
        }
        self.take_for_committed(transaction);
        self.producers[producer].transaction = Some(self.transactions.begin());
        Some(true)
    }

    fn take_for_committed(&mut self, transaction: usize) -> bool {
        let is_committed = self.transactions.end(transaction, State::Committed);
        if is_committed {
            self.acked.append(&mut self.transactions.all[transaction].stored);
        }
        is_committed
    }

    /// The request of a session that is gone, if all its records had arrived.
    pub fn late_commit(&self, producer: usize, record: Held) -> Option<Late> {
        let is_sent = self.producers[producer].is_idle() && !self.producers[producer].has_given_up();
        let transaction = self.producers[producer].transaction.filter(|_| is_sent)?;
        Some(Late { transaction, record })
    }

    /// Notes that the commit that has just succeeded was a retry. The worker would now replace its producer; the model
    /// does not, so that safety is shown not to depend on that.
    pub fn repeat_end_txn(&mut self, producer: usize) {
        self.transactions.repeated = Some(producer);
    }

    /// Delivers the first copy, which commits whatever the producer's open transaction holds. Returns the producer if so.
    pub fn deliver_repeated_end_txn(&mut self) -> Option<usize> {
        let producer = self.transactions.repeated.take()?;
        self.take_for_committed(self.producers[producer].transaction?).then_some(producer)
    }

    /// It arrives, unless somebody was quicker.
    pub fn arrives(&mut self, late: &Late) -> bool {
        self.take_for_committed(late.transaction)
    }
}
