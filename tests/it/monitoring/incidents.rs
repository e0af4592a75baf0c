//! For each incident of `docs/operations.md`, the steps of `status` lead to FINE with no event missing.
//! A step that gives something up is taken only where the test expects that choice.

mod operator;

use std::sync::Arc;

use self::operator::Incident;
use self::operator::Mode::{self, Running, StoppedAfter, StoppedBefore};
use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::proxied::kafka_through_a_proxy;
use crate::support::servers::{Postgres, shared_kafka};
use crate::support::settings::set;
use crate::support::test_env::{TestEnv, unique};
use crate::support::topics::{delete, recreate};
use crate::support::unpublishable::{configure_on_poison, insert_large, small_limit};
use crate::support::verification::miss_event;

const MODES: [Mode; 3] = [Running, StoppedBefore, StoppedAfter];
const BACKFILL: &str = "backfill --table public.outbox_event";
const ACCEPT_LOSS: &str = "init --accept-lost-topic";

/// Waits until the text of `command` has `expected`.
fn wait_for_text(env: &TestEnv, command: &str, expected: &str) {
    eventually(expected, || {
        env.run(&[command]).stdout.contains(expected).then_some(())
    });
}

fn topic_is_lost_twice(mode: Mode) {
    let mut env = TestEnv::new();
    env.topic.grow(7);
    let mut it = Incident::begin(env, mode);
    delete(&it.env.topic);
    it.notice("does not exist");
    wait_for_text(&it.env, "check", "--partitions 7");
    it.choices = [BACKFILL].into();
    it.make_choices();
    wait_for_text(&it.env, "check", "the backfill is complete");

    it.between_workers(|env| {
        recreate(env, 7);
        wait_for_text(env, "status", BACKFILL);
    });
    it.choices = [BACKFILL, ACCEPT_LOSS].into();
    it.resolve("lost acknowledged events");
    let at = |phrase: &str| it.taken.iter().rposition(|step| step.contains(phrase));
    assert!(at(BACKFILL) < at("`outbox-tailer verify`") && at("--alter").is_none());
}

#[apply(test)]
#[before_release]
fn a_topic_that_is_lost_again_after_its_backfill() {
    topic_is_lost_twice(StoppedBefore);
}

#[apply(test)]
#[before_release]
fn a_topic_that_is_deleted_under_the_worker() {
    topic_is_lost_twice(Running);
    topic_is_lost_twice(StoppedAfter);
}

fn partitioner_is_wrong(mode: Mode) {
    let mut it = Incident::begin(TestEnv::new(), mode);
    it.between_workers(|env| env.configure(set().kafka("partitioner = 'crc32'")));
    it.on("set it to", |env| env.configure(set().kafka("")));
    it.resolve("kafka.partitioner is crc32");
    assert!(!it.taken.concat().contains("--accept-kafka"));
}

#[apply(test)]
#[before_release]
fn the_halt_of_a_stopped_worker() {
    partitioner_is_wrong(StoppedAfter);
}

#[apply(test)]
#[before_release]
fn a_wrong_partitioner() {
    partitioner_is_wrong(Running);
    partitioner_is_wrong(StoppedBefore);
}

fn pattern(env: &TestEnv) -> String {
    format!(
        "[[outbox]]\ntable = 'public.outbox_*'\ntopic = '{}'",
        env.topic.name
    )
}

#[apply(test)]
#[before_release]
fn a_kafka_outage() {
    for mode in MODES {
        let (env, proxy) = kafka_through_a_proxy();
        let proxy = Arc::new(proxy);
        let mut it = Incident::begin(env, mode);
        proxy.black_hole();
        let restored = Arc::clone(&proxy);
        it.on("overloaded or frozen", move |_| restored.heal());
        it.resolve("no answer from Kafka");
    }
}

#[apply(test)]
#[before_release]
fn a_postgres_outage() {
    for mode in MODES {
        let env = TestEnv::on(Arc::new(Postgres::start(&[])), shared_kafka());
        let mut it = Incident::begin(env, mode);
        it.env.postgres.stop("fast");
        it.on("restore what is unavailable", |env| {
            env.postgres.start_again();
            env.client = env.connect();
        });
        it.resolve("could not connect");
    }
}

#[apply(test)]
#[before_release]
fn a_dropped_slot() {
    for mode in MODES {
        let mut it = Incident::begin(TestEnv::new(), mode);
        it.between_workers(TestEnv::drop_slot);
        it.resolve("does not exist");
    }
}

#[apply(test)]
#[before_release]
fn an_invalidated_slot() {
    for mode in MODES {
        let mut it = Incident::begin(TestEnv::with_small_wal_limit(), mode);
        it.between_workers(TestEnv::lose_slot);
        it.resolve("recover");
    }
}

