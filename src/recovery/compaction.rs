//! Finds the missing events that must not be published to a compacted topic, because their key has
//! a later record there. Consumers would take such an event for the key's latest state.
//!
//! A low rank alone does not show that an event is old. With a sequence, it can have committed after
//! the delivered one. With a revision, its key can have been deleted and created again.
//!
//! # Late events
//!
//! If a row without a record precedes a delivered row of its key, compaction might have removed its record:
//!
//! | the row | what `recover` does |
//! |---|---|
//! | might be old, and a unique index covers its key and revision | omits it as `superseded` |
//! | might be old, and a sequence is the order or there is no such index | lists it as not streamed, unless it precedes `--since` |
//! | is new | asks whether its key was created again |
//! | has an unknown order or cleanup policy | asks |
//!
//! A row might be old if the table was updated, rewritten or copied. A crash or failover can hide an update, so it
//! counts too. A key also appears to have been created again if its revision 0 or 1 has a newer transaction id than
//! a higher revision.
//!
//! A key that seems to have started again stops `recover` on every compacted topic. On any other, it does so only
//! if another event has that key and revision, in the table or in Kafka. A record shows its revision only in a
//! header, for which `recover` reads the whole topic.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use tokio_postgres::Transaction;

use crate::error::Result;
use crate::outbox::reading::{self, Scan};
use crate::outbox::records::{Digest, digest_of};
use crate::outbox::{order::EventOrder, rows::StoredTable};
use crate::postgres::xid::long_age;
use crate::recovery::{deliveries::Delivery, rows::OutboxRows, topics::TopicSearch};
use crate::state::rows::standing::Standing;

/// How many keys of superseded events are named.
const NAMED_KEYS: usize = 5;

/// The missing events whose key has a later record.
#[derive(Default)]
pub(super) struct Superseded {
    /// The events that might be old, and that come first by a revision which cannot be repeated.
    pub certain: Vec<Digest>,
    /// The first few keys of those events.
    pub certain_keys: BTreeSet<String>,
    /// The other events that might be old, and that come first.
    pub probable: Vec<Digest>,
    /// By topic, the events for which the topic's cleanup policy or the order is unknown, and
    /// those that come first although they appear to be new.
    pub possible: BTreeMap<String, Vec<Digest>>,
    /// The events that would be published in revision order, although a later transaction seems to
    /// have created their key again.
    pub recreated: Vec<Digest>,
}

/// The field of [`Superseded`] to which an event belongs.
enum Confidence {
    Certain,
    Probable,
    Possible,
}

/// A row's place among those of its key. It is `None` if an order column is NULL.
type Rank = Option<i64>;

/// The rows that one key has in one topic.
#[derive(Default)]
struct KeyRows {
    missing: Vec<MissingRow>,
    /// The highest rank of a delivered row, if there is one.
    delivered: Option<Rank>,
    /// The highest rank of a row that the watermark covers.
    acknowledged: Rank,
}

struct MissingRow {
    event: Digest,
    rank: Rank,
    /// Whether it has the revision with which a key begins.
    is_first: bool,
    /// The age of its transaction id.
    age: i64,
}

impl KeyRows {
    /// Returns the rows that follow all delivered ones, if a first revision among them is younger than a later one.
    fn recreated(&self) -> Option<Vec<Digest>> {
        let new = Vec::from_iter(
            self.missing
                .iter()
                .filter(|row| Some(row.rank) > self.delivered),
        );
        let youngest_first = new
            .iter()
            .filter(|row| row.is_first)
            .map(|row| row.age)
            .min()?;
        let is_inverted = new
            .iter()
            .any(|row| !row.is_first && row.age > youngest_first);
        is_inverted.then(|| new.iter().map(|row| row.event).collect())
    }
}

