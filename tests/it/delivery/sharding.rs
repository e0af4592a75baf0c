//! Several slots split one outbox, each with a publication that has a row filter on the key.

use std::path::PathBuf;
use std::time::Duration;

use crate::support::eventually;
use crate::support::monitoring::wait_until_owed;
use crate::support::progress::wait_for_more_events;
use crate::support::pruning::{EAGER, calm, stored, watermark_passed};
use crate::support::sender::Sender;
use crate::support::servers::{ROOT, no_row_filters};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, POSITIONS, TestEnv};
use crate::support::unpublishable::{configure_on_poison, insert_large};
use crate::support::verification::{next_pass, record_missing};
use crate::support::worker::{self, CommandOutput, Worker};

/// The slot and configuration file of one of the two workers.
struct Share {
    slot: String,
    config: PathBuf,
}

impl Share {
    fn new(env: &TestEnv, number: usize) -> Self {
        let name = format!("{}_{number}", env.publication);
        let text = std::fs::read_to_string(&env.config).unwrap();
        let text = text
            .replace(
                &format!("slot = {:?}", env.slot),
                &format!("slot = {name:?}\nrow_filter = true\nupdates = false"),
            )
            .replace(
                &format!("publication = {:?}", env.publication),
                &format!("publication = {name:?}"),
            );
        let config = env.config.with_file_name(format!("{number}.toml"));
        let verify = match text.contains("[verify]") {
            true => "",
            false => "\n[verify]\ninterval = '1s'\n",
        };
        std::fs::write(&config, text + verify).unwrap();
        Share { slot: name, config }
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        let ended = worker::run(&self.config, arguments);
        assert_eq!(
            ended.code,
            Some(0),
            "{arguments:?}: {}{}",
            ended.stdout,
            ended.stderr
        );
        ended
    }

    fn streaming(&self) -> Worker {
        let mut worker = Worker::start(&self.config, &[]);
        worker.wait_until_streaming();
        worker
    }
}

/// Returns the SQL blocks of `docs/scaling.md`, with the test's object names substituted.
fn statements(env: &TestEnv) -> Vec<String> {
    let manual = std::fs::read_to_string(format!("{ROOT}/docs/scaling.md")).unwrap();
    let blocks = manual
        .split("```sql\n")
        .skip(1)
        .map(|block| block.split("```").next().unwrap());
    let names = |block: &str| {
        let block = block.replace("TABLE outbox ", "TABLE outbox_event ");
        let block = block.replace("'outbox_tailer'", &format!("'{}'", env.slot));
        block
            .replace("outbox_0", &format!("{}_0", env.publication))
            .replace("outbox_1", &format!("{}_1", env.publication))
    };
    blocks.map(names).collect()
}

/// Inserts events for 20 keys, which are spread over both workers.
fn insert(env: &mut TestEnv) {
    (1000..1020).for_each(|key| env.insert(key, 2));
}

fn prune(share: &Share) {
    eventually("the other slot's passes have caught up", || {
        let ended = worker::run(
            &share.config,
            &["prune", "--retention", "0s", "--pause-ms", "0"],
        );
        assert!(matches!(ended.code, Some(0 | 4)), "{ended:#?}");
        (ended.code == Some(0)).then_some(())
    });
}

/// Follows the manual until the copies are adopted.
fn split(env: &mut TestEnv, mut alone: Worker) -> [Share; 2] {
    split_around(env, |_| alone.stop())
}

/// Works like [`split`], but `stop` ends the single worker.
fn split_around(env: &mut TestEnv, stop: impl FnOnce(&mut TestEnv)) -> [Share; 2] {
    let [publications, wait, copy] = &statements(env)[..] else {
        panic!("the manual has three")
    };
    eventually("the outbox can be locked", || {
        let done = env.client.batch_execute(publications);
        done.or_else(|e| env.client.batch_execute("ROLLBACK").and(Err(e)))
            .ok()
    });
    env.sql(wait);
    stop(env);
    eventually("the slot is released", || {
        env.client.batch_execute(copy).ok()
    });
    let shares = [0, 1].map(|number| Share::new(env, number));
    for share in &shares {
        let adopted = share.run(&["init", "--adopt-slot", &share.slot]);
        let origin = format!("a part of replication slot {}\n", env.slot);
        assert!(adopted.stdout.contains(&origin), "{adopted:#?}");
    }
    shares
}

#[apply(test)]
#[before_release]
#[unless(no_row_filters)]
fn a_row_that_is_still_in_the_slot_is_not_taken_for_a_skipped_one() {
    let mut env = calm();
    env.use_separate_publication();
    env.init();
    let mut alone = env.start_streaming();
    let shares = split_around(&mut env, |env| {
        insert(env);
        let mut late = env.connect();
        late.batch_execute(
            "BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload)
             SELECT n, 1, 'OrderPaid', '{}' FROM generate_series(1, 10) n",
        )
        .unwrap();
        insert(env);
        env.topic.wait_for_count(80);
        alone.stop();
        late.batch_execute("COMMIT").unwrap();
    });
    let workers = shares.each_ref().map(Share::streaming);
    env.run_ok(&["drop", "--give-up-undelivered", &env.slot]);
    assert_eq!(env.wait_delivered().0.len(), 90);
    for mut worker in workers {
        worker.stop();
    }
}

