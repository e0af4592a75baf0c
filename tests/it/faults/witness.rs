//! Failovers, restored copies and clones, which cannot be detected from inside the database. The
//! worker is always stopped while they happen, so that only the witness record can show them.

use std::collections::HashSet;
use std::sync::Arc;

use crate::support::eventually;
use crate::support::failovers::{deliver, new_env, restore_a_copy};
use crate::support::oracle::Topic;
use crate::support::servers::{self, Postgres, before_postgres_17};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

/// Inserts five events and waits until they are in the topic.
fn new_events_arrive(env: &mut TestEnv) {
    let sql = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
               SELECT 77, (SELECT coalesce(max(revision), 0) FROM outbox_event WHERE order_id = 77) + n, 'OrderPaid', '{}'
               FROM generate_series(1, 5) n RETURNING event_id::text";
    let ids: HashSet<String> = env
        .client
        .query(sql, &[])
        .unwrap()
        .iter()
        .map(|r| r.get(0))
        .collect();
    eventually("new events arrive", || {
        let there: HashSet<String> = env.topic.read().iter().map(|m| m.id()).collect();
        ids.is_subset(&there).then_some(())
    });
}

/// Promotes a standby that has the slot but lacks the last ten published events.
fn promote_a_lagging_standby(witness: &str) -> TestEnv {
    let mut env = new_env(Postgres::start(&[]), witness);
    env.init();
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let settings = [
        "hot_standby_feedback=on",
        "primary_slot_name=standby",
        "sync_replication_slots=on",
    ];
    let standby = Postgres::standby_of(&env.postgres, &settings);
    let mut standby_client = standby.connect(&env.database);
    let mut worker = env.start_streaming();
    env.wait_slot_synced(&standby);
    worker.stop();
    let end: postgres::types::PgLsn = env.value("SELECT pg_current_wal_flush_lsn()");
    eventually("the standby has replayed everything", || {
        let replayed = "SELECT pg_last_wal_replay_lsn() >= $1";
        standby_client
            .query_one(replayed, &[&end])
            .unwrap()
            .get::<_, bool>(0)
            .then_some(())
    });
    standby.stop("fast");
    deliver(&mut env, 10);
    env.postgres.stop("immediate");
    standby.start_again();
    standby
        .connect("postgres")
        .batch_execute("SELECT pg_promote()")
        .unwrap();
    env.move_to(Arc::new(standby));
    env
}

#[apply(test)]
#[unless(before_postgres_17)]
fn a_promoted_standby_without_the_last_events_is_detected_by_the_witness() {
    let mut env = promote_a_lagging_standby("");
    let mut worker = env.start();
    let message = worker.wait_for_log("no longer in the database");
    assert_eq!(message["level"], "ERROR");
    let lsn = |name: &str| {
        message[name]
            .as_str()
            .unwrap()
            .parse::<postgres::types::PgLsn>()
            .unwrap()
    };
    assert!(lsn("phantom_from") < lsn("phantom_to"), "{message}");
    worker.wait_until_streaming();
    new_events_arrive(&mut env);
    worker.stop();
    // The loss is reported only once, because the witness record now has the new timeline.
    let mut again = env.start_streaming();
    assert!(again.logged("no longer in the database").is_empty());
    again.stop();
}

#[apply(test)]
#[before_release]
fn a_slot_recreated_on_the_new_timeline_is_refused() {
    let mut env = promote_a_lagging_standby("");
    let slot = env.slot.clone();
    env.insert(3, 5);
    env.sql(&format!("SELECT pg_drop_replication_slot('{slot}')"));
    env.sql(&format!(
        "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
    ));
    let before = env.topic.count();
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    assert_eq!(env.topic.count(), before);
    worker.kill();
}

/// This is the case that the witness exists for. The worker logs at startup that it has none.
#[apply(test)]
#[before_release]
#[unless(before_postgres_17)]
fn without_a_witness_a_lagging_promotion_goes_undetected() {
    let mut env = promote_a_lagging_standby("kind = 'none'");
    let mut worker = env.start_streaming();
    assert!(worker.logged("no longer in the database").is_empty());
    worker.wait_for_log("witness.kind is none");
    new_events_arrive(&mut env);
    worker.stop();
}

