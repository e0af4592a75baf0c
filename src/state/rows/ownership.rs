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
use tokio_postgres::Row;

use crate::config::TableConfig;
use crate::core::Diagnostic;
use crate::core::Step;
use crate::core::outbox_event::{HELD_FOR_POLLERS, STREAM_OWNED, SharedOwnership};
use crate::core::quote::Command;
use crate::core::{Lsn, Source, plural::counted};
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::catalog::descriptor::{Descriptor, table_parameters};
use crate::postgres::{Query, apply, from_row};

const READ: &str = "read the cutover state from outbox_tailer.ownership";

/// The default ownership column, in which pollers record when they delivered a row.
pub(crate) const POLLERS_COLUMN: &str = "published_at";

/// The stage that an outbox has reached in a cutover or handback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum OwnershipPhase {
    /// The pollers are delivering their remaining rows, and streaming has not started.
    Draining,
    /// The worker delivers all new rows.
    #[strum(serialize = "ours")]
    Streaming,
    /// The worker is publishing the remaining stream-owned rows, and new rows are held back.
    Returning,
    /// The pollers deliver again, and nothing is streamed.
    Returned,
}

/// The warning that the worker, `status` and `check` show during a handback, since an interrupted
/// one leaves events held.
pub(crate) fn held_back() -> Diagnostic {
    let handback = Step::run(Command::tailer("handback"));
    Diagnostic::new("new events are held back until the handback finishes")
        .with_step(handback.followed_by(" again unless it is still running"))
}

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
    /// Whether an operator has confirmed, since the last cutover, that consumers have read the pollers' records.
    pub consumers_caught_up: bool,
    /// The ownership column of each table, by table OID.
    pub columns: BTreeMap<u32, OwnerColumn>,
}