#[apply(test)]
#[unless(no_row_filters)]
fn the_new_slots_keep_the_sender_of_the_old_one() {
    let mut env = calm();
    env.use_separate_publication();
    env.exempt(EVENTS, "there is no observer slot");
    env.exempt(POSITIONS, "the slot is replaced");
    env.topic.grow(24);
    env.write_config();
    env.run_ok(&["init", "--wait", "100"]);
    let alone = env.start_streaming();
    for share in Sender::Unset.run(|| split(&mut env, alone)) {
        let mut worker = share.streaming();
        assert_eq!(worker.stream_starts()[0]["sender"], "librdkafka");
        worker.stop();
    }
}

#[apply(test)]
#[unless(no_row_filters)]
fn released_rows_stay_released_in_the_new_slots() {
    let mut env = calm();
    env.use_separate_publication();
    env.exempt(EVENTS, "events are left out");
    env.exempt(POSITIONS, "the slot is replaced");
    insert(&mut env);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let release = "unverified --release --verdict not_streamed --reason test";
    env.run_ok(&Vec::from_iter(release.split(' ')));
    let alone = env.start_streaming();
    // A slot is recognized as the origin by the topics to which it has published.
    env.insert(1, 1);
    env.topic.wait_for_count(1);
    let released = split(&mut env, alone).map(|share| {
        let report = share.run(&["verify", "--json"]).json();
        report["reasons"]["accounted_for"]["released"].as_u64()
    });
    assert_eq!(released.into_iter().sum::<Option<u64>>(), Some(40));
}

#[apply(test)]
#[before_release]
#[unless(no_row_filters)]
fn the_new_slots_take_over_what_the_old_one_owes() {
    let mut env = calm();
    env.use_separate_publication();
    env.exempt(EVENTS, "events are left out");
    env.exempt(POSITIONS, "the slot is replaced");
    env.topic.set("max.message.bytes", "100000");
    configure_on_poison(&mut env, "park_key");
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    insert(&mut env);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let mut left = stored(&mut env);
    let alone = env.start_streaming();
    let skipped = insert_large(&mut env);
    wait_until_owed(&env, "parked_events", 1);
    env.run_ok(&["parked", "--give-up", &skipped]);
    env.sql("UPDATE outbox_event SET revision = 99 WHERE order_id = 2");
    let deleted = insert_large(&mut env);
    env.insert(2, 1);
    env.insert(1, 3);
    wait_until_owed(&env, "parked_events", 2);
    env.sql(&format!(
        "DELETE FROM outbox_event WHERE event_id = '{deleted}'"
    ));
    left.extend(env.texts::<Vec<_>>("SELECT event_id::text FROM outbox_event WHERE order_id = 2"));
    next_pass(&mut env);
    // The topic has this record, so the new worker's first pass releases the row.
    record_missing(&mut env, 1);

    let shares = split(&mut env, alone);
    let owed = shares
        .each_ref()
        .map(|share| worker::run(&share.config, &["status", "--json"]).json()["owed"].take());
    let sum = |part| -> u64 {
        let counts = owed.iter().filter_map(|owed| owed.pointer(part)?.as_u64());
        counts.sum()
    };
    let parts = [
        "/parked_events",
        "/skipped_events",
        "/not_streamed_events",
        "/unverified_events/missing",
    ];
    assert_eq!(parts.map(sum), [2, 1, 40, 1], "{owed:#?}");
    let offsets = |env: &mut TestEnv, slot: &str| -> Vec<String> {
        env.texts(&format!(
            "SELECT DISTINCT partition::text FROM outbox_tailer.topic_offset WHERE slot = '{slot}' ORDER BY 1"
        ))
    };
    let origin = env.slot.clone();
    assert_eq!(
        offsets(&mut env, &shares[0].slot),
        offsets(&mut env, &origin)
    );
    let dropped = env.run_ok(&["drop", "--give-up-undelivered", &env.slot]);
    assert!(!dropped.stdout.contains("parked"), "{dropped:#?}");

    let workers = shares.each_ref().map(Share::streaming);
    env.slot.clone_from(&shares[0].slot);
    eventually("only the delivered rows are pruned", || {
        watermark_passed(&mut env);
        prune(&shares[0]);
        (stored(&mut env) == left).then_some(())
    });
    env.topic.set("max.message.bytes", "1000000");
    let owner = &shares[env.value::<i32>("SELECT hashint8(2) & 1") as usize];
    eventually("the parked events are published", || {
        (worker::run(&owner.config, &["parked", "--retry", "2"]).code == Some(0)).then_some(())
    });
    env.topic.wait_for([&deleted]);
    workers.into_iter().for_each(|mut worker| worker.stop());
}

