//! Who delivers an outbox that pollers have delivered before: each row says it.
//!
//! | the column | the row |
//! |---|---|
//! | NULL | is the pollers', and pending |
//! | 9000-01-01 | is ours |
//! | 9000-01-02 | is held: the pollers' once we have finished |
//! | any other time | was delivered by a poller |
//!
//! A trigger stamps the rows, whatever a producer writes. Pollers find nothing in what is not NULL, so
//! they are fenced before they publish, not after. The stamps are days in the future, because a clean-up
//! job that deletes old times must not take what is not delivered; and finite ones, because many drivers
//! cannot read `infinity`.
//!
//! ```text
//! draining ──cutover──▶ ours ──handback──▶ returning ──▶ returned ──cutover──▶ draining
//! ```

use std::collections::BTreeMap;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::{Client, GenericClient};

use crate::core::plural::counted;
use crate::catalog::descriptor::table_parameters;
use crate::config::TableConfig;
use crate::core::outbox::{HELD, OURS, Shared};
use crate::core::{Lsn, Source};
use crate::error::{Error, Kind, Result};
use crate::postgres::sql_error;

/// In which pollers mark what they have delivered, unless an operator says otherwise.
pub(crate) const POLLERS_COLUMN: &str = "published_at";

/// How far an outbox has changed hands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The pollers finish what is theirs; nothing is streamed.
    Draining,
    /// The stream delivers.
    Ours,
    /// The stream finishes what is ours; new rows are held.
    Returning,
    /// The pollers deliver; nothing is streamed.
    Returned,
}

impl Phase {
    const ALL: [Phase; 4] = [Phase::Draining, Phase::Ours, Phase::Returning, Phase::Returned];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Phase::Draining => "draining",
            Phase::Ours => "ours",
            Phase::Returning => "returning",
            Phase::Returned => "returned",
        }
    }
}

/// Said wherever somebody looks: a handback that was interrupted leaves the outbox so.
pub(crate) const HELD_BACK: &str =
    "new events are held back until the handback finishes; run `outbox-tailer handback` again unless it is still running";

/// What is on record for the tables of a slot, which change hands together.
#[derive(Debug, Clone)]
pub(crate) struct Ownership {
    pub slot: String,
    pub phase: Phase,
    /// No row of the pollers was committed after it; `None`: rows are not stamped yet, or the cutover was given
    /// up and what is stamped is the pollers'.
    pub fence: Option<Lsn>,
    /// By the table's OID.
    pub columns: BTreeMap<u32, OwnerColumn>,
}

impl Ownership {
    /// `None`: no pollers have ever shared the tables of this slot.
    pub(crate) async fn read(client: &impl GenericClient, slot: &str) -> Result<Option<Self>> {
        let sql = "SELECT phase, fence_lsn, table_oid::oid, column_name FROM outbox_tailer.ownership WHERE slot = $1";
        let rows = client.query(sql, &[&slot]).await.map_err(unreadable)?;
        let Some(first) = rows.first() else { return Ok(None) };
        let phase = Phase::ALL.into_iter().find(|phase| phase.name() == first.get::<_, &str>(0));
        Ok(Some(Ownership {
            slot: slot.to_owned(),
            phase: phase.ok_or_else(|| Error::bug("outbox_tailer.ownership contains an unknown phase"))?,
            fence: first.get(1),
            columns: rows.iter().map(|row| (row.get(2), OwnerColumn(row.get(3)))).collect(),
        }))
    }

    /// Tells the relay which rows are not ours.
    pub(crate) fn apply(&self, tables: &mut [Source]) {
        for table in tables {
            let shared = |column: &OwnerColumn| Shared {
                column: column.0.clone(),
                fence: self.fence.unwrap_or(Lsn::from(u64::MAX)),
            };
            table.shared = self.columns.get(&table.oid).map(shared);
        }
    }

