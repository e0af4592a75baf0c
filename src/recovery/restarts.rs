//! Finds the keys whose revisions have started again, in topics that are not compacted. In revision
//! order, such a key's deletion would follow the event that creates it again.
//!
//! Transaction ids only raise the suspicion, because they are also inverted if transactions overlap.
//! The evidence is another event with the key's first revision, in the table or in Kafka.

use std::collections::{BTreeMap, HashMap, HashSet};

use rdkafka::{Message as _, message::BorrowedMessage};
use tokio_postgres::Transaction;

use crate::error::Result;
use crate::outbox::reading::{self, READ_TABLE, Scan};
use crate::outbox::record_schemas::{KeyTexts, RecordSchemas};
use crate::outbox::records::{Digest, digest_of};
use crate::outbox::rows::StoredTable;
use crate::outbox::topic::{ReadStart, TopicReader, header};
use crate::postgres::{Query, catalog::event::output, xid::long_age};
use crate::recovery::{deliveries::Delivery, rows::OutboxRows, topics::TopicSearch};

/// The highest revision with which a key can begin.
const FIRST_REVISION: i64 = 1;

/// The rows that one key has in one topic.
#[derive(Default)]
struct KeyRows {
    /// In revision order.
    missing: Vec<MissingRow>,
    /// The id of the first missing row.
    first_id: Vec<u8>,
    /// The first revisions that another event is known to have.
    used: Vec<i64>,
}

struct MissingRow {
    event: Digest,
    revision: i64,
    /// The age of its transaction id.
    age: i64,
}

/// The keys that might have started again, by topic and key.
type Suspects = HashMap<(String, Vec<u8>), KeyRows>;

impl KeyRows {
    /// Returns whether a higher revision might have committed before the key's first one. Within one
    /// transaction, only a skipped revision suggests that.
    fn might_be_inverted(&self) -> bool {
        let [first, later @ ..] = &*self.missing else {
            return false;
        };
        let precedes = |(row, next): (&MissingRow, i64)| {
            row.age > first.age || (row.age == first.age && row.revision > next)
        };
        first.revision <= FIRST_REVISION && later.iter().zip(first.revision + 1..).any(precedes)
    }

    fn has_restarted(&self) -> bool {
        (self.missing.first()).is_some_and(|first| self.used.contains(&first.revision))
    }
}

/// Returns the missing events of the keys whose revisions have started again.
pub(super) async fn find(
    rows: &mut OutboxRows<'_>,
    transaction: &Transaction<'_>,
    topics: &BTreeMap<String, TopicSearch>,
) -> Result<Vec<Digest>> {
    let mut events = Vec::new();
    // `cutover` has no option with which to answer.
    if rows.plan.backlog.is_some() || rows.events.missing() < 2 {
        return Ok(events);
    }
    let uncompacted = (topics.iter()).filter(|(_, topic)| topic.is_compacted == Some(false));
    let uncompacted = HashSet::from_iter(uncompacted.map(|(name, _)| name));
    for at in 0..rows.tables.len() {
        let suspects = find_suspects(rows, transaction, at, &uncompacted).await?;
        let suspects = search_topics(rows, at, suspects).await?;
        let restarted = suspects.values().filter(|key| key.has_restarted());
        events.extend(restarted.flat_map(|key| &key.missing).map(|row| row.event));
    }
    Ok(events)
}

/// Reads the suspects of the table with index `at`, and the evidence that its rows give.
async fn find_suspects(
    rows: &mut OutboxRows<'_>,
    transaction: &Transaction<'_>,
    at: usize,
    topics: &HashSet<&String>,
) -> Result<Suspects> {
    let (table, mut suspects) = (&rows.tables[at], Suspects::new());
    let ([revision], true) = (&*table.order, table.order_source.is_revision()) else {
        return Ok(suspects);
    };
    let unproven = rows.condition(table);
    // A `numeric` revision can exceed a `bigint`.
    let number = format!("least(greatest({revision}, -1e18), 1e18)::bigint");
    let numbered = format!("{revision} IS NOT NULL AND {unproven}");
    let Some(has_key) = narrow_keys(transaction, table, &number, &numbered).await? else {
        return Ok(suspects);
    };
    let select = format!(
        "SELECT {}, {number}, {}, {} FROM {}",
        table.standings.event.digest(),
        long_age("r.xmin"),
        rows.labels[at].select_list(),
        table.from
    );
    let sql = format!("{select} WHERE {numbered} AND {has_key} ORDER BY 4, 2");
    const LABEL: usize = 3;
    let mut scan = Scan::start(transaction, &sql).await?;
    let (mut key, mut by_topic) = (Vec::new(), Suspects::new());
    while let Some(row) = scan.next().await? {
        let [row_key, id] =
            [LABEL, LABEL + 1].map(|at| reading::bytes(&row, at).unwrap_or_default());
        if row_key != key {
            suspects.extend(by_topic.drain().filter(|(_, it)| it.might_be_inverted()));
            key = row_key.to_vec();
        }
        let (event, number, age) = (digest_of(&row, 0), row.get(1), row.get(2));
        if by_topic.is_empty() && number > FIRST_REVISION {
            continue;
        }
        let label = rows.labels[at].read(&row, LABEL);
        let Some(label) = label.filter(|label| topics.contains(&label.topic)) else {
            continue;
        };
        let of_key = by_topic.entry((label.topic, key.clone())).or_default();
        let found = rows.events.of(event);
        // A record with the row's key and id, but with another value, is another event too.
        if matches!(
            found,
            None | Some(Delivery::Delivered | Delivery::Different)
        ) {
            of_key.used.push(number);
        }
        if found.is_some_and(|found| found != Delivery::Delivered) {
            if of_key.missing.is_empty() {
                of_key.first_id = id.to_vec();
            }
            of_key.missing.push(MissingRow {
                event,
                revision: number,
                age,
            });
        }
    }
    suspects.extend(by_topic.drain().filter(|(_, it)| it.might_be_inverted()));
    if suspects.is_empty() {
        return Ok(suspects);
    }
    let sql = format!("{select} WHERE {revision} <= {FIRST_REVISION} AND ({unproven}) IS NOT TRUE");
    let mut scan = Scan::start(transaction, &sql).await?;
    while let Some(row) = scan.next().await? {
        let key = reading::bytes(&row, LABEL).unwrap_or_default().to_vec();
        let label = rows.labels[at].read(&row, LABEL);
        if let Some(of_key) = label.and_then(|label| suspects.get_mut(&(label.topic, key))) {
            of_key.used.push(row.get(1));
        }
    }
    Ok(suspects)
}

