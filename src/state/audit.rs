//! Table `outbox_tailer.audit`, the journal of operators' commands. The worker and the commands
//! also read it to follow each other's progress. A record is never updated, because it [dates](super::dating) its command.
//!
//! Each action has one struct for its detail, in `setup`, `migration`, `recovery` or `events`.

mod action;
mod backfill;
mod detail;
mod events;
mod migration;
mod owed;
mod recovery;
mod setup;

use std::time::SystemTime;

use postgres_protocol::escape::escape_literal;
use serde_json::{Value, json};

pub(crate) use self::action::AuditAction;
pub(super) use self::action::actions_sql;
pub(crate) use self::backfill::{BackfillCursor, BackfillRun};
pub(crate) use self::detail::AuditDetail;
pub(super) use self::detail::with_keys;
pub(crate) use self::{events::*, migration::*, owed::OwedCounts, recovery::*, setup::*};
use super::dating;
use super::schema::Shape;
use crate::config::SenderChoice;
use crate::core::record::Partitioner;
use crate::error::Result;
use crate::postgres::Query;

pub(super) const READ: &str = "read outbox_tailer.audit";
pub(super) const WRITE: &str = "write the audit record";

/// Inserts an audit record.
pub(crate) async fn record<D: AuditDetail>(
    client: &impl Query,
    slot: &str,
    detail: &D,
) -> Result<()> {
    let sql = insert_selected_sql::<D>("$1::text", "$2::jsonb");
    client.write(WRITE, &sql, &[&slot, &json!(detail)]).await
}

/// Returns the `INSERT … SELECT` of every new audit record that is not printed for an operator.
/// `slot` and `detail` are SQL expressions, and the caller may append clauses.
pub(super) fn insert_selected_sql<D: AuditDetail>(slot: &str, detail: &str) -> String {
    let action = D::ACTION.name();
    format!(
        "INSERT INTO outbox_tailer.audit (slot, action, detail) SELECT {slot}, '{action}', {detail}"
    )
}

/// Returns the statement that inserts an audit record, for a script that a dry run prints.
pub(crate) fn insert_sql<D: AuditDetail>(slot: &str, detail: &D) -> String {
    let (slot, action) = (escape_literal(slot), D::ACTION.name());
    let (column, detail) = match json!(detail).to_string().as_str() {
        "{}" => Default::default(),
        detail => (", detail", format!(", {}", escape_literal(detail))),
    };
    format!(
        "INSERT INTO outbox_tailer.audit (slot, action{column}) VALUES ({slot}, '{action}'{detail})"
    )
}

/// Returns a query for `columns` of the newest record of slot `$1` that meets `condition`.
pub(super) fn last_sql(columns: &str, condition: &str) -> String {
    format!(
        "SELECT {columns} FROM outbox_tailer.audit a WHERE slot = $1 AND {condition} ORDER BY id DESC LIMIT 1"
    )
}

/// Returns the id of the slot's newest audit record, and whether any record after id `since` has
/// reset the position, which then must not be compared with what was published before.
///
/// A halted worker polls the id to notice that an operator has run a command.
pub(crate) async fn last_decision(
    client: &impl Query,
    slot: &str,
    since: i64,
) -> Result<(i64, bool)> {
    let sql = &format!(
        "SELECT coalesce(max(id), 0),
                      coalesce(bool_or(id > $2 AND action IN ({resets_position})), false)
               FROM outbox_tailer.audit WHERE slot = $1 AND action NOT IN ({is_recovery_progress})",
        resets_position = actions_sql(AuditAction::resets_position),
        is_recovery_progress = actions_sql(AuditAction::is_recovery_progress)
    );
    client.one(READ, sql, &[&slot, &since]).await
}

/// Returns the detail of the slot's newest audit record, if that record has the action of `D`.
pub(crate) async fn newest<D: AuditDetail>(client: &impl Query, slot: &str) -> Result<Option<D>> {
    let newest = last_sql("action, detail", "true");
    let sql = format!("SELECT detail FROM ({newest}) newest WHERE action = $2");
    let found = client
        .optional(READ, &sql, &[&slot, &D::ACTION.name()])
        .await?;
    Ok(found.map(D::from_stored))
}

/// Returns the detail of the slot's last cutover, or an empty one if there was none.
pub(crate) async fn last_cutover(client: &impl Query, slot: &str) -> Result<CutoverDetail> {
    let sql = last_sql("detail", "action = 'cutover'");
    let found = client.optional(READ, &sql, &[&slot]).await?;
    Ok(found.map(CutoverDetail::from_stored).unwrap_or_default())
}

/// Returns whether the latest setup got as far as creating the slot.
pub(crate) async fn was_completed(client: &impl Query, slot: &str) -> Result<bool> {
    let sql = last_sql(
        "action <> 'init'",
        &format!("action IN ({})", actions_sql(AuditAction::is_setup_stage)),
    );
    Ok(client.optional(READ, &sql, &[&slot]).await? == Some(true))
}

/// How a replication slot came to be used by this program.
#[derive(Debug)]
pub(crate) enum SlotOrigin {
    /// `init` created the slot.
    Init,
    /// `adopt` took the slot over from a Debezium connector, which has this publication.
    Debezium(Option<PublicationVersion>),
    Other,
}

