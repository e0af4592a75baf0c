//! With `recover.automatic`, a worker with an unprivileged role replaces a lost slot by itself, or
//! says why it does not.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::producer::Producer as _;
use serde_json::Value;

use crate::support::copied_slots::after_a_lossy_failover;
use crate::support::eventually;
use crate::support::monitoring::scrape;
use crate::support::oracle::{self, Committed, Event, Topic};
use crate::support::outboxes::{REVISIONS, by_revision};
use crate::support::pruning::{EAGER, prune, watermark_passed};
use crate::support::recovery::{
    RECOVERED, all_arrive, audited, declines, drop_slot, environment, log_in_as_worker, recovers,
    set_up, stored, turn_on,
};
use crate::support::reused_ids::{self, Failure, IDENTITY, KEPT, fail_over};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{Load, OUTBOX, TestEnv};
use crate::support::topics::{TIMEOUT, delete_records, open_transaction, recreate};
use crate::support::worker::Worker;

const RANDOM: &str = "uuid DEFAULT gen_random_uuid()";

/// Drops the slot even if a worker is streaming from it.
fn take_slot_away(env: &mut TestEnv) {
    let drop = format!(
        "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = '{0}';
         SELECT pg_sleep(0.02); SELECT pg_drop_replication_slot('{0}')",
        env.slot
    );
    eventually("the slot is dropped", || {
        env.client.batch_execute(&drop).ok()
    });
}

/// Returns the text of a finding or a note of `check`.
fn finding(env: &TestEnv, name: &str) -> String {
    eventually(name, || {
        let report = env.run(&["check", "--json"]).json();
        let lists = ["findings", "notes"].map(|list| report[list].as_array().unwrap());
        let mut all = lists.into_iter().flatten();
        all.find(|finding| finding["name"] == name)
            .map(Value::to_string)
    })
}

#[apply(test)]
#[before_release]
fn the_log_names_a_kafka_transaction_that_hides_the_witness_record() {
    let mut env = TestEnv::new();
    let name = format!("witness_{}", env.database);
    turn_on(&mut env, "");
    env.configure(
        set()
            .witness(format!("topic = '{name}'"))
            .kafka("delivery = 'exactly_once'"),
    );
    env.init();
    let mut worker = env.start_streaming();
    let other = open_transaction(&Topic::at(&env.topic.brokers, &name, 1), &name, "other");
    env.insert(1, 10);
    env.wait_confirmed();
    worker.stop();
    env.drop_slot();
    env.insert(1, 5);

    let mut worker = env.start();
    let waiting = worker.wait_for_log("an open Kafka transaction hides");
    assert!(waiting.to_string().contains(&name), "{waiting}");
    assert_eq!(env.topic.read().len(), 10);
    other.abort_transaction(TIMEOUT).unwrap();
    assert_eq!(recovers(&mut worker), 5);
    assert_eq!(all_arrive(&mut env), 0);
}

#[apply(test)]
#[before_release]
fn status_says_how_to_end_the_transaction_that_a_recovery_waits_for() {
    let mut env = environment("");
    let mut forgotten = env.connect();
    let pid: i32 = forgotten
        .query_one("SELECT pg_backend_pid()", &[])
        .unwrap()
        .get(0);
    forgotten
        .batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    env.sql("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'it''s old'");
    env.drop_slot();
    env.insert(1, 1);
    let mut worker = env.start();
    worker.wait_for_log(&format!("PID {pid}"));
    let mut names = vec![format!("PID {pid}"), "'it''s old'".to_owned()];
    while !names.is_empty() {
        let status = eventually("`status` names a transaction", || {
            let status = env.status();
            let summary = status["summary"].as_str().unwrap();
            assert!(!summary.contains("no action"), "{summary}");
            let named = names.iter().position(|name| summary.contains(name))?;
            names.remove(named);
            Some(status)
        });
        assert_eq!(status["status"], "waiting");
        env.sql(status["steps"][0]["command"].as_str().unwrap());
    }
    recovers(&mut worker);
    all_arrive(&mut env);
    worker.stop();
}

