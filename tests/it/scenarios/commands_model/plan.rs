//! Generates, prints and parses plans. A plan depends only on its seed, and any subsequence of its
//! steps is a plan too.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use fastrand::Rng;

use super::schema::{FURTHER_TRAITS, Schema, TRAITS, Trait, pick};
use Action::*;

/// Seeds alternate in blocks of this size between histories without and with [`Trait::Maintenance`].
pub const FIRST_MAINTENANCE_SEED: u64 = 100_000;
/// In every million seeds, the block that begins here has [`Trait::SilentLosses`].
pub const FIRST_SILENT_LOSS_SEED: u64 = 2 * FIRST_MAINTENANCE_SEED;

/// What a step does. The order matters: see [`Action::overlaps`] and [`Action::is_command`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Commits an event for each of two keys.
    Write,
    /// Commits an event that exceeds the topic's limit, and an ordinary one with the same key.
    WriteOversized,
    /// Inserts and deletes an event in one transaction.
    WriteAndDelete,
    /// Inserts an event, and updates its payload in the same transaction.
    WriteAndUpdate,
    /// Commits a row that the row filter leaves out.
    WriteDraft,
    /// Commits the first event of a key that is created again. The key's earlier rows remain.
    RecreateKey,
    /// Inserts an event in a transaction that stays open.
    Begin,
    Commit,
    Rollback,
    /// Updates an unpublished column in the rows of a key.
    Update,
    Delete,
    DeleteOversized,
    /// Rewrites a table while a command reads it.
    RewriteBeside,
    Start,
    Stop,
    Kill,

    /// Updates the drafts so that they match the row filter.
    Promote,
    /// Updates the rows of a key so that they no longer match the row filter.
    Demote,
    /// Empties a table, and restarts its ids.
    Truncate,
    /// Rewrites a table. The variant changes the type of its key.
    Rewrite,
    /// Creates the partitions that take the following events.
    AddPartitions,
    /// Also drops the partition that has taken the events so far. The variant detaches it.
    RemovePartition,
    /// Drops the slot, and replaces a table with a copy.
    ReplaceTable,
    /// Makes the watermarks look as if they came from another server.
    CopyWatermarks,
    /// Commits an event while the cutover trigger is disabled.
    Bypass,
    Poll,
    DropSlot,
    AdvanceSlot,
    /// Advances the position row together with the slot.
    AdvanceUnnoticed,
    /// Adds a header to the configuration or removes it, and restarts the worker.
    ChangeHeaders,
    /// Restarts PostgreSQL without a checkpoint.
    Crash,
    RecreateTopic,
    /// Removes the later half of a topic's records.
    TruncateTopic,
    /// Lets retention delete all records of a topic but the last.
    Expire,
    RaiseLimit,
    /// Runs the second slot's worker until it has caught up.
    RunSecond,
    RecreateSecondTopic,
    /// Runs the worker until it has pruned the delivered rows. Only written plans have this step.
    AwaitPruning,
    /// Runs the worker until it has caught up or halted.
    CatchUp,
    /// Follows the advice of each halt until the worker has caught up.
    Resolve,

    InitPublish,
    InitFromNow,
    InitRemove,
    StartOver,
    Cutover,
    CutoverDrain,
    CutoverForGood,
    Handback,
    HandbackGivingUp,
    DropStream,
    DropGivingUp,
    AcceptGap,
    AcceptLostTopic,
    Recover,
    RecoverSkipping,
    Skip,
    Retry,
    GiveUp,
    Backfill,
    BackfillNotStreamed,
    Repair,
    Verify,
    Release,
    Prune,
    Seal,
    Unseal,
}

impl Action {
    /// Returns whether the step can take place while a command runs in the background.
    pub fn overlaps(self) -> bool {
        self <= Kill
    }

    pub fn is_command(self) -> bool {
        self >= InitPublish
    }

    fn publishes_rows(self) -> bool {
        matches!(self, InitPublish | Recover | RecoverSkipping | Backfill)
    }
}

