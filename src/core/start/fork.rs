//! Decides whether a record in a topic proves that a stored row was published.
//!
//! A record is matched to a row by topic, key and id. That is sound while the database has one history. After a lagging standby
//! is promoted or a backup is restored, the topic also holds records of transactions that the database has lost, and the
//! database issues their ids again. Such a record can equal the record of a new row byte for byte, so contents decide nothing.
//! What decides is on which side of the [`Fork`] the row and the record are.

use std::collections::BTreeMap;

use uuid::{Uuid, Variant};

use crate::core::start::start_check::{Checkpoint, Persisted, Server};
use crate::core::wal::event_position::Lsn;
use crate::core::wal::full_xid::FullXid;

/// A point in the database's history, such as a failover or a restore, after which events might
/// have been published that the database no longer has. Its JSON is stored in the audit
/// table, so the field names must not change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "worker", derive(serde::Serialize, serde::Deserialize))]
pub struct Fork {
    /// Whether published events are known to be lost from the database. If `false`, a loss merely
    /// cannot be ruled out.
    pub is_certain: bool,
    /// Transactions with a lower id began before the fork, so the lost history did not issue the ids of their rows.
    pub shared_below_xid: FullXid,
    /// The last update of the position row that survived the fork, if the worker has not advanced
    /// the position since.
    pub last_update: Option<PositionUpdate>,
    /// The end offset of each partition when the fork was discovered, by topic. No later record is from the lost history.
    pub end_offsets: BTreeMap<String, Vec<i64>>,
    /// No record produced after this time is from the lost history. In milliseconds since 1970; includes a margin for clock skew.
    pub settled_ms: i64,
}

/// The transaction that advanced the position row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// serde also reads a struct from an array.
#[cfg_attr(
    feature = "worker",
    derive(serde::Serialize, serde::Deserialize),
    serde(into = "(FullXid, i64)")
)]
pub struct PositionUpdate {
    pub xid: FullXid,
    /// The time of the update, in milliseconds since 1970.
    pub at_ms: i64,
}

impl From<PositionUpdate> for (FullXid, i64) {
    fn from(update: PositionUpdate) -> Self {
        (update.xid, update.at_ms)
    }
}

/// The transaction and the kind of id of an outbox row, which determine whether a [`Fork`] affects
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowOrigin {
    /// The id of the transaction that wrote the row, or any higher number.
    pub xid: FullXid,
    /// Whether the event id is a random UUID, as [`is_random_id`] defines it.
    pub has_random_id: bool,
}

/// The topic, partition, offset and timestamp of a Kafka record.
#[derive(Debug, Clone, Copy)]
pub struct RecordOrigin<'a> {
    pub topic: &'a str,
    pub partition: i32,
    pub offset: i64,
    /// The record's timestamp, or `None` if it comes from a column, which can hold any time.
    pub timestamp_ms: Option<i64>,
}

/// Returns whether a record with the topic, key and id of a row proves that this row was published.
pub fn proves(forks: &[Fork], row: RowOrigin, record: RecordOrigin<'_>) -> bool {
    forks
        .iter()
        .all(|fork| !fork.affects(row) || fork.precedes(record) || fork.follows(row, record))
}

impl Fork {
    /// Returns whether the lost history might have issued the id of this row.
    pub fn affects(&self, row: RowOrigin) -> bool {
        // A random id recurs only if the application submits the same event again. That justifies duplicates after a known
        // loss, but not after every restart and failover.
        row.xid >= self.shared_below_xid && (self.is_certain || !row.has_random_id)
    }

    /// Returns whether the record was certainly written after the fork, by the history that survived.
    pub fn precedes(&self, record: RecordOrigin<'_>) -> bool {
        let partition = usize::try_from(record.partition).unwrap_or(0);
        // A partition without an end offset did not exist yet.
        let end = self
            .end_offsets
            .get(record.topic)
            .map(|ends| ends.get(partition).copied().unwrap_or(0));
        end.is_some_and(|end| record.offset >= end)
            || record.timestamp_ms.is_some_and(|at| at > self.settled_ms)
    }

    /// Returns whether an outbox row and its Kafka record are both older than the last update of the
    /// position row that survived the failover or restore.
    ///
    /// Both are needed: any other write to the position row advances its `xmin`, clocks differ, and a sibling timeline that
    /// branched off before the update reissues the ids of older rows. After a known loss, a record of unknown age is in doubt.
    fn follows(&self, row: RowOrigin, record: RecordOrigin<'_>) -> bool {
        self.last_update.is_some_and(|update| {
            row.xid < update.xid
                && record
                    .timestamp_ms
                    .map_or(!self.is_certain, |at| at <= update.at_ms)
        })
    }
}

