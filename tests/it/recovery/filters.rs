//! A recovery reports the rows that an update might have taken out of the row filter.

use super::recovers;
use crate::support::pruning::{calm, watermark_passed};
use crate::support::recovery::drop_slot;
use crate::support::servers::no_row_filters;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

const FINDING: &str = "the row filter of table public.outbox_event";
const TAKE_OUT: &str = "UPDATE outbox_event SET event_type = 'Done' WHERE order_id = 1";

fn environment(filter: &str) -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "the filter leaves out some");
    env.exempt(POSITIONS, "the slot is replaced");
    env.sql(&format!(
        "CREATE PUBLICATION {} FOR TABLE outbox_event WHERE ({filter}) WITH (publish = 'insert')",
        env.publication
    ));
    env.configure(
        set()
            .postgres("row_filter = true\nupdates = false")
            .outbox(format!(
                "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}'\nother_rows = true\n",
                env.topic.name
            )),
    );
    env.run_ok(&["init", "--wait", "100"]);
    env
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_row_that_left_the_filter_during_the_gap_is_named() {
    let mut env = environment("event_type = 'OrderPaid'");
    drop_slot(&mut env);
    env.insert(1, 1);
    env.insert(2, 1);
    env.sql_counted(TAKE_OUT);
    let id: String = env.value("SELECT event_id::text FROM outbox_event WHERE order_id = 1");
    env.configure(set().worker("[recover]\nautomatic = true"));
    let mut worker = env.start();
    let message = worker.wait_for_refusal("gap");
    assert!(message.contains(FINDING), "{message}");
    worker.kill();

    let output = recovers(&env, &[]);
    assert!(
        output.stderr.contains(FINDING) && output.stderr.contains(&id),
        "{output:#?}"
    );
    assert_eq!(env.topic.count(), 1);
}

#[apply(test)]
#[before_release]
fn a_row_that_left_the_filter_before_the_watermark_is_no_doubt() {
    let mut env = environment("event_type = 'OrderPaid'");
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    env.sql_counted(TAKE_OUT);
    watermark_passed(&mut env);
    worker.stop();
    drop_slot(&mut env);
    env.insert(2, 1);
    assert!(!recovers(&env, &[]).stderr.contains(FINDING));
}

#[apply(test)]
#[before_release]
fn a_filter_on_the_key_is_no_doubt() {
    let mut env = environment("order_id > 1");
    drop_slot(&mut env);
    env.insert(1, 1);
    env.sql_counted(TAKE_OUT);
    assert!(!recovers(&env, &[]).stderr.contains(FINDING));
}
