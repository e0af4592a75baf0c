//! A row of any relation, under any mapping, must give the same record or the same error as a
//! simple reference implementation of the documented behavior.

use std::time::Duration;

use arbitrary::{Result, Unstructured};
use outbox_tailer::core::driver::Outcome;
use outbox_tailer::core::outbox_config::{Header, Time};
use outbox_tailer::core::outbox_event::{BindError, ColumnName, Mapping};
use outbox_tailer::core::pgoutput::{Begin, Column, Relation, encode};
use outbox_tailer::core::record::{Limits, Record, TopicMetadata, Unpublishable};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{Lsn, Outbox, Relay, RelayError, Source, Sources};

const NOW: Duration = Duration::ZERO;
const OID: u32 = 7;
const TEXT: u32 = 25;
const JSON: u32 = 114;

pub fn check(bytes: &[u8]) {
    // `Unstructured` continues with zeros when it runs out of bytes, so every input gives a case.
    let _ = case(&mut Unstructured::new(bytes));
}

fn case(u: &mut Unstructured<'_>) -> Result<()> {
    let time: i64 = u.arbitrary()?;
    let has_commit_time: bool = u.arbitrary()?;
    let limits = Limits {
        topic: if u.arbitrary()? {
            Some(u.int_in_range(0..=10_000)?)
        } else {
            None
        },
        client: u.int_in_range(0..=10_000)?,
        compressed: u.arbitrary()?,
    };
    let partitions = u.int_in_range(1..=i32::MAX)?;
    let headers = (0..u.int_in_range(0..=3)?)
        .map(|i| Ok((format!("h{i}"), column_name(u)?)))
        .collect::<Result<Vec<_>>>()?;
    let mapping = Mapping {
        schema: "s".into(),
        table: "outbox".into(),
        oid: OID,
        id: column_name(u)?,
        key: column_name(u)?,
        payload: column_name(u)?,
        headers,
        shared: None,
    };
    let columns = (0..u.int_in_range(0..=6)?)
        .map(|_| {
            Ok(Column {
                name: name(u)?,
                type_oid: if u.ratio(1, 16)? { JSON } else { TEXT },
            })
        })
        .collect::<Result<Vec<_>>>()?;
    let width = if u.ratio(1, 16)? {
        u.int_in_range(0..=6)?
    } else {
        columns.len()
    };
    let row = (0..width).map(|_| value(u)).collect::<Result<Vec<_>>>()?;

    let topic = TopicMetadata {
        name: "t".into(),
        partitions,
        limits,
    };
    let header = |(name, column)| Header::Column(name, column);
    let outbox = Outbox {
        id: mapping.id.clone(),
        key: mapping.key.clone(),
        payload: mapping.payload.clone(),
        headers: mapping.headers.iter().cloned().map(header).collect(),
        timestamp: if has_commit_time {
            Time::Commit
        } else {
            Time::Produce
        },
        ..Outbox::new(&mapping.schema, &mapping.table, TopicPattern::constant("t"))
    };
    let mut relay = Relay::from_sources(Sources::new(vec![Source::new(outbox, OID)], vec![topic]));
    let begin = Begin {
        commit_lsn: Lsn::from(90),
        commit_time_micros: time,
        xid: 7,
    };
    assert!(relay.read(&begin.encode(), NOW).unwrap().is_none());
    let relation = Relation {
        oid: OID,
        schema: "s".into(),
        name: "outbox".into(),
        columns: columns.clone(),
    };
    assert!(relay.read(&relation.encode(), NOW).unwrap().is_none());
    let mut insert = Vec::new();
    encode::insert(OID, row.iter().map(Option::as_deref), &mut insert);
    let outcome = relay.read(&insert, NOW);

    let expected = naive(&mapping, &columns, &row);
    let record = match (outcome, expected) {
        (Ok(Some(Outcome::Publish { seq: 0, record })), Expected::Record(wanted)) => {
            assert_eq!(
                (record.topic, record.key, record.value),
                ("t", wanted.key, wanted.value)
            );
            let headers: Vec<_> = record
                .headers
                .iter()
                .map(|(name, value)| (*name, *value))
                .collect();
            assert_eq!(headers, wanted.headers);
            assert!((0..partitions).contains(&record.partition));
            let commit_ms = i128::from(time).div_euclid(1000) + 946_684_800_000;
            assert_eq!(
                record.timestamp_ms.map(i128::from),
                has_commit_time.then_some(commit_ms)
            );
            let batch = batch(&record).len();
            let payload = payload(&record);
            assert_eq!(
                (record.batch_bytes, record.payload_bytes()),
                (batch, payload)
            );
            assert!(payload <= limits.client, "too large for the client");
            assert!(
                limits.compressed || limits.topic.is_none_or(|limit| batch <= limit),
                "too large for the topic"
            );
            Some(payload)
        }
        (Ok(Some(Outcome::Unpublishable(poison))), Expected::Record(wanted)) => {
            let Unpublishable::TooLarge {
                bytes,
                limits: named,
            } = &poison.why
            else {
                panic!("{poison:?}")
            };
            let batch = batch(&wanted).len();
            let payload = payload(&wanted);
            assert_eq!((*bytes, *named), (batch, limits));
            let over_topic = limits.topic.is_some_and(|limit| batch > limit);
            assert!(
                payload > limits.client || (over_topic && !limits.compressed),
                "{poison:?}"
            );
            // An id that is not UTF-8 is shown with escapes, which the unit tests cover.
            if let Ok(id) = str::from_utf8(wanted.headers[0].1.expect("an id")) {
                assert_eq!(poison.event_id, id);
            }
            None
        }
        (Ok(Some(Outcome::Unpublishable(poison))), Expected::Unpublishable(why)) => {
            assert_eq!(
                (poison.why, poison.place.commit_lsn, poison.place.ordinal),
                (why, Lsn::from(90), 0)
            );
            None
        }
        (Err(RelayError::Columns { source, .. }), Expected::Unbound(why)) => {
            assert_eq!(source, why);
            None
        }
        (Err(RelayError::Protocol(what)), Expected::WrongColumnCount)
            if what.contains("column counts") =>
        {
            None
        }
        (outcome, _) => panic!("{outcome:?}"),
    };
    let progress = relay.driver.progress();
    assert_eq!(progress.in_flight_events(), usize::from(record.is_some()));
    assert_eq!(progress.in_flight_bytes(), record.unwrap_or(0));
    Ok(())
}

