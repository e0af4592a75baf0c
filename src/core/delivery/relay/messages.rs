//! Submits the logical decoding messages that have a configured prefix, as the relay submits inserts.

use std::time::Duration;

use super::pending::{PendingEvent, event_in};
use super::replay::EarlierOutcome;
use super::{IgnoreReason, Outcome, Relay, RelayError, protocol, settle};
use crate::core::wal::event_position::EventPosition;
use crate::core::wal::pgoutput::logical::LogicalMessage;

impl Relay {
    /// Returns the number of messages with a configured prefix that were ignored because they are not
    /// transactional.
    pub fn non_transactional_messages(&self) -> u64 {
        self.non_transactional
    }

    /// Returns whether logical decoding messages with this prefix are events.
    pub fn has_prefix(&self, prefix: &[u8]) -> bool {
        self.messages.find(prefix).is_some()
    }

    /// Returns whether it makes a difference if this message is not read.
    pub(crate) fn needs(&self, message: &LogicalMessage<'_>) -> bool {
        self.has_prefix(message.prefix) || self.replay.awaited_message() == Some(message.lsn)
    }

    /// Handles a logical decoding message, given without its type byte.
    #[inline(never)]
    pub(super) fn logical<'a>(
        &'a mut self,
        body: &[u8],
        now: Duration,
    ) -> Result<Option<Outcome<'a>>, RelayError> {
        let message = LogicalMessage::decode(body).map_err(|source| RelayError::Decode {
            at: self.position.lsn,
            source,
        })?;
        let prefix = self.messages.find(message.prefix);
        if prefix.is_none() {
            self.ignored.logical_messages += 1;
            (self.messages).count_ignored(message.prefix, &mut self.driver.hazards);
        }
        let transaction = match (&mut self.transaction, prefix) {
            (Some(transaction), _) if message.is_transactional => transaction,
            (_, None) => return Ok(None),
            (_, Some(prefix)) if !message.is_transactional => {
                self.non_transactional += 1;
                let (table, lsn) = (self.messages.get(prefix).table, message.lsn);
                let reason = IgnoreReason::NonTransactional { table, lsn };
                return Ok(Some(Outcome::Ignored(reason)));
            }
            _ => return Err(protocol("transactional message outside a transaction")),
        };
        let (begin, mut origin) = (transaction.begin, transaction.origin(Some(message.lsn)));
        let mut earlier = EarlierOutcome::Nothing;
        if self.replay.filter.is_some() {
            // The last published event can have a prefix that was removed since.
            let id = prefix.map(|prefix| self.messages.get(prefix).id);
            earlier = self
                .replay
                .classify_message(begin, origin.row_position(), id)?;
        }
        let Some(prefix) = prefix else {
            return Ok(None);
        };
        let place =
            EventPosition::of_message(begin.commit_lsn, transaction.events, transaction.messages);
        origin.place = place.ok_or_else(|| protocol("transaction with more than 2^31 events"))?;
        origin.has_dead_letter = earlier == EarlierOutcome::DeadLetter;
        transaction.messages += 1;
        if earlier == EarlierOutcome::Published {
            self.ignored.passed_over += 1;
            return Ok(Some(Outcome::Ignored(IgnoreReason::AlreadyPublished)));
        }
        let router = &self.driver.router;
        let (format, insert) = self.messages.row(router, prefix, message.content);
        let event = event_in(format, insert, origin);
        let outcome = self.driver.submit(&event, now);
        if let Some(state) = settle(&outcome, begin, &event, &mut self.replay, &mut self.ignored) {
            self.pending = Some(PendingEvent::new(format, origin, insert, state));
        }
        Ok(Some(outcome))
    }
}
