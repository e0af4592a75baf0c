//! Runs the program as a child process, and collects its exit code, output and log.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::poll;
use super::sender::{Sender, is_builtin};
use super::timeouts::fail_timed_out;

const PROGRAM: &str = env!("CARGO_BIN_EXE_outbox-tailer");

/// Keeps each error on one line, in which tests can search for phrases. The manual's test and
/// `monitoring::suggestions` see the default layout.
const ONE_LINE: (&str, &str) = ("OUTBOX_TAILER_LOG_FORMAT", "text");

/// The exit code and output of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// Parses the standard output.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|e| panic!("{e}: {self:#?}"))
    }

    /// Returns the error line that the command printed.
    pub fn line(&self) -> &str {
        self.stderr.trim()
    }

    /// Returns whether the command failed only because a server responded too slowly.
    fn is_unanswered(&self) -> bool {
        let unanswered = [
            "no answer",
            "not answer",
            "no response",
            "did not respond",
            ": timed out",
            "not acknowledge",
            "could not read witness topic",
            "could not write to witness topic",
        ];
        self.code == Some(4) && unanswered.iter().any(|text| self.stderr.contains(text))
    }

    /// Fails the test with a timeout if a server responded too slowly for the command.
    #[track_caller]
    pub fn assert_answered(&self) {
        if self.is_unanswered() {
            fail_timed_out(self.line());
        }
    }
}

/// Repeats `run`, which runs the command `arguments`, while a server responds too slowly for it.
pub fn retry_timeouts(arguments: &[&str], run: impl Fn() -> CommandOutput) -> CommandOutput {
    super::eventually("the servers answer", || {
        let ended = run();
        if ended.is_unanswered() {
            eprintln!("{arguments:?} is run again: {}", ended.line());
            return None;
        }
        Some(ended)
    })
}

thread_local! {
    static OTHER_PROGRAM: RefCell<Option<OsString>> = const { RefCell::new(None) };
}

/// Runs `scenario` with another program for the workers and commands that this thread starts.
pub fn with_program<T>(program: OsString, scenario: impl FnOnce() -> T) -> T {
    OTHER_PROGRAM.set(Some(program));
    let _reset = super::Defer(|| OTHER_PROGRAM.set(None));
    scenario()
}

static STARTS: AtomicU32 = AtomicU32::new(0);

/// Returns how often the tests have started the program.
pub fn starts() -> u32 {
    STARTS.load(Ordering::Relaxed)
}

/// Returns the program to test. The benchmark substitutes a release build.
fn command() -> Command {
    STARTS.fetch_add(1, Ordering::Relaxed);
    let other = OTHER_PROGRAM.with_borrow(Clone::clone);
    let other = other.or_else(|| std::env::var_os("OUTBOX_TAILER_PROGRAM"));
    Command::new(other.unwrap_or_else(|| PROGRAM.into()))
}

/// The configuration files with which a command that replaces the slot was started.
static SLOT_REPLACED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// `recover` and `accept-gap` create the new slot before they store its position, so the slot is
/// briefly ahead.
pub fn may_have_replaced_slot(config: &Path) -> bool {
    SLOT_REPLACED.lock().unwrap().contains(config)
}

/// The arguments with which the program has been started, other than to print its help.
static ARGUMENTS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

fn remember(arguments: &[&str]) {
    if !arguments
        .iter()
        .any(|word| ["--help", "-h", "help"].contains(word))
    {
        let words = arguments.iter().map(|word| (*word).to_owned());
        ARGUMENTS.lock().unwrap().extend(words);
    }
}

/// Returns the commands that the output of `--help` lists, except `help`.
pub fn commands_in(help: &str) -> impl Iterator<Item = &str> {
    let names = help
        .lines()
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| name.starts_with(|c: char| c.is_ascii_lowercase()) && *name != "help")
}

/// Fails if `--help` lists a command that needs servers, and that no test has run.
pub fn assert_every_command_ran() {
    let help = run_in(&[], &["--help"]).stdout;
    let mut names = Vec::from_iter(commands_in(&help));
    assert!(names.contains(&"recover"), "{help}");
    let ran = ARGUMENTS.lock().unwrap();
    // The tests of `demo` start the program without this module.
    let unseen = ["manual", "demo"];
    names.retain(|name| !ran.contains(*name) && !unseen.contains(name));
    assert!(names.is_empty(), "no test has run the commands {names:?}");
}

