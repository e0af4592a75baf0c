//! Checks that run before a setup changes anything, so that it does not fail halfway.

use crate::catalog::row_filters::RowFilters;
use crate::catalog::slot::database;
use crate::config::{TableConfig, qualified};
use crate::core::Diagnostic;
use crate::core::quote::Command;
use crate::core::start_check::Slot;
use crate::error::{Error, Result};
use crate::ownership;
use crate::postgres::sql_error;
use crate::setup::errors::{handback_unfinished, slot_in_use};
use crate::setup::init::Init;
use crate::state::diagnosis;
use crate::state::position::PositionRow;
use crate::state::problem::StartProblem;

impl Init<'_> {
    /// Fails if the outbox was handed back to pollers, because streaming as well would publish
    /// every event twice. If their column was dropped, the pollers are assumed to be gone.
    pub(crate) async fn refuse_after_handback(&self) -> Result<()> {
        let client = &self.sql.client;
        let name = self.slot_name();
        if !ownership::table_exists(client).await? {
            return Ok(());
        }
        let Some(left) = ownership::returned(client, name, &self.config.tables).await? else {
            return Ok(());
        };
        if left.has_row {
            return Err(handback_unfinished());
        }
        let first = if left.has_slot {
            format!(
                ", after dropping replication slot {name} with `outbox-tailer drop --give-up-undelivered {name}`"
            )
        } else {
            String::new()
        };
        Err(Error::usage(
            Diagnostic::new("the outbox was handed back to the pollers")
                .with_detail("streaming alongside them would publish every event twice")
                .with_hint(format!(
                    "to take over from them, run `outbox-tailer cutover`{first}"
                )),
        ))
    }

    /// Checks the options against the existing slot, position row, publication and rows. `complete`
    /// is whether an earlier setup finished.
    pub(crate) async fn check_preconditions(
        &self,
        row: Option<&PositionRow>,
        slot: Option<&Slot>,
        complete: bool,
    ) -> Result<()> {
        let name = self.slot_name();
        self.refuse_adoption(slot)?;
        if let Some(slot) = slot {
            self.refuse_slot(slot, row).await?;
        }
        if self.args.start_over {
            if row.is_none() && slot.is_none() {
                return Err(Error::usage(format!(
                    "cannot apply --start-over: neither replication slot {name} nor its position row exists"
                )));
            }
        } else if slot.is_none() && row.is_some() && complete {
            return Err(Error::usage(
                Diagnostic::new(format!("replication slot {name} does not exist, but its position row does"))
                    .with_hint("run `outbox-tailer recover` to publish the events that were not streamed yet; to abandon them instead, add --start-over --from-now")
                    .suggesting(Command::tailer("recover")),
            ));
        }
        let now = self.describe().await?;
        if now.filtered
            && now.publication.is_none()
            && let Some(problem) = now.problem_message(self.publication())
        {
            return Err(Error::usage(problem));
        }
        match (&now.publication, row) {
            // Like a first setup, `--start-over` accepts any suitable existing publication.
            (Some(_), row) if row.is_none() || self.args.start_over => {
                if let Some(problem) = now.problem_message(self.publication()) {
                    return Err(Error::usage(format!(
                        "{problem}; outbox-tailer does not alter a publication that already exists"
                    )));
                }
            }
            (None, None) if slot.is_some() => {
                return Err(Error::usage(
                    Diagnostic::new(format!("replication slot {name} exists but publication {} does not", self.publication()))
                        .with_detail("the slot could not decode WAL that was written before the publication is created")
                        .with_hint("choose another name for postgres.slot"),
                ));
            }
            _ => {}
        }
        let fresh = slot.is_none() || self.args.start_over;
        if fresh && !self.args.from_now {
            self.refuse_existing_rows(&self.config.tables).await?;
        }
        Ok(())
    }

    fn refuse_adoption(&self, slot: Option<&Slot>) -> Result<()> {
        let name = self.slot_name();
        if let Some(adopted) = &self.args.adopt_slot {
            if adopted != name {
                return Err(Error::usage(
                    Diagnostic::new(format!("--adopt-slot {adopted} does not match the configured replication slot {name}"))
                        .with_hint(format!("set postgres.slot or --slot to {adopted}")),
                ));
            }
            if slot.is_none() {
                return Err(Error::usage(format!(
                    "cannot apply --adopt-slot: replication slot {adopted} does not exist"
                )));
            }
        }
        Ok(())
    }

    async fn refuse_slot(&self, slot: &Slot, row: Option<&PositionRow>) -> Result<()> {
        let name = self.slot_name();
        let database = database(&self.sql.client).await?;
        match diagnosis::unusable(name, slot, &database) {
            Some(kind @ StartProblem::SlotKind { .. }) => {
                return Err(Error::usage(kind.error().line()));
            }
            Some(lost) if !self.args.start_over => return Err(lost.error()),
            _ => {}
        }
        if !self.args.start_over {
            let has_publication = self.describe().await?.publication.is_some();
            if row.is_none() && self.args.adopt_slot.is_none() && has_publication {
                return Err(Error::usage(
                    Diagnostic::new(format!("replication slot {name} already exists and was not created by outbox-tailer"))
                        .with_hint(format!("to take it over at its confirmed_flush_lsn, add --adopt-slot {name}; if it belongs to a Debezium connector, use `outbox-tailer adopt`")),
                ));
            }
        }
        if let Some(pid) = slot.active_pid
            && (self.args.start_over || row.is_none())
        {
            return Err(slot_in_use(name, pid));
        }
        Ok(())
    }

    pub(crate) async fn refuse_existing_rows(&self, tables: &[TableConfig]) -> Result<()> {
        let client = &self.sql.client;
        let now = self.describe().await?;
        let filters = RowFilters::read(client, &[self.publication()]).await?;
        let failed = |e| sql_error("could not query the outbox table", e);
        // With a row filter that matches nothing, this query scans the whole table.
        client
            .batch_execute("SET statement_timeout = 0")
            .await
            .map_err(failed)?;
        for table in tables {
            let oid = now.table(&table.name()).map_or(0, |table| table.oid);
            let sql = format!(
                "SELECT EXISTS (SELECT FROM {} WHERE {})",
                qualified(table),
                filters.condition(oid)
            );
            let row = client.query_one(&sql, &[]).await.map_err(failed)?;
            if row.get(0) {
                return Err(Error::usage(
                    Diagnostic::new(format!("table {} already contains rows that the replication slot will never stream", table.name()))
                        .with_hint("add --from-now to leave them unpublished and record their ids, or let your current publisher deliver them, delete them, and run this command again; to migrate from pollers that mark delivered rows, run `outbox-tailer cutover` instead"),
                ));
            }
        }
        client
            .batch_execute("RESET statement_timeout")
            .await
            .map_err(failed)
    }
}
