//! Tracks whether the pollers or the worker deliver each row of an outbox that was migrated from
//! pollers.
//!
//! | Ownership column | State of the row |
//! |---|---|
//! | NULL | poller-owned and pending |
//! | 9000-01-01 | stream-owned |
//! | 9000-01-02 | held: waits for the pollers, see below |
//! | any other time | delivered by a poller |
//!
//! The cutover trigger writes these markers, overriding the application's value. Pollers select
//! only rows where the column is NULL, so they never see a stream-owned row. The markers lie in the
//! future so that jobs that delete old rows keep undelivered ones, and are finite because many
//! drivers cannot read `infinity`.
//!
//! A row that is written during a handback is held until the worker has stopped, and then becomes
//! pending. A row that is inserted with a flag value that the `delayed` setting names is
//! also held. It keeps its flag, by which the pollers find it when it is due.
//!
//! ```text
//! draining ──cutover──▶ ours ──handback──▶ returning ──▶ returned ──cutover──▶ draining
//! ```

use std::collections::BTreeMap;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::{Client, GenericClient};

use crate::config::TableConfig;
use crate::core::outbox::{HELD_FOR_POLLERS, STREAM_OWNED, SharedOwnership};
use crate::core::plural::counted;
use crate::core::{Lsn, Source};
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::catalog::descriptor::table_parameters;
use crate::postgres::sql_error;

/// The default ownership column, in which pollers record when they delivered a row.
pub(crate) const POLLERS_COLUMN: &str = "published_at";

/// The stage that an outbox has reached in a cutover or handback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnershipPhase {
    /// The pollers are delivering their remaining rows, and streaming has not started.
    Draining,
    /// The worker delivers all new rows.
    Streaming,
    /// The worker is publishing the remaining stream-owned rows, and new rows are held back.
    Returning,
    /// The pollers deliver again, and nothing is streamed.
    Returned,
}

impl OwnershipPhase {
    const ALL: [OwnershipPhase; 4] = [
        OwnershipPhase::Draining,
        OwnershipPhase::Streaming,
        OwnershipPhase::Returning,
        OwnershipPhase::Returned,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            OwnershipPhase::Draining => "draining",
            OwnershipPhase::Streaming => "ours",
            OwnershipPhase::Returning => "returning",
            OwnershipPhase::Returned => "returned",
        }
    }
}

/// The warning that the worker, `status` and `check` show during a handback, since an interrupted
/// one leaves events held.
pub(crate) const HELD_BACK: &str = "new events are held back until the handback finishes; run `outbox-tailer handback` again unless it is still running";

/// The cutover state of a slot's tables, as stored in `outbox_tailer.ownership`. All its tables
/// change phase together.
#[derive(Debug, Clone)]
pub(crate) struct Ownership {
    pub slot: String,
    pub phase: OwnershipPhase,
    /// The cutover LSN, after which no poller-owned row was committed. It is `None` before the
    /// trigger exists, and after a cancelled cutover, whose stream-owned rows return to the
    /// pollers.
    pub cutover_lsn: Option<Lsn>,
    /// The ownership column of each table, by table OID.
    pub columns: BTreeMap<u32, OwnerColumn>,
}

impl Ownership {
    /// Reads the cutover state of a slot. Returns `None` if its tables were never taken over from
    /// pollers.
    pub(crate) async fn read(client: &impl GenericClient, slot: &str) -> Result<Option<Self>> {
        let sql = "SELECT phase, fence_lsn, table_oid::oid, column_name FROM outbox_tailer.ownership WHERE slot = $1";
        let rows = client.query(sql, &[&slot]).await.map_err(read_error)?;
        let Some(first) = rows.first() else {
            return Ok(None);
        };
        let phase = OwnershipPhase::ALL
            .into_iter()
            .find(|phase| phase.name() == first.get::<_, &str>(0));
        Ok(Some(Ownership {
            slot: slot.to_owned(),
            phase: phase
                .ok_or_else(|| Error::bug("outbox_tailer.ownership contains an unknown phase"))?,
            cutover_lsn: first.get(1),
            columns: rows
                .iter()
                .map(|row| (row.get(2), OwnerColumn(row.get(3))))
                .collect(),
        }))
    }

    /// Sets the ownership column and cutover LSN of each source table, so that the relay skips rows
    /// that are not stream-owned.
    pub(crate) fn apply(&self, tables: &mut [Source]) {
        for table in tables {
            let shared = |column: &OwnerColumn| SharedOwnership {
                column: column.0.clone(),
                fence: self.cutover_lsn.unwrap_or(Lsn::from(u64::MAX)),
            };
            table.shared = self.columns.get(&table.oid).map(shared);
        }
    }

