//! With `exactly_once`: filters out what a committed Kafka transaction has already published, and remembers the last event
//! for the next witness record. See [`crate::core::delivery::published`].

use std::collections::BTreeMap;

use super::error::RelayError;
use crate::core::delivery::published::{LastPublished, ReplayFilter};
use crate::core::delivery::quarantine::{Disposition, Quarantine};
use crate::core::mapping::row::Event;
use crate::core::wal::event_position::{Lsn, RowPosition};
use crate::core::wal::pgoutput::Begin;

#[derive(Default)]
pub(super) struct ReplayState {
    /// The filter for events that an earlier session has published, until the stream is past them.
    pub filter: Option<Box<ReplayFilter>>,
    /// The filter's quarantined events that the replay has yet to handle. They are kept apart for fast lookups.
    set_aside: BTreeMap<RowPosition, Disposition>,
    /// The last event that was sent, which is only tracked if witness records name it.
    last: Option<LastSentEvent>,
    /// The position of the last row that was updated, and the id with which it was inserted.
    inserted: Option<(RowPosition, Vec<u8>)>,
}

/// The last event that was passed to the producer.
struct LastSentEvent {
    timeline: u32,
    /// The commit LSN of the last quarantined event that was stored in the database before this
    /// session.
    kept: Option<Lsn>,
    /// The last event of an earlier session, which stays the last one until another is published.
    before: Option<LastPublished>,
    /// The event's transaction and position, once this session has sent one.
    sent: Option<(Begin, RowPosition)>,
    id: Vec<u8>,
    /// The ids of the configured prefixes.
    prefixes: Vec<u32>,
}

impl LastSentEvent {
    /// Returns the positions for a stream that has handled every message up to `at`. A removed prefix
    /// keeps its earlier position, because it might be added again.
    fn prefixes_at(&self, at: RowPosition) -> BTreeMap<u32, RowPosition> {
        let earlier = self
            .before
            .iter()
            .flat_map(|before| before.prefixes.clone());
        earlier
            .chain(self.prefixes.iter().map(|id| (*id, at)))
            .collect()
    }
}

/// How an earlier session handled a row that the slot streams again.
#[derive(PartialEq)]
pub(super) enum EarlierOutcome {
    /// The earlier session left no durable result, so the row is handled as new.
    Nothing,
    Published,
    /// The earlier session published the row's dead letter, but did not record it in the database.
    DeadLetter,
}

impl ReplayState {
    pub(super) fn set_filter(&mut self, mut filter: ReplayFilter) {
        self.set_aside = filter.published.set_aside.drain(..).collect();
        self.filter = Some(Box::new(filter));
    }

    pub(super) fn track_last(&mut self, timeline: u32, kept: Option<Lsn>, prefixes: Vec<u32>) {
        self.last = Some(LastSentEvent {
            timeline,
            kept,
            before: None,
            sent: None,
            id: Vec::new(),
            prefixes,
        });
    }

    pub(super) fn timeline(&self) -> Option<u32> {
        Some(self.last.as_ref()?.timeline)
    }

    /// Returns the last event for the witness record of a Kafka transaction that ends now.
    /// `position` is the position that its commit reaches.
    pub(super) fn last_published(
        &self,
        quarantine: &Quarantine,
        position: Lsn,
    ) -> Option<LastPublished> {
        let last = self.last.as_ref()?;
        let kept = last.kept.max(quarantine.last_persisted_lsn());
        let mut set_aside = quarantine.unpersisted();
        if let Some(ReplayFilter { published, .. }) = self.filter.as_deref() {
            set_aside.extend(self.set_aside.clone());
            return Some(LastPublished {
                set_aside,
                kept: kept.max(published.kept),
                ..published.clone()
            });
        }
        let Some((begin, at)) = last.sent else {
            let before = last.before.clone()?;
            set_aside.extend_from_slice(&before.set_aside);
            let through = before.through.max(position);
            return Some(LastPublished {
                set_aside,
                kept: kept.max(before.kept),
                through,
                ..before
            });
        };
        // During a session's first transaction, the only known position is the one that an earlier
        // session reached.
        let before = last
            .before
            .as_ref()
            .filter(|before| before.timeline == last.timeline);
        Some(LastPublished {
            timeline: last.timeline,
            at,
            prefixes: last.prefixes_at(at),
            xid: begin.xid,
            commit_time_micros: begin.commit_time_micros,
            event_id: String::from_utf8_lossy(&last.id).into_owned(),
            through: before.map_or(position, |before| before.through.max(position)),
            set_aside,
            kept,
        })
    }

