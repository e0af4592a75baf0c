//! Ends the faults, and checks that the installation then makes progress.

use std::time::{Duration, Instant};

use super::history::History;
use super::ledger::{Event, Promise, Record, Row, Verdict, Violation};
use super::plan::Action::*;
use super::plan::Step;
use super::schema::Trait;
use super::topics::LIMIT_BYTES;
use crate::support::{poll, worker};

/// How long a history may take to make progress. Only one that fails waits this long.
const DEADLINE: Duration = Duration::from_secs(240);

impl History<'_> {
    /// Ends the faults, and follows the advice until the worker streams, no alarm remains, and every
    /// delivered row is pruned.
    pub fn settle(&mut self) -> Verdict {
        self.log("the faults have stopped");
        self.is_settling = true;
        let has_oversized = self.events.iter().any(|e| e.is_oversized);
        if has_oversized && self.topics.iter().any(|it| it.limit_bytes == LIMIT_BYTES) {
            self.take_plain(RaiseLimit)?;
        }
        let mut rounds = 0;
        let mut follow_advice = |history: &mut Self, tables: &[usize]| {
            // The rows that were never streamed hinder no progress, but their advice is followed too.
            let is_owed = rounds == 0 && history.has_problem("not_streamed");
            if !is_owed && history.judge_progress(tables).is_ok() {
                return Ok(Ok(()));
            }
            rounds += 1;
            history.attend(rounds > 2)?;
            // The worker leaves some rows to the command, such as those of a rewritten table.
            if !history.schema.has(Trait::WorkerPrunes) || rounds > 10 {
                history.take_plain(Prune)?;
            }
            history.release_incomparable()?;
            Ok(history.judge_progress(tables))
        };
        // A slot that lags holds back only the table that it streams.
        if self.second.is_some() && self.configured.contains(&1) {
            self.repeat(|history| follow_advice(history, &[1]))?;
        }
        let _second_worker = self.run_second_slot();
        self.restore_second_topic();
        self.repeat(|history| follow_advice(history, &[0, 1]))
    }

    /// Waits until the worker has pruned the delivered rows by itself, and has reported those that the
    /// stream has missed.
    pub fn await_pruning(&mut self) -> Verdict {
        self.repeat(|history| {
            history.catch_up();
            history.judge()?;
            let is_missed = |e: &Event| e.promise == Promise::Missed && e.record == Record::Never;
            let expected = if history.events.iter().any(is_missed) {
                "INCOMPLETE"
            } else {
                "FINE"
            };
            let is_pruned = history.forbid("the worker has not pruned a delivered row", |e| {
                e.row == Row::Stored && e.record == Record::Present
            });
            Ok(is_pruned.and_then(|()| history.expect_status(expected)))
        })
    }

    /// Runs `round` until the verdict that it returns is good. An error of `round` itself is final.
    fn repeat(
        &mut self,
        mut round: impl FnMut(&mut Self) -> Result<Verdict, Violation>,
    ) -> Verdict {
        let began = Instant::now();
        loop {
            match round(self)? {
                Err(violation) if began.elapsed() < DEADLINE => {
                    self.log(&format!("  not yet: {violation}"));
                }
                verdict => return verdict,
            }
            poll(began);
        }
    }

    /// Finishes the operator's own work, and follows the advice of `status`.
    fn attend(&mut self, is_late: bool) -> Verdict {
        if self.status().contains("`outbox-tailer handback` again") {
            self.take_plain(Handback)?;
        }
        if self.has_pollers && !self.is_cut_over {
            self.take_plain(Cutover)?;
        }
        self.resolve()?;
        // A kept dead letter raises no alarm, and stays until an operator decides.
        if self.schema.has(Trait::KeptDeadLetters) {
            for _ in 0..self.events.iter().filter(|e| e.is_parked).count() {
                self.take_plain(GiveUp)?;
            }
        }
        self.resolve_alarms(is_late)
    }

    /// Releases the rows that can no longer be compared, if a fault or a takeover explains them.
    fn release_incomparable(&mut self) -> Verdict {
        const RELEASE: &str = "unverified --release --incomparable";
        let kept = worker::run(&self.config, &["prune", "--retention", "0s", "--dry-run"]).stdout;
        if kept.contains("release those with its configuration") {
            self.release_in_second_slot();
        }
        let may_be_compacted =
            self.schema.has(Trait::Compacted) && self.taken.contains(&AdvanceUnnoticed);
        let has_cause = self.may_raise_alarm || may_be_compacted || self.schema.has(Trait::Pollers);
        if kept.contains(RELEASE) && has_cause {
            self.start_command(Step::plain(Release), Some(RELEASE))?;
        }
        Ok(())
    }

    /// Checks that nothing is left to do for the rows of these tables.
    fn judge_progress(&mut self, tables: &[usize]) -> Verdict {
        self.read_topics(true)?;
        self.forbid("an event was never published", Event::is_due)?;
        let prunable = self
            .events
            .iter()
            .filter(|e| tables.contains(&e.table) && self.is_prunable(e));
        let prunable = Vec::from_iter(prunable.map(|e| e.serial));
        self.forbid("a delivered row is never pruned", |e| {
            e.row == Row::Stored && prunable.contains(&e.serial)
        })?;
        self.expect_status("FINE")
    }

    /// Returns whether the event is delivered, and the manual gives no reason to keep its row.
    fn is_prunable(&self, event: &Event) -> bool {
        let is_partitioned = self.schema.has(Trait::Partitions);
        // Only a found record lifts the rules for partitions and row filters. It does not do so for
        // the pollers' rows, nor for another slot.
        let needs_record = is_partitioned || self.schema.has(Trait::RowFilter);
        let is_delivered = match event.record {
            Record::Present => true,
            Record::Expired => !needs_record,
            _ => false,
        };
        let is_shared = self.second.is_some() && event.table == 0;
        let is_untraced = is_partitioned && (event.is_marked || is_shared);
        let has_unique_ids = self.schema.has(Trait::Sequences) && !is_partitioned;
        // The entry of a skipped or never streamed event keeps the rows that it might refer to. Once
        // its own row is gone, that is any row of a rewritten table.
        let might_be_meant = |other: &Event| {
            let is_orphan = other.row == Row::Deleted && self.rewritten.contains(&other.table);
            let is_same_key = other.key == event.key || has_unique_ids;
            other.table == event.table && (other.id == event.id && is_same_key || is_orphan)
        };
        let mut others = self
            .events
            .iter()
            .filter(|other| other.serial != event.serial);
        let is_disputed = others.any(|other| !other.is_ordered && might_be_meant(other));
        let is_owed = event.promise == Promise::GivenUp || event.is_dead_letter;
        self.configured.contains(&event.table)
            && !event.is_draft
            && is_delivered
            && !(is_untraced || is_disputed || is_owed)
    }

    fn expect_status(&mut self, first_word: &str) -> Verdict {
        let detail = self.status();
        if detail.starts_with(first_word) {
            return Ok(());
        }
        Err(Violation {
            rule: "status begins with the wrong word",
            detail,
        })
    }

    fn status(&self) -> String {
        worker::run(&self.config, &["status"]).stdout
    }
}
