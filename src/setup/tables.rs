//! Adds outbox tables to an existing setup and removes them from it.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use serde_json::json;
use tokio_postgres::GenericClient;
use tokio_postgres::error::SqlState;

use crate::catalog::descriptor::Descriptor;
use crate::config::{TableConfig, qualified};
use crate::core::Diagnostic;
use crate::core::plural::counted;
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::sql_error;
use crate::setup::first_position::record_not_streamed;
use crate::setup::init::Init;
use crate::setup::locks::{COMPATIBLE_WITH_LOCK, LockRetry, lock_command, lock_tables};
use crate::state::audit::AuditAction;
use crate::state::consistent_point;
use crate::state::{not_streamed, position};

impl Init<'_> {
    /// Adds tables to the publication under a lock that waits for open writers, and records the new
    /// publication definition in the same transaction. A worker with the old configuration then
    /// halts.
    pub(crate) async fn add_tables(&mut self, added: &[TableConfig]) -> Result<()> {
        let names: Vec<String> = added.iter().map(qualified).collect();
        let alter = format!(
            "ALTER PUBLICATION {} ADD TABLE {}",
            escape_identifier(self.publication()),
            names.join(", ")
        );
        if self.args.dry_run {
            out_sql!(
                "BEGIN;\n{};\n{alter};\n-- record the ids of the existing rows and the new publication definition\nCOMMIT;",
                lock_command(added)
            );
            if self.args.from_now {
                outln!("-- existing rows of the added tables will not be published");
            }
            return Ok(());
        }
        let slot = self.slot_name().to_owned();
        let row = position::read(&self.sql.client, &slot)
            .await?
            .ok_or_else(|| {
                Error::bug("the position row was deleted while tables were being added")
            })?;
        let mut retry = LockRetry::new(Duration::from_secs(self.args.wait));
        loop {
            let failed = |e| sql_error("could not add the table to the publication", e);
            let transaction = self.sql.client.transaction().await.map_err(failed)?;
            if let Err(e) = lock_tables(&transaction, added, &retry).await {
                transaction.rollback().await.map_err(failed)?;
                retry
                    .blocked(&self.sql.client, added, COMPATIBLE_WITH_LOCK, e)
                    .await?;
                continue;
            }
            transaction
                .batch_execute("SET LOCAL statement_timeout = 0")
                .await
                .map_err(failed)?;
            let before = position::describe(&transaction, self.config).await?;
            let all_tables = before.publication.as_ref().is_some_and(|p| p.all_tables);
            for table in added {
                let name = table.name();
                let member = before.table(&name).is_some_and(|t| t.member.is_some());
                if !member && !all_tables {
                    let alter = format!(
                        "ALTER PUBLICATION {} ADD TABLE {}",
                        escape_identifier(&self.config.postgres.publication),
                        qualified(table)
                    );
                    transaction.batch_execute(&alter).await.map_err(failed)?;
                }
            }
            let mut descriptor = position::describe(&transaction, self.config).await?;
            if let Some(problem) = descriptor.problem_message(&self.config.postgres.publication) {
                return Err(Error::usage(problem));
            }
            let mut existing = 0;
            for table in added {
                existing +=
                    record_not_streamed(&transaction, self.config, table, &descriptor).await?;
            }
            if existing > 0 && !self.args.from_now {
                return Err(Error::usage(
                    Diagnostic::new(format!(
                        "the added tables already contain {} that would never be streamed",
                        counted(existing, "row")
                    ))
                    .with_hint(
                        "add --from-now to leave existing rows unpublished and record their ids",
                    ),
                ));
            }
            // Leave new partitions of the other tables for the worker to check.
            let is_added = |leaf: &String| {
                added.iter().any(|table| {
                    leaf.strip_prefix(&table.name())
                        .is_some_and(|rest| rest.starts_with('/'))
                })
            };
            descriptor.leaves.retain(|leaf, _| is_added(leaf));
            let mut descriptor = descriptor.with_partitions_traced();
            // Keep the entries of detached partitions, and of tables whose removal has not been
            // applied yet.
            let mut leaves = row.descriptor.leaves.clone();
            leaves.extend(std::mem::take(&mut descriptor.leaves));
            descriptor.leaves = leaves;
            for (name, table) in &row.descriptor.tables {
                descriptor
                    .tables
                    .entry(name.clone())
                    .or_insert_with(|| table.clone());
            }
            let detail = json!({ "tables": names, "rows_not_streamed": existing });
            store_descriptor(
                &transaction,
                &slot,
                &descriptor,
                AuditAction::AddTable,
                &detail,
            )
            .await?;
            transaction.commit().await.map_err(failed)?;
            outln!(
                "added {} to publication {}",
                names.join(", "),
                self.publication()
            );
            if existing > 0 {
                outln!("{}", not_streamed::announcement(existing));
            }
            return Ok(());
        }
    }

    /// Removes a table from the publication. Fails while the slot still holds events of that table.
    pub(crate) async fn remove_table(&mut self, name: &str) -> Result<()> {
        let slot = self.slot_name().to_owned();
        let publication = self.publication().to_owned();
        let row = position::read(&self.sql.client, &slot)
            .await?
            .ok_or_else(|| {
                Error::bug("the position row was deleted while a table was being removed")
            })?;
        let oid = row.descriptor.table(name).map(|t| t.oid).ok_or_else(|| {
            Error::bug("the table to remove is missing from the recorded publication definition")
        })?;
        let sql = "SELECT n.nspname::text, c.relname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = $1";
        let found = self
            .sql
            .client
            .query_opt(sql, &[&oid])
            .await
            .map_err(|e| sql_error("could not read the system catalogs", e))?;
        // A dropped table needs no lock and is already out of the publication.
        let table = found.map(|found| {
            format!(
                "{}.{}",
                escape_identifier(found.get(0)),
                escape_identifier(found.get(1))
            )
        });
        let lock = table.as_ref().map_or("SET LOCAL statement_timeout = 0".to_owned(), |table| format!(
            "SET LOCAL lock_timeout = '5s'; SET LOCAL statement_timeout = 0; LOCK TABLE {table} IN SHARE ROW EXCLUSIVE MODE"
        ));
        let alter = table.as_ref().map_or(String::new(), |table| {
            format!(
                "ALTER PUBLICATION {} DROP TABLE {table}",
                escape_identifier(&publication)
            )
        });
        if self.args.dry_run {
            out_sql!(
                "BEGIN;\n{lock};\n{alter};\n-- record the new publication definition\nCOMMIT;"
            );
            return Ok(());
        }
        // The count below would miss events that the slot skips. A slot in use is ignored here,
        // because the count reports it.
        match consistent_point::find_gap(self.config, row.confirmed).await {
            Ok(Some(refusal)) => return Err(refusal),
            Err(e) if e.sqlstate() != Some(SqlState::OBJECT_IN_USE.code()) => return Err(e),
            _ => {}
        }
        let failed = |e| {
            sql_error(
                &format!("could not remove table {name} from the publication"),
                e,
            )
        };
        let transaction = self.sql.client.transaction().await.map_err(failed)?;
        transaction.batch_execute(&lock).await.map_err(failed)?;
        // 'I', then the relation's OID (PostgreSQL manual, "Logical Replication Message Formats").
        let peek = "SELECT count(*) FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL,
                      'proto_version', '1', 'publication_names', quote_ident($2))
                    WHERE get_byte(data, 0) = 73 AND substring(data FROM 2 FOR 4) = int4send($3::oid::bigint::int)";
        let left = transaction.query_one(peek, &[&slot, &publication, &oid]).await.map_err(|e| match e.code() {
            Some(&SqlState::OBJECT_IN_USE) => Error::usage(
                Diagnostic::new(format!("cannot remove table {name} from the publication while replication slot {slot} is in use"))
                    .with_hint("let the worker catch up, stop it, and run this command again"),
            ),
            _ => failed(e),
        })?;
        let left: i64 = left.get(0);
        if left > 0 && table.is_none() {
            return Err(Error::usage(
                Diagnostic::new(format!("table {name} was dropped with {} that can no longer be published", counted(left, "event")))
                    .with_hint("deal with these and any other events that have not been streamed yet, then run `outbox-tailer init --start-over --from-now`"),
            ));
        }
        if left > 0 {
            return Err(Error::usage(
                Diagnostic::new(format!("cannot remove table {name} from the publication"))
                    .with_detail(format!(
                        "the replication slot still holds {} of that table",
                        counted(left, "unpublished event")
                    ))
                    .with_hint("run the worker with the old configuration until it has caught up"),
            ));
        }
        transaction.batch_execute(&alter).await.map_err(failed)?;
        let mut descriptor = row.descriptor;
        descriptor.tables.remove(name);
        descriptor
            .leaves
            .retain(|leaf, _| !leaf.starts_with(&format!("{name}/")));
        store_descriptor(
            &transaction,
            &slot,
            &descriptor,
            AuditAction::RemoveTable,
            &json!({ "table": name }),
        )
        .await?;
        transaction.commit().await.map_err(failed)?;
        outln!(
            "removed {} from publication {publication}",
            table.as_deref().unwrap_or(name)
        );
        Ok(())
    }
}

async fn store_descriptor(
    client: &impl GenericClient,
    slot: &str,
    descriptor: &Descriptor,
    action: AuditAction,
    detail: &serde_json::Value,
) -> Result<()> {
    let accepted = position::accept_tables(client, slot, descriptor).await;
    accepted.map_err(|e| sql_error("could not record the new publication definition", e))?;
    action.record(client, slot, detail).await
}
