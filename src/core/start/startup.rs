//! The sequence of reads, checks and claims that precedes a streaming session.
//!
//! The worker and the simulator (`tests/sim`) do the I/O and ask [`Startup`] for each next step.
//! Another worker, an operator or a failover can intervene between any two steps.

use crate::core::delivery::acknowledged::AcknowledgedPrefix;
use crate::core::delivery::flush::Flush;
use crate::core::delivery::relay::Relay;
use crate::core::delivery::session_state::{SessionLimits, SessionState, SessionSummary};
use crate::core::start::start_check::{
    Checkpoint, Persisted, Server, Slot, Start, StartError, System,
};
use crate::core::wal::event_position::{EventPosition, Lsn};

/// The next action that the caller of [`Startup::next_step`] must perform. Where a step has a
/// result, its description names the [`Startup`] method that receives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Read the id of the latest operator decision, and call [`Startup::decided`].
    Decision,
    /// Read the slot's row in `pg_replication_slots`, and call [`Startup::slot`].
    Slot,
    /// Read the position row, and call [`Startup::row`].
    Row,
    /// Check that the stored state allows streaming: the slot is not sealed, pollers do not own the
    /// outbox, and no refusal is recorded.
    Allowed,
    /// Read the server's identity and timeline history, and call [`Startup::server`].
    Server,
    /// Check that the publication and its tables still match the recorded publication definition.
    Publication,
    /// Create this session's producer, and load the partition counts that the partitioner uses.
    Kafka,
    /// Read the witness record, and call [`Startup::witness`].
    Witness,
    /// Run `IDENTIFY_SYSTEM`, and call [`Startup::system`].
    System,
    /// Start replication at the position of [`Startup::start`], and call
    /// [`Startup::stream_started`].
    Stream,
    /// Fence the previous transactional producer for this slot, which aborts its open Kafka
    /// transaction.
    Fence,
    /// Claim the position row with the start position and an epoch above [`Startup::known_epoch`],
    /// and call [`Startup::claimed`].
    Take,
    /// Publish the parked events that an operator has asked to retry.
    Parked,
    /// Load the events that are still parked, and the recent dead letters.
    SetAside,
    /// Begin the streaming session with [`Startup::session_state`].
    Begin,
}

/// The steps of a startup, in order.
const STEPS: [Step; 19] = [
    // This comes first, so that no operator decision goes unnoticed between the first read and a
    // refusal.
    Step::Decision,
    // The slot is read before the position row, because any LSN that it has confirmed was persisted
    // earlier.
    Step::Slot,
    Step::Row,
    // This follows the position row, because a cutover or handback increments the row's epoch.
    Step::Allowed,
    Step::Server,
    Step::Publication,
    Step::Kafka,
    // The witness record is also read before the position row, which another worker may have
    // advanced meanwhile.
    Step::Witness,
    Step::Row,
    Step::System,
    Step::Stream,
    // Only the worker that holds the slot may fence. After that no Kafka transaction is open, so
    // the witness record reflects the last committed one.
    Step::Fence,
    Step::Witness,
    // This worker now holds the slot. Read both again, in case they changed before it acquired the
    // slot.
    Step::Slot,
    Step::Row,
    // The new epoch prevents the previous worker from advancing the position.
    Step::Take,
    // Retried events must precede newer events of their keys, and those keys must no longer be
    // loaded as parked.
    Step::Parked,
    Step::SetAside,
    Step::Begin,
];