#[apply(test)]
fn one_of_two_workers_replaces_a_dropped_slot_under_load() {
    let mut env = environment("");
    let mut workers = [env.start_streaming(), env.start()];
    let load = Load::start(&env, 2, Duration::from_millis(20));
    let is_streaming = "SELECT instance IS NOT NULL AND refusal IS NULL AND confirmed_lsn >
        (SELECT coalesce(max((detail->>'position')::pg_lsn), '0/0') FROM outbox_tailer.audit WHERE action = 'recover')
        FROM outbox_tailer.position";
    eventually("events flow", || (env.topic.count() > 50).then_some(()));
    for loss in 1..=2 {
        take_slot_away(&mut env);
        eventually("a worker has recovered and streams", || {
            assert!(workers.iter().all(|worker| worker.halts().is_empty()));
            (audited(&mut env, "recover") >= loss && env.value(is_streaming)).then_some(())
        });
    }
    load.stop();
    all_arrive(&mut env);
    assert_eq!(audited(&mut env, "recover"), 2);
    let published: i64 = env.value(
        "SELECT sum((detail->>'published')::int) FROM outbox_tailer.audit
         WHERE action = 'recover' AND detail->>'automatic' = 'true' AND starts_with(actor, 'worker_')",
    );
    eventually("the metrics count both recoveries", || {
        let metrics = workers.each_mut().map(scrape);
        let sum = |name: &str| metrics.iter().map(|all| all[name] as i64).sum::<i64>();
        assert_eq!(sum("refusals_total{refusal=\"gap\"}"), 0);
        assert_eq!(sum("automatic_recovery"), 2);
        let counts = (
            sum("recoveries_total{result=\"completed\"}"),
            sum("events_recovered_total"),
        );
        (counts == (2, published)).then_some(())
    });
    let last = env.status()["last_automatic_recovery"].take();
    assert!(
        last["cause"].as_str().unwrap().contains("does not exist"),
        "{last}"
    );
    workers.iter_mut().for_each(Worker::stop);
}

#[apply(test)]
#[before_release]
fn a_row_above_the_size_limit_is_left_to_the_command() {
    let mut env = environment("");
    let settings = "row_bytes_max = 100_000\n[recover]\nautomatic = true";
    env.configure(set().worker(format!("{EAGER}\n{settings}")));
    drop_slot(&mut env);
    env.insert(1, 2);
    env.start_streaming().stop(); // small rows are recovered
    drop_slot(&mut env);
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'E', to_jsonb(repeat('x', 200000)))");
    declines(&mut env, "worker.row_bytes_max").stop();
}

#[apply(test)]
fn a_deleted_event_is_left_to_an_operator_even_after_a_restart() {
    let mut env = environment("");
    drop_slot(&mut env);
    env.insert(1, 20);
    env.sql("CREATE TABLE saved AS SELECT * FROM outbox_event WHERE revision = 7; DELETE FROM outbox_event WHERE revision = 7");
    let reason = "revision 7 of key 1";
    declines(&mut env, reason).kill();
    let status = env.status();
    assert!(
        status["status"] == "refused" && status["summary"].as_str().unwrap().contains(reason),
        "{status:#}"
    );

    env.sql("INSERT INTO outbox_event SELECT * FROM saved");
    let exited = env.run(&["run", "--exit-on-refusal"]);
    assert!(
        exited.code == Some(3) && exited.stderr.contains(reason),
        "{exited:#?}"
    );
    assert_eq!(env.topic.count(), 0);

    let owner = env.postgres.url(&env.database);
    let dry = env.run_ok(&["--database-url", &owner, "recover", "--dry-run"]);
    assert!(dry.stderr.contains(reason), "{dry:#?}");
    let stopped = env.run_retrying_timeouts(&["--database-url", &owner, "recover"]);
    assert!(
        stopped.code == Some(2) && stopped.stderr.contains("--accept-deleted-rows"),
        "{stopped:#?}"
    );
}

#[apply(test)]
fn a_skipped_revision_is_no_loss_if_a_delivered_row_has_skipped_one() {
    let mut env = environment("");
    let insert = |revisions: &str| {
        format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload)
             SELECT 1, revision, 'E', '{{}}' FROM generate_series({revisions}) revision WHERE revision % 10 <> 5"
        )
    };
    let mut worker = env.start_streaming();
    env.sql(&insert("1, 10"));
    watermark_passed(&mut env);
    worker.stop();
    drop_slot(&mut env);
    env.sql(&insert("11, 20"));
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 9);
    worker.wait_for_log("key 1, revision 15: neither in the table nor in the topic");
    worker.stop();
}

