//! A row is deleted only with proof, by the worker and by the command, without `verify.interval`.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::findings::finding;
use crate::support::findings::grant_for;
use crate::support::monitoring::{assert_incomplete, wait_for_metric};
use crate::support::oracle::Topic;
use crate::support::proxied::hide_describe_configs;
use crate::support::pruning::{
    EAGER, calm, partitioned, prune, prune_leaving_unproven, release_incomparable, stored,
    watermark_passed,
};
use crate::support::recovery::audited;
use crate::support::schema_4;
use crate::support::servers::{self, Postgres, no_row_filters};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::delete_records;
use crate::support::verification::{miss_event, next_pass, unverified_ids};
use crate::support::worker::Worker;
use crate::support::{eventually, within};

/// More records than a pass looks back.
const LONG_PARTITION: i64 = 1_200;

fn unjudged(mut env: TestEnv) -> TestEnv {
    env.exempt(EVENTS, "the test makes the stream miss events");
    env.exempt(POSITIONS, "the test advances the position");
    env
}

fn prune_in_worker(env: &mut TestEnv) {
    env.configure(set().worker(format!("{EAGER}\n[prune]\nretention = '1s'")));
}

/// Creates a role without privileges, and lets `init` grant it those of a worker.
fn init_worker_role(env: &mut TestEnv) -> String {
    let role = format!("worker_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN REPLICATION"));
    env.init_with(&["--worker-role", &role]);
    role
}

/// Waits until the worker has pruned all but `rows` rows of those that exist now.
fn wait_pruned_to(env: &mut TestEnv, rows: i64) {
    eventually("the worker has pruned", || {
        env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
        let left: i64 = env.value("SELECT count(*) FROM outbox_event");
        assert!(left >= rows, "the worker has deleted too many rows");
        (left == rows).then_some(())
    });
}

fn wait_until_updates_are_counted(env: &mut TestEnv) {
    eventually("the updates are counted", || {
        let updates = "SELECT pg_stat_get_tuples_updated('outbox_event'::regclass)";
        (env.value::<i64>(updates) > 0).then_some(())
    });
}

fn prune_report(env: &TestEnv, arguments: &[&str]) -> Value {
    prune(env, &[&["--json"], arguments].concat()).json()
}

/// Returns the numbers of rows that a `prune` keeps which cannot prove some.
fn kept_unproven(env: &TestEnv) -> Value {
    prune_leaving_unproven(env, &["--json"]).json()["kept"].take()
}

#[apply(test)]
fn the_worker_keeps_a_missed_event_on_a_trimmed_topic_until_it_is_repaired() {
    let mut env = unjudged(calm());
    prune_in_worker(&mut env);
    let role = init_worker_role(&mut env);
    let owner = env.settings.url.clone();
    env.log_in_as(&role);
    let mut worker = env.start_streaming();
    // Updates long ago, such as those of a poller, do not excuse an absence.
    env.sql("BEGIN");
    env.insert_many(1, 60);
    env.sql("UPDATE outbox_event SET revision = revision; COMMIT");
    wait_until_updates_are_counted(&mut env);
    wait_pruned_to(&mut env, 0);
    for _ in 0..3 {
        next_pass(&mut env);
    }
    worker.stop();
    delete_records(&env, 0);
    env.topic.set("retention.ms", "59000");

    let missed = miss_event(&mut env);
    env.insert(2, 5);
    let mut worker = env.start_streaming();
    let kept = "prune_kept_rows{reason=\"unverified\"}";
    wait_pruned_to(&mut env, 1);
    let metrics = wait_for_metric(&mut worker, kept, |rows| rows == 1.0);
    assert_eq!(metrics["prune_failing"], 0.0);
    let missing = "unverified_events{verdict=\"missing\"}";
    wait_for_metric(&mut worker, missing, |events| events == 1.0);
    assert_incomplete(&env, "1 event could not be verified");
    assert_eq!(env.status()["pruning"]["kept"]["unverified"], 1);
    assert_eq!(unverified_ids(&env), [&*missed]);

    env.settings.url = owner;
    env.write_config();
    env.run_ok(&["repair"]);
    wait_pruned_to(&mut env, 0);
    assert!(unverified_ids(&env).is_empty());
    worker.stop();
}

