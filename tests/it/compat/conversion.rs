//! No upgrade releases a row. An earlier program writes a state on live servers, and the commands must conclude the
//! same from it before and after the conversion to schema version 5.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::support::failovers::restored_in_one_transaction;
use crate::support::pruning::{EAGER, watermark_passed};
use crate::support::released::{self, missing as no_release};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::verification::{named, next_pass};
use crate::support::worker::with_program;

/// Its ids are not random, so only a row's age tells it from an earlier one with the same id.
const TABLE: &str = "CREATE TABLE events (id bigint PRIMARY KEY, aggregateid text NOT NULL, type text, payload text)";
const TOO_LARGE: usize = 20_000;

fn insert(env: &mut TestEnv, id: i64, bytes: usize) {
    env.sql(&format!(
        "INSERT INTO events VALUES ({id}, '{id}', 'Test', repeat('x', {bytes}))"
    ));
}

/// Makes the stream miss the events that it has not delivered yet.
fn miss_backlog(env: &mut TestEnv) {
    env.wait_slot_released();
    env.sql("UPDATE outbox_tailer.position SET confirmed_lsn = (pg_replication_slot_advance(slot, pg_current_wal_flush_lsn())).end_lsn");
}

/// Leaves rows that are never streamed (1, 2), parked (3), skipped (4, 5), delivered (6) and missing (7). The ids 2
/// and 5 are used again by rows that the stream misses.
fn write_state(server: Arc<Postgres>) -> TestEnv {
    let limit = [("max.message.bytes", "10000")];
    let mut env = TestEnv::with(server, servers::shared_kafka(), TABLE, &limit);
    env.exempt(EVENTS, "the stream misses events");
    env.exempt(POSITIONS, "the test advances the position");
    let topic = &env.topic.name;
    let outbox = format!(
        "[[outbox]]\ntable = 'events'\npreset = 'debezium'\ntopic = '{topic}'\non_poison = 'park_key'\n"
    );
    let worker = format!("{EAGER}\n[verify]\ninterval = '1s'");
    env.configure(set().outbox(outbox).worker(worker));
    insert(&mut env, 1, 1);
    insert(&mut env, 2, 1);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    for id in 3..=5 {
        insert(&mut env, id, TOO_LARGE);
    }
    insert(&mut env, 6, 1);
    watermark_passed(&mut env);
    for id in ["4", "5"] {
        env.run_ok(&["parked", "--give-up", id, "--wait", "100"]);
    }
    worker.stop();
    env.sql("DELETE FROM events WHERE id IN (2, 5)");
    for id in [2, 5, 7] {
        insert(&mut env, id, 2);
    }
    miss_backlog(&mut env);
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    next_pass(&mut env);
    worker.stop();
    env.wait_slot_released();
    env
}

/// Returns the last JSON document that a command prints, or its exit code if it prints none.
fn report(env: &TestEnv, line: &str) -> Value {
    let output = env.run_retrying_timeouts(&Vec::from_iter(line.split(' ')));
    let last = output.stdout.lines().last().and_then(|it| it.parse().ok());
    last.unwrap_or(json!({ "code": output.code }))
}

/// Returns which rows are kept, parked and published again.
fn conclusions(env: &TestEnv) -> Value {
    let pruned = report(env, "prune --retention 0s --dry-run --json");
    let verified = report(env, "verify --json");
    let recovered = report(env, "recover --accept-identity --dry-run --json");
    json!({
        "pruned": [pruned["code"], pruned["rows"], pruned["kept"]],
        "verified": verified.get("events").map(|_| named(&verified)),
        "parked": report(env, "parked --json")["event_id"],
        "backfilled": report(env, "backfill --not-streamed --dry-run --json")["events"],
        "recovered": [recovered["code"], recovered["published"], recovered["assumed_delivered"]],
        "owed": env.status()["owed"],
    })
}

/// Writes the state with each release, applies `change`, and compares the conclusions.
fn compare(server: impl Fn() -> Arc<Postgres>, change: impl Fn(&mut TestEnv)) {
    for release in ["1b62d7af", "3c08a5d7"] {
        let (env, before) = with_program(released::program(release).unwrap(), || {
            let mut env = write_state(server());
            change(&mut env);
            let before = conclusions(&env);
            (env, before)
        });
        assert_eq!(before["parked"], "3", "{release}: {before:#}");
        let upgraded = env.run(&["init", "--wait", "100"]);
        assert!(upgraded.stdout.contains("upgraded"), "{upgraded:#?}");
        assert_eq!(conclusions(&env), before, "{release}");
        println!("{release}: {before}");
    }
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_conversion_of_a_healthy_stream_changes_no_conclusion() {
    compare(servers::shared_postgres, |_| {});
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_conversion_of_a_stream_that_has_lost_its_slot_changes_no_conclusion() {
    compare(servers::shared_postgres, |env| {
        env.drop_slot();
        insert(env, 8, 1);
        assert_eq!(env.run(&["run", "--exit-on-refusal"]).code, Some(3));
    });
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_conversion_of_a_restored_dump_changes_no_conclusion() {
    compare(servers::shared_postgres, |env| {
        let new = restored_in_one_transaction(env, "--inserts");
        env.drop_slot();
        env.move_to(Arc::new(new));
        insert(env, 8, 1);
    });
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_conversion_after_the_counter_has_wrapped_around_changes_no_conclusion() {
    let server = || Arc::new(Postgres::start(&["autovacuum=off"]));
    compare(server, |env| {
        // The counter can only be set without a slot.
        env.drop_slot();
        for page in [45_000, 90_000, 131_073] {
            env.postgres.skip_transactions(page * 32_768);
        }
        env.client = env.postgres.connect(&env.database);
        insert(env, 8, 1);
    });
}