fn assert_halts_until_start_over(env: &mut TestEnv, expected: &str) {
    let before = env.topic.count();
    let mut worker = env.start();
    let message = worker.wait_for_refusal("identity");
    assert!(message.contains(expected), "{message}");
    worker.kill();
    assert_eq!(env.topic.count(), before);
    env.run_ok(&["init", "--start-over", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    new_events_arrive(env);
    worker.stop();
}

#[apply(test)]
fn a_restored_copy_is_refused() {
    assert_halts_until_start_over(
        &mut restore_a_copy(""),
        "the database is a restored or older copy",
    );
}

/// `pg_basebackup` omits replication slots, so only the witness record shows that this is a copy.
#[apply(test)]
#[before_release]
fn a_restored_copy_without_its_slot_is_recovered_only_with_accept_identity() {
    let mut env = restore_a_copy("");
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    env.insert(7, 5);
    let before = env.topic.count();
    let refused = env.run(&["recover"]);
    assert_eq!(refused.code, Some(3), "{refused:#?}");
    for text in ["restored or older copy", "--accept-identity"] {
        assert!(refused.line().contains(text), "{refused:#?}");
    }
    assert_eq!(env.topic.count(), before);
    env.run_ok(&["recover", "--accept-identity"]);
    let mut worker = env.start_streaming();
    new_events_arrive(&mut env);
    worker.stop();
}

#[apply(test)]
fn on_another_server_recover_warns_of_ids_that_a_sequence_issues_twice() {
    let table = "CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregateid text, payload text)";
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        table,
        &[],
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox'\npreset = 'debezium'\nheaders = []\ntopic = '{}'\n",
        env.topic.name
    )));
    env.init();
    env.exempt(
        POSITIONS,
        "the position row is altered to look like another server's",
    );
    env.sql("UPDATE outbox_tailer.position SET system_identifier = '1'");
    let recovered = env.run_ok(&["recover", "--accept-identity", "--wait", "100"]);
    assert!(
        recovered
            .stderr
            .contains("table public.outbox has numeric ids"),
        "{recovered:#?}"
    );
}

#[apply(test)]
#[before_release]
fn a_restored_copy_is_refused_by_a_witness_in_a_file() {
    let file = servers::folder("witness").join("witness.json");
    let mut env = restore_a_copy(&format!("kind = 'file'\nfile = '{}'", file.display()));
    assert_halts_until_start_over(&mut env, "the database is a restored or older copy");
    assert!(std::fs::read_to_string(file).unwrap().contains(&env.slot));
}

