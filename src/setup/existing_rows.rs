//! Publishes, records or refuses the rows that a table has when it starts to be streamed.

use tokio_postgres::Transaction;

use crate::config::{Config, TableConfig, qualified};
use crate::core::plural::counted;
use crate::core::quote::{self, Command};
use crate::core::{
    Diagnostic, Step, convert::Column, outbox_config::NullKey, record::Unpublishable,
};
use crate::error::{Error, Result};
use crate::outbox::reading::READ_TABLE;
use crate::outbox::rows::{StoredTable, null_key_remedy};
use crate::output::{note, outln};
use crate::postgres::Query;
use crate::postgres::catalog::columns::{has_default, read_all_columns};
use crate::postgres::catalog::{descriptor::Descriptor, event::EventSql, row_filters::RowFilters};
use crate::republish::existing_rows::{self, ExistingRows};
use crate::setup::kafka;
use crate::setup::options::{InitOptions, Policy, RowCounts};
use crate::state::context::Context;
use crate::state::rows::ownership::POLLERS_COLUMN;
use crate::state::undelivered::{expired, not_streamed};

/// Returns the steps for a table that has rows, if neither option was given.
pub(super) fn choices() -> [Step; 2] {
    [
        Step::new("add --publish-existing to publish the existing rows first"),
        Step::new("or add --from-now to leave them unpublished and record their ids").lossy(),
    ]
}

/// Works like [`choices`], and adds `cutover`. That comes first if the table appears to have pollers,
/// beside which the other steps publish every event twice.
async fn starting_points(ctx: &Context<'_>, table: &TableConfig) -> Result<Vec<Step>> {
    let cutover = |when: &str| Step::with(when, Command::tailer("cutover")).followed_by(" instead");
    let mut steps = Vec::from(choices());
    let is_polled = !with_pollers_column(ctx, std::slice::from_ref(table))
        .await?
        .is_empty();
    // `cutover` refuses a slot that `init` has created.
    if is_polled && ctx.is_fresh().await? {
        steps[0] =
            Step::new("otherwise, add --publish-existing to publish the existing rows first");
        steps.insert(
            0,
            cutover(&format!(
                "if pollers mark rows in its column {POLLERS_COLUMN}, run"
            )),
        );
    } else {
        steps[0] = Step::new(
            "if nothing else publishes the table, add --publish-existing to publish the existing rows first",
        );
        steps.push(cutover(
            "or, to migrate from pollers that mark delivered rows, run",
        ));
        steps.push(Step::new(
            "or, if pollers delete the rows that they publish, stop them before you add --publish-existing",
        ));
    }
    Ok(steps)
}

/// Returns the names of the tables in whose new rows the pollers' usual column is NULL.
pub(crate) async fn with_pollers_column(
    ctx: &Context<'_>,
    tables: &[TableConfig],
) -> Result<Vec<String>> {
    let is_marker =
        |column: &Column| column.name == POLLERS_COLUMN && column.optional && !has_default(column);
    let tables = tables
        .iter()
        .zip(read_all_columns(ctx.client(), tables).await?);
    let polled = tables.filter(|(_, columns)| columns.iter().any(is_marker));
    Ok(polled.map(|(table, _)| table.name()).collect())
}

/// Returns whether the table is configured by a pattern rather than by its name.
pub(crate) fn is_matched(table: &TableConfig) -> bool {
    table.pattern.is_some()
}

/// Returns a copy of the configuration that has only these tables.
pub(super) fn restricted(config: &Config, tables: Vec<TableConfig>) -> Config {
    let mut config = config.clone();
    config.tables = tables;
    config
}

