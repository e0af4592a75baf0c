//! Selects the runs and their sizes. The defaults give every figure in `docs/benchmarks.md` in about an hour.
//!
//! | variable | effect |
//! |---|---|
//! | `ONLY=drain/tls/single,latency` | runs the parts whose path starts like this; `*` matches any segment |
//! | `QUICK=1` | uses a tenth of the events, shorter runs, and one step of each warm-up |
//! | `EVENTS=n` | sets the size of the `single` backlog; the other sizes are proportional, but `batched` has at least a million events |
//! | `ROUNDS=n` | sets the rounds of the runs whose results are close to each other |
//! | `CLUSTER_RATE=n` | sets the events per second on three brokers. If that is far too high, the writers fall behind |
//! | `WARM_UP=n` | sets the seconds after which a warm-up starts no further step, and the longest step of a steady load |
//! | `BASELINE=path` | also measures another build of the program, or a script that sets variables and `exec`s it |
//! | `ALL=1` | adds the [`EXTRAS`]; `ONLY` adds those that it names |
//!
//! The progress output shows the CPU time that the host gave to other guests as `stolen`. Repeat a
//! part in which it exceeds 3 %. It shows the JIT compilers' share as `compilers`. If a warm-up reaches
//! its time limit, it prints `NOT WARM`, and the run writes no comparison with Debezium.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::backlog::{OLTP_ROWS, Workload};
use crate::contenders::{Contender, Transport};
use crate::support::servers;

/// The runs that Benchmarks does not report, most of them because their contenders differ by less than
/// the noise. Each segment matches those that begin with it.
const EXTRAS: &[&str] = &[
    "model",
    "formats",
    "pool/tls",
    "cluster/tls/*/outbox-tailer-librdkafka-exactly-once",
    "latency/tls/*/outbox-tailer-librdkafka-exactly-once",
    "drain/tls/*/outbox-tailer-librdkafka-exactly-once",
    "latency/tls/*/outbox-tailer-builtin",
    "latency/tls/oltp",
    "latency/tls/5000_per_s",
    "latency/tls/*/outbox-tailer-one-producer",
    "drain/tls/*/outbox-tailer-builtin",
    "drain/unix",
    "drain/veth",
    "drain/remote",
    "drain/tls/large",
    "drain/tls/one",
    "drain/tls/oltp",
    "drain/tls/traced",
    "drain/tls/types",
    "drain/tls/long",
    "drain/tls/*/outbox-tailer-exactly-once",
    "drain/tls/*/outbox-tailer-scraped",
    "drain/tls/*/discarding-reader",
    "drain/tls/*/pg_recvlogical",
    "batch/tls/no_events",
    "batch/tls/*/bare-producer",
    "kill/tls/*/outbox-tailer-exactly-once",
    "stored/tls/small",
    "stored/tls/stream",
];

/// Returns whether a run is one of the [`EXTRAS`] that are longer than the `named` segments of `ONLY`.
pub fn is_extra(path: &str, named: usize) -> bool {
    EXTRAS.iter().any(|extra| {
        (named + 1..=length(path)).contains(&length(extra))
            && std::iter::zip(extra.split('/'), path.split('/'))
                .all(|(start, part)| start == "*" || part.starts_with(start))
    })
}

fn length(path: &str) -> usize {
    path.split('/').count()
}

pub struct Plan {
    /// Whether the experiments that last a fixed time are shortened.
    pub quick: bool,
    /// Whether to add the [`EXTRAS`].
    pub all: bool,
    pub rounds: u64,
    /// The number of rounds in [`crate::side_by_side`], and of the `single` drain.
    pub short_rounds: u64,
    /// The number of events in a backlog of small events. The other sizes are proportional to it.
    pub events: u64,
    pub cluster_rate_per_s: u64,
    /// The time after which a warm-up starts no further step.
    pub warm_up_limit: Duration,
    /// Path prefixes that select runs, such as `drain/tls/single/outbox-tailer`. `*` matches any
    /// one segment.
    pub only: Vec<String>,
    pub output: PathBuf,
    pub command: String,
}

/// A contender's part in an experiment.
#[derive(Debug, Clone, Copy)]
pub struct Entry {
    pub transport: Transport,
    pub contender: Contender,
    /// Whether it runs in every round. Entries that are compared have the same number of rounds.
    pub repeats: bool,
}

pub fn repeated(transport: Transport, contender: Contender) -> Entry {
    Entry {
        transport,
        contender,
        repeats: true,
    }
}

pub fn once(transport: Transport, contender: Contender) -> Entry {
    Entry {
        repeats: false,
        ..repeated(transport, contender)
    }
}

impl Entry {
    pub fn path(&self, experiment: &str, workload: &str) -> String {
        let (transport, contender) = (self.transport.name(), self.contender.name());
        format!("{experiment}/{transport}/{workload}/{contender}")
    }
}

