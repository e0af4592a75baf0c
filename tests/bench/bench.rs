//! `make bench`: each contender drains the same WAL. Further experiments measure latency, batch
//! jobs, interruptions, a cluster and the commands that read stored events. The results go to
//! `target/bench/`: `results.json`, `targets.txt`, and copies of the manual's pages with the new
//! figures; see [`report`].
//!
//! Under `cargo test`, it only checks that the harness works, with a small backlog.

mod arrivals;
mod backlog;
mod connect;
mod contenders;
mod discard;
mod drain;
mod failures;
mod figures;
mod kills;
mod lane;
mod latency;
mod model;
mod neighbour;
mod plan;
mod poll;
mod processes;
mod profile;
mod ratio;
mod readme;
mod report;
mod requests;
mod scrape;
mod side_by_side;
mod site;
mod steady;
mod stored;
#[path = "../it/support/mod.rs"]
#[allow(dead_code)] // the tests use the rest
mod support;
mod targets;
mod warm_up;

use std::cell::OnceCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use backlog::{Backlog, Workload};
use contenders::Contender::{
    Bare, Baseline, Debezium, DebeziumOnce, JavaProducer, Poller, Tailer, TailerAvro,
    TailerMessages, TailerOnce, TailerVerifying,
};
use contenders::Running;
use contenders::Transport::{self, Tls};
use figures::Figure;
use plan::{Entry, Plan, once, repeated};
use ratio::Ratio;
use site::BenchEnv;
use stored::Stored;
use support::servers;
use support::tally::Counts;

fn main() -> ExitCode {
    let _templates = support::Defer(servers::stop_shared);
    // `cargo bench` passes this flag, and `cargo test` does not.
    if std::env::args().any(|argument| argument == "--bench") {
        bench(&Plan::from_environment())
    } else {
        check()
    }
}

fn bench(plan: &Plan) -> ExitCode {
    if let Some(reason) = servers::missing() {
        eprintln!("cannot run the benchmark: {reason}");
        return ExitCode::FAILURE;
    }
    site::stop_servers_on_signals();
    let wants_connect = ["*/tls/*/debezium", "*/tls/*/debezium-exactly-once", "model"]
        .iter()
        .any(|path| plan.wants(path));
    let wants_veth = plan.wants("drain/veth");
    let site = BenchEnv::new(wants_veth, wants_connect);
    let about = format!(
        "Measured with `{}` at {}, on {}. Latency and `single` had {} rounds, and the other repeated runs {}.",
        plan.command,
        contenders::versions(&site),
        processes::machine(),
        plan.short_rounds,
        plan.rounds
    );
    println!("{about}");
    if let (true, Err(why)) = (wants_connect, &site.connect) {
        println!("without Debezium: {why}");
    }
    if let (true, Err(why)) = (wants_veth, &site.veth) {
        println!("without a veth pair: {why}");
    }
    let mut run = Run {
        plan,
        site: &site,
        about,
        was_cold: false,
        began: Instant::now(),
        figures: Vec::new(),
    };
    run.cluster();
    run.broker_failures();
    run.model();
    run.latencies();
    run.pools();
    run.drains();
    run.formats();
    run.costs();
    run.batch_jobs();
    run.interruptions();
    run.stored_events();
    run.continuous_verification();
    for line in targets::lines(&run.figures) {
        println!("{line}");
    }
    println!("wrote the results to {}", plan.output.display());
    if plan.only.is_empty() && !plan.quick {
        let minutes = run.began.elapsed().as_secs().div_ceil(60);
        let about = format!("{} It took {minutes} min.", run.about);
        if let Err(why) = report::write_comparison(&plan.output, &run.figures, &about, run.was_cold)
        {
            eprintln!("wrote neither Benchmarks nor the README: {why}");
            return ExitCode::FAILURE;
        }
    }
    exit_code(&run.figures)
}

/// A benchmark in progress.
struct Run<'a> {
    plan: &'a Plan,
    site: &'a BenchEnv,
    /// The versions and the machine.
    about: String,
    /// Whether a warm-up has reached its time limit.
    was_cold: bool,
    began: Instant,
    figures: Vec<Figure>,
}

