//! The advice after `init` was run by the wrong role, or in the wrong database.

use crate::support::findings::{apply_fixes, findings, names};
use crate::support::outboxes;
use crate::support::security::with_roles;
use crate::support::settings::set;
use crate::support::test_env::TestEnv;

#[track_caller]
fn assert_lacks_nothing(env: &TestEnv, command: &str) {
    let found = findings(env, &["--for", command]);
    let lacks = ["privileges", "ownership"].into();
    assert!(names(&found).is_disjoint(&lacks), "{found:#?}");
}

/// Runs the statements that `check` prints for the fault `ownership`.
fn transfer(env: &TestEnv) {
    let found = findings(env, &["--for", "init"]);
    apply_fixes(&env.postgres.url(&env.database), &found, &["ownership"]);
    assert_lacks_nothing(env, "cutover");
}

#[apply(test)]
fn after_init_by_a_superuser_each_command_shows_the_owner_how_to_take_over() {
    let mut env = TestEnv::new();
    let owner = format!("owner_{}", env.database);
    let role = with_roles(&mut env, "LOGIN REPLICATION");
    env.log_in_as("postgres");
    env.init_with(&["--worker-role", &role]);
    env.log_in_as(&role);
    assert_lacks_nothing(&env, "run");
    let mut worker = env.start_and_deliver(1);

    env.log_in_as(&owner);
    let alter = format!("ALTER SCHEMA outbox_tailer OWNER TO \"{owner}\";");
    let commands = "init,run,check,status,peek,verify,locate 1,unverified,parked,skip 1,repair,backfill,\
                    prune,recover,accept-gap,cutover,handback,handover --seal,drop";
    let mut unhelpful = Vec::new();
    for command in commands.split(',') {
        let output = env.run_retrying_timeouts(&Vec::from_iter(command.split(' ')));
        let text = output.stdout + &output.stderr;
        let helps = text.contains("owned by postgres") && text.contains(&alter);
        if output.code == Some(0) || !helps || text.contains("connect as") {
            unhelpful.push((command, text));
        }
    }
    assert!(unhelpful.is_empty(), "{unhelpful:#?}");

    transfer(&env);
    env.insert(2, 3);
    env.wait_delivered();
    env.configure(set().worker("[verify]\ninterval = '1h'"));
    let init = env.run_ok(&["init", "--json", "--worker-role", &role]);
    assert_eq!(init.json()["worker_role"]["missing"], serde_json::json!([]));

    // The publication keeps its owner until a table is added.
    env.sql(&format!(
        "CREATE TABLE second (LIKE outbox_event INCLUDING ALL); ALTER TABLE second OWNER TO {owner}"
    ));
    let entry = |table| {
        format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    let both = entry("outbox_event") + &entry("second");
    worker.stop();
    env.configure(set().outbox(&both));
    let says = [
        "owned by postgres",
        "ALTER PUBLICATION",
        "a worker with the previous [[outbox]] entries",
    ];
    env.assert_usage_error(&["init"], &says);
    transfer(&env);
    env.configure(set().outbox(""));
    env.start_and_deliver(1).stop();
    env.configure(set().outbox(both));
    env.run_ok(&["init", "--wait", "100"]);

    // With an outdated configuration, `init` would remove the table again.
    env.configure(set().outbox(""));
    let halt = env.start().wait_for_halt().to_string();
    assert!(halt.contains("restart the worker; otherwise run"), "{halt}");
}

#[apply(test)]
fn an_owner_with_grants_hears_of_ownership_only_once_they_do_not_suffice() {
    let mut env = TestEnv::new();
    env.init();
    let owner = format!("owner_{}", env.database);
    let role = with_roles(&mut env, "LOGIN REPLICATION");
    env.sql(&format!(
        "GRANT USAGE ON SCHEMA outbox_tailer TO {owner}; GRANT ALL ON ALL TABLES IN SCHEMA outbox_tailer TO {owner}"
    ));
    assert_lacks_nothing(&env, "init");
    assert!(!env.run_ok(&["init"]).stdout.contains("OWNER TO"));
    let granting = env.run_ok(&["init", "--worker-role", &role]).stdout;
    assert!(granting.contains("OWNER TO"), "{granting}");
}

#[apply(test)]
fn a_transfer_locks_no_ordinary_role_out() {
    let mut env = TestEnv::new();
    let first = format!("owner_{}", env.database);
    let second = with_roles(&mut env, "LOGIN REPLICATION");
    env.init();
    env.sql(&format!(
        "ALTER TABLE outbox_event OWNER TO \"{second}\";
         CREATE PUBLICATION other_service; ALTER PUBLICATION other_service OWNER TO {first}"
    ));
    env.log_in_as(&second);
    let real_owner = format!("owned by {first}");
    let text =
        env.assert_usage_error(&["init"], &[&real_owner]).stderr + &env.run(&["check"]).stdout;
    assert!(
        text.contains("GRANT USAGE") && !text.contains("OWNER TO"),
        "{text}"
    );

    env.sql("DROP PUBLICATION other_service");
    transfer(&env);
    env.run_ok(&["init"]);
    env.log_in_as(&first);
    assert_lacks_nothing(&env, "run");
}

#[apply(test)]
fn the_workers_role_is_sent_to_the_owner_and_offered_no_privileges() {
    let mut env = TestEnv::new();
    let log_in = format!("connect as owner_{}", env.database);
    let role = with_roles(&mut env, "LOGIN REPLICATION");
    env.log_in_as(&role);
    env.sql("ALTER TABLE outbox_event ADD published_at timestamptz");
    let cutover = env.assert_usage_error(&["cutover"], &[&log_in]).stderr;
    env.sql("ALTER TABLE outbox_event DROP published_at");
    let unnamed = env.assert_usage_error(&["init"], &[&log_in]).stderr;
    env.configure(set().postgres(format!("worker_role = '{role}'")));
    let named = env.assert_usage_error(&["init"], &[&log_in]).stderr;
    let mut faults = findings(&env, &[]);
    faults.retain(|finding| finding["severity"] == "fault");

    env.log_in_as(&format!("owner_{}", env.database));
    env.init();
    env.log_in_as(&role);
    env.sql(&format!(
        "CREATE TABLE added (LIKE outbox_event INCLUDING ALL); ALTER TABLE added OWNER TO owner_{};
         GRANT SELECT ON added TO \"{role}\"",
        env.database
    ));
    outboxes::configure(&mut env, &["outbox_event", "added"]);
    let later = env.assert_usage_error(&["init"], &[&log_in]).stderr;
    env.configure(set().outbox(""));
    let seal = env
        .assert_usage_error(&["handover", "--seal"], &[&log_in])
        .stderr;
    for text in [cutover, unnamed, named, later, seal, format!("{faults:?}")] {
        assert!(text.contains(&log_in) && !text.contains("GRANT"), "{text}");
    }
}

#[apply(test)]
fn in_the_wrong_database_the_table_is_missing_and_no_privilege() {
    let mut env = TestEnv::new();
    with_roles(&mut env, "NOLOGIN");
    let url = env
        .settings
        .url
        .replace(&format!("/{}", env.database), "/postgres");
    env.configure(set().url(url));
    let says = [
        "outbox_event does not exist",
        "\"postgres\" is the wrong database",
    ];
    env.assert_usage_error(&["init"], &says);
    env.assert_usage_error(&["run"], &["names the right database"]);
    assert_lacks_nothing(&env, "init");
}
