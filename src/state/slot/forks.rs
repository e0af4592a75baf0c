//! Finds the points at which the database might have lost published events. See [`crate::core::fork`].
//!
//! `recover` stores the forks in the audit table before it publishes. A rerun can then distinguish
//! its own records from those of the lost history, and the forks outlive the position row and the
//! watermarks from which they were derived.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio_postgres::{Client, types::Json};

use super::position::{PositionRow, WRITTEN_BY_SQL};
use crate::core::Lsn;
use crate::core::fork::{Fork, HistoryLoss, LossEvidence, PositionUpdate};
use crate::core::start_check::{Checkpoint, Server};
use crate::error::{Refusal, Result};
use crate::kafka::witness::WitnessRecord;
use crate::postgres::xid::{FullXid, Xid, full_xid};
use crate::postgres::{Query, apply, from_row};
use crate::state::audit::{
    self, AdoptSlotDetail, AuditAction, ForkDetail, ForkDiscovery, InitDetail, RecoverDetail,
    actions_sql, last_sql, with_keys,
};
use crate::state::chronology::Chronology;

const DETERMINE: &str = "determine whether the database has lost published events";

/// The clocks of producers, brokers and PostgreSQL may differ by this much.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// The forks of one slot.
#[derive(Debug, Default)]
pub(crate) struct Forks {
    /// The stored forks, followed by the new ones.
    all: Vec<Fork>,
    stored: usize,
    /// Whether the last fork is newer than the last update of the position.
    has_current: bool,
    discovery: ForkDiscovery,
}

/// Returns an SQL expression for the LSN in an audit record that begins a stream. A slot that was
/// split off another has none, because it continues that stream, and shares its forks.
fn began_at_sql() -> String {
    // A handover has the same key as a recovery.
    with_keys!(InitDetail { lsn }, RecoverDetail { position }, AdoptSlotDetail { split_from, confirmed_lsn } =>
        "CASE WHEN NOT detail ? '{split_from}'
         THEN coalesce(detail->>'{lsn}', detail->>'{position}', detail->>'{confirmed_lsn}')::pg_lsn END"
    )
}

fn milliseconds(time: &str) -> String {
    format!("floor(extract(epoch FROM {time}) * 1000)::bigint")
}

/// The evidence of a failover or restore that the database itself contains.
#[apply(from_row)]
struct DatabaseEvidence {
    now_ms: i64,
    server_started_ms: i64,
    position_table: u32,
    /// The transaction that created the primary key of the position table.
    schema_xmin: Xid,
    /// The last write to the position row, other than a refusal.
    update_xid: FullXid,
    updated_ms: Option<i64>,
    /// Whether a command has run since the position moved, and might have written the row instead
    /// of the worker.
    is_update_doubtful: bool,
    /// The LSN at which the slot was last set up. Earlier forks are either stored or irrelevant.
    began_at: Option<Lsn>,
    /// When `init --start-over` discarded the position, if no fork was stored for that.
    started_over_ms: Option<i64>,
}

impl DatabaseEvidence {
    async fn read(client: &Client, slot: &str) -> Result<Self> {
        // The transaction id is NULL after a refusal of an older release.
        let sql = format!(
            "SELECT {} AS now_ms, {} AS server_started_ms, k.conrelid AS position_table, k.xmin AS schema_xmin,
                    coalesce({}, 0) AS update_xid, {} AS updated_ms, ({}) AS began_at, ({}) AS started_over_ms,
                    EXISTS (SELECT FROM outbox_tailer.audit WHERE slot = $1 AND at >= updated_at
                              AND action NOT IN ({keeps_update_credible})) AS is_update_doubtful
             FROM pg_constraint k LEFT JOIN outbox_tailer.position ON slot = $1
             WHERE k.conrelid = 'outbox_tailer.position'::regclass AND k.contype = 'p'",
            milliseconds("now()"),
            milliseconds("pg_postmaster_start_time()"),
            full_xid(WRITTEN_BY_SQL),
            milliseconds("updated_at"),
            last_sql(&began_at_sql(), &format!("action IN ({})", actions_sql(AuditAction::begins_stream))),
            last_sql(&milliseconds("CASE action WHEN 'start-over' THEN at END"), &format!("action IN ({})", actions_sql(AuditAction::decides_start_over))),
            keeps_update_credible = actions_sql(AuditAction::keeps_update_credible),
        );
        client.one(DETERMINE, &sql, &[&slot]).await
    }