    /// Returns a standby error, which says when streaming will start, while the pollers still
    /// deliver the outbox.
    pub(crate) async fn allows_stream(&self, client: &Client) -> Result<()> {
        let standby = |text: String| Err(Error::new(ErrorKind::Standby, text));
        match (self.phase, self.cutover_lsn) {
            (OwnershipPhase::Streaming | OwnershipPhase::Returning, _) => Ok(()),
            (OwnershipPhase::Returned, _) => {
                standby("the outbox was returned to the pollers by `outbox-tailer handback`".to_owned())
            }
            (OwnershipPhase::Draining, None) => {
                standby("pollers deliver the outbox until `outbox-tailer cutover` has finished".to_owned())
            }
            (OwnershipPhase::Draining, Some(_)) if !self.may_count(client).await? => standby(
                "streaming starts once `outbox-tailer cutover` has seen the pollers deliver their remaining rows (this role lacks the privilege to read the ownership column)"
                    .to_owned(),
            ),
            (OwnershipPhase::Draining, Some(_)) => match self.pending(client).await? {
                0 => Ok(()),
                n => standby(format!(
                    "streaming starts once the pollers have delivered {}; if they find none, check the output of `outbox-tailer cutover`",
                    counted(n, "pending event")
                )),
            },
        }
    }

    /// Returns whether this role may read the ownership columns.
    pub(crate) async fn may_count(&self, client: &Client) -> Result<bool> {
        let sql = "SELECT coalesce(bool_and(has_schema_privilege(c.relnamespace, 'USAGE')
                                            AND coalesce(has_column_privilege(c.oid, a.attnum, 'SELECT'), false)), false)
                   FROM outbox_tailer.ownership o JOIN pg_class c ON c.oid = o.table_oid
                   LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname::text = o.column_name::text
                   WHERE o.slot = $1";
        Ok(client
            .query_one(sql, &[&self.slot])
            .await
            .map_err(read_error)?
            .get(0))
    }

    /// Counts the rows that the pollers have not delivered yet.
    pub(crate) async fn pending(&self, client: &impl GenericClient) -> Result<u64> {
        self.count(client, OwnerColumn::is_pending).await
    }

    /// Counts the rows that the stream ignores and that no poller has delivered yet.
    pub(crate) async fn held(&self, client: &impl GenericClient) -> Result<u64> {
        self.count(client, OwnerColumn::is_held).await
    }

    /// Counts the stream-owned rows, whether published or not.
    pub(crate) async fn stream_owned(&self, client: &impl GenericClient) -> Result<u64> {
        self.count(client, OwnerColumn::is_stream_owned).await
    }

    async fn count(
        &self,
        client: &impl GenericClient,
        which: fn(&OwnerColumn) -> String,
    ) -> Result<u64> {
        let mut all = 0;
        for (table, column) in &self.columns {
            let Some(name) = name(client, *table).await? else {
                continue;
            };
            let sql = format!("SELECT count(*) FROM {name} r WHERE {}", which(column));
            let row = client.query_one(&sql, &[]).await;
            all += row
                .map_err(|e| sql_error("could not count the events in the outbox", e))?
                .get::<_, i64>(0);
        }
        Ok(all.unsigned_abs())
    }

    /// Enters the streaming phase. Call it once no row is pending; the cutover trigger prevents new
    /// pending rows.
    ///
    /// Both the worker and `cutover` may call it. Returns a transient error if another command has
    /// changed the phase.
    pub(crate) async fn take_over(&mut self, client: &impl GenericClient) -> Result<()> {
        let sql = "UPDATE outbox_tailer.ownership SET phase = 'ours'
                   WHERE slot = $1 AND phase = 'draining' AND fence_lsn IS NOT NULL";
        let taken = client.execute(sql, &[&self.slot]).await;
        taken.map_err(|e| {
            sql_error(
                "could not record that the worker has taken over the outbox",
                e,
            )
        })?;
        match Self::read(client, &self.slot).await? {
            Some(now) if now.phase == OwnershipPhase::Streaming => *self = now,
            _ => {
                return Err(Error::transient(
                    "a concurrent cutover or handback has changed the ownership of the outbox",
                ));
            }
        }
        Ok(())
    }
}

