//! Opens the state that earlier releases have stored, and compares the program's surface with its
//! snapshot. `tests/compat/README.md` describes the files.

mod baseline;
mod conversion;
mod live;
mod migrations;
mod observations;
mod parked;
mod rows;
mod stored;
mod surface;

use std::path::{Path, PathBuf};

use observations::{Observations, expect, text};
use outbox_tailer::internal::WitnessRecord;

use crate::support::servers::{self, ROOT};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};

fn file(folder: &str, name: &str) -> PathBuf {
    Path::new(ROOT).join("tests/compat").join(folder).join(name)
}

/// Runs the manual's upgrade step.
#[track_caller]
fn upgrade(env: &TestEnv) {
    env.run_ok(&["init", "--wait", "100"]);
}

/// The topic's limit on the size of a record.
const LARGEST: (&str, &str) = ("max.message.bytes", "4000");

fn shop(tables: &str) -> TestEnv {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        tables,
        &[LARGEST],
    );
    env.exempt(
        EVENTS,
        "stored events are published again; the topic is compared with the release's",
    );
    let name = env.topic.name.clone();
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{name}'\n
         [[outbox]]\ntable = 'parcel_event'\ntopic = '{name}'\nid = 'event_id'\nkey = 'parcel'\npayload = 'payload'\nheaders = []\norder = 'sent'\n"
    )).witness(format!("topic = '{}'", stored::witness_topic(&env))).worker("instance = 'released'\nwatermark_interval_ms = 100\nidle_interval_ms = 100").observe(format!("listen = '127.0.0.1:{}'", servers::free_port())));
    env
}

fn id(env: &mut TestEnv, order: i64, revision: i64) -> String {
    env.value(&format!("SELECT md5('{order}/{revision}')::uuid::text"))
}

/// Commits one event in its own transaction, and returns its id.
fn pay(env: &mut TestEnv, order: i64, revision: i64, bytes: usize) -> String {
    env.sql(&format!(
        "INSERT INTO outbox_event VALUES
         (md5('{order}/{revision}')::uuid, {order}, {revision}, 'OrderPaid', jsonb_build_object('note', repeat('é', {}), 'n', 1.50))",
        bytes / 2
    ));
    id(env, order, revision)
}

fn send(env: &mut TestEnv, parcel: &str, payload: &str) -> String {
    env.sql(&format!(
        "INSERT INTO parcel_event (event_id, parcel, region, payload)
         VALUES (md5('{parcel}')::uuid, '{parcel}', 'north', {payload})"
    ));
    env.value(&format!("SELECT md5('{parcel}')::uuid::text"))
}

const TOO_LARGE: usize = 6_000;

/// Commits an unpublishable event and two later events.
fn insert_last_events(env: &mut TestEnv) {
    pay(env, 2, 3, TOO_LARGE);
    pay(env, 2, 4, 10);
    send(env, "second", "NULL");
}

/// The backfill that was killed before the fixture was saved.
const BACKFILL: &[&str] = &[
    "backfill",
    "--table",
    "outbox_event",
    "--from-key",
    "1",
    "--to-key",
    "4",
];

/// Returns the events of the fixture that are still stored.
fn remaining_events(env: &mut TestEnv) -> Vec<String> {
    let events = "SELECT order_id || '/' || revision FROM outbox_event WHERE (order_id, revision) NOT IN ((2, 3), (2, 4), (3, 3))
                  UNION ALL SELECT parcel FROM parcel_event WHERE parcel = 'first' ORDER BY 1";
    env.texts(events)
}

/// The fixture has two tables that were cut over from pollers, one of them partitioned. It has a
/// skipped event, an accepted gap, an interrupted backfill, and a refusal for a later event.
#[apply(test)]
fn the_worker_resumes_from_the_state_of_74be0b0() {
    let fixture = |name: &str| file("74be0b0", name);
    let env = &mut shop("");
    stored::restore(env, &fixture, insert_last_events);
    // The fixture has no records, so verification would find its rows missing.
    env.settings.worker += "\n[prune]\nverify = false";
    env.write_config();
    upgrade(env);
    // The audit record of `init` outdates the stored refusal, which the commands are to read here.
    env.sql(
        "UPDATE outbox_tailer.position
         SET refusal = jsonb_set(refusal, '{decision}', (SELECT to_jsonb(max(id)) FROM outbox_tailer.audit))",
    );

    let mut seen = Observations::default();
    let before = env.topic.end_offsets();
    let refused = id(env, 2, 3);
    seen.run_command(env, &["status", "--json"]);
    seen.run_command(env, &["check", "--json"]);
    seen.run_command(env, &["check", "--json", "--for", "run"]);
    seen.run_command(env, &["skip", "another"]);
    seen.run_command(env, &["backfill", "--not-streamed", "--dry-run", "--json"]);

    let mut worker = env.start();
    worker.wait_for_refusal("poison");
    env.wait_refusal_recorded();
    seen.run_command(env, &["status", "--json"]);
    seen.run_command(env, &["skip", &refused]);
    worker.wait_until_streaming();
    let behind = [id(env, 2, 4), env.value("SELECT md5('second')::uuid::text")];
    env.topic.wait_for(&behind);
    let new = [pay(env, 3, 3, 10), send(env, "third", "'ü'")];
    env.topic.wait_for(&new);
    seen.run_command(env, &["status", "--json"]);
    seen.run_command(env, BACKFILL);
    seen.run_command(env, &["backfill", "--not-streamed", "--json"]);
    seen.run_command(env, &["prune", "--retention", "1s", "--json"]);
    let new_backfill: i64 =
        env.value("SELECT max(id) FROM outbox_tailer.audit WHERE action = 'backfill'");
    let kept = remaining_events(env);
    seen.run_command(env, &["accept-gap", "--dry-run"]);
    seen.run_command(env, &["recover", "--dry-run", "--json"]);
    seen.run_command(env, &["drop", "--dry-run"]);
    seen.run_command(env, &["handback", "--wait", "100"]);
    worker.stop();

    // A backfill is numbered by its audit record. Only the resumed one has a stored number.
    let messages = text(&observations::messages(env, &before))
        .replace(&format!("backfill={new_backfill} "), "backfill=8 ");
    expect(&fixture("messages.txt"), &messages);
    expect(&fixture("kept.txt"), &text(&kept));
    expect(&fixture("exit-codes.txt"), &text(&seen.codes));
    stored::remove_witness(env);
}

/// The record has all fields of its format, including those that only a failover or a handover adds.
#[apply(test)]
fn a_witness_record_of_74be0b0_is_read_and_written_unchanged() {
    let written = r#"{"slot":"outbox_tailer","system_identifier":"7654321098765432109","timeline":3,"history":[[1,"0/16B3748"],[2,"1/A0"]],"position":"1/16B3800","epoch":12,"instance":"a:1/9f","moved_to":"7654321098765432110"}"#;
    let record: WitnessRecord = serde_json::from_str(written).unwrap();
    assert_eq!(record.history.len(), 2);
    assert_eq!(serde_json::to_string(&record).unwrap(), written);
}
