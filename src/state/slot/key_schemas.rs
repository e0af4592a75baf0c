//! Table `outbox_tailer.key_schema`: the Avro schema with which a slot encodes the keys of each subject.
//!
//! The id of the schema is part of an Avro key's bytes, so another schema would move keys to other partitions.

use tokio_postgres::Client;

use crate::error::Result;
use crate::postgres::{CouldNot, Query};
use crate::state::schema::Shape;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeySchema {
    pub version: u32,
    pub id: u32,
    /// Whether the schema is `bytes`, and the keys have no length prefix. Earlier releases always wrote one.
    pub omits_length: bool,
}

/// Returns the recorded schema, or `None` if the slot has not published a key of this subject.
pub(crate) async fn read(
    client: &impl Query,
    slot: &str,
    subject: &str,
) -> Result<Option<KeySchema>> {
    match Shape::read(client).await? {
        Shape::Missing => return Ok(None),
        shape => shape.require_current()?,
    }
    // An `oid` is PostgreSQL's unsigned integer of 32 bits.
    let sql = "SELECT version::oid, schema_id::oid, omits_length FROM outbox_tailer.key_schema WHERE slot = $1 AND subject = $2";
    let what = "read the recorded schemas of the keys";
    let found = client.optional(what, sql, &[&slot, &subject]).await?;
    Ok(found.map(|(version, id, omits_length)| KeySchema {
        version,
        id,
        omits_length,
    }))
}

/// Records `new`, unless another process has changed the record since [`read`] returned `expected`.
/// Returns whether it did.
pub(crate) async fn replace(
    client: &mut Client,
    slot: &str,
    subject: &str,
    expected: Option<KeySchema>,
    new: KeySchema,
) -> Result<bool> {
    let what = "record the schema of the keys";
    let transaction = client.transaction().await.could_not(what)?;
    let lock =
        "SELECT pg_advisory_xact_lock(hashtextextended('outbox-tailer keys ' || $1::text, 0))";
    transaction.run(what, lock, &[&slot]).await?;
    if read(&transaction, slot, subject).await? != expected {
        return Ok(false);
    }
    let sql = "INSERT INTO outbox_tailer.key_schema VALUES ($1, $2, $3, $4, $5)
               ON CONFLICT (slot, subject) DO UPDATE SET version = $3, schema_id = $4, omits_length = $5";
    let (version, id) = (i64::from(new.version), i64::from(new.id));
    transaction
        .write(
            what,
            sql,
            &[&slot, &subject, &version, &id, &new.omits_length],
        )
        .await?;
    transaction.commit().await.could_not(what)?;
    Ok(true)
}
