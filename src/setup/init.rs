//! Creates the publication, the slot and the position row, in an order that can be resumed after
//! any interruption.
//!
//! 1. Create the publication under a table lock that waits for open writers. A row inserted before
//!    the publication exists and committed after the slot's start would never be streamed.
//! 2. Create a *temporary* slot with an exported snapshot. Exactly the rows in that snapshot are
//!    never streamed.
//! 3. In one transaction with that snapshot, publish them or record their ids, and insert the
//!    position row.
//! 4. Copy the temporary slot to the permanent one. An interruption before this step leaves no
//!    slot, and at most a position row whose slot never existed.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use tokio_postgres::GenericClient;

use crate::config::{Config, TableConfig};
use crate::core::event::prefix_name;
use crate::core::start_check::Slot;
use crate::error::{Error, Result};
use crate::output::{out_sql, outln, print_lines};
use crate::postgres::catalog::columns::check_columns;
use crate::postgres::catalog::descriptor::{Descriptor, check_table_kinds};
use crate::postgres::catalog::row_filters;
use crate::postgres::catalog::slot::read_slot;
use crate::postgres::{SqlSession, replication, sql_error};
use crate::setup::locks::{COMPATIBLE_WITH_ALTER, execute_with_retry};
use crate::setup::migrations;
use crate::signals::interruptible;
use crate::state::audit::{self, AuditAction};
use crate::state::diagnosis;
use crate::state::not_streamed::{self, published_rows};
use crate::state::position::{self, PositionRow};
use crate::state::problem::StartProblem;
use crate::state::{prefixes, schema, tables};

/// The options of `outbox-tailer init`, whose help text describes them.
#[derive(Debug, Default)]
pub(crate) struct InitOptions {
    pub dry_run: bool,
    pub from_now: bool,
    pub publish_existing: bool,
    pub any_order: bool,
    pub adopt_slot: Option<String>,
    pub start_over: bool,
    pub abandon_messages: bool,
    pub accept_kafka: bool,
    pub accept_lost_topic: Option<String>,
    pub wait: u64,
    pub sample: bool,
    pub worker_role: Option<String>,
    pub json: bool,
}

/// The result of `init`, or its plan in a dry run.
#[derive(Default)]
pub(crate) struct SetupOutcome {
    /// Whether the position row is new.
    pub created: bool,
    /// The names of the tables and prefixes that the slot has begun or ceased to stream.
    pub added: Vec<String>,
    pub removed: Vec<String>,
    /// The number of existing rows that were published. The next fields count the others.
    pub published: u64,
    pub quarantined: u64,
    pub not_streamed: u64,
    /// The published rows whose timestamp was past their topic's retention.
    pub expired: u64,
    /// An error for each table that matches a pattern and was not added, although others were.
    pub left_out: Vec<Error>,
}

pub(crate) use crate::setup::publication::publication_may_be_newer;

/// The configuration, options and connection shared by the commands that set up a slot, such as
/// `init`, `recover` and `cutover`.
pub(crate) struct Init<'a> {
    pub config: &'a Config,
    pub args: &'a InitOptions,
    pub sql: SqlSession,
    /// The epoch for a new position row. It is greater than the epoch of any existing witness
    /// record.
    pub epoch: i64,
    /// The ownership column, if the slot is being created for a cutover (see [`crate::state::ownership`]).
    pub ownership_column: Option<&'a str>,
}

/// The position row and slot that exist before a setup, and how the configured tables differ from
/// the recorded ones.
pub(crate) struct ExistingSetup {
    row: Option<PositionRow>,
    slot: Option<Slot>,
    changes: TableChanges,
}

impl ExistingSetup {
    pub(crate) fn changes_sources(&self) -> bool {
        !(self.changes.added.is_empty() && self.changes.removed.is_empty())
    }
}

/// The tables that were added to the configuration since the position row was written, and the tables
/// and prefixes that were removed.
#[derive(Default)]
struct TableChanges {
    added: Vec<TableConfig>,
    removed: Vec<Source>,
    /// An error for each table that matches a pattern and cannot be added.
    left_out: Vec<Error>,
}

/// A table or a prefix that the position row records.
pub(super) enum Source {
    Table(String),
    Prefix(String),
}

impl Source {
    fn name(&self) -> String {
        match self {
            Source::Table(name) => name.clone(),
            Source::Prefix(prefix) => prefix_name(prefix),
        }
    }
}

