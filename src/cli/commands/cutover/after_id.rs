//! `cutover --after-id`: takes over from a poller that tracks the highest id it has published. A
//! trigger cannot hide rows from such a poller, so it must be stopped first. Its remaining rows are
//! published as in `recover`.

use std::time::SystemTime;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde_json::json;

use super::{delayed_rows, preflight};
use crate::cli::args::CutoverArgs;
use crate::config::qualified;
use crate::core::Diagnostic;
use crate::core::member::MemberType;
use crate::core::plural::counted;
use crate::error::{Error, Result};
use crate::output::{note, outln};
use crate::postgres::catalog::members::MemberSql;
use crate::postgres::catalog::slot::read_slot;
use crate::postgres::sql_error;
use crate::recovery::{PollerBacklog, start_after_poller};
use crate::setup::init::Init;
use crate::state::audit::{self, AuditAction};
use crate::state::forks::CLOCK_SKEW;
use crate::state::schema;

/// Publishes the rows with an id above `id`, in order per key, and creates a slot that streams the
/// events after them.
pub(crate) async fn cutover(init: &mut Init<'_>, args: &CutoverArgs, id: &str) -> Result<()> {
    let config = init.config;
    let slot = &init.config.postgres.slot;
    let [table] = &*config.tables else {
        return Err(Error::usage(
            Diagnostic::new("--after-id supports only one outbox table")
                .with_hint("cut over with one table configured, then configure the others and run `outbox-tailer init` to add them"),
        ));
    };
    let row = init.row().await?;
    let begun = if schema::exists(&init.sql.client).await? {
        audit::cutover_after(&init.sql.client, slot, id).await?
    } else {
        None
    };
    match (row, read_slot(&init.sql.client, slot).await?) {
        (Some(row), _) if begun.is_some() => {
            outln!(
                "nothing to do: the cutover is complete, and the stream's position is {}",
                row.confirmed
            );
            return Ok(());
        }
        (None, Some(_)) if begun.is_some() => {} // an earlier run was interrupted before its last step
        (None, None) => {}
        _ => {
            return Err(Error::usage(format!(
                "replication slot {slot} or its position row already exists and was not created by this cutover"
            )));
        }
    }
    // Unlike a column, such a member has no type that would reject an id of another kind.
    let text_member = table
        .member(&table.id)
        .filter(|id| id.kind != MemberType::Bigint);
    if let Some(member) = text_member.filter(|_| args.id_column.is_none()) {
        return Err(Error::usage(
            Diagnostic::new(format!(
                "cannot apply --after-id to member {:?}",
                member.name
            ))
            .with_detail("its values would be compared as text")
            .with_hint("use --id-column to name the column that the poller tracks"),
        ));
    }
    let column = args
        .id_column
        .as_deref()
        .or(table.id.0.first().map(String::as_str))
        .unwrap_or_default();
    let rows = format!("r.{} > {}", escape_identifier(column), escape_literal(id));
    let count = format!(
        "SELECT count(*) FILTER (WHERE {rows}), count(*) FILTER (WHERE NOT {rows}),
                count(*) FILTER (WHERE pg_typeof(r.{column}) = 'uuid'::regtype AND substr(r.{column}::text, 15, 1) NOT IN ('6', '7'))
         FROM {}",
        MemberSql::read(&init.sql.client, table)
            .await?
            .relation(&qualified(table), None),
        column = escape_identifier(column),
    );
    let (left, before): (i64, i64) = match init.sql.client.query_one(&count, &[]).await {
        Ok(row) if row.get::<_, i64>(2) > 0 => {
            return Err(Error::usage(
                Diagnostic::new(format!("cannot apply --after-id to column {column:?}"))
                    .with_detail("it holds random UUIDs, which do not increase over time")
                    .with_hint("use --id-column to name a column whose values increase"),
            ));
        }
        Ok(row) => (row.get(0), row.get(1)),
        Err(e) => {
            let is_given_wrong = e.code().is_some();
            let error = sql_error(
                &format!("could not compare column {column:?} with --after-id {id:?}"),
                e,
            );
            return Err(if is_given_wrong {
                Error::usage(error.line())
            } else {
                error
            });
        }
    };
    delayed_rows::refuse_outside_backlog(init, table, &rows).await?;
    preflight::privileges(init, false).await?;
    // A run that resumes skips the events that it finds in the topic, so their order no longer matters.
    if begun.is_none() {
        init.validate().await?;
        preflight::stored_events(init, table, &rows).await?;
    }
    if args.dry_run {
        preflight::witness(init).await?;
        outln!(
            "would publish {} after id {id}, then create replication slot {slot} and stream from there",
            counted(left, "event")
        );
        return Ok(());
    }
    init.prepare_witness().await?;
    init.migrate().await?;
    if begun.is_none() {
        let detail = json!({ "after_id": id, "column": column });
        AuditAction::Cutover
            .record(&init.sql.client, slot, &detail)
            .await?;
    }
    outln!("{} after id {id} to publish", counted(left, "event"));
    if before > 0 {
        note(&format!(
            "{} up to id {id} {} assumed to be delivered by the poller and can be deleted by `outbox-tailer prune`",
            counted(before, "event"),
            if before == 1 { "is" } else { "are" }
        ));
    }
    let since = begun.unwrap_or_else(SystemTime::now) - CLOCK_SKEW;
    // Recovery publishes each selected row that has not appeared in the topic since `since`.
    let behind = PollerBacklog {
        condition: rows,
        since,
        epoch: init.epoch,
    };
    start_after_poller(init, behind).await
}
