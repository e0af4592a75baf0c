//! Decides what happens to the rows that a table already has when it starts to be streamed.

use tokio_postgres::GenericClient;

use crate::config::{Config, TableConfig};
use crate::core::plural::counted;
use crate::error::{Error, Result};
use crate::outbox::existing_rows::{self, ExistingRows};
use crate::output::{note, outln};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::sql_error;
use crate::setup::first_position::record_not_streamed;
use crate::setup::init::{Init, InitOptions, SetupOutcome};
use crate::state::{expired, not_streamed};

/// The hint for a table that has rows, if neither option was given.
pub(crate) const CHOICES: &str = "add --publish-existing to publish the existing rows first, or --from-now to leave them unpublished and record their ids";

/// What happens to a table's existing rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Policy {
    /// The table is added only if it has none.
    Refuse,
    /// They are recorded in `outbox_tailer.not_streamed`.
    Skip,
    Publish,
}

/// Returns whether the table is configured by a pattern rather than by its name.
pub(crate) fn is_matched(table: &TableConfig) -> bool {
    table.pattern.is_some()
}

impl InitOptions {
    pub(crate) fn policy(&self, table: &TableConfig) -> Policy {
        // Before `--start-over`, the old slot has probably streamed the rows.
        let is_new_match = is_matched(table) && !self.start_over;
        if self.from_now {
            Policy::Skip
        } else if self.publish_existing || is_new_match {
            Policy::Publish
        } else {
            Policy::Refuse
        }
    }

    pub(crate) fn tables_with(&self, policy: Policy, tables: &[TableConfig]) -> Vec<TableConfig> {
        let tables = tables.iter().filter(|table| self.policy(table) == policy);
        tables.cloned().collect()
    }
}

/// Returns a copy of the configuration that has only these tables.
pub(crate) fn restricted(config: &Config, tables: Vec<TableConfig>) -> Config {
    let mut config = config.clone();
    config.tables = tables;
    config
}

impl Init<'_> {
    /// Fails if a table must be empty and is not. Returns an error for each table whose rows are to
    /// be published and have no known order.
    pub(crate) async fn check_existing_rows(&self, tables: &[TableConfig]) -> Result<Vec<Error>> {
        let must_be_empty = self.args.tables_with(Policy::Refuse, tables);
        if !must_be_empty.is_empty() {
            self.refuse_existing_rows(&must_be_empty).await?;
        }
        let published = self.args.tables_with(Policy::Publish, tables);
        if published.is_empty() {
            return Ok(Vec::new());
        }
        existing_rows::check(&restricted(self.config, published), self.args.any_order).await
    }

    /// Returns a publisher for the tables whose rows are to be published, if there are any.
    pub(crate) async fn existing_rows(
        &self,
        tables: &[TableConfig],
    ) -> Result<Option<ExistingRows>> {
        let published = self.args.tables_with(Policy::Publish, tables);
        if published.is_empty() {
            return Ok(None);
        }
        let config = restricted(self.config, published);
        let opened = Box::pin(ExistingRows::open(config, self.args.any_order));
        opened.await.map(Some)
    }
}

/// The changes to `outbox_tailer.not_streamed` that result from adding tables.
#[derive(Default)]
pub(crate) struct NotStreamedChange {
    pub recorded: u64,
    /// The recorded rows of tables that had to be empty.
    pub unexpected: u64,
    /// Rows that an earlier setup had skipped, and that are now published.
    cleared: u64,
}

impl NotStreamedChange {
    /// Records the visible rows of the tables as not streamed, unless they have been published.
    pub(crate) async fn apply(
        transaction: &impl GenericClient,
        config: &Config,
        args: &InitOptions,
        now: &Descriptor,
    ) -> Result<Self> {
        let mut change = NotStreamedChange::default();
        let mut published = Vec::new();
        for table in &config.tables {
            let policy = args.policy(table);
            if policy == Policy::Publish {
                published.extend(now.table(&table.name()).map(|table| table.oid));
                continue;
            }
            let rows = record_not_streamed(transaction, config, table, now).await?;
            change.recorded += rows;
            change.unexpected += if policy == Policy::Refuse { rows } else { 0 };
        }
        if !published.is_empty() {
            let cleared =
                not_streamed::delete_tables(transaction, &config.postgres.slot, &published);
            change.cleared = cleared
                .await
                .map_err(|e| sql_error("could not update outbox_tailer.not_streamed", e))?;
        }
        Ok(change)
    }

    /// Returns the growth of the table, which audit records state for [`not_streamed::count`].
    pub(crate) fn net(&self) -> i64 {
        self.recorded as i64 - self.cleared as i64
    }
}

/// Prints all errors but the last, which it returns.
pub(crate) fn fail_with_all(mut errors: Vec<Error>) -> Result<()> {
    let last = errors.pop();
    errors.iter().for_each(|error| note(&error.line()));
    last.map_or(Ok(()), Err)
}

impl SetupOutcome {
    /// Counts and prints the rows that a publisher has handled, whether or not it has finished.
    pub(crate) fn add_published(&mut self, rows: Option<ExistingRows>) {
        let Some(rows) = rows else { return };
        let (published, quarantined) = (rows.published, rows.quarantined);
        self.expired += rows.expired();
        self.published += published;
        self.quarantined += quarantined;
        if published > 0 {
            outln!("published {}", counted(published, "existing row"));
        }
        if let Some(line) = expired::line(rows.expired()).lines().next() {
            outln!("{line}");
        }
        if quarantined > 0 {
            outln!(
                "parked or dead-lettered {}; see `outbox-tailer parked`",
                counted(quarantined, "existing row")
            );
        }
    }
}
