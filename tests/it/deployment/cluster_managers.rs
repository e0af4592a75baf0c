//! Tests the worker under a real Patroni, and the advice of `check` on imitations of the other platforms.

mod patroni;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postgres::{Client, NoTls};
use serde_json::Value;

use self::patroni::{Cluster, documented};
use crate::support::findings::fix_of;
use crate::support::oracle::{self, Committed, Event, Topic};
use crate::support::servers::{self, Postgres, before_postgres_18};
use crate::support::settings::set;
use crate::support::test_env::{OUTBOX, TestEnv, unique};
use crate::support::worker::{self, Worker};
use crate::support::{Defer, eventually};

/// Returns the findings and the notes of `check`.
fn check(config: &Path) -> Vec<Value> {
    eventually("the checks of PostgreSQL complete", || {
        let output = worker::run(config, &["check", "--json"]);
        let report = output.json();
        let all = ["findings", "notes"].map(|key| report[key].as_array().unwrap().clone());
        let all = all.concat();
        let is_late = |name: &&str| named(&all, name).is_some();
        (!["postgres_unreachable", "not_checked"].iter().any(is_late)).then_some(all)
    })
}

fn named<'a>(findings: &'a [Value], name: &str) -> Option<&'a Value> {
    findings.iter().find(|finding| finding["name"] == name)
}

#[track_caller]
fn fix(findings: &[Value], name: &str) -> String {
    let found = named(findings, name).unwrap_or_else(|| panic!("no {name}: {findings:#?}"));
    fix_of(found)
}

/// Returns the severity with which `check` reports `name`, or "none".
fn severity(config: &Path, name: &str) -> String {
    let findings = check(config);
    let found = named(&findings, name).map(|finding| finding["severity"].as_str().unwrap());
    found.unwrap_or("none").to_owned()
}

#[apply(test)]
#[unless(before_postgres_18)]
fn alter_system_is_not_advised_under_a_cluster_manager() {
    assert_advice_follows_the_platform(&[]);
}

#[apply(test)]
#[before_release]
fn alter_system_is_not_advised_on_a_hosted_service() {
    assert_advice_follows_the_platform(&[
        ("supabase_admin", "wal_level", "supabase postgres-config"),
        ("neon_superuser", "enable logical replication", "Neon"),
        ("azure_pg_admin", "wal_level", "server parameters"),
        ("cloudsqlsuperuser", "cloudsql.logical_decoding", "flags"),
        ("rds_superuser", "rds.logical_replication", "group"),
    ]);
}

/// Imitates each of `services` and then each cluster manager. A service is given by its administrative role, a part of its
/// advice for `wal_level`, and a part of its advice for other settings.
fn assert_advice_follows_the_platform(services: &[(&str, &str, &str)]) {
    let server = Postgres::start(&[
        "wal_level=replica",
        "max_replication_slots=1",
        "max_wal_senders=0",
        "idle_replication_slot_timeout=60",
        "synchronous_standby_names=*",
        "synchronous_commit=local",
    ]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.sql("CREATE ROLE tailer LOGIN");
    env.log_in_as("tailer");
    let assert_advice = |env: &TestEnv, wal_level: &str, others: &str| {
        let found = check(&env.config);
        assert!(fix(&found, "wal_level").contains(wal_level), "{found:#?}");
        for name in [
            "replication_slots",
            "wal_senders",
            "wal_unlimited",
            "idle_timeout",
        ] {
            assert!(fix(&found, name).contains(others), "{found:#?}");
        }
        let is_advised = |finding: &Value| finding.to_string().contains("ALTER SYSTEM");
        assert_eq!(
            found.iter().any(is_advised),
            others == "ALTER SYSTEM",
            "{found:#?}"
        );
    };
    assert_advice(&env, "ALTER SYSTEM", "ALTER SYSTEM");

    // Each sign takes precedence over those before it.
    for (role, wal_level, others) in services {
        env.sql(&format!("CREATE ROLE {role}"));
        assert_advice(&env, wal_level, others);
    }
    env.sql("SET application_name = 'Patroni heartbeat'");
    assert_advice(&env, "wal_level = 'logical'", "patronictl edit-config");
    env.sql("ALTER ROLE tailer SET cnpg.config_sha256 = 'f00'");
    assert_advice(&env, "wal_level = 'logical'", "spec.postgresql.parameters");
}

/// The operator is imitated by the settings and the physical slot that it gives a primary.
#[apply(test)]
#[before_release]
fn under_cloudnativepg_a_slot_that_is_not_synchronized_is_reported() {
    const NAME: &str = "cloudnativepg_slot";
    for version in ["16", "18"] {
        let server = Postgres::start_version(version, &["cnpg.config_sha256=f00"]);
        let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
        env.init();
        assert_eq!(severity(&env.config, NAME), "none", "a single instance");
        env.sql("SELECT pg_create_physical_replication_slot('_cnpg_shop_2')");
        assert_eq!(severity(&env.config, NAME), "warning");
        env.configure(set().worker("[recover]\nautomatic = true"));
        assert_eq!(severity(&env.config, NAME), "note");
        if version == "18" {
            env.reload("SET hot_standby_feedback = on");
            env.reload("SET sync_replication_slots = on");
            assert_eq!(severity(&env.config, NAME), "note");
            env.reload("SET synchronized_standby_slots = '_cnpg_shop_2'");
            eventually("the settings suffice", || {
                (severity(&env.config, NAME) == "none").then_some(())
            });
        }
    }
}

const WRITERS: i64 = 3;

/// Commits events for one key until `stop` is set, and records the id of each whose commit succeeded. The transactions
/// of the writers overlap, so that a copied slot usually lacks a snapshot.
fn write(url: &str, key: i64, acknowledged: &Mutex<Vec<String>>, stop: &AtomicBool) {
    // Automatic recovery would take a gap in the revisions for a deleted row.
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
        SELECT $1, coalesce(max(revision), 0) + 1, 'OrderPaid', '{}' FROM outbox_event WHERE order_id = $1 RETURNING event_id::text";
    let write_until_error = || -> Result<(), postgres::Error> {
        let mut client = Client::connect(url, NoTls)?;
        while !stop.load(Ordering::Relaxed) {
            let mut transaction = client.transaction()?;
            let id = transaction.query_one(insert, &[&key])?.get(0);
            std::thread::sleep(Duration::from_millis(30)); // keeps the transaction open
            transaction.commit()?;
            acknowledged.lock().unwrap().push(id);
        }
        Ok(())
    };
    while write_until_error().is_err() && !stop.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(100)); // limits the rate of reconnects
    }
}