    /// An error while the pollers deliver.
    ///
    /// # Errors
    /// Says who delivers, and until when.
    pub(crate) async fn allows_stream(&self, client: &Client) -> Result<()> {
        let standby = |text: String| Err(Error::new(Kind::Standby, text));
        match (self.phase, self.fence) {
            (Phase::Ours | Phase::Returning, _) => Ok(()),
            (Phase::Returned, _) => {
                standby("the outbox was returned to the pollers by `outbox-tailer handback`".to_owned())
            }
            (Phase::Draining, None) => {
                standby("pollers deliver the outbox until `outbox-tailer cutover` has finished".to_owned())
            }
            (Phase::Draining, Some(_)) if !self.may_count(client).await? => standby(
                "streaming starts once `outbox-tailer cutover` has seen the pollers deliver their remaining rows (this role lacks the privilege to read the ownership column)"
                    .to_owned(),
            ),
            (Phase::Draining, Some(_)) => match self.pending(client).await? {
                0 => Ok(()),
                n => standby(format!(
                    "streaming starts once the pollers have delivered {}; if they find none, check the output of `outbox-tailer cutover`",
                    counted(n, "pending event")
                )),
            },
        }
    }

    async fn may_count(&self, client: &Client) -> Result<bool> {
        let sql = "SELECT coalesce(bool_and(has_schema_privilege(c.relnamespace, 'USAGE')
                                            AND has_column_privilege(c.oid, o.column_name, 'SELECT')), false)
                   FROM outbox_tailer.ownership o JOIN pg_class c ON c.oid = o.table_oid WHERE o.slot = $1";
        Ok(client.query_one(sql, &[&self.slot]).await.map_err(unreadable)?.get(0))
    }

    /// How many rows the pollers have still to deliver.
    pub(crate) async fn pending(&self, client: &impl GenericClient) -> Result<u64> {
        self.count(client, OwnerColumn::is_pending).await
    }

    /// How many rows are ours, delivered or not.
    pub(crate) async fn ours(&self, client: &impl GenericClient) -> Result<u64> {
        self.count(client, OwnerColumn::is_ours).await
    }

    async fn count(&self, client: &impl GenericClient, which: fn(&OwnerColumn) -> String) -> Result<u64> {
        let mut all = 0;
        for (table, column) in &self.columns {
            let Some(name) = name(client, *table).await? else { continue };
            let sql = format!("SELECT count(*) FROM {name} r WHERE {}", which(column));
            let row = client.query_one(&sql, &[]).await;
            all += row.map_err(|e| sql_error("could not count the events in the outbox", e))?.get::<_, i64>(0);
        }
        Ok(all.unsigned_abs())
    }

    /// From now on the stream delivers. To be called once nothing is pending; the fence keeps it so. Worker and
    /// command may both do it.
    ///
    /// # Errors
    /// A wait when the outbox has changed hands again.
    pub(crate) async fn take_over(&mut self, client: &impl GenericClient) -> Result<()> {
        let sql = "UPDATE outbox_tailer.ownership SET phase = 'ours'
                   WHERE slot = $1 AND phase = 'draining' AND fence_lsn IS NOT NULL";
        let taken = client.execute(sql, &[&self.slot]).await;
        taken.map_err(|e| sql_error("could not record that the worker has taken over the outbox", e))?;
        match Self::read(client, &self.slot).await? {
            Some(now) if now.phase == Phase::Ours => *self = now,
            _ => return Err(Error::wait("a concurrent cutover or handback has changed the ownership of the outbox")),
        }
        Ok(())
    }
}

/// In the transaction that writes the position row: no worker may stream what pollers deliver.
pub(crate) async fn begin(
    client: &impl GenericClient,
    slot: &str,
    tables: &[u32],
    column: &str,
) -> Result<()> {
    let failed = |e| sql_error("could not record the cutover in outbox_tailer.ownership", e);
    let forget = "DELETE FROM outbox_tailer.ownership WHERE slot = $1 OR table_oid = ANY ($2)";
    client.execute(forget, &[&slot, &tables]).await.map_err(failed)?;
    let insert = "INSERT INTO outbox_tailer.ownership (slot, table_oid, column_name, phase)
                  SELECT $1, table_oid, $3, 'draining' FROM unnest($2::oid[]) table_oid";
    client.execute(insert, &[&slot, &tables, &column]).await.map_err(failed)?;
    Ok(())
}

