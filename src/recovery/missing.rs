//! Determines which stored events are missing from the topics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::json;
use tokio_postgres::{Client, Transaction};

use crate::core::fork::{RowOrigin, is_random_id};
use crate::core::outbox_config::Time;
use crate::error::Result;
use crate::outbox::records::{Digest, digest_of};
use crate::outbox::{
    blanked,
    gaps::NumberGaps,
    gaps::numbers_consecutively,
    reading::{READ_TABLE, Scan},
    rows::StoredTable,
    topics::check_topic_count,
    unproven::PassedWatermark,
};
use crate::postgres::xid::{full_xid, is_older};
use crate::postgres::{
    Query,
    catalog::descriptor::Descriptor,
    catalog::event::{has_updates, output},
};
use crate::recovery::progress::RecoveryPhase;
use crate::recovery::sightings::{Candidate, Sightings};
use crate::recovery::{assessment::Assessment, omissions::SafeBound, uncertain::Decision};
use crate::recovery::{memory, report::RecoveryReport, rows::OutboxRows, topics::Findings};
use crate::state::milestones::{accepted_losses, predates_takeover};
use crate::state::slot::forks::CLOCK_SKEW;
use crate::state::slot::mappings::Mappings;
use crate::state::slot::position;
use crate::state::slot::recovery::{RewrittenTable, rewritten_tables};

/// Searches the topics for the rows that no watermark proves delivered, counts the results in the
/// report, and adds the doubts about their delivery.
///
/// Returns the events that the operator leaves unpublished, and that must be recorded.
pub(super) async fn find_missing(
    rows: &mut OutboxRows<'_>,
    client: &Client,
    transaction: &Transaction<'_>,
    now: &Descriptor,
    report: &mut RecoveryReport,
    assessment: &mut Assessment,
) -> Result<Vec<Digest>> {
    rows.assign_withheld(transaction).await?;
    let plan = rows.plan;
    if let Some(shortage) = memory::shortage(rows, transaction).await? {
        // A lasting doubt must be stored while its evidence exists.
        assessment.settle(plan)?;
        return Err(shortage);
    }
    let sealed = plan.row.as_ref().and_then(|row| {
        Some(UNIX_EPOCH + Duration::from_secs_f64(row.seal.as_ref()?.at) - CLOCK_SKEW)
    });
    let rewritten = match plan.backlog {
        Some(_) => Vec::new(),
        None => rewritten_tables(transaction, &rows.config.postgres.slot, &rows.oids()).await?,
    };
    let mappings = match &plan.row {
        Some(row) => Mappings::read(transaction, rows.config, row).await?,
        None => Mappings::default(),
    };
    let mut search = Search {
        since: plan
            .backlog
            .as_ref()
            .map(|backlog| backlog.since)
            .or(sealed),
        found: Findings {
            sightings: Sightings::new(rows.forks.all()),
            ..Findings::default()
        },
        predates_takeover: predates_takeover(transaction, &rows.config.postgres.slot).await?,
        rewritten,
        mappings,
        has_lost_proof: plan.has_lost_proof(now),
        renumbered: Vec::new(),
        tables: Vec::new(),
        without_values: Vec::new(),
        unidentifiable: Vec::new(),
        blank: Vec::new(),
        rows,
        transaction,
    };
    for table in 0..search.rows.tables.len() {
        search.collect_unproven(table).await?;
    }
    search.rows.progress.enter(RecoveryPhase::Search);
    report.left_out = search.rows.skips.check()?;
    if search.rows.events.missing() > 0 {
        search.run().await?;
        let rows = &mut *search.rows;
        rows.withheld.settle(&mut rows.events, &mut rows.skips);
        search.find_expired().await?;
        search.found = std::mem::take(&mut search.found)
            .read_dead_letters(search.rows)
            .await?;
    }
    // A recreated topic begins at offset 0, but lacks the earlier records.
    let accepted = accepted_losses(transaction, &search.rows.config.postgres.slot).await?;
    let has_lost = (accepted.keys()).any(|topic| search.found.topics.contains_key(topic));
    let has_all_records = search.found.has_all_records() && !has_lost;
    for (table, gaps) in search.rows.tables.iter().zip(&mut search.found.gaps) {
        report
            .missing
            .extend(gaps.missing(&table.name, has_all_records));
    }
    report.delivered = search.rows.events.delivered();
    let covered = (search.rows.passed.as_ref()).filter(|_| !plan.has_unstreamed_relation(now));
    let safe_bound =
        SafeBound::new(transaction, covered.and_then(|passed| passed.covers_until)).await?;
    let decision = Decision {
        safe_bound,
        has_lost_proof: search.has_lost_proof,
        renumbered: search.renumbered,
        has_start: search.since.is_some(),
        unidentifiable: search.unidentifiable,
        blank: search.blank,
        found: &search.found,
        rows: search.rows,
        report,
        assessment,
        listed: Vec::new(),
    };
    decision.make(client, transaction).await
}

