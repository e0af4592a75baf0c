//! Prunes one table or partition: drops it as a whole, or deletes its rows in small transactions.
//!
//! One undeletable row must not block the others, so the batch size is halved after a failure and
//! doubled after a success. The extra work is proportional to the number of undeletable rows, not
//! to the size of the table.

use std::collections::BTreeMap;
use std::ops::Range;

use tokio::time::{Instant, sleep};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Row, Transaction};

use super::floors::Floors;
use super::limits::{PruneLimits, PruneReport, page_ranges};
use super::rules::{TableRules, keep_reason};
use crate::config::qualified;
use crate::core::plural::counted;
use crate::error::Result;
use crate::postgres::page_ranges::{IN_PAGES, bounds};
use crate::postgres::repeated::RepeatedStatement;
use crate::postgres::xid::{FullXid, full_xid};
use crate::postgres::{CouldNot, Query, SqlResult, apply, from_row};
use crate::state::rows::acknowledged::Heap;
use crate::state::rows::condition::Condition;
use crate::state::rows::deletes::record_pruning;
use crate::state::rows::pruning::KeepReason;
use crate::state::undelivered::not_streamed::released::{self, ReleasedRows};

/// The lock timeout for dropping a partition. It is short because writers queue behind the lock
/// request on the parent table.
const PARTITION_LOCK_TIMEOUT: &str = "300ms";
const PARTITION_TRIES: u32 = 5;
/// The timeout for scanning a locked partition, which blocks its writers. After a timeout, its rows
/// are deleted in batches instead.
const PARTITION_SCAN_TIMEOUT: &str = "10s";
/// The timeout for DETACH PARTITION, which blocks all partitions while the server checks foreign
/// keys that reference this one.
const DETACH_TIMEOUT: &str = "1s";

/// After this many consecutive rejected deletes, the rest of the page range is left for the next
/// pass.
const REJECTIONS_MAX: u32 = 100;

/// The SQLSTATEs that mean that another session holds a conflicting lock.
const LOCKED: &[SqlState] = &[
    SqlState::LOCK_NOT_AVAILABLE,
    SqlState::T_R_DEADLOCK_DETECTED,
];

/// Errors after which a partition is kept instead of dropped: a timeout, another owner, or
/// dependent objects or rows.
const UNDROPPABLE: &[SqlState] = &[
    SqlState::QUERY_CANCELED,
    SqlState::INSUFFICIENT_PRIVILEGE,
    SqlState::DEPENDENT_OBJECTS_STILL_EXIST,
    SqlState::FOREIGN_KEY_VIOLATION,
];