impl Ownership {
    /// Reads the cutover state of a slot. Returns `None` if its tables were never taken over from
    /// pollers.
    pub(crate) async fn read(client: &impl Query, slot: &str) -> Result<Option<Self>> {
        // The checks before an upgrade of the schema read this table too, which then lacks the last column.
        let sql = "SELECT phase, fence_lsn, table_oid::oid, column_name, to_jsonb(o) @> '{\"consumers_caught_up\": true}' AS consumers_caught_up
                   FROM outbox_tailer.ownership o WHERE slot = $1";
        let rows: Vec<Row> = client.rows(READ, sql, &[&slot]).await?;
        let Some(first) = rows.first() else {
            return Ok(None);
        };
        let column = |row: &Row| (row.get("table_oid"), OwnerColumn(row.get("column_name")));
        Ok(Some(Self {
            slot: slot.to_owned(),
            phase: (first.get::<_, &str>("phase").parse())
                .map_err(|_| Error::bug("outbox_tailer.ownership contains an unknown phase"))?,
            cutover_lsn: first.get("fence_lsn"),
            consumers_caught_up: first.get("consumers_caught_up"),
            columns: rows.iter().map(column).collect(),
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
    pub(crate) async fn allows_stream(&self, client: &impl Query) -> Result<()> {
        let reason = match self.phase {
            OwnershipPhase::Streaming | OwnershipPhase::Returning => return Ok(()),
            OwnershipPhase::Returned => {
                "the outbox was returned to the pollers by `outbox-tailer handback`"
            }
            _ if self.cutover_lsn.is_none() => {
                "pollers deliver the outbox until `outbox-tailer cutover` has finished"
            }
            _ if !self.may_count(client).await? => {
                "streaming starts once `outbox-tailer cutover` has seen the pollers deliver their remaining rows (this role lacks the privilege to read the ownership column)"
            }
            _ => match self.pending(client).await? {
                0 => return Ok(()),
                pending => &format!(
                    "streaming starts once the pollers have delivered {}; if they find none, check the output of `outbox-tailer cutover`",
                    counted(pending, "pending event")
                ),
            },
        };
        Err(Error::new(ErrorKind::Standby, reason))
    }

    /// Returns whether this role may read the ownership columns.
    pub(crate) async fn may_count(&self, client: &impl Query) -> Result<bool> {
        let sql = "SELECT coalesce(bool_and(has_schema_privilege(c.relnamespace, 'USAGE')
                                            AND coalesce(has_column_privilege(c.oid, a.attnum, 'SELECT'), false)), false)
                   FROM outbox_tailer.ownership o JOIN pg_class c ON c.oid = o.table_oid
                   LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname::text = o.column_name::text
                   WHERE o.slot = $1";
        client.one(READ, sql, &[&self.slot]).await
    }

    /// Counts the rows that the pollers have not delivered yet.
    pub(crate) async fn pending(&self, client: &impl Query) -> Result<u64> {
        self.count(client, OwnerColumn::is_pending).await
    }

    /// Counts the rows that the stream ignores and that no poller has delivered yet.
    pub(crate) async fn held(&self, client: &impl Query) -> Result<u64> {
        self.count(client, OwnerColumn::is_held).await
    }

    /// Counts the stream-owned rows, whether published or not.
    pub(crate) async fn stream_owned(&self, client: &impl Query) -> Result<u64> {
        self.count(client, OwnerColumn::is_stream_owned).await
    }

    async fn count(&self, client: &impl Query, which: fn(&OwnerColumn) -> String) -> Result<u64> {
        let mut all = 0;
        for (table, column) in &self.columns {
            // The table might have been dropped.
            let sql = "SELECT oid::regclass::text FROM pg_class WHERE oid = $1";
            if let Some(name) = client.optional::<String>(READ, sql, &[table]).await? {
                let sql = format!("SELECT count(*) FROM {name} r WHERE {}", which(column));
                all += client
                    .one::<u64>("count the events in the outbox", &sql, &[])
                    .await?;
            }
        }
        Ok(all)
    }

    /// Returns the tables that have replaced one of the cutover under its name, and that have its
    /// ownership column: each name, with the OIDs of the old and the new table.
    pub(crate) async fn replacements(
        &self,
        client: &impl Query,
        recorded: &Descriptor,
        now: &Descriptor,
    ) -> Result<Vec<(String, [u32; 2])>> {
        let sql = "SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = $1 AND attname = $2::text::name AND NOT attisdropped)";
        let mut replacements = Vec::new();
        for name in recorded.tables.keys() {
            if let Some((old, new)) = recorded.table(name).zip(now.table(name))
                && now.by_oid(old.oid).is_none()
                && !self.columns.contains_key(&new.oid)
                && let Some(column) = self.columns.get(&old.oid)
                && client.one(READ, sql, &[&new.oid, &column.0]).await?
            {
                replacements.push((name.clone(), [old.oid, new.oid]));
            }
        }
        Ok(replacements)
    }

    /// Lets the cutover apply to the table that has replaced another.
    pub(crate) async fn transfer(&self, client: &impl Query, [old, new]: [u32; 2]) -> Result<()> {
        let sql = "UPDATE outbox_tailer.ownership SET table_oid = $3::oid WHERE slot = $1 AND table_oid = $2::oid";
        let what = "record the new table in outbox_tailer.ownership";
        client.write(what, sql, &[&self.slot, &old, &new]).await
    }

    /// Enters the streaming phase. Call it once no row is pending; the cutover trigger prevents new
    /// pending rows.
    ///
    /// Both the worker and `cutover` may call it. Returns a transient error if another command has
    /// changed the phase.
    pub(crate) async fn take_over(&mut self, client: &impl Query) -> Result<()> {
        let sql = "UPDATE outbox_tailer.ownership SET phase = 'ours'
                   WHERE slot = $1 AND phase = 'draining' AND fence_lsn IS NOT NULL";
        client
            .run(
                "record that the worker has taken over the outbox",
                sql,
                &[&self.slot],
            )
            .await?;
        let now = Self::read(client, &self.slot)
            .await?
            .filter(|now| now.phase == OwnershipPhase::Streaming);
        *self = now.ok_or_else(|| {
            Error::transient(
                "a concurrent cutover or handback has changed the ownership of the outbox",
            )
        })?;
        Ok(())
    }
}

/// Records the start of a cutover. Call it in the transaction that creates the position row, so
/// that no worker streams rows that the pollers deliver.
pub(crate) async fn begin(
    client: &impl Query,
    slot: &str,
    tables: &[u32],
    column: &str,
) -> Result<()> {
    let what = "record the cutover in outbox_tailer.ownership";
    let sql = "DELETE FROM outbox_tailer.ownership WHERE slot = $1 OR table_oid = ANY ($2)";
    client.run(what, sql, &[&slot, &tables]).await?;
    let sql = "INSERT INTO outbox_tailer.ownership (slot, table_oid, column_name, phase)
               SELECT $1, table_oid, $3, 'draining' FROM unnest($2::oid[]) table_oid";
    client.write(what, sql, &[&slot, &tables, &column]).await
}

/// Stores the current WAL position as the cutover LSN and returns it. The caller holds the table
/// lock, so transactions that wrote without the trigger commit before that LSN and all others after
/// it.
pub(crate) async fn set_cutover_lsn(client: &impl Query, slot: &str) -> Result<Option<Lsn>> {
    let fence =
        "UPDATE outbox_tailer.ownership SET phase = 'draining', fence_lsn = pg_current_wal_insert_lsn(), consumers_caught_up = false
                 WHERE slot = $1 RETURNING fence_lsn";
    Ok(client
        .rows("record the cutover LSN", fence, &[&slot])
        .await?
        .pop())
}

/// Records that consumers have read the pollers' records.
pub(crate) async fn record_consumers_caught_up(client: &impl Query, slot: &str) -> Result<()> {
    let sql = "UPDATE outbox_tailer.ownership SET consumers_caught_up = true WHERE slot = $1";
    let what = "record that consumers have caught up";
    client.write(what, sql, &[&slot]).await
}

/// Moves the cutover LSN without changing the phase. The poller-owned rows before `lsn` must be delivered.
pub(crate) async fn move_cutover_lsn(client: &impl Query, slot: &str, lsn: Lsn) -> Result<()> {
    let sql = "UPDATE outbox_tailer.ownership SET fence_lsn = $2 WHERE slot = $1";
    client
        .write("record the cutover LSN", sql, &[&slot, &lsn])
        .await
}

/// Returns the UPDATE that moves a slot from phase `from` to phase `to`.
pub(crate) fn change_phase_sql(slot: &str, from: OwnershipPhase, to: OwnershipPhase) -> String {
    format!(
        "UPDATE outbox_tailer.ownership SET phase = '{to}' WHERE slot = {} AND phase = '{from}'",
        escape_literal(slot)
    )
}

/// Cancels a cutover after which streaming has not started, and returns whether there was one.
/// Clearing the cutover LSN records that the stream-owned rows were never delivered.
pub(crate) async fn cancel_cutover(client: &impl Query, slot: &str) -> Result<bool> {
    let give_up = "UPDATE outbox_tailer.ownership SET phase = 'returned', fence_lsn = NULL
                   WHERE slot = $1 AND phase = 'draining'";
    Ok(client
        .run(
            "cancel the cutover in outbox_tailer.ownership",
            give_up,
            &[&slot],
        )
        .await?
        > 0)
}

/// Returns the name of another slot that has taken over one of the tables from its pollers.
pub(crate) async fn other_owner(
    client: &impl Query,
    slot: &str,
    tables: &[u32],
) -> Result<Option<String>> {
    let others = "SELECT slot FROM outbox_tailer.ownership
                  WHERE slot <> $1 AND table_oid = ANY ($2) AND phase <> 'returned' LIMIT 1";
    client.optional(READ, others, &[&slot, &tables]).await
}

/// The objects of a slot that still exist after its outbox was handed back to the pollers.
#[apply(from_row)]
pub(crate) struct HandbackRemains {
    pub has_row: bool,
    pub has_slot: bool,
}

/// Returns the slot's remaining objects if its tables were handed back to pollers. Returns `None`
/// otherwise, or if the ownership column was dropped, which means that the pollers are gone.
pub(crate) async fn returned(
    client: &impl Query,
    slot: &str,
    tables: &[TableConfig],
) -> Result<Option<HandbackRemains>> {
    let sql = "SELECT EXISTS (SELECT FROM outbox_tailer.position p WHERE p.slot = o.slot) AS has_row,
                      EXISTS (SELECT FROM pg_replication_slots s WHERE s.slot_name::text = o.slot) AS has_slot
               FROM outbox_tailer.ownership o
               JOIN pg_attribute a ON a.attrelid = o.table_oid AND a.attname::text = o.column_name AND NOT a.attisdropped
               JOIN pg_class c ON c.oid = o.table_oid JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE o.slot = $1 AND o.phase = 'returned'
                 AND (n.nspname::text, c.relname::text) IN (SELECT * FROM unnest($2::text[], $3::text[])) LIMIT 1";
    let (schemas, names) = table_parameters(tables);
    client.optional(READ, sql, &[&slot, &schemas, &names]).await
}

/// Deletes the state of a cutover that `handback` undid. It does not apply to a slot that is set
/// up without pollers.
pub(crate) async fn delete_returned(client: &impl Query, slot: &str) -> Result<()> {
    let forget = "DELETE FROM outbox_tailer.ownership WHERE slot = $1 AND (phase = 'returned' OR fence_lsn IS NULL)";
    client
        .write(
            "delete the earlier cutover from outbox_tailer.ownership",
            forget,
            &[&slot],
        )
        .await
}

/// The ownership column of an outbox table, which records whether the pollers or the worker deliver
/// each row. Its methods return SQL conditions on the alias `r` that never evaluate to NULL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnerColumn(pub String);

impl OwnerColumn {
    /// Returns the ownership column of the table with this OID, or `None` if every row is
    /// stream-owned. A completed handback is ignored, because it says nothing about the rows of
    /// another slot.
    pub(crate) async fn of(client: &impl Query, table: u32) -> Result<Option<Self>> {
        let sql = "SELECT column_name FROM outbox_tailer.ownership o WHERE table_oid = $1
                     AND (phase <> 'returned' OR EXISTS (SELECT FROM outbox_tailer.position p WHERE p.slot = o.slot))";
        Ok(client.optional(READ, sql, &[&table]).await?.map(Self))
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
