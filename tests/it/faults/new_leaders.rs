//! A new leader briefly has no end offset. It can then answer once with one that is behind the
//! acknowledged records.

use std::sync::atomic::Ordering::SeqCst;

use crate::support::eventually;
use crate::support::proxied::behind_proxy;
use crate::support::pruning::{calm, watermark_passed};
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

#[apply(test)]
#[before_release]
fn verify_waits_for_the_offsets_of_a_new_leader() {
    const NOT_LEADER_OR_FOLLOWER: i16 = 6;
    const UNKNOWN_LEADER_EPOCH: i16 = 75;
    const OFFSET_NOT_AVAILABLE: i16 = 78;
    let (mut env, proxy) = behind_proxy(calm(), false);
    let mut worker = env.start_and_deliver(5);
    watermark_passed(&mut env);
    worker.stop();
    for code in [
        NOT_LEADER_OR_FOLLOWER,
        UNKNOWN_LEADER_EPOCH,
        OFFSET_NOT_AVAILABLE,
    ] {
        let left = proxy.withhold_offsets(&env.topic.name, code, 6);
        env.run_ok(&["verify"]);
        assert_eq!(left.load(SeqCst), 0);
    }
}

#[apply(test)]
#[before_release]
fn one_old_end_offset_is_no_lost_topic() {
    let (mut env, proxy) = behind_proxy(TestEnv::new(), false);
    let mut worker = env.start_and_deliver(5);
    let answers = proxy.outdate_first_end_offsets();
    eventually("the worker has polled the end offsets again", || {
        assert!(worker.logged("has lost events").is_empty());
        (answers.load(SeqCst) >= 4).then_some(())
    });
    worker.stop();
}

#[apply(test)]
#[before_release]
fn one_old_end_offset_hides_no_record_from_verify() {
    let (mut env, proxy) = behind_proxy(calm(), false);
    let mut worker = env.start_and_deliver(5);
    watermark_passed(&mut env);
    worker.stop();
    proxy.outdate_first_end_offsets();
    env.run_ok(&["verify"]);
}

#[apply(test)]
#[before_release]
fn one_old_end_offset_hides_no_record_from_recover() {
    let (mut env, proxy) = behind_proxy(TestEnv::new(), false);
    env.exempt(EVENTS, "the test counts the records");
    env.exempt(POSITIONS, "the new slot is there before the new position");
    // An open transaction holds back the watermark, so only the topic shows what was delivered.
    let mut other = env.connect();
    other
        .batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    env.start_and_deliver(5).stop();
    drop(other);
    env.drop_slot();
    env.insert(1, 5);
    proxy.outdate_first_end_offsets();
    env.run_ok(&["recover"]);
    assert_eq!(env.topic.read().len(), 10);
}
