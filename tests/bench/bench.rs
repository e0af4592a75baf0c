//! `make bench`: each contender drains the same WAL several times. Further experiments measure
//! latency, startup, a Kafka outage and growth. The results go to `target/bench/results.json`,
//! `benchmarks.md` and charts.
//!
//! Under `cargo test`, it only checks that the harness works, with a small backlog and two
//! contenders.

mod arrivals;
mod backlog;
mod contenders;
mod drain;
mod figures;
mod kills;
mod latency;
mod mock;
mod poll;
mod processes;
mod report;
mod scrape;
mod site;
mod steady;
#[path = "../it/support/mod.rs"]
#[allow(dead_code)] // the tests use the rest
mod support;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use backlog::{Backlog, Workload};
use contenders::{Contender, Transport};
use figures::Figure;
use site::BenchEnv;
use support::servers;
use support::tally::Counts;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().collect();
    let words: Vec<&str> = arguments.iter().skip(1).map(String::as_str).collect();
    match words[..] {
        ["mock-broker", topic] => mock::serve(topic),
        ["worker-for-the-mock-broker", config] => mock::work(Path::new(config)),
        ["poller", url, brokers, topic] => poll::work(url, brokers, topic),
        // `cargo bench` passes this flag, and `cargo test` does not.
        _ if words.contains(&"--bench") => return bench(&Plan::from_environment()),
        _ => return check(),
    }
    ExitCode::SUCCESS
}

/// The benchmark selection and sizes, from the environment.
struct Plan {
    quick: bool,
    rounds: u64,
    /// The number of events in the workloads with small events.
    events: u64,
    /// Path prefixes that select runs, such as `drain/tcp/single/outbox-tailer`. `*` matches any
    /// one segment.
    only: Vec<String>,
    output: PathBuf,
    command: String,
}

impl Plan {
    fn from_environment() -> Self {
        let text = |name| std::env::var(name).ok().filter(|v| !v.is_empty());
        let number = |name| {
            text(name).map(|v: String| v.parse::<u64>().unwrap_or_else(|_| panic!("{name}={v}")))
        };
        let quick = number("QUICK").is_some_and(|n| n != 0);
        let given = ["QUICK", "EVENTS", "ROUNDS", "ONLY"]
            .into_iter()
            .filter_map(|name| Some(format!(" {name}='{}'", text(name)?)));
        Plan {
            quick,
            rounds: number("ROUNDS").unwrap_or(if quick { 1 } else { 3 }),
            events: number("EVENTS").unwrap_or(if quick { 200_000 } else { 2_000_000 }),
            only: text("ONLY")
                .unwrap_or_default()
                .split([' ', ','])
                .map(str::to_owned)
                .collect(),
            output: Path::new(servers::ROOT).join("target/bench"),
            command: format!("make bench{}", given.collect::<String>()),
        }
    }

    fn wants(&self, path: &str) -> bool {
        let matches = |only: &String| {
            let mut parts = path.split('/');
            only.split('/').all(|wanted| {
                parts
                    .next()
                    .is_none_or(|part| wanted == "*" || wanted == part)
            })
        };
        let mut only = self.only.iter().filter(|o| !o.is_empty()).peekable();
        only.peek().is_none() || only.any(matches)
    }

    fn workloads(&self) -> Vec<Workload> {
        let events = self.events;
        let small = |name, says, transaction_events| Workload {
            name,
            description: says,
            events,
            transaction_events,
            fill_bytes: 180,
            types: 1,
        };
        vec![
            small("single", "single-event transactions", 1),
            small("batched", "transactions of 1,000", 1_000),
            Workload {
                name: "large",
                description: "10 KB, single-event transactions",
                events: events / 20,
                transaction_events: 1,
                fill_bytes: 10_000,
                types: 1,
            },
            small("one", "one transaction", events),
            Workload {
                types: 100,
                ..small("types", "transactions of 1,000, events of 100 types", 1_000)
            },
            Workload {
                types: 200,
                ..small("wide", "transactions of 1,000, 200 partitions", 1_000)
            },
        ]
    }

