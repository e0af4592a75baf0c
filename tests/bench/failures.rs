//! Measures how long events wait while one of three brokers fails. All contenders stream at the same
//! time, so that they meet the same elections. Debezium is left out, because a restarted broker is not warm.

use std::sync::Arc;
use std::time::Duration;

use crate::Run;
use crate::contenders::Contender::{Baseline, Builtin, Tailer};
use crate::figures::Figure;
use crate::lane::{self, Lane};
use crate::latency::{LIGHT, Load};
use crate::side_by_side::over_tls;
use crate::steady::Route;
use crate::support::oracle::{self, Topic};
use crate::support::{Defer, eventually, servers::Kafka};

/// It leaves the processors to the brokers, so that a stall consists of timeouts and elections.
const LOAD: Load = Load {
    name: "20_per_s",
    rate_per_s: 20,
    ..LIGHT
};
/// Kafka's defaults, which the tests otherwise shorten.
const BROKER_TIMEOUTS: [&str; 3] = [
    "broker.session.timeout.ms=9000",
    "broker.heartbeat.interval.ms=2000",
    "replica.lag.time.max.ms=30000",
];
/// It exceeds the default `request.timeout.ms`, so each contender has to get away by itself.
const FREEZE: Duration = Duration::from_secs(35);
/// The time for which events are written before and after a failure.
const MARGIN: Duration = Duration::from_secs(2);

/// Makes a broker fail, and returns once the cluster has recovered. The number chooses the broker.
type Failure = fn(&Cluster, usize);

const FAILURES: [(&str, Failure); 3] = [
    ("rolling_restart", |cluster, _| {
        (0..3).for_each(|broker| cluster.restart(broker, "TERM"))
    }),
    ("killed_broker", |cluster, broker| {
        cluster.restart(broker, "KILL")
    }),
    ("frozen_broker", Cluster::freeze),
];

struct Cluster {
    brokers: Vec<Arc<Kafka>>,
    topics: Vec<Topic>,
}

impl Run<'_> {
    pub(crate) fn broker_failures(&mut self) {
        let entries = self.select("failures", "*", &over_tls(&[Tailer, Builtin, Baseline]));
        if entries.is_empty() {
            return;
        }
        let brokers = Kafka::cluster(&BROKER_TIMEOUTS);
        let mut lanes = self.start_lanes(
            "failures",
            &entries,
            LOAD,
            Route::direct(&brokers[0].brokers()),
        );
        self.must("failures/tls/first_events", || lane::load(&mut lanes, 5));
        let topics = lanes.iter().map(Lane::topic).collect();
        let cluster = Cluster { brokers, topics };
        for (name, failure) in FAILURES {
            if !self.plan.wants(&format!("failures/tls/{name}")) {
                continue;
            }
            let mut of_each = vec![Vec::new(); lanes.len()];
            for round in 0..self.plan.rounds as usize {
                let mut figures = Vec::new();
                self.must(&format!("failures/tls/{name}/round"), || {
                    figures = measure(&mut lanes, || failure(&cluster, round % 3));
                    Figure::default()
                });
                for ((entry, figure), rounds) in entries.iter().zip(figures).zip(&mut of_each) {
                    rounds.push(self.attempt(&entry.path("failures", name), || figure));
                }
            }
            of_each.retain(|rounds| !rounds.is_empty());
            of_each.iter().for_each(|rounds| self.add(rounds));
        }
        self.end_lanes("failures", lanes);
    }
}

/// Writes events in all lanes while `failure` runs, and returns the result of each.
fn measure(lanes: &mut [Lane], failure: impl FnOnce()) -> Vec<Figure> {
    let schedules = Vec::from_iter(lanes.iter_mut().map(Lane::open_schedule));
    std::thread::scope(|scope| {
        let lanes = lanes.iter_mut().zip(&schedules);
        let threads = Vec::from_iter(
            lanes.map(|(lane, schedule)| scope.spawn(|| lane.measure_stall(schedule))),
        );
        let stop = Defer(|| schedules.iter().for_each(|schedule| schedule.stop()));
        std::thread::sleep(MARGIN); // part of the measurement
        failure();
        std::thread::sleep(MARGIN); // part of the measurement
        drop(stop);
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

impl Cluster {
    fn restart(&self, broker: usize, signal: &str) {
        self.brokers[broker].stop(signal);
        self.wait_for_leadership(broker, false);
        self.brokers[broker].start_again();
        self.wait_for_recovery(broker);
    }

    fn freeze(&self, broker: usize) {
        self.brokers[broker].signal("STOP");
        std::thread::sleep(FREEZE); // the length of the failure
        self.brokers[broker].signal("CONT");
        self.wait_for_recovery(broker);
    }

    fn wait_for_recovery(&self, broker: usize) {
        for topic in &self.topics {
            eventually("the replicas are in sync", || {
                oracle::replicas_in_sync(topic).filter(|least| *least == 3)
            });
        }
        self.wait_for_leadership(broker, true);
    }

    fn wait_for_leadership(&self, broker: usize, leads: bool) {
        for topic in &self.topics {
            eventually("the leaders have moved", || {
                oracle::led_by(topic, self.brokers[broker].port)
                    .filter(|led| led.is_empty() != leads)
            });
        }
    }
}
