//! Runs the experiments in which the contenders alternate in short rounds: on three brokers, in the
//! proxy's model, and on one broker.

use crate::Run;
use crate::backlog::{self, Backlog, Workload};
use crate::contenders::Contender::{
    self, Bare, BareOnce, Baseline, Builtin, BuiltinOnce, Control, Debezium, DebeziumOnce,
    JavaProducer, Librdkafka, LibrdkafkaOnce, Poller, Tailer, TailerOnce, TailerPool,
    TailerUnpooled,
};
use crate::contenders::Transport::{Remote, Tls};
use crate::drain;
use crate::figures::Figure;
use crate::lane::{self, Lane};
use crate::latency::{HEAVY, LIGHT, Load, OLTP};
use crate::model::{self, ProxiedLane};
use crate::plan::{Entry, once, repeated};
use crate::processes::{self, Compilers};
use crate::requests::RequestCounter;
use crate::steady::Route;
use crate::support::Defer;
use crate::support::servers::Kafka;

const CLUSTER_PARTITIONS: i32 = 72;
const LARGEST_POOL_PARTITIONS: i32 = 300;
/// The length of one step of a warm-up. The compilers work in bursts, which a short step would miss.
const WARM_UP_STEP_S: u64 = 60;
/// In the model, each lane is warmed up alone.
const MODEL_WARM_UP_STEP_S: u64 = 20;
const TUNING_ROUNDS_MAX: u64 = 3;

impl Run<'_> {
    /// Measures latency on three brokers.
    pub(crate) fn cluster(&mut self) {
        if !self.plan.wants("cluster") {
            return;
        }
        let cluster = Kafka::cluster_for_load();
        let (brokers, seconds) = (cluster[0].brokers(), self.plan.seconds(3));
        let broker_pids = Vec::from_iter(cluster.iter().map(|broker| broker.pid()));
        let mut requests = RequestCounter::attach(broker_pids.iter().copied());
        let route = Route {
            brokers: &brokers,
            partitions: CLUSTER_PARTITIONS,
            proxy: None,
        };
        let load = Load {
            name: "72_partitions",
            rate_per_s: self.plan.cluster_rate_per_s,
            ..LIGHT
        };
        let entries = over_tls(&[
            Bare,
            Tailer,
            Control,
            Librdkafka,
            Debezium,
            Baseline,
            BareOnce,
            TailerOnce,
            LibrdkafkaOnce,
            DebeziumOnce,
        ]);
        let entries = self.select("cluster", load.name, &entries);
        let mut lanes = self.start_lanes("cluster", &entries, load, route);
        let pids = pids_of(&broker_pids, &lanes);
        self.warm_up_lanes("cluster", load.name, &mut lanes, &pids);
        self.short_rounds("cluster", load.name, &entries, |entry| {
            let before = requests.total();
            let mut figure = alone(&mut lanes, entry.contender, |lane| {
                with_compiler_share(&pids, || lane.measure(seconds))
            });
            let sent = requests.total() - before;
            figure.requests_per_event = Some(sent as f64 / figure.events as f64);
            figure
        });
        self.end_lanes("cluster", lanes);
    }

    /// Measures latency on one broker.
    pub(crate) fn latencies(&mut self) {
        let (plan, brokers) = (self.plan, self.site.kafka.brokers());
        let everyone = [
            Bare,
            Tailer,
            Control,
            Builtin,
            Baseline,
            TailerUnpooled,
            TailerOnce,
            LibrdkafkaOnce,
            Poller,
            Debezium,
            DebeziumOnce,
        ];
        let streams = [Bare, Tailer, Builtin, Debezium];
        for (load, contenders) in [(LIGHT, &everyone[..]), (OLTP, &streams), (HEAVY, &streams)] {
            let entries = self.select("latency", load.name, &over_tls(contenders));
            let mut lanes = self.start_lanes("latency", &entries, load, Route::direct(&brokers));
            let pids = pids_of(&[self.site.kafka.pid()], &lanes);
            self.warm_up_lanes("latency", load.name, &mut lanes, &pids);
            self.short_rounds("latency", load.name, &entries, |entry| {
                alone(&mut lanes, entry.contender, |lane| {
                    with_compiler_share(&pids, || lane.measure(plan.seconds(3)))
                })
            });
            self.end_lanes("latency", lanes);
        }
    }

    pub(crate) fn model(&mut self) {
        let (plan, site) = (self.plan, self.site);
        let step_s = plan.warm_up_step_s(MODEL_WARM_UP_STEP_S);
        for partitions in model::PARTITIONS {
            let workloads = model::ROUND_TRIPS_MS.map(|round_trip_ms| {
                let mut contenders = vec![Librdkafka, Builtin, Baseline, JavaProducer];
                if (partitions, round_trip_ms) == model::EXACTLY_ONCE {
                    contenders.extend([LibrdkafkaOnce, BuiltinOnce]);
                }
                let workload = model::workload(partitions, round_trip_ms);
                let entries = self.select("model", &workload, &over_tls(&contenders));
                (round_trip_ms, workload, entries)
            });
            let mut lanes: Vec<ProxiedLane> = Vec::new();
            for (round_trip_ms, workload, entries) in workloads {
                if entries.is_empty() {
                    continue;
                }
                let warm_lanes = lanes.len();
                self.must(&format!("model/tls/{workload}/start"), || {
                    for Entry { contender, .. } in entries.iter().copied() {
                        if !lanes.iter().any(|one| one.lane.contender == contender) {
                            lanes.push(ProxiedLane::start(contender, partitions, site));
                        }
                    }
                    Figure::default()
                });
                for one in &mut lanes[warm_lanes..] {
                    let pids = [site.kafka.pid(), one.lane.pid()];
                    self.warm_up("model", &workload, || {
                        with_compiler_share(&pids, || one.measure(round_trip_ms, step_s))
                    });
                }
                self.short_rounds("model", &workload, &entries, |entry| {
                    let mut lanes = lanes.iter_mut();
                    let lane = lanes.find(|one| one.lane.contender == entry.contender);
                    let lane = lane.expect("the contender has started");
                    lane.measure(round_trip_ms, plan.seconds(2))
                });
            }
            self.end_lanes("model", lanes.into_iter().map(|one| one.lane).collect());
        }
    }

    /// Compares the default pool with one producer, and measures the memory of the largest pool.
    pub(crate) fn pools(&mut self) {
        let (plan, site) = (self.plan, self.site);
        let batched = Workload::batched("batched", plan.events / 5);
        for workload in [batched, Workload::single("single", plan.events / 10)] {
            let entries = self.select("pool", workload.name, &over_tls(&[Tailer, TailerUnpooled]));
            if !entries.is_empty() {
                let mut backlog = Backlog::load(backlog::server(None), workload);
                self.warm_up_broker("pool", &mut backlog);
                self.short_rounds("pool", workload.name, &entries, |entry| {
                    drain::drain(entry.contender, Tls, &mut backlog, site)
                });
            }
        }
        self.rounds("pool", batched.name, &[once(Remote, TailerPool)], |_| {
            let mut backlog = Backlog::load(backlog::server(None), batched);
            let topic = (&site.kafka, LARGEST_POOL_PARTITIONS);
            drain::drain_to(topic, TailerPool, Remote, &mut backlog, site)
        });
    }

    /// Starts each contender of `entries` once.
    pub(crate) fn start_lanes(
        &mut self,
        experiment: &str,
        entries: &[Entry],
        load: Load,
        route: Route<'_>,
    ) -> Vec<Lane> {
        let site = self.site;
        let mut lanes: Vec<Lane> = Vec::new();
        if entries.is_empty() {
            return lanes;
        }
        self.must(&format!("{experiment}/tls/{}/start", load.name), || {
            for entry in entries {
                if lanes.iter().all(|lane| lane.contender != entry.contender) {
                    lanes.push(Lane::start(entry.contender, load, route, site));
                }
            }
            Figure::default()
        });
        lanes
    }

    /// Warms up the JVMs, and then tunes Debezium for this load.
    fn warm_up_lanes(
        &mut self,
        experiment: &str,
        workload: &str,
        lanes: &mut [Lane],
        pids: &[i32],
    ) {
        if lanes.is_empty() {
            return;
        }
        let seconds = self.plan.warm_up_step_s(WARM_UP_STEP_S);
        self.warm_up(experiment, workload, || {
            with_compiler_share(pids, || lane::load(lanes, seconds))
        });
        let plan = self.plan;
        let contenders = Vec::from_iter(lanes.iter().map(|lane| lane.contender));
        for contender in contenders.into_iter().filter(|one| one.is_debezium()) {
            let path = format!("tuning/{experiment}/{workload}/{}", contender.name());
            let rounds = plan.rounds.min(TUNING_ROUNDS_MAX);
            self.must(&path, || {
                alone(lanes, contender, |lane| lane.tune(rounds, plan.seconds(3)))
            });
        }
    }

    pub(crate) fn end_lanes(&mut self, experiment: &str, lanes: Vec<Lane>) {
        for lane in lanes {
            let path = format!("{experiment}/tls/stop/{}", lane.contender.name());
            self.must(&path, || {
                let mut figure = Figure::default();
                lane.end(&mut figure);
                figure
            });
        }
    }

    fn short_rounds(
        &mut self,
        experiment: &str,
        workload: &str,
        entries: &[Entry],
        measure: impl FnMut(Entry) -> Figure,
    ) {
        let rounds = self.plan.short_rounds;
        self.measure_rounds(rounds, experiment, workload, entries, measure);
    }

    /// Runs a step that measures nothing, and adds a result only if it fails.
    pub(crate) fn must(&mut self, path: &str, step: impl FnOnce() -> Figure) {
        let figure = self.attempt(path, step);
        if figure.failed.is_some() {
            self.add(&[figure]);
        }
    }
}

