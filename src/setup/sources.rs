//! Compares the configured tables and prefixes with the recorded ones, removes either kind, and adds
//! prefixes.
//!
//! The position row records the prefixes with the publication definition, so a worker with other
//! prefixes cannot move the position past their messages.

use std::collections::BTreeMap;

use postgres_protocol::escape::escape_identifier;

use crate::config::{self, Config, DroppedTable, TableConfig, qualified};
use crate::core::outbox_config::prefix_name;
use crate::core::plural::{counted, counted_as};
use crate::core::{Step, quote::Command};
use crate::error::{Destructive, Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::{CouldNot, Query, catalog::descriptor::Descriptor};
use crate::setup::existing_rows::{self, restricted};
use crate::setup::guard::{self, Cleared};
use crate::setup::{errors::fail_with_all, locks::lock_command, new_tables, options::InitOptions};
use crate::state::audit::{self, AddPrefixDetail, RemovePrefixDetail, RemoveTableDetail};
use crate::state::context::Context;
use crate::state::slot::diagnosis::{self, StartProblem};
use crate::state::slot::position::{self, PositionRow};
use crate::state::tables;
use crate::state::undelivered::not_streamed;

/// A table or a prefix that the position row records.
pub(super) enum Source {
    Table(String),
    Prefix(String),
}

impl Source {
    pub(super) fn name(&self) -> String {
        match self {
            Source::Table(name) => name.clone(),
            Source::Prefix(prefix) => prefix_name(prefix),
        }
    }
}

/// The tables and prefixes that were added to the configuration or removed from it since the position
/// row was written.
#[derive(Default)]
pub(crate) struct SourceChanges {
    pub(super) added: Vec<TableConfig>,
    /// The id of each added prefix.
    pub(super) new_prefixes: BTreeMap<String, u32>,
    pub(super) removed: Vec<Source>,
    /// An error for each table that matches a pattern and cannot be added.
    pub(super) left_out: Vec<Error>,
}

impl SourceChanges {
    /// Fails if the publication has changed in any other way.
    pub(super) fn find(config: &Config, row: &PositionRow, now: &Descriptor) -> Result<Self> {
        for problem in diagnosis::publication(config, row, now) {
            if !matches!(
                problem,
                StartProblem::TableMismatch { .. } | StartProblem::PrefixMismatch(_)
            ) {
                return Err(problem.error());
            }
        }
        let mut added = config.tables.clone();
        added.retain(|table| !row.descriptor.tables.contains_key(&table.name()));
        // The worker removes a dropped table that matched a pattern, after its last event.
        let (lasting, _) = tables::comparable(config, &row.descriptor, now);
        let tables = lasting.tables_not_in(now).cloned().map(Source::Table);
        let prefixes = lasting
            .prefixes
            .keys()
            .filter(|prefix| !now.prefixes.contains_key(*prefix));
        let removed = prefixes
            .cloned()
            .map(Source::Prefix)
            .chain(tables)
            .collect();
        let mut new_prefixes = config.prefix_ids();
        new_prefixes.retain(|prefix, _| !row.descriptor.prefixes.contains_key(prefix));
        Ok(SourceChanges {
            added,
            new_prefixes,
            removed,
            left_out: Vec::new(),
        })
    }

    /// Checks the existing rows of the added tables, and leaves out those that fail and match a pattern.
    pub(super) async fn check_added_rows(
        &mut self,
        ctx: &Context<'_>,
        args: &InitOptions,
    ) -> Result<()> {
        let unordered = existing_rows::check(ctx, args, &self.added)
            .await?
            .into_iter();
        let (left_out, fatal) =
            unordered.partition(|error| new_tables::leave_out(&mut self.added, error));
        self.left_out = left_out;
        fail_with_all(fatal)
    }

    pub(crate) fn added(&self) -> &[TableConfig] {
        &self.added
    }

    pub(crate) fn left_out(&self) -> &[Error] {
        &self.left_out
    }

    pub(crate) fn removes_any(&self) -> bool {
        !self.removed.is_empty()
    }

    /// Returns whether nothing changes that needs the owner of the publication. A new prefix does not.
    pub(crate) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }
}

/// Records a configured prefix that is new.
pub(super) async fn add_prefix(
    ctx: &mut Context<'_>,
    row: &PositionRow,
    prefix: &str,
    id: u32,
) -> Result<()> {
    let (slot, what) = (ctx.slot_name(), "record the prefixes in the position row");
    let transaction = ctx.sql.client.transaction().await.could_not(what)?;
    let mut recorded = position::lock_descriptor(&transaction, slot).await?;
    let from = position::read(&transaction, slot)
        .await?
        .map_or(row.confirmed, |locked| locked.confirmed);
    recorded.prefixes.insert(prefix.to_owned(), id);
    let detail = AddPrefixDetail {
        prefix: prefix.to_owned(),
        from: from.to_string(),
    };
    position::accept(&transaction, slot, &recorded).await?;
    audit::record(&transaction, slot, &detail).await?;
    transaction.commit().await.could_not(what)?;
    outln!(
        "added prefix {prefix:?}: its messages that commit after position {from} will be published"
    );
    Ok(())
}

/// The removal of a source from a stream.
pub(super) struct Removal<'a> {
    source: &'a Source,
    id: u32,
    /// Its kind and name, for messages.
    what: String,
    /// A configuration and a definition that have only this source, with which its events are counted.
    config: Config,
    only: Descriptor,
    /// The statement that takes its table out of the publication. It is empty if none is needed.
    alter: String,
}

