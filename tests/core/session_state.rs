//! Tests of a session's decisions at shutdown and for the first record of each partition.

use std::time::Duration;

use outbox_tailer::core::Lsn;
use outbox_tailer::core::driver::Outcome;
use outbox_tailer::core::flush::Flush;
use outbox_tailer::core::record::partition;
use outbox_tailer::core::session_state::{DeliveryError, Report, SessionLimits, SessionState};

use crate::histories::relay;
use crate::wire::{self, OUTBOX_OID};

const SOON: Duration = Duration::from_secs(1);
const LATE: Duration = Duration::from_secs(5);

pub fn bounds() -> SessionLimits {
    SessionLimits {
        window_events: 10,
        window_bytes: 1000,
        alone_over_bytes: 1000,
        knows_limits: true,
        position_interval: Duration::ZERO,
        idle_interval: Duration::ZERO,
        status_interval: Duration::ZERO,
        silence_timeout: LATE,
        shutdown_timeout: LATE,
    }
}

/// Returns a session that was asked to stop at time 0, between two events of a transaction with
/// commit LSN 1000.
fn stopped_mid_transaction() -> SessionState {
    let mut line = SessionState::new(relay(), Flush::new(Lsn::from(1), None), bounds());
    feed(
        &mut line,
        &wire::relation(OUTBOX_OID, "outbox", &["id", "key", "payload"]),
    );
    feed(&mut line, &wire::begin(1000));
    publish(&mut line, "1");
    line.stop(Duration::ZERO);
    line
}

fn feed(line: &mut SessionState, message: &[u8]) {
    assert!(
        line.read(Lsn::from(1000), message, None, Duration::ZERO)
            .unwrap()
            .is_none()
    );
}

fn publish(line: &mut SessionState, id: &str) {
    let insert = wire::insert(OUTBOX_OID, &[Some(id), Some("k"), Some("{}")]);
    let output = line
        .read(Lsn::from(1000), &insert, None, Duration::ZERO)
        .unwrap();
    let Some(Outcome::Publish { seq, .. }) = output else {
        panic!("{output:?}")
    };
    line.report(Report::Acked(seq), Duration::ZERO).unwrap();
}

#[test]
fn a_stop_inside_a_transaction_waits_for_its_end() {
    let mut line = stopped_mid_transaction();
    assert!(line.reads(SOON) && !line.is_over(SOON));
    publish(&mut line, "2");
    assert!(line.reads(SOON) && !line.is_over(SOON));
    feed(&mut line, &wire::commit(1000, 1010));
    assert!(!line.reads(SOON));
    assert!(!line.is_over(SOON), "the position must be persisted first");
    line.write(SOON);
    line.persisted(Lsn::from(1010), SOON);
    assert!(line.is_over(SOON));
}

#[test]
fn a_stop_does_not_wait_long_for_the_end_of_a_transaction() {
    let mut line = stopped_mid_transaction();
    assert!(!line.reads(LATE) && line.is_over(LATE));
}

#[test]
fn a_refusal_after_a_failed_delivery_does_not_wait_for_acknowledgements() {
    let mut line = stopped_mid_transaction();
    let insert = wire::insert(OUTBOX_OID, &[Some("2"), Some("k"), Some("{}")]);
    let output = line.read(Lsn::from(1000), &insert, None, SOON).unwrap();
    let Some(Outcome::Publish { seq, .. }) = output else {
        panic!("{output:?}")
    };
    let why = Box::new(DeliveryError::Other("timed out".to_owned()));
    line.report(Report::Failed { seq, why }, SOON).unwrap_err();
    line.end(SOON, true);
    assert!(line.is_over(SOON));
}

#[test]
fn the_first_record_of_a_partition_blocks_only_that_partition() {
    let mut line = SessionState::new(relay(), Flush::new(Lsn::from(1), None), bounds());
    feed(
        &mut line,
        &wire::relation(OUTBOX_OID, "outbox", &["id", "key", "payload"]),
    );
    feed(&mut line, &wire::begin(1000));
    let sent = |line: &mut SessionState, key: &str| {
        assert!(line.has_room(SOON), "key {key}");
        let insert = wire::insert(OUTBOX_OID, &[Some("1"), Some(key), Some("{}")]);
        let output = line.read(Lsn::from(1000), &insert, None, SOON).unwrap();
        match output {
            Some(Outcome::Publish { seq, record }) => Some((seq, record.partition)),
            Some(Outcome::Blocked { .. }) => None,
            other => panic!("{other:?}"),
        }
    };
    let (first, partition) = sent(&mut line, "a").unwrap();
    let other = ('b'..='z')
        .find_map(|key| sent(&mut line, &key.to_string()).filter(|sent| sent.1 != partition));
    assert!(
        other.is_some(),
        "another partition accepts its first record meanwhile"
    );
    assert_eq!(sent(&mut line, "a"), None);
    assert!(
        !line.has_room(SOON),
        "the blocked event also blocks the stream"
    );
    line.report(Report::Acked(first), SOON).unwrap();
    assert!(line.has_room(SOON));
    assert!(
        matches!(line.relay.resume(SOON), Outcome::Publish { record, .. } if record.partition == partition)
    );
    assert_eq!(
        sent(&mut line, "a").map(|sent| sent.1),
        Some(partition),
        "the broker knows the producer now"
    );
}

#[test]
fn an_acknowledgement_in_another_partition_does_not_unblock_a_first_record() {
    let mut line = SessionState::new(relay(), Flush::new(Lsn::from(1), None), bounds());
    feed(
        &mut line,
        &wire::relation(OUTBOX_OID, "outbox", &["id", "key", "payload"]),
    );
    feed(&mut line, &wire::begin(1000));
    let mut firsts: Vec<(u64, i32, String)> = Vec::new();
    for key in ('a'..='z').map(String::from) {
        let partition = partition(key.as_bytes(), 3);
        if firsts.iter().all(|(_, taken, _)| *taken != partition) {
            let insert = wire::insert(OUTBOX_OID, &[Some("1"), Some(&key), Some("{}")]);
            let output = line.read(Lsn::from(1000), &insert, None, SOON).unwrap();
            let Some(Outcome::Publish { seq, .. }) = output else {
                panic!("{output:?}")
            };
            firsts.push((seq, partition, key));
        }
    }
    assert_eq!(firsts.len(), 3);
    line.report(Report::Acked(firsts[0].0), SOON).unwrap();
    let insert = wire::insert(OUTBOX_OID, &[Some("2"), Some(&firsts[2].2), Some("{}")]);
    let outcome = line.read(Lsn::from(1000), &insert, None, SOON).unwrap();
    assert!(
        matches!(outcome, Some(Outcome::Blocked { .. })),
        "this partition's first record is still unacknowledged"
    );
}
