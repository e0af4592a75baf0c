//! Deletes the rows of one table or partition that are proven to be published, in small
//! transactions.
//!
//! One undeletable row must not block the others, so the batch size is halved after a failure and
//! doubled after a success. The extra work is proportional to the number of undeletable rows, not
//! to the size of the table.

use std::collections::BTreeMap;
use std::ops::Range;

use tokio::time::sleep;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::core::plural::counted;
use crate::error::Result;
use crate::outbox::prune::limits::{
    LOCKED, PAGES, PruneLimits, PruneReport, has_sqlstate, lock, on_pages,
};
use crate::outbox::prune::references::{References, referenced_by};
use crate::output::ProgressMeter;
use crate::postgres::sql_error;
use crate::state::heap::Heap;

/// After this many consecutive rejected deletes, the rest of the page range is left for the next
/// pass.
const REJECTIONS_MAX: u32 = 100;

/// `proven` is the condition for the rows that may be deleted.
pub(crate) async fn delete_rows(
    client: &mut Client,
    proven: &str,
    heap: &Heap,
    limits: &PruneLimits,
    report: &mut PruneReport,
) -> Result<()> {
    let references = References::to(client, heap).await?;
    if let Some(text) = references.undetectable() {
        report.left.push(format!(
            "{}: events might be {text}, and this role cannot read that table; GRANT SELECT on it so that prune can find the unreferenced events",
            heap.name
        ));
        return Ok(());
    }
    let mut progress = ProgressMeter::new(
        format!("pages of {} scanned", heap.name),
        Some(heap.pages.into()),
    );
    let mut starts: Vec<u32> = (0..heap.pages).step_by(PAGES as usize).collect();
    if references.has_self_reference() {
        starts.reverse();
    }
    let mut sweep = RowPruner::new(proven, heap, &references, limits);
    for (done, start) in (0..).zip(starts) {
        if report.rows >= limits.rows_max {
            break;
        }
        progress.update(done * u64::from(PAGES));
        let rows = sweep
            .scan(
                client,
                &(start..heap.pages.min(start.saturating_add(PAGES))),
            )
            .await?;
        let limit = usize::try_from(limits.rows_max - report.rows).unwrap_or(usize::MAX);
        if limits.dry_run {
            report.rows += rows.len().min(limit) as u64;
        } else {
            report.rows += sweep.delete_all(client, &rows, limit).await?;
        }
        if sweep.is_over {
            break;
        }
    }
    if limits.dry_run {
        let hidden = references.hidden();
        report.left.extend(
            hidden.map(|text| format!("{}: any events {text}; this role cannot read that table, so the dry run counts them as deletable", heap.name)),
        );
    }
    sweep.add_to(report);
    Ok(())
}

/// The result of an attempt to delete one batch of rows.
enum DeleteOutcome {
    Deleted(u64),
    /// At least one row could not be deleted, so none was.
    Rejected(String),
    Locked,
    /// The table was renamed, replaced, attached or detached.
    Changed,
}

struct RowPruner<'a> {
    proven: &'a str,
    heap: &'a Heap,
    references: &'a References,
    limits: &'a PruneLimits,
    /// The current batch size, in rows.
    size: usize,
    /// The number of rows kept, by reason.
    kept: BTreeMap<String, u64>,
    /// The number of rows kept because they are meant for later.
    delayed: u64,
    /// The reasons why some rows were not attempted.
    left: Vec<&'static str>,
    is_over: bool,
}

impl<'a> RowPruner<'a> {
    fn new(
        proven: &'a str,
        heap: &'a Heap,
        references: &'a References,
        limits: &'a PruneLimits,
    ) -> Self {
        let size = limits.batch_rows as usize;
        let kept = BTreeMap::new();
        let left = Vec::new();
        RowPruner {
            proven,
            heap,
            references,
            limits,
            size,
            kept,
            delayed: 0,
            left,
            is_over: false,
        }
    }

