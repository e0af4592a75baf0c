//! The way to a stream: what is looked at, in which order, and what follows from it.
//!
//! The worker does the I/O and asks here what comes next; so does the simulator (`tests/sim`). Another worker, an
//! operator or a failover can come between any two steps.

use crate::core::flush::Flush;
use crate::core::line::{Bounds, Ended, Line};
use crate::core::place::Lsn;
use crate::core::relay::Relay;
use crate::core::start_check::{Held, NoStart, Persisted, Server, Slot, Start, System};

/// What comes next. What was seen is told to the method of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// The newest decision of an operator.
    Decision,
    Slot,
    Row,
    /// By what is on record: the stream may be sealed, pollers may deliver the outbox, a refusal may stand.
    Allowed,
    Server,
    /// The publication and the tables must be what was accepted.
    Publication,
    /// A producer of this session's own, and where the keys are placed.
    Kafka,
    Witness,
    System,
    /// Let the slot stream, from the position of [`Opening::start`].
    Stream,
    /// Fence off whoever has published for this slot before: what they have not committed is aborted.
    Fence,
    /// Make the row ours: with that position, and an epoch above [`Opening::known_epoch`].
    Take,
    /// Deliver the parked events that an operator asks for.
    Parked,
    /// What is set aside by then.
    SetAside,
    /// All is known: the session begins.
    Begin,
}

/// The whole way. C, P and W are those of [`start_check`].
const WAY: [Step; 19] = [
    // So that none can fall between the first look and a refusal.
    Step::Decision,
    // C before P: whatever is confirmed was persisted before.
    Step::Slot,
    Step::Row,
    // After the row, whose epoch changes with the hands that the outbox is in.
    Step::Allowed,
    Step::Server,
    Step::Publication,
    Step::Kafka,
    // W before P, too: another worker may have moved all of them since the first look.
    Step::Witness,
    Step::Row,
    Step::System,
    Step::Stream,
    // Nobody fences who has not got the slot. Then no transaction of ours is open any more, and the witness knows the last one.
    Step::Fence,
    Step::Witness,
    // The slot is ours now, and nobody can move it any more: look again, in case somebody did.
    Step::Slot,
    Step::Row,
    // Whoever had it before can move the position no more.
    Step::Take,
    // Nothing of their keys may overtake them; and none of these keys is parked for the stream any more.
    Step::Parked,
    Step::SetAside,
    Step::Begin,
];

/// One start after another, and what is remembered from one to the next. `C` tells of a change of the publication.
#[derive(Debug)]
#[non_exhaustive]
pub struct Opening<C> {
    slot_name: String,
    has_witness: bool,
    /// With `delivery = "exactly_once"`.
    fences: bool,
    /// What our last session has published.
    memory: Option<Held>,
    /// The broker refused a batch of it: the next one finds the event that is at fault.
    one_by_one: bool,
    /// The newest decision of an operator when the last start began.
    decision: Option<i64>,
    /// Why the last session has ended, if that was a change of the publication. It stands where the next start does not
    /// find the change any more.
    pub changed: Option<C>,
    found: Found,
}

/// What this start knows by now.
#[derive(Debug)]
struct Found {
    /// Steps taken.
    steps: usize,
    slot: Option<Slot>,
    row: Option<PositionRow>,
    server: Server,
    /// What we remember and what the witness knows.
    held: Vec<Held>,
    /// The process at the server's end of our stream.
    walsender: Option<i32>,
    start: Start,
}

/// The position row, as [`Persisted`].
#[derive(Debug)]
struct PositionRow {
    system_identifier: String,
    timeline: u32,
    position: Lsn,
    epoch: i64,
    instance: String,
}

/// A row that is ours.
#[derive(Debug)]
#[non_exhaustive]
pub struct Taken {
    /// The witness's first record.
    pub record: Held,
    pub flush: Flush,
}

impl Found {
    fn new(held: Vec<Held>) -> Self {
        let nowhere = Lsn::from(0);
        let system = System { identifier: String::new(), timeline: 0, wal_end: nowhere };
        Found {
            steps: 0,
            slot: None,
            row: None,
            server: Server { database: String::new(), system, history: Vec::new() },
            held,
            walsender: None,
            start: Start { from: nowhere, phantom: None, passing: None },
        }
    }
}

impl<C> Opening<C> {
    pub fn new(slot_name: &str, has_witness: bool) -> Self {
        Opening {
            slot_name: slot_name.to_owned(),
            has_witness,
            fences: false,
            memory: None,
            one_by_one: false,
            decision: None,
            changed: None,
            found: Found::new(Vec::new()),
        }
    }

