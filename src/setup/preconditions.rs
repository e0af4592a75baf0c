//! Checks that run before a setup changes anything, so that it does not fail halfway.

use tokio_postgres::types::Json;

use crate::config::{TableConfig, qualified};
use crate::core::Diagnostic;
use crate::core::event::prefix_name;
use crate::core::start_check::Slot;
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::catalog::slot::{database, read_slot};
use crate::postgres::sql_error;
use crate::setup::errors::{handback_unfinished, slot_in_use};
use crate::setup::existing_rows::{CHOICES, fail_with_all};
use crate::setup::init::Init;
use crate::state::ownership;
use crate::state::position::PositionRow;
use crate::state::problem::StartProblem;
use crate::state::{audit, diagnosis, tables};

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
                ", after dropping replication slot {name} with `outbox-tailer drop --give-up-undelivered {name}`, which abandons any event that only the slot has"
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

    /// Fails if the slot streams for another service, as happens when two use the default names. That
    /// is assumed if the configuration has none of the stream's tables, prefixes and topics.
    pub(crate) async fn refuse_other_stream(&self) -> Result<()> {
        let (config, client, slot) = (self.config, &self.sql.client, self.slot_name());
        let Some(row) = self.row().await? else {
            return Ok(());
        };
        let (recorded, now) = (&row.descriptor, self.describe().await?);
        let is_configured =
            |name: &String| now.tables.contains_key(name) || config.pattern_for(name).is_some();
        let mut topics = config.entries().filter_map(TableConfig::own_topic);
        if recorded.shares_table(&now)
            || recorded.tables.keys().any(is_configured)
            || recorded
                .prefixes
                .keys()
                .any(|prefix| now.prefixes.contains_key(prefix))
            || topics.any(|topic| row.partitions.contains_key(topic))
        {
            return Ok(());
        }
        // A table that was dropped or renamed shows that its own service has moved on.
        let sql = "SELECT t.key FROM jsonb_each($1) t JOIN pg_class c ON c.oid = (t.value->>'oid')::oid
                   JOIN pg_namespace n ON n.oid = c.relnamespace WHERE t.key = n.nspname || '.' || c.relname";
        let tables = client.query(sql, &[&Json(&recorded.tables)]).await;
        let tables = tables.map_err(|e| sql_error("could not read the system catalogs", e))?;
        let mut streamed = Vec::from_iter(tables.iter().map(|table| table.get(0)));
        streamed.extend(recorded.prefixes.keys().map(|prefix| prefix_name(prefix)));
        let is_set_up =
            read_slot(client, slot).await?.is_some() || audit::was_completed(client, slot).await?;
        if streamed.is_empty() || !is_set_up {
            return Ok(());
        }
        Err(Error::usage(
            Diagnostic::new(format!("replication slot {slot} already streams another outbox ({})", tables::list(&streamed)))
                .with_detail("this configuration shares neither a table nor a topic with it")
                .with_hint("set postgres.slot and postgres.publication to other names; to replace that outbox on purpose, add the new one in one run of init, and remove the old one in the next"),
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
        let now = self.describe().await?;
        self.refuse_existing(row, slot, &now, complete).await?;
        if self.args.start_over && row.is_none() && slot.is_none() {
            return Err(Error::usage(format!(
                "cannot apply --start-over: neither replication slot {name} nor its position row exists"
            )));
        }
        if now.filtered
            && now.publication.is_none()
            && let Some(problem) = now.problem_message(self.publication())
        {
            return Err(Error::usage(problem));
        }
        // Like a first setup, `--start-over` accepts any suitable existing publication.
        if now.publication.is_some()
            && (row.is_none() || self.args.start_over)
            && let Some(problem) = now.problem_message(self.publication())
        {
            let hint = "outbox-tailer does not alter a publication that already exists";
            return Err(Error::usage(problem.with_hint(hint)));
        }
        if slot.is_some()
            && row.is_none()
            && let Some(problem) = diagnosis::missing_publication(self.config, false, &now)
        {
            return Err(problem.error());
        }
        let fresh = slot.is_none() || self.args.start_over;
        if fresh {
            fail_with_all(self.check_existing_rows(&self.config.tables).await?)?;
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

    /// Fails if the slot or the position row has a problem that the options do not resolve.
    async fn refuse_existing(
        &self,
        row: Option<&PositionRow>,
        slot: Option<&Slot>,
        now: &Descriptor,
        complete: bool,
    ) -> Result<()> {
        let name = self.slot_name();
        let database = database(&self.sql.client).await?;
        // What halts a worker is a usage error here if another option or slot name avoids it.
        let describe = |problem: StartProblem| problem.error().diagnostic();
        match diagnosis::existing(name, slot, row.is_some(), &database) {
            None => {}
            Some(problem @ StartProblem::SlotKind { .. }) => {
                return Err(Error::usage(describe(problem)));
            }
            Some(_) if self.args.start_over => {}
            // An interrupted setup leaves a position row whose slot never existed.
            Some(StartProblem::SlotMissing(_)) if !complete => {}
            Some(StartProblem::SlotMissing(what) | StartProblem::SlotLost(what))
                if self.config.recover.automatic =>
            {
                let hint = "a running worker recovers by itself (recover.automatic), so run this command again afterwards; if it has declined, `outbox-tailer status` says why";
                return Err(Error::transient(Diagnostic::new(what).with_hint(hint)));
            }
            Some(problem @ StartProblem::SlotMissing(_)) => {
                let hint = "to abandon the events that were not streamed yet instead, add --start-over --from-now";
                return Err(Error::usage(describe(problem).with_hint(hint)));
            }
            // Without its publication the slot cannot be adopted, which the caller reports.
            Some(StartProblem::PositionMissing { .. })
                if self.args.adopt_slot.is_some() || now.publication.is_none() => {}
            Some(problem @ StartProblem::PositionMissing { .. }) => {
                return Err(Error::usage(describe(problem)));
            }
            Some(problem) => return Err(problem.error()),
        }
        if let Some(pid) = slot.and_then(|slot| slot.active_pid)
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
                        .with_hint(format!("{CHOICES}; to migrate from pollers that mark delivered rows, run `outbox-tailer cutover` instead")),
                ));
            }
        }
        client
            .batch_execute("RESET statement_timeout")
            .await
            .map_err(failed)
    }
}
