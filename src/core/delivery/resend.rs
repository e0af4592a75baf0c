//! Decides what a publisher of stored rows sends again after a failed delivery, and how.
//!
//! A new producer continues with the oldest unacknowledged row. The worker rereads those rows from
//! the WAL; here they are kept in memory. Together with the quarantined events that are not staged
//! yet, they are limited to the in-flight window's size in bytes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::core::delivery::driver::{DeliveryFault, Driver};
use crate::core::delivery::quarantine::{Disposition, Quarantine, QuarantinedEvent};
use crate::core::mapping::routing::UnpublishableEvent;
use crate::core::mapping::row::RowFormat;
use crate::core::wal::event_position::EventPosition;

pub struct QueuedRow {
    pub format: Arc<RowFormat>,
    pub values: Vec<Option<Vec<u8>>>,
}

impl QueuedRow {
    /// Returns the memory that the values occupy.
    fn bytes(&self) -> usize {
        size_of_val(&*self.values) + self.values.iter().flatten().map(Vec::len).sum::<usize>()
    }
}

/// What the publisher must do after an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterError {
    /// Create a new producer, call [`Resend::replace_driver`], and continue.
    Resend,
    /// Abort the Kafka transaction, and fail. Consumers of committed records would otherwise wait
    /// until it times out.
    Abort,
    Fail,
}

/// The publisher's state that survives the replacement of its producer.
///
/// The caller adds rows to `pending`, and repeats these steps until none is left:
///
/// 1. If [`Resend::must_drain`], it waits for all acknowledgements, and stages [`Resend::drained`].
/// 2. It submits [`Resend::next_row`] to the driver, and counts it in `rows`.
/// 3. It returns the row through [`Resend::submitted`] or [`Resend::not_submitted`].
///
/// It passes a [`DeliveryFault`] to [`Resend::delivery_failed`], and follows [`Resend::after_error`].
#[derive(Default)]
pub struct Resend {
    /// The number of rows that were sent or parked. A row keeps its number when it is sent again.
    pub rows: u64,
    /// The rows that the current producer has not been given.
    pub pending: VecDeque<QueuedRow>,
    /// `None` if `on_poison` does not apply.
    pub quarantined: Option<QuarantinedRows>,
    /// The rows given to the current producer, from the oldest unacknowledged one on, each with its
    /// event if that was quarantined.
    sent: VecDeque<(QueuedRow, Option<Arc<QuarantinedEvent>>)>,
    sent_bytes: usize,
    /// Whether a delivery has failed in a way that a new producer can recover from.
    is_needed: bool,
    /// The events that the broker has rejected and to which `on_poison` applies.
    rejected: Vec<UnpublishableEvent>,
    batch_limits: BTreeMap<String, usize>,
    /// Rows up to this number are sent one at a time, to find the event that made a batch fail.
    one_by_one_until: u64,
}

impl Resend {
    /// Returns the number of leading rows that have all been acknowledged.
    pub fn acknowledged(&self, driver: &Driver) -> u64 {
        let oldest = driver.progress().front();
        oldest.map_or(self.rows, |oldest| u64::from(oldest.place.commit_lsn) - 1)
    }

    /// Returns whether all rows in flight must be acknowledged now: because memory exceeds the
    /// in-flight window, or because the caller `flushes` and no row is pending.
    pub fn must_drain(
        &mut self,
        driver: &Driver,
        (window_events, window_bytes): (usize, usize),
        flushes: bool,
    ) -> bool {
        self.forget_acknowledged(driver);
        let (events, bytes) = (self.quarantined.as_ref())
            .map_or((0, 0), |rows| (rows.unstaged.len(), rows.unstaged_bytes));
        let is_full = events >= window_events || self.sent_bytes + bytes > window_bytes;
        is_full || flushes && self.pending.is_empty()
    }

    /// Frees the acknowledged rows, and returns the quarantined ones for the caller to stage.
    pub fn drained(&mut self, driver: &Driver) -> Option<&mut QuarantinedRows> {
        self.forget_acknowledged(driver);
        self.quarantined.as_mut()
    }

    /// Takes the row to submit next, and resumes batching if it is past those of a rejected batch.
    pub fn next_row(&mut self, driver: &mut Driver) -> Option<QueuedRow> {
        let row = self.pending.pop_front()?;
        if self.rows >= self.one_by_one_until {
            driver.window.resume_batching();
        }
        Some(row)
    }

    /// Keeps a row that was sent or parked, until it and all earlier rows are acknowledged.
    pub fn submitted(
        &mut self,
        driver: &mut Driver,
        row: QueuedRow,
        quarantined: Option<Arc<QuarantinedEvent>>,
    ) {
        // The copy is kept with its row, so the driver can free its own.
        if let Some(event) = &quarantined {
            driver.quarantine.mark_staged(event.place);
        }
        self.sent_bytes += row.bytes();
        self.sent.push_back((row, quarantined));
    }

    /// Requeues a row that could not be submitted, unless the error was its own.
    pub fn not_submitted(&mut self, driver: &Driver, row: QueuedRow) {
        // After a failed delivery, the fault lies with an earlier row.
        if driver.has_failed() {
            self.pending.push_front(row);
        }
    }

