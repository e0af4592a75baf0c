//! A copy of an example, with its database, its running application and the ledger of what that has committed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread::JoinHandle;

use postgres::types::PgLsn;
use serde_json::Value;

use crate::support::eventually;
use crate::support::servers::{self, ROOT, jdk, shared_kafka, shared_postgres, unavailable};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Orm {
    Django,
    Sqlalchemy,
    Hibernate,
}

static PYTHON: LazyLock<String> = LazyLock::new(|| installed("python"));
static JARS: LazyLock<String> = LazyLock::new(|| installed("java"));

fn installed(what: &str) -> String {
    let path = servers::run(Command::new(format!("{ROOT}/scripts/install/orms.sh")).arg(what));
    path.trim().to_owned()
}

pub fn no_python_orms() -> Option<String> {
    unavailable("install/orms.sh", &["python"])
}

pub fn no_hibernate() -> Option<String> {
    unavailable("install/orms.sh", &["java"])
}

#[derive(Default)]
struct Ledger {
    /// The payload of each committed event, by its key and revision.
    committed: BTreeMap<(i64, i64), Value>,
    failed: usize,
}

pub struct Shop {
    pub orm: Orm,
    pub env: TestEnv,
    folder: PathBuf,
    writers: Vec<(Child, JoinHandle<()>)>,
    ledger: Arc<Mutex<Ledger>>,
    /// The name of the last migration.
    head: String,
}

impl Shop {
    /// Copies the example, and configures its outbox for an empty database.
    pub fn new(orm: Orm) -> Self {
        let example = format!("{ROOT}/examples/{}/.", format!("{orm:?}").to_lowercase());
        let folder = servers::folder("orm");
        servers::run(Command::new("cp").args(["-r", &example]).arg(&folder));
        let mut env = TestEnv::with(shared_postgres(), shared_kafka(), "", &[]);
        env.exempt(
            &[EVENTS, POSITIONS].concat(),
            "the ledger has the events, and a recipe can replace the slot",
        );
        env.publication = "outbox_tailer".to_owned();
        let file = fs::read_to_string(folder.join("outbox-tailer.toml")).unwrap();
        let outbox = file[file.find("[[outbox]]").unwrap()..].replace("orders", &env.topic.name);
        env.configure(set().outbox(outbox));
        let head = match orm {
            Orm::Django => "0001_initial",
            _ => "0001",
        };
        let shop = Shop {
            orm,
            env,
            folder,
            writers: Vec::new(),
            ledger: Arc::default(),
            head: head.to_owned(),
        };
        if orm == Orm::Hibernate {
            let mut compile = shop.java("javac");
            let sources =
                ["Order", "OutboxEvent"].map(|name| format!("src/main/java/shop/{name}.java"));
            let writer = format!("{ROOT}/tests/it/orms/Writer.java");
            servers::run(
                compile
                    .args(["-proc:none", "-d", "classes", &writer])
                    .args(sources),
            );
        }
        shop
    }

    fn in_project(&self, mut command: Command) -> Command {
        let url: postgres::Config = self.env.postgres.url(&self.env.database).parse().unwrap();
        command
            .current_dir(&self.folder)
            .env("PGHOST", "127.0.0.1")
            .env("PGPORT", url.get_ports()[0].to_string())
            .env("PGUSER", url.get_user().unwrap())
            .env("PGDATABASE", &self.env.database)
            .env("PYTHONPATH", ".")
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .env("DJANGO_SETTINGS_MODULE", "settings");
        command
    }

    fn java(&self, program: &str) -> Command {
        let mut command = self.in_project(jdk(program));
        command.args(["-cp", &format!("classes:src/main/resources:{}/*", *JARS)]);
        command
    }

    /// Runs Django's or Alembic's command line, or Flyway.
    pub fn tool(&self, arguments: &[&str]) -> Output {
        let python = |module| {
            let mut command = self.in_project(Command::new(&*PYTHON));
            command.args(["-m", module]);
            command
        };
        let mut command = match self.orm {
            Orm::Django => python("django"),
            Orm::Sqlalchemy => python("alembic"),
            Orm::Hibernate => {
                let mut command = self.java("java");
                command.arg("Writer");
                command
            }
        };
        command.args(arguments).output().unwrap()
    }

    /// Applies the migrations. The error is what the tool has printed.
    pub fn migrate(&self) -> Result<(), String> {
        let output = match self.orm {
            Orm::Sqlalchemy => self.tool(&["upgrade", "head"]),
            _ => self.tool(&["migrate"]),
        };
        let error = || String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then_some(()).ok_or_else(error)
    }

    /// Asserts that the tool would generate no further migration.
    pub fn assert_models_match(&self) {
        let output = match self.orm {
            Orm::Django => self.tool(&["makemigrations", "--check", "--dry-run"]),
            _ => self.tool(&["check"]),
        };
        assert!(output.status.success(), "{output:#?}");
    }

