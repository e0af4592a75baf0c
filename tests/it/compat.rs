//! Tests the current build against the data that the release stored and the interfaces that its
//! users rely on. `tests/compat/capture.sh` recorded the expected files in `tests/compat/released`
//! by running these tests with the released program.

mod baseline;
#[path = "../compat/released.rs"]
mod documents;
mod live;
mod parked;
mod rows;
mod stored;
mod surface;

use std::ffi::OsStr;
use std::process::{Command, Stdio};

use surface::{expect, expect_at_least, file};

use crate::support::pruning::watermark_passed;
use crate::support::released::{self, missing as no_release};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::{eventually, servers, worker};

/// Two outbox tables of one slot, previously delivered by pollers. One of them is partitioned.
const TABLES: &str = "
CREATE TABLE outbox_event (
    event_id uuid PRIMARY KEY, order_id bigint NOT NULL, revision bigint NOT NULL, event_type text NOT NULL,
    payload jsonb NOT NULL, published_at timestamptz);
CREATE TABLE parcel_event (
    event_id uuid NOT NULL, parcel text NOT NULL, region text NOT NULL, payload text,
    sent timestamptz NOT NULL DEFAULT clock_timestamp(), published_at timestamptz)
    PARTITION BY LIST (region);
CREATE TABLE parcel_event_north PARTITION OF parcel_event FOR VALUES IN ('north');
INSERT INTO outbox_event SELECT md5('pollers/' || n)::uuid, n, 1, 'OrderPaid', '{}', '2026-01-01' FROM generate_series(1, 3) n";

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

/// Creates the fixture: runs a typical day, which ends with a halted worker and unpublished events.
fn record_first_day(env: &mut TestEnv) {
    env.run_ok(&["cutover", "--wait", "100"]);
    let mut worker = env.start();
    worker.wait_until_streaming();
    let mut ids: Vec<String> = (1..=4)
        .flat_map(|order| [(order, 1), (order, 2)])
        .map(|(o, r)| pay(env, o, r, 10))
        .collect();
    ids.push(send(env, "first", "'fragile'"));
    env.topic.wait_for(&ids);

    let poison = pay(env, 1, 3, TOO_LARGE);
    worker.wait_for_refusal("poison");
    env.wait_refusal_recorded();
    env.run_ok(&["skip", &poison, "--reason", "too large"]);
    let next = pay(env, 1, 4, 10);
    env.topic.wait_for([&next]);
    watermark_passed(env);
    worker.stop();

    // The slot is advanced past these two events, so they are never streamed.
    pay(env, 5, 1, 10);
    pay(env, 5, 2, 10);
    let slot = env.slot.clone();
    env.wait_slot_released();
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{slot}', pg_current_wal_insert_lsn())"
    ));
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    env.run_ok(&["accept-gap", "--reason", "they are old"]);
    worker.wait_until_streaming();

    let mut backfill = worker::spawn(&env.config, &[BACKFILL, &["--rate", "1"]].concat());
    eventually("the backfill is past the first key", || {
        let past = "SELECT count(*) FROM outbox_tailer.audit WHERE action = 'backfill' AND detail->>'key' > '1'";
        (env.value::<i64>(past) > 0).then_some(())
    });
    backfill.kill().unwrap();
    backfill.wait().unwrap();
    worker.stop();

    stored::save_database(env, file);
    insert_last_events(env);
    let mut worker = env.start();
    worker.wait_for_refusal("poison");
    env.wait_refusal_recorded();
    worker.stop();
    stored::save_rows(env, file);
}

/// Commits an unpublishable event and two later events.
fn insert_last_events(env: &mut TestEnv) {
    pay(env, 2, 3, TOO_LARGE);
    pay(env, 2, 4, 10);
    send(env, "second", "NULL");
}

/// The backfill that is killed on the first day and resumed on the next.
const BACKFILL: &[&str] = &[
    "backfill",
    "--table",
    "outbox_event",
    "--from-key",
    "1",
    "--to-key",
    "4",
];

/// Returns the events of the first day that are still stored.
fn remaining_events(env: &mut TestEnv) -> Vec<String> {
    let events = "SELECT order_id || '/' || revision FROM outbox_event WHERE (order_id, revision) NOT IN ((2, 3), (2, 4), (3, 3))
                  UNION ALL SELECT parcel FROM parcel_event WHERE parcel = 'first' ORDER BY 1";
    env.texts(events)
}

/// Continues from the fixture, and compares everything that users can observe with the recording.
fn check_next_day(env: &mut TestEnv) {
    let mut seen = surface::Observations::default();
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
    seen.query_endpoints(&mut worker, "refused");
    seen.run_command(env, &["status", "--json"]);
    seen.run_command(env, &["skip", &refused]);
    worker.wait_until_streaming();
    let behind = [id(env, 2, 4), env.value("SELECT md5('second')::uuid::text")];
    env.topic.wait_for(&behind);
    let new = [pay(env, 3, 3, 10), send(env, "third", "'ü'")];
    env.topic.wait_for(&new);
    seen.query_endpoints(&mut worker, "streaming");
    seen.run_command(env, &["status", "--json"]);
    seen.run_command(env, BACKFILL);
    seen.run_command(env, &["backfill", "--not-streamed", "--json"]);
    seen.run_command(env, &["prune", "--retention", "1s", "--json"]);
    let kept = remaining_events(env);
    seen.run_command(env, &["accept-gap", "--dry-run"]);
    seen.run_command(env, &["recover", "--dry-run", "--json"]);
    seen.run_command(env, &["drop", "--dry-run"]);
    seen.run_command(env, &["handback", "--wait", "100"]);
    worker.stop();

    surface::keys(
        "witness",
        &serde_json::from_str(&stored::record(env)).unwrap(),
        &mut seen.documents,
    );
    expect(&file("kept.txt"), &kept);
    expect(&file("messages.txt"), &surface::messages(env, &before));
    expect(&file("exit-codes.txt"), &seen.codes);
    expect_at_least(&file("documents.txt"), &seen.documents);
    expect_at_least(&file("metrics.txt"), &seen.metrics);
    expect(&file("routes.txt"), &seen.routes);
}

