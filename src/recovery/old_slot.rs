//! Checks that the old slot has no event whose row is gone, and only then drops it.

use std::time::Duration;

use tokio_postgres::{Client, Transaction};

use crate::config::{Config, DroppedTable};
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Lsn, Step, plural::counted_as, recovery::Decline};
use crate::error::{Destructive, Refusal, Result};
use crate::outbox::{reading::READ_TABLE, slot_changes};
use crate::output::note;
use crate::postgres::catalog::descriptor::{Descriptor, is_recreated};
use crate::postgres::{
    self, Query,
    catalog::slot::{drop_slot, read_slot},
};
use crate::recovery::{assessment::Doubt, rows::OutboxRows};
use crate::state::slot::{consistent_point, diagnosis};

/// The SQLSTATEs of a slot that no retry can decode: its publication was recreated (before
/// PostgreSQL 18), it was invalidated, or a WAL segment or a timeline history file is missing.
const UNDECODABLE: [&str; 3] = ["42704", "55000", "58P01"];

/// Proof that the tables have a row for every event that the old slot has before an LSN.
pub(super) struct Replaceable<'a>(&'a str);

impl Replaceable<'_> {
    pub(super) async fn drop_slot(self, client: &Client) -> Result<bool> {
        drop_slot(client, "drop the old replication slot", self.0).await
    }
}

/// Compares the slot's events with the rows that the transaction sees, and describes those
/// whose rows were deleted. `until` is the LSN from which a new slot has the events.
pub(super) async fn check<'a>(
    rows: &OutboxRows<'a>,
    transaction: &Transaction<'_>,
    now: &Descriptor,
    until: Option<Lsn>,
) -> Result<Result<Replaceable<'a>, Diagnostic>> {
    let (plan, slot) = (rows.plan, &rows.config.postgres.slot);
    let replaceable = Ok(Ok(Replaceable(slot)));
    let mut decoder = postgres::connect(&rows.config.postgres).await?;
    if !retains_wal(&decoder.client, slot).await? {
        return replaceable;
    }
    let config = &with_former_tables(rows);
    let decoded = async {
        // Without a consistent point, the read below would wait for older transactions without a limit.
        let wait = Duration::from_secs(plan.args.wait);
        consistent_point::locate(rows.config, &decoder, wait).await?;
        let commits = plan.position.unwrap_or(0.into())..until.unwrap_or(u64::MAX.into());
        slot_changes::store_pending_ids(transaction, &mut decoder.client, config, now, commits)
            .await
    };
    let namesakes = match decoded.await {
        Err(e) if e.sqlstate().is_some_and(|code| UNDECODABLE.contains(&code)) => {
            if until.is_none() {
                note(&format!(
                    "could not decode replication slot {slot}, so unpublished events that were deleted from the outbox table cannot be recovered by this command: {}",
                    e.line()
                ));
            }
            return replaceable;
        }
        decoded => decoded?, // a transient error must not lead to dropping the slot
    };
    let configured = rows.tables.iter().map(|table| (table.oid, Some(table)));
    // A table that has taken the name can have copies of the rows.
    let dropped =
        config
            .matches
            .dropped
            .iter()
            .chain(&namesakes)
            .map(|DroppedTable { table, oid }| {
                (
                    *oid,
                    rows.tables.iter().find(|new| new.name == table.name()),
                )
            });
    // Without its updates, an event has another payload than its row.
    let lacks_updates =
        (plan.row.as_ref()).is_some_and(|row| diagnosis::slot_lacks_updates(config, row, now));
    let (mut deleted, mut replaced) = (0, None);
    for (oid, table) in configured.chain(dropped) {
        let coming = format!("FROM pg_temp.coming WHERE table_oid = {oid}");
        let count = table.map_or(format!("SELECT count(*) {coming}"), |table| {
                let event = &table.standings.event;
                let (column, mut values) = slot_changes::identity(event);
                let mut columns = column.to_owned();
                if !lacks_updates {
                    columns += ", payload";
                    values += &format!(", {}", slot_changes::payload_of_row(event));
                }
                format!(
                    "SELECT CASE WHEN EXISTS (SELECT {coming}) THEN (SELECT count(*) FROM (
                       SELECT {columns} {coming} EXCEPT ALL SELECT {values} FROM {}) deleted) ELSE 0 END",
                    table.from
                )
            });
        let lost: i64 = transaction.one(READ_TABLE, &count, &[]).await?;
        deleted += lost;
        let successor = table.filter(|table| lost > 0 && table.oid != oid);
        replaced = successor.map(|table| &table.name).or(replaced);
    }
    if deleted == 0 {
        return replaceable;
    }
    let found = Diagnostic::new(format!(
        "{} in replication slot {slot} but no longer in the outbox table",
        counted_as(deleted, "event is", "events are")
    ));
    if plan.automatic.is_some() {
        return Ok(Err(found));
    }
    // After a halt over the publication, `accept-gap` would lose the deleted events that the
    // publication has excluded, which are not counted here.
    let is_gap = plan.is_caused_by(Refusal::Gap);
    // With a recreated publication, `accept-gap` would skip everything that was written before
    // it.
    let is_recreated = plan
        .row
        .as_ref()
        .is_some_and(|row| is_recreated(&row.descriptor, now));
    let mut diagnostic = found.with_detail(
        "recover publishes only from the table, so replacing the slot would lose the only copy",
    );
    if plan.is_caused_by(Refusal::Publication) {
        diagnostic = diagnostic.with_detail_after(
            "; ",
            "that number omits any events that the publication has excluded",
        );
    }
    if let Some(name) = replaced {
        // Renaming the other table back would strand the rows that this one has got meanwhile.
        diagnostic = diagnostic.with_hint(format!(
                "table {name} was replaced: if the other one still exists, copy its rows to the one that has the name now, and run this command again"
            ));
    } else if is_gap && !is_recreated && !plan.includes_bypassed {
        let condition = "to keep the slot, so that the worker publishes what it still holds";
        diagnostic = Destructive::AcceptGap.suggest(diagnostic, condition);
    }
    Ok(Err(with_rescue_or_discard(
        diagnostic,
        slot,
        "to discard the deleted events and publish those in the table",
    )))
}