    /// Publishes in Kafka transactions: an earlier worker's are to be ended first.
    pub fn fencing(self, fences: bool) -> Self {
        Opening { fences, ..self }
    }

    /// Begins anew: nothing that an earlier start has seen counts any more.
    pub fn begin(&mut self) {
        self.found = Found::new(self.memory.iter().cloned().collect());
    }

    /// Gives the next step. What changes anything is done only after all that is known by then was judged.
    ///
    /// # Errors
    /// Why the stream cannot start.
    pub fn next_step(&mut self) -> Result<Step, NoStart> {
        let ours = self.found.walsender.is_some();
        while !self.fences && ours && matches!(WAY.get(self.found.steps), Some(Step::Fence | Step::Witness)) {
            self.found.steps += 1;
        }
        let step = *WAY.get(self.found.steps).unwrap_or(&Step::Begin);
        if matches!(step, Step::Publication | Step::Stream | Step::Take) {
            self.judge()?;
        }
        self.found.steps += 1;
        Ok(step)
    }

    fn judge(&mut self) -> Result<(), NoStart> {
        let found = &self.found;
        let row = found.row.as_ref().map(PositionRow::persisted);
        let judged = found.server.judge(&self.slot_name, found.slot.as_ref(), row, &found.held);
        let asks_witness = self.has_witness && !WAY[..found.steps].contains(&Step::Witness);
        match judged {
            // The witness may know that it was us; it lies where the events are, and Kafka comes last.
            Err(NoStart::Ahead(_)) if asks_witness => {}
            judged => self.found.start = judged?,
        }
        Ok(())
    }

    /// The newest decision of an operator when this start began.
    pub fn decision(&self) -> Option<i64> {
        self.decision
    }

    /// `started_over`: since the last start it was decided anew where the stream goes on.
    pub fn decided(&mut self, newest: i64, started_over: bool) {
        if self.decision.replace(newest).is_some_and(|before| before != newest) {
            self.changed = None;
        }
        if started_over {
            // What we have published belongs to a history that was given up.
            self.memory = None;
            self.found.held.clear();
        }
    }

    /// # Errors
    /// When the slot does not stream to us.
    pub fn slot(&mut self, mut now: Option<Slot>) -> Result<(), NoStart> {
        if let (Some(slot), Some(walsender)) = (&mut now, self.found.walsender) {
            if slot.active_pid != Some(walsender) {
                return not_yet("the SQL connection and the replication connection reached different servers");
            }
            slot.active_pid = None;
        }
        self.found.slot = now;
        Ok(())
    }

    /// # Errors
    /// When another hand was at it since the last look.
    pub fn row(&mut self, now: Option<Persisted<'_>>) -> Result<(), NoStart> {
        if let Some(before) = &self.found.row {
            let unmoved = |now: Persisted<'_>| (now.epoch, now.position) == (before.epoch, before.position);
            if self.found.walsender.is_some() && !now.is_some_and(unmoved) {
                return not_yet("another worker advanced the position while this worker was starting");
            }
            let Some(now) = now else { return not_yet("the position row was deleted while this worker was starting") };
            if now.epoch != before.epoch {
                // Also `init --accept-kafka`: what was placed by the counts of the first look must not start.
                return not_yet("the position row was claimed by another worker or modified while this worker was starting");
            }
        }
        if let (Some(held), Some(now)) = (&self.memory, now)
            && held.epoch != now.epoch
        {
            self.changed = None; // another worker has looked since
        }
        self.found.row = now.map(PositionRow::from);
        Ok(())
    }

    pub fn server(&mut self, server: Server) {
        self.found.server = server;
    }

    /// The server's log has grown since the first look.
    pub fn system(&mut self, now: System) {
        self.found.server.system = now;
    }

    pub fn witness(&mut self, witness: Option<Held>) {
        self.found.held.truncate(self.memory.iter().len()); // an earlier look of this start
        self.found.held.extend(witness);
    }

    /// `walsender`: the process at the server's end.
    pub fn streams(&mut self, walsender: i32) {
        self.found.walsender = Some(walsender);
    }

    pub fn here(&self) -> &Server {
        &self.found.server
    }

    /// Where the stream starts, as it was last judged.
    pub fn start(&self) -> &Start {
        &self.found.start
    }

    /// The greatest epoch that anybody remembers: a lost primary may have issued it.
    pub fn known_epoch(&self) -> i64 {
        self.found.held.iter().map(|held| held.epoch).max().unwrap_or(0)
    }

