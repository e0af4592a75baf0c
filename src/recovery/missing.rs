//! Determines which stored events are missing from the topics.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio_postgres::Transaction;

use crate::core::Diagnostic;
use crate::core::fork::{RowOrigin, is_random_id};
use crate::core::plural::{counted, counted_as};
use crate::error::{Error, Result};
use crate::outbox::deletes::numbers_consecutively;
use crate::outbox::digest::{Digest, digest_of};
use crate::outbox::gaps::NumberGaps;
use crate::outbox::reading;
use crate::outbox::rows::StoredTable;
use crate::outbox::topics::check_topic_count;
use crate::output::{ProgressMeter, note};
use crate::postgres::catalog::event::has_updates;
use crate::recovery::avro_keys::AvroKeySearch;
use crate::recovery::deliveries::Delivery;
use crate::recovery::sightings::{Candidate, Sightings};
use crate::recovery::{PollerBacklog, Recovery};
use crate::state::audit;
use crate::state::forks::{CLOCK_SKEW, full_xid};
use crate::state::position;
use crate::state::standing::Standing;

/// The stored rows that are not known to be in Kafka, and what the topics show about them.
#[derive(Default)]
pub(super) struct UnprovenRows {
    pub tables: Vec<TableSearch>,
    pub topics: BTreeMap<String, TopicSearch>,
    pub avro_keys: AvroKeySearch,
    pub sightings: Sightings,
    /// The rows that any record with their fingerprint matches.
    pub without_values: Vec<Candidate>,
    /// A time before which none of the events was published, if one is known.
    since: Option<SystemTime>,
    /// A message for each table whose events cannot be identified in a topic.
    unidentifiable: Vec<String>,
}

pub(super) struct TableSearch {
    /// The SQL condition for the rows that are searched for.
    pub searched: String,
    /// The SQL condition that a row's value is not compared.
    pub any_value: String,
    /// Whether the value of some row is.
    pub has_values: bool,
    pub gaps: NumberGaps,
}

#[derive(Default)]
pub(super) struct TopicSearch {
    /// Whether a record that was published to the topic was not read.
    pub is_incomplete: bool,
    /// Whether retention might have removed records from the time that was searched.
    pub is_cut: bool,
    /// With `exactly_once`, the events that the stream might have passed.
    passed: Vec<Digest>,
    /// With `exactly_once`, the events whose rows might be older than their `xmin`.
    rewritten: Vec<Digest>,
}

impl UnprovenRows {
    fn has_all_records(&self) -> bool {
        self.topics.values().all(|topic| !topic.is_incomplete)
    }
}

