//! Checks the outboxes: which tables and prefixes are configured, their columns and cutover trigger,
//! and their rows' encoding, ids, retention and partition.

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::{GenericClient, error::SqlState};

use super::kinds::{Fault, Note, Warning};
use super::{CheckArgs, finding::Finding, grants::Purpose, server::Server};
use crate::config::qualified;
use crate::core::outbox_config::{NullKey, OnPoison};
use crate::core::plural::{counted, counted_as};
use crate::core::quote::{self, Command, quoted_identifier};
use crate::core::{Diagnostic, Step};
use crate::error::{ErrorKind, Result};
use crate::outbox::order::order_of;
use crate::outbox::reused_ids::numbered_tables;
use crate::postgres::Query;
use crate::postgres::catalog::columns::{
    ambiguous_lists, check_columns, read_all_columns, unsuitable_types,
};
use crate::postgres::catalog::{delayed, descriptor::Descriptor};
use crate::setup::emitters;
use crate::setup::preconditions::{new_partitioned, refuses_partitions};
use crate::setup::trigger::{
    check_ownership_column, has_cutover_trigger, is_outdated, overwritten_delayed_values,
};
use crate::state::rows::ownership::OwnershipPhase::{Draining, Returned, Returning, Streaming};
use crate::state::rows::ownership::{OwnerColumn, Ownership, POLLERS_COLUMN, held_back};
use crate::state::slot::position::read_to_migrate;
use crate::state::{schema, slot::position, tables};

/// The time limit for counting the rows that wait for a poller, in all tables together.
const HELD_ROWS_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports table patterns that match nothing, and matching tables that are not streamed yet.
pub(super) async fn patterns(server: &Server) -> Result<()> {
    let Server {
        config,
        sql,
        findings,
        ..
    } = server;
    for pattern in tables::unmatched(config).iter() {
        findings.add(
            Warning::PatternUnmatched,
            tables::describe_unmatched(pattern),
            "at least one table for each pattern",
            Step::with(
                "correct `table` in [[outbox]], or create the table and run",
                Command::tailer("init"),
            ),
        );
    }
    if let Some(mut unstreamed) = tables::describe_unstreamed(&config.matches.unstreamed_names()) {
        match check_columns(&sql.client, &config.matches.unstreamed).await {
            Err(e) if e.kind == ErrorKind::Usage => {
                unstreamed = unstreamed.with_detail(format!("`init` will fail: {}", e.cause()));
            }
            checked => checked?,
        }
        findings.explain(
            Warning::UnstreamedTables,
            &unstreamed,
            "every matching table in the publication",
        );
    }
    Ok(())
}

/// Reports the risks of an outbox without a table: unrecoverable events, emitters of any role, and
/// content in another encoding.
pub(super) async fn prefixes(server: &Server) -> Result<()> {
    let prefixes = &server.config.prefixes;
    if prefixes.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(prefixes.iter().map(|entry| entry.name())).join(", ");
    server.report(
        Note::MessagesUnrecoverable,
        format!("the events of {names} exist only in the WAL: if the replication slot is lost, nothing can bring back those that are unpublished, and verify cannot compare any"),
        "a replication slot that is never invalidated, and that survives a failover",
        "docs/logical-messages.md#what-you-give-up",
    );
    let (client, config) = (&server.sql.client, &server.config);
    if let Some(problem) = emitters::unrestricted(client, config).await? {
        // Other checks report a position row that cannot be read.
        let is_new = !schema::exists(client).await?
            || (position::read(client, &config.postgres.slot).await)
                .is_ok_and(|row| emitters::adds_prefix(config, row.as_ref()));
        let needed = "the EXECUTE privilege only for the application and for outbox-tailer's roles";
        if is_new {
            server
                .findings
                .explain(Fault::MessagesFromAnyRole, &problem, needed);
        } else {
            server
                .findings
                .explain(Warning::MessagesFromAnyRole, &problem, needed);
        }
    }
    let encoding = server.text("server_encoding");
    if !matches!(encoding, "UTF8" | "SQL_ASCII") {
        server.report(
            Warning::MessagesEncoding,
            format!("the database's encoding is {encoding}, and PostgreSQL does not convert the content of a message: text beyond ASCII would be unpublishable"),
            "message content in UTF-8",
            "have the application emit convert_to(content, 'UTF8')",
        );
    }
    Ok(())
}