/// Records the start of a cutover. Call it in the transaction that creates the position row, so
/// that no worker streams rows that the pollers deliver.
pub(crate) async fn begin(
    client: &impl GenericClient,
    slot: &str,
    tables: &[u32],
    column: &str,
) -> Result<()> {
    let failed = |e| sql_error("could not record the cutover in outbox_tailer.ownership", e);
    let forget = "DELETE FROM outbox_tailer.ownership WHERE slot = $1 OR table_oid = ANY ($2)";
    client
        .execute(forget, &[&slot, &tables])
        .await
        .map_err(failed)?;
    let insert = "INSERT INTO outbox_tailer.ownership (slot, table_oid, column_name, phase)
                  SELECT $1, table_oid, $3, 'draining' FROM unnest($2::oid[]) table_oid";
    client
        .execute(insert, &[&slot, &tables, &column])
        .await
        .map_err(failed)?;
    Ok(())
}

/// Stores the current WAL position as the cutover LSN and returns it. The caller holds the table
/// lock, so transactions that wrote without the trigger commit before that LSN and all others after
/// it.
pub(crate) async fn set_cutover_lsn(
    client: &impl GenericClient,
    slot: &str,
) -> Result<Option<Lsn>, tokio_postgres::Error> {
    let fence =
        "UPDATE outbox_tailer.ownership SET phase = 'draining', fence_lsn = pg_current_wal_insert_lsn()
                 WHERE slot = $1 RETURNING fence_lsn";
    let fences = client.query(fence, &[&slot]).await?;
    Ok(fences.first().map(|row| row.get(0)))
}

/// Moves the cutover LSN to `to`, if the slot has one.
pub(crate) async fn move_cutover_lsn(
    client: &impl GenericClient,
    slot: &str,
    to: Lsn,
) -> Result<()> {
    let fence = "UPDATE outbox_tailer.ownership SET fence_lsn = $2 WHERE slot = $1 AND fence_lsn IS NOT NULL";
    let moved = client.execute(fence, &[&slot, &to]).await;
    moved
        .map(drop)
        .map_err(|e| sql_error("could not update the cutover LSN", e))
}

/// Returns the UPDATE that moves a slot from phase `from` to phase `to`.
pub(crate) fn change_phase_sql(slot: &str, from: OwnershipPhase, to: OwnershipPhase) -> String {
    format!(
        "UPDATE outbox_tailer.ownership SET phase = {} WHERE slot = {} AND phase = {}",
        escape_literal(to.name()),
        escape_literal(slot),
        escape_literal(from.name())
    )
}

/// Cancels a cutover after which streaming has not started, and returns whether there was one.
/// Clearing the cutover LSN records that the stream-owned rows were never delivered.
pub(crate) async fn cancel_cutover(client: &Client, slot: &str) -> Result<bool> {
    let give_up = "UPDATE outbox_tailer.ownership SET phase = 'returned', fence_lsn = NULL
                   WHERE slot = $1 AND phase = 'draining'";
    let given_up = client.execute(give_up, &[&slot]).await;
    Ok(given_up
        .map_err(|e| sql_error("could not cancel the cutover in outbox_tailer.ownership", e))?
        > 0)
}

/// Returns the name of another slot that has taken over one of the tables from its pollers.
pub(crate) async fn other_owner(
    client: &Client,
    slot: &str,
    tables: &[u32],
) -> Result<Option<String>> {
    let others = "SELECT slot FROM outbox_tailer.ownership
                  WHERE slot <> $1 AND table_oid = ANY ($2) AND phase <> 'returned' LIMIT 1";
    let other = client
        .query_opt(others, &[&slot, &tables])
        .await
        .map_err(read_error)?;
    Ok(other.map(|row| row.get(0)))
}

/// Returns whether `outbox_tailer.ownership` exists. Older schema versions lack it.
pub(crate) async fn table_exists(client: &Client) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE n.nspname = 'outbox_tailer' AND c.relname = 'ownership')";
    Ok(client.query_one(sql, &[]).await.map_err(read_error)?.get(0))
}

/// The objects of a slot that still exist after its outbox was handed back to the pollers.
pub(crate) struct HandbackRemains {
    pub has_row: bool,
    pub has_slot: bool,
}

