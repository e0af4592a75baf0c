//! Reports the risks of an outbox without a table: unrecoverable events, emitters of any role, and
//! content in another encoding.

use crate::check::finding::{Finding, Severity};
use crate::check::server::InspectedServer;
use crate::core::quote;
use crate::error::Result;
use crate::postgres::sql_error;

/// Returns the database's encoding, and the variants of the function that every role may call.
const FACTS_SQL: &str = "
SELECT current_setting('server_encoding'),
       (SELECT string_agg(oid::regprocedure::text, ', ' ORDER BY oid) FROM pg_proc
        WHERE proname = 'pg_logical_emit_message' AND pronamespace = 'pg_catalog'::regnamespace
          AND has_function_privilege('public', oid, 'EXECUTE'))";

pub(crate) async fn check(server: &InspectedServer<'_>) -> Result<Vec<Finding>> {
    let config = server.config;
    if config.prefixes.is_empty() {
        return Ok(Vec::new());
    }
    let facts = server.sql.client.query_one(FACTS_SQL, &[]).await;
    let facts = facts.map_err(|e| sql_error("could not read the system catalogs", e))?;
    let names = Vec::from_iter(config.prefixes.iter().map(|entry| entry.name())).join(", ");
    let mut findings = vec![Finding::new(
        Severity::Note,
        "messages_unrecoverable",
        format!(
            "the events of {names} exist only in the WAL: if the replication slot is lost, nothing can bring back those that are unpublished, and verify cannot compare any"
        ),
        "a replication slot that is never invalidated, and that survives a failover",
        "docs/logical-messages.md#what-you-give-up",
    )];
    if let Some(functions) = facts.get::<_, Option<&str>>(1) {
        findings.push(Finding::warning(
            "messages_from_any_role",
            format!(
                "every role that can connect to this database may call pg_logical_emit_message, and so publish events of {names}"
            ),
            "the EXECUTE privilege only for the application, and for the role that runs backfill, handback and handover",
            quote::sql(&format!(
                "REVOKE EXECUTE ON FUNCTION {functions} FROM PUBLIC; -- as a superuser, after granting it to those roles"
            )),
        ));
    }
    let encoding: &str = facts.get(0);
    if !matches!(encoding, "UTF8" | "SQL_ASCII") {
        findings.push(Finding::warning(
            "messages_encoding",
            format!(
                "the database's encoding is {encoding}, and PostgreSQL does not convert the content of a message: text beyond ASCII would be unpublishable"
            ),
            "message content in UTF-8",
            "have the application emit convert_to(content, 'UTF8')",
        ));
    }
    Ok(findings)
}
