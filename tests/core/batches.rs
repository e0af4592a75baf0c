//! The limit on batches in flight applies to each connection.

use std::time::Duration;

use outbox_tailer::core::batches::{BatchLimits, Batches, Queued};

const START: Duration = Duration::ZERO;

/// Returns queues in which broker 1 leads partitions 0 to 2, and broker 2 leads 3 to 5. Each
/// connection takes one batch.
fn two_brokers(linger: Duration) -> Batches<()> {
    let mut batches = Batches::new(BatchLimits {
        records: 4,
        bytes: 100,
        in_flight: 2,
        linger,
    });
    for partition in 0..6 {
        batches.assign("t", partition, 0, 1 + partition / 3, 1);
    }
    batches
}

/// Queues a record whose sequence number is its partition.
fn push(batches: &mut Batches<()>, partition: u8, since: Duration) {
    let record = Queued {
        seq: partition.into(),
        bytes: 1,
        since,
        record: (),
    };
    batches.push("t", partition.into(), record, false);
}

fn sent(batches: &mut Batches<()>, now: Duration) -> Vec<i32> {
    let all = std::iter::from_fn(|| batches.next_batch(now));
    all.map(|batch| batch.partition).collect()
}

#[test]
fn a_frozen_broker_delays_only_the_partitions_that_it_leads() {
    let mut batches = two_brokers(Duration::ZERO);
    (0..6).for_each(|partition| push(&mut batches, partition, START));
    assert_eq!(sent(&mut batches, START), [0, 3]);
    batches.acknowledged(3);
    assert_eq!(sent(&mut batches, START), [4]);
    batches.acknowledged(4);
    assert_eq!(sent(&mut batches, START), [5]);
    batches.acknowledged(5);
    assert!(sent(&mut batches, START).is_empty());

    // Partition 0 still waits for its batch after it has moved.
    push(&mut batches, 0, START);
    (0..2).for_each(|partition| batches.assign("t", partition, 0, 2, 1));
    assert_eq!(sent(&mut batches, START), [1]);
    batches.acknowledged(1);
    assert!(sent(&mut batches, START).is_empty());
    batches.acknowledged(0);
    assert_eq!(sent(&mut batches, START), [2, 0]);
}

#[test]
fn a_full_connection_hides_no_lingering_batch_of_another() {
    let linger = Duration::from_millis(50);
    let mut batches = two_brokers(linger);
    [0, 1, 3]
        .into_iter()
        .for_each(|partition| push(&mut batches, partition, START));
    assert_eq!(sent(&mut batches, START), [0, 3]);
    batches.acknowledged(3);
    push(&mut batches, 3, START);
    assert_eq!(batches.due_after(START), Some(linger));
    assert_eq!(sent(&mut batches, linger), [3]);
}
