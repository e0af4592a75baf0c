//! The audit records that serve as dates: outbox rows are older or newer than their transactions.
//!
//! A record of unknown age counts as older than every row, so it excuses no missing event.

use std::collections::BTreeMap;

use serde_json::Value;

use super::audit::{
    AcceptLostTopicDetail, AddTableDetail, AuditAction, AuditDetail as _, CutoverDetail,
    Destinations, READ, actions_sql, last_sql, with_keys,
};
use super::dating;
use super::rows::verification::last_release_sql;
use crate::config::{TableConfig, qualified};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::{FullXid, is_older};

/// Returns the transaction of the slot's newest record that meets an SQL condition.
async fn date_of_last(client: &impl Query, slot: &str, condition: &str) -> Result<Option<FullXid>> {
    let sql = format!("SELECT ({})", last_sql(&dating::exact("a"), condition));
    client.one(READ, &sql, &[&slot]).await
}

/// Returns the transaction that first set the slot up.
pub(crate) async fn set_up(client: &impl Query, slot: &str) -> Result<Option<FullXid>> {
    let is_first = "id = (SELECT min(id) FROM outbox_tailer.audit WHERE slot = $1)";
    date_of_last(client, slot, is_first).await
}

/// Returns whether a recovery has ever replaced the slot.
pub(crate) async fn has_recovered(client: &impl Query, slot: &str) -> Result<bool> {
    let sql = format!("SELECT EXISTS ({})", last_sql("", "action = 'recover'"));
    client.one(READ, &sql, &[&slot]).await
}

/// Returns an SQL condition that row `r` is older than the [`takeover`].
pub(crate) async fn predates_takeover(client: &impl Query, slot: &str) -> Result<String> {
    let takeover = takeover(client, slot).await?;
    Ok(takeover.map_or("false".to_owned(), |xid| is_older("r", xid + 1)))
}

/// Returns the transaction of the slot's last takeover from another publisher.
///
/// Only a stream's first record is its takeover. A repeated `cutover` writes another, although the rows
/// in between were the worker's.
pub(crate) async fn takeover(client: &impl Query, slot: &str) -> Result<Option<FullXid>> {
    let is_takeover = format!(
        "action IN ({takeovers}) AND (
           SELECT action FROM outbox_tailer.audit WHERE slot = $1 AND id < a.id AND action IN ({takeovers}, {ends})
           ORDER BY id DESC LIMIT 1) IN ({takeovers}) IS NOT TRUE",
        takeovers = actions_sql(AuditAction::is_takeover),
        ends = actions_sql(AuditAction::ends_stream)
    );
    date_of_last(client, slot, &is_takeover).await
}

/// Returns whether an operator has released the incomparable rows since the slot's last cutover.
pub(crate) async fn is_released_since_cutover(client: &impl Query, slot: &str) -> Result<bool> {
    let sql = format!(
        "SELECT coalesce(max(id), 0) < {} FROM outbox_tailer.audit WHERE slot = $1 AND action = 'cutover'",
        last_release_sql()
    );
    client.one(READ, &sql, &[&slot]).await
}

/// Returns the `cutover --after-id` that has taken this table over, with its transaction. It had only
/// one table, so that is any table that was not added later. Once a table was added, a renamed one can
/// be either, so the table must also have the name in the stream's first `destinations` record.
pub(super) async fn cutover_after_id(
    client: &impl Query,
    slot: &str,
    table: &TableConfig,
) -> Result<Option<(CutoverDetail, FullXid)>> {
    let is_in_effect = with_keys!(CutoverDetail { after_id }, AddTableDetail { tables }, Destinations { routes } =>
        "action = 'cutover' AND detail ? '{after_id}' AND NOT EXISTS (
           SELECT FROM outbox_tailer.audit WHERE slot = $1 AND id > a.id
             AND (action IN ({ends}) OR action = 'add-table' AND (detail->'{tables}' ? $2 OR (
               SELECT NOT d.detail->'{routes}' ? $3 FROM outbox_tailer.audit d
               WHERE d.slot = $1 AND d.id > a.id AND d.action = 'destinations' ORDER BY d.id LIMIT 1))))",
        ends = actions_sql(AuditAction::ends_cutover_after_id)
    );
    let columns = format!("detail, {}", dating::exact("a"));
    let sql = last_sql(&columns, &is_in_effect);
    let found: Option<(Value, Option<FullXid>)> = client
        .optional(READ, &sql, &[&slot, &qualified(table), &table.entry()])
        .await?;
    Ok(found.and_then(|(detail, xid)| Some((CutoverDetail::from_stored(detail), xid?))))
}

/// Returns the transaction that last accepted a loss, by topic.
pub(crate) async fn accepted_losses(
    client: &impl Query,
    slot: &str,
) -> Result<BTreeMap<String, FullXid>> {
    let sql = with_keys!(AcceptLostTopicDetail { topic } =>
        "SELECT * FROM (
           SELECT DISTINCT ON (1) detail->>'{topic}', {xid} AS xid FROM outbox_tailer.audit a
           WHERE slot = $1 AND action = $2 AND detail ? '{topic}' ORDER BY 1, id DESC) last
         WHERE xid IS NOT NULL",
        xid = dating::exact("a")
    );
    let action = AuditAction::AcceptLostTopic.name();
    let losses: Vec<(String, FullXid)> = client.rows(READ, &sql, &[&slot, &action]).await?;
    Ok(BTreeMap::from_iter(losses))
}

/// Returns an SQL condition that row `r` was written after the newest audit record of any slot.
pub(crate) async fn follows_last_command(client: &impl Query) -> Result<String> {
    let sql = format!(
        "SELECT {} FROM outbox_tailer.audit a ORDER BY id DESC LIMIT 1",
        dating::latest("a")
    );
    let last: Option<FullXid> = client.optional(READ, &sql, &[]).await?;
    Ok(last.map_or("false".to_owned(), |xid| {
        format!("NOT ({})", is_older("r", xid + 1))
    }))
}