#[apply(test)]
fn the_command_compares_the_rows_that_no_pass_has_covered() {
    let mut env = unjudged(calm());
    env.init();
    let missed = miss_event(&mut env);
    env.insert(1, 5);
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    worker.stop();
    let recorded = "SELECT count(*) FROM outbox_tailer.unverified";

    assert!(
        prune(&env, &["--dry-run"])
            .stdout
            .contains("a real run first compares")
    );
    let passes = "SELECT count(*) FROM outbox_tailer.verification";
    assert_eq!(
        (env.value::<i64>(passes), env.value::<i64>(recorded)),
        (0, 0)
    );

    // A role that cannot record a pass deletes nothing, and is told how to change that.
    let owner = env.settings.url.clone();
    env.log_in_as_tailer();
    let pruner = env.settings.url.clone();
    grant_for(&env, "prune");
    let output = env.run(&["prune", "--retention", "0s"]);
    assert_eq!((output.code, stored(&mut env).len()), (Some(4), 6));
    assert!(
        output.stderr.contains("prune.verify = false"),
        "{output:#?}"
    );
    assert!(finding(&env, "prune", "verification_delayed").is_some());
    env.sql(output.stderr.split('`').nth(1).unwrap());
    assert_eq!(kept_unproven(&env), json!({ "unverified": 1 }));
    assert_eq!(Vec::from_iter(stored(&mut env)), [&*missed]);
    assert_eq!(unverified_ids(&env), [&*missed]);

    // The record keeps the row when nothing is compared, and when the id no longer matches.
    let unchecked = format!("{EAGER}\n[prune]\nverify = false");
    env.configure(set().url(pruner).worker(unchecked));
    prune_leaving_unproven(&env, &[]);
    let topic = &env.topic.name;
    let other_id =
        format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\nid = 'revision'\n");
    env.configure(set().outbox(other_id));
    prune_leaving_unproven(&env, &[]);
    assert_eq!(stored(&mut env).len(), 1);

    env.configure(set().url(owner).worker(EAGER).outbox(""));
    let mut worker = env.start_streaming();
    // `repair` unlists an event that it finds, whoever has published it.
    env.run_ok(&["backfill", "--id", &missed]);
    assert!(env.run_ok(&["repair"]).stdout.contains("nothing to repair"));
    assert!(unverified_ids(&env).is_empty());
    worker.stop();
    assert_eq!(prune_report(&env, &[])["rows"], 1);
    assert_eq!(env.value::<i64>(recorded), 0);
}

#[apply(test)]
fn rows_whose_records_expired_before_the_first_pass_are_kept_until_they_are_released() {
    let mut env = unjudged(calm());
    env.init();
    let mut worker = env.start_streaming();
    (1..=50).for_each(|key| env.insert(key, 1));
    watermark_passed(&mut env);
    worker.stop();
    delete_records(&env, 0);
    env.topic.set("retention.ms", "1000");
    eventually("the new retention applies", || {
        env.run(&["verify"])
            .stdout
            .contains("50 cannot tell")
            .then_some(())
    });
    env.insert(51, 5);
    prune_in_worker(&mut env);
    env.topic.set("retention.ms", "59000");
    let mut worker = env.start_streaming();
    wait_pruned_to(&mut env, 50);
    let kept = "prune_kept_rows{reason=\"incomparable\"}";
    wait_for_metric(&mut worker, kept, |rows| rows == 50.0);
    assert_eq!(
        env.value::<i64>("SELECT count(*) FROM outbox_tailer.unverified"),
        0
    );
    assert_eq!(kept_unproven(&env), json!({ "incomparable": 50 }));

    let screen = env.run_ok(&["status"]).stdout;
    assert!(screen.starts_with("FINE"), "{screen}");
    let (_, advice) = screen.split_once("keeps 50 old rows").expect(&screen);
    let advised = advice.split('`').nth(1).expect(&screen);
    assert!(
        advised.contains("unverified --release --incomparable"),
        "{screen}"
    );
    release_incomparable(&env);
    assert_eq!(audited(&mut env, "release-unverified"), 1);
    wait_pruned_to(&mut env, 0);
    worker.stop();
}

