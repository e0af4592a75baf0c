//! Finds out from PostgreSQL alone whether the slot advances.

use std::time::{Duration, SystemTime};

use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use super::timeouts::TIME_LIMIT;
use crate::config::Config;
use crate::core::pgoutput;
use crate::error::{Error, Result};
use crate::postgres::{self, Query, query::Params, time::system_time};
use crate::state::tables::{self, Scope};
use crate::status::facts::SlotProgress;
use crate::worker::observe::slot::{self, SlotSample};

/// How long to wait for the slot to advance: three times the default of
/// `worker.position_interval_ms`.
const WATCH_FOR: Duration = Duration::from_millis(300);
/// Decoding stops after the transaction that reaches this number of messages.
const MESSAGES_MAX: i32 = 1000;

/// Waits briefly for the slot to advance. If it does not, searches it for unconfirmed events. This
/// shows from PostgreSQL alone whether events are being published, for when no worker reports that.
///
/// The slot's distance from the end of WAL is not enough: a few pending events are no larger than
/// the WAL of other tables, which a healthy worker also leaves unconfirmed.
pub(super) async fn probe(config: &Config, before: &SlotSample) -> Result<SlotProgress> {
    let confirmed = |sample: &SlotSample| sample.slot.as_ref()?.confirmed;
    let probed = async {
        let client = &postgres::connect(&config.postgres).await?.client;
        let has_advanced = async || {
            let now = slot::read(client, &config.postgres.slot).await;
            now.is_ok_and(|now| before.is_active() && confirmed(&now) > confirmed(before))
        };
        if before.is_active() {
            sleep(WATCH_FOR).await;
        }
        if !has_advanced().await {
            let config = tables::expand(client, config, Scope::Streamed).await?;
            let pending = oldest_event(client, &config).await;
            if !has_advanced().await {
                return pending;
            }
        }
        Ok(SlotProgress::Advancing)
    };
    timeout(TIME_LIMIT, probed)
        .await
        .map_err(|_| Error::transient("timed out while checking the slot for pending events"))?
}

/// Finds the oldest unconfirmed event by decoding a temporary copy of the slot, so that the slot
/// itself stays available.
async fn oldest_event(client: &Client, config: &Config) -> Result<SlotProgress> {
    let what = "read a temporary copy of the replication slot";
    let copy = format!("outbox_tailer_status_{:016x}", fastrand::u64(..));
    client.script(what, "SET statement_timeout = 1000").await?;
    let create = "SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, true)";
    client
        .run(what, create, &[&config.postgres.slot, &copy])
        .await?;
    // An insert begins with I and its table's OID, a commit with C, and a transactional message with M, 1, its LSN
    // and its prefix (PostgreSQL manual, "Logical Replication Message Formats").
    let query = "
        WITH messages AS MATERIALIZED (
            SELECT * FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, $3, 'proto_version', '1',
                                                              'publication_names', quote_ident($2),
                                                              'messages', (cardinality($6::bytea[]) > 0)::text)
        ), inserts AS (
            SELECT 'I'::bytea || oidsend(c.oid) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
            WHERE n.nspname || '.' || c.relname = ANY ($4::text[])
            UNION SELECT 'I'::bytea || oidsend(oid) FROM unnest($5::oid[]) oid
        )
        SELECT count(*) < $3, clock_timestamp(),
               (SELECT data FROM messages WHERE get_byte(data, 0) = ascii('C')
                AND xid IN (SELECT xid FROM messages WHERE substr(data, 1, 5) IN (TABLE inserts)
                              OR substr(data, 1, 2) = decode('4d01', 'hex')
                                 AND EXISTS (SELECT FROM unnest($6::bytea[]) p WHERE substr(data, 11, length(p)) = p))
                ORDER BY lsn LIMIT 1)
        FROM messages";
    let tables = Vec::from_iter(config.tables.iter().map(|table| table.name()));
    let dropped = Vec::from_iter(config.matches.dropped.iter().map(|dropped| dropped.oid));
    let prefixes = config.prefix_ids().into_keys();
    let prefixes = Vec::from_iter(prefixes.map(|prefix| (prefix + "\0").into_bytes()));
    let params: Params = &[
        &copy,
        &config.postgres.publication,
        &MESSAGES_MAX,
        &tables,
        &dropped,
        &prefixes,
    ];
    let (is_complete, now, commit): (bool, SystemTime, Option<Vec<u8>>) =
        client.one(what, query, params).await?;
    match commit.as_deref().map(pgoutput::decode) {
        Some(Ok(pgoutput::Message::Commit(commit))) => {
            let age = now.duration_since(system_time(commit.commit_time_micros));
            Ok(SlotProgress::Pending(age.unwrap_or_default()))
        }
        None if is_complete => Ok(SlotProgress::Idle),
        _ => Err(Error::transient(format!(
            "the first {MESSAGES_MAX} messages in the replication slot contain no outbox event"
        ))),
    }
}
