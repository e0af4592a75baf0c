//! A parked or skipped event keeps its own row from being published, and no other.

use crate::recovery::recovers;
use crate::support::oracle::Topic;
use crate::support::pruning::{EAGER, watermark_passed};
use crate::support::recovery::drop_slot;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::unpublishable::wait_for_parked;
use crate::support::worker::Worker;
use crate::support::{eventually, servers};

/// An event store that numbers each kind of aggregate separately.
const STORE: &str = "CREATE TABLE outbox_event (kind text, order_id bigint, revision bigint, event_type text DEFAULT 'E',
    payload text, seen boolean, event_id uuid DEFAULT gen_random_uuid(), PRIMARY KEY (kind, order_id, revision))";
const BY_REVISION: &str = "id = 'revision'\n";
const PARK: &str = "on_poison = 'park_key'\n";
const DROP_OLD: &str = "DROP TABLE outbox_event";

struct Store {
    env: TestEnv,
    orders: Topic,
    customers: Topic,
}

impl Store {
    fn new(settings: &str) -> Self {
        let postgres = servers::shared_postgres();
        let mut env = TestEnv::with(postgres, servers::shared_kafka(), STORE, &[]);
        env.exempt(EVENTS, "the payloads identify the events");
        env.exempt(POSITIONS, "the slot is replaced");
        let name = env.topic.name.clone();
        let [orders, customers] = ["order", "customer"].map(|kind| {
            let limit = [("max.message.bytes", "100000")];
            Topic::create(&env.brokers, &format!("{name}.{kind}"), 1, &limit)
        });
        env.configure(set().worker(EAGER).outbox(format!(
            "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{name}.{{kind}}'\norder = 'revision'\n{settings}"
        )));
        env.run_ok(&["init", "--wait", "100"]);
        Store {
            env,
            orders,
            customers,
        }
    }

    /// Inserts an event whose payload is its kind and revision.
    fn write(&mut self, kind: &str, key: i64, revision: i64) {
        self.env.sql(&format!(
            "INSERT INTO outbox_event (kind, order_id, revision, payload) VALUES ('{kind}', {key}, {revision}, '{kind} {revision}')"
        ));
    }

    /// Inserts revision 1 of order 42, which is too large for its topic.
    fn write_oversized(&mut self) {
        self.env.sql("INSERT INTO outbox_event (kind, order_id, revision, payload) VALUES ('order', 42, 1, 'oversized ' || repeat('x', 200000))");
    }

    fn parked(&mut self) -> i64 {
        (self.env).value("SELECT count(*) FROM outbox_tailer.set_aside WHERE way = 'parked'")
    }

    /// Lets a worker park revisions 1 and 2 of order 42, and returns it.
    fn park(&mut self) -> Worker {
        let worker = self.env.start_streaming();
        self.write_oversized();
        self.write("order", 42, 2);
        wait_for_parked(&mut self.env, 2);
        worker
    }

    /// Lets a worker halt at the oversized event.
    fn halt(&mut self) {
        self.write_oversized();
        let mut worker = self.env.start();
        worker.wait_for_refusal("poison");
        self.env.wait_refusal_recorded();
        worker.kill();
    }

    /// Requests a retry while no worker runs, which writes the entries again.
    fn request_retry(&self) {
        let output = self.env.run(&["parked", "--retry", "--wait", "0"]);
        assert_eq!(output.code, Some(4), "{output:#?}");
    }

    /// Replaces the table with a copy. `retire` is what happens to the old one.
    fn replace_table(&mut self, retire: &str) {
        self.env.sql(&format!(
            "BEGIN; CREATE TABLE copy (LIKE outbox_event INCLUDING ALL); INSERT INTO copy TABLE outbox_event; {retire};
             ALTER TABLE copy RENAME TO outbox_event; ALTER PUBLICATION {} SET TABLE outbox_event; COMMIT",
            self.env.publication
        ));
    }

    /// Raises the limit, retries, and returns the payloads in the topic of orders.
    fn deliver_parked(&mut self) -> Vec<String> {
        self.orders.set("max.message.bytes", "1000000");
        let mut worker = self.env.start_streaming();
        eventually("the retry succeeds", || {
            let output = self.env.run(&["parked", "--retry"]);
            assert!(
                !output.stdout.contains("no longer configured"),
                "{output:#?}"
            );
            (output.code == Some(0)).then_some(())
        });
        worker.stop();
        payloads(&self.orders)
    }
}

fn payloads(topic: &Topic) -> Vec<String> {
    let start = |value: String| value.trim_end_matches(['x', ' ']).to_owned();
    Vec::from_iter(topic.read().iter().map(|record| start(record.value())))
}

/// Recovers after `change`. The customer's event has the key of the parked order, so it is parked too.
fn check_namesake_of_parked_event(change: &str) {
    let mut store = Store::new(&format!("{BY_REVISION}{PARK}"));
    let mut worker = store.park();
    watermark_passed(&mut store.env);
    worker.stop();
    drop_slot(&mut store.env);
    store.write("customer", 42, 1);
    store.env.sql(change);
    store.request_retry();
    recovers(&store.env, &["--accept-deleted-rows"]);
    assert_eq!(store.parked(), 3);
    assert_eq!(store.deliver_parked(), ["oversized", "order 2"]);
    assert_eq!(payloads(&store.customers), ["customer 1"]);
}

