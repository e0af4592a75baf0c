//! Schema `outbox_tailer`: whether it is there, and of which version.

use tokio_postgres::{Client, GenericClient};

use crate::core::Diagnostic;
use crate::core::quote::Command;
use crate::error::{Error, Refusal, Result};
use crate::postgres::sql_error;

/// The migration that every database needs.
pub(crate) const VERSION: i32 = 2;
/// The one that those need where events are set aside, and the newest that this program knows.
pub(crate) const SETS_ASIDE: i32 = 3;

pub(crate) async fn is_there(client: &Client) -> Result<bool> {
    // `to_regclass` would need USAGE on the schema.
    let sql = "SELECT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE n.nspname = 'outbox_tailer' AND c.relname = 'schema_version')";
    Ok(client.query_one(sql, &[]).await.map_err(|e| sql_error("could not read the system catalogs", e))?.get(0))
}

/// Whether nothing is left to migrate, also when a DBA applied the files by hand.
pub(crate) async fn is_current(client: &Client, needed: i32) -> Result<bool> {
    if !is_there(client).await? {
        return Ok(false);
    }
    let sql = "SELECT coalesce(max(version), 0) FROM outbox_tailer.schema_version";
    let row = client.query_one(sql, &[]).await.map_err(|e| sql_error("could not read the schema version", e))?;
    Ok(row.get::<_, i32>(0) >= needed)
}

/// # Errors
/// A mistake when the worker's tables are not there or older, a refusal when a newer version made them.
pub(crate) async fn check(client: &impl GenericClient) -> Result<()> {
    let sql = "SELECT max(version) FROM outbox_tailer.schema_version";
    let row = client
        .query_one(sql, &[])
        .await
        .map_err(|e| sql_error("could not read outbox_tailer.schema_version", e))?;
    match row.get::<_, Option<i32>>(0) {
        Some(VERSION..=SETS_ASIDE) => Ok(()),
        Some(newer) if newer > SETS_ASIDE => Err(Error::refusal(
            Refusal::Schema,
            Diagnostic::new(format!(
                "schema outbox_tailer has version {newer}, but this program supports only up to version {SETS_ASIDE}"
            ))
            .with_hint("upgrade outbox-tailer"),
        )),
        older => {
            let message =
                format!("schema outbox_tailer has version {}, but version {VERSION} is required", older.unwrap_or(0));
            Err(Error::mistake(Diagnostic::new(message).run(Command::tailer("init"))))
        }
    }
}

/// Writes a row lock into the log, and waits for the disk: then everything that is committed can be decoded. A message
/// would do, too; but a slot that goes back to Debezium would bring it, and Debezium publishes messages to a topic of
/// their own.
pub(crate) async fn flush_log(client: &Client) -> Result<(), tokio_postgres::Error> {
    client.batch_execute("SELECT FROM outbox_tailer.schema_version FOR KEY SHARE").await
}
