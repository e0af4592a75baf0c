//! Tests that the grants which `check` suggests are sufficient: a new role with exactly those can
//! run each command.

mod owners;
mod worker_role;

use std::io::{BufRead, BufReader};

use crate::support::findings::{apply_fixes, findings, fix_of, grant_passes, names};
use crate::support::pruning::{EAGER, prune, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::worker::{self, CommandOutput};
use crate::support::{eventually, servers};

/// The names of all findings about privileges.
const PRIVILEGE_FINDINGS: &[&str] = &[
    "privileges",
    "privileges_after_init",
    "ownership",
    "row_security",
    "role_replication",
];

/// Returns a locked-down environment: the outbox is in its own schema, its owner is not a
/// superuser, and TEMPORARY is revoked from PUBLIC.
fn locked_down(columns: &str, topic: &[(&str, &str)]) -> TestEnv {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        topic,
    );
    let name = env.database.clone();
    let topic = env.topic.name.clone();
    env.sql(&format!(
        "CREATE ROLE owner_{name}; CREATE SCHEMA \"The Shop\" AUTHORIZATION owner_{name};
         ALTER TABLE outbox_event {columns} OWNER TO owner_{name};
         ALTER TABLE outbox_event SET SCHEMA \"The Shop\"; SET search_path = \"The Shop\";
         REVOKE TEMPORARY ON DATABASE {name} FROM PUBLIC"
    ));
    env.configure(
        set()
            .outbox(format!(
                "[[outbox]]\ntable = '\"The Shop\".outbox_event'\ntopic = '{topic}'\n"
            ))
            .worker(EAGER),
    );
    env
}

/// Creates a role and makes later commands log in as that role.
fn role(env: &mut TestEnv, name: &str) -> String {
    let role = format!("{name}_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN"));
    env.log_in_as(&role);
    role
}

/// Creates a role and applies the fixes that a single run of `check --for command` suggests.
fn role_granted_for(env: &mut TestEnv, name: &str, command: &str) -> String {
    let role = role(env, name);
    let found = findings(env, &["--for", command]);
    let lacks = found.iter().find(|found| found["name"] == "privileges");
    let fix = fix_of(lacks.unwrap_or_else(|| panic!("{command}: {found:#?}")));
    assert_eq!(
        fix.starts_with("/* log in as the table's owner"),
        names(&found).contains("ownership"),
        "{fix}"
    );
    apply_fixes(&env.postgres.url(&env.database), &found, PRIVILEGE_FINDINGS);
    assert!(!env.value::<bool>(&format!(
        "SELECT rolsuper FROM pg_roles WHERE rolname = '{role}'"
    )));
    role
}

fn does(env: &TestEnv, arguments: &[&str], expected: &str) -> CommandOutput {
    let output = env.run_ok(arguments);
    assert!(
        output.stdout.contains(expected),
        "{arguments:?} does not say {expected:?}: {output:#?}"
    );
    output
}

#[apply(test)]
fn the_suggested_grants_suffice_to_set_up_publish_and_clean_up() {
    let mut env = locked_down("", &[("max.message.bytes", "10000")]);
    env.exempt(EVENTS, "an event from before the slot is published, too");
    env.insert(1, 1);
    let maker = role_granted_for(&mut env, "makes", "init");
    does(
        &env,
        &["init", "--from-now", "--wait", "100"],
        "created replication slot",
    );

    role_granted_for(&mut env, "works", "run");
    let mut worker = env.start_streaming();
    env.insert(2, 100);
    env.topic.wait_for_count(100);
    watermark_passed(&mut env);

    role_granted_for(&mut env, "fills", "backfill");
    does(&env, &["backfill", "--key", "2"], "100");
    does(&env, &["backfill", "--not-streamed"], "1");
    env.topic.wait_for_count(201);

    role_granted_for(&mut env, "prunes", "prune");
    grant_passes(&mut env);
    assert!(prune(&env, &[]).stdout.starts_with("deleted 10"));

    let large = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
                 VALUES (7, 1, 'x', to_jsonb(repeat('x', 20000))) RETURNING event_id::text";
    let id: String = env.value(large);
    worker.wait_for_refusal("poison");
    role_granted_for(&mut env, "skips", "skip");
    eventually("the refusal is on record", || {
        (env.run(&["skip", &id]).code == Some(0)).then_some(())
    });
    worker.wait_for_session(2);
    worker.stop();

    // A worker that prunes needs additional privileges.
    env.settings
        .outbox
        .insert_str(0, "[prune]\nretention = '1s'\n");
    env.insert(3, 50);
    role_granted_for(&mut env, "works_and_prunes", "run");
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    eventually("it prunes", || {
        (env.value::<i64>("SELECT count(*) FROM outbox_event WHERE order_id = 3") == 0)
            .then_some(())
    });
    worker.stop();
    env.log_in_as(&maker);
    env.wait_slot_released();
    let slot = env.slot.clone();
    does(&env, &["drop", "--give-up-undelivered", &slot], "");
}