/// Identifies the version of row `r` that a snapshot sees.
const PLACE: &str = "(r.tableoid::text || r.ctid::text)";

struct TableSearch {
    /// The SQL condition for the rows that are searched for.
    searched: String,
    /// The SQL condition that a row's value is not compared.
    any_value: String,
    /// Whether the value of some row is.
    has_values: bool,
}

struct Search<'a, 'r> {
    rows: &'a mut OutboxRows<'r>,
    transaction: &'a Transaction<'a>,
    /// The SQL condition that row `r` is older than a takeover from another publisher.
    predates_takeover: String,
    rewritten: Vec<RewrittenTable>,
    mappings: Mappings,
    /// Whether a table was replaced, or a partition attached again.
    has_lost_proof: bool,
    /// The events that can have been published with the id of another column.
    renumbered: Vec<Digest>,
    tables: Vec<TableSearch>,
    found: Findings,
    /// The rows that any record with their fingerprint matches.
    without_values: Vec<Candidate>,
    /// A time before which none of the events was published, if one is known.
    since: Option<SystemTime>,
    /// The events that cannot be identified in a topic, with the name of their table.
    unidentifiable: Vec<(String, Vec<Digest>)>,
    /// For each table, the events whose payload is blank.
    blank: Vec<Vec<Digest>>,
}

