//! Measures the throughput, cost and completeness of draining a backlog.

use std::time::{Duration, Instant, SystemTime};

use crate::arrivals::{self, Arrivals, Counter};
use crate::backlog::Backlog;
use crate::connect::RestApi;
use crate::contenders::{Contender, Job, Running, Transport};
use crate::discard;
use crate::figures::Figure;
use crate::processes::{self, Compilers, Host};
use crate::scrape::Scraper;
use crate::site::BenchEnv;
use crate::support::collector::Collector;
use crate::support::kafka_proxy::KafkaProxy;
use crate::support::oracle::Topic;
use crate::support::servers::{self, Kafka};
use crate::support::tally::Tally;
use crate::support::within;

/// A drain fails if it makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
const REMOTE_ROUND_TRIP: Duration = Duration::from_millis(5);

pub fn drain(
    contender: Contender,
    transport: Transport,
    backlog: &mut Backlog,
    site: &BenchEnv,
) -> Figure {
    let topic = (&site.kafka, arrivals::PARTITIONS);
    drain_to(topic, contender, transport, backlog, site)
}

/// Drains to a topic with that many partitions, in the cluster to which `kafka` belongs. The
/// broker's CPU time is that of `kafka` alone.
pub fn drain_to(
    (kafka, partitions): (&Kafka, i32),
    contender: Contender,
    transport: Transport,
    backlog: &mut Backlog,
    site: &BenchEnv,
) -> Figure {
    let slot = backlog.copy_slot();
    let folder = servers::folder(contender.name());
    let mut figure = Figure::new(
        "drain",
        contender.name(),
        transport.name(),
        backlog.workload.name,
    );
    figure.events = backlog.workload.events;
    let topic = format!("bench_{slot}");
    match contender {
        Contender::Floor => {
            let job = Job {
                site,
                backlog,
                transport,
                slot: &slot,
                brokers: "",
                topic: "",
            };
            let command = job.prepare(contender, &folder);
            floor(&mut figure, backlog, &slot, || {
                Running::start(command, &folder)
            });
        }
        Contender::Discard => discard::drain(&mut figure, transport, backlog, &slot),
        Contender::Debezium => unreachable!("it drains in a process that keeps running"),
        _ => {
            let plain = kafka.brokers();
            let types = backlog.workload.types;
            let topics = if contender == Contender::TailerTopics {
                let names: Vec<String> =
                    (0..types).map(|n| format!("{topic}.Order{n:04}")).collect();
                arrivals::create_topics(&plain, &names, 1)
            } else {
                // Use as many partitions as the separate topics have in total.
                let partitions = partitions.max(types.try_into().unwrap());
                arrivals::create_topics(&plain, std::slice::from_ref(&topic), partitions)
            };
            let remote = (transport == Transport::Remote).then(|| {
                let proxy = KafkaProxy::start(&plain);
                proxy.set_round_trip(REMOTE_ROUND_TRIP);
                proxy.brokers()
            });
            let brokers = match (transport, &site.brokers_for_veth) {
                (Transport::Veth, Some(brokers)) => brokers,
                _ => remote.as_ref().unwrap_or(&plain),
            };
            let job = Job {
                site,
                backlog,
                transport,
                slot: &slot,
                brokers,
                topic: &topic,
            };
            let mut command = job.prepare(contender, &folder);
            let collector = (contender == Contender::TailerTracing).then(Collector::counting);
            if let Some(collector) = &collector {
                command.env("OTEL_EXPORTER_OTLP_ENDPOINT", collector.endpoint());
            }
            let scraper = (contender == Contender::TailerScraped)
                .then(|| Scraper::start(&folder.join("log")));
            let mut process = Running::start(command, &folder);
            let streaming = publish(&mut figure, backlog, &slot, &topics, kafka.pid(), &process);
            if let Err(e) = process.stop() {
                figure.fail(&e);
            }
            if let Some(spans) = collector.map(|collector| collector.span_count()) {
                figure.spans_per_event = Some(spans as f64 / figure.events as f64);
                if spans == 0 {
                    figure.fail("the collector received no span");
                }
            }
            if scraper.is_some_and(|scraper| scraper.stop() == 0) {
                figure.fail("its metrics could not be read");
            }
            check(&mut figure, backlog, &topics, Some(streaming.since_ms));
            check_format(&mut figure, contender, &topics);
            topics.iter().for_each(Topic::delete);
            if backlog.confirmed(&slot) < backlog.end {
                figure.fail("the slot was not confirmed to the end");
            }
        }
    }
    if figure.failed.is_none() {
        let _ = std::fs::remove_dir_all(&folder);
    }
    backlog.drop_slot(&slot);
    figure
}