/// Reports a limit of PostgreSQL 14. Its `pgoutput` remembers that a table is unpublished until a
/// publication changes, even if the table becomes a partition of a published one.
pub(super) async fn partitions(server: &Server, now: &Descriptor) {
    let (config, sql) = (&server.config, &server.sql);
    if refuses_partitions(config, sql.version)
        && let Ok(row) = read_to_migrate(&sql.client, &config.postgres.slot).await
        && let Some(problem) = new_partitioned(row.as_ref(), now)
    {
        let needed = "PostgreSQL 15 or later, or postgres.accept_partitions_on_14";
        (server.findings).explain(Fault::PartitionedOutbox, &problem, needed);
    } else if server.number("server_version_num") < Some(150_000) && !now.leaves.is_empty() {
        server.report(
            Note::AttachedPartitions,
            "if a table is written to and then attached as a partition of the outbox, PostgreSQL 14 does not stream its later events either".to_owned(),
            "partitions that are attached before their first row, or PostgreSQL 15",
            "docs/changes.md#attaching-a-partition-on-postgresql-14",
        );
    }
}

/// Reports columns that are missing, have an unpublishable type, or may contain a NULL that halts
/// the worker.
pub(super) async fn columns(server: &Server, now: &Descriptor) -> Result<()> {
    let client = &server.sql.client;
    for problem in unsuitable_types(client, &server.config.tables).await? {
        let needed = "columns whose types suit their roles, without which init and cutover refuse a new table";
        server
            .findings
            .explain(Warning::ColumnType, &problem, needed);
    }
    for note in ambiguous_lists(client, &server.config.tables).await? {
        let needed = "nothing, if one column is replacing the other";
        server.findings.explain(Note::ColumnList, &note, needed);
    }
    let applies_updates = server.config.postgres.updates != Some(false);
    let are_valid = check_columns(client, &server.config.tables).await.is_ok();
    for (table, oid) in server.tables(now) {
        if !are_valid && let Err(e) = check_columns(client, std::slice::from_ref(table)).await {
            if e.kind != ErrorKind::Usage {
                return Err(e);
            }
            let mut problem = e.diagnostic();
            if problem.hint().is_none() {
                problem =
                    problem.with_hint("correct the column names in [[outbox]], or alter the table");
            }
            let needed = "every configured column, with a type that can be published";
            server.findings.explain(Fault::Column, &problem, needed);
        }
        if table.on_poison != OnPoison::Stop {
            continue;
        }
        let mut names = table.id.0.clone();
        if table.null_key == NullKey::Refuse {
            names.extend(table.key_parts().into_iter().flat_map(|part| part.0));
        }
        let sql = "SELECT a.attname::text FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid
                   WHERE a.attrelid = $1 AND a.attname = ANY($2::text[]) AND NOT a.attnotnull AND NOT t.typnotnull
                     AND (SELECT relkind FROM pg_class WHERE oid = $1) <> 'v'";
        for column in client
            .rows::<String>("read the columns of the outbox table", sql, &[&oid, &names])
            .await?
        {
            let fix = match applies_updates {
                // NOT NULL would fail the transactions of such an application.
                true => Step::new(
                    "let every transaction set it before its commit, or set on_poison in [[outbox]]; keep it nullable if an UPDATE sets it after the INSERT, as Hibernate can",
                ),
                false => Step::sql(&format!(
                    "ALTER TABLE {} ALTER COLUMN {} SET NOT NULL; -- locks the table while it is scanned",
                    quote::sql(&qualified(table)),
                    quoted_identifier(&column)
                )),
            };
            server.report(
                Warning::NullableColumn,
                format!("column {column} of table {} is nullable: an event with NULL in it halts the worker", table.name()),
                "an id and a key in every row",
                fix,
            );
        }
    }
    Ok(())
}

