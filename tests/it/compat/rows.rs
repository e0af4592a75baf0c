//! The queries of the current build, against the audit records and the notes that 0e46f41c has
//! written. Each test inserts such rows into schema version 4, converts that, and compares what the commands
//! conclude from them.

use serde_json::{Value, json};

use crate::support::findings::{findings, names};
use crate::support::oracle::Topic;
use crate::support::pruning::{calm, prune, watermark_passed};
use crate::support::schema_4;
use crate::support::servers::ROOT;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::verification::{named, verify};

fn installation() -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "no worker runs");
    env.exempt(POSITIONS, "no worker runs");
    env.run_ok(&["init", "--wait", "100"]);
    env
}

/// Returns the rows of a fixture, with the names of this test.
fn recorded(env: &TestEnv, file: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(format!("{ROOT}/tests/compat/0e46f41c/{file}")).unwrap();
    let text = text.replace("{name}", &env.database);
    text.lines().map(|line| line.parse().unwrap()).collect()
}

/// Returns the first record of the action whose detail meets the condition.
fn record(env: &TestEnv, action: &str, is_meant: impl Fn(&Value) -> bool) -> Value {
    let mut records = recorded(env, "audit.jsonl").into_iter();
    let found = records.find(|record| record["action"] == action && is_meant(&record["detail"]));
    found.unwrap_or_else(|| panic!("the fixture has no such record of {action}"))
}

/// Returns the statement that inserts a record, with a key that a later release might add.
fn insert_sql(record: &Value) -> String {
    format!(
        r#"INSERT INTO outbox_tailer.audit (slot, action, detail)
           SELECT r->>'slot', r->>'action', (r->'detail') || '{{"later": [1]}}' FROM CAST($r${record}$r$ AS jsonb) r;"#
    )
}

/// Inserts a record in schema version 4, converts that, and returns the record's detail.
fn insert(env: &mut TestEnv, record: &Value) -> Value {
    schema_4::write(env, &insert_sql(record));
    record["detail"].clone()
}

fn replay(env: &mut TestEnv, action: &str, is_meant: impl Fn(&Value) -> bool) -> Value {
    let record = record(env, action, is_meant);
    insert(env, &record)
}

/// Returns the statement that inserts all notes.
fn insert_notes_sql(env: &TestEnv) -> String {
    let notes = json!(recorded(env, "notes.jsonl"));
    format!(
        "INSERT INTO outbox_tailer.watermark SELECT slot, lsn, '1:1:', 'epoch' FROM jsonb_to_recordset($n${notes}$n$) n (slot text, lsn pg_lsn);"
    )
}

fn any(_: &Value) -> bool {
    true
}

fn has_some(key: &str) -> impl Fn(&Value) -> bool {
    move |detail| detail[key].as_i64().is_some_and(|count| count != 0)
}

#[apply(test)]
fn a_skip_is_owed_until_it_is_undone_or_its_table_or_stream_ends() {
    let mut env = installation();
    let skipped = |env: &TestEnv| env.status()["owed"]["skipped_events"].take();
    let is_current = |detail: &Value| detail["undone"].is_null();
    replay(&mut env, "skip", |detail| !is_current(detail));
    assert_eq!(skipped(&env), 0);
    let skip = replay(&mut env, "skip", is_current);
    let unknown = json!({ "slot": env.slot, "action": "later", "detail": {} });
    insert(&mut env, &unknown);
    assert_eq!(skipped(&env), 1);

    let mut removal = record(&env, "remove-table", any);
    insert(&mut env, &removal);
    assert_eq!(skipped(&env), 1, "another table was removed");
    *removal.pointer_mut("/detail/table").unwrap() = skip["table"].clone();
    insert(&mut env, &removal);
    assert_eq!(skipped(&env), 0);

    for end in ["drop", "handback"] {
        replay(&mut env, "skip", is_current);
        assert_eq!(skipped(&env), 1);
        replay(&mut env, end, any);
        assert_eq!(skipped(&env), 0, "{end}");
    }
}

