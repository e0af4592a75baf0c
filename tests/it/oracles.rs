//! Tests of the test support: the oracles must detect every kind of violation, and the reference
//! poller must meet the delivery guarantees.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::support::oracle::{self, Committed, Event, Message};
use crate::support::poller::{self, Poller};
use crate::support::tally::{Counts, NUMBERED, Tally};
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::{eventually, panics, servers, timeouts};

#[apply(test)]
fn the_reference_poller_publishes_each_event_once_and_in_order() {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        poller::TABLES,
        &[],
    );
    env.sql("INSERT INTO sales_order SELECT generate_series(0, 2)");
    env.sql(&format!(
        "INSERT INTO outbox_event (event_id, order_id, revision, event_type, payload)
         SELECT {NUMBERED}, 'OrderPaid', '{{}}' FROM generate_series(0, 99) n, (SELECT 3 AS keys) k"
    ));
    let poller = Poller::start(&env.settings.url, &env.brokers, &env.topic.name, 4);
    eventually("every event is marked", || {
        env.value::<bool>("SELECT bool_and(published_at IS NOT NULL) FROM outbox_event")
            .then_some(())
    });
    poller.stop();
    let mut tally = Tally::new(100, KEYS);
    for message in env.topic.read() {
        let revision = message.header("revision").unwrap();
        tally.record(
            message.partition,
            message.id().as_bytes(),
            message.key().as_bytes(),
            revision.as_bytes(),
        );
    }
    check(tally.counts(), Counts::default(), true);
}

#[apply(test)]
#[before_release]
fn a_timed_out_test_is_retried_unless_an_event_was_lost() {
    for (loses, is_judged) in [(false, true), (true, true), (true, false)] {
        let mut env = TestEnv::new();
        env.init();
        env.start_and_deliver(3).stop();
        if loses {
            env.insert(1, 1);
            env.sql("UPDATE outbox_tailer.position SET confirmed_lsn = pg_current_wal_lsn()");
        }
        if !is_judged {
            env.exempt(EVENTS, "simulates a test whose events are not checked");
        }
        let ends = AssertUnwindSafe(|| {
            let _bed = env;
            timeouts::fail_timed_out("the machine is busy")
        });
        let ended = panics::quietly(|| (catch_unwind(ends).is_err(), timeouts::take_timed_out()));
        assert_eq!(ended, (true, !loses));
    }
}

/// Compares a topic, given as (partition, id) pairs, with the committed events a1, a2, a3 and b1,
/// whose key is their first letter. Returns the lost, skipped, inverted and spurious ids, and the
/// number of duplicates.
fn verdict(topic: &[(i32, &str)]) -> ([String; 4], usize) {
    let key = |id: &str| id[..1].to_owned();
    let event = |id: &&str| Event {
        key: key(id),
        id: (*id).to_owned(),
        end_lsn: 0,
    };
    let committed = Committed {
        events: ["a1", "b1", "a2", "a3"].iter().map(event).collect(),
    };
    let message = |(offset, &(partition, id)): (usize, &(i32, &str))| Message {
        partition,
        offset: offset as i64,
        key: Some(key(id).into_bytes()),
        value: None,
        headers: vec![("id".to_owned(), Some(id.as_bytes().to_vec()))],
        timestamp_ms: None,
    };
    let found = oracle::compare(
        &committed,
        &topic.iter().enumerate().map(message).collect::<Vec<_>>(),
    );
    let lists = [found.lost, found.skipped, found.inverted, found.spurious];
    (lists.map(|ids| ids.join(" ")), found.duplicates)
}

#[apply(test)]
fn the_oracle_allows_and_counts_duplicates() {
    let topic = [
        (0, "a1"),
        (1, "b1"),
        (0, "a2"),
        (0, "a1"),
        (0, "a2"),
        (0, "a3"),
        (1, "b1"),
    ];
    assert_eq!(verdict(&topic), (["", "", "", ""].map(str::to_owned), 3));
}

#[apply(test)]
fn the_oracle_distinguishes_skipped_from_pending_events() {
    // a3 and b1 can still arrive. a2 cannot once a3 is there.
    assert_eq!(
        verdict(&[(0, "a1")]),
        (["a2 a3 b1", "", "", ""].map(str::to_owned), 0)
    );
    assert_eq!(
        verdict(&[(0, "a1"), (0, "a3")]),
        (["a2 b1", "a2", "", ""].map(str::to_owned), 0)
    );
}