pub fn program(config: &Path, arguments: &[&str]) -> Command {
    remember(arguments);
    let has = |argument| arguments.contains(&argument);
    if (has("recover") || has("accept-gap")) && !has("--dry-run") {
        SLOT_REPLACED.lock().unwrap().insert(config.to_owned());
    }
    let mut command = command();
    command
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .env("MALLOC_ARENA_MAX", "1") // as the systemd unit and the image do
        .env(ONE_LINE.0, ONE_LINE.1)
        // With the file in the environment too, suggested commands do not repeat its temporary path.
        .env("OUTBOX_TAILER_CONFIG", config)
        .arg("--config")
        .arg(config)
        .args(arguments)
        .stdin(Stdio::null());
    let sets = |key| std::fs::read_to_string(config).is_ok_and(|text| text.contains(key));
    let is_this_program = OTHER_PROGRAM.with_borrow(Option::is_none);
    let would_choose =
        ["init", "cutover", "adopt"].into_iter().any(has) && is_this_program && !sets("sender =");
    match Sender::current() {
        Sender::Builtin => _ = command.env("OUTBOX_TAILER_KAFKA_SENDER", "builtin"),
        Sender::Librdkafka if would_choose => {
            command.env("OUTBOX_TAILER_KAFKA_SENDER", "librdkafka");
        }
        Sender::Librdkafka | Sender::Unset => {}
    }
    // Tests of partitioned outboxes also run with `OUTBOX_POSTGRES=14`. Earlier programs lack the key.
    if !super::servers::is_at_least(15) && is_this_program && !sets("accept_partitions_on_14") {
        command.env("OUTBOX_TAILER_POSTGRES_ACCEPT_PARTITIONS_ON_14", "true");
    }
    command
}

/// Runs a command to its end.
pub fn run(config: &Path, arguments: &[&str]) -> CommandOutput {
    let output = run_to_completion(&mut program(config, arguments));
    assert_no_advice_to_run_itself(arguments, &output);
    output
}

/// Fails if a command advises running exactly itself, other than "again" after some other step.
fn assert_no_advice_to_run_itself(arguments: &[&str], output: &CommandOutput) {
    let arguments = arguments
        .strip_prefix(&["--log", "error"])
        .unwrap_or(arguments);
    let itself = format!("`outbox-tailer {}`", arguments.join(" "));
    for text in [&output.stdout, &output.stderr] {
        let advises = text
            .split(&itself)
            .skip(1)
            .any(|rest| !rest.starts_with(" again"));
        assert!(!advises, "{itself} advises running itself: {text}");
    }
}

/// Runs a command that finds its settings in the environment, with no configuration file.
pub fn run_in(environment: &[(&str, &str)], arguments: &[&str]) -> CommandOutput {
    remember(arguments);
    let mut command = command();
    run_to_completion(
        command
            .env_clear()
            .env(ONE_LINE.0, ONE_LINE.1)
            .envs(environment.iter().copied())
            .args(arguments)
            .stdin(Stdio::null()),
    )
}

