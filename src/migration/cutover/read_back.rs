//! Tests whether the application updates a row in the transaction that inserts it. Pollers publish the
//! final row, but the worker only the INSERT: see [`crate::outbox::read_back`].

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;

use futures_util::TryStreamExt as _;
use tokio_postgres::Client;

use crate::config::Config;
use crate::core::{Step, quote::Command};
use crate::error::Result;
use crate::migration::differences;
use crate::outbox::read_back::{self, ChangedColumns, ROW_BYTES_MAX, Sample, Sampler};
use crate::output::note;
use crate::postgres::catalog::{descriptor::describe, slot::with_slot_copy};
use crate::postgres::{CouldNot, Query};
use crate::state::context::Context;
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::slot::updates;

/// Decoding stops after the transaction that reaches this number of messages.
const MESSAGES_MAX: i32 = 100_000;
/// The number of each table's transactions from which a row is read back. They are the latest,
/// because the pollers have marked the rows from before the cutover trigger.
const SAMPLES_MAX: usize = 10;

/// Tests the events that the slot already has. A finding is a difference that refuses the cutover
/// while `handback` can still return these events to the pollers. Afterwards it is a warning.
pub(super) async fn check(ctx: &Context<'_>, is_accepted: bool) -> Result<()> {
    // A worker that streams makes the test itself.
    if ctx.slot().await?.is_none() || ctx.active_pid().await?.is_some() {
        return Ok(());
    }
    let changed = changed_columns(ctx.config).await.unwrap_or_else(|e| {
        note(&format!(
            "did not test whether the application changes a row after its INSERT: {}",
            e.cause()
        ));
        ChangedColumns::default()
    });
    let (Some(cause), Some(with_repair)) = (changed.cause(), changed.describe()) else {
        return Ok(());
    };
    let ownership = Ownership::read(ctx.client(), ctx.slot_name()).await?;
    let can_cancel = ownership.is_some_and(|it| it.phase == OwnershipPhase::Draining)
        && ctx.row().await?.is_some_and(|row| row.instance.is_none());
    if is_accepted || !can_cancel {
        note(&format!("warning: {with_repair}"));
        return Ok(());
    }
    let handback = Command::tailer("handback");
    let with_handback = cause.with_steps([
        Step::new("the cutover stays unfinished, but a worker would finish it; so keep the pollers running, start no worker, and stop any that is waiting"),
        Step::with("to return the new events to the pollers, run", handback),
        Step::new("turn updates on as `outbox-tailer check` describes, or give the INSERT the final values"),
        Step::new("then repeat the cutover"),
    ]);
    differences::refuse(&[with_handback], is_accepted)
}

async fn changed_columns(config: &Config) -> Result<ChangedColumns> {
    let sql = read_back::connect(config).await?;
    let mut changed = ChangedColumns::default();
    let (client, slot) = (&sql.client, &config.postgres.slot);
    if updates::why_off(client, config, &describe(client, config).await?)
        .await?
        .is_none()
    {
        return Ok(changed);
    }
    for sample in &latest_samples(client, config).await? {
        let with_copy = |copy: String| async move { sample.read_back(client, Some(&copy)).await };
        let found = match sample.read_back(client, None).await? {
            None => with_slot_copy(client, "inspect the WAL", slot, with_copy).await?,
            found => found,
        };
        changed.add(found.unwrap_or_default());
    }
    Ok(changed)
}

/// Decodes a temporary copy of the slot, so that the slot itself stays available to a worker.
async fn latest_samples(client: &Client, config: &Config) -> Result<Vec<Sample>> {
    let what = "read a temporary copy of the replication slot";
    let copy = format!("outbox_tailer_cutover_{:016x}", fastrand::u64(..));
    let create = "SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, true)";
    client
        .write(what, create, &[&config.postgres.slot, &copy])
        .await?;
    let peek = format!(
        "SELECT data FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, {MESSAGES_MAX},
           'proto_version', '1', 'publication_names', quote_ident($2))
         WHERE length(data) <= {ROW_BYTES_MAX} OR get_byte(data, 0) <> ascii('I')"
    );
    let parameters = [&copy, &config.postgres.publication];
    let mut rows = pin!(client.query_raw(&peek, parameters).await.could_not(what)?);
    let mut sampler = Sampler::new(config.tables.iter().map(|table| &table.outbox), None);
    let mut by_table: BTreeMap<u32, VecDeque<Sample>> = BTreeMap::new();
    while let Some(row) = rows.try_next().await.could_not(what)? {
        let message: &[u8] = row.get(0);
        if message.starts_with(b"B") {
            sampler.renew();
        }
        if let Some(sample) = sampler.take(message) {
            let latest = by_table.entry(sample.table_oid()).or_default();
            latest.truncate(SAMPLES_MAX - 1);
            latest.push_front(sample);
        }
    }
    let drop = "SELECT pg_drop_replication_slot($1::text::name)";
    client.write(what, drop, &[&copy]).await?;
    Ok(by_table.into_values().flatten().collect())
}
