//! Keeps each prefix of logical decoding messages to one replication slot of a database.

use std::collections::BTreeMap;

use tokio_postgres::GenericClient;

use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::postgres::sql_error;

/// Fails with a configuration error if the position row of another slot records one of `prefixes`.
pub(crate) async fn check_unshared(
    client: &impl GenericClient,
    slot: &str,
    prefixes: &BTreeMap<String, u32>,
) -> Result<()> {
    if prefixes.is_empty() {
        return Ok(());
    }
    let sql = "SELECT slot, prefix FROM outbox_tailer.position, unnest($2::text[]) prefix
               WHERE slot <> $1 AND descriptor->'prefixes' ? prefix LIMIT 1";
    let prefixes = Vec::from_iter(prefixes.keys());
    let found = client.query_opt(sql, &[&slot, &prefixes]).await;
    let Some(found) = found.map_err(|e| sql_error("could not read the position rows", e))? else {
        return Ok(());
    };
    let (other, prefix): (&str, &str) = (found.get(0), found.get(1));
    Err(Error::usage(
        Diagnostic::new(format!(
            "prefix {prefix:?} is already published through replication slot {other}"
        ))
        .with_detail("publications do not filter messages, so both slots would publish all of them")
        .with_hint("give each slot a prefix of its own"),
    ))
}
