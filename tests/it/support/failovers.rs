//! Replaces a PostgreSQL server with a standby, a copy or a dump.

use std::process::Command;
use std::sync::Arc;

use super::eventually;
use super::servers::{self, Postgres};
use super::settings::set;
use super::test_env::{EVENTS, POSITIONS, TestEnv};

/// Starts a primary and a streaming standby.
pub fn primary_and_standby(settings: &[&str]) -> (TestEnv, Postgres) {
    with_standby(Postgres::start(&[]), settings)
}

pub fn with_standby(primary: Postgres, settings: &[&str]) -> (TestEnv, Postgres) {
    let mut env = TestEnv::on(Arc::new(primary), servers::shared_kafka());
    env.exempt(EVENTS, "the test's own slot is not on the standby");
    env.exempt(POSITIONS, "there are two slots and two rows");
    env.init();
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let standby = Postgres::standby_of(&env.postgres, settings);
    env.client = env.connect();
    (env, standby)
}

/// Stops the primary and promotes the standby, without waiting for it to catch up.
pub fn promote(env: &mut TestEnv, standby: Postgres) {
    env.postgres.stop("immediate");
    standby
        .connect("postgres")
        .batch_execute("SELECT pg_promote()")
        .unwrap();
    env.postgres = Arc::new(standby);
    env.client = env.connect();
}

/// Starts a new server and restores a `pg_dump` of the database into it.
pub fn restored(env: &TestEnv, options: &str) -> Postgres {
    let new = Postgres::start(&[]);
    restore_into(&new, env, options);
    new
}

pub fn restore_into(new: &Postgres, env: &TestEnv, options: &str) {
    pipe_dump(env, options, &new.url("postgres"), "");
}

/// Works like [`restored`], but in a single transaction. That cannot create the database.
pub fn restored_in_one_transaction(env: &TestEnv, options: &str) -> Postgres {
    let new = Postgres::start(&[]);
    let create = format!("CREATE DATABASE {}", env.database);
    new.connect("postgres").batch_execute(&create).unwrap();
    let url = new.url(&env.database);
    pipe_dump(env, options, &url, "--single-transaction --file -");
    new
}

fn pipe_dump(env: &TestEnv, dump_options: &str, url: &str, psql_options: &str) {
    let script = format!(
        "\"$0/pg_dump\" {dump_options} -d \"$1\" | \"$0/psql\" -X -q -v ON_ERROR_STOP=1 {psql_options} -d \"$2\""
    );
    let copied = Command::new("sh")
        .args(["-c", &script])
        .arg(Postgres::programs())
        .args([&env.postgres.url(&env.database), url])
        .output()
        .unwrap();
    assert!(
        copied.status.success() && copied.stderr.is_empty(),
        "{copied:?}"
    );
}

pub fn new_env(server: Postgres, witness: &str) -> TestEnv {
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.exempt(EVENTS, "two histories share one topic");
    env.exempt(POSITIONS, "there are two slots and two rows");
    env.configure(set().witness(witness.to_owned()));
    env
}

/// Starts a worker, delivers `events` events, and stops it.
pub fn deliver(env: &mut TestEnv, events: i64) {
    let mut worker = env.start_streaming();
    let before = env.topic.count();
    env.insert(1, events);
    eventually("the events arrive", || {
        (env.topic.count() >= before + events).then_some(())
    });
    worker.stop();
}

/// Delivers ten events, copies the data directory, delivers ten more, and switches to the copy.
pub fn restore_a_copy(witness: &str) -> TestEnv {
    let mut env = new_env(Postgres::start(&[]), witness);
    env.init();
    deliver(&mut env, 10);
    env.postgres.stop("fast");
    let copy = Postgres::copy_of(&env.postgres);
    env.postgres.start_again();
    env.client = env.connect();
    deliver(&mut env, 10);
    env.postgres.stop("fast");
    copy.start_again();
    env.move_to(Arc::new(copy));
    env
}

/// Crashes and restarts the test's own server, which resets its statistics.
pub fn crash(env: &mut TestEnv) {
    // Otherwise the slot would fall back, and the worker would stream some events again.
    env.sql("CHECKPOINT");
    env.postgres.stop("immediate");
    env.postgres.start_again();
    env.client = env.connect();
}