    /// Returns the ctids of the rows in `pages` that are proven to be published and that no
    /// readable foreign key references. A delayed row is always kept, because the ownership column
    /// does not prove that a poller has sent it.
    async fn scan(&mut self, client: &Client, pages: &Range<u32>) -> Result<Vec<String>> {
        let order = if self.references.has_self_reference() {
            "DESC"
        } else {
            "ASC"
        };
        let query = format!(
            "SELECT keeping, count(*), array_agg(place::text ORDER BY place {order}) FILTER (WHERE keeping IS NULL), is_delayed
             FROM (SELECT r.ctid AS place, {} AS keeping, {} AS is_delayed FROM ONLY {} r WHERE {} AND {}) rows
             GROUP BY keeping, is_delayed",
            self.references.referencing_key_sql(),
            self.heap.is_delayed(),
            self.heap.name,
            on_pages(pages),
            self.proven
        );
        let found = client.query(&query, &[]).await;
        let found =
            found.map_err(|e| sql_error(&format!("could not scan {}", self.heap.name), e))?;
        let mut rows = Vec::new();
        for group in found {
            match group.get::<_, Option<i32>>(0) {
                _ if group.get(3) => self.delayed += group.get::<_, i64>(1).unsigned_abs(),
                None => rows = group.get(2),
                Some(number) => {
                    let text = self.references.text(number.unsigned_abs() as usize);
                    self.keep(text.to_owned(), group.get::<_, i64>(1).unsigned_abs());
                }
            }
        }
        // Start at a random row, so that the same undeletable rows do not block every pass.
        if self.references.hidden().next().is_some() && !self.references.has_self_reference() {
            let start = fastrand::usize(..=rows.len());
            rows.rotate_left(start);
        }
        Ok(rows)
    }

    /// Deletes up to `limit` of the rows in batches, and returns how many were deleted.
    async fn delete_all(
        &mut self,
        client: &mut Client,
        rows: &[String],
        limit: usize,
    ) -> Result<u64> {
        let mut rest = rows;
        let mut all = 0;
        let mut refusals = 0;
        while !rest.is_empty() && all < limit as u64 {
            let size = self.size.min(rest.len()).min(limit - all as usize).max(1);
            let (batch, next) = rest.split_at(size);
            match self.delete(client, batch).await? {
                DeleteOutcome::Deleted(deleted) => {
                    if deleted < size as u64 {
                        self.count_survivors(client, batch).await?;
                    }
                    (rest, refusals) = (next, 0);
                    all += deleted;
                    self.size = (size * 2).min(self.limits.batch_rows as usize).max(1);
                    let share = deleted as f64 / f64::from(self.limits.batch_rows.max(1));
                    sleep(self.limits.pause.mul_f64(share)).await;
                }
                DeleteOutcome::Rejected(_) if size > 1 => self.size = size / 2,
                DeleteOutcome::Rejected(why) => {
                    self.keep(why, 1);
                    (rest, refusals) = (next, refusals + 1);
                    if refusals == REJECTIONS_MAX && !rest.is_empty() {
                        self.leave("some rows were not tried, because the server rejected too many consecutive deletes");
                        break;
                    }
                }
                DeleteOutcome::Locked => {
                    self.leave("some rows were locked by other sessions");
                    break;
                }
                DeleteOutcome::Changed => {
                    self.leave("the table was renamed, replaced, attached or detached while it was being pruned");
                    self.is_over = true;
                    break;
                }
            }
        }
        Ok(all)
    }

    async fn delete(&self, client: &mut Client, rows: &[String]) -> Result<DeleteOutcome> {
        match self.try_delete(client, rows).await {
            Ok(batch) => Ok(batch),
            Err(e) if has_sqlstate(&e, LOCKED) => Ok(DeleteOutcome::Locked),
            Err(e) => match rejection_reason(&e) {
                Some(why) => Ok(DeleteOutcome::Rejected(why)),
                None => Err(sql_error(
                    &format!("could not delete from {}", self.heap.name),
                    e,
                )),
            },
        }
    }