    /// Returns whether the position row is older than its table's primary key, which happens only
    /// after a restore or an upgrade.
    ///
    /// `pg_dump` restores all data before it adds constraints (its manual, `--section`), and
    /// `pg_upgrade` recreates the catalogs.
    fn is_restored_dump(&self, schema_xid: FullXid) -> bool {
        (FullXid(1)..=schema_xid).contains(&self.update_xid)
    }
}

/// Returns a fork at `lsn`, bounded by the watermarks on either side of it.
async fn between_watermarks(client: &Client, slot: &str, lsn: Lsn, now_ms: i64) -> Result<Fork> {
    let sql = format!(
        "SELECT coalesce(max(pg_snapshot_xmax(snapshot)::text::bigint) FILTER (WHERE lsn <= $2), 0), {}
         FROM outbox_tailer.watermark WHERE slot = $1",
        milliseconds("min(taken_at) FILTER (WHERE lsn > $2)")
    );
    let (shared_below_xid, next_ms): (_, Option<_>) =
        client.one(DETERMINE, &sql, &[&slot, &lsn]).await?;
    Ok(Fork {
        shared_below_xid,
        ..before(next_ms.unwrap_or(now_ms))
    })
}

/// Returns a fork of which only an upper bound of its time is known.
fn before(time_ms: i64) -> Fork {
    Fork {
        settled_ms: time_ms + CLOCK_SKEW.as_secs().cast_signed() * 1000,
        ..Fork::default()
    }
}

async fn read_records(client: &Client, slot: &str) -> Result<Vec<Json<ForkDetail>>> {
    let sql =
        "SELECT detail FROM outbox_tailer.audit WHERE slot = $1 AND action = 'fork' ORDER BY id";
    client.rows(DETERMINE, sql, &[&slot]).await
}

/// Returns the forks that recoveries have stored. Their transaction ids can be those of another server.
pub(crate) async fn stored(client: &Client, slot: &str) -> Result<Vec<Fork>> {
    let records = read_records(client, slot).await?.into_iter();
    Ok(records.flat_map(|Json(record)| record.forks).collect())
}

