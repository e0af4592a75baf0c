//! Collects the doubts about a recovery from the database; see [`super::assessment`].

use tokio_postgres::{Client, Transaction};

use crate::core::quote::{self, Command};
use crate::core::recovery::{Decline, Evidence, approve};
use crate::core::{Diagnostic, Step, fork::HistoryLoss, plural::counted_as, step::Role};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::registry::RegistryErrorKind;
use crate::outbox::gaps::numbers_consecutively;
use crate::outbox::reading::{READ_TABLE, yield_to_migrations};
use crate::outbox::reused_ids::{NumberedTable, ReusedIds, numbered_tables};
use crate::outbox::schemas::SchemaFetcher;
use crate::output::note;
use crate::postgres::Query;
use crate::postgres::catalog::{descriptor::Descriptor, slot::database};
use crate::postgres::xid::is_older;
use crate::recovery::assessment::{Assessment, Doubt};
use crate::recovery::filters::updated_out_of_filter;
use crate::recovery::old_slot::doubt_deleted;
use crate::recovery::{partitions::find_departed, report::RecoveryReport, rows::OutboxRows};
use crate::state::audit::{self, RecoverStartDetail};
use crate::state::rows::deletes::unexplained_deletes;
use crate::state::rows::ownership::Ownership;
use crate::state::rows::watermark;
use crate::state::slot::recovery::{RecoveryFacts, rewritten_tables};

/// Examines the rows that one transaction sees.
pub(super) struct Examination<'a, 'r> {
    pub rows: &'a mut OutboxRows<'r>,
    pub report: &'a RecoveryReport,
    pub transaction: &'a Transaction<'a>,
    pub now: &'a Descriptor,
}

impl Examination<'_, '_> {
    /// Adds the doubts that the database gives rise to, and fails unless the rows may be published.
    /// Call it once the topics have been searched.
    pub(super) async fn assess(
        &mut self,
        client: &Client,
        assessment: &mut Assessment,
    ) -> Result<()> {
        let plan = self.rows.plan;
        self.check_order(assessment).await?;
        let mut again = Vec::new();
        // Before the first slot, there is no gap.
        if plan.backlog.is_none() {
            // The first search has read the rows before the sequences. An id that was issued again in
            // between shows only in a second one.
            if self.loss() == HistoryLoss::Possible {
                let search = self.rows.search_reused_ids(client);
                again = yield_to_migrations(self.transaction, search).await?;
            }
            self.check_ids(client, &again, assessment).await?;
            self.check_database(assessment).await?;
            self.check_watermarks(assessment).await?;
            if let Some(found) = self.deleted_rows().await? {
                assessment.add(doubt_deleted(self.rows, self.transaction, found).await?);
            }
            let passed = self.rows.passed.as_ref();
            if let Some(row) = &self.rows.plan.row
                && let Some(found) =
                    find_departed(self.transaction, &row.descriptor, self.now, passed).await?
            {
                // Only a partition that still exists has a step.
                let doubt = match found.steps().is_empty() {
                    true => doubt_deleted(self.rows, self.transaction, found).await?,
                    false => self.doubt_detached(found),
                };
                assessment.add(doubt);
            }
            self.check_bypassed_rows(assessment).await?;
            let filtered = updated_out_of_filter(self.rows, client, self.transaction).await?;
            for found in self.rows.withheld.doubts.iter().cloned().chain(filtered) {
                assessment.add(Doubt::new(Decline::UnknownDelivery, found));
            }
            self.recall_decline(assessment);
        }
        let warnings = self.report.reused_ids.iter().map(ReusedIds::warning);
        for warning in warnings.filter(|warning| !assessment.is_quoted_in(warning)) {
            note(&warning);
        }
        assessment.settle(plan)?;
        match plan.automatic {
            Some(_) => self.begin_attempt(client, &again).await,
            None => Ok(()),
        }
    }