/// The generator's guess at the state, by which it prefers steps that will have an effect.
#[derive(Default, Clone)]
struct Guess {
    has_stream: bool,
    has_worker: bool,
    /// The step that has damaged the slot.
    gap: Option<Action>,
    has_transaction: bool,
    /// An oversized event is neither published nor given up.
    has_poison: bool,
    is_limit_raised: bool,
    has_not_streamed: bool,
    has_lost_topic: bool,
    /// The last `init` has stopped at an oversized row.
    has_failed_init: bool,
    is_caught_up: bool,
    /// The slot was damaged, and no `Resolve` has followed. Any other remedy can fail.
    may_have_gap: bool,
    drawn: BTreeSet<Action>,
    /// A `Truncate` has followed a `WriteOversized`.
    may_reuse_poison_id: bool,
    last: Option<Action>,
}

impl Guess {
    /// Returns every action with its weight.
    #[rustfmt::skip]
    fn weights(&self, schema: &Schema) -> Vec<(Action, u32)> {
        let when = |condition: bool, weight: u32| u32::from(condition) * weight;
        let pollers = schema.has(Trait::Pollers);
        let filter = schema.has(Trait::RowFilter);
        let parks = !schema.halts();
        let second = schema.has(Trait::SecondSlot);
        // Automatic recovery requires that only `prune` deletes rows.
        let deletes = !schema.has(Trait::AutomaticRecovery);
        let (stream, gap, poison) = (self.has_stream, self.gap.is_some(), self.has_poison);
        let (lost, stuck) = (self.has_lost_topic, self.has_failed_init);
        let halted = poison && !parks;
        let flows = stream && !gap && !halted;
        let adds = !pollers && !gap && !stuck && (!stream || !filter);
        let rare = u32::from(stream);
        let mut weights = vec![
            (Write, 25 + when(gap || !stream, 35)),
            (WriteOversized, 5 + when(!poison && (!stream || parks || gap), 15)),
            (WriteAndDelete, when(deletes && stream, 3 + when(gap, 15))),
            (WriteDraft, when(filter, 20)),
            (Begin, when(!self.has_transaction, 5)),
            (Commit, when(self.has_transaction, 25)),
            (Rollback, when(self.has_transaction, 6)),
            (Update, 4),
            (Delete, when(deletes, 3)),
            (DeleteOversized, when(deletes && poison, 1 + when(stuck, 60))),
            (Start, when(stream && !self.has_worker, 8)),
            (Stop, when(self.has_worker, 6)),
            (Kill, when(self.has_worker, 6)),
            (Promote, when(filter, 20)),
            (Truncate, when(deletes && stream, 6)),
            (Rewrite, 4),
            (AddPartitions, when(schema.has(Trait::Partitions), 10)),
            (Bypass, when(pollers && stream, 4)),
            (Poll, when(pollers, 2 + when(!stream, 10))),
            (DropSlot, when(stream && !gap, 7)),
            (AdvanceSlot, when(stream && !gap, 9)),
            (AdvanceUnnoticed, 0),
            (Crash, when(stream, 4)),
            (RecreateTopic, rare + when(self.is_caught_up, 8) + when(stuck && !lost, 200)),
            (TruncateTopic, rare + when(self.is_caught_up, 12)),
            (Expire, rare + when(self.is_caught_up, 12)),
            (RunSecond, when(second, 5 + when(self.is_caught_up, 30))),
            (RecreateSecondTopic, when(self.drawn.contains(&RunSecond), 6)),
            (AwaitPruning, 0),
            (RaiseLimit, when(poison, 3 + when(stuck, 40))),
            (CatchUp, rare + when(flows && !self.is_caught_up, 35)),
            (Resolve, when(stream && (gap || halted), 15)),
            (InitPublish, when(adds, 4 + when(!stream, 40))),
            (InitFromNow, when(adds, 3 + when(!stream, 20))),
            (InitRemove, when(flows && !schema.has_fixed_tables(), 5 + when(poison, 10))),
            (StartOver, when(!pollers, rare)),
            (Cutover, when(pollers, 1 + when(!stream, 50))),
            (CutoverDrain, when(pollers && !poison, 1 + when(!stream, 30))),
            (CutoverForGood, when(pollers, rare)),
            (Handback, when(pollers, rare + when(flows, 20))),
            (HandbackGivingUp, when(pollers && flows, 1 + when(lost || poison, 20))),
            (DropStream, when(!pollers, rare + when(self.is_caught_up, 8))),
            (DropGivingUp, when(!pollers, rare + when(stream && (lost || poison), 3))),
            (AcceptGap, when(self.gap == Some(AdvanceSlot), 30)),
            (AcceptLostTopic, when(flows && lost, 5)),
            (Recover, rare + when(gap, 35)),
            (RecoverSkipping, when(gap && halted, 35)),
            (Skip, when(stream && halted && !gap, 25)),
            (Retry, when(flows && poison, 8)),
            (GiveUp, when(flows && poison, 10)),
            (Backfill, when(flows, 3 + when(lost, 8))),
            (BackfillNotStreamed, when(flows && self.has_not_streamed, 12)),
            (Repair, when(flows, 2 + when(lost, 15))),
            (Verify, rare + when(flows && self.has_worker, 10)),
            (Release, when(flows && lost, 2 + when(schema.has(Trait::ContinuousVerification), 13))),
            (Prune, when(stream, 5 + when(self.is_caught_up, 60))),
            (Seal, when(flows, 1)),
            (Unseal, when(flows, 1)),
        ];
        if schema.has(Trait::Maintenance) {
            let partitions = schema.has(Trait::Partitions);
            let is_plain = !(pollers || second);
            weights.extend([
                (RewriteBeside, when(self.last.is_some_and(Action::publishes_rows), 100)),
                (Demote, when(filter && stream, 3 + when(gap, 60))),
                (RemovePartition, when(partitions && is_plain && stream, 3 + when(gap, 60))),
                (ReplaceTable, when(is_plain && !partitions && !filter && parks && stream, 2 + when(poison, 25))),
                (CopyWatermarks, when(gap, 25)),
                (DropSlot, when(stream && !gap, 15)),
                (Rewrite, when(gap, 25)),
                (Expire, when(gap || self.is_caught_up, 25)),
                (Truncate, when(deletes && stream && poison, 15)),
            ]);
        }
        if schema.has(Trait::Versions) {
            weights.extend([
                (RecreateKey, 6 + when(gap, 60)),
                (DropSlot, when(self.is_caught_up, 30)),
            ]);
        }
        if schema.has(Trait::SilentLosses) {
            let is_behind = matches!(self.last, Some(Write | WriteAndUpdate)) && !self.has_worker;
            weights.extend([
                (AdvanceUnnoticed, when(flows && !poison && is_behind, 200)),
                (WriteAndUpdate, 20),
                (Update, 10),
                (ChangeHeaders, when(stream, 10)),
                (Stop, when(self.has_worker && self.is_caught_up, 30)),
                (Expire, when(self.is_caught_up, 15)),
                (Release, when(flows && self.drawn.contains(&AdvanceUnnoticed), 5)),
            ]);
        }
        weights
    }

