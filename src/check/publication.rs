//! Checks that the publication and its tables meet the worker's requirements, and that no stored row
//! escapes it.

use tokio_postgres::Client;

use super::kinds::{Fault, Note, Warning};
use super::{finding::Finding, grants::Purpose, server::Server};
use crate::config::{PostgresConfig, TableConfig, qualified};
use crate::core::{Diagnostic, Step, plural::counted, quote};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::{
    Defect, Descriptor, PublicationProblem, publish_option,
};
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::catalog::updates::failing_tables;
use crate::setup::{
    existing_rows::{has_rows, is_matched},
    publication::publication_may_be_newer,
};
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::slot::diagnosis;
use crate::state::slot::position::{self, PositionRow};
use crate::state::slot::updates::{Intent, UpdateFacts};

/// Checks the publication and each outbox table in it.
pub(super) fn check(server: &Server, now: &Descriptor, has_slot: bool, row: Option<&PositionRow>) {
    let config = &server.config;
    let name = &config.postgres.publication;
    let quoted = quote::quoted_identifier(name);
    let publish = |has_updates| {
        format!(
            "ALTER PUBLICATION {quoted} SET ({});",
            publish_option(has_updates)
        )
    };
    // Another check reports a configured publication that differs from the recorded one.
    if has_slot && row.is_none_or(|row| row.publication == *name) {
        let missing = diagnosis::missing_publication(config, row.is_some(), now);
        server.findings.list().extend(missing.map(Finding::from));
    }
    let mut now = now.clone();
    if let Some(publication) = &mut now.publication
        && !publication.insert
    {
        server.report(
            Fault::PublicationWithoutInserts,
            format!("publication {name} does not publish inserts"),
            "publish = 'insert'",
            publish(publication.update),
        );
        publication.insert = true; // so that the remaining checks do not repeat this finding
    }
    for table in &config.tables {
        let is_new =
            has_slot && row.is_none_or(|row| row.descriptor.table(&table.name()).is_none());
        server
            .findings
            .list()
            .extend(table_fault(&now, table, name, is_new));
    }
    if let Some(excess) = now.excess() {
        let fix = match &now.publication {
            Some(it) if has_slot && !(it.delete || it.truncate || it.all_tables) => {
                "run `outbox-tailer init` as the publication's owner, which turns updates off"
            }
            _ if has_slot => {
                "none while the slot is in use, because changing the publication halts the worker; correct it the next time you run `outbox-tailer init --start-over`"
            }
            Some(publication) if publication.all_tables => &format!(
                "DROP PUBLICATION {quoted}; -- `outbox-tailer init` recreates it for the outbox tables only"
            ),
            _ => &publish(now.has_updates()),
        };
        server.report(
            Warning::PublicationExcess,
            format!("publication {name}: {excess}; the extra changes are decoded and sent to the worker, which ignores them"),
            "a publication of only the inserts and updates of the outbox tables",
            fix,
        );
    }
    if let Some(risk) = now.exclusion_risk() {
        server.report(
            Warning::PublicationAllTables,
            risk,
            "a publication that lists the outbox tables",
            "use the publication that `outbox-tailer init` creates, or run `outbox-tailer verify` after each change to the EXCEPT list",
        );
    }
}

