//! A year of ordinary life, from a configuration and `init` alone: tenants come and go, credentials
//! rotate, the slot is lost, the primary fails, and the workers are replaced. No operator acts.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use postgres::{Client, NoTls};

use crate::support::eventually;
use crate::support::failovers::promote;
use crate::support::oracle::{self, Committed, Event};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{OUTBOX, TestEnv};
use crate::support::verification::verify;
use crate::support::worker::{self, Worker};

/// A failover on this version loses the slot.
const VERSION: &str = "16";
const SERVER_SETTINGS: [&str; 3] = [
    "max_slot_wal_keep_size=32MB",
    "max_wal_size=32MB",
    "min_wal_size=32MB",
];

#[apply(test)]
#[before_release]
fn a_year_passes_without_an_operator() {
    live_through_a_year("at_least_once");
}

#[apply(test)]
#[before_release]
fn a_year_passes_without_an_operator_or_a_duplicate() {
    live_through_a_year("exactly_once");
}

fn live_through_a_year(delivery: &str) {
    let (mut platform, standby) = Platform::new(delivery);
    platform.add_tenant(1);
    platform.add_tenant(2);
    platform.deploy();
    platform.start_worker();
    platform.start_worker();
    platform.wait_until_events_flow();

    platform.add_tenant(3);
    platform.deploy();
    platform.wait_until_events_flow();

    platform.rotate_credentials();
    platform.wait_until_events_flow();

    platform.drop_tenant(1);
    platform.wait_until_events_flow();

    platform.outlast_the_slot();
    platform.wait_until_events_flow();

    // This tenant's events must survive the failover, although its table is not streamed yet.
    platform.add_tenant(4);
    promote(&mut platform.env, standby);
    platform.rotate_credentials();
    platform.wait_for_recoveries(2);
    platform.deploy();
    platform.wait_until_events_flow();

    for _ in 0..2 {
        platform.start_worker();
        platform.workers.remove(0).stop();
    }
    platform.drop_tenant(3);
    platform.deploy();
    platform.wait_until_events_flow();

    let duplicates = platform.finish();
    assert!(delivery != "exactly_once" || duplicates == 0);
}

/// A primary with a synchronous standby, its tenants, and the workers.
struct Platform {
    env: TestEnv,
    /// A connection string for the owner that lists both servers.
    owner_url: String,
    owner_config: PathBuf,
    credentials: PathBuf,
    lease: u32,
    tenants: BTreeMap<u32, Tenant>,
    workers: Vec<Worker>,
    /// The events whose commit the application has seen, of all tenants that ever existed.
    committed: Arc<Mutex<Committed>>,
}

impl Platform {
    fn new(delivery: &str) -> (Self, Postgres) {
        let primary = Postgres::stopped(VERSION, &SERVER_SETTINGS);
        let rules = "local all all trust\nhost all,replication postgres 127.0.0.1/32 trust\n\
                     host all all 127.0.0.1/32 scram-sha-256\n";
        std::fs::write(primary.data.join("pg_hba.conf"), rules).unwrap();
        primary.start_again();
        let roles = "CREATE ROLE tailer NOLOGIN";
        let mut env = TestEnv::with(Arc::new(primary), servers::shared_kafka(), roles, &[]);
        let standby = Postgres::standby_of(&env.postgres, &SERVER_SETTINGS);
        env.reload("SET synchronous_standby_names = 'walreceiver'");
        let is_synchronous =
            "SELECT count(*) = 1 FROM pg_stat_replication WHERE sync_state = 'sync'";
        eventually("the standby is synchronous", || {
            env.value::<bool>(is_synchronous).then_some(())
        });

        let location = format!(
            "127.0.0.1:{},127.0.0.1:{}/{}",
            env.postgres.port, standby.port, env.database
        );
        env.configure(
            set()
                .kafka(format!("delivery = {delivery:?}"))
                .outbox(format!(
                    "[[outbox]]\ntable = 'tenant_*.outbox_event'\ntopic = {:?}\n\
             [recover]\nautomatic = true\n[prune]\nretention = '7d'\n[verify]\ninterval = '5s'\n",
                    env.topic.name
                ))
                .url(format!("postgres://postgres@{location}")),
        );
        let owner_config = env.config.with_file_name("owner.toml");
        std::fs::copy(&env.config, &owner_config).unwrap();

        let credentials = servers::folder("credentials");
        env.configure(
            set()
                .url(format!("postgres://{location}"))
                .postgres(format!(
                    "user_file = {:?}\npassword_command = ['cat', {:?}]",
                    credentials.join("user"),
                    credentials.join("password")
                )),
        );
        let mut platform = Platform {
            env,
            owner_url: format!("postgres://postgres@{location}?target_session_attrs=read-write"),
            owner_config,
            credentials,
            lease: 0,
            tenants: BTreeMap::new(),
            workers: Vec::new(),
            committed: Arc::default(),
        };
        platform.rotate_credentials();
        (platform, standby)
    }

    /// Runs the one command of a deployment pipeline.
    fn deploy(&self) {
        let arguments = ["init", "--worker-role", "tailer", "--json", "--wait", "100"];
        // A pipeline retries a transient failure.
        let output = eventually("init reaches the servers", || {
            Some(worker::run(&self.owner_config, &arguments)).filter(|ended| ended.code != Some(4))
        });
        assert_eq!(output.code, Some(0), "{output:#?}");
    }

    fn start_worker(&mut self) {
        let mut worker = Worker::start(&self.env.config, &[]);
        eventually("the worker is ready or a standby", || {
            (worker.get("/readyz?standby=ok").0 == 200).then_some(())
        });
        self.workers.push(worker);
    }

