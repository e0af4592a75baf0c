//! The final check before a step that could lose events.
//!
//! Such a step is a method of [`Cleared`], or takes one. Only [`Cleared::check`] creates that value,
//! and it keeps the locks under which it has checked. A command may call [`undelivered`] earlier to
//! fail fast, but that result allows nothing.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::Client;

use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::outbox::reading::disable_timeouts;
use crate::outbox::slot_changes;
use crate::output::outln;
use crate::postgres::catalog::{descriptor::Descriptor, slot::drop_slot};
use crate::postgres::{self, Query};
use crate::setup::locks::lock_out_writers;
use crate::setup::open_transactions::wait_for_emitters;
use crate::state::rows::acknowledged::SlotState;
use crate::state::rows::verification;
use crate::state::schema::SlotRows;
use crate::state::slot::diagnosis;
use crate::state::slot::position::{self, PositionRow};
use crate::state::tables;
use crate::state::undelivered::owed::Owed;

/// A destructive step, which determines the events that must have been delivered.
#[derive(Clone, Copy)]
pub(crate) enum Step<'a> {
    /// Drops the slot and forgets what it owes.
    Drop,
    /// Advances the slot. What it owes stays recorded.
    Seal,
    /// Forgets what the slot owes. The slot is gone, or another publisher delivers its events.
    Forget,
    /// Stops streaming the table or prefix that has this id and name, and that the configuration and `source`
    /// are restricted to. With `abandon`, its events in the slot are counted but allowed.
    Remove {
        id: u32,
        name: &'a str,
        /// The configuration without this source.
        remaining: &'a Config,
        source: &'a Descriptor,
        abandon: bool,
    },
    /// Ends the stream, whose events an operator has abandoned with an explicit option.
    GiveUp,
}

/// The events that a step would lose.
pub(crate) struct Undelivered {
    /// The number of events in the slot, or why it is unknown.
    pub in_slot: Result<u64>,
    pub owed: Owed,
}

impl Undelivered {
    /// Returns whether the step would lose only events that an operator has abandoned.
    pub(crate) fn allows(&self, step: Step<'_>) -> bool {
        let is_drained = matches!(self.in_slot, Ok(0));
        match step {
            Step::Drop | Step::Forget => is_drained && self.owed.stored_copies() == 0,
            Step::Seal => is_drained,
            Step::Remove { abandon, .. } => {
                (is_drained || abandon && self.in_slot.is_ok()) && self.owed.parked_events == 0
            }
            Step::GiveUp => true,
        }
    }
}

/// Counts the events that `step` would lose, and locks the position row if `client` is in a
/// transaction. The slot must be inactive if the step concerns its events.
pub(crate) async fn undelivered(
    client: &Client,
    config: &Config,
    step: Step<'_>,
) -> Result<Undelivered> {
    let slot = &config.postgres.slot;
    let in_slot = count_in_slot(config, step).await;
    // A worker moves events from the slot to the parked ones, so these are counted last. It can
    // park none while the row is locked.
    if !matches!(step, Step::Seal | Step::GiveUp)
        && position::confirmed(client, slot).await?.is_some()
    {
        position::lock_descriptor(client, slot).await?;
    }
    let owed = match step {
        Step::Remove {
            id,
            name,
            remaining,
            ..
        } => Owed::of_removed(client, remaining, id, name).await?,
        _ => Owed::read(client, config).await?,
    };
    Ok(Undelivered { in_slot, owed })
}

/// Returns whether `--give-up-undelivered` was given. Fails if it names another slot.
pub(crate) fn gives_up(config: &Config, named: Option<&str>) -> Result<bool> {
    let slot = &config.postgres.slot;
    match named {
        Some(named) if named != slot => Err(Error::usage(format!(
            "--give-up-undelivered {named} does not match the configured replication slot {slot}"
        ))),
        _ => Ok(named.is_some()),
    }
}

async fn count_in_slot(config: &Config, step: Step<'_>) -> Result<u64> {
    if matches!(step, Step::Forget | Step::GiveUp) {
        return Ok(0);
    }
    let slot = &config.postgres.slot;
    let mut reader = postgres::connect(&config.postgres).await?;
    let client = &mut reader.client;
    // The events of a gap are undelivered too, but the slot does not have them.
    let is_gap = |e: &Error| e.kind == ErrorKind::Refusal(Refusal::Gap);
    match (step, SlotState::find(client, slot).await) {
        (Step::Drop, Err(e)) => return Err(e),
        (Step::Remove { abandon: false, .. }, Err(e)) if is_gap(&e) => return Err(e),
        _ => {}
    }
    let row = position::require(client, slot).await?;
    let now = position::describe(client, config).await?;
    let sources = match step {
        Step::Remove { source, .. } => source,
        // The count would miss the events of a table that the configuration or the publication lacks.
        _ => match diagnosis::publication(config, &row, &now).pop() {
            Some(problem) => return Err(problem.error()),
            None => &now,
        },
    };
    slot_changes::count(client, config, sources, row.confirmed).await
}

