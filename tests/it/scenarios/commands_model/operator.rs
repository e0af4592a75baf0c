//! Runs the commands, and holds each to what the manual says about its result.

use std::collections::BTreeSet;
use std::io::read_to_string;
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::history::{History, PATIENCE};
use super::ledger::{Backup, Event, Promise, Record, Row, Verdict, Violation};
use super::plan::Action::{self, *};
use super::plan::{Mode, Step};
use super::schema::Trait;
use super::topics::LIMIT_BYTES;
use crate::support::poll;
use crate::support::worker::{self, CommandOutput};

/// Parts of what a slot owes: the key in an audit record, and the noun in a command's output.
const OWED: [(&str, &str); 3] = [
    ("parked_events", "parked event"),
    ("kept_dead_letters", "kept dead letter"),
    ("not_streamed_events", "never streamed event"),
];

/// A command whose result has not been judged yet.
pub struct Command {
    step: Step,
    config: PathBuf,
    line: String,
    child: Child,
    /// The LSN at its start. What it claims applies to the events committed before that.
    start: u64,
    /// The serials of the events that the operator means to give up.
    named: BTreeSet<usize>,
    had_stream: bool,
    is_advised: bool,
    was_killed: bool,
}

#[derive(Default, Clone)]
pub struct FinishedCommand {
    /// The arguments, with those that the operator has added when the command asked.
    pub line: String,
    /// Its standard error, if it has failed.
    pub error: String,
}

impl Command {
    pub fn is_interrupted(&self) -> bool {
        self.was_killed
    }
}

impl Drop for Command {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl History<'_> {
    /// `advised` replaces the step's usual arguments.
    pub fn start_command(&mut self, step: Step, advised: Option<&str>) -> Verdict {
        let mut tables = self.configured.clone();
        match step.action {
            InitPublish | InitFromNow if !self.schema.has_fixed_tables() => {
                _ = tables.insert(step.table)
            }
            InitRemove if tables.len() > 1 => _ = tables.remove(&step.table),
            InitRemove => return Ok(()),
            Cutover | CutoverDrain | Handback | HandbackGivingUp if !self.has_pollers => {
                return Ok(());
            }
            _ => {}
        }
        let Some((line, named)) = self.command_line(step) else {
            return Ok(());
        };
        let mut line = advised.map_or(line, str::to_owned);
        match step.action {
            Release => line += " --reason test",
            Skip | Prune => {}
            _ if self.is_settling => line += " --wait 20",
            _ => line += " --wait 2",
        }
        match step.action {
            InitRemove | StartOver | CutoverForGood | DropStream | DropGivingUp => {
                _ = self.stop_worker(Stop)
            }
            InitPublish | InitFromNow if self.schema.has(Trait::RowFilter) => {
                self.create_publication()
            }
            _ => {}
        }
        // An `init` that has failed can leave a publication with other tables behind.
        let published = self.published_tables();
        if !published.is_empty()
            && published != tables
            && self.position().is_none()
            && !self.has_slot()
        {
            self.commit();
            let drop = format!("DROP PUBLICATION {}", self.name);
            self.client.batch_execute(&drop).unwrap();
        }
        let config = self.config_with(&tables);
        let start = self.lsn();
        let had_stream = self.position().is_some();
        self.note_command_start();
        let child = worker::spawn(&config, &Vec::from_iter(line.split_whitespace()));
        let mut command = Command {
            step,
            config,
            line,
            child,
            start,
            named,
            had_stream,
            is_advised: advised.is_some(),
            was_killed: false,
        };
        // These commands wait for a worker. It starts late, so that it catches up while they run.
        if matches!(
            step.action,
            Handback
                | HandbackGivingUp
                | Seal
                | Backfill
                | BackfillNotStreamed
                | Repair
                | Retry
                | GiveUp
        ) {
            self.start_worker();
        }
        if let Mode::Killed(ms) = step.mode {
            std::thread::sleep(Duration::from_millis(ms)); // randomizes the moment of the kill
            command.child.kill().unwrap();
            command.was_killed = command.child.wait().unwrap().code().is_none();
        }
        self.command = Some(command);
        if step.mode == Mode::Foreground {
            self.finish_command()?;
        }
        Ok(())
    }