    /// Works like [`Self::classify`] for a transactional message. `prefix` is the id of its prefix,
    /// if that is configured.
    pub(super) fn classify_message(
        &mut self,
        begin: Begin,
        at: RowPosition,
        prefix: Option<u32>,
    ) -> Result<EarlierOutcome, RelayError> {
        let earlier = self.classify(begin, at, None)?;
        let reached = self.filter.as_ref().zip(prefix);
        let reached = reached.and_then(|(filter, id)| filter.published.prefixes.get(&id));
        // The earlier session ignored the message if its prefix was not configured then.
        Ok(match reached {
            Some(reached) if at <= *reached => earlier,
            _ => EarlierOutcome::Nothing,
        })
    }

    /// Returns the LSN of the last published event if that is a message which the stream has yet to
    /// deliver.
    pub(super) fn awaited_message(&self) -> Option<Lsn> {
        self.filter.as_ref()?.published.at.message
    }

    /// Returns how an earlier session handled the row at `at`. `event` is `None` if the row is not a
    /// readable outbox event. Fails if a different row appears at the position of the last published event.
    pub(super) fn classify(
        &mut self,
        begin: Begin,
        at: RowPosition,
        event: Option<&Event<'_>>,
    ) -> Result<EarlierOutcome, RelayError> {
        let Some(filter) = self.filter.as_mut().filter(|filter| !filter.is_met) else {
            self.finish();
            return Ok(EarlierOutcome::Nothing);
        };
        let published = &filter.published;
        if filter.left.is_none() && at >= published.at {
            let is_same = at == published.at
                && begin.xid == published.xid
                && begin.commit_time_micros == published.commit_time_micros
                && event
                    .and_then(Event::id)
                    .is_none_or(|id| String::from_utf8_lossy(&id) == published.event_id);
            if !is_same {
                return Err(RelayError::Unmet(Box::new(published.clone())));
            }
        }
        filter.is_met = at == published.at;
        Ok(match self.set_aside.get(&at) {
            None => EarlierOutcome::Published,
            Some(Disposition::Parked) => EarlierOutcome::Nothing,
            Some(Disposition::DeadLetter) => EarlierOutcome::DeadLetter,
        })
    }

    /// Notes the final outcome of an event. `is_sent` says whether a record was sent for it.
    #[inline]
    pub(super) fn settle(&mut self, begin: Begin, event: &Event<'_>, is_sent: bool) {
        if let Some(filter) = &mut self.filter {
            // This event does not become the last one, because later events are already published.
            let at = event.origin.row_position();
            self.set_aside.remove(&at);
            if at.message.is_some() {
                let reached = filter
                    .published
                    .prefixes
                    .entry(event.format.relation.oid)
                    .or_insert(at);
                *reached = at.max(*reached);
            }
        } else if let Some(last) = self.last.as_mut().filter(|_| is_sent) {
            let at = event.origin.row_position();
            last.sent = Some((begin, at));
            last.id.clear();
            match &self.inserted {
                Some((updated, id)) if *updated == at => last.id.extend_from_slice(id),
                _ => append_id(event, &mut last.id),
            }
        }
    }

    /// Takes the next event as its INSERT wrote it.
    pub(super) fn note_inserted(&mut self, event: Option<Event<'_>>) {
        self.inserted = event.filter(|_| self.last.is_some()).map(|event| {
            let mut id = Vec::new();
            append_id(&event, &mut id);
            (event.origin.row_position(), id)
        });
    }

    /// Notes that the stream has sent everything before `lsn`. Fails if that should have included
    /// the last published event and did not.
    #[inline(always)] // nearly every call returns at once
    pub(super) fn reach(&mut self, lsn: Lsn) -> Result<(), RelayError> {
        let Some(filter) = &self.filter else {
            return Ok(());
        };
        if filter.is_met || filter.left.is_some_and(|left| lsn >= left) {
            self.finish();
        } else if filter.left.is_none() && lsn > filter.published.at.commit_lsn {
            return Err(RelayError::Unmet(Box::new(filter.published.clone())));
        }
        Ok(())
    }

    fn finish(&mut self) {
        if let Some((filter, last)) = self.filter.take().zip(self.last.as_mut()) {
            // An event that this stream has delivered again is on the current timeline.
            let timeline = if filter.is_met {
                last.timeline
            } else {
                filter.published.timeline
            };
            let mut before = LastPublished {
                timeline,
                set_aside: Vec::from_iter(std::mem::take(&mut self.set_aside)),
                ..filter.published
            };
            let reached = last.prefixes.iter().map(|id| (*id, before.at));
            before.prefixes.extend(reached);
            last.before = Some(before);
        }
    }
}

#[inline]
fn append_id(event: &Event<'_>, out: &mut Vec<u8>) {
    match event.id() {
        Some(id) => out.extend_from_slice(&id),
        None => out.extend_from_slice(event.name().as_bytes()),
    }
}