pub(super) async fn prune(
    client: &mut Client,
    slot: &str,
    rules: &TableRules<'_>,
    heap: &Heap,
    limits: &PruneLimits,
    floors: &mut Floors,
    report: &mut PruneReport,
) -> Result<()> {
    let name = &heap.name;
    let proven = &rules.deletable();
    if rules.blocks.is_empty() && heap.is_partition() && is_expired(client, heap, limits).await? {
        let references = References::to(client, heap).await?;
        for tries in 1.. {
            let began = Instant::now();
            match drop_partition(client, rules, heap, &references, limits).await {
                Err(e) if has_sqlstate(&e, LOCKED) => sleep(limits.pause).await,
                Err(e) if has_sqlstate(&e, UNDROPPABLE) => break,
                dropped => {
                    let Some(rows) = dropped.could_not(&format!("drop partition {name}"))? else {
                        report.scan_time += began.elapsed();
                        break;
                    };
                    report.rows += rows;
                    report.partitions.push(name.clone());
                    return Ok(());
                }
            }
            if tries == PARTITION_TRIES {
                report.leave(
                    name,
                    "the partition is locked by another session and could not be dropped",
                );
                return Ok(());
            }
        }
    }
    let references = References::to(client, heap).await?;
    if let Some(text) = references.undetectable() {
        report.leave(name, format!("events might be {text}, and this role cannot read that table; GRANT SELECT on it so that prune can find the unreferenced events"));
        return Ok(());
    }
    let source = RowSource::of(client, rules, heap).await?;
    let mut released = rules.released();
    if released.is_some() && source.rejects_returning(client).await? {
        released = None;
    }
    let mut pruner = RowPruner {
        source,
        released,
        client,
        slot,
        proven,
        heap,
        references,
        limits,
        size: limits.batch_rows as usize,
        kept: BTreeMap::new(),
        is_changed: false,
    };
    let mut scan = pruner.scan_statement(&rules.old_events(), &rules.reason());
    let mut delete = pruner.delete_statement();
    let floors = floors.of(heap.oid, heap.filenode);
    let mut pages = page_ranges(heap);
    let is_backward = pruner.references.has_self_reference();
    while report.rows < limits.rows_max
        && !pruner.is_changed
        && let Some(range) = if is_backward {
            pages.next_back()
        } else {
            pages.next()
        }
    {
        let first_page = range.start;
        if !floors.can_have_older(first_page, report.xid) {
            continue;
        }
        let began = Instant::now();
        let RangeScan { rows, floor } = pruner.scan(&mut scan, range).await?;
        report.scan_time += began.elapsed();
        let limit = limits.rows_max - report.rows;
        if limits.dry_run {
            report.rows += limit.min(rows.len() as u64);
            continue;
        }
        let deleted = pruner.delete_all(&mut delete, &rows, limit).await?;
        report.rows += deleted;
        // After a locked or rejected row, the range keeps its old floor and is scanned again.
        if deleted == rows.len() as u64 {
            floors.set(first_page, floor);
        }
    }
    report.is_provisional |= heap.is_rewritten(&*pruner.client).await?;
    for text in pruner.references.hidden().filter(|_| limits.dry_run) {
        report.leave(name, format!("any events {text}; this role cannot read that table, so the dry run counts them as deletable"));
    }
    for ((reason, why), rows) in pruner.kept.into_iter().filter(|(_, rows)| *rows > 0) {
        report.count_kept(reason, rows);
        let (noun, is_logged) = match reason {
            _ if !rules.blocks.is_empty() => continue,
            KeepReason::Referenced | KeepReason::Rejected | KeepReason::Locked => {
                ("delivered event", true)
            }
            KeepReason::Delayed
            | KeepReason::Incomparable
            | KeepReason::Partition
            | KeepReason::RowFilter => ("event", true),
            _ => ("event", false),
        };
        report.leave(name, format!("{}: {why}", counted(rows, noun)));
        if is_logged {
            report.warnings.insert(format!("{name}: {why}"));
        }
    }
    if pruner.is_changed {
        report.leave(name, CHANGED);
    }
    Ok(())
}

/// Returns whether a partition's time range ended before the retention period began, so that it
/// receives no more rows. One extra day allows for writers in other time zones.
async fn is_expired(client: &Client, heap: &Heap, limits: &PruneLimits) -> Result<bool> {
    let sql = "SELECT coalesce(CASE WHEN a.atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype)
                 THEN (regexp_match(pg_get_expr(c.relpartbound, c.oid), 'TO \\(''([^'']+)'''))[1]::timestamptz
                        < now() - make_interval(days => 1, secs => $2) END, false)
               FROM pg_class c JOIN pg_inherits i ON i.inhrelid = c.oid
               JOIN pg_partitioned_table p ON p.partrelid = i.inhparent AND p.partstrat = 'r'
               JOIN pg_attribute a ON a.attrelid = p.partrelid AND a.attnum = p.partattrs[0]
               WHERE c.oid = $1";
    let found = client
        .optional(
            "read the partition's bounds",
            sql,
            &[&heap.oid, &limits.retention.as_secs_f64()],
        )
        .await?;
    Ok(found == Some(true))
}

