//! Table `outbox_tailer.audit`, the journal of operators' commands. The worker and the commands
//! also read it to follow each other's progress.
//!
//! Each action has one struct for its detail, in `setup`, `migration`, `recovery` or `events`.

mod action;
mod detail;
mod events;
mod migration;
mod owed;
mod recovery;
mod setup;
pub(crate) mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use postgres_protocol::escape::escape_literal;
use serde_json::{Value, json};

pub(crate) use self::action::AuditAction;
pub(super) use self::action::actions_sql;
pub(crate) use self::detail::AuditDetail;
pub(super) use self::detail::with_keys;
use self::writer::{WRITER_KEY_SQL, is_original_sql};
pub(crate) use self::{events::*, migration::*, owed::OwedCounts, recovery::*, setup::*};
use crate::config::{Config, SenderChoice, TableConfig};
use crate::core::{EventPosition, record::Partitioner};
use crate::error::{Error, Result};
use crate::kafka::reading::offsets::checks::Destination;
use crate::postgres::Query;

pub(super) const READ: &str = "read outbox_tailer.audit";
pub(super) const WRITE: &str = "write the audit record";
const TRACK_BACKFILL: &str = "read or save the backfill's progress in outbox_tailer.audit";

/// Inserts an audit record.
pub(crate) async fn record<D: AuditDetail>(
    client: &impl Query,
    slot: &str,
    detail: &D,
) -> Result<()> {
    let sql = insert_selected_sql::<D>("$1::text", "$2::jsonb");
    client.write(WRITE, &sql, &[&slot, &json!(detail)]).await
}

/// Inserts one audit record for each of the details.
pub(crate) async fn record_each<D: AuditDetail>(
    client: &impl Query,
    slot: &str,
    details: &[D],
) -> Result<()> {
    let sql = insert_selected_sql::<D>("$1::text", "unnest($2::jsonb[])");
    let details = Vec::from_iter(details.iter().map(|detail| json!(detail)));
    client.write(WRITE, &sql, &[&slot, &details]).await
}

