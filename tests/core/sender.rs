//! The decisions of the built-in sender that its simulation does not judge.

use std::time::Duration;

use outbox_tailer::core::sender::codes::{
    self, Code, MESSAGE_TOO_LARGE, NONE, NOT_ENOUGH_REPLICAS, NOT_LEADER_OR_FOLLOWER,
    REQUEST_TIMED_OUT, UNKNOWN_TOPIC_OR_PARTITION,
};
use outbox_tailer::core::sender::queues::{Entry, NO_LEADER, Turn};
use outbox_tailer::core::sender::transaction::{Call, Identity, Intake, WITNESS};
use outbox_tailer::core::sender::{
    Answer, Backoff, Failure, Limits, Next, Outcome, Request, Sender,
};

const BROKER: i32 = 1;
const LIMITS: Limits = Limits {
    batch_records: 2,
    batch_bytes: 1000,
    request_bytes: 250,
    safe_request_bytes: 250,
    linger: ms(5),
    backoff: Backoff {
        first: ms(100),
        max: ms(1000),
    },
    metadata_age: ms(300_000),
    missing_topic: ms(30_000),
    first_sequence: 0,
};

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns a sender whose topic `t` has three partitions on one broker.
fn unused_sender(limits: Limits) -> Sender<()> {
    let mut sender = Sender::new(limits, None);
    sender.initialized(
        Ok(Identity {
            producer_id: 1,
            epoch: 0,
        }),
        ms(0),
    );
    sender.prepare("t", 3);
    lead(&mut sender, BROKER, 7);
    sender
}

/// Returns such a sender after the first record of each partition.
fn sender() -> Sender<()> {
    let mut sender = unused_sender(LIMITS);
    for partition in 0..3 {
        push(&mut sender, partition, 0, Turn::Any);
        exchange(&mut sender, 0, &[0], NONE);
    }
    sender
}

fn lead(sender: &mut Sender<()>, broker: i32, epoch: i32) {
    let leaders = (0..3).map(|id| (id, (broker, epoch))).collect();
    sender.looked_up(&[("t", Ok(leaders))], ms(0));
}

fn push(sender: &mut Sender<()>, partition: i32, seq: u64, turn: Turn) {
    sender.push(
        "t",
        partition,
        Entry {
            seq,
            bytes: 100,
            turn,
            since: ms(0),
        },
    );
}

#[track_caller]
fn sends(sender: &mut Sender<()>, at: u64, seqs: &[u64]) -> Request<()> {
    let Next::Now(request) = sender.next_request(BROKER, ms(at)) else {
        panic!("no request is ready");
    };
    assert_eq!(
        Vec::from_iter(request.batches.iter().flat_map(|it| it.seqs.clone())),
        seqs
    );
    request
}

fn waits(sender: &mut Sender<()>, at: u64, until: u64) -> bool {
    matches!(sender.next_request(BROKER, ms(at)), Next::At(due) if due == ms(until))
}

fn exchange(sender: &mut Sender<()>, at: u64, seqs: &[u64], code: Code) {
    let request = sends(sender, at, seqs);
    let answer = Answer {
        partitions: (0..3).map(|id| (("t", id), (code, 0))).collect(),
        ..Answer::default()
    };
    sender.answered(request, &answer, ms(at));
}

fn failure(sender: &Sender<()>) -> Option<(u64, Failure)> {
    sender.outcomes.iter().find_map(|outcome| match outcome {
        Outcome::Failed(batch, why) => Some((batch.seqs[0], *why)),
        _ => None,
    })
}

#[test]
fn the_first_record_of_a_partition_has_its_own_batch() {
    let sender = &mut unused_sender(LIMITS);
    (1..=3).for_each(|seq| push(sender, 0, seq, Turn::Any));
    exchange(sender, 0, &[1], NONE);
    sends(sender, 0, &[2, 3]);
}