/// Returns the number of rows that were dropped, or `None` if the partition must be kept.
async fn drop_partition(
    client: &mut Client,
    rules: &TableRules<'_>,
    heap: &Heap,
    references: &References,
    limits: &PruneLimits,
) -> SqlResult<Option<u64>> {
    let (name, proven) = (&heap.name, rules.deletable());
    let scan = format!(
        "SELECT count(*), coalesce(bool_and({proven} AND NOT {} AND ({}) IS NULL), true) FROM ONLY {name} r",
        heap.is_delayed,
        references.referencing_key_sql(),
    );
    let droppable = |row: Row| {
        let (rows, are_proven): (i64, bool) = (row.get(0), row.get(1));
        Some(rows as u64).filter(|&rows| are_proven && rows <= limits.rows_max)
    };
    // Check without a lock first: most partitions that must be kept contain a row that will never
    // be proven.
    let rows = droppable(client.query_one(&scan, &[]).await?);
    if rows.is_none() || limits.dry_run {
        return Ok(rows);
    }
    let transaction = client.transaction().await?;
    let timeouts = format!(
        "SET LOCAL lock_timeout = '{PARTITION_LOCK_TIMEOUT}'; SET LOCAL statement_timeout = '{PARTITION_SCAN_TIMEOUT}'"
    );
    transaction.batch_execute(&timeouts).await?;
    // The SHARE lock blocks writers until the transaction ends.
    if !lock(&transaction, name, heap, "SHARE").await? {
        return Ok(None);
    }
    let Some(rows) = droppable(transaction.query_one(&scan, &[]).await?) else {
        return Ok(None);
    };
    if let Some(released) = rules.released() {
        let delete = released.delete_for_rows_sql(&format!("ONLY {name} r"));
        transaction.execute(&delete, &[]).await?;
    }
    let parent = lock_parent(&transaction, heap).await?;
    // Foreign keys that reference the partition would block DROP TABLE. Detaching removes them,
    // provided that no row is referenced.
    if !references.0.is_empty() {
        let detach = format!(
            "SET LOCAL statement_timeout = '{DETACH_TIMEOUT}'; ALTER TABLE {parent} DETACH PARTITION {name}"
        );
        transaction.batch_execute(&detach).await?;
    }
    transaction
        .batch_execute(&format!("DROP TABLE {name}"))
        .await?;
    transaction.commit().await?;
    Ok(Some(rows))
}

/// Locks the parent of a partition that this transaction has locked, and returns its name. Fails rather than
/// let another session find a deadlock.
///
/// A migration or a writer locks the parent first, and can then wait for the partition. If one waits already,
/// this does not wait. One that comes later checks for a deadlock only after `deadlock_timeout`, by default
/// 1 s, and the lock timeout has ended this transaction by then.
///
/// The parent cannot be locked before the scan. An exclusive lock would block all writers meanwhile. A weaker one
/// must be upgraded, and PostgreSQL then aborts at once any transaction that reads the table and then alters it.
async fn lock_parent(transaction: &Transaction<'_>, heap: &Heap) -> SqlResult<String> {
    let sql = "SELECT inhparent::regclass::text, EXISTS (SELECT FROM pg_locks WHERE relation = inhrelid AND NOT granted)
               FROM pg_inherits WHERE inhrelid = $1";
    let row = transaction.query_one(sql, &[&heap.oid]).await?;
    let (parent, is_awaited): (String, bool) = (row.get(0), row.get(1));
    let no_wait = if is_awaited { "NOWAIT" } else { "" };
    let lock = format!("LOCK TABLE ONLY {parent} IN ACCESS EXCLUSIVE MODE {no_wait}");
    transaction.batch_execute(&lock).await?;
    Ok(parent)
}

const CHANGED: &str =
    "the table was renamed, replaced, attached or detached while it was being pruned";

/// The result of an attempt to delete one batch of rows.
enum DeleteOutcome {
    Deleted(u64),
    /// At least one row could not be deleted, so none was.
    Rejected(String),
    /// The rest of the page range is left for the next pass.
    Stopped(KeepReason, &'static str),
    /// See [`CHANGED`].
    Changed,
}

/// The result of scanning one page range.
struct RangeScan {
    /// The ctids of the rows to delete.
    rows: Vec<String>,
    /// The range's [floor](super::floors) once they are all deleted.
    floor: FullXid,
}

/// How statements reach the rows of a heap.
struct RowSource {
    relation: String,
    /// The FROM clause, with the alias `r`, and the start of a WHERE clause.
    from_where: String,
}

impl RowSource {
    /// A partition does not inherit the privileges on its table. Without its own, its rows are
    /// reached through the table, and its constraint lets the planner exclude the other partitions.
    async fn of(client: &Client, rules: &TableRules<'_>, heap: &Heap) -> Result<Self> {
        let sql = "SELECT coalesce(pg_get_partition_constraintdef(oid), 'true') FROM pg_class
                   WHERE oid = $1 AND relispartition AND NOT (has_schema_privilege(relnamespace, 'USAGE')
                     AND has_table_privilege(oid, 'SELECT') AND has_table_privilege(oid, 'DELETE'))";
        let constraint: Option<String> = client
            .optional("read the role's privileges", sql, &[&heap.oid])
            .await?;
        let (table, Heap { name, oid, .. }) = (qualified(rules.table), heap);
        Ok(match constraint {
            Some(constraint) => RowSource {
                from_where: format!(
                    "FROM {table} r WHERE r.tableoid = {oid}::oid AND {constraint}"
                ),
                relation: table,
            },
            None => RowSource {
                from_where: format!("FROM ONLY {name} r WHERE true"),
                relation: name.clone(),
            },
        })
    }

