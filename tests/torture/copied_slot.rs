//! Failovers to a standby whose slot is a copy of the primary's state file, as Patroni maintains it.
//!
//! PostgreSQL might skip commits then. The worker must either publish every event or halt, and `recover` must repair the gap.
//! A slot of the test's own would skip commits too, so the table is the oracle.
//!
//! Logical messages in a gap are lost. They may be missing only if `recover` has made the operator accept that.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use postgres::Client;
use postgres::types::PgLsn;

use crate::load::{self, Load, Mix};
use crate::results::{Results, emitted, final_report};
use crate::support::eventually;
use crate::support::oracle::{self, Committed, Event, Message};
use crate::support::servers::{self, Kafka, Postgres};
use crate::support::test_env::{EVENTS, POSITIONS, RESTRICT_MESSAGES, TestEnv};
use crate::support::verification::ConcurrentRuns;
use crate::support::worker::Worker;

const SETTINGS: &[&str] = &[
    "hot_standby_feedback=on",
    "primary_slot_name=standby",
    "wal_keep_size=256MB",
];

const ACCEPT: &str = "--abandon-messages";

struct Cluster {
    env: TestEnv,
    worker: Worker,
    /// Open transactions on another table, oldest first. They delay the consistent point.
    open: VecDeque<Client>,
    /// A transaction that stays open until the failover.
    long: Option<Client>,
    has_messages: bool,
    /// The ids of the logical messages that must be in the topic at the end.
    certain: HashSet<String>,
    /// The ids of those that might have been in a gap.
    uncertain: HashSet<String>,
    verifications: ConcurrentRuns,
    random: fastrand::Rng,
}

/// Runs the failovers under load, and verifies the topic.
pub fn run(
    kafka: Arc<Kafka>,
    failovers: usize,
    has_messages: bool,
    exactly_once: bool,
    mut random: fastrand::Rng,
    figures: &mut Results,
) {
    let began = Instant::now();
    let mix = Mix {
        has_messages,
        ..Mix::default()
    };
    let tables = format!("{}; CREATE TABLE other (n integer)", load::tables());
    // An older default version might lack `synchronized_standby_slots`.
    let postgres = Arc::new(Postgres::start_version("18", SETTINGS));
    let mut env = TestEnv::with(postgres, kafka, &tables, &[]);
    env.exempt(EVENTS, "the test's own slot is not on the standby");
    env.exempt(POSITIONS, "there are several slots and rows");
    let mut spare_port = servers::free_port();
    let hosts = format!("127.0.0.1:{},127.0.0.1:{spare_port}", env.postgres.port);
    env.settings.url = format!("postgres://postgres@{hosts}/{}", env.database);
    env.primary_url = format!("{}?target_session_attrs=read-write", env.settings.url);
    env.settings.worker = "watermark_interval_ms = 300".to_owned();
    if exactly_once {
        env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    }
    env.sql(RESTRICT_MESSAGES);
    env.settings.outbox = mix.outboxes(&env.topic.name);
    env.write_config();
    env.run_ok(&["init"]);
    let load = Load::start(&env.primary_url, mix, &mut random);
    let worker = env.start_streaming();
    let mut cluster = Cluster {
        env,
        worker,
        open: VecDeque::new(),
        long: None,
        has_messages,
        certain: HashSet::new(),
        uncertain: HashSet::new(),
        verifications: ConcurrentRuns::default(),
        random,
    };
    for _ in 0..failovers {
        let standby = cluster.standby(spare_port);
        spare_port = cluster.env.postgres.port;
        figures.copied_slots += 1;
        figures.gaps += usize::from(cluster.fail_over(standby));
    }
    figures.verifications += cluster.verifications.finish();
    drop(load);

    let Cluster {
        mut env,
        mut worker,
        uncertain,
        ..
    } = cluster;
    let end: PgLsn = env.value("SELECT pg_current_wal_flush_lsn()");
    eventually("the position passes every event", || {
        env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
        (env.positions().1 >= end.into()).then_some(())
    });
    let report = final_report(&env);
    worker.stop();
    let sql = "SELECT order_id::text, event_id::text FROM all_events ORDER BY order_id, revision";
    let event = |row: postgres::Row| Event {
        key: row.get(0),
        id: row.get(1),
        end_lsn: 0,
    };
    let mut committed = Committed {
        events: env
            .client
            .query(sql, &[])
            .unwrap()
            .into_iter()
            .map(event)
            .collect(),
    };
    // A committed Kafka transaction becomes visible a moment later.
    let deadline = Instant::now() + Duration::from_secs(10);
    let records = eventually("the topic is read", || {
        let records = env.topic.read();
        let lost = oracle::compare(&committed, &records).lost;
        (lost.iter().all(|id| uncertain.contains(id)) || Instant::now() > deadline)
            .then_some(records)
    });
    let published: HashSet<String> = records.iter().map(Message::id).collect();
    let accepted: HashSet<&String> = uncertain.difference(&published).collect();
    committed
        .events
        .retain(|event| !accepted.contains(&event.id));
    figures.accepted_losses += accepted.len();
    let found = figures.add(&committed, &records, &emitted(&mut env), &report);
    figures.seconds += began.elapsed().as_secs_f64();
    if exactly_once && found.duplicates > 0 {
        figures
            .broken
            .push(format!("{} events are duplicated", found.duplicates));
    }
}