#[apply(test)]
fn the_worker_resumes_from_the_state_that_the_release_stored() {
    let mut env = shop(if surface::is_recording() { TABLES } else { "" });
    if surface::is_recording() {
        env.exempt(POSITIONS, "the slot is advanced by hand");
        record_first_day(&mut env);
    } else {
        stored::restore(&mut env, file, insert_last_events);
        // The fixture has no records, so the current build would find its rows missing.
        let runs_the_release = std::env::var_os("OUTBOX_COMPAT_FOLDER").is_some();
        if !runs_the_release {
            env.settings.worker += "\n[prune]\nverify = false";
            env.write_config();
        }
    }
    check_next_day(&mut env);
    stored::remove_witness(&env);
}

#[apply(test)]
fn init_creates_the_same_schema_as_the_release() {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &[],
    );
    let mut seen = surface::Observations::default();
    seen.run_command(&env, &["check", "--json"]);
    expect_at_least(&file("findings-before-init.txt"), &seen.documents);
    env.init();
    if !surface::is_recording() {
        // These columns and tables are the only additions since the release.
        env.sql("DROP TABLE outbox_tailer.verification, outbox_tailer.unverified");
        env.sql("ALTER TABLE outbox_tailer.not_streamed DROP event_key, DROP content, ADD PRIMARY KEY (slot, table_oid, event_id)");
    }
    expect(&file("schema.sql"), &stored::schema(&env));
}

#[apply(test)]
fn the_grants_of_the_release_are_enough_for_the_worker() {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &[],
    );
    env.init();
    let role = format!("tailer_{}", env.database);
    let readme = documents::read("README.md");
    let (_, roles) = readme.split_once("### Roles\n").unwrap();
    let grants = documents::blocks(roles, "sql").remove(0).join("\n");
    assert!(grants.starts_with("CREATE ROLE tailer LOGIN"), "{grants}");
    env.sql(&grants.replace(" tailer", &format!(" {role}")));
    env.configure(set().url(env.settings.url.replace("postgres@", &format!("{role}@"))));
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
fn each_command_keeps_its_released_flags() {
    let help = |arguments: &[&str]| worker::run_in(&[], arguments).stdout;
    expect_at_least(&file("flags.txt"), &surface::flags(help));
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_current_and_the_released_worker_can_alternate() {
    let released = released::program("74be0b0").unwrap();
    let mut env = TestEnv::new();
    env.init();
    for program in [None, Some(&released), None, Some(&released)] {
        let run = |arguments: &[&str]| {
            let todays = worker::program(&env.config, arguments);
            let mut command =
                Command::new(program.map_or(todays.get_program(), |program| program.as_os_str()));
            command
                .env_clear()
                .args(todays.get_args())
                .stdin(Stdio::null())
                .stdout(Stdio::null());
            command
        };
        assert!(run(&["init"]).status().unwrap().success(), "{program:?}");
        let mut worker = run(&["run"]).spawn().unwrap();
        let pid = worker.id().to_string();
        env.start_sampling();
        env.insert(1, 5);
        env.wait_delivered();
        assert!(
            Command::new("kill")
                .args(["-s", "TERM", &pid])
                .status()
                .unwrap()
                .success()
        );
        assert!(worker.wait().unwrap().success(), "{program:?}");
        env.insert(2, 5); // for the next program
    }
    env.start_streaming().stop();
}

/// The current build runs the first day, and the release runs the next one.
#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_release_resumes_from_the_state_that_the_current_build_stored() {
    let folder = servers::folder("compat");
    let runs = |variable: &str, value: &OsStr| {
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.args([
            "--exact",
            "compat::the_worker_resumes_from_the_state_that_the_release_stored",
        ]);
        let status = test
            .env("OUTBOX_COMPAT_FOLDER", &folder)
            .env(variable, value)
            .status()
            .unwrap();
        assert!(status.success(), "with {variable}");
    };
    runs("OUTBOX_COMPAT_RECORD", "1".as_ref());
    for recorded in std::fs::read_dir(file("")).unwrap().map(Result::unwrap) {
        let name = recorded.file_name();
        if !stored::FILES.iter().any(|stored| name == *stored) {
            std::fs::copy(recorded.path(), folder.join(name)).unwrap();
        }
    }
    // A backfill is numbered by its audit record, and this build's `cutover` writes one more of those.
    let messages = std::fs::read_to_string(folder.join("messages.txt")).unwrap();
    let messages = messages.replace("backfill=8 ", "backfill=9 ");
    let messages = messages.replace("backfill=6 ", "backfill=7 ");
    std::fs::write(folder.join("messages.txt"), messages).unwrap();
    runs(
        "OUTBOX_TAILER_PROGRAM",
        &released::program("74be0b0").unwrap(),
    );
    std::fs::remove_dir_all(folder).unwrap();
}
