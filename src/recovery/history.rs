//! Determines which records in the topics prove delivery: those from a lost history do not, and
//! open transactions can hide some.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio_postgres::Client;

use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::previous_prefix::PreviousPrefix;
use crate::kafka::witness::{self, WitnessRecord};
use crate::outbox::offsets::{high_watermarks, wait_until_stable};
use crate::outbox::reused_ids::{ReusedIds, find_reused_ids, numbered_tables, routed_topics};
use crate::output::note;
use crate::postgres::SqlSession;
use crate::postgres::catalog::slot::database;
use crate::recovery::Recovery;
use crate::recovery::context::RecoveryContext;
use crate::state::facts;
use crate::state::forks::Forks;

impl Recovery<'_> {
    /// Fences earlier producers of this slot, and determines where the database might have lost published events.
    pub(super) async fn find_forks(
        &mut self,
        sql: &SqlSession,
        context: &RecoveryContext,
    ) -> Result<()> {
        if !self.args.dry_run {
            // This aborts any transaction that a killed worker or `recover` left open, so none can
            // commit after the topics are read.
            self.publisher.fence().await?;
            if let Some(record) = &context.witness
                && let Some(previous) = PreviousPrefix::of(&self.config.kafka, Some(record))
            {
                previous
                    .fence(self.config, &record.system_identifier)
                    .await?;
            }
        }
        if self.backlog.is_some() {
            return Ok(()); // this slot has published nothing yet
        }
        let config = self.config;
        let client = &sql.client;
        let (_, server) = facts::connect(&config.postgres, sql, database(client).await?).await?;
        let mut witness = context.witness.clone();
        if let Some(record) = witness.take_if(|record| record.in_transaction) {
            // The witness record is exact only after fencing, and only if no open transaction hides
            // a newer one.
            let settled = witness::read_final(config, &server.system.identifier)
                .await
                .ok()
                .flatten();
            witness = settled.or(Some(WitnessRecord {
                in_transaction: false,
                ..record
            }));
        }
        let is_older_copy = context
            .cause
            .as_ref()
            .is_some_and(|why| why.kind == ErrorKind::Refusal(Refusal::Identity));
        let slot = &config.postgres.slot;
        let row = context.row.as_ref();
        self.forks =
            Forks::find(client, slot, &server, row, witness.as_ref(), is_older_copy).await?;
        let published = witness.and_then(|witness| witness.published).zip(row);
        self.is_witness_ahead =
            published.is_some_and(|(last, row)| last.at.commit_lsn >= row.confirmed);
        Ok(())
    }

    /// Waits until no open Kafka transaction hides a record that is in these topics now.
    pub(super) async fn wait_for_transactions(&self, topics: &BTreeSet<String>) -> Result<()> {
        let kafka = &self.config.kafka;
        let is_dry_run = self.args.dry_run;
        let ends = high_watermarks(kafka, topics.clone(), BTreeSet::new()).await?;
        let limit = Duration::from_secs(if is_dry_run { 0 } else { self.args.wait });
        match wait_until_stable(kafka, ends, limit).await? {
            None => {}
            Some(open) if is_dry_run => {
                note(&format!("{open}; hidden events are counted as missing"))
            }
            Some(open) if !kafka.exactly_once => {
                note(&format!("{open}; hidden events are published again"))
            }
            Some(open) => {
                let diagnostic = Diagnostic::new("could not determine which events are missing from Kafka")
                    .with_detail(format!("{open}; nothing was published"))
                    .with_hint("run this command again after the broker has aborted the transaction (after its producer's transaction.timeout.ms), or raise --wait");
                return Err(Error::transient(diagnostic));
            }
        }
        Ok(())
    }

    /// Returns the topics to which events of the outbox tables might have been routed.
    async fn event_topics(&self) -> Result<BTreeSet<String>> {
        let all = self
            .recorded_partitions
            .keys()
            .chain(&self.topics)
            .cloned()
            .chain(self.config.topics());
        let known = all.filter(|topic| {
            self.tables
                .iter()
                .any(|table| table.topic.may_route_to(topic))
        });
        Ok(routed_topics(self.config)
            .await?
            .into_iter()
            .chain(known)
            .collect())
    }

    /// Warns about ids that a sequence has issued again, or will.
    pub(super) async fn report_reused_ids(
        &mut self,
        client: &Client,
        is_other_identity: bool,
    ) -> Result<()> {
        for found in self.search_reused_ids(client).await? {
            if found.is_suspected() || found.incomplete.is_some() || is_other_identity {
                note(&found.warning());
                self.report.reused_ids.push(found);
            }
        }
        Ok(())
    }

    /// Returns a result for each table with numeric ids, if the database might have lost history.
    pub(super) async fn search_reused_ids(&self, client: &Client) -> Result<Vec<ReusedIds>> {
        let since = self
            .passed
            .as_ref()
            .and_then(|passed| passed.since)
            .filter(|_| !self.args.whole_topic);
        let forks = self.forks.recent(since);
        if forks.is_empty() {
            return Ok(Vec::new());
        }
        let tables = numbered_tables(client, self.config).await?;
        if tables.is_empty() {
            return Ok(Vec::new());
        }
        let topics = self.event_topics().await?;
        Ok(find_reused_ids(self.config, tables, forks, &topics, since).await)
    }

    /// Stores the new forks with the current end offsets. Call it before anything is published.
    pub(super) async fn store_forks(&mut self, client: &Client) -> Result<()> {
        if self.forks.has_new() {
            let ends = high_watermarks(
                &self.config.kafka,
                self.topics.clone(),
                self.event_topics().await?,
            )
            .await?;
            self.forks.set_end_offsets(&ends);
        }
        self.forks.store(client, &self.config.postgres.slot).await
    }
}
