//! The environment for the manual's commands: PostgreSQL, Kafka, a working directory and the
//! programs that the pages use.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use postgres::Client;

use super::compare::output_matches;
use crate::support::blocks::Step;
use crate::support::oracle::Topic;
use crate::support::servers::{self, Postgres, ROOT, free_port};
use crate::support::timeouts::fail_timed_out;
use crate::support::topics::delete;
use crate::support::unpublishable::COUNT_PARKED;
use crate::support::users::SecuredKafka;
use crate::support::{eventually, poll};

/// How long `status` and `check` are repeated until they print what the page shows.
const SETTLE_LIMIT: Duration = Duration::from_secs(60);
const DATABASE: &str = "shop";
pub const TABLE: &str =
    "CREATE TABLE outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, order_id bigint NOT NULL,
    type text NOT NULL, payload jsonb NOT NULL); ALTER TABLE outbox OWNER TO shop_owner";
/// The configuration for the pages that show none. Its `[[outbox]]` is that of `docs/setup.md`.
const CONFIGURATION: &str = r#"[postgres]
url = "postgres://postgres:secret@localhost:5432/shop"
[kafka]
brokers = "localhost:9092"
[[outbox]]
table = "public.outbox"
topic = "orders"
id = "id"
key = "order_id"
headers = [{ name = "type", column = "type" }]
"#;

/// An action to run once a command's output contains the given text.
pub type OutputTrigger<'a> = (&'static str, &'a mut dyn FnMut(&mut Client));

pub struct ManualEnv {
    pub postgres: Postgres,
    kafka: SecuredKafka,
    folder: PathBuf,
    /// Addresses and paths used in the pages, each with its replacement in this test.
    names: Vec<(&'static str, String)>,
    /// Variables that a page has exported.
    exported: Vec<(String, String)>,
    workers: Vec<Child>,
    /// Commands whose output differs from the page. They are collected so that one run reports all of them.
    pub mismatches: Vec<String>,
}

impl ManualEnv {
    pub fn new() -> Self {
        let postgres = Postgres::start(&[]);
        let kafka = SecuredKafka::start(&["tailer"], &[]);
        let folder = servers::folder("manual");
        let names = vec![
            ("localhost:5432", format!("localhost:{}", postgres.port)),
            ("localhost:9092", kafka.kafka.brokers()),
            // The first of the two servers is down.
            (
                "pg1:5432,pg2:5432",
                format!("127.0.0.1:{},localhost:{}", free_port(), postgres.port),
            ),
            ("kafka1:9092,kafka2:9092,kafka3:9092", kafka.kafka.brokers()),
            ("localhost:9093", format!("127.0.0.1:{}", kafka.port)),
            ("127.0.0.1:9465", format!("127.0.0.1:{}", free_port())),
            ("127.0.0.1:9464", format!("127.0.0.1:{}", free_port())),
            (
                "/etc/outbox-tailer",
                folder.join("etc").display().to_string(),
            ),
        ];
        postgres
            .connect("postgres")
            .batch_execute("CREATE ROLE shop_owner LOGIN")
            .unwrap();
        fs::create_dir_all(folder.join("etc")).unwrap();
        fs::write(folder.join("etc/postgres"), "secret\n").unwrap();
        fs::write(folder.join("etc/kafka"), "S3cr3t\n").unwrap();
        fs::create_dir_all(folder.join("bin")).unwrap();
        for tool in ["topics", "acls", "configs", "console-consumer"] {
            let script = format!(
                "#!/bin/sh\nJAVA_HOME='{}' exec {ROOT}/scripts/kafka.sh tool {tool} \"$@\"\n",
                *servers::JAVA_HOME
            );
            let program = folder.join(format!("bin/kafka-{tool}.sh"));
            fs::write(&program, script).unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        }
        std::os::unix::fs::symlink(
            env!("CARGO_BIN_EXE_outbox-tailer"),
            folder.join("bin/outbox-tailer"),
        )
        .unwrap();
        ManualEnv {
            postgres,
            kafka,
            folder,
            names,
            exported: Vec::new(),
            workers: Vec::new(),
            mismatches: Vec::new(),
        }
    }

    pub fn connect(&self) -> Client {
        self.postgres.connect(DATABASE)
    }

    pub fn sql(&self, sql: &str) {
        self.connect()
            .batch_execute(sql)
            .unwrap_or_else(|e| panic!("{sql}: {e:?}"));
    }

    /// Recreates the database with these tables, and removes the slots and topics of earlier
    /// sections.
    pub fn reset(&mut self, tables: &str) {
        self.stop();
        self.exported.clear();
        let mut server = self.postgres.connect("postgres");
        eventually("the slots are released", || {
            server
                .batch_execute(
                    "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots",
                )
                .ok()
        });
        let anew = [
            "DROP DATABASE IF EXISTS shop WITH (FORCE)",
            "DROP ROLE IF EXISTS tailer",
            "CREATE DATABASE shop",
            "ALTER SYSTEM RESET max_slot_wal_keep_size",
            "SELECT pg_reload_conf()",
        ];
        for sql in anew {
            server.batch_execute(sql).unwrap();
        }
        for name in ["orders", "outbox-tailer.witness"] {
            delete(&Topic::at(&self.kafka.kafka.brokers(), name, 1));
        }
        self.sql(tables);
        self.write("outbox-tailer.toml", CONFIGURATION);
    }

