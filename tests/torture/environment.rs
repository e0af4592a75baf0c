//! The torture test's environment (servers, worker and load), and the faults that are injected into
//! it.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use postgres::types::PgLsn;
use rdkafka::consumer::{BaseConsumer, Consumer as _};

use crate::load::{self, Load, Mix};
use crate::payloads::{self, Schemas};
use crate::promotion;
use crate::requests;
use crate::results::{Results, emitted, final_report};
use crate::support::collector::{Collector, start_traced};
use crate::support::eventually;
use crate::support::kafka_proxy::KafkaProxy;
use crate::support::oracle::{self, Message};
use crate::support::sender::is_builtin;
use crate::support::servers::{Kafka, Postgres};
use crate::support::test_env::{Invariant, RESTRICT_MESSAGES, TestEnv};
use crate::support::verification::ConcurrentRuns;
use crate::support::worker::Worker;
use crate::watch::Watch;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// SIGKILL of the worker.
    Kill,
    /// Immediate stop of PostgreSQL.
    Postgres,
    /// SIGKILL of one broker of three.
    Broker,
    /// One of each fault that a single Kafka request can have.
    Requests,
    /// The standby becomes the primary.
    Promotion,
    /// The schema registry is unreachable.
    Registry,
}

impl FaultKind {
    pub const ALL: [FaultKind; 6] = [
        FaultKind::Kill,
        FaultKind::Postgres,
        FaultKind::Broker,
        FaultKind::Requests,
        FaultKind::Promotion,
        FaultKind::Registry,
    ];

    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Kill => "kills",
            FaultKind::Postgres => "pg",
            FaultKind::Broker => "broker",
            FaultKind::Requests => "requests",
            FaultKind::Promotion => "promotions",
            FaultKind::Registry => "registry",
        }
    }

    pub fn variable(self) -> &'static str {
        match self {
            FaultKind::Kill => "KILLS",
            FaultKind::Postgres => "PG",
            FaultKind::Broker => "BROKER",
            FaultKind::Requests => "REQUESTS",
            FaultKind::Promotion => "PROMOTIONS",
            FaultKind::Registry => "REGISTRY",
        }
    }

    /// Returns the number of faults in one round, which shares a database and a topic.
    pub fn faults_per_round(self) -> usize {
        match self {
            FaultKind::Kill => 200,
            FaultKind::Postgres | FaultKind::Registry => 100,
            FaultKind::Broker | FaultKind::Requests | FaultKind::Promotion => 20,
        }
    }
}

/// The test fails if no new message arrives for this long after a fault.
pub const LIMIT: Duration = Duration::from_secs(180);
/// The topic's `max.message.bytes` in a round with unpublishable events.
const LIMIT_BYTES: &str = "100000";
/// One in this many faults overlaps with a run of `verify`, which reads the whole table and topic.
const FAULTS_PER_VERIFICATION: usize = 10;
/// The interval between progress lines.
const PROGRESS: Duration = Duration::from_secs(30);

pub struct TortureEnv<'a> {
    pub env: TestEnv,
    pub worker: Worker,
    /// The receiver of the first worker's spans, if the load is traced.
    pub collector: Option<Collector>,
    pub standby: Option<Postgres>,
    pub random: fastrand::Rng,
    pub figures: &'a mut Results,
    /// Ids of events that are in the topic but were lost with an old primary.
    pub phantoms: HashSet<String>,
    cluster: Vec<Arc<Kafka>>,
    /// The proxy between the worker and the brokers, in a round with request faults.
    proxy: Option<KafkaProxy>,
    /// The schema registry, in a round with Avro.
    schemas: Option<Schemas>,
    /// The thread that is restarting a killed broker.
    returning: Option<JoinHandle<()>>,
    /// The write load, which must stop before the servers do.
    load: Option<Load>,
    watch: Watch,
    last: Option<InjectedFault>,
    /// Whether the worker had caught up since the last fault.
    steady: bool,
    /// Whether this round mixes all kinds of faults. They can overlap, so they are not measured.
    mixed: bool,
    poison: Option<u32>,
    exactly_once: bool,
    began: Instant,
}

