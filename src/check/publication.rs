//! Checks that the publication and its tables meet the worker's requirements.

use crate::check::finding::Finding;
use crate::check::server::InspectedServer;
use crate::check::slot::fault;
use crate::check::subscription;
use crate::config::{Config, TableConfig, qualified};
use crate::core::quote;
use crate::error::Result;
use crate::postgres::catalog::descriptor::{
    Descriptor, PublicationMember, PublicationProblem, table_parameters,
};
use crate::postgres::sql_error;
use crate::state::diagnosis;
use crate::state::position::PositionRow;

const NOT_PUBLISHED: &str = "publication_without_table";

/// Returns the findings about the publication and about each outbox table in it.
pub(crate) fn publication(
    config: &Config,
    now: &Descriptor,
    has_slot: bool,
    row: Option<&PositionRow>,
) -> Vec<Finding> {
    let name = &config.postgres.publication;
    let alter = format!("ALTER PUBLICATION {}", quote::quoted_identifier(name));
    let mut findings = Vec::new();
    // Another check reports a configured publication that differs from the recorded one.
    let is_its_own = row.is_none_or(|row| row.publication == *name);
    if has_slot && is_its_own {
        findings.extend(diagnosis::missing_publication(config, row.is_some(), now).map(fault));
    }
    let mut now = now.clone();
    if let Some(publication) = now
        .publication
        .as_mut()
        .filter(|publication| !publication.insert)
    {
        let found = format!("publication {name} does not publish inserts");
        let fix = format!("{alter} SET (publish = 'insert');");
        findings.push(Finding::fault(
            "publication_without_inserts",
            found,
            "publish = 'insert'",
            fix,
        ));
        publication.insert = true; // so that the remaining checks do not repeat this finding
    }
    // Do not suggest adding a newly configured table manually, which could lose rows. `init` adds
    // it under a lock.
    let set_up = |table: &&TableConfig| {
        !has_slot || row.is_some_and(|row| row.descriptor.table(&table.name()).is_some())
    };
    for table in &config.tables {
        let finding = one_table(&now, table, name);
        findings.extend(finding.filter(|finding| finding.name != NOT_PUBLISHED || set_up(&table)));
    }
    if let Some(excess) = now.excess() {
        let all = now
            .publication
            .as_ref()
            .is_some_and(|publication| publication.all_tables);
        let fix = match (has_slot, all) {
            (true, _) => "none while the slot is in use, because changing the publication halts the worker; correct it the next time you run `outbox-tailer init --start-over`".to_owned(),
            (false, true) => format!("DROP PUBLICATION {}; -- `outbox-tailer init` recreates it for the outbox tables only", quote::quoted_identifier(name)),
            (false, false) => format!("{alter} SET (publish = 'insert');"),
        };
        let found = format!(
            "publication {name}: {excess}; the extra changes are decoded and sent to the worker, which ignores them"
        );
        findings.push(Finding::warning(
            "publication_excess",
            found,
            "a publication of only the inserts into the outbox tables",
            fix,
        ));
    }
    findings.extend(now.exclusion_risk().map(|risk| {
        Finding::warning(
            "publication_all_tables",
            risk,
            "a publication that lists the outbox tables",
            "use the publication that `outbox-tailer init` creates, or run `outbox-tailer verify` after each change to the EXCEPT list",
        )
    }));
    findings
}

