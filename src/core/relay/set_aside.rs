//! An event on its way to where it is set aside: see [`crate::core::aside`].
//!
//! Whoever finds that an event cannot be published notes its place ([`Relay::refuse`]); then it is met again, and set
//! aside there.

use super::{Known, Output, Poison, Relay, RelayError, Wait, event_id, lossy, name, protocol};
use crate::core::aside::{Aside, Asides, Way};
use crate::core::event::OnPoison;
use crate::core::letter::{Contents, Letter, letter};
use crate::core::outbox::Owner;
use crate::core::pgoutput::Tuple;
use crate::core::place::{Lsn, Place, RowAt};
use crate::core::progress::InFlight;
use crate::core::router::Unpublishable;

/// Why an event does not go its normal way.
pub(super) enum Why {
    /// An earlier one of its key waits.
    Waits,
    Refused(String),
}

impl Relay {
    /// Says what earlier streams have set aside, before the first message.
    pub fn remember(&mut self, asides: Asides) {
        self.asides = asides;
    }

    pub fn asides(&self) -> &Asides {
        &self.asides
    }

    #[doc(hidden)]
    pub fn asides_mut(&mut self) -> &mut Asides {
        &mut self.asides
    }

    /// A position is committed, with what was set aside before it.
    pub fn persisted(&mut self, position: Lsn) {
        self.asides.persisted(position);
    }

    /// Whether an event that cannot be published is to be set aside. Its dead letter may be refused, too, and goes without the
    /// payload then; once that is refused, nothing is left to try.
    pub fn sets_aside(&self, poison: &Poison) -> bool {
        let table = self.tables.iter().find(|table| name(&table.mapping) == poison.table);
        match (table.map(|table| table.on_poison()), self.asides.refused(poison.place, &poison.event_id)) {
            (None | Some(OnPoison::Stop), _) => false,
            (_, None) => true,
            (Some(on_poison), Some(refused)) => *on_poison != OnPoison::ParkKey && !refused.as_letter,
        }
    }

    /// Notes that the event of the last message cannot be published; the message is to be given again.
    pub fn refuse(&mut self, poison: Poison) {
        if let Some(transaction) = &mut self.transaction {
            transaction.inserts = poison.place.ordinal;
        }
        self.again = true;
        self.asides.remember_refused(poison.place, poison.event_id, poison.why.to_string());
    }

    #[inline]
    pub(super) fn why_aside(&self, relation: u32, row: &Tuple<'_>) -> Option<Why> {
        if self.asides.are_none() { None } else { self.look_aside(relation, row) }
    }

    fn look_aside(&self, relation: u32, row: &Tuple<'_>) -> Option<Why> {
        let transaction = self.transaction.as_ref()?;
        let at = transaction.begin.commit_lsn;
        let (table, bound) = self.relations.get(&relation)?.outbox(&self.tables, relation, at).ok()??;
        let plan = &self.tables[usize::from(table)];
        let event = bound.binding.event(&plan.mapping, row)?;
        let place = Place { commit_lsn: at, ordinal: transaction.inserts };
        let is_parked = self.asides.is_parked(relation, event.key);
        if !(is_parked || self.asides.is_refused(place)) || bound.binding.owner(row) != Owner::Us {
            return None;
        }
        let id = event_id(event.id, place);
        if self.skip.contains(&(place, id.clone())) {
            return None;
        }
        if is_parked {
            return Some(Why::Waits);
        }
        self.asides.refused(place, &id).map(|refused| Why::Refused(refused.why.clone()))
    }