#[apply(test)]
fn the_counts_of_all_actions_add_up() {
    let mut env = installation();
    let (mut expected, mut statements) = (2, insert_notes_sql(&env));
    for action in ["init", "backfill"] {
        let record = record(&env, action, has_some("expired_events"));
        expected += record["detail"]["expired_events"].as_i64().unwrap();
        statements += &insert_sql(&record);
    }
    schema_4::write(&mut env, &statements);
    let report = prune(&env, &["--dry-run", "--json"]).json();
    assert_eq!(report["expired_events"], expected);
}

#[apply(test)]
fn each_kind_of_note_gets_a_table() {
    let mut env = installation();
    let notes = insert_notes_sql(&env);
    schema_4::write(&mut env, &notes);
    let converted = [
        (
            "blocked_event",
            "public.outbox_event,12913569-8edf-46e1-90b8-8062f322eda2,1,0/20AB868,0,",
        ),
        (
            "destination_start",
            "90feb60aff2aaccebb7a9d46476e1e90,12884902649,12884902654",
        ),
        ("expired_events", "worker,2"),
        ("key_schema", "key,1,1,f"),
        ("pruning", "t,{},"),
        ("topic_offset WHERE partition = 3", "{name},3,1,,"),
        (
            "topic_offset WHERE partition = 0",
            &format!("{{name}},0,,4,{}", 0xFDCA_7B64_33FE_DFE1_u64.cast_signed()),
        ),
    ];
    for (rows, expected) in converted {
        let row: String = env.value(&format!(
            "SELECT r::text FROM (SELECT * FROM outbox_tailer.{rows}) r"
        ));
        // PostgreSQL 19 pads the second half of an LSN.
        let row = row.replace(&env.database, "{name}").replace("/020", "/20");
        assert_eq!(row, format!("(s_{{name}},{expected})"));
    }
    let lost: String = env.value("SELECT topic FROM outbox_tailer.lost_topic");
    assert_eq!(lost, format!("{}.refunds", env.database));
}

#[apply(test)]
fn a_copied_watermark_stays_a_copy() {
    let mut env = installation();
    let watermark = |lsn, snapshot| {
        format!(
            "INSERT INTO outbox_tailer.watermark SELECT slot, '0/{lsn}', {snapshot}, to_timestamp({lsn}) FROM outbox_tailer.position;"
        )
    };
    let origin = |lsn, xid| {
        format!(
            "INSERT INTO outbox_tailer.watermark SELECT slot || '/origin/{lsn}000000/' || {xid}, '0/0', '1:1:' FROM outbox_tailer.position;"
        )
    };
    let now = "pg_current_snapshot()";
    let originals = |env: &mut TestEnv| -> Vec<String> {
        env.texts("SELECT (lsn - '0/0')::text FROM outbox_tailer.watermark WHERE xmin = written_by::xid ORDER BY 1")
    };
    let rows = [
        watermark(1, now),
        watermark(2, now) + &origin(2, "pg_current_xact_id()::xid"),
        watermark(3, now) + &origin(3, "3"),
        // The server's transaction ids lag behind.
        watermark(4, "'1000000000000:1000000000000:'"),
    ];
    schema_4::write(&mut env, &rows.concat());
    assert_eq!(originals(&mut env), ["1", "2"]);

    // A dump adds the primary key after the rows.
    let key = "ALTER TABLE outbox_tailer.watermark DROP CONSTRAINT watermark_pkey, ADD PRIMARY KEY (slot, lsn)";
    schema_4::write(&mut env, key);
    assert_eq!(originals(&mut env), [""; 0]);
}

#[apply(test)]
fn a_topic_is_lost_by_its_journaled_offsets_until_the_loss_is_accepted() {
    let mut env = installation();
    let topic = env.topic.name.clone();
    // The new topic is empty.
    replay(&mut env, "offsets", |detail| {
        detail["ends"][&topic].is_object()
    });
    assert_eq!(env.status()["lost_topics"], json!([topic]));
    env.sql("DELETE FROM outbox_tailer.topic_offset");
    let journaled = record(&env, "offsets", |detail| detail["ends"][&topic].is_object());
    let accepted = record(&env, "accept-lost-topic", |detail| detail["topic"] == topic);
    schema_4::write(&mut env, &(insert_sql(&journaled) + &insert_sql(&accepted)));
    assert_eq!(env.status()["lost_topics"], json!([]));
}