#[apply(test)]
fn a_row_that_differs_from_its_record_is_kept_unless_the_id_is_declared_to_be_proof() {
    let mut env = unjudged(calm());
    prune_in_worker(&mut env);
    env.init();
    let blank = "UPDATE outbox_event SET payload = '\"sent\"' WHERE order_id = 1";
    env.insert(1, 3);
    env.sql(blank);
    env.insert(2, 5);
    let mut worker = env.start_streaming();
    wait_pruned_to(&mut env, 3);
    assert_incomplete(&env, "3 events could not be verified");
    worker.stop();

    env.settings.worker += "\ncompare_values = false";
    env.write_config();
    let missed = miss_event(&mut env);
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    env.sql(blank);
    wait_pruned_to(&mut env, 1);
    assert_eq!(Vec::from_iter(stored(&mut env)), [missed]);
    worker.stop();
}

#[apply(test)]
fn the_command_deletes_only_proven_rows_while_kafka_is_down() {
    let mut env = unjudged(calm());
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    watermark_passed(&mut env);
    assert_eq!(prune_report(&env, &["--max-rows", "1"])["rows"], 1);
    env.insert(2, 5);
    watermark_passed(&mut env);
    worker.stop();
    // No broker listens on PostgreSQL's port.
    env.brokers = format!("127.0.0.1:{}", env.postgres.port);
    env.write_config();
    let output = env.run(&["prune", "--retention", "0s", "--json"]);
    assert_eq!(output.code, Some(4), "{output:#?}");
    assert_eq!(output.json()["kept"], json!({ "awaiting_verification": 5 }));
    assert_eq!(stored(&mut env).len(), 5);
}

/// Starts a worker whose table has five rows, with records further back than a pass looks.
fn rows_with_old_records() -> (TestEnv, Worker) {
    let mut env = unjudged(calm());
    // The worker verifies every second, but a foreign key keeps it from deleting the oldest rows.
    prune_in_worker(&mut env);
    env.init();
    env.insert(1, 5);
    env.sql(
        "CREATE TABLE holder (event_id uuid PRIMARY KEY REFERENCES outbox_event);
         INSERT INTO holder SELECT event_id FROM outbox_event",
    );
    env.insert(1, LONG_PARTITION);
    let worker = env.start_streaming();
    wait_pruned_to(&mut env, 5);
    (env, worker)
}

#[apply(test)]
fn an_update_that_the_server_has_not_counted_yet_raises_no_alarm() {
    let (mut env, mut worker) = rows_with_old_records();
    next_pass(&mut env);
    // A session reports its statistics only when it is idle.
    env.sql(
        "DO $$ DECLARE updater bigint := pg_current_xact_id()::text::bigint; BEGIN
           UPDATE outbox_event SET revision = revision;
           WHILE NOT EXISTS (SELECT FROM outbox_tailer.verification WHERE verified_before > updater) LOOP
             COMMIT; PERFORM pg_sleep(0.1);
           END LOOP;
         END $$",
    );
    assert_eq!(env.status()["verification"]["unverified_events"], json!({}));
    assert!(worker.logged("could not be verified").is_empty());
    worker.stop();
}