    /// Returns the arguments and the events that they name, or `None` if there is nothing to name.
    fn command_line(&mut self, step: Step) -> Option<(String, BTreeSet<usize>)> {
        let option = |text: &str| if step.is_variant() { text } else { "" }.to_owned();
        let of_key = option(&format!("--key {}", step.key()));
        let mut named = BTreeSet::new();
        let line = match step.action {
            InitPublish => "init --json --publish-existing".to_owned(),
            InitFromNow => "init --json --from-now".to_owned(),
            InitRemove => "init --json".to_owned(),
            StartOver => "init --json --start-over --from-now".to_owned(),
            AcceptLostTopic => {
                let topic = &self.topics[step.table % self.topics.len()].topic.name;
                format!("init --accept-lost-topic {topic}")
            }
            Cutover => "cutover".to_owned(),
            CutoverDrain => "cutover --drain".to_owned(),
            CutoverForGood => "cutover --for-good".to_owned(),
            Handback => "handback".to_owned(),
            HandbackGivingUp => format!("handback --give-up-undelivered {}", self.name),
            DropStream => "drop".to_owned(),
            DropGivingUp => format!("drop --give-up-undelivered {}", self.name),
            AcceptGap => "accept-gap --json".to_owned(),
            Recover => format!("recover {}", option("--whole-topic --repeat-unproven")),
            RecoverSkipping => {
                let halts = |e: &Event| {
                    self.schema.halts() && self.topics[e.topic].limit_bytes == LIMIT_BYTES
                };
                let is_named =
                    |e: &Event| halts(e) && e.is_oversized && e.is_due() && e.row == Row::Stored;
                named = self.serials(is_named);
                let skips = self.events.iter().filter(|e| is_named(e));
                let option = |e: &Event| match self.configured.len() {
                    1 => format!(" --skip {}/{}", e.id, e.key),
                    _ => format!(" --skip public.t{}/{}/{}", e.table, e.id, e.key),
                };
                format!("recover {}", String::from_iter(skips.map(option)))
            }
            Skip => {
                self.catch_up()?;
                let id = self.advised_skip()?;
                named = self.serials(|e| e.is_oversized && e.id == id);
                format!("skip {id}")
            }
            Retry => format!("parked --retry {}", option(step.key())),
            GiveUp => {
                let event = self.events.iter().find(|e| e.is_parked)?;
                named = self.serials(|e| e.is_parked && e.name() == event.name());
                let (table, key, id) = event.name();
                if step.is_variant() {
                    format!("parked --give-up {id}")
                } else {
                    format!("parked --give-up public.t{table}/{id}/{key}")
                }
            }
            Backfill => format!("backfill {of_key}"),
            BackfillNotStreamed => format!("backfill --not-streamed {of_key}"),
            Repair => format!("repair {}", option("--different")),
            Verify => "verify".to_owned(),
            Seal => "handover --seal".to_owned(),
            Unseal => "handover --accept".to_owned(),
            Release => "unverified --release".to_owned(),
            Prune => format!(
                "prune --json --retention 0s --pause-ms 0 {}",
                option("--batch-rows 1")
            ),
            other => unreachable!("{other:?} is not a command"),
        };
        Some((line, named))
    }

    fn create_publication(&mut self) {
        if self.published_tables().is_empty() {
            self.commit();
            let tables = self
                .configured
                .iter()
                .map(|table| format!("t{table} WHERE (NOT draft)"));
            let sql = format!(
                "CREATE PUBLICATION {} FOR TABLE {} WITH (publish = 'insert', publish_via_partition_root = true)",
                self.name,
                Vec::from_iter(tables).join(", ")
            );
            self.client.batch_execute(&sql).unwrap();
        }
    }

