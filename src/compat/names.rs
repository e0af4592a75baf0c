//! Deprecated aliases for the modules, types, constants, functions and methods of the core that have been renamed.

use std::sync::Arc;
use std::time::Duration;

use crate::core::event_position::{EventPosition, Lsn, RowPosition};
use crate::core::explanation::Explanation;
use crate::core::flush::Flush;
use crate::core::outbox::{self, ColumnName, Mapping, OutboxEvent, SharedOwnership};
use crate::core::published::{LastPublished, ReplayFilter};
use crate::core::quarantine::{Quarantine, QuarantinedEvent};
use crate::core::relay::{Relay, Wait};
use crate::core::router::TopicMetadata;
use crate::core::routing::UnpublishableEvent;
use crate::core::session_state::{SessionAction, SessionLimits, SessionState};
use crate::core::start_check::{
    self, Checkpoint, Facts, Persisted, Server, Slot, Start, StartError,
};
use crate::core::startup::{Claim, Startup};
use crate::core::topics::TopicPattern;

#[deprecated(note = "renamed to `quarantine`")]
pub mod aside {
    use crate::core::quarantine;
    pub use crate::core::quarantine::{Counts, Limit};

    #[deprecated(note = "renamed to `quarantine::QuarantinedEvent`")]
    pub type Aside = quarantine::QuarantinedEvent;
    #[deprecated(note = "renamed to `quarantine::Quarantine`")]
    pub type Asides = quarantine::Quarantine;
    #[deprecated(note = "renamed to `quarantine::QuarantineFull`")]
    pub type NoRoom = quarantine::QuarantineFull;
    #[deprecated(note = "renamed to `quarantine::Disposition`")]
    pub type Way = quarantine::Disposition;
}

#[deprecated(note = "renamed to `dead_letter`")]
pub mod letter {
    pub use crate::core::dead_letter::{KEPT, KEY, LSN, REASON, TABLE, TOPIC};
}

#[deprecated(note = "renamed to `startup`")]
pub mod opening {
    use crate::core::startup;
    pub use crate::core::startup::Step;

    #[deprecated(note = "renamed to `startup::Startup`")]
    pub type Opening<C> = startup::Startup<C>;
    #[deprecated(note = "renamed to `startup::Claim`")]
    pub type Taken = startup::Claim;
}

#[deprecated(note = "renamed to `session_state`")]
pub mod line {
    pub use crate::core::driver::{DeliveryError, Report};
    pub use crate::core::session_state::Advance;
    use crate::core::{driver, session_state};

    #[deprecated(note = "renamed to `driver::DeliveryFault`")]
    pub type Fault = driver::DeliveryFault;
    #[deprecated(note = "renamed to `session_state::SessionAction`")]
    pub type Act = session_state::SessionAction;
    #[deprecated(note = "renamed to `session_state::SessionLimits`")]
    pub type Bounds = session_state::SessionLimits;
    #[deprecated(note = "renamed to `session_state::SessionSummary`")]
    pub type Ended = session_state::SessionSummary;
    #[deprecated(note = "renamed to `session_state::SessionState`")]
    pub type Line = session_state::SessionState;
    #[deprecated(note = "renamed to `session_state::SessionTimeout`")]
    pub type Lost = session_state::SessionTimeout;
    #[deprecated(note = "renamed to `session_state::StatusUpdate`")]
    pub type Status = session_state::StatusUpdate;
    #[deprecated(note = "renamed to `session_state::PositionWrite`")]
    pub type Write = session_state::PositionWrite;
}

#[deprecated(note = "renamed to `event_position`")]
pub mod place {
    pub use super::{Place, RowAt};
    pub use crate::core::event_position::Lsn;
}

#[deprecated(note = "renamed to `explanation`")]
pub mod why {
    pub use super::Why;
}

#[deprecated(note = "renamed to `Format`")]
pub type Form = crate::core::convert::Format;
#[deprecated(note = "renamed to `Checkpoint`")]
pub type Held = Checkpoint;
#[deprecated(note = "renamed to `StartError`")]
pub type NoStart = StartError;
#[deprecated(note = "renamed to `ReplayFilter`")]
pub type Passing = ReplayFilter;
#[deprecated(note = "renamed to `EventPosition`")]
pub type Place = EventPosition;
#[deprecated(note = "renamed to `UnpublishableEvent`")]
pub type Poison = UnpublishableEvent;
#[deprecated(note = "renamed to `LastPublished`")]
pub type Published = LastPublished;
#[deprecated(note = "renamed to `RowPosition`")]
pub type RowAt = RowPosition;
#[deprecated(note = "renamed to `SharedOwnership`")]
pub type Shared = SharedOwnership;
#[deprecated(note = "renamed to `TopicMetadata`")]
pub type TopicName = TopicMetadata;
#[deprecated(note = "renamed to `Explanation`")]
pub type Why = Explanation;

#[deprecated(note = "renamed to `STREAM_OWNED`")]
pub const OURS: &str = outbox::STREAM_OWNED;
#[deprecated(note = "renamed to `HELD_FOR_POLLERS`")]
pub const HELD: &str = outbox::HELD_FOR_POLLERS;

#[deprecated(note = "renamed to `check_start`")]
pub fn judge(facts: &Facts<'_>) -> Result<Start, StartError> {
    start_check::check_start(facts)
}

impl Checkpoint {
    #[deprecated(note = "renamed to `empty`")]
    pub fn nothing() -> Self {
        Self::empty()
    }
}

impl Explanation {
    #[deprecated(note = "renamed to `hint`")]
    pub fn remedy(&self) -> Option<&str> {
        self.hint()
    }
}