enum Expected<'a> {
    Record(Record<'a>),
    Unpublishable(Unpublishable),
    Unbound(BindError),
    WrongColumnCount,
}

fn naive<'a>(mapping: &'a Mapping, columns: &[Column], row: &'a [Option<Vec<u8>>]) -> Expected<'a> {
    let find = |wanted: &ColumnName| {
        let at = wanted
            .0
            .iter()
            .find_map(|name| columns.iter().position(|column| column.name == *name));
        match at {
            None => Err(BindError::NoColumn(wanted.clone())),
            Some(at) => Ok(at),
        }
    };
    let mut found = Vec::new();
    let fixed = [&mapping.id, &mapping.key, &mapping.payload];
    for wanted in fixed
        .into_iter()
        .chain(mapping.headers.iter().map(|(_, column)| column))
    {
        match find(wanted) {
            Ok(at) => found.push(at),
            Err(why) => return Expected::Unbound(why),
        }
    }
    if row.len() != columns.len() {
        return Expected::WrongColumnCount;
    }
    let value = |at: usize| row[at].as_deref();
    let id = value(found[0]);
    let key = value(found[1]);
    let (Some(id), Some(key)) = (id, key) else {
        return Expected::Unpublishable(match id {
            None => Unpublishable::NullId,
            Some(_) => Unpublishable::NullKey,
        });
    };
    let more = mapping
        .headers
        .iter()
        .zip(&found[3..])
        .map(|((name, _), at)| (name.as_str(), value(*at)));
    Expected::Record(Record {
        topic: "t",
        partition: 0,
        key,
        has_key: true,
        value: value(found[2]),
        headers: [("id", Some(id))].into_iter().chain(more).collect(),
        timestamp_ms: None,
        batch_bytes: 0, // counted by `batch`
    })
}

/// Encodes a batch of one record (Kafka protocol, "Record Batch", version 2).
fn batch(record: &Record<'_>) -> Vec<u8> {
    let mut body = vec![0, 0, 0]; // attributes, timestamp delta, offset delta
    field(&mut body, Some(record.key));
    field(&mut body, record.value);
    varint(&mut body, record.headers.len() as i64);
    for (name, value) in &record.headers {
        field(&mut body, Some(name.as_bytes()));
        field(&mut body, *value);
    }
    let mut batch = vec![0; 61];
    varint(&mut batch, body.len() as i64);
    batch.extend(body);
    batch
}

fn field(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    varint(out, bytes.map_or(-1, |bytes| bytes.len() as i64));
    out.extend(bytes.unwrap_or_default());
}

fn varint(out: &mut Vec<u8>, value: i64) {
    let mut zigzag = ((value << 1) ^ (value >> 63)) as u64;
    while zigzag >= 0x80 {
        out.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    out.push(zigzag as u8);
}

fn payload(record: &Record<'_>) -> usize {
    let headers = record
        .headers
        .iter()
        .flat_map(|(name, value)| [Some(name.as_bytes()), *value]);
    [Some(record.key), record.value]
        .into_iter()
        .chain(headers)
        .flatten()
        .flatten()
        .count()
}

/// Picks a column name from a small set, so that names often match.
fn name(u: &mut Unstructured<'_>) -> Result<String> {
    Ok(["id", "key", "payload", "type", "", "é表"][u.choose_index(6)?].to_owned())
}

fn column_name(u: &mut Unstructured<'_>) -> Result<ColumnName> {
    let several = u.int_in_range(1..=3)?;
    Ok(ColumnName(
        (0..several).map(|_| name(u)).collect::<Result<_>>()?,
    ))
}

/// Generates NULL, a short value of arbitrary bytes, or a long value near a length at which its
/// varint grows.
fn value(u: &mut Unstructured<'_>) -> Result<Option<Vec<u8>>> {
    Ok(match u.int_in_range(0..=7)? {
        0 => None,
        1 => Some(vec![b'x'; u.int_in_range(0..=300)?]),
        2 => Some(vec![b'x'; u.int_in_range(8_180..=8_200)?]),
        _ => {
            let len = u.int_in_range(0..=12)?;
            Some(u.bytes(len.min(u.len()))?.to_vec())
        }
    })
}
