//! Determines which stored events are missing from the topics.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio_postgres::Transaction;

use crate::core::Diagnostic;
use crate::core::fork::{RowOrigin, is_random_id};
use crate::core::plural::{counted, counted_as};
use crate::error::{Error, Result};
use crate::output::{ProgressMeter, note};
use crate::recovery::avro_keys::AvroKeySearch;
use crate::recovery::{PollerBacklog, Recovery};
use crate::state::forks::{CLOCK_SKEW, full_xid};
use crate::stored::gaps::NumberGaps;
use crate::stored::reading::{self, text};
use crate::stored::rows::StoredTable;
use crate::stored::topics::check_topic_count;
use crate::stored::unproven::unproven;

/// A summary of the stored rows that are not known to be in Kafka.
#[derive(Default)]
pub(super) struct UnprovenRows {
    /// The topics to which the rows are routed.
    pub topics: BTreeSet<String>,
    /// For each table, the gaps in the sequence numbers of its keys.
    pub gaps: Vec<NumberGaps>,
    pub avro_keys: AvroKeySearch,
    /// A time before which none of the events was published, if one is known.
    pub since: Option<SystemTime>,
    /// A message for each table whose events cannot be identified in a topic.
    unidentifiable: Vec<String>,
}

impl Recovery<'_> {
    pub(super) fn condition(&self, table: &StoredTable) -> String {
        let unproven = table.without_unconvertible(&unproven(
            table,
            self.passed.as_ref(),
            self.includes_bypassed,
        ));
        match &self.backlog {
            Some(PollerBacklog {
                condition: rows, ..
            }) => format!("{unproven} AND {rows}"),
            None => unproven,
        }
    }

    /// Searches the topics for the rows that no watermark proves delivered, and counts the results
    /// in the report.
    pub(super) async fn find_missing(&mut self, transaction: &Transaction<'_>) -> Result<()> {
        let mut rows = UnprovenRows {
            since: self.first_published(),
            ..UnprovenRows::default()
        };
        let mut progress = ProgressMeter::new("tables read", Some(self.tables.len() as u64));
        for table in 0..self.tables.len() {
            self.collect_unproven(transaction, table, &mut rows).await?;
            progress.update(table as u64 + 1);
        }
        drop(progress);
        self.find_ambiguous(transaction).await?;
        let has_all_records = self.events.count(false) == 0 || self.scan_topics(&mut rows).await?;
        self.events.finish_search();
        for (table, gaps) in self.tables.iter().zip(rows.gaps) {
            self.report
                .missing
                .extend(gaps.missing(&table.name, has_all_records));
        }
        self.report.unproven = self.events.unproven();
        self.report.delivered = self.events.count(true);
        if self.args.dry_run {
            self.report.published = self.events.count(false);
        }
        self.topics = rows.topics;
        self.check_uncertain(
            &rows.unidentifiable,
            has_all_records || rows.since.is_some(),
        )
    }

    /// Returns a time before which none of the unproven events was published, if one is known.
    fn first_published(&self) -> Option<SystemTime> {
        let sealed = self
            .seal
            .as_ref()
            .map(|seal| UNIX_EPOCH + Duration::from_secs_f64(seal.at) - CLOCK_SKEW);
        self.backlog.as_ref().map(|behind| behind.since).or(sealed)
    }

    /// Collects the unproven rows of a table, each with the topic, key and id that identify its
    /// record.
    async fn collect_unproven(
        &mut self,
        transaction: &Transaction<'_>,
        table: usize,
        found: &mut UnprovenRows,
    ) -> Result<()> {
        let stored = &self.tables[table];
        let condition = self.condition(&self.tables[table]);
        let held = self
            .seal
            .as_ref()
            .and_then(|seal| seal.held.as_ref()?.get(&stored.name));
        let sealed = match held {
            Some(sum) => stored.checksum_condition(transaction, sum).await?,
            None => None,
        };
        // Rows from before a first start or a seal were not this slot's to publish, so they are not
        // checked for gaps or ids.
        let is_checked = self.backlog.is_none() && sealed.is_none();
        if is_checked {
            found.since = None;
        }
        let skipped_ids = self.ids_to_skip(stored);
        let labels = &self.labels[table];
        let has_ids = labels.has_ids();
        let is_sealed = sealed.as_deref().unwrap_or("false");
        let columns = Vec::from_iter(labels.columns().iter().map(|column| text(column))).join(", ");
        let xid = full_xid("r.xmin");
        let sql = format!(
            "SELECT {is_sealed}, {xid}, {columns} FROM {} WHERE {condition}",
            stored.from
        );
        let mut rows = pin!(reading::rows(transaction, &sql).await?);
        let mut nameless = 0;
        while let Some(row) = reading::next(&mut rows).await? {
            let event = stored
                .identity_of(&row, 2)
                .filter(|event| !stored.is_skipped(event.id, row.get(2)));
            let Some(event) = event else { continue };
            if row.get(0) {
                self.events.published(event);
                continue;
            }
            // The topic of a skipped event need not exist.
            let is_given_up = skipped_ids.iter().any(|id| id.as_bytes() == event.id);
            let label = if is_given_up {
                None
            } else {
                self.labels[table].read(&row, 2)
            };
            if let Some(label) = &label {
                if !found.topics.contains(&label.topic) {
                    found.topics.insert(label.topic.clone());
                    check_topic_count(self.config, &found.topics)?;
                }
                if let Some((digest, kind)) = label.avro_key.filter(|_| has_ids) {
                    (found.avro_keys).add_row(&label.topic, digest, kind, event.key);
                }
            }
            let label = label.map(|label| label.digest);
            nameless += u64::from(label.is_some() && !has_ids);
            let origin = RowOrigin {
                xid: row.get(1),
                has_random_id: is_random_id(event.id),
            };
            self.events.add(event, label.filter(|_| has_ids), origin);
        }
        if nameless > 0 && is_checked {
            found.unidentifiable.push(format!(
                "{} of table {} cannot be looked up in Kafka, because the records contain only the length of the event id",
                counted(nameless, "event"),
                stored.name
            ));
        }
        let gaps = if is_checked {
            NumberGaps::read(transaction, stored, &condition).await?
        } else {
            NumberGaps::default()
        };
        found.gaps.push(gaps);
        Ok(())
    }

    /// Returns the ids of the table's events that `--skip` names.
    fn ids_to_skip(&self, table: &StoredTable) -> Vec<String> {
        let of_table = |name: &String| match &*self.tables {
            [_] => Some(name.clone()),
            _ => name
                .strip_prefix(&table.name)?
                .strip_prefix('/')
                .map(str::to_owned),
        };
        self.args.skip.iter().filter_map(of_table).collect()
    }

    /// Finds rows of other tables with the same key and id as an unproven row, whose records could
    /// be mistaken for that row's. One join covers all tables.
    async fn find_ambiguous(&mut self, transaction: &Transaction<'_>) -> Result<()> {
        let mut all = Vec::new();
        let mut unproven = Vec::new();
        let mut width = 0;
        for (at, (table, labels)) in self.tables.iter().zip(&self.labels).enumerate() {
            if !self
                .tables
                .iter()
                .any(|other| other.oid != table.oid && table.may_share_topic(other))
            {
                continue;
            }
            // Conversion to UTF-8, which can fail, comes after the join. The tables' collations might conflict.
            let value = |v: &String| {
                format!(
                    "CASE WHEN {v} IS DISTINCT FROM NULL THEN format('%s', {v}) END COLLATE \"C\""
                )
            };
            let values: Vec<String> = labels.columns().iter().map(value).collect();
            let select = format!(
                "SELECT {at} AS n, ARRAY[{}] AS v FROM {}",
                values.join(", "),
                table.from
            );
            unproven.push(format!("{select} WHERE {}", self.condition(table)));
            all.push(select);
            width = width.max(values.len());
        }
        if all.is_empty() || self.events.count(false) == 0 {
            return Ok(());
        }
        let sql = format!(
            "SELECT n{} FROM ({}) a WHERE EXISTS (SELECT FROM ({}) u
               WHERE coalesce(u.v[1], '') = coalesce(a.v[1], '') AND u.v[2] = a.v[2] AND u.n <> a.n)",
            (1..=width).map(|at| format!(", textsend(v[{at}])")).collect::<String>(),
            all.join(" UNION ALL "),
            unproven.join(" UNION ALL ")
        );
        // The planner cannot estimate these expressions, and compiling hundreds of scans takes longer than running them.
        let settings = transaction
            .batch_execute("SET LOCAL jit = off; SET LOCAL enable_nestloop = off")
            .await;
        settings.map_err(reading::unreadable)?;
        let mut rows = pin!(reading::rows(transaction, &sql).await?);
        while let Some(row) = reading::next(&mut rows).await? {
            let at = row.get::<_, i32>(0).unsigned_abs() as usize;
            if let Some((event, label)) = self.tables[at]
                .identity_of(&row, 1)
                .zip(self.labels[at].read(&row, 1))
            {
                self.events.add_untracked(event, label.digest);
            }
        }
        transaction
            .batch_execute("SET LOCAL enable_nestloop TO DEFAULT")
            .await
            .map_err(reading::unreadable)
    }

    /// Reports the events whose delivery is uncertain, and fails if the operator must allow
    /// duplicates first.
    ///
    /// `is_known` is true if the topics still have every record that these events could have
    /// produced.
    fn check_uncertain(&mut self, nameless: &[String], is_known: bool) -> Result<()> {
        if self.events.ambiguous() > 0 {
            note(&format!(
                "republishing {} that might already be in Kafka: another outbox table writes the same key and id to the same topic",
                counted(self.events.ambiguous(), "event")
            ));
        }
        let missing = self.events.count(false);
        let is_proven = self
            .passed
            .as_ref()
            .is_some_and(|passed| passed.reattached.is_empty());
        let old = (missing > 0 && !is_known && !is_proven).then(|| {
            format!(
                "{} not in the topic but might have been published earlier: the topic no longer has all of its records, and no watermark shows which rows Kafka has acknowledged",
                counted_as(missing, "event is", "events are")
            )
        });
        for what in nameless.iter().chain(&old) {
            if self.is_automatic {
                self.uncertain = Some(what.clone());
                break;
            }
            if !self.args.dry_run && !self.args.repeat_unproven {
                let hint =
                    "to publish all such events at the risk of duplicates, add --repeat-unproven";
                return Err(Error::usage(Diagnostic::new(what).with_hint(hint)));
            }
            note(what);
        }
        Ok(())
    }
}