pub(super) async fn rows(server: &Server, now: &Descriptor) -> Result<()> {
    let Server {
        config, findings, ..
    } = server;
    let client = &server.sql.client;
    let encoding = server.text("server_encoding");
    // This is too minor to justify a warning.
    if encoding != "UTF8" {
        findings.add(
            Note::Encoding,
            format!("the database encoding is {encoding}: an event whose text cannot be converted to UTF-8 halts the worker"),
            "text that can be converted to UTF-8",
            "on_poison in [[outbox]], which keeps such an event and lets the stream continue",
        );
    }
    let delayed = delayed::Signs::read(client, config).await?;
    let overwritten = overwritten_delayed_values(client, &config.tables).await?;
    let needed = "no event is published before it is due";
    for warning in delayed.warnings.iter().chain(&overwritten) {
        findings.explain(Warning::DelayedRows, warning, needed);
    }
    for note in &Vec::from_iter(delayed.notes()) {
        findings.explain(Note::DelayedRows, note, needed);
    }
    repeated_ids(server, now).await?;
    let columns = read_all_columns(client, &config.tables).await?;
    for (table, columns) in config.tables.iter().zip(columns) {
        let name = table.name();
        let Some(oid) = now.table(&name).map(|found| found.oid) else {
            continue;
        };
        let in_default = default_partition(client, oid).await?;
        findings.list().extend(in_default);
        // Some frameworks delete each event in the transaction that inserts it.
        let sql = "SELECT n_tup_ins FROM pg_stat_all_tables
                   WHERE relid = $1 AND n_tup_ins > 0 AND n_tup_del >= n_tup_ins AND n_live_tup = 0";
        if let Some(inserted) = client
            .optional::<i64>("read the statistics of the outbox table", sql, &[&oid])
            .await?
        {
            findings.add(
                Note::RowsDeleted,
                format!("table {name} is empty because every inserted row was deleted ({}): the events are still streamed from the WAL, but if the slot is ever lost, there are no rows to republish them from", counted(inserted, "row")),
                "rows that are kept for longer than the worker may be down",
                "keep the rows, and let `outbox-tailer prune` delete them",
            );
        }
        // Another check reports a missing column.
        if !table.has_ids(&columns) {
            findings.add(
                Warning::NoIds,
                format!("table {name} has a bytea id, which is formatted as in Java, so the record contains only its length: consumers cannot detect duplicates, and recovery from a lost slot cannot determine which events were delivered"),
                "the event id in the Kafka record",
                "set header_format = \"text\" in [[outbox]], or use an id column of another type",
            );
        }
    }
    Ok(())
}

/// Warns if different events on one topic can have the same id: tables are numbered independently,
/// or the id is a revision of the key.
async fn repeated_ids(server: &Server, now: &Descriptor) -> Result<()> {
    let client = &server.sql.client;
    let numbered = numbered_tables(client, &server.config).await?;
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
    if !names.is_empty() {
        server.report(
            Warning::RepeatedIds,
            format!("ids are counted per table or per key in {}, so different events on a topic can have the same id, and consumers that drop duplicates by id will drop them", tables::list(&names)),
            "ids that are unique within each topic",
            "use UUIDs or one shared sequence, or let consumers also compare the key and a header that names the source",
        );
    }
    Ok(())
}