impl Search<'_, '_> {
    /// Collects the unproven rows of a table, each with the topic, key and id that identify its
    /// record.
    async fn collect_unproven(&mut self, table: usize) -> Result<()> {
        let (config, plan, transaction) = (self.rows.config, self.rows.plan, self.transaction);
        let stored = &self.rows.tables[table];
        let condition = self.rows.condition(stored);
        let held = plan
            .row
            .as_ref()
            .and_then(|row| row.seal.as_ref()?.held.as_ref()?.get(&stored.name));
        let sealed = match held {
            Some(sum) => stored.checksum_condition(transaction, sum).await?,
            None => None,
        };
        // Rows from before a first start or a seal were not this slot's to publish, so they are not
        // checked for gaps or ids.
        let is_checked = plan.backlog.is_none() && sealed.is_none();
        if is_checked {
            self.since = None;
        }
        let event = &stored.standings.event;
        let is_sealed = sealed.as_deref().unwrap_or("false");
        let has_pollers = stored.standings.owner_column.is_some();
        let is_counted = format!("SELECT {}", has_updates("$1::oid"));
        let is_counted = is_checked
            && transaction
                .one(READ_TABLE, &is_counted, &[&stored.oid])
                .await?;
        let id_change = self.mappings.changes(&config.tables[table]).id;
        let renumbered_before = id_change.before_or_all().filter(|_| is_checked);
        let [is_passed, is_rewritten, is_updated] = match is_checked {
            true => may_be_published(self.rows, stored, &self.rewritten, is_counted),
            false => ["false"; 3].map(String::from),
        };
        let mut any_value = any_value(self.rows, stored, &self.predates_takeover);
        // An id that names only one event also identifies a row whose payload was changed afterwards.
        if is_checked
            && !self.has_lost_proof
            && blanked::has_lasting_ids(transaction, config, &config.tables[table]).await?
        {
            let is_excused = match config.prune.compare_values {
                true => blanked::is_blank(event),
                false => "true".to_owned(),
            };
            any_value = format!("({any_value} OR {is_updated} AND {is_excused})");
        }
        let (labels, found) = (&mut self.rows.labels[table], &mut self.found);
        let sql = format!(
            "SELECT {}, {}, {is_sealed}, {any_value}, {is_passed}, {is_rewritten}, {is_updated}, {}, {} FROM {} WHERE {condition}",
            event.digest(),
            full_xid("r.xmin"),
            blanked::is_blank(event),
            labels.select_list(),
            stored.from
        );
        const LABEL: usize = 8;
        let has_avro_values = config.tables[table].payload_schema.is_some();
        let mut rows = Scan::start(transaction, &sql).await?;
        let (mut nameless, mut blank, mut has_values) = (Vec::new(), Vec::new(), false);
        while let Some(row) = rows.next().await? {
            self.rows.progress.count_one();
            let event = digest_of(&row, 0);
            let [
                is_sealed,
                any_value,
                is_passed,
                is_rewritten,
                is_updated,
                is_blank,
            ]: [bool; 6] = [2, 3, 4, 5, 6, 7].map(|at| row.get(at));
            let (key, id): (Option<&[u8]>, Option<&[u8]>) = (row.get(LABEL), row.get(LABEL + 1));
            let [key_text, id_text] = [key, id].map(|bytes| bytes.map(String::from_utf8_lossy));
            let (key_text, id_text) = (key_text.as_deref(), id_text.unwrap_or_default());
            // The topic of a skipped event need not exist.
            if self
                .rows
                .skips
                .resolve(&stored.name, &id_text, key_text, event)
            {
                continue;
            }
            self.rows.events.add_row(event, is_sealed);
            blank.extend(is_blank.then_some(event));
            let Some(label) = labels.read(&row, LABEL).filter(|_| !is_sealed) else {
                continue;
            };
            if !self.rows.topics.contains(&label.topic) {
                self.rows.topics.insert(label.topic.clone());
                check_topic_count(config, &self.rows.topics)?;
            }
            if !labels.has_ids() {
                nameless.push(event);
                continue;
            }
            if let Some((digest, kind)) = label.avro_key {
                found
                    .avro_keys
                    .add_row(&label.topic, digest, kind, key.unwrap_or_default());
            }
            let origin = RowOrigin {
                xid: row.get(1),
                has_random_id: id.is_some_and(is_random_id),
            };
            found.sightings.add_row(
                label.digest,
                origin,
                has_avro_values && !any_value,
                is_rewritten,
            );
            if renumbered_before.is_some_and(|before| origin.xid < before || is_rewritten) {
                self.renumbered.push(event);
            }
            has_values |= !any_value;
            self.without_values.extend(any_value.then_some(Candidate {
                fingerprint: label.digest,
                values: None,
                event,
            }));
            let topic = found.topics.entry(label.topic).or_default();
            topic.unproven.push(event);
            topic.passed.extend(is_passed.then_some(event));
            topic.rewritten.extend(is_rewritten.then_some(event));
            topic.updated.extend(is_updated.then_some(event));
            topic.has_counted_updates |= is_counted && !has_pollers;
        }
        self.blank.push(blank);
        if !nameless.is_empty() && is_checked {
            self.unidentifiable.push((stored.name.clone(), nameless));
        }
        found.gaps.push(if is_checked {
            NumberGaps::read(transaction, stored, &condition).await?
        } else {
            NumberGaps::default()
        });
        self.tables.push(TableSearch {
            searched: format!("{condition} AND NOT {is_sealed}"),
            any_value,
            has_values,
        });
        Ok(())
    }

    /// Searches the recent records, and then those older ones that might contradict what the recent
    /// ones show: that an event is lost, or that a row which might be old is missing.
    async fn run(&mut self) -> Result<()> {
        let rows = &*self.rows;
        // A deleted row can be in any topic to which its table has routed events.
        let with_gaps = rows
            .tables
            .iter()
            .zip(&self.found.gaps)
            .filter(|(_, gaps)| !gaps.is_empty());
        let topics =
            &rows.topics | &rows.topics_of(&Vec::from_iter(with_gaps.map(|(table, _)| table)));
        let may_republish = !rows.config.kafka.exactly_once;
        rows.wait_for_transactions(&topics, may_republish).await?;
        let since = rows.search_start(self.since);
        self.compare(topics, since).await?;
        if since.is_none() {
            return Ok(());
        }
        let mut with_losses = Vec::new();
        for (table, gaps) in self.rows.tables.iter().zip(&mut self.found.gaps) {
            if !gaps.missing(&table.name, false).is_empty()
                && numbers_consecutively(self.transaction, table, &self.rows.is_covered()).await?
            {
                with_losses.push(table);
            }
        }
        let with_losses = self.rows.topics_of(&with_losses);
        let in_doubt = self.found.topics.iter().filter(|(name, topic)| {
            let exactly_once = self.rows.config.kafka.exactly_once;
            topic.needs_older_records(&self.rows.events, with_losses.contains(*name), exactly_once)
        });
        self.compare(in_doubt.map(|(name, _)| name.clone()).collect(), None)
            .await
    }

