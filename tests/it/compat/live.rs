//! What releases store about records and transactions, which no fixture can restore: the state of
//! implicit verification, each partition's offset and last record, changes of format, pruning
//! notes, and the steps of a refusal.

use serde_json::json;

use super::upgrade;
use crate::support::eventually;
use crate::support::monitoring::assert_incomplete;
use crate::support::oracle::Message;
use crate::support::pruning::{EAGER, calm, stored, watermark_passed};
use crate::support::released::{self, missing as no_release};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::{produce, recreate};
use crate::support::verification::{next_pass, unverified_ids, verify};
use crate::support::worker::with_program;

/// Lets the release prune five events, and keep one that its stream has missed.
fn pruned_by_a8700472() -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "the test makes the stream miss an event");
    env.exempt(POSITIONS, "the test advances the position");
    env.configure(set().worker(format!("{EAGER}\n[prune]\nretention = '1s'")));
    with_program(released::program("a8700472").unwrap(), || {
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
fn implicit_verification_continues_from_the_state_of_a8700472() {
    let mut env = pruned_by_a8700472();
    upgrade(&env);
    let mut worker = env.start_streaming();
    env.insert(2, 5);
    wait_until_stored(&mut env, 1);
    next_pass(&mut env);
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
fn the_offsets_and_last_records_of_a8700472_show_a_lost_topic() {
    // Only the hash of the last record shows the loss of a partition that has grown longer.
    for refilled in [0, 20] {
        let mut env = pruned_by_a8700472();
        let other = Message {
            headers: vec![("id".into(), Some("other".into()))],
            ..env.topic.read().remove(0)
        };
        recreate(&mut env, 6);
        produce(&env.topic, &vec![other; refilled]);
        upgrade(&env);
        let mut worker = env.start_streaming();
        eventually("the topic is lost", || {
            (env.status()["lost_topics"] == json!([env.topic.name])).then_some(())
        });
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_pruning_notes_of_a8700472_explain_its_deletes() {
    let mut env = calm();
    env.exempt(EVENTS, "the slot is dropped");
    env.exempt(POSITIONS, "the worker replaces the slot");
    let retain = |retention| {
        set().worker(format!(
            "{EAGER}\n[prune]\nretention = '{retention}'\n[recover]\nautomatic = true"
        ))
    };
    env.configure(retain("1s"));
    let release = released::program("a8700472").unwrap();
    with_program(release.clone(), || {
        env.init();
        let mut worker = env.start_and_deliver(5);
        wait_until_stored(&mut env, 0);
        let is_noted = "SELECT count(*) = 2 FROM outbox_tailer.watermark WHERE slot ~ '/pruning/(result|has_deleted)/'";
        eventually("the notes are stored", || {
            env.value::<bool>(is_noted).then_some(())
        });
        worker.stop();
    });
    let pruning = with_program(release, || env.status()["pruning"].clone());
    upgrade(&env);
    for key in ["failure", "kept"] {
        assert_eq!(env.status()["pruning"].get(key), Some(&pruning[key]));
    }

    // With this retention, only the note shows that no other job has deleted the rows.
    env.configure(retain("7d"));
    env.drop_slot();
    env.insert(2, 3);
    let mut worker = env.start_streaming();
    assert_eq!(env.wait_delivered().0.len(), 8);
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn a_change_of_format_under_a8700472_explains_the_earlier_records() {
    let mut env = calm();
    env.exempt(EVENTS, "the keys change their format");
    with_program(released::program("a8700472").unwrap(), || {
        for setting in ["", "key_format = 'integer'"] {
            let topic = &env.topic.name;
            env.configure(set().outbox(format!(
                "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\n{setting}"
            )));
            env.run_ok(&["init"]);
            let mut worker = env.start_streaming();
            env.insert(1, 2);
            watermark_passed(&mut env);
            worker.stop();
            env.wait_slot_released();
        }
    });
    upgrade(&env);
    let report = verify(&env, &[], 6);
    assert_eq!(report["verdicts"]["present"], 2, "{report:#}");
    assert_eq!(
        report["reasons"]["cannot_tell"],
        json!({ "earlier_format": 2 }),
        "{report:#}"
    );
}

#[apply(test)]
#[before_release]
#[unless(no_release)]
fn the_steps_of_a_refusal_of_a8700472_are_shown() {
    let mut env = calm();
    env.exempt(EVENTS, "the event is too large");
    env.note_bytes = 2_000_000;
    let steps = with_program(released::program("a8700472").unwrap(), || {
        env.init();
        env.insert_many(1, 1);
        assert_eq!(env.run(&["run", "--exit-on-refusal"]).code, Some(3));
        env.status()["refusal"]["diagnostic"]["steps"].clone()
    });
    assert!(steps.to_string().contains("skip"), "{steps:#}");
    upgrade(&env);
    assert_eq!(env.status()["refusal"]["diagnostic"]["steps"], steps);
}