impl Run<'_> {
    fn drains(&mut self) {
        let (plan, site) = (self.plan, self.site);
        let connect = OnceCell::new();
        for (workload, entries) in plan.drains() {
            let entries = self.select("drain", workload.name, &entries);
            let outage = match workload.name {
                "batched" => self.select("outage", workload.name, &[once(Tls, Tailer)]),
                _ => Vec::new(),
            };
            if entries.is_empty() && outage.is_empty() {
                continue;
            }
            let mut backlog = Backlog::load(backlog::server(site.veth.as_ref().ok()), workload);
            self.drain_rounds(&mut backlog, &entries, &connect);
            self.rounds("outage", workload.name, &outage, |_| {
                drain::outage(&mut backlog, site, 5)
            });
        }
        self.rounds("drain", "pending", &[repeated(Tls, Poller)], |_| {
            poll::drain(Workload::batched("pending", plan.events), site)
        });
    }

    /// Warms up the broker and Debezium with a backlog, and then measures the entries on it.
    fn drain_rounds(
        &mut self,
        backlog: &mut Backlog,
        entries: &[Entry],
        connect: &OnceCell<Running>,
    ) {
        let site = self.site;
        let workload = backlog.workload.name;
        let connect = || connect.get_or_init(|| connect::start_for_drains(site));
        if entries.iter().any(|entry| entry.contender == Debezium) {
            self.warm_up("debezium", workload, || {
                drain::debezium(connect(), backlog, site)
            });
        }
        if entries.iter().any(|entry| entry.contender != Debezium) {
            self.warm_up_broker("drain", backlog);
        }
        let rounds = match workload {
            "single" => self.plan.short_rounds,
            _ => self.plan.rounds,
        };
        self.measure_rounds(rounds, "drain", workload, entries, |entry| {
            match entry.contender {
                Debezium => drain::debezium(connect(), backlog, site),
                other => drain::drain(other, entry.transport, backlog, site),
            }
        });
    }

    /// Drains the same events as rows in plain text, as logical messages and as rows in Avro.
    fn formats(&mut self) {
        let (plan, site) = (self.plan, self.site);
        for workload in [
            Workload::single("single", plan.events / 4),
            Workload::batched("batched", plan.events / 2),
        ] {
            let entries = [TailerMessages, Tailer, TailerAvro].map(|one| repeated(Tls, one));
            if self.select("formats", workload.name, &entries).is_empty() {
                continue;
            }
            let [mut rows, mut messages] = [false, true].map(|as_messages| {
                let workload = Workload {
                    as_messages,
                    ..workload
                };
                Backlog::load(backlog::server(None), workload)
            });
            self.warm_up_broker("formats", &mut rows);
            self.rounds("formats", workload.name, &entries, |entry| {
                let backlog = match entry.contender {
                    TailerMessages => &mut messages,
                    _ => &mut rows,
                };
                drain::drain(entry.contender, entry.transport, backlog, site)
            });
        }
    }

    fn costs(&mut self) {
        let (plan, site) = (self.plan, self.site);
        let entries = [once(Tls, Tailer), once(Tls, Poller)];
        self.rounds("costs", "steady", &entries, |entry| {
            poll::costs(entry.contender, if plan.quick { 3 } else { 10 }, site)
        });
    }

    fn batch_jobs(&mut self) {
        let (plan, site) = (self.plan, self.site);
        for job in neighbour::JOBS {
            let entries = [Bare, Tailer].map(|contender| once(Tls, contender));
            self.rounds("batch", job.0, &entries, |entry| {
                neighbour::neighbour(entry.contender, job, plan.events * 5, site)
            });
        }
    }

    fn interruptions(&mut self) {
        let (plan, site) = (self.plan, self.site);
        let entries = [once(Tls, Tailer)];
        self.rounds("startup", latency::FIRST_MESSAGE, &entries, |entry| {
            latency::start_up(entry.contender, if plan.quick { 1 } else { 3 }, site)
        });
        for next in kills::NEXT {
            let entries = [once(Tls, Tailer), once(Tls, TailerOnce)];
            self.rounds("kill", next.1, &entries, |entry| {
                kills::kills(entry.contender, next, if plan.quick { 1 } else { 3 }, site)
            });
        }
    }

    /// Runs the experiments that share one large table and its topic.
    fn stored_events(&mut self) {
        let (plan, site) = (self.plan, self.site);
        let wants = |size: &str| {
            plan.wants(&format!("stored/tls/{size}")) || plan.wants(&format!("verify/tls/{size}"))
        };
        if !wants("small") && !wants("large") {
            return;
        }
        let mut stored = Stored::new(site);
        for (size, rows) in [("small", plan.events), ("large", plan.events * 10)] {
            if size == "large" && !wants(size) {
                return;
            }
            let grown = self.attempt(&format!("stored/tls/{size}/load"), || stored.grow(rows));
            if grown.failed.is_some() {
                return self.add(&[grown]);
            }
            for (name, measure) in stored::READERS {
                let path = format!("stored/tls/{size}/{name}");
                if plan.wants(&path) {
                    self.add(&[self.attempt(&path, || stored.measure(measure))]);
                }
            }
            if contenders::baseline().is_some() {
                let entries = [repeated(Tls, Tailer), repeated(Tls, Baseline)];
                self.rounds("verify", size, &entries, |entry| {
                    stored.measure(|stored| stored.verify(entry.contender))
                });
            }
        }
        for (name, measure) in [
            ("locate", Stored::locate as fn(&mut _) -> _),
            ("pass", Stored::pass),
        ] {
            let path = format!("stored/tls/large/{name}");
            if plan.wants(&path) {
                self.add(&[self.attempt(&path, || measure(&mut stored))]);
            }
        }
    }

    fn continuous_verification(&mut self) {
        let (plan, site) = (self.plan, self.site);
        let entries = [repeated(Tls, Tailer), repeated(Tls, TailerVerifying)];
        self.rounds("stored", "stream", &entries, |entry| {
            Stored::new(site).stream(entry.contender, plan.events * 2)
        });
    }

    /// Returns the entries that are wanted and can run here.
    fn select(&self, experiment: &str, workload: &str, entries: &[Entry]) -> Vec<Entry> {
        let runs = |entry: &Entry| {
            let is_available = match entry.contender {
                Debezium | DebeziumOnce | JavaProducer => self.site.connect.is_ok(),
                Baseline => contenders::baseline().is_some(),
                _ => true,
            };
            self.plan.wants(&entry.path(experiment, workload))
                && is_available
                && (entry.transport != Transport::Veth || self.site.veth.is_ok())
        };
        entries.iter().copied().filter(runs).collect()
    }

    /// Measures the selected entries in turn, for the planned number of rounds.
    fn rounds(
        &mut self,
        experiment: &str,
        workload: &str,
        entries: &[Entry],
        measure: impl FnMut(Entry) -> Figure,
    ) {
        self.measure_rounds(self.plan.rounds, experiment, workload, entries, measure);
    }

    /// Measures the selected entries in turn. Each round begins with another one.
    fn measure_rounds(
        &mut self,
        rounds: u64,
        experiment: &str,
        workload: &str,
        entries: &[Entry],
        mut measure: impl FnMut(Entry) -> Figure,
    ) {
        let entries = self.select(experiment, workload, entries);
        let mut of_each = vec![Vec::new(); entries.len()];
        // In a fixed order, a pause that recurs can fall into the same contender's turn in each round.
        let mut random = fastrand::Rng::with_seed(0);
        let mut order = Vec::from_iter(0..entries.len());
        for round in 0..rounds {
            for &at in &order {
                let (entry, figures) = (&entries[at], &mut of_each[at]);
                if round == 0 || entry.repeats {
                    let path = entry.path(experiment, workload);
                    figures.push(self.attempt(&path, || measure(*entry)));
                }
            }
            random.shuffle(&mut order);
        }
        of_each.iter().for_each(|rounds| self.add(rounds));
    }

    /// Adds the result of some rounds, and writes all results, so that an interrupted benchmark
    /// keeps them.
    fn add(&mut self, rounds: &[Figure]) {
        self.figures.push(Figure::of_rounds(rounds));
        report::write(&self.plan.output, &self.figures);
    }

    /// Runs one experiment, and turns a panic into a failed result so that the other runs continue.
    fn attempt(&self, path: &str, run: impl FnOnce() -> Figure) -> Figure {
        let host = processes::Host::now();
        let mut figure = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            let mut figure = Figure::default();
            figure.fail(text.as_deref().unwrap_or("panic"));
            figure
        });
        let mut parts = path.split('/').map(str::to_owned);
        [
            figure.experiment,
            figure.transport,
            figure.workload,
            figure.contender,
        ] = [(); 4].map(|()| parts.next().unwrap_or_default());
        figure
            .stolen_share
            .get_or_insert_with(|| host.stolen_since());
        let seconds = self.began.elapsed().as_secs();
        println!("{:2}:{:02}  {}", seconds / 60, seconds % 60, figure.line());
        figure
    }
}

