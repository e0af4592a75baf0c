//! Table `outbox_tailer.backfill`: the progress of each backfill, so that another process can resume it.

use serde_json::{Value, json};
use tokio_postgres::types::Json;

use super::detail::{AuditDetail as _, with_keys};
use super::events::{BackfillDetail, BackfillSelection};
use crate::config::{Config, TableConfig};
use crate::error::{Error, Result};
use crate::kafka::reading::offsets::checks::Destination;
use crate::postgres::{Query, apply, from_row, query::Params};
use crate::state::dating::DATE_ANEW;

const TRACK_BACKFILL: &str = "read or save the backfill's progress in outbox_tailer.backfill";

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

/// One backfill, which has the id of its audit record.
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
        let sql = with_keys!(BackfillDetail { selection } =>
            "SELECT id, detail, table_name, resumes_at, is_keyless, boundary::text, destination, published, expired_events, is_done
             FROM outbox_tailer.backfill b JOIN outbox_tailer.audit USING (id)
             WHERE b.slot = $1 AND detail->'{selection}' = $2 ORDER BY id DESC LIMIT 1"
        );
        let last: Option<StoredRun> = client
            .optional(TRACK_BACKFILL, &sql, &[slot, stored])
            .await?;
        let routes = Vec::from_iter(config.tables.iter().map(|table| table.topic.route()));
        let are_kept = |known: &Vec<String>| {
            let is_kept = |(route, table): (&String, &TableConfig)| table.topic.keeps_route(route);
            known.len() == config.tables.len() && known.iter().zip(&config.tables).all(is_kept)
        };
        if let Some(last) = last.filter(|last| !again && !last.is_done)
            && let detail = BackfillDetail::from_stored(last.detail.clone())
            && detail.routes.as_ref().is_none_or(are_kept)
        {
            let run = Self::from(last);
            if run.destination.is_intact(&config.kafka).await? {
                return Ok(run);
            }
        }
        let sql = "WITH recorded AS (INSERT INTO outbox_tailer.audit (slot, action, detail) VALUES ($1, 'backfill', $2) RETURNING id, slot)
                   INSERT INTO outbox_tailer.backfill (id, slot) TABLE recorded RETURNING id";
        let detail = json!(BackfillDetail {
            routes: Some(routes),
            selection: Some(selection),
        });
        let id = client.one(TRACK_BACKFILL, sql, &[slot, &detail]).await?;
        Ok(Self {
            id,
            ..Self::default()
        })
    }

    pub(crate) async fn save(
        &self,
        client: &impl Query,
        place: Option<&BackfillCursor>,
        published: u64,
        expired: u64,
    ) -> Result<()> {
        let sql = format!(
            "UPDATE outbox_tailer.backfill
             SET table_name = $2, resumes_at = $3, is_keyless = $4, boundary = $5::text::pg_lsn, destination = $6, published = $7,
                 expired_events = $8, {DATE_ANEW}
             WHERE id = $1"
        );
        let params: Params = &[
            &self.id,
            &place.map(|place| &place.table),
            &place.and_then(|place| place.at.as_ref()),
            &place.is_some_and(|place| place.keyless),
            &self.boundary,
            &Json(&self.destination),
            &published.cast_signed(),
            &expired.cast_signed(),
        ];
        client.write(TRACK_BACKFILL, &sql, params).await
    }

    pub(crate) async fn finish(
        &self,
        client: &impl Query,
        published: u64,
        expired: u64,
    ) -> Result<()> {
        let sql = format!(
            "UPDATE outbox_tailer.backfill SET is_done = true, published = $2, expired_events = $3, {DATE_ANEW} WHERE id = $1"
        );
        let (published, expired) = (published.cast_signed(), expired.cast_signed());
        client
            .write(TRACK_BACKFILL, &sql, &[&self.id, &published, &expired])
            .await
    }
}

/// A row of the table, with the detail of its audit record.
#[apply(from_row)]
struct StoredRun {
    id: i64,
    detail: Value,
    table_name: Option<String>,
    resumes_at: Option<String>,
    is_keyless: bool,
    boundary: Option<String>,
    destination: Json<Destination>,
    published: i64,
    expired_events: i64,
    is_done: bool,
}

impl From<StoredRun> for BackfillRun {
    fn from(stored: StoredRun) -> Self {
        let (at, keyless) = (stored.resumes_at, stored.is_keyless);
        let table = stored.table_name.filter(|_| at.is_some() || keyless);
        Self {
            id: stored.id,
            cursor: table.map(|table| BackfillCursor { table, keyless, at }),
            published: stored.published.unsigned_abs(),
            expired: stored.expired_events.unsigned_abs(),
            boundary: stored.boundary,
            destination: stored.destination.0,
            is_resumed: true,
        }
    }
}
