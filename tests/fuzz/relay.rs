//! Compares the relay with a plain list on any sequence of WAL messages, keepalives,
//! acknowledgements and failures, from a server that may or may not follow the protocol.

use std::collections::BTreeSet;
use std::time::Duration;

use arbitrary::{Result, Unstructured};
use outbox_tailer::core::driver::{DeliveryError, IgnoreReason, Outcome, Report};
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::record::{Limits, TopicMetadata, Unpublishable};
use outbox_tailer::core::routing::RouterOptions;
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{EventPosition, Lsn, Outbox, Relay, RelayError, Source, Sources};

use crate::wire::{self, OTHER_OID, OUTBOX_OID};

const NOW: Duration = Duration::ZERO;

pub fn check(bytes: &[u8]) {
    let mut u = Unstructured::new(bytes);
    if let Ok(mut history) = History::new(&mut u) {
        while !u.is_empty() && history.step(&mut u).is_ok() {
            history.check_invariants();
        }
        history.acknowledge_all();
    }
}

/// An entry in the model's list of what the stream has delivered.
#[derive(Debug)]
enum Entry {
    Event {
        seq: u64,
        bytes: usize,
        commit_lsn: u64,
        place: EventPosition,
        acked: bool,
    },
    End {
        lsn: u64,
    },
}

struct History {
    relay: Relay,
    /// Whether LSNs grow from message to message, as PostgreSQL's do.
    well_behaved: bool,
    lsn: u64,
    greatest_end: u64,
    transaction: Option<(u64, u64)>,
    transactions: u64,
    described: bool,
    skip: BTreeSet<(u64, u64)>,
    list: Vec<Entry>,
    failed: bool,
    /// Whether the relay has returned an error, after which it receives no more WAL.
    over: bool,
    failed_seqs: BTreeSet<u64>,
    confirmed: u64,
}

impl History {
    fn new(u: &mut Unstructured<'_>) -> Result<Self> {
        let well_behaved = u.ratio(3, 4)?;
        // Each skip is a transaction number and an ordinal. A well-behaved server's LSNs are known
        // in advance.
        let skip: BTreeSet<(u64, u64)> = (0..u.int_in_range(0..=2)?)
            .map(|_| Ok((u.int_in_range(0..=3)?, u.int_in_range(0..=3)?)))
            .collect::<Result<_>>()?;
        let limits = Limits {
            topic: None,
            client: 200,
            compressed: false,
        };
        let topic = TopicMetadata {
            name: "t".into(),
            partitions: 3,
            limits,
        };
        let mut outbox = Outbox::new("public", "outbox", TopicPattern::constant("t"));
        outbox.key = ColumnName::new("key");
        let sources = Sources::new(vec![Source::new(outbox, OUTBOX_OID)], vec![topic]);
        let places = skip.iter().map(|(transaction, ordinal)| {
            let place = EventPosition {
                commit_lsn: Lsn::from(commit_lsn(*transaction)),
                ordinal: *ordinal,
            };
            (place, event_id(*transaction, *ordinal))
        });
        let options = RouterOptions {
            skips: places.collect(),
            ..RouterOptions::default()
        };
        Ok(History {
            relay: Relay::with_options(sources, options),
            well_behaved,
            lsn: 0,
            greatest_end: 0,
            transaction: None,
            transactions: 0,
            described: false,
            skip,
            list: Vec::new(),
            failed: false,
            over: false,
            failed_seqs: BTreeSet::new(),
            confirmed: 0,
        })
    }

    fn step(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        match u.int_in_range(0..=15)? {
            0..=2 => self.acknowledge(u)?,
            3 if u.ratio(1, 4)? => self.fail(u)?,
            _ if self.over => self.acknowledge(u)?,
            4 | 5 => self.keepalive(u)?,
            _ if self.failed => self.acknowledge(u)?, // the session reads no more WAL
            6 => self.foreign(u)?,
            7 if u.ratio(1, 4)? => self.anything(u)?,
            8 if u.ratio(1, 4)? => self.out_of_order(u)?,
            _ => self.next(u)?,
        }
        Ok(())
    }

    /// Sends the next message that the protocol calls for.
    fn next(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        match self.transaction {
            None => self.begin(u),
            Some(_) if !self.described => {
                self.send_without_output(&wire::relation(
                    OUTBOX_OID,
                    "outbox",
                    &["id", "key", "payload"],
                ));
                self.send_without_output(&wire::relation(OTHER_OID, "other", &["id", "key"]));
                self.described = true;
                Ok(())
            }
            Some(_) if u.ratio(1, 3)? => self.commit(u),
            Some(_) => self.insert(u),
        }
    }

    fn begin(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let commit_lsn = if self.well_behaved {
            commit_lsn(self.transactions)
        } else {
            lsn(u)?
        };
        self.lsn = self.lsn.max(commit_lsn - 50);
        self.send_without_output(&wire::begin(commit_lsn));
        self.transaction = Some((commit_lsn, 0));
        Ok(())
    }

