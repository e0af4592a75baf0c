//! Deadlocks a Kafka consumer of the worker, by suspending librdkafka's main thread while it reads.
#![allow(unsafe_code)] // for ptrace(2)

use std::ffi::{c_int, c_long, c_void};
use std::sync::{Arc, Mutex, mpsc};
use std::{fs, ptr, thread};

use crate::support::eventually;
use crate::support::kafka_proxy::{Action, FETCH, KafkaProxy};
use crate::support::proxied::{Flag, behind_proxy};
use crate::support::pruning::EAGER;
use crate::support::servers::{self, shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::verification::{next_pass, unverified_ids};
use crate::support::worker::Worker;

const ABANDONED: &str = "abandoned the Kafka consumer";
const PTRACE_SEIZE: c_int = 0x4206;
const PTRACE_INTERRUPT: c_int = 0x4207;

unsafe extern "C" {
    fn ptrace(request: c_int, ...) -> c_long;
}

/// Suspends the main thread of the worker's newest Kafka client, until the result is dropped.
fn suspend_newest_client(worker: i32) -> mpsc::Sender<()> {
    let tasks = fs::read_dir(format!("/proc/{worker}/task")).unwrap();
    let main_threads = tasks.filter_map(|task| {
        let stat = fs::read_to_string(task.ok()?.path().join("stat")).ok()?;
        let (id, fields) = stat.split_once(" (rdk:main) ")?;
        let start_time: u64 = fields.split(' ').nth(19)?.parse().ok()?; // proc_pid_stat(5)
        Some((start_time, id.parse::<c_int>().ok()?))
    });
    let (_, id) = main_threads.max().unwrap();
    let (resume, resumed) = mpsc::channel();
    let (suspend, suspended) = mpsc::channel();
    // The traced thread continues when its tracer ends.
    thread::spawn(move || {
        let none = ptr::null_mut::<c_void>();
        // SAFETY: neither request reads or writes memory.
        let request = |request| unsafe { ptrace(request, id, none, none) };
        let _ = suspend.send([PTRACE_SEIZE, PTRACE_INTERRUPT].map(request));
        let _ = resumed.recv();
    });
    assert_eq!(suspended.recv().unwrap(), [0, 0], "ptrace has failed");
    resume
}

/// The consumers that a test has deadlocked. They continue when this is dropped.
#[derive(Default)]
struct Deadlocks(Arc<Mutex<Vec<mpsc::Sender<()>>>>);

impl Deadlocks {
    /// Starts a worker, and deadlocks the first `count` consumers that fetch records.
    fn start_worker(env: &TestEnv, proxy: &KafkaProxy, count: usize) -> (Worker, Self) {
        let is_armed = Flag::default();
        let armed = is_armed.clone();
        proxy.set_rule(move |_| {
            armed.wait("the worker's process id is known");
            Action::Forward
        });
        let worker = env.start();
        let deadlocks = Deadlocks::default();
        let (pid, suspended) = (worker.pid(), Arc::downgrade(&deadlocks.0));
        let connections = Mutex::new(Vec::new());
        proxy.set_rule(move |request| {
            // The proxy has a thread for each connection.
            let (mut seen, connection) = (connections.lock().unwrap(), thread::current().id());
            if request.api_key == FETCH
                && seen.len() < count
                && !seen.contains(&connection)
                && let Some(suspended) = suspended.upgrade()
            {
                seen.push(connection);
                suspended.lock().unwrap().push(suspend_newest_client(pid));
            }
            Action::Forward
        });
        is_armed.raise();
        (worker, deadlocks)
    }
}

/// Returns an environment with delivered events, in which starting a worker fetches no record.
fn with_witness_file() -> (TestEnv, KafkaProxy) {
    let mut env = TestEnv::on(shared_postgres(), shared_kafka());
    let file = servers::folder("deadlock").join(format!("{}.json", env.database));
    env.settings.witness = format!("kind = 'file'\nfile = '{}'", file.display());
    let (mut env, proxy) = behind_proxy(env, false);
    env.start_and_deliver(10).stop();
    (env, proxy)
}

#[apply(test)]
#[before_release]
fn verification_abandons_a_deadlocked_consumer_and_retries() {
    let (mut env, proxy) = with_witness_file();
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    env.run_ok(&["init"]);
    let (mut worker, deadlocks) = Deadlocks::start_worker(&env, &proxy, 1);
    worker.wait_for_log(ABANDONED);
    env.insert(1, 5);
    next_pass(&mut env);
    assert!(unverified_ids(&env).is_empty());
    assert_eq!(worker.get("/healthz").0, 200);
    drop(deadlocks);
    worker.stop();
}

/// The second attempt needs the lock of the first.
#[apply(test)]
#[before_release]
fn automatic_recovery_abandons_a_deadlocked_consumer_and_retries() {
    let (mut env, proxy) = with_witness_file();
    env.exempt(EVENTS, "the test counts the records");
    env.exempt(POSITIONS, "the new slot is there before the new position");
    env.configure(set().worker("[recover]\nautomatic = true"));
    env.drop_slot();
    env.insert(1, 5);
    let (mut worker, deadlocks) = Deadlocks::start_worker(&env, &proxy, 1);
    worker.wait_for_log(ABANDONED);
    worker.wait_for_log("recovered automatically");
    assert_eq!(env.topic.read().len(), 15);
    drop(deadlocks);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_health_check_fails_only_while_deadlocked_consumers_accumulate() {
    let (mut env, proxy) = behind_proxy(TestEnv::new(), false);
    env.start_and_deliver(1).stop(); // the next worker has a witness record to fetch
    let (mut worker, deadlocks) = Deadlocks::start_worker(&env, &proxy, 3);
    worker.wait_for_log(ABANDONED);
    assert_eq!(worker.get("/healthz").0, 200);
    worker.wait_until_streaming();
    let (code, body) = worker.get("/healthz");
    assert!(code == 503 && body.contains("deadlocked"), "{code} {body}");
    drop(deadlocks);
    eventually("the worker is healthy again", || {
        (worker.get("/healthz").0 == 200).then_some(())
    });
    worker.stop();
}