/// Orders the steps that precede a streaming session, and carries state from one session to the
/// next.
///
/// For each attempt, call [`Startup::begin`] and then [`Startup::next_step`] in a loop. Perform
/// each [`Step`] and pass its result to the method that the step names, until [`Step::Begin`]. Any
/// error ends the attempt. When the session is over, call [`Startup::ended`] and reuse the same
/// value for the next attempt.
///
/// `C` is the caller's description of a change to the publication: see [`Startup::changed`].
///
/// ```
/// use outbox_tailer::core::Lsn;
/// use outbox_tailer::core::start_check::{Persisted, Server, Slot, StartError, System};
/// use outbox_tailer::core::startup::{Startup, Step};
///
/// // A real caller reads these from PostgreSQL at each step.
/// let position = Lsn::from(100);
/// let system = System { identifier: "7".into(), timeline: 1, wal_end: Lsn::from(200) };
/// let row = Persisted { system_identifier: "7", timeline: 1, position, epoch: 1, instance: "a" };
/// let mut slot = Slot {
///     plugin: Some("pgoutput".into()),
///     slot_type: "logical".into(),
///     database: Some("shop".into()),
///     temporary: false,
///     two_phase: false,
///     active_pid: None,
///     holder: None,
///     wal_status: Some("reserved".into()),
///     invalidation_reason: None,
///     confirmed: Some(position),
/// };
///
/// let mut startup = Startup::<()>::new("outbox", false);
/// let mut claim = None;
/// startup.begin();
/// loop {
///     match startup.next_step()? {
///         Step::Decision => startup.decided(0, false),
///         Step::Slot => startup.slot(Some(slot.clone()))?,
///         Step::Row => startup.row(Some(row))?,
///         Step::Server => startup.server(Server::new("shop".into(), system.clone(), vec![])),
///         Step::Witness => startup.witness(None),
///         Step::System => startup.system(system.clone()),
///         Step::Stream => {
///             // START_REPLICATION makes the slot active for the walsender's PID.
///             slot.active_pid = Some(42);
///             startup.stream_started(42);
///         }
///         Step::Take => claim = Some(startup.claimed(2, "b".into(), None)),
///         Step::Begin => break,
///         _ => {} // The other steps have no result to pass in.
///     }
/// }
/// assert_eq!(claim.unwrap().flush.position(), position);
/// # Ok::<(), StartError>(())
/// ```
#[derive(Debug)]
pub struct Startup<C> {
    slot_name: String,
    has_witness: bool,
    /// Whether events are published in Kafka transactions (`delivery = "exactly_once"`).
    fences: bool,
    /// The checkpoint of this worker's previous streaming session.
    last_checkpoint: Option<Checkpoint>,
    /// The last event that might have caused a rejection. Sessions send the events up to it one by
    /// one. It outlasts another worker's session, so that two workers in turn still find the event.
    last_suspect: Option<EventPosition>,
    /// The events that the very next session may omit.
    prefix: Option<AcknowledgedPrefix>,
    /// The id of the latest operator decision when the most recent startup began.
    decision: Option<i64>,
    /// The publication change that ended the previous session, if any. It remains in effect even if
    /// the next startup no longer detects it, until an operator decides or another worker claims
    /// the position row.
    pub changed: Option<C>,
    observed: Observations,
}

/// The results that the current startup has collected so far.
#[derive(Debug)]
struct Observations {
    steps: usize,
    slot: Option<Slot>,
    row: Option<OwnedPositionRow>,
    server: Server,
    /// This worker's own checkpoint, if any, followed by the witness record's.
    checkpoints: Vec<Checkpoint>,
    /// The PID of the walsender, once replication has started.
    walsender: Option<i32>,
    start: Start,
}

/// An owned copy of the position row that [`Persisted`] borrows.
#[derive(Debug)]
struct OwnedPositionRow {
    system_identifier: String,
    timeline: u32,
    position: Lsn,
    epoch: i64,
    instance: String,
}

/// The initial state of a session whose worker has claimed the position row.
#[derive(Debug)]
pub struct Claim {
    /// The first witness record of the session.
    pub record: Checkpoint,
    pub flush: Flush,
    prefix: Option<AcknowledgedPrefix>,
}

impl Observations {
    fn new(checkpoints: Vec<Checkpoint>) -> Self {
        let zero = Lsn::from(0);
        let system = System {
            identifier: String::new(),
            timeline: 0,
            wal_end: zero,
        };
        Observations {
            steps: 0,
            slot: None,
            row: None,
            server: Server {
                database: String::new(),
                system,
                history: Vec::new(),
            },
            checkpoints,
            walsender: None,
            start: Start {
                from: zero,
                phantom: None,
                passing: None,
            },
        }
    }
}

