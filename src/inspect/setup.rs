//! What `init` makes and needs: tables, publication, slot and position, and who may do what with them.

use crate::catalog::columns::check_columns;
use crate::catalog::descriptor::Descriptor;
use crate::catalog::row_filters::RowFilters;
use crate::config::{TableConfig, qualified};
use crate::core::event::{NullKey, OnPoison};
use crate::core::quote;
use crate::core::start_check::Slot;
use crate::error::{Error, Kind, Result};
use crate::inspect::finding::{Finding, Severity};
use crate::inspect::purpose::Purpose;
use crate::inspect::server::Server;
use crate::ownership::{HELD_BACK, OwnerColumn, Ownership, POLLERS_COLUMN, Phase};
use crate::postgres::sql_error;
use crate::setup::fence::{Flag, is_stamped, look};
use crate::setup::init::publication_may_be_younger;
use crate::state::position;

/// Columns that are missing, cannot be published, or may hold a NULL that stops the worker.
pub(crate) async fn columns(server: &Server<'_>, now: &Descriptor) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for table in server.config.tables.iter().filter(|table| now.table(&table.name()).is_some()) {
        match check_columns(&server.sql.client, std::slice::from_ref(table)).await {
            Ok(()) => {}
            Err(e) if e.kind == Kind::Mistake => {
                let fix = "correct the columns of [[outbox]], or the table";
                findings.push(Finding::fault("column", e.line(), "columns whose text can be published", fix));
            }
            Err(e) => return Err(e),
        }
        let sql = "SELECT a.attname::text FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid
                   JOIN pg_class c ON c.oid = a.attrelid JOIN pg_namespace n ON n.oid = c.relnamespace
                   WHERE n.nspname = $1 AND c.relname = $2 AND a.attname = ANY($3::text[])
                     AND NOT a.attnotnull AND NOT t.typnotnull";
        let key = table.key.0.iter().filter(|_| table.null_key == NullKey::Refuse);
        let stops = table.on_poison == OnPoison::Stop;
        let names: Vec<&String> = table.id.0.iter().chain(key).filter(|_| stops).collect();
        let nullable = server.sql.client.query(sql, &[&table.schema, &table.table, &names]).await;
        for row in nullable.map_err(|e| sql_error("cannot read the columns", e))? {
            let column: &str = row.get(0);
            let found = format!(
                "column {column} of table {} may be NULL: such an event stops the worker",
                table.name()
            );
            let fix = format!(
                "ALTER TABLE {} ALTER COLUMN {} SET NOT NULL; -- locks the table while it is read",
                quote::sql(&qualified(table)),
                quote::quoted_identifier(column)
            );
            findings.push(Finding::warning("nullable_column", found, "an id and a key in every row", fix));
        }
    }
    Ok(findings)
}