    /// Returns the transports and contenders with which to drain this workload.
    fn drains(&self, workload: &Workload, site: &BenchEnv) -> Vec<(Transport, Contender)> {
        use Contender::{
            Debezium, Floor, Tailer, TailerMock, TailerOnce, TailerScraped, TailerTopics,
        };
        let of_small = ["single", "batched"].contains(&workload.name);
        let mut all = vec![(Transport::Tcp, Floor), (Transport::Tcp, Tailer)];
        if workload.name == "wide" {
            all = vec![(Transport::Remote, Tailer), (Transport::Remote, TailerOnce)];
        } else if workload.types > 1 {
            all.push((Transport::Tcp, TailerTopics));
        } else if site.connect.is_ok() {
            all.push((Transport::Tcp, Debezium));
        }
        if of_small {
            all.extend(
                [TailerOnce, TailerScraped, TailerMock]
                    .map(|contender| (Transport::Tcp, contender)),
            );
            all.extend([(Transport::Unix, Floor), (Transport::Unix, Tailer)]);
            if site.veth.is_ok() {
                all.extend([(Transport::Veth, Floor), (Transport::Veth, Tailer)]);
            }
        }
        all.retain(|(transport, contender)| {
            self.wants(&path("drain", *transport, workload, *contender))
        });
        all
    }
}

fn path(
    experiment: &str,
    transport: Transport,
    workload: &Workload,
    contender: Contender,
) -> String {
    format!(
        "{experiment}/{}/{}/{}",
        transport.name(),
        workload.name,
        contender.name()
    )
}

/// The results so far. They are written after each run, so that an interrupted benchmark keeps
/// them.
struct Report<'a> {
    plan: &'a Plan,
    about: Vec<String>,
    figures: Vec<Figure>,
    warm: bool,
}

impl Report<'_> {
    fn add(&mut self, figure: Figure) {
        self.figures.push(figure);
        report::write(&self.plan.output, &self.figures, &self.about);
    }
}

fn bench(plan: &Plan) -> ExitCode {
    if let Some(reason) = servers::missing() {
        eprintln!("cannot run the benchmark: {reason}");
        return ExitCode::FAILURE;
    }
    site::stop_servers_on_signals();
    let of_one_topic = plan
        .workloads()
        .into_iter()
        .filter(|workload| workload.types == 1);
    let drained = of_one_topic.map(|workload| format!("drain/tcp/{}", workload.name));
    let steady = latency::RATES_PER_S
        .iter()
        .map(|(_, name)| format!("latency/tcp/{name}"));
    let start = [format!("startup/tcp/{}", latency::FIRST_MESSAGE)];
    let mut of_debezium = drained
        .chain(steady)
        .chain(start)
        .map(|p| format!("{p}/debezium"));
    let wants_connect = of_debezium.any(|path| plan.wants(&path));
    let wants_veth = plan.wants("drain/veth");
    let site = BenchEnv::new(wants_veth, wants_connect);
    let mut about = vec![
        processes::machine(),
        contenders::versions(&site),
        format!("`{}`", plan.command),
    ];
    if let (true, Err(why)) = (wants_connect, &site.connect) {
        about.push(format!("without Debezium: {why}"));
    }
    if let (true, Err(why)) = (wants_veth, &site.veth) {
        about.push(format!("without a veth pair: {why}"));
    }
    about.iter().for_each(|line| println!("{line}"));
    let mut report = Report {
        plan,
        about,
        figures: Vec::new(),
        warm: false,
    };

    for workload in plan.workloads() {
        let drains = plan.drains(&workload, &site);
        let outage = workload.name == "single" && plan.wants("outage/tcp/single/outbox-tailer");
        if !drains.is_empty() || outage {
            let mut backlog = Backlog::load(backlog::server(site.veth.as_ref().ok()), workload);
            rounds(&mut report, &drains, &mut backlog, &site, "drain");
            if outage {
                let seconds = if plan.quick { 5 } else { 30 };
                let what = path("outage", Transport::Tcp, &workload, Contender::Tailer);
                report.add(attempt(&what, || {
                    drain::outage(&mut backlog, &site, seconds)
                }));
            }
        }
    }
    for workload in plan.workloads().into_iter().take(2) {
        let mut drains = vec![
            (Transport::Tls, Contender::Floor),
            (Transport::Tls, Contender::Tailer),
        ];
        drains.retain(|(t, c)| plan.wants(&path("drain", *t, &workload, *c)));
        if !drains.is_empty() {
            let mut backlog = Backlog::load(backlog::tls_server(), workload);
            rounds(&mut report, &drains, &mut backlog, &site, "drain");
        }
    }
    if plan.wants("drain/tcp/pending/reference-poller") {
        let events = plan.events.min(20_000);
        let workload = Workload {
            name: "pending",
            description: "",
            events,
            transaction_events: 1,
            fill_bytes: 180,
            types: 1,
        };
        report.add(attempt("drain/tcp/pending/reference-poller", || {
            poll::poll(workload, &site)
        }));
    }
    let mut steady = vec![Contender::Tailer, Contender::TailerOnce];
    if site.connect.is_ok() {
        steady.push(Contender::Debezium);
    }
    for rate in latency::RATES_PER_S {
        for contender in &steady {
            let what = format!("latency/tcp/{}/{}", rate.1, contender.name());
            if plan.wants(&what) {
                let (seconds, warm_up_s) = if plan.quick { (5, 3) } else { (30, 10) };
                let run = || latency::latency(*contender, rate, seconds, warm_up_s, &site);
                report.add(attempt(&what, run));
            }
        }
    }
    for contender in &steady {
        let what = format!(
            "startup/tcp/{}/{}",
            latency::FIRST_MESSAGE,
            contender.name()
        );
        if plan.wants(&what) {
            let times = if *contender == Contender::Debezium {
                3_u64
            } else {
                10
            };
            let times = if plan.quick { times.div_ceil(3) } else { times };
            report.add(attempt(&what, || {
                latency::start_up(*contender, times, &site)
            }));
        }
    }
    for next in kills::NEXT {
        for contender in [Contender::Tailer, Contender::TailerOnce] {
            let what = format!("kill/tcp/{}/{}", next.1, contender.name());
            if plan.wants(&what) {
                let times = if plan.quick { 3 } else { 15 };
                report.add(attempt(&what, || {
                    kills::kills(contender, next, times, &site)
                }));
            }
        }
    }
    // Loading ten million events is slow, so a quick run skips this unless it was selected
    // explicitly.
    if plan.wants("growth") && !(plan.quick && plan.only.iter().all(String::is_empty)) {
        for (name, events) in [
            ("batched-short", plan.events / 2),
            ("batched-long", plan.events * 5),
        ] {
            let workload = Workload {
                name,
                description: "transactions of 1,000",
                events,
                transaction_events: 1_000,
                fill_bytes: 180,
                types: 1,
            };
            let mut backlog = Backlog::load(backlog::server(None), workload);
            rounds(
                &mut report,
                &[(Transport::Tcp, Contender::Tailer)],
                &mut backlog,
                &site,
                "growth",
            );
        }
    }
    finish(&report)
}