#[apply(test)]
#[before_release]
fn an_advanced_slot() {
    for mode in MODES {
        let mut it = Incident::begin(TestEnv::new(), mode);
        let advance = format!(
            "SELECT pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())",
            it.env.slot
        );
        it.between_workers(|env| {
            env.insert(1, 3);
            env.sql(&advance);
        });
        it.resolve("recover");
    }
}

#[apply(test)]
#[before_release]
fn a_lost_slot_with_automatic_recovery() {
    for mode in MODES {
        let mut env = TestEnv::new();
        env.configure(set().worker("[recover]\nautomatic = true"));
        let mut it = Incident::begin(env, mode);
        it.between_workers(TestEnv::drop_slot);
        it.resolve("");
    }
}

#[apply(test)]
#[before_release]
fn a_table_that_left_the_publication() {
    for mode in MODES {
        let mut it = Incident::begin(TestEnv::new(), mode);
        let alter = format!(
            "ALTER PUBLICATION {} DROP TABLE outbox_event",
            it.env.publication
        );
        it.env.sql(&alter);
        it.env.insert(1, 3);
        it.resolve("publication");
    }
}

#[apply(test)]
#[before_release]
fn a_dropped_publication() {
    for mode in MODES {
        let mut it = Incident::begin(TestEnv::new(), mode);
        let drop = format!("DROP PUBLICATION {}", it.env.publication);
        it.env.sql(&drop);
        it.env.insert(1, 3);
        it.resolve("recover");
    }
}

#[apply(test)]
#[before_release]
fn another_server() {
    for mode in MODES {
        let mut it = Incident::begin(TestEnv::new(), mode);
        it.between_workers(|env| {
            env.sql("UPDATE outbox_tailer.position SET system_identifier = '1'")
        });
        it.choices = ["recover --accept-identity"].into();
        it.resolve("original server");
    }
}

#[apply(test)]
#[before_release]
fn another_kafka_cluster() {
    for mode in MODES {
        let mut it = Incident::begin(TestEnv::new(), mode);
        it.between_workers(|env| {
            env.sql("UPDATE outbox_tailer.position SET kafka_cluster = 'other'")
        });
        it.choices = ["init --accept-kafka"].into();
        it.resolve("cluster other");
    }
}

#[apply(test)]
#[before_release]
fn an_event_above_the_topics_limit() {
    for mode in MODES {
        let mut it = Incident::begin(small_limit(""), mode);
        insert_large(&mut it.env);
        it.resolve("cannot be published");
    }
}

#[apply(test)]
#[before_release]
fn an_event_that_is_skipped() {
    for mode in MODES {
        let mut it = Incident::begin(small_limit(""), mode);
        let id = insert_large(&mut it.env);
        it.env.skipped_ids.insert(id);
        it.untrue.push("raise the limit");
        it.choices = ["outbox-tailer skip"].into();
        it.resolve("cannot be published");
    }
}

#[apply(test)]
#[before_release]
fn a_parked_event() {
    for mode in MODES {
        let mut env = small_limit("");
        configure_on_poison(&mut env, "park_key");
        let mut it = Incident::begin(env, mode);
        insert_large(&mut it.env);
        it.on("fix the cause", |env| {
            env.topic.set("max.message.bytes", "1000000")
        });
        it.resolve("parked");
    }
}

