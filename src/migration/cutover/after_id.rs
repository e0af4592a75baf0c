//! `cutover --after-id`: takes over from a poller that tracks the highest id it has published. A
//! trigger cannot hide rows from such a poller, so it must be stopped first. Its remaining rows are
//! published as in `recover`.

use std::collections::BTreeMap;
use std::time::SystemTime;

use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::{cautions, drain, preflight, privileges, unpublished};
use crate::config::{TableConfig, qualified};
use crate::core::member::MemberType;
use crate::core::outbox_event::ColumnName;
use crate::core::plural::counted;
use crate::core::{Step, quote::Command};
use crate::error::{Error, Result};
use crate::outbox::{reading::READ_TABLE, rows::StoredTable};
use crate::output::{note, outln};
use crate::postgres::catalog::{members::MemberSql, row_filters::RowFilters};
use crate::postgres::xid::full_xid;
use crate::postgres::{CouldNot, Query};
use crate::predecessor::PublishedTable;
use crate::recovery::{PollerBacklog, start_after_poller};
use crate::setup::updates;
use crate::setup::{init, options::InitOptions};
use crate::state::audit::{self, CutoverDetail};
use crate::state::context::Context;
use crate::state::schema;
use crate::state::slot::forks::CLOCK_SKEW;
use crate::state::slot::updates::Intent;

