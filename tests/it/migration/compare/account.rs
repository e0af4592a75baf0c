//! The rows besides those whose records were compared: what `compare`, `cutover` and the first `init`
//! say about them, and what becomes of them.

use std::io::{BufRead as _, BufReader};
use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

use super::{PLAIN, Poller, SERIAL, Shop};
use crate::support::test_env::TestEnv;
use crate::support::worker::{self, CommandOutput};

const CUTOVER: [&str; 3] = ["cutover", "--column", "sent_at"];
const NOT_STREAMED: &str =
    "SELECT string_agg(event_id, ' ' ORDER BY event_id) FROM outbox_tailer.not_streamed";
const TIMEOUT: Duration = Duration::from_secs(120);

/// A poller that gives event 7 up.
const GIVES_UP: Poller = Poller {
    claim: "found AS (UPDATE outbox SET sent_at = now() WHERE sent_at IS NULL AND id <> 7 RETURNING *)",
    ..PLAIN
};

fn delivered(poller: Poller, events: u32) -> Shop {
    let mut shop = Shop::new(poller);
    shop.configure();
    shop.deliver(events);
    shop
}

fn cutover<'a>(options: &[&'a str]) -> Vec<&'a str> {
    [&CUTOVER, options].concat()
}

/// Asserts that a command exits with code 2, and that its last line has these texts.
#[track_caller]
fn assert_refuses(env: &TestEnv, arguments: &[&str], says: &[&str]) {
    let output = env.run_retrying_timeouts(arguments);
    let error = output.stderr.lines().last().unwrap_or_default();
    let has_all = says.iter().all(|text| error.contains(text));
    assert!(output.code == Some(2) && has_all, "{output:#?}");
}

#[track_caller]
fn assert_prints(output: &CommandOutput, code: i32, expected: &[&str]) {
    let has_all = expected.iter().all(|text| output.stdout.contains(text));
    assert!(output.code == Some(code) && has_all, "{output:#?}");
}

