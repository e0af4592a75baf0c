//! Compares the publication with its recorded definition before a session starts, and checks in
//! the WAL whether a change excluded any row from the stream.
//!
//! Operators and their tools often reapply the same settings. The catalogs then show a change, but
//! not whether rows were missed. `test_decoding` ignores publications, so a copy of the slot with
//! that plugin returns every insert since the position, and pgoutput must return as many. The
//! same goes for the updates of a transaction that inserts, if the stream has updates.

use std::time::Duration;

use tokio::time::sleep;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::carry_over::CarryOver;
use crate::config::Config;
use crate::core::fallback::{Doubt, FallbackReason};
use crate::error::{Error, Result, updates_missing};
use crate::output::Waiter;
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff, is_recreated};
use crate::postgres::catalog::slot::with_slot_copy;
use crate::postgres::{Query, apply, from_row};
use crate::state::slot::diagnosis::{self, StartProblem};
use crate::state::slot::{position, renames, updates};
use crate::state::tables;

/// Returns the publication definition to stream with. Fails with a refusal if a change might have
/// excluded rows from the stream.
pub(super) async fn check(
    client: &Client,
    config: &Config,
    row: &position::PositionRow,
    carry: &mut CarryOver,
) -> Result<Descriptor> {
    let publication = &config.postgres.publication;
    let mut accepted = row.descriptor.clone();
    let now = position::describe(client, config).await?;
    if tables::has_changed(client, config).await? {
        return Err(Error::transient(
            "an outbox table was added or dropped while this worker was starting",
        ));
    }
    if !renames::find(client, config, &accepted, &now)
        .await?
        .is_empty()
    {
        for rename in renames::accept(config).await? {
            tracing::info!("{rename}; the stream continues under the new name");
        }
        // The last session can have ended at the rename. The next start finds any other change again.
        carry.startup.changed = None;
        return Err(Error::transient(
            "an outbox table has a new name, so the worker starts again",
        ));
    }
    for problem in diagnosis::publication(config, row, &now) {
        let needs_updates = accepted.has_updates() && updates::are_wanted(client, config).await?;
        let what = match problem {
            StartProblem::PublicationAltered(what) => *what,
            StartProblem::UpdatesLost(what) if !needs_updates => what.into(),
            problem => return Err(problem.error()),
        };
        match accept_if_none_missed(client, config, &mut accepted, &now, needs_updates).await? {
            Excluded::Nothing => {}
            Excluded::Rows => return Err(StartProblem::publication_changed(what).error()),
            Excluded::Updates => {
                let detail = "the change excluded updates of new rows from the stream";
                return Err(updates_missing(what.with_detail(detail)));
            }
        }
        tracing::warn!(
            publication,
            "{what}; the WAL shows that no row was excluded from the stream, so the worker continues"
        );
        carry.startup.changed = None;
        if config.worker.streaming {
            carry.begin_fallback(Doubt {
                xid: None,
                reason: FallbackReason::Publication,
            });
        }
    }
    if let Some(error) = carry.startup.changed.take() {
        return Err(error); // the change was reverted, and rows written in between might be missing
    }
    let existing = accepted.without(|name| config.is_dropped(name));
    match existing.difference(&now, publication) {
        DescriptorDiff::Changed(what) => {
            return Err(StartProblem::PublicationChanged(what.into()).error());
        }
        DescriptorDiff::NewPartitions(leaves) => {
            position::accept_leaves(client, config, &leaves).await?;
            accepted.leaves.extend(leaves);
        }
        DescriptorDiff::None => {}
    }
    if let Some(excess) = now.excess() {
        tracing::warn!(
            publication,
            "{excess}; the worker ignores and counts the changes that it does not need"
        );
    }
    if let Some(risk) = now.exclusion_risk() {
        tracing::warn!(publication, "{risk}");
    }
    Ok(accepted)
}

/// The changes since the slot's position that are in the WAL, and that pgoutput omits.
#[apply(from_row)]
struct Missed {
    rows: i64,
    /// The updates in the transactions whose inserts it sends.
    updates: i64,
    /// Whether the WAL has inserts into a table that no longer has that name.
    has_unknown_table: bool,
    /// The writers whose commit is not in the WAL yet.
    open_writers: i64,
}

