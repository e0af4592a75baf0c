//! Checks the preconditions of `init` and `cutover`: columns, the cutover trigger, row filters and
//! existing rows.

use crate::check::delayed::left_to_pollers;
use crate::check::finding::{Finding, Severity, error_text};
use crate::check::purpose::Purpose;
use crate::check::server::InspectedServer;
use crate::config::{TableConfig, qualified};
use crate::core::event::{NullKey, OnPoison};
use crate::core::plural::counted;
use crate::core::quote;
use crate::core::start_check::Slot;
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::catalog::columns::check_columns;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::sql_error;
use crate::setup::existing_rows::is_matched;
use crate::setup::init::publication_may_be_newer;
use crate::setup::trigger::{FlagColumn, check_ownership_column, has_cutover_trigger};
use crate::state::ownership::{HELD_BACK, OwnerColumn, Ownership, OwnershipPhase, POLLERS_COLUMN};
use crate::state::position;

/// Reports columns that are missing, have an unpublishable type, or may contain a NULL that halts
/// the worker.
pub(crate) async fn columns(
    server: &InspectedServer<'_>,
    now: &Descriptor,
) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let (client, tables) = (&server.sql.client, &server.config.tables);
    let are_valid = check_columns(client, tables).await.is_ok();
    for table in tables {
        let Some(oid) = now.table(&table.name()).map(|found| found.oid) else {
            continue;
        };
        let checked = if are_valid {
            Ok(())
        } else {
            check_columns(client, std::slice::from_ref(table)).await
        };
        match checked {
            Ok(()) => {}
            Err(e) if e.kind == ErrorKind::Usage => {
                let diagnostic = e.diagnostic();
                let fix = diagnostic
                    .hint()
                    .unwrap_or("correct the column names in [[outbox]], or alter the table");
                let needed = "every configured column, with a type that can be published";
                findings.push(Finding::fault("column", diagnostic.cause(), needed, fix));
            }
            Err(e) => return Err(e),
        }
        let sql = "SELECT a.attname::text FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid
                   WHERE a.attrelid = $1 AND a.attname = ANY($2::text[]) AND NOT a.attnotnull AND NOT t.typnotnull";
        let key = table
            .key
            .0
            .iter()
            .filter(|_| table.null_key == NullKey::Refuse);
        let stops = table.on_poison == OnPoison::Stop;
        let names: Vec<&String> = table.id.0.iter().chain(key).filter(|_| stops).collect();
        let nullable = client.query(sql, &[&oid, &names]).await;
        for row in
            nullable.map_err(|e| sql_error("could not read the columns of the outbox table", e))?
        {
            let column: &str = row.get(0);
            let found = format!(
                "column {column} of table {} is nullable: an event with NULL in it halts the worker",
                table.name()
            );
            let fix = format!(
                "ALTER TABLE {} ALTER COLUMN {} SET NOT NULL; -- locks the table while it is scanned",
                quote::sql(&qualified(table)),
                quote::quoted_identifier(column)
            );
            findings.push(Finding::warning(
                "nullable_column",
                found,
                "an id and a key in every row",
                fix,
            ));
        }
    }
    Ok(findings)
}

