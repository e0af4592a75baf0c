//! What a committed Kafka transaction has published already: see [`crate::core::published`].

use super::set_aside::Why;
use super::{Relay, RelayError, protocol};
use crate::core::aside::Way;
use crate::core::pgoutput::{Begin, Tuple};
use crate::core::place::{Lsn, Place, RowAt};
use crate::core::published::{Passing, Published};

/// The last event that was given out, in room that is used again.
pub(super) struct Last {
    timeline: u32,
    /// The last event that the database has kept before this stream.
    kept: Option<Lsn>,
    /// Published by an earlier session, and passed over: it is the last one until another follows.
    before: Option<Published>,
    row: u64,
    begin: Option<Begin>,
    id: Vec<u8>,
}

impl Last {
    pub(crate) fn set(&mut self, begin: Begin, row: u64, id: Option<&[u8]>, place: Place) {
        (self.begin, self.row) = (Some(begin), row);
        self.id.clear();
        match id {
            Some(id) => self.id.extend_from_slice(id),
            None => self.id.extend_from_slice(place.to_string().as_bytes()),
        }
    }
}

/// What becomes of a row while others are passed over.
pub(super) enum Pass {
    Over,
    /// It was not published, or comes after all that was.
    Not,
    /// Its dead letter was published, and the database does not know.
    Letter(Why),
}

impl Relay {
    /// From the first message on, and until that event has come.
    pub fn pass_over(&mut self, passing: Passing) {
        self.passing = Some(Box::new(passing));
    }

    /// From now on [`Relay::last_published`] has an answer.
    /// `kept`: the commit record of the last event that the database keeps, set aside.
    pub fn remember_last(&mut self, timeline: u32, kept: Option<Lsn>) {
        self.last = Some(Last { timeline, kept, before: None, row: 0, begin: None, id: Vec::new() });
    }

    /// What was given out last, as a Kafka transaction that ends now is to name it; of an earlier one where nothing was.
    pub fn last_published(&self) -> Option<Published> {
        let last = self.last.as_ref()?;
        let kept = last.kept.max(self.asides.kept());
        let mut set_aside = self.asides.not_kept();
        if let Some(Passing { published, .. }) = self.passing.as_deref() {
            set_aside.extend_from_slice(&published.set_aside);
            return Some(Published { set_aside, kept: kept.max(published.kept), ..published.clone() });
        }
        let Some(begin) = last.begin else {
            let before = last.before.clone()?;
            set_aside.extend_from_slice(&before.set_aside);
            let through = before.through.max(self.last_position());
            return Some(Published { set_aside, kept: kept.max(before.kept), through, ..before });
        };
        // Amid the first transaction of a stream that counts which an earlier one has proved.
        let before = last.before.as_ref().filter(|before| before.timeline == last.timeline);
        let before = before.map_or(Lsn::from(0), |before| before.through);
        Some(Published {
            timeline: last.timeline,
            at: RowAt { commit_lsn: begin.commit_lsn, row: last.row },
            xid: begin.xid,
            commit_time_micros: begin.commit_time_micros,
            event_id: String::from_utf8_lossy(&last.id).into_owned(),
            through: before.max(self.last_position()),
            set_aside,
            kept,
        })
    }

    /// The position that [`Relay::last_published`] proves on this timeline.
    pub fn last_reached(&self) -> Lsn {
        let timeline = self.last.as_ref().map(|last| last.timeline);
        let published = self.last_published().filter(|published| Some(published.timeline) == timeline);
        published.map_or(Lsn::from(0), |published| published.through)
    }

    /// All that was published has come again.
    fn end_passing(&mut self) {
        let Some(passing) = self.passing.take() else { return };
        if let Some(last) = &mut self.last {
            // What has come in this stream is of its timeline.
            let timeline = if passing.is_met { last.timeline } else { passing.published.timeline };
            last.before = Some(Published { timeline, ..passing.published });
        }
    }

    /// Where the position stands once all that was given out is acknowledged.
    pub fn last_position(&self) -> Lsn {
        self.progress.last_position().map_or(Lsn::from(0), |position| position.lsn)
    }

    pub(super) fn pass(&mut self, relation: u32, row: &Tuple<'_>) -> Result<Pass, RelayError> {
        if self.passing.as_ref().is_none_or(|passing| passing.is_met) {
            self.end_passing();
            return Ok(Pass::Not);
        }
        let Some(passing) = &self.passing else { return Ok(Pass::Not) };
        let transaction =
            self.transaction.as_mut().ok_or_else(|| protocol("Insert outside a transaction"))?;
        let published = &passing.published;
        let at = RowAt { commit_lsn: transaction.begin.commit_lsn, row: transaction.rows };
        let place = Place { commit_lsn: at.commit_lsn, ordinal: transaction.inserts };
        // Whatever is wrong with the table now was not then.
        let bound =
            self.relations.get(&relation).map(|known| known.outbox(&self.tables, relation, place.commit_lsn));
        let outbox = match bound {
            Some(Ok(outbox)) => outbox,
            _ => None,
        };
        if passing.left.is_none() && at >= published.at {
            let id = outbox.and_then(|(table, bound)| {
                let event = bound.binding.event(&self.tables[usize::from(table)].mapping, row)?;
                event.id.map(|id| String::from_utf8_lossy(id).into_owned())
            });
            let is_same = at == published.at
                && transaction.begin.xid == published.xid
                && transaction.begin.commit_time_micros == published.commit_time_micros
                && id.is_none_or(|id| id == published.event_id);
            if !is_same {
                return Err(self.unmet());
            }
        }
        let way = published.set_aside.iter().find(|(set_aside, _)| *set_aside == at).map(|(_, way)| *way);
        let is_met = at == published.at;
        if let Some(passing) = &mut self.passing {
            passing.is_met = is_met;
        }
        if let Some(way) = way {
            return Ok(match way {
                Way::Parked => Pass::Not,
                Way::DeadLetter => Pass::Letter(Why::Refused(
                    "its dead letter was published by an earlier session".to_owned(),
                )),
            });
        }
        if outbox.is_some() {
            transaction.inserts += 1;
            self.ignored.passed_over += 1;
        }
        Ok(Pass::Over)
    }

    /// A transaction begins, or everything before a place has come.
    #[inline]
    pub(super) fn pass_to(&mut self, lsn: Lsn) -> Result<(), RelayError> {
        if self.passing.is_none() { Ok(()) } else { self.look_past(lsn) }
    }

    fn look_past(&mut self, lsn: Lsn) -> Result<(), RelayError> {
        let Some(passing) = &self.passing else { return Ok(()) };
        match passing.left {
            _ if passing.is_met => self.end_passing(),
            Some(left) if lsn >= left => self.end_passing(),
            None if lsn > passing.published.at.commit_lsn => return Err(self.unmet()),
            _ => {}
        }
        Ok(())
    }

    fn unmet(&self) -> RelayError {
        let published = self.passing.as_ref().map(|passing| passing.published.clone());
        published
            .map_or(protocol("nothing is passed over"), |published| RelayError::Unmet(Box::new(published)))
    }
}