struct InjectedFault {
    kind: FaultKind,
    at: Instant,
    /// The number of duplicates before the fault.
    repeats: usize,
    /// Whether the worker had caught up when the fault was injected.
    steady: bool,
}

impl<'a> TortureEnv<'a> {
    pub fn new(
        cluster: Vec<Arc<Kafka>>,
        faults: &[FaultKind],
        mixed: bool,
        mix: Mix,
        exactly_once: bool,
        mut random: fastrand::Rng,
        figures: &'a mut Results,
    ) -> Self {
        let poison = mix.poison;
        let with_standby = faults.contains(&FaultKind::Promotion);
        let tables = load::tables();
        let postgres = Arc::new(if with_standby {
            // An older default version might be unable to synchronize slots.
            Postgres::start_version("18", promotion::SETTINGS)
        } else {
            Postgres::start(&[])
        });
        let limit = [("max.message.bytes", LIMIT_BYTES)];
        let limits = if poison.is_some() { &limit[..] } else { &[] };
        let mut env = TestEnv::with(postgres, Arc::clone(&cluster[0]), &tables, limits);
        let proxy = faults
            .contains(&FaultKind::Requests)
            .then(|| KafkaProxy::start(&env.brokers));
        if let Some(proxy) = &proxy {
            env.brokers = proxy.brokers();
            env.write_config();
        }
        env.settings.outbox = mix.outboxes(&env.topic.name);
        let schemas = mix.is_avro.then(|| Schemas::start(&env.topic.name));
        if let Some(schemas) = &schemas {
            env.settings.outbox += &schemas.registry.config();
        }
        env.write_config();
        if mix.has_messages {
            env.sql(RESTRICT_MESSAGES);
            env.use_separate_publication();
            let publication = &env.observer_publication;
            env.sql(&format!(
                "ALTER PUBLICATION {publication} ADD TABLE emitted"
            ));
        }
        if poison.is_some() {
            enable_parking(&mut env);
        }
        if mix.is_streamed {
            enable_streamed_load(&mut env);
        }
        if exactly_once {
            env.settings.kafka = "delivery = 'exactly_once'".to_owned();
            env.exempt(
                &[Invariant::PositionBehindTopic],
                "committed records become visible after a short delay",
            );
        } else if !is_builtin() {
            // The topic has too few partitions to get a pool by default.
            env.settings.kafka = "producers = 3".to_owned();
        }
        env.write_config();
        env.exempt(
            &[Invariant::SlotForward],
            "a crash rewinds a slot to its last saved state",
        );
        if with_standby {
            env.init_with_failover();
        } else {
            env.init();
        }
        let standby = with_standby.then(|| promotion::first_standby(&mut env));
        let watch = Watch::start(&env.topic);
        let load = Some(Load::start(&env.primary_url, mix, &mut random));
        let collector = mix.is_traced.then(Collector::counting);
        let mut worker = match &collector {
            Some(collector) => start_traced(&env, &collector.endpoint(), &[]),
            None => env.start(),
        };
        worker.wait_until_streaming();
        let mut ground = TortureEnv {
            env,
            worker,
            collector,
            standby,
            random,
            figures,
            phantoms: HashSet::new(),
            cluster,
            proxy,
            schemas,
            returning: None,
            load,
            watch,
            last: None,
            steady: false,
            mixed,
            poison,
            exactly_once,
            began: Instant::now(),
        };
        if ground.standby.is_some() {
            ground.synchronise();
        }
        ground.watch.record_fault();
        ground.wait_for_new_messages(true);
        ground.wait_for_catch_up();
        ground
    }

