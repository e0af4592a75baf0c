//! Loses a slot, and follows its automatic recovery.

use std::sync::Arc;

use serde_json::Value;

use super::eventually;
use super::findings::{apply_fixes, findings, names};
use super::oracle::{self, Committed, Event};
use super::pruning::EAGER;
use super::servers::{self, Postgres};
use super::settings::set;
use super::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use super::worker::Worker;

pub const PARTITIONED: &str =
    "CREATE TABLE outbox_event (event_id uuid DEFAULT gen_random_uuid(), order_id bigint, revision bigint,
       event_type text NOT NULL, payload jsonb NOT NULL, PRIMARY KEY (order_id, revision)) PARTITION BY HASH (order_id);
     CREATE TABLE part_0 PARTITION OF outbox_event FOR VALUES WITH (MODULUS 3, REMAINDER 0);
     CREATE TABLE part_1 PARTITION OF outbox_event FOR VALUES WITH (MODULUS 3, REMAINDER 1);
     CREATE TABLE part_2 PARTITION OF outbox_event FOR VALUES WITH (MODULUS 3, REMAINDER 2)";

pub fn drop_slot(env: &mut TestEnv) {
    let drop = format!("SELECT pg_drop_replication_slot('{}')", env.slot);
    eventually("the slot is dropped", || {
        env.client.batch_execute(&drop).ok()
    });
}

/// Returns the stored events in the order of key and revision, as if that were their commit order.
pub fn stored(env: &mut TestEnv) -> Committed {
    let sql = "SELECT order_id::text, event_id::text FROM outbox_event ORDER BY order_id, revision";
    let rows = env.client.query(sql, &[]).unwrap();
    let events = rows
        .iter()
        .map(|row| Event {
            key: row.get(0),
            id: row.get(1),
            end_lsn: 0,
        })
        .collect();
    Committed { events }
}

pub const RECOVERED: &str = "recovered automatically";

/// Turns automatic recovery on. `more` follows in the `[recover]` section.
pub fn turn_on(env: &mut TestEnv, more: &str) {
    env.exempt(EVENTS, "the table shows which events are expected");
    env.exempt(POSITIONS, "the new slot is there before the new position");
    env.configure(set().worker(format!("{EAGER}\n[recover]\nautomatic = true\n{more}")));
}

pub fn set_up(postgres: Arc<Postgres>, table: &str, more: &str) -> TestEnv {
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), table, &[]);
    turn_on(&mut env, more);
    env.run_ok(&["init", "--wait", "100"]);
    log_in_as_worker(&mut env);
    env
}

pub fn environment(more: &str) -> TestEnv {
    set_up(servers::shared_postgres(), OUTBOX, more)
}

/// Logs in as a new role that has only the privileges which `check` asks for, and returns its name.
pub fn log_in_as_worker(env: &mut TestEnv) -> String {
    let role = format!("worker_{}", env.database);
    env.sql(&format!(
        "CREATE ROLE {role} LOGIN REPLICATION; REVOKE TEMPORARY ON DATABASE {} FROM PUBLIC",
        env.database
    ));
    env.log_in_as(&role);
    let found = eventually("`check` lists the privileges", || {
        Some(findings(env, &["--for", "run"])).filter(|found| names(found).contains("privileges"))
    });
    apply_fixes(&env.postgres.url(&env.database), &found, &["privileges"]);
    role
}

pub fn audited(env: &mut TestEnv, action: &str) -> i64 {
    env.value(&format!(
        "SELECT count(*) FROM outbox_tailer.audit WHERE action = '{action}'"
    ))
}

/// Waits until the topic has every stored event in order, and returns the number of duplicates.
pub fn all_arrive(env: &mut TestEnv) -> usize {
    let committed = stored(env);
    oracle::check(&committed, &env.topic.wait_for(committed.ids())).duplicates
}

/// Waits until the worker has recovered and streams, and returns the number of events that it has
/// published from the table.
pub fn recovers(worker: &mut Worker) -> u64 {
    let line = eventually("the worker recovers or halts", || {
        assert_eq!(worker.halts(), [] as [Value; 0]);
        assert!(worker.try_wait().is_none());
        worker.logged(RECOVERED).pop()
    });
    worker.wait_until_streaming();
    line["published"].as_u64().unwrap()
}

/// Starts a worker, which must halt for this reason without publishing anything.
pub fn declines(env: &mut TestEnv, reason: &str) -> Worker {
    let before = (env.topic.count(), audited(env, "recover-start"));
    let mut worker = env.start();
    eventually("the worker recovers or halts", || {
        assert_eq!(worker.logged(RECOVERED), [] as [Value; 0]);
        worker.halts().pop()
    });
    let message = worker.wait_for_refusal("gap");
    assert!(
        message.contains("automatic recovery has declined") && message.contains(reason),
        "{message}"
    );
    env.wait_refusal_recorded();
    assert_eq!((env.topic.count(), audited(env, "recover-start")), before);
    worker
}