/// Returns the doubt for `evidence` that rows were deleted. No option settles it if the slot's WAL
/// might have their events although [`check`] finds none, because the publication has excluded them.
pub(super) async fn doubt_deleted(
    rows: &OutboxRows<'_>,
    transaction: &Transaction<'_>,
    evidence: Diagnostic,
) -> Result<Doubt> {
    let slot = &rows.config.postgres.slot;
    if !rows.plan.is_caused_by(Refusal::Publication) || !retains_wal(transaction, slot).await? {
        return Ok(Doubt::of_deleted_rows(rows.plan, evidence));
    }
    // The steps of the evidence are left out, because they would only discard it.
    let finding = Diagnostic::new(format!(
        "replication slot {slot} might hold the only copy of deleted events that the publication has excluded"
    ))
    .with_detail(evidence.cause());
    let when = "if no unpublished row was deleted (see docs/changes.md#replacing-the-outbox), or to discard such events";
    let finding = with_rescue_or_discard(finding, slot, when);
    Ok(Doubt::new(Decline::DeletedRows, finding).needs_choice(false))
}

async fn retains_wal(client: &impl Query, slot: &str) -> Result<bool> {
    let found = read_slot(client, slot).await?;
    Ok(found.is_some_and(|found| found.lost(slot).is_none()))
}

/// Adds the choices for events that only the slot has. `when` says when to drop it.
fn with_rescue_or_discard(found: Diagnostic, slot: &str, when: &str) -> Diagnostic {
    let or = if found.steps().is_empty() { "" } else { "or, " };
    let rescue = Step::new(format!(
        "{or}to save any deleted events, pause the application and read them with test_decoding, as in docs/recovery.md#only-the-slot-has-the-events",
    ));
    let drop = format!("SELECT pg_drop_replication_slot({})", quote::literal(slot));
    let lead = format!("or, {when}, drop the slot with");
    let discard = Step::with(&lead, Command::sql(&drop))
        .followed_by(", and run this command again with --accept-deleted-rows");
    found.with_steps([rescue, discard.lossy()])
}

/// Returns the configuration in which every recorded table that is not recovered from counts as
/// dropped, so that its events in the slot are decoded.
fn with_former_tables(rows: &OutboxRows<'_>) -> Config {
    let mut config = rows.config.clone();
    let mut known = rows.oids();
    known.extend(config.matches.dropped.iter().map(|table| table.oid));
    for (name, recorded) in rows.plan.row.iter().flat_map(|row| &row.descriptor.tables) {
        // The settings only locate the id column. Events are counted even without it.
        let named = rows
            .config
            .tables
            .iter()
            .find(|table| table.name() == *name);
        if let Some(recorded) = recorded
            && !known.contains(&recorded.oid)
            && let Some(table) = named.or(rows.config.entries().next())
        {
            config.matches.dropped.push(DroppedTable {
                table: table.clone(),
                oid: recorded.oid,
            });
        }
    }
    config
}