fn one_table(now: &Descriptor, table: &TableConfig, publication: &str) -> Option<Finding> {
    let name = table.name();
    let quoted = quote::sql(&qualified(table));
    let Some(found) = now.table(&name) else {
        let found = format!("table {name} does not exist in this database");
        let fix = "correct `table` in [[outbox]], or create the table";
        return Some(Finding::fault(
            "table_missing",
            found,
            "every configured outbox table",
            fix,
        ));
    };
    let needed = "an ordinary or partitioned table that is WAL-logged";
    if let Some(problem) = found.problem_message(&name) {
        let fix = match found.persistence.as_str() {
            "u" => format!("ALTER TABLE {quoted} SET LOGGED;"),
            _ => "configure another table in [[outbox]]".to_owned(),
        };
        return Some(Finding::fault("table_kind", problem, needed, fix));
    }
    let published = now.publication.as_ref()?;
    let mut alone = now.clone();
    alone.tables.retain(|other, _| *other == name);
    alone
        .leaves
        .retain(|leaf, _| leaf.starts_with(&format!("{name}/")));
    let PublicationProblem { what, fix } = alone.problem(publication)?;
    if found.member.as_ref().is_some_and(|member| member.excluded) {
        let fix = "remove the table from the publication's EXCEPT list";
        return Some(Finding::fault(
            "publication_except",
            what,
            "each outbox table in the publication",
            fix,
        ));
    }
    let (kind, needed) = match &found.member {
        None if !published.all_tables => (NOT_PUBLISHED, "every outbox table in the publication"),
        Some(PublicationMember {
            filter: Some(_), ..
        }) if !now.filtered => ("publication_filter", "a publication without a row filter"),
        None | Some(PublicationMember { filter: None, .. }) if now.filtered => {
            ("publication_filter", "a publication with a row filter")
        }
        Some(PublicationMember {
            columns: Some(_), ..
        }) => ("publication_columns", "a publication without a column list"),
        _ if found.kind == "p" && !published.via_root => (
            "publication_root",
            "publish_via_partition_root, so that rows are published under the partitioned table's name",
        ),
        _ => ("table_kind", needed),
    };
    let fix = fix.unwrap_or_else(|| "run ALTER TABLE ... SET LOGGED on that partition".to_owned());
    Some(Finding::fault(kind, what, needed, fix))
}

/// Reports tables on which UPDATE and DELETE fail because they are published without a replica
/// identity. Covers the tables of the worker's publication, and the outbox tables in any
/// publication.
pub(crate) async fn replica_identity(server: &InspectedServer<'_>) -> Result<Vec<Finding>> {
    let sql = "WITH published AS (
                 SELECT t.pubname, c.oid, n.nspname::text AS schema, c.relname::text AS name
                 FROM pg_publication p JOIN pg_publication_tables t ON t.pubname = p.pubname
                 JOIN pg_namespace n ON n.nspname = t.schemaname
                 JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
                 WHERE p.pubupdate OR p.pubdelete)
               SELECT DISTINCT leaf.oid::regclass::text, published.pubname::text
               FROM published
               CROSS JOIN LATERAL (SELECT published.oid AS relid
                                   UNION SELECT relid::oid FROM pg_partition_tree(published.oid)) tree
               JOIN pg_class leaf ON leaf.oid = tree.relid AND leaf.relkind = 'r'
               WHERE (published.pubname = $1 OR (published.schema, published.name) IN (SELECT * FROM unnest($2::text[], $3::text[])))
                 AND NOT (leaf.relreplident = 'f' OR EXISTS (
                   SELECT FROM pg_index i WHERE i.indrelid = leaf.oid AND i.indimmediate AND i.indisvalid
                     AND CASE leaf.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END))
               ORDER BY 1 LIMIT 20";
    let (schemas, tables) = table_parameters(&server.config.tables);
    let publication = &server.config.postgres.publication;
    let rows = server
        .sql
        .client
        .query(sql, &[publication, &schemas, &tables])
        .await;
    let rows = rows.map_err(|e| sql_error("could not read the tables' replica identities", e))?;
    let finding = |row: &tokio_postgres::Row| {
        let (table, publication): (String, String) = (quote::sql(row.get(0)), row.get(1));
        Finding::fault(
            "replica_identity",
            format!(
                "table {table} has no replica identity, and publication {publication} publishes updates or deletes: the application's UPDATE and DELETE statements on it fail"
            ),
            "a primary key, or another replica identity",
            format!("ALTER TABLE {table} REPLICA IDENTITY FULL;"), // quoted by the server
        )
    };
    Ok(rows.iter().map(finding).collect())
}

/// Warns if a subscription writes into an outbox table, because those events were already published
/// from the source database.
pub(crate) async fn subscription(
    server: &InspectedServer<'_>,
    now: &Descriptor,
) -> Result<Option<Finding>> {
    let found = subscription::subscription(&server.sql.client, now).await?;
    Ok(found.map(|name| {
        Finding::warning(
            "subscription",
            format!("subscription {name} replicates rows into the outbox table: the worker would publish those events a second time"),
            "an outbox table that only the application writes to",
            "when the subscriber has caught up, disable or drop the subscription, then run `outbox-tailer handover --accept`",
        )
    }))
}