impl<C> Startup<C> {
    pub fn new(slot_name: &str, has_witness: bool) -> Self {
        Startup {
            slot_name: slot_name.to_owned(),
            has_witness,
            fences: false,
            last_checkpoint: None,
            last_suspect: None,
            prefix: None,
            decision: None,
            changed: None,
            observed: Observations::new(Vec::new()),
        }
    }

    /// Sets whether events are published in Kafka transactions, in which case startup fences the
    /// previous producer.
    pub fn fencing(self, fences: bool) -> Self {
        Startup { fences, ..self }
    }

    /// Begins a new startup attempt, discarding everything that the previous attempt read.
    pub fn begin(&mut self) {
        self.observed = Observations::new(self.last_checkpoint.iter().cloned().collect());
    }

    /// Returns the next step, or the reason why the stream cannot start. The start check runs
    /// before the slot is acquired, and again before the position row is claimed.
    pub fn next_step(&mut self) -> Result<Step, StartError> {
        let holds_slot = self.observed.walsender.is_some();
        while !self.fences
            && holds_slot
            && matches!(
                STEPS.get(self.observed.steps),
                Some(Step::Fence | Step::Witness)
            )
        {
            self.observed.steps += 1;
        }
        let step = *STEPS.get(self.observed.steps).unwrap_or(&Step::Begin);
        if matches!(step, Step::Publication | Step::Stream | Step::Take) {
            self.run_start_check()?;
        }
        self.observed.steps += 1;
        Ok(step)
    }

    fn run_start_check(&mut self) -> Result<(), StartError> {
        let observed = &self.observed;
        let row = observed.row.as_ref().map(OwnedPositionRow::persisted);
        let result = observed.server.check_start(
            &self.slot_name,
            observed.slot.as_ref(),
            row,
            &observed.checkpoints,
        );
        let is_witness_pending =
            self.has_witness && !STEPS[..observed.steps].contains(&Step::Witness);
        match result {
            // The witness record might prove that a worker confirmed this LSN, but Kafka is only
            // read later.
            Err(StartError::Ahead(_)) if is_witness_pending => {}
            result => self.observed.start = result?,
        }
        Ok(())
    }

    /// Returns the id of the latest operator decision when this startup began.
    pub fn decision(&self) -> Option<i64> {
        self.decision
    }

    /// Records the id of the latest operator decision. `started_over` means that an operator has
    /// set a new start position since the previous startup.
    pub fn decided(&mut self, newest: i64, started_over: bool) {
        if self
            .decision
            .replace(newest)
            .is_some_and(|before| before != newest)
        {
            self.changed = None;
            self.prefix = None;
        }
        if started_over {
            // The checkpoint belongs to a history that the operator has abandoned.
            self.last_checkpoint = None;
            self.last_suspect = None;
            self.observed.checkpoints.clear();
        }
    }

    /// Records the slot's state. Fails if replication has started and the slot is not active for
    /// this worker's walsender.
    pub fn slot(&mut self, mut now: Option<Slot>) -> Result<(), StartError> {
        if let (Some(slot), Some(walsender)) = (&mut now, self.observed.walsender) {
            if slot.active_pid != Some(walsender) {
                return not_yet(
                    "the SQL connection and the replication connection reached different servers",
                );
            }
            slot.active_pid = None;
        }
        self.observed.slot = now;
        Ok(())
    }

    /// Records the position row. Fails if the row was deleted or claimed since this startup last
    /// read it, or if it advanced after replication started.
    pub fn row(&mut self, now: Option<Persisted<'_>>) -> Result<(), StartError> {
        if let Some(before) = &self.observed.row {
            let unmoved =
                |now: Persisted<'_>| (now.epoch, now.position) == (before.epoch, before.position);
            if self.observed.walsender.is_some() && !now.is_some_and(unmoved) {
                return not_yet(
                    "another worker advanced the position while this worker was starting",
                );
            }
            let Some(now) = now else {
                return not_yet("the position row was deleted while this worker was starting");
            };
            if now.epoch != before.epoch {
                // `init --accept-kafka` also changes the epoch, and the partition counts read
                // earlier would be stale.
                return not_yet(
                    "another worker or a command changed the position row while this worker was starting",
                );
            }
        }
        if let (Some(checkpoint), Some(now)) = (&self.last_checkpoint, now)
            && checkpoint.epoch != now.epoch
        {
            self.changed = None; // another worker has checked the publication since
        }
        self.observed.row = now.map(|row| OwnedPositionRow {
            system_identifier: row.system_identifier.to_owned(),
            timeline: row.timeline,
            position: row.position,
            epoch: row.epoch,
            instance: row.instance.to_owned(),
        });
        Ok(())
    }