/// Publishes the rows with an id above `id`, in order per key, and creates a slot that streams the
/// events after them.
pub(super) async fn cutover(
    ctx: &mut Context<'_>,
    setup: &InitOptions,
    id: &str,
    id_column: Option<&str>,
) -> Result<()> {
    let slot = ctx.slot_name();
    let [table] = &*ctx.config.tables else {
        return Err(Error::usage("--after-id supports only one outbox table")
            .with_hint("cut over with one table configured")
            .with_step(
                Step::with("then configure the others and run", Command::tailer("init"))
                    .followed_by(" to add them"),
            ));
    };
    let row = ctx.row().await?;
    let mut begun = None;
    if schema::exists(ctx.client()).await? {
        begun = audit::cutover_after(ctx.client(), slot, id).await?;
    }
    match (begun, row, ctx.slot().await?) {
        (Some(_), Some(row), _) => {
            outln!(
                "nothing to do: the cutover is complete, and the stream's position is {}",
                row.confirmed
            );
            return Ok(());
        }
        // A slot without a row remains if an earlier run was interrupted before its last step.
        (Some(_), None, _) | (None, None, None) => {}
        _ => {
            return Err(Error::usage(format!(
                "replication slot {slot} or its position row already exists and was not created by this cutover"
            )));
        }
    }
    updates::require(ctx, Intent::Recover).await?;
    // Unlike a column, such a member has no type that would reject an id of another kind.
    if let (None, Some(member)) = (id_column, table.member(&table.id))
        && member.kind != MemberType::Bigint
    {
        return Err(Error::usage(format!(
            "cannot apply --after-id to member {:?}",
            member.name
        ))
        .because("its values would be compared as text")
        .with_hint("use --id-column to name the column that the poller tracks"));
    }
    let column = id_column
        .or(table.id.0.first().map(String::as_str))
        .unwrap_or_default();
    let quoted = escape_identifier(column);
    let backlog = format!("r.{quoted} > {}", escape_literal(id));
    let count = format!(
        "SELECT count(*) FILTER (WHERE {backlog}), count(*) FILTER (WHERE NOT {backlog}),
                count(*) FILTER (WHERE pg_typeof(r.{quoted}) = 'uuid'::regtype AND substr(r.{quoted}::text, 15, 1) NOT IN ('6', '7')),
                min({}) FILTER (WHERE NOT {backlog})
         FROM {}",
        full_xid("r.xmin"),
        MemberSql::read(ctx.client(), table).await?.relation(&qualified(table), None),
    );
    let what = format!("compare column {column:?} with --after-id {id:?}");
    let counts = ctx
        .client()
        .one::<(i64, i64, i64, _)>(&what, &count, &[])
        .await;
    // If the server rejects the query, the options are wrong.
    let (left, before, random, oldest_xid) = counts.map_err(|e| match e.sqlstate() {
        Some(_) => Error::usage(e.diagnostic())
            .with_hint("give --after-id a value of that column, or name another with --id-column"),
        None => e,
    })?;
    if random > 0 {
        return Err(
            Error::usage(format!("cannot apply --after-id to column {column:?}"))
                .because("it holds random UUIDs, which do not increase over time")
                .with_hint("use --id-column to name a column whose values increase"),
        );
    }
    refuse_delayed_rows(ctx, table, &backlog).await?;
    privileges::require(&privileges::read(ctx.client(), ctx.config).await?.to_set_up)?;
    let (mut unrecorded_ids, mut is_tested) = (BTreeMap::new(), true);
    // A run that resumes skips the events that it finds in the topic, so their order no longer matters.
    if begun.is_none() {
        init::plan(ctx, setup).await?;
        is_tested = preflight::stored_events(ctx, table, &backlog).await?;
        // The sample cannot select rows by a member.
        let delivered = match table.member(&ColumnName::new(column)) {
            Some(_) => "true".to_owned(),
            None => format!("NOT ({backlog})"),
        };
        let tables = vec![PublishedTable::new(table, &delivered)];
        unrecorded_ids = preflight::records(ctx, tables, &setup.accepted)
            .await?
            .unrecorded;
        note(cautions::SECOND_PRODUCER);
        note(cautions::OTHER_CLEANUP_JOBS);
    }
    let left = counted(left, "event");
    if ctx.dry_run {
        preflight::witness(ctx).await?;
        outln!(
            "would publish {left} after id {id}, then create replication slot {slot} and stream from there"
        );
        return Ok(());
    }
    let epoch = init::create_topics_and_schema(ctx, setup).await?;
    if !is_tested {
        preflight::stored_events(ctx, table, &backlog).await?;
    }
    let mut unrecorded = 0;
    if begun.is_none() {
        // A run that resumes makes no comparison, so its result is committed with the audit record.
        let transaction = drain::begin(&mut ctx.sql.client).await?;
        let is_delivered = &format!("NOT ({backlog})");
        unrecorded =
            unpublished::record_absent(&transaction, slot, table, is_delivered, &unrecorded_ids)
                .await?;
        let detail = CutoverDetail {
            rows_not_streamed: Some(unrecorded),
            after_id: Some(id.to_owned()),
            oldest_xid,
            column: Some(column.to_owned()),
            ..CutoverDetail::default()
        };
        audit::record(&transaction, slot, &detail).await?;
        transaction.commit().await.could_not("record the cutover")?;
    }
    outln!("{left} after id {id} to publish");
    if before > 0 {
        note(&format!(
            "{} up to id {id} {} assumed to be delivered by the poller, which nothing proves; prune keeps such rows until you release them, as it will explain",
            counted(before, "event"),
            if before == 1 { "is" } else { "are" }
        ));
    }
    unpublished::warn_of_absent(unrecorded);
    // Recovery publishes each selected row that has not appeared in the topic since `since`.
    let backlog = PollerBacklog {
        condition: backlog,
        since: begun.unwrap_or_else(SystemTime::now) - CLOCK_SKEW,
        epoch,
    };
    start_after_poller(ctx, backlog).await
}

/// Fails if a delayed row is outside the rows that the SQL condition `backlog` selects. The poller
/// might have skipped that row because it was not due.
async fn refuse_delayed_rows(ctx: &Context<'_>, table: &TableConfig, backlog: &str) -> Result<()> {
    let Some(delayed) = &table.delayed else {
        return Ok(());
    };
    let stored = StoredTable::find(ctx.client(), table).await?;
    let StoredTable {
        name,
        from,
        is_delayed,
        ..
    } = stored
        .ok_or_else(|| Error::usage(table.not_found()))?
        .with_row_filters(&RowFilters::of(ctx.client(), ctx.config).await?);
    let count =
        format!("SELECT count(*) FROM {from} WHERE {is_delayed} AND ({backlog}) IS NOT TRUE");
    match ctx.client().one::<i64>(READ_TABLE, &count, &[]).await? {
        0 => Ok(()),
        rows => Err(Error::usage(format!("cannot apply --after-id to table {name} yet"))
            .because(format!("it has {} up to that id, which neither the poller nor the worker would send", counted(rows, "delayed row")))
            .with_hint(format!("let the poller send them, then delete them or clear {}, and run this command again", delayed.column))),
    }
}
