//! Runs the real Debezium and the worker on the same generated connectors, rows and logical
//! messages, and compares every record. Run it with `make differential ROWS=n SEED=n`.

#[path = "differential/connectors.rs"]
mod connectors;
#[path = "differential/expansion.rs"]
mod expansion;
#[path = "differential/messages.rs"]
mod messages;
#[path = "differential/records.rs"]
mod records;
#[path = "differential/values.rs"]
mod values;

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use connectors::{Connector, Row};
use records::{Difference, Record, RecordIndex};

use crate::support::debezium::{self, Connect};
use crate::support::eventually;
use crate::support::servers::{self, Postgres};
use crate::support::test_env::{RESTRICT_MESSAGES, unique};
use crate::support::timeouts::fail_timed_out;
use crate::support::timeouts::run_parallel;
use crate::support::worker;

/// More concurrent workers are no faster on two cores.
const CONCURRENCY: usize = 4;
/// The settings that `adopt` may report as differences, each with the only header that may then differ.
const KNOWN_DIFFERENCES: &[(&str, Option<&str>)] = &[
    // These can add a second header named id.
    (
        "transforms.outbox.table.fields.additional.placement",
        Some("id"),
    ),
    (
        "transforms.returns.table.fields.additional.placement",
        Some("id"),
    ),
    ("transforms.source", Some("source")), // a constant that is a date
    ("transforms.decode", None), // a kind of payload that is not generated for such a connector
];
/// The number of differences to print for each connector.
const SHOWN: usize = 3;

fn no_debezium() -> Option<String> {
    debezium::fetch().err()
}

/// The default seed, which makes runs reproducible. `make differential` can set another.
const SEED: usize = 37_393;