/// Drains over TLS with a new Debezium connector. The peak memory includes the earlier drains of
/// `connect`.
pub fn debezium(process: &Running, backlog: &mut Backlog, site: &BenchEnv) -> Figure {
    let connect = RestApi::of(process);
    let slot = backlog.copy_slot();
    let mut figure = Figure {
        events: backlog.workload.events,
        ..Figure::default()
    };
    let name = format!("bench_{slot}");
    let topics = [arrivals::create_topic(&site.kafka.brokers(), &name)];
    let [topic] = &topics;
    let job = Job {
        site,
        backlog,
        transport: Transport::Tls,
        slot: &slot,
        brokers: &topic.brokers,
        topic: &topic.name,
    };
    connect.put_connector(&job.connector(Contender::Debezium));
    let broker = site.kafka.pid();
    let streaming = publish(&mut figure, backlog, &slot, &topics, broker, process);
    connect.delete_connector(&slot);
    check(&mut figure, backlog, &topics, Some(streaming.since_ms));
    check_format(&mut figure, Contender::Debezium, &topics);
    topic.delete();
    backlog.drop_slot(&slot);
    figure
}

fn check_format(figure: &mut Figure, contender: Contender, topics: &[Topic]) {
    // Confluent's wire format begins with a zero byte.
    let first_byte = match contender {
        Contender::TailerAvro => 0,
        _ => b'{',
    };
    if arrivals::first_value(topics).first() != Some(&first_byte) {
        figure.fail("the values are not in the expected format");
    }
}

/// Measures `pg_recvlogical`, which reads to the end of the backlog and exits without publishing.
fn floor(figure: &mut Figure, backlog: &mut Backlog, slot: &str, start: impl FnOnce() -> Running) {
    let ended_before = backlog.ended_cpu_s();
    let began = Instant::now();
    let mut process = start();
    let streaming = Streaming::wait(backlog, slot, &process, began);
    figure.rss_peak_bytes = process.watch();
    let events = figure.events as f64;
    figure.events_per_s = Some(events / streaming.since.elapsed().as_secs_f64());
    figure.stolen_share = Some(streaming.host.stolen_since());
    figure.slot_after_ms = Some(streaming.after.as_secs_f64() * 1e3);
    figure.cpu_us_per_event = processes::usage(process.pid()).map(|u| u.cpu_s * 1e6 / events);
    if let Err(e) = process.wait() {
        figure.fail(&e);
    }
    // The walsender's CPU time is added to the postmaster's children once it has been reaped.
    crate::support::eventually("the walsender ends", || {
        processes::usage(streaming.walsender)
            .is_none()
            .then_some(())
    });
    figure.walsender_cpu_us_per_event = Some((backlog.ended_cpu_s() - ended_before) * 1e6 / events);
}

/// Measures a contender that has just been started, until it has published the whole backlog.
fn publish(
    figure: &mut Figure,
    backlog: &mut Backlog,
    slot: &str,
    topics: &[Topic],
    broker: i32,
    process: &Running,
) -> Streaming {
    let began = Instant::now();
    let cpu_s = |pid| processes::usage(pid).map_or(0.0, |u| u.cpu_s);
    let (process_before, broker_before) = (cpu_s(process.pid()), cpu_s(broker));
    let ended_before = backlog.ended_cpu_s();
    let streaming = Streaming::wait(backlog, slot, process, began);
    let compilers = Compilers::now(&[broker, process.pid()]);
    let counter = Counter::new(topics);
    let mut count = 0;
    let mut last_progress = Instant::now();
    while count < figure.events {
        assert!(
            last_progress.elapsed() < STALL_TIMEOUT,
            "no progress at {count} events: {}",
            process.last_log_line()
        );
        std::thread::sleep(Duration::from_millis(100)); // polls a condition
        if let Some(now) = counter.count().filter(|now| *now > count) {
            (count, last_progress) = (now, Instant::now());
        }
    }
    figure.stolen_share = Some(streaming.host.stolen_since());
    figure.slot_after_ms = Some(streaming.after.as_secs_f64() * 1e3);
    let events = figure.events as f64;
    let per_event = |pid, before| processes::usage(pid).map(|u| (u.cpu_s - before) * 1e6 / events);
    figure.cpu_us_per_event = per_event(process.pid(), process_before);
    figure.compiler_share = compilers.share_since();
    // A worker that reconnects to read a large transaction without streaming has had several.
    let walsender = backlog.walsender(slot).and_then(|pid| per_event(pid, 0.0));
    let ended = (backlog.ended_cpu_s() - ended_before) * 1e6 / events;
    figure.walsender_cpu_us_per_event = walsender.map(|current| current + ended);
    figure.broker_cpu_us_per_event = per_event(broker, broker_before);
    figure.rss_peak_bytes = processes::rss_peak_bytes(process.pid());
    if figure.contender.ends_with("exactly-once") {
        // Transaction markers have offsets too, so the count is reached early.
        within(STALL_TIMEOUT, "the rest is confirmed", &mut || {
            (backlog.confirmed(slot) >= backlog.end).then_some(())
        });
    }
    streaming
}