/// Returns a [`Missed`].
///
/// `$1` is the slot, `$2` its copy, `$3` the publication, `$4` the OIDs of the outbox tables, `$5`
/// those with their partitions, and `$6` the writers that might have ended.
///
/// Rows of one statement can share an LSN, so they are counted. A relation that was renamed or
/// dropped might have been an outbox table. Names are compared with the catalogs, because
/// `to_regclass` fails for a schema on which the role has no USAGE.
const MISSED_SQL: &str = r#"
WITH upto AS MATERIALIZED (SELECT pg_current_wal_insert_lsn() AS lsn),
logged AS MATERIALIZED (
  SELECT lsn, xid, data = 'COMMIT' AS ends, regexp_match(data, '^table ((?:"(?:[^"]|"")*"|[^".]+)\.(?:"(?:[^"]|"")*"|[^":]+)): (I|U)(?:NSERT|PDATE): ') AS name_and_kind
  FROM pg_logical_slot_peek_changes($2::text::name, (SELECT lsn FROM upto), NULL, 'include-xids', '0', 'skip-empty-xacts', '1')),
streamed AS MATERIALIZED (
  SELECT lsn, xid, chr(get_byte(data, 0)) AS kind, count(*) AS rows
  FROM pg_logical_slot_peek_binary_changes($1::text::name, (SELECT lsn FROM upto), NULL,
         'proto_version', '1', 'publication_names', quote_ident($3))
  WHERE get_byte(data, 0) IN (ascii('I'), ascii('U')) AND substring(data FROM 2 FOR 4) IN (SELECT oidsend(oid) FROM unnest($4::oid[]) oid)
  GROUP BY 1, 2, 3),
written AS MATERIALIZED (
  SELECT lsn, xid, name_and_kind[2] AS kind, count(*) AS rows
  FROM logged JOIN pg_class c ON c.oid = ANY ($5::oid[]) JOIN pg_namespace n ON n.oid = c.relnamespace
  WHERE name_and_kind[1] = quote_ident(n.nspname) || '.' || quote_ident(c.relname) GROUP BY 1, 2, 3),
omitted AS (SELECT xid, kind, w.rows - coalesce(s.rows, 0) AS rows FROM written w LEFT JOIN streamed s USING (lsn, xid, kind)
            WHERE w.rows <> coalesce(s.rows, 0))
SELECT (SELECT coalesce(sum(rows), 0)::bigint FROM omitted WHERE kind = 'I') AS rows,
       (SELECT coalesce(sum(rows), 0)::bigint FROM omitted WHERE kind = 'U' AND xid IN (SELECT xid FROM streamed WHERE kind = 'I')) AS updates,
       EXISTS (SELECT name_and_kind[1] FROM logged WHERE name_and_kind[2] = 'I'
               EXCEPT SELECT quote_ident(n.nspname) || '.' || quote_ident(c.relname)
                      FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace) AS has_unknown_table,
       (SELECT count(*) FROM unnest($6::text[]) writer WHERE NOT EXISTS (SELECT FROM logged WHERE ends AND xid::text = writer)) AS open_writers"#;

/// Lists the transactions, including prepared ones, that have written and hold a write lock on an
/// outbox table or partition in `$1`. The oldest xid of each is its own; the others belong to its
/// subtransactions.
const WRITERS_SQL: &str = "
SELECT (array_agg(own.transactionid::text ORDER BY age(own.transactionid) DESC))[1]
FROM (SELECT DISTINCT virtualtransaction FROM pg_locks
      WHERE locktype = 'relation' AND granted AND relation = ANY ($1::oid[]) AND mode NOT IN ('AccessShareLock', 'RowShareLock')
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND pid IS DISTINCT FROM pg_backend_pid()) writing
JOIN pg_locks own USING (virtualtransaction)
WHERE own.locktype = 'transactionid' AND own.mode = 'ExclusiveLock' AND own.granted GROUP BY virtualtransaction";

/// How long to wait for open writers to finish.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits the time, and thereby the amount of WAL, that the check may take.
const SET_SCAN_LIMIT: &str = "SET statement_timeout = '120s'; SET client_encoding = 'SQL_ASCII'"; // the query returns no text
const RESET_SCAN_LIMIT: &str = "RESET statement_timeout; SET client_encoding = 'UTF8'";

/// The changes that an altered publication might have kept from the stream.
enum Excluded {
    Nothing,
    Rows,
    Updates,
}