/// From here on every new row is stamped: gives the place in the log. Whoever wrote without the trigger has committed
/// before it, and everybody else will after it.
pub(crate) async fn raise_fence(
    client: &impl GenericClient,
    slot: &str,
) -> Result<Option<Lsn>, tokio_postgres::Error> {
    let fence =
        "UPDATE outbox_tailer.ownership SET phase = 'draining', fence_lsn = pg_current_wal_insert_lsn()
                 WHERE slot = $1 RETURNING fence_lsn";
    let fences = client.query(fence, &[&slot]).await?;
    Ok(fences.first().map(|row| row.get(0)))
}

/// A fence that is up stands here from now on.
pub(crate) async fn move_fence(client: &impl GenericClient, slot: &str, to: Lsn) -> Result<()> {
    let fence = "UPDATE outbox_tailer.ownership SET fence_lsn = $2 WHERE slot = $1 AND fence_lsn IS NOT NULL";
    let moved = client.execute(fence, &[&slot, &to]).await;
    moved.map(drop).map_err(|e| sql_error("could not update the cutover LSN", e))
}

/// The statement that ends a phase and begins another one.
pub(crate) fn entering(slot: &str, from: Phase, to: Phase) -> String {
    format!(
        "UPDATE outbox_tailer.ownership SET phase = {} WHERE slot = {} AND phase = {}",
        escape_literal(to.name()),
        escape_literal(slot),
        escape_literal(from.name())
    )
}

/// Gives a cutover up before the stream has begun. That there is no fence any more tells that what is stamped for the
/// stream was delivered by nobody. Gives whether there was one to give up.
pub(crate) async fn give_up_cutover(client: &Client, slot: &str) -> Result<bool> {
    let give_up = "UPDATE outbox_tailer.ownership SET phase = 'returned', fence_lsn = NULL
                   WHERE slot = $1 AND phase = 'draining'";
    let given_up = client.execute(give_up, &[&slot]).await;
    Ok(given_up.map_err(|e| sql_error("could not cancel the cutover in outbox_tailer.ownership", e))? > 0)
}

/// Another slot that has taken one of the tables over from its pollers.
pub(crate) async fn other_owner(client: &Client, slot: &str, tables: &[u32]) -> Result<Option<String>> {
    let others = "SELECT slot FROM outbox_tailer.ownership
                  WHERE slot <> $1 AND table_oid = ANY ($2) AND phase <> 'returned' LIMIT 1";
    let other = client.query_opt(others, &[&slot, &tables]).await.map_err(unreadable)?;
    Ok(other.map(|row| row.get(0)))
}

/// Whether anything can be on record: an older schema has no such table.
pub(crate) async fn is_there(client: &Client) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE n.nspname = 'outbox_tailer' AND c.relname = 'ownership')";
    Ok(client.query_one(sql, &[]).await.map_err(unreadable)?.get(0))
}

/// What there still is of a slot whose outbox the pollers have back.
pub(crate) struct Left {
    pub has_row: bool,
    pub has_slot: bool,
}