fn pids_of(brokers: &[i32], lanes: &[Lane]) -> Vec<i32> {
    let contenders = lanes.iter().map(Lane::pid);
    brokers.iter().copied().chain(contenders).collect()
}

/// Runs `measure`, and adds the share that the JIT compilers of these processes took meanwhile.
fn with_compiler_share(pids: &[i32], measure: impl FnOnce() -> Figure) -> Figure {
    let compilers = Compilers::now(pids);
    let mut figure = measure();
    figure.compiler_share = compilers.share_since();
    figure
}

/// Measures one contender while the other lanes' Debezium is suspended. With `poll.interval.ms=1`,
/// an idle Debezium takes almost a third of a processor, which would count against this contender.
fn alone(
    lanes: &mut [Lane],
    contender: Contender,
    measure: impl FnOnce(&mut Lane) -> Figure,
) -> Figure {
    let is_suspended = |lane: &&Lane| lane.contender != contender && lane.contender.is_debezium();
    let suspended = Vec::from_iter(lanes.iter().filter(is_suspended).map(Lane::pid));
    let signal_all = |signal| {
        suspended
            .iter()
            .for_each(|pid| processes::signal(*pid, signal))
    };
    signal_all("STOP");
    let _resume = Defer(|| signal_all("CONT"));
    let lane = lanes.iter_mut().find(|lane| lane.contender == contender);
    measure(lane.expect("the contender has started"))
}

pub(crate) fn over_tls(contenders: &[Contender]) -> Vec<Entry> {
    contenders.iter().map(|one| repeated(Tls, *one)).collect()
}