impl Forks {
    /// Reads the stored forks and derives new ones. Needs only the worker's privileges.
    ///
    /// `is_older_copy` means that the start check found this server to lack published events.
    pub(crate) async fn find(
        client: &Client,
        slot: &str,
        server: &Server,
        row: Option<&PositionRow>,
        witness: Option<&WitnessRecord>,
        is_older_copy: bool,
    ) -> Result<Self> {
        let traces = DatabaseEvidence::read(client, slot).await?;
        let chronology = Chronology::read(client).await?;
        let schema_xid = chronology.of_catalog_row(traces.schema_xmin);
        let system = &server.system;
        let stored = read_records(client, slot).await?;
        let now = ForkDiscovery {
            system_identifier: system.identifier.clone(),
            timeline: system.timeline,
            server_started_ms: traces.server_started_ms,
            position_table: traces.position_table,
            // `recover --accept-identity` itself writes a record without an instance.
            witness_epoch: witness
                .filter(|record| !record.instance.is_empty())
                .map_or(0, |record| record.epoch),
        };
        let mut all = Vec::new();
        // The last discovery, if it was made in the same data files.
        let mut last = None;
        for Json(ForkDetail { discovery, forks }) in stored {
            let same_xids = discovery.system_identifier == now.system_identifier
                && discovery.position_table == now.position_table;
            for mut fork in forks {
                // Transaction ids are meaningless in a logical copy.
                if !same_xids {
                    (fork.shared_below_xid, fork.last_update) = (FullXid::ZERO, None);
                }
                all.push(fork);
            }
            last = same_xids.then_some(discovery);
        }
        let known_timeline = last.as_ref().map_or(0, |then| then.timeline);
        let is_unchanged = last.is_some_and(|then| {
            then.timeline == now.timeline
                && then.server_started_ms == now.server_started_ms
                && then.witness_epoch >= now.witness_epoch
        });
        let stored = all.len();

        // Add the promotions and the runs of `init --start-over` after which the worker has
        // continued.
        let is_other_server = row.is_some_and(|row| row.system_identifier != system.identifier);
        let row_timeline = row.map_or(system.timeline, |row| row.timeline);
        let history = server.history_with(witness.map_or(&[][..], |record| &record.history[..]));
        for (left, switch) in history.iter().filter(|_| !is_other_server) {
            if (known_timeline..row_timeline).contains(left)
                && traces.began_at.is_none_or(|at| at <= *switch)
            {
                all.push(between_watermarks(client, slot, *switch, traces.now_ms).await?);
            }
        }
        all.extend(traces.started_over_ms.map(before));

        // Add a fork for any loss since the position last moved.
        let checkpoint = witness.cloned().map(Checkpoint::from);
        let evidence = LossEvidence {
            server,
            row: row.map(PositionRow::persisted),
            witness: checkpoint.as_ref(),
            is_witness_exact: witness.is_some_and(|record| record.in_transaction),
            was_restarted: traces
                .updated_ms
                .is_some_and(|at_ms| at_ms < traces.server_started_ms),
            is_logical_copy: is_other_server || traces.is_restored_dump(schema_xid),
        };
        let refusal = row.and_then(|row| row.refusal.as_ref());
        let is_older_copy =
            is_older_copy || refusal.is_some_and(|refusal| refusal.is(Refusal::Identity));
        // Nothing is published after a complete seal.
        let is_sealed = row.is_some_and(|row| {
            row.epoch >= now.witness_epoch && row.seal.iter().any(|seal| seal.held.is_some())
        });
        let loss = match evidence.loss() {
            _ if is_unchanged => HistoryLoss::RuledOut,
            _ if is_older_copy && !is_other_server => HistoryLoss::Certain,
            _ if is_sealed => HistoryLoss::RuledOut,
            loss => loss,
        };
        let has_current = loss != HistoryLoss::RuledOut;
        if has_current {
            let mut fork = Fork {
                is_certain: loss == HistoryLoss::Certain,
                ..before(traces.now_ms)
            };
            if evidence.is_logical_copy {
                fork.shared_below_xid = schema_xid + 1;
            } else if let Some(row) = row {
                let switch = server
                    .history
                    .iter()
                    .find(|(left, _)| *left >= row.timeline);
                let shared = switch.map_or(row.confirmed, |(_, switch)| *switch);
                fork.shared_below_xid = between_watermarks(client, slot, shared, 0)
                    .await?
                    .shared_below_xid;
                let updated_ms = traces.updated_ms.filter(|_| !traces.is_update_doubtful);
                fork.last_update = updated_ms.map(|at_ms| PositionUpdate {
                    xid: traces.update_xid,
                    at_ms,
                });
            }
            all.push(fork);
        }
        Ok(Forks {
            all,
            stored,
            has_current,
            discovery: now,
        })
    }

    pub(crate) fn all(&self) -> &[Fork] {
        &self.all
    }

    /// Returns the fork that no worker has continued from yet, if there is one.
    pub(crate) fn current(&self) -> Option<&Fork> {
        self.all.last().filter(|_| self.has_current)
    }

    /// Returns the forks whose lost history can have records produced at or after `since`.
    pub(crate) fn recent(&self, since: Option<SystemTime>) -> Vec<Fork> {
        let settled =
            |fork: &Fork| UNIX_EPOCH + Duration::from_millis(fork.settled_ms.unsigned_abs());
        self.all
            .iter()
            .filter(|fork| since.is_none_or(|since| settled(fork) >= since))
            .cloned()
            .collect()
    }

    /// Returns whether some forks are not stored yet.
    pub(crate) fn has_new(&self) -> bool {
        self.all.len() > self.stored
    }

    /// Sets the end offsets of the new forks. They must have been read before anything is published from this history.
    pub(crate) fn set_end_offsets(&mut self, end_offsets: &BTreeMap<String, Vec<i64>>) {
        for fork in &mut self.all[self.stored..] {
            fork.end_offsets.clone_from(end_offsets);
        }
    }

    /// Stores the new forks, or that there are none.
    pub(crate) async fn store(&self, client: &Client, slot: &str) -> Result<()> {
        let forks = self.all[self.stored..].to_vec();
        let discovery = self.discovery.clone();
        audit::record(client, slot, &ForkDetail { discovery, forks }).await
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;

    use super::*;

    #[test]
    fn a_fork_keeps_its_stored_format() {
        let stored = serde_json::json!({
            "is_certain": true, "shared_below_xid": 7, "last_update": [8, 9], "end_offsets": { "t": [1] }, "settled_ms": 10
        });
        let fork = Fork::deserialize(&stored).unwrap();
        assert_eq!(
            fork.last_update,
            Some(PositionUpdate {
                xid: FullXid(8),
                at_ms: 9
            })
        );
        assert_eq!(serde_json::json!(fork), stored);
    }
}