/// Reports anything that keeps the cutover trigger from setting the ownership column of every new
/// row, on tables that pollers use or may use. `column` and `flag` describe the pollers' column if
/// the user specified it.
pub(crate) async fn cutover_trigger(
    server: &InspectedServer<'_>,
    now: &Descriptor,
    has_slot: bool,
    purpose: Purpose,
    column: Option<&str>,
    flag: Option<&FlagColumn>,
) -> Result<Vec<Finding>> {
    let client = &server.sql.client;
    let there = "EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
                 WHERE n.nspname = 'outbox_tailer' AND c.relname = 'ownership'
                   AND has_table_privilege(c.oid, 'SELECT'))";
    let ownership = if server.is_true(there).await? {
        Ownership::read(client, &server.config.postgres.slot).await?
    } else {
        None
    };
    let expects_trigger = ownership
        .as_ref()
        .is_some_and(|o| o.cutover_lsn.is_some() && o.phase != OwnershipPhase::Returned);
    let mut findings = Vec::new();
    let is_held = |o: &Ownership| {
        o.phase == OwnershipPhase::Returning || (o.phase == OwnershipPhase::Returned && has_slot)
    };
    if ownership.as_ref().is_some_and(is_held) {
        let needed = "a completed handback, so that the pollers deliver new events";
        findings.push(Finding::fault(
            "handback_unfinished",
            HELD_BACK,
            needed,
            "run `outbox-tailer handback`",
        ));
    }
    if let Some(ownership) = &ownership {
        findings.extend(left_to_pollers(server, ownership).await?);
    }
    for table in &server.config.tables {
        let Some(oid) = now.table(&table.name()).map(|found| found.oid) else {
            continue;
        };
        let shared = ownership
            .as_ref()
            .and_then(|ownership| ownership.columns.get(&oid));
        let column = shared.map_or(column.unwrap_or(POLLERS_COLUMN), OwnerColumn::name);
        let marks = "SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = $1 AND attname::text = $2 AND NOT attisdropped)";
        let has_column: bool = server
            .value("the system catalogs", marks, &[&oid, &column])
            .await?;
        if shared.is_none() && (has_slot || (!has_column && purpose != Purpose::Cutover)) {
            continue; // there is no sign of pollers
        }
        if let Err(obstacle) = check_ownership_column(client, oid, column, flag).await? {
            let fix = if shared.is_some() && !has_column {
                "stop the pollers permanently, stop the worker, run `outbox-tailer cutover --for-good`, then restart the worker"
            } else {
                "correct --column and --flag, or alter the table; alternatively, let the pollers deliver every row, stop them, and run `outbox-tailer init --from-now`"
            };
            findings.push(Finding::new(
                if expects_trigger || (has_column && purpose == Purpose::Cutover) {
                    Severity::Fault
                } else {
                    Severity::Warning
                },
                "unfenceable",
                format!("table {}: {obstacle}", table.name()),
                "an ownership column in which the trigger of `outbox-tailer cutover` can mark new rows as stream-owned",
                fix,
            ));
        } else if expects_trigger && !has_cutover_trigger(client, oid).await? {
            findings.push(Finding::fault(
                "fence_missing",
                format!("the cutover trigger on table {} is missing or disabled", table.name()),
                "the cutover trigger, until `outbox-tailer handback` or `outbox-tailer cutover --for-good` removes it",
                "run `outbox-tailer cutover`",
            ));
        }
        let drains = ownership
            .as_ref()
            .is_some_and(|ownership| ownership.phase == OwnershipPhase::Draining);
        if purpose == Purpose::Run && drains {
            findings.extend(unseen_pollers(server, table, oid, column).await?);
        }
    }
    Ok(findings)
}

/// Warns if the role cannot read the ownership column, which the worker needs to detect that the
/// pollers have finished.
async fn unseen_pollers(
    server: &InspectedServer<'_>,
    table: &TableConfig,
    oid: u32,
    column: &str,
) -> Result<Option<Finding>> {
    let sql =
        "SELECT has_schema_privilege(relnamespace, 'USAGE') AND has_column_privilege(oid, $2::text, 'SELECT')
               FROM pg_class WHERE oid = $1";
    if server
        .value("the role's privileges", sql, &[&oid, &column])
        .await?
    {
        return Ok(None);
    }
    let name = quote::sql(&qualified(table));
    let role = &server.role;
    let quoted = quote::quoted_identifier(column);
    let schema = quote::quoted_identifier(&table.schema);
    Ok(Some(Finding::warning(
        "unseen_pollers",
        format!(
            "role {role} cannot read column {column} of table {}: the worker cannot detect that the pollers have finished, and waits for the cutover command to record it",
            table.name()
        ),
        "the SELECT privilege on the ownership column",
        format!(
            "GRANT USAGE ON SCHEMA {schema} TO {role}; GRANT SELECT ({quoted}) ON {name} TO {role};"
        ),
    )))
}

/// Returns the finding for a schema `outbox_tailer` that belongs to another version of this
/// program.
pub(crate) fn unreadable_row(e: &Error) -> Finding {
    let fix = match e.kind {
        ErrorKind::Usage => "run `outbox-tailer init`",
        _ => "install the version of outbox-tailer that created schema outbox_tailer",
    };
    Finding::fault(
        "schema_version",
        error_text(e),
        "a schema outbox_tailer that matches this version of the program",
        fix,
    )
}