/// `None`: no pollers have these tables back, or their column is gone, and so are they.
pub(crate) async fn returned(client: &Client, slot: &str, tables: &[TableConfig]) -> Result<Option<Left>> {
    let sql = "SELECT EXISTS (SELECT FROM outbox_tailer.position p WHERE p.slot = o.slot),
                      EXISTS (SELECT FROM pg_replication_slots s WHERE s.slot_name::text = o.slot)
               FROM outbox_tailer.ownership o
               JOIN pg_attribute a ON a.attrelid = o.table_oid AND a.attname::text = o.column_name AND NOT a.attisdropped
               JOIN pg_class c ON c.oid = o.table_oid JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE o.slot = $1 AND o.phase = 'returned'
                 AND (n.nspname::text, c.relname::text) IN (SELECT * FROM unnest($2::text[], $3::text[])) LIMIT 1";
    let (schemas, names) = table_parameters(tables);
    let found = client.query_opt(sql, &[&slot, &schemas, &names]).await.map_err(unreadable)?;
    Ok(found.map(|row| Left { has_row: row.get(0), has_slot: row.get(1) }))
}

/// The statement that forgets the pollers for good.
pub(crate) fn forgetting(slot: &str) -> String {
    format!("DELETE FROM outbox_tailer.ownership WHERE slot = {}", escape_literal(slot))
}

/// Where a slot is set up without pollers: what is left of earlier ones does not count.
pub(crate) async fn forget_returned(client: &impl GenericClient, slot: &str) -> Result<()> {
    let forget =
        "DELETE FROM outbox_tailer.ownership WHERE slot = $1 AND (phase = 'returned' OR fence_lsn IS NULL)";
    let forgotten = client.execute(forget, &[&slot]).await;
    forgotten.map(drop).map_err(|e| sql_error("could not delete the earlier cutover from outbox_tailer.ownership", e))
}

/// A table's name, for a statement; `None` when it is gone.
async fn name(client: &impl GenericClient, table: u32) -> Result<Option<String>> {
    let sql = "SELECT oid::regclass::text FROM pg_class WHERE oid = $1";
    Ok(client.query_opt(sql, &[&table]).await.map_err(unreadable)?.map(|row| row.get(0)))
}

fn unreadable(e: tokio_postgres::Error) -> Error {
    sql_error("could not read the cutover state from outbox_tailer.ownership", e)
}

/// The column in which the rows of a table say who delivers them. Its conditions are for statements in which
/// a row is `r`; none of them is ever NULL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnerColumn(String);

impl OwnerColumn {
    pub(crate) fn new(name: &str) -> Self {
        OwnerColumn(name.to_owned())
    }

    /// That of a table, by the table's OID; `None`: every row is ours. Once pollers have the outbox back and the
    /// slot is forgotten, their part says nothing about another slot's rows.
    pub(crate) async fn of(client: &impl GenericClient, table: u32) -> Result<Option<Self>> {
        let sql = "SELECT column_name FROM outbox_tailer.ownership o WHERE table_oid = $1
                     AND (phase <> 'returned' OR EXISTS (SELECT FROM outbox_tailer.position p WHERE p.slot = o.slot))";
        Ok(client.query_opt(sql, &[&table]).await.map_err(unreadable)?.map(|row| OwnerColumn(row.get(0))))
    }

    pub(crate) fn name(&self) -> &str {
        &self.0
    }

    /// For a statement.
    pub(crate) fn quoted(&self) -> String {
        escape_identifier(&self.0)
    }

    pub(crate) fn is_pending(&self) -> String {
        format!("r.{} IS NULL", self.quoted())
    }

    pub(crate) fn is_ours(&self) -> String {
        self.is(OURS)
    }

    pub(crate) fn is_held(&self) -> String {
        self.is(HELD)
    }

    /// Delivered by a poller, or ours.
    pub(crate) fn is_settled(&self) -> String {
        format!("(r.{} IS NOT NULL AND NOT {})", self.quoted(), self.is_held())
    }

    fn is(&self, stamp: &str) -> String {
        let column = self.quoted();
        format!("(r.{column} IS NOT NULL AND r.{column} = {})", escape_literal(&midnight(stamp)))
    }
}

/// The literal means the same day to a date and to a time with or without a zone, whatever the session's.
pub(crate) fn midnight(stamp: &str) -> String {
    format!("{stamp} 00:00:00+00")
}