    /// Returns whether a rule replaces deletes from the relation (PostgreSQL manual, "CREATE RULE").
    async fn rejects_returning(&self, client: &Client) -> Result<bool> {
        let sql = "SELECT EXISTS (SELECT FROM pg_rewrite WHERE ev_class = to_regclass($1) AND ev_type = '4' AND is_instead)";
        let what = "read the rules of the outbox table";
        client.one(what, sql, &[&self.relation]).await
    }
}

struct RowPruner<'a> {
    client: &'a mut Client,
    source: RowSource,
    /// The entries that are deleted together with their rows. They stay if a DELETE cannot return its rows.
    released: Option<&'a ReleasedRows>,
    /// The slot that records each batch before it is deleted.
    slot: &'a str,
    /// See [`TableRules::deletable`].
    proven: &'a Condition,
    heap: &'a Heap,
    references: References,
    limits: &'a PruneLimits,
    /// The current batch size, in rows.
    size: usize,
    /// The number of rows kept, by reason and its description.
    kept: BTreeMap<(KeepReason, String), u64>,
    /// See [`CHANGED`].
    is_changed: bool,
}

impl RowPruner<'_> {
    /// Returns the statement of [`Self::scan`], for the SQL of [`TableRules::old_events`] and [`TableRules::reason`].
    fn scan_statement(&self, old_events: &Condition, reason: &str) -> RepeatedStatement {
        let is_backward = self.references.has_self_reference();
        let order = if is_backward { "DESC" } else { "ASC" };
        // `facts` is NULL unless the row is an old event. OFFSET keeps the planner from evaluating
        // it once for each use.
        let sql = format!(
            "SELECT facts IS NOT NULL AS is_old, facts[1] AS reason, facts[2] AS referenced_by, facts[3] = 1 AS is_delayed, count, oldest,
                    ARRAY(SELECT p.place::text FROM unnest(places) p (place) ORDER BY p.place {order}) AS places
             FROM (SELECT facts, count(*), min(xid) AS oldest, array_agg(place) FILTER (WHERE facts = '{{NULL,NULL,0}}') AS places
                   FROM (SELECT r.ctid AS place, {} AS xid, CASE WHEN {old_events} THEN ARRAY[{reason}, {}, {}::integer] END AS facts
                         {} AND {IN_PAGES} OFFSET 0) rows
                   GROUP BY facts) groups",
            full_xid("r.xmin"),
            self.references.referencing_key_sql(),
            self.heap.is_delayed,
            self.source.from_where,
        );
        RepeatedStatement::new(sql)
    }

    /// Returns the statement of [`Self::delete`]. Only its result shows which rows a trigger has kept.
    fn delete_statement(&self) -> RepeatedStatement {
        let returning = self
            .released
            .map(|it| format!(" RETURNING {}", it.of_row()));
        let (rows, returning) = (self.batch_sql(), returning.unwrap_or_default());
        RepeatedStatement::new(format!("DELETE {rows}{returning}"))
    }

    /// Returns the FROM and WHERE clauses for the rows of batch `$1` that may be deleted. Each row is
    /// checked again, because `VACUUM FULL` can move other rows to these ctids, and a row might have
    /// been referenced since the scan.
    fn batch_sql(&self) -> String {
        format!(
            "{} AND r.ctid = ANY ($1::text[]::tid[]) AND {} AND NOT {} AND {} IS NULL",
            self.source.from_where,
            self.proven,
            self.heap.is_delayed,
            self.references.referencing_key_sql()
        )
    }

    /// Finds the rows in `pages` that are proven to be published and that no
    /// readable foreign key references. A delayed row is always kept, because the ownership column
    /// does not prove that a poller has sent it.
    async fn scan(&mut self, scan: &mut RepeatedStatement, pages: Range<u32>) -> Result<RangeScan> {
        let what = &format!("scan {}", self.heap.name);
        let transaction = self.client.transaction().await.could_not(what)?;
        // The `xmin` of this snapshot is at most that of the scan's. A parallel scan would read the
        // whole heap.
        let prepare = "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint,
                              set_config('max_parallel_workers_per_gather', '0', true)";
        let mut floor: FullXid = transaction.one(what, prepare, &[]).await?;
        let [start, end] = bounds(pages);
        let groups = scan.query(&transaction, &[&start, &end]).await;
        let groups = groups.could_not(what)?;
        transaction.commit().await.could_not(what)?;
        let mut rows = Vec::new();
        for group in groups {
            if group.get("is_old") {
                let Some((reason, why)) = self.reason_to_keep(&group) else {
                    rows = group.get("places");
                    continue;
                };
                self.keep(reason, why, i64::unsigned_abs(group.get("count")));
            }
            floor = floor.min(group.get("oldest"));
        }
        // Start at a random row, so that the same undeletable rows do not block every pass.
        if self.references.hidden().next().is_some() && !self.references.has_self_reference() {
            let start = fastrand::usize(..=rows.len());
            rows.rotate_left(start);
        }
        Ok(RangeScan { rows, floor })
    }

    /// Returns why a group of old events is kept, with a description.
    fn reason_to_keep(&self, group: &Row) -> Option<(KeepReason, String)> {
        let delayed = bool::then_some(group.get("is_delayed"), KeepReason::Delayed);
        if let Some(reason) = delayed.or(keep_reason(group, "reason")) {
            return Some((reason, reason.describe().to_string()));
        }
        let at = group.get::<_, Option<i32>>("referenced_by")?;
        let why = self.references.0[at as usize].text.clone();
        Some((KeepReason::Referenced, why))
    }

    /// Deletes up to `limit` of the rows in batches, and returns how many were deleted.
    async fn delete_all(
        &mut self,
        delete: &mut RepeatedStatement,
        mut rest: &[String],
        limit: u64,
    ) -> Result<u64> {
        let PruneLimits {
            batch_rows, pause, ..
        } = *self.limits;
        let name = &self.heap.name;
        let mut all = 0;
        let mut rejections = 0;
        while !rest.is_empty() && all < limit {
            let size = self.size.min(rest.len()).min((limit - all) as usize);
            let (batch, next) = rest.split_at(size);
            let outcome = if rejections == REJECTIONS_MAX {
                DeleteOutcome::Stopped(
                    KeepReason::Rejected,
                    "not tried, because the server rejected too many consecutive deletes",
                )
            } else {
                record_pruning(&*self.client, self.slot, self.heap.oid, size as i64).await?;
                self.delete(delete, batch)
                    .await
                    .or_else(outcome_of)
                    .could_not(&format!("delete from {name}"))?
            };
            match outcome {
                DeleteOutcome::Deleted(deleted) => {
                    // A trigger or rule can suppress a DELETE without an error.
                    if deleted < size as u64 {
                        let sql = format!("SELECT count(*) {}", self.batch_sql());
                        let kept = self
                            .client
                            .one(&format!("count the rows of {name}"), &sql, &[&batch])
                            .await?;
                        let why = "a trigger or rule suppresses the DELETE".into();
                        self.keep(KeepReason::Rejected, why, kept);
                    }
                    (rest, rejections) = (next, 0);
                    all += deleted;
                    self.size = (size * 2).min(batch_rows as usize);
                    sleep(pause.mul_f64(deleted as f64 / f64::from(batch_rows))).await;
                }
                DeleteOutcome::Rejected(_) if size > 1 => self.size = size / 2,
                DeleteOutcome::Rejected(why) => {
                    self.keep(KeepReason::Rejected, why, 1);
                    (rest, rejections) = (next, rejections + 1);
                }
                DeleteOutcome::Stopped(reason, why) => {
                    self.keep(reason, why.into(), rest.len() as u64);
                    break;
                }
                DeleteOutcome::Changed => {
                    self.is_changed = true;
                    break;
                }
            }
        }
        Ok(all)
    }

    async fn delete(
        &mut self,
        delete: &mut RepeatedStatement,
        rows: &[String],
    ) -> SqlResult<DeleteOutcome> {
        let transaction = self.client.transaction().await?;
        if !lock(
            &transaction,
            &self.source.relation,
            self.heap,
            "ROW EXCLUSIVE",
        )
        .await?
        {
            return Ok(DeleteOutcome::Changed);
        }
        let before = self.references.changes(&transaction).await?;
        let deleted = if self.released.is_some() {
            let deleted = delete.query(&transaction, &[&rows]).await?;
            let entries = deleted.iter().flat_map(|row| row.get::<_, Vec<String>>(0));
            released::delete(&transaction, &Vec::from_iter(entries)).await?;
            deleted.len() as u64
        } else {
            delete.execute(&transaction, &[&rows]).await?
        };
        let after = self.references.changes(&transaction).await?;
        if let Some(((text, _), _)) = before
            .into_iter()
            .zip(after)
            .find(|(before, after)| before != after)
        {
            transaction.rollback().await?;
            return Ok(DeleteOutcome::Rejected(text.into()));
        }
        transaction.commit().await?;
        Ok(DeleteOutcome::Deleted(deleted))
    }

    fn keep(&mut self, reason: KeepReason, why: String, rows: u64) {
        *self.kept.entry((reason, why)).or_default() += rows;
    }
}

