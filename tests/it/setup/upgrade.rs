//! The upgrade of a schema in which an earlier release has created only what it needed.

use std::time::Duration;

use crate::support::eventually;
use crate::support::findings::finding;
use crate::support::pruning::{calm, prune, stored, watermark_passed};
use crate::support::released::{self, missing as no_release};
use crate::support::settings::set;
use crate::support::test_env::{Invariant, Load, TestEnv};
use crate::support::worker::with_program;

const EARLIER: &str = "schema outbox_tailer is that of an earlier release";

/// The statements that lead back to each earlier shape: those of 1b62d7af without and with
/// `on_poison`, those of 5ee84c2c and 81b2427 with `verify.interval`, and that of 74be0b0.
const SHAPES: [&[&str]; 5] = [
    &[NO_SET_ASIDE],
    &["TRUNCATE outbox_tailer.schema_version; INSERT INTO outbox_tailer.schema_version VALUES (3)"],
    &[NO_GRANT],
    &[NO_GRANT, NO_KEYS],
    &[NO_SET_ASIDE, NO_KEYS, NO_VERIFICATION],
];
const NO_SET_ASIDE: &str = "DROP TABLE outbox_tailer.set_aside; TRUNCATE outbox_tailer.schema_version; INSERT INTO outbox_tailer.schema_version VALUES (2)";
const NO_GRANT: &str = "REVOKE SELECT ON outbox_tailer.unverified FROM PUBLIC";
const NO_KEYS: &str = "ALTER TABLE outbox_tailer.not_streamed DROP event_key, DROP content, ADD PRIMARY KEY (slot, table_oid, event_id)";
const NO_VERIFICATION: &str = "DROP TABLE outbox_tailer.verification, outbox_tailer.unverified";

/// Lists the columns, indexes, owners and privileges.
fn shape(env: &mut TestEnv) -> Vec<String> {
    env.texts(
        "SELECT concat_ws(' ', relname, relowner::regrole, attname, atttypid::regtype, attnotnull, attacl,
                          coalesce(relacl, acldefault('r', relowner)))
         FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
         WHERE relnamespace = 'outbox_tailer'::regnamespace
         UNION ALL SELECT max(version)::text FROM outbox_tailer.schema_version ORDER BY 1",
    )
}

/// Lists the transaction of each stored row, which dates it.
fn writers(env: &mut TestEnv) -> Vec<String> {
    let of = |table| format!("SELECT '{table} ' || xmin FROM outbox_tailer.{table}");
    let tables = ["position", "audit", "not_streamed", "watermark"];
    env.texts(&(tables.map(of).join(" UNION ALL ") + " ORDER BY 1"))
}

#[apply(test)]
fn init_gives_every_earlier_schema_the_same_shape_and_rewrites_no_row() {
    let mut env = TestEnv::new();
    let owner = format!("owner_{}", env.database);
    env.sql(&format!(
        "CREATE ROLE {owner} LOGIN REPLICATION; ALTER TABLE outbox_event OWNER TO {owner};
         GRANT CREATE, TEMPORARY ON DATABASE {} TO {owner}",
        env.database
    ));
    env.insert(1, 3);
    env.log_in_as(&owner);
    env.init_with(&["--from-now"]);
    env.log_in_as("postgres");
    let (current, dates) = (shape(&mut env), writers(&mut env));
    for earlier in SHAPES {
        env.sql(&earlier.join(";"));
        env.assert_usage_error(&["prune", "--retention", "1d"], &[EARLIER]);
        let upgraded = env.run_ok(&["init"]).stdout;
        assert!(upgraded.contains("upgraded schema"), "{upgraded}");
        assert_eq!(shape(&mut env), current, "{earlier:?}");
        assert_eq!(writers(&mut env), dates, "{earlier:?}");

        // A database administrator can apply the output of a dry run instead.
        env.sql(&earlier.join(";"));
        let before = shape(&mut env);
        let script = env.run_ok(&["init", "--dry-run"]).stdout;
        assert_eq!(shape(&mut env), before);
        env.sql(&script);
        assert_eq!(shape(&mut env), current, "{earlier:?}");
    }
}

#[apply(test)]
fn a_worker_waits_for_the_upgrade_and_every_command_says_so() {
    let mut env = TestEnv::new();
    env.init();
    env.sql(&SHAPES[4].join(";"));
    env.insert(1, 3);
    let mut worker = env.start();
    worker.wait_for_log(EARLIER);
    let (code, body) = worker.get("/readyz");
    assert!(code == 503 && body.contains(EARLIER), "{code}: {body}");
    let status = env.run(&["status"]).stdout;
    assert!(status.contains(EARLIER), "{status}");
    let found = finding(&env, "run", "schema_version").unwrap().to_string();
    assert!(found.contains(EARLIER), "{found}");
    for command in [
        "accept-gap",
        "backfill --key 1",
        "drop",
        "handback",
        "handover --seal",
        "init --accept-lost-topic orders",
        "locate 1",
        "parked",
        "peek",
        "recover",
        "repair",
        "skip 1 --reason test",
        "unverified",
        "verify",
    ] {
        let arguments = Vec::from_iter(command.split(' '));
        env.assert_usage_error(&arguments, &[EARLIER, "outbox-tailer init"]);
    }

    // An `init` with a wrong configuration changes nothing.
    let outbox = format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\n",
        env.topic.name
    );
    env.configure(set().outbox(format!("{outbox}key = 'missing'")));
    env.assert_usage_error(&["init"], &["missing"]);
    env.configure(set().outbox(""));

    env.run_ok(&["init"]);
    assert_eq!(env.wait_delivered().0.len(), 3);
    worker.stop();
}

