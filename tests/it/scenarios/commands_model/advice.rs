//! Acts on the steps that `status --json` gives for each problem, and holds each step to its text:
//! unless that says so, the step loses, rolls back and repeats nothing.

use serde::Deserialize;
use serde_json::Value;

use super::history::History;
use super::ledger::{Event, Promise, Record, Row, Verdict, Violation};
use super::plan::Action::{self, *};
use super::plan::Step;
use super::schema::Trait;
use crate::support::worker;

/// How many halts in a row the operator resolves.
const HALTS_MAX: usize = 8;

/// How the arguments of an advised command begin, and the action as which it is judged.
const COMMANDS: [(&str, Action); 10] = [
    ("recover", Recover),
    ("cutover", Cutover),
    ("handback", Handback),
    ("handover --seal", Seal),
    ("handover --accept", Unseal),
    ("parked --retry", Retry),
    ("backfill --not-streamed", BackfillNotStreamed),
    ("backfill", Backfill),
    ("repair", Repair),
    ("unverified --release", Release),
];

#[derive(Deserialize)]
struct Problem {
    name: String,
    message: String,
    /// The message, the detail and the steps on one line.
    reason: String,
    steps: Vec<Advice>,
}

#[derive(Deserialize)]
struct Advice {
    text: String,
    command: Option<String>,
    gives_up: bool,
}

impl Advice {
    /// Returns the arguments, if the command is one of ours.
    fn arguments(&self) -> Option<&str> {
        self.command.as_ref()?.strip_prefix("outbox-tailer ")
    }
}