/// Runs every contender in turn, for the planned number of rounds.
fn rounds(
    report: &mut Report<'_>,
    drains: &[(Transport, Contender)],
    backlog: &mut Backlog,
    site: &BenchEnv,
    experiment: &str,
) {
    if !report.warm && !drains.is_empty() {
        warm_up(report.plan, backlog, site);
        report.warm = true;
    }
    let mut of_each: Vec<Vec<Figure>> = vec![Vec::new(); drains.len()];
    for _ in 0..report.plan.rounds {
        let mut round = Vec::new();
        for (transport, contender) in drains {
            let what = path(experiment, *transport, &backlog.workload, *contender);
            let mut figure = least_disturbed(report.plan, &what, &mut || {
                let mut figure = drain::drain(*contender, *transport, backlog, site);
                experiment.clone_into(&mut figure.experiment);
                figure.compare(&round);
                figure
            });
            figure.events = backlog.workload.events;
            round.push(figure);
        }
        // Compute the ratios again, because Debezium can run after the contenders that are compared
        // with it.
        for at in 0..round.len() {
            let mut figure = round[at].clone();
            figure.compare(&round);
            of_each[at].push(figure);
        }
    }
    of_each
        .iter()
        .filter(|rounds| !rounds.is_empty())
        .for_each(|rounds| report.add(Figure::of_rounds(rounds)));
}