    pub fn run(&mut self, faults: &[FaultKind]) {
        let mut last_progress = Instant::now();
        let mut verifications = ConcurrentRuns::default();
        for (number, kind) in faults.iter().enumerate() {
            if number % FAULTS_PER_VERIFICATION == 0 {
                verifications.start(&self.env);
            }
            // Without retries, every order would eventually be parked.
            if self.poison.is_some() && number % 8 == 7 {
                self.retry_parked();
            }
            match kind {
                FaultKind::Kill => self.kill(),
                FaultKind::Postgres => self.postgres(),
                FaultKind::Broker => self.broker(),
                FaultKind::Requests => self.requests(),
                FaultKind::Promotion => self.promotion(),
                FaultKind::Registry => self.registry(),
            }
            if last_progress.elapsed() > PROGRESS {
                last_progress = Instant::now();
                let seconds = self.began.elapsed().as_secs();
                eprintln!(
                    "{}/{} faults, {} events, {seconds} s",
                    number + 1,
                    faults.len(),
                    self.watch.events()
                );
            }
        }
        self.figures.verifications += verifications.finish();
    }

    /// Raises the topic's size limit and retries the parked events, as an operator would. The next
    /// fault may interrupt the retry.
    fn retry_parked(&mut self) {
        self.figures.retries += 1;
        self.env.topic.set("max.message.bytes", "10000000");
        let wait = if self.random.bool() { "0" } else { "30" };
        self.env.run(&["parked", "--retry", "--wait", wait]);
        if self.random.bool() {
            self.env.topic.set("max.message.bytes", LIMIT_BYTES);
        }
    }

    fn kill(&mut self) {
        self.random_pause(400);
        self.worker.kill();
        self.record_fault(FaultKind::Kill);
        self.worker = self.env.start();
        // Some workers are killed again while they start or catch up.
        match self.random.u8(0..8) {
            0 => {}
            1 => self.wait_for_recovery(false),
            _ => {
                self.wait_for_recovery(false);
                self.wait_for_catch_up();
            }
        }
    }

    /// Takes the registry down. The worker must continue with the schema that it has, and its
    /// successor must wait until the registry returns with a new version.
    fn registry(&mut self) {
        self.watch.record_fault();
        self.wait_for_new_messages(false);
        self.schemas().registry.down();
        self.record_fault(FaultKind::Registry);
        self.wait_for_new_messages(false);
        self.worker.kill();
        self.worker = self.env.start();
        self.random_pause(1500);
        self.schemas().add_version();
        self.schemas().registry.up();
        self.watch.record_fault();
        self.wait_for_recovery(false);
        self.wait_for_catch_up();
    }

    fn schemas(&mut self) -> &mut Schemas {
        self.schemas.as_mut().expect("the round uses Avro")
    }

    fn postgres(&mut self) {
        self.random_pause(400);
        self.env.postgres.stop("immediate");
        self.record_fault(FaultKind::Postgres);
        self.env.postgres.start_again();
        self.env.client = self.env.connect();
        self.wait_for_recovery(false);
        self.wait_for_catch_up();
    }

    fn broker(&mut self) {
        self.wait_for_replicas();
        self.random_pause(400);
        let broker = Arc::clone(&self.cluster[self.random.usize(0..self.cluster.len())]);
        broker.signal("KILL");
        self.record_fault(FaultKind::Broker);
        self.returning = Some(std::thread::spawn(move || {
            broker.stop("KILL");
            broker.start_again();
        }));
        // In a mixed round, the next fault is injected while the broker is down.
        if !self.mixed {
            self.wait_for_recovery(true);
            self.wait_for_catch_up();
        }
    }

    fn requests(&mut self) {
        self.record_fault(FaultKind::Requests);
        let proxy = self
            .proxy
            .as_ref()
            .expect("a round with request faults has a proxy");
        requests::inject_each(proxy, self.exactly_once, self.random.fork());
        self.wait_for_recovery(true);
        self.wait_for_catch_up();
    }