/// Stops the broker in the middle of a drain and restarts it. Measures the worker's memory, and
/// checks that it resumes.
pub fn outage(backlog: &mut Backlog, site: &BenchEnv, seconds: u64) -> Figure {
    let kafka = Kafka::start_for_load(&[]);
    let contender = Contender::Tailer;
    let transport = Transport::Tls;
    let slot = backlog.copy_slot();
    let mut figure = Figure::new(
        "outage",
        contender.name(),
        transport.name(),
        backlog.workload.name,
    );
    figure.events = backlog.workload.events;
    let topics = [arrivals::create_topic(&kafka.brokers(), &slot)];
    let [topic] = &topics;
    let folder = servers::folder(contender.name());
    let job = Job {
        site,
        backlog,
        transport,
        slot: &slot,
        brokers: &topic.brokers,
        topic: &topic.name,
    };
    let mut process = Running::start(job.prepare(contender, &folder), &folder);
    let counter = Counter::new(&topics);
    let reaches = |process: &Running, events: u64| {
        within(Duration::from_secs(300), "the events arrive", &mut || {
            assert!(!process.has_ended(), "{}", process.last_log_line());
            counter.count().filter(|count| *count >= events)
        });
    };
    reaches(&process, figure.events / 10);
    kafka.stop("TERM");
    std::thread::sleep(Duration::from_secs(seconds)); // the length of the outage
    kafka.start_again();
    reaches(&process, figure.events);
    figure.cpu_us_per_event =
        processes::usage(process.pid()).map(|u| u.cpu_s * 1e6 / figure.events as f64);
    figure.rss_peak_bytes = processes::rss_peak_bytes(process.pid());
    // Duplicates let the record count reach the event count before all events have arrived.
    within(
        Duration::from_secs(60),
        "the slot is confirmed to the end",
        &mut || (backlog.confirmed(&slot) >= backlog.end).then_some(()),
    );
    if let Err(e) = process.stop() {
        figure.fail(&e);
    }
    check(&mut figure, backlog, &topics, None);
    backlog.drop_slot(&slot);
    figure
}

/// Reads the topics, checks for lost and reordered events, and computes the rates from the append
/// times.
pub fn check(figure: &mut Figure, backlog: &Backlog, topics: &[Topic], since_ms: Option<i64>) {
    let mut tally = Tally::new(backlog.workload.events, backlog.workload.keys());
    let arrived = Arrivals::read(topics, &mut tally);
    figure.count(tally.counts());
    if let Some(since_ms) = since_ms {
        let rate = |events: u64, since_ms: i64| {
            Some(events as f64 * 1e3 / (arrived.nth_ms(figure.events)? - since_ms) as f64)
        };
        let first = figure.events / 10;
        let sustained = arrived
            .nth_ms(first)
            .and_then(|ms| rate(figure.events - first, ms));
        (figure.events_per_s, figure.sustained_events_per_s) =
            (rate(figure.events, since_ms), sustained);
    }
}

/// The start of a measurement: the moment when the contender acquires the slot, before the server
/// decodes anything.
pub struct Streaming {
    walsender: i32,
    since: Instant,
    pub since_ms: i64,
    host: Host,
    /// The time from starting the process to acquiring the slot.
    after: Duration,
}

impl Streaming {
    fn wait(backlog: &mut Backlog, slot: &str, process: &Running, began: Instant) -> Self {
        loop {
            if let Some(walsender) = backlog.walsender(slot) {
                return Streaming {
                    walsender,
                    since: Instant::now(),
                    since_ms: now_ms(),
                    host: Host::now(),
                    after: began.elapsed(),
                };
            }
            let ended = process.has_ended();
            assert!(
                !ended && began.elapsed() < STALL_TIMEOUT,
                "did not take the slot: {}",
                process.last_log_line()
            );
            std::thread::sleep(Duration::from_millis(1)); // polls a condition
        }
    }
}

pub fn now_ms() -> i64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_millis()
        .try_into()
        .unwrap()
}
