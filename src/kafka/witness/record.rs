//! The witness record and its JSON format. The field names are a stored format and must not change.

use std::ops::RangeInclusive;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::json;
use crate::core::Lsn;
use crate::core::published::LastPublished;
use crate::core::start_check::Checkpoint;

/// The epochs that workers can have reached. A record with another one is treated like an unparsable
/// one: the worker halts, and `recover` replaces it. That keeps the next epoch from overflowing.
pub(crate) const EPOCHS: RangeInclusive<i64> = 0..=1 << 48;

fn plausible_epoch<'de, D: Deserializer<'de>>(from: D) -> Result<i64, D::Error> {
    match i64::deserialize(from)? {
        epoch if EPOCHS.contains(&epoch) => Ok(epoch),
        epoch => Err(D::Error::custom(format!("epoch {epoch} is implausible"))),
    }
}

/// The witness record of one replication slot: its position and server identity, stored outside the
/// database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessRecord {
    pub slot: String,
    pub system_identifier: String,
    pub timeline: u32,
    /// The server's earlier timelines, each with the LSN at which it ended, oldest first.
    #[serde(with = "json")]
    pub history: Vec<(u32, Lsn)>,
    /// An LSN that was committed to the position row. Kafka has acknowledged every event up to it.
    #[serde(with = "json")]
    pub position: Lsn,
    #[serde(deserialize_with = "plausible_epoch")]
    pub epoch: i64,
    /// The worker instance that acquired the slot in this epoch, as in the position row.
    pub instance: String,
    /// The commit LSN of the last quarantined event before the position that exists only in the
    /// database.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "json")]
    pub set_aside: Option<Lsn>,
    /// Whether this record was written in the same Kafka transaction as the events (`delivery =
    /// "exactly_once"`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_transaction: bool,
    /// The last event that a committed Kafka transaction has published. It may be ahead of the
    /// position.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "json")]
    pub published: Option<LastPublished>,
    /// The system identifier of the server to which `handover` has moved the stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<String>,
    /// The `kafka.transactional_id_prefix` of the worker that wrote the record, if it uses transactions with another prefix
    /// than the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transactional_id_prefix: Option<String>,
}

impl WitnessRecord {
    pub fn new(slot: &str, checkpoint: Checkpoint, in_transaction: bool) -> Self {
        WitnessRecord {
            slot: slot.to_owned(),
            system_identifier: checkpoint.system_identifier,
            timeline: checkpoint.timeline,
            history: checkpoint.history,
            position: checkpoint.lsn,
            epoch: checkpoint.epoch,
            instance: checkpoint.instance,
            set_aside: checkpoint.set_aside,
            in_transaction,
            published: checkpoint.published,
            moved_to: None,
            transactional_id_prefix: None,
        }
    }

    /// Returns the record's Kafka key. A physical copy of a database has the original's system
    /// identifier, so it finds the original's record.
    pub fn key(slot: &str, system_identifier: &str) -> String {
        format!("{system_identifier}/{slot}")
    }

    /// Returns the sort key that decides which of two witness records is newer; see
    /// [`Checkpoint::rank`].
    pub fn rank(&self) -> (i64, u32, Lsn) {
        Checkpoint::from(self.clone()).rank()
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<WitnessRecord> {
        serde_json::from_slice(bytes).ok()
    }
}

/// Returns the higher-ranking of two serialized witness records, where `next` was written later. An
/// unparsable `next` wins, so that it is reported unless a valid record follows.
pub fn newer_record(previous: Option<Vec<u8>>, next: Vec<u8>) -> Vec<u8> {
    let rank = |bytes: &[u8]| WitnessRecord::parse(bytes).map(|record| record.rank());
    match previous {
        Some(one) if rank(&next).is_some() && rank(&one) > rank(&next) => one,
        _ => next,
    }
}

impl From<WitnessRecord> for Checkpoint {
    fn from(record: WitnessRecord) -> Self {
        Checkpoint {
            system_identifier: record.system_identifier,
            timeline: record.timeline,
            history: record.history,
            lsn: record.position,
            requested: None,
            epoch: record.epoch,
            instance: record.instance,
            set_aside: record.set_aside,
            published: record.published,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::event_position::RowPosition;
    use crate::core::quarantine::Disposition;

    #[test]
    fn a_record_round_trips_through_json() {
        let record = WitnessRecord {
            slot: "s".into(),
            system_identifier: "7".into(),
            timeline: 3,
            history: vec![
                (1, "0/16B3748".parse().unwrap()),
                (2, "1/0".parse().unwrap()),
            ],
            position: "2/A".parse().unwrap(),
            epoch: 5,
            instance: "host:1".into(),
            set_aside: Some("2/9".parse().unwrap()),
            in_transaction: true,
            published: Some(LastPublished {
                timeline: 3,
                at: RowPosition {
                    commit_lsn: "2/B".parse().unwrap(),
                    row: 4,
                    message: Some("2/8".parse().unwrap()),
                },
                prefixes: [(
                    7,
                    RowPosition {
                        commit_lsn: "2/B".parse().unwrap(),
                        row: 3,
                        message: None,
                    },
                )]
                .into(),
                xid: 800,
                commit_time_micros: 1,
                event_id: "e".into(),
                through: "2/A".parse().unwrap(),
                set_aside: vec![(
                    RowPosition {
                        commit_lsn: "2/B".parse().unwrap(),
                        row: 2,
                        message: None,
                    },
                    Disposition::Parked,
                )],
                kept: Some("2/9".parse().unwrap()),
            }),
            moved_to: None,
            transactional_id_prefix: None,
        };
        let json = serde_json::to_string(&record).unwrap();
        assert!(
            json.contains(r#""history":[[1,"0/16B3748"],[2,"1/0"]],"position":"2/A""#),
            "{json}"
        );
        assert_eq!(
            serde_json::from_str::<WitnessRecord>(&json).unwrap(),
            record
        );

        let mut record = record;
        let rows = (1..100_000).chain((100_000..110_000).map(|row| row * row));
        let place = |row| RowPosition {
            commit_lsn: Lsn::from(row / 60_000),
            row,
            message: None,
        };
        record.published.as_mut().unwrap().set_aside =
            Vec::from_iter(rows.map(|row| (place(row), Disposition::Parked)));
        let json = serde_json::to_vec(&record).unwrap();
        assert!(json.len() < 500_000, "{}", json.len());
        assert!(WitnessRecord::parse(&json) == Some(record));
    }

    #[test]
    fn rows_that_are_listed_one_by_one_are_read_and_rewritten_as_steps() {
        let record = |quarantined: &str| {
            format!(
                r#"{{"slot":"s","system_identifier":"7","timeline":1,"history":[],"position":"2/A","epoch":5,"instance":"a","published":{{"timeline":1,"at":["2/C",9],"xid":8,"commit_time_micros":0,"event_id":"e","through":"2/A",{quarantined}}}}}"#
            )
        };
        let listed = record(
            r#""parked":[["2/B",1],["2/B",2],["2/C",0,"2/9"],["2/C",5]],"dead_letters":[["2/B",3]]"#,
        );
        let steps = record(
            r#""parked":[["2/C",0,"2/9"],["2/B",[[1,2]]],["2/C",[[5,1]]]],"dead_letters":[["2/B",[[3,1]]]]"#,
        );
        let read = WitnessRecord::parse(listed.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), steps);
        assert_eq!(WitnessRecord::parse(steps.as_bytes()), Some(read));
    }
}
