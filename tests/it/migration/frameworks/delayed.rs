//! Rows that are meant for later, for a user who has not read the recipes.

use super::{findings, with_tables};
use crate::support::eventually;
use crate::support::findings::finding;
use crate::support::frameworks::TABLES;
use crate::support::pruning::{
    prune, prune_leaving_unproven, release_incomparable, watermark_passed,
};
use crate::support::servers::free_port;
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::unpublishable::wait_for_parked;

const ACCEPT: &str = "--accept-differences";

/// No setting for the status column ends the doubt about CAP's table, so this accepts it.
const CUTOVER: [&str; 10] = [
    "cutover",
    ACCEPT,
    "--flag",
    "StatusName",
    "--pending",
    "Scheduled",
    "--delivered",
    "Succeeded",
    "--wait",
    "100",
];

const DELAYED: &str = "delayed = { column = 'StatusName', values = ['Delayed'] }\n";

fn cap_table() -> TestEnv {
    let mut env = with_tables(TABLES);
    env.sql("ALTER TABLE cap.published ADD published_at timestamptz");
    insert(&mut env, 1, "Succeeded");
    env.configure(set().outbox("[[outbox]]\ntable = 'cap.published'\ntopic = '{Name}'\nid = 'Id'\nkey = 'Id'\npayload = 'Content'\nheaders = []\n").observe(format!("listen = '127.0.0.1:{}'", free_port())));
    env
}

/// Returns a similar table that is not recognized as CAP's, so that commands print no warning.
fn plain_table() -> TestEnv {
    let mut env = cap_table();
    env.sql(r#"ALTER TABLE cap.published RENAME "ExpiresAt" TO expires"#);
    env
}

fn insert(env: &mut TestEnv, id: i64, status: &str) {
    env.sql(&format!(
        "INSERT INTO cap.published VALUES ({id}, 'v1', '{}', '{{}}', 0, now(), now(), '{status}')",
        env.topic.name
    ));
}

/// Returns each row's id and status, and whether it has a timestamp, a marker or neither.
fn rows(env: &mut TestEnv) -> String {
    env.value(
        r#"SELECT string_agg(concat_ws(' ', "Id", "StatusName",
             CASE WHEN published_at > '8000-01-01' THEN 'marker' WHEN published_at IS NOT NULL THEN 'time' END), ', ' ORDER BY "Id")
           FROM cap.published"#,
    )
}

fn ids(env: &TestEnv, count: usize) -> Vec<String> {
    let messages = env.topic.wait_for_count(count);
    let mut ids = Vec::from_iter(messages.iter().map(|message| message.id()));
    ids.sort();
    ids
}