impl History<'_> {
    /// Sets up a stream if there is none, and takes the first step of each halt.
    pub fn resolve(&mut self) -> Verdict {
        if self.position().is_none() {
            self.take_plain(if self.has_pollers {
                Cutover
            } else {
                InitFromNow
            })?;
        }
        for _ in 0..HALTS_MAX {
            let is_halted = self.catch_up().is_some();
            self.judge()?;
            match is_halted.then(|| self.halt()).flatten() {
                Some(halt) => self.take_first_step(&halt)?,
                None => break,
            }
        }
        Ok(())
    }

    /// Takes the steps of each alarm until it ends, and the first step for the rows that were never
    /// streamed. The faults must have stopped. Rows are released only if `is_late`.
    pub fn resolve_alarms(&mut self, is_late: bool) -> Verdict {
        let has_cause = self.may_raise_alarm || self.events.iter().any(Event::is_promoted);
        let has_missed = self.events.iter().any(|e| e.promise == Promise::Missed);
        for problem in self.problems() {
            // No step may hide an alarm without a cause, or an earlier step that has not worked.
            let may_give_up = match problem.name.as_str() {
                "lost_topic" => true,
                // `repair` refuses a compacted topic.
                "unverified" if has_missed && self.schema.has(Trait::Compacted) => is_late,
                "unverified" if has_cause || has_missed => has_cause && is_late,
                "parked" => false,
                // `status` has no step for rows that predate the stream, but pruning keeps them.
                // On a compacted topic it has a dry run, and the refusal is judged instead.
                "not_streamed" if problem.steps.iter().all(|step| !step.gives_up) => {
                    let of_the_manual = Advice {
                        text: "publish them, which repeats those that Kafka has".into(),
                        command: Some("outbox-tailer backfill --not-streamed".into()),
                        gives_up: true,
                    };
                    self.carry_out(&problem, &of_the_manual)?;
                    continue;
                }
                "not_streamed" => {
                    self.take_first_step(&problem)?;
                    continue;
                }
                _ => continue,
            };
            let repair = Advice {
                text: "publish the missing events, behind newer ones".into(),
                command: Some("outbox-tailer repair".into()),
                gives_up: true,
            };
            for advice in &problem.steps {
                // This operator repairs instead of a dry run, so that the refusals of `repair` are judged too.
                let is_dry_run = advice.arguments() == Some("repair --dry-run");
                let advice = if is_dry_run { &repair } else { advice };
                // `repair` gives up only the order.
                if !advice.gives_up || may_give_up || advice.arguments() == Some("repair") {
                    self.carry_out(&problem, advice)?;
                }
                if !self
                    .problems()
                    .iter()
                    .any(|it| it.message == problem.message)
                {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the event that the halt offers to skip.
    pub fn advised_skip(&self) -> Option<String> {
        let steps = self.halt()?.steps;
        let mut ids = steps
            .iter()
            .filter_map(|it| it.arguments()?.strip_prefix("skip "));
        ids.next().map(str::to_owned)
    }

    pub fn has_problem(&self, name: &str) -> bool {
        self.problems().iter().any(|it| it.name == name)
    }

    fn problems(&self) -> Vec<Problem> {
        let status = worker::run(&self.config, &["status", "--json"]);
        let status: Value = status.json();
        Vec::deserialize(&status["problems"]).unwrap()
    }

    fn halt(&self) -> Option<Problem> {
        self.problems().into_iter().find(|it| it.name == "halt")
    }

    /// Takes the first step that changes anything.
    fn take_first_step(&mut self, problem: &Problem) -> Verdict {
        for advice in &problem.steps {
            if self.carry_out(problem, advice)? {
                return Ok(());
            }
        }
        Err(Violation {
            rule: "a problem has no step that the operator can take",
            detail: problem.reason.clone(),
        })
    }

    /// Returns `false` if the step changes nothing, as one that lists events does.
    fn carry_out(&mut self, problem: &Problem, advice: &Advice) -> Result<bool, Violation> {
        self.log(&format!("advice for {}: {}", problem.name, advice.text));
        match advice.arguments() {
            Some("parked" | "unverified" | "check" | "verify") => return Ok(false),
            Some("backfill --table TABLE") => {
                for table in self.streamed.clone() {
                    self.run_advised(&format!("backfill --table public.t{table}"), advice)?;
                }
            }
            Some(arguments) => self.run_advised(arguments, advice)?,
            None if advice.text.contains("limit") => self.take_plain(RaiseLimit)?,
            None if advice.text.contains("attach") => {
                return Ok(self.attach_partitions(&problem.reason));
            }
            None => return Ok(false),
        }
        Ok(true)
    }

    fn run_advised(&mut self, arguments: &str, advice: &Advice) -> Verdict {
        let violation = |rule| Violation {
            rule,
            detail: advice.text.clone(),
        };
        let step = self.step_for(arguments);
        let step = step.ok_or_else(|| violation("the model does not know an advised command"))?;
        if matches!(
            step.action,
            AcceptLostTopic | Release | Backfill | BackfillNotStreamed | Repair
        ) && !advice.gives_up
        {
            return Err(violation(
                "a step gives up events or their order without saying so",
            ));
        }
        self.read_topics(true)?;
        self.excuse_superseded();
        let before = self.events.clone();
        // The reason is the operator's own.
        self.start_command(step, arguments.split(" --reason").next())?;
        self.read_topics(true)?;

        let says = |words: &[&str]| {
            let has = |word| advice.text.contains(word) || self.last_command.line.contains(word);
            words.iter().copied().any(has)
        };
        // An option that the operator adds on request says so too: `--repeat-unproven` or `--allow-rollback`.
        let (may_repeat, may_roll_back) = (says(&["repeat"]), says(&["roll", "--repeat"]));
        if !may_repeat {
            self.judge_repeats(&before)?;
        }
        if !may_roll_back && self.schema.has(Trait::Compacted) {
            self.judge_rollbacks(&before)?;
        }
        self.follow_error()
    }

    fn step_for(&self, arguments: &str) -> Option<Step> {
        if let Some(topic) = arguments.strip_prefix("init --accept-lost-topic ") {
            let table = self.topics.iter().position(|it| it.topic.name == topic)?;
            return Some(Step {
                table,
                ..Step::plain(AcceptLostTopic)
            });
        }
        let known = COMMANDS
            .iter()
            .find(|(start, _)| arguments.starts_with(start));
        known.map(|(_, action)| Step::plain(*action))
    }

    /// Takes the first step of the last command's error. A command prints its steps only as text.
    fn follow_error(&mut self) -> Verdict {
        let error = self.last_command.error.clone();
        if self.attach_partitions(&error) {
            Ok(())
        } else if error.contains("cannot be published") {
            self.take_plain(RaiseLimit)
        } else if error.contains("`outbox-tailer accept-gap`") {
            self.take_plain(AcceptGap)
        } else if error.contains("pg_drop_replication_slot") {
            self.take_plain(DropSlot)
        } else {
            Ok(())
        }
    }

    /// Checks that no backfill has published an event that Kafka had. The stream and the recoveries
    /// may do that, unless delivery is `exactly_once`.
    fn judge_repeats(&mut self, before: &[Event]) -> Verdict {
        let repeated = before.iter().zip(&self.events);
        let repeated =
            repeated.filter(|(then, now)| now.backfilled_copies > then.backfilled_copies);
        let repeated = Vec::from_iter(repeated.map(|(_, now)| now.serial));
        self.forbid("a step has repeated an event without saying so", |e| {
            repeated.contains(&e.serial)
        })
    }

    /// Checks that no event has become the last record of a key that had a newer one. The manual
    /// excuses that if the application has deleted the rows of the newer ones, or if a poller has overtaken the stream
    /// and a command has named the key. No command can if a row is deleted, and none need if a newer event is due.
    fn judge_rollbacks(&mut self, before: &[Event]) -> Verdict {
        let rolls_back = |at: usize| {
            let event = &self.events[at];
            let mut committed_later = before[at..].iter().zip(&self.events[at..]);
            let had_newer = committed_later.any(|(then, now)| {
                let is_covered = now.is_warned_of
                    || event.row != Row::Stored
                    || self.events.iter().any(|it| it.follows(now) && it.is_due());
                let is_excused =
                    now.row == Row::Deleted || now.has_escaped && before[at].is_due() && is_covered;
                now.follows(event) && then.record == Record::Present && !is_excused
            });
            let mut newer = self.events.iter().filter(|it| it.follows(event));
            let is_last = newer.all(|it| it.last_arrival < event.last_arrival);
            event.last_arrival > before[at].last_arrival && had_newer && is_last
        };
        let old = (0..before.len()).filter(|at| rolls_back(*at));
        let old = Vec::from_iter(old.map(|at| before[at].serial));
        self.forbid("a step has rolled a key back without saying so", |e| {
            old.contains(&e.serial)
        })
    }
}