/// Returns the slot's remaining objects if its tables were handed back to pollers. Returns `None`
/// otherwise, or if the ownership column was dropped, which means that the pollers are gone.
pub(crate) async fn returned(
    client: &Client,
    slot: &str,
    tables: &[TableConfig],
) -> Result<Option<HandbackRemains>> {
    let sql = "SELECT EXISTS (SELECT FROM outbox_tailer.position p WHERE p.slot = o.slot),
                      EXISTS (SELECT FROM pg_replication_slots s WHERE s.slot_name::text = o.slot)
               FROM outbox_tailer.ownership o
               JOIN pg_attribute a ON a.attrelid = o.table_oid AND a.attname::text = o.column_name AND NOT a.attisdropped
               JOIN pg_class c ON c.oid = o.table_oid JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE o.slot = $1 AND o.phase = 'returned'
                 AND (n.nspname::text, c.relname::text) IN (SELECT * FROM unnest($2::text[], $3::text[])) LIMIT 1";
    let (schemas, names) = table_parameters(tables);
    let found = client
        .query_opt(sql, &[&slot, &schemas, &names])
        .await
        .map_err(read_error)?;
    Ok(found.map(|row| HandbackRemains {
        has_row: row.get(0),
        has_slot: row.get(1),
    }))
}

/// Returns the DELETE that removes a slot's cutover state.
pub(crate) fn delete_sql(slot: &str) -> String {
    format!(
        "DELETE FROM outbox_tailer.ownership WHERE slot = {}",
        escape_literal(slot)
    )
}

/// Deletes the state of a cutover that `handback` undid. It does not apply to a slot that is set
/// up without pollers.
pub(crate) async fn delete_returned(client: &impl GenericClient, slot: &str) -> Result<()> {
    let forget = "DELETE FROM outbox_tailer.ownership WHERE slot = $1 AND (phase = 'returned' OR fence_lsn IS NULL)";
    let forgotten = client.execute(forget, &[&slot]).await;
    forgotten.map(drop).map_err(|e| {
        sql_error(
            "could not delete the earlier cutover from outbox_tailer.ownership",
            e,
        )
    })
}

/// Returns a table's name, quoted for SQL, or `None` if the table was dropped.
async fn name(client: &impl GenericClient, table: u32) -> Result<Option<String>> {
    let sql = "SELECT oid::regclass::text FROM pg_class WHERE oid = $1";
    Ok(client
        .query_opt(sql, &[&table])
        .await
        .map_err(read_error)?
        .map(|row| row.get(0)))
}

fn read_error(e: tokio_postgres::Error) -> Error {
    sql_error(
        "could not read the cutover state from outbox_tailer.ownership",
        e,
    )
}

/// The ownership column of an outbox table, which records whether the pollers or the worker deliver
/// each row. Its methods return SQL conditions on the alias `r` that never evaluate to NULL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnerColumn(String);

impl OwnerColumn {
    pub(crate) fn new(name: &str) -> Self {
        OwnerColumn(name.to_owned())
    }

    /// Returns the ownership column of the table with this OID, or `None` if every row is
    /// stream-owned. A completed handback is ignored, because it says nothing about the rows of
    /// another slot.
    pub(crate) async fn of(client: &impl GenericClient, table: u32) -> Result<Option<Self>> {
        let sql = "SELECT column_name FROM outbox_tailer.ownership o WHERE table_oid = $1
                     AND (phase <> 'returned' OR EXISTS (SELECT FROM outbox_tailer.position p WHERE p.slot = o.slot))";
        Ok(client
            .query_opt(sql, &[&table])
            .await
            .map_err(read_error)?
            .map(|row| OwnerColumn(row.get(0))))
    }

    pub(crate) fn name(&self) -> &str {
        &self.0
    }

    /// Returns the column name, quoted for SQL.
    pub(crate) fn quoted(&self) -> String {
        escape_identifier(&self.0)
    }

    pub(crate) fn is_pending(&self) -> String {
        format!("r.{} IS NULL", self.quoted())
    }

    pub(crate) fn is_stream_owned(&self) -> String {
        self.has_marker(STREAM_OWNED)
    }

    pub(crate) fn is_held(&self) -> String {
        self.has_marker(HELD_FOR_POLLERS)
    }

    /// Returns the condition for rows that are stream-owned or held.
    pub(crate) fn is_marked(&self) -> String {
        format!("({} OR {})", self.is_stream_owned(), self.is_held())
    }

    /// Returns the condition for rows that a poller has delivered or that are stream-owned.
    pub(crate) fn is_settled(&self) -> String {
        format!(
            "(r.{} IS NOT NULL AND NOT {})",
            self.quoted(),
            self.is_held()
        )
    }

    fn has_marker(&self, marker: &str) -> String {
        let column = self.quoted();
        format!(
            "(r.{column} IS NOT NULL AND r.{column} = {})",
            escape_literal(&midnight(marker))
        )
    }
}

/// Returns a literal for midnight UTC of a marker date. It denotes the same day as a date,
/// timestamp or timestamptz, whatever the session's time zone.
pub(crate) fn midnight(marker: &str) -> String {
    format!("{marker} 00:00:00+00")
}