#[apply(test)]
fn rows_that_the_worker_has_pruned_are_no_evidence_after_the_retention_is_raised() {
    let mut env = environment("[prune]\nretention = '0s'");
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    watermark_passed(&mut env);
    worker.wait_for_log("pruned delivered events");
    worker.stop();
    eventually("the deletes are counted", || {
        let counted = "SELECT pg_stat_get_tuples_deleted('outbox_event'::regclass) > 0";
        env.value::<bool>(counted).then_some(())
    });

    turn_on(&mut env, "[prune]\nretention = '7d'");
    drop_slot(&mut env);
    env.insert(2, 3);
    assert_eq!(recovers(&mut env.start()), 3);
}

#[apply(test)]
#[before_release]
fn a_recovery_that_lacks_partitions_resumes_once_they_are_restored() {
    let mut env = environment("");
    env.start_streaming().stop();
    drop_slot(&mut env);
    recreate(&mut env, 1);
    env.insert(1, 5);
    let mut worker = declines(&mut env, "1 partition instead of the recorded 6");
    env.topic.grow(6);
    assert_eq!(worker.wait_for_log(RECOVERED)["published"], 5);
    assert_eq!(all_arrive(&mut env), 0);
}

#[apply(test)]
#[before_release]
fn check_says_beforehand_what_would_make_it_decline() {
    let mut env = environment("");
    assert!(finding(&env, "automatic_recovery").contains("will recover a lost slot by itself\""));
    drop_slot(&mut env);
    // No gap in the numbers shows the loss of a key's last event.
    env.insert(1, 5);
    env.sql_counted("DELETE FROM outbox_event WHERE revision = 5");
    assert!(finding(&env, "recovery_deletes").contains("1 deleted row"));
    let mut worker = declines(&mut env, "1 deleted row");
    let declined = finding(&env, "recovery_declined");
    assert!(declined.contains("1 deleted row") && declined.contains("ON CONFLICT DO NOTHING"));
    assert_eq!(
        scrape(&mut worker)["recoveries_total{result=\"declined\"}"],
        1.0
    );

    let owner = env.postgres.url(&env.database);
    env.run_ok(&[
        "--database-url",
        &owner,
        "recover",
        "--accept-deleted-rows",
        "--wait",
        "100",
    ]);
    worker.wait_until_streaming();
    assert_eq!(all_arrive(&mut env), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_missing_privilege_halts_the_worker_until_it_is_granted() {
    let mut env = environment("");
    let role = format!("worker_{}", env.database);
    env.sql(&format!("REVOKE SELECT ON outbox_event FROM {role}"));
    drop_slot(&mut env);
    env.insert(1, 5);
    let grant = format!("GRANT SELECT ON public.outbox_event TO \"{role}\";");
    let mut worker = declines(&mut env, &grant);
    env.sql(&grant);
    worker.wait_until_streaming();
    assert_eq!(all_arrive(&mut env), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_unknown_order_a_changed_publication_and_an_unpublishable_event_are_declined() {
    let table = OUTBOX.replace(
        ", CONSTRAINT outbox_order_revision_key UNIQUE (order_id, revision)",
        "",
    );
    let mut env = set_up(
        servers::shared_postgres(),
        &table,
        "[prune]\nretention = '7d'",
    );
    drop_slot(&mut env);
    env.insert(1, 2);
    env.sql("UPDATE outbox_event SET revision = 1");
    declines(&mut env, "the order of the missing events is unknown").kill();

    env.sql("UPDATE outbox_event SET order_id = (random() * 1e15)::bigint, payload = to_jsonb(repeat('x', 3000000))");
    let mut worker = env.start();
    let message = worker.wait_for_refusal("gap");
    assert!(
        message.contains("declined: 2 events cannot be published"),
        "{message}"
    );
    worker.kill();

    env.sql(&format!(
        "ALTER PUBLICATION {} SET (publish = 'update')",
        env.publication
    ));
    declines(&mut env, "the setup has changed").kill();
}

#[apply(test)]
#[before_release]
fn a_slot_that_is_lost_too_often_halts_the_worker_until_an_operator_recovers() {
    let mut env = environment("max_per_day = 1");
    drop_slot(&mut env);
    env.insert(1, 5);
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 5);
    worker.stop();
    assert!(finding(&env, "recovery_unavailable").contains("max_per_day"));
    drop_slot(&mut env);
    env.insert(1, 5);
    let mut worker = declines(&mut env, "recover.max_per_day");

    let owner = env.postgres.url(&env.database);
    env.run_ok(&["--database-url", &owner, "recover", "--wait", "100"]);
    worker.wait_until_streaming();
    take_slot_away(&mut env);
    env.insert(1, 5);
    worker.wait_for_log(RECOVERED);
    assert_eq!(all_arrive(&mut env), 0);
}

#[apply(test)]
#[before_release]
fn evidence_of_a_truncate_or_of_deletes_before_the_retention_is_declined() {
    for (sql, reason) in [
        ("TRUNCATE outbox_event", "truncated"),
        ("DELETE FROM outbox_event", "5 deleted rows"),
    ] {
        let mut env = environment("[prune]\nretention = '7d'");
        drop_slot(&mut env);
        env.insert(1, 5);
        env.sql_counted(sql);
        env.insert(2, 1);
        declines(&mut env, reason).kill();
    }
}

/// A rewrite keeps the rows, and only `prune` needs DELETE.
#[apply(test)]
#[before_release]
fn evidence_does_not_include_a_rewrite_or_a_privilege_of_prune() {
    let mut env = environment("[prune]\nretention = '7d'");
    drop_slot(&mut env);
    env.insert(1, 5);
    env.sql("VACUUM FULL outbox_event");
    env.sql(&format!(
        "REVOKE DELETE ON outbox_event FROM worker_{}",
        env.database
    ));
    let init = env.run(&["--database-url", &env.postgres.url(&env.database), "init"]);
    assert!(
        init.code == Some(4) && init.stderr.contains("recovers by itself"),
        "{init:#?}"
    );
    assert!(finding(&env, "slot_missing").contains("recovers by itself"));
    assert_eq!(recovers(&mut env.start()), 5);
}

#[apply(test)]
#[before_release]
fn evidence_of_another_database_outlasts_the_decline() {
    let mut env = environment("");
    drop_slot(&mut env);
    env.insert(1, 5);
    env.sql(r#"UPDATE outbox_tailer.position SET refusal = '{"kind": "identity", "message": "a copy"}'"#);
    let is_replaced = "SELECT refusal->>'kind' = 'gap' FROM outbox_tailer.position";
    for _ in 0..2 {
        let _worker = declines(&mut env, "this is not the database");
        eventually("the decline is stored", || {
            env.value::<bool>(is_replaced).then_some(())
        });
    }
}

#[apply(test)]
#[before_release]
fn evidence_in_the_slot_of_a_dropped_or_replaced_table_stops_recover() {
    let table = OUTBOX.replace("outbox_event", "tenant_a.outbox_event");
    let tables = format!("{OUTBOX}; CREATE SCHEMA tenant_a; {table}");
    let postgres = servers::shared_postgres();
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), &tables, &[]);
    let entry = |table| {
        format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    env.configure(set().outbox(entry("public.outbox_event") + &entry("tenant_*.outbox_event")));
    env.run_ok(&["init", "--wait", "100"]);
    env.insert(1, 2);
    env.sql("SET search_path = tenant_a");
    env.insert(2, 5);
    env.sql(&format!(
        "RESET search_path; DROP SCHEMA tenant_a CASCADE; DROP TABLE outbox_event; {OUTBOX};
         ALTER PUBLICATION {} ADD TABLE outbox_event",
        env.publication
    ));
    let output = env.run_retrying_timeouts(&["recover", "--wait", "100"]);
    let says = |text| output.stderr.contains(text);
    assert!(
        output.code == Some(2)
            && says("7 events are in replication slot")
            && says("was replaced: if"),
        "{output:#?}"
    );
}

/// The first event of the key takes the place of one that compaction has removed.
#[apply(test)]
#[before_release]
fn an_event_that_precedes_a_delivered_one_is_not_published_to_a_compacted_topic() {
    let postgres = servers::shared_postgres();
    let mut env = TestEnv::with(
        postgres,
        servers::shared_kafka(),
        OUTBOX,
        &[("cleanup.policy", "compact")],
    );
    turn_on(&mut env, "");
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES";
    env.sql(&format!("{insert} (1, 2, 'Second', '2')"));
    env.topic.wait_for_count(1);
    worker.stop();
    drop_slot(&mut env);
    // After the update, no watermark covers the delivered row. Once it is counted, either row might be old.
    env.sql_counted(&format!(
        "UPDATE outbox_event SET revision = 2; {insert} (1, 1, 'First', '1')"
    ));
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 0);
    assert_eq!(worker.logged("1 event was omitted").len(), 1);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_streamed_tables_of_a_pattern_are_recovered_and_a_new_one_is_left_to_init() {
    let tenant = |name: &str| {
        let table = OUTBOX.replace("outbox_event", &format!("{name}.outbox_event"));
        format!("CREATE SCHEMA {name}; {table};")
    };
    let tables = tenant("tenant_a") + &tenant("tenant_b");
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &tables,
        &[],
    );
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'tenant_*.outbox_event'\ntopic = '{}'\n",
        env.topic.name
    );
    turn_on(&mut env, "");
    env.run_ok(&["init", "--wait", "100"]);
    drop_slot(&mut env);
    env.sql(&tenant("tenant_c"));
    for (key, name) in [(1, "tenant_a"), (2, "tenant_b"), (3, "tenant_c")] {
        env.sql(&format!("SET search_path = {name}"));
        env.insert(key, 5);
    }
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 10);
    env.run_ok(&["init", "--publish-existing", "--wait", "100"]);
    env.insert(3, 1);
    assert_eq!(env.topic.wait_for_count(16).len(), 16);
    worker.stop();
}