    async fn try_delete(
        &self,
        client: &mut Client,
        rows: &[String],
    ) -> Result<DeleteOutcome, tokio_postgres::Error> {
        let transaction = client.transaction().await?;
        if !lock(&transaction, self.heap, "ROW EXCLUSIVE").await? {
            return Ok(DeleteOutcome::Changed);
        }
        let before = self.references.changes(&transaction).await?;
        let delete = format!(
            "DELETE FROM ONLY {} r WHERE {}",
            self.heap.name,
            self.batch_condition()
        );
        let deleted = transaction.execute(&delete, &[&rows]).await?;
        let after = self.references.changes(&transaction).await?;
        if let Some(text) = self.references.triggered(&before, &after) {
            transaction.rollback().await?;
            return Ok(DeleteOutcome::Rejected(text.to_owned()));
        }
        transaction.commit().await?;
        Ok(DeleteOutcome::Deleted(deleted))
    }

    /// Returns the condition for a batch of ctids. It rechecks each row, because `VACUUM FULL` can
    /// move other rows to these ctids, and a row might have been referenced since the scan.
    fn batch_condition(&self) -> String {
        let proven = self.proven;
        let keeping = self.references.referencing_key_sql();
        let is_delayed = self.heap.is_delayed();
        format!(
            "r.ctid = ANY ($1::text[]::tid[]) AND {proven} AND NOT {is_delayed} AND {keeping} IS NULL"
        )
    }

    /// Counts the rows that survived a successful DELETE, which a trigger or rule can suppress
    /// without an error.
    async fn count_survivors(&mut self, client: &Client, rows: &[String]) -> Result<()> {
        let count = format!(
            "SELECT count(*) FROM ONLY {} r WHERE {}",
            self.heap.name,
            self.batch_condition()
        );
        let kept = client.query_one(&count, &[&rows]).await;
        let kept = kept.map_err(|e| {
            sql_error(
                &format!("could not count the rows of {}", self.heap.name),
                e,
            )
        })?;
        self.keep(
            "a trigger or rule suppresses the DELETE".to_owned(),
            kept.get::<_, i64>(0).unsigned_abs(),
        );
        Ok(())
    }

    fn keep(&mut self, why: String, rows: u64) {
        if rows > 0 {
            *self.kept.entry(why).or_default() += rows;
        }
    }

    fn leave(&mut self, why: &'static str) {
        if !self.left.contains(&why) {
            self.left.push(why);
        }
    }

    fn add_to(self, report: &mut PruneReport) {
        let name = &self.heap.name;
        if self.delayed > 0 {
            let why = "marked as delayed, and possibly not sent";
            let rows = counted(self.delayed, "event");
            report.left.push(format!("{name}: {rows}: {why}"));
            report.kept.insert(format!("{name}: {why}"));
        }
        for (why, rows) in self.kept {
            report.left.push(format!(
                "{name}: {}: {why}",
                counted(rows, "delivered event")
            ));
            report.kept.insert(format!("{name}: {why}"));
        }
        report
            .left
            .extend(self.left.iter().map(|why| format!("{name}: {why}")));
    }
}

/// Returns why the server rejected the deletion of a row, or `None` if the error is not specific to
/// a row.
fn rejection_reason(e: &tokio_postgres::Error) -> Option<String> {
    let error = e.as_db_error()?;
    let code = error.code();
    // Since PostgreSQL 18, RESTRICT has its own SQLSTATE.
    if *code == SqlState::FOREIGN_KEY_VIOLATION || *code == SqlState::RESTRICT_VIOLATION {
        let table = [error.schema(), error.table()]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(".");
        return Some(referenced_by(&table));
    }
    // Classes of the manual's appendix "PostgreSQL Error Codes": triggered action, data exception, integrity
    // constraint, triggered data change, external routine, PL/pgSQL.
    let is_of_row = ["09", "22", "23", "27", "38", "39", "P0"]
        .iter()
        .any(|class| code.code().starts_with(class));
    is_of_row.then(|| format!("{} (SQLSTATE {})", error.message(), code.code()))
}