    /// Records what the next producer has to do differently. `rejected_size` has the topic that has
    /// rejected a batch for its size, and the limit that its batches had.
    pub fn delivery_failed(
        &mut self,
        driver: &Driver,
        fault: &DeliveryFault,
        rejected_size: Option<(&str, usize)>,
    ) {
        match (fault, rejected_size) {
            (DeliveryFault::ToSetAside(poison), _) if self.quarantined.is_some() => {
                self.rejected.push((**poison).clone())
            }
            // Repeated halving ends with batches that fit, or with a single event that does not.
            (DeliveryFault::Batch(_), Some((topic, limit))) => {
                let rejected = limit.min(driver.progress().in_flight_bytes());
                self.batch_limits.insert(topic.to_owned(), rejected / 2);
            }
            (DeliveryFault::Batch(_), None) => self.one_by_one_until = self.rows,
            _ => return,
        }
        self.is_needed = true;
    }

    /// Decides how to continue. `has_fenced` is whether the producer can have a Kafka transaction open.
    pub fn after_error(&self, driver: &Driver, has_fenced: bool) -> AfterError {
        if self.is_needed {
            AfterError::Resend
        } else if driver.has_failed() && has_fenced {
            AfterError::Abort
        } else {
            AfterError::Fail
        }
    }

    /// Replaces the driver, and requeues the rows from the oldest unacknowledged one on. The caller
    /// must then apply [`Resend::batch_limits`] to its producer, and call [`Resend::restore_quarantine`].
    pub fn replace_driver(&mut self, driver: &mut Driver, mut new: Driver) {
        self.forget_acknowledged(driver);
        self.rows = self.acknowledged(driver);
        self.sent_bytes = 0;
        self.is_needed = false;
        while let Some((row, _)) = self.sent.pop_back() {
            self.pending.push_front(row);
        }
        new.router.schemas = std::mem::take(&mut driver.router.schemas);
        for (topic, bytes) in &self.batch_limits {
            new.limit_batches(topic, *bytes);
        }
        if self.one_by_one_until > self.rows {
            new.window.send_one_by_one();
        }
        *driver = new;
    }

    /// Returns the batch size for each topic that has rejected larger batches.
    pub fn batch_limits(&self) -> &BTreeMap<String, usize> {
        &self.batch_limits
    }

    /// Gives a new driver the quarantine that the database has `stored`, and what was added since.
    pub fn restore_quarantine(&self, driver: &mut Driver, mut stored: Quarantine) {
        for event in self.quarantined.iter().flat_map(QuarantinedRows::events) {
            match event.way {
                Disposition::Parked => {
                    stored.record_parked(event.table, event.key.clone(), event.bytes)
                }
                Disposition::DeadLetter => {
                    stored.record_dead_letter(event.commit_time_micros, event.bytes)
                }
            }
        }
        for event in &self.rejected {
            stored.record_rejection(event.place, event.event_id.clone(), event.why.to_string());
        }
        driver.quarantine = stored;
    }

    fn forget_acknowledged(&mut self, driver: &Driver) {
        let unacknowledged = (self.rows - self.acknowledged(driver)) as usize;
        for (row, event) in self.sent.drain(..self.sent.len() - unacknowledged) {
            self.sent_bytes -= row.bytes();
            if let (Some(event), Some(quarantined)) = (event, &mut self.quarantined) {
                quarantined.add(event);
            }
        }
    }
}

/// The parked events and dead letters among the acknowledged rows, in row order, until they are
/// committed. Like the worker's, they are staged in the database whenever they fill the in-flight window.
#[derive(Default)]
pub struct QuarantinedRows {
    /// The events whose copies are no longer in memory.
    staged: Vec<Arc<QuarantinedEvent>>,
    unstaged: Vec<Arc<QuarantinedEvent>>,
    unstaged_bytes: usize,
    /// The numbers of the rows that became dead letters, in ascending order.
    dead_letter_rows: Vec<u64>,
}

impl QuarantinedRows {
    fn add(&mut self, mut event: Arc<QuarantinedEvent>) {
        if event.way == Disposition::DeadLetter {
            self.dead_letter_rows.push(event.place.commit_lsn.into());
        }
        // A row number is not an LSN, so store an event position that no streamed event can have.
        Arc::make_mut(&mut event).place = EventPosition {
            commit_lsn: 0.into(),
            ordinal: 0,
        };
        self.unstaged_bytes += event.bytes as usize;
        self.unstaged.push(event);
    }

    /// Returns all events. Those that are staged have no `messages`.
    pub fn events(&self) -> impl Iterator<Item = &QuarantinedEvent> {
        self.staged.iter().chain(&self.unstaged).map(Arc::as_ref)
    }

    /// Returns whether the row with this number, counted from 1, became a dead letter.
    pub fn is_dead_letter(&self, row: u64) -> bool {
        self.dead_letter_rows.binary_search(&row).is_ok()
    }

    /// Returns the events that exist only in memory.
    pub fn unstaged(&self) -> &[Arc<QuarantinedEvent>] {
        &self.unstaged
    }

    /// Frees the copies of the [`QuarantinedRows::unstaged`] events.
    pub fn mark_staged(&mut self) {
        self.unstaged_bytes = 0;
        for mut event in self.unstaged.drain(..) {
            Arc::make_mut(&mut event).messages = None;
            self.staged.push(event);
        }
    }
}
