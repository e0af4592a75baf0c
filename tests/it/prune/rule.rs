//! Compares the rows that pruning deletes with those that [`manual`] lets it delete, for every
//! combination of the facts. No worker runs, and nothing is published.

mod as_worker;
mod manual;
mod outbox;

use self::manual::{
    BATCH_AGE_HOURS, Filter, Partition, Passes, Pruner, RETENTION_HOURS, Row, Situation, Slot,
    Standing, Verdict, may_delete, may_drop,
};
use self::outbox::Outbox;
use crate::support::servers::no_row_filters;

/// A row that nothing keeps.
const DELIVERED: Row = Row {
    batch: 0,
    standing: Standing::Streamed,
    namesake: None,
    verdict: Verdict::Present,
    slot: 0,
    matches: 1,
    partition: None,
};

/// A slot that keeps only the rows that it has recorded.
const CAUGHT_UP: Slot = Slot {
    confirmed_batches: BATCH_AGE_HOURS.len(),
    passes: Passes::Done,
    has_lost_topic: false,
};

const UNPARTITIONED: &[Option<Partition>] = &[None];
const PARTITIONED: &[Option<Partition>] = &[partition(0, false), partition(1, true)];

const fn partition(ended_hours_ago: i32, had_rows: bool) -> Option<Partition> {
    Some(Partition {
        ended_hours_ago,
        had_rows,
    })
}

/// Returns a copy of each item for each of the values.
fn vary<T: Clone, V>(
    items: &[T],
    values: impl IntoIterator<Item = V>,
    set: impl Fn(&mut T, &V),
) -> Vec<T> {
    let mut varied = Vec::new();
    for value in values {
        for mut item in items.iter().cloned() {
            set(&mut item, &value);
            varied.push(item);
        }
    }
    varied
}

fn every_standing() -> Vec<Row> {
    use Standing::*;
    let with =
        |standings: &[Standing]| vary(&[DELIVERED], standings, |row, it| row.standing = **it);
    let published = with(&[Streamed, DeadLetter, Polled]);
    let namesakes = [NotStreamed, Skipped, Parked, DeadLetter];
    let repeated = vary(&published, namesakes, |row, it| row.namesake = Some(*it));
    let withheld = with(&[NotStreamed, Skipped, Parked, DeadLetterWithoutValue]);
    let others = with(&[LeftToPollers, Held, Delayed, WithoutId]);
    [published, repeated, withheld, others].concat()
}

fn every_row(filter: Filter, partitions: &[Option<Partition>], slots: usize) -> Vec<Row> {
    use Verdict::*;
    let verdicts = [Present, Missing, CannotTell, Incomparable, Postponed];
    let all: u8 = (1 << slots) - 1;
    let fewest = if filter == Filter::None { all } else { 0 };
    let rows = vary(&every_standing(), verdicts, |row, it| row.verdict = *it);
    let rows = vary(&rows, 0..slots, |row, it| row.slot = *it);
    let rows = vary(&rows, fewest..=all, |row, it| row.matches = *it);
    let rows = vary(&rows, partitions, |row, it| row.partition = **it);
    vary(&rows, 0..BATCH_AGE_HOURS.len(), |row, it| row.batch = *it)
}

fn every_verification(confirmed_batches: &[usize]) -> Vec<Vec<Slot>> {
    let kinds = [
        Passes::None,
        Passes::Behind,
        Passes::BegunLater,
        Passes::Done,
        Passes::Incomparable,
        Passes::Released,
    ];
    let mut all: Vec<Vec<Slot>> = vec![Vec::new()];
    for &confirmed_batches in confirmed_batches {
        all = vary(&all, kinds, |slots, &passes| {
            slots.push(Slot {
                confirmed_batches,
                passes,
                ..CAUGHT_UP
            });
        });
    }
    all
}

fn assert_agrees(outbox: &mut Outbox, rows: &[Row], situation: &Situation) {
    let deleted = outbox.prune(situation);
    for (n, row) in rows.iter().enumerate() {
        match (deleted.contains(&n), may_delete(row, situation)) {
            (true, false) => {
                panic!("deleted a row that the manual keeps: {row:?} in {situation:?}")
            }
            (false, true) => panic!("kept a row that the manual deletes: {row:?} in {situation:?}"),
            _ => {}
        }
    }
}

/// Returns the pruners to compare. One slot suffices to show what `prune.verify = false` ignores.
fn pruners(slots: &[Slot]) -> &'static [Pruner] {
    match slots.len() {
        1 => &[Pruner::Worker, Pruner::WithoutProof],
        _ => &[Pruner::Worker],
    }
}