    pub fn topic(&self) {
        Topic::create(&self.kafka.kafka.brokers(), "orders", 6, &[]);
    }

    /// Resets the environment, creates the topic and runs `init`.
    pub fn set_up(&mut self, tables: &str) {
        self.reset(tables);
        self.topic();
        self.run("outbox-tailer init");
    }

    /// Inserts one event for each of the orders 1 to `events`.
    pub fn insert(&self, events: u32) {
        self.sql(&format!(
            "INSERT INTO outbox (order_id, type, payload)
             SELECT n, 'OrderPaid', '{{\"total\": 19.90}}' FROM generate_series(1, {events}) n"
        ));
    }

    /// Waits until the worker has halted.
    pub fn wait_for_refusal(&self) {
        self.wait_until("EXISTS (SELECT FROM outbox_tailer.position WHERE refusal IS NOT NULL)");
    }

    /// Waits until the worker has parked this many events.
    pub fn wait_for_parked(&self, events: u32) {
        self.wait_until(&format!("({COUNT_PARKED}) = {events}"));
    }

    /// Backdates the watermarks, so that the published events count as more than a week old.
    pub fn backdate_watermarks(&self) {
        self.sql("SELECT pg_logical_emit_message(false, 'manual', repeat(' ', 100000))"); // without more WAL, the watermark takes half a minute
        self.wait_until(
            "EXISTS (SELECT FROM outbox_tailer.watermark w JOIN pg_replication_slots ON slot_name = slot
             WHERE lsn <= confirmed_flush_lsn AND age(pg_snapshot_xmin(snapshot)::xid) < (SELECT min(age(xmin)) FROM outbox))",
        );
        self.sql("UPDATE outbox_tailer.watermark SET written_by = DEFAULT, taken_at = taken_at - interval '8 days'");
    }

    /// Waits until the position has passed the cutover LSN.
    pub fn wait_past_cutover(&self) {
        self.wait_until("(SELECT bool_and(confirmed_lsn >= fence_lsn) FROM outbox_tailer.position, outbox_tailer.ownership)");
    }

    pub fn wait_until(&self, condition: &str) {
        let mut client = self.connect();
        eventually(condition, || {
            client
                .query_one(&format!("SELECT {condition}"), &[])
                .unwrap()
                .get::<_, bool>(0)
                .then_some(())
        });
    }

    /// Copies a file, replacing the given strings.
    pub fn copy(&self, from: &str, to: &str, changes: &[(&str, &str)]) {
        let text = self.as_shown(&fs::read_to_string(self.folder.join(from)).unwrap());
        self.write(
            to,
            &changes
                .iter()
                .fold(text, |text, (was, is)| text.replace(was, is)),
        );
    }

    /// Writes a file in the commands' working directory.
    pub fn write(&self, file: &str, text: &str) {
        fs::write(self.folder.join(file), self.localize(text)).unwrap();
    }

    pub fn remove(&self, file: &str) {
        fs::remove_file(self.folder.join(file)).unwrap();
    }

    pub fn localize(&self, text: &str) -> String {
        self.names
            .iter()
            .fold(text.to_owned(), |text, (shown, here)| {
                text.replace(shown, here)
            })
    }

    fn as_shown(&self, text: &str) -> String {
        self.names
            .iter()
            .fold(text.to_owned(), |text, (shown, here)| {
                text.replace(here, shown)
            })
    }

    fn command(&self, line: &str, output: &str) -> Command {
        let output = File::create(self.folder.join(output)).unwrap();
        let line = self.localize(line);
        let programs = Postgres::programs();
        let mut command = Command::new("bash");
        command
            .args(["-c", &format!("exec {line}")])
            .current_dir(&self.folder)
            .env_clear();
        command.env(
            "PATH",
            format!(
                "{}/bin:{}:/usr/bin:/bin",
                self.folder.display(),
                programs.display()
            ),
        );
        for name in ["OUTBOX_DEV_DIR", "HOME", "JAVA_HOME"] {
            command.envs(std::env::var_os(name).map(|value| (name, value)));
        }
        // Short intervals keep the test from waiting for periodic writes.
        for (name, ms) in [("IDLE", 200), ("WATERMARK", 100), ("POSITION", 50)] {
            command.env(
                format!("OUTBOX_TAILER_WORKER_{name}_INTERVAL_MS"),
                ms.to_string(),
            );
        }
        if !line.contains("outbox_") {
            command.env(
                "OUTBOX_TAILER_OBSERVE_LISTEN",
                self.localize("127.0.0.1:9464"),
            );
        }
        command.envs(
            self.exported
                .iter()
                .map(|(name, value)| (name, self.localize(value))),
        );
        command
            .stdin(Stdio::null())
            .stderr(output.try_clone().unwrap())
            .stdout(output);
        command
    }