#[apply(test)]
#[before_release]
fn a_row_with_a_delayed_status_is_left_to_the_pollers_and_reported() {
    let mut env = cap_table();
    let has = |env: &TestEnv, name: &str| findings(env).iter().any(|found| found == name);
    env.settings.outbox += DELAYED;
    env.write_config();
    insert(&mut env, 6, "Delayed"); // the cutover must not wait for this one
    let cutover = env.run_ok(&CUTOVER).stdout;
    assert!(
        cutover.ends_with("keep a poller running for those\n"),
        "{cutover}"
    );
    let mut worker = env.start_streaming();
    insert(&mut env, 2, "Delayed");
    insert(&mut env, 3, "Delayed");
    insert(&mut env, 4, "Other");
    assert_eq!(ids(&env, 1), ["4"]);
    assert_eq!(worker.wait_for_log("left to the pollers")["level"], "WARN");
    eventually("status shows the rows", || {
        let status = env.run(&["status"]).stdout;
        status
            .contains("2 events were left to the pollers")
            .then_some(())
    });
    assert!(has(&env, "left_to_pollers"));

    watermark_passed(&mut env);
    prune(&env, &[]);
    assert_eq!(
        rows(&mut env),
        "2 Delayed marker, 3 Delayed marker, 6 Delayed marker"
    );
    worker.stop();
    env.wait_slot_released();
    let refused = env.run_retrying_timeouts(&["cutover", "--for-good"]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("3 delayed events wait"),
        "{refused:#?}"
    );
    env.drop_slot();
    env.run_ok(&["recover", "--wait", "100"]);
    assert_eq!(env.topic.count(), 1);

    // The poller claims the rows, and delivers one of them.
    env.sql(r#"UPDATE cap.published SET "StatusName" = 'Queued', published_at = NULL"#);
    env.sql(r#"UPDATE cap.published SET "StatusName" = 'Succeeded' WHERE "Id" = 2"#);
    assert_eq!(
        rows(&mut env),
        "2 Succeeded time, 3 Queued marker, 6 Queued marker"
    );
    let mut worker = env.start_streaming();
    env.run_ok(&["handback", "--wait", "100"]);
    assert_eq!(rows(&mut env), "2 Succeeded time, 3 Queued, 6 Queued");
    assert_eq!(env.topic.count(), 1);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_constraint_on_the_ownership_column_never_makes_a_delayed_insert_fail() {
    let mut env = plain_table();
    env.sql(
        r#"UPDATE cap.published SET published_at = now();
           ALTER TABLE cap.published ADD CHECK (("StatusName" = 'Succeeded') = (published_at IS NOT NULL))"#,
    );
    env.settings.outbox += DELAYED;
    env.write_config();
    env.assert_usage_error(&CUTOVER, &["delayed rows", "CHECK constraint"]);

    env.configure(
        set().outbox(
            env.settings
                .outbox
                .replace(DELAYED, "delayed = { column = 'expires' }\n"),
        ),
    );
    let plan = env.run_ok(&[&CUTOVER[..], &["--dry-run"]].concat());
    assert!(
        plan.stderr.contains("will hide the delayed rows"),
        "{plan:#?}"
    );
}

#[apply(test)]
#[before_release]
fn every_status_is_streamed_with_warnings_until_delayed_names_it() {
    let mut env = cap_table();
    let warns = |env: &TestEnv| findings(env).iter().any(|found| found == "delayed_rows");
    assert!(warns(&env));
    assert!(env.run_ok(&CUTOVER).stderr.contains("meant for later"));
    let mut worker = env.start_streaming();
    assert_eq!(worker.wait_for_log("meant for later")["level"], "WARN");
    insert(&mut env, 2, "Pending");
    insert(&mut env, 3, "Delayed");
    assert_eq!(ids(&env, 2), ["2", "3"]);
    eventually("the trigger's warning is logged", || {
        let log = env.postgres.log();
        log.contains("immediately, although its status is Delayed")
            .then_some(())
    });
    worker.stop();

    env.settings.outbox += DELAYED;
    env.write_config();
    let is_overwritten =
        |env: &TestEnv| (env.run(&["check"]).stdout).contains("are published immediately");
    assert!(is_overwritten(&env));
    let mut worker = env.start_streaming();
    worker.wait_for_log("are published immediately");
    assert!(env.run_ok(&CUTOVER).stdout.contains("updated the cutover"));
    assert!(!is_overwritten(&env));
    insert(&mut env, 4, "Delayed");
    insert(&mut env, 5, "Scheduled");
    assert_eq!(ids(&env, 3), ["2", "3", "5"]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_repeated_cutover_removes_a_delayed_value_only_if_others_are_named() {
    let mut env = cap_table();
    let without = env.settings.outbox.clone();
    let cutover = |env: &mut TestEnv, delayed: &str| {
        env.configure(set().outbox(format!("{without}{delayed}")));
        env.run_ok(&CUTOVER)
    };
    cutover(&mut env, DELAYED);
    let kept = cutover(&mut env, "");
    assert!(
        kept.stderr.contains("still leaves rows") && !kept.stdout.contains("updated"),
        "{kept:#?}"
    );

    env.sql(r#"ALTER TABLE cap.published DISABLE TRIGGER "~outbox_tailer""#);
    let recreated = cutover(&mut env, "").stdout;
    assert!(
        recreated.contains("created the cutover trigger"),
        "{recreated}"
    );
    insert(&mut env, 2, "Delayed");

    let changed = cutover(&mut env, &DELAYED.replace("'Delayed'", "'Later'")).stderr;
    assert!(
        changed.contains(r#"no longer names the status "Delayed""#),
        "{changed}"
    );
    insert(&mut env, 3, "Delayed");
    insert(&mut env, 4, "Later");
    assert_eq!(
        rows(&mut env),
        "1 Succeeded time, 2 Delayed marker, 3 Succeeded marker, 4 Later marker"
    );
}

#[apply(test)]
#[before_release]
fn the_trigger_is_not_removed_while_only_it_knows_a_delayed_status() {
    let mut env = cap_table();
    let without = env.settings.outbox.clone();
    let configure = |env: &mut TestEnv, delayed: &str| {
        env.configure(set().outbox(format!("{without}{delayed}")));
    };
    configure(&mut env, DELAYED);
    env.run_ok(&CUTOVER);
    let mut worker = env.start_streaming();
    insert(&mut env, 2, "Scheduled");
    assert_eq!(ids(&env, 1), ["2"]);
    watermark_passed(&mut env);
    worker.stop();
    env.wait_slot_released();

    configure(&mut env, "");
    let for_good = ["cutover", "--for-good"];
    let refused = env.run_retrying_timeouts(&for_good);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("name that status in delayed"),
        "{refused:#?}"
    );
    configure(&mut env, DELAYED);
    env.run_ok(&for_good);
}

#[apply(test)]
#[before_release]
fn cutover_after_an_id_refuses_while_an_earlier_row_is_delayed() {
    let mut env = plain_table();
    env.settings.outbox += DELAYED;
    env.write_config();
    insert(&mut env, 2, "Delayed");
    insert(&mut env, 3, "Scheduled");
    let cutover = ["cutover", "--after-id", "2", "--wait", "100"];
    env.assert_usage_error(&cutover, &["1 delayed row up to that id", "StatusName"]);
    env.sql(r#"UPDATE cap.published SET "StatusName" = 'Succeeded' WHERE "Id" = 2"#);
    env.run_ok(&cutover);
    assert_eq!(ids(&env, 1), ["3"]);
}

#[apply(test)]
#[before_release]
fn prune_keeps_a_delayed_row_that_an_earlier_configuration_called_delivered() {
    let mut env = cap_table();
    insert(&mut env, 2, "Delayed");
    env.run_ok(&["cutover", "--after-id", "2", ACCEPT, "--wait", "100"]);
    env.settings.outbox += DELAYED;
    env.write_config();
    let mut worker = env.start_streaming();
    insert(&mut env, 3, "Scheduled");
    watermark_passed(&mut env);
    prune_leaving_unproven(&env, &[]);
    release_incomparable(&env);
    let pruned = prune(&env, &[]).stdout;
    assert!(pruned.contains("1 event: marked as delayed"), "{pruned}");
    assert_eq!(rows(&mut env), "2 Delayed", "{pruned}");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_partition_with_a_delayed_row_is_not_dropped() {
    let mut env = with_tables(
        "CREATE TABLE events (id text NOT NULL, payload jsonb, day date, PRIMARY KEY (id, day)) PARTITION BY RANGE (day);
         CREATE TABLE old PARTITION OF events FOR VALUES FROM ('2001-01-01') TO ('2001-02-01')",
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'events'\ntopic = '{}'\nid = 'id'\nkey = 'id'\nheaders = []
         delayed = {{ column = 'step', values = [2] }}\nmembers.step = {{ column = 'payload', path = 'step' }}\n",
        env.topic.name
    )));
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO events VALUES ('1', '{}', '2001-01-01'), ('2', '{}', '2001-01-01')");
    env.sql(r#"UPDATE events SET payload = '{"step": 2}' WHERE id = '2'"#);
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert_eq!(
        env.value::<String>("SELECT string_agg(id, ',') FROM old"),
        "2"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn cutover_refuses_a_delayed_row_with_a_timestamp() {
    let mut env = cap_table();
    env.settings.outbox += DELAYED;
    env.write_config();
    insert(&mut env, 2, "Delayed");
    let refused = env.run_retrying_timeouts(&[&CUTOVER[..], &["--column", "ExpiresAt"]].concat());
    assert!(
        refused.code == Some(2)
            && refused
                .stderr
                .contains("according to column \"StatusName\" ('Delayed')"),
        "{refused:#?}"
    );
    env.run_ok(&CUTOVER);
    let repeated = env
        .run_ok(&["cutover", "--no-flag", "--wait", "100"])
        .stderr;
    assert!(repeated.contains("--no-flag has no effect"), "{repeated}");
}

#[apply(test)]
#[before_release]
fn handback_warns_of_a_skipped_delayed_row() {
    let mut env = cap_table();
    env.settings.outbox += "delayed = { column = 'Version', values = ['later'] }\n";
    env.write_config();
    env.run_ok(&CUTOVER);
    env.sql(&format!(
        "INSERT INTO cap.published VALUES (2, 'later', '{}', '{{}}', 0, now(), now(), 'Scheduled')",
        env.topic.name
    ));
    let mut worker = env.start();
    worker.wait_for_log("outbox-tailer skip");
    env.wait_refusal_recorded();
    env.run_ok(&["skip", "2", "--reason", "a test"]);
    drop(worker);
    let mut worker = env.start_streaming();
    let warning = env.run_ok(&["handback", "--wait", "100"]).stderr;
    assert!(warning.contains("has 1 delayed event that"), "{warning}");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn only_the_label_of_a_status_column_suggests_a_delay() {
    let mut env = with_tables(
        "CREATE TYPE kind AS ENUM ('FlightBooked', 'FlightDelayed'); CREATE TYPE progress AS ENUM ('New', 'Delayed');
         CREATE TABLE events (id text PRIMARY KEY, payload text, event_type kind, flight_status progress)",
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'events'\ntopic = '{}'\nid = 'id'\nkey = 'id'\nheaders = []\n",
        env.topic.name
    )));
    let warns = |env: &TestEnv| findings(env).iter().any(|found| found == "delayed_rows");
    assert!(!warns(&env));
    env.sql("ALTER TABLE events ADD status progress");
    assert!(warns(&env));
    env.settings.outbox += "delayed = { column = 'status', values = ['Delayed'] }\n";
    env.write_config();
    assert!(!warns(&env));
}

#[apply(test)]
#[before_release]
fn delayed_values_match_booleans_and_padded_text_or_are_rejected() {
    let mut env = with_tables(
        "CREATE TABLE flags (id text PRIMARY KEY, payload text, later boolean);
         CREATE TABLE padded (id text PRIMARY KEY, payload text, later char(10))",
    );
    let configure = |env: &mut TestEnv, flag: &str| {
        let table = |(name, value)| {
            format!(
                "[[outbox]]\ntable = '{name}'\ntopic = '{}'\nid = 'id'\nkey = 'id'\nheaders = []\non_poison = 'park_key'
                 delayed = {{ column = 'later', values = [{value}] }}\n",
                env.topic.name
            )
        };
        let tables = [("flags", flag), ("padded", "'Delayed'")].map(table);
        env.configure(set().outbox(tables.concat()));
    };
    configure(&mut env, "'yes'");
    env.assert_usage_error(&["init"], &["\"yes\" in delayed cannot be compared"]);
    configure(&mut env, "true");
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.sql(
        "INSERT INTO flags VALUES ('1', '', true), ('2', '', false); INSERT INTO padded VALUES ('3', '', 'Delayed'), ('4', '', 'Due')",
    );
    wait_for_parked(&mut env, 2);
    assert_eq!(ids(&env, 2), ["2", "4"]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_delayed_status_parks_rows_but_does_not_end_the_warning_about_cap() {
    let mut env = cap_table();
    let init = ["init", "--from-now", ACCEPT, "--wait", "100"];
    assert!(env.run_ok(&init).stderr.contains("meant for later"));
    env.settings.outbox +=
        "on_poison = 'park_key'\ndelayed = { column = 'StatusName', values = ['Delayed'] }\n";
    env.write_config();
    assert!(env.run_ok(&init).stderr.contains("the recipe for CAP"));
    let mut worker = env.start_streaming();
    insert(&mut env, 2, "Delayed");
    insert(&mut env, 3, "Scheduled");
    assert_eq!(ids(&env, 1), ["3"]);
    eventually("the delayed event is parked", || {
        let parked = env.run(&["parked"]).stdout;
        parked.contains("meant for later").then_some(())
    });
    let backfill = env.run_ok(&["backfill", "--wait", "100"]).stdout;
    assert!(
        backfill.contains("omitted 1: meant for later") && !backfill.contains("--retry"),
        "{backfill}"
    );
    assert_eq!(ids(&env, 3), ["1", "3", "3"]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn delayed_is_advised_only_for_a_due_time_that_can_be_null() {
    let mut env = with_tables(
        "CREATE TABLE events (id text PRIMARY KEY, payload text, available_at timestamptz, published_at timestamptz)",
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'events'\ntopic = '{}'\nid = 'id'\nkey = 'id'\nheaders = []\n",
        env.topic.name
    )));
    let setting = r#"delayed = { column = "available_at" }"#;
    for (change, severity) in [
        ("DROP DEFAULT", "warning"),
        ("SET DEFAULT now()", "note"),
        ("DROP DEFAULT, ALTER available_at SET NOT NULL", "note"),
    ] {
        env.sql(&format!("ALTER TABLE events ALTER available_at {change}"));
        let found = finding(&env, "cutover", "delayed_rows").unwrap();
        assert_eq!(found["severity"], severity, "{change}");
        if severity == "warning" {
            for command in [&["cutover"][..], &["cutover", "--dry-run"], &["init"]] {
                let refused = env.run_retrying_timeouts(command);
                let error = refused.stderr.lines().last().unwrap_or_default();
                assert!(
                    refused.code == Some(2)
                        && error.contains(setting)
                        && error.contains("--accept delayed-rows"),
                    "{refused:#?}"
                );
            }
        } else {
            env.run_ok(&["cutover", "--dry-run"]);
        }
        let plan = env.run_ok(&["cutover", "--dry-run", ACCEPT]).stderr;
        assert!(plan.contains("suggests a due time"), "{plan}");
        assert_eq!(plan.contains(setting), severity == "warning", "{plan}");
    }

    env.settings.outbox += setting;
    env.write_config();
    for command in ["cutover", "init"] {
        let refused = env.run_retrying_timeouts(&[command]);
        assert!(
            refused.code == Some(2) && refused.stderr.contains("remove delayed"),
            "{refused:#?}"
        );
    }
}
