//! Generates the steady load for latency measurements: single-event transactions on a fixed
//! schedule.

use std::io::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::process::{ChildStdin, Command};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::Scope;
use std::time::{Duration, Instant, SystemTime};

use crate::arrivals;
use crate::backlog::{self, Backlog, Workload};
use crate::contenders::{Contender, Job, Running, Transport};
use crate::figures::Figure;
use crate::site::BenchEnv;
use crate::support::kafka_proxy::KafkaProxy;
use crate::support::oracle::Topic;
use crate::support::servers;
use crate::support::tally::NUMBERED;

/// The number of connections. On a saturated machine, more would only take CPU time from the
/// walsender.
const WRITERS: u64 = 8;
/// The number of keys. Writers must not share a key, so that each key's events are committed in the
/// order of their numbers.
pub const KEYS: u64 = WRITERS * 100;

/// Returns the statement that inserts event number `$1`, and `other_rows` rows that are not
/// published.
pub fn insert(other_rows: u64) -> String {
    let other = match other_rows {
        0 => String::new(),
        rows => format!("WITH other AS ({}) ", backlog::insert_other_rows(rows)),
    };
    format!(
        "{other}INSERT INTO outbox_event (event_id, order_id, revision, event_type, payload)
         SELECT {NUMBERED}, 'OrderPaid', jsonb_build_object('orderId', n, 'note', repeat('x', 180))
         FROM (SELECT $1::bigint AS n, {KEYS}::bigint AS keys)"
    )
}

/// The send and commit time of each event, in microseconds since the first event was due, or -1 if
/// it has not happened yet.
pub struct Schedule {
    began: Instant,
    /// The wall-clock time of `began`, in microseconds since 1970.
    began_unix_micros: i64,
    rate_per_s: u64,
    /// The number of the first event.
    pub first: u64,
    is_stopped: AtomicBool,
    pub sent: Vec<AtomicI64>,
    pub committed: Vec<AtomicI64>,
}

impl Schedule {
    /// Creates a schedule that starts in 100 ms.
    pub fn new(events: u64, rate_per_s: u64) -> Self {
        Self::of_numbers(0..events, rate_per_s)
    }

    /// Creates a schedule for the events with these numbers.
    pub fn of_numbers(numbers: Range<u64>, rate_per_s: u64) -> Self {
        let none = || numbers.clone().map(|_| AtomicI64::new(-1)).collect();
        let lead = Duration::from_millis(100);
        let since_1970 = (SystemTime::now() + lead).duration_since(SystemTime::UNIX_EPOCH);
        Schedule {
            began: Instant::now() + lead,
            began_unix_micros: since_1970.unwrap().as_micros() as i64,
            rate_per_s,
            first: numbers.start,
            is_stopped: AtomicBool::new(false),
            sent: none(),
            committed: none(),
        }
    }

    /// Cancels the events that are not due yet.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub fn micros(&self, at: Instant) -> i64 {
        at.saturating_duration_since(self.began).as_micros() as i64
    }

    /// Converts a record's timestamp, which is rounded down to milliseconds, to this clock.
    pub fn micros_of_timestamp(&self, unix_ms: i64) -> i64 {
        self.micros_of_unix(unix_ms * 1_000 + 500)
    }

    pub fn micros_of_unix(&self, unix_micros: i64) -> i64 {
        unix_micros - self.began_unix_micros
    }

    pub fn write<'s>(&'s self, scope: &'s Scope<'s, '_>, backlog: &Backlog) {
        self.write_and_announce(scope, backlog, None);
    }

    /// Writes the events, and sends the number of each to `listener` once it is committed.
    pub fn write_and_announce<'s>(
        &'s self,
        scope: &'s Scope<'s, '_>,
        backlog: &Backlog,
        listener: Option<&'s ChildStdin>,
    ) {
        for writer in 0..WRITERS as usize {
            let mut client = backlog.server.connect(backlog.database());
            let insert = insert(backlog.workload.other_rows);
            scope.spawn(move || {
                client.batch_execute("SET synchronous_commit = on").unwrap();
                let insert = client.prepare(&insert).unwrap();
                for n in (writer..self.sent.len()).step_by(WRITERS as usize) {
                    let due = self.began
                        + Duration::from_nanos(n as u64 * 1_000_000_000 / self.rate_per_s);
                    std::thread::sleep(due.saturating_duration_since(Instant::now()));
                    if self.is_stopped.load(Ordering::Relaxed) {
                        break;
                    }
                    self.sent[n].store(self.micros(Instant::now()), Ordering::Relaxed);
                    let number = self.first + n as u64;
                    client.execute(&insert, &[&number.cast_signed()]).unwrap();
                    self.committed[n].store(self.micros(Instant::now()), Ordering::Relaxed);
                    if let Some(mut pipe) = listener {
                        // One write, so that the writers' lines do not mix.
                        pipe.write_all(format!("{number}\n").as_bytes()).unwrap();
                    }
                }
            });
        }
    }
}