    /// Returns the output so far, without progress lines and notices that the pages omit.
    pub fn printed(&self, output: &str) -> String {
        let text = fs::read_to_string(self.folder.join(output)).unwrap_or_default();
        let omitted = [
            "using configuration file outbox-tailer.toml",
            "The consumer rebalance protocol",
        ];
        let passing = |line: &&str| {
            !line.starts_with("waiting ") && !omitted.iter().any(|text| line.contains(text))
        };
        self.as_shown(
            &text
                .lines()
                .filter(passing)
                .map(|line| format!("{line}\n"))
                .collect::<String>(),
        )
    }

    /// Runs a setup command that the page does not show.
    pub fn run(&self, line: &str) {
        let status = self.command(line, "output").status().unwrap();
        self.assert_succeeded(line, status);
    }

    /// Runs a command from a page, and compares its output with the page.
    pub fn run_and_compare(&mut self, step: &Step, cues: &mut [OutputTrigger<'_>]) {
        let line = &step.command;
        if let Some((name, value)) = line
            .strip_prefix("export ")
            .and_then(|set| set.split_once('='))
        {
            return self.exported.push((name.to_owned(), value.to_owned()));
        }
        if let Some(name) = line.strip_prefix("unset ") {
            return self.exported.retain(|(exported, _)| exported != name);
        }
        if line.ends_with(" run") && !line.contains(" check ") {
            return self.start(step);
        }
        // `check`, `status` and `locate` report their findings through the exit code.
        let is_status = line.contains(" status");
        let tells = is_status || line.contains(" check") || line.contains(" locate");
        let began = Instant::now();
        loop {
            let status = self.run_with_cues(line, cues);
            let printed = self.printed("output");
            let mut lines: Vec<&str> = printed.trim_end().lines().collect();
            // Only a slow recovery prints its progress.
            lines.retain(|line| !(line.contains(": phase ") && line.contains(" of 6, ")));
            if !output_matches(&step.prints, &lines, false) {
                // Both give a server only seconds to answer, and the worker's status lags behind its log.
                let may_settle = is_status || (tells && printed.contains("no answer from Kafka"));
                if may_settle && began.elapsed() < SETTLE_LIMIT {
                    poll(began);
                    continue;
                }
                self.mismatches.push(format!(
                    "{line} is shown with {:#?}\nand prints\n{printed}",
                    step.prints
                ));
            }
            let shows_discrepancy = step.prints.iter().any(|it| it.starts_with("DISCREPANCIES"));
            let reports_finding = tells || (shows_discrepancy && status.code() == Some(3));
            if !reports_finding {
                self.assert_succeeded(line, status);
            }
            return;
        }
    }

    /// Runs a command to its end, and acts on the cues in its output.
    fn run_with_cues(&self, line: &str, cues: &mut [OutputTrigger<'_>]) -> ExitStatus {
        let mut child = self.command(line, "output").spawn().unwrap();
        let mut client = self.connect();
        eventually(line, || {
            for (text, act) in cues.iter_mut() {
                if self.printed("output").contains(*text) {
                    act(&mut client);
                }
            }
            child.try_wait().unwrap()
        })
    }

    /// Asserts that the last command has succeeded. A transient error counts as a timeout, also in Kafka's tools.
    fn assert_succeeded(&self, line: &str, status: ExitStatus) {
        let what = format!("{line}: {status}: {}", self.printed("output"));
        if status.code() == Some(4) || (!status.success() && what.contains("TimeoutException")) {
            fail_timed_out(&what);
        }
        assert!(status.success(), "{what}");
    }

    /// Starts a worker, which keeps running during the following steps.
    fn start(&mut self, step: &Step) {
        let output = format!("worker-{}", self.workers.len());
        self.workers
            .push(self.command(&step.command, &output).spawn().unwrap());
        eventually(
            &format!("{} prints {:#?}", step.command, step.prints),
            || {
                let printed = self.printed(&output);
                output_matches(&step.prints, &printed.lines().collect::<Vec<_>>(), true)
                    .then_some(())
            },
        );
    }

    pub fn start_worker(&mut self) {
        let prints = ["...".to_owned(), "TIME  INFO streaming ...".to_owned()].to_vec();
        self.start(&Step {
            command: "outbox-tailer run".to_owned(),
            prints,
        });
    }

    /// Stops the workers with SIGINT, as Ctrl-C does.
    pub fn stop(&mut self) {
        for (at, mut worker) in std::mem::take(&mut self.workers).into_iter().enumerate() {
            let sent = Command::new("kill")
                .args(["-s", "INT", &worker.id().to_string()])
                .status()
                .unwrap();
            assert!(sent.success());
            let status = worker.wait().unwrap();
            assert!(
                status.success(),
                "a worker ends with {status}: {}",
                self.printed(&format!("worker-{at}"))
            );
        }
    }
}

impl Drop for ManualEnv {
    fn drop(&mut self) {
        for worker in &mut self.workers {
            let _ = worker.kill();
            let _ = worker.wait();
        }
    }
}