/// Fails unless the configuration has all recorded tables and exactly the recorded prefixes. A
/// command that ends the stream would overlook the events of any other.
pub(crate) fn require_recorded_sources(
    config: &Config,
    row: &PositionRow,
    now: &Descriptor,
) -> Result<()> {
    let (recorded, _) = tables::comparable(config, &row.descriptor, now);
    let change = recorded.tables_not_in(now).next().map(|name| {
        format!(
            "table {name} is set up for this replication slot but is not configured in [[outbox]]"
        )
    });
    match change.or(recorded.prefix_change(now)) {
        Some(what) => Err(Error::usage(what).with_hint("use the worker's configuration file (--config), or restore the missing [[outbox]] section")),
        None => Ok(()),
    }
}

/// Proof that a [`Step`] loses no event, other than those that an operator has abandoned.
///
/// Its session is in the transaction of the check until [`Cleared::commit`]. A step runs in that
/// session, so it fails if the locks were lost with the connection.
pub(crate) struct Cleared<'a> {
    client: &'a Client,
    slot: &'a str,
    /// The number of events in the slot that [`Step::Remove`] abandons.
    pub(super) abandoned: u64,
    /// What the slot, or the source that is removed, still owes.
    pub owed: Owed,
}

impl<'a> Cleared<'a> {
    /// Begins a transaction, locks out the writers if the step concerns the slot's events, and counts
    /// what it would lose. If that is anything, rolls back and returns the counts.
    pub(crate) async fn check(
        client: &'a Client,
        config: &'a Config,
        step: Step<'_>,
        wait: Duration,
    ) -> Result<Result<Self, Undelivered>> {
        let reads_slot = !matches!(step, Step::Forget | Step::GiveUp);
        let (has_messages, abandon) = match step {
            Step::Remove {
                source, abandon, ..
            } => (!source.prefixes.is_empty(), abandon),
            _ => (!config.prefixes.is_empty(), false),
        };
        if reads_slot && has_messages && !abandon {
            wait_for_emitters(client, wait).await?;
        }
        let tables = if reads_slot { &config.tables[..] } else { &[] };
        lock_out_writers(client, tables, wait).await?;
        disable_timeouts(client).await?;
        let what = "check for undelivered events";
        client
            .script(what, "SET LOCAL lock_timeout TO DEFAULT")
            .await?;
        let left = undelivered(client, config, step).await?;
        if !left.allows(step) {
            client.script(what, "ROLLBACK").await?;
            return Ok(Err(left));
        }
        Ok(Ok(Cleared {
            client,
            slot: &config.postgres.slot,
            abandoned: left.in_slot?,
            owed: left.owed,
        }))
    }

    /// Drops the slot, and returns whether it existed. A rollback does not undo this.
    pub(crate) async fn drop_slot(&self) -> Result<bool> {
        let what = format!("drop replication slot {}", self.slot);
        drop_slot(self.client, &what, self.slot).await
    }

    /// Advances the slot to `end`, or else to the end of the WAL, and returns that LSN.
    pub(crate) async fn advance_slot(&self, end: Option<Lsn>) -> Result<Lsn> {
        let slot = self.slot;
        let advance = "SELECT end_lsn FROM pg_replication_slot_advance($1::text::name, coalesce($2, pg_current_wal_flush_lsn()))";
        let what = format!("advance replication slot {slot} to the end of the WAL");
        self.client.one(&what, advance, &[&slot, &end]).await
    }

    /// Deletes the position row, the parked events and the slot's other state, and drops
    /// `publication`, all atomically.
    pub(crate) async fn forget(&self, publication: Option<&str>) -> Result<()> {
        let sql = teardown_sql(self.client, self.slot, publication).await?;
        self.client.script("delete the position row", &sql).await
    }

    /// Runs `statements`, commits, and so releases the locks. The proof outlasts them only if the
    /// statements keep workers from streaming. `what` is as for [`Query`].
    pub(crate) async fn commit(&self, what: &str, statements: &str) -> Result<()> {
        self.client
            .script(what, &format!("{statements}; COMMIT"))
            .await
    }
}

/// Returns the statements of [`Cleared::forget`].
pub(crate) async fn teardown_sql(
    client: &Client,
    slot: &str,
    publication: Option<&str>,
) -> Result<String> {
    let mut statements = vec![
        SlotRows::NotStreamed.delete_sql(slot),
        SlotRows::Published.delete_sql(slot),
        SlotRows::Watermarks.delete_sql(slot),
        SlotRows::Observations.delete_sql(slot),
        SlotRows::Quarantine.delete_sql(slot),
        position::delete_sql(slot),
    ];
    if let Some(row) = verification::read(client, slot).await? {
        // Known losses outlast the slot, so that a later `prune` still keeps their rows.
        match row.status.problem() {
            Some(problem) => outln!("keeping the result of continuous verification: {problem}"),
            None => statements.push(SlotRows::Verification.delete_sql(slot)),
        }
    }
    statements
        .extend(publication.map(|name| format!("DROP PUBLICATION {}", escape_identifier(name))));
    Ok(statements.join(";\n"))
}