#[apply(test)]
#[before_release]
fn a_row_that_the_poller_has_given_up_stops_the_cutover_until_it_is_left_unpublished() {
    let mut shop = delivered(GIVES_UP, 40);
    shop.env.sql(&shop.insert_sql(2));
    let counts = "read 42 rows: 39 delivered with a record, 2 pending, 1 passed over";
    let says = [
        "has passed over, such as event 7",
        "on_poison",
        "--leave-unpublished",
    ];
    assert_prints(&shop.compare(&[]), 6, &[&says[..], &[counts]].concat());
    let env = &mut shop.env;
    let before = env.inventory();
    assert_refuses(
        env,
        &cutover(&["--wait", "1", "--accept-differences"]),
        &says,
    );
    assert_refuses(
        env,
        &cutover(&["--leave-unpublished", "absent"]),
        &["SQL condition"],
    );
    assert_eq!(env.inventory(), before);

    // The condition selects delivered rows too, which are not affected.
    env.run_ok(&cutover(&[
        "--leave-unpublished",
        "id < 9",
        "--drain",
        "--wait",
        "100",
    ]));
    assert_eq!(env.value::<String>(NOT_STREAMED), "7");
    assert_eq!(env.topic.wait_for_count(41).len(), 41);
    let mut worker = env.start_streaming();
    assert_refuses(env, &["handback"], &["1 unpublished event"]);
    env.run_ok(&["backfill", "--not-streamed", "--wait", "100"]);
    assert_eq!(env.topic.wait_for_count(42).len(), 42);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_newest_row_with_signs_of_failure_is_passed_over_and_the_steps_leave_it() {
    let poller = Poller {
        columns: "id bigserial PRIMARY KEY, sent_at timestamptz, abandoned_at timestamptz, attempts int NOT NULL DEFAULT 0",
        ..PLAIN
    };
    let mut shop = delivered(poller, 30);
    shop.env.sql(&shop.insert_sql(3));
    shop.env.sql("UPDATE outbox SET abandoned_at = now() WHERE id = 31; UPDATE outbox SET attempts = 5 WHERE id = 32");
    let says = ["1 pending, 2 passed over", "--leave-unpublished"];
    let steps = shop.compare(&["--accept", "open-choices"]);
    assert_prints(&steps, 6, &says);
    let ready = shop.compare(&["--leave-unpublished", "id IN (31, 32)"]);
    assert_prints(&ready, 0, &["--leave-unpublished 'id IN (31, 32)'"]);
    let invalid = shop.compare(&["--leave-unpublished", "absent"]);
    assert!(
        invalid.code == Some(2) && invalid.stderr.contains("absent"),
        "{invalid:#?}"
    );
    for printed in [steps.stdout, ready.stdout] {
        assert!(!printed.contains("--accept"), "{printed}");
    }
}

#[apply(test)]
#[before_release]
fn a_row_that_was_scheduled_without_a_retry_stops_the_takeover() {
    let poller = Poller {
        columns: "id bigserial PRIMARY KEY, sent_at timestamptz, available_at timestamptz NOT NULL DEFAULT now(),
                  attempts int NOT NULL DEFAULT 0",
        ..PLAIN
    };
    let mut shop = delivered(poller, 30);
    shop.env.sql(
        "UPDATE outbox SET created_at = created_at - interval '1 min', attempts = 1 WHERE id = 3",
    );
    let note = "note: table public.outbox might hold rows";
    assert_prints(&shop.compare(&[]), 0, &[note]);
    shop.env.run_ok(&cutover(&["--dry-run"]));

    shop.env.sql("UPDATE outbox SET attempts = 0");
    assert_prints(&shop.compare(&[]), 3, &["--accept scheduled-rows"]);
    let other = cutover(&["--accept", "records"]);
    assert_refuses(
        &shop.env,
        &other,
        &["available_at", "--accept scheduled-rows"],
    );
    shop.env.run_ok(&cutover(&["--accept", "scheduled-rows"]));
}

#[apply(test)]
fn compare_is_not_ready_for_a_table_that_cannot_have_the_trigger() {
    let mut shop = delivered(PLAIN, 30);
    shop.env
        .sql("ALTER TABLE outbox ADD CONSTRAINT in_the_past CHECK (sent_at < '3000-01-01')");
    let compared = shop.compare(&["--accept-differences"]);
    assert_prints(&compared, 6, &["cutover trigger", "in_the_past"]);
    assert!(
        !compared.stdout.contains("--column sent_at"),
        "{compared:#?}"
    );
    assert_refuses(&shop.env, &cutover(&[]), &["in_the_past"]);
}

#[apply(test)]
fn compare_is_not_ready_for_what_the_plan_of_a_cutover_refuses() {
    let mut shop = delivered(PLAIN, 30);
    shop.env.sql(
        r#"CREATE TRIGGER "~~last" BEFORE UPDATE ON outbox FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"#,
    );
    let compared = shop.compare(&["--accept-differences"]);
    assert_prints(&compared, 6, &["fires after the cutover trigger"]);
}

#[apply(test)]
fn compare_reads_partitions_with_the_privilege_on_their_table() {
    let mut shop = Shop::new(PLAIN);
    let reader = format!("reader_{}", shop.env.database);
    shop.env.sql(&format!(
        "ALTER TABLE outbox RENAME TO part; REVOKE ALL ON part FROM {reader};
         CREATE TABLE outbox (LIKE part INCLUDING ALL) PARTITION BY RANGE (id);
         ALTER TABLE outbox ATTACH PARTITION part DEFAULT; GRANT SELECT ON outbox TO {reader}"
    ));
    shop.deliver(30);
    assert_prints(&shop.compare(&[]), 0, &["30 delivered with a record"]);
}

#[apply(test)]
fn a_row_that_the_poller_retries_in_time_is_only_pending() {
    let mut shop = delivered(GIVES_UP, 20);
    let mut waits = worker::spawn(&shop.env.config, &cutover(&["--dry-run", "--wait", "600"]));
    let mut reported = BufReader::new(waits.stderr.take().unwrap())
        .lines()
        .map_while(Result::ok);
    assert!(reported.any(|line| line.starts_with("watching 1 pending event")));
    shop.poller = PLAIN;
    shop.deliver(0);
    let reported = Vec::from_iter(reported).join("\n");
    assert!(waits.wait().unwrap().success(), "{reported}");
    assert!(reported.contains("read 20 rows"), "{reported}");
}

#[apply(test)]
fn the_rows_decide_whether_a_column_holds_a_due_time() {
    let poller = Poller {
        columns: "id bigserial PRIMARY KEY, sent_at timestamptz, due_at timestamptz, fire_time timestamptz,
                  valid_through timestamptz DEFAULT now() + interval '1 day'",
        ..PLAIN
    };
    let mut shop = delivered(poller, 30);
    shop.env.sql(&shop.insert_sql(2));
    let env = &mut shop.env;
    let drain = cutover(&["--drain", "--dry-run"]);
    assert!(!env.run_ok(&drain).stderr.contains("due time"));
    env.sql("UPDATE outbox SET fire_time = now() + interval '1 day' WHERE id = 32");
    assert_refuses(
        env,
        &drain,
        &["1 pending event with a due time in the future, such as event 32"],
    );
    env.sql("UPDATE outbox SET fire_time = NULL, due_at = CASE id WHEN 3 THEN created_at + interval '1 min' END");
    assert_refuses(env, &drain, &["suggests a due time"]);
}

#[apply(test)]
fn a_cutover_records_the_marked_rows_that_have_no_record() {
    let mut shop = delivered(PLAIN, 30);
    shop.env.sql(&shop.insert_sql(2));
    let env = &mut shop.env;
    env.sql("UPDATE outbox SET sent_at = now() WHERE sent_at IS NULL");
    env.run_ok(&cutover(&["--accept-differences", "--wait", "100"]));
    assert_eq!(env.value::<String>(NOT_STREAMED), "31 32");
    let found = env.run(&["check"]).stdout;
    assert!(found.contains("backfill --not-streamed"), "{found}");
}

#[apply(test)]
fn init_can_leave_the_rows_that_a_deleting_poller_has_given_up() {
    let poller = Poller {
        columns: SERIAL,
        claim: "found AS (DELETE FROM outbox WHERE id <> 7 RETURNING *)",
        ..PLAIN
    };
    let mut shop = delivered(poller, 30);
    shop.env.sql(&shop.insert_sql(2));
    let env = &mut shop.env;
    env.sql("UPDATE outbox SET created_at = now() - interval '2 hours' WHERE id = 7");
    let init = ["init", "--publish-existing", "--any-order", "--wait", "100"];
    assert_refuses(env, &init, &["has passed over, such as event 7"]);
    env.run_ok(&[&init[..], &["--leave-unpublished", "r.\"id\" IN ('7')"]].concat());
    assert_eq!(env.value::<String>(NOT_STREAMED), "7");
    assert_eq!(env.topic.wait_for_count(31).len(), 31);
}

#[apply(test)]
fn dead_pages_at_the_end_do_not_make_a_table_look_empty() {
    let mut shop = Shop::new(Poller {
        columns: SERIAL,
        claim: "found AS (TABLE outbox)",
        headers: "'source', 'shop'",
        ..PLAIN
    });
    shop.deliver(40);
    shop.env
        .sql("ALTER TABLE outbox SET (autovacuum_enabled = false, fillfactor = 10)");
    shop.env.sql(&shop.insert_sql(12_000));
    shop.env.sql("DELETE FROM outbox WHERE id > 40");
    let report = shop.compare(&["--json"]).json();
    assert_eq!(report["poller"]["kind"], "remembers_id", "{report:#}");
}

#[apply(test)]
fn a_row_far_from_the_end_of_the_table_is_read_too() {
    let mut shop = Shop::new(PLAIN);
    shop.configure();
    shop.env
        .sql("ALTER TABLE outbox ALTER customer DROP NOT NULL, ALTER sent_at SET DEFAULT now()");
    shop.env.sql(&shop.insert_sql(500));
    shop.env.sql("UPDATE outbox SET customer = NULL");
    shop.env.sql(&shop.insert_sql(5000));
    shop.env
        .sql("ALTER TABLE outbox ALTER sent_at DROP DEFAULT");
    shop.deliver(30);
    let compared = shop.env.run_retrying_timeouts(&["compare"]);
    assert_prints(&compared, 3, &["read a sample of", "cannot be published"]);
}

#[apply(test)]
fn an_open_kafka_transaction_proves_no_absence() {
    let mut shop = delivered(PLAIN, 40);
    let other: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &shop.env.brokers)
        .set("transactional.id", &shop.env.database)
        .set("transaction.timeout.ms", "600000")
        .create()
        .unwrap();
    other.init_transactions(TIMEOUT).unwrap();
    other.begin_transaction().unwrap();
    for customer in 0..13 {
        let key = format!("c{customer}");
        other
            .send(BaseRecord::<_, str>::to(&shop.env.topic.name).key(&key))
            .unwrap();
    }
    other.flush(TIMEOUT).unwrap();
    shop.deliver(20);
    let compared = shop.env.run_retrying_timeouts(&["compare"]);
    other.abort_transaction(TIMEOUT).unwrap();
    assert_prints(
        &compared,
        0,
        &["open Kafka transaction", "20 no longer comparable"],
    );
}

#[apply(test)]
#[before_release]
fn every_cutover_creates_the_dead_letter_topic() {
    let poller = Poller {
        claim: "found AS (UPDATE outbox SET sent_at = now() WHERE id <= 3 RETURNING *)",
        ..PLAIN
    };
    for command in [vec!["cutover", "--after-id", "3"], cutover(&["--drain"])] {
        let env = &mut delivered(poller, 6).env;
        env.settings.outbox += &format!(
            "\non_poison = 'dead_letter'\ndead_letter_topic = '{}.letters'",
            env.database
        );
        env.write_config();
        env.run_ok(&[&command[..], &["--dry-run"]].concat());
        let output = env.run_ok(&[&command[..], &["--wait", "100"]].concat());
        assert!(
            output.stdout.contains("created dead-letter topic"),
            "{output:#?}"
        );
    }
}