/// Compares every row under every state of verification. Each slot has confirmed so many batches.
fn compare(filter: Filter, partitions: &[Option<Partition>], confirmed_batches: &[usize]) {
    let rows = every_row(filter, partitions, confirmed_batches.len());
    let mut outbox = Outbox::create(&rows, filter, confirmed_batches);
    for slots in every_verification(confirmed_batches) {
        for &pruner in pruners(&slots) {
            let slots = slots.clone();
            assert_agrees(
                &mut outbox,
                &rows,
                &Situation {
                    slots,
                    filter,
                    pruner,
                },
            );
        }
    }
}

#[apply(test)]
fn one_slot_prunes_what_the_manual_says() {
    compare(Filter::None, PARTITIONED, &[3]);
    compare(Filter::None, UNPARTITIONED, &[1]);
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_slot_with_a_row_filter_prunes_what_the_manual_says() {
    compare(Filter::OtherColumnWithUpdates, PARTITIONED, &[3]);
    compare(Filter::OtherColumnAfterCrash, UNPARTITIONED, &[3]);
    compare(Filter::OtherColumn, UNPARTITIONED, &[3]);
    compare(Filter::Key, UNPARTITIONED, &[3]);
}

#[apply(test)]
fn two_slots_prune_what_the_manual_says() {
    compare(Filter::None, PARTITIONED, &[3, 1]);
}

#[apply(test)]
fn a_slot_that_has_lost_its_topic_or_confirmed_nothing_keeps_every_row() {
    let (rows, filter, pruner) = ([DELIVERED], Filter::None, Pruner::Worker);
    for confirmed_batches in [3, 0] {
        let mut outbox = Outbox::create(&rows, filter, &[3, confirmed_batches]);
        for lost in [None, Some(0), Some(1)] {
            let mut slots = vec![CAUGHT_UP; 2];
            slots[1].confirmed_batches = confirmed_batches;
            if let Some(slot) = lost {
                slots[slot].has_lost_topic = true;
            }
            assert_agrees(
                &mut outbox,
                &rows,
                &Situation {
                    slots,
                    filter,
                    pruner,
                },
            );
        }
    }
}

#[apply(test)]
fn partitions_are_dropped_as_the_manual_says() {
    let mut rows = every_standing();
    rows.extend(vary(&[DELIVERED], [1, 2], |row, it| row.batch = *it));
    rows.push(Row {
        verdict: Verdict::Missing,
        ..DELIVERED
    });
    for (row, hours) in rows.iter_mut().zip(RETENTION_HOURS + 25..) {
        row.partition = partition(hours, false);
    }
    let mut partitions = Vec::from_iter(rows.iter().map(|row| row.partition));
    partitions.extend([partition(RETENTION_HOURS + 23, false), partition(100, true)]);
    rows.extend(vary(&[DELIVERED], &partitions, |row, it| {
        row.partition = **it
    }));
    let mut outbox = Outbox::create(&rows, Filter::None, &[3]);
    for passes in [
        Passes::Behind,
        Passes::BegunLater,
        Passes::Incomparable,
        Passes::Done,
    ] {
        let situation = Situation {
            slots: vec![Slot {
                passes,
                ..CAUGHT_UP
            }],
            filter: Filter::None,
            pruner: Pruner::Worker,
        };
        outbox.prune(&situation);
        for row in &rows {
            let partition = row.partition.unwrap();
            let expected = may_drop(partition, &rows, &situation);
            assert_eq!(
                outbox.is_dropped(partition),
                expected,
                "dropped: {row:?} with {passes:?}"
            );
        }
    }
}

/// There is one test for each filter, so that the shards share them.
fn compare_all(filter: Filter) {
    for partitions in [UNPARTITIONED, PARTITIONED] {
        compare(filter, partitions, &[1]);
        compare(filter, partitions, &[3]);
    }
    compare(filter, PARTITIONED, &[3, 1]);
    compare(filter, PARTITIONED, &[1, 3]);
}

#[apply(test)]
#[before_release]
#[unless(no_row_filters)]
fn every_combination_without_a_filter() {
    compare_all(Filter::None);
}

#[apply(test)]
#[before_release]
#[unless(no_row_filters)]
fn every_combination_with_a_filter_on_the_key() {
    compare_all(Filter::Key);
}

#[apply(test)]
#[before_release]
#[unless(no_row_filters)]
fn every_combination_with_a_filter_on_another_column() {
    compare_all(Filter::OtherColumn);
}

#[apply(test)]
#[before_release]
#[unless(no_row_filters)]
fn every_combination_with_a_filter_and_updates() {
    compare_all(Filter::OtherColumnWithUpdates);
}

#[apply(test)]
#[before_release]
#[unless(no_row_filters)]
fn every_combination_with_a_filter_after_a_crash() {
    compare_all(Filter::OtherColumnAfterCrash);
}