    pub fn server(&mut self, server: Server) {
        self.observed.server = server;
    }

    /// Updates the server's identity and WAL end, which has advanced since it was first read.
    pub fn system(&mut self, now: System) {
        self.observed.server.system = now;
    }

    pub fn witness(&mut self, witness: Option<Checkpoint>) {
        self.observed
            .checkpoints
            .truncate(self.last_checkpoint.iter().len()); // replaces a witness record that this startup read earlier
        self.observed.checkpoints.extend(witness);
    }

    /// Records that replication has started. `walsender` is the PID of the server process.
    pub fn stream_started(&mut self, walsender: i32) {
        self.observed.walsender = Some(walsender);
    }

    pub fn observed_server(&self) -> &Server {
        &self.observed.server
    }

    /// Returns the checkpoint of this worker's previous streaming session.
    pub fn last_checkpoint(&self) -> Option<&Checkpoint> {
        self.last_checkpoint.as_ref()
    }

    /// Returns the start position that the most recent start check determined.
    pub fn start(&self) -> &Start {
        &self.observed.start
    }

    /// Returns the highest epoch in any checkpoint. It can exceed the position row's if a failed
    /// primary issued it.
    pub fn known_epoch(&self) -> i64 {
        self.observed
            .checkpoints
            .iter()
            .map(|checkpoint| checkpoint.epoch)
            .max()
            .unwrap_or(0)
    }

    /// Records that this worker has claimed the position row, and returns the session's initial
    /// state.
    ///
    /// `kept` is the commit LSN of the last quarantined event that is stored in the database before
    /// the start position. The new checkpoint vouches for that position after a failover, even if
    /// no session follows, so it must include `kept`.
    pub fn claimed(&mut self, epoch: i64, instance: String, kept: Option<Lsn>) -> Claim {
        let prefix = self.prefix.take().filter(|_| self.follows_own_session());
        let Observations {
            server,
            checkpoints,
            start,
            ..
        } = &self.observed;
        let remembered = checkpoints.iter().map(|checkpoint| &checkpoint.history[..]);
        let remembered = remembered.max_by_key(|history| history.len());
        let position = start.from;
        // An event at or after the start position belongs to a history that was lost.
        let known = checkpoints
            .iter()
            .filter_map(|checkpoint| checkpoint.set_aside)
            .filter(|lsn| *lsn < position)
            .max();
        let record = Checkpoint {
            system_identifier: server.system.identifier.clone(),
            timeline: server.system.timeline,
            history: server.history_with(remembered.unwrap_or_default()),
            lsn: position,
            requested: None,
            epoch,
            instance,
            set_aside: known.max(kept),
            published: self
                .observed
                .checkpoints
                .iter()
                .rev()
                .find_map(|checkpoint| checkpoint.published.clone()),
        };
        self.last_checkpoint = Some(Checkpoint {
            requested: Some(position),
            published: None,
            ..record.clone()
        });
        // The witness record must have the new epoch before any LSN is confirmed to the slot.
        let witnessed = self.has_witness.then_some(Lsn::from(0));
        Claim {
            record,
            flush: Flush::new(position, witnessed),
            prefix,
        }
    }

    /// Returns whether this worker was the last to claim the position row, and did so on the
    /// server's current timeline.
    fn follows_own_session(&self) -> bool {
        let (Some(last), Some(row)) = (&self.last_checkpoint, &self.observed.row) else {
            return false;
        };
        last.epoch == row.epoch && last.timeline == self.observed.server.system.timeline
    }