/// Returns the `INSERT … SELECT` of every new audit record that is not printed for an operator.
/// `slot` and `detail` are SQL expressions, and the caller may append clauses.
pub(super) fn insert_selected_sql<D: AuditDetail>(slot: &str, detail: &str) -> String {
    let action = D::ACTION.name();
    format!(
        "INSERT INTO outbox_tailer.audit (slot, action, detail) SELECT {slot}, '{action}', ({detail}) || {WRITER_KEY_SQL}"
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

/// Returns the WAL position and the id of each event that an operator has skipped.
pub(crate) async fn skips(
    client: &impl Query,
    slot: &str,
) -> Result<BTreeSet<(EventPosition, String)>> {
    let sql = with_keys!(SkipDetail { commit_lsn, ordinal, event_id } =>
        "SELECT coalesce(detail->>'{commit_lsn}', '0/0')::pg_lsn, coalesce((detail->>'{ordinal}')::bigint, 0), detail->>'{event_id}'
         FROM outbox_tailer.audit WHERE slot = $1 AND action = 'skip' AND detail->>'{event_id}' IS NOT NULL"
    );
    let rows = client
        .rows("read the skipped events", &sql, &[&slot])
        .await?;
    let skip = |(commit_lsn, ordinal, id)| {
        let ordinal = i64::unsigned_abs(ordinal);
        (
            EventPosition {
                commit_lsn,
                ordinal,
            },
            id,
        )
    };
    Ok(rows.into_iter().map(skip).collect())
}

/// Returns an SQL condition that an event was skipped. `slot` and `id` are SQL expressions.
pub(crate) fn is_skipped(slot: &str, id: &str) -> String {
    with_keys!(SkipDetail { event_id } =>
        "EXISTS (SELECT FROM outbox_tailer.audit s WHERE s.slot = {slot} AND s.action = 'skip'
                   AND s.detail->>'{event_id}' = format('%s', {id}))"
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

/// Adds to the slot's last cutover that consumers have read the pollers' records.
pub(crate) async fn record_consumers_caught_up(client: &impl Query, slot: &str) -> Result<()> {
    let last = last_sql("id", "action = 'cutover'");
    let sql = with_keys!(CutoverDetail { consumers_caught_up } =>
        "UPDATE outbox_tailer.audit SET detail = detail || jsonb_build_object('{consumers_caught_up}', true) || {writer}
         WHERE id = ({last})",
        writer = WRITER_KEY_SQL
    );
    client.write(WRITE, &sql, &[&slot]).await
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
/// The detail also has the time of the seal and whether the data files are still the same. In a
/// logical copy, the audit row has the xid of the copying transaction, and its table has another OID.
pub(super) fn seal_sql() -> String {
    let actions = actions_sql(AuditAction::decides_seal);
    let is_original = is_original_sql("detail");
    format!(
        "
(SELECT detail || jsonb_build_object('at', extract(epoch FROM at), 'same_files', {is_original})
 FROM outbox_tailer.audit
 WHERE action = 'seal' AND id = (
   SELECT max(id) FROM outbox_tailer.audit
   WHERE slot = $1 AND action IN ({actions})))"
    )
}

/// Records a seal. `held` has a checksum of each table's rows, all of which are delivered.
pub(crate) async fn record_seal(
    transaction: &impl Query,
    slot: &str,
    held: Option<BTreeMap<String, String>>,
) -> Result<()> {
    let what = "record in outbox_tailer.audit that `handover --seal` ended the stream";
    let sql = "SELECT pg_current_xact_id()::text, 'outbox_tailer.audit'::regclass::oid";
    let (xid, table): (String, u32) = transaction.one(what, sql, &[]).await?;
    record(transaction, slot, &SealDetail { xid, table, held }).await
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

/// Marks skips as undone, so that their events count as published. `rows` is a query for the
/// id and the key of every row with one of those ids, and whether it was published.
pub(crate) async fn undo_skips(
    client: &impl Query,
    slot: &str,
    table: &str,
    rows: &str,
) -> Result<()> {
    // A skip that has the key of no row might name any of them.
    let sql = with_keys!(SkipDetail { undone, table, key, event_id } =>
        "WITH rows (id, key, is_published) AS ({rows})
         UPDATE outbox_tailer.audit SET detail = detail || {WRITER_KEY_SQL} || jsonb_build_object('{undone}', now())
         WHERE slot = $1 AND action = 'skip' AND detail->>'{table}' = $2 AND NOT detail ? '{undone}'
           AND (SELECT coalesce(bool_and(is_published) FILTER (WHERE key = detail->>'{key}'), bool_and(is_published))
                FROM rows WHERE id = detail->>'{event_id}')"
    );
    client
        .write("record that the skip was undone", &sql, &[&slot, &table])
        .await
}

/// Returns an SQL condition that `init` has removed the table of skip `a` from the slot since.
pub(super) fn is_table_removed() -> String {
    let skipped = with_keys!(SkipDetail { table } => "a.detail->>'{table}'");
    with_keys!(RemoveTableDetail { table } =>
        "EXISTS (SELECT FROM outbox_tailer.audit removal
                 WHERE removal.slot = a.slot AND removal.action = 'remove-table' AND removal.detail->>'{table}' = {skipped} AND removal.id > a.id)"
    )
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

/// The point before which Kafka has acknowledged all events of a backfill.
///
/// A table's events are published key by key, followed by those without a key in the order of their
/// ids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BackfillCursor {
    pub table: String,
    pub keyless: bool,
    /// The next key, or the next id if `keyless` is set. `None` means the first one.
    pub at: Option<String>,
}

/// One backfill. Its progress is saved in its audit record, so that another process can resume it.
#[derive(Debug, Default)]
pub(crate) struct BackfillRun {
    pub id: i64,
    pub cursor: Option<BackfillCursor>,
    /// The number of events that earlier processes published.
    pub published: u64,
    /// How many of those had a timestamp past their topic's retention.
    pub expired: u64,
    /// The end of the WAL when the first snapshot was taken.
    pub boundary: Option<String>,
    pub destination: Destination,
    /// Whether an earlier process started this backfill.
    pub is_resumed: bool,
}

impl BackfillRun {
    /// Resumes the last backfill of this selection, or starts a new one if that has finished, its
    /// destination has changed or lost records, or `again` is set.
    ///
    /// An advisory lock excludes other processes until the SQL session ends. Fails with a usage
    /// error if one holds it.
    pub(crate) async fn begin(
        client: &impl Query,
        config: &Config,
        selection: BackfillSelection,
        again: bool,
    ) -> Result<Self> {
        let slot = &config.postgres.slot;
        let stored = &json!(selection);
        let lock = "SELECT pg_try_advisory_lock(hashtextextended('outbox-tailer backfill ' || $1::text || $2::jsonb::text, 0))";
        if !client
            .one::<bool>(TRACK_BACKFILL, lock, &[slot, stored])
            .await?
        {
            return Err(Error::usage(
                "another process is already running the same backfill",
            ));
        }
        let sql = last_sql(
            "id, detail",
            &with_keys!(BackfillDetail { selection } => "action = 'backfill' AND detail->'{selection}' = $2"),
        );
        let last: Option<(_, Value)> = client
            .optional(TRACK_BACKFILL, &sql, &[slot, stored])
            .await?;
        let routes = Vec::from_iter(config.tables.iter().map(|table| table.topic.route()));
        let are_kept = |known: &Vec<String>| {
            let is_kept = |(route, table): (&String, &TableConfig)| table.topic.keeps_route(route);
            known.len() == config.tables.len() && known.iter().zip(&config.tables).all(is_kept)
        };
        if let Some((id, detail)) = last
            && let detail = BackfillDetail::from_stored(detail)
            && !again
            && !detail.done
            && detail.routes.as_ref().is_none_or(are_kept)
        {
            let run = Self::read(id, detail);
            if run.destination.is_intact(&config.kafka).await? {
                return Ok(run);
            }
        }
        let sql = insert_selected_sql::<BackfillDetail>("$1::text", "$2::jsonb") + " RETURNING id";
        let detail = json!(BackfillDetail {
            routes: Some(routes),
            selection: Some(selection),
            ..BackfillDetail::default()
        });
        let id = client.one(TRACK_BACKFILL, &sql, &[slot, &detail]).await?;
        Ok(Self {
            id,
            ..Self::default()
        })
    }

    fn read(id: i64, detail: BackfillDetail) -> Self {
        let progress = detail.progress.unwrap_or_default();
        let (at, keyless) = (progress.key, progress.keyless);
        let table = progress.table.filter(|_| at.is_some() || keyless);
        Self {
            id,
            cursor: table.map(|table| BackfillCursor { table, keyless, at }),
            published: detail.published.unwrap_or(0),
            expired: detail.expired_events.unwrap_or(0),
            boundary: progress.boundary,
            destination: progress.destination,
            is_resumed: true,
        }
    }

    pub(crate) async fn save(
        &self,
        client: &impl Query,
        place: Option<&BackfillCursor>,
        published: u64,
        expired: u64,
    ) -> Result<()> {
        let detail = BackfillDetail {
            progress: Some(BackfillProgress {
                table: place.map(|place| place.table.clone()),
                key: place.and_then(|place| place.at.clone()),
                keyless: place.is_some_and(|place| place.keyless),
                boundary: self.boundary.clone(),
                destination: self.destination.clone(),
            }),
            published: Some(published),
            expired_events: Some(expired),
            ..BackfillDetail::default()
        };
        self.add(client, &detail).await
    }

    pub(crate) async fn finish(
        &self,
        client: &impl Query,
        published: u64,
        expired: u64,
    ) -> Result<()> {
        let detail = BackfillDetail {
            done: true,
            published: Some(published),
            expired_events: Some(expired),
            ..BackfillDetail::default()
        };
        self.add(client, &detail).await
    }

    async fn add(&self, client: &impl Query, detail: &BackfillDetail) -> Result<()> {
        let sql = &format!(
            "UPDATE outbox_tailer.audit SET detail = detail || $2::jsonb || {WRITER_KEY_SQL} WHERE id = $1"
        );
        client
            .write(TRACK_BACKFILL, sql, &[&self.id, &json!(detail)])
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_are_stored_in_kebab_case() {
        assert_eq!(AuditAction::Init.name(), "init");
        assert_eq!(AuditAction::CutoverForGood.name(), "cutover-for-good");
    }

    #[test]
    fn resumes_at_a_key_or_at_the_keyless_events() {
        let place =
            |detail: Value| BackfillRun::read(1, BackfillDetail::from_stored(detail)).cursor;
        let there = |keyless, at: Option<&str>| {
            Some(BackfillCursor {
                table: "public.o".to_owned(),
                keyless,
                at: at.map(str::to_owned),
            })
        };
        assert_eq!(
            place(json!({ "table": "public.o", "key": "k" })),
            there(false, Some("k"))
        );
        assert_eq!(
            place(json!({ "table": "public.o", "key": "7", "keyless": true })),
            there(true, Some("7"))
        );
        assert_eq!(
            place(json!({ "table": "public.o", "key": null, "keyless": true })),
            there(true, None)
        );
        assert_eq!(place(json!({ "table": "public.o", "key": null })), None);
        assert_eq!(place(json!({ "selection": {} })), None);
    }
}