impl Plan {
    pub fn from_environment() -> Self {
        let text = |name| std::env::var(name).ok().filter(|v| !v.is_empty());
        let number = |name| {
            text(name).map(|v: String| v.parse::<u64>().unwrap_or_else(|_| panic!("{name}={v}")))
        };
        let quick = number("QUICK").is_some_and(|n| n != 0);
        let given = [
            "QUICK",
            "ALL",
            "EVENTS",
            "ROUNDS",
            "CLUSTER_RATE",
            "WARM_UP",
            "ONLY",
        ]
        .into_iter()
        .filter_map(|name| Some(format!(" {name}='{}'", text(name)?)));
        let warm_up_s = number("WARM_UP").unwrap_or(if quick { 0 } else { 15 * 60 });
        Plan {
            quick,
            all: number("ALL").is_some_and(|n| n != 0),
            rounds: number("ROUNDS").unwrap_or(if quick { 1 } else { 3 }),
            short_rounds: number("ROUNDS").unwrap_or(if quick { 1 } else { 11 }),
            events: number("EVENTS").unwrap_or(if quick { 25_000 } else { 250_000 }),
            cluster_rate_per_s: number("CLUSTER_RATE").unwrap_or(800),
            warm_up_limit: Duration::from_secs(warm_up_s),
            only: text("ONLY")
                .unwrap_or_default()
                .split([' ', ','])
                .filter(|path| !path.is_empty())
                .map(str::to_owned)
                .collect(),
            output: Path::new(servers::ROOT).join("target/bench"),
            command: format!("make bench{}", given.collect::<String>()),
        }
    }

    /// Returns the length of a step that usually lasts `seconds`.
    pub fn seconds(&self, seconds: u64) -> u64 {
        if self.quick { 1 } else { seconds }
    }

    /// Returns the length of a warm-up step that usually lasts `seconds`.
    pub fn warm_up_step_s(&self, seconds: u64) -> u64 {
        self.warm_up_limit.as_secs().clamp(1, seconds)
    }

    /// Returns whether a run is selected. With a shorter path, or `*`, it returns whether any might be.
    pub fn wants(&self, path: &str) -> bool {
        let matches = |only: &&String| {
            std::iter::zip(only.split('/'), path.split('/'))
                .all(|(wanted, part)| wanted == "*" || part == "*" || wanted == part)
        };
        let named = self.only.iter().filter(matches).map(|only| length(only));
        let named = named.chain(self.only.is_empty().then_some(0)).max();
        named.is_some_and(|named| self.all || !is_extra(path, named))
    }

    /// Returns the size of the `batched` backlog. A smaller one drains within seconds, and its
    /// rounds then differ more than the contenders do.
    fn batched_events(&self) -> u64 {
        if self.quick {
            self.events
        } else {
            self.events.max(1_000_000)
        }
    }

    /// Returns each backlog with the contenders that drain it. One round is enough where they differ
    /// by far more than the noise.
    pub fn drains(&self) -> Vec<(Workload, Vec<Entry>)> {
        use Contender::{
            Baseline, Builtin, Debezium, Discard, Floor, LibrdkafkaOnce, Tailer, TailerOnce,
            TailerScraped, TailerTopics, TailerTracing, TailerUnstreamed,
        };
        use Transport::{Remote, Tcp, Tls, Unix, Veth};
        let events = self.events;
        let mut single = vec![
            repeated(Tcp, Tailer),
            repeated(Tls, Baseline),
            repeated(Tls, TailerOnce),
            repeated(Tls, LibrdkafkaOnce),
            repeated(Tls, Builtin),
            repeated(Tls, Tailer),
            repeated(Tls, Debezium),
            repeated(Tls, Discard),
        ];
        let mut batched =
            Vec::from([Baseline, Builtin, Tailer, Debezium].map(|one| repeated(Tls, one)));
        for entries in [&mut single, &mut batched] {
            entries.extend([repeated(Tls, TailerScraped), repeated(Tls, Floor)]);
            for transport in [Unix, Veth] {
                entries.extend([repeated(transport, Floor), repeated(transport, Tailer)]);
            }
        }
        let large = Workload {
            fill_bytes: 10_000,
            ..Workload::single("large", events / 20)
        };
        let one = Workload {
            transaction_events: events,
            ..Workload::single("one", events)
        };
        let oltp = Workload {
            other_rows: OLTP_ROWS,
            ..Workload::single("oltp", events / 10)
        };
        let mut drains = vec![
            (Workload::single("single", events), single),
            (Workload::batched("batched", self.batched_events()), batched),
            (
                large,
                vec![
                    once(Tls, Baseline),
                    once(Tls, Builtin),
                    once(Tls, Tailer),
                    once(Tls, Debezium),
                ],
            ),
            (
                one,
                vec![
                    repeated(Tls, TailerUnstreamed),
                    repeated(Tls, Tailer),
                    repeated(Tls, Baseline),
                ],
            ),
            (
                oltp,
                vec![
                    repeated(Tls, Floor),
                    repeated(Tls, Tailer),
                    repeated(Tls, Debezium),
                ],
            ),
        ];
        for workload in [
            Workload::single("traced", events / 4),
            Workload::batched("traced_batched", events / 2),
        ] {
            let traced = Workload {
                is_traced: true,
                ..workload
            };
            let entries = vec![repeated(Tls, Tailer), repeated(Tls, TailerTracing)];
            drains.push((traced, entries));
        }
        let typed = |name, types| Workload {
            types,
            ..Workload::batched(name, events)
        };
        drains.extend([
            (
                typed("types", 100),
                vec![repeated(Tls, Tailer), repeated(Tls, TailerTopics)],
            ),
            (
                typed("wide", 200),
                vec![repeated(Remote, Tailer), repeated(Remote, TailerOnce)],
            ),
            (
                Workload::batched("long", events * 5),
                vec![repeated(Tls, Tailer)],
            ),
        ]);
        drains
    }
}
