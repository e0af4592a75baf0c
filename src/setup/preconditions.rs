//! Everything that would make a later step fail is found before anything is changed.

use crate::catalog::row_filters::RowFilters;
use crate::catalog::slot::database;
use crate::config::{TableConfig, qualified};
use crate::core::start_check::Slot;
use crate::error::{Error, Result};
use crate::ownership;
use crate::postgres::sql_error;
use crate::setup::init::Init;
use crate::state::diagnosis;
use crate::state::position::PositionRow;
use crate::state::problem::Problem;

impl Init<'_> {
    /// Beside pollers who have the outbox back, a stream would publish each event twice. Where their column is gone,
    /// so are they.
    pub(crate) async fn refuse_beside_pollers(&self) -> Result<()> {
        let (client, name) = (&self.sql.client, self.slot_name());
        if !ownership::is_there(client).await? {
            return Ok(());
        }
        let Some(left) = ownership::returned(client, name, &self.config.tables).await? else { return Ok(()) };
        if left.has_row {
            return Err(Error::mistake(
                "the outbox is on its way back to the pollers: run `outbox-tailer handback` to its end first",
            ));
        }
        let first = if left.has_slot {
            format!("; slot {name} has to go first: `outbox-tailer drop --give-up-undelivered {name}`")
        } else {
            String::new()
        };
        Err(Error::mistake(format!(
            "pollers deliver the outbox, since `outbox-tailer handback`, and a stream beside them would publish each event twice: `outbox-tailer cutover` takes over from them{first}"
        )))
    }

    /// Everything that is wrong is found before anything is changed.
    pub(crate) async fn refuse_before_changes(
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
                return Err(Error::mistake(format!(
                    "--start-over: there is neither slot {name} nor a position row to start over from"
                )));
            }
        } else if slot.is_none() && row.is_some() && complete {
            return Err(Error::mistake(format!(
                "slot {name} is gone, its position row is there: `outbox-tailer recover` publishes what was not streamed yet; to give that up, add --start-over --from-now"
            )));
        }
        let now = self.describe().await?;
        if now.filtered
            && now.publication.is_none()
            && let Some(problem) = now.unsuitable(self.publication())
        {
            return Err(Error::mistake(problem));
        }
        match (&now.publication, row) {
            // A start-over accepts the publication as it is, like the first start.
            (Some(_), row) if row.is_none() || self.args.start_over => {
                if let Some(problem) = now.unsuitable(self.publication()) {
                    return Err(Error::mistake(format!(
                        "{problem}; this publication was not made here and is left alone"
                    )));
                }
            }
            (None, None) if slot.is_some() => {
                return Err(Error::mistake(format!(
                    "slot {name} exists but publication {} does not, and decoding would miss it for everything before it is made: choose another name for postgres.slot",
                    self.publication()
                )));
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
                return Err(Error::mistake(format!(
                    "--adopt-slot {adopted}: the configured slot is {name}; set postgres.slot or --slot to {adopted}"
                )));
            }
            if slot.is_none() {
                return Err(Error::mistake(format!("--adopt-slot {adopted}: there is no such slot")));
            }
        }
        Ok(())
    }

    async fn refuse_slot(&self, slot: &Slot, row: Option<&PositionRow>) -> Result<()> {
        let name = self.slot_name();
        let database = database(&self.sql.client).await?;
        match diagnosis::unusable(name, slot, &database) {
            Some(kind @ Problem::SlotKind { .. }) => return Err(Error::mistake(kind.error().line())),
            Some(lost) if !self.args.start_over => return Err(lost.error()),
            _ => {}
        }
        if !self.args.start_over {
            let has_publication = self.describe().await?.publication.is_some();
            if row.is_none() && self.args.adopt_slot.is_none() && has_publication {
                return Err(Error::mistake(format!(
                    "slot {name} exists and was not made by `outbox-tailer init`; to take it over at the position it has confirmed, add --adopt-slot {name}; Debezium's is for `outbox-tailer adopt`"
                )));
            }
        }
        if let Some(pid) = slot.active_pid
            && (self.args.start_over || row.is_none())
        {
            return Err(Error::mistake(format!(
                "slot {name} is in use (PID {pid}): stop what uses it first"
            )));
        }
        Ok(())
    }

    pub(crate) async fn refuse_existing_rows(&self, tables: &[TableConfig]) -> Result<()> {
        let (client, now) = (&self.sql.client, self.describe().await?);
        let filters = RowFilters::read(client, &[self.publication()]).await?;
        let failed = |e| sql_error("cannot look into the outbox", e);
        // A filter may be met by none of millions.
        client.batch_execute("SET statement_timeout = 0").await.map_err(failed)?;
        for table in tables {
            let oid = now.table(&table.name()).map_or(0, |table| table.oid);
            let sql =
                format!("SELECT EXISTS (SELECT FROM {} WHERE {})", qualified(table), filters.condition(oid));
            let row = client.query_one(&sql, &[]).await.map_err(failed)?;
            if row.get(0) {
                return Err(Error::mistake(format!(
                    "table {} holds rows that the slot will never stream; --from-now leaves them unpublished and records their ids; otherwise have them delivered by what has delivered them so far, delete them, and run init again; where pollers mark what they have delivered, `outbox-tailer cutover` takes over from them",
                    table.name()
                )));
            }
        }
        client.batch_execute("RESET statement_timeout").await.map_err(failed)
    }
}