    fn insert(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let Some((commit_lsn, ordinal)) = self.transaction else {
            return Ok(());
        };
        let id = event_id(self.transactions, ordinal);
        let key = format!("k{}", u.int_in_range(0..=3)?);
        let large = "x".repeat(200);
        let (id_value, key_value, payload, unpublishable) = match u.int_in_range(0..=63)? {
            0 => (None, Some(key.as_str()), None, true),
            1 => (Some(id.as_str()), None, None, true),
            2 => (
                Some(id.as_str()),
                Some(key.as_str()),
                Some(large.as_str()),
                true,
            ),
            n if n % 2 == 0 => (Some(id.as_str()), Some(key.as_str()), None, false),
            _ => (
                Some(id.as_str()),
                Some(key.as_str()),
                Some("payload"),
                false,
            ),
        };
        let insert = wire::insert(OUTBOX_OID, &[id_value, key_value, payload]);
        let place = EventPosition {
            commit_lsn: Lsn::from(commit_lsn),
            ordinal,
        };
        let skipped = self.skip.contains(&(self.transactions, ordinal))
            && commit_lsn == self::commit_lsn(self.transactions)
            && id_value.is_some();
        match self.relay.read(&insert, NOW) {
            Ok(Some(Outcome::Ignored(IgnoreReason::Skipped(at)))) => {
                assert!(skipped && at == place, "{at} is skipped");
            }
            Ok(Some(Outcome::Publish { seq, record })) => {
                assert!(!skipped && !unpublishable, "{place} is published");
                assert_eq!(
                    (record.key, record.value),
                    (key.as_bytes(), payload.map(str::as_bytes))
                );
                assert_eq!(
                    record.headers.first().and_then(|header| header.1),
                    Some(id.as_bytes())
                );
                let bytes = record.payload_bytes();
                self.list.push(Entry::Event {
                    seq,
                    bytes,
                    commit_lsn,
                    place,
                    acked: false,
                });
            }
            Ok(Some(Outcome::Unpublishable(poison))) => {
                assert!(
                    !skipped && unpublishable && poison.place == place,
                    "{poison:?}"
                );
                self.over = true;
            }
            other => panic!("{other:?}"),
        }
        self.transaction = Some((commit_lsn, ordinal + 1));
        Ok(())
    }

    fn commit(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let Some((commit_lsn, _)) = self.transaction else {
            return Ok(());
        };
        let end = if self.well_behaved {
            commit_lsn + 10
        } else {
            commit_lsn.saturating_add(u.int_in_range(0..=300)?)
        };
        self.lsn = self.lsn.max(end);
        self.send_without_output(&wire::commit(commit_lsn, end));
        self.transaction = None;
        self.transactions += 1;
        self.end(end);

        Ok(())
    }

    fn keepalive(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        // Even a well-behaved server may repeat an older position, or send a keepalive inside a
        // transaction.
        let wal_end = if self.well_behaved {
            self.lsn.saturating_sub(u.int_in_range(0..=2)? * 30)
        } else {
            lsn(u)?
        };
        self.relay.keepalive(Lsn::from(wal_end)).unwrap();
        if self.transaction.is_none() && !self.failed {
            self.end(wal_end);
        }
        Ok(())
    }

    /// Sends a message that is not an event: a row of another table, or a message that is only
    /// counted.
    fn foreign(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let update = [&b"U"[..], &OUTBOX_OID.to_be_bytes(), b"N\0\x01u"].concat();
        let truncate = [
            &b"T"[..],
            &1u32.to_be_bytes(),
            b"\0",
            &OUTBOX_OID.to_be_bytes(),
        ]
        .concat();
        let logical = [&b"M\0"[..], &0u64.to_be_bytes(), b"\0\0\0\0\0"].concat();
        let row = wire::insert(OTHER_OID, &[Some("x"), None]);
        let choices = [update, truncate, logical, row];
        let row_allowed = self.transaction.is_some() && self.described;
        let choice = u.choose_index(if row_allowed { 4 } else { 3 })?;
        self.send_without_output(&choices[choice]);
        Ok(())
    }

    /// Sends arbitrary bytes, which must never be treated as an event.
    fn anything(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let len = u.int_in_range(0..=40)?.min(u.len());
        // Begin, Commit, Insert and Relation are excluded, because the model tracks their state.
        let mut bytes = u.bytes(len)?.to_vec();
        if let Some(first) = bytes.first_mut()
            && b"BCIR".contains(first)
        {
            *first = b'?';
        }
        match self.relay.read(&bytes, NOW) {
            Ok(None) => {}
            Err(RelayError::Decode { .. }) => self.over = true,
            other => panic!("{other:?}"),
        }
        Ok(())
    }

    /// Sends a message at a point where the protocol does not allow it.
    fn out_of_order(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let bytes = match (self.transaction, u.arbitrary()?) {
            (None, true) => wire::commit(1, 2),
            (None, false) => wire::insert(OUTBOX_OID, &[Some("i"), Some("k"), None]),
            (Some((commit_lsn, _)), true) => wire::commit(commit_lsn.wrapping_add(1), u64::MAX),
            (Some(_), false) => wire::begin(lsn(u)?),
        };
        match self.relay.read(&bytes, NOW) {
            Err(RelayError::Protocol(_)) => self.over = true,
            other => panic!("{other:?}"),
        }
        Ok(())
    }