/// Returns an SQL condition that holds for every key for which [`KeyRows::might_be_inverted`] can,
/// or `None` if there is no such key. It saves the digests of the other keys' rows.
///
/// Among the rows that match `condition`, such a key has a first revision, and after it a row that
/// is at least as old. Equal revisions have no order, so the youngest of them is taken to be first.
async fn narrow_keys(
    transaction: &Transaction<'_>,
    table: &StoredTable,
    revision: &str,
    condition: &str,
) -> Result<Option<String>> {
    let StoredTable { from, key, .. } = table;
    let hash = format!("hashtextextended({}, 0)", output(key));
    let age = long_age("r.xmin");
    let sql = format!(
        "SELECT quote_literal(array_agg(DISTINCT hash)) FROM (
           SELECT {hash} AS hash, {age} >= min({age}) FILTER (WHERE {revision} <= {FIRST_REVISION}) OVER earlier AS is_old
           FROM {from} WHERE {condition}
           WINDOW earlier AS (PARTITION BY {key} ORDER BY {revision}, {age} ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)) ages
         WHERE is_old"
    );
    let hashes: Option<String> = transaction.one(READ_TABLE, &sql, &[]).await?;
    Ok(hashes.map(|hashes| format!("{hash} = ANY ({hashes})")))
}

/// Adds the evidence of the records, if they have the revision in a header. A key's first event can
/// be of any age, so the topics are read from their beginning.
async fn search_topics(
    rows: &OutboxRows<'_>,
    at: usize,
    mut suspects: Suspects,
) -> Result<Suspects> {
    let open = suspects.iter().filter(|(_, key)| !key.has_restarted());
    let starts =
        BTreeMap::from_iter(open.map(|((topic, _), _)| (topic.clone(), ReadStart::Beginning)));
    let Some(name) = (rows.tables[at].number_header.clone()).filter(|_| !starts.is_empty()) else {
        return Ok(suspects);
    };
    let outbox = rows.config.tables[at].outbox.clone();
    let keys = suspects.keys().map(|(_, key)| &key[..]);
    let mut avro_keys = (rows.labels[at].avro_keys).map(|kind| KeyTexts::new(kind, keys));
    let (mut schemas, progress) = (RecordSchemas::new(rows.config), rows.progress.clone());
    TopicReader::run(&rows.config.kafka, move |reader| {
        let mut add = |record: &BorrowedMessage<'_>| -> Result<()> {
            let plain = |name: &str| header(record, name).map(|value| outbox.plain_header(value));
            let revision = plain(&name).and_then(|text| str::from_utf8(&text).ok()?.parse().ok());
            let (Some(revision @ ..=FIRST_REVISION), Some(key)) = (revision, record.key()) else {
                return Ok(());
            };
            let mut key = outbox.plain_key(key).into_owned();
            if let Some(texts) = &mut avro_keys {
                key = texts.text_of(&mut schemas, &key)?;
            }
            // An old row that was updated appears to be new, and has a record of its own.
            if let Some(of_key) = suspects.get_mut(&(record.topic().to_owned(), key))
                && plain(&outbox.id_header).is_some_and(|id| *id != *of_key.first_id)
            {
                of_key.used.push(revision);
            }
            Ok(())
        };
        let mut added = Ok(());
        let take = |record: &BorrowedMessage<'_>| {
            progress.count_one();
            if added.is_ok() {
                added = add(record);
            }
        };
        reader.read(&starts, take, |_, e| Err(e))?;
        added.map(|()| suspects)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_suspected_only_if_a_higher_revision_might_precede_its_first() {
        for (revisions_and_ages, expected) in [
            (&[(1, 5), (3, 6)][..], true),
            (&[(0, 5), (1, 6)], true),
            (&[(1, 5), (2, 5), (4, 5)], true),
            (&[(1, 5), (2, 5), (3, 5)], false),
            (&[(1, 6), (3, 5)], false),
            (&[(2, 5), (3, 6)], false),
            (&[(1, 5)], false),
        ] {
            let row = |&(revision, age)| MissingRow {
                event: [0; 16],
                revision,
                age,
            };
            let key = KeyRows {
                missing: revisions_and_ages.iter().map(row).collect(),
                ..KeyRows::default()
            };
            assert_eq!(key.might_be_inverted(), expected, "{revisions_and_ages:?}");
            assert!(!key.has_restarted());
        }
    }
}