    /// Returns whether a recovery could now meet expired events or a reused id of a parked one. Only
    /// the histories with [`Trait::Maintenance`] go there.
    fn exceeds_recovery(&self, schema: &Schema) -> bool {
        if schema.has(Trait::Maintenance) {
            return false;
        }
        let has = |action| self.drawn.contains(&action);
        let has_updates = has(Update) || has(Promote) || schema.has(Trait::Pollers);
        let repeats = schema.has(Trait::ExactlyOnce) && (has(Expire) || has(Crash) && has_updates);
        let has_numbers = schema.has(Trait::Sequences) || schema.has(Trait::Revisions);
        self.may_have_gap && (repeats || has_numbers && self.may_reuse_poison_id)
    }

    fn update(&mut self, action: Action, schema: &Schema) {
        self.drawn.insert(action);
        self.last = Some(action);
        self.may_have_gap |= matches!(action, DropSlot | AdvanceSlot | Seal);
        self.may_have_gap &= action != Resolve;
        self.may_reuse_poison_id |= action == Truncate && self.drawn.contains(&WriteOversized);
        self.is_caught_up =
            matches!(action, CatchUp | Resolve) || self.is_caught_up && action == RunSecond;
        let halts = self.has_poison && schema.halts();
        match action {
            WriteOversized => self.has_poison = !self.is_limit_raised,
            DeleteOversized | RaiseLimit => {
                self.is_limit_raised |= action == RaiseLimit;
                self.has_poison &= self.has_stream && action == DeleteOversized;
                self.has_failed_init = false;
            }
            Begin | Commit | Rollback => self.has_transaction = action == Begin,
            Start | CatchUp | Backfill | BackfillNotStreamed | Repair => self.has_worker = true,
            Stop | Kill | InitRemove | AdvanceUnnoticed => self.has_worker = false,
            DropSlot | AdvanceSlot => (self.gap, self.has_worker) = (Some(action), false),
            ReplaceTable => (self.gap, self.has_worker) = (Some(DropSlot), false),
            RecreateTopic => (self.has_lost_topic, self.is_limit_raised) = (true, false),
            TruncateTopic => self.has_lost_topic = true,
            Crash => self.has_transaction = false,
            InitPublish if halts && !self.has_stream => {
                (self.has_failed_init, self.has_lost_topic) = (true, false);
            }
            InitPublish => self.has_stream = true,
            Cutover | CutoverDrain | InitFromNow | StartOver | AcceptGap => {
                self.has_poison &= self.has_stream && action != StartOver;
                self.has_not_streamed |= !matches!(action, Cutover | CutoverDrain);
                (self.has_stream, self.gap) = (true, None);
            }
            Handback | HandbackGivingUp | DropStream | DropGivingUp => {
                *self = Guess {
                    drawn: std::mem::take(&mut self.drawn),
                    may_have_gap: self.may_have_gap,
                    may_reuse_poison_id: self.may_reuse_poison_id,
                    ..Guess::default()
                };
            }
            AcceptLostTopic => self.has_lost_topic = false,
            Recover if !halts => self.gap = None,
            Resolve | RecoverSkipping | Skip | GiveUp => {
                self.has_poison &= action == Resolve && !halts;
                self.has_worker |= action != RecoverSkipping;
                self.gap = None;
            }
            _ => {}
        }
    }
}