/// Returns the outcome of a failed DELETE, or the error if it is not specific to a row or a lock.
fn outcome_of(e: tokio_postgres::Error) -> SqlResult<DeleteOutcome> {
    let Some(error) = e.as_db_error() else {
        return Err(e);
    };
    let code = error.code().code();
    if has_sqlstate(&e, LOCKED) {
        return Ok(DeleteOutcome::Stopped(
            KeepReason::Locked,
            "some rows were locked by other sessions",
        ));
    }
    // Since PostgreSQL 18, RESTRICT has its own SQLSTATE.
    if has_sqlstate(
        &e,
        &[
            SqlState::FOREIGN_KEY_VIOLATION,
            SqlState::RESTRICT_VIOLATION,
        ],
    ) {
        let table = Vec::from_iter(error.schema().into_iter().chain(error.table())).join(".");
        return Ok(DeleteOutcome::Rejected(format!(
            "referenced by table {table}"
        )));
    }
    // Classes of the manual's appendix "PostgreSQL Error Codes": triggered action, data exception, integrity
    // constraint, triggered data change, external routine, PL/pgSQL.
    match code.get(..2) {
        Some("09" | "22" | "23" | "27" | "38" | "39" | "P0") => Ok(DeleteOutcome::Rejected(
            format!("{} (SQLSTATE {code})", error.message()),
        )),
        _ => Err(e),
    }
}

