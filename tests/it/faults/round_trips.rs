//! Counts the Kafka transactions and requests that `delivery = "exactly_once"` needs for the events
//! that have arrived during a commit.

use std::sync::{Arc, Mutex};

use crate::support::eventually;
use crate::support::kafka_proxy::{Action, END_TXN};
use crate::support::proxied::{Flag, WITNESS, behind_proxy};
use crate::support::security::certify;
use crate::support::sender::is_builtin;
use crate::support::servers::{Postgres, shared_kafka};
use crate::support::test_env::TestEnv;
use crate::support::timeouts::fail_timed_out;

const PARTITIONS: usize = 6;
/// These fill more than ten reads from the socket.
const WAITING_EVENTS: i64 = 600;

fn assert_waiting_events_share_a_transaction(env: TestEnv, events_per_commit: i64) {
    let (mut env, proxy) = behind_proxy(env, true);
    env.note_bytes = 500;
    let mut worker = env.start_streaming();
    env.insert_many(1, 100); // librdkafka gets the first record of each partition alone
    env.wait_confirmed();

    // The number of batches in each Kafka transaction, of which the last is open.
    let batches = Arc::new(Mutex::new(vec![0]));
    let (held, release) = (Flag::default(), Flag::default());
    let shared = (batches.clone(), held.clone(), release.clone());
    let topic = env.topic.name.clone();
    proxy.set_batch_rule(move |request| {
        let (batches, held, release) = &shared;
        if request.batch_for(WITNESS).is_some() && held.raise() {
            release.wait("the test releases the commit");
        } else if request.batch_for(&topic).is_some() && held.is_raised() {
            *batches.lock().unwrap().last_mut().unwrap() += 1;
        } else if request.api_key == END_TXN {
            batches.lock().unwrap().push(0);
        }
        Action::Forward
    });
    env.insert(1, 1);
    held.wait("a commit is in progress");
    env.insert_in_transactions(2, WAITING_EVENTS, events_per_commit);
    let end: String = env.value("SELECT pg_current_wal_insert_lsn()::text");
    env.insert(1, 1); // flushes the WAL
    let is_sent = format!(
        "SELECT sent_lsn > '{end}' FROM pg_stat_replication
         JOIN pg_replication_slots ON active_pid = pid WHERE slot_name = '{}'",
        env.slot
    );
    eventually("PostgreSQL has sent the events", || {
        env.value::<bool>(&is_sent).then_some(())
    });
    release.raise();
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    worker.stop();
    drop(env); // its final checks allow no retry of an `exactly_once` test that has already failed

    let mut batches = batches.lock().unwrap().clone();
    batches.retain(|count| *count > 0);
    // One is usual. On a busy machine, transactions reach their time limit, so the test is retried alone.
    if batches.len() > 3 {
        fail_timed_out(&format!("too many Kafka transactions: {batches:?}"));
    }
    let has_one_batch_each = batches.iter().all(|count| *count <= PARTITIONS);
    // The built-in sender starts when the coordinator answers. On a busy machine, that can precede the last read.
    if is_builtin() && !has_one_batch_each {
        fail_timed_out(&format!("too many batches: {batches:?}"));
    }
    assert!(has_one_batch_each, "{batches:?}");
}

#[apply(test)]
fn small_transactions_that_wait_in_the_socket_share_a_kafka_transaction() {
    assert_waiting_events_share_a_transaction(TestEnv::new(), 1);
}

#[apply(test)]
#[before_release]
fn one_transaction_that_waits_in_the_socket_is_one_kafka_transaction() {
    assert_waiting_events_share_a_transaction(TestEnv::new(), WAITING_EVENTS);
}

#[apply(test)]
#[before_release]
fn transactions_that_wait_in_a_tls_connection_share_a_kafka_transaction() {
    let server = Postgres::stopped("17", &["ssl=on"]);
    certify("localhost", None).write(&server.data, "server");
    server.start_again();
    let mut env = TestEnv::on(Arc::new(server), shared_kafka());
    env.settings.postgres = "tls_mode = 'require'".to_owned();
    assert_waiting_events_share_a_transaction(env, 1);
}