#[apply(test)]
fn a_slot_without_a_stream_is_not_sent_to_init_for_an_upgrade() {
    let mut env = TestEnv::new();
    assert!(env.run_ok(&["repair"]).stdout.contains("nothing to repair"));
    env.init();
    env.run_ok(&["drop"]);
    env.sql(NO_SET_ASIDE);
    // A waiting worker would stream as soon as `init` has created a slot, even beside pollers.
    let run = env.assert_usage_error(&["run"], &[]);
    assert!(!run.stderr.contains(EARLIER), "{run:#?}");
    let found = finding(&env, "cutover", "not_set_up").unwrap().to_string();
    assert!(found.contains("outbox-tailer cutover"), "{found}");
}

#[apply(test)]
fn roles_that_were_granted_by_hand_keep_working_and_only_workers_read_set_aside() {
    let mut env = calm();
    env.init();
    let tailer = env.log_in_as_tailer();
    let pruner = format!("pruner_{}", env.database);
    env.sql(NO_SET_ASIDE);
    env.sql(&format!(
        "CREATE ROLE {pruner} LOGIN; GRANT USAGE ON SCHEMA outbox_tailer TO {pruner};
         GRANT SELECT ON ALL TABLES IN SCHEMA outbox_tailer TO {pruner};
         GRANT INSERT ON outbox_tailer.audit TO {pruner}; GRANT SELECT, DELETE ON outbox_event TO {pruner};
         GRANT INSERT, UPDATE ON outbox_tailer.verification TO {pruner};
         GRANT INSERT, UPDATE, DELETE ON outbox_tailer.unverified TO {pruner}"
    ));
    env.assert_usage_error(&["init"], &["could not upgrade", "as role postgres"]);
    env.log_in_as("postgres");
    env.run_ok(&["init"]);
    let may_read = |role| {
        format!("SELECT has_any_column_privilege('{role}', 'outbox_tailer.set_aside', 'SELECT')")
    };
    assert!(env.value::<bool>(&may_read(&tailer)));
    assert!(!env.value::<bool>(&may_read(&pruner)));

    env.log_in_as(&tailer);
    let mut worker = env.start_and_deliver(3);
    watermark_passed(&mut env);
    env.log_in_as(&pruner);
    for purpose in ["prune", "verify", "skip"] {
        assert_eq!(finding(&env, purpose, "privileges"), None);
    }
    env.run_ok(&["verify"]);
    env.run_ok(&["parked"]);
    env.run_ok(&["status"]);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();

    // Once the table has a row, a role that cannot see it must not prune.
    env.sql(
        "INSERT INTO outbox_tailer.set_aside (slot, table_oid, event_id, commit_lsn, ordinal, committed_at, way, bytes)
         SELECT slot, 'outbox_event', '1', '0/1', 0, now(), 'parked', 1 FROM outbox_tailer.position",
    );
    env.assert_usage_error(
        &["prune", "--retention", "0s"],
        &["SELECT ON outbox_tailer.set_aside"],
    );
}

#[apply(test)]
fn a_halted_installation_is_upgraded_and_then_recovered() {
    let mut env = TestEnv::new();
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is created before the new position is stored",
    );
    env.init();
    env.insert(1, 3);
    env.drop_slot();
    env.sql(NO_SET_ASIDE);
    env.assert_usage_error(&["recover"], &[EARLIER]);
    let init = env.run(&["init"]);
    assert!(init.stdout.contains("upgraded schema"), "{init:#?}");
    assert!(init.stderr.contains("outbox-tailer recover"), "{init:#?}");
    env.run_ok(&["recover"]);
    assert_eq!(env.wait_delivered().0.len(), 3);
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn an_upgrade_from_1b62d7af_under_writes_loses_and_repeats_nothing() {
    let mut env = TestEnv::new();
    env.configure(set().kafka("delivery = 'exactly_once'"));
    let release = released::program("1b62d7af").unwrap();
    let tailer = format!("tailer_{}", env.database);
    env.sql(&format!("CREATE ROLE {tailer} LOGIN REPLICATION"));
    let mut earlier = with_program(release, || {
        env.init_with(&["--worker-role", &tailer]);
        env.log_in_as(&tailer);
        env.start_streaming()
    });
    let load = Load::start(&env, 3, Duration::from_millis(5));
    let events_flow = |env: &TestEnv| {
        let before = env.topic.count();
        eventually("events flow", || (env.topic.count() > before).then_some(()));
    };
    let mut worker = env.start();
    worker.wait_for_log(EARLIER);
    events_flow(&env);

    env.log_in_as("postgres");
    env.run_ok(&["init"]);
    worker.wait_for_log("this is a standby worker");
    worker.stop();
    // The earlier worker reads the new table from its next connection on.
    earlier.signal("HUP");
    earlier.wait_for_session(2);
    events_flow(&env);

    env.log_in_as(&tailer);
    let mut worker = env.start();
    earlier.stop();
    worker.wait_until_streaming();
    events_flow(&env);
    load.stop();
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    worker.stop();
}