/// Locks a relation by name. Returns `false` if the heap's name now refers to another relation, or
/// the heap was attached or detached.
async fn lock(
    transaction: &Transaction<'_>,
    relation: &str,
    heap: &Heap,
    mode: &str,
) -> SqlResult<bool> {
    transaction
        .batch_execute(&format!("LOCK TABLE ONLY {relation} IN {mode} MODE"))
        .await?;
    let same = "SELECT EXISTS (SELECT FROM pg_class WHERE oid = $1 AND oid = to_regclass($2) AND relispartition = $3)";
    Ok(transaction
        .query_one(same, &[&heap.oid, &heap.name, &heap.is_partition()])
        .await?
        .get(0))
}

fn has_sqlstate(e: &tokio_postgres::Error, codes: &[SqlState]) -> bool {
    e.code().is_some_and(|code| codes.contains(code))
}

/// Foreign keys that reference outbox rows.
///
/// A referenced row is never pruned, because actions such as `ON DELETE CASCADE` would change the
/// application's rows. If this role can read the referencing table, a condition excludes referenced
/// rows. Otherwise the DELETE itself reveals them: it fails for a key without an action, and for a
/// key with one, the transaction's statistics show the changed rows and the transaction is rolled
/// back.
struct References(Vec<Reference>);

#[apply(from_row)]
struct Reference {
    /// The description of this foreign key in reports.
    text: String,
    /// The SQL condition that this key references row `r`. `None` if only a DELETE can reveal that.
    condition: Option<String>,
    /// Whether deleting a referenced row changes the referencing rows instead of failing.
    has_action: bool,
    /// Whether the key references the outbox table from the outbox table itself.
    is_self_reference: bool,
    /// The OIDs of the referencing table and its partitions.
    tables: Vec<u32>,
    /// Whether the server counts changed rows (`track_counts`).
    is_counted: bool,
}