    /// The row is ours. `kept`: the commit record of the last event before its position that is set aside in the database.
    /// From now on we vouch for that position after a failover, even if no session follows, so we must know what went with it.
    pub fn taken(&mut self, epoch: i64, instance: String, kept: Option<Lsn>) -> Taken {
        let Server { system, history, .. } = &self.found.server;
        let position = self.found.start.from;
        // What lies behind the position is of a history that is gone.
        let known =
            self.found.held.iter().filter_map(|held| held.set_aside).filter(|lsn| *lsn < position).max();
        let record = Held {
            system_identifier: system.identifier.clone(),
            timeline: system.timeline,
            history: history.clone(),
            lsn: position,
            requested: None,
            epoch,
            instance,
            set_aside: known.max(kept),
            published: self.found.held.iter().rev().find_map(|held| held.published.clone()),
        };
        self.memory = Some(Held { requested: Some(position), published: None, ..record.clone() });
        // The witness is to know the new epoch before the slot is told anything.
        let witnessed = self.has_witness.then_some(Lsn::from(0));
        Taken { record, flush: Flush::new(position, witnessed) }
    }

    /// What the session decides by, once the row is ours.
    pub fn line(&self, relay: Relay, Taken { record, flush }: Taken, bounds: Bounds) -> Line {
        let mut line = Line::new(relay, flush, bounds);
        line.bear_witness(record);
        if self.one_by_one {
            line.go_one_by_one();
        }
        line
    }

    /// The session is over.
    pub fn ended(&mut self, session: Ended) {
        self.one_by_one = session.batch_refused;
        if let Some(held) = &mut self.memory {
            (held.lsn, held.requested) = (session.persisted, Some(session.requested));
            held.set_aside = held.set_aside.max(session.set_aside);
        }
    }
}

fn not_yet(why: &str) -> Result<(), NoStart> {
    Err(NoStart::NotYet(why.to_owned()))
}

impl PositionRow {
    fn persisted(&self) -> Persisted<'_> {
        let PositionRow { system_identifier, timeline, position, epoch, instance } = self;
        Persisted { system_identifier, timeline: *timeline, position: *position, epoch: *epoch, instance }
    }
}

impl From<Persisted<'_>> for PositionRow {
    fn from(row: Persisted<'_>) -> Self {
        PositionRow {
            system_identifier: row.system_identifier.to_owned(),
            timeline: row.timeline,
            position: row.position,
            epoch: row.epoch,
            instance: row.instance.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(epoch: i64, position: u64) -> Option<Persisted<'static>> {
        let position = Lsn::from(position);
        Some(Persisted { system_identifier: "7", timeline: 1, position, epoch, instance: "a" })
    }

    /// After a session of epoch 5 that has ended with a change of the publication.
    fn opening() -> Opening<&'static str> {
        let mut opening = Opening::new("s", true);
        opening.decided(1, false);
        opening.taken(5, "a".to_owned(), None);
        let (persisted, requested) = (Lsn::from(100), Lsn::from(110));
        opening.ended(Ended { persisted, requested, set_aside: None, batch_refused: false });
        opening.changed = Some("altered");
        opening.begin();
        opening
    }

    #[test]
    fn a_change_of_the_publication_stands_until_somebody_has_looked_since() {
        let mut same = opening();
        same.decided(1, false);
        same.row(row(5, 100)).unwrap();
        assert_eq!(same.changed, Some("altered"));

        let mut decided = opening();
        decided.decided(2, false);
        assert_eq!(decided.changed, None);

        let mut taken = opening();
        taken.row(row(6, 100)).unwrap();
        assert_eq!(taken.changed, None);
    }

    #[test]
    fn what_was_published_counts_until_an_operator_starts_over() {
        let mut opening = opening();
        opening.decided(2, false);
        assert_eq!(opening.known_epoch(), 5);
        opening.decided(3, true);
        assert_eq!(opening.known_epoch(), 0);
        opening.begin();
        assert_eq!(opening.known_epoch(), 0, "the next startup does not restore the discarded checkpoint");
    }

    #[test]
    fn a_row_that_changes_between_two_looks_ends_the_start() {
        let says = |looks: &mut Opening<_>, now| looks.row(now).unwrap_err().to_string();
        let mut opening = opening();
        opening.row(row(5, 100)).unwrap();
        opening.row(row(5, 120)).unwrap(); // its worker is at work until the slot is ours
        assert!(says(&mut opening, None).contains("deleted"));
        assert!(says(&mut opening, row(6, 120)).contains("claimed"));
        opening.streams(42);
        opening.row(row(5, 120)).unwrap();
        assert!(says(&mut opening, row(5, 130)).contains("another worker advanced"));
    }
}