    /// Writes a migration that follows the last one. For Alembic, `code` lacks the imports and the revisions.
    pub fn add_migration(&mut self, name: &str, code: &str) {
        let (path, header) = match self.orm {
            Orm::Django => ("shop/migrations", String::new()),
            _ => (
                "migrations/versions",
                format!(
                    "import sqlalchemy as sa\nfrom alembic import op\nrevision = '{name}'\ndown_revision = '{}'\n",
                    self.head
                ),
            ),
        };
        fs::write(self.folder.join(format!("{path}/{name}.py")), header + code).unwrap();
        self.head = name.to_owned();
    }

    /// Replaces text in the file with the models.
    pub fn edit_models(&self, old: &str, new: &str) {
        match self.orm {
            Orm::Django => self.edit("shop/models.py", old, new),
            _ => self.edit("shop.py", old, new),
        }
    }

    pub fn edit(&self, file: &str, old: &str, new: &str) {
        let text = self.read(file);
        assert!(text.contains(old), "{file} lacks {old}");
        fs::write(self.folder.join(file), text.replace(old, new)).unwrap();
    }

    pub fn read(&self, file: &str) -> String {
        fs::read_to_string(self.folder.join(file)).unwrap()
    }

    /// Replaces or adds the settings of an `[[outbox]]` section.
    pub fn configure(&mut self, section: &str) {
        let key = |line: &str| line.split(' ').next().unwrap().to_owned();
        let changed = BTreeSet::from_iter(section.lines().map(key));
        let kept = (self.env.settings.outbox.lines()).filter(|line| !changed.contains(&key(line)));
        let outbox = Vec::from_iter(section.lines().chain(kept)).join("\n");
        self.env.configure(set().outbox(outbox));
    }

    /// Starts another process of the application, and waits for some more events.
    pub fn start_writer(&mut self) {
        let mut command = match self.orm {
            Orm::Hibernate => self.java("java"),
            _ => self.in_project(Command::new(&*PYTHON)),
        };
        let script = format!("{ROOT}/tests/it/orms/writer.py");
        command.args(match self.orm {
            Orm::Django => [&script, "django"],
            Orm::Sqlalchemy => [&script, "sqlalchemy"],
            Orm::Hibernate => ["Writer", "write"],
        });
        let errors = fs::File::create(self.folder.join("writer.log")).unwrap();
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors);
        let mut child = command.spawn().unwrap();
        let (lines, ledger) = (
            BufReader::new(child.stdout.take().unwrap()).lines(),
            Arc::clone(&self.ledger),
        );
        let (has_written, written) = std::sync::mpsc::channel();
        let reader = std::thread::spawn(move || {
            for line in lines.map(Result::unwrap) {
                let mut ledger = ledger.lock().unwrap();
                if line == "failed" {
                    ledger.failed += 1;
                } else {
                    let (key, revision, payload) = serde_json::from_str(&line).unwrap();
                    assert_eq!(ledger.committed.insert((key, revision), payload), None);
                }
                _ = has_written.send(());
            }
        });
        self.writers.push((child, reader));
        assert!(written.recv().is_ok(), "{}", self.read("writer.log"));
        self.wait_for_writes();
    }

    pub fn wait_for_writes(&self) {
        let count = || self.ledger.lock().unwrap().committed.len();
        let before = count();
        eventually("the application commits", || {
            (count() >= before + 10).then_some(())
        });
    }

    /// Waits until the slot has confirmed everything that is committed now.
    pub fn wait_confirmed(&mut self) {
        let now = self
            .env
            .client
            .query_one("SELECT pg_current_wal_flush_lsn()", &[]);
        let now = u64::from(now.unwrap().get::<_, PgLsn>(0));
        eventually("the slot is confirmed", || {
            // Without more WAL, an idle worker advances only after its idle interval.
            self.env
                .sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
            (self.env.positions().0 >= now).then_some(())
        });
    }

    /// Returns the number of transactions that have failed since the last call.
    pub fn stop_writers(&mut self) -> usize {
        for (mut child, reader) in std::mem::take(&mut self.writers) {
            drop(child.stdin.take());
            assert!(
                child.wait().unwrap().success(),
                "{}",
                self.read("writer.log")
            );
            reader.join().unwrap();
        }
        std::mem::take(&mut self.ledger.lock().unwrap().failed)
    }

    /// Stops the application, none of whose transactions may have failed. Asserts that the topic has exactly its
    /// events, with their committed payloads and each key in order.
    pub fn assert_ledger(&mut self) {
        self.wait_for_writes();
        assert_eq!(self.stop_writers(), 0, "{}", self.read("writer.log"));
        let committed = self.ledger.lock().unwrap().committed.clone();
        let published = eventually("the topic has every event", || {
            let (mut published, mut newest) = (BTreeMap::new(), BTreeMap::new());
            for message in self.env.topic.read() {
                let key: i64 = message.key().parse().unwrap();
                let revision: i64 = message.header("revision").unwrap().parse().unwrap();
                let payload: Value = serde_json::from_str(&message.value()).unwrap();
                assert_eq!(message.header("eventType").unwrap(), "OrderChanged");
                match published.insert((key, revision), payload.clone()) {
                    Some(first) => assert_eq!(first, payload),
                    None => assert_eq!(newest.insert(key, revision).unwrap_or(0) + 1, revision),
                }
            }
            (published.len() >= committed.len()).then_some(published)
        });
        assert_eq!(published, committed);
    }
}
