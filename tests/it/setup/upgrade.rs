//! The upgrade of an earlier release's schema to version 5. `compat` tests the rows that releases have stored.

use std::time::Duration;

use crate::support::eventually;
use crate::support::findings::finding;
use crate::support::pruning::{calm, prune, stored, watermark_passed};
use crate::support::released::{self, missing as no_release};
use crate::support::schema_4::DOWNGRADE;
use crate::support::settings::set;
use crate::support::test_env::{Invariant, Load, TestEnv};
use crate::support::worker::with_program;

const EARLIER: &str = "schema outbox_tailer is that of an earlier release";

/// The statements that lead from version 4 to each earlier shape: those of 1b62d7af without and with
/// `on_poison`, those of 5ee84c2c and 81b2427 with `verify.interval`, and that of 74be0b0.
const SHAPES: [&[&str]; 6] = [
    &[],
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

fn downgrade(env: &mut TestEnv, more: &[&str]) {
    env.sql(&format!("{DOWNGRADE}; {}", more.join(";")));
}

fn version(env: &mut TestEnv) -> i32 {
    env.value("SELECT max(version) FROM outbox_tailer.schema_version")
}

/// Lists the transactions that date the position row, its primary key, the first audit record and the entries.
fn dates(env: &mut TestEnv) -> Vec<String> {
    env.texts(
        "SELECT xmin::text FROM outbox_tailer.position
         UNION ALL SELECT xmin::text FROM pg_constraint WHERE conrelid = 'outbox_tailer.position'::regclass AND contype = 'p'
         UNION ALL SELECT concat(dated_xid, dated_exactly) FROM outbox_tailer.audit WHERE action = 'init'
         UNION ALL SELECT concat(dated_xid, dated_exactly) FROM outbox_tailer.not_streamed",
    )
}

#[apply(test)]
fn init_gives_every_earlier_schema_the_same_shape_and_keeps_its_dates() {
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
    let (current, dated) = (shape(&mut env), dates(&mut env));
    for earlier in SHAPES {
        downgrade(&mut env, earlier);
        env.assert_usage_error(&["prune", "--retention", "1d"], &[EARLIER]);
        let upgraded = env.run_ok(&["init"]).stdout;
        assert!(upgraded.contains("upgraded schema"), "{upgraded}");
        assert_eq!(shape(&mut env), current, "{earlier:?}");
        // Only the first downgrade leaves the rows with the transactions that wrote them.
        let compared = if earlier.is_empty() { dated.len() } else { 2 };
        assert_eq!(
            dates(&mut env)[..compared],
            dated[..compared],
            "{earlier:?}"
        );

        // A database administrator can apply the output of a dry run instead, even twice.
        downgrade(&mut env, earlier);
        let before = shape(&mut env);
        let script = env.run_ok(&["init", "--dry-run"]).stdout;
        assert_eq!(shape(&mut env), before);
        env.sql(&script);
        env.sql(&script);
        assert_eq!(shape(&mut env), current, "{earlier:?}");
    }
}

#[apply(test)]
fn a_conversion_that_fails_or_is_refused_changes_nothing() {
    let mut env = TestEnv::new();
    env.init();
    downgrade(&mut env, &[]);
    let before = (shape(&mut env), env.inventory());
    let script = env.run_ok(&["init", "--dry-run"]).stdout;

    // Its last step fails.
    env.sql(
        "CREATE FUNCTION fail() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'interrupted'; END $$;
         CREATE EVENT TRIGGER fail ON ddl_command_end WHEN TAG IN ('DROP FUNCTION') EXECUTE FUNCTION fail()",
    );
    assert!(env.run(&["init"]).stderr.contains("interrupted"));
    env.sql("DROP EVENT TRIGGER fail");

    let in_savepoint = env
        .connect()
        .batch_execute(&format!("BEGIN; SAVEPOINT psql; {script}"));
    assert!(format!("{in_savepoint:?}").contains("subtransaction"));
    let schema = include_str!("../../../migrations/worker/schema.sql");
    let applied = env.connect().batch_execute(schema);
    assert!(format!("{applied:?}").contains("run outbox-tailer init"));

    let mut pruner = env.connect();
    let lock = "SELECT pg_advisory_lock(hashtextextended('outbox-tailer prune', 0))";
    pruner.batch_execute(lock).unwrap();
    let refused = env.run(&["init", "--wait", "0"]);
    assert!(
        refused.stderr.contains("nothing was upgraded"),
        "{refused:#?}"
    );
    drop(pruner);

    // The stream is healthy, so its worker must not halt for an `init` that then refuses.
    env.sql("CREATE TABLE second (LIKE outbox_event INCLUDING ALL); INSERT INTO second VALUES (DEFAULT, 1, 1, 'T', '1')");
    let entry = |table| {
        format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    env.configure(set().outbox(entry("outbox_event") + &entry("second")));
    env.assert_usage_error(&["init"], &["--publish-existing"]);
    env.assert_usage_error(&["cutover"], &[EARLIER]);
    let mut writer = env.connect();
    writer
        .batch_execute("BEGIN; LOCK second IN ROW EXCLUSIVE MODE")
        .unwrap();
    let refused = env.run(&["init", "--from-now", "--wait", "0"]);
    assert!(refused.stderr.contains("is locked by"), "{refused:#?}");
    drop(writer);
    assert_eq!((shape(&mut env), env.inventory()), before);

    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    assert_eq!(version(&mut env), 5);
}

#[apply(test)]
fn a_schema_that_other_slots_use_is_upgraded_only_if_they_are_named() {
    let mut env = TestEnv::new();
    env.init();
    let other = "INSERT INTO outbox_tailer.position (slot, system_identifier, timeline, database, publication, descriptor, confirmed_lsn)
                 SELECT 'other', system_identifier, timeline, database, 'other', descriptor, confirmed_lsn FROM outbox_tailer.position";
    downgrade(&mut env, &[other]);
    env.assert_usage_error(
        &["init"],
        &[
            "other replication slots use it: other",
            "init --also-upgrade other",
        ],
    );
    assert_eq!(version(&mut env), 4);
    env.run_ok(&["init", "--also-upgrade", "other"]);
    assert_eq!(version(&mut env), 5);
    env.sql("DELETE FROM outbox_tailer.position WHERE slot = 'other'");
}

#[apply(test)]
fn a_worker_waits_for_the_upgrade_and_every_command_says_so() {
    let mut env = TestEnv::new();
    env.init();
    downgrade(&mut env, SHAPES[5]);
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
    downgrade(&mut env, &[]);
    // A waiting worker would stream as soon as `init` has created a slot, even beside pollers.
    let run = env.assert_usage_error(&["run"], &[]);
    assert!(!run.stderr.contains(EARLIER), "{run:#?}");
    let found = finding(&env, "cutover", "not_set_up").unwrap().to_string();
    assert!(found.contains("outbox-tailer cutover"), "{found}");
}

#[apply(test)]
fn roles_that_were_granted_by_hand_keep_working_and_see_no_more_payloads_than_before() {
    let mut env = calm();
    env.init();
    let [tailer, pruner, monitor] =
        ["tailer", "pruner", "monitor"].map(|name| format!("{name}_{}", env.database));
    downgrade(&mut env, &[NO_SET_ASIDE]);
    env.sql(&format!(
        "CREATE ROLE {tailer} LOGIN REPLICATION; CREATE ROLE {pruner} LOGIN; CREATE ROLE {monitor} LOGIN;
         GRANT USAGE ON SCHEMA outbox_tailer TO {tailer}, {pruner}, {monitor};
         GRANT SELECT ON outbox_tailer.position TO {monitor};
         GRANT SELECT, UPDATE ON outbox_tailer.position, outbox_tailer.ownership TO {tailer};
         GRANT SELECT ON outbox_tailer.schema_version, outbox_tailer.audit TO {tailer};
         GRANT SELECT, INSERT, DELETE ON outbox_tailer.watermark TO {tailer};
         GRANT SELECT ON ALL TABLES IN SCHEMA outbox_tailer TO {pruner};
         GRANT INSERT ON outbox_tailer.audit TO {pruner}; GRANT SELECT, DELETE ON outbox_event TO {pruner};
         GRANT INSERT, UPDATE ON outbox_tailer.verification TO {pruner};
         GRANT INSERT, UPDATE, DELETE ON outbox_tailer.unverified TO {pruner}"
    ));
    env.log_in_as(&tailer);
    env.assert_usage_error(&["init"], &["could not upgrade", "as role postgres"]);
    env.log_in_as("postgres");
    env.run_ok(&["init"]);
    let mut may = |privilege: &str, table: &str, column: &str| {
        [&tailer, &pruner, &monitor].map(|role| {
            env.value::<bool>(&format!("SELECT has_column_privilege('{role}', 'outbox_tailer.{table}', '{column}', '{privilege}')"))
        })
    };
    assert_eq!(may("SELECT", "set_aside", "message"), [true, false, false]);
    assert_eq!(may("SELECT", "unverified", "key"), [false, true, false]);
    assert_eq!(
        may("SELECT", "not_streamed", "event_key"),
        [false, true, false]
    );
    assert_eq!(may("SELECT", "skip", "key"), [true, true, false]);
    assert_eq!(may("SELECT", "position", "confirmed_lsn"), [true; 3]);
    assert_eq!(may("INSERT", "watermark", "lsn"), [true, false, false]);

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
    downgrade(&mut env, &[]);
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
fn an_upgrade_under_writes_loses_and_repeats_nothing() {
    for release in ["1b62d7af", "3c08a5d7"] {
        let mut env = TestEnv::new();
        env.configure(set().kafka("delivery = 'exactly_once'"));
        let tailer = format!("tailer_{}", env.database);
        env.sql(&format!("CREATE ROLE {tailer} LOGIN REPLICATION"));
        let mut earlier = with_program(released::program(release).unwrap(), || {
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

        // The earlier worker halts by itself, and the waiting one takes over.
        env.log_in_as("postgres");
        env.run_ok(&["init"]);
        earlier.wait_for_refusal("schema");
        worker.wait_until_streaming();
        events_flow(&env);
        load.stop();
        assert_eq!(env.wait_delivered().1.duplicates, 0, "{release}");
        assert_eq!(env.status()["refusal"], serde_json::Value::Null);
        earlier.stop();
        worker.stop();
    }
}