    pub fn published_tables(&mut self) -> BTreeSet<usize> {
        let sql = "SELECT substr(tablename, 2)::int FROM pg_publication_tables WHERE pubname = current_database()";
        let rows = self.client.query(sql, &[]).unwrap();
        rows.iter()
            .map(|row| row.get::<_, i32>(0) as usize)
            .collect()
    }

    /// Waits for the command, if there is one, and judges its result.
    pub fn finish_command(&mut self) -> Verdict {
        let Some(mut command) = self.command.take() else {
            return Ok(());
        };
        let action = command.step.action;
        let mut output = self.wait_for(&mut command);
        // The result of these commands decides what the stream owes, so they are run again.
        if command.was_killed && action <= AcceptGap {
            output = self.run_again(&mut command);
        }
        while let Some(option) = self.answer(&command, &output) {
            if !self.has_cause_to_ask(&option) {
                return Err(Violation {
                    rule: "a command has asked for a decision without cause",
                    detail: output.stderr,
                });
            }
            command.line += &format!(" {option}");
            output = self.run_again(&mut command);
        }
        self.last_command = FinishedCommand {
            line: command.line.clone(),
            error: if output.code == Some(0) {
                ""
            } else {
                &output.stderr
            }
            .to_owned(),
        };
        self.outcome.attempts.push((action, output.code == Some(0)));
        if matches!(output.code, Some(1 | 101)) {
            return Err(Violation {
                rule: "a command had an internal error",
                detail: output.stderr,
            });
        }
        self.read_rows();
        self.read_parked();
        // A request to give up events can be recorded although the command then fails.
        if output.code != Some(2) {
            self.change(
                |e| command.named.contains(&e.serial),
                |e| (e.promise, e.is_skipped) = (Promise::GivenUp, true),
            );
        }
        self.note_excuses(&command, &output)?;
        self.judge_maintenance(action, &command.line, &output)?;
        self.judge_setup(&command, &output)?;
        if output.code == Some(0) {
            self.judge_success(&command, &output)?;
        }
        self.judge()
    }

    /// Returns the option that the operator adds, if the command has stopped to ask for one.
    fn answer(&mut self, command: &Command, output: &CommandOutput) -> Option<String> {
        let (line, question) = (&command.line, &output.stderr);
        let offers = |option| question.contains(option) && !line.contains(option);
        if !matches!(output.code, Some(2 | 3)) {
            None
        } else if offers("--allow-rollback") {
            (self.is_settling || self.serial.is_multiple_of(2))
                .then(|| "--allow-rollback".to_owned())
        } else if offers("--accept shared-ids") {
            Some("--accept shared-ids".to_owned())
        } else if question.contains("add --accept ") && !line.contains("--accept-differences") {
            Some("--accept-differences".to_owned())
        } else if command.is_advised && question.contains(" (detached") {
            None // the first choice is to attach the partition
        } else if offers("--accept-deleted-rows") && !question.contains("pg_drop_replication_slot")
        {
            Some("--accept-deleted-rows".to_owned())
        } else if offers("--omit-unproven") && !line.contains("--repeat-unproven") {
            Some(self.choose_for_unproven(line, question))
        } else {
            None
        }
    }

    /// Returns whether the history has given a command a reason to ask for `option`.
    fn has_cause_to_ask(&self, option: &str) -> bool {
        const REMOVE_ROWS: [Action; 8] = [
            WriteAndDelete,
            Delete,
            DeleteOversized,
            Truncate,
            RemovePartition,
            ReplaceTable,
            // A rewrite cannot be told from a TRUNCATE if the table is empty.
            Rewrite,
            RewriteBeside,
        ];
        let has = |wanted| self.schema.has(wanted);
        let can_reuse_ids = has(Trait::Sequences) || has(Trait::Revisions);
        match option {
            "--allow-rollback" => has(Trait::Compacted),
            "--accept shared-ids" => has(Trait::Sequences) && self.topics.len() == 1,
            "--accept-differences" => {
                let lacks_record = |e: &Event| e.row == Row::Stored && e.record != Record::Present;
                has(Trait::Pollers)
                    || can_reuse_ids
                    || self.taken.contains(&ChangeHeaders)
                    || self.events.iter().any(lacks_record)
            }
            "--accept-deleted-rows" => REMOVE_ROWS.iter().any(|it| self.taken.contains(it)),
            // A record proves nothing if its id can be another event's, and its absence if it can be gone.
            _ => can_reuse_ids || has(Trait::Compacted) || self.may_raise_alarm,
        }
    }