#[apply(test)]
fn a_recovery_a_partitioner_and_a_seal_are_read_back() {
    let mut env = installation();
    replay(&mut env, "recover", |detail| detail["automatic"] == false);
    assert_eq!(env.status()["last_automatic_recovery"], Value::Null);
    let recovery = replay(&mut env, "recover", |detail| detail["automatic"] == true);
    let last = env.status()["last_automatic_recovery"].take();
    assert_eq!(last["published"], recovery["published"]);
    assert_eq!(last["cause"], recovery["why"]);

    let summary = |env: &TestEnv| env.status()["summary"].to_string();
    replay(&mut env, "seal", |detail| detail["held"].is_object());
    let sealed = summary(&env);
    assert!(sealed.contains("is sealed for a move"), "{sealed}");
    replay(&mut env, "unseal", any);
    let unsealed = summary(&env);
    assert!(!unsealed.contains("sealed"), "{unsealed}");

    let used = replay(&mut env, "partitioner", any)["used"].take();
    let current = used.as_array().unwrap().last().unwrap().as_str().unwrap();
    let check = env.run(&["check"]).stdout;
    let problem = format!("kafka.partitioner is murmur2, but the stream uses {current}");
    assert!(check.contains(&problem), "{check}");
}

/// Moves the position far ahead, so that `verify` expects the record of every row.
fn confirm_everything(env: &mut TestEnv) {
    env.sql("UPDATE outbox_tailer.position SET confirmed_lsn = confirmed_lsn + 1e10");
}

#[apply(test)]
fn a_prune_and_an_adoption_are_read_back() {
    let mut env = installation();
    env.insert(1, 1);
    let is_pruned = |env: &TestEnv| {
        let plan = env.run_ok(&["backfill", "--dry-run"]).stderr;
        plan.contains("have been pruned")
    };
    assert!(!is_pruned(&env));
    replay(&mut env, "prune", has_some("rows"));
    assert!(is_pruned(&env));

    let adoption = replay(&mut env, "adopt", any);
    replay(&mut env, "adopt-slot", any);
    let publication = adoption["publication"]["name"].as_str().unwrap();
    let refused = env.run(&["drop", "--keep-slot"]).stderr;
    let problem = format!("is not in its publication {publication}");
    assert!(refused.contains(&problem), "{refused}");
}

#[apply(test)]
fn a_cutover_explains_the_rows_up_to_its_id_and_the_deletes_before_it() {
    let mut env = installation();
    env.sql(
        "ALTER TABLE outbox_event ALTER event_id DROP DEFAULT, ALTER event_id TYPE bigint USING 0",
    );
    env.sql(
        "INSERT INTO outbox_event SELECT id, id, 1, 'Test', '1' FROM generate_series(99, 101) id",
    );
    env.sql_counted("DELETE FROM outbox_event WHERE event_id = 99");
    env.configure(set().worker("[recover]\nautomatic = true"));
    let warns = |env: &TestEnv| names(&findings(env, &[])).contains("recovery_deletes");
    let mut cutover = record(&env, "cutover", |detail| {
        detail["counted_deletes"].is_object()
    });
    let table: String = env.value("SELECT 'outbox_event'::regclass::oid::text");
    *cutover.pointer_mut("/detail/counted_deletes/rows").unwrap() = json!({ table: 1 });
    insert(&mut env, &cutover);
    assert!(warns(&env), "the counts are those of another period");
    let period: String = env.value(
        "SELECT concat(extract(epoch FROM a.stats_reset), '/', extract(epoch FROM d.stats_reset))
         FROM pg_stat_archiver a, pg_stat_database d WHERE d.datname = current_database()",
    );
    *cutover
        .pointer_mut("/detail/counted_deletes/period")
        .unwrap() = period.into();
    insert(&mut env, &cutover);
    assert!(!warns(&env));

    replay(&mut env, "cutover", |detail| detail["after_id"] == "100");
    let rerun = env.run_ok(&["cutover", "--after-id", "100"]).stdout;
    assert!(rerun.contains("the cutover is complete"), "{rerun}");
    confirm_everything(&mut env);
    let verdicts = named(&verify(&env, &[], 3));
    assert_eq!(verdicts, ["accounted_for pollers 100", "missing - 101"]);
}

