//! Collects the evidence on which an automatic recovery goes ahead or declines.

use std::pin::pin;

use serde_json::json;
use tokio_postgres::{Client, Transaction};

use crate::core::fork::HistoryLoss;
use crate::core::plural::counted_as;
use crate::core::recovery::{Decline, Evidence, approve};
use crate::core::{Diagnostic, quote};
use crate::error::{Error, ErrorKind, Result};
use crate::kafka;
use crate::kafka::registry::RegistryErrorKind;
use crate::outbox::deletes::{numbers_consecutively, unexplained_deletes};
use crate::outbox::digest::digest_of;
use crate::outbox::order::EventOrder;
use crate::outbox::reading;
use crate::outbox::reused_ids::{NumberedTable, ReusedIds, numbered_tables};
use crate::outbox::schemas::SchemaFetcher;
use crate::recovery::Recovery;
use crate::recovery::context::{AutomaticRun, RecoveryContext};
use crate::recovery::decline::declined;
use crate::recovery::deliveries::Delivery;
use crate::state::audit::AuditAction;
use crate::state::ownership::Ownership;
use crate::state::recovery::rewritten_since_position;

impl Recovery<'_> {
    /// Makes the order check stricter than for an operator, who vouches for the `order` column.
    pub(super) fn distrust_order(&mut self) {
        for table in &mut self.tables {
            table.order_source = match &table.order_source {
                EventOrder::Configured { column, .. } => EventOrder::Column(column.clone()),
                EventOrder::Unreliable(..) => EventOrder::Unknown,
                other => other.clone(),
            };
        }
    }

    /// Decides whether the rows that the transaction sees may be published, and if so writes the
    /// audit record that counts this attempt. Call it once the topics have been searched.
    pub(super) async fn approve_start(
        &self,
        client: &Client,
        transaction: &Transaction<'_>,
        context: &RecoveryContext,
        run: AutomaticRun,
    ) -> Result<()> {
        let loss = match self.forks.current() {
            None => HistoryLoss::RuledOut,
            Some(fork) if fork.is_certain => HistoryLoss::Certain,
            Some(_) => HistoryLoss::Possible,
        };
        let numbered = numbered_tables(client, self.config).await?;
        // The first search has read the rows before the sequences. An id that was issued again in
        // between shows only in a second one.
        let again = match loss {
            HistoryLoss::Possible => self.search_reused_ids(client).await?,
            HistoryLoss::RuledOut | HistoryLoss::Certain => Vec::new(),
        };
        let searches = || again.iter().chain(&self.report.reused_ids);
        let reused =
            searches().find(|found| found.shows_reuse() && self.has_own_ids(&numbered, found));
        let deleted = self.deleted_rows(transaction, run).await?;
        let disorder = self.unknown_order(transaction).await?;
        let uncertain = match &self.uncertain {
            Some(found) => Some(found.into()),
            None => self.compacted_event(transaction).await?,
        };
        let evidence = Evidence {
            admitted_loss: run.loss,
            loss,
            has_counted_ids: !numbered.is_empty(),
            has_reused_ids: reused.is_some(),
            has_deleted_rows: deleted.is_some(),
            is_order_known: disorder.is_none(),
            is_delivery_known: uncertain.is_none(),
        };
        approve(&evidence).map_err(|reason| {
            let warning = || {
                reused
                    .or(searches().next())
                    .map(|found| found.warning().into())
            };
            let evidence = match reason {
                Decline::ReusedIds => warning(),
                Decline::DeletedRows => deleted,
                Decline::UnknownOrder => disorder,
                _ => uncertain,
            };
            declined(reason, evidence)
        })?;
        if let Some(why) = again.iter().find_map(|found| found.incomplete.as_ref()) {
            let failed = Diagnostic::new("could not check whether event ids are reused");
            return Err(Error::transient(failed.with_detail(why)));
        }
        self.check_bypassed_rows(transaction).await?;
        self.check_registry().await?;
        if [run.loss, loss].contains(&HistoryLoss::Certain) {
            tracing::error!(
                "the database has lost events that are in Kafka, because the promoted server had not received all WAL; their ids are not issued again, so the recovery continues"
            );
        }
        let detail = json!({
            "instance": self.config.worker.instance,
            "why": context.cause.as_ref().map(Error::line),
            "missing": self.events.missing(),
        });
        AuditAction::RecoverStart
            .record(client, &self.config.postgres.slot, &detail)
            .await
    }

    /// Fails if events need Avro schemas and the registry is down. Retries during an outage would
    /// otherwise use up `recover.max_per_day`.
    async fn check_registry(&self) -> Result<()> {
        let name = self.config.tables.iter().find_map(|table| {
            let choice = (table.payload_schema.as_ref()).or(table.key_schema.as_ref())?;
            let topic = (self.topics.iter()).find(|topic| table.topic.may_route_to(topic))?;
            // The answer that a subject does not exist also shows that the registry is up.
            let subject = choice.subject.of_topic(topic);
            Some((subject.unwrap_or_else(|| topic.clone()), choice.version))
        });
        let Some((subject, version)) = name.filter(|_| self.events.missing() > 0) else {
            return Ok(());
        };
        let fetcher = SchemaFetcher::new(self.config);
        match fetcher.registry()?.by_subject(&subject, version).await {
            Err(e) if e.kind == RegistryErrorKind::Unavailable => {
                Err(Error::transient(*e.diagnostic))
            }
            _ => Ok(()),
        }
    }

    /// Decides whether the rows that were committed since [`Recovery::approve_start`] may be
    /// published.
    pub(super) async fn approve_rest(
        &self,
        transaction: &Transaction<'_>,
        run: AutomaticRun,
    ) -> Result<()> {
        let deleted = self.counted_deletes(transaction, run).await?;
        let disorder = self.unknown_order(transaction).await?;
        let evidence = Evidence {
            has_deleted_rows: deleted.is_some(),
            is_order_known: disorder.is_none(),
            ..Evidence::NONE
        };
        approve(&evidence).map_err(|reason| declined(reason, deleted.or(disorder)))?;
        self.check_bypassed_rows(transaction).await
    }

    /// Returns whether no table with another counter publishes to the same topics. Otherwise the
    /// same ids recur there anyway, and prove nothing.
    fn has_own_ids(&self, numbered: &[NumberedTable], found: &ReusedIds) -> bool {
        let stored = |name: &str| self.tables.iter().find(|table| table.name == name);
        let own = numbered.iter().find(|table| table.name() == found.table);
        let sequence = own.and_then(NumberedTable::sequence_oid);
        !numbered.iter().any(|other| {
            let name = other.name();
            name != found.table
                && (sequence.is_none() || other.sequence_oid() != sequence)
                && stored(&name)
                    .zip(stored(&found.table))
                    .is_some_and(|(other, own)| own.may_share_topic(other))
        })
    }

    async fn unknown_order(&self, transaction: &Transaction<'_>) -> Result<Option<Diagnostic>> {
        match self.check_order(transaction).await {
            // Any error of the server has an SQLSTATE.
            Err(e) if e.kind == ErrorKind::Usage && e.sqlstate().is_none() => {
                Ok(Some(e.diagnostic()))
            }
            checked => checked.map(|()| None),
        }
    }

    /// Describes an event that compaction might have removed, because Kafka has a later one with
    /// its key. Publishing it again would make it the key's latest record.
    async fn compacted_event(&self, transaction: &Transaction<'_>) -> Result<Option<Diagnostic>> {
        if self.report.delivered == 0 {
            return Ok(None);
        }
        let topics = Vec::from_iter(self.topics.iter().cloned());
        let mut compacted = kafka::existing_topics(&self.config.kafka, topics)
            .await?
            .topics;
        compacted.retain(|_, topic| !topic.is_uncompacted);
        for table in &self.tables {
            if !compacted
                .keys()
                .any(|topic| table.topic.may_route_to(topic))
            {
                continue;
            }
            let columns = format!(
                "{}, {}",
                reading::text(&table.key),
                table.standings.event.digest()
            );
            let sql = table.in_order(&columns, &self.condition(table));
            let mut rows = pin!(reading::rows(transaction, &sql).await?);
            let mut key_without_record: Option<Vec<u8>> = None;
            while let Some(row) = reading::next(&mut rows).await? {
                let Some(key): Option<&[u8]> = row.get(0) else {
                    continue;
                };
                let found = self.events.of(digest_of(&row, 1));
                if found == Some(Delivery::NoRecord) {
                    key_without_record = Some(key.to_vec());
                } else if key_without_record.as_deref() == Some(key)
                    && found == Some(Delivery::Delivered)
                {
                    return Ok(Some(Diagnostic::new(format!(
                        "an event of key {} in table {} is not in Kafka although a later one is, so compaction might have removed it",
                        quote::value(&String::from_utf8_lossy(key)),
                        table.name
                    ))));
                }
            }
        }
        Ok(None)
    }

    /// Describes the first evidence that rows were deleted by something other than `prune`.
    async fn deleted_rows(
        &self,
        transaction: &Transaction<'_>,
        run: AutomaticRun,
    ) -> Result<Option<Diagnostic>> {
        if let Some(pending) = &self.deleted_from_slot {
            return Ok(Some(pending.clone()));
        }
        for table in &self.tables {
            // A key's first event need not have the number 1.
            let mut missing = self.report.missing.iter();
            if let Some(gap) = missing.find(|gap| gap.table == table.name && gap.from > 1)
                && numbers_consecutively(transaction, table).await?
            {
                return Ok(Some(Diagnostic::new(format!(
                    "event number {} of key {} is neither in table {} nor in Kafka",
                    gap.from,
                    quote::value(&gap.key),
                    table.name
                ))));
            }
        }
        match self.truncated_table(transaction).await? {
            None => self.counted_deletes(transaction, run).await,
            truncated => Ok(truncated),
        }
    }

    /// Describes a table that has got a new data file since the position last moved, and has no
    /// older row. `VACUUM FULL` and other rewrites keep the rows.
    async fn truncated_table(&self, transaction: &Transaction<'_>) -> Result<Option<Diagnostic>> {
        let oids = Vec::from_iter(self.tables.iter().map(|table| table.oid));
        let slot = &self.config.postgres.slot;
        for (root, oid, xmin) in rewritten_since_position(transaction, slot, &oids).await? {
            let Some(table) = self.tables.iter().find(|table| table.oid == root) else {
                continue;
            };
            let kept = format!(
                "SELECT EXISTS (SELECT FROM {} WHERE r.tableoid = {oid} AND age(r.xmin) >= age('{xmin}'::xid))",
                table.from
            );
            let row = transaction.query_one(&kept, &[]).await;
            if !row.map_err(reading::unreadable)?.get::<_, bool>(0) {
                let found = format!(
                    "table {} or one of its partitions appears to have been truncated",
                    table.name
                );
                return Ok(Some(found.into()));
            }
        }
        Ok(None)
    }

    async fn counted_deletes(
        &self,
        transaction: &Transaction<'_>,
        run: AutomaticRun,
    ) -> Result<Option<Diagnostic>> {
        if run.may_be_pruned {
            return Ok(None);
        }
        let oids = Vec::from_iter(self.tables.iter().map(|table| table.oid));
        let found = unexplained_deletes(transaction, &oids).await?;
        Ok(found.first().map(|deletes| {
            Diagnostic::new(deletes.to_string()).with_hint(format!(
                "if that was a one-off, keep it from declining later recoveries with SELECT pg_stat_reset_single_table_counters({}), as a superuser", deletes.oid))
        }))
    }

    /// Declines if rows have bypassed the cutover trigger. The stream would have halted at them.
    async fn check_bypassed_rows(&self, transaction: &Transaction<'_>) -> Result<()> {
        let Some(ownership) = Ownership::read(transaction, &self.config.postgres.slot).await?
        else {
            return Ok(());
        };
        match ownership.pending(transaction).await? {
            0 => Ok(()),
            pending => {
                let rows = counted_as(pending, "row has", "rows have");
                let evidence = format!("{rows} bypassed the cutover trigger");
                Err(declined(Decline::Setup, Some(evidence.into())))
            }
        }
    }
}