/// An open transaction holds each attempt at the creation of the new slot.
#[apply(test)]
#[before_release]
fn a_recovery_excludes_others_and_survives_signals_and_a_lost_connection() {
    let mut env = set_up(Arc::new(Postgres::start(&[])), OUTBOX, "");
    env.configure(set().kafka("delivery = 'exactly_once'"));
    drop_slot(&mut env);
    let mut open = env.connect();
    open.batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    let wait_for_temporary_slots = |env: &mut TestEnv, count: i64| {
        let slots = "SELECT count(*) FROM pg_replication_slots WHERE temporary";
        eventually("new slots wait", || {
            (env.value::<i64>(slots) == count).then_some(())
        });
    };
    env.insert(1, 10);
    let mut first = env.start();
    wait_for_temporary_slots(&mut env, 1);
    assert_eq!(first.get("/healthz").0, 200);
    let (code, body) = first.get("/readyz");
    assert!(code == 503 && body.starts_with("recovering: "), "{body}");
    let shown = eventually("Kafka answers in time", || {
        Some(env.status()).filter(|shown| shown["errors"]["kafka"].is_null())
    });
    assert!(
        shown["status"] == "waiting" && shown["recovery"].is_object(),
        "{shown:#}"
    );
    let outage = env.run(&["--brokers", "127.0.0.1:1", "status"]);
    assert!(outage.stdout.starts_with("UNREACHABLE: "), "{outage:#?}");

    let owner = env.postgres.url(&env.database);
    let slot = env.slot.clone();
    for command in [
        &["recover", "--wait", "1"][..],
        &["accept-gap"],
        &["drop", "--give-up-undelivered", &slot],
    ] {
        let output = env.run(&[&["--database-url", &owner][..], command].concat());
        assert!(
            output.code == Some(4) && output.stderr.contains("another "),
            "{output:#?}"
        );
    }
    let mut second = env.start();
    second.wait_for_log("is recovering or changing");
    assert_eq!(audited(&mut env, "recover-start"), 1);
    second.stop();

    first.stop();
    wait_for_temporary_slots(&mut env, 0);
    env.insert(1, 10);
    let mut killed = env.start();
    wait_for_temporary_slots(&mut env, 1);
    killed.kill();

    env.insert(1, 10);
    let mut last = env.start();
    env.topic.wait_for_count(30);
    env.terminate("client backend");
    last.wait_for_log("automatic recovery has failed and will be retried");
    env.insert(1, 10);
    open.batch_execute("COMMIT").unwrap();
    recovers(&mut last);
    env.insert(1, 10);
    assert_eq!(all_arrive(&mut env), 0);
    assert_eq!(audited(&mut env, "recover"), 1);
    last.stop();
}