impl SlotOrigin {
    pub(crate) async fn of(client: &impl Query, slot: &str) -> Result<Self> {
        // A takeover writes two records, and only the first one names the publication.
        let sql = &format!(
            "SELECT action, detail FROM outbox_tailer.audit
                   WHERE slot = $1 AND action IN ({}) ORDER BY id DESC LIMIT 2",
            actions_sql(AuditAction::decides_origin)
        );
        let last: Vec<(String, Value)> = client.rows(READ, sql, &[&slot]).await?;
        let last = Vec::from_iter(last.iter().map(|(action, detail)| (&**action, detail)));
        Ok(match last[..] {
            [("init", _), ..] => Self::Init,
            [("adopt", detail), ..] | [("adopt-slot", _), ("adopt", detail)] => {
                Self::Debezium(AdoptDetail::from_stored(detail.clone()).publication)
            }
            _ => Self::Other,
        })
    }
}

/// Returns when the current `cutover --after-id` with this id started, if there is one.
pub(crate) async fn cutover_after(
    client: &impl Query,
    slot: &str,
    id: &str,
) -> Result<Option<SystemTime>> {
    let ends = actions_sql(AuditAction::ends_cutover_after_id);
    let sql = last_sql(
        "at",
        &with_keys!(CutoverDetail { after_id } =>
            "action = 'cutover' AND detail->>'{after_id}' = $2
             AND NOT EXISTS (SELECT FROM outbox_tailer.audit WHERE slot = $1 AND id > a.id AND action IN ({ends}))"
        ),
    );
    client.optional(READ, &sql, &[&slot, &id]).await
}

/// Returns an SQL expression for the detail of slot `$1`'s seal, or NULL if the slot is not sealed.
///
/// The detail also has the time of the seal, and whether the data files are still the same, which they are
/// unless the record is a copy. That is false in the schema of an earlier release.
pub(super) fn seal_sql(shape: Shape) -> String {
    let actions = actions_sql(AuditAction::decides_seal);
    let same_files = match shape {
        Shape::Current => format!("{} IS NOT NULL", dating::exact("a")),
        Shape::Earlier | Shape::Missing => "false".to_owned(),
    };
    format!(
        "
(SELECT detail || jsonb_build_object('at', extract(epoch FROM at), 'same_files', {same_files})
 FROM outbox_tailer.audit a
 WHERE action = 'seal' AND id = (
   SELECT max(id) FROM outbox_tailer.audit
   WHERE slot = $1 AND action IN ({actions})))"
    )
}

/// Advances the audit id sequence past the existing records, because a logical copy has the rows
/// but not the sequence's value.
pub(crate) async fn advance_sequence(client: &impl Query) -> Result<()> {
    let sql = "SELECT setval('outbox_tailer.audit_id_seq', greatest(max(a.id), (SELECT last_value FROM outbox_tailer.audit_id_seq)))
               FROM outbox_tailer.audit a";
    client
        .write("advance sequence outbox_tailer.audit_id_seq", sql, &[])
        .await
}

/// Returns the time of the slot's first audit record in milliseconds since 1970, and whether an operator
/// has ever accepted another Kafka cluster, other partition counts or another partitioner.
pub(crate) async fn overview(client: &impl Query, slot: &str) -> Result<(Option<i64>, bool)> {
    let sql = "SELECT floor(extract(epoch FROM min(at)) * 1000)::bigint, coalesce(bool_or(action = 'accept-kafka'), false)
               FROM outbox_tailer.audit WHERE slot = $1";
    client.one(READ, sql, &[&slot]).await
}

/// Returns an SQL expression for the partitioners that slot `$1` has used, as a JSON array that ends with the current one.
pub(crate) fn partitioners_sql() -> String {
    let used = with_keys!(PartitionerDetail { used } => "detail->'{used}'");
    let last = last_sql(&used, "action = 'partitioner'");
    format!(r#"coalesce(({last}), '["murmur2"]')"#)
}

/// Returns a query for the [`SenderDetail`] of the present stream of slot `$1`. It is NULL if there is none.
pub(crate) fn sender_sql() -> String {
    let ends = actions_sql(AuditAction::ends_stream);
    last_sql(
        "CASE action WHEN 'sender' THEN detail END",
        &format!("action IN ('sender', {ends})"),
    )
}

/// Returns the sender that was chosen for a stream, even before that has a position row.
pub(crate) async fn chosen_sender(client: &impl Query, slot: &str) -> Result<Option<SenderChoice>> {
    let sql = format!("SELECT ({})", sender_sql());
    let stored: Option<Value> = client.one(READ, &sql, &[&slot]).await?;
    Ok(stored.and_then(|stored| SenderDetail::from_stored(stored).choice))
}

/// Records that the slot uses the partitioner `now`, unless it does already. Its topics can still hold
/// records that the `earlier` ones have placed.
pub(crate) async fn record_partitioner(
    client: &impl Query,
    slot: &str,
    earlier: &[Partitioner],
    now: Partitioner,
) -> Result<()> {
    let sql = format!("SELECT {}->>-1", partitioners_sql());
    if client.one::<String>(READ, &sql, &[&slot]).await? == now.name() {
        return Ok(());
    }
    let used = earlier.iter().chain([&now]);
    let used = used.map(|used| used.name().to_owned()).collect();
    record(client, slot, &PartitionerDetail { used }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_are_stored_in_kebab_case() {
        assert_eq!(AuditAction::Init.name(), "init");
        assert_eq!(AuditAction::CutoverForGood.name(), "cutover-for-good");
    }
}