#[apply(test)]
fn a_reset_of_the_statistics_excuses_no_absence_in_a_table_that_was_updated_long_ago() {
    let mut env = unjudged(calm());
    prune_in_worker(&mut env);
    env.init();
    let mut worker = env.start_streaming();
    env.sql("BEGIN");
    env.insert_many(1, 60);
    env.sql("UPDATE outbox_event SET revision = revision; COMMIT");
    wait_until_updates_are_counted(&mut env);
    next_pass(&mut env);
    next_pass(&mut env);
    worker.stop();
    delete_records(&env, 0); // in a topic that is read from its origin, any absence counts

    let missed = miss_event(&mut env);
    env.sql("SELECT pg_stat_reset()"); // as a crash does
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    assert_eq!(unverified_ids(&env), [&*missed]);
    worker.stop();
}

#[apply(test)]
fn a_grant_does_not_let_retention_explain_the_absence_of_a_young_row() {
    let mut env = unjudged(calm());
    env.topic.set("retention.ms", "3600000");
    env.init();
    env.sql("UPDATE outbox_tailer.audit SET at = at - interval '30 days'");
    let mut worker = env.start_streaming();
    env.insert_many(1, 60);
    watermark_passed(&mut env);
    prune(&env, &[]);
    worker.stop();
    delete_records(&env, 0);

    let missed = miss_event(&mut env);
    env.sql("GRANT SELECT ON outbox_event TO pg_monitor");
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    assert_eq!(kept_unproven(&env), json!({ "unverified": 1 }));
    assert_eq!(Vec::from_iter(stored(&mut env)), [missed]);
    worker.stop();
}

#[apply(test)]
fn without_the_topic_settings_compaction_explains_no_absence() {
    let mut env = unjudged(calm());
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    hide_describe_configs(&mut env);
    env.init();
    miss_event(&mut env);
    let mut worker = env.start_streaming();
    // Transaction markers leave a gap in every partition.
    env.insert_many(1, 60);
    watermark_passed(&mut env);
    let reason = || env.run(&["verify", "--json"]).json()["events"].to_string();
    assert!(reason().contains("\"missing\""), "{}", reason());

    env.insert(-1, 1);
    watermark_passed(&mut env);
    assert_eq!(kept_unproven(&env), json!({ "incomparable": 1 }));
    let warning = finding(&env, "run", "topic_settings_unsupported").unwrap();
    assert!(
        warning.to_string().contains("prune keeps a row"),
        "{warning:#}"
    );
    worker.stop();
}

#[apply(test)]
fn updates_and_rewrites_of_rows_with_old_records_raise_no_alarm() {
    let (mut env, mut worker) = rows_with_old_records();
    for change in [
        "ALTER TABLE outbox_event ADD noise float8 DEFAULT random()",
        "UPDATE outbox_event SET noise = 0",
        // A crash resets the statistics.
        "UPDATE outbox_event SET noise = 1; SELECT pg_stat_reset()",
    ] {
        next_pass(&mut env);
        next_pass(&mut env);
        env.sql(change);
        assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
    }
    env.sql("DROP TABLE holder");
    wait_pruned_to(&mut env, 0);
    worker.stop();
}

#[apply(test)]
fn pruning_waits_while_passes_lack_a_privilege_or_fail_and_says_so() {
    let mut env = unjudged(calm());
    prune_in_worker(&mut env);
    let role = init_worker_role(&mut env);
    env.sql(&format!(
        "REVOKE INSERT, UPDATE ON outbox_tailer.verification FROM {role};
         ALTER TABLE outbox_tailer.verification ADD CONSTRAINT fails CHECK (verified_before = 0)"
    ));
    env.log_in_as(&role);
    assert!(finding(&env, "run", "privileges").is_some());
    let mut worker = env.start_and_deliver(5);
    let waits_for = |env: &mut TestEnv, cause: &str| {
        eventually("status names the cause and the way out", || {
            watermark_passed(env);
            let status = env.run(&["status"]).stdout;
            let (_, waiting) = status.split_once("old rows wait for verification")?;
            let says_both = waiting.contains(cause) && waiting.contains("prune.verify = false");
            (status.starts_with("FINE") && says_both).then_some(())
        });
        assert_eq!(stored(env).len(), 5);
    };
    waits_for(
        &mut env,
        "GRANT INSERT, UPDATE ON outbox_tailer.verification",
    );
    wait_for_metric(&mut worker, "prune_failing", |is_set| is_set == 1.0);
    env.sql(&format!(
        "GRANT INSERT, UPDATE ON outbox_tailer.verification TO {role}"
    ));
    waits_for(&mut env, "violates check constraint");
    env.sql("ALTER TABLE outbox_tailer.verification DROP CONSTRAINT fails");
    wait_pruned_to(&mut env, 0);
    wait_for_metric(&mut worker, "prune_failing", |is_set| is_set == 0.0);
    worker.stop();
}

