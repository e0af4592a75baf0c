//! A pipeline sets a stream up without SQL: `init` grants the worker's privileges, and `check`
//! accepts named warnings.

use std::io::{BufRead as _, BufReader};

use serde_json::{Value, json};

use crate::support::findings::{apply_fixes, findings, names};
use crate::support::pruning::EAGER;
use crate::support::security::with_roles;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::{eventually, worker};

fn init(env: &TestEnv, arguments: &[&str]) -> Value {
    let output = env.run_ok(&[&["init", "--json", "--wait", "100"], arguments].concat());
    output.json()
}

/// Returns the role's privileges on tables, as the server lists them.
fn table_privileges(env: &mut TestEnv, role: &str) -> Vec<String> {
    let sql =
        "SELECT c.relname || ' ' || string_agg(a.privilege_type, ',' ORDER BY a.privilege_type)
               FROM pg_class c, aclexplode(c.relacl) a WHERE pg_get_userbyid(a.grantee)::text = $1
               GROUP BY c.relname ORDER BY c.relname";
    let rows = env.client.query(sql, &[&role]).unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

#[track_caller]
fn assert_may_run(env: &mut TestEnv, role: &str) {
    env.log_in_as(role);
    let found = findings(env, &["--for", "run"]);
    let lacks = [
        "privileges",
        "role_replication",
        "row_security",
        "unseen_pollers",
    ];
    assert!(
        lacks.iter().all(|name| !names(&found).contains(name)),
        "{found:#?}"
    );
}

#[apply(test)]
fn init_grants_the_worker_exactly_what_the_configuration_needs() {
    let mut env = TestEnv::new();
    let role = with_roles(&mut env, "LOGIN REPLICATION");
    env.assert_usage_error(
        &["init", "--worker-role", "no one"],
        &["\"no one\" does not exist"],
    );
    let report = init(&env, &["--worker-role", &role]);
    env.create_observer();
    assert_eq!(report["worker_role"]["missing"], json!([]), "{report:#}");
    assert_eq!(report["database"], env.database);
    // The manual lists the same privileges.
    let owner = env.settings.url.clone();
    let by_hand = env.log_in_as_tailer();
    env.configure(set().url(owner));
    assert_eq!(
        table_privileges(&mut env, &role),
        table_privileges(&mut env, &by_hand)
    );
    let sees_keys = format!(
        "SELECT has_column_privilege(oid, 'outbox_tailer.not_streamed', 'event_key', 'SELECT') FROM pg_roles WHERE rolname = $r${role}$r$"
    );
    assert!(!env.value::<bool>(&sees_keys));
    assert_eq!(
        init(&env, &["--worker-role", &role])["worker_role"]["granted"],
        json!([])
    );
    env.log_in_as(&role);
    assert_eq!(init(&env, &[])["created"], false);
    env.start_and_deliver(3).stop();
}

#[apply(test)]
fn a_worker_that_connects_as_the_owner_despite_worker_role_gets_a_note() {
    let mut env = TestEnv::new();
    let role = with_roles(&mut env, "LOGIN REPLICATION");
    let owner = format!("owner_{}", env.database);
    env.configure(set().postgres(format!("worker_role = '{role}'")));
    env.init();
    let is_noted = |env: &TestEnv| env.run(&["check"]).stdout.contains("note  worker_as_owner");
    assert!(is_noted(&env));
    // While a worker runs, its role decides, and not that of `check`.
    for (of_worker, of_check, expected) in [(&owner, &role, true), (&role, &owner, false)] {
        env.log_in_as(of_worker);
        let mut worker = env.start_streaming();
        let lines = worker.logged("postgres.worker_role");
        assert_eq!(lines.iter().any(|line| line["level"] == "INFO"), expected);
        env.log_in_as(of_check);
        assert_eq!(is_noted(&env), expected);
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
fn a_later_init_grants_what_new_settings_need() {
    let mut env = crate::support::pruning::calm();
    env.exempt(EVENTS, "the rows are pruned");
    let role = with_roles(&mut env, "LOGIN REPLICATION");
    env.configure(set().postgres(format!("worker_role = '{role}'")));
    init(&env, &[]);
    env.settings.worker = format!("{EAGER}\n[verify]\ninterval = '1s'\n[prune]\nretention = '1h'");
    crate::support::unpublishable::configure_on_poison(&mut env, "park_key");
    let before = table_privileges(&mut env, &role);
    let dry = env.run_ok(&["init", "--dry-run"]).stdout;
    assert!(
        dry.contains(&format!("ON public.outbox_event TO \"{role}\";")),
        "{dry}"
    );
    assert_eq!(table_privileges(&mut env, &role), before);

    init(&env, &[]);
    assert!(table_privileges(&mut env, &role).contains(&"outbox_event DELETE,SELECT".to_owned()));
    assert_may_run(&mut env, &role);
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    let compared = "SELECT coalesce(max(compared_events), 0) FROM outbox_tailer.verification";
    eventually("the events are verified", || {
        (env.value::<i64>(compared) >= 5).then_some(())
    });
    worker.stop();
}

#[apply(test)]
#[before_release]
fn init_says_what_the_owner_cannot_grant() {
    let mut env = TestEnv::new();
    let role = with_roles(&mut env, "LOGIN");
    let name = env.database.clone();
    env.sql(&format!(
        "REVOKE CONNECT ON DATABASE {name} FROM PUBLIC; GRANT CONNECT ON DATABASE {name} TO owner_{name};
         ALTER TABLE outbox_event ENABLE ROW LEVEL SECURITY"
    ));
    env.configure(set().worker("[prune]\nretention = '1h'"));
    let report = init(&env, &["--worker-role", &role]);
    let missing = report["worker_role"]["missing"].as_array().unwrap();
    let expected = ["privileges", "role_replication", "row_security"];
    assert_eq!(names(missing), expected.into());
    assert!(
        !report["worker_role"]["granted"]
            .to_string()
            .contains("CONNECT"),
        "{report:#}"
    );
    let text = env.run_ok(&["init", "--worker-role", &role]).stdout;
    assert!(
        text.contains(&format!("ALTER ROLE \"{role}\" REPLICATION;")),
        "{text}"
    );

    apply_fixes(&env.postgres.url(&name), missing, &expected);
    assert_eq!(
        init(&env, &["--worker-role", &role])["worker_role"]["missing"],
        json!([])
    );
    assert_may_run(&mut env, &role);
}

#[apply(test)]
#[before_release]
fn cutover_grants_the_privileges_before_it_waits_for_the_pollers() {
    let mut env = TestEnv::new();
    env.exempt(POSITIONS, "nothing is streamed");
    env.exempt(EVENTS, "the pollers have not delivered them");
    env.sql("ALTER TABLE outbox_event ADD published_at timestamptz");
    env.insert(1, 5);
    let role = with_roles(&mut env, "LOGIN REPLICATION");
    env.assert_usage_error(&["cutover", "--worker-role", "no one"], &["does not exist"]);
    let arguments = ["cutover", "--wait", "100", "--worker-role", &role];
    let plan = env
        .run_ok(&[&arguments[..], &["--dry-run"]].concat())
        .stdout;
    assert!(plan.contains("GRANT SELECT (published_at) ON"), "{plan}");
    let mut cutover = worker::spawn(&env.config, &arguments);
    let mut lines = BufReader::new(cutover.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("5 events are still to be delivered")));
    cutover.kill().unwrap();
    cutover.wait().unwrap();
    assert!(
        table_privileges(&mut env, &role)
            .iter()
            .all(|on| !on.starts_with("outbox_event"))
    );
    assert_may_run(&mut env, &role);
}

#[apply(test)]
#[before_release]
fn check_accepts_named_warnings_and_still_shows_them() {
    let mut env = TestEnv::new();
    env.assert_usage_error(
        &["check", "--accept", "wal_unlimted"],
        &["wal_unlimted", "wal_unlimited"],
    );
    env.assert_usage_error(
        &["check", "--accept", "not_set_up"],
        &["fault, which cannot be accepted"],
    );
    env.init();
    let all = [
        "check",
        "--accept",
        "wal_unlimited,replication_factor",
        "--accept",
        "publication_younger_than_slot",
    ];
    let text = eventually("check passes", || {
        Some(env.run(&all)).filter(|output| output.code == Some(0))
    })
    .stdout;
    assert!(
        text.contains("warning  wal_unlimited (accepted)\n") && text.ends_with(" accepted)\n"),
        "{text}"
    );
    let some = eventually("check warns", || {
        Some(env.run(&["check", "--json", "--accept", "wal_unlimited"]))
            .filter(|output| output.code == Some(6))
    });
    let report = some.json();
    let mut found = report["findings"].as_array().unwrap().clone();
    found.retain(|finding| finding["accepted"] == true);
    assert_eq!(names(&found), ["wal_unlimited"].into());
    // A missing configured topic is a fault with the name of a warning.
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}.none'\n",
        env.database
    )));
    let fault = env.run(&["check", "--accept", "topic_missing"]);
    assert!(
        fault.code == Some(3) && fault.stdout.contains("FAULT  topic_missing\n"),
        "{fault:#?}"
    );
}

#[apply(test)]
#[before_release]
fn a_slot_name_that_another_database_has_is_explained_before_and_by_init() {
    let mut first = TestEnv::new();
    first.init();
    let mut env = TestEnv::new();
    env.slot.clone_from(&first.slot);
    env.write_config();
    let suggested = format!("outbox_tailer_{}", env.database);
    let says = [
        "all databases of a server share the slot names",
        &first.database,
        &suggested,
    ];
    let mut faults = findings(&env, &[]);
    faults.retain(|finding| finding["severity"] == "fault");
    assert_eq!(names(&faults), ["slot_kind"].into());
    assert!(
        says.iter().all(|text| faults[0].to_string().contains(text)),
        "{faults:#?}"
    );
    env.assert_usage_error(&["init"], &says);

    env.slot = suggested;
    env.write_config();
    env.init();
    let mut worker = env.start_streaming();
    let status: Value = serde_json::from_str(&worker.get("/status.json").1).unwrap();
    assert_eq!(status["database"], env.database);
    worker.stop();
}