#[apply(test)]
fn the_suggested_grants_suffice_to_resume_after_a_gap() {
    let mut env = locked_down("", &[]);
    env.exempt(POSITIONS, "the slot is recreated and advanced manually");
    env.exempt(EVENTS, "some events are abandoned");
    role_granted_for(&mut env, "makes", "init");
    does(&env, &["init", "--wait", "100"], "created replication slot");
    env.insert(1, 10);
    env.drop_slot();
    role_granted_for(&mut env, "recovers", "recover");
    does(&env, &["recover"], "published 10 events");

    let publication = env.publication.clone();
    env.sql(&format!("DROP PUBLICATION {publication}"));
    role_granted_for(&mut env, "recovers_more", "recover");
    does(&env, &["recover"], "created replication slot");

    env.insert(1, 3);
    let advance = format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())",
        env.slot
    );
    env.sql(&advance);
    role_granted_for(&mut env, "accepts", "cutover");
    does(&env, &["accept-gap"], "accepted");
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    does(&env, &["handover", "--seal"], "");
    worker.kill();
    env.wait_slot_released();
    does(&env, &["handover", "--accept"], "");
}

#[apply(test)]
fn the_suggested_grants_suffice_for_cutover_and_handback() {
    let mut env = locked_down("ADD published_at timestamptz,", &[]);
    env.exempt(POSITIONS, "the slot is recreated");
    env.exempt(
        EVENTS,
        "the slot begins before the last events of the pollers",
    );
    env.insert(1, 20);
    role_granted_for(&mut env, "takes", "cutover");
    does(
        &env,
        &["cutover", "--drain", "--wait", "100"],
        "delivered 20 events",
    );
    env.insert(1, 5);
    env.drop_slot();
    role_granted_for(&mut env, "recovers", "recover");
    does(&env, &["recover"], "published 5 events");
    // This role is not the one that created the trigger.
    role_granted_for(&mut env, "returns", "cutover");
    let mut worker = env.start_streaming();
    does(&env, &["handback", "--wait", "100"], "");
    worker.stop();
}

