//! Tests the checks of slot synchronization to standby servers, before and after a switchover.

use std::io::Write as _;
use std::sync::Arc;

use serde_json::Value;

use crate::support::eventually;
use crate::support::findings::{apply_fixes, findings, fix_of, names};
use crate::support::servers::{self, Postgres, no_postgres_19};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

const KEEPS_SLOTS: &[&str] = &[
    "hot_standby_feedback=on",
    "primary_slot_name=standby",
    "sync_replication_slots=on",
];

fn host_of(env: &TestEnv, servers: &[&Postgres]) -> String {
    let hosts = vec!["127.0.0.1"; servers.len()].join(",");
    let ports: Vec<String> = servers
        .iter()
        .map(|server| server.port.to_string())
        .collect();
    format!(
        "host={hosts} port={} user=postgres dbname={}",
        ports.join(","),
        env.database
    )
}

/// Returns the `standby_slot` findings of `check`.
fn standby_findings(env: &TestEnv) -> Vec<Value> {
    findings(env, &[])
        .into_iter()
        .filter(|finding| finding["name"] == "standby_slot")
        .collect()
}

fn status(env: &TestEnv) -> Value {
    env.run(&["status", "--json"]).json()
}

/// Waits until the standby has synchronized the slot, which it does only once the slot needs no
/// catalog rows that the standby has removed.
fn wait_for_slot_sync(env: &mut TestEnv) {
    eventually("the standby keeps the slot", || {
        env.insert(1, 1);
        env.sql("CHECKPOINT");
        standby_findings(env).is_empty().then_some(())
    });
}