    fn acknowledge(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let open: Vec<usize> = self.open().collect();
        if open.is_empty() {
            return Ok(());
        }
        let at = open[u.choose_index(open.len())?];
        self.acknowledge_one(at);
        Ok(())
    }

    fn acknowledge_one(&mut self, at: usize) {
        let Entry::Event { seq, acked, .. } = &mut self.list[at] else {
            unreachable!("open gives events")
        };
        self.relay.acknowledge(*seq);
        *acked = true;
    }

    fn fail(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let open: Vec<usize> = self.open().collect();
        if open.is_empty() {
            return Ok(());
        }
        let Entry::Event { seq, .. } = &self.list[open[u.choose_index(open.len())?]] else {
            return Ok(());
        };
        let why = Box::new(DeliveryError::Other("timed out".to_owned()));
        let result = self.relay.driver.report(Report::Failed { seq: *seq, why });
        assert_eq!(result.is_ok(), self.failed, "only the first is an error");
        self.failed_seqs.insert(*seq);
        self.failed = true;
        Ok(())
    }

    /// Returns the indexes of the events that can still be acknowledged.
    fn open(&self) -> impl Iterator<Item = usize> + '_ {
        self.list
            .iter()
            .enumerate()
            .filter_map(|(at, entry)| match entry {
                Entry::Event {
                    seq, acked: false, ..
                } if !self.failed_seqs.contains(seq) => Some(at),
                _ => None,
            })
    }

    /// Passes a message that is no event of the outbox.
    fn send_without_output(&mut self, bytes: &[u8]) {
        match self.relay.read(bytes, NOW) {
            Ok(None | Some(Outcome::Ignored(IgnoreReason::OtherTable))) => {}
            other => panic!("{other:?}"),
        }
    }

    /// Adds a position that becomes confirmable once all earlier events are acknowledged.
    fn end(&mut self, lsn: u64) {
        if lsn > self.greatest_end {
            self.greatest_end = lsn;
            self.list.push(Entry::End { lsn });
        }
    }

    fn check_invariants(&mut self) {
        let before = self
            .list
            .iter()
            .take_while(|entry| !matches!(entry, Entry::Event { acked: false, .. }));
        let ends = before.filter_map(|entry| match entry {
            Entry::End { lsn } => Some(*lsn),
            Entry::Event { .. } => None,
        });
        let expected = ends.last();
        let confirmable = self
            .relay
            .confirmable()
            .map(|position| u64::from(position.lsn));
        assert_eq!(confirmable, expected, "{:?}", self.list);
        assert!(
            confirmable.unwrap_or(0) >= self.confirmed,
            "the confirmable LSN fell below {}",
            self.confirmed
        );
        self.confirmed = confirmable.unwrap_or(0);

        assert_eq!(self.relay.driver.has_room(), !self.failed);

        let progress = self.relay.driver.progress();
        let mut events = 0;
        let mut bytes = 0;
        let mut last = None;
        for entry in &self.list {
            let Entry::Event {
                seq,
                bytes: size,
                commit_lsn,
                place,
                acked,
            } = entry
            else {
                continue;
            };
            assert!(last.is_none_or(|last| last < *seq), "{seq} after {last:?}");
            last = Some(*seq);
            let described = self
                .relay
                .driver
                .poison(*seq, "id", None, Unpublishable::NullKey);
            assert_eq!(
                described.map(|poison| poison.place),
                (!acked).then_some(*place)
            );
            if !acked {
                (events, bytes) = (events + 1, bytes + size);
                assert!(progress.oldest() <= *seq);
                // Independently of the list: an unacknowledged event's transaction must commit
                // after the confirmable LSN.
                assert!(
                    !self.well_behaved || self.confirmed < *commit_lsn,
                    "{} passes {seq}",
                    self.confirmed
                );
            }
        }
        assert_eq!(
            (progress.in_flight_events(), progress.in_flight_bytes()),
            (events, bytes)
        );
        assert!(progress.queued() >= events);
    }

    /// Acknowledges every event, and checks that the last position is then confirmable.
    fn acknowledge_all(&mut self) {
        let open: Vec<usize> = self.open().collect();
        for at in open.into_iter().rev() {
            self.acknowledge_one(at);
            self.check_invariants();
        }
        if self.failed_seqs.is_empty() {
            assert_eq!(self.confirmed, self.greatest_end);
            let progress = self.relay.driver.progress();
            assert_eq!((progress.queued(), progress.in_flight_bytes()), (0, 0));
        }
    }
}

fn commit_lsn(transaction: u64) -> u64 {
    1_000 + 100 * transaction
}

fn event_id(transaction: u64, ordinal: u64) -> String {
    format!("e{transaction}.{ordinal}")
}

/// Picks an LSN from a small set, so that LSNs collide. The set includes the maximum.
fn lsn(u: &mut Unstructured<'_>) -> Result<u64> {
    Ok(match u.int_in_range(0..=7)? {
        0 => u64::MAX,
        n => 700 + 100 * n,
    })
}