    /// Gives up the events that a release has printed. `--incomparable` prints only a count, and gives up
    /// only events whose absence their topic can explain. A killed release can have printed nothing.
    fn note_release(&mut self, command: &Command, output: &CommandOutput) {
        let released = self.serials(|e| {
            if command.line.contains("--incomparable") {
                return self.topics[e.topic].explains_absence() || e.record == Record::Expired;
            }
            let (table, key, id) = e.name();
            let name = format!("event {id} of public.t{table}, key {key}");
            command.was_killed || output.stdout.contains(&name)
        });
        for event in (self.events.iter_mut()).filter(|e| released.contains(&e.serial)) {
            if event.is_promoted() || event.promise == Promise::Missed {
                event.promise = Promise::GivenUp;
            }
            if event.is_lost() && !command.was_killed || event.record == Record::Unnoticed {
                event.record = Record::Forgotten;
            }
        }
    }

    /// Notes the losses that the operator has accepted, and the duplicates and the order that the
    /// manual allows after the command.
    fn note_excuses(&mut self, command: &Command, output: &CommandOutput) -> Verdict {
        let step = command.step;
        let has_failed = command.was_killed || output.code != Some(0);
        let may_have_effect = command.was_killed || output.code == Some(0);
        for warning in (output.stderr.lines()).filter(|line| line.contains("roll its key back: ")) {
            let names = |e: &Event| {
                warning.contains(&format!("public.t{} ", e.table))
                    && warning.contains(&format!("key {}", e.key))
            };
            self.change(|e| e.has_escaped && names(e), |e| e.is_warned_of = true);
        }
        let forget = |e: &mut Event| e.record = Record::Forgotten;
        match step.action {
            AcceptLostTopic if may_have_effect => {
                let topic = step.table % self.topics.len();
                self.change(|e| e.topic == topic && e.is_lost(), forget);
                let lsn = self.lsn();
                self.offsets_since = lsn;
            }
            Release if may_have_effect => self.note_release(command, output),
            // A table that is added again is published again, and so is one that the publication
            // already included. A rerun can repeat rows too.
            InitPublish => {
                let mut attempts = self.outcome.attempts.iter();
                let is_first = attempts.position(|(action, _)| action.is_command())
                    == Some(self.outcome.attempts.len() - 1);
                if has_failed || !is_first || self.schema.has(Trait::RowFilter) {
                    let streamed = self.streamed.clone();
                    self.change(|e| !streamed.contains(&e.table), |e| e.may_repeat = true);
                }
            }
            InitFromNow | StartOver => self.change(
                |e| {
                    e.promise != Promise::Delivery || step.action == StartOver && e.is_unpublished()
                },
                |e| e.is_ordered = false,
            ),
            Recover | RecoverSkipping | Unseal => {
                self.is_recovery_interrupted |= command.was_killed;
                if self.is_recovery_interrupted && output.code == Some(0) {
                    self.read_topics(true)?;
                    self.change(|e| e.is_repeated, |e| e.may_repeat = true);
                    self.is_recovery_interrupted = false;
                }
                self.unproven += count_in(&output.stdout, " counted as missing ");
                self.unproven += count_in(&output.stderr, " might already be in Kafka");
            }
            _ => {}
        }
        Ok(())
    }

    fn run_again(&mut self, command: &mut Command) -> CommandOutput {
        let arguments = Vec::from_iter(command.line.split_whitespace());
        command.child = worker::spawn(&command.config, &arguments);
        self.wait_for(command)
    }