#[apply(test)]
#[before_release]
fn an_invalidated_slot_is_replaced_with_all_other_features_on() {
    let mut env = TestEnv::with_small_wal_limit();
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}'\non_poison = 'park_key'\n",
        env.topic.name
    );
    turn_on(
        &mut env,
        "[prune]\nretention = '1s'\n[verify]\ninterval = '1s'",
    );
    env.sql(
        "CREATE TABLE ledger (LIKE outbox_event);
         CREATE FUNCTION copy_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO public.ledger SELECT NEW.*; RETURN NULL; END $$;
         CREATE TRIGGER copy_row AFTER INSERT ON outbox_event FOR EACH ROW WHEN (NEW.order_id <> 77) EXECUTE FUNCTION copy_row()",
    );
    env.run_ok(&["init", "--wait", "100"]);
    log_in_as_worker(&mut env);
    let load = Load::start(&env, 2, Duration::from_millis(20));
    let mut worker = env.start_with(&["--exit-on-refusal"]);
    worker.wait_for_log("pruned delivered events");
    worker.kill();
    env.wait_slot_released();
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (77, 1, 'Large', to_jsonb(repeat('x', 3000000)))");
    env.insert(77, 1);
    env.lose_slot();

    let mut worker = env.start_with(&["--exit-on-refusal"]);
    assert!(recovers(&mut worker) > 0);
    load.stop();
    let ledger = "SELECT order_id::text, event_id::text FROM ledger ORDER BY order_id, revision";
    let event = |row: postgres::Row| Event {
        key: row.get(0),
        id: row.get(1),
        end_lsn: 0,
    };
    let rows = env.client.query(ledger, &[]).unwrap();
    let committed = Committed {
        events: rows.into_iter().map(event).collect(),
    };
    let verdict = oracle::check(&committed, &env.topic.wait_for(committed.ids()));
    assert_eq!(verdict.duplicates, 0);
    assert_eq!(
        env.value::<i64>("SELECT count(*) FROM outbox_tailer.set_aside WHERE way = 'parked'"),
        2
    );
    eventually("the recovered rows are verified and pruned", || {
        watermark_passed(&mut env);
        (env.value::<i64>("SELECT count(*) FROM outbox_event") == 2).then_some(())
    });
    worker.stop();
}

