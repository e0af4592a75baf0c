//! No upgrade releases a row. An earlier program writes a state on live servers, and the commands must conclude the
//! same from it before and after its conversion to the current schema version.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::support::failovers::restored_in_one_transaction;
use crate::support::oracle::Message;
use crate::support::pruning::{EAGER, prune_what_is_proven, watermark_passed};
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

/// Returns the last JSON document that a command prints.
fn report(env: &TestEnv, line: &str) -> Value {
    let output = env.run_retrying_timeouts(&Vec::from_iter(line.split(' ')));
    let last = output.stdout.lines().last().and_then(|it| it.parse().ok());
    last.unwrap_or_else(|| panic!("{line}: {output:#?}"))
}

/// Returns the values of a report. An absent one would equal that of another failed command.
fn values(report: &Value, keys: &[&str]) -> Value {
    let value = |key: &&str| {
        report
            .get(key)
            .unwrap_or_else(|| panic!("no {key} in {report:#}"))
            .clone()
    };
    Value::from_iter(keys.iter().map(value))
}

/// Returns which rows are kept, parked and published again. Only with a slot can they be pruned, and only
/// without one recovered.
fn conclusions(env: &TestEnv, has_slot: bool) -> Value {
    let (command, keys) = match has_slot {
        true => ("prune --retention 0s", ["rows", "kept"]),
        false => (
            "recover --accept-identity",
            ["published", "assumed_delivered"],
        ),
    };
    json!({
        command: values(&report(env, &format!("{command} --dry-run --json")), &keys),
        "verified": named(&report(env, "verify --json")),
        "parked": values(&report(env, "parked --json"), &["event_id"]),
        "backfilled": values(&report(env, "backfill --not-streamed --dry-run --json"), &["events"]),
        "owed": values(&env.status(), &["owed"]),
    })
}

/// Recovers the stream if it has no slot, prunes it, and returns the ids of the remaining rows.
fn kept_by_pruning(env: &mut TestEnv, has_slot: bool) -> Vec<i64> {
    if !has_slot {
        // `write_state` has deleted two rows.
        env.run_ok(&[
            "recover",
            "--accept-identity",
            "--accept-deleted-rows",
            "--wait",
            "100",
        ]);
    }
    let mut worker = env.start_streaming();
    watermark_passed(env);
    worker.stop();
    prune_what_is_proven(env);
    env.value("SELECT ARRAY(SELECT id FROM events ORDER BY id)")
}

/// Writes the state with each release, applies `change`, and compares the conclusions. After the upgrade,
/// pruning must keep exactly the rows whose events Kafka lacks.
fn compare(server: impl Fn() -> Arc<Postgres>, change: impl Fn(&mut TestEnv), kept: &[i64]) {
    for release in ["1b62d7af", "3c08a5d7", "4e5ef079"] {
        let (mut env, has_slot, before) = with_program(released::program(release).unwrap(), || {
            let mut env = write_state(server());
            change(&mut env);
            let slot = &env.slot;
            let has_slot = format!(
                "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}')"
            );
            let has_slot = env.value(&has_slot);
            let before = conclusions(&env, has_slot);
            (env, has_slot, before)
        });
        assert_eq!(before["parked"], json!(["3"]), "{release}: {before:#}");
        let upgraded = env.run(&["init", "--wait", "100"]);
        assert!(upgraded.stdout.contains("upgraded"), "{upgraded:#?}");
        assert_eq!(conclusions(&env, has_slot), before, "{release}");
        assert_eq!(kept_by_pruning(&mut env, has_slot), kept, "{release}");
        let published = Vec::from_iter(env.topic.read().iter().map(Message::id));
        for id in (1..=7).filter(|id| !kept.contains(id)) {
            assert!(published.contains(&id.to_string()), "{release}: {id}");
        }
    }
}

/// All rows of [`write_state`] but the delivered one.
const UNDELIVERED: &[i64] = &[1, 2, 3, 4, 5, 7];
/// The rows that remain if no watermark covers the missing one, so that a recovery publishes it.
const WITHHELD: &[i64] = &[1, 2, 3, 4, 5];

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_conversion_of_a_healthy_stream_changes_no_conclusion() {
    compare(servers::shared_postgres, |_| {}, UNDELIVERED);
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_conversion_of_a_stream_that_has_lost_its_slot_changes_no_conclusion() {
    compare(
        servers::shared_postgres,
        |env| {
            env.drop_slot();
            insert(env, 8, 1);
            assert_eq!(env.run(&["run", "--exit-on-refusal"]).code, Some(3));
        },
        UNDELIVERED,
    );
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_conversion_of_a_restored_dump_changes_no_conclusion() {
    compare(
        servers::shared_postgres,
        |env| {
            let new = restored_in_one_transaction(env, "--inserts");
            env.drop_slot();
            env.move_to(Arc::new(new));
            insert(env, 8, 1);
        },
        WITHHELD,
    );
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_conversion_after_the_counter_has_wrapped_around_changes_no_conclusion() {
    let server = || Arc::new(Postgres::start(&["autovacuum=off"]));
    compare(
        server,
        |env| {
            // The counter can only be set without a slot.
            env.drop_slot();
            for page in [45_000, 90_000, 131_073] {
                env.postgres.skip_transactions(page * 32_768);
            }
            env.client = env.postgres.connect(&env.database);
            insert(env, 8, 1);
        },
        WITHHELD,
    );
}