#[apply(test)]
fn a_missing_privilege_on_the_ownership_column_is_reported() {
    let mut env = locked_down("ADD published_at timestamptz,", &[]);
    env.exempt(POSITIONS, "nothing is streamed");
    env.exempt(EVENTS, "the pollers have not delivered them");
    env.insert(1, 5);
    let mut cutover = worker::spawn(&env.config, &["cutover"]);
    let mut message = BufReader::new(cutover.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    if !message.any(|line| line.starts_with("5 events are still to be delivered")) {
        panic!("{:#?}", worker::finish(cutover));
    }
    cutover.kill().unwrap();
    cutover.wait().unwrap();
    role_granted_for(&mut env, "works", "run");
    let found = findings(&env, &["--for", "run"]);
    assert!(names(&found).contains("unseen_pollers"), "{found:#?}");
    apply_fixes(
        &env.postgres.url(&env.database),
        &found,
        &["unseen_pollers"],
    );
    let found = findings(&env, &["--for", "run"]);
    assert!(!names(&found).contains("unseen_pollers"), "{found:#?}");
}

#[apply(test)]
fn before_init_the_grants_for_afterwards_are_listed() {
    let mut env = locked_down("", &[]);
    role(&mut env, "works");
    let found = findings(&env, &["--for", "run"]);
    let later = found
        .iter()
        .find(|finding| finding["name"] == "privileges_after_init")
        .unwrap()
        .clone();
    let grants = fix_of(&later);
    for grant in [
        "GRANT USAGE ON SCHEMA outbox_tailer TO",
        "GRANT SELECT, UPDATE ON outbox_tailer.ownership, outbox_tailer.position TO",
    ] {
        assert!(grants.contains(grant), "{grants}");
    }
    env.configure(set().url(env.postgres.url(&env.database)));
    env.init();
    apply_fixes(&env.postgres.url(&env.database), &found, PRIVILEGE_FINDINGS);
    let worker = format!("works_{}", env.database);
    env.log_in_as(&worker);
    let mut worker = env.start_streaming();
    worker.stop();
}

#[apply(test)]
fn role_attributes_and_ownership_have_their_own_fixes() {
    let mut env = locked_down("ENABLE ROW LEVEL SECURITY,", &[]);
    let role = role(&mut env, "tries");
    env.sql("ALTER TABLE outbox_event OWNER TO postgres");
    let found = findings(&env, &["--for", "init"]);
    let fix = |name: &str| {
        let finding = found.iter().find(|finding| finding["name"] == name);
        fix_of(finding.unwrap_or_else(|| panic!("{name}: {found:#?}")))
    };
    assert!(fix("role_replication").starts_with(&format!("ALTER ROLE \"{role}\" REPLICATION;")));
    assert!(fix("row_security").starts_with(&format!("ALTER ROLE \"{role}\" BYPASSRLS;")));
    // The fix must not make the role a member of a superuser.
    let owner = fix("ownership");
    assert!(
        owner.contains("log in as postgres, or")
            && owner.contains(&format!("OWNER TO \"{role}\";")),
        "{owner}"
    );
}

#[apply(test)]
fn verify_fails_rather_than_miss_the_rows_that_a_policy_hides() {
    let mut env = locked_down("", &[]);
    env.init();
    role_granted_for(&mut env, "verifies", "verify");
    env.sql("ALTER TABLE outbox_event ENABLE ROW LEVEL SECURITY");
    env.assert_usage_error(&["verify"], &["row-level security exempts", "BYPASSRLS"]);
}

#[apply(test)]
fn a_reader_sees_no_payload_and_is_told_the_grant_that_it_lacks() {
    let mut env = locked_down("", &[]);
    env.init();
    let role = role_granted_for(&mut env, "verifies", "verify");
    let sees_payloads = format!(
        "SELECT has_column_privilege('{role}', 'outbox_tailer.set_aside', 'message', 'SELECT')"
    );
    assert!(!env.value::<bool>(&sees_payloads));
    env.sql(&format!("REVOKE SELECT ON outbox_tailer.skip FROM {role}"));
    let grant = format!(r#"GRANT SELECT ON outbox_tailer.skip TO "{role}";"#);
    env.assert_usage_error(&["verify"], &[&grant]);
}

#[apply(test)]
fn recover_as_the_workers_role_publishes_nothing() {
    let mut env = TestEnv::new();
    env.init();
    env.insert(1, 3);
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    let role = env.log_in_as_tailer();
    env.sql(&format!(
        "GRANT SELECT ON outbox_event, outbox_tailer.not_streamed, outbox_tailer.released_row TO {role}"
    ));
    env.assert_usage_error(&["recover"], &["lacks these privileges"]);
    assert_eq!(env.topic.count(), 0);
    env.log_in_as("postgres");
    env.run_ok(&["recover", "--wait", "100"]);
    env.wait_delivered();
}

/// Each role could do the command's first steps, and would fail only at a later one.
#[apply(test)]
fn a_command_that_lacks_a_privilege_changes_nothing() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "an event from before the slot is not published");
    env.configure(set().worker(EAGER));
    env.insert(1, 1);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.insert(2, 3);
    watermark_passed(&mut env);
    worker.stop();
    let role = role(&mut env, "almost");
    env.sql(&format!(
        "GRANT USAGE ON SCHEMA outbox_tailer TO {role}; GRANT SELECT, DELETE ON outbox_event TO {role};
         GRANT SELECT ON ALL TABLES IN SCHEMA outbox_tailer TO {role}"
    ));
    let lacks = ["lacks these privileges", "outbox_tailer.audit"];
    env.assert_usage_error(&["prune", "--retention", "0s"], &lacks);
    env.assert_usage_error(&["handover", "--seal"], &lacks);
    env.sql(&format!(
        "GRANT INSERT, UPDATE ON outbox_tailer.audit TO {role}"
    ));
    let lacks = ["DELETE ON outbox_tailer.not_streamed"];
    env.assert_usage_error(&["backfill", "--not-streamed"], &lacks);
    env.sql(&format!(
        "ALTER ROLE {role} REPLICATION; GRANT UPDATE ON outbox_tailer.position TO {role}"
    ));
    env.wait_slot_released();
    let slot = env.slot.clone();
    env.assert_usage_error(&["drop", "--give-up-undelivered", &slot], &["lacks these"]);
    env.assert_usage_error(&["init", "--start-over", "--from-now"], &["lacks these"]);
    env.sql("CREATE TABLE second (LIKE outbox_event INCLUDING ALL)");
    let entry = |table| {
        format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    let both = entry("outbox_event") + &entry("second");
    env.sql(&format!("GRANT SELECT ON second TO {role}"));
    env.configure(set().outbox(both));
    let lacks = ["lacks these", "TABLE public.second is owned by postgres"];
    env.assert_usage_error(&["init"], &lacks);
    env.configure(set().outbox(""));
    assert_eq!(env.value::<i64>("SELECT count(*) FROM outbox_event"), 4);
    assert_eq!(env.topic.count(), 3);
    env.log_in_as("postgres");
}