#[test]
fn a_batch_lingers_until_it_is_full() {
    let sender = &mut sender();
    push(sender, 0, 1, Turn::Any);
    assert!(waits(sender, 0, 5));
    push(sender, 0, 2, Turn::Any);
    sends(sender, 0, &[1, 2]);
}

#[test]
fn a_request_combines_the_longest_waiting_partitions() {
    let sender = &mut sender();
    for (seq, partition) in [(1, 2), (2, 0), (3, 1)] {
        push(sender, partition, seq, Turn::Any);
    }
    exchange(sender, 5, &[1, 2], NONE);
    push(sender, 0, 4, Turn::Any);
    sends(sender, 5, &[3, 4]);
}

#[test]
fn a_partition_backs_off_alone() {
    let sender = &mut sender();
    push(sender, 0, 1, Turn::Any);
    exchange(sender, 5, &[1], NOT_ENOUGH_REPLICAS);
    push(sender, 1, 2, Turn::Any);
    exchange(sender, 5, &[2], NONE);
    assert!(waits(sender, 5, 105));
    exchange(sender, 105, &[1], NOT_ENOUGH_REPLICAS);
    assert!(waits(sender, 105, 305));
}

#[test]
fn a_topic_can_have_smaller_batches() {
    let sender = &mut sender();
    sender.limit_topic("t", 199);
    push(sender, 0, 1, Turn::Any);
    push(sender, 0, 2, Turn::Any);
    sends(sender, 0, &[1]);
}

#[test]
fn a_record_over_the_clients_limit_fails_unsent_after_the_earlier_ones() {
    let sender = &mut sender();
    push(sender, 0, 1, Turn::Any);
    push(sender, 1, 2, Turn::Never);
    exchange(sender, 5, &[1], NONE);
    assert_eq!(failure(sender), None);
    assert!(matches!(sender.next_request(BROKER, ms(5)), Next::Nothing));
    assert_eq!(failure(sender), Some((2, Failure::TooLarge)));
}

#[test]
fn an_error_in_metadata_fails_the_oldest_record_once_it_is_unlikely_to_pass() {
    for (code, expected) in [
        (UNKNOWN_TOPIC_OR_PARTITION, Some(31_000)),
        (codes::UNKNOWN_SERVER_ERROR, Some(31_000)),
        (codes::TOPIC_AUTHORIZATION_FAILED, Some(1000)),
        (codes::CLUSTER_AUTHORIZATION_FAILED, Some(1000)),
        (codes::INVALID_TOPIC_EXCEPTION, Some(1000)),
        (codes::LEADER_NOT_AVAILABLE, None),
    ] {
        let sender = &mut sender();
        push(sender, 1, 1, Turn::Any);
        push(sender, 0, 2, Turn::Any);
        let failed_at = [1000, 30_999, 31_000].into_iter().find(|at| {
            sender.looked_up(&[("t", Err(code))], ms(*at));
            failure(sender) == Some((1, Failure::Broker(code)))
        });
        assert_eq!(failed_at, expected, "{code}");
    }
}

#[test]
fn an_older_leader_epoch_counts_only_once_the_leader_has_failed() {
    let sender = &mut sender();
    lead(sender, 2, 0);
    assert!(!sender.needs(2));
    sender.unreachable(BROKER);
    lead(sender, 2, 0);
    assert!(sender.needs(2));
}

#[test]
fn a_request_is_abandoned_only_for_a_new_epoch_or_an_unlisted_broker() {
    const UNKNOWN: i32 = -1;
    for (sent_epoch, (leader, epoch), is_listed, is_abandoned) in [
        (7, (2, 8), true, true),
        (7, (2, 7), false, true),
        (UNKNOWN, (2, UNKNOWN), false, true),
        (7, (2, 7), true, false),
        (UNKNOWN, (2, UNKNOWN), true, false),
        (UNKNOWN, (2, 8), true, false),
        (7, (BROKER, 8), false, false),
        (7, (NO_LEADER, 8), false, false),
    ] {
        let sender = &mut sender();
        sender.unreachable(BROKER);
        lead(sender, BROKER, sent_epoch);
        // A retry can precede the lookup that a failure has prompted.
        sender.unreachable(BROKER);
        push(sender, 0, 1, Turn::Any);
        let request = sends(sender, 5, &[1]);
        lead(sender, leader, epoch);
        assert_eq!(
            sender.is_misdirected(&request, is_listed),
            is_abandoned,
            "sent in epoch {sent_epoch}, now {leader} leads in {epoch}, listed: {is_listed}"
        );
    }
}