/// Promotes a standby that has no slot and lacks the last `lost` events, and commits 5 more there.
fn after_a_failover(id: &str, witness: &str, delivery: &str, lost: usize) -> TestEnv {
    let mut env = reused_ids::environment(id, witness, delivery);
    fail_over(&mut env, Failure::Promotion, lost);
    env.insert(1, 5);
    turn_on(&mut env, "");
    log_in_as_worker(&mut env);
    env
}

#[apply(test)]
#[before_release]
fn a_failover_is_recovered_unless_lost_ids_can_be_issued_again() {
    for (id, delivery, lost) in [(IDENTITY, "at_least_once", 0), (RANDOM, "exactly_once", 60)] {
        let mut env = after_a_failover(id, "", delivery, lost);
        let mut worker = env.start();
        assert_eq!(recovers(&mut worker), 5);
        assert_eq!(
            worker.logged("has lost events that are in Kafka").len(),
            lost.min(1)
        );
        assert_eq!(
            scrape(&mut worker)["lost_commit_incidents_total"],
            lost.min(1) as f64
        );
        env.insert(1, 5);
        let committed = stored(&mut env);
        assert_eq!(env.topic.wait_for(committed.ids()).len(), KEPT + lost + 10);
        worker.stop();
    }
}

/// Without a witness, only the ids in the topic reveal the loss.
#[apply(test)]
#[before_release]
fn a_failover_that_rewinds_a_sequence_is_declined() {
    for witness in ["", "kind = 'none'"] {
        let mut env = after_a_failover(IDENTITY, witness, "at_least_once", 60);
        declines(&mut env, "SELECT setval(").kill();
    }
}