/// How a command runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Foreground,
    /// It runs during the following steps, up to the first that cannot overlap with it.
    Background,
    /// It is killed after this many milliseconds.
    Killed(u64),
}

/// A step, written as `Prune:1:0`, with `:&` for [`Mode::Background`] or `:250` for
/// [`Mode::Killed`].
#[derive(Debug, Clone, Copy)]
pub struct Step {
    pub action: Action,
    /// The table or topic, 0 or 1.
    pub table: usize,
    /// A number below 4. Its low bit selects the key, and its high bit a variant of the action.
    pub choice: usize,
    pub mode: Mode,
}

impl Step {
    pub fn plain(action: Action) -> Self {
        Step {
            action,
            table: 0,
            choice: 0,
            mode: Mode::Foreground,
        }
    }

    pub fn key(self) -> &'static str {
        ["a", "b"][self.choice % 2]
    }

    pub fn is_variant(self) -> bool {
        self.choice >= 2
    }

    fn parse(word: &str) -> Option<Self> {
        let mut parts = word.split(':');
        let actions = Guess::default().weights(&Schema(FURTHER_TRAITS.into()));
        Some(Step {
            action: named(actions.into_iter().map(|(action, _)| action), parts.next()?)?,
            table: parts.next().unwrap_or("0").parse().ok()?,
            choice: parts.next().unwrap_or("0").parse().ok()?,
            mode: match parts.next() {
                None => Mode::Foreground,
                Some("&") => Mode::Background,
                Some(ms) => Mode::Killed(ms.parse().ok()?),
            },
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}:{}:{}", self.action, self.table, self.choice)?;
        match self.mode {
            Mode::Foreground => Ok(()),
            Mode::Background => write!(f, ":&"),
            Mode::Killed(ms) => write!(f, ":{ms}"),
        }
    }
}

