//! Counts a session's events, continuing from the totals of the process, and logs the unusual ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use super::blocked::{Unacknowledged, id_of};
use super::spans::Spans;
use crate::config::Config;
use crate::core::driver::{IgnoreReason, Report};
use crate::core::hazards::Hazard;
use crate::core::plural::{counted, counted_as};
use crate::core::progress::{InFlight, Seq};
use crate::core::quarantine::{Disposition, QuarantinedEvent};
use crate::core::record::Record;
use crate::core::session_state::SessionState;
use crate::core::{EventPosition, quote};
use crate::output::Throttle;
use crate::postgres::time::postgres_micros;
use crate::worker::carry_over::CarryOver;
use crate::worker::observe::status::{EntryCounts, EventCounts, LAST_EVENTS, SharedStatus};
use crate::worker::position_writer::notes::SessionNotes;

#[derive(Default)]
pub(crate) struct Counters {
    pub status: SharedStatus,
    pub notes: Arc<Mutex<SessionNotes>>,
    pub unacknowledged: Unacknowledged,
    /// The last event that any session of this process gave to the producer.
    published: Option<EventPosition>,
    /// The last event in a committed Kafka transaction, if `in_transactions` is set.
    committed: Option<EventPosition>,
    in_transactions: bool,
    /// The totals when the session began.
    before: EventCounts,
    /// The totals now, except those that the relay counts.
    counts: EventCounts,
    entries: Vec<EntryCounts>,
    /// The index in `entries` of each table, in the relay's order: the existing tables, the
    /// dropped ones, and the prefixes.
    entry_by_index: Vec<usize>,
    entry_by_name: BTreeMap<String, usize>,
    /// The number of events added to the status page since the last tick.
    shown: usize,
    logged_left_to_pollers: u64,
    non_transactional_log: Throttle,
    spans: Option<Spans>,
}

impl Counters {
    pub(crate) fn new(config: &Config, carry: &CarryOver) -> Self {
        let totals = carry.status.snapshot();
        let dropped = config.matches.dropped.iter().map(|dropped| &dropped.table);
        let tables = config.tables.iter().chain(dropped).chain(&config.prefixes);
        let (entry_by_index, entry_by_name) = tables
            .map(|table| {
                let entry = table.entry();
                let index = totals.entries.partition_point(|other| other.name < entry);
                (index, (table.name(), index))
            })
            .unzip();
        Counters {
            status: carry.status.clone(),
            published: carry.published,
            committed: carry.published,
            in_transactions: config.kafka.exactly_once,
            before: totals.counts,
            counts: totals.counts,
            entries: totals.entries,
            entry_by_index,
            entry_by_name,
            spans: carry.span_queue.clone().map(Spans::new),
            ..Self::default()
        }
    }

    /// Returns the totals of the process.
    pub(super) fn totals(&self, state: &SessionState) -> EventCounts {
        let (before, relay) = (&self.before, &state.relay);
        EventCounts {
            ignored: before.ignored + relay.ignored(),
            non_transactional: before.non_transactional + relay.non_transactional_messages(),
            quarantined: before.quarantined + relay.quarantine().counts(),
            unexpanded: before.unexpanded + relay.driver.unexpanded.counts,
            ambiguous_objects: before.ambiguous_objects + relay.driver.ambiguous_objects,
            left_to_pollers: before.left_to_pollers + relay.held_rows,
            ..self.counts
        }
    }

    /// Makes a verification pass due, because a detached partition is often dropped soon.
    pub(super) fn count_detach(&self) {
        self.status.lock().detaches += 1;
    }

    /// Returns the number of events that Kafka has acknowledged in this session.
    pub(super) fn acknowledged_events(&self) -> u64 {
        self.counts.acknowledged - self.before.acknowledged
    }

    /// Returns the last event that counts as a duplicate if the next session publishes it.
    pub(super) fn last_published(&self) -> Option<EventPosition> {
        if self.in_transactions {
            self.committed
        } else {
            self.published
        }
    }

    /// Notes a record that is about to be sent. Returns its id and key if the status page will show it.
    #[inline]
    pub(super) fn sending(
        &mut self,
        seq: Seq,
        record: &Record<'_>,
        is_dead_letter: bool,
    ) -> Option<(String, Vec<u8>)> {
        self.unacknowledged.push(seq, record);
        if let Some(spans) = &mut self.spans {
            spans.sending(record, is_dead_letter);
        }
        (self.shown < LAST_EVENTS).then(|| {
            (
                String::from_utf8_lossy(id_of(record)).into(),
                record.key.into(),
            )
        })
    }

    #[inline]
    pub(super) fn sent(
        &mut self,
        state: &SessionState,
        seq: Seq,
        shown: Option<(String, Vec<u8>)>,
    ) {
        self.counts.published += 1;
        let Some(event) = state.progress().in_flight(seq) else {
            return;
        };
        if let Some(spans) = &mut self.spans {
            spans.sent(event, || state.relay.driver.router.table_name(event.table));
        }
        let entry = &mut self.entries[self.entry_by_index[usize::from(event.table)]];
        entry.published += 1;
        if Some(event.place) <= self.published {
            self.counts.duplicates += 1;
            entry.duplicates += 1;
        } else {
            self.published = Some(event.place);
        }
        if let Some((id, key)) = shown {
            self.shown += 1;
            let router = &state.relay.driver.router;
            (self.status.lock()).show_event(
                router.table_name(event.table),
                id,
                router.shown_key(event.table, &key),
            );
        }
    }

