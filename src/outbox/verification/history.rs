//! Reads from the worker's tables which rows should be in Kafka by now, and how old they can be.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio_postgres::{Client, Transaction};

use crate::config::Config;
use crate::core::Lsn;
use crate::core::router::Partitioner;
use crate::error::{ErrorKind, Result};
use crate::outbox::catch_up::wait_until_published;
use crate::output::note;
use crate::postgres::sql_error;
use crate::state::watermark::{self, Watermark};
use crate::state::{audit, position};

/// The state of the stream at the time of the snapshot in which the rows are read.
pub(super) struct StreamHistory {
    /// Every compared row was committed before this LSN.
    pub wal_end: Lsn,
    /// The position after waiting for the worker, or `None` if the slot is not set up.
    pub position: Option<Lsn>,
    /// The partition counts that the worker's partitioner uses.
    pub partition_counts: BTreeMap<String, i32>,
    /// The partitioners that can have placed records, with any partition count. It is empty if keys
    /// have never moved.
    pub earlier_partitioners: Vec<Partitioner>,
    next_xid: i64,
    /// Rows of transactions with a smaller id are confirmed.
    confirmed_before: i64,
    /// When the stream was first set up, in milliseconds since 1970.
    set_up_ms: i64,
    /// The `xmax` of each watermark with its time, in ascending order. A transaction with that id or
    /// a greater one committed after that time.
    watermarks: Vec<(i64, i64)>,
}

impl StreamHistory {
    /// Waits up to `wait` for a running worker to confirm every row in `snapshot`, unless the caller
    /// knows an LSN before which its rows were committed.
    pub(super) async fn read(
        client: &Client,
        snapshot: &Transaction<'_>,
        config: &Config,
        committed_before: Option<Lsn>,
        wait: Duration,
    ) -> Result<Self> {
        let slot = &config.postgres.slot;
        let failed = |e| sql_error("could not read the state of the stream", e);
        let sql = "SELECT pg_current_wal_insert_lsn(), pg_snapshot_xmax(pg_current_snapshot())::text::bigint,
                          to_regclass('outbox_tailer.position') IS NOT NULL,
                          EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1 AND active)";
        let now = snapshot.query_one(sql, &[&slot]).await.map_err(failed)?;
        let mut history = StreamHistory {
            wal_end: committed_before.unwrap_or(now.get(0)),
            position: None,
            partition_counts: BTreeMap::new(),
            earlier_partitioners: Vec::new(),
            next_xid: now.get(1),
            confirmed_before: 0,
            set_up_ms: i64::MIN,
            watermarks: Vec::new(),
        };
        if !now.get::<_, bool>(2) {
            return Ok(history);
        }
        let waits = now.get(3) && committed_before.is_none() && !wait.is_zero();
        if waits && position::confirmed(client, slot).await?.is_some() {
            match wait_until_published(client, slot, history.wal_end, wait).await {
                Err(e) if e.kind == ErrorKind::Transient => note(&e.line()),
                waited => waited?,
            }
        }
        let Some(row) = position::read(client, slot).await? else {
            return Ok(history);
        };
        history.position = Some(row.confirmed);
        history.confirmed_before = if row.confirmed >= history.wal_end {
            i64::MAX
        } else {
            let watermark = Watermark::find(client, slot, row.confirmed, Duration::ZERO).await?;
            watermark.map_or(0, |watermark| watermark.xid)
        };
        let (set_up_ms, were_keys_moved) = audit::overview(client, slot).await?;
        history.set_up_ms = set_up_ms.unwrap_or(i64::MIN);
        if were_keys_moved || row.check_partitioner(config).is_err() {
            history.earlier_partitioners = row.partitioners;
        }
        history.partition_counts = row.partitions;
        history.watermarks = watermark::times(client, slot).await?;
        Ok(history)
    }

    /// Widens a row's 32-bit `xmin` to the newest transaction id before the snapshot with those bits.
    pub(super) fn widen(&self, xmin: i64) -> i64 {
        self.next_xid - 1 - (self.next_xid - 1 - xmin).rem_euclid(1 << 32)
    }

    pub(super) fn is_confirmed(&self, xid: i64) -> bool {
        xid < self.confirmed_before
    }

    /// Returns the earliest time at which a streamed event can have been committed, given the id of
    /// the transaction that inserted it, if that is known.
    pub(super) fn earliest_commit_ms(&self, xid: Option<i64>) -> i64 {
        let earlier = self
            .watermarks
            .partition_point(|(xmax, _)| Some(*xmax) <= xid);
        self.watermarks[..earlier]
            .last()
            .map_or(self.set_up_ms, |(_, taken_ms)| *taken_ms)
    }
}