/// Drains the backlog until the broker's JIT compiler is mostly idle. The compiler would otherwise
/// take CPU time from the first contenders.
fn warm_up(plan: &Plan, backlog: &mut Backlog, site: &BenchEnv) {
    let compiler_cpu_s = || processes::threads_cpu_s(site.kafka.pid(), "C2 CompilerThre");
    for _ in 0..if plan.quick { 1 } else { 10 } {
        let began = Instant::now();
        let before = compiler_cpu_s();
        drain::drain(Contender::Tailer, Transport::Tcp, backlog, site);
        let compiling = (compiler_cpu_s() - before) / began.elapsed().as_secs_f64();
        println!(
            "warming up: the broker's JIT compiler uses {:.0} % of a CPU",
            compiling * 100.0
        );
        if compiling < 0.05 {
            return;
        }
    }
}

/// The largest acceptable share of CPU steal time. A run above it is repeated, up to `TRIES` runs
/// in total, and the one with the least steal time counts.
const STOLEN_SHARE_MAX: f64 = 0.03;
const TRIES: usize = 3;

fn least_disturbed(plan: &Plan, path: &str, run: &mut dyn FnMut() -> Figure) -> Figure {
    let stolen = |figure: &Figure| figure.stolen_share.unwrap_or_default();
    let mut best = attempt(path, &mut *run);
    for _ in 1..if plan.quick { 1 } else { TRIES } {
        if best.failed.is_some() || stolen(&best) <= STOLEN_SHARE_MAX {
            break;
        }
        let again = attempt(path, &mut *run);
        if again.failed.is_some() || stolen(&again) < stolen(&best) {
            best = again;
        }
    }
    best
}

/// Runs one experiment, and turns a panic into a failed result so that the other runs continue.
fn attempt(path: &str, run: impl FnOnce() -> Figure) -> Figure {
    let figure = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        let mut parts = path.split('/');
        let [experiment, transport, workload, contender] =
            [(); 4].map(|()| parts.next().unwrap_or_default());
        let mut figure = Figure::new(experiment, contender, transport, workload);
        figure.fail(text.as_deref().unwrap_or("panic"));
        figure
    });
    println!("{}", figure.line());
    figure
}

fn finish(report: &Report<'_>) -> ExitCode {
    let failed: Vec<&Figure> = report
        .figures
        .iter()
        .filter(|f| f.failed.is_some())
        .collect();
    for figure in &failed {
        eprintln!("failed: {}", figure.line());
    }
    println!(
        "wrote the results to {1} (runs: {0})",
        report.figures.len(),
        report.plan.output.display()
    );
    if failed.is_empty() && !report.figures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Checks that the harness runs to the end and that `results.json` has the required fields.
fn check() -> ExitCode {
    let plan = Plan {
        quick: true,
        rounds: 1,
        events: 50_000,
        only: ["single/pg_recvlogical", "single/outbox-tailer", "types"]
            .map(|p| format!("drain/tcp/{p}"))
            .to_vec(),
        output: Path::new(servers::ROOT).join("target/bench/check"),
        command: "cargo test --bench bench".to_owned(),
    };
    if let (Some(reason), None) = (
        servers::missing(),
        std::env::var_os("OUTBOX_TESTS_MUST_RUN"),
    ) {
        println!("not checked: {reason}");
        return ExitCode::SUCCESS;
    }
    if bench(&plan) != ExitCode::SUCCESS {
        return ExitCode::FAILURE;
    }
    let text = std::fs::read_to_string(plan.output.join("results.json")).unwrap();
    let figures: Vec<serde_json::Map<String, serde_json::Value>> =
        serde_json::from_str(&text).unwrap();
    assert_eq!(figures.len(), 5);
    for name in [
        "contender",
        "transport",
        "workload",
        "events_per_s",
        "cpu_us_per_event",
        "rss_peak_bytes",
        "ratio_to_floor",
    ] {
        assert!(figures.iter().all(|f| !f[name].is_null()), "{name}: {text}");
    }
    for worker in figures
        .iter()
        .filter(|f| f["contender"] != "pg_recvlogical")
    {
        for name in ["lost", "inverted", "repeats"] {
            assert_eq!(worker[name], 0, "{name}: {text}");
        }
    }
    assert!(figures[4]["ratio_to_one_topic"].is_number(), "{text}");
    // A run that loses an event fails the whole benchmark.
    let mut lossy = Figure::default();
    lossy.count(Counts {
        lost: 1,
        ..Counts::default()
    });
    let report = Report {
        plan: &plan,
        about: Vec::new(),
        figures: vec![lossy],
        warm: true,
    };
    assert_eq!(finish(&report), ExitCode::FAILURE);
    ExitCode::SUCCESS
}
