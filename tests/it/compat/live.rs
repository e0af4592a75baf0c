//! What release 81a38d31 stores about records and transactions, which no fixture can restore: the
//! state of implicit verification, and each partition's offset and last record.

use serde_json::json;

use crate::faults::lost_topics::recreate;
use crate::monitoring::status::assert_incomplete;
use crate::outbox::continuous_verification::{next_pass, unverified_ids};
use crate::outbox::prune::{EAGER, calm, stored, watermark_passed};
use crate::outbox::verify::produce;
use crate::support::eventually;
use crate::support::oracle::Message;
use crate::support::released::{self, missing as no_release};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::worker::with_program;

/// Lets the release prune five events, and keep one that its stream has missed.
fn pruned_by_release() -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "the test makes the stream miss an event");
    env.exempt(POSITIONS, "the test advances the position");
    env.configure(set().worker(format!("{EAGER}\n[prune]\nretention = '1s'")));
    with_program(released::program("81a38d31").unwrap(), || {
        env.init();
        env.insert(1, 1);
        env.sql(&format!(
            "UPDATE outbox_tailer.position
             SET confirmed_lsn = (pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())).end_lsn",
            env.slot
        ));
        env.insert(2, 5);
        let mut worker = env.start_streaming();
        wait_until_stored(&mut env, 1);
        worker.stop();
    });
    env.wait_slot_released();
    env
}

fn wait_until_stored(env: &mut TestEnv, rows: usize) {
    eventually("the worker has pruned", || {
        watermark_passed(env);
        (stored(env).len() == rows).then_some(())
    });
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn implicit_verification_continues_from_the_state_of_81a38d31() {
    let mut env = pruned_by_release();
    let mut worker = env.start_streaming();
    env.insert(2, 5);
    wait_until_stored(&mut env, 1);
    assert_eq!(next_pass(&mut env)["mode"], "implicit");
    assert_incomplete(&env, "1 event could not be verified");
    assert_eq!(unverified_ids(&env).len(), 1);
    assert_eq!(env.status()["lost_topics"], json!([]));
    env.run_ok(&["repair"]);
    wait_until_stored(&mut env, 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_offsets_and_last_records_of_81a38d31_show_a_lost_topic() {
    // Only the hash of the last record shows the loss of a partition that has grown longer.
    for refilled in [0, 20] {
        let mut env = pruned_by_release();
        let other = Message {
            headers: vec![("id".into(), Some("other".into()))],
            ..env.topic.read().remove(0)
        };
        recreate(&mut env, 6);
        produce(&env.topic, &vec![other; refilled]);
        let mut worker = env.start_streaming();
        eventually("the topic is lost", || {
            (env.status()["lost_topics"] == json!([env.topic.name])).then_some(())
        });
        worker.stop();
    }
}