/// Records the new publication definition, in the position row and in `accepted`, if the change
/// excluded nothing that the worker needs.
///
/// Fails with a transient error if the slot is in use, or if an earlier writer to the outbox is
/// still open, because its rows can be decoded only after it commits.
async fn accept_if_none_missed(
    client: &Client,
    config: &Config,
    accepted: &mut Descriptor,
    now: &Descriptor,
    needs_updates: bool,
) -> Result<Excluded> {
    match missed(client, config, accepted, now).await {
        Ok(Missed { updates: 1.., .. }) if needs_updates => return Ok(Excluded::Updates),
        Ok(Missed {
            has_unknown_table: true,
            ..
        }) => tracing::warn!(
            "could not determine whether the publication change excluded rows from the stream: the WAL contains inserts into a table that has since been dropped or renamed"
        ),
        Ok(Missed {
            rows: 0,
            open_writers: 0,
            ..
        }) => {
            accepted.publication = now.publication.clone();
            accepted.tables.extend(now.tables.clone()); // dropped tables stay until they are forgotten
            if position::accept_same_tables(client, &config.postgres.slot, accepted).await? {
                return Ok(Excluded::Nothing);
            }
            return Err(Error::transient(
                "the outbox tables changed while this worker was checking the WAL",
            ));
        }
        Ok(Missed { rows: 0, .. }) => {
            return Err(Error::transient(
                "the publication was changed, and a transaction that wrote to the outbox table before the change is still open",
            ));
        }
        Ok(Missed { rows, .. }) => tracing::warn!(
            rows,
            "the publication change excluded outbox rows from the replication stream"
        ),
        // Another worker has the slot.
        Err(e) if e.sqlstate() == Some(SqlState::OBJECT_IN_USE.code()) => return Err(e),
        Err(e) => tracing::warn!(
            "could not determine whether the publication change excluded rows from the stream: {}",
            e.line()
        ),
    }
    Ok(Excluded::Rows)
}

/// Returns whether the slot has rows without their updates, because the publication lacked those for a
/// time since it was `accepted`.
pub(crate) async fn has_excluded_updates(
    client: &Client,
    config: &Config,
    accepted: &Descriptor,
    now: &Descriptor,
) -> Result<bool> {
    let is_altered = accepted.publication != now.publication && !is_recreated(accepted, now);
    Ok(is_altered
        && accepted.has_updates()
        && updates::are_wanted(client, config).await?
        && missed(client, config, accepted, now).await?.updates > 0)
}

async fn missed(
    client: &Client,
    config: &Config,
    accepted: &Descriptor,
    now: &Descriptor,
) -> Result<Missed> {
    let (slot, publication) = (&config.postgres.slot, &config.postgres.publication);
    let tables = now.table_oids();
    let mut heaps = tables.clone();
    // A partition might have been detached since.
    for descriptor in [accepted, now] {
        heaps.extend(
            now.tables
                .keys()
                .flat_map(|table| descriptor.partitions_of(table))
                .map(|(oid, ..)| oid),
        );
    }
    let writers = wait_for_writers(client, &heaps).await?;
    let what = "inspect the WAL";
    // An asynchronous commit can be decoded only after the WAL is flushed.
    position::flush_wal(client, slot).await?;
    with_slot_copy(client, what, slot, |copy| async move {
        client.script(what, SET_SCAN_LIMIT).await?;
        let scanned = client
            .one(
                what,
                MISSED_SQL,
                &[slot, &copy, publication, &tables, &heaps, &writers],
            )
            .await;
        client.script(what, RESET_SCAN_LIMIT).await?;
        scanned
    })
    .await
}

/// Waits briefly for the outbox's current writers. Returns those that are still open, or are
/// committed but wait for synchronous replication.
///
/// They matter because their rows are decoded with the old catalogs, whenever they commit.
async fn wait_for_writers(client: &Client, heaps: &[u32]) -> Result<Vec<String>> {
    let writers = || async {
        client
            .rows::<String>("read pg_locks", WRITERS_SQL, &[&heaps])
            .await
    };
    let mut open = writers().await?;
    let waiting = Waiter::new(WRITERS_TIMEOUT);
    while !open.is_empty() && !waiting.has_timed_out() {
        sleep(Duration::from_millis(50)).await;
        let now = writers().await?;
        open.retain(|xid| now.contains(xid));
    }
    Ok(open)
}