/// Where a contender publishes.
#[derive(Clone, Copy)]
pub struct Route<'a> {
    pub brokers: &'a str,
    pub partitions: i32,
    /// The proxy through which the contender, but not the consumer, reaches the brokers.
    pub proxy: Option<&'a KafkaProxy>,
}

impl<'a> Route<'a> {
    pub fn direct(brokers: &'a str) -> Self {
        Route {
            brokers,
            partitions: arrivals::PARTITIONS,
            proxy: None,
        }
    }
}

/// A server with an empty outbox, a slot and a topic.
pub struct Bench {
    pub backlog: Backlog,
    pub slot: String,
    pub topic: Topic,
    /// The contender's bootstrap list.
    brokers: String,
    /// The duration of the operator's setup, which is excluded from the startup time.
    pub prepared_in: Duration,
}

impl Bench {
    pub fn new(workload: Workload, site: &BenchEnv) -> Self {
        Self::with_route(workload, Route::direct(&site.kafka.brokers()))
    }

    pub fn with_route(workload: Workload, route: Route<'_>) -> Self {
        let mut backlog = Backlog::empty(backlog::server(None), workload);
        let slot = backlog.copy_slot();
        let name = format!("bench_{}_steady", backlog.server.port);
        let topic = arrivals::create_topics(route.brokers, &[name], route.partitions).remove(0);
        // Otherwise the kernel writes back the files of earlier runs during this one.
        let _ = Command::new("sync").status();
        Bench {
            backlog,
            slot,
            topic,
            brokers: (route.proxy).map_or_else(|| route.brokers.to_owned(), KafkaProxy::brokers),
            prepared_in: Duration::ZERO,
        }
    }

    pub fn start(&mut self, contender: Contender, site: &BenchEnv) -> Running {
        let began = Instant::now();
        let ready = self.prepare(contender, site);
        self.prepared_in = began.elapsed();
        ready.start()
    }

    pub fn job<'a>(&'a self, site: &'a BenchEnv) -> Job<'a> {
        Job {
            site,
            backlog: &self.backlog,
            transport: Transport::Tls,
            slot: &self.slot,
            brokers: &self.brokers,
            topic: &self.topic.name,
        }
    }

    pub fn prepare(&self, contender: Contender, site: &BenchEnv) -> Ready {
        let folder = servers::folder(contender.name());
        let job = self.job(site);
        Ready {
            command: job.prepare(contender, &folder),
            bare: (contender.is_bare()).then(|| job.bare_producer(contender, &folder)),
            folder,
            is_fed: contender == Contender::JavaProducer,
        }
    }

    pub fn wait_until_streaming(&mut self, contender: Contender, process: &Running) {
        if contender == Contender::JavaProducer {
            return; // its input waits in the pipe
        }
        if contender == Contender::Poller {
            return crate::poll::wait_until_connected(&mut self.backlog.client, process);
        }
        crate::support::eventually("it streams", || {
            assert!(!process.has_ended(), "{}", process.last_log_line());
            self.backlog.walsender(&self.slot)
        });
    }

    pub fn stop(&mut self, mut process: Running, figure: &mut Figure) {
        if let Err(e) = process.stop() {
            figure.fail(&e);
        }
        crate::support::eventually("the slot is free", || {
            self.backlog.walsender(&self.slot).is_none().then_some(())
        });
    }

    pub fn end(&mut self, process: Running, figure: &mut Figure) {
        self.stop(process, figure);
        self.topic.delete();
    }
}

/// A contender that is set up and ready to start.
pub struct Ready {
    command: Command,
    folder: PathBuf,
    /// Whether the command reads the events from its standard input.
    is_fed: bool,
    /// The producer that publishes the command's output.
    bare: Option<Command>,
}

impl Ready {
    pub fn start(self) -> Running {
        if self.is_fed {
            return Running::fed(self.command, &self.folder);
        }
        let Some(mut bare) = self.bare else {
            return Running::start(self.command, &self.folder);
        };
        let (running, output) = Running::piped(self.command, &self.folder);
        // It ends with its input. If it fails, it says why, and its events are counted as lost.
        std::thread::spawn(move || bare.stdin(output).status());
        running
    }
}
