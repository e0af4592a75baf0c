//! The privileges that a cutover needs beyond those of any setup.

use super::facts::MissingPrivileges;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::table_parameters;
use crate::postgres::{Query, errors::privilege_steps};

/// `$1` and `$2`: schemas and names of the outbox tables, `$3`: the publication, `$4`: whether triggers are changed.
const MISSING_PRIVILEGES: &str = "
WITH missing AS (SELECT NOT EXISTS (SELECT FROM pg_publication WHERE pubname::text = $3) AS publication)
SELECT 'ownership of table ' || c.oid::regclass
FROM missing, unnest($1::text[], $2::text[]) AS w(schema, name)
JOIN pg_namespace n ON n.nspname = w.schema JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
WHERE ($4 OR missing.publication) AND NOT pg_has_role(c.relowner, 'USAGE')
UNION ALL
SELECT 'CREATE on database ' || quote_ident(current_database()) FROM missing
WHERE (missing.publication OR to_regnamespace('outbox_tailer') IS NULL) AND NOT has_database_privilege(current_database(), 'CREATE')
UNION ALL
SELECT w.privilege || ' on outbox_tailer.' || w.name
FROM (VALUES ('audit', 'INSERT'), ('position', 'UPDATE')) AS w(name, privilege)
JOIN pg_class c ON c.relnamespace = to_regnamespace('outbox_tailer') AND c.relname = w.name
WHERE NOT has_table_privilege(c.oid, w.privilege)";

/// `$1` and `$2`: as above.
const MISSING_UPDATE: &str = "
SELECT 'UPDATE on table ' || c.oid::regclass FROM unnest($1::text[], $2::text[]) AS w(schema, name)
JOIN pg_namespace n ON n.nspname = w.schema JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
WHERE NOT has_any_column_privilege(c.oid, 'UPDATE')";

pub(super) async fn read(client: &impl Query, config: &Config) -> Result<MissingPrivileges> {
    let what = "read the role's privileges";
    let (schemas, tables) = &table_parameters(&config.tables);
    let publication = &config.postgres.publication;
    let missing = async |changes_triggers: bool| {
        client
            .rows(
                what,
                MISSING_PRIVILEGES,
                &[schemas, tables, publication, &changes_triggers],
            )
            .await
    };
    Ok(MissingPrivileges {
        to_set_up: missing(false).await?,
        to_change_triggers: missing(true).await?,
        to_drain: client
            .rows(what, MISSING_UPDATE, &[schemas, tables])
            .await?,
    })
}

/// Fails unless `missing` is empty.
pub(super) fn require(missing: &[String]) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }
    Err(Error::usage("permission denied")
        .because(format!("the role lacks {}", missing.join(", ")))
        .with_steps(privilege_steps()))
}
