//! Removes tables and prefixes from an existing setup.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use serde_json::json;
use tokio_postgres::GenericClient;

use crate::config::{self, Config, DroppedTable, qualified};
use crate::core::Diagnostic;
use crate::core::plural::{counted, counted_as};
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::slot::read_slot;
use crate::postgres::sql_error;
use crate::setup::existing_rows::restricted;
use crate::setup::guard::{Cleared, Step};
use crate::setup::init::{Init, Source};
use crate::setup::locks::lock_command;
use crate::state::audit::AuditAction;
use crate::state::position;

impl Init<'_> {
    /// Stops streaming a source. Fails while any of its events is in the slot or is parked.
    pub(super) async fn remove_source(&self, recorded: &Descriptor, source: &Source) -> Result<()> {
        let (client, slot, publication) = (&self.sql.client, self.slot_name(), self.publication());
        // The check sees a configuration and a definition that have only this source.
        let mut config = restricted(self.config, Vec::new());
        config.matches.dropped.clear();
        let mut only = recorded.without(|_| true);
        only.prefixes.clear();
        let mut alter = String::new();
        let (id, what) = match source {
            Source::Prefix(prefix) => {
                let id = recorded.prefixes[prefix];
                only.prefixes.insert(prefix.clone(), id);
                (id, format!("prefix {prefix:?}"))
            }
            Source::Table(name) => {
                let found = recorded.table(name).ok_or_else(|| {
                    Error::bug(
                        "the table to remove is missing from the recorded publication definition",
                    )
                })?;
                self.configure_table(&mut config, found.oid).await?;
                for table in &config.tables {
                    only.tables.insert(table.name(), Some(found.clone()));
                    // Another slot still needs the table in a publication that it shares.
                    if found.member.is_some()
                        && !position::is_shared(client, slot, publication).await?
                    {
                        let publication = escape_identifier(publication);
                        alter = format!(
                            "ALTER PUBLICATION {publication} DROP TABLE {}",
                            qualified(table)
                        );
                    }
                }
                (found.oid, format!("table {name}"))
            }
        };
        if self.args.dry_run {
            outln!("-- remove {what}, if none of its events is unpublished");
            if !alter.is_empty() {
                out_sql!(
                    "BEGIN;\n{};\n{alter};\nCOMMIT;",
                    lock_command(&config.tables)
                );
            }
            return Ok(());
        }
        let cannot = |detail: String, hint| {
            let problem = Diagnostic::new(format!("cannot remove {what}"));
            Error::usage(problem.with_detail(detail).with_hint(hint))
        };
        if read_slot(client, slot)
            .await?
            .is_some_and(|slot| slot.active_pid.is_some())
        {
            let hint = "let the worker catch up, stop it, and run this command again";
            return Err(cannot(format!("replication slot {slot} is in use"), hint));
        }
        let is_prefix = matches!(source, Source::Prefix(_));
        let step = Step::Remove {
            id,
            source: &only,
            abandon: is_prefix && self.args.abandon_messages,
        };
        let cleared = match Cleared::check(
            client,
            &config,
            step,
            Duration::from_secs(self.args.wait),
        )
        .await?
        {
            Ok(cleared) => cleared,
            Err(left) if left.parked > 0 => {
                let hint = "restore its [[outbox]] section, and retry or give them up with `outbox-tailer parked`";
                return Err(cannot(
                    format!(
                        "{} parked",
                        counted_as(left.parked, "event is", "events are")
                    ),
                    hint,
                ));
            }
            Err(left) => {
                let left = left.in_slot?;
                let holds =
                    |noun| format!("the replication slot still holds {}", counted(left, noun));
                return Err(if is_prefix {
                    cannot(
                        holds("message"),
                        "run the worker with the old configuration until it has caught up, or add --abandon-messages to lose those that are unpublished",
                    )
                } else if config.tables.is_empty() {
                    cannot(
                        format!(
                            "{what} was dropped with {} that can no longer be published",
                            counted(left, "event")
                        ),
                        "deal with these and any other events that have not been streamed yet, then run `outbox-tailer init --start-over --from-now`, which leaves them unpublished",
                    )
                } else {
                    cannot(
                        holds("unpublished event"),
                        "run the worker with the old configuration until it has caught up",
                    )
                });
            }
        };
        let abandoned = cleared.abandoned();
        let mut rest = position::lock_descriptor(client, slot).await?;
        let (action, detail) = match source {
            Source::Table(name) => {
                rest = rest.without(|other| other == name);
                (AuditAction::RemoveTable, json!({ "table": name }))
            }
            Source::Prefix(prefix) => {
                rest.prefixes.remove(prefix);
                (
                    AuditAction::RemovePrefix,
                    json!({ "prefix": prefix, "abandoned_messages": abandoned }),
                )
            }
        };
        store_descriptor(client, slot, &rest, action, &detail).await?;
        cleared
            .commit(&format!("could not remove {what}"), &alter)
            .await?;
        match config.tables.first().filter(|_| !alter.is_empty()) {
            Some(table) => outln!(
                "removed {} from publication {publication}",
                qualified(table)
            ),
            None => outln!("removed {what}: its events are ignored from now on"),
        }
        if abandoned > 0 {
            outln!(
                "abandoned {} that might not have been published",
                counted(abandoned, "message")
            );
        }
        Ok(())
    }

    /// Adds the table with this OID to `config`, under its current name or as a dropped table. Its
    /// mapping is the default one, which is enough to count its events.
    async fn configure_table(&self, config: &mut Config, oid: u32) -> Result<()> {
        let sql = "SELECT n.nspname::text, c.relname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = $1";
        let found = self.sql.client.query_opt(sql, &[&oid]).await;
        let mut table = config::sample_table()?;
        match found.map_err(|e| sql_error("could not read the system catalogs", e))? {
            Some(found) => {
                (table.outbox.schema, table.outbox.table) = (found.get(0), found.get(1));
                config.tables.push(table);
            }
            None => config.matches.dropped.push(DroppedTable { table, oid }),
        }
        Ok(())
    }
}

pub(super) async fn store_descriptor(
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