    fn wait_for(&mut self, command: &mut Command) -> CommandOutput {
        let began = Instant::now();
        let child = &mut command.child;
        // Only `handback` waits without a limit, for a worker that might have halted.
        let can_hang =
            matches!(command.step.action, Handback | HandbackGivingUp) && !self.is_settling;
        let patience = PATIENCE * if can_hang { 1 } else { 9 };
        while child.try_wait().unwrap().is_none() {
            if began.elapsed() > patience {
                child.kill().unwrap();
            } else if began.elapsed() > Duration::from_secs(1) {
                self.commit(); // the command is probably waiting for this transaction
            }
            if command.step.action == Cutover {
                self.poll();
            }
            poll(began);
        }
        let output = CommandOutput {
            code: child.wait().unwrap().code(),
            stdout: read_to_string(child.stdout.take().unwrap()).unwrap(),
            stderr: read_to_string(child.stderr.take().unwrap()).unwrap(),
        };
        command.was_killed |= output.code.is_none();
        self.log(&format!(
            "  $ {}: exit code {:?}",
            command.line, output.code
        ));
        for line in output.stderr.lines().chain(output.stdout.lines()) {
            self.log(&format!("    {line:.400}"));
        }
        output
    }

    /// Notes which events the stream owes from now on, and checks those that it no longer owes.
    fn judge_setup(&mut self, command: &Command, output: &CommandOutput) -> Verdict {
        let Command { step, start, .. } = *command;
        let has_stream = self.position().is_some();
        let is_init = matches!(
            step.action,
            InitPublish | InitFromNow | InitRemove | StartOver
        );
        let has_dead_letters = self.schema.has_dead_letters();
        let mut kept = self.configured.clone();
        if !has_stream {
            kept.clear();
            self.is_cut_over = false;
        } else if is_init {
            kept = self.published_tables();
        }
        let ends_stream = matches!(
            step.action,
            Handback | HandbackGivingUp | DropStream | DropGivingUp
        );
        if ends_stream && command.had_stream && !has_stream {
            self.judge_discarded(command, output)?;
        }
        // Caveats lists this among the options that leave events unpublished.
        if step.action == StartOver && output.code != Some(2) {
            self.change(
                |e| e.promise == Promise::Delivery,
                |e| e.promise = Promise::Nothing,
            );
        }
        if !has_stream || step.action == StartOver || kept.len() < self.configured.len() {
            self.forbid("handback marked the rows of a lost topic", |e| {
                e.is_marked && e.record == Record::Erased
            })?;
            // `handback` does not compare rows with Kafka, and nothing compares the pollers' rows.
            self.change(
                |e| e.is_marked && e.is_lost(),
                |e| e.record = Record::Forgotten,
            );
            self.discard_offsets();
        }
        self.forbid(
            "a table is no longer streamed, and has an unpublished event",
            |e| {
                let is_handback = matches!(step.action, Handback | HandbackGivingUp);
                let is_the_pollers = is_handback && e.is_pending && e.row == Row::Stored;
                let is_kept = e.is_parked && has_dead_letters;
                !kept.contains(&e.table)
                    && e.lsn <= start
                    && e.is_due()
                    && !is_the_pollers
                    && !is_kept
            },
        )?;
        self.streamed.retain(|table| kept.contains(table));
        for event in self.events.iter_mut().filter(|e| !kept.contains(&e.table)) {
            event.promise = match event.promise {
                Promise::NotStreamed if event.is_marked => Promise::GivenUp,
                Promise::GivenUp => Promise::GivenUp,
                _ => Promise::Nothing,
            };
        }
        if !kept.is_empty() && kept != self.configured {
            self.config = self.config_with(&kept);
            self.configured = kept;
            self.restart_worker();
        }
        // An interrupted `accept-gap` might have recorded its count without printing it.
        if step.action == AcceptGap && command.was_killed {
            self.change(Event::is_in_gap, |e| e.promise = Promise::NotStreamed);
        }
        // `accept-gap` also lists the published events that no watermark proves.
        if step.action == AcceptGap && has_stream {
            let is_listed = self.read_not_streamed();
            self.change(
                |e| e.promise == Promise::Delivery && e.record != Record::Never && is_listed(e),
                |e| e.promise = Promise::NotStreamed,
            );
        }
        self.change(
            |e| matches!(e.promise, Promise::NotStreamed | Promise::GivenUp),
            |e| e.is_ordered = false,
        );
        Ok(())
    }

