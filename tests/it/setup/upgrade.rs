//! The upgrade of an earlier release's schema to the present version. `compat` tests the rows that releases have stored.

use std::process::{Command, Output};
use std::time::Duration;

use crate::support::eventually;
use crate::support::findings::{finding, grant_for};
use crate::support::pruning::{calm, prune, stored, watermark_passed};
use crate::support::released::{self, missing as no_release};
use crate::support::schema_4::{DOWNGRADE, DOWNGRADE_TO_5};
use crate::support::servers::{Postgres, ROOT};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, Load, TestEnv};
use crate::support::worker::{self, Worker, with_program};

const VERSION: i32 = 6;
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

/// Runs a file as a database administrator would.
fn psql(env: &TestEnv, options: &[&str], file: &str) -> Output {
    let mut psql = Command::new(Postgres::programs().join("psql"));
    psql.args(["-X", "-q", "-d", &env.postgres.url(&env.database)]);
    psql.args(options).args(["-f", file]).output().unwrap()
}

fn apply_schema_sql(env: &TestEnv) -> Output {
    psql(env, &[], &format!("{ROOT}/migrations/worker/schema.sql"))
}

/// Makes version 6 run a statement after it has changed some tables.
fn interrupt_version_6(env: &mut TestEnv, statement: &str) {
    env.sql(&format!(
        "CREATE FUNCTION interrupt() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
           IF EXISTS (SELECT FROM pg_event_trigger_ddl_commands() WHERE object_identity = 'outbox_tailer.released_row') THEN {statement}; END IF;
         END $$;
         CREATE EVENT TRIGGER interrupt ON ddl_command_end WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION interrupt()"
    ));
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
    env.sql(DOWNGRADE_TO_5);
    env.assert_usage_error(&["verify"], &[EARLIER]);
    env.run_ok(&["init"]);
    assert_eq!(shape(&mut env), current);
    assert_eq!(dates(&mut env), dated);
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

    // The last file fails.
    interrupt_version_6(&mut env, "RAISE 'interrupted'");
    assert!(env.run(&["init"]).stderr.contains("interrupted"));
    let file = env.config.with_file_name("upgrade.sql");
    std::fs::write(&file, &script).unwrap();
    let applied = psql(&env, &[], file.to_str().unwrap());
    assert!(format!("{applied:?}").contains("interrupted"));
    env.sql("DROP EVENT TRIGGER interrupt");

    let in_savepoint = env
        .connect()
        .batch_execute(&format!("BEGIN; SAVEPOINT psql; {script}"));
    assert!(format!("{in_savepoint:?}").contains("subtransaction"));
    let applied = apply_schema_sql(&env);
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
    assert_eq!(version(&mut env), VERSION);
}

#[apply(test)]
fn psql_creates_the_schema_completely_or_not_at_all_and_upgrades_only_by_a_dry_run() {
    let mut env = TestEnv::new();
    interrupt_version_6(&mut env, "RAISE 'interrupted'");
    assert!(!apply_schema_sql(&env).status.success());
    assert!(env.value::<bool>("SELECT to_regnamespace('outbox_tailer') IS NULL"));
    env.sql("DROP EVENT TRIGGER interrupt");
    for _ in 0..2 {
        let applied = apply_schema_sql(&env);
        assert!(applied.status.success(), "{applied:?}");
    }
    let created = shape(&mut env);
    let comment =
        "SELECT col_description('outbox_tailer.position'::regclass, attnum) FROM pg_attribute
                   WHERE attrelid = 'outbox_tailer.position'::regclass AND attname = 'refusal'";
    assert!(env.value::<String>(comment).contains("halted"));
    env.init();

    env.sql(DOWNGRADE_TO_5);
    assert!(!apply_schema_sql(&env).status.success());
    assert_eq!(version(&mut env), 5);
    let file = env.config.with_file_name("upgrade.sql");
    std::fs::write(&file, env.run_ok(&["init", "--dry-run"]).stdout).unwrap();
    for _ in 0..2 {
        let applied = psql(&env, &["-v", "ON_ERROR_STOP=1"], file.to_str().unwrap());
        assert!(applied.status.success(), "{applied:?}");
    }
    assert_eq!(shape(&mut env), created);
}