/// Returns whether `id` is the text of a UUID with random bits: version 4 or 7 (RFC 9562, sections 5.4 and 5.7).
pub fn is_random_id(id: &[u8]) -> bool {
    let is_random = |uuid: Uuid| {
        matches!(uuid.get_version_num(), 4 | 7) && uuid.get_variant() == Variant::RFC4122
    };
    id.len() == uuid::fmt::Hyphenated::LENGTH && Uuid::try_parse_ascii(id).is_ok_and(is_random)
}

/// Whether the database has lost published events since the worker last advanced the position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryLoss {
    RuledOut,
    Possible,
    Certain,
}

/// The facts about the server, the position row and the witness record from which a [`HistoryLoss`]
/// is derived.
#[derive(Debug, Clone, Copy)]
pub struct LossEvidence<'a> {
    pub server: &'a Server,
    pub row: Option<Persisted<'a>>,
    pub witness: Option<&'a Checkpoint>,
    /// Whether the witness record is committed in the same Kafka transaction as the events.
    /// Otherwise it lags behind them.
    pub is_witness_exact: bool,
    /// Whether the server was started after the position last advanced, as is every server restored
    /// from a physical backup.
    pub was_restarted: bool,
    /// Whether the position row came from a dump or from another server.
    pub is_logical_copy: bool,
}