    /// Checks that `drop` or `handback` has counted what it discards. With `--give-up-undelivered`,
    /// notes that as given up.
    fn judge_discarded(&mut self, command: &Command, output: &CommandOutput) -> Verdict {
        let Command { step, start, .. } = *command;
        let sql =
            "SELECT detail::text FROM outbox_tailer.audit WHERE action IN ('drop', 'handback')
                   AND slot = current_database() ORDER BY id DESC LIMIT 1";
        let audit: Value = match self.client.query_opt(sql, &[]).unwrap() {
            Some(row) => serde_json::from_str(row.get(0)).unwrap(),
            None => Value::Null,
        };
        let count = |value: &Value| value.as_u64().unwrap_or(0) as usize;
        let [parked, kept, not_streamed] = OWED.map(|(key, _)| count(&audit["owed"][key]));
        let is_printed = |(key, noun): &(&str, &str)| {
            let count = count(&audit["owed"][key]);
            count == 0 || output.stdout.contains(&format!("{count} {noun}"))
        };
        if !command.was_killed && !OWED.iter().all(is_printed) {
            return Err(Violation {
                rule: "a command has not printed what it discards",
                detail: audit.to_string(),
            });
        }
        let rule = "a command has discarded more events than it counted";
        let is_certain = audit["doubt"].is_null();
        self.allow(not_streamed, rule, |e| {
            is_certain && e.promise == Promise::NotStreamed && e.is_unpublished() && e.is_missing()
        })?;
        if matches!(step.action, DropStream | Handback) {
            return Ok(());
        }
        // During a `handback`, the worker can park an event that the judge never sees parked.
        let was_parked = |e: &Event| e.is_due() && (e.backup == Backup::Parked || e.is_marked);
        self.allow(parked + kept, rule, was_parked)?;
        if step.action == DropGivingUp {
            self.allow(count(&audit["undelivered"]), rule, |e| {
                is_certain && e.lsn <= start && e.is_due()
            })?;
        } else if audit["owed"]["lost_topics"][0].is_string() {
            self.change(Event::is_lost, |e| e.record = Record::Forgotten);
        }
        // The rows that remain must still be kept, unless `handback` has marked them.
        self.change(
            |e| was_parked(e) && (e.is_marked || e.row == Row::Pruned),
            |e| e.promise = Promise::GivenUp,
        );
        self.change(
            |e| e.is_due() && (step.action == DropGivingUp || was_parked(e)),
            |e| (e.promise, e.is_ordered) = (Promise::Nothing, false),
        );
        Ok(())
    }