#[apply(test)]
fn a_parked_event_hides_no_other_with_its_key_and_id() {
    check_namesake_of_parked_event("");
}

#[apply(test)]
#[before_release]
fn a_parked_event_whose_row_is_deleted_or_changed_hides_no_other() {
    check_namesake_of_parked_event("DELETE FROM outbox_event WHERE kind = 'order'");
    check_namesake_of_parked_event(
        "UPDATE outbox_event SET payload = 'shortened' WHERE kind = 'order'",
    );
}

#[apply(test)]
fn an_updated_row_is_not_parked_again() {
    let mut store = Store::new(&format!("{BY_REVISION}{PARK}"));
    store.park().stop();
    drop_slot(&mut store.env);
    store.env.sql("UPDATE outbox_event SET seen = true");
    recovers(&store.env, &[]);
    assert_eq!(store.parked(), 2);
}

#[apply(test)]
fn a_skipped_event_hides_no_later_one_with_its_key_and_id() {
    let mut store = Store::new(BY_REVISION);
    store.halt();
    store.write("customer", 42, 1);
    store.env.run_ok(&["skip", "1"]);
    drop_slot(&mut store.env);
    let output = recovers(&store.env, &[]);
    assert!(
        output
            .stderr
            .contains("2 rows of table public.outbox_event that Kafka lacks"),
        "{output:#?}"
    );
    assert_eq!(payloads(&store.customers), ["customer 1"]);
    assert_eq!(store.orders.count(), 0);
}

#[apply(test)]
#[before_release]
fn a_published_event_is_not_taken_for_the_skipped_one() {
    let mut store = Store::new(BY_REVISION);
    store.write("customer", 42, 1);
    store.halt();
    store.customers.wait_for_count(1);
    store.env.run_ok(&["skip", "1"]);
    drop_slot(&mut store.env);
    let report = recovers(&store.env, &["--json"]).json();
    assert_eq!(report["published"], 0, "{report}");
    assert_eq!(
        report["doubts"].as_array().map_or(0, Vec::len),
        0,
        "{report}"
    );
}

#[apply(test)]
#[before_release]
fn a_skipped_event_whose_row_is_deleted_hides_none_of_another_key() {
    let mut store = Store::new(&format!("{BY_REVISION}key_format = 'json'\n"));
    store.halt();
    store.env.sql("DELETE FROM outbox_event");
    store.write("customer", 77, 1);
    store.env.run_ok(&["skip", "1"]);
    drop_slot(&mut store.env);
    recovers(&store.env, &["--accept-deleted-rows"]);
    assert_eq!(payloads(&store.customers), ["customer 1"]);
}

fn check_replaced_table(id: &str, retire: &str) {
    let mut store = Store::new(&format!("{id}{PARK}"));
    store.park().stop();
    store.env.wait_slot_released();
    store.replace_table(retire);
    store.write("order", 42, 3);
    let dry_run = recovers(&store.env, &["--dry-run", "--json"]).json();
    assert_eq!(dry_run["published"], 1, "{dry_run}");
    // Even if it could be published, the new event must wait for the parked ones.
    store.orders.set("max.message.bytes", "1000000");
    recovers(&store.env, &[]);
    assert_eq!((store.parked(), store.orders.count()), (3, 0));
    let mut worker = store.env.start_streaming();
    store.write("order", 42, 4);
    wait_for_parked(&mut store.env, 4);
    worker.stop();
    assert_eq!(
        store.deliver_parked(),
        ["oversized", "order 2", "order 3", "order 4"]
    );
}

#[apply(test)]
fn parked_events_follow_a_replaced_table() {
    check_replaced_table("", DROP_OLD);
}

#[apply(test)]
#[before_release]
fn parked_events_with_numbers_follow_a_table_whose_predecessor_is_kept() {
    check_replaced_table(BY_REVISION, "ALTER TABLE outbox_event RENAME TO old");
}

#[apply(test)]
#[before_release]
fn parked_events_follow_a_replaced_table_past_an_accepted_gap() {
    let mut store = Store::new(PARK);
    store.park().stop();
    store.env.wait_slot_released();
    store.replace_table(DROP_OLD);
    store.env.run_ok(&["accept-gap", "--wait", "100"]);
    let mut worker = store.env.start_streaming();
    store.write("order", 42, 3);
    wait_for_parked(&mut store.env, 3);
    worker.stop();
    assert_eq!(store.deliver_parked(), ["oversized", "order 2", "order 3"]);
}

#[apply(test)]
#[before_release]
fn events_that_an_earlier_release_left_with_a_replaced_table_can_be_retried() {
    let mut store = Store::new(PARK);
    store.park().stop();
    store
        .env
        .sql("UPDATE outbox_tailer.set_aside SET table_oid = 4000000000::oid");
    assert_eq!(store.deliver_parked(), ["oversized", "order 2"]);
}