impl LossEvidence<'_> {
    /// Returns whether published events were lost. An older copy on the same timeline is detected
    /// by the start check instead.
    pub fn loss(&self) -> HistoryLoss {
        let timeline = self.server.system.timeline;
        let row_timeline = self.row.map_or(timeline, |row| row.timeline);
        // A witness on an older timeline than the row says nothing about what happened since the row was written.
        let witness = self
            .witness
            .filter(|checkpoint| self.row.is_none() || checkpoint.timeline >= row_timeline);
        if let Some(checkpoint) = witness.filter(|_| !self.is_logical_copy) {
            let published = checkpoint.published_here();
            let is_within = |end: Lsn| {
                checkpoint.reached() <= end && published.is_none_or(|last| last.at.commit_lsn < end)
            };
            match self
                .server
                .history
                .iter()
                .find(|(left, _)| *left == checkpoint.timeline)
            {
                Some((_, switch)) if !is_within(*switch) => return HistoryLoss::Certain,
                Some(_) if self.is_witness_exact => return HistoryLoss::RuledOut,
                None if self.is_witness_exact
                    && row_timeline == timeline
                    && self.row.is_some_and(|row| is_within(row.position)) =>
                {
                    return HistoryLoss::RuledOut;
                }
                _ => {}
            }
        }
        if row_timeline < timeline || self.was_restarted || self.is_logical_copy {
            HistoryLoss::Possible
        } else {
            HistoryLoss::RuledOut
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::delivery::published::LastPublished;
    use crate::core::start::start_check::System;
    use crate::core::wal::event_position::RowPosition;

    fn fork() -> Fork {
        Fork {
            is_certain: true,
            shared_below_xid: FullXid(100),
            last_update: Some(PositionUpdate {
                xid: FullXid(200),
                at_ms: 1000,
            }),
            end_offsets: [("t".to_owned(), vec![50])].into(),
            settled_ms: 9000,
        }
    }

    fn row(xid: i64) -> RowOrigin {
        RowOrigin {
            xid: FullXid(xid),
            has_random_id: false,
        }
    }

    fn record(offset: i64, timestamp_ms: Option<i64>) -> RecordOrigin<'static> {
        RecordOrigin {
            topic: "t",
            partition: 0,
            offset,
            timestamp_ms,
        }
    }

    #[test]
    fn a_record_proves_a_row_unless_the_fork_is_between_them() {
        let forks = [fork()];
        let lost = record(49, Some(2000));
        assert!(proves(&[], row(300), lost));
        assert!(!proves(&forks, row(300), lost));
        assert!(proves(&forks, row(99), lost));
        assert!(!proves(&forks, row(100), lost));
        assert!(proves(&forks, row(199), record(49, Some(1000))));
        assert!(!proves(&forks, row(199), record(49, None)));
        assert!(proves(
            &[Fork {
                is_certain: false,
                ..fork()
            }],
            row(199),
            record(49, None)
        ));
        assert!(!proves(&forks, row(200), record(49, Some(1000))));
        assert!(proves(&forks, row(300), record(50, None)));
        assert!(proves(&forks, row(300), record(0, Some(9001))));
        assert!(proves(
            &forks,
            row(300),
            RecordOrigin {
                partition: 1,
                ..lost
            }
        ));
        assert!(!proves(
            &forks,
            row(300),
            RecordOrigin {
                topic: "other",
                ..record(99, None)
            }
        ));
        let second = Fork {
            end_offsets: [("t".to_owned(), vec![80])].into(),
            ..fork()
        };
        assert!(!proves(&[fork(), second], row(300), record(60, None)));
    }

    #[test]
    fn a_random_id_is_doubted_only_after_a_known_loss() {
        let random = RowOrigin {
            xid: FullXid(300),
            has_random_id: true,
        };
        assert!(!proves(&[fork()], random, record(0, None)));
        assert!(proves(
            &[Fork {
                is_certain: false,
                ..fork()
            }],
            random,
            record(0, None)
        ));
        assert!(is_random_id(b"919108f7-52d1-4320-9bac-f847db4148a8"));
        assert!(is_random_id(b"017F22E2-79B0-7CC3-98C4-DC0C0C07398F"));
        for derived in [
            "2ed6657d-e927-568b-95e1-2665a8aea6a2",
            "00000000-0000-4000-0000-000000000001",
            "17",
            "",
        ] {
            assert!(!is_random_id(derived.as_bytes()), "{derived}");
        }
    }

    /// Classifies a position row at 100 on timeline 1. `witness` is the witness record's position
    /// and, if the witness is exact, the commit LSN of its last event.
    fn loss(
        switch: Option<u64>,
        witness: Option<(u64, Option<u64>)>,
        was_restarted: bool,
    ) -> HistoryLoss {
        let timeline = 1 + u32::from(switch.is_some());
        let system = System {
            identifier: "7".into(),
            timeline,
            wal_end: Lsn::from(900),
        };
        let server = Server::new(
            "db".into(),
            system,
            switch.map(|at| (1, Lsn::from(at))).into_iter().collect(),
        );
        let published = |commit: u64| LastPublished {
            timeline: 1,
            at: RowPosition {
                message: None,
                commit_lsn: Lsn::from(commit),
                row: 0,
            },
            xid: 0,
            commit_time_micros: 0,
            event_id: String::new(),
            through: Lsn::from(0),
            prefixes: Default::default(),
            set_aside: Vec::new(),
            kept: None,
        };
        let checkpoint = witness.map(|(lsn, last)| Checkpoint {
            timeline: 1,
            lsn: Lsn::from(lsn),
            published: last.map(published),
            ..Checkpoint::empty()
        });
        let position = Lsn::from(100);
        let evidence = LossEvidence {
            server: &server,
            row: Some(Persisted {
                system_identifier: "7",
                timeline: 1,
                position,
                epoch: 1,
                instance: "a",
            }),
            witness: checkpoint.as_ref(),
            is_witness_exact: witness.is_some_and(|(_, last)| last.is_some()),
            was_restarted,
            is_logical_copy: false,
        };
        evidence.loss()
    }

    #[test]
    fn only_an_exact_witness_rules_out_a_loss_after_a_promotion_or_a_restart() {
        assert_eq!(loss(None, None, false), HistoryLoss::RuledOut);
        assert_eq!(loss(None, None, true), HistoryLoss::Possible);
        assert_eq!(loss(None, Some((100, None)), true), HistoryLoss::Possible);
        assert_eq!(
            loss(None, Some((100, Some(90))), true),
            HistoryLoss::RuledOut
        );
        assert_eq!(
            loss(None, Some((100, Some(100))), true),
            HistoryLoss::Possible
        );
        assert_eq!(loss(Some(150), None, false), HistoryLoss::Possible);
        assert_eq!(
            loss(Some(150), Some((150, None)), false),
            HistoryLoss::Possible
        );
        assert_eq!(
            loss(Some(150), Some((151, None)), false),
            HistoryLoss::Certain
        );
        assert_eq!(
            loss(Some(150), Some((100, Some(149))), true),
            HistoryLoss::RuledOut
        );
        assert_eq!(
            loss(Some(150), Some((100, Some(150))), false),
            HistoryLoss::Certain
        );
    }
}