    /// Fails unless the rows that were committed since [`Self::assess`] may be published.
    pub(super) async fn reassess(&mut self) -> Result<()> {
        if self.rows.plan.automatic.is_none() {
            // No other doubt could stop the command, which has begun to publish.
            return self.rows.check_order(self.transaction).await;
        }
        let mut assessment = Assessment::default();
        self.check_order(&mut assessment).await?;
        if let Some(found) = self.counted_deletes().await? {
            assessment.add(Doubt::new(Decline::DeletedRows, found));
        }
        self.check_bypassed_rows(&mut assessment).await?;
        assessment.settle(self.rows.plan)
    }

    /// Writes the audit record that counts a worker's attempt, unless that is bound to fail. `again`
    /// is the second search for reused ids.
    async fn begin_attempt(&self, client: &Client, again: &[ReusedIds]) -> Result<()> {
        if let Some(why) = again.iter().find_map(|found| found.incomplete.as_ref()) {
            return Err(
                Error::transient("could not check whether event ids are reused").because(why),
            );
        }
        self.check_registry().await?;
        if [self.admitted_loss(), self.loss()].contains(&HistoryLoss::Certain) {
            tracing::error!(
                "the database has lost events that are in Kafka, because the promoted server had not received all WAL; their ids are not issued again, so the recovery continues"
            );
        }
        let detail = RecoverStartDetail {
            instance: self.rows.config.worker.instance.clone(),
            why: self.rows.plan.cause.as_ref().map(Error::line),
            missing: self.rows.events.missing(),
        };
        audit::record(client, &self.rows.config.postgres.slot, &detail).await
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

    fn admitted_loss(&self) -> HistoryLoss {
        (self.rows.plan.automatic).map_or(HistoryLoss::RuledOut, |run| run.loss)
    }

    fn loss(&self) -> HistoryLoss {
        match self.rows.forks.current() {
            None => HistoryLoss::RuledOut,
            Some(fork) if fork.is_certain => HistoryLoss::Certain,
            Some(_) => HistoryLoss::Possible,
        }
    }

    /// Doubts the ids if the database has lost events and issues their ids again.
    async fn check_ids(
        &self,
        client: &Client,
        again: &[ReusedIds],
        assessment: &mut Assessment,
    ) -> Result<()> {
        if self.is_sealed() {
            return Ok(());
        }
        let numbered = numbered_tables(client, self.rows.config).await?;
        let searches = || self.report.reused_ids.iter().chain(again);
        let reused =
            searches().find(|found| found.shows_reuse() && self.has_own_ids(&numbered, found));
        let evidence = Evidence {
            admitted_loss: self.admitted_loss(),
            loss: self.loss(),
            has_counted_ids: !numbered.is_empty(),
            has_reused_ids: reused.is_some(),
            ..Evidence::NONE
        };
        if let Err(reason) = approve(&evidence) {
            let found = reused.or(searches().next()).map(ReusedIds::warning);
            let found = found.unwrap_or("the event ids come from a counter".into());
            assessment.add(Doubt::new(reason, found));
        }
        Ok(())
    }

    /// Makes the command stop for a partition that can be attached again. Afterwards, nothing could
    /// tell its missing events from the delivered ones.
    fn doubt_detached(&self, mut found: Diagnostic) -> Doubt {
        let plan = self.rows.plan;
        let is_settled = plan.args.unproven.omit_unproven;
        if !is_settled && plan.automatic.is_none() {
            let omit =
                "or, to leave its events unpublished without any record, add --omit-unproven";
            found = found.with_step(Step::new(omit).lossy());
        }
        Doubt::new(Decline::DeletedRows, found).needs_choice(is_settled)
    }

    /// Returns whether `handover` has ended the stream, which explains another database.
    fn is_sealed(&self) -> bool {
        (self.rows.plan.row.as_ref()).is_some_and(|row| row.seal.is_some())
    }

    async fn check_database(&self, assessment: &mut Assessment) -> Result<()> {
        let facts = RecoveryFacts::read(self.transaction, self.rows.config).await?;
        if let Some(found) = facts.other_database(&database(self.transaction).await?)
            && !self.rows.plan.args.accept_identity
        {
            // A database that was only renamed still has its own watermarks.
            let slot = &self.rows.config.postgres.slot;
            let is_copy =
                !self.is_sealed() && watermark::has_copies(self.transaction, slot).await?;
            let found = match is_copy {
                true => found
                    .with_detail(
                        "this database is a copy, and would publish to the topics of the original",
                    )
                    .with_hint("if you meant the original, correct postgres.url")
                    .with_step(
                        Step::new("to publish from this copy from now on, add --accept-identity")
                            .lossy(),
                    ),
                false => found,
            };
            assessment.add(Doubt::new(Decline::OtherDatabase, found).needs_choice(!is_copy));
        }
        Ok(())
    }

    /// Adds a doubt if the watermarks were copied, and no seal shows which rows were published.
    async fn check_watermarks(&self, assessment: &mut Assessment) -> Result<()> {
        let (plan, slot) = (self.rows.plan, &self.rows.config.postgres.slot);
        if plan.position.is_some()
            && plan.row.as_ref().is_some_and(|row| row.seal.is_none())
            && watermark::has_copies(self.transaction, slot).await?
        {
            let found = Diagnostic::new(
                "logical replication, a dump or pg_repack has copied the watermarks",
            )
            .with_detail("copied events whose records have expired are published again")
            .with_step(
                Step::with(
                    "to avoid that after a move, run",
                    Command::tailer("handover --seal"),
                )
                .followed_by(" against the old server"),
            );
            assessment.add(Doubt::new(Decline::UnknownDelivery, found));
        }
        Ok(())
    }

    /// Adds the reason for which a worker has declined, if its evidence has disappeared since.
    fn recall_decline(&self, assessment: &mut Assessment) {
        let row = self.rows.plan.row.as_ref();
        if let Some(refusal) = row.and_then(|row| row.refusal.as_ref())
            && let Some(reason) = refusal.decline()
            && let earlier = refusal.decline_error().cause()
            && !assessment.is_quoted_in(&earlier)
        {
            let found =
                Diagnostic::new("automatic recovery has declined earlier").with_detail(earlier);
            assessment.add(match reason {
                Decline::DeletedRows => Doubt::of_deleted_rows(self.rows.plan, found),
                _ => Doubt::new(reason, found),
            });
        }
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

    /// Doubts the order if it is unknown, or rests only on the operator's word for the `order` column.
    async fn check_order(&mut self, assessment: &mut Assessment) -> Result<()> {
        let sources = |rows: &OutboxRows<'_>| {
            Vec::from_iter(rows.tables.iter().map(|table| table.order_source.clone()))
        };
        if let Some(found) = self.unknown_order().await? {
            assessment.add(Doubt::new(Decline::UnknownOrder, found).needs_remedy());
            return Ok(());
        }
        let configured = sources(self.rows);
        self.rows.distrust_order();
        if sources(self.rows) != configured
            && let Some(found) = self.unknown_order().await?
        {
            assessment.add(Doubt::new(Decline::UnknownOrder, found));
        }
        for (table, source) in self.rows.tables.iter_mut().zip(configured) {
            table.order_source = source;
        }
        Ok(())
    }

    async fn unknown_order(&mut self) -> Result<Option<Diagnostic>> {
        match self.rows.check_order(self.transaction).await {
            // Any error of the server has an SQLSTATE.
            Err(e) if e.kind == ErrorKind::Usage && e.sqlstate().is_none() => {
                Ok(Some(e.diagnostic()))
            }
            checked => checked.map(|()| None),
        }
    }

    /// Describes the first evidence that rows might have been deleted by something other than `prune`.
    async fn deleted_rows(&self) -> Result<Option<Diagnostic>> {
        for table in &self.rows.tables {
            // A key's first event need not have the number 1.
            let mut missing = self.report.missing.iter();
            if let Some(gap) = missing.find(|gap| gap.table == table.name && gap.from > 1)
                && numbers_consecutively(self.transaction, table, &self.rows.is_covered()).await?
            {
                return Ok(Some(Diagnostic::new(format!(
                    "revision {} of key {} is neither in table {} nor in Kafka",
                    gap.from,
                    quote::value(&gap.key),
                    table.name
                ))));
            }
        }
        // The catalogs and statistics of another server say nothing about the gap.
        if self.rows.plan.position.is_none() || self.is_sealed() {
            return Ok(None);
        }
        // A truncated table has got a new data file since the position last moved, and has no older
        // row. `VACUUM FULL` and other rewrites keep the rows, but an empty table has none to show that.
        let slot = &self.rows.config.postgres.slot;
        let rewritten = rewritten_tables(self.transaction, slot, &self.rows.oids()).await?;
        for heap in rewritten.iter().filter(|heap| heap.is_after_position) {
            let Some(table) = self.rows.tables.iter().find(|table| table.oid == heap.root) else {
                continue;
            };
            let kept = format!(
                "SELECT EXISTS (SELECT FROM {} WHERE r.tableoid = {} AND {})",
                table.from,
                heap.oid,
                is_older("r", heap.changed_by + 1)
            );
            if !self.transaction.one::<bool>(READ_TABLE, &kept, &[]).await? {
                return Ok(Some(
                    format!(
                        "table {} or one of its partitions was truncated, or rewritten while it was empty",
                        table.name
                    )
                    .into(),
                ));
            }
        }
        self.counted_deletes().await
    }

    async fn counted_deletes(&self) -> Result<Option<Diagnostic>> {
        let facts = RecoveryFacts::read(self.transaction, self.rows.config).await?;
        let (rows, may_be_pruned) = (&self.rows, |oid| {
            facts.may_be_pruned && !self.is_replacement(oid)
        });
        let (oids, position) = (rows.oids(), rows.plan.position);
        let found = unexplained_deletes(
            self.transaction,
            rows.config,
            &oids,
            position,
            may_be_pruned,
        );
        Ok(found.await?.map(|deletes| {
            let reset = deletes.lasting.first().map(|oid| {
                let reset = format!("SELECT pg_stat_reset_single_table_counters({oid})");
                let lead = "after this recovery, and once nothing but prune deletes rows, a superuser can allow later automatic recoveries with";
                let step = Step::with(lead, Command::sql(&reset)).by(Role::Superuser);
                step.giving_up("discards this evidence")
            });
            Diagnostic::new(deletes.to_string()).with_steps(reset)
        }))
    }

    /// Returns whether a table has replaced a recorded one. `prune` does not explain its deletes, unless
    /// a trigger has repeated them there, which nothing shows afterwards.
    fn is_replacement(&self, oid: u32) -> bool {
        let (Some(row), Some(table)) = (
            &self.rows.plan.row,
            self.rows.tables.iter().find(|table| table.oid == oid),
        ) else {
            return false;
        };
        self.rows.plan.is_caused_by(Refusal::Publication)
            && row
                .descriptor
                .table(&table.name)
                .is_some_and(|recorded| recorded.oid != oid)
    }

    /// Doubts the setup if rows have bypassed the cutover trigger. The stream would have halted at them.
    async fn check_bypassed_rows(&self, assessment: &mut Assessment) -> Result<()> {
        if let Some(ownership) =
            Ownership::read(self.transaction, &self.rows.config.postgres.slot).await?
            && let pending @ 1.. = ownership.pending(self.transaction).await?
        {
            let rows = counted_as(pending, "row has", "rows have");
            let found = format!("{rows} bypassed the cutover trigger");
            assessment.add(Doubt::new(Decline::Setup, found));
        }
        Ok(())
    }
}
