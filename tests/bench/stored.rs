//! Measures `verify`, `locate` and continuous verification, on one table and its topic, which
//! grow between measurements.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::arrivals;
use crate::backlog::Workload;
use crate::contenders::{self, Contender, Running};
use crate::figures::Figure;
use crate::processes;
use crate::site::BenchEnv;
use crate::steady::Bench;
use crate::support::within;

pub type Reader = fn(&mut Stored<'_>) -> Figure;

/// The programs that read every stored event: `verify`, and the two things that it must do at least.
pub const READERS: [(&str, Reader); 3] = [
    ("copy", |stored| stored.copy()),
    ("consumer", |stored| stored.consume()),
    ("verify", |stored| stored.verify(Contender::Tailer)),
];

/// The number of new events in the pass whose cost is measured.
const PASS_EVENTS: u64 = 1_000;
const TIMEOUT: Duration = Duration::from_secs(600);

pub struct Stored<'a> {
    site: &'a BenchEnv,
    bench: Bench,
    rows: u64,
}

impl<'a> Stored<'a> {
    pub fn new(site: &'a BenchEnv) -> Self {
        let bench = Bench::new(Workload::batched("stored", u64::MAX), site);
        Stored {
            site,
            bench,
            rows: 0,
        }
    }

    /// Inserts events until the table has `rows`, while a worker publishes them.
    pub fn grow(&mut self, rows: u64) -> Figure {
        let mut figure = Figure::default();
        let process = self.bench.start(Contender::Tailer, self.site);
        self.bench.wait_until_streaming(Contender::Tailer, &process);
        self.insert(rows - self.rows);
        // Otherwise the first reader would pay for setting hint bits.
        for statement in ["VACUUM (ANALYZE) outbox_event", "CHECKPOINT"] {
            self.bench.backlog.client.batch_execute(statement).unwrap();
        }
        self.wait_until_confirmed();
        self.bench.stop(process, &mut figure);
        figure
    }

    fn insert(&mut self, events: u64) {
        self.bench.backlog.insert(self.rows..self.rows + events);
        self.rows += events;
    }

    /// Looks up an event in the middle of the topic. Its time is its commit timestamp.
    pub fn locate(&mut self) -> Figure {
        let id = format!("00000000-0000-0000-0000-{:012x}", self.rows / 2);
        Figure {
            events: self.rows,
            ..self.command(Contender::Tailer, &["locate", "--id", &id])
        }
    }

    /// Measures one pass of continuous verification that finds [`PASS_EVENTS`] new rows.
    pub fn pass(&mut self) -> Figure {
        let mut figure = Figure::default();
        let process = self.start_verifying();
        let cpu_before = self.bench.backlog.ended_cpu_s();
        self.insert(PASS_EVENTS);
        let finished = format!(
            "SELECT extract(epoch FROM finished_at - started_at)::float8
             FROM outbox_tailer.verification WHERE last_pass_events = {PASS_EVENTS}"
        );
        let client = &mut self.bench.backlog.client;
        let row = within(TIMEOUT, "a pass compares the events", &mut || {
            client.query_opt(&finished, &[]).unwrap()
        });
        figure.seconds = Some(row.get(0));
        // The pass has read the table in sessions of its own, which have ended by now.
        figure.server_cpu_s = Some(self.bench.backlog.ended_cpu_s() - cpu_before);
        self.bench.stop(process, &mut figure);
        figure.events = self.rows;
        figure
    }

    /// Measures the rate at which events are written and published while a client inserts as fast
    /// as it can. A backlog would not do: a pass waits until the worker has caught up.
    ///
    /// Call it on a new table, and with the same number of events for each contender: the rate also
    /// depends on the size of the table.
    pub fn stream(mut self, contender: Contender, events: u64) -> Figure {
        let mut figure = Figure::default();
        let process = if contender == Contender::TailerVerifying {
            self.start_verifying()
        } else {
            self.bench.start(contender, self.site)
        };
        self.bench.wait_until_streaming(Contender::Tailer, &process);
        // The new walsender first reads the WAL from the slot's `restart_lsn` again.
        self.insert(1);
        self.wait_until_confirmed();
        let began = Instant::now();
        self.insert(events);
        self.wait_until_confirmed();
        figure.events = events;
        figure.events_per_s = Some(events as f64 / began.elapsed().as_secs_f64());
        figure.rss_peak_bytes = processes::rss_peak_bytes(process.pid());
        figure.compared_events = Some(compared_events(&process.log()));
        // A short run can end while the first pass still waits for the worker.
        let is_long = began.elapsed() > Duration::from_secs(10);
        if contender == Contender::TailerVerifying && is_long && !self.has_scanned() {
            figure.fail("no pass has scanned the new rows");
        }
        self.bench.stop(process, &mut figure);
        figure
    }