#[apply(test)]
fn rows_that_earlier_passes_have_skipped_are_compared_and_the_others_count() {
    let mut env = unjudged(calm());
    env.init();
    let missed = miss_event(&mut env);
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    let since: i64 = env.value("SELECT txid_current()");
    // No pass would accept these rows.
    env.insert(2, 3);
    env.sql("UPDATE outbox_event SET payload = '0' WHERE order_id = 2");
    watermark_passed(&mut env);
    worker.stop();
    env.sql(&format!(
        "INSERT INTO outbox_tailer.verification (slot, system_identifier, verified_before, verified_tables)
         SELECT slot, system_identifier, txid_current(), jsonb_build_array(jsonb_build_object(
                  'oid', c.oid::bigint, 'id_column', 'event_id',
                  'heaps', jsonb_build_array(jsonb_build_object('oid', c.oid::bigint, 'file', relfilenode::bigint, 'since', {since}))))
         FROM outbox_tailer.position, pg_class c WHERE relname = 'outbox_event'"
    ));
    prune_in_worker(&mut env);
    let mut worker = env.start_streaming();
    wait_pruned_to(&mut env, 1);
    assert_eq!(unverified_ids(&env), [missed]);
    worker.stop();
}

/// Passes of 1b62d7af without `verify.interval` went over such rows without listing them.
#[apply(test)]
fn the_rows_of_implicit_passes_are_compared_again_after_an_upgrade() {
    let mut env = unjudged(calm());
    env.init();
    let missed = miss_event(&mut env);
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    watermark_passed(&mut env);
    worker.stop();
    schema_4::write(
        &mut env,
        "INSERT INTO outbox_tailer.verification (slot, system_identifier, verified_before, tables)
         SELECT slot || '/implicit', system_identifier, txid_current(), jsonb_build_array(jsonb_build_object(
                  'oid', c.oid::bigint, 'id_column', 'event_id', 'written_by', pg_current_xact_id()::xid::text,
                  'heaps', jsonb_build_array(jsonb_build_object('oid', c.oid::bigint, 'file', relfilenode::bigint, 'since', 0))))
         FROM outbox_tailer.position, pg_class c WHERE relname = 'outbox_event'",
    );
    assert_eq!(kept_unproven(&env), json!({ "unverified": 1 }));
    assert_eq!(Vec::from_iter(stored(&mut env)), [missed]);
}