#[apply(test)]
#[before_release]
fn a_copy_of_the_database_is_never_recovered() {
    let mut env = reused_ids::environment(RANDOM, "", "at_least_once");
    fail_over(&mut env, Failure::Restore, 60);
    turn_on(&mut env, "");
    declines(&mut env, "this is not the database").kill();

    let mut env = environment("");
    drop_slot(&mut env);
    env.insert(1, 5);
    env.sql("UPDATE outbox_tailer.position SET system_identifier = '1'");
    env.start().wait_for_refusal("identity");
    assert_eq!(env.topic.count(), 0);
}

#[apply(test)]
#[before_release]
fn the_gap_of_a_copied_slot_is_repaired_under_load() {
    let mut env = after_a_lossy_failover("16", "delivery = 'exactly_once'", false);
    turn_on(&mut env, "");
    log_in_as_worker(&mut env);
    let load = Load::start_writers(&env, 1..3, Duration::from_millis(20));
    let mut workers = [env.start(), env.start()];
    eventually("a worker has recovered", || {
        assert!(workers.iter().all(|worker| worker.halts().is_empty()));
        (audited(&mut env, "recover") > 0).then_some(())
    });
    load.stop();
    env.insert(2, 5);
    assert_eq!(all_arrive(&mut env), 0);
    let cause =
        "SELECT string_agg(detail->>'why', '|') FROM outbox_tailer.audit WHERE action = 'recover'";
    let cause: String = env.value(cause);
    assert!(
        cause.contains("consistent point") && !cause.contains('|'),
        "{cause}"
    );
    workers.iter_mut().for_each(Worker::stop);
}

#[apply(test)]
#[before_release]
fn a_copied_slot_that_has_a_deleted_event_is_kept() {
    let mut env = after_a_lossy_failover("18", "", false);
    env.sql("DELETE FROM outbox_event WHERE order_id = 4 AND revision = 10");
    turn_on(&mut env, "[prune]\nretention = '7d'");
    log_in_as_worker(&mut env);
    declines(&mut env, "1 event is in replication slot").kill();
}

/// Stops the worker and drops its slot. A recovery then searches none of the existing records at first.
fn lose_slot_hours_later(env: &mut TestEnv, mut worker: Worker) {
    watermark_passed(env);
    watermark_passed(env);
    worker.stop();
    env.sql("UPDATE outbox_tailer.watermark SET written_by = DEFAULT, taken_at = taken_at + interval '3 hours' WHERE lsn = (SELECT min(lsn) FROM outbox_tailer.watermark)");
    drop_slot(env);
}

#[apply(test)]
#[before_release]
fn with_exactly_once_a_rewritten_row_is_searched_for_in_the_whole_topic() {
    let postgres = servers::shared_postgres();
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), REVISIONS, &[]);
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    env.settings.outbox = by_revision("outbox_event", &env.topic.name);
    turn_on(&mut env, "");
    env.run_ok(&["init", "--wait", "100"]);
    let worker = env.start_streaming();
    env.insert(1, 10);
    lose_slot_hours_later(&mut env, worker);
    env.sql("ALTER TABLE outbox_event ALTER event_type TYPE varchar(20)");
    env.insert(2, 3);
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 3);

    lose_slot_hours_later(&mut env, worker);
    env.sql_counted("UPDATE outbox_event SET payload = 'other' WHERE order_id = 2");
    declines(&mut env, "3 events have the same key and id").kill();
    delete_records(&env, 0);
    env.sql("ALTER TABLE outbox_event ALTER event_type TYPE varchar(10)");
    declines(&mut env, "retention or compaction").kill();
}