impl References {
    /// Reads the foreign keys that reference a table or partition, including those that a partition
    /// inherits.
    async fn to(client: &Client, heap: &Heap) -> Result<Self> {
        // Without an ON DELETE action, outbox rows that reference each other can be deleted together.
        let sql = "SELECT format('referenced by table %s.%s%s', n.nspname, t.relname, CASE c.confdeltype
                            WHEN 'c' THEN ', whose rows would be deleted too (ON DELETE CASCADE)'
                            WHEN 'n' THEN ', whose rows would be updated (ON DELETE SET NULL)'
                            WHEN 'd' THEN ', whose rows would be updated (ON DELETE SET DEFAULT)' END) AS text,
                          CASE WHEN CASE WHEN is_self_reference THEN has_action
                            ELSE has_schema_privilege(n.oid, 'USAGE') AND NOT row_security_active(c.conrelid)
                              AND (SELECT bool_and(has_column_privilege(c.conrelid, k, 'SELECT')) FROM unnest(c.conkey) k) END
                          THEN (SELECT format('EXISTS (SELECT FROM %s %I.%I f WHERE %s)',
                                    CASE WHEN t.relkind = 'p' THEN '' ELSE 'ONLY' END, n.nspname, t.relname,
                                    string_agg(format('f.%I = r.%I', f.attname, p.attname), ' AND '))
                           FROM unnest(c.conkey, c.confkey) k(own, other)
                           JOIN pg_attribute f ON f.attrelid = c.conrelid AND f.attnum = k.own
                           JOIN pg_attribute p ON p.attrelid = c.confrelid AND p.attnum = k.other) END AS condition,
                          has_action, is_self_reference,
                          ARRAY(SELECT c.conrelid UNION SELECT relid::oid FROM pg_partition_tree(c.conrelid)) AS tables,
                          current_setting('track_counts')::boolean AS is_counted
                   FROM pg_constraint c JOIN pg_class t ON t.oid = c.conrelid JOIN pg_namespace n ON n.oid = t.relnamespace,
                        LATERAL (SELECT c.confdeltype NOT IN ('a', 'r') AS has_action, c.conrelid IN ($1, $2) AS is_self_reference) kind
                   WHERE c.contype = 'f' AND c.confrelid = $1 -- and not once more for a partition that refers to it
                     AND NOT EXISTS (SELECT FROM pg_constraint p WHERE p.oid = c.conparentid AND p.confrelid = c.confrelid)
                   ORDER BY NOT has_action, 1";
        let what = "read the foreign keys that reference the outbox table";
        client
            .rows(what, sql, &[&heap.oid, &heap.root])
            .await
            .map(References)
    }

    /// Returns whether outbox rows reference each other. They usually reference older rows, so
    /// newer rows must be deleted first.
    fn has_self_reference(&self) -> bool {
        self.0.iter().any(|reference| reference.is_self_reference)
    }

    /// Returns an SQL expression for the index of the first foreign key that references row `r`. It
    /// is NULL if no readable key does.
    fn referencing_key_sql(&self) -> String {
        let cases =
            self.0.iter().enumerate().filter_map(|(at, key)| {
                Some(format!(" WHEN {} THEN {at}", key.condition.as_ref()?))
            });
        match &*String::from_iter(cases) {
            "" => "NULL::int".into(),
            cases => format!("CASE{cases} END"),
        }
    }

    /// Returns the descriptions of foreign keys from tables that this role cannot read.
    fn hidden(&self) -> impl Iterator<Item = &String> {
        let hidden = self
            .0
            .iter()
            .filter(|key| key.condition.is_none() && !key.is_self_reference);
        hidden.map(|key| &key.text)
    }

    /// Returns a foreign key whose action cannot be detected, because its table is unreadable and
    /// `track_counts` is off. If there is one, no row may be deleted.
    fn undetectable(&self) -> Option<&str> {
        Some(&self.hidden_with_action().find(|key| !key.is_counted)?.text)
    }

    fn hidden_with_action(&self) -> impl Iterator<Item = &Reference> {
        self.0
            .iter()
            .filter(|key| key.condition.is_none() && key.has_action)
    }

    /// Returns the description of each unreadable foreign key that has an action, and how many rows
    /// this session has changed in its tables. The counts can include earlier transactions, so only
    /// differences are meaningful.
    async fn changes(&self, transaction: &Transaction<'_>) -> SqlResult<Vec<(&str, i64)>> {
        let sql = "SELECT coalesce(sum(pg_stat_get_xact_tuples_deleted(t) + pg_stat_get_xact_tuples_updated(t)), 0)::bigint
                   FROM unnest($1::oid[]) t";
        let mut changes = Vec::new();
        for key in self.hidden_with_action() {
            changes.push((
                &*key.text,
                transaction.query_one(sql, &[&key.tables]).await?.get(0),
            ));
        }
        Ok(changes)
    }
}