#[apply(test)]
#[unless(no_debezium)]
fn every_record_is_what_debezium_publishes_for_the_same_row_and_connector() {
    let number = |name| {
        let given = std::env::var(name).ok().filter(|text| !text.is_empty());
        given.map(|text| {
            text.parse::<usize>()
                .unwrap_or_else(|_| panic!("{name}={text}"))
        })
    };
    let seed = number("SEED").unwrap_or(SEED);
    let rows = number("ROWS").unwrap_or(240);
    println!("ROWS={rows} SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed as u64);
    let fetched = debezium::fetch().unwrap();
    let postgres = servers::shared_postgres();
    let kafka = servers::shared_kafka();
    let run = unique();
    let brokers = kafka.brokers();
    let folder = servers::folder("debezium");
    let worker = connectors::worker(&mut random);
    let mut all = connectors::connectors(&mut random, &run, postgres.port);
    all.extend(connectors::message_connectors(
        &mut random,
        &run,
        postgres.port,
    ));
    let files: Vec<PathBuf> = all
        .iter()
        .map(|connector| write(&folder, connector))
        .collect();
    let java = [
        "-Xms256m",
        "-Xmx1g",
        "-XX:+UseSerialGC",
        "-XX:TieredStopAtLevel=1",
    ];
    let connect = Connect {
        fetched: &fetched,
        folder: &folder,
        brokers: &brokers,
        worker: &worker,
        connectors: &files,
        java: &java,
    };
    let command = connect.command();

    let pairs: Vec<Pair<'_>> = all
        .iter()
        .zip(&files)
        .map(|(connector, file)| Pair::new(connector, file, &postgres, &brokers))
        .collect();
    pairs.iter().for_each(Pair::create);
    let mut failed = for_each_concurrently(&pairs, &|pair| pair.adopt(&connect.worker_file()));
    let mut number = 0;
    let count = rows.div_ceil(pairs.len());
    let written: Vec<Vec<Row>> = pairs
        .iter()
        .map(|pair| pair.write_rows(&mut random, count, &mut number))
        .collect();
    let last = pairs
        .iter()
        .zip(&written)
        .flat_map(|(pair, rows)| &rows[rows.len() - pair.connector.tables.len()..]);
    let last: Vec<&str> = last.map(|row| &*row.id).collect();

    let theirs = publish(command, &folder, &brokers, &run, &last);
    failed.extend(for_each_concurrently(&pairs, &|pair| {
        if pair.config.exists() {
            pair.deliver()
        } else {
            Ok(())
        }
    }));
    let ours = records::read(&brokers, &run, &theirs);

    let mut compared = Compared {
        differences: failed,
        ..Compared::default()
    };
    for (pair, rows) in pairs.iter().zip(&written) {
        compared.add(pair, rows, &theirs, &ours);
    }
    println!("{}", compared.line());
    let differences = &compared.differences;
    assert!(
        differences.is_empty(),
        "SEED={seed}: {}",
        differences.join("\n\n")
    );
    assert!(
        compared.equal_messages * 10 > rows,
        "most messages are identical"
    );
    assert!(compared.dropped * 10 < rows * 2, "most rows are published");
    assert!(compared.equal * 2 > rows, "most records are identical");
}

fn write(folder: &Path, connector: &Connector) -> PathBuf {
    let (text, extension) = connector.file();
    let path = folder.join(format!("{}.{extension}", connector.name));
    std::fs::write(&path, text).unwrap();
    path
}

/// Calls `run` for every pair, several at a time, and returns the failures.
fn for_each_concurrently(
    pairs: &[Pair<'_>],
    run: &(dyn Fn(&Pair<'_>) -> Result<(), String> + Sync),
) -> Vec<String> {
    let left = Mutex::new(pairs.iter());
    let failed = Mutex::new(Vec::new());
    let some = || {
        loop {
            let Some(pair) = left.lock().unwrap().next() else {
                break;
            };
            if let Err(why) = run(pair) {
                failed
                    .lock()
                    .unwrap()
                    .push(format!("{why}{}", pair.describe()));
            }
        }
    };
    run_parallel([&some; CONCURRENCY]);
    failed.into_inner().unwrap()
}

/// A Debezium connector and the equivalent worker.
struct Pair<'a> {
    connector: &'a Connector,
    file: &'a Path,
    config: PathBuf,
    /// The settings that `adopt` reported as differences.
    named: OnceLock<Vec<String>>,
    postgres: &'a Postgres,
    brokers: &'a str,
}

impl<'a> Pair<'a> {
    fn new(
        connector: &'a Connector,
        file: &'a Path,
        postgres: &'a Postgres,
        brokers: &'a str,
    ) -> Self {
        Pair {
            connector,
            file,
            config: file.with_extension("toml"),
            named: OnceLock::new(),
            postgres,
            brokers,
        }
    }

    /// Creates the database and the tables, with Debezium's publication and replication slot.
    fn create(&self) {
        let name = &self.connector.name;
        let tables = &self.connector.tables;
        self.postgres
            .connect("postgres")
            .batch_execute(&format!("CREATE DATABASE {name}"))
            .unwrap();
        let mut client = self.postgres.connect(name);
        client.batch_execute(RESTRICT_MESSAGES).unwrap();
        client.batch_execute(connectors::DOMAINS).unwrap();
        for table in tables {
            client
                .batch_execute(&table.create())
                .unwrap_or_else(|e| panic!("{}: {e:?}", table.create()));
        }
        client
            .batch_execute("CREATE PUBLICATION dbz_publication")
            .unwrap();
        for table in tables.iter().filter(|table| table.messages.is_none()) {
            let add = format!("ALTER PUBLICATION dbz_publication ADD TABLE {}", table.name);
            client.batch_execute(&add).unwrap();
        }
        let slot = "SELECT pg_create_logical_replication_slot($1::text::name, 'pgoutput')";
        client.execute(slot, &[name]).unwrap();
    }

    fn adopt(&self, worker: &Path) -> Result<(), String> {
        let [file, worker, config] =
            [self.file, worker, &self.config].map(|path| path.to_str().unwrap());
        let arguments = [
            "--brokers",
            self.brokers,
            "adopt",
            file,
            "--worker",
            worker,
            "--write",
            config,
        ];
        let adopted = worker::run_in(&[], &arguments);
        let named = adopted
            .stdout
            .lines()
            .filter_map(|line| line.strip_prefix("! ")?.split(": ").next());
        let named: Vec<String> = named.map(str::to_owned).collect();
        let is_known = |name: &String| KNOWN_DIFFERENCES.iter().any(|(known, _)| known == name);
        if adopted.code != Some(0) || !named.iter().all(is_known) {
            return Err(format!("adopt: {} {named:?}", adopted.stderr));
        }
        self.named.set(named).unwrap();
        // Creating a slot waits for the transactions of other tests, and Kafka can be slow to answer.
        let made = eventually("init ends without a transient error", || {
            let made = self.program(&["init", "--wait", "100"]).output().unwrap();
            if made.status.code() == Some(4) {
                eprintln!("init: {}", String::from_utf8_lossy(&made.stderr));
                return None;
            }
            Some(made)
        });
        made.status
            .success()
            .then_some(())
            .ok_or_else(|| format!("init: {}", String::from_utf8_lossy(&made.stderr)))
    }

    /// Returns the headers for which `adopt` reported a difference.
    fn reported_headers(&self) -> Vec<&'static str> {
        let named = self.named.get().map_or(&[][..], Vec::as_slice);
        KNOWN_DIFFERENCES
            .iter()
            .filter(|(setting, _)| named.iter().any(|name| name == setting))
            .filter_map(|(_, header)| *header)
            .collect()
    }

    /// Returns an `outbox-tailer` command that uses its own replication slot.
    fn program(&self, arguments: &[&str]) -> Command {
        let mut command = worker::program(&self.config, arguments);
        command
            .env(
                "OUTBOX_TAILER_POSTGRES_SLOT",
                format!("{}_tailer", self.connector.name),
            )
            .env("OUTBOX_TAILER_OBSERVE_LISTEN", "off")
            .env("OUTBOX_TAILER_WORKER_IDLE_INTERVAL_MS", "200");
        command
    }

    /// Inserts random rows. The last row of each table is one that both Debezium and the worker can
    /// publish.
    fn write_rows(&self, random: &mut fastrand::Rng, count: usize, number: &mut usize) -> Vec<Row> {
        let mut client = self.postgres.connect(&self.connector.name);
        let mut rows = Vec::new();
        let tables = &self.connector.tables;
        for at in 0..count.max(tables.len()) {
            *number += 1;
            let table = &tables[at % tables.len()];
            let last = at + tables.len() >= count;
            let row = table.row(random, &self.connector.name, *number, last);
            client
                .batch_execute(&row.insert)
                .unwrap_or_else(|e| panic!("{}: {e:?}", row.insert));
            rows.push(row);
        }
        rows
    }

    /// Runs the worker until it has caught up, and skips each event at which it halts.
    fn deliver(&self) -> Result<(), String> {
        let mut client = self.postgres.connect(&self.connector.name);
        let end: postgres::types::PgLsn = client
            .query_one("SELECT pg_current_wal_lsn()", &[])
            .unwrap()
            .get(0);
        let slot = format!("{}_tailer", self.connector.name);
        let confirmed =
            "SELECT confirmed_flush_lsn >= $2 FROM pg_replication_slots WHERE slot_name = $1";
        let refused =
            "SELECT refusal->'detail'->>'event_id' FROM outbox_tailer.position WHERE slot = $1";
        let log = self.config.with_extension("log");
        loop {
            let mut run = self.program(&["run", "--exit-on-refusal"]);
            let mut running = Running(
                run.stderr(File::create(&log).unwrap())
                    .stdout(Stdio::null())
                    .spawn()
                    .unwrap(),
            );
            let ended = eventually("the rows are delivered or refused", || {
                let ended = running.0.try_wait().unwrap();
                let mut is_there = || {
                    client
                        .query_one(confirmed, &[&slot, &end])
                        .unwrap()
                        .get::<_, bool>(0)
                };
                if ended.is_none() && !is_there() {
                    None
                } else {
                    Some(ended)
                }
            });
            let Some(status) = ended else { return Ok(()) };
            let id: Option<String> = client.query_one(refused, &[&slot]).unwrap().get(0);
            let Some(id) = id.filter(|_| status.code() == Some(3)) else {
                return Err(format!("run: {}", std::fs::read_to_string(&log).unwrap()));
            };
            let skipped = self
                .program(&["skip", &id])
                .stdout(Stdio::null())
                .status()
                .unwrap();
            assert!(skipped.success(), "skip {id}");
        }
    }

    /// Returns the connector, the tables and the configuration, for a failure message.
    fn describe(&self) -> String {
        let tables: Vec<String> = self
            .connector
            .tables
            .iter()
            .map(|table| table.create())
            .collect();
        let config = std::fs::read_to_string(&self.config).unwrap_or_default();
        format!(
            "\n{}\n{}\n{config}",
            self.connector.file().0,
            tables.join("\n")
        )
    }
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs Debezium until it has published the events in `last`, and returns its records.
fn publish(
    mut command: Command,
    folder: &Path,
    brokers: &str,
    run: &str,
    last: &[&str],
) -> Vec<Record> {
    let log = folder.join("log");
    let file = File::create(&log).unwrap();
    command
        .stdin(Stdio::null())
        .stdout(file.try_clone().unwrap())
        .stderr(file);
    let mut connect = Running(command.spawn().unwrap());
    let mut count = 0;
    let deadline = Instant::now() + Duration::from_secs(240);
    loop {
        let text = std::fs::read_to_string(&log).unwrap();
        let killed = text
            .split("\n[")
            .find(|entry| entry.contains("unrecoverable"));
        assert!(
            killed.is_none(),
            "a task has failed: {}",
            killed.unwrap_or_default()
        );
        assert!(
            connect.0.try_wait().unwrap().is_none(),
            "Connect has ended: {text}"
        );
        std::thread::sleep(Duration::from_millis(500)); // two consecutive reads must find the same records
        let found = records::read(brokers, run, &[]);
        let ids: HashSet<String> = found.iter().map(Record::id).collect();
        let missing: Vec<&&str> = last.iter().filter(|id| !ids.contains(**id)).collect();
        if missing.is_empty() && found.len() == count {
            return found;
        }
        count = found.len();
        if Instant::now() > deadline {
            fail_timed_out(&format!(
                "Debezium has not published {missing:?}, see {}",
                log.display()
            ));
        }
    }
}

#[derive(Default)]
struct Compared {
    equal: usize,
    /// How many of the equal records come from logical messages.
    equal_messages: usize,
    /// The number of rows that Debezium could not convert.
    dropped: usize,
    refused: usize,
    /// The number of tolerated differences by cause: `adopt` reported them, or the manual
    /// lists them.
    alike: BTreeMap<String, usize>,
    differences: Vec<String>,
}

impl Compared {
    fn add(&mut self, pair: &Pair<'_>, rows: &[Row], theirs: &[Record], ours: &[Record]) {
        let theirs = RecordIndex::new(pair.connector, theirs);
        let ours = RecordIndex::new(pair.connector, ours);
        let reported = pair.reported_headers();
        let mut differ = Vec::new();
        for row in rows {
            let their = theirs.get(&row.id);
            let our = ours.get(&row.id);
            let Some(their) = their else {
                self.dropped += 1;
                self.refused += usize::from(our.is_none());
                continue;
            };
            let found = their.differences(our, pair.connector, row, &reported);
            self.equal += usize::from(found.is_empty());
            self.equal_messages +=
                usize::from(found.is_empty() && row.insert.starts_with("SELECT"));
            for difference in found {
                match difference {
                    Difference::Alike(why) => *self.alike.entry(why.to_owned()).or_default() += 1,
                    Difference::Part(part) => {
                        let our = our.map_or("none".to_owned(), ToString::to_string);
                        let insert = &row.insert;
                        differ.push(format!(
                            "{part}: {insert:.1500}\n  Debezium: {their}\n  worker:   {our}"
                        ));
                    }
                }
            }
        }
        differ.extend(
            theirs
                .other_order(&ours)
                .map(|partition| format!("another order in {partition}")),
        );
        if !differ.is_empty() {
            let count = differ.len();
            let shown = differ.iter().take(SHOWN).cloned().collect::<Vec<_>>();
            self.differences.push(format!(
                "{count} differ:\n{}{}",
                shown.join("\n"),
                pair.describe()
            ));
        }
    }

    fn line(&self) -> String {
        format!(
            "{} records are equal, {} of them from logical messages; tolerated differences: {:?}; Debezium could not convert {}, of which the worker halts at {}",
            self.equal, self.equal_messages, self.alike, self.dropped, self.refused
        )
    }
}
