//! The JSON of those fields of the witness record whose types have none. It is a stored format.

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::core::Lsn;
use crate::core::event_position::RowPosition;
use crate::core::published::LastPublished;
use crate::core::quarantine::Disposition::{DeadLetter, Parked};

/// Bounds the memory for a damaged record. No worker could have held more.
const ROWS_MAX: usize = 1 << 25;

type Decoded<T> = Result<T, &'static str>;

/// A type that is stored as another one. A field of such a type has `#[serde(with = "json")]`.
pub(super) trait Stored: Sized {
    type Json: Serialize + DeserializeOwned;

    fn encode(&self) -> Self::Json;
    fn decode(json: Self::Json) -> Decoded<Self>;
}

pub(super) fn serialize<S: Serializer>(value: &impl Stored, to: S) -> Result<S::Ok, S::Error> {
    value.encode().serialize(to)
}

pub(super) fn deserialize<'de, T: Stored, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    T::decode(Deserialize::deserialize(from)?).map_err(D::Error::custom)
}

impl Stored for Lsn {
    type Json = String;

    fn encode(&self) -> String {
        self.to_string()
    }

    fn decode(json: String) -> Decoded<Self> {
        json.parse().map_err(|_| "invalid LSN")
    }
}

impl<T: Stored> Stored for Option<T> {
    type Json = Option<T::Json>;

    fn encode(&self) -> Self::Json {
        self.as_ref().map(T::encode)
    }

    fn decode(json: Self::Json) -> Decoded<Self> {
        json.map(T::decode).transpose()
    }
}

/// Values by timeline or by prefix id.
impl<T: Stored> Stored for Vec<(u32, T)> {
    type Json = Vec<(u32, T::Json)>;

    fn encode(&self) -> Self::Json {
        self.iter()
            .map(|(id, value)| (*id, value.encode()))
            .collect()
    }

    fn decode(json: Self::Json) -> Decoded<Self> {
        json.into_iter()
            .map(|(id, value)| Ok((id, T::decode(value)?)))
            .collect()
    }
}

/// A row's commit LSN and its number within the transaction, or those of a logical decoding
/// message followed by its own LSN.
#[derive(Serialize, Deserialize)]
pub(super) struct RowJson(
    String,
    u64,
    #[serde(default, skip_serializing_if = "Option::is_none")] Option<String>,
);

impl Stored for RowPosition {
    type Json = RowJson;

    fn encode(&self) -> RowJson {
        RowJson(self.commit_lsn.encode(), self.row, self.message.encode())
    }

    fn decode(RowJson(commit_lsn, row, message): RowJson) -> Decoded<Self> {
        Ok(RowPosition {
            commit_lsn: Lsn::decode(commit_lsn)?,
            row,
            message: Option::decode(message)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum RowsJson {
    /// A logical decoding message. Records of earlier releases also list rows this way.
    One(RowJson),
    /// A commit LSN, and runs of its rows: the distance from the previous row, and how often that repeats.
    Steps(String, Vec<(u64, u32)>),
}

/// Encodes rows of one transaction, in ascending order.
fn steps(rows: &[RowPosition]) -> RowsJson {
    let mut runs: Vec<(u64, u32)> = Vec::new();
    let mut previous = 0;
    for at in rows {
        let step = at.row - std::mem::replace(&mut previous, at.row);
        match runs.last_mut() {
            Some((same, count)) if *same == step => *count += 1,
            _ => runs.push((step, 1)),
        }
    }
    RowsJson::Steps(rows[0].commit_lsn.encode(), runs)
}

#[derive(Serialize, Deserialize)]
pub(super) struct PublishedJson {
    timeline: u32,
    at: RowJson,
    xid: u32,
    commit_time_micros: i64,
    event_id: String,
    through: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parked: Vec<RowsJson>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    dead_letters: Vec<RowsJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kept: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    prefixes: Vec<(u32, RowJson)>,
}

impl Stored for LastPublished {
    type Json = PublishedJson;

    fn encode(&self) -> PublishedJson {
        let quarantined = |wanted| {
            let (mut rows, messages): (Vec<_>, Vec<_>) = (self.set_aside.iter())
                .filter_map(|&(at, disposition)| (disposition == wanted).then_some(at))
                .partition(|at| at.message.is_none());
            rows.sort_unstable();
            let transactions = rows.chunk_by(|a, b| a.commit_lsn == b.commit_lsn);
            let messages = messages.iter().map(Stored::encode).map(RowsJson::One);
            messages.chain(transactions.map(steps)).collect()
        };
        PublishedJson {
            timeline: self.timeline,
            at: self.at.encode(),
            xid: self.xid,
            commit_time_micros: self.commit_time_micros,
            event_id: self.event_id.clone(),
            through: self.through.encode(),
            parked: quarantined(Parked),
            dead_letters: quarantined(DeadLetter),
            kept: self.kept.encode(),
            prefixes: Vec::from_iter(self.prefixes.clone()).encode(),
        }
    }

    fn decode(json: PublishedJson) -> Decoded<Self> {
        let mut set_aside = Vec::new();
        for (entries, disposition) in [(json.parked, Parked), (json.dead_letters, DeadLetter)] {
            for entry in entries {
                let (first, runs) = match entry {
                    RowsJson::One(row) => (row, vec![(0, 1)]),
                    RowsJson::Steps(commit_lsn, runs) => (RowJson(commit_lsn, 0, None), runs),
                };
                let mut at = RowPosition::decode(first)?;
                for (step, count) in runs {
                    if set_aside.len() + count as usize > ROWS_MAX {
                        return Err("too many parked or dead-lettered rows");
                    }
                    for _ in 0..count {
                        at.row = at.row.saturating_add(step);
                        set_aside.push((at, disposition));
                    }
                }
            }
        }
        // Equal rows give equal records, in whichever order and format they were stored.
        set_aside.sort_by_key(|&(at, _)| at);
        Ok(LastPublished {
            timeline: json.timeline,
            at: Stored::decode(json.at)?,
            xid: json.xid,
            commit_time_micros: json.commit_time_micros,
            event_id: json.event_id,
            through: Stored::decode(json.through)?,
            set_aside,
            kept: Stored::decode(json.kept)?,
            prefixes: Vec::decode(json.prefixes)?.into_iter().collect(),
        })
    }
}