#[apply(test)]
fn a_change_of_topic_explains_older_rows_unless_its_record_is_a_copy() {
    let mut env = installation();
    env.insert(1, 1);
    confirm_everything(&mut env);
    let detail = replay(&mut env, "destinations", |detail| {
        detail["changes"] != json!({})
    });
    let topic = detail["routes"]["public.outbox_event"].as_str().unwrap();
    Topic::create(&env.brokers, topic, 1, &[]);
    let outbox = format!("[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\n");
    env.configure(set().outbox(outbox));
    let update = |env: &mut TestEnv, detail: &str| {
        let sql =
            format!("UPDATE outbox_tailer.audit SET detail = {detail} WHERE detail ? 'later'");
        schema_4::write(env, &sql);
    };
    let xid = "pg_current_xact_id()::text";
    let change =
        format!("jsonb_set(detail, '{{changes,public.outbox_event,xid}}', {xid}::jsonb, false)");
    update(&mut env, &format!(r#"{change} || '{{"xid": "3"}}'"#));
    assert_eq!(verify(&env, &[], 3)["verdicts"]["missing"], 1);
    update(
        &mut env,
        &format!("detail || jsonb_build_object('xid', {xid})"),
    );
    assert_eq!(
        verify(&env, &[], 6)["reasons"]["cannot_tell"]["earlier_topic"],
        1
    );
    env.sql("UPDATE outbox_tailer.audit SET id = DEFAULT WHERE detail ? 'later'");
    assert_eq!(verify(&env, &[], 3)["verdicts"]["missing"], 1);
}

#[apply(test)]
fn a_record_before_a_stored_fork_proves_no_row() {
    let mut env = installation();
    for key in 0..30 {
        env.insert(key, 1);
    }
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    worker.stop();
    env.drop_slot();
    env.sql("DELETE FROM outbox_tailer.watermark");
    let mut fork = record(&env, "fork", |detail| detail["forks"] != json!([]));
    // The lost history has written only to this partition.
    let ends = &fork["detail"]["forks"][0]["end_offsets"][&env.topic.name];
    assert_eq!(*ends, json!([0, 0, 0, 70, 0, 0]));
    let in_doubt = env.topic.end_offsets()[3];
    assert!((1..30).contains(&in_doubt));
    let tomorrow: i64 =
        env.value("SELECT extract(epoch FROM now() + interval '1 day')::bigint * 1000");
    *fork.pointer_mut("/detail/forks/0/settled_ms").unwrap() = tomorrow.into();
    insert(&mut env, &fork);
    let output = env.run_ok(&["recover", "--json", "--wait", "100"]).stdout;
    let report: Value = output.lines().last().unwrap().parse().unwrap();
    assert_eq!(report["published"], in_doubt, "{report}");
}

#[apply(test)]
fn an_interrupted_init_starts_over_if_its_records_went_to_another_cluster() {
    let mut env = installation();
    env.sql("CREATE TABLE more (LIKE outbox_event INCLUDING ALL)");
    env.sql("INSERT INTO more VALUES (DEFAULT, 1, 1, 'Test', '1')");
    let published = format!(
        "INSERT INTO outbox_tailer.not_streamed (slot, table_oid, event_id) VALUES ('{}/published', 'more'::regclass, 'digest');",
        env.slot
    );
    let statements = published + &insert_sql(&record(&env, "publish-existing", any));
    schema_4::write(&mut env, &statements);
    let topic = env.topic.name.clone();
    let section = |table| format!("[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\n");
    env.configure(set().outbox(section("outbox_event") + &section("more")));
    let notes = env
        .run_ok(&["init", "--publish-existing", "--wait", "100"])
        .stderr;
    let note = "starting from the beginning, because the Kafka cluster has changed";
    assert!(notes.contains(note), "{notes}");
}