/// `is_new` means that the table has been configured since the slot was set up.
fn table_fault(
    now: &Descriptor,
    table: &TableConfig,
    publication: &str,
    is_new: bool,
) -> Option<Finding> {
    let name = table.name();
    let Some(found) = now.table(&name) else {
        return Some(Finding::new(
            Fault::TableMissing,
            format!("table {name} does not exist in this database"),
            "every configured outbox table",
            "correct `table` in [[outbox]] or the database in the connection string, or create the table",
        ));
    };
    let logged = "an ordinary or partitioned table that is WAL-logged";
    if let Some(problem) = found.problem_message(&name) {
        let fix = match found.persistence.as_str() {
            "u" => &format!("ALTER TABLE {} SET LOGGED;", quote::sql(&qualified(table))),
            _ => "configure another table in [[outbox]]",
        };
        return Some(Finding::new(Fault::TableKind, problem, logged, fix));
    }
    now.publication.as_ref()?; // another check reports a missing publication
    let PublicationProblem { kind, what, fix } =
        now.without(|other| other != name).problem(publication)?;
    let mut fix = fix
        .as_deref()
        .unwrap_or("run ALTER TABLE ... SET LOGGED on that partition");
    let (kind, needed) = match kind {
        Defect::Excluded => {
            fix = "remove the table from the publication's EXCEPT list";
            (
                Fault::PublicationExcept,
                "each outbox table in the publication",
            )
        }
        // Do not suggest adding a new table manually, which could lose rows. `init` adds it under a lock.
        Defect::NotPublished if is_new => return None,
        Defect::NotPublished if what.hint().is_some() => {
            let needed = "every outbox table in the publication, with a primary key";
            return Some(Finding::of(Fault::PublicationWithoutTable, &what, needed));
        }
        Defect::NotPublished => (
            Fault::PublicationWithoutTable,
            "every outbox table in the publication",
        ),
        Defect::RowFilter if !now.filtered => (
            Fault::PublicationFilter,
            "a publication without a row filter",
        ),
        Defect::RowFilter => (Fault::PublicationFilter, "a publication with a row filter"),
        Defect::ColumnList => (
            Fault::PublicationColumns,
            "a publication without a column list",
        ),
        Defect::PartitionRoot => (
            Fault::PublicationRoot,
            "publish_via_partition_root, so that rows are published under the partitioned table's name",
        ),
        Defect::Other => (Fault::TableKind, logged),
    };
    Some(Finding::new(kind, what, needed, fix))
}

/// Reports the tables on which UPDATE fails because they are published without a replica identity,
/// and why the stream has no updates.
pub(super) async fn updates(server: &Server) -> Result<()> {
    let (client, config) = (&server.sql.client, &server.config);
    for table in failing_tables(client, config).await? {
        let needed = "a primary key that is the replica identity";
        (server.findings).explain(Fault::ReplicaIdentity, &table, needed);
    }
    // The role might not be allowed to read the worker's tables, which another check reports.
    let Ok(facts) = UpdateFacts::read(client, config, Intent::Continue).await else {
        return Ok(());
    };
    let needed = "a publication with updates, or postgres.updates = false";
    if let Some(warning) = facts.warning() {
        (server.findings).explain(Warning::UpdatesMissing, &warning, needed);
    } else if let (false, Err(refusal)) = (facts.has_streamed(), facts.require()) {
        (server.findings).explain(Fault::UpdatesMissing, &refusal.diagnostic(), needed);
    } else if let Some(choice) = facts.choice().filter(|_| !config.tables.is_empty()) {
        let found = format!(
            "a row is published as it was inserted, without its transaction's updates: {choice}"
        );
        let turn_on = "otherwise set postgres.updates = true, restart the workers, and run";
        let turn_on = Step::with(turn_on, quote::Command::tailer("init"));
        let found = Diagnostic::new(found)
            .with_hint("if each INSERT has the final values, nothing needs doing")
            .with_steps((!config.postgres.row_filter).then_some(turn_on));
        let needed = "an application that does not update a row before its commit";
        server.findings.explain(Note::UpdatesOff, &found, needed);
    }
    Ok(())
}

/// Returns the name of an enabled subscription that writes into one of the outbox tables, if there
/// is one.
pub(crate) async fn subscription(client: &Client, now: &Descriptor) -> Result<Option<String>> {
    let sql = "SELECT s.subname::text FROM pg_subscription s JOIN pg_subscription_rel r ON r.srsubid = s.oid
               WHERE s.subenabled AND r.srrelid = ANY ($1::oid[]) LIMIT 1";

    client
        .optional("read the subscriptions", sql, &[&now.table_oids()])
        .await
}

