//! Checks on publications that outbox-tailer did not create. A Debezium connector's publication is
//! left unchanged after `adopt`, because switching back to the connector needs it.

use serde_json::json;
use tokio_postgres::Client;

use crate::core::Diagnostic;
use crate::core::quote;
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::sql_error;
use crate::state::audit::SlotOrigin;

/// Returns an outbox table that is missing from the publication, and the statement that adds it.
pub(crate) async fn missing(
    client: &Client,
    name: &str,
    now: &Descriptor,
) -> Result<Option<(String, String)>> {
    let sql = "SELECT root::regclass::text,
                      format(CASE WHEN EXISTS (SELECT FROM pg_publication WHERE pubname::text = $1)
                             THEN 'ALTER PUBLICATION %I ADD TABLE %s' ELSE 'CREATE PUBLICATION %I FOR TABLE %s' END,
                             $1::text, root::regclass)
               FROM unnest($2::oid[]) root
               WHERE NOT EXISTS (
                 SELECT FROM pg_publication_tables t JOIN pg_namespace n ON n.nspname = t.schemaname
                 JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
                 WHERE t.pubname::text = $1 AND (c.oid = root OR root IN (SELECT relid FROM pg_partition_ancestors(c.oid))))
               LIMIT 1";
    let tables: Vec<u32> = now
        .tables
        .values()
        .flatten()
        .map(|table| table.oid)
        .collect();
    let missing = client
        .query_opt(sql, &[&name, &tables])
        .await
        .map_err(read_error)?;
    Ok(missing.map(|row| (row.get(0), row.get(1))))
}

/// Returns the publication's name and version, which `adopt` stores in its audit record.
pub(crate) async fn record(client: &Client, name: &str) -> Result<serde_json::Value> {
    Ok(json!({ "name": name, "version": version(client, name).await? }))
}

/// Checks that a slot can be returned to its previous consumer, and returns whether that is a
/// Debezium connector.
///
/// Fails if the slot was not adopted, or the connector would lose events. The error is transient if
/// running the worker a little longer resolves it.
pub(crate) async fn check_slot_return(
    client: &Client,
    slot: &str,
    now: &Descriptor,
) -> Result<bool> {
    let adopted = match SlotOrigin::of(client, slot).await? {
        SlotOrigin::Init => {
            return Err(Error::usage(
                Diagnostic::new("--keep-slot applies only to an adopted replication slot")
                    .with_detail(format!("slot {slot} was created by outbox-tailer, so no other client would resume from it"))
                    .with_hint("run this command without --keep-slot"),
            ));
        }
        SlotOrigin::Debezium(adopted) => adopted,
        SlotOrigin::Other => return Ok(false),
    };
    let publication = &adopted["publication"];
    let Some(name) = publication["name"].as_str() else {
        return Ok(true);
    };
    if let Some((table, statement)) = missing(client, name, now).await? {
        let table = quote::sql(&table);
        let name = quote::text(name);
        let statement = quote::sql(&statement);
        return Err(Error::usage(
            Diagnostic::new("the Debezium connector would lose events")
                .with_detail(format!("{table} is not in its publication {name}"))
                .with_hint(format!("run `{statement}`, let the worker run for a minute, stop it, and run this command again")),
        ));
    }
    if version(client, name).await?.as_deref() != publication["version"].as_str()
        && publication_may_be_newer(client, name, slot).await?
    {
        return Err(Error::transient(
            Diagnostic::new("the Debezium connector would lose events")
                .with_detail(format!("its publication {name} was created or altered after the position of replication slot {slot}"))
                .with_hint("let the worker run for a minute, stop it, and run this command again"),
        ));
    }
    Ok(true)
}

/// Returns a fingerprint of the publication's catalog rows, which differs after every change, even
/// a reverted one.
async fn version(client: &Client, name: &str) -> Result<Option<String>> {
    let sql = "SELECT concat_ws(' ', p.oid, p.xmin,
                        (SELECT string_agg(r.oid || '/' || r.xmin, ' ' ORDER BY r.oid) FROM pg_publication_rel r WHERE r.prpubid = p.oid))
               FROM pg_publication p WHERE p.pubname::text = $1";
    let row = client.query_opt(sql, &[&name]).await.map_err(read_error)?;
    Ok(row.map(|row| row.get(0)))
}

fn read_error(e: tokio_postgres::Error) -> Error {
    sql_error("could not read the Debezium connector's publication", e)
}

/// Returns whether the publication might have been created or altered after the slot's position.
/// Rows written before such a change are not streamed.
pub(crate) async fn publication_may_be_newer(
    client: &Client,
    publication: &str,
    slot: &str,
) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM pg_publication p LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid, pg_replication_slots s
               WHERE p.pubname = $1 AND s.slot_name = $2
                 AND least(age(p.xmin), age(r.xmin)) <= age(s.catalog_xmin))";
    let row = client.query_one(sql, &[&publication, &slot]).await;
    Ok(row
        .map_err(|e| {
            sql_error(
                "could not check whether the publication is newer than the replication slot",
                e,
            )
        })?
        .get(0))
}