/// Returns the outbox tables that the role can read, with their OIDs.
async fn readable<'a>(
    server: &InspectedServer<'a>,
    now: &Descriptor,
) -> Result<Vec<(&'a TableConfig, u32)>> {
    let mut readable = Vec::new();
    for table in &server.config.tables {
        let Some(found) = now
            .table(&table.name())
            .filter(|found| found.problem_message(&table.name()).is_none())
        else {
            continue;
        };
        let sql = "SELECT has_table_privilege($1::oid, 'SELECT') IS TRUE";
        if server
            .value("the role's privileges", sql, &[&found.oid])
            .await?
        {
            readable.push((table, found.oid));
        }
    }
    Ok(readable)
}

/// Reports stored rows that match no slot's row filter, and are therefore never published.
pub(crate) async fn row_filter_gaps(
    server: &InspectedServer<'_>,
    now: &Descriptor,
) -> Result<Vec<Finding>> {
    if !now.filtered {
        return Ok(Vec::new());
    }
    let client = &server.sql.client;
    let publications = position::publications(client).await?;
    let publications: Vec<&str> = publications.iter().map(String::as_str).collect();
    let filters = RowFilters::read(client, &publications).await?;
    let mut findings = Vec::new();
    for (table, oid) in readable(server, now).await? {
        // A sample of rows is enough to reveal a gap between the filters.
        let sql = format!(
            "SELECT count(*), count(*) FILTER (WHERE NOT {}) FROM (SELECT * FROM {} LIMIT 10000) r",
            filters.condition(oid),
            qualified(table)
        );
        let row = client
            .query_one(&sql, &[])
            .await
            .map_err(|e| sql_error("could not read the outbox table", e))?;
        let (rows, left): (i64, i64) = (row.get(0), row.get(1));
        if left > 0 && table.has_other_rows {
            findings.push(Finding::new(
                Severity::Note,
                "other_rows",
                format!("table {} has rows that match no slot's row filter, as other_rows declares ({left} of {} sampled)", table.name(), counted(rows, "row")),
                "another program that delivers those rows, if they are events",
                "if the worker should publish them, correct the row filter and run `outbox-tailer backfill`",
            ));
        } else if left > 0 {
            findings.push(Finding::fault(
                "row_filter_gap",
                                format!("table {} has rows that match no slot's row filter and are never published ({left} of {} sampled)", table.name(), counted(rows, "row")),
                "publications whose row filters together cover every row",
                "create the missing publication; then, configured for its slot, run `outbox-tailer init --publish-existing`",
            ));
        }
    }
    Ok(findings)
}

/// Reports conditions under which `init` would refuse to run or would miss events.
pub(crate) async fn before_init(
    server: &InspectedServer<'_>,
    now: &Descriptor,
    slot: Option<&Slot>,
    purpose: Purpose,
) -> Result<Vec<Finding>> {
    let client = &server.sql.client;
    let settings = &server.config.postgres;
    let mut findings = Vec::new();
    if slot.is_some()
        && publication_may_be_newer(client, &settings.publication, &settings.slot).await?
    {
        findings.push(Finding::warning(
            "publication_younger_than_slot",
            format!("publication {} may have been created or altered after replication slot {}: rows inserted before that are not streamed", settings.publication, settings.slot),
            "a publication that was created before the slot",
            "check whether the topic is missing events; if the slot is not needed, drop it and run `outbox-tailer init` to recreate it",
        ));
    }
    if slot.is_some() || purpose == Purpose::Cutover {
        return Ok(findings); // `cutover` handles the rows that predate the slot
    }
    // After a handback the pollers deliver the stored rows, and `init` refuses to create a slot.
    if let Ok(Some(ownership)) = Ownership::read(client, &settings.slot).await
        && ownership.phase == OwnershipPhase::Returned
    {
        return Ok(findings);
    }
    let filters = RowFilters::read(client, &[&settings.publication]).await?;
    for (table, oid) in readable(server, now).await? {
        if is_matched(table) {
            continue; // `init` publishes its rows
        }
        let holds = format!(
            "SELECT EXISTS (SELECT FROM {} WHERE {})",
            qualified(table),
            filters.condition(oid)
        );
        if server.value("the outbox table", &holds, &[]).await? {
            findings.push(Finding::warning(
                "rows_before_slot",
                format!("table {} already contains rows, which a new replication slot will not stream", table.name()),
                "an empty table or an explicit choice; otherwise `outbox-tailer init` refuses to run",
                "publish them with `outbox-tailer init --publish-existing`, or exclude them with `outbox-tailer init --from-now`; to migrate from pollers that are still running, use `outbox-tailer cutover`",
            ));
        }
    }
    Ok(findings)
}
