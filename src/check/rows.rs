//! Checks the rows of the outbox tables: their encoding, ids, order, retention and partition.

use crate::check::default_partition::default_partition;
use crate::check::delayed;
use crate::check::finding::{Finding, Severity};
use crate::check::purpose::Purpose;
use crate::check::server::InspectedServer;
use crate::core::plural::counted;
use crate::error::Result;
use crate::outbox::order::{EventOrder, order_of};
use crate::outbox::reused_ids::numbered_tables;
use crate::postgres::catalog::columns::read_all_columns;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::sql_error;
use crate::state::tables;

pub(crate) async fn check(
    server: &InspectedServer<'_>,
    now: &Descriptor,
    purpose: Purpose,
) -> Result<Vec<Finding>> {
    let mut findings: Vec<Finding> = encoding(server.text("server_encoding"))
        .into_iter()
        .collect();
    findings.extend(delayed::check(server).await?);
    findings.extend(repeated_ids(server, now).await?);
    let tables = &server.config.tables;
    let columns = read_all_columns(&server.sql.client, tables).await?;
    for (table, columns) in tables.iter().zip(columns) {
        let Some(oid) = now.table(&table.name()).map(|found| found.oid) else {
            continue;
        };
        findings.extend(default_partition(&server.sql.client, oid).await?);
        findings.extend(deleted_at_once(server, &table.name(), oid).await?);
        // Another check reports a missing column.
        if !table.has_ids(&columns) {
            findings.push(no_ids(&table.name()));
        }
        if purpose == Purpose::Recover
            && table.has_key()
            && let Ok(known_by) = order_of(&server.sql.client, table, oid).await
        {
            findings.push(order(&table.name(), &known_by));
        }
    }
    Ok(findings)
}

/// Returns a note if the database encoding is not UTF-8. That is too minor to justify a warning.
fn encoding(name: &str) -> Option<Finding> {
    (name != "UTF8").then(|| {
        Finding::new(
            Severity::Note,
            "encoding",
            format!("the database encoding is {name}: an event whose text cannot be converted to UTF-8 halts the worker"),
            "text that can be converted to UTF-8",
            "on_poison in [[outbox]], which keeps such an event and lets the stream continue",
        )
    })
}

fn no_ids(table: &str) -> Finding {
    Finding::warning(
        "no_ids",
        format!(
            "table {table} has a bytea id, which is formatted as in Java, so the record contains only its length: consumers cannot detect duplicates, and recovery from a lost slot cannot determine which events were delivered"
        ),
        "the event id in the Kafka record",
        "set header_format = \"text\" in [[outbox]], or use an id column of another type",
    )
}

/// Warns if different events on one topic can have the same id: tables are numbered independently,
/// or the id is a revision of the key.
async fn repeated_ids(server: &InspectedServer<'_>, now: &Descriptor) -> Result<Option<Finding>> {
    let client = &server.sql.client;
    let numbered = numbered_tables(client, server.config).await?;
    let mut names = Vec::new();
    for one in &numbered {
        let name = one.table.name();
        let mut can_repeat = numbered.iter().any(|other| {
            !std::ptr::eq(one, other)
                && (one.sequence().is_none() || one.sequence() != other.sequence())
                && one.table.topic.may_overlap(&other.table.topic)
        });
        if let Some(found) = now.table(&name)
            && let Ok(order) = order_of(client, &one.table, found.oid).await
        {
            can_repeat |= order.is_revision() && order.columns().contains(&one.id_column);
        }
        names.extend(can_repeat.then_some(name));
    }
    Ok((!names.is_empty()).then(|| {
        Finding::warning(
            "repeated_ids",
            format!(
                "ids are counted per table or per key in {}, so different events on a topic can have the same id, and consumers that drop duplicates by id will drop them",
                tables::list(&names)
            ),
            "ids that are unique within each topic",
            "use UUIDs or one shared sequence, or let consumers also compare the key and a header that names the source",
        )
    }))
}

/// Returns a note if every inserted row has been deleted. Some frameworks delete each event in the
/// transaction that inserts it; such events are streamed, but cannot be recovered.
async fn deleted_at_once(
    server: &InspectedServer<'_>,
    table: &str,
    oid: u32,
) -> Result<Option<Finding>> {
    let sql = "SELECT n_tup_ins FROM pg_stat_all_tables
               WHERE relid = $1 AND n_tup_ins > 0 AND n_tup_del >= n_tup_ins AND n_live_tup = 0";
    let row = server.sql.client.query_opt(sql, &[&oid]).await;
    let row = row.map_err(|e| sql_error("could not read the statistics of the outbox table", e))?;
    Ok(row.map(|row| {
                let written = counted(row.get::<_, i64>(0), "row");
        Finding::new(
            Severity::Note,
            "rows_deleted",
            format!("table {table} is empty because every inserted row was deleted ({written}): the events are still streamed from the WAL, but if the slot is ever lost, there are no rows to republish them from"),
            "rows that are kept for longer than the worker may be down",
            "keep the rows, and let `outbox-tailer prune` delete them",
        )
    }))
}

fn order(table: &str, known_by: &EventOrder) -> Finding {
    let is_doubtful = matches!(known_by, EventOrder::Unknown | EventOrder::Unreliable(..));
    let severity = if is_doubtful {
        Severity::Warning
    } else {
        Severity::Note
    };
    let fix = "set `order` in [[outbox]] to a column that increases with each event of a key";
    let needed = "a way to sort the stored events of each key, for `outbox-tailer recover`";
    Finding::new(
        severity,
        "order",
        format!("table {table}: {known_by}"),
        needed,
        fix,
    )
}