    /// Returns whether a sequential scan has read more than the first event.
    fn has_scanned(&mut self) -> bool {
        let sql =
            "SELECT seq_tup_read >= 1000 FROM pg_stat_user_tables WHERE relname = 'outbox_event'";
        self.bench
            .backlog
            .client
            .query_one(sql, &[])
            .unwrap()
            .get(0)
    }

    /// Starts a worker that verifies only later rows, and waits for the end of its first pass.
    /// Verifying the existing rows at the default rate would take longer than the whole benchmark.
    fn start_verifying(&mut self) -> Running {
        let ready = self.bench.prepare(Contender::TailerVerifying, self.site);
        let skip = "INSERT INTO outbox_tailer.verification (slot) SELECT slot FROM outbox_tailer.position ON CONFLICT DO NOTHING;
            UPDATE outbox_tailer.verification SET finished_at = NULL,
                tables = jsonb_build_array(jsonb_build_object('oid', 'outbox_event'::regclass::oid::bigint, 'id_column', 'event_id')),
                system_identifier = (SELECT system_identifier::text FROM pg_control_system()),
                verified_before = pg_snapshot_xmax(pg_current_snapshot())::text::bigint";
        let client = &mut self.bench.backlog.client;
        client.batch_execute(skip).unwrap();
        let process = ready.start();
        let finished = "SELECT FROM outbox_tailer.verification WHERE finished_at IS NOT NULL";
        within(TIMEOUT, "the first pass ends", &mut || {
            assert!(!process.has_ended(), "{}", process.last_log_line());
            client.query_opt(finished, &[]).unwrap()
        });
        process
    }

    fn wait_until_confirmed(&mut self) {
        let Bench { backlog, slot, .. } = &mut self.bench;
        within(TIMEOUT, "the events are confirmed", &mut || {
            (backlog.confirmed(slot) >= backlog.end).then_some(())
        });
    }

    /// Runs a reader, and adds its duration and rate to its result.
    pub fn measure(&mut self, reader: impl FnOnce(&mut Self) -> Figure) -> Figure {
        let began = Instant::now();
        let mut figure = reader(self);
        let seconds = *figure.seconds.get_or_insert(began.elapsed().as_secs_f64());
        figure.events = self.rows;
        figure.events_per_s = Some(self.rows as f64 / seconds);
        figure
    }

    pub fn verify(&mut self, contender: Contender) -> Figure {
        self.command(contender, &["verify"])
    }

    fn copy(&mut self) -> Figure {
        let copy = "COPY outbox_event TO '/dev/null'";
        self.bench.backlog.client.batch_execute(copy).unwrap();
        Figure::default()
    }

    /// Reads the topic with a consumer that ignores the records.
    fn consume(&self) -> Figure {
        let consumer = arrivals::consumer(std::slice::from_ref(&self.bench.topic));
        for _ in 0..self.rows {
            let record = consumer.poll(Duration::from_secs(60));
            record.expect("the topic has every event").unwrap();
        }
        Figure::default()
    }

    /// Runs a command of the program, which must succeed.
    fn command(&mut self, contender: Contender, arguments: &[&str]) -> Figure {
        let (config, folder) = self.configure();
        let began = Instant::now();
        let command = contenders::program(contender, &config, arguments);
        let mut process = Running::start(command, &folder);
        let mut figure = Figure {
            rss_peak_bytes: process.watch(),
            seconds: Some(began.elapsed().as_secs_f64()),
            cpu_us_per_event: processes::usage(process.pid())
                .map(|usage| usage.cpu_s * 1e6 / self.rows as f64),
            ..Figure::default()
        };
        if let Err(e) = process.wait() {
            figure.fail(&e);
        }
        figure
    }

    fn configure(&self) -> (PathBuf, PathBuf) {
        let folder = crate::support::servers::folder("command");
        let config = self
            .bench
            .job(self.site)
            .configure(Contender::Tailer, &folder);
        (config, folder)
    }
}

/// Returns the number of events that the passes in a worker's log have compared with Kafka.
fn compared_events(log: &str) -> u64 {
    let number = |rest: &str| rest.split([',', '}']).next()?.parse::<u64>().ok();
    log.split("\"compared\":").skip(1).filter_map(number).sum()
}