    /// Keeps an event, or gives its dead letter to be published.
    ///
    /// # Errors
    /// When there is no room for it.
    pub(super) fn set_aside<'a>(
        &'a mut self,
        relation: u32,
        row: &Tuple<'a>,
        message: &[u8],
        why: Why,
    ) -> Result<Option<Output<'a>>, RelayError> {
        let begin = self.transaction.as_ref().ok_or_else(|| protocol("Insert outside a transaction"))?.begin;
        let Some(Known::Outbox { table, bound, relation: described }) = self.relations.get(&relation) else {
            return Err(protocol("Insert before its Relation"));
        };
        let plan = &self.tables[usize::from(*table)];
        let event = bound.as_ref().as_ref().ok().and_then(|bound| bound.binding.event(&plan.mapping, row));
        let event = event.ok_or_else(|| protocol("Insert does not fit its Relation"))?;
        let place = Place { commit_lsn: begin.commit_lsn, ordinal: self.inserts() };
        let mut aside = Aside {
            table: relation,
            table_name: name(&plan.mapping),
            place,
            row: self.transaction.as_ref().map_or(0, |transaction| transaction.rows),
            commit_time_micros: begin.commit_time_micros,
            event_id: event_id(event.id, place),
            key: event.key.map(<[u8]>::to_vec),
            way: Way::Parked,
            why: match why {
                Why::Waits => None,
                Why::Refused(why) => Some(why),
            },
            bytes: message.len() as u64,
            messages: Some((described.encode(), message.to_vec())),
        };
        if let (OnPoison::DeadLetter(topic), Some(_)) = (plan.on_poison(), &aside.why) {
            let (table, topic) = (*table, topic.clone());
            aside.way = Way::DeadLetter;
            return self.dead_letter(aside, table, &topic, row);
        }
        self.asides.check_room(&aside).map_err(|full| no_room(&aside, full.to_string()))?;
        if let Some(passing) = &mut self.passing {
            passing.dealt_with(RowAt { commit_lsn: aside.place.commit_lsn, row: aside.row });
        }
        self.asides.add(aside);
        self.count_insert();
        Ok(None)
    }

    fn dead_letter<'a>(
        &'a mut self,
        mut aside: Aside,
        table: u16,
        topic: &str,
        row: &Tuple<'a>,
    ) -> Result<Option<Output<'a>>, RelayError> {
        let Some(at) = self.topics.find(topic) else {
            self.waits = Some(Wait::Topic(topic.to_owned()));
            return Ok(None);
        };
        let (place, plan) = (aside.place, &self.tables[usize::from(table)]);
        self.asides.check_room(&aside).map_err(|full| no_room(&aside, full.to_string()))?;
        let Some(Known::Outbox { bound, .. }) = self.relations.get(&aside.table) else { return Ok(None) };
        let Ok(bound) = &**bound else { return Ok(None) };
        let Some(event) = bound.binding.event(&plan.mapping, row) else { return Ok(None) };
        let meant = plan.topic(table, &event, &mut self.topics, &mut self.text).ok();
        let meant = meant.map(|met| met.name(&self.topics).to_owned());
        let refused = self.asides.refused(place, &aside.event_id);
        let contents = Contents {
            aside: &aside,
            topic: meant.as_deref(),
            payload: refused.is_none_or(|refused| !refused.as_letter),
        };
        let letter = letter(plan, bound, self.topics.get(at), &event, &contents, &mut self.made);
        let Some(Letter { record, bytes, is_whole }) = letter else {
            let why = format!("{}; nor can its dead letter", aside.why.as_deref().unwrap_or_default());
            return Err(no_room(&aside, why));
        };
        if self.held.contains(&(at, record.partition)) {
            self.waits = Some(Wait::Partition { topic: topic.to_owned(), partition: record.partition });
            return Ok(None);
        }
        if is_whole {
            aside.messages = None;
        }
        let commit_time_micros = aside.commit_time_micros;
        let Some(transaction) = &mut self.transaction else { return Ok(None) };
        transaction.inserts += 1;
        let (begin, row) = (transaction.begin, transaction.rows);
        self.asides.add(aside);
        if let Some(passing) = &mut self.passing {
            passing.dealt_with(RowAt { commit_lsn: place.commit_lsn, row });
            return Ok(None); // an earlier session has published it
        }
        if let Some(last) = &mut self.last {
            last.set(begin, row, event.id, place);
        }
        let bytes = bytes.try_into().unwrap_or(u32::MAX);
        let seq = self.progress.publish(InFlight { bytes, place, table, commit_time_micros });
        Ok(Some(Output::Publish { seq, record }))
    }

    fn inserts(&self) -> u64 {
        self.transaction.as_ref().map_or(0, |transaction| transaction.inserts)
    }

    fn count_insert(&mut self) {
        if let Some(transaction) = &mut self.transaction {
            transaction.inserts += 1;
        }
    }
}

fn no_room(aside: &Aside, why: String) -> RelayError {
    let table = aside.table_name.clone();
    let key = aside.key.as_deref().map(lossy);
    let (event_id, place) = (aside.event_id.clone(), aside.place);
    RelayError::Poison(Box::new(Poison { table, event_id, key, place, why: Unpublishable::Refused(why) }))
}