    /// Waits until every broker is running and every replica is in sync.
    fn wait_for_replicas(&mut self) {
        if let Some(returning) = self.returning.take() {
            returning.join().expect("the broker starts again");
        }
        let topic = &self.env.topic;
        let consumer: BaseConsumer = oracle::consumer(&topic.brokers);
        eventually("every replica is in sync", || {
            let metadata = consumer.fetch_metadata(None, Duration::from_secs(5)).ok()?;
            let mut partitions = metadata
                .topics()
                .iter()
                .flat_map(|topic| topic.partitions());
            partitions
                .all(|p| p.isr().len() == p.replicas().len() && p.leader() >= 0)
                .then_some(())
        });
    }

    pub fn random_pause(&mut self, within_ms: u64) {
        std::thread::sleep(Duration::from_millis(self.random.u64(0..within_ms))); // randomizes the time of the fault
    }

    /// Records that a fault has been injected, and starts timing the recovery.
    pub fn record_fault(&mut self, kind: FaultKind) {
        self.figures.by_kind.entry(kind).or_default().faults += 1;
        self.count_repeats();
        self.watch.record_fault();
        self.last = Some(InjectedFault {
            kind,
            at: Instant::now(),
            repeats: self.watch.repeats(),
            steady: std::mem::take(&mut self.steady),
        });
    }

    /// Attributes the new duplicates to the last fault, if it was the only one and the worker has
    /// recovered from it.
    fn count_repeats(&mut self) {
        let Some(fault) = self.last.take() else {
            return;
        };
        if self.watch.recovered(false).is_some() && fault.steady && !self.mixed {
            let repeats = self.watch.repeats() - fault.repeats;
            self.figures
                .by_kind
                .entry(fault.kind)
                .or_default()
                .repeats
                .push(repeats);
        }
    }

    /// Waits until new messages arrive in one partition, or in `all`, and records the recovery
    /// time.
    pub fn wait_for_recovery(&mut self, all: bool) {
        let at = self.wait_for_new_messages(all);
        if let Some(fault) = &self.last
            && !self.mixed
        {
            let recoveries = &mut self
                .figures
                .by_kind
                .entry(fault.kind)
                .or_default()
                .recoveries;
            recoveries.push(at.saturating_duration_since(fault.at));
        }
    }

    /// Waits until the position has passed everything that is committed now.
    pub fn wait_for_catch_up(&mut self) {
        let end: PgLsn = self.env.value("SELECT pg_current_wal_flush_lsn()");
        eventually("the worker catches up", || {
            (self.env.positions().1 >= end.into()).then_some(())
        });
        self.steady = true;
    }

    fn wait_for_new_messages(&mut self, all: bool) -> Instant {
        let deadline = Instant::now() + LIMIT;
        loop {
            if let Some(at) = self.watch.recovered(all) {
                return at;
            }
            let ended = self.worker.try_wait();
            let log = || {
                self.worker
                    .log()
                    .split_off(self.worker.log().len().saturating_sub(5))
            };
            assert!(
                ended.is_none(),
                "the worker ended with {ended:?}: {:#?}",
                log()
            );
            assert!(
                Instant::now() < deadline,
                "no new message within {LIMIT:?}: {:#?}",
                log()
            );
            std::thread::sleep(Duration::from_millis(1)); // polls a condition
        }
    }

    /// Returns the topic's messages, without the events that were lost with an old primary.
    pub fn messages(&self) -> Vec<Message> {
        let mut messages = self.env.topic.read();
        messages.retain(|message| !self.phantoms.contains(&message.id()));
        messages
    }

