//! The record that says how much of a batch of stored rows Kafka has committed. It is written to
//! the witness topic in the same transactions as the rows.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::kafka::offsets::OffsetMark;
use crate::kafka::transactions::EncodedWitness;

/// The rows of a batch, numbered from 1, that are in their topics.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CommitMark {
    /// Keeps an aborted record from counting: see `witness::read_value`.
    in_transaction: bool,
    batch: String,
    rows: u64,
    /// The quarantined rows, which are only safe once the database has them too.
    except: Vec<u64>,
    /// The offsets that the topics had reached with these rows.
    #[serde(default)]
    pub offsets: BTreeMap<String, OffsetMark>,
}

impl CommitMark {
    pub(crate) fn covers(&self, batch: &str, number: u64) -> bool {
        self.batch == batch && number <= self.rows && !self.except.contains(&number)
    }
}

/// Builds the [`CommitMark`] of each transaction of a batch.
pub(super) struct CommitMarker {
    pub topic: String,
    pub key: String,
    pub batch: String,
    /// The number of rows that the publisher had taken before the batch.
    pub rows_before: u64,
    /// The publisher's numbers of the batch's quarantined rows.
    pub quarantined: Vec<u64>,
}

impl CommitMarker {
    /// Returns the record for a transaction that ends with the publisher's row number `rows`.
    pub(super) fn encode(
        &self,
        rows: u64,
        offsets: BTreeMap<String, OffsetMark>,
    ) -> EncodedWitness {
        let in_batch = |row: &u64| row - self.rows_before;
        let mark = CommitMark {
            in_transaction: true,
            batch: self.batch.clone(),
            rows: in_batch(&rows),
            except: self.quarantined.iter().map(in_batch).collect(),
            offsets,
        };
        EncodedWitness {
            topic: self.topic.clone(),
            key: self.key.clone(),
            value: serde_json::to_vec(&mark).expect("numbers and strings can be serialized"),
        }
    }
}
