//! Several slots split one outbox, each with a publication that has a row filter on the key.

use std::path::PathBuf;
use std::time::Duration;

use crate::prune::{calm, stored, watermark_passed};
use crate::servers_fail::wait_for_more_events;
use crate::support::test_env::{TestEnv, Load};
use crate::support::eventually;
use crate::support::servers::ROOT;
use crate::support::worker::{self, CommandOutput, Worker};

/// The slot and configuration file of one of the two workers.
struct Share {
    slot: String,
    config: PathBuf,
}

impl Share {
    fn new(bed: &TestEnv, number: usize) -> Self {
        let name = format!("{}_{number}", bed.publication);
        let text = std::fs::read_to_string(&bed.config).unwrap();
        let text = text
            .replace(&format!("slot = {:?}", bed.slot), &format!("slot = {name:?}\nrow_filter = true"))
            .replace(&format!("publication = {:?}", bed.publication), &format!("publication = {name:?}"));
        let config = bed.config.with_file_name(format!("{number}.toml"));
        std::fs::write(&config, text).unwrap();
        Share { slot: name, config }
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        let ended = worker::run(&self.config, arguments);
        assert_eq!(ended.code, Some(0), "{arguments:?}: {}{}", ended.stdout, ended.stderr);
        ended
    }

    fn streaming(&self) -> Worker {
        let mut worker = Worker::start(&self.config, &[]);
        worker.wait_until_streaming();
        worker
    }
}

/// Returns the SQL blocks of `docs/scaling.md`, with the test's object names substituted.
fn statements(bed: &TestEnv) -> Vec<String> {
    let manual = std::fs::read_to_string(format!("{ROOT}/docs/scaling.md")).unwrap();
    let blocks = manual.split("```sql\n").skip(1).map(|block| block.split("```").next().unwrap());
    let names = |block: &str| {
        let block = block.replace("TABLE outbox ", "TABLE outbox_event ");
        let block = block.replace("'outbox_tailer'", &format!("'{}'", bed.slot));
        block
            .replace("outbox_0", &format!("{}_0", bed.publication))
            .replace("outbox_1", &format!("{}_1", bed.publication))
    };
    blocks.map(names).collect()
}

/// Inserts events for 20 keys, which are spread over both workers.
fn insert(bed: &mut TestEnv) {
    (1000..1020).for_each(|key| bed.insert(key, 2));
}

fn prune(share: &Share) {
    share.run(&["prune", "--retention", "0s", "--pause-ms", "0"]);
}

#[apply(test)]
fn two_workers_take_over_from_one_under_load_as_the_manual_says() {
    let mut bed = calm();
    bed.use_separate_publication();
    bed.init();
    let mut alone = bed.start_streaming();
    let load = Load::start(&bed, 3, Duration::from_millis(4));
    wait_for_more_events(&bed, 100);
    let [publications, wait, copy, record] = &statements(&bed)[..] else { panic!("the manual has four") };
    eventually("the outbox can be locked", || {
        let done = bed.client.batch_execute(publications);
        done.or_else(|e| bed.client.batch_execute("ROLLBACK").and(Err(e))).ok()
    });
    bed.sql(wait);
    alone.stop();
    eventually("the slot is released", || bed.client.batch_execute(copy).ok());
    let shares = [0, 1].map(|number| Share::new(&bed, number));
    for share in &shares {
        share.run(&["init", "--adopt-slot", &share.slot]);
    }
    let [mut first, mut second] = shares.each_ref().map(Share::streaming);
    bed.sql(record);
    let one = bed.slot.clone();
    let dropped = bed.run(&["drop", "--give-up-undelivered", &one]);
    assert_eq!(dropped.code, Some(0), "{}{}", dropped.stdout, dropped.stderr);
    wait_for_more_events(&bed, 200);
    load.stop();
    assert_eq!(bed.wait_delivered().1.duplicates, 0);

    // Rows are pruned once both slots have passed them, including rows from before the split.
    bed.slot.clone_from(&shares[0].slot);
    watermark_passed(&mut bed);
    eventually("everything is pruned", || {
        prune(&shares[0]);
        stored(&mut bed).is_empty().then_some(())
    });
    second.stop();
    let before = bed.topic.count();
    insert(&mut bed);
    let ours = "SELECT count(*) FROM outbox_event WHERE hashint8(order_id) & 1 = 0";
    let ours: i64 = bed.value(ours);
    assert!((1..40).contains(&ours), "{ours} of 40");
    eventually("the first has delivered its events", || (bed.topic.count() == before + ours).then_some(()));
    watermark_passed(&mut bed);
    prune(&shares[0]);
    assert_eq!(stored(&mut bed).len(), 40);

    // After losing its slot, the first worker recovers only its own events.
    first.stop();
    insert(&mut bed);
    let drop = format!("SELECT pg_drop_replication_slot('{}')", shares[0].slot);
    eventually("the slot can be dropped", || bed.client.batch_execute(&drop).ok()); // once the server has released it
    let recovered = shares[0].run(&["recover"]);
    assert!(recovered.stdout.contains(&format!("published {ours} events")), "{}", recovered.stdout);
    let [mut first, mut second] = shares.each_ref().map(Share::streaming);
    assert_eq!(bed.wait_delivered().1.duplicates, 0);

    // check reports rows that no remaining row filter covers.
    second.stop();
    let active = format!("SELECT active FROM pg_replication_slots WHERE slot_name = '{}'", shares[1].slot);
    eventually("the slot is inactive", || (!bed.value::<bool>(&active)).then_some(()));
    shares[1].run(&["drop", "--give-up-undelivered", &shares[1].slot]);
    let found = worker::run(&shares[0].config, &["check"]);
    assert!(found.stdout.contains("row_filter_gap"), "{}", found.stdout);
    first.stop();
}

#[apply(test)]
fn a_row_filter_is_accepted_only_if_configured_and_every_event_has_a_key() {
    let mut bed = TestEnv::new();
    let publication = bed.publication.clone();
    let make = |filter: &str| format!("CREATE PUBLICATION {publication} FOR TABLE outbox_event {filter}");
    bed.sql(&make("WHERE (hashint8(order_id) & 1 = 0)"));
    bed.assert_usage_error(&["init"], &["has a row filter on table public.outbox_event", "postgres.row_filter"]);
    bed.settings.postgres = "row_filter = true".to_owned();
    bed.write_config();
    bed.sql(&format!("DROP PUBLICATION {publication}"));
    bed.assert_usage_error(&["init"], &["does not exist", "create it yourself"]);
    bed.sql(&make(""));
    bed.assert_usage_error(&["init"], &["has no row filter on table public.outbox_event"]);
    bed.sql("ALTER TABLE outbox_event ALTER order_id DROP NOT NULL");
    let said = bed.assert_usage_error(&["init"], &["column order_id of table public.outbox_event allows NULL"]);
    bed.sql(said.line().split('`').nth(1).expect("a statement"));
    bed.sql(&format!("DROP PUBLICATION {publication}; {}", make("WHERE (hashint8(order_id) & 1 = 0)")));
    let made = bed.run(&["init"]);
    assert_eq!(made.code, Some(0), "{}", made.stderr);
}