/// A schema and its steps, written as `Revisions ParkKey / Write:0:1 InitPublish:0:0`.
#[derive(Debug, Clone)]
pub struct Plan {
    /// `None` if the plan was written.
    pub seed: Option<u64>,
    pub schema: Schema,
    pub steps: Vec<Step>,
}

impl Plan {
    pub fn draw(seed: u64, length: usize) -> Self {
        let mut rng = Rng::with_seed(seed);
        let theme = match seed / FIRST_MAINTENANCE_SEED % 10 {
            1 | 3 | 5 | 7 | 9 => Some(Trait::Maintenance),
            2 => Some(Trait::SilentLosses),
            _ => None,
        };
        let schema = Schema::draw(&mut rng, theme);
        let mut guess = Guess::default();
        // Each history favours some actions, which makes their combinations likely.
        let factors = guess
            .weights(&schema)
            .into_iter()
            .map(|_| [1, 1, 2, 4][rng.usize(..4)]);
        let factors = Vec::<u32>::from_iter(factors);
        let mut steps = Vec::<Step>::new();
        while steps.len() < length {
            let mut weights = guess.weights(&schema);
            let is_busy = steps
                .last()
                .is_some_and(|last| last.mode == Mode::Background);
            for ((action, weight), factor) in weights.iter_mut().zip(&factors) {
                let mut next = guess.clone();
                next.update(*action, &schema);
                let is_possible =
                    (!is_busy || action.overlaps()) && !next.exceeds_recovery(&schema);
                *weight *= factor * u32::from(is_possible);
            }
            let point = rng.u32(..weights.iter().map(|(_, weight)| weight).sum::<u32>());
            let action = pick(weights, point).unwrap();
            let mode = match rng.u32(..10) {
                0 | 1 if action.is_command() => Mode::Background,
                2 if action.is_command() => Mode::Killed(rng.u64(20..600)),
                3..6 if action.publishes_rows() && schema.has(Trait::Maintenance) => {
                    Mode::Background
                }
                _ => Mode::Foreground,
            };
            let has_choice = schema.has(Trait::TwoTables) || !schema.has_fixed_tables();
            let tables = [
                0,
                usize::from(has_choice),
                usize::from(schema.has(Trait::TwoTables)),
                0,
            ];
            let (table, choice) = (tables[rng.usize(..4)], rng.usize(..4));
            guess.update(action, &schema);
            steps.push(Step {
                action,
                table,
                choice,
                mode,
            });
        }
        Plan {
            seed: Some(seed),
            schema,
            steps,
        }
    }

    pub fn parse(text: &str) -> Self {
        let (traits, steps) = text.split_once('/').expect("a plan has a slash");
        let known = TRAITS.concat().into_iter().map(|(name, _)| name);
        let to_trait = |word| named(known.clone().chain(FURTHER_TRAITS), word).expect(word);
        let to_step = |word| Step::parse(word).expect(word);
        Plan {
            seed: None,
            schema: Schema(traits.split_whitespace().map(to_trait).collect()),
            steps: steps.split_whitespace().map(to_step).collect(),
        }
    }

    pub fn prefix(&self, length: usize) -> Self {
        self.without(length..self.steps.len())
    }

    pub fn without(&self, steps: Range<usize>) -> Self {
        let mut plan = self.clone();
        plan.steps.drain(steps);
        plan
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.schema
            .0
            .iter()
            .try_for_each(|name| write!(f, "{name:?} "))?;
        write!(f, "/")?;
        self.steps.iter().try_for_each(|step| write!(f, " {step}"))
    }
}

fn named<T: fmt::Debug>(mut values: impl Iterator<Item = T>, name: &str) -> Option<T> {
    values.find(|value| format!("{value:?}") == name)
}