#[test]
fn a_partition_without_a_leader_accepts_the_epoch_of_a_recreated_topic() {
    let sender = &mut sender();
    lead(sender, NO_LEADER, 8);
    lead(sender, 2, 0);
    assert!(sender.needs(2));
}

#[test]
fn the_lookups_of_one_topic_do_not_hide_the_stall_of_another() {
    let sender = &mut sender();
    let other = [("other", Ok([(0, (2, 0))].into()))];
    sender.prepare("other", 1);
    push(sender, 0, 1, Turn::Any);
    sends(sender, 5, &[1]);
    sender.looked_up(&other, ms(3000));
    sender.unreachable(2);
    let both = vec!["t".into(), "other".into()];
    assert_eq!(sender.next_lookup(ms(4000)), Next::Now(both));
}

#[test]
fn a_commit_without_an_answer_prompts_lookups() {
    let mut sender = Sender::<()>::new(LIMITS, Some("t"));
    let identity = Identity {
        producer_id: 1,
        epoch: 0,
    };
    sender.fence();
    sender.initialized(Ok(identity), ms(0));
    lead(&mut sender, BROKER, 7);
    sender.commit(1, ms(1000));
    sender.next_call(ms(1000));
    sender.added(&[(("t", 0), NONE)].into(), ms(1000));
    exchange(&mut sender, 1000, &[WITNESS], NONE);
    let commits = true;
    let end = Call::End { identity, commits };
    assert_eq!(sender.next_call(ms(1000)), Next::Now(end));
    for due in [4000, 5000, 6000] {
        assert_eq!(sender.next_lookup(ms(due - 1)), Next::At(ms(due)));
        assert_eq!(sender.next_lookup(ms(due)), Next::Now(vec!["t".into()]));
        lead(&mut sender, BROKER, 7);
    }
    sender.ended(NONE, ms(7000));
    assert_eq!(sender.next_lookup(ms(7000)), Next::At(LIMITS.metadata_age));
}

#[test]
fn a_transaction_takes_events_until_they_would_need_another_request() {
    assert_eq!(sender().intake(), Intake::Over);
    let sender = &mut Sender::<()>::new(LIMITS, Some("t"));
    let identity = Identity {
        producer_id: 1,
        epoch: 0,
    };
    let answer = |code| (0..3).map(|id| (("t", id), code)).collect();
    sender.fence();
    sender.initialized(Ok(identity), ms(0));
    sender.prepare("t", 3);
    lead(sender, BROKER, 7);
    push(sender, 1, 1, Turn::Any);
    sender.next_call(ms(0));
    assert_eq!(sender.intake(), Intake::Undecided);
    sender.added(&answer(codes::CONCURRENT_TRANSACTIONS), ms(1));
    assert_eq!(sender.intake(), Intake::Free);

    // This request names every partition.
    push(sender, 2, 2, Turn::Any);
    assert!(matches!(sender.next_call(ms(10)), Next::Now(_)));
    assert_eq!(sender.intake(), Intake::Free);
    sender.added(&answer(NONE), ms(11));
    assert_eq!(sender.intake(), Intake::Over);
}

#[test]
fn a_producer_id_that_arrives_after_an_abort_opens_no_transaction() {
    let mut sender = Sender::<()>::new(LIMITS, Some("witness"));
    sender.fence();
    sender.abort();
    let identity = Identity {
        producer_id: 1,
        epoch: 0,
    };
    sender.initialized(Ok(identity), ms(0));
    assert_eq!(sender.outcomes.len(), 1);
}