#[apply(test)]
#[before_release]
fn with_exactly_once_a_new_payload_type_is_no_reason_to_decline() {
    let postgres = servers::shared_postgres();
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), REVISIONS, &[]);
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    env.settings.outbox = by_revision("outbox_event", &env.topic.name);
    turn_on(&mut env, "");
    env.run_ok(&["init", "--wait", "100"]);
    let worker = env.start_streaming();
    env.sql(r#"INSERT INTO outbox_event VALUES (1, 1, 'E', '{"b":1,"a":2}')"#);
    lose_slot_hours_later(&mut env, worker);
    env.insert(2, 3);
    env.sql("ALTER TABLE outbox_event ALTER payload TYPE jsonb USING payload::jsonb");
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 3);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn with_exactly_once_an_expired_event_after_the_watermark_is_repeated_with_a_warning() {
    let mut env = environment("");
    env.configure(set().kafka("delivery = 'exactly_once'"));
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    watermark_passed(&mut env);
    env.insert(1, 5);
    watermark_passed(&mut env);
    worker.stop();
    env.sql("DELETE FROM outbox_tailer.watermark WHERE age(pg_snapshot_xmax(snapshot)::xid) < (SELECT max(age(xmin)) FROM outbox_event)");
    delete_records(&env, 0);
    drop_slot(&mut env);
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 5);
    assert_eq!(worker.logged("5 events might be repeated").len(), 1);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn with_exactly_once_an_empty_topic_and_an_open_transaction_are_no_doubt() {
    let mut env = set_up(Arc::new(Postgres::start(&[])), OUTBOX, "");
    env.configure(set().kafka("delivery = 'exactly_once'"));
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    env.insert(1, 5);
    watermark_passed(&mut env);
    let mut open = env.connect();
    open.batch_execute("BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'E', '{}')")
        .unwrap();
    let end: String = env.value("SELECT pg_current_wal_insert_lsn()::text");
    let is_passed = format!("SELECT confirmed_lsn > '{end}' FROM outbox_tailer.position");
    eventually("the position moves", || {
        env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
        env.value::<bool>(&is_passed).then_some(())
    });
    worker.stop();
    drop_slot(&mut env);
    open.batch_execute("COMMIT").unwrap();
    delete_records(&env, 0);
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 1);
    worker.stop();
}

/// Has the tutorial's table and settings, and what a year brings: a poller's updates, a cutover,
/// pruned rows, expired records, a rewrite, a new column, and a crash.
#[apply(test)]
#[before_release]
fn an_old_installation_with_the_settings_of_the_tutorial_recovers() {
    let table = format!("{OUTBOX}; ALTER TABLE outbox_event ADD published_at timestamptz");
    let postgres = Arc::new(Postgres::start(&[]));
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), &table, &[]);
    turn_on(
        &mut env,
        "[verify]\ninterval = '10min'\n[prune]\nretention = '7d'",
    );
    (1..4).for_each(|key| env.insert(key, 3));
    env.sql("UPDATE outbox_event SET published_at = now()");
    env.run_ok(&["cutover", "--wait", "100"]);
    let owner = env.postgres.url(&env.database);
    log_in_as_worker(&mut env);
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    env.sql("VACUUM FULL outbox_event");
    watermark_passed(&mut env);
    prune(&env, &["--database-url", &owner]);
    env.sql("ALTER TABLE outbox_event ADD tenant text DEFAULT 'main'");
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 9, 'E', '{}')");
    let changes = [
        "SELECT",
        "VACUUM FULL outbox_event",
        "VACUUM (FREEZE, ANALYZE) outbox_event",
    ];
    for change in changes {
        watermark_passed(&mut env);
        lose_slot_hours_later(&mut env, worker);
        delete_records(&env, 0);
        env.insert(1, 2);
        env.sql(change);
        env.postgres.stop("immediate");
        env.postgres.start_again();
        env.client = env.connect();
        env.insert(1, 1);
        worker = env.start();
        assert_eq!(recovers(&mut worker), 3, "{change}");
    }
    worker.stop();
}

#[apply(test)]
#[before_release]
fn pruned_events_after_a_kept_row_are_not_taken_for_lost() {
    let postgres = servers::shared_postgres();
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), OUTBOX, &[]);
    turn_on(&mut env, "");
    env.insert(1, 3);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let worker = env.start_streaming();
    env.insert(1, 7);
    watermark_passed(&mut env);
    prune(&env, &[]);
    lose_slot_hours_later(&mut env, worker);
    delete_records(&env, 0);
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 11, 'E', '{}')");
    env.insert(2, 20);
    let mut worker = env.start();
    assert_eq!(recovers(&mut worker), 21);
    worker.stop();
}