/// What keeps a cutover's trigger from stamping every row, where pollers share a table or may until the
/// set-up. `column`, `flag`: theirs, if somebody names them.
pub(crate) async fn fence(
    server: &Server<'_>,
    now: &Descriptor,
    has_slot: bool,
    purpose: Purpose,
    column: Option<&str>,
    flag: Option<&Flag>,
) -> Result<Vec<Finding>> {
    let client = &server.sql.client;
    let failed = |e| sql_error("cannot read the catalogs", e);
    let there = "SELECT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
                 WHERE n.nspname = 'outbox_tailer' AND c.relname = 'ownership'
                   AND has_table_privilege(c.oid, 'SELECT'))";
    let there: bool = client.query_one(there, &[]).await.map_err(failed)?.get(0);
    let ownership = if there { Ownership::read(client, &server.config.postgres.slot).await? } else { None };
    let stamps = ownership.as_ref().is_some_and(|o| o.fence.is_some() && o.phase != Phase::Returned);
    let mut findings = Vec::new();
    let is_held = |o: &Ownership| o.phase == Phase::Returning || (o.phase == Phase::Returned && has_slot);
    if ownership.as_ref().is_some_and(is_held) {
        let needed = "events that somebody delivers";
        findings.push(Finding::fault("handback_unfinished", HELD_BACK, needed, "`outbox-tailer handback`"));
    }
    for table in &server.config.tables {
        let Some(oid) = now.table(&table.name()).map(|found| found.oid) else { continue };
        let shared = ownership.as_ref().and_then(|ownership| ownership.columns.get(&oid));
        let column = shared.map_or(column.unwrap_or(POLLERS_COLUMN), OwnerColumn::name);
        let marks = "SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = $1 AND attname::text = $2 AND NOT attisdropped)";
        let marks: bool = client.query_one(marks, &[&oid, &column]).await.map_err(failed)?.get(0);
        if shared.is_none() && (has_slot || (!marks && purpose != Purpose::Cutover)) {
            continue; // no pollers, as far as one can see
        }
        if let Err(obstacle) = look(client, oid, column, flag).await? {
            let fix = if shared.is_some() && !marks {
                "stop the pollers for good and the worker for a moment, then `outbox-tailer cutover --for-good`"
            } else {
                "correct --column and --flag, or change the table; or stop the pollers, let everything be delivered, and run `outbox-tailer init --from-now`"
            };
            findings.push(Finding::new(
                if stamps || (marks && purpose == Purpose::Cutover) {
                    Severity::Fault
                } else {
                    Severity::Warning
                },
                "unfenceable",
                format!("table {}: {obstacle}", table.name()),
                "a column in which a trigger can write who delivers a row, for `outbox-tailer cutover`",
                fix,
            ));
        } else if stamps && !is_stamped(client, oid).await? {
            findings.push(Finding::fault(
                "fence_missing",
                format!("the trigger that stamps the rows of table {} is gone or disabled", table.name()),
                "the trigger, until `outbox-tailer handback` or `cutover --for-good` removes it",
                "`outbox-tailer cutover`",
            ));
        }
        let drains = ownership.as_ref().is_some_and(|ownership| ownership.phase == Phase::Draining);
        if purpose == Purpose::Run && drains {
            findings.extend(unseen_pollers(server, table, oid, column).await?);
        }
    }
    Ok(findings)
}

/// The worker may see by itself when the pollers have finished.
async fn unseen_pollers(
    server: &Server<'_>,
    table: &TableConfig,
    oid: u32,
    column: &str,
) -> Result<Option<Finding>> {
    let sql =
        "SELECT has_schema_privilege(relnamespace, 'USAGE') AND has_column_privilege(oid, $2::text, 'SELECT')
               FROM pg_class WHERE oid = $1";
    let may = server.sql.client.query_one(sql, &[&oid, &column]).await;
    if may.map_err(|e| sql_error("cannot read the role's privileges", e))?.get(0) {
        return Ok(None);
    }
    let (name, role, quoted) =
        (quote::sql(&qualified(table)), &server.role, quote::quoted_identifier(column));
    let schema = quote::quoted_identifier(&table.schema);
    Ok(Some(Finding::warning(
        "unseen_pollers",
        format!(
            "role {role} may not read column {column} of table {}: the worker waits until `outbox-tailer cutover` says that the pollers have finished",
            table.name()
        ),
        "that column, to see it by itself",
        format!("GRANT USAGE ON SCHEMA {schema} TO {role}; GRANT SELECT ({quoted}) ON {name} TO {role};"),
    )))
}

/// The worker's own tables are of another version.
pub(crate) fn unreadable_row(e: &Error) -> Finding {
    let fix = match e.kind {
        Kind::Mistake => "`outbox-tailer init`",
        _ => "install the version of outbox-tailer that made them",
    };
    Finding::fault("schema_version", e.line(), "tables of this version", fix)
}

