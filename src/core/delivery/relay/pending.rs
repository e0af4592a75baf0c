//! Keeps the event at which the stream has stopped, so that it can be submitted again.

use std::sync::Arc;

use crate::core::delivery::driver::Outcome;
use crate::core::mapping::row::{Event, EventOrigin, RawRow, RowFormat};
use crate::core::wal::pgoutput::{self, Message};

/// The reason why a pending event cannot be sent yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// The event needs the partition count of this topic.
    Topic(String),
    /// The event needs a schema of this subject.
    Schema(String),
    /// The event must wait until an earlier record in this partition is acknowledged.
    Partition { topic: String, partition: i32 },
}

/// An event that had to wait or was unpublishable when it was first submitted.
pub(super) struct PendingEvent {
    pub(super) format: Arc<RowFormat>,
    pub(super) origin: EventOrigin,
    /// A copy of the event's Insert message. It is empty for an unpublishable event, which may be
    /// of any size.
    pub message: Vec<u8>,
    pub state: PendingState,
}

impl PendingEvent {
    #[cold]
    pub(super) fn new(
        format: &Arc<RowFormat>,
        origin: EventOrigin,
        insert: &[u8],
        state: PendingState,
    ) -> Self {
        let message = if state == PendingState::Unpublishable {
            Vec::new()
        } else {
            insert.to_vec()
        };
        PendingEvent {
            format: Arc::clone(format),
            origin,
            message,
            state,
        }
    }
}

#[derive(PartialEq)]
pub(super) enum PendingState {
    Waits(Wait),
    /// The event is unpublishable, so the stream cannot continue past it.
    Unpublishable,
    /// The outcome is final. The message is only kept because its record borrows from it.
    Settled,
}

impl PendingState {
    /// Returns the state of an event whose outcome is not final.
    #[cold]
    pub(super) fn of(outcome: &Outcome<'_>) -> Self {
        PendingState::Waits(match outcome {
            Outcome::NeedsTopic(topic) => Wait::Topic(topic.clone()),
            Outcome::NeedsSchema(request) => Wait::Schema(request.name.subject.clone()),
            &Outcome::Blocked { topic, partition } => Wait::Partition {
                topic: topic.to_owned(),
                partition,
            },
            _ => return PendingState::Unpublishable,
        })
    }
}

/// Returns the event in an Insert message that has been checked before.
pub(super) fn event_in<'a>(
    format: &'a RowFormat,
    message: &'a [u8],
    origin: EventOrigin,
) -> Event<'a> {
    let Ok(Message::Insert { new, .. }) = pgoutput::decode(message) else {
        panic!("the event at {} has no Insert message", origin.place);
    };
    Event::new(format, RawRow::Tuple(new), origin).expect("the row was checked when it was read")
}