impl Superseded {
    /// Searches among the events of the topics that might be compacted. `is_proven`: a watermark
    /// separates the old rows from the new ones.
    pub(super) async fn find(
        rows: &mut OutboxRows<'_>,
        transaction: &Transaction<'_>,
        topics: &BTreeMap<String, TopicSearch>,
        is_proven: bool,
    ) -> Result<Self> {
        let mut found = Self::default();
        // An event that a poller has not published cannot have been compacted.
        if rows.plan.backlog.is_some() || rows.events.missing() == 0 {
            return Ok(found);
        }
        let mut compacted = HashMap::<_, _>::from_iter(topics);
        compacted.retain(|_, topic| topic.is_compacted != Some(false));
        let renewed =
            (compacted.values()).flat_map(|topic| topic.rewritten.iter().chain(&topic.updated));
        let renewed = HashSet::<&Digest>::from_iter(renewed);
        let passed = compacted.values().flat_map(|topic| &topic.passed);
        let passed = HashSet::<&Digest>::from_iter(passed);
        for (at, table) in rows.tables.iter().enumerate() {
            if !(compacted.keys()).any(|topic| table.topic.may_route_to(topic)) {
                continue;
            }
            // The table's order stays as it is, because these rows might yet be omitted.
            let is_missing = |event| {
                rows.events
                    .of(event)
                    .is_some_and(|it| it != Delivery::Delivered)
            };
            let unproven = rows.condition(table);
            let exceeds = table
                .exceeds_sequence(transaction, &unproven, is_missing)
                .await?;
            let has_columns = exceeds != Some(true) && !table.order_source.columns().is_empty();
            let is_ordered =
                has_columns && !matches!(table.order_source, EventOrder::Unreliable(..));
            let is_revision = table.order_source.is_revision();
            let is_commit_order = is_revision && table.has_unique_order(transaction).await?;
            let mut judge = |key: &[u8], by_topic: HashMap<String, KeyRows>| {
                for (topic, of_key) in by_topic {
                    let is_known = is_ordered && topics[&topic].is_compacted.is_some();
                    let acknowledged = of_key.acknowledged;
                    found
                        .recreated
                        .extend(of_key.recreated().unwrap_or_default());
                    found.add(&topic, key, of_key, |event, rank| {
                        // A revision that was streamed after the watermark exceeds those before it.
                        let may_be_streamed =
                            is_revision && passed.contains(&event) && Some(rank) > acknowledged;
                        let may_be_old = !is_proven || renewed.contains(&event) || may_be_streamed;
                        match (is_known && may_be_old, is_commit_order) {
                            (true, true) => Confidence::Certain,
                            (true, false) => Confidence::Probable,
                            (false, _) => Confidence::Possible,
                        }
                    });
                }
            };
            let sql = select(rows, table, has_columns, &rows.labels[at].select_list());
            let mut scan = Scan::start(transaction, &sql).await?;
            let (mut key, mut by_topic) = (Vec::new(), HashMap::<_, KeyRows>::new());
            while let Some(row) = scan.next().await? {
                let row_key = reading::bytes(&row, 5).unwrap_or_default();
                if row_key != key {
                    judge(&key, std::mem::take(&mut by_topic));
                    key = row_key.to_vec();
                }
                let label = rows.labels[at].read(&row, 5);
                let Some(label) = label.filter(|label| compacted.contains_key(&label.topic)) else {
                    continue;
                };
                let (event, rank, is_acknowledged) = (digest_of(&row, 0), row.get(1), row.get(2));
                let of_key = by_topic.entry(label.topic).or_default();
                if is_acknowledged {
                    of_key.acknowledged = of_key.acknowledged.max(rank);
                }
                match (is_acknowledged, rows.events.of(event)) {
                    (true, _) | (_, Some(Delivery::Delivered)) => {
                        of_key.delivered = of_key.delivered.max(Some(rank));
                    }
                    (false, Some(_)) => of_key.missing.push(MissingRow {
                        event,
                        rank,
                        is_first: row.get(3),
                        age: row.get(4),
                    }),
                    (false, None) => {} // it is skipped
                }
            }
            judge(&key, by_topic);
        }
        Ok(found)
    }

    /// `judge` is asked about the events whose rank is below that of a delivered one.
    fn add(
        &mut self,
        topic: &str,
        key: &[u8],
        of_key: KeyRows,
        judge: impl Fn(Digest, i64) -> Confidence,
    ) {
        let Some(delivered) = of_key.delivered else {
            return;
        };
        for MissingRow { event, rank, .. } in of_key.missing {
            let confidence = match rank.zip(delivered) {
                Some((rank, delivered)) if rank > delivered => continue,
                Some((rank, delivered)) if rank < delivered => judge(event, rank),
                _ => Confidence::Possible,
            };
            let events = match confidence {
                Confidence::Certain => {
                    if self.certain_keys.len() < NAMED_KEYS {
                        self.certain_keys
                            .insert(String::from_utf8_lossy(key).into_owned());
                    }
                    &mut self.certain
                }
                Confidence::Probable => &mut self.probable,
                Confidence::Possible => self.possible.entry(topic.to_owned()).or_default(),
            };
            events.push(event);
        }
    }
}

/// Returns a query for the unproven rows, and the acknowledged ones of their keys, grouped by key.
/// It selects the digest, the [`Rank`], whether the row is acknowledged, the rest of a [`MissingRow`], and `label`.
/// Unless the order `has_columns`, transaction ids give the rank.
fn select(rows: &OutboxRows<'_>, table: &StoredTable, has_columns: bool, label: &str) -> String {
    let StoredTable { from, key, .. } = table;
    let is_covered = rows.is_covered();
    let is_acknowledged =
        (table.standings).any(&is_covered, |standing| standing == Standing::Acknowledged);
    let age = long_age("r.xmin");
    let order = match has_columns {
        false => format!("-{age}"),
        true => table.order.join(", "),
    };
    let is_first = match &*table.order {
        [revision] if table.order_source.is_revision() => {
            format!("({revision}::bigint <= 1) IS TRUE")
        }
        _ => "false".to_owned(),
    };
    let unproven = rows.condition(table);
    format!(
        "SELECT {}, CASE WHEN num_nulls({order}) = 0 THEN rank() OVER (PARTITION BY {key} ORDER BY {order}) END, {is_acknowledged}, {is_first}, {age}, {label}
         FROM {from} WHERE {key} IN (SELECT {key} FROM {from} WHERE {unproven}) AND ({unproven} OR {is_acknowledged}) ORDER BY 6",
        table.standings.event.digest()
    )
}
