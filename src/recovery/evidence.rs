//! Collects the evidence on which an automatic recovery goes ahead or declines.

use serde_json::json;
use tokio_postgres::{Client, Transaction};

use crate::core::recovery::{Decline, Evidence, approve};
use crate::core::{Diagnostic, fork::HistoryLoss, plural::counted_as, quote};
use crate::error::{DECLINED, Error, ErrorKind, Refusal, Result};
use crate::kafka::{self, registry::RegistryErrorKind};
use crate::outbox::gaps::{numbers_consecutively, unexplained_deletes};
use crate::outbox::reading::{self, READ_TABLE, Scan};
use crate::outbox::reused_ids::{NumberedTable, ReusedIds, numbered_tables};
use crate::outbox::{records::digest_of, schemas::SchemaFetcher};
use crate::postgres::Query;
use crate::recovery::{
    deliveries::Delivery, plan::AutomaticRun, report::RecoveryReport, rows::OutboxRows,
};
use crate::state::{audit::AuditAction, ownership::Ownership, recovery::rewritten_since_position};

/// Examines the rows that one transaction sees.
pub(super) struct Examination<'a> {
    pub rows: &'a OutboxRows<'a>,
    pub report: &'a RecoveryReport,
    pub transaction: &'a Transaction<'a>,
    pub run: AutomaticRun,
}

