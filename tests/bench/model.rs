//! A model of a distant cluster: a proxy in front of one broker adds a round trip to each request,
//! and the time of replication to each Produce request. Its results are counted in round trips, so
//! they depend little on the machine.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::contenders::Contender;
use crate::figures::{Figure, median};
use crate::lane::{LEAD_IN, Lane, Round};
use crate::latency::LIGHT;
use crate::site::BenchEnv;
use crate::steady::Route;
use crate::support::kafka_proxy::{Action, END_TXN, KafkaProxy, PRODUCE};

pub const PARTITIONS: [i32; 3] = [6, 80, 300];
pub const ROUND_TRIPS_MS: [u64; 2] = [2, 20];
/// The partitions and the round trip with which `exactly_once` is measured.
pub const EXACTLY_ONCE: (i32, u64) = (6, 20);
/// While a broker waits for its followers, it reads no further request from the connection. It
/// waits for all partitions of a request at once.
const REPLICATION: Duration = Duration::from_millis(3);
const ADD_PARTITIONS_TO_TXN: i16 = 24;

pub fn workload(partitions: i32, round_trip_ms: u64) -> String {
    format!("{partitions}_partitions_{round_trip_ms}_ms")
}

/// A request that a Kafka transaction has to wait for.
struct Exchange {
    api_key: i16,
    sent: Instant,
    answered: Instant,
}

/// A contender behind a proxy of its own.
pub struct ProxiedLane {
    pub lane: Lane,
    proxy: KafkaProxy,
    exchanges: Arc<Mutex<Vec<Exchange>>>,
}

impl ProxiedLane {
    pub fn start(contender: Contender, partitions: i32, site: &BenchEnv) -> Self {
        let brokers = site.kafka.brokers();
        let proxy = KafkaProxy::start(&brokers);
        proxy.set_rule(|request| {
            if request.api_key == PRODUCE {
                std::thread::sleep(REPLICATION); // simulated latency
            }
            Action::Forward
        });
        let exchanges = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&exchanges);
        proxy.observe(move |api_key, sent| {
            if [PRODUCE, ADD_PARTITIONS_TO_TXN, END_TXN].contains(&api_key) {
                log.lock().unwrap().push(Exchange {
                    api_key,
                    sent,
                    answered: Instant::now(),
                });
            }
        });
        let route = Route {
            brokers: &brokers,
            partitions,
            proxy: Some(&proxy),
        };
        ProxiedLane {
            lane: Lane::start(contender, LIGHT, route, site),
            proxy,
            exchanges,
        }
    }

    /// Measures how long an event waits from its COMMIT until the broker appends it. The proxy adds
    /// its whole delay before that, so the acknowledgement follows at once.
    pub fn measure(&mut self, round_trip_ms: u64, seconds: u64) -> Figure {
        self.proxy
            .set_round_trip(Duration::from_millis(round_trip_ms));
        self.exchanges.lock().unwrap().clear();
        let mut round = self.lane.round(LEAD_IN, seconds);
        let waits = round.events.iter().map(|e| e.appended - e.committed);
        let mean_ms = waits.sum::<i64>() as f64 / 1e3 / round.events.len() as f64;
        round.figure.round_trips = Some(mean_ms / round_trip_ms as f64);
        if self.lane.contender.is_exactly_once() {
            count_transactions(&mut round, &self.exchanges.lock().unwrap());
        }
        round.figure
    }
}

/// Adds the figures of the round's Kafka transactions. `exchanges` are in the order of their answers.
fn count_transactions(round: &mut Round, exchanges: &[Exchange]) {
    let is_commit = |exchange: &Exchange| exchange.api_key == END_TXN;
    let transactions = exchanges.split_inclusive(is_commit);
    let serial: Vec<f64> = transactions.map(|all| longest_chain(all) as f64).collect();
    round.figure.serial_round_trips = median(&serial);
    round.figure.serial_round_trips_max = serial.into_iter().reduce(f64::max);

    let commits = exchanges.iter().filter(|exchange| is_commit(exchange));
    let commits: Vec<i64> = commits
        .map(|commit| round.schedule.micros(commit.answered))
        .collect();
    let commits_before = |time: i64| commits.partition_point(|commit| *commit < time);
    // The first commit after an event's append is its own. One other may precede the append.
    let events = round.events.iter();
    let prompt = events.filter(|e| commits_before(e.appended) <= commits_before(e.committed) + 1);
    round.figure.within_two_transactions_share =
        Some(prompt.count() as f64 / round.events.len() as f64);
}

/// Returns the length of the longest chain of requests in which each was sent after the answer to
/// the previous one.
fn longest_chain(exchanges: &[Exchange]) -> usize {
    let mut length = 0;
    let mut last_answer = None;
    for exchange in exchanges {
        if last_answer.is_none_or(|answered| exchange.sent >= answered) {
            length += 1;
            last_answer = Some(exchange.answered);
        }
    }
    length
}