/// Returns a warning if a DEFAULT partition of the table with OID `table` contains rows. Partition
/// managers later move such rows to their proper partition, which publishes duplicates.
pub async fn default_partition(client: &impl GenericClient, table: u32) -> Result<Option<Finding>> {
    let what = "read the partitions of the outbox table";
    let sql = "SELECT p.partdefid::regclass::text, p.partrelid::regclass::text, has_table_privilege(p.partdefid, 'SELECT')
               FROM pg_partition_tree($1::oid) tree JOIN pg_partitioned_table p ON p.partrelid = tree.relid
               WHERE p.partdefid <> 0 AND EXISTS (SELECT FROM pg_partition_tree(p.partdefid) WHERE pg_relation_size(relid) > 0)
               ORDER BY 1";
    for (name, parent, is_readable) in client
        .rows::<(String, String, bool)>(what, sql, &[&table])
        .await?
    {
        // Without the SELECT privilege, rely on the partition's size, although it may consist of
        // dead rows only.
        if !is_readable
            || client
                .one(what, &format!("SELECT EXISTS (SELECT FROM {name})"), &[])
                .await?
        {
            let (name, parent) = (quote::sql(&name), quote::sql(&parent));
            return Ok(Some(Finding::new(
                Warning::EventsInDefaultPartition,
                format!(
                    "{name}, the DEFAULT partition of {parent}, contains events: moving them to another partition inserts them again, so they would all be published again with the same ids"
                ),
                "partitions that are created before their range begins",
                format!(
                    "BEGIN; LOCK TABLE {parent} IN SHARE ROW EXCLUSIVE MODE; CREATE TABLE new (LIKE {parent} INCLUDING ALL); INSERT INTO new SELECT * FROM {name} WHERE ...; DELETE FROM {name} WHERE ...; ALTER TABLE {parent} ATTACH PARTITION new FOR VALUES ...; COMMIT; -- rows inserted into a table before it is attached are not published"
                ),
            )));
        }
    }
    Ok(None)
}