    /// Stops the load, waits for all events, and verifies the topic.
    pub fn finish(mut self) {
        self.wait_for_replicas();
        drop(self.load.take());
        self.env.client = self.env.connect();
        let committed = self.env.committed();
        if self.poison.is_some() {
            self.env.topic.set("max.message.bytes", "10000000");
            // On an idle server, the position does not advance beyond the last event.
            let last = committed.events.last().map_or(0, |event| event.end_lsn);
            eventually("the worker has passed every event", || {
                (self.env.positions().1 >= last).then_some(())
            });
            eventually("nothing is parked", || {
                self.env.run(&["parked", "--retry"]);
                self.env
                    .run(&["parked"])
                    .stdout
                    .contains("no events are parked or dead-lettered")
                    .then_some(())
            });
        }
        self.wait_for_all(&committed);
        self.count_repeats();
        let last = committed.events.last().map_or(0, |event| event.end_lsn);
        eventually("everything is confirmed", || {
            (self.env.positions().0 >= last).then_some(())
        });
        let report = final_report(&self.env);
        let samples = self.env.stop_sampling();
        let messages = self.messages();
        self.figures.samples += samples.count();
        self.figures.seconds += self.began.elapsed().as_secs_f64();
        let emitted = emitted(&mut self.env);
        let found = self.figures.add(&committed, &messages, &emitted, &report);
        if self.schemas.is_some() {
            self.figures.avro += committed.events.len();
        }
        if let [id, ..] = &payloads::altered(&messages, self.schemas.as_ref())[..] {
            self.figures
                .broken
                .push(format!("the value of event {id} was altered"));
        }
        if self.exactly_once && found.duplicates > 0 {
            self.figures
                .broken
                .push(format!("{} events are duplicated", found.duplicates));
        }
        if let Some(overlaps @ 1..) = self.proxy.as_ref().map(KafkaProxy::overlaps) {
            self.figures.broken.push(format!(
                "{overlaps} batches followed an unanswered one of their partition"
            ));
        }
        self.agrees_with_the_table(&committed);
        self.env.check_samples(&samples, &committed, &messages);
        assert!(self.worker.halts().is_empty(), "{:#?}", self.worker.log());
        self.worker.stop();
    }

    /// Waits until the consumer has every event or stops making progress. Missing events are later
    /// counted as lost.
    fn wait_for_all(&mut self, committed: &oracle::Committed) {
        let mut progress = (0, Instant::now());
        while !self.watch.has_all(committed.ids()) && progress.1.elapsed() < LIMIT / 2 {
            let events = self.watch.events();
            if events > progress.0 {
                progress = (events, Instant::now());
            }
            std::thread::sleep(Duration::from_millis(20)); // polls a condition
        }
    }

    /// Cross-checks the test's own slot against the table, because that logical slot could have the
    /// same faults as the worker's.
    fn agrees_with_the_table(&mut self, committed: &oracle::Committed) {
        let sql = "SELECT order_id::text, array_agg(event_id::text ORDER BY revision),
                          count(*) = max(revision) FROM all_events GROUP BY 1";
        let rows = self.env.client.query(sql, &[]).unwrap();
        let table: BTreeMap<String, Vec<String>> =
            rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        assert!(
            rows.iter().all(|row| row.get(2)),
            "an order's revisions have a gap"
        );
        let mut slot: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for event in &committed.events {
            slot.entry(event.key.clone())
                .or_default()
                .push(event.id.clone());
        }
        assert!(table == slot, "the test's own slot and the table disagree");
    }
}

/// Prepares for parked events. With compression, the worker cannot detect every oversized event, so
/// the broker rejects some.
fn enable_parking(env: &mut TestEnv) {
    env.settings.properties = "\"compression.type\" = \"lz4\"".to_owned();
    env.write_config();
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "the position passes quarantined events",
    );
}

/// Makes the server stream the load's larger transactions. The largest of them do not fit in the
/// worker's buffer, so that it also falls back.
fn enable_streamed_load(env: &mut TestEnv) {
    env.sql(&format!(
        "CREATE TABLE ledger (note text); ALTER DATABASE {} SET logical_decoding_work_mem = '64kB'",
        env.database
    ));
    env.settings.worker += "\nstreaming_buffer_bytes = 2600";
    env.write_config();
}
