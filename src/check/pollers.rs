//! Checks the outbox tables that pollers use or may use: the cutover trigger and its ownership column.

use super::kinds::{Fault, Warning};
use super::{grants::Purpose, server::Server};
use crate::config::qualified;
use crate::core::plural::counted_as;
use crate::core::quote::{self, quoted_identifier};
use crate::error::Result;
use crate::postgres::{Query, catalog::descriptor::Descriptor};
use crate::setup::trigger::{FlagColumn, check_ownership_column, has_cutover_trigger};
use crate::state::ownership::OwnershipPhase::{Draining, Returned, Returning, Streaming};
use crate::state::ownership::{HELD_BACK, OwnerColumn, Ownership, POLLERS_COLUMN};

/// Reports anything that keeps the cutover trigger from setting the ownership column of every new
/// row. `column` and `flag` describe the pollers' column if the user specified it.
pub(super) async fn check(
    server: &Server,
    now: &Descriptor,
    has_slot: bool,
    purpose: Purpose,
    column: Option<&str>,
    flag: Option<&FlagColumn>,
) -> Result<()> {
    let client = &server.sql.client;
    let is_readable =
        "EXISTS (SELECT FROM pg_class WHERE relnamespace = to_regnamespace('outbox_tailer')
                               AND relname = 'ownership' AND has_table_privilege(oid, 'SELECT'))";
    let mut ownership = None;
    if server.is_true(is_readable).await? {
        ownership = Ownership::read(client, &server.config.postgres.slot).await?;
    }
    let ownership = ownership.as_ref();
    let phase = ownership.map(|found| found.phase);
    let expects_trigger =
        ownership.is_some_and(|found| found.cutover_lsn.is_some() && found.phase != Returned);
    if phase == Some(Returning) || (phase == Some(Returned) && has_slot) {
        let needed = "a completed handback, so that the pollers deliver new events";
        server.report(
            Fault::HandbackUnfinished,
            HELD_BACK,
            needed,
            "run `outbox-tailer handback`",
        );
    }
    if let Some(ownership) = ownership
        && ownership.phase == Streaming
        && ownership.may_count(client).await?
        && let rows @ 1.. = ownership.held(client).await?
    {
        server.report(
            Warning::LeftToPollers,
            counted_as(rows, "event waits", "events wait") + " for a poller: a row that is inserted with a status that delayed names is not streamed",
            "a running poller for as long as the application writes such rows",
            "keep a poller running, and accept this warning",
        );
    }
    let is_cutover = purpose == Purpose::Cutover;
    for (table, oid) in server.tables(now) {
        let name = table.name();
        let shared = ownership.and_then(|found| found.columns.get(&oid));
        let column = shared.map_or(column.unwrap_or(POLLERS_COLUMN), OwnerColumn::name);
        let sql = "SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = $1 AND attname::text = $2 AND NOT attisdropped)";
        let has_column: bool = client
            .one("read the system catalogs", sql, &[&oid, &column])
            .await?;
        if shared.is_none() && (has_slot || (!has_column && !is_cutover)) {
            continue; // there is no sign of pollers
        }
        if let Err(obstacle) = check_ownership_column(client, oid, column, flag).await? {
            server.report(
                Warning::Unfenceable.fault_if(expects_trigger || (has_column && is_cutover)),
                format!("table {name}: {obstacle}"),
                "an ownership column in which the trigger of `outbox-tailer cutover` can mark new rows as stream-owned",
                if shared.is_some() && !has_column {
                    "stop the pollers permanently, stop the worker, run `outbox-tailer cutover --for-good`, then restart the worker"
                } else {
                    "correct --column and --flag, or alter the table; alternatively, let the pollers deliver every row, stop them, and run `outbox-tailer init --from-now`"
                },
            );
        } else if expects_trigger && !has_cutover_trigger(client, oid).await? {
            server.report(
                Fault::FenceMissing,
                format!("the cutover trigger on table {name} is missing or disabled"),
                "the cutover trigger, until `outbox-tailer handback` or `outbox-tailer cutover --for-good` removes it",
                "run `outbox-tailer cutover`",
            );
        }
        let can_read = "SELECT has_schema_privilege(relnamespace, 'USAGE') AND has_column_privilege(oid, $2::text, 'SELECT')
                        FROM pg_class WHERE oid = $1";
        if purpose == Purpose::Run
            && phase == Some(Draining)
            && !client
                .one::<bool>("read the role's privileges", can_read, &[&oid, &column])
                .await?
        {
            let role = &server.role;
            server.report(
                Warning::UnseenPollers,
                format!("role {role} cannot read column {column} of table {name}: the worker cannot detect that the pollers have finished, and waits for the cutover command to record it"),
                "the SELECT privilege on the ownership column",
                format!(
                    "GRANT USAGE ON SCHEMA {} TO {role}; GRANT SELECT ({}) ON {} TO {role};",
                    quoted_identifier(&table.schema),
                    quoted_identifier(column),
                    quote::sql(&qualified(table))
                ),
            );
        }
    }
    Ok(())
}