/// The outbox tables that the role may look into, with their OIDs.
async fn readable<'a>(server: &Server<'a>, now: &Descriptor) -> Result<Vec<(&'a TableConfig, u32)>> {
    let mut readable = Vec::new();
    for table in &server.config.tables {
        let Some(found) = now.table(&table.name()).filter(|found| found.unsuitable(&table.name()).is_none())
        else {
            continue;
        };
        let sql = "SELECT has_table_privilege($1::oid, 'SELECT')";
        let may = server.sql.client.query_one(sql, &[&found.oid]).await;
        let may = may.map_err(|e| sql_error("cannot read the role's privileges", e))?;
        if may.get::<_, Option<bool>>(0) == Some(true) {
            readable.push((table, found.oid));
        }
    }
    Ok(readable)
}

/// Stored rows that are in the row filter of no slot: nobody has published them, and nobody will.
pub(crate) async fn left_out(server: &Server<'_>, now: &Descriptor) -> Result<Vec<Finding>> {
    if !now.filtered {
        return Ok(Vec::new());
    }
    let client = &server.sql.client;
    let publications = position::publications(client).await?;
    let publications: Vec<&str> = publications.iter().map(String::as_str).collect();
    let filters = RowFilters::read(client, &publications).await?;
    let mut findings = Vec::new();
    for (table, oid) in readable(server, now).await? {
        // Where a part is missing, some rows are enough to show it.
        let sql = format!(
            "SELECT count(*), count(*) FILTER (WHERE NOT {}) FROM (SELECT * FROM {} LIMIT 10000) r",
            filters.condition(oid),
            qualified(table)
        );
        let row =
            client.query_one(&sql, &[]).await.map_err(|e| sql_error("cannot look into the outbox", e))?;
        let (rows, left): (i64, i64) = (row.get(0), row.get(1));
        if left > 0 {
            findings.push(Finding::fault(
                "row_filter_gap",
                format!("of {rows} rows of table {} {left} are in the row filter of no slot: nobody publishes them", table.name()),
                "slots whose row filters together let every row through",
                "make the missing publication, and run `outbox-tailer init --from-now`, then `outbox-tailer backfill --not-streamed` with its slot",
            ));
        }
    }
    Ok(findings)
}

/// What `init` would stop at, or leave out.
pub(crate) async fn before_init(
    server: &Server<'_>,
    now: &Descriptor,
    slot: Option<&Slot>,
    purpose: Purpose,
) -> Result<Vec<Finding>> {
    let (client, settings) = (&server.sql.client, &server.config.postgres);
    let mut findings = Vec::new();
    if slot.is_some() && publication_may_be_younger(client, &settings.publication, &settings.slot).await? {
        findings.push(Finding::warning(
            "publication_younger_than_slot",
            format!("publication {} may have been made or changed after slot {}: what was written before is not in the stream", settings.publication, settings.slot),
            "first the publication, then the slot",
            "see whether events are missing from the topic; if nobody needs the slot, drop it, and `init` makes it anew",
        ));
    }
    if slot.is_some() || purpose == Purpose::Cutover {
        return Ok(findings); // which is there for the rows before it
    }
    // They deliver what is there, and `init` makes no slot beside them.
    if let Ok(Some(ownership)) = Ownership::read(client, &settings.slot).await
        && ownership.phase == Phase::Returned
    {
        return Ok(findings);
    }
    let filters = RowFilters::read(client, &[&settings.publication]).await?;
    for (table, oid) in readable(server, now).await? {
        let holds =
            format!("SELECT EXISTS (SELECT FROM {} WHERE {})", qualified(table), filters.condition(oid));
        let holds = client.query_one(&holds, &[]).await;
        if holds.map_err(|e| sql_error("cannot look into the outbox", e))?.get(0) {
            findings.push(Finding::warning(
                "rows_before_slot",
                format!("table {} holds rows, which the slot will never stream", table.name()),
                "a decision: `init` stops here",
                "have them delivered by what has delivered them so far and delete them, or leave them out with `outbox-tailer init --from-now`; `outbox-tailer cutover` takes over from pollers that go on running",
            ));
        }
    }
    Ok(findings)
}