/// `--start-over` must change nothing until it is certain that it can complete.
#[apply(test)]
fn an_unparsable_witness_halts_the_worker_and_start_over_rewrites_it() {
    let file = servers::folder("witness").join("witness.json");
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "--start-over abandons events");
    env.exempt(POSITIONS, "--start-over creates another slot");
    env.configure(set().witness(format!("kind = 'file'\nfile = '{}'", file.display())));
    env.init();
    deliver(&mut env, 10);
    std::fs::write(&file, "").unwrap();
    let mut worker = env.start();
    let message = worker.wait_for_refusal("identity");
    assert!(
        message.contains("could not parse the witness record"),
        "{message}"
    );
    eventually("the refusal is recorded", || {
        env.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position")
            .then_some(())
    });
    worker.kill();
    let folder = file.parent().unwrap();
    let away = folder.with_extension("away");
    std::fs::rename(folder, &away).unwrap();
    let before = env.inventory();
    assert_eq!(
        env.run(&["init", "--start-over", "--from-now"]).code,
        Some(4)
    );
    assert_eq!(
        env.inventory(),
        before,
        "a start-over that cannot be completed changes nothing"
    );
    std::fs::rename(&away, folder).unwrap();
    env.run_ok(&["init", "--start-over", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    new_events_arrive(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_restored_copy_whose_wal_has_grown_past_the_witness_is_refused() {
    let mut env = restore_a_copy("");
    env.sql("CREATE TABLE noise AS SELECT repeat('x', 900) FROM generate_series(1, 20000)");
    env.insert(2, 10);
    assert_halts_until_start_over(&mut env, "the database is a restored or older copy");
}

fn flush_lsn(env: &mut TestEnv) -> u64 {
    env.value::<postgres::types::PgLsn>("SELECT pg_current_wal_flush_lsn()")
        .into()
}

/// Slot synchronization uses SQL rather than the WAL, so the standby can have the confirmed slot
/// without the position row that was written before it.
#[apply(test)]
#[before_release]
#[unless(before_postgres_17)]
fn a_slot_that_reached_the_standby_before_its_position_row_is_taken_over() {
    let mut env = new_env(Postgres::start(&[]), "");
    env.settings.worker = "idle_interval_ms = 600000".to_owned(); // only events move the position
    env.write_config();
    env.init();
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let settings = [
        "hot_standby_feedback=on",
        "primary_slot_name=standby",
        "sync_replication_slots=on",
    ];
    let standby = Postgres::standby_of(&env.postgres, &settings);
    let mut standby_client = standby.connect(&env.database);
    let slot = env.slot.clone();
    let mut synchronised = || {
        let confirmed = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = $1 AND NOT temporary";
        standby_client
            .query_opt(confirmed, &[&slot])
            .unwrap()
            .map(|row| row.get::<_, postgres::types::PgLsn>(0))
    };
    let mut worker = env.start_streaming();
    // The standby's slot starts out ahead, and does not move until the primary's slot has caught
    // up.
    let mut first = None;
    let mut end = 0;
    eventually("the slot is on the standby, and follows", || {
        end = flush_lsn(&mut env);
        env.insert(1, 1);
        env.sql("CHECKPOINT");
        let confirmed = synchronised()?;
        (confirmed > *first.get_or_insert(confirmed)).then_some(())
    });

    eventually("all is confirmed", || {
        (env.positions().0 > end).then_some(())
    });

    let mut other = env.connect();
    let mut lock = other.transaction().unwrap();
    lock.execute("SELECT FROM outbox_tailer.position FOR UPDATE", &[])
        .unwrap();
    let published = env.topic.count();
    let begin = flush_lsn(&mut env);
    env.insert(1, 1);
    eventually("the event arrives", || {
        (env.topic.count() > published).then_some(())
    });
    let end = postgres::types::PgLsn::from(flush_lsn(&mut env));
    let mut replayed = standby.connect("postgres");
    eventually("the standby has the event", || {
        let sql = "SELECT pg_last_wal_replay_lsn() >= $1";
        replayed
            .query_one(sql, &[&end])
            .unwrap()
            .get::<_, bool>(0)
            .then_some(())
    });
    let rules: String = env.value("SHOW hba_file");
    let open = std::fs::read_to_string(&rules).unwrap();
    std::fs::write(&rules, format!("host replication all all reject\n{open}")).unwrap();
    env.sql("SELECT pg_reload_conf()");
    eventually("the standby receives no more WAL", || {
        env.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name = 'walreceiver'");
        standby
            .log()
            .contains("pg_hba.conf rejects replication connection")
            .then_some(())
    });
    lock.rollback().unwrap();
    let confirmed = eventually("the event is confirmed", || {
        let (confirmed, _) = env.positions();
        (confirmed > begin).then_some(confirmed)
    });
    worker.kill();
    eventually("the standby's slot has the confirmed LSN", || {
        (u64::from(synchronised()?) == confirmed).then_some(())
    });

    env.postgres.stop("immediate");
    replayed.batch_execute("SELECT pg_promote()").unwrap();
    let published = env.topic.count();
    env.move_to(Arc::new(standby));
    let (confirmed, persisted) = env.positions();
    assert!(persisted < confirmed, "{persisted} {confirmed}");
    let mut worker = env.start_streaming();
    eventually("the row follows the slot", || {
        let (_, persisted) = env.positions();
        (persisted >= confirmed).then_some(())
    });
    new_events_arrive(&mut env);
    assert_eq!(env.topic.count(), published + 5, "an event was duplicated");
    worker.stop();
}

/// Returns an environment and a running clone of its server.
fn clone() -> (TestEnv, Postgres) {
    let mut env = new_env(Postgres::start(&[]), "");
    env.init();
    deliver(&mut env, 10);
    env.postgres.stop("fast");
    let copy = Postgres::copy_of(&env.postgres);
    env.postgres.start_again();
    copy.start_again();
    env.client = env.connect();
    (env, copy)
}

#[apply(test)]
#[before_release]
fn a_clone_that_streams_first_locks_the_original_out() {
    let (mut env, copy) = clone();
    let original = Arc::clone(&env.postgres);
    env.move_to(Arc::new(copy));
    env.start_streaming().stop(); // this is indistinguishable from a server that was moved
    env.move_to(original);
    assert_halts_until_start_over(&mut env, "copy");
}

#[apply(test)]
#[before_release]
fn a_clone_of_a_streaming_original_is_refused() {
    let (mut env, copy) = clone();
    deliver(&mut env, 10);
    let mut worker = env.start_streaming();
    env.move_to(Arc::new(copy));
    assert_halts_until_start_over(&mut env, "the database is a restored or older copy");
    worker.kill();
}

#[apply(test)]
fn the_position_row_precedes_the_witness_and_the_witness_precedes_the_slot() {
    let mut env = TestEnv::new();
    let topic = format!("{}.witness", env.database);
    env.configure(set().witness(format!("topic = '{topic}'")));
    env.init();
    let witness = Topic::at(&env.brokers, &topic, 1);
    let mut worker = env.start_streaming();
    let mut moved = HashSet::new();
    eventually("the witness moves with the stream", || {
        env.insert(1, 20);
        let slot = env.slot.clone();
        let confirmed = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = $1";
        let confirmed: postgres::types::PgLsn =
            env.client.query_one(confirmed, &[&slot]).unwrap().get(0);
        let last = witness.read().pop().unwrap().value();
        let record: serde_json::Value = serde_json::from_str(&last).unwrap();
        let witnessed: postgres::types::PgLsn =
            record["position"].as_str().unwrap().parse().unwrap();
        let persisted: postgres::types::PgLsn =
            env.value("SELECT confirmed_lsn FROM outbox_tailer.position");
        assert!(
            confirmed <= witnessed && witnessed <= persisted,
            "{confirmed} {witnessed} {persisted}"
        );
        moved.insert(u64::from(witnessed));
        (moved.len() > 10).then_some(())
    });
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn the_worker_waits_for_a_missing_witness_topic_and_init_creates_it() {
    let mut env = TestEnv::new();
    env.init();
    env.configure(set().witness(format!("topic = '{}.late'", env.database)));
    let mut worker = env.start();
    let message = worker.wait_for_log(&format!(
        "witness topic {}.late does not exist",
        env.database
    ));
    assert!(
        message["message"]
            .as_str()
            .unwrap()
            .contains("run `outbox-tailer init`"),
        "{message}"
    );
    let output = env.run_ok(&["init"]);
    assert!(
        output.stdout.contains("created witness topic"),
        "{}",
        output.stdout
    );
    worker.wait_until_streaming();
    env.insert(1, 5);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn recover_explains_why_it_cannot_reach_the_witness_topic() {
    let mut env = TestEnv::new();
    env.init();
    let closed = format!("127.0.0.1:{}", servers::free_port());
    let brokers = std::mem::replace(&mut env.brokers, closed);
    env.write_config();
    let output = env.run(&["recover"]);
    env.brokers = brokers;
    env.write_config();
    assert!(
        output.code == Some(4)
            && output.line().contains("could not read witness topic")
            && output.line().contains("kafka.brokers"),
        "{output:#?}"
    );
}
