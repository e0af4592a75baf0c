//! The answer that the manual gives to "may this row be deleted?". It is independent of `src/prune`:
//! change it only together with "Pruning" and "Continuous verification" in `docs/verification.md`.

/// Who has published a row, or why nothing has.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Standing {
    Streamed,
    DeadLetter,
    Polled,
    NotStreamed,
    Skipped,
    Parked,
    DeadLetterWithoutValue,
    LeftToPollers,
    Held,
    Delayed,
    WithoutId,
}

impl Standing {
    pub fn is_published(self) -> bool {
        matches!(self, Self::Streamed | Self::DeadLetter | Self::Polled)
    }
}

/// What a pass has concluded about a row.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Verdict {
    /// It has found the record, or an operator has released the row.
    Present,
    Missing,
    CannotTell,
    /// It was listed, and can no longer be compared.
    Incomparable,
    /// The event was still parked or not streamed, and a later pass will compare it.
    Postponed,
}

/// How far a slot's passes have come.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Passes {
    None,
    Behind,
    /// The rows are in the backlog.
    BegunLater,
    Done,
    /// The rows can no longer be compared.
    Incomparable,
    /// An operator has released those.
    Released,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Filter {
    None,
    /// It uses the key, in a table with updates.
    Key,
    OtherColumn,
    OtherColumnWithUpdates,
    OtherColumnAfterCrash,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Pruner {
    Worker,
    /// The command, with `prune.verify = false`.
    WithoutProof,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition {
    /// The time from the end of its range until now.
    pub ended_hours_ago: i32,
    /// Whether it had rows when the worker first saw it.
    pub had_rows: bool,
}

pub const RETENTION_HOURS: i32 = 3;
/// The rows are written in batches, each followed by a watermark of this age.
pub const BATCH_AGE_HOURS: [i32; 3] = [5, 4, 2];

#[derive(Debug, Clone, Copy)]
pub struct Row {
    pub batch: usize,
    pub standing: Standing,
    /// The standing of an earlier event with the same id and key. After an UPDATE, that is this row.
    pub namesake: Option<Standing>,
    pub verdict: Verdict,
    /// The slot that has recorded the standings and the verdict. Any other has no objection.
    pub slot: usize,
    /// Bit `n` says that it matches the publication of slot `n`.
    pub matches: u8,
    pub partition: Option<Partition>,
}

#[derive(Debug, Clone, Copy)]
pub struct Slot {
    pub confirmed_batches: usize,
    pub passes: Passes,
    pub has_lost_topic: bool,
}

#[derive(Debug)]
pub struct Situation {
    /// The pruner has the configuration of the first.
    pub slots: Vec<Slot>,
    pub filter: Filter,
    pub pruner: Pruner,
}

pub fn may_delete(row: &Row, situation: &Situation) -> bool {
    let has_repeated_id = (row.namesake)
        .is_some_and(|earlier| !earlier.is_published() || row.standing == Standing::Streamed);
    BATCH_AGE_HOURS[row.batch] > RETENTION_HOURS
        && row.matches != 0
        && row.standing.is_published()
        && !has_repeated_id
        && (0..situation.slots.len()).all(|slot| slot_allows(slot, row, situation))
}

fn slot_allows(index: usize, row: &Row, situation: &Situation) -> bool {
    use Verdict::{CannotTell, Missing, Present};

    let slot = situation.slots[index];
    let verdict = match row.slot == index && slot.passes != Passes::None {
        true => row.verdict,
        false => Present,
    };
    let is_proven = verdict == Present
        && match slot.passes {
            Passes::None | Passes::Behind | Passes::BegunLater => false,
            Passes::Incomparable => row.standing == Standing::Polled,
            Passes::Done | Passes::Released => true,
        };
    let passes_verification = match situation.pruner {
        Pruner::Worker => is_proven,
        Pruner::WithoutProof => !matches!(verdict, Missing | CannotTell),
    };
    let might_match_by_update = matches!(
        situation.filter,
        Filter::OtherColumnWithUpdates | Filter::OtherColumnAfterCrash
    );
    let needs_record =
        row.partition.is_some_and(|partition| partition.had_rows) || might_match_by_update;
    let has_record = is_proven && row.standing != Standing::Polled;
    row.batch < slot.confirmed_batches
        && !slot.has_lost_topic
        && passes_verification
        && (has_record || !needs_record)
}

pub fn may_drop(partition: Partition, rows: &[Row], situation: &Situation) -> bool {
    let mut own = rows.iter().filter(|row| row.partition == Some(partition));
    partition.ended_hours_ago > RETENTION_HOURS + 24 && own.all(|row| may_delete(row, situation))
}
