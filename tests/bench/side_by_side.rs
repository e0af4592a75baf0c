//! Runs the experiments in which the contenders alternate in short rounds: on three brokers, in the
//! proxy's model, and against the baseline.

use crate::Run;
use crate::backlog::{self, Backlog, Workload};
use crate::contenders::Contender::{
    Baseline, BaselinePruning, Debezium, JavaProducer, Tailer, TailerOnce, TailerPool,
    TailerPruning,
};
use crate::contenders::Transport::{Remote, Tls};
use crate::contenders::{self, Contender};
use crate::figures::Figure;
use crate::lane::{self, Lane};
use crate::model::{self, ProxiedLane};
use crate::plan::{Entry, once, repeated};
use crate::steady::Route;
use crate::stored::Stored;
use crate::support::servers::Kafka;
use crate::{arrivals, drain, latency};

pub const FEW_PARTITIONS: i32 = 6;
pub const MANY_PARTITIONS: i32 = 72;
const LARGEST_POOL_PARTITIONS: i32 = 300;

impl Run<'_> {
    pub(crate) fn cluster(&mut self) {
        if !self.plan.wants("cluster") {
            return;
        }
        let cluster = Kafka::cluster_for_load();
        let brokers = cluster[0].brokers();
        for partitions in [FEW_PARTITIONS, MANY_PARTITIONS] {
            let route = Route {
                brokers: &brokers,
                partitions,
                proxy: None,
            };
            let workload = format!("{partitions}_partitions");
            let contenders = [Tailer, Debezium, Baseline, TailerOnce];
            self.alternate_lanes("cluster", &workload, &contenders, route, 60);
        }
        let workload = Workload::batched("batched", self.plan.events / 5);
        self.alternate_drains("cluster", workload, &cluster[0], MANY_PARTITIONS);
    }

    pub(crate) fn model(&mut self) {
        let (plan, site) = (self.plan, self.site);
        // The first lanes also warm the broker up.
        let mut warm_up_s = 10;
        for partitions in model::PARTITIONS {
            let workloads = model::ROUND_TRIPS_MS.map(|round_trip_ms| {
                let mut contenders = vec![Tailer, JavaProducer];
                if (partitions, round_trip_ms) == model::EXACTLY_ONCE {
                    contenders.push(TailerOnce);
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
                self.must(&format!("model/tls/{workload}/warm-up"), || {
                    for Entry { contender, .. } in entries.iter().copied() {
                        if !lanes.iter().any(|one| one.lane.contender == contender) {
                            let mut lane = ProxiedLane::start(contender, partitions, site);
                            lane.measure(round_trip_ms, plan.seconds(warm_up_s));
                            warm_up_s = 2;
                            lanes.push(lane);
                        }
                    }
                    Figure::default()
                });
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

    /// Measures the worker's memory while it drains a backlog with the largest pool of producers.
    pub(crate) fn largest_pool(&mut self) {
        let (plan, site) = (self.plan, self.site);
        let workload = Workload::batched("batched", plan.events / 5);
        self.rounds("pool", workload.name, &[once(Remote, TailerPool)], |_| {
            let mut backlog = Backlog::load(backlog::server(None), workload);
            let topic = (&site.kafka, LARGEST_POOL_PARTITIONS);
            drain::drain_to(topic, TailerPool, Remote, &mut backlog, site)
        });
    }

    /// Compares the worker with the baseline on one broker with six partitions.
    pub(crate) fn against_baseline(&mut self) {
        let (plan, site) = (self.plan, self.site);
        if contenders::baseline().is_none() {
            return;
        }
        let brokers = site.kafka.brokers();
        let (load, route) = (latency::LIGHT.name, Route::direct(&brokers));
        self.alternate_lanes("baseline", load, &[Tailer, Baseline], route, 6);
        for workload in [
            Workload::batched("batched", plan.events / 5),
            Workload::single("single", plan.events / 10),
        ] {
            self.alternate_drains("baseline", workload, &site.kafka, arrivals::PARTITIONS);
        }
        let entries = over_tls(&[TailerPruning, BaselinePruning]);
        self.short_rounds("baseline", "retention", &entries, |entry| {
            Stored::new(site).stream(entry.contender, plan.events * 3 / 5)
        });
    }

    /// Measures latency, after starting all contenders and warming them up for `warm_up_s`.
    fn alternate_lanes(
        &mut self,
        experiment: &str,
        workload: &str,
        contenders: &[Contender],
        route: Route<'_>,
        warm_up_s: u64,
    ) {
        let (plan, site) = (self.plan, self.site);
        let entries = self.select(experiment, workload, &over_tls(contenders));
        if entries.is_empty() {
            return;
        }
        let mut lanes = Vec::new();
        self.must(&format!("{experiment}/tls/{workload}/warm-up"), || {
            let start = |entry: &Entry| Lane::light(entry.contender, route, site);
            lanes.extend(entries.iter().map(start));
            lane::warm_up(&mut lanes, plan.seconds(warm_up_s));
            Figure::default()
        });
        self.short_rounds(experiment, workload, &entries, |entry| {
            let lane = lanes.iter_mut().find(|l| l.contender == entry.contender);
            let lane = lane.expect("the contender has started");
            lane.measure(plan.seconds(3))
        });
        self.end_lanes(experiment, lanes);
    }

    fn end_lanes(&mut self, experiment: &str, lanes: Vec<Lane>) {
        for lane in lanes {
            let path = format!("{experiment}/tls/stop/{}", lane.contender.name());
            self.must(&path, || {
                let mut figure = Figure::default();
                lane.end(&mut figure);
                figure
            });
        }
    }

    /// Lets the worker and the baseline drain the same backlog.
    fn alternate_drains(
        &mut self,
        experiment: &str,
        workload: Workload,
        kafka: &Kafka,
        partitions: i32,
    ) {
        let site = self.site;
        let entries = self.select(experiment, workload.name, &over_tls(&[Tailer, Baseline]));
        if entries.is_empty() {
            return;
        }
        let mut backlog = Backlog::load(backlog::server(None), workload);
        self.short_rounds(experiment, workload.name, &entries, |entry| {
            let topic = (kafka, partitions);
            drain::drain_to(topic, entry.contender, Tls, &mut backlog, site)
        });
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
    fn must(&mut self, path: &str, step: impl FnOnce() -> Figure) {
        let figure = self.attempt(path, step);
        if figure.failed.is_some() {
            self.add(&[figure]);
        }
    }
}

fn over_tls(contenders: &[Contender]) -> Vec<Entry> {
    contenders.iter().map(|one| repeated(Tls, *one)).collect()
}