#[apply(test)]
fn version_6_waits_for_pruning_and_is_finished_although_init_is_killed() {
    let mut env = TestEnv::new();
    env.init();
    let current = shape(&mut env);
    env.sql(DOWNGRADE_TO_5);
    let prune_lock = "hashtextextended('outbox-tailer prune', 0)";
    env.sql(&format!("SELECT pg_advisory_lock({prune_lock})"));
    let refused = env.run(&["init", "--wait", "0"]).stderr;
    assert!(refused.contains("nothing was upgraded"), "{refused}");
    env.sql(&format!("SELECT pg_advisory_unlock({prune_lock})"));

    env.sql("SELECT pg_advisory_lock(6)");
    let wait = "SET LOCAL lock_timeout = 0; PERFORM pg_advisory_xact_lock(6)";
    interrupt_version_6(&mut env, wait);
    let mut init = worker::spawn(&env.config, &["init"]);
    let waits = "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = 6 AND NOT granted)";
    eventually("the upgrade waits", || {
        env.value::<bool>(waits).then_some(())
    });
    init.kill().unwrap();
    init.wait().unwrap();
    env.sql("SELECT pg_advisory_unlock(6)");
    // The upgrade has locked the table of versions, so this waits for its end.
    assert_eq!(version(&mut env), VERSION);
    assert_eq!(shape(&mut env), current);
    env.run_ok(&["init"]);
}

#[apply(test)]
fn version_6_revokes_nothing_and_gives_each_role_what_its_commands_need() {
    let mut env = calm();
    env.exempt(EVENTS, "the released rows are not published");
    env.insert(1, 2);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let tailer = env.log_in_as_tailer();
    let [releaser, pruner, backup, other] =
        ["releaser", "pruner", "backup", "other"].map(|name| format!("{name}_{}", env.database));
    for role in [&releaser, &pruner, &backup, &other] {
        env.sql(&format!("CREATE ROLE {role} LOGIN"));
    }
    for (role, command) in [(&releaser, "unverified"), (&pruner, "prune")] {
        env.log_in_as(role);
        grant_for(&env, command);
    }
    env.sql(DOWNGRADE_TO_5);
    env.sql(&format!(
        "GRANT SELECT ON ALL TABLES IN SCHEMA outbox_tailer TO {backup} WITH GRANT OPTION;
         GRANT SELECT ON outbox_tailer.not_streamed TO {tailer};
         GRANT SELECT (slot, table_oid) ON outbox_tailer.not_streamed TO {other};
         ALTER DEFAULT PRIVILEGES IN SCHEMA outbox_tailer GRANT SELECT ON TABLES TO {other}"
    ));
    let granted = "SELECT concat_ws(' ', relname, attname, relacl, attacl) FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
                   WHERE relnamespace = 'outbox_tailer'::regnamespace AND relname !~ '^released_row' AND attname <> 'id_hash' ORDER BY 1";
    let before: Vec<String> = env.texts(granted);
    env.log_in_as("postgres");
    env.run_ok(&["init"]);
    assert_eq!(env.texts::<Vec<_>>(granted), before);

    // The worker sees keys, so it might prune.
    let mut may = |check: &str, arguments: &str| {
        [&tailer, &releaser, &pruner, &backup, &other].map(|role| {
            env.value::<bool>(&format!(
                "SELECT has_{check}_privilege('{role}', 'outbox_tailer.released_row', {arguments})"
            ))
        })
    };
    assert_eq!(may("column", "'table_oid', 'SELECT'"), [true; 5]);
    assert_eq!(
        may("column", "'event_key', 'SELECT'"),
        [true, true, true, true, false]
    );
    assert_eq!(may("table", "'INSERT'"), [false, true, true, false, false]);
    assert_eq!(may("table", "'DELETE'"), [true, true, true, false, false]);
    assert_eq!(
        may("table", "'SELECT WITH GRANT OPTION'"),
        [false, false, false, true, false]
    );

    env.log_in_as(&tailer);
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    env.log_in_as(&releaser);
    let release = "unverified --release --verdict not_streamed --reason test";
    env.run_ok(&Vec::from_iter(release.split(' ')));
    env.log_in_as(&pruner);
    env.configure(set().worker("[prune]\nverify = false"));
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();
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
    assert_eq!(version(&mut env), VERSION);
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
    assert_eq!(
        may("SELECT", "released_row", "event_key"),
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

/// Upgrades the schema while a release's worker streams, and a new one waits. `end` ends the streaming of the former.
fn upgrade_under_writes(release: &str, end: impl Fn(&mut Worker)) {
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

    env.log_in_as("postgres");
    env.run_ok(&["init"]);
    end(&mut earlier);
    worker.wait_until_streaming();
    events_flow(&env);
    load.stop();
    assert_eq!(env.wait_delivered().1.duplicates, 0, "{release}");
    assert_eq!(env.status()["refusal"], serde_json::Value::Null);
    if earlier.try_wait().is_none() {
        earlier.stop();
    }
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn an_upgrade_under_writes_loses_and_repeats_nothing() {
    for release in ["1b62d7af", "3c08a5d7"] {
        upgrade_under_writes(release, |earlier| {
            earlier.wait_for_refusal("schema");
        });
    }
}

/// Such a worker can stream until it reconnects.
#[apply(test)]
#[before_release]
#[unless(no_release)]
fn an_upgrade_under_a_worker_of_version_5_loses_and_repeats_nothing() {
    upgrade_under_writes("4e5ef079", Worker::stop);
}