/// A Patroni cluster on which `init` has run, and a topic.
struct Stream {
    cluster: Cluster,
    version: u32,
    topic: Topic,
    /// The configuration with the worker's role.
    config: PathBuf,
    acknowledged: Mutex<Vec<String>>,
}

impl Stream {
    fn init(version: u32) -> Self {
        let cluster = Cluster::start(version);
        let primary = cluster.wait_until_healthy();
        let mut admin = cluster.connect(primary, "postgres");
        for sql in [
            "CREATE ROLE shop_owner LOGIN REPLICATION",
            "CREATE ROLE tailer LOGIN REPLICATION",
            "CREATE DATABASE shop OWNER shop_owner",
        ] {
            admin.batch_execute(sql).unwrap();
        }
        let table = format!("SET ROLE shop_owner; {OUTBOX}");
        let mut shop = cluster.connect(primary, "shop");
        shop.batch_execute(&table).unwrap();

        let brokers = servers::shared_kafka().brokers();
        let topic = Topic::create(&brokers, &unique(), 3, &[]);
        let config = servers::folder("config").join("outbox-tailer.toml");
        let (url, name) = (cluster.url("tailer", "shop"), &topic.name);
        let text = format!(
            "[postgres]\nurl = '{url}'\n[kafka]\nbrokers = '{brokers}'\n[recover]\nautomatic = true\n\
             [worker]\nreconnect_max_ms = 1000\n[observe]\nlisten = 'off'\n\
             [[outbox]]\ntable = 'public.outbox_event'\ntopic = '{name}'"
        );
        std::fs::write(&config, text).unwrap();
        let owner = cluster.url("shop_owner", "shop");
        let init = ["--database-url", &owner, "init", "--worker-role", "tailer"];
        let ended = eventually("the servers answer", || {
            Some(worker::run(&config, &init)).filter(|ended| ended.code != Some(4))
        });
        assert_eq!(ended.code, Some(0), "{ended:#?}");
        Stream {
            cluster,
            version,
            topic,
            config,
            acknowledged: Mutex::default(),
        }
    }

    /// Returns whether a member has the slot, with a row in `pg_replication_slots` that meets the condition.
    fn has_slot(&self, member: usize, condition: &str) -> bool {
        let sql = format!(
            "SELECT FROM pg_replication_slots WHERE slot_name = 'outbox_tailer' AND {condition}"
        );
        let row = self.cluster.connect(member, "shop").query_opt(&sql, &[]);
        row.is_ok_and(|row| row.is_some())
    }

    /// Waits until events that are committed from now on reach Kafka.
    fn wait_for_new_events(&self) {
        let later = self.acknowledged.lock().unwrap().len() + 20;
        let id = eventually("the writers commit", || {
            self.acknowledged.lock().unwrap().get(later).cloned()
        });
        self.topic.wait_for_within([&id], Duration::from_secs(120));
    }

    /// Waits until the cluster is ready for the next fault: events flow, and the standby has the slot.
    fn settle(&self) {
        self.wait_for_new_events();
        eventually("the standby has the slot", || {
            let primary = self.cluster.wait_until_healthy();
            // A slot is synchronized only after a snapshot record, which the server writes every 15 s by itself.
            let mut client = self.cluster.connect(primary, "shop");
            client
                .batch_execute("SELECT pg_log_standby_snapshot()")
                .ok()?;
            let is_usable = match self.version {
                ..17 => "true",
                _ => "synced AND NOT temporary",
            };
            self.has_slot(1 - primary, is_usable).then_some(())
        });
    }

