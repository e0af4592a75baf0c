//! What the rows of the outbox tables are like: their encoding, their order, where they lie.

use crate::catalog::columns::described;
use crate::catalog::descriptor::Descriptor;
use crate::error::Result;
use crate::inspect::default_partition::default_partition;
use crate::inspect::finding::{Finding, Severity};
use crate::inspect::purpose::Purpose;
use crate::inspect::server::Server;
use crate::postgres::sql_error;
use crate::stored::order::{Order, order_of};

pub(crate) async fn look(server: &Server<'_>, now: &Descriptor, purpose: Purpose) -> Result<Vec<Finding>> {
    let mut findings: Vec<Finding> = encoding(server.text("server_encoding")).into_iter().collect();
    for table in &server.config.tables {
        let Some(oid) = now.table(&table.name()).map(|found| found.oid) else { continue };
        findings.extend(default_partition(&server.sql.client, oid).await?);
        findings.extend(deleted_at_once(server, &table.name(), oid).await?);
        // A column that is missing was told already.
        if !table.has_ids(&described(&server.sql.client, table).await.unwrap_or_default()) {
            findings.push(no_ids(&table.name()));
        }
        if purpose == Purpose::Recover
            && let Ok(known_by) = order_of(&server.sql.client, table, oid).await
        {
            findings.push(order(&table.name(), &known_by));
        }
    }
    Ok(findings)
}

/// No fault, and no reason to move a database.
fn encoding(name: &str) -> Option<Finding> {
    (name != "UTF8").then(|| {
        Finding::new(
            Severity::Note,
            "encoding",
            format!("the database's encoding is {name}: an event with a text that has no form in UTF-8 stops the worker"),
            "texts that can be published",
            "`outbox-tailer skip` leaves such an event out, and only that",
        )
    })
}

fn no_ids(table: &str) -> Finding {
    Finding::warning(
        "no_ids",
        format!(
            "table {table}: of the id, which is bytea, only the length is in the record, as Java writes it: consumers cannot tell a repeat, and after a lost slot `recover` cannot tell what was delivered"
        ),
        "an id that is in the record",
        "header_format = \"text\" in [[outbox]], or an id of another type",
    )
}

/// Some frameworks delete each event in the transaction that writes it. The stream has it all the same.
async fn deleted_at_once(server: &Server<'_>, table: &str, oid: u32) -> Result<Option<Finding>> {
    let sql = "SELECT n_tup_ins FROM pg_stat_all_tables
               WHERE relid = $1 AND n_tup_ins > 0 AND n_tup_del >= n_tup_ins AND n_live_tup = 0";
    let row = server.sql.client.query_opt(sql, &[&oid]).await;
    let row = row.map_err(|e| sql_error("cannot read the table's statistics", e))?;
    Ok(row.map(|row| {
        let written: i64 = row.get(0);
        Finding::new(
            Severity::Note,
            "rows_deleted",
            format!("table {table} is empty, and all {written} rows that were written to it are deleted: the stream carries them all the same, but if the slot is ever lost, `recover` and `backfill` have nothing to publish again"),
            "rows that stay for longer than the worker may be away",
            "leave the rows, and have `outbox-tailer prune` delete them",
        )
    }))
}

fn order(table: &str, known_by: &Order) -> Finding {
    let is_doubtful = matches!(known_by, Order::Unknown | Order::Doubtful(..));
    let severity = if is_doubtful { Severity::Warning } else { Severity::Note };
    let fix = "`order` in [[outbox]], a column that grows with each event of a key";
    let needed = "an order of the stored events of a key, for `recover`";
    Finding::new(severity, "order", format!("table {table}: {known_by}"), needed, fix)
}
