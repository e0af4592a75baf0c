//! An operator who knows only what `status` prints, and takes its steps while the application writes.

use std::collections::{BTreeSet, VecDeque};
use std::process::Command;
use std::time::Duration;

use serde::Deserialize;

use crate::support::eventually;
use crate::support::oracle::Message;
use crate::support::pruning::{EAGER, stored, watermark_passed};
use crate::support::servers::{self, JAVA_HOME, ROOT, free_port};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, POSITIONS, TestEnv};
use crate::support::worker::Worker;

/// Where the worker is when the operator begins.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Mode {
    Running,
    StoppedBefore,
    /// It has met the incident, and recorded any halt.
    StoppedAfter,
}

#[derive(Deserialize)]
struct Step {
    text: String,
    command: Option<String>,
    gives_up: bool,
}

type Action = Box<dyn FnOnce(&mut TestEnv)>;

/// Begin one, cause the fault, describe the operator, and call [`Incident::resolve`].
pub struct Incident {
    worker: Option<Worker>,
    load: Option<Load>,
    pub env: TestEnv,
    mode: Mode,
    /// What the operator does by hand when a step has the phrase.
    by_hand: Vec<(&'static str, Action)>,
    /// The conditions of steps that do not apply.
    pub untrue: Vec<&'static str>,
    /// The commands to which the operator agrees, in order. Each must be marked `gives_up`.
    pub choices: VecDeque<&'static str>,
    /// The texts of the steps that were taken.
    pub taken: Vec<String>,
    last_summary: String,
}

impl Incident {
    pub fn begin(env: TestEnv, mode: Mode) -> Self {
        Self::begin_with("init", env, mode)
    }

    /// Sets up the stream with `command`, starts the application, and delivers some events.
    pub fn begin_with(command: &str, mut env: TestEnv, mode: Mode) -> Self {
        env.exempt(EVENTS, "the table shows which events are expected");
        env.exempt(POSITIONS, "incidents move and replace the slot");
        let listen = format!("listen = '127.0.0.1:{}'", free_port());
        let worker = format!("{EAGER}\n{}", env.settings.worker);
        env.configure(set().observe(listen).worker(worker));
        env.run_ok(&[command, "--wait", "100"]);
        let mut incident = Incident {
            worker: Some(env.start_streaming()),
            load: Some(Load::start_writers(&env, 1..2, Duration::from_millis(200))),
            env,
            mode,
            by_hand: Vec::new(),
            untrue: Vec::new(),
            choices: VecDeque::new(),
            taken: Vec::new(),
            last_summary: String::new(),
        };
        // These skip revisions as the load does. If most rows did not, `recover` would take the gaps for deleted rows.
        incident.env.sql(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload)
             SELECT 1, 2 * n, 'OrderPaid', '{}' FROM generate_series(1, 20) n",
        );
        watermark_passed(&mut incident.env);
        if mode == Mode::StoppedBefore {
            incident.stop_worker();
        }
        incident
    }

    pub fn stop_application(&mut self) {
        self.load.take().map(Load::stop);
    }

    fn stop_worker(&mut self) {
        if let Some(mut worker) = self.worker.take() {
            worker.kill();
        }
    }

    /// Makes a change that needs a free slot, or a restart to take effect.
    pub fn between_workers(&mut self, change: impl FnOnce(&mut TestEnv)) {
        let was_running = self.worker.is_some();
        self.stop_worker();
        self.env.wait_slot_released();
        change(&mut self.env);
        self.worker = was_running.then(|| self.env.start());
    }

    pub fn on(&mut self, phrase: &'static str, action: impl FnOnce(&mut TestEnv) + 'static) {
        self.by_hand.push((phrase, Box::new(action)));
    }

    /// Waits until a running worker has met the incident, and `status` shows `symptom`.
    pub fn notice(&mut self, symptom: &str) {
        if self.worker.is_some() {
            self.wait(symptom, |it| {
                let status = it.status();
                let will_halt =
                    status["status"] == "refused" && status["worker"]["state"] != "refused";
                it.last_summary.contains(symptom) && !will_halt
            });
        }
        if self.mode == Mode::StoppedAfter {
            self.stop_worker();
        }
    }