#[apply(test)]
#[before_release]
fn after_a_switchover_the_old_primarys_leftover_slot_is_reported_and_fixed() {
    let mut env = TestEnv::on(
        Arc::new(Postgres::start(&["max_slot_wal_keep_size=10GB"])),
        servers::shared_kafka(),
    );
    env.exempt(EVENTS, "the test's own slot is not on the standby");
    env.exempt(POSITIONS, "there are two slots and two rows");
    env.init();
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let standby = Postgres::standby_of(
        &env.postgres,
        &["hot_standby_feedback=on", "primary_slot_name=standby"],
    );
    env.configure(set().url(host_of(&env, &[&env.postgres, &standby])));
    let mut worker = env.start_streaming();

    // `sync_replication_slots` is still off on the standby.
    let found = eventually("the standby is found without the slot", || {
        standby_findings(&env)
            .into_iter()
            .find(|f| f["found"].as_str().unwrap().contains("does not exist"))
    });
    assert!(fix_of(&found).starts_with("ALTER SYSTEM SET sync_replication_slots = on;"));
    apply_fixes(&standby.url("postgres"), &[found], &["standby_slot"]);
    wait_for_slot_sync(&mut env);
    assert_eq!(status(&env)["standbys"], serde_json::json!([]));
    worker.stop();

    let old = Arc::clone(&env.postgres);
    old.stop("fast");
    standby
        .connect("postgres")
        .batch_execute("SELECT pg_promote()")
        .unwrap();
    env.postgres = Arc::new(standby);
    env.client = env.connect();
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    std::fs::write(old.data.join("standby.signal"), "").unwrap();
    let mut settings = std::fs::OpenOptions::new()
        .append(true)
        .open(old.data.join("postgresql.auto.conf"))
        .unwrap();
    let port = env.postgres.port;
    writeln!(
        settings,
        "primary_conninfo = 'host=127.0.0.1 port={port} user=postgres dbname=postgres'"
    )
    .unwrap();
    KEEPS_SLOTS
        .iter()
        .for_each(|setting| writeln!(settings, "{}'", setting.replace('=', " = '")).unwrap());
    old.start_again();

    let mut worker = env.start_streaming();
    let found = standby_findings(&env);
    let expected = format!(
        "standby 127.0.0.1:{}: replication slot {} on this standby is left over",
        old.port, env.slot
    );
    assert!(
        found.len() == 1 && found[0]["found"].as_str().unwrap().starts_with(&expected),
        "{found:#?}"
    );
    let json = eventually("it streams", || {
        Some(status(&env)).filter(|json| json["status"] == "fine")
    });
    assert!(
        json["summary"]
            .as_str()
            .unwrap()
            .contains("a failover to 127.0.0.1"),
        "{json:#}"
    );
    assert_eq!(json["standbys"][0]["fix"], fix_of(&found[0]));
    apply_fixes(&old.url("postgres"), &found, &["standby_slot"]);
    wait_for_slot_sync(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_standby_that_is_not_in_the_url_causes_a_note_and_no_standby_causes_none() {
    let mut env = TestEnv::on(
        Arc::new(Postgres::start(&["max_slot_wal_keep_size=10GB"])),
        servers::shared_kafka(),
    );
    env.init();
    let notes = |env: &TestEnv| -> Value {
        let output = env.run(&["check", "--json"]);
        let found = output.json();
        assert_eq!(output.code, Some(6), "{found:#}"); // the test broker always causes the replication_factor warning
        let notes = found["notes"].as_array().unwrap().iter();
        notes
            .filter(|note| note["name"] != "superuser")
            .cloned()
            .collect()
    };
    assert_eq!(notes(&env), serde_json::json!([]));
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let standby = Postgres::standby_of(&env.postgres, KEEPS_SLOTS);
    let notes = notes(&env);
    assert_eq!(notes[0]["name"], "standbys_not_asked", "{notes:#}");
    // The suggested query must run on the standby.
    let query = fix_of(&notes[0]).split(';').next().unwrap().to_owned();
    standby.connect("postgres").query(&query, &[]).unwrap();
    let found = findings(&env, &[]);
    assert!(!names(&found).contains("standby_slot"), "{found:#?}");
    let text = env.run(&["check"]).stdout;
    assert!(
        text.contains("note  standbys_not_asked\n") && text.ends_with("0 faults, 2 warnings\n"),
        "{text}"
    );
}

#[apply(test)]
#[before_release]
#[unless(no_postgres_19)]
fn postgresql_19_needs_no_logical_wal_level_through_a_lost_slot_and_a_failover() {
    let settings = ["wal_level=replica", "max_slot_wal_keep_size=10GB"];
    let mut env = TestEnv::on(
        Arc::new(Postgres::start_version("19", &settings)),
        servers::shared_kafka(),
    );
    env.exempt(EVENTS, "an observer's slot would keep the WAL logical");
    env.exempt(POSITIONS, "the slot is replaced");
    let wait_for_level = |env: &mut TestEnv, level: &str| {
        eventually("the effective WAL level changes", || {
            (env.value::<String>("SHOW effective_wal_level") == level).then_some(())
        });
    };
    let wait_for_all_rows = |env: &mut TestEnv| {
        let ids: Vec<String> = env.value("SELECT array_agg(event_id::text) FROM outbox_event");
        env.topic.wait_for(&ids);
    };
    wait_for_level(&mut env, "replica");
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    wait_for_all_rows(&mut env);
    worker.stop();

    env.drop_slot();
    wait_for_level(&mut env, "replica");
    env.insert(1, 3);
    env.run_ok(&["recover", "--wait", "100"]);

    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let standby = Postgres::standby_of(&env.postgres, &[KEEPS_SLOTS, &settings].concat());
    env.client = env.connect(); // the primary might have been restarted
    env.configure(set().url(host_of(&env, &[&env.postgres, &standby])));
    let mut worker = env.start_streaming();
    wait_for_slot_sync(&mut env);
    env.postgres.stop("fast");
    let mut promoted = standby.connect("postgres");
    promoted.batch_execute("SELECT pg_promote()").unwrap();
    env.postgres = Arc::new(standby);
    env.client = env.connect();
    env.insert(1, 3);
    wait_for_all_rows(&mut env);
    worker.stop();
}