#[apply(test)]
#[before_release]
fn a_backlog_beyond_the_limit_is_compared_in_steps() {
    const ROWS: i64 = 4_000_001;
    let postgres = Arc::new(Postgres::start(&[]));
    let mut env = unjudged(TestEnv::on(postgres, servers::shared_kafka()));
    prune_in_worker(&mut env);
    env.sql("ALTER TABLE outbox_event DROP CONSTRAINT outbox_event_pkey");
    env.configure(set().without_updates());
    env.init();
    // Every partition needs a record, so that it can be trimmed.
    let mut worker = env.start_streaming();
    env.insert_many(1, 60);
    wait_pruned_to(&mut env, 0);
    worker.stop();
    env.sql("TRUNCATE outbox_tailer.verification CASCADE");
    // The stream misses these rows, which is much faster than publishing them. Retention explains that.
    env.sql(&format!(
        "INSERT INTO outbox_event SELECT gen_random_uuid(), 1, n, 'T', '1' FROM generate_series(2, {ROWS}) n"
    ));
    miss_event(&mut env);
    env.topic.set("retention.ms", "59000");
    delete_records(&env, 0);
    let mut worker = env.start_streaming();
    // A pass builds the rows' records, which takes minutes without optimization.
    let logged = within(Duration::from_secs(1800), "the pass ends", &mut || {
        worker.logged("prune keeps the rows of").pop()
    });
    assert!(logged.to_string().contains(&ROWS.to_string()), "{logged}");
    worker.stop();
}

#[apply(test)]
fn the_worker_prunes_partitions_that_it_has_no_privileges_on_and_has_not_seen_empty() {
    let mut env = unjudged(partitioned());
    prune_in_worker(&mut env);
    let role = init_worker_role(&mut env);
    env.log_in_as(&role);
    let insert = |table, year| {
        format!(
            "INSERT INTO {table} (order_id, revision, event_type, payload, at)
             SELECT {year}, n, 'T', '1', '{year}-06-01' FROM generate_series(1, 3) n"
        )
    };
    env.sql("CREATE TABLE unseen PARTITION OF outbox_event FOR VALUES FROM ('2019-01-01') TO ('2020-01-01')");
    env.sql(&insert("outbox_event", 2019));
    // These rows are never streamed.
    env.sql("CREATE TABLE attached (LIKE outbox_event INCLUDING ALL)");
    env.sql(&insert("attached", 2018));
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    env.sql("ALTER TABLE outbox_event ATTACH PARTITION attached FOR VALUES FROM ('2018-01-01') TO ('2019-01-01')");
    env.insert(1, 3);
    wait_pruned_to(&mut env, 3);
    let kept = "prune_kept_rows{reason=\"unverified\"}";
    wait_for_metric(&mut worker, kept, |rows| rows == 3.0);
    assert_eq!(env.value::<i64>("SELECT count(*) FROM attached"), 3);

    // A partition that fails is reported, and does not stop the others.
    env.sql(
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE insufficient_privilege; END $$;
         CREATE TRIGGER fail BEFORE DELETE ON past FOR EACH ROW EXECUTE FUNCTION fail()",
    );
    env.sql(&(insert("outbox_event", 2020) + ";" + &insert("outbox_event", 2022)));
    wait_pruned_to(&mut env, 6);
    wait_for_metric(&mut worker, "prune_failing", |is_set| is_set == 1.0);
    assert!(env.run(&["status"]).stdout.contains("public.past"));
    env.sql("DROP TRIGGER fail ON past");
    wait_pruned_to(&mut env, 3);
    wait_for_metric(&mut worker, "prune_failing", |is_set| is_set == 0.0);
    worker.stop();
}

#[apply(test)]
#[unless(no_row_filters)]
fn with_a_row_filter_only_updated_rows_that_have_a_record_are_pruned() {
    let mut env = unjudged(calm());
    let (publication, topic) = (env.publication.clone(), env.topic.name.clone());
    env.sql(&format!(
        "ALTER TABLE outbox_event ADD is_ready boolean NOT NULL DEFAULT true, ADD completed_at timestamptz;
         CREATE PUBLICATION {publication} FOR TABLE outbox_event WHERE (is_ready) WITH (publish = 'insert')"
    ));
    env.configure(
        set()
            .postgres("row_filter = true\nupdates = false")
            .outbox(format!(
                "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\nother_rows = true\n"
            )),
    );
    prune_in_worker(&mut env);
    env.init();
    env.insert(1, 5);
    env.sql("UPDATE outbox_event SET completed_at = now()");
    let draft: String = env.value(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, is_ready)
         VALUES (2, 1, 'T', '1', false) RETURNING event_id::text",
    );
    env.sql("UPDATE outbox_event SET is_ready = true WHERE NOT is_ready");
    let mut worker = env.start_streaming();
    wait_pruned_to(&mut env, 1);
    worker.stop();

    // Neither the statistics nor the passes' records are needed to keep the row.
    env.sql(
        "SELECT pg_stat_reset(); TRUNCATE outbox_tailer.verification, outbox_tailer.unverified CASCADE",
    );
    prune_leaving_unproven(&env, &[]);
    assert_eq!(Vec::from_iter(stored(&mut env)), [draft]);
}

