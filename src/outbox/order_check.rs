//! Checks that the stored events of each key can be read in their original order.

use tokio_postgres::Transaction;

use super::order::{EventOrder, ORDER_HINT, TransactionOrder};
use super::reading::{self, READ_TABLE, Scan, text};
use super::records::{Digest, digest_of};
use super::rows::StoredTable;
use crate::config::Config;
use crate::core::{plural::counted_as, quote};
use crate::error::{Error, Result};
use crate::output::note;
use crate::postgres::{self, CouldNot, Query};

/// SQL for the commit timestamp of row `r`, or NULL if the row was updated or is too old. A row
/// version that an update created keeps the `HEAP_UPDATED` bit in its header (`htup_details.h`).
const COMMIT_TIME_SQL: &str = "CASE WHEN (SELECT i.t_infomask & 8192 = 0
    FROM $SCHEMA.heap_page_items($SCHEMA.get_raw_page(r.tableoid::regclass::text, 'main', (r.ctid::text::point)[0]::bigint)) i
    WHERE i.lp = (r.ctid::text::point)[1]) THEN pg_xact_commit_timestamp(r.xmin)::text END";

/// The maximum number of keys that the error message lists.
const KEYS_SHOWN: usize = 5;

impl StoredTable {
    /// Sorts the events by their transactions wherever the columns leave their order open. Returns
    /// false, and changes nothing, if a reliable `order` column is configured.
    pub(crate) fn choose_order(&mut self, order: TransactionOrder) -> bool {
        self.order = match self.order_source {
            EventOrder::Configured { .. } => return false,
            // A row without a value is older than the column.
            EventOrder::Sequence(_) | EventOrder::Column(_) | EventOrder::PrimaryKey(_) => {
                let sort_keys = |column: &String| [format!("{column} IS NOT NULL"), column.clone()];
                self.order.iter().flat_map(sort_keys).collect()
            }
            _ => Vec::new(),
        };
        self.order.extend(order.sort_keys());
        self.order_source = EventOrder::Chosen(order);
        true
    }

    /// Checks that [`StoredTable::scan`] returns each key's events in order. Only rows that match
    /// `condition`, and whose [digest](crate::postgres::catalog::event::EventSql::digest) `is_wanted` accepts, are considered. The error lists keys
    /// that have several events in an unknown order.
    ///
    /// If one of those rows exceeds the sequence of an inferred order column, that column no longer
    /// orders this table.
    pub(crate) async fn check_order(
        &mut self,
        config: &Config,
        transaction: &Transaction<'_>,
        condition: &str,
        is_wanted: impl Fn(Digest) -> bool,
    ) -> Result<()> {
        match self
            .exceeds_sequence(transaction, condition, &is_wanted)
            .await?
        {
            Some(true) => self.ignore_sequence_column(),
            Some(false) => {}
            None => {
                if let Some(sequence) = self.sequence.take() {
                    note(&format!("note: {}", sequence.unreadable(&self.name)));
                }
            }
        }
        match &self.order_source {
            EventOrder::Configured { .. } | EventOrder::Chosen(TransactionOrder::TransactionId) => {
                Ok(())
            }
            // A transaction has no commit timestamp if it is very old, or if the setting was off.
            EventOrder::Chosen(TransactionOrder::CommitTime) => {
                let sort_key =
                    "pg_xact_commit_timestamp(r.xmin)::text || r.tableoid::text || r.ctid::text";
                self.check_sort_key(transaction, sort_key, condition, is_wanted)
                    .await
            }
            // Only a warning: the application may supply better values than the default.
            EventOrder::Unreliable(..) => {
                tracing::warn!("table {}: {}; {ORDER_HINT}", self.name, self.order_source);
                Ok(())
            }
            EventOrder::Sequence(_) | EventOrder::Column(_) | EventOrder::PrimaryKey(_) => {
                self.check_columns(transaction, condition, is_wanted).await
            }
            EventOrder::Unknown | EventOrder::ExceededSequence(_) => {
                self.check_sort_key(transaction, "NULL::text", condition, is_wanted)
                    .await
            }
            // Row headers need `pageinspect`, which is created in a second transaction that shares
            // the snapshot and is rolled back.
            EventOrder::CommitTimes => {
                let snapshot: String = transaction
                    .one(READ_TABLE, "SELECT pg_export_snapshot()", &[])
                    .await?;
                let mut session = postgres::connect(&config.postgres).await?;
                let inspection = session.client.transaction().await.could_not(READ_TABLE)?;
                let enter = format!(
                    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT '{snapshot}';
                     CREATE SCHEMA IF NOT EXISTS outbox_tailer; CREATE EXTENSION IF NOT EXISTS pageinspect SCHEMA outbox_tailer"
                );
                inspection
                    .script("inspect the row headers with pageinspect", &enter)
                    .await?;
                reading::disable_timeouts(&inspection).await?;
                let sql = "SELECT extnamespace::regnamespace::text FROM pg_extension WHERE extname = 'pageinspect'";
                let schema: String = inspection.one(READ_TABLE, sql, &[]).await?;
                let sort_key = COMMIT_TIME_SQL.replace("$SCHEMA", &schema);
                let checked = self.check_sort_key(&inspection, &sort_key, condition, is_wanted);
                reading::yield_to_migrations(transaction, checked).await
            }
        }
    }