/// Reports anything that keeps the cutover trigger from setting the ownership column of every new
/// row. `args` describes the pollers' column if the user specified it.
pub(super) async fn cutover_trigger(
    server: &Server,
    now: &Descriptor,
    has_slot: bool,
    purpose: Purpose,
    args: &CheckArgs,
) -> Result<()> {
    let client = &server.sql.client;
    let is_readable =
        "EXISTS (SELECT FROM pg_class WHERE relnamespace = to_regnamespace('outbox_tailer')
                               AND relname = 'ownership' AND has_table_privilege(oid, 'SELECT'))";
    let mut ownership = None;
    if server.is_true(is_readable).await? {
        ownership = Ownership::read(client, &server.config.postgres.slot).await?;
    }
    let ownership = ownership.as_ref();
    let phase = ownership.map(|found| found.phase);
    let expects_trigger =
        ownership.is_some_and(|found| found.cutover_lsn.is_some() && found.phase != Returned);
    if phase == Some(Returning) || (phase == Some(Returned) && has_slot) {
        server.report(
            Fault::HandbackUnfinished,
            held_back(),
            "a completed handback, so that the pollers deliver new events",
            Step::run(Command::tailer("handback")),
        );
    }
    if let Some(ownership) = ownership
        && ownership.phase == Streaming
        && let Some(rows @ 1..) = count_held_rows(server, now, ownership).await?
    {
        server.report(
            Warning::LeftToPollers,
            counted_as(rows, "event waits", "events wait") + " for a poller: a row that is inserted with a status that delayed names is not streamed",
            "a running poller for as long as the application writes such rows",
            "keep a poller running, and accept this warning",
        );
    }
    let is_cutover = purpose == Purpose::Cutover;
    for (table, oid) in server.tables(now) {
        let name = table.name();
        let shared = ownership.and_then(|found| found.columns.get(&oid));
        let column = shared.map_or(
            args.column.as_deref().unwrap_or(POLLERS_COLUMN),
            OwnerColumn::name,
        );
        let sql = "SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = $1 AND attname::text = $2 AND NOT attisdropped)";
        let has_column: bool = client
            .one("read the system catalogs", sql, &[&oid, &column])
            .await?;
        if shared.is_none() && (has_slot || (!has_column && !is_cutover)) {
            continue; // there is no sign of pollers
        }
        if let Err(obstacle) =
            check_ownership_column(client, table, oid, column, args.flag.to_flag().as_ref()).await?
        {
            let mut problem = Diagnostic::new(format!("table {name}: {}", obstacle.cause()))
                .with_steps(obstacle.steps());
            if problem.hint().is_none() {
                problem = problem.with_hint("correct --column and --flag, or alter the table");
            }
            if shared.is_none() {
                problem = problem.with_step(Step::with(
                    "or let the pollers deliver every row, stop them, and run",
                    Command::tailer("init --from-now"),
                ));
            } else if !has_column && problem.commands().is_empty() {
                problem = problem.with_step(Step::with(
                    "if the column was dropped, stop the pollers permanently, stop the worker, and run",
                    Command::tailer("cutover --for-good"),
                ));
            }
            server.findings.explain(
                Warning::Unfenceable.fault_if(expects_trigger || (has_column && is_cutover)),
                &problem,
                "a timestamp column that the trigger of `outbox-tailer cutover` can set, to hide new rows from the pollers",
            );
        } else if expects_trigger && !has_cutover_trigger(client, oid).await? {
            server.report(
                Fault::FenceMissing,
                format!("the cutover trigger on table {name} is missing or disabled"),
                "the cutover trigger, until `outbox-tailer handback` or `outbox-tailer cutover --for-good` removes it",
                Step::run(Command::tailer("cutover")),
            );
        } else if expects_trigger && is_outdated(client, oid).await? {
            server.report(
                Note::OldTrigger,
                format!("an earlier release created the cutover trigger on table {name}: it can take a poller's failed attempt for a delivery, or make every INSERT fail once a column is renamed"),
                "the current cutover trigger",
                Step::run(Command::tailer("cutover")).followed_by(" again, while the worker keeps running"),
            );
        }
        let can_read = "SELECT has_schema_privilege(relnamespace, 'USAGE') AND has_column_privilege(oid, $2::text, 'SELECT')
                        FROM pg_class WHERE oid = $1";
        if purpose == Purpose::Run
            && phase == Some(Draining)
            && !client
                .one::<bool>("read the role's privileges", can_read, &[&oid, &column])
                .await?
        {
            let role = &server.role;
            server.report(
                Warning::UnseenPollers,
                format!("role {role} cannot read column {column} of table {name}: the worker cannot detect that the pollers have finished, and waits for the cutover command to record it"),
                "the SELECT privilege on the ownership column",
                Step::sql(&format!(
                    "GRANT USAGE ON SCHEMA {} TO {role}; GRANT SELECT ({}) ON {} TO {role};",
                    quoted_identifier(&table.schema),
                    quoted_identifier(column),
                    quote::sql(&qualified(table))
                )),
            );
        }
    }
    Ok(())
}

/// Counts the rows that wait for a poller, in the tables with `delayed`. Without an index, that takes
/// a scan. Returns `None` if it takes too long, or if no table can be counted.
async fn count_held_rows(
    server: &Server,
    now: &Descriptor,
    ownership: &Ownership,
) -> Result<Option<u64>> {
    let client = &server.sql.client;
    let mut delayed = ownership.clone();
    for (table, oid) in server.tables(now) {
        if table.delayed.is_none() {
            delayed.columns.remove(&oid);
        }
    }
    if delayed.columns.is_empty() || !delayed.may_count(client).await? {
        return Ok(None);
    }
    let what = "set statement_timeout";
    let limit = format!("SET statement_timeout = {}", HELD_ROWS_TIMEOUT.as_millis());
    client.script(what, &limit).await?;
    let count = timeout(HELD_ROWS_TIMEOUT, delayed.held(client)).await;
    client.script(what, "RESET statement_timeout").await?;
    match count {
        Ok(Err(e)) if e.sqlstate() == Some(SqlState::QUERY_CANCELED.code()) => Ok(None),
        Ok(count) => count.map(Some),
        Err(_) => Ok(None),
    }
}