#[apply(test)]
fn another_slot_keeps_only_the_rows_of_the_table_that_it_shares() {
    let mut env = unjudged(calm());
    env.sql("CREATE TABLE own (LIKE outbox_event INCLUDING ALL)");
    let other = format!("{}_other", env.slot);
    let other_topic = Topic::create(&env.kafka.brokers(), &other, 1, &[]);
    let entry = |table, topic: &str| format!("[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\n");
    let both = entry("outbox_event", &env.topic.name) + &entry("own", &env.topic.name);
    let shared = entry("outbox_event", &other);
    let as_other = ["--slot", &other, "--publication", &other];
    env.configure(set().outbox(&both));
    env.init();
    env.configure(set().outbox(&shared));
    env.run_ok(&[&["init", "--wait", "100"], &as_other[..]].concat());
    let mut other_worker = env.start_with(&as_other);
    other_worker.wait_until_streaming();
    env.configure(set().outbox(&both));
    let mut worker = env.start_streaming();
    let write = |env: &mut TestEnv, key| {
        env.insert(key, 3);
        env.sql(&format!(
            "INSERT INTO own (order_id, revision, event_type, payload) VALUES (-{key}, 1, 'T', '1')"
        ));
        watermark_passed(env);
    };
    write(&mut env, 1);
    let is_confirmed = format!(
        "SELECT confirmed_flush_lsn >= '{}' FROM pg_replication_slots WHERE slot_name = '{other}'",
        env.value::<String>("SELECT pg_current_wal_flush_lsn()::text")
    );
    eventually("the other slot has delivered the rows", || {
        env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
        env.value::<bool>(&is_confirmed).then_some(())
    });
    other_worker.stop();
    other_topic.delete();
    eventually("the topic is gone", || {
        (!other_topic.exists()).then_some(())
    });
    let report = prune_report(&env, &[]);
    assert_eq!(report["kept"], json!({ "lost_topic": 3 }), "{report:#}");
    assert_eq!(report["rows"], 1);

    // The loss can be accepted even if the other slot has moved to another topic.
    env.run_ok(&[&["init", "--accept-lost-topic", &other], &as_other[..]].concat());

    // That slot has never verified its rows.
    let waiting = env.run(&["prune", "--retention", "0s"]);
    assert_eq!(waiting.code, Some(4), "{waiting:#?}");
    assert!(waiting.stderr.contains(&other), "{waiting:#?}");
    assert!(finding(&env, "prune", "verification_delayed").is_some());
    env.configure(set().worker(format!("{EAGER}\n[prune]\nverify = false")));
    assert_eq!(prune_report(&env, &[])["rows"], 3);

    // A slot that is lost is still a refusal.
    write(&mut env, 2);
    env.sql(&format!("SELECT pg_drop_replication_slot('{other}')"));
    assert_eq!(env.run(&["prune", "--retention", "0s"]).code, Some(3));
    assert_eq!(env.value::<i64>("SELECT count(*) FROM own"), 0);
    assert_eq!(stored(&mut env).len(), 3);
    worker.stop();
}