    /// Creates a tenant, which writes events before any deployment knows it.
    fn add_tenant(&mut self, number: u32) {
        let table = OUTBOX.replace("outbox_event", &format!("tenant_{number}.outbox_event"));
        self.env
            .sql(&format!("CREATE SCHEMA tenant_{number}; {table}"));
        let tenant = Tenant::start(number, &self.owner_url, &self.committed);
        self.tenants.insert(number, tenant);
        let has_events = format!("SELECT count(*) >= 10 FROM tenant_{number}.outbox_event");
        eventually("the tenant writes", || {
            self.env.value::<bool>(&has_events).then_some(())
        });
    }

    /// Drops a tenant without waiting for its last events to be published.
    fn drop_tenant(&mut self, number: u32) {
        self.tenants.remove(&number).unwrap().stop();
        self.env
            .sql(&format!("DROP SCHEMA tenant_{number} CASCADE"));
    }

    /// Issues a new user and password as Vault does, and revokes the previous ones.
    fn rotate_credentials(&mut self) {
        let (old, new) = (self.lease, self.lease + 1);
        self.lease = new;
        // After a failover there is no standby to wait for.
        self.env.sql(&format!(
            "BEGIN; SET LOCAL synchronous_commit = local;
             CREATE ROLE lease_{new} LOGIN REPLICATION PASSWORD 'secret-{new}' IN ROLE tailer; COMMIT"
        ));
        if self
            .env
            .value("SELECT count(*) = 0 FROM pg_stat_replication WHERE sync_state = 'sync'")
        {
            self.env.reload("RESET synchronous_standby_names");
        }
        for (name, text) in [("user", "lease_"), ("password", "secret-")] {
            let next = self.credentials.join("next");
            std::fs::write(&next, format!("{text}{new}\n")).unwrap();
            std::fs::rename(next, self.credentials.join(name)).unwrap();
        }
        if old > 0 {
            self.env.sql(&format!("ALTER ROLE lease_{old} NOLOGIN"));
            self.env.sql(&format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'lease_{old}'"
            ));
        }
    }

    /// Freezes the workers until PostgreSQL has invalidated the slot.
    fn outlast_the_slot(&mut self) {
        self.workers.iter().for_each(|worker| worker.signal("STOP"));
        self.env.lose_slot();
        self.workers.iter().for_each(|worker| worker.signal("CONT"));
        self.wait_for_recoveries(1);
    }

    fn wait_for_recoveries(&mut self, count: i64) {
        eventually("a worker recovers", || {
            (self.recoveries() >= count).then_some(())
        });
    }

    fn recoveries(&mut self) -> i64 {
        self.env
            .value("SELECT count(*) FROM outbox_tailer.audit WHERE action = 'recover'")
    }

    /// Waits until the events so far, and some later ones, are in the topic.
    fn wait_until_events_flow(&mut self) {
        let count = || self.committed.lock().unwrap().events.len();
        let before = count();
        eventually("the tenants write", || {
            (count() > before + 30).then_some(())
        });
        let committed = self.committed.lock().unwrap().clone();
        self.env.topic.wait_for(committed.ids());
    }

    /// Checks the delivery by the application's own list and by `verify`. Returns the number of duplicates.
    fn finish(mut self) -> usize {
        std::mem::take(&mut self.tenants)
            .into_values()
            .for_each(Tenant::stop);
        let committed = self.committed.lock().unwrap().clone();
        let verdict = oracle::check(&committed, &self.env.topic.wait_for(committed.ids()));
        let stored: i64 = self.env.value(
            "SELECT (SELECT count(*) FROM tenant_2.outbox_event) + (SELECT count(*) FROM tenant_4.outbox_event)",
        );
        let report = verify(&self.env, &[], 0);
        assert_eq!(report["verdicts"]["present"], stored, "{report:#}");
        assert_eq!(self.recoveries(), 2, "each loss is recovered once");
        let unverified = "SELECT count(*) FROM outbox_tailer.unverified";
        assert_eq!(self.env.value::<i64>(unverified), 0);
        self.workers.iter_mut().for_each(Worker::stop);
        eprintln!(
            "events={} duplicates={}",
            committed.events.len(),
            verdict.duplicates
        );
        verdict.duplicates
    }
}

/// An application that writes to one tenant's outbox, and retries each event until it is committed.
struct Tenant {
    is_stopped: Arc<AtomicBool>,
    writer: Option<JoinHandle<()>>,
}

impl Tenant {
    fn start(number: u32, url: &str, committed: &Arc<Mutex<Committed>>) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let (url, committed, stop) = (
            url.to_owned(),
            Arc::clone(committed),
            Arc::clone(&is_stopped),
        );
        let write = move || {
            let mut client = None;
            for revision in (1_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let key = (u64::from(number) * 100 + revision % 5).to_string();
                let id = format!("{number:08x}-0000-4000-8000-{revision:012x}");
                let insert = format!(
                    "INSERT INTO tenant_{number}.outbox_event VALUES ('{id}', {key}, {revision}, 'OrderPaid', '{{}}')
                     ON CONFLICT DO NOTHING"
                );
                eventually("the event is committed", || {
                    let mut session = client
                        .take()
                        .or_else(|| Client::connect(&url, NoTls).ok())?;
                    session.batch_execute(&insert).ok()?;
                    client = Some(session);
                    Some(())
                });
                let event = Event {
                    key,
                    id,
                    end_lsn: 0,
                };
                committed.lock().unwrap().events.push(event);
                std::thread::sleep(Duration::from_millis(20)); // limits the rate of the load
            }
        };
        Tenant {
            is_stopped,
            writer: Some(std::thread::spawn(write)),
        }
    }

    fn stop(mut self) {
        let writer = self.writer.take().unwrap();
        drop(self);
        writer.join().unwrap();
    }
}

impl Drop for Tenant {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}