impl Cluster {
    /// Starts a standby, copies the slot to it, and advances the copy a few times.
    fn standby(&mut self, port: u16) -> Postgres {
        self.env
            .sql("SELECT pg_create_physical_replication_slot('standby', true)");
        let mut standby = Postgres::stopped_standby_of(&self.env.postgres, SETTINGS);
        standby.port = port;
        standby.start_again();
        // The worker publishes nothing that the standby lacks, so the table holds every published event.
        self.env
            .reload("SET synchronized_standby_slots = 'standby'");
        let created: PgLsn = self.env.value("SELECT pg_current_wal_insert_lsn()");
        self.churn();
        self.long = self.random.bool().then(|| self.begin());
        let moved = format!(
            "SELECT restart_lsn >= '{created}' FROM pg_replication_slots WHERE slot_name = '{}'",
            self.env.slot
        );
        // Until then the base backup has the slot's snapshot.
        eventually("the slot restarts after the base backup", || {
            self.churn();
            self.env.value::<bool>(&moved).then_some(())
        });
        standby.stop("fast");
        standby.copy_slot_from(&self.env.postgres, &self.env.slot);
        standby.start_again();
        for _ in 0..self.random.usize(0..4) {
            self.churn();
            let confirmed = PgLsn::from(self.env.positions().0);
            let advance = format!(
                "SET statement_timeout = 1000; SELECT pg_replication_slot_advance('{}', '{confirmed}')",
                self.env.slot
            );
            // It can time out, as Patroni's does.
            let _ = standby.connect(&self.env.database).batch_execute(&advance);
        }
        standby
    }

    fn begin(&self) -> Client {
        let mut client = self.env.connect();
        client
            .batch_execute("BEGIN; INSERT INTO other VALUES (1)")
            .unwrap();
        client
    }

    /// Replaces the oldest long transaction with a new one, or ends them all, and logs which transactions are running.
    fn churn(&mut self) {
        self.open.push_back(self.begin());
        let keep = [0, 1, 1, 2][self.random.usize(..4)];
        self.open.drain(..self.open.len().saturating_sub(keep));
        self.env.sql("SELECT pg_log_standby_snapshot()");
        std::thread::sleep(Duration::from_millis(self.random.u64(0..300))); // waits for a random time
    }

    /// Promotes the standby and waits until the worker has caught up. Returns whether `recover` was
    /// needed.
    fn fail_over(&mut self, standby: Postgres) -> bool {
        let env = &mut self.env;
        env.postgres.stop("immediate");
        self.open.clear();
        self.long = None;
        let dies = self.random.bool();
        if dies {
            self.worker.kill();
        }
        let refusals = if dies { 0 } else { self.worker.halts().len() };
        env.postgres = Arc::new(standby);
        env.client = env.connect();
        env.sql("SELECT pg_promote()");
        env.reload("RESET synchronized_standby_slots");
        self.verifications.start(env);
        if dies {
            self.worker = env.start();
        }
        let before = emitted(env);
        let end: PgLsn = env.value("SELECT pg_current_wal_flush_lsn()");
        let halted = eventually("the worker catches up or halts", || {
            let halted = self.worker.halts().len() > refusals;
            (halted || env.positions().1 > end.into()).then_some(halted)
        });
        if halted {
            let refusal = self.worker.halts().remove(refusals);
            assert_eq!(refusal["refusal"], "gap", "{refusal}");
            eprintln!("{}", refusal["message"]);
            env.wait_refusal_recorded();
            assert_eq!(env.run(&["prune", "--retention", "0s"]).code, Some(3));
            if self.has_messages {
                let refused = env.run_retrying_timeouts(&["recover"]);
                assert!(
                    refused.code == Some(3) && refused.stderr.contains(ACCEPT),
                    "{refused:#?}"
                );
                let accepted = env.run_retrying_timeouts(&["recover", ACCEPT]);
                assert_eq!(accepted.code, Some(3), "{accepted:#?}");
                self.uncertain.extend(&emitted(env) - &self.certain);
            } else {
                env.run_ok(&["recover"]);
            }
            let end: PgLsn = env.value("SELECT pg_current_wal_flush_lsn()");
            eventually("the worker catches up", || {
                (env.positions().1 > end.into()).then_some(())
            });
        } else {
            self.certain = before;
        }
        halted
    }
}