#[apply(test)]
fn a_new_topic_raises_no_alarm_and_repair_clears_an_earlier_one() {
    let mut env = unjudged(calm());
    env.init();
    let missed = miss_event(&mut env);
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    prune_leaving_unproven(&env, &[]);
    env.insert(1, 3);
    watermark_passed(&mut env);
    worker.stop();
    env.wait_slot_released();

    env.topic = Topic::create(&env.brokers, &format!("{}_new", env.slot), 1, &[]);
    env.write_config();
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    assert_eq!(
        kept_unproven(&env),
        json!({ "incomparable": 3, "unverified": 1 })
    );
    assert_eq!(unverified_ids(&env), [&*missed]);

    env.run_ok(&["repair"]);
    release_incomparable(&env);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty() && unverified_ids(&env).is_empty());
    worker.stop();
}

#[apply(test)]
fn a_missing_event_keeps_only_the_rows_with_its_id() {
    let mut env = unjudged(calm());
    let topic = &env.topic.name;
    let outbox =
        format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\nid = 'revision'\n");
    env.configure(set().outbox(outbox));
    prune_in_worker(&mut env);
    env.init();
    miss_event(&mut env);
    env.insert(1, 3);
    let mut worker = env.start_streaming();
    wait_pruned_to(&mut env, 2);
    let release = |id| env.run(&["unverified", "--release", "--id", id, "--reason", "test"]);
    let other = release("2");
    assert!(other.stderr.contains("nothing was released"), "{other:#?}");
    assert_eq!(release("1").code, Some(0));
    wait_pruned_to(&mut env, 0);
    worker.stop();
}

#[apply(test)]
fn a_refused_repair_advises_no_release_of_other_events() {
    let mut env = unjudged(calm());
    env.topic.set("cleanup.policy", "compact");
    prune_in_worker(&mut env);
    env.init();
    env.insert(1, 1);
    let selected: String = env.value("SELECT event_id::text FROM outbox_event");
    let other = miss_event(&mut env);
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    eventually("both events are listed", || {
        (unverified_ids(&env).len() == 2).then_some(())
    });

    let refused = env.run_retrying_timeouts(&["repair", "--key", "1"]);
    assert_eq!(refused.code, Some(2), "{refused:#?}");
    let mut quoted = refused.stderr.split('`');
    let advised = quoted.find(|text| text.contains("unverified --release"));
    let command = advised.unwrap().replace("EVENT_ID", &selected);
    env.run_ok(&Vec::from_iter(command.split_whitespace().skip(1)));
    assert_eq!(unverified_ids(&env), [&*other]);
    assert!(refused.stdout.contains(&selected), "{refused:#?}");
    wait_pruned_to(&mut env, 1);
    worker.stop();
}

#[apply(test)]
fn rows_that_were_not_streamed_are_kept_when_their_entries_no_longer_match() {
    let mut env = unjudged(calm());
    let use_id = |env: &mut TestEnv, id: &str| {
        let topic = &env.topic.name;
        let outbox =
            format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\nid = '{id}'\n");
        let unchecked = format!("{EAGER}\n[prune]\nverify = false");
        env.configure(set().outbox(outbox).worker(unchecked));
    };
    let kept = |env: &TestEnv| prune_report(env, &["--dry-run"])["kept"].take();
    use_id(&mut env, "revision");
    env.insert(1, 3);
    env.init_with(&["--from-now"]);
    let mut worker = env.start_streaming();
    env.insert(2, 2);
    watermark_passed(&mut env);
    // An entry whose row is gone casts no doubt.
    env.sql("DELETE FROM outbox_event WHERE order_id = 1 AND revision = 3");
    assert_eq!(kept(&env), json!({ "not_streamed": 2 }));

    use_id(&mut env, "event_type");
    assert_eq!(kept(&env), json!({ "repeated_id": 2 }));

    use_id(&mut env, "revision");
    env.sql("ALTER TABLE outbox_event ALTER order_id TYPE text USING 'order ' || order_id");
    watermark_passed(&mut env);
    assert_eq!(kept(&env), json!({ "repeated_id": 4 }));
    worker.stop();
}