/// Returns a line for each run that failed.
fn failures(figures: &[Figure]) -> Vec<String> {
    let failed = figures.iter().filter(|figure| figure.failed.is_some());
    failed.map(Figure::line).collect()
}

fn exit_code(figures: &[Figure]) -> ExitCode {
    let failed = failures(figures);
    failed.iter().for_each(|line| eprintln!("failed: {line}"));
    if failed.is_empty() && !figures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Checks that the harness runs to the end and that `results.json` has the required fields.
fn check() -> ExitCode {
    let plan = Plan {
        quick: true,
        all: false,
        rounds: 1,
        short_rounds: 1,
        events: 20_000,
        cluster_rate_per_s: 800,
        warm_up_limit: Duration::ZERO,
        only: [
            "drain/tls/single/outbox-tailer",
            "drain/tls/single/discarding-reader",
            "batch/tls/100_events/bare-producer",
        ]
        .map(str::to_owned)
        .to_vec(),
        output: Path::new(servers::ROOT).join("target/bench/check"),
        command: "cargo test --bench bench".to_owned(),
    };
    check_ratios();
    check_unfair_rounds(&plan.output);
    check_extras();
    if let Some(reason) = servers::missing() {
        support::skips::skip("the benchmark's check", &reason);
        return ExitCode::SUCCESS;
    }
    if bench(&plan) != ExitCode::SUCCESS {
        return ExitCode::FAILURE;
    }
    let text = std::fs::read_to_string(plan.output.join("results.json")).unwrap();
    let [worker, reader, bare]: [serde_json::Value; 3] = serde_json::from_str(&text).unwrap();
    assert!(reader["events_per_s"].is_number(), "{text}");
    for name in [
        "events_per_s",
        "cpu_us_per_event",
        "rss_peak_bytes",
        "compiler_share",
    ] {
        assert!(worker[name].is_number(), "{name}: {text}");
    }
    for name in ["lost", "inverted", "repeats"] {
        assert!(worker[name] == 0 && bare[name] == 0, "{name}: {text}");
    }
    let cold = report::write_comparison(&plan.output, &[], "", true);
    assert_eq!(cold, Err("a JVM was not warm"));
    assert!(!plan.output.join("benchmarks.md").exists());
    // A run that loses an event fails the whole benchmark.
    let mut lossy = Figure::default();
    lossy.count(Counts {
        lost: 1,
        ..Counts::default()
    });
    assert_eq!(failures(&[lossy]).len(), 1);
    ExitCode::SUCCESS
}

fn check_ratios() {
    let ratio = |pairs: &[f64]| Ratio::of_pairs(pairs).unwrap();
    let clear = ratio(&[0.4, 0.5, 0.6, 0.5, 0.4, 0.6, 0.5]);
    assert_eq!(clear.to_string(), "0.49 (0.42 to 0.58)");
    assert!(!clear.is_tie());
    for tie in [&[0.9, 0.9, 0.9][..], &[0.1, 0.5, 2.0], &[0.1]] {
        assert!(ratio(tie).is_tie(), "{tie:?}");
    }
}

/// Checks that the rounds in which the compilers slowed Debezium do not count, unlike the worker's.
fn check_unfair_rounds(output: &Path) {
    let of_rounds = |contender, rounds: &[(f64, f64)]| {
        let round = |&(p50_ms, compiler_share)| Figure {
            p50_ms: Some(p50_ms),
            compiler_share: Some(compiler_share),
            ..Figure::new("latency", contender, "tls", "load")
        };
        Figure::of_rounds(&Vec::from_iter(rounds.iter().map(round)))
    };
    let worker = of_rounds("outbox-tailer", &[(1.0, 0.0), (4.0, 0.2), (1.0, 0.0)]);
    let debezium = of_rounds("debezium", &[(1.0, 0.0), (1.0, 0.0), (99.0, 0.2)]);
    let ratio = Ratio::of(&worker, &debezium, |figure| figure.p50_ms).unwrap();
    assert_eq!(format!("{:.2}", ratio.mean), "2.00");
    let cold = of_rounds("debezium", &[(1.0, 0.0), (9.0, 0.2), (9.0, 0.2)]);
    assert_eq!(cold.p50_ms, Some(1.0));
    let written = report::write_comparison(output, &[cold], "", false);
    assert_eq!(written, Err("a JVM was not warm"));
}

/// Checks that an extra runs only if `ONLY` names it.
fn check_extras() {
    let wants = |only: &[&str], path| {
        let plan = Plan {
            all: false,
            only: only.iter().map(|path| (*path).to_owned()).collect(),
            ..Plan::from_environment()
        };
        plan.wants(path)
    };
    let extra = "drain/tls/oltp/debezium";
    assert!(wants(&[], "drain/tls/single/debezium") && wants(&[], "drain"));
    assert!(!wants(&[], extra) && !wants(&["drain"], extra) && !wants(&["model"], extra));
    assert!(wants(&["drain/tls/oltp"], extra));
}