/// Returns the valid outbox tables that the role can read, with their OIDs.
async fn readable<'a>(server: &'a Server, now: &Descriptor) -> Result<Vec<(&'a TableConfig, u32)>> {
    let mut readable = Vec::new();
    for table in &server.config.tables {
        let name = table.name();
        let sql = "SELECT has_table_privilege($1::oid, 'SELECT') IS TRUE";
        if let Some(found) = now.table(&name)
            && found.problem_message(&name).is_none()
            && server
                .sql
                .client
                .one("read the role's privileges", sql, &[&found.oid])
                .await?
        {
            readable.push((table, found.oid));
        }
    }
    Ok(readable)
}

/// Reports stored rows that match no slot's row filter, and are therefore never published.
pub(super) async fn row_filter_gaps(server: &Server, now: &Descriptor) -> Result<()> {
    let client = &server.sql.client;
    let publications = position::publications(client).await?;
    let publications = Vec::from_iter(publications.iter().map(String::as_str));
    let filters = RowFilters::read(client, &publications).await?;
    for (table, oid) in readable(server, now).await? {
        // A sample of rows is enough to reveal a gap between the filters.
        let sql = format!(
            "SELECT count(*), count(*) FILTER (WHERE NOT {}) FROM (SELECT * FROM {} LIMIT 10000) r",
            filters.condition(oid),
            qualified(table)
        );
        let (rows, left): (i64, i64) = client.one("read the outbox table", &sql, &[]).await?;
        let unmatched = format!(
            "table {} has rows that match no slot's row filter",
            table.name()
        );
        let sample = format!("({left} of {} sampled)", counted(rows, "row"));
        if left > 0 && table.has_other_rows {
            server.report(
                Note::OtherRows,
                format!("{unmatched}, as other_rows declares {sample}"),
                "another program that delivers those rows, if they are events",
                Step::with(
                    "if the worker should publish them, correct the row filter and run",
                    quote::Command::tailer("backfill"),
                )
                .giving_up("puts old events behind newer ones"),
            );
        } else if left > 0 {
            server.report(
                Fault::RowFilterGap,
                format!("{unmatched} and are never published {sample}"),
                "publications whose row filters together cover every row",
                "create the missing publication; then, configured for its slot, run `outbox-tailer init --publish-existing`",
            );
        }
    }
    Ok(())
}

/// Reports conditions under which `init` would refuse to run or would miss events.
pub(super) async fn before_init(
    server: &Server,
    now: &Descriptor,
    has_slot: bool,
    purpose: Purpose,
) -> Result<()> {
    let client = &server.sql.client;
    let PostgresConfig {
        publication, slot, ..
    } = &server.config.postgres;
    if has_slot && publication_may_be_newer(client, publication, slot).await? {
        server.report(
            Warning::PublicationYoungerThanSlot,
            format!("publication {publication} may have been created or altered after replication slot {slot}: rows inserted before that are not streamed"),
            "a publication that was created before the slot",
            "check whether the topic is missing events; if the slot is not needed, drop it and run `outbox-tailer init` to recreate it",
        );
    }
    // `cutover` handles the rows that predate the slot. After a handback the pollers deliver them, and
    // `init` refuses to create a slot.
    if has_slot
        || purpose == Purpose::Cutover
        || matches!(Ownership::read(client, slot).await, Ok(Some(found)) if found.phase == OwnershipPhase::Returned)
    {
        return Ok(());
    }
    let filters = RowFilters::read(client, &[publication]).await?;
    for (table, oid) in readable(server, now).await? {
        // `init` publishes the rows of a table that a pattern matches.
        if !is_matched(table) && has_rows(client, table, &filters.condition(oid)).await? {
            server.report(
                Warning::RowsBeforeSlot,
                format!("table {} already contains rows, which a new replication slot will not stream", table.name()),
                "an empty table or an explicit choice; otherwise `outbox-tailer init` refuses to run",
                "publish them with `outbox-tailer init --publish-existing`, or exclude them with `outbox-tailer init --from-now`; to migrate from pollers that are still running, use `outbox-tailer cutover`",
            );
        }
    }
    Ok(())
}