    /// Returns whether one of the rows that [`StoredTable::check_order`] considers has a value above
    /// the sequence. Returns `None` if there is no sequence that the role may read.
    pub(crate) async fn exceeds_sequence(
        &self,
        transaction: &Transaction<'_>,
        condition: &str,
        is_wanted: impl Fn(Digest) -> bool,
    ) -> Result<Option<bool>> {
        let Some(sequence) = &self.sequence else {
            return Ok(None);
        };
        let Some(is_exceeded) = sequence.is_exceeded_sql(transaction).await? else {
            return Ok(None);
        };
        let StoredTable { from, id, .. } = self;
        let sql = format!(
            "SELECT {} FROM {from} WHERE {is_exceeded} AND ({condition}) AND {id} IS NOT NULL",
            self.standings.event.digest()
        );
        let mut rows = Scan::start(transaction, &sql).await?;
        while let Some(row) = rows.next().await? {
            if is_wanted(digest_of(&row, 0)) {
                return Ok(Some(true));
            }
        }
        Ok(Some(false))
    }

    /// Leaves only the order that an operator has chosen, if there is one.
    fn ignore_sequence_column(&mut self) {
        let Some(sequence) = self.sequence.take() else {
            return;
        };
        self.order.clear();
        if let EventOrder::Chosen(order) = self.order_source {
            self.order.extend(order.sort_keys());
            let (found, option) = (sequence.exceeded(), order.option());
            note(&format!(
                "table {}: {found}; {option} ignores that column",
                self.name
            ));
        } else {
            self.order_source = EventOrder::ExceededSequence(sequence);
        }
    }

    /// Checks the order by the values of the order columns.
    pub(crate) async fn check_columns(
        &self,
        transaction: &Transaction<'_>,
        condition: &str,
        is_wanted: impl Fn(Digest) -> bool,
    ) -> Result<()> {
        if self.has_unique_order(transaction).await? {
            return Ok(());
        }
        let columns = self.order.join(", ");
        let sort_key = format!("CASE WHEN num_nulls({columns}) = 0 THEN ROW({columns})::text END");
        self.check_sort_key(transaction, &sort_key, condition, is_wanted)
            .await
    }

    /// Returns whether an index guarantees that no two rows of a key have the same order value.
    pub(crate) async fn has_unique_order(&self, client: &impl Query) -> Result<bool> {
        let sql = "SELECT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = $1 AND i.indisunique AND i.indisvalid AND i.indpred IS NULL AND i.indexprs IS NULL
                     AND (SELECT bool_and(a.attnotnull AND a.attname::text = ANY ($2::text[])) FROM pg_attribute a
                          WHERE a.attrelid = i.indrelid AND a.attnum = ANY (i.indkey::int2[])))";
        let mut columns = self.order_source.columns().to_vec();
        columns.push(self.columns[self.key_at].name.clone());
        client.one(READ_TABLE, sql, &[&self.oid, &columns]).await
    }

    /// Fails if a key has several events and their values of the SQL expression `sort_key` are
    /// equal or NULL.
    async fn check_sort_key(
        &self,
        transaction: &Transaction<'_>,
        sort_key: &str,
        condition: &str,
        is_wanted: impl Fn(Digest) -> bool,
    ) -> Result<()> {
        let digest = self.standings.event.digest();
        let columns = format!("{}, {digest}, {sort_key}", text(&self.key));
        let condition = &format!("({condition}) AND {} IS NOT NULL", self.id);
        let mut rows = Scan::start(transaction, &self.in_order(&columns, condition)).await?;
        let mut previous = None::<(Vec<u8>, Option<String>)>;
        let mut is_counted = false;
        let mut keys = 0;
        let mut names = Vec::new();
        while let Some(row) = rows.next().await? {
            let Some(key) = reading::bytes(&row, 0).filter(|_| is_wanted(digest_of(&row, 1)))
            else {
                continue;
            };
            let value: Option<String> = row.get(2);
            match previous.filter(|(previous, _)| previous == key) {
                None => is_counted = false,
                Some((_, before))
                    if !is_counted && (before.is_none() || value.is_none() || before == value) =>
                {
                    is_counted = true;
                    keys += 1;
                    names.push(quote::value(&String::from_utf8_lossy(key)));
                    names.truncate(KEYS_SHOWN);
                }
                Some(_) => {}
            }
            previous = Some((key.to_vec(), value));
        }
        if keys == 0 {
            return Ok(());
        }
        let more = if keys > KEYS_SHOWN { ", ..." } else { "" };
        let keys = counted_as(keys, "key has", "keys have");
        let mut detail = format!(
            "{keys} several events to publish ({}{more})",
            names.join(", ")
        );
        let mut caution = None;
        if let EventOrder::ExceededSequence(sequence) = &self.order_source {
            detail += &format!(", and {}", sequence.exceeded());
            caution = Some(sequence.caution());
        }
        Err(Error::usage(format!(
            "could not determine the order of each key's events in table {}",
            self.name
        ))
        .because(detail)
        .with_hint(ORDER_HINT)
        .with_steps(caution))
    }
}