#[apply(test)]
fn the_oracle_detects_reordering_and_a_key_that_changes_partition() {
    let topic = [(0, "a2"), (0, "a1"), (0, "a3"), (1, "b1")];
    assert_eq!(verdict(&topic), (["", "", "a1", ""].map(str::to_owned), 0));
    // The offsets are in order, but consumers have no ordering across partitions.
    let topic = [(0, "a1"), (0, "a2"), (2, "a3"), (1, "b1"), (2, "b1")];
    assert_eq!(
        verdict(&topic),
        (["", "", "a3 b1", ""].map(str::to_owned), 1)
    );
}

#[apply(test)]
fn the_oracle_detects_uncommitted_events() {
    let topic = [(0, "a1"), (0, "a2"), (0, "a4"), (0, "a3"), (1, "b1")];
    assert_eq!(verdict(&topic), (["", "", "", "a4"].map(str::to_owned), 0));
}

const KEYS: u64 = 3;

/// Counts the events with these numbers, all in one partition.
fn tally(events: u64, numbers: &[u64]) -> Counts {
    let mut tally = Tally::new(events, KEYS);
    for n in numbers {
        take(&mut tally, 0, *n);
    }
    tally.counts()
}

fn take(tally: &mut Tally, partition: i32, n: u64) {
    let id = format!("00000000-0000-0000-0000-{n:012x}");
    let key = (n % KEYS).to_string();
    let revision = (n / KEYS + 1).to_string();
    tally.record(
        partition,
        id.as_bytes(),
        key.as_bytes(),
        revision.as_bytes(),
    );
}

fn check(counts: Counts, expected: Counts, kept: bool) {
    assert_eq!(counts, expected);
    assert_eq!(counts.meets_guarantees(), kept);
}

#[apply(test)]
fn the_tally_accepts_every_event_once_in_order() {
    // Order across keys does not matter.
    check(tally(7, &[1, 0, 2, 4, 5, 3, 6]), Counts::default(), true);
}

#[apply(test)]
fn the_tally_detects_a_missing_event() {
    check(
        tally(7, &[0, 1, 2, 3, 5, 6]),
        Counts {
            lost: 1,
            ..Counts::default()
        },
        false,
    );
}

#[apply(test)]
fn the_tally_allows_and_counts_duplicates() {
    // As after a crash, the latest events are duplicated before new ones follow.
    check(
        tally(7, &[0, 1, 2, 3, 0, 3, 4, 5, 6]),
        Counts {
            duplicates: 2,
            ..Counts::default()
        },
        true,
    );
}

#[apply(test)]
fn the_tally_detects_reordering() {
    check(
        tally(7, &[3, 0, 1, 2, 4, 5, 6]),
        Counts {
            inverted: 1,
            ..Counts::default()
        },
        false,
    );
}

#[apply(test)]
fn the_tally_detects_a_key_that_moves_to_another_partition() {
    let mut tally = Tally::new(4, KEYS);
    for (partition, n) in [(0, 0), (0, 1), (0, 2), (1, 3)] {
        take(&mut tally, partition, n);
    }
    check(
        tally.counts(),
        Counts {
            inverted: 1,
            ..Counts::default()
        },
        false,
    );
}

#[apply(test)]
fn the_tally_detects_spurious_messages() {
    let mut tally = Tally::new(1, KEYS);
    let id = b"00000000-0000-0000-0000-000000000000";
    for (id, key, revision) in [
        (
            &b"00000000-0000-0000-0000-000000000001"[..],
            &b"1"[..],
            &b"1"[..],
        ), // beyond the last
        (&b"ffffffff-ffff-ffff-ffff-ffffffffffff"[..], b"0", b"1"),
        (b"not a uuid", b"0", b"1"),
        (id, b"1", b"1"),
        (id, b"0", b"2"),
        (id, b"", b"1"),
    ] {
        assert_eq!(tally.record(0, id, key, revision), None);
    }
    assert_eq!(tally.record(0, id, b"0", b"1"), Some(0));
    check(
        tally.counts(),
        Counts {
            spurious: 6,
            ..Counts::default()
        },
        false,
    );
}