impl Flush {
    #[deprecated(note = "renamed to `confirmed_flush_lsn`")]
    pub fn tellable(&self) -> Lsn {
        self.confirmed_flush_lsn()
    }
}

impl OutboxEvent<'_> {
    #[deprecated(note = "renamed to `first_non_utf8_column`")]
    pub fn no_text<'a>(&self, mapping: &'a Mapping) -> Option<&'a ColumnName> {
        self.first_non_utf8_column(mapping)
    }
}

impl Quarantine {
    #[deprecated(note = "renamed to `record_parked`")]
    pub fn remember(&mut self, table: u32, key: Option<Vec<u8>>, bytes: u64) {
        self.record_parked(table, key, bytes);
    }

    #[deprecated(note = "renamed to `record_dead_letter`")]
    pub fn remember_letter(&mut self, commit_time_micros: i64, bytes: u64) {
        self.record_dead_letter(commit_time_micros, bytes);
    }

    #[deprecated(note = "renamed to `record_rejection`")]
    pub fn remember_refused(&mut self, place: EventPosition, event_id: String, why: String) {
        self.record_rejection(place, event_id, why);
    }

    #[deprecated(note = "renamed to `events_before`")]
    pub fn passed(&self, position: Lsn) -> Vec<Arc<QuarantinedEvent>> {
        self.events_before(position)
    }

    #[deprecated(note = "renamed to `last_lsn_to_persist`")]
    pub fn last_to_keep(&self, position: Lsn) -> Option<Lsn> {
        self.last_lsn_to_persist(position)
    }

    #[deprecated(note = "renamed to `last_persisted_lsn`")]
    pub fn kept(&self) -> Option<Lsn> {
        self.last_persisted_lsn()
    }

    #[deprecated(note = "renamed to `parked_count`")]
    pub fn waiting(&self) -> u64 {
        self.parked_count()
    }
}

impl Relay {
    #[deprecated(note = "renamed to `set_quarantine`")]
    pub fn remember(&mut self, quarantine: Quarantine) {
        self.set_quarantine(quarantine);
    }

    #[deprecated(note = "renamed to `quarantine`")]
    pub fn asides(&self) -> &Quarantine {
        self.quarantine()
    }

    #[deprecated(note = "renamed to `set_replay_filter`")]
    pub fn pass_over(&mut self, filter: ReplayFilter) {
        self.set_replay_filter(filter);
    }

    #[deprecated(note = "renamed to `track_last_published`")]
    pub fn remember_last(&mut self, timeline: u32, kept: Option<Lsn>) {
        self.track_last_published(timeline, kept);
    }

    #[deprecated(note = "renamed to `is_mid_transaction`")]
    pub fn is_amid_events(&self) -> bool {
        self.is_mid_transaction()
    }

    #[deprecated(note = "renamed to `waiting_for`")]
    pub fn waits(&self) -> Option<&Wait> {
        self.waiting_for()
    }
}

impl ReplayFilter {
    #[deprecated(note = "renamed to `mark_handled`")]
    pub fn dealt_with(&mut self, row: RowPosition) {
        self.mark_handled(row);
    }
}

impl Server {
    #[deprecated(note = "renamed to `check_start`")]
    pub fn judge(
        &self,
        slot_name: &str,
        slot: Option<&Slot>,
        row: Option<Persisted<'_>>,
        checkpoints: &[Checkpoint],
    ) -> Result<Start, StartError> {
        self.check_start(slot_name, slot, row, checkpoints)
    }
}

impl SessionState {
    #[deprecated(note = "renamed to `set_checkpoint`")]
    pub fn bear_witness(&mut self, record: Checkpoint) {
        self.set_checkpoint(record);
    }

    #[deprecated(note = "renamed to `send_one_by_one`")]
    pub fn go_one_by_one(&mut self) {
        self.send_one_by_one();
    }

    #[deprecated(note = "renamed to `next_action`")]
    pub fn next_act(&mut self, now: Duration) -> SessionAction {
        self.next_action(now)
    }

    #[deprecated(note = "renamed to `reset_silence`")]
    pub fn heard(&mut self, now: Duration) {
        self.reset_silence(now);
    }
}

impl Slot {
    #[deprecated(note = "renamed to `kind_mismatch_hint`")]
    pub fn right_kind(&self, database: &str) -> String {
        self.kind_mismatch_hint(database)
    }

    #[deprecated(note = "renamed to `kind_mismatch`")]
    pub fn wrong_kind(&self, name: &str, database: &str) -> Option<String> {
        self.kind_mismatch(name, database)
    }
}

impl<C> Startup<C> {
    #[deprecated(note = "renamed to `stream_started`")]
    pub fn streams(&mut self, walsender: i32) {
        self.stream_started(walsender);
    }

    #[deprecated(note = "renamed to `observed_server`")]
    pub fn here(&self) -> &Server {
        self.observed_server()
    }

    #[deprecated(note = "renamed to `claimed`")]
    pub fn taken(&mut self, epoch: i64, instance: String, kept: Option<Lsn>) -> Claim {
        self.claimed(epoch, instance, kept)
    }

    #[deprecated(note = "renamed to `session_state`")]
    pub fn line(&self, relay: Relay, claim: Claim, limits: SessionLimits) -> SessionState {
        self.session_state(relay, claim, limits)
    }
}

impl TopicPattern {
    #[deprecated(note = "renamed to `may_route_to`")]
    pub fn may_be(&self, topic: &str) -> bool {
        self.may_route_to(topic)
    }
}