impl Init<'_> {
    /// Reads the existing setup and fails if a later step would fail. It changes nothing.
    pub(crate) async fn validate(&self) -> Result<ExistingSetup> {
        check_columns(&self.sql.client, &self.config.tables).await?;
        row_filters::check_keys(&self.sql.client, self.config).await?;
        check_table_kinds(&self.describe().await?)?;
        self.refuse_other_stream().await?;
        let row = self.row().await?;
        if schema::exists(&self.sql.client).await? {
            let configured = self.config.prefix_ids();
            prefixes::check_unshared(&self.sql.client, self.slot_name(), &configured).await?;
        }
        let slot = read_slot(&self.sql.client, self.slot_name()).await?;
        let complete = slot.is_some()
            || (row.is_some() && audit::was_completed(&self.sql.client, self.slot_name()).await?);
        self.check_preconditions(row.as_ref(), slot.as_ref(), complete)
            .await?;
        let changes = match (&row, &slot) {
            (Some(row), Some(_)) if !self.args.start_over => self.changed_tables(row).await?,
            _ => TableChanges::default(),
        };
        self.validate_new_topics().await?;
        if self.ownership_column.is_none() {
            self.routed_topics().await?;
        }
        Ok(ExistingSetup { row, slot, changes })
    }

    /// Validates the setup, waits for open transactions, and then creates the Kafka topics and the
    /// worker's schema.
    pub(crate) async fn prepare(&mut self) -> Result<ExistingSetup> {
        let found = self.validate().await?;
        if !self.args.dry_run && (found.slot.is_none() || self.args.start_over) {
            interruptible(self.wait_for_open_transactions()).await?;
        }
        self.create_topics_and_schema().await?;
        Ok(found)
    }

    /// Creates what a worker needs besides the slot, however that comes about. Call
    /// [`Init::validate_new_topics`] first.
    pub(crate) async fn create_topics_and_schema(&mut self) -> Result<()> {
        self.prepare_witness().await?;
        self.prepare_dead_letters().await?;
        self.prepare_topics().await?;
        self.migrate().await
    }

    /// Creates whichever of the publication, the slot and the position row are missing, and keeps
    /// suitable existing ones.
    pub(crate) async fn set_up(&mut self) -> Result<()> {
        let found = self.prepare().await?;
        self.complete(found).await.map(drop)
    }

    /// Does the part of [`Init::set_up`] that follows [`Init::prepare`].
    pub(crate) async fn complete(&mut self, found: ExistingSetup) -> Result<SetupOutcome> {
        let ExistingSetup { row, slot, changes } = found;
        let mut outcome = SetupOutcome {
            created: self.args.start_over || row.is_none() || slot.is_none(),
            ..SetupOutcome::default()
        };
        if outcome.created {
            outcome.added = self.config.outboxes().map(|table| table.name()).collect();
        }
        match (row, slot) {
            (row, slot) if self.args.start_over => {
                self.start_over(row.as_ref(), slot.as_ref()).await?;
                let again = match (self.args.from_now, self.args.publish_existing) {
                    (true, _) => "init --from-now",
                    (_, true) => "init --publish-existing",
                    _ => "init",
                };
                self.create_all(&mut outcome).await.map_err(|e| {
                    let gone = format!("the old replication slot and its position row are already dropped, so continue with `outbox-tailer {again}`, without --start-over");
                    Error::new(e.kind, e.diagnostic().with_hint(gone))
                })?;
            }
            (Some(row), Some(_)) => self.keep(&row, changes, &mut outcome).await?,
            (None, Some(slot)) => {
                self.adopt(&slot).await?;
                self.warn_of_newer_publication().await?;
            }
            (row, None) => {
                if row.is_some() {
                    self.delete_unfinished().await?;
                }
                self.create_all(&mut outcome).await?;
            }
        }
        if !self.args.dry_run {
            published_rows::forget_finished(&self.sql.client, self.slot_name()).await?;
        }
        Ok(outcome)
    }

    /// Returns whether neither the slot nor the position row exists. A position row that this role
    /// cannot read counts as missing.
    pub(crate) async fn is_fresh(&self) -> Result<bool> {
        let has_slot = read_slot(&self.sql.client, self.slot_name())
            .await?
            .is_some();
        Ok(!has_slot && !self.row().await.is_ok_and(|row| row.is_some()))
    }

    /// Reads the position row. Returns `None` if the row or the worker's schema does not exist.
    pub(crate) async fn row(&self) -> Result<Option<PositionRow>> {
        if !schema::exists(&self.sql.client).await? {
            return Ok(None);
        }
        position::read_to_migrate(&self.sql.client, self.slot_name()).await
    }

    /// Runs statements that alter the outbox tables in one transaction. It waits for the table
    /// locks as long as `--wait` allows.
    pub(crate) async fn alter_tables(&self, statements: &str) -> Result<()> {
        let (client, tables) = (&self.sql.client, &self.config.tables);
        let wait = Duration::from_secs(self.args.wait);
        execute_with_retry(client, tables, wait, COMPATIBLE_WITH_ALTER, statements).await?;
        Ok(())
    }

    pub(crate) fn slot_name(&self) -> &str {
        &self.config.postgres.slot
    }

    pub(crate) fn publication(&self) -> &str {
        &self.config.postgres.publication
    }

    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + Duration::from_secs(self.args.wait)
    }

    /// Runs a statement, or prints it in a dry run.
    pub(crate) async fn execute(
        &self,
        client: &impl GenericClient,
        what: &str,
        statement: &str,
    ) -> Result<()> {
        if self.args.dry_run {
            out_sql!("{statement};");
            return Ok(());
        }
        client
            .batch_execute(statement)
            .await
            .map_err(|e| sql_error(what, e))
    }

    pub(crate) async fn describe(&self) -> Result<Descriptor> {
        position::describe(&self.sql.client, self.config).await
    }

    /// Returns the added and removed outbox tables. Fails if the publication has changed in any
    /// other way.
    async fn changed_tables(&self, row: &PositionRow) -> Result<TableChanges> {
        let now = self.describe().await?;
        let problems = diagnosis::publication(self.config, row, &now);
        if let Some(problem) = problems.into_iter().find(|problem| {
            !matches!(
                problem,
                StartProblem::TableMismatch { .. } | StartProblem::PrefixMismatch(_)
            )
        }) {
            return Err(problem.error());
        }
        let mut added: Vec<TableConfig> = self
            .config
            .tables
            .iter()
            .filter(|t| !row.descriptor.tables.contains_key(&t.name()))
            .cloned()
            .collect();
        // The worker removes a dropped table that matched a pattern, after its last event.
        let (lasting, _) = tables::comparable(self.config, &row.descriptor, &now);
        let prefixes = lasting
            .prefixes
            .into_keys()
            .filter(|prefix| !now.prefixes.contains_key(prefix));
        let tables = lasting
            .tables
            .into_keys()
            .filter(|name| !now.tables.contains_key(name));
        let removed = prefixes
            .map(Source::Prefix)
            .chain(tables.map(Source::Table))
            .collect();
        let left_out = self.leave_out_unordered(&mut added).await?;
        Ok(TableChanges {
            added,
            removed,
            left_out,
        })
    }

    /// Keeps a complete existing setup, and applies changes to the list of outbox tables.
    async fn keep(
        &mut self,
        row: &PositionRow,
        changes: TableChanges,
        outcome: &mut SetupOutcome,
    ) -> Result<()> {
        let (added, removed) = (changes.added, changes.removed);
        outcome.left_out = changes.left_out;
        // Remove first: that step can fail until a worker has caught up, and nothing has
        // been changed by then.
        for source in &removed {
            self.remove_source(&row.descriptor, source).await?;
            outcome.removed.push(source.name());
        }
        if !added.is_empty() {
            self.add_tables(&added, outcome).await?;
        }
        let has_new_prefixes = self.add_prefixes(row, outcome).await?;
        if added.is_empty() && removed.is_empty() && !has_new_prefixes {
            outln!(
                "kept publication {}, replication slot {}, position {}",
                self.publication(),
                self.slot_name(),
                row.confirmed
            );
        }
        if !self.args.dry_run && !audit::was_completed(&self.sql.client, self.slot_name()).await? {
            // An earlier run was interrupted after creating the slot, possibly before enabling
            // failover on it.
            if self.wants_failover() {
                let mut replication = replication::ReplicationSession::connect(
                    &self.config.postgres,
                    &self.sql.endpoint,
                )
                .await?;
                replication
                    .query(
                        "could not enable failover for the replication slot",
                        &self.failover_command(),
                    )
                    .await?;
            }
            AuditAction::InitDone
                .record(&self.sql.client, self.slot_name(), &json!({}))
                .await?;
        }
        Ok(())
    }

    pub(crate) async fn migrate(&mut self) -> Result<()> {
        let version = schema::required_version(self.config);
        if !schema::is_current(&self.sql.client, version).await? {
            if self.args.dry_run && self.ownership_column.is_some() {
                outln!("-- create schema outbox_tailer, version {version}");
                return Ok(());
            } else if self.args.dry_run {
                migrations::WORKER.print(version);
                print_lines(migrations::NOT_STREAMED_KEYS);
                return Ok(());
            }
            let what = "could not create schema outbox_tailer";
            let create = "CREATE SCHEMA IF NOT EXISTS outbox_tailer";
            self.execute(&self.sql.client, what, create).await?;
            migrations::WORKER
                .apply(&mut self.sql.client, version, what)
                .await?;
            outln!("created schema outbox_tailer, version {version}");
        }
        if not_streamed::needs_keys(&self.sql.client).await? {
            let what = "could not add columns to outbox_tailer.not_streamed";
            self.execute(&self.sql.client, what, migrations::NOT_STREAMED_KEYS)
                .await?;
        }
        Ok(())
    }

    pub(crate) async fn migrate_sample(&mut self) -> Result<()> {
        if self.args.dry_run {
            migrations::SAMPLE.print(1);
            return Ok(());
        }
        let what = "could not create the sample tables";
        self.execute(&self.sql.client, what, "SET search_path = public")
            .await?;
        migrations::SAMPLE
            .apply(&mut self.sql.client, 1, what)
            .await?;
        self.execute(&self.sql.client, what, "SET search_path = pg_catalog")
            .await?;
        outln!("created the sample tables sales_order and outbox_event");
        Ok(())
    }
}