/// Counts the rows of a table that match `condition`, the value of `--leave-unpublished`, and the SQL
/// condition `among`. Returns a usage error if the server rejects it.
pub(crate) async fn count_left(
    client: &impl Query,
    table: &TableConfig,
    condition: &str,
    among: &str,
) -> Result<i64> {
    let sql = format!(
        "SELECT count(*) FROM {} r WHERE {among} AND ({condition})",
        qualified(table)
    );
    let count = client.one("apply --leave-unpublished", &sql, &[]).await;
    count.map_err(|e| match e.sqlstate() {
        // Syntax errors and invalid values.
        Some(code) if code.starts_with("42") || code.starts_with("22") => {
            Error::usage(e.diagnostic())
                .with_hint("give that option an SQL condition on the columns of the outbox table")
        }
        _ => e,
    })
}

/// Returns whether a row of the table matches the SQL `condition`.
pub(crate) async fn has_rows(
    client: &impl Query,
    table: &TableConfig,
    condition: &str,
) -> Result<bool> {
    let sql = format!(
        "SELECT EXISTS (SELECT FROM {} WHERE {condition})",
        qualified(table)
    );
    client.one("query the outbox table", &sql, &[]).await
}

/// Fails if a table must be empty and is not. Returns an error for each table whose rows are to be
/// published and have no known order.
pub(super) async fn check(
    ctx: &Context<'_>,
    args: &InitOptions,
    tables: &[TableConfig],
) -> Result<Vec<Error>> {
    let must_be_empty = args.tables_with(Policy::Refuse, tables);
    if !must_be_empty.is_empty() {
        let (client, what) = (ctx.client(), "query the outbox table");
        let now = ctx.describe().await?;
        let filters = RowFilters::of(client, ctx.config).await?;
        // With a row filter that matches nothing, this query scans the whole table.
        ctx.disable_statement_timeout().await?;
        for table in &must_be_empty {
            let name = table.name();
            let oid = now.table(&name).map_or(0, |table| table.oid);
            if has_rows(client, table, &filters.condition(oid)).await? {
                return Err(Error::usage(format!(
                    "table {name} already contains rows that the replication slot will never stream"
                ))
                .with_steps(starting_points(ctx, table).await?));
            }
        }
        client.script(what, "RESET statement_timeout").await?;
    }
    let published = args.tables_with(Policy::Publish, tables);
    if published.is_empty() {
        return Ok(Vec::new());
    }
    let config = restricted(ctx.config, published);
    if let Some(condition) = &args.leave_unpublished {
        // The rows of an added table are read in several snapshots, in which the condition can change.
        if !args.start_over && ctx.slot().await?.is_some() {
            return Err(Error::usage(
                "--leave-unpublished cannot add a table to an existing replication slot",
            )
            .with_hint(
                "move those rows to another table, and run this command without that option",
            ));
        }
        for table in &config.tables {
            let rows = count_left(ctx.client(), table, condition, "true").await?;
            let (rows, name) = (counted(rows, "row"), table.name());
            note(&format!(
                "--leave-unpublished selects {rows} of table {}",
                quote::text(&name)
            ));
        }
    }
    if !ctx.dry_run && config.kafka.new_topics.is_none() {
        // The rows cannot wait for their topics.
        kafka::require_topics(&config).await?;
    }
    if ctx.dry_run {
        warn_of_null_keys(ctx, &config.tables).await?;
    }
    existing_rows::check(&config, &args.is_wanted(), args.any_order).await
}

/// Warns of the rows that are unpublishable because their key is NULL.
async fn warn_of_null_keys(ctx: &Context<'_>, tables: &[TableConfig]) -> Result<()> {
    let client = ctx.client();
    let filters = RowFilters::of(client, ctx.config).await?;
    ctx.disable_statement_timeout().await?;
    let needs_key = |table: &&TableConfig| table.null_key == NullKey::Refuse;
    for table in tables.iter().filter(needs_key) {
        let Some(stored) = StoredTable::find(client, table).await? else {
            continue;
        };
        let StoredTable { from, key, .. } = stored.with_row_filters(&filters);
        let sql = format!("SELECT count(*), count(*) - count({key}) FROM {from}");
        if let (all, keyless @ 1..) = client.one::<(i64, i64)>(READ_TABLE, &sql, &[]).await? {
            let warning = Diagnostic::new(format!(
                "{keyless} of {} in table {} cannot be published",
                counted(all, "row"),
                quote::text(&table.name())
            ))
            .with_detail(Unpublishable::NullKey)
            .with_steps(null_key_remedy(&Unpublishable::NullKey));
            note(&format!("warning: {warning}"));
        }
    }
    Ok(())
}