    /// Counts delivery reports that the session state has not applied yet.
    pub(super) fn reported(&mut self, state: &SessionState, reports: &[Report]) {
        let acked = reports.iter().filter_map(|report| match report {
            Report::Acked(seq) => Some(*seq),
            Report::Failed { .. } => None,
        });
        acked
            .clone()
            .for_each(|seq| self.unacknowledged.acknowledged(seq));
        if !reports.is_empty() && !self.in_transactions {
            self.acknowledged(acked.filter_map(|seq| state.progress().in_flight(seq)));
        }
    }

    pub(super) fn acknowledged(&mut self, events: impl Iterator<Item = InFlight>) {
        let now = SystemTime::now();
        let clock = postgres_micros(now);
        for event in events {
            self.counts.acknowledged += 1;
            self.entries[self.entry_by_index[usize::from(event.table)]].acknowledged += 1;
            self.counts.latency.record(clock - event.commit_time_micros);
            self.committed = Some(event.place);
            if let Some(spans) = &mut self.spans {
                spans.acknowledged(event.place, now);
            }
        }
    }

    pub(super) fn quarantined(&mut self, event: &QuarantinedEvent) {
        if let Some(&entry) = self.entry_by_name.get(&event.table_name) {
            match event.way {
                Disposition::Parked => self.entries[entry].parked += 1,
                Disposition::DeadLetter => self.entries[entry].dead_letters += 1,
            }
        }
    }

    #[inline]
    pub(super) fn log_ignored(&mut self, state: &SessionState, reason: IgnoreReason) {
        match reason {
            IgnoreReason::Skipped(place) => {
                let id = state
                    .relay
                    .driver
                    .router
                    .skipped_id(place)
                    .unwrap_or_default();
                tracing::warn!(%place, "event {} is not published, because an operator has skipped it", quote::value(id))
            }
            IgnoreReason::NonTransactional { table, lsn }
                if self.non_transactional_log.allows("") =>
            {
                tracing::warn!(
                    table = state.relay.driver.router.table_name(table),
                    %lsn,
                    so_far = state.relay.non_transactional_messages(),
                    "a non-transactional message was not published, because it would survive a rollback; pass true as the first argument of pg_logical_emit_message"
                )
            }
            _ => {}
        }
    }

    /// Counts the hazards since the previous call, and logs each that is new in this process.
    pub(super) fn take_hazards(&self, state: &mut SessionState) {
        for hazards in [&mut state.relay.driver.hazards, &mut state.streams.hazards] {
            if !hazards.is_empty() {
                self.notes.lock().expired += hazards.count(Hazard::ExpiredTimestamp);
                let warnings = self.status.lock().hazards.add(std::mem::take(hazards));
                for warning in warnings {
                    tracing::warn!("{warning}");
                }
            }
        }
    }

    /// Updates the counts by entry in the status. Logs the payloads that were published as a string,
    /// and the rows that were left to the pollers, since the previous call.
    pub(super) fn tick(&mut self, state: &mut SessionState) {
        self.shown = 0;
        self.status.lock().entries.clone_from(&self.entries);
        for report in state.relay.driver.unexpanded.take_reports() {
            tracing::warn!("{report}");
        }
        let all = state.relay.held_rows;
        let new = all - std::mem::replace(&mut self.logged_left_to_pollers, all);
        if new > 0 {
            tracing::warn!(
                "{} left to the pollers, which must be running: the worker does not publish a row that is inserted during a handback, or with a status that delayed names",
                counted_as(new, "event is", "events are")
            );
        }
    }

    pub(super) fn log_summary(&self, state: &SessionState) {
        let ignored = state.relay.ignored();
        let quarantined = state.relay.quarantine().counts();
        let some = |count: u64| (count > 0).then_some(count);
        let published = self.counts.published - self.before.published;
        let repeated = self.counts.duplicates - self.before.duplicates;
        let duplicates = match repeated {
            0 => String::new(),
            count => format!(", including {}", counted(count, "duplicate")),
        };
        let of_pollers = match ignored.pollers {
            0 => String::new(),
            rows => format!(", and left {} to the pollers", counted(rows, "row")),
        };
        tracing::info!(
            published,
            acknowledged = self.acknowledged_events(),
            repeated,
            undelivered = state.progress().in_flight_events(),
            position = %state.flush.position(),
            ignored_updates = some(ignored.updates),
            ignored_deletes = some(ignored.deletes),
            ignored_truncates = some(ignored.truncates),
            ignored_other_tables = some(ignored.other_tables),
            non_transactional_messages = some(state.relay.non_transactional_messages()),
            skipped = some(ignored.skipped),
            parked = some(quarantined.parked),
            dead_letters = some(quarantined.dead_letters),
            ignored_of_pollers = some(ignored.pollers),
            passed_over = some(ignored.passed_over),
            "replication session ended: it published {}{duplicates}{of_pollers}",
            counted(published, "event")
        );
    }
}