#[apply(test)]
#[before_release]
#[unless(no_row_filters)]
fn two_workers_take_over_from_one_under_load_as_the_manual_says() {
    let mut env = calm();
    env.use_separate_publication();
    env.init();
    let alone = env.start_streaming();
    let load = Load::start(&env, 3, Duration::from_millis(4));
    wait_for_more_events(&env, 100);
    let shares = split(&mut env, alone);
    let [mut first, mut second] = shares.each_ref().map(Share::streaming);
    let one = env.slot.clone();
    let dropped = env.run(&["drop", "--give-up-undelivered", &one]);
    assert_eq!(
        dropped.code,
        Some(0),
        "{}{}",
        dropped.stdout,
        dropped.stderr
    );
    wait_for_more_events(&env, 200);
    load.stop();
    assert_eq!(env.wait_delivered().1.duplicates, 0);

    // Rows are pruned once both slots have passed them, including rows from before the split.
    env.slot.clone_from(&shares[0].slot);
    watermark_passed(&mut env);
    eventually("everything is pruned", || {
        prune(&shares[0]);
        stored(&mut env).is_empty().then_some(())
    });
    second.stop();
    let before = env.topic.count();
    insert(&mut env);
    let ours = "SELECT count(*) FROM outbox_event WHERE hashint8(order_id) & 1 = 0";
    let ours: i64 = env.value(ours);
    assert!((1..40).contains(&ours), "{ours} of 40");
    eventually("the first has delivered its events", || {
        (env.topic.count() == before + ours).then_some(())
    });
    watermark_passed(&mut env);
    prune(&shares[0]);
    assert_eq!(stored(&mut env).len(), 40);

    // After losing its slot, the first worker recovers only its own events.
    first.stop();
    insert(&mut env);
    let drop = format!("SELECT pg_drop_replication_slot('{}')", shares[0].slot);
    eventually("the slot can be dropped", || {
        env.client.batch_execute(&drop).ok()
    }); // once the server has released it
    let recovered = shares[0].run(&["recover"]);
    assert!(
        recovered
            .stdout
            .contains(&format!("published {ours} events")),
        "{}",
        recovered.stdout
    );
    let [mut first, mut second] = shares.each_ref().map(Share::streaming);
    assert_eq!(env.wait_delivered().1.duplicates, 0);

    // check reports rows that no remaining row filter covers.
    second.stop();
    let active = format!(
        "SELECT active FROM pg_replication_slots WHERE slot_name = '{}'",
        shares[1].slot
    );
    eventually("the slot is inactive", || {
        (!env.value::<bool>(&active)).then_some(())
    });
    shares[1].run(&["drop", "--give-up-undelivered", &shares[1].slot]);
    let found = worker::run(&shares[0].config, &["check"]);
    assert!(found.stdout.contains("row_filter_gap"), "{}", found.stdout);
    first.stop();
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_row_filter_is_accepted_only_if_configured_and_every_event_has_a_key() {
    let mut env = TestEnv::new();
    let publication = env.publication.clone();
    let make =
        |filter: &str| format!("CREATE PUBLICATION {publication} FOR TABLE outbox_event {filter}");
    env.sql(&make("WHERE (hashint8(order_id) & 1 = 0)"));
    env.assert_usage_error(
        &["init"],
        &[
            "has a row filter on table public.outbox_event",
            "postgres.row_filter",
        ],
    );
    env.configure(set().postgres("row_filter = true\nupdates = false"));
    env.sql(&format!("DROP PUBLICATION {publication}"));
    env.assert_usage_error(&["init"], &["does not exist", "create it yourself"]);
    env.sql(&make(""));
    env.assert_usage_error(
        &["init"],
        &["has no row filter on table public.outbox_event"],
    );
    env.sql("ALTER TABLE outbox_event ALTER order_id DROP NOT NULL");
    let message = env.assert_usage_error(
        &["init"],
        &["column order_id of table public.outbox_event allows NULL"],
    );
    env.sql(message.line().split('`').nth(1).expect("a statement"));
    env.sql(&format!(
        "DROP PUBLICATION {publication}; {}",
        make("WHERE (hashint8(order_id) & 1 = 0)")
    ));
    env.run_ok(&["init", "--wait", "100"]);
}

#[apply(test)]
#[unless(no_row_filters)]
fn one_worker_prunes_the_rows_that_all_shares_have_verified() {
    let mut env = calm();
    env.exempt(EVENTS, "the slot is replaced");
    env.exempt(POSITIONS, "the slot is replaced");
    env.init();
    let alone = env.start_streaming();
    let shares = split(&mut env, alone);
    env.run_ok(&["drop", "--give-up-undelivered", &env.slot]);
    let mut workers = shares.each_ref().map(Share::streaming);
    env.slot.clone_from(&shares[0].slot);
    insert(&mut env);

    env.configure(set().worker(format!("{EAGER}\n[prune]\nretention = '1s'")));
    let pruning = Share::new(&env, 0);
    workers[0].stop();
    pruning.run(&["init"]);
    workers[0] = pruning.streaming();
    eventually("the whole table is pruned", || {
        watermark_passed(&mut env);
        stored(&mut env).is_empty().then_some(())
    });
}