/// Returns a publisher for the tables whose rows are to be published, if there are any.
pub(super) async fn publisher(config: &Config, args: &InitOptions) -> Result<Option<ExistingRows>> {
    let published = args.tables_with(Policy::Publish, &config.tables);
    if published.is_empty() {
        return Ok(None);
    }
    let is_wanted = &args.is_wanted();
    let opened = ExistingRows::open(
        restricted(config, published),
        config,
        is_wanted,
        args.any_order,
    );
    Box::pin(opened).await.map(Some)
}

/// The changes to `outbox_tailer.not_streamed` that result from adding tables.
#[derive(Default)]
pub(super) struct NotStreamedChange {
    pub recorded: u64,
    /// The recorded rows of tables that had to be empty.
    pub unexpected: u64,
    /// The growth of the table, which audit records state for [`not_streamed::count`]. Rows that an
    /// earlier setup had skipped, and that are now published, count against it.
    pub net: i64,
}

/// Records the visible rows that match the slot's row filter as not streamed, except those that are
/// published.
pub(super) async fn record_not_streamed(
    transaction: &Transaction<'_>,
    config: &Config,
    args: &InitOptions,
    now: &Descriptor,
) -> Result<NotStreamedChange> {
    let slot = &config.postgres.slot;
    let mut change = NotStreamedChange::default();
    let published = args.tables_with(Policy::Publish, &config.tables);
    let published = published
        .iter()
        .filter_map(|table| now.table(&table.name()));
    let published = Vec::from_iter(published.map(|table| table.oid));
    if !published.is_empty() {
        change.net -= not_streamed::delete_tables(transaction, slot, &published).await? as i64;
    }
    for table in &config.tables {
        let policy = args.policy(table);
        let is_left = match (policy, &args.leave_unpublished) {
            (Policy::Publish, None) => continue,
            (Policy::Publish, Some(condition)) => condition,
            _ => "true",
        };
        let oid = now.table(&table.name()).map(|table| table.oid);
        let oid = oid.ok_or_else(|| {
            Error::bug("the outbox table is missing from the publication definition")
        })?;
        let event = EventSql::read(transaction, table, oid).await?;
        let filters = RowFilters::of(transaction, config).await?;
        let rows = format!(
            "SELECT {} FROM {} r WHERE {} IS NOT NULL AND {} AND ({is_left})",
            not_streamed::entry(&event),
            qualified(table),
            event.id,
            filters.condition(oid)
        );
        let rows = not_streamed::record(transaction, slot, &rows).await?;
        change.recorded += rows;
        change.unexpected += if policy == Policy::Refuse { rows } else { 0 };
    }
    change.net += change.recorded as i64;
    Ok(change)
}

/// Counts and prints the rows that a publisher has handled, whether or not it has finished.
pub(super) fn report(rows: Option<ExistingRows>, counts: &mut RowCounts) {
    let Some(rows) = rows else { return };
    counts.expired_events += rows.expired();
    counts.published += rows.published;
    counts.quarantined += rows.quarantined;
    if rows.published > 0 {
        outln!("published {}", counted(rows.published, "existing row"));
    }
    if let Some(line) = expired::line(rows.expired()).lines().next() {
        outln!("{line}");
    }
    if rows.quarantined > 0 {
        let rows = counted(rows.quarantined, "existing row");
        outln!("parked or dead-lettered {rows}; see `outbox-tailer parked`");
    }
}