#[test]
fn requests_return_to_the_safe_size_after_a_larger_one_has_failed() {
    const MESSAGE_TOO_LARGE: Code = 10;
    for (answer, bytes) in [
        (Some(NONE), 1000),
        (Some(NOT_LEADER_OR_FOLLOWER), 1000),
        (Some(REQUEST_TIMED_OUT), 250),
        (Some(MESSAGE_TOO_LARGE), 250),
        (None, 250),
    ] {
        let sender = &mut unused_sender(Limits {
            request_bytes: 1000,
            ..LIMITS
        });
        for (partition, seq) in (0..3).zip(1..) {
            push(sender, partition, seq, Turn::Any);
        }
        match answer {
            Some(code) => exchange(sender, 0, &[1, 2, 3], code),
            None => {
                let request = sends(sender, 0, &[1, 2, 3]);
                sender.lost(request, ms(0));
            }
        }
        assert_eq!(sender.request_bytes(), bytes, "{answer:?}");
        let permanent = answer.filter(|code| *code == MESSAGE_TOO_LARGE);
        assert_eq!(
            failure(sender),
            permanent.map(|code| (1, Failure::LargeRequest(code)))
        );
    }
}

#[test]
fn requests_are_halved_for_a_minute_after_one_got_no_answer() {
    let sender = &mut sender();
    push(sender, 0, 1, Turn::Any);
    push(sender, 1, 2, Turn::Any);
    let request = sends(sender, 5, &[1, 2]);
    sender.lost(request, ms(5));
    exchange(sender, 1000, &[1], NONE);
    exchange(sender, 1000, &[2], NONE);
    push(sender, 0, 3, Turn::Any);
    push(sender, 1, 4, Turn::Any);
    sends(sender, 60_005, &[3, 4]);
}

#[test]
fn a_request_that_is_too_large_is_halved_before_a_batch_fails() {
    let sender = &mut sender();
    push(sender, 0, 1, Turn::Any);
    push(sender, 1, 2, Turn::Any);
    exchange(sender, 5, &[1, 2], MESSAGE_TOO_LARGE);
    exchange(sender, 1000, &[1], NONE);
    assert_eq!(failure(sender), None);
    exchange(sender, 1000, &[2], MESSAGE_TOO_LARGE);
    assert_eq!(
        failure(sender),
        Some((2, Failure::Broker(MESSAGE_TOO_LARGE)))
    );
}

#[test]
fn a_batch_goes_at_once_to_the_leader_that_an_answer_names_with_a_new_epoch() {
    const OTHER: i32 = 2;
    for (epoch, follows) in [(7, false), (8, true)] {
        let sender = &mut sender();
        push(sender, 0, 1, Turn::Any);
        let request = sends(sender, 5, &[1]);
        let answer = Answer {
            partitions: [(("t", 0), (NOT_LEADER_OR_FOLLOWER, -1))].into(),
            leaders: [(("t", 0), (OTHER, epoch))].into(),
            ..Answer::default()
        };
        sender.answered(request, &answer, ms(5));
        lead(sender, BROKER, 7); // outdated metadata
        let next = sender.next_request(OTHER, ms(5));
        assert_eq!(matches!(next, Next::Now(_)), follows);
    }
}

#[test]
fn a_busy_coordinator_is_asked_again_at_once_for_three_milliseconds() {
    let mut sender = Sender::<()>::new(LIMITS, Some("witness"));
    sender.fence();
    for (at, pause) in [(10, 0), (12, 0), (14, 2), (30, 10), (9000, 1000)] {
        sender.call_failed(codes::CONCURRENT_TRANSACTIONS, ms(at));
        match sender.next_call(ms(at)) {
            Next::Now(_) => assert_eq!(pause, 0),
            next => assert!(matches!(next, Next::At(due) if due == ms(at + pause))),
        }
    }
}