/// Runs a command, and kills it after five minutes so that a hang fails the test.
fn run_to_completion(command: &mut Command) -> CommandOutput {
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let pid = child.id().to_string();
    let (ended, watched) = std::sync::mpsc::channel::<()>();
    let watchdog = std::thread::spawn(move || {
        if watched.recv_timeout(Duration::from_secs(300))
            == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
        {
            let _ = Command::new("kill").args(["-s", "KILL", &pid]).status();
        }
    });
    let output = child.wait_with_output().unwrap();
    drop(ended);
    watchdog.join().unwrap();
    CommandOutput {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Starts a command that the test will disturb.
pub fn spawn(config: &Path, arguments: &[&str]) -> Child {
    program(config, arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Waits for a command from [`spawn`], and applies [`CommandOutput::assert_answered`].
#[track_caller]
pub fn finish(child: Child) -> CommandOutput {
    let output = child.wait_with_output().unwrap();
    let output = CommandOutput {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    };
    output.assert_answered();
    output
}

/// A running worker (`run`, with its log as JSON); killed when dropped.
pub struct Worker {
    child: Child,
    log: Arc<Mutex<Vec<Value>>>,
    reader: Option<std::thread::JoinHandle<()>>,
}

impl Worker {
    pub fn start(config: &Path, arguments: &[&str]) -> Self {
        Self::start_in(&[], config, arguments)
    }

    /// Starts a worker with additional environment variables.
    pub fn start_in(environment: &[(&str, &str)], config: &Path, arguments: &[&str]) -> Self {
        let mut arguments = arguments.to_vec();
        arguments.splice(0..0, ["--log-format", "json", "run"]);
        let mut command = program(config, &arguments);
        command
            .envs(environment.iter().copied())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let log = Arc::new(Mutex::new(Vec::new()));
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let sink = Arc::clone(&log);
        let reader = std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                // A fatal error is printed as plain text.
                let value = serde_json::from_str(&line)
                    .unwrap_or_else(|_| serde_json::json!({ "message": line }));
                sink.lock().unwrap().push(value);
            }
        });
        Worker {
            child,
            log,
            reader: Some(reader),
        }
    }

    pub fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    pub fn log(&self) -> Vec<Value> {
        self.log.lock().unwrap().clone()
    }

    /// Returns the log lines whose message contains `text`.
    pub fn logged(&self, text: &str) -> Vec<Value> {
        let says = |line: &&Value| {
            line["message"]
                .as_str()
                .is_some_and(|message| message.contains(text))
        };
        self.log
            .lock()
            .unwrap()
            .iter()
            .filter(says)
            .cloned()
            .collect()
    }

    /// Waits until the log has a message that contains the text.
    pub fn wait_for_log(&mut self, text: &str) -> Value {
        self.wait_until(text, |worker| worker.logged(text).into_iter().next())
    }

    /// Waits until the worker has started streaming for the `n`th time.
    pub fn wait_for_session(&mut self, n: usize) {
        self.wait_until("streaming", |worker| {
            (worker.stream_starts().len() >= n).then_some(())
        });
        let first = &self.stream_starts()[0];
        if is_builtin() && first["message"] == "streaming" {
            assert_eq!(first["sender"], "builtin", "{first}");
        }
    }

    /// Returns the log lines that report the start or the resumption of streaming.
    pub fn stream_starts(&self) -> Vec<Value> {
        let is_start = |text: &str| text == "streaming" || text.starts_with("streaming: ");
        let mut lines = self.logged("streaming");
        lines.retain(|line| line["message"].as_str().is_some_and(is_start));
        lines
    }

    pub fn wait_until<T>(&mut self, text: &str, found: impl Fn(&Self) -> Option<T>) -> T {
        let began = Instant::now();
        loop {
            let ended = self.try_wait();
            if let Some(found) = found(self) {
                return found;
            }
            let silent = || {
                format!(
                    "the worker ({ended:?}) does not say {text:?}: {:#?}",
                    self.log()
                )
            };
            assert!(ended.is_none(), "{}", silent());
            if began.elapsed() > Duration::from_secs(180) {
                fail_timed_out(&silent());
            }
            poll(began);
        }
    }

    pub fn wait_until_streaming(&mut self) {
        self.wait_for_session(1);
    }

    /// Returns the log lines that report a halt.
    pub fn halts(&self) -> Vec<Value> {
        let mut lines = self.log();
        lines.retain(|line| line["refusal"].is_string());
        lines
    }

    pub fn wait_for_halt(&mut self) -> Value {
        self.wait_until("that it halts", |worker| worker.halts().into_iter().next())
    }

    /// Waits until the worker halts with this refusal and stays running. Returns the message.
    pub fn wait_for_refusal(&mut self, reason: &str) -> String {
        let line = self.wait_for_halt();
        assert_eq!(line["refusal"], reason, "{line:#}");
        assert!(
            self.child.try_wait().unwrap().is_none(),
            "a refused worker stays up"
        );
        line["message"].as_str().unwrap().to_owned()
    }

    /// Returns the exit status if the worker has exited. Its log is then complete.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().unwrap()?;
        if let Some(reader) = self.reader.take() {
            reader.join().unwrap();
        }
        Some(status)
    }

    pub fn signal(&self, signal: &str) {
        let status = Command::new("kill")
            .args(["-s", signal, &self.pid().to_string()])
            .status()
            .unwrap();
        assert!(status.success(), "kill -s {signal}");
    }

    pub fn wait(&mut self) -> ExitStatus {
        self.wait_for(Duration::from_secs(180))
    }

    pub fn wait_for(&mut self, limit: Duration) -> ExitStatus {
        super::within(limit, "the worker ends", &mut || self.try_wait())
    }

    /// Returns the `host:port` of the worker's HTTP server.
    pub fn address(&mut self) -> String {
        let line = self.wait_for_log("metrics, health and status page");
        let url = line["address"].as_str().unwrap();
        url.trim_start_matches("http://")
            .trim_end_matches('/')
            .to_owned()
    }

    /// Sends a GET request to the worker, and returns the status code and body.
    pub fn get(&mut self, path: &str) -> (u16, String) {
        let address = self.address();
        // The worker drops a request that takes over two seconds, which can happen on a busy
        // machine.
        super::eventually("an answer over HTTP", || {
            let mut stream = TcpStream::connect(&address).ok()?;
            stream
                .set_read_timeout(Some(Duration::from_secs(10)))
                .ok()?;
            write!(
                stream,
                "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"
            )
            .ok()?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).ok()?;
            let (head, body) = answer.split_once("\r\n\r\n")?;
            Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
        })
    }

    /// Sends SIGTERM and asserts a clean exit.
    pub fn stop(&mut self) {
        self.signal("TERM");
        let status = self.wait();
        assert_eq!(status.code(), Some(0), "{status}: {:#?}", self.log());
    }

    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.wait();
    }

    /// Returns the peak resident size, counting mapped code only up to the size of a release build.
    /// A debug build maps about twice as much, which says nothing about the memory that users need.
    pub fn peak_rss_bytes(&self) -> u64 {
        const RELEASE_CODE: u64 = 24 << 20;
        let bytes = |field| status_bytes(self.pid(), field).expect(field);
        bytes("VmHWM") - bytes("RssFile").saturating_sub(RELEASE_CODE)
    }
}

/// Returns a size from a process's status in `/proc`, or `None` if the process has ended.
pub fn status_bytes(pid: i32, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = (status.lines()).find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    Some(value.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10)
}

impl Drop for Worker {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let last: Vec<String> = log
                .iter()
                .rev()
                .take(40)
                .rev()
                .map(Value::to_string)
                .collect();
            eprintln!("the worker's last words:\n{}", last.join("\n"));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