    /// Creates the state of the streaming session, once the position row is claimed.
    pub fn session_state(&self, relay: Relay, claim: Claim, limits: SessionLimits) -> SessionState {
        let mut state = SessionState::new(relay, claim.flush, limits);
        state.set_checkpoint(claim.record);
        let driver = &mut state.relay.driver;
        if let Some(last) = self.last_suspect {
            driver.window.send_one_by_one_through(last);
        }
        if let Some(prefix) = claim.prefix {
            driver.omit(prefix);
        }
        state
    }

    /// Updates this worker's checkpoint from a session that has ended, for the next startup to
    /// check against.
    pub fn ended(&mut self, session: SessionSummary) {
        let new_suspect = session.last_sent.filter(|_| session.batch_refused);
        self.last_suspect = session.last_suspect.max(new_suspect);
        if let Some(checkpoint) = &mut self.last_checkpoint {
            (checkpoint.lsn, checkpoint.requested) = (session.persisted, Some(session.requested));
            checkpoint.set_aside = checkpoint.set_aside.max(session.set_aside);
        }
    }

    /// Sets the events that the next session may omit, or forgets them. They are also forgotten after
    /// an operator's decision, another worker's claim or a failover.
    pub fn set_acknowledged_prefix(&mut self, prefix: Option<AcknowledgedPrefix>) {
        self.prefix = prefix;
    }
}

fn not_yet(why: &str) -> Result<(), StartError> {
    Err(StartError::NotYet(why.to_owned()))
}

impl OwnedPositionRow {
    fn persisted(&self) -> Persisted<'_> {
        Persisted {
            system_identifier: &self.system_identifier,
            timeline: self.timeline,
            position: self.position,
            epoch: self.epoch,
            instance: &self.instance,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(epoch: i64, position: u64) -> Option<Persisted<'static>> {
        let position = Lsn::from(position);
        Some(Persisted {
            system_identifier: "7",
            timeline: 1,
            position,
            epoch,
            instance: "a",
        })
    }

    /// Returns a startup that follows a session of epoch 5, which a publication change ended.
    fn startup() -> Startup<&'static str> {
        let mut startup = Startup::new("s", true);
        startup.decided(1, false);
        startup.claimed(5, "a".to_owned(), None);
        let persisted = Lsn::from(100);
        let requested = Lsn::from(110);
        startup.ended(SessionSummary {
            persisted,
            requested,
            set_aside: None,
            batch_refused: false,
            last_sent: None,
            last_suspect: None,
        });
        startup.changed = Some("altered");
        startup.begin();
        startup
    }

    #[test]
    fn a_publication_change_is_kept_until_a_decision_or_another_claim() {
        let mut same = startup();
        same.decided(1, false);
        same.row(row(5, 100)).unwrap();
        assert_eq!(same.changed, Some("altered"));

        let mut decided = startup();
        decided.decided(2, false);
        assert_eq!(decided.changed, None);

        let mut taken = startup();
        taken.row(row(6, 100)).unwrap();
        assert_eq!(taken.changed, None);
    }

    #[test]
    fn the_checkpoint_is_kept_until_an_operator_sets_a_new_position() {
        let mut startup = startup();
        startup.decided(2, false);
        assert_eq!(startup.known_epoch(), 5);
        startup.decided(3, true);
        assert_eq!(startup.known_epoch(), 0);
        startup.begin();
        assert_eq!(
            startup.known_epoch(),
            0,
            "the next startup does not restore the discarded checkpoint"
        );
    }

    #[test]
    fn a_position_row_that_changes_between_two_reads_fails_the_startup() {
        let error_of = |startup: &mut Startup<_>, now| startup.row(now).unwrap_err().to_string();
        let mut startup = startup();
        startup.row(row(5, 100)).unwrap();
        startup.row(row(5, 120)).unwrap(); // the previous worker may advance it until the slot is acquired
        assert!(error_of(&mut startup, None).contains("deleted"));
        assert!(error_of(&mut startup, row(6, 120)).contains("changed the position row"));
        startup.stream_started(42);
        startup.row(row(5, 120)).unwrap();
        assert!(error_of(&mut startup, row(5, 130)).contains("another worker advanced"));
    }
}