impl Examination<'_> {
    /// Decides whether the rows that the transaction sees may be published, and if so writes the
    /// audit record that counts this attempt. Call it once the topics have been searched.
    /// `deleted_from_slot` and `uncertain` are what the checks of the old slot and the topics found.
    pub(super) async fn approve_start(
        &self,
        client: &Client,
        deleted_from_slot: Option<Diagnostic>,
        uncertain: Option<String>,
    ) -> Result<()> {
        let loss = match self.rows.forks.current() {
            None => HistoryLoss::RuledOut,
            Some(fork) if fork.is_certain => HistoryLoss::Certain,
            Some(_) => HistoryLoss::Possible,
        };
        let numbered = numbered_tables(client, self.rows.config).await?;
        // The first search has read the rows before the sequences. An id that was issued again in
        // between shows only in a second one.
        let again = match loss {
            HistoryLoss::Possible => self.rows.search_reused_ids(client).await?,
            HistoryLoss::RuledOut | HistoryLoss::Certain => Vec::new(),
        };
        let searches = || again.iter().chain(&self.report.reused_ids);
        let reused =
            searches().find(|found| found.shows_reuse() && self.has_own_ids(&numbered, found));
        let deleted = match deleted_from_slot {
            None => self.deleted_rows().await?,
            deleted => deleted,
        };
        let disorder = self.unknown_order().await?;
        let uncertain = match uncertain {
            Some(found) => Some(found.into()),
            None => self.compacted_event().await?,
        };
        let evidence = Evidence {
            admitted_loss: self.run.loss,
            loss,
            has_counted_ids: !numbered.is_empty(),
            has_reused_ids: reused.is_some(),
            has_deleted_rows: deleted.is_some(),
            is_order_known: disorder.is_none(),
            is_delivery_known: uncertain.is_none(),
        };
        approve(&evidence).map_err(|reason| {
            let evidence = match reason {
                Decline::ReusedIds => reused
                    .or(searches().next())
                    .map(|found| found.warning().into()),
                Decline::DeletedRows => deleted,
                Decline::UnknownOrder => disorder,
                _ => uncertain,
            };
            declined(reason, evidence)
        })?;
        if let Some(why) = again.iter().find_map(|found| found.incomplete.as_ref()) {
            return Err(
                Error::transient("could not check whether event ids are reused").because(why),
            );
        }
        self.check_bypassed_rows().await?;
        self.check_registry().await?;
        if [self.run.loss, loss].contains(&HistoryLoss::Certain) {
            tracing::error!(
                "the database has lost events that are in Kafka, because the promoted server had not received all WAL; their ids are not issued again, so the recovery continues"
            );
        }
        let detail = json!({
            "instance": self.rows.config.worker.instance,
            "why": self.rows.plan.cause.as_ref().map(Error::line),
            "missing": self.rows.events.missing(),
        });
        AuditAction::RecoverStart
            .record(client, &self.rows.config.postgres.slot, &detail)
            .await
    }

    /// Fails if events need Avro schemas and the registry is down. Retries during an outage would
    /// otherwise use up `recover.max_per_day`.
    async fn check_registry(&self) -> Result<()> {
        let name = self.rows.config.tables.iter().find_map(|table| {
            let choice = (table.payload_schema.as_ref()).or(table.key_schema.as_ref())?;
            let topic = (self.rows.topics.iter()).find(|topic| table.topic.may_route_to(topic))?;
            // The answer that a subject does not exist also shows that the registry is up.
            let subject = choice.subject.of_topic(topic);
            Some((subject.unwrap_or_else(|| topic.clone()), choice.version))
        });
        let Some((subject, version)) = name.filter(|_| self.rows.events.missing() > 0) else {
            return Ok(());
        };
        let fetcher = SchemaFetcher::new(self.rows.config);
        match fetcher.registry()?.by_subject(&subject, version).await {
            Err(e) if e.kind == RegistryErrorKind::Unavailable => {
                Err(Error::transient(*e.diagnostic))
            }
            _ => Ok(()),
        }
    }

    /// Decides whether the rows that were committed since [`Self::approve_start`] may be
    /// published.
    pub(super) async fn approve_rest(&self) -> Result<()> {
        let deleted = self.counted_deletes().await?;
        let disorder = self.unknown_order().await?;
        let evidence = Evidence {
            has_deleted_rows: deleted.is_some(),
            is_order_known: disorder.is_none(),
            ..Evidence::NONE
        };
        approve(&evidence).map_err(|reason| declined(reason, deleted.or(disorder)))?;
        self.check_bypassed_rows().await
    }

    /// Returns whether no table with another counter publishes to the same topics. Otherwise the
    /// same ids recur there anyway, and prove nothing.
    fn has_own_ids(&self, numbered: &[NumberedTable], found: &ReusedIds) -> bool {
        let stored = |name: &str| self.rows.tables.iter().find(|table| table.name == name);
        let own = numbered.iter().find(|table| table.name() == found.table);
        let sequence = own.and_then(NumberedTable::sequence);
        !numbered.iter().any(|other| {
            let name = other.name();
            name != found.table
                && (sequence.is_none() || other.sequence() != sequence)
                && stored(&name)
                    .zip(stored(&found.table))
                    .is_some_and(|(other, own)| own.may_share_topic(other))
        })
    }

    async fn unknown_order(&self) -> Result<Option<Diagnostic>> {
        match self.rows.check_order(self.transaction).await {
            // Any error of the server has an SQLSTATE.
            Err(e) if e.kind == ErrorKind::Usage && e.sqlstate().is_none() => {
                Ok(Some(e.diagnostic()))
            }
            checked => checked.map(|()| None),
        }
    }

    /// Describes an event that compaction might have removed, because Kafka has a later one with
    /// its key. Publishing it again would make it the key's latest record.
    async fn compacted_event(&self) -> Result<Option<Diagnostic>> {
        if self.report.delivered == 0 {
            return Ok(None);
        }
        let topics = Vec::from_iter(self.rows.topics.iter().cloned());
        let mut compacted = kafka::existing_topics(&self.rows.config.kafka, topics)
            .await?
            .topics;
        compacted.retain(|_, topic| !topic.is_uncompacted);
        for table in &self.rows.tables {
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
            let sql = table.in_order(&columns, &self.rows.condition(table));
            let mut rows = Scan::start(self.transaction, &sql).await?;
            let mut key_without_record: Option<Vec<u8>> = None;
            while let Some(row) = rows.next().await? {
                let Some(key): Option<&[u8]> = row.get(0) else {
                    continue;
                };
                let found = self.rows.events.of(digest_of(&row, 1));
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
    async fn deleted_rows(&self) -> Result<Option<Diagnostic>> {
        for table in &self.rows.tables {
            // A key's first event need not have the number 1.
            let mut missing = self.report.missing.iter();
            if let Some(gap) = missing.find(|gap| gap.table == table.name && gap.from > 1)
                && numbers_consecutively(self.transaction, table).await?
            {
                return Ok(Some(Diagnostic::new(format!(
                    "event number {} of key {} is neither in table {} nor in Kafka",
                    gap.from,
                    quote::value(&gap.key),
                    table.name
                ))));
            }
        }
        // A truncated table has got a new data file since the position last moved, and has no older
        // row. `VACUUM FULL` and other rewrites keep the rows.
        let slot = &self.rows.config.postgres.slot;
        for (root, oid, xmin) in
            rewritten_since_position(self.transaction, slot, &self.rows.oids()).await?
        {
            let Some(table) = self.rows.tables.iter().find(|table| table.oid == root) else {
                continue;
            };
            let kept = format!(
                "SELECT EXISTS (SELECT FROM {} WHERE r.tableoid = {oid} AND age(r.xmin) >= age('{xmin}'::xid))",
                table.from
            );
            if !self.transaction.one::<bool>(READ_TABLE, &kept, &[]).await? {
                return Ok(Some(
                    format!(
                        "table {} or one of its partitions appears to have been truncated",
                        table.name
                    )
                    .into(),
                ));
            }
        }
        self.counted_deletes().await
    }

    async fn counted_deletes(&self) -> Result<Option<Diagnostic>> {
        if self.run.may_be_pruned {
            return Ok(None);
        }
        let found = unexplained_deletes(self.transaction, &self.rows.oids()).await?;
        Ok(found.first().map(|deletes| {
            Diagnostic::new(deletes.to_string()).with_hint(format!(
                "once nothing but prune deletes rows, a superuser can allow later automatic recoveries with `SELECT pg_stat_reset_single_table_counters({})`", deletes.oid))
        }))
    }

    /// Declines if rows have bypassed the cutover trigger. The stream would have halted at them.
    async fn check_bypassed_rows(&self) -> Result<()> {
        if let Some(ownership) =
            Ownership::read(self.transaction, &self.rows.config.postgres.slot).await?
            && let pending @ 1.. = ownership.pending(self.transaction).await?
        {
            let rows = counted_as(pending, "row has", "rows have");
            return Err(declined(
                Decline::Setup,
                Some(format!("{rows} bypassed the cutover trigger").into()),
            ));
        }
        Ok(())
    }
}

/// Returns the refusal for a decline. `evidence` describes the cause.
pub(super) fn declined(reason: Decline, evidence: Option<Diagnostic>) -> Error {
    let problem = match reason {
        Decline::OtherDatabase => "this is not the database that events were published from",
        Decline::Position => "the position row is missing or was modified externally",
        Decline::ForeignSlot => "the slot was not created by outbox-tailer for this database",
        Decline::Setup => "the setup has changed or is incomplete",
        Decline::Messages => "the logical decoding messages in the gap cannot be recovered",
        Decline::Limit => "the slot is lost too often",
        Decline::DeletedRows => "undelivered rows might have been deleted",
        Decline::ReusedIds => {
            "the database might have lost published events, and their ids can be issued again"
        }
        Decline::UnknownOrder => "the order of the missing events is unknown",
        Decline::UnknownDelivery => "it is unknown which events were published",
    };
    let mut error = Error::refusal(Refusal::Gap, problem);
    if let Some(evidence) = evidence {
        error = evidence
            .hint()
            .into_iter()
            .fold(error.because(evidence.cause()), Error::with_hint);
    }
    error.with_detail(json!({ DECLINED: reason.name() }))
}