    /// Takes steps until the operator has made all choices.
    pub fn make_choices(&mut self) {
        self.wait("the steps lead to the choices", |it| {
            it.take_first_step();
            it.choices.is_empty()
        });
    }

    /// Takes steps until `status` says FINE and the topic has every event that was not skipped.
    pub fn resolve(&mut self, symptom: &str) {
        self.notice(symptom);
        let mut expected = None::<BTreeSet<String>>;
        self.wait("the steps end", |it| {
            if it.take_first_step() || !it.choices.is_empty() {
                return false;
            }
            // A worker that has just started might not have reached the fault yet.
            let expected = expected.get_or_insert_with(|| it.expected());
            expected.is_subset(&it.env.topic.read().iter().map(Message::id).collect())
        });
        self.stop_application();
        let expected = self.expected();
        self.env.topic.wait_for(&expected);
        eventually("status says FINE", || {
            let screen = self.env.run(&["status"]).stdout;
            screen.starts_with("FINE").then_some(())
        });
    }

    fn expected(&mut self) -> BTreeSet<String> {
        let mut ids = stored(&mut self.env);
        ids.retain(|id| !self.env.skipped_ids.contains(id));
        ids
    }

    fn wait(&mut self, what: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        eventually(what, || condition(self).then_some(()));
    }

    fn status(&mut self) -> serde_json::Value {
        let status = self.env.run(&["status", "--json"]).json();
        self.last_summary = format!("{} {}", status["summary"], status["steps"]);
        status
    }

    /// Takes the first step that changes something. Returns whether `status` has any steps.
    ///
    /// `status` cannot know what was done outside the program, so such a step is taken once and then
    /// skipped. One of its own commands must disappear, and no later step is taken until it does.
    fn take_first_step(&mut self) -> bool {
        let Some(steps) = Option::<Vec<Step>>::deserialize(&self.status()["steps"]).unwrap() else {
            return false;
        };
        for step in steps {
            let says = |phrase: &str| step.text.contains(phrase);
            let own = (step.command.as_ref()).and_then(|it| it.strip_prefix("outbox-tailer "));
            let only_reads = matches!(own, Some("check" | "verify" | "parked" | "unverified"));
            if self.untrue.iter().copied().any(says) {
                continue;
            }
            if step.gives_up {
                if !self.choices.front().copied().is_some_and(says) {
                    break;
                }
                self.choices.pop_front();
            } else if step.command.is_some() && self.taken.contains(&step.text) {
                if own.is_some() && !only_reads {
                    break;
                }
                continue;
            }
            let by_hand = self.by_hand.iter().position(|(phrase, _)| says(phrase));
            if let Some(at) = by_hand {
                self.by_hand.remove(at).1(&mut self.env);
            }
            if let Some(command) = &step.command {
                self.run(command);
            }
            let starts = match self.worker {
                Some(_) => by_hand.is_some() && says("restart the worker"),
                None => says("start a worker"),
            };
            if starts {
                self.stop_worker();
                self.worker = Some(self.env.start());
            }
            if starts || by_hand.is_some() || step.command.is_some() {
                self.taken.push(step.text);
                break;
            }
        }
        true
    }

    /// Runs SQL or a command line as it was printed. Only `check` may fail.
    fn run(&mut self, command: &str) {
        if command.starts_with(char::is_uppercase) {
            return self.env.sql(command);
        }
        let words =
            servers::run(Command::new("sh").args(["-c", &format!("printf '%s\\n' {command}")]));
        let words = Vec::from_iter(words.lines());
        match words[..] {
            ["outbox-tailer", "check"] => drop(self.env.run(&["check"])),
            ["outbox-tailer", ..] => drop(self.env.run_ok(&words[1..])),
            _ => {
                let tool = words[0]
                    .trim_start_matches("kafka-")
                    .trim_end_matches(".sh");
                let mut script = Command::new(format!("{ROOT}/scripts/kafka.sh"));
                script.env("JAVA_HOME", &*JAVA_HOME);
                servers::run(script.args(["tool", tool]).args(&words[1..]));
            }
        }
    }
}

impl Drop for Incident {
    fn drop(&mut self) {
        self.stop_application();
        if std::thread::panicking() {
            eprintln!(
                "{:?}: after {:#?}, status says {}",
                self.mode, self.taken, self.last_summary
            );
        }
    }
}
