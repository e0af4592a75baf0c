//! Rows that are meant for later, for a user who has not read the recipes.

use super::{TABLES, drop_slot, findings, with_tables};
use crate::prune::{prune, watermark_passed};
use crate::support::eventually;
use crate::support::servers::free_port;
use crate::support::test_env::TestEnv;

const CUTOVER: [&str; 9] = [
    "cutover",
    "--flag",
    "StatusName",
    "--pending",
    "Scheduled",
    "--delivered",
    "Succeeded",
    "--wait",
    "100",
];

fn cap_table() -> TestEnv {
    let mut env = with_tables(TABLES);
    env.sql("ALTER TABLE cap.published ADD published_at timestamptz");
    insert(&mut env, 1, "Succeeded");
    env.settings.outbox = "[[outbox]]\ntable = 'cap.published'\ntopic = '{Name}'\nid = 'Id'\nkey = 'Id'\npayload = 'Content'\nheaders = []\n".to_owned();
    env.settings.observe = format!("listen = '127.0.0.1:{}'", free_port());
    env.write_config();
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
fn a_row_with_a_third_status_is_left_to_the_pollers_and_reported() {
    let mut env = cap_table();
    let has = |env: &TestEnv, name: &str| findings(env).iter().any(|found| found == name);
    assert!(has(&env, "delayed_rows"));
    let cutover = env.run_ok(&CUTOVER);
    assert!(
        cutover.stderr.contains("meant for later")
            && cutover.stdout.contains("is left to the pollers"),
        "{cutover:#?}"
    );
    let mut worker = env.start_streaming();
    insert(&mut env, 2, "Delayed");
    insert(&mut env, 3, "Delayed");
    insert(&mut env, 4, "Scheduled");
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
    assert_eq!(rows(&mut env), "2 Delayed marker, 3 Delayed marker");
    worker.stop();
    env.wait_slot_released();
    let refused = env.run_retrying_timeouts(&["cutover", "--for-good"]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("2 delayed events wait"),
        "{refused:#?}"
    );
    drop_slot(&mut env);
    env.run_ok(&["recover", "--wait", "100"]);
    assert_eq!(env.topic.count(), 1);

    // The poller claims both rows, and delivers one of them.
    env.sql(r#"UPDATE cap.published SET "StatusName" = 'Queued', published_at = NULL"#);
    env.sql(r#"UPDATE cap.published SET "StatusName" = 'Succeeded' WHERE "Id" = 2"#);
    assert_eq!(rows(&mut env), "2 Succeeded time, 3 Queued marker");
    let mut worker = env.start_streaming();
    env.run_ok(&["handback", "--wait", "100"]);
    assert_eq!(rows(&mut env), "2 Succeeded time, 3 Queued");
    assert_eq!(env.topic.count(), 1);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_constraint_on_the_ownership_column_never_makes_a_delayed_insert_fail() {
    let mut env = cap_table();
    env.sql(
        r#"UPDATE cap.published SET published_at = now();
           ALTER TABLE cap.published ADD CHECK (("StatusName" = 'Succeeded') = (published_at IS NOT NULL))"#,
    );
    let cutover = env.run_ok(&CUTOVER);
    assert!(
        cutover.stderr.contains("is published immediately"),
        "{cutover:#?}"
    );
    insert(&mut env, 2, "Delayed");
}

#[apply(test)]
#[before_release]
fn init_warns_of_delayed_rows_until_they_are_configured() {
    let mut env = cap_table();
    let init = ["init", "--from-now", "--wait", "100"];
    assert!(env.run_ok(&init).stderr.contains("meant for later"));
    env.settings.outbox +=
        "on_poison = 'park_key'\ndelayed = { column = 'StatusName', values = ['Delayed'] }\n";
    env.write_config();
    assert!(!env.run_ok(&init).stderr.contains("meant for later"));
    let mut worker = env.start_streaming();
    insert(&mut env, 2, "Delayed");
    insert(&mut env, 3, "Scheduled");
    assert_eq!(ids(&env, 1), ["3"]);
    eventually("the delayed event is parked", || {
        let parked = env.run(&["parked"]).stdout;
        parked.contains("meant for later").then_some(())
    });
    worker.stop();
}