    /// Reads the topics, and compares the records that were found so far with the rows.
    async fn compare(&mut self, topics: BTreeSet<String>, since: Option<SystemTime>) -> Result<()> {
        if topics.is_empty() {
            return Ok(());
        }
        self.found = std::mem::take(&mut self.found)
            .read(self.rows, topics, since)
            .await?;
        if self.found.sightings.sort() {
            let others = self.other_candidates().await?;
            let candidates = self.without_values.iter().chain(&others).collect();
            self.found
                .sightings
                .judge(candidates, &mut self.rows.events)?;
        }
        Ok(())
    }

    /// Returns the unproven rows whose values are compared, and all other rows with the key and id
    /// of an unproven one. It omits those whose fingerprint no record has.
    async fn other_candidates(&mut self) -> Result<Vec<Candidate>> {
        let mut candidates = Vec::new();
        let twins = self.find_twins().await?;
        for (at, search) in self.tables.iter().enumerate() {
            let (table, labels) = (&self.rows.tables[at], &mut self.rows.labels[at]);
            let (searched, any_value) = (&search.searched, &search.any_value);
            let is_twin = match twins.get(&at) {
                Some(places) => format!("{PLACE} = ANY ({places})"),
                None if search.has_values => "false".to_owned(),
                None => continue,
            };
            let condition = format!("CASE WHEN {searched} THEN NOT {any_value} ELSE {is_twin} END");
            let sql = format!(
                "SELECT {}, {any_value}, {}, {} FROM {} WHERE {}",
                table.select_list(),
                table.standings.event.digest(),
                labels.select_list(),
                table.from,
                table.without_unconvertible(&condition)
            );
            let first = table.columns.len();
            let mut rows = Scan::start(self.transaction, &sql).await?;
            while let Some(row) = rows.next().await? {
                if let Some(label) = labels.read(&row, first + 2)
                    && let Some(schemas) = self.found.sightings.schemas_of(label.digest)
                {
                    let is_compared = !row.get::<_, bool>(first);
                    let is_rewritten = self.found.sightings.is_rewritten(label.digest);
                    candidates.push(Candidate {
                        fingerprint: label.digest,
                        values: is_compared
                            .then(|| labels.values(&table.values(&row), &schemas, is_rewritten)),
                        event: digest_of(&row, first + 1),
                    });
                }
            }
        }
        Ok(candidates)
    }

    /// Finds the rows that are not searched for, but have the key and id of one that is. One join
    /// covers all tables. Returns an array literal of their [`PLACE`] for each table's index.
    async fn find_twins(&self) -> Result<BTreeMap<usize, String>> {
        let (tables, transaction) = (&self.rows.tables, self.transaction);
        let (mut searched, mut others) = (Vec::new(), Vec::new());
        for (at, (table, search)) in tables.iter().zip(&self.tables).enumerate() {
            let event = &table.standings.event;
            let mut sharing = tables.iter().filter(|other| other.oid != table.oid);
            if event.is_id_unique && !sharing.any(|other| table.may_share_topic(other)) {
                continue;
            }
            let (key, id, from) = (output(&event.key), output(&event.id), &table.from);
            let select = format!("SELECT {at}, {PLACE}, {key}, {id} FROM {from} WHERE");
            searched.push(format!("{select} {}", search.searched));
            others.push(format!("{select} ({}) IS NOT TRUE", search.searched));
        }
        if searched.is_empty() {
            return Ok(BTreeMap::new());
        }
        let sql = format!(
            "SELECT n, quote_literal(array_agg(place)) FROM ({}) o (n, place, key, id)
             WHERE (key, id) IN (SELECT key, id FROM ({}) s (n, place, key, id)) GROUP BY n",
            others.join(" UNION ALL "),
            searched.join(" UNION ALL ")
        );
        // The planner cannot estimate these expressions.
        transaction
            .script(READ_TABLE, "SET LOCAL enable_nestloop TO off")
            .await?;
        let mut twins = BTreeMap::new();
        let mut rows = Scan::start(transaction, &sql).await?;
        while let Some(row) = rows.next().await? {
            twins.insert(row.get::<_, i32>(0) as usize, row.get(1));
        }
        transaction
            .script(READ_TABLE, "SET LOCAL enable_nestloop TO DEFAULT")
            .await?;
        Ok(twins)
    }