    /// Runs `faults` under load. Then asserts that no acknowledged commit is lost, and that the topic has every row, with
    /// each key in order.
    fn under_load(&self, faults: impl FnOnce()) {
        let url = self.cluster.url("shop_owner", "shop") + "?target_session_attrs=read-write";
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = Defer(|| stop.store(true, Ordering::Relaxed));
            for key in 0..WRITERS {
                let (url, acknowledged, stop) = (&url, &self.acknowledged, &stop);
                scope.spawn(move || write(url, key, acknowledged, stop));
            }
            faults();
        });

        let primary = self.cluster.wait_until_healthy();
        let sql = "SELECT order_id::text, event_id::text FROM outbox_event ORDER BY revision";
        let rows = self.cluster.connect(primary, "shop").query(sql, &[]);
        let event = |row: &postgres::Row| Event {
            key: row.get(0),
            id: row.get(1),
            end_lsn: 0,
        };
        let events = rows.unwrap().iter().map(event).collect();
        let committed = Committed { events };
        let stored: HashSet<&String> = committed.ids().collect();
        for id in self.acknowledged.lock().unwrap().iter() {
            assert!(stored.contains(id), "the database has lost {id}");
        }
        // Kafka can have a commit that was still waiting for the standby when the primary crashed.
        let (messages, lost): (Vec<_>, Vec<_>) = self
            .topic
            .wait_for(committed.ids())
            .into_iter()
            .partition(|message| stored.contains(&message.id()));
        let lost: HashSet<String> = lost.iter().map(oracle::Message::id).collect();
        assert!(lost.len() as i64 <= WRITERS, "{lost:?}");
        oracle::check(&committed, &messages);
    }

    /// Restarts the primary, switches over and back, and crashes the primary.
    fn disturb(&self) {
        let faults: [fn(&Cluster); 4] = [
            Cluster::restart,
            Cluster::switch_over,
            Cluster::switch_over,
            Cluster::crash,
        ];
        for fault in faults {
            self.settle();
            fault(&self.cluster);
        }
        self.settle();
    }

    fn recoveries(&self) -> i64 {
        let sql = "SELECT count(*) FROM outbox_tailer.audit WHERE action = 'recover'";
        let primary = self.cluster.wait_until_healthy();
        let row = self.cluster.connect(primary, "shop").query_one(sql, &[]);
        row.unwrap().get(0)
    }

    /// Starts an active and a standby worker, and runs `scenario`. Prints their logs if it fails.
    fn with_workers(&self, scenario: impl FnOnce()) -> [Worker; 2] {
        let workers = [(); 2].map(|()| Worker::start(&self.config, &[]));
        let print_logs = Defer(|| {
            for worker in workers.iter().filter(|_| std::thread::panicking()) {
                eprintln!("== worker {}", worker.pid());
                for line in worker.log() {
                    eprintln!("{} {}", line["timestamp"], line["message"]);
                }
            }
        });
        scenario();
        drop(print_logs);
        workers
    }
}

#[apply(test)]
#[before_release]
fn patroni_with_postgresql_16_loses_nothing_and_needs_no_command() {
    let stream = Stream::init(16);
    let found = check(&stream.config);
    assert_eq!(severity(&stream.config, "patroni_slot"), "warning");
    let advice = fix(&found, "patroni_slot");
    let (_, entry) = advice.split_once("`: ").unwrap();
    let entry: Value = serde_json::from_str(entry).unwrap();
    assert_eq!(entry, documented("PostgreSQL 14 to 16, after init"));

    let mut workers = None;
    stream.under_load(|| {
        // The warning is true: Patroni drops the unlisted slot.
        stream.cluster.restart();
        eventually("Patroni drops the slot", || {
            let primary = stream.cluster.wait_until_healthy();
            (!stream.has_slot(primary, "true")).then_some(())
        });
        workers = Some(stream.with_workers(|| {
            stream.wait_for_new_events();
            eventually("the recovery is audited", || {
                (stream.recoveries() > 0).then_some(())
            });
            stream.cluster.configure(&entry);
            eventually("check finds the slot on the standby", || {
                (severity(&stream.config, "patroni_slot") == "none").then_some(())
            });
            stream.disturb();
        }));
    });
    println!("{} automatic recoveries", stream.recoveries());
}

#[apply(test)]
#[before_release]
fn patroni_with_postgresql_18_loses_nothing_and_needs_no_command() {
    let stream = Stream::init(18);
    assert_eq!(severity(&stream.config, "patroni_slot"), "note");
    stream.with_workers(|| stream.under_load(|| stream.disturb()));
    println!("{} automatic recoveries", stream.recoveries());
}