#[apply(test)]
#[before_release]
fn a_renamed_column() {
    for mode in MODES {
        let mut it = Incident::begin(TestEnv::new(), mode);
        it.env.sql(
            "ALTER TABLE outbox_event RENAME event_type TO kind;
             INSERT INTO outbox_event (order_id, revision, kind, payload) VALUES (2, 1, 'OrderPaid', '{}');
             ALTER TABLE outbox_event RENAME kind TO event_type");
        it.resolve("event_type");
    }
}

#[apply(test)]
#[before_release]
fn a_topic_with_fewer_partitions() {
    for mode in MODES {
        let mut it = Incident::begin(TestEnv::new(), mode);
        it.between_workers(|env| recreate(env, 1));
        it.env.topic = Topic::at(&it.env.brokers, &it.env.topic.name, 6);
        it.choices = [BACKFILL, ACCEPT_LOSS].into();
        it.resolve("instead of the recorded 6");
    }
}

#[apply(test)]
#[before_release]
fn a_lost_topic_of_two_tables_with_verification() {
    for mode in MODES {
        let mut env = TestEnv::new();
        env.sql("CREATE TABLE outbox_other (LIKE outbox_event INCLUDING ALL)");
        let outbox = pattern(&env);
        env.configure(set().outbox(outbox).worker("[verify]\ninterval = '1s'"));
        let mut it = Incident::begin(env, mode);
        it.between_workers(|env| recreate(env, 6));
        it.choices = [
            BACKFILL,
            "backfill --table public.outbox_other",
            ACCEPT_LOSS,
        ]
        .into();
        it.resolve("lost acknowledged events");
    }
}

#[apply(test)]
#[before_release]
fn a_deleted_topic_that_a_column_selects() {
    for mode in MODES {
        let mut env = TestEnv::new();
        let outbox = format!(
            "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}.{{event_type}}'",
            env.topic.name
        );
        env.topic.delete();
        env.topic = Topic::create(
            &env.brokers,
            &format!("{}.OrderPaid", env.topic.name),
            2,
            &[],
        );
        env.configure(set().outbox(outbox));
        let mut it = Incident::begin(env, mode);
        delete(&it.env.topic);
        it.choices = [BACKFILL, ACCEPT_LOSS].into();
        it.resolve("--partitions 2");
    }
}

#[apply(test)]
#[before_release]
fn a_deleted_dead_letter_topic() {
    for mode in MODES {
        let mut env = small_limit("");
        configure_on_poison(&mut env, "dead_letter");
        let letters = Topic::at(&env.brokers, &format!("{}.dead", env.topic.name), 1);
        let mut it = Incident::begin(env, mode);
        delete(&letters);
        it.resolve("does not exist");
        letters.delete();
    }
}

#[apply(test)]
#[before_release]
fn a_deleted_witness_topic() {
    for mode in MODES {
        let mut env = TestEnv::new();
        let witness = Topic::at(&env.brokers, &unique(), 1);
        env.configure(set().witness(format!("topic = '{}'", witness.name)));
        let mut it = Incident::begin(env, mode);
        delete(&witness);
        it.resolve("does not exist");
        witness.delete();
    }
}

#[apply(test)]
#[before_release]
fn a_missing_event() {
    for mode in MODES {
        let mut env = TestEnv::new();
        env.configure(set().worker("[verify]\ninterval = '1s'"));
        let mut it = Incident::begin(env, mode);
        it.between_workers(|env| drop(miss_event(env)));
        it.choices = ["outbox-tailer repair"].into();
        it.resolve("not be verified");
    }
}

#[apply(test)]
#[before_release]
fn a_new_table_that_matches_a_pattern() {
    for mode in MODES {
        let mut env = TestEnv::new();
        let outbox = pattern(&env);
        env.configure(set().outbox(outbox));
        let mut it = Incident::begin(env, mode);
        it.env
            .sql("CREATE TABLE outbox_other (LIKE outbox_event INCLUDING ALL)");
        let id: String = it.env.value("INSERT INTO outbox_other VALUES (DEFAULT, 2, 1, 'OrderPaid', '{}') RETURNING event_id::text");
        it.resolve("outbox_other");
        it.env.topic.wait_for([&id]);
    }
}

#[apply(test)]
#[before_release]
fn a_row_that_bypassed_the_cutover_trigger() {
    for mode in MODES {
        let mut env = TestEnv::new();
        env.sql("ALTER TABLE outbox_event ADD published_at timestamptz");
        let mut it = Incident::begin_with("cutover", env, mode);
        it.env
            .sql("BEGIN; ALTER TABLE outbox_event DISABLE TRIGGER \"~outbox_tailer\"");
        it.env.insert(1, 3);
        it.env
            .sql("ALTER TABLE outbox_event ENABLE ALWAYS TRIGGER \"~outbox_tailer\"; COMMIT");
        it.untrue.push("while a poller is running");
        it.resolve("cutover");
    }
}

/// Sealing needs a worker, and an outbox without writers.
#[apply(test)]
#[before_release]
fn a_sealed_stream() {
    for mode in [Running, StoppedAfter] {
        let mut it = Incident::begin(TestEnv::new(), mode);
        it.stop_application();
        it.env.run_ok(&["handover", "--seal", "--wait", "100"]);
        it.resolve("sealed");
    }
}

#[apply(test)]
#[before_release]
fn an_old_transaction_that_retains_wal() {
    for mode in MODES {
        let mut it = Incident::begin(
            TestEnv::on(Arc::new(Postgres::start(&[])), shared_kafka()),
            mode,
        );
        let observe = format!("{}\nwal_budget_bytes = 30000000", it.env.settings.observe);
        it.between_workers(|env| env.configure(set().observe(observe)));
        let mut forgotten = it.env.connect();
        forgotten
            .batch_execute("BEGIN; CREATE TABLE other ()")
            .unwrap();
        it.env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 1000000)) FROM generate_series(1, 31)");
        it.resolve("pg_terminate_backend");
    }
}