    /// Finds the missing events whose timestamp column precedes all records of their topic. If none
    /// was read, the start of the search stands in for the oldest.
    async fn find_expired(&mut self) -> Result<()> {
        let start = (self.rows.passed.as_ref()).and_then(|passed| passed.since);
        let start = start.and_then(|start| start.duration_since(UNIX_EPOCH).ok());
        let start_ms = start.map(|start| start.as_millis() as i64);
        for (at, search) in self.tables.iter().enumerate() {
            let (table, labels) = (&self.rows.tables[at], &mut self.rows.labels[at]);
            let mut topics = self.found.topics.iter();
            if !matches!(self.rows.config.tables[at].timestamp, Time::Column(..))
                || !topics
                    .any(|(name, topic)| topic.is_incomplete && table.topic.may_route_to(name))
            {
                continue;
            }
            let sql = format!(
                "SELECT {}, {} FROM {} WHERE {}",
                table.select_list(),
                table.standings.event.digest(),
                table.from,
                search.searched
            );
            let mut rows = Scan::start(self.transaction, &sql).await?;
            while let Some(row) = rows.next().await? {
                if let Some((name, timestamp_ms)) = labels.timestamp(&table.values(&row))
                    && let Some(topic) = self.found.topics.get_mut(&name)
                    && topic.is_incomplete
                    && (topic.oldest_ms.or(start_ms)).is_some_and(|oldest| timestamp_ms < oldest)
                {
                    topic.expired.push(digest_of(&row, table.columns.len()));
                }
            }
        }
        Ok(())
    }
}

/// Returns the SQL condition that a record with the topic, key and id of row `r` is its record.
/// A random id names one event, and another publisher's values need not equal ours.
fn any_value(rows: &OutboxRows<'_>, table: &StoredTable, predates_takeover: &str) -> String {
    if rows.plan.backlog.is_some() {
        return "true".to_owned();
    }
    // No poller has reported a pending row as published, so a record with another value can be that
    // of another table's row, which is gone.
    let is_foreign = match &table.standings.owner_column {
        Some(column) => format!(
            "NOT ({} OR {})",
            column.is_stream_owned(),
            column.is_pending()
        ),
        None => predates_takeover.to_owned(),
    };
    format!(
        "({} OR {is_foreign})",
        table.standings.event.has_random_id()
    )
}

/// Returns the SQL conditions for the fields `passed`, `rewritten` and `updated` of a `TopicSearch`.
/// `is_counted`: PostgreSQL has counted updates of the table.
fn may_be_published(
    rows: &OutboxRows<'_>,
    table: &StoredTable,
    rewritten: &[RewrittenTable],
    is_counted: bool,
) -> [String; 3] {
    let is_passed = position::is_older_than_position(&rows.config.postgres.slot);
    let own = rewritten.iter().filter(|heap| heap.root == table.oid);
    let changes = BTreeMap::from_iter(own.map(|heap| (heap.oid, heap.changed_by)));
    // PostgreSQL would look up each row even in an empty object.
    let precedes_change = if changes.is_empty() {
        "false".to_owned()
    } else {
        let changes = json!(changes);
        is_older(
            "r",
            format!("('{changes}'::jsonb->>r.tableoid::text)::bigint + 1"),
        )
    };
    // Rows that a watermark still covers show that a rewrite has kept `xmin`, as VACUUM FULL does.
    let is_rewritten = format!(
        "CASE WHEN {precedes_change}
              THEN r.tableoid NOT IN (SELECT DISTINCT r.tableoid FROM {} WHERE {}) ELSE false END",
        table.from,
        rows.is_covered()
    );
    // A promoted server has counted none of its primary's updates, and a crash resets the counts.
    let is_updated = format!(
        "({is_counted} OR {} AND ({} OR {}))",
        table.standings.owner_column.is_none(),
        rows.was_promoted,
        rows.passed
            .as_ref()
            .map_or("false".into(), PassedWatermark::precedes_statistics)
    );
    [is_passed, is_rewritten, is_updated]
}