    /// Checks what exit code 0 claims.
    fn judge_success(&mut self, command: &Command, output: &CommandOutput) -> Verdict {
        let Command { step, start, .. } = *command;
        let report: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let count = |value: &Value| value.as_u64().unwrap() as usize;
        let is_unpublished = |e: &Event| e.lsn <= start && e.is_due() && !e.is_parked;
        let is_missing =
            |e: &Event, promise| e.lsn <= start && e.promise == promise && e.is_missing();
        let is_of_table = |e: &Event| {
            !command.line.contains("--table")
                || command.line.contains(&format!("public.t{}", e.table))
        };
        let is_selected = |e: &Event| is_of_table(e) && (!step.is_variant() || e.key == step.key());
        match step.action {
            InitPublish | InitFromNow | StartOver => {
                self.streamed = self.configured.clone();
                let added = Vec::from_iter(self.configured.iter().copied().filter(|table| {
                    let added = report["added_tables"].as_array().unwrap();
                    report["created"] == true || added.contains(&format!("public.t{table}").into())
                }));
                let is_existing = |e: &Event| {
                    added.contains(&e.table)
                        && e.row == Row::Stored
                        && !e.is_draft
                        && e.promise != Promise::GivenUp
                };
                if step.action == InitPublish {
                    self.change(is_existing, |e| {
                        (e.promise, e.backup) = (Promise::Delivery, Backup::None)
                    });
                    return self.forbid("init --publish-existing left out a row", |e| {
                        is_existing(e) && is_missing(e, Promise::Delivery)
                    });
                }
                // A row that was written while `init` ran can be on either side of its snapshot.
                let is_listed = self.read_not_streamed();
                let is_skipped = |e: &Event| is_existing(e) && (e.lsn <= start || is_listed(e));
                self.allow(
                    count(&report["existing_rows"]["not_streamed"]),
                    "init --from-now skipped more rows than it counted",
                    |e| {
                        is_skipped(e)
                            && e.promise == Promise::Nothing
                            && e.is_missing()
                            && e.record == Record::Never
                    },
                )?;
                self.change(is_skipped, Event::leave_out);
            }
            Cutover | CutoverDrain => {
                self.is_cut_over = true;
                self.forbid(
                    "cutover completed before the pollers' events were published",
                    |e| is_missing(e, Promise::Nothing) && e.record == Record::Never,
                )?;
            }
            CutoverForGood => {
                (self.has_pollers, self.is_cut_over) = (false, false);
                self.streamed = self.configured.clone();
            }
            Handback | HandbackGivingUp => {
                self.forbid("handback left an event that no poller will publish", |e| {
                    e.promise == Promise::Nothing
                        && e.record == Record::Never
                        && e.is_missing()
                        && !e.is_pending
                })?
            }
            AcceptGap => {
                let counted = count(&report["rows_not_streamed"]);
                self.allow(
                    counted,
                    "accept-gap skipped more events than it counted",
                    |e| e.is_in_gap() && is_unpublished(e),
                )?;
                self.change(Event::is_in_gap, Event::leave_out);
            }
            Recover | RecoverSkipping => {
                self.forbid("recover left out an event of the gap", |e| {
                    // A row that has bypassed the trigger is no gap until the worker halts at it.
                    let is_ahead = e.is_pending && output.stdout.contains("nothing to recover");
                    e.is_in_gap() && is_unpublished(e) && !is_ahead
                })?
            }
            Seal => self.forbid("handover sealed an unpublished event", is_unpublished)?,
            Backfill => self.forbid("backfill left out a row", |e| {
                is_selected(e) && is_missing(e, Promise::Delivery)
            })?,
            BackfillNotStreamed => self.forbid("backfill --not-streamed left out a row", |e| {
                is_selected(e) && is_missing(e, Promise::NotStreamed) && e.record == Record::Never
            })?,
            // `repair` counts the events that it leaves alone because they have another verdict.
            Repair => {
                let rule = "repair left an event missing";
                let others = count_in(&output.stdout, " with a verdict other than missing");
                self.allow(others, rule, |e| {
                    is_missing(e, Promise::Delivery) && !e.is_marked
                })?;
                let polled = count_in(&output.stdout, " of the pollers,");
                self.allow(others + polled, rule, |e| is_missing(e, Promise::Delivery))?;
            }
            // A row that bypassed the trigger is the pollers' once it is marked.
            Verify => self.forbid("verify passed although an event is missing", |e| {
                is_missing(e, Promise::Delivery) && !e.is_marked
            })?,
            _ => {}
        }
        Ok(())
    }
}

/// Adds up the first number of each line that contains `text`.
fn count_in(output: &str, text: &str) -> usize {
    let first_number = |line: &str| line.split(' ').find_map(|word| word.parse::<usize>().ok());
    let lines = output.lines().filter(|line| line.contains(text));
    lines.filter_map(first_number).sum()
}
