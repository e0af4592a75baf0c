//! An event that waits for a topic which may never exist.

use super::{Poison, Relay, Wait, event_id, lossy, name};
use crate::core::pgoutput::{self, Message};
use crate::core::place::Place;
use crate::core::router::Unpublishable;

impl Relay {
    /// Makes every event for `topic` unpublishable for the reason `why`, beginning with the event that waits for it.
    #[doc(hidden)]
    pub fn reject_topic(&mut self, topic: String, why: String) {
        if self.waits.take_if(|wait| matches!(wait, Wait::Topic(awaited) if *awaited == topic)).is_some() {
            self.again = true;
        }
        self.rejected_topics.insert(topic, why);
    }

    /// Makes the next event for each rejected topic wait for it again: the topic may exist by now.
    #[doc(hidden)]
    pub fn forget_rejected_topics(&mut self) {
        self.rejected_topics.clear();
    }

    /// Identifies the event that waits for a topic. `message` is the message that has to be given again.
    #[doc(hidden)]
    pub fn waiting_event(&self, message: &[u8]) -> Option<Poison> {
        let Some(Wait::Topic(topic)) = &self.waits else { return None };
        let Ok(Message::Insert { relation, new }) = pgoutput::decode(message) else { return None };
        let transaction = self.transaction.as_ref()?;
        let place = Place { commit_lsn: transaction.begin.commit_lsn, ordinal: transaction.inserts };
        let (table, bound) =
            self.relations.get(&relation)?.outbox(&self.tables, relation, place.commit_lsn).ok()??;
        let mapping = &self.tables[usize::from(table)].mapping;
        let event = bound.binding.event(mapping, &new)?;
        Some(Poison {
            table: name(mapping),
            event_id: event_id(event.id, place),
            key: event.key.map(lossy),
            place,
            why: Unpublishable::Topic { topic: topic.clone(), why: "is not available" },
        })
    }
}