impl<'a> Removal<'a> {
    pub(super) async fn read(
        ctx: &Context<'_>,
        recorded: &Descriptor,
        source: &'a Source,
    ) -> Result<Self> {
        let (client, slot, publication) = (ctx.client(), ctx.slot_name(), ctx.publication());
        let mut config = restricted(ctx.config, Vec::new());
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
                let oid = found.oid;
                // The default mapping is enough to count the table's events.
                let mut table = config::sample_table()?;
                let sql = "SELECT n.nspname::text, c.relname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = $1";
                if let Some(current_name) = client
                    .optional("read the system catalogs", sql, &[&oid])
                    .await?
                {
                    (table.outbox.schema, table.outbox.table) = current_name;
                    only.tables.insert(table.name(), Some(found.clone()));
                    // Another slot still needs the table in a publication that it shares.
                    if found.member.is_some()
                        && !position::is_shared(client, slot, publication).await?
                    {
                        alter = format!(
                            "ALTER PUBLICATION {} DROP TABLE {}",
                            escape_identifier(publication),
                            qualified(&table)
                        );
                    }
                    config.tables.push(table);
                } else {
                    config.matches.dropped.push(DroppedTable { table, oid });
                }
                (oid, format!("table {name}"))
            }
        };
        Ok(Removal {
            source,
            id,
            what,
            config,
            only,
            alter,
        })
    }

    pub(super) fn print(&self) {
        let Removal { what, alter, .. } = self;
        outln!("-- remove {what}, if none of its events is unpublished");
        if !alter.is_empty() {
            out_sql!(
                "BEGIN;\n{};\n{alter};\nCOMMIT;",
                lock_command(&self.config.tables)
            );
        }
    }

    /// Stops streaming the source. Fails while any of its events is in the slot or is parked.
    pub(super) async fn run(self, ctx: &Context<'_>, args: &InitOptions) -> Result<()> {
        let Removal {
            source,
            id,
            what,
            config,
            only,
            alter,
        } = self;
        let (client, slot, publication) = (ctx.client(), ctx.slot_name(), ctx.publication());
        let cannot = Error::usage(format!("cannot remove {what}"));
        if ctx.active_pid().await?.is_some() {
            return Err(cannot
                .because(format!("replication slot {slot} is in use"))
                .with_hint("let the worker catch up, stop it, and run this command again"));
        }
        let is_prefix = matches!(source, Source::Prefix(_));
        let step = guard::Step::Remove {
            id,
            name: &source.name(),
            remaining: ctx.config,
            source: &only,
            abandon: is_prefix && args.abandon_messages,
        };
        let cleared = match Cleared::check(client, &config, step, ctx.wait).await? {
            Ok(cleared) => cleared,
            Err(left) if left.owed.parked_events > 0 => {
                return Err(cannot
                    .because(counted_as(
                        left.owed.parked_events,
                        "event is parked",
                        "events are parked",
                    ))
                    .with_hint("restore its [[outbox]] section for now")
                    .with_step(Step::with(
                        "publish the events with",
                        Command::tailer("parked --retry"),
                    ))
                    .with_step(Step::new("or abandon them with its option --give-up").lossy())
                    .with_hint("then remove the section, and run this command again"));
            }
            Err(left) => {
                let left = left.in_slot?;
                let holds =
                    |noun| format!("the replication slot still holds {}", counted(left, noun));
                return Err(if is_prefix {
                    cannot
                        .because(holds("message"))
                        .with_hint(
                            "run the worker with the old configuration until it has caught up",
                        )
                        .or_give_up("otherwise", Destructive::AbandonMessages)
                } else if config.tables.is_empty() {
                    cannot
                    .because(format!("{what} was dropped with {} that can no longer be published", counted(left, "event")))
                    .or_give_up("once you have dealt with these and any other events that have not been streamed yet", Destructive::StartOver)
                } else {
                    cannot.because(holds("unpublished event")).with_hint(
                        "run the worker with the old configuration until it has caught up, after giving the table its old name again if it was renamed",
                    )
                });
            }
        };
        let (abandoned, owed) = (cleared.abandoned, &cleared.owed);
        let mut rest = position::lock_descriptor(client, slot).await?;
        match source {
            Source::Table(name) => {
                rest = rest.without(|other| other == name);
                // The audit records state each change of that table, for `not_streamed::count`.
                let growth = -(not_streamed::delete_tables(client, slot, &[id]).await? as i64);
                let detail = RemoveTableDetail {
                    table: name.to_string(),
                    owed: owed.clone().into(),
                    rows_not_streamed: growth,
                };
                audit::record(client, slot, &detail).await?;
            }
            Source::Prefix(prefix) => {
                rest.prefixes.remove(prefix);
                let detail = RemovePrefixDetail {
                    prefix: prefix.to_string(),
                    abandoned_messages: abandoned,
                    owed: owed.clone().into(),
                };
                audit::record(client, slot, &detail).await?;
            }
        }
        position::accept(client, slot, &rest).await?;
        cleared.commit(&format!("remove {what}"), &alter).await?;
        if alter.is_empty() {
            outln!("removed {what}: its events are ignored from now on");
        } else {
            outln!(
                "removed {} from publication {publication}",
                qualified(&config.tables[0])
            );
        }
        if !owed.is_empty() {
            outln!("gave up what the replication slot still owed for {what}: {owed}");
        }
        if abandoned > 0 {
            outln!(
                "abandoned {} that might not have been published",
                counted(abandoned, "message")
            );
        }
        Ok(())
    }
}