impl Recovery<'_> {
    /// Returns the SQL condition for the rows that must be published unless Kafka has them.
    pub(super) fn unproven(&self, table: &StoredTable) -> String {
        let is_covered = (self.passed.as_ref()).map_or("false".into(), |passed| passed.covers());
        let unproven = table.standings.any(&is_covered, |standing| match standing {
            Standing::Unproven => true,
            Standing::Bypassed => self.includes_bypassed,
            Standing::Parked
            | Standing::Skipped
            | Standing::PartialDeadLetter
            | Standing::Pollers
            | Standing::NotStreamed
            | Standing::DeadLetter
            | Standing::Polled
            | Standing::Disputed
            | Standing::Acknowledged => false,
        });
        match &self.backlog {
            Some(PollerBacklog { condition, .. }) => format!("{unproven} AND {condition}"),
            None => unproven,
        }
    }

    /// Works like [`Recovery::unproven`], but excludes the rows that cannot be converted to UTF-8.
    pub(super) fn condition(&self, table: &StoredTable) -> String {
        table.without_unconvertible(&self.unproven(table))
    }

    /// Searches the topics for the rows that no watermark proves delivered, and counts the results
    /// in the report.
    pub(super) async fn find_missing(&mut self, transaction: &Transaction<'_>) -> Result<()> {
        let mut rows = UnprovenRows {
            since: self.first_published(),
            sightings: Sightings::new(self.forks.all()),
            ..UnprovenRows::default()
        };
        let mut progress = ProgressMeter::new("tables read", Some(self.tables.len() as u64));
        for table in 0..self.tables.len() {
            self.collect_unproven(transaction, table, &mut rows).await?;
            progress.update(table as u64 + 1);
        }
        drop(progress);
        self.report.left_out = self.skips.check()?;
        if self.events.missing() > 0 {
            // A deleted row can be in any topic to which its table has routed events.
            let with_gaps = (0..rows.tables.len()).filter(|at| !rows.tables[*at].gaps.is_empty());
            let topics = &self.topics | &self.topics_of(&Vec::from_iter(with_gaps));
            self.wait_for_transactions(&topics).await?;
            let since = (self.passed.as_ref()).map_or(rows.since, |passed| passed.since);
            let since = since.filter(|_| !self.args.whole_topic);
            rows = self.search(transaction, topics, since, rows).await?;
            if since.is_some() {
                let topics = self.topics_in_doubt(transaction, &mut rows).await?;
                rows = self.search(transaction, topics, None, rows).await?;
            }
        }
        let has_all_records = rows.has_all_records();
        for (table, search) in self.tables.iter().zip(&mut rows.tables) {
            let missing = search.gaps.missing(&table.name, has_all_records);
            self.report.missing.extend(missing);
        }
        self.report.unproven =
            self.events.count(Delivery::LostHistory) + self.events.count(Delivery::Different);
        self.report.delivered = self.events.delivered();
        if self.args.dry_run {
            self.report.published = self.events.missing();
        }
        self.check_avro_keys(&rows)?;
        self.check_uncertain(&rows)
    }

    /// Reads the topics, and compares the records that were found so far with the rows.
    async fn search(
        &mut self,
        transaction: &Transaction<'_>,
        topics: BTreeSet<String>,
        since: Option<SystemTime>,
        rows: UnprovenRows,
    ) -> Result<UnprovenRows> {
        if topics.is_empty() {
            return Ok(rows);
        }
        let mut rows = self.scan_topics(topics, since, rows).await?;
        if rows.sightings.sort() {
            let candidates = self.candidates(transaction, &rows).await?;
            rows.sightings.judge(candidates, &mut self.events)?;
        }
        Ok(rows)
    }

    /// Returns the topics whose older records might contradict what the recent ones show: that an
    /// event is lost, or that a row which might be old is missing.
    async fn topics_in_doubt(
        &self,
        transaction: &Transaction<'_>,
        rows: &mut UnprovenRows,
    ) -> Result<BTreeSet<String>> {
        let mut with_losses = Vec::new();
        for (at, (table, search)) in self.tables.iter().zip(&mut rows.tables).enumerate() {
            if !search.gaps.missing(&table.name, false).is_empty()
                && numbers_consecutively(transaction, table).await?
            {
                with_losses.push(at);
            }
        }
        let with_losses = self.topics_of(&with_losses);
        let topics = rows.topics.iter().filter(|(name, topic)| {
            topic.is_incomplete
                && (with_losses.contains(*name) || self.without_record(&topic.rewritten) > 0)
        });
        Ok(topics.map(|(name, _)| name.clone()).collect())
    }

    fn without_record(&self, events: &[Digest]) -> usize {
        let found = events.iter().map(|event| self.events.of(*event));
        (found.filter(|found| *found == Some(Delivery::NoRecord))).count()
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
        let event = &stored.standings.event;
        let is_sealed = sealed.as_deref().unwrap_or("false");
        let any_value = self.any_value(stored);
        let [is_passed, is_rewritten] = match is_checked && self.config.kafka.exactly_once {
            true => self.may_be_published(stored),
            false => ["false"; 2].map(String::from),
        };
        let labels = &mut self.labels[table];
        let sql = format!(
            "SELECT {}, {}, {is_sealed}, {any_value}, {is_passed}, {is_rewritten}, {} FROM {} WHERE {condition}",
            event.digest(),
            full_xid("r.xmin"),
            labels.select_list(),
            stored.from
        );
        const LABEL: usize = 6;
        let has_avro_values = self.config.tables[table].payload_schema.is_some();
        let mut rows = pin!(reading::rows(transaction, &sql).await?);
        let (mut nameless, mut has_values) = (0, false);
        while let Some(row) = reading::next(&mut rows).await? {
            let event = digest_of(&row, 0);
            let [is_sealed, any_value, is_passed, is_rewritten]: [bool; 4] =
                [2, 3, 4, 5].map(|at| row.get(at));
            let (key, id): (Option<&[u8]>, Option<&[u8]>) = (row.get(LABEL), row.get(LABEL + 1));
            let [key_text, id_text] = [key, id].map(|bytes| bytes.map(String::from_utf8_lossy));
            let (key_text, id_text) = (key_text.as_deref(), id_text.unwrap_or_default());
            // The topic of a skipped event need not exist.
            if self.skips.resolve(&stored.name, &id_text, key_text, event) {
                continue;
            }
            self.events.add_row(event, is_sealed);
            let Some(label) = labels.read(&row, LABEL).filter(|_| !is_sealed) else {
                continue;
            };
            if !self.topics.contains(&label.topic) {
                self.topics.insert(label.topic.clone());
                check_topic_count(self.config, &self.topics)?;
            }
            if !labels.has_ids() {
                nameless += 1;
                continue;
            }
            if let Some((digest, kind)) = label.avro_key {
                (found.avro_keys).add_row(&label.topic, digest, kind, key.unwrap_or_default());
            }
            let origin = RowOrigin {
                xid: row.get(1),
                has_random_id: id.is_some_and(is_random_id),
            };
            (found.sightings).add_row(label.digest, origin, has_avro_values && !any_value);
            has_values |= !any_value;
            found.without_values.extend(any_value.then_some(Candidate {
                fingerprint: label.digest,
                values: None,
                event,
            }));
            let topic = found.topics.entry(label.topic).or_default();
            topic.passed.extend(is_passed.then_some(event));
            topic.rewritten.extend(is_rewritten.then_some(event));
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
        found.tables.push(TableSearch {
            searched: format!("{condition} AND NOT {is_sealed}"),
            any_value,
            has_values,
            gaps,
        });
        Ok(())
    }

    /// Returns the SQL condition that a record with the topic, key and id of row `r` is its record.
    /// A random id names one event, and another publisher's values need not equal ours.
    fn any_value(&self, table: &StoredTable) -> String {
        if self.backlog.is_some() {
            return "true".to_owned();
        }
        let pollers = table.standings.owner_column.as_ref();
        format!(
            "({} OR {} OR NOT {})",
            table.standings.event.has_random_id(),
            audit::predates_takeover(&self.config.postgres.slot),
            pollers.map_or("true".to_owned(), |column| column.is_stream_owned())
        )
    }

    /// Returns the SQL conditions for [`TopicSearch::passed`] and [`TopicSearch::rewritten`].
    fn may_be_published(&self, table: &StoredTable) -> [String; 2] {
        let is_older = position::is_older_than_position(&self.config.postgres.slot);
        let is_passed = format!("({} OR {is_older})", self.is_witness_ahead);
        // The updates of pollers say nothing about the rows that the stream owns.
        let is_rewritten = format!(
            "({} AND {} OR EXISTS (SELECT FROM pg_class c WHERE c.oid = r.tableoid AND c.relfilenode <> c.oid AND age(r.xmin) >= age(c.xmin)))",
            table.standings.owner_column.is_none(),
            has_updates(&format!("{}::oid", table.oid))
        );
        [is_passed, is_rewritten]
    }

    /// Fails if a record might be that of a missing event, but its key cannot be read.
    fn check_avro_keys(&self, rows: &UnprovenRows) -> Result<()> {
        let Some((count, id)) = rows.avro_keys.uncertain(&rows.sightings) else {
            return Ok(());
        };
        let problem = format!(
            "{} might already be in Kafka",
            counted(count as u64, "event")
        );
        let problem = Diagnostic::new(problem).with_detail(format!(
            "a record has the same event id, but its key has schema id {id} and cannot be read with the registry's schemas"
        ));
        if !self.args.dry_run && !self.args.repeat_unproven {
            let hint = "restore that schema; or, to publish the events at the risk of duplicates, add --repeat-unproven";
            return Err(Error::transient(problem.with_hint(hint)));
        }
        note(&problem.to_string());
        Ok(())
    }

    /// Describes the missing events that a recovery with `exactly_once` might publish a second time.
    fn possible_duplicates(&self, rows: &UnprovenRows) -> Option<String> {
        let different = self.events.count(Delivery::Different);
        if different > 0 {
            let events = counted_as(different, "event has", "events have");
            return Some(format!(
                "{events} the same key and id as a record in Kafka, but a different value"
            ));
        }
        rows.topics.iter().find_map(|(name, topic)| {
            let passed = usize::from(topic.is_cut) * self.without_record(&topic.passed);
            let rewritten = usize::from(topic.is_incomplete) * self.without_record(&topic.rewritten);
            let count = Some(passed.max(rewritten)).filter(|count| *count > 0)?;
            Some(format!(
                "{} not in topic {name} but might have been published earlier: retention or compaction has removed records",
                counted_as(count, "event is", "events are")
            ))
        })
    }

    /// Reports the events whose delivery is uncertain, and fails if the operator must allow
    /// duplicates first.
    fn check_uncertain(&mut self, rows: &UnprovenRows) -> Result<()> {
        let ambiguous = self.events.count(Delivery::Ambiguous);
        if ambiguous > 0 {
            note(&format!(
                "republishing {} that might already be in Kafka: another outbox table or row has the same key and id in the same topic",
                counted(ambiguous, "event")
            ));
        }
        if self.config.kafka.exactly_once {
            self.uncertain = self.possible_duplicates(rows);
        }
        let missing = self.events.missing();
        let is_known = rows.has_all_records() || rows.since.is_some();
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
        for what in rows.unidentifiable.iter().chain(&old) {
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
