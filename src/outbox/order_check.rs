//! Checks that the stored events of each key can be read in their original order.

use std::pin::pin;

use tokio_postgres::{GenericClient, Transaction};

use crate::config::Config;
use crate::core::plural::counted_as;
use crate::core::{Diagnostic, quote};
use crate::error::{Error, Result};
use crate::outbox::digest::{Digest, digest_of};
use crate::outbox::order::{EventOrder, ORDER_HINT};
use crate::outbox::reading::{next, rows, text, unreadable};
use crate::outbox::rows::StoredTable;
use crate::postgres::{self, sql_error};

/// SQL for the commit timestamp of row `r`, or NULL if the row was updated or is too old. A row
/// version that an update created keeps the `HEAP_UPDATED` bit in its header (`htup_details.h`).
const COMMIT_TIME_SQL: &str = "CASE WHEN (SELECT i.t_infomask & 8192 = 0
    FROM $SCHEMA.heap_page_items($SCHEMA.get_raw_page(r.tableoid::regclass::text, 'main', (r.ctid::text::point)[0]::bigint)) i
    WHERE i.lp = (r.ctid::text::point)[1]) THEN pg_xact_commit_timestamp(r.xmin)::text END";

/// The maximum number of keys that the error message lists.
const KEYS_SHOWN: usize = 5;

impl StoredTable {
    /// Checks that [`StoredTable::select`] returns each key's events in order. Only rows that match
    /// `condition`, and whose [digest](crate::postgres::catalog::event::EventSql::digest) `is_wanted` accepts, are considered. The error lists keys
    /// that have several events in an unknown order.
    pub(crate) async fn check_order(
        &self,
        config: &Config,
        transaction: &Transaction<'_>,
        condition: &str,
        is_wanted: impl Fn(Digest) -> bool,
    ) -> Result<()> {
        let sort_key = match &self.order_source {
            EventOrder::Configured { .. } => return Ok(()),
            // Only a warning: the application may supply better values than the default.
            EventOrder::Unreliable(..) => {
                tracing::warn!("table {}: {}", self.name, self.order_source);
                return Ok(());
            }
            EventOrder::Column(_) | EventOrder::PrimaryKey(_) => {
                return self.check_columns(transaction, condition, is_wanted).await;
            }
            EventOrder::Unknown => "NULL::text",
            EventOrder::CommitTimes => {
                return self
                    .check_times(config, transaction, condition, is_wanted)
                    .await;
            }
        };
        self.check_sort_key(transaction, sort_key, condition, is_wanted)
            .await
    }

    /// Works like [`StoredTable::check_order`], but also fails if the configured `order` column has
    /// the same value, or NULL, in several events of a key.
    pub(crate) async fn check_distinct_order(
        &self,
        config: &Config,
        transaction: &Transaction<'_>,
        condition: &str,
    ) -> Result<()> {
        if let EventOrder::Configured { .. } | EventOrder::Unreliable(..) = self.order_source {
            self.check_columns(transaction, condition, |_| true).await?;
        }
        self.check_order(config, transaction, condition, |_| true)
            .await
    }

    /// Checks the order by the values of the order columns.
    async fn check_columns(
        &self,
        transaction: &Transaction<'_>,
        condition: &str,
        is_wanted: impl Fn(Digest) -> bool,
    ) -> Result<()> {
        if self.is_unique(transaction).await? {
            return Ok(());
        }
        let columns = self.order.join(", ");
        let sort_key = format!("CASE WHEN num_nulls({columns}) = 0 THEN ROW({columns})::text END");
        self.check_sort_key(transaction, &sort_key, condition, is_wanted)
            .await
    }

    /// Returns whether a unique index guarantees that no two events of a key have the same order
    /// value.
    async fn is_unique(&self, client: &impl GenericClient) -> Result<bool> {
        let sql = "SELECT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = $1 AND i.indisunique AND i.indpred IS NULL AND i.indexprs IS NULL
                     AND (SELECT bool_and(a.attnotnull AND a.attname::text = ANY ($2::text[])) FROM pg_attribute a
                          WHERE a.attrelid = i.indrelid AND a.attnum = ANY (i.indkey::int2[])))";
        let mut columns = self.order_source.columns().to_vec();
        columns.push(self.columns[self.key_at].name.clone());
        Ok(client
            .query_one(sql, &[&self.oid, &columns])
            .await
            .map_err(unreadable)?
            .get(0))
    }

    /// Checks the order by commit timestamps. Row headers need `pageinspect`, which is created in a
    /// second transaction that shares the snapshot and is rolled back.
    async fn check_times(
        &self,
        config: &Config,
        transaction: &Transaction<'_>,
        condition: &str,
        is_wanted: impl Fn(Digest) -> bool,
    ) -> Result<()> {
        let snapshot = transaction
            .query_one("SELECT pg_export_snapshot()", &[])
            .await
            .map_err(unreadable)?;
        let mut connection = postgres::connect(&config.postgres).await?;
        let inspection = connection.client.transaction().await.map_err(unreadable)?;
        let enter = format!(
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT '{}';
             CREATE SCHEMA IF NOT EXISTS outbox_tailer; CREATE EXTENSION IF NOT EXISTS pageinspect SCHEMA outbox_tailer",
            snapshot.get::<_, String>(0)
        );
        inspection
            .batch_execute(&enter)
            .await
            .map_err(|e| sql_error("could not inspect the row headers with pageinspect", e))?;
        crate::outbox::reading::disable_timeouts(&inspection).await?;
        let schema = "SELECT extnamespace::regnamespace::text FROM pg_extension WHERE extname = 'pageinspect'";
        let schema: String = inspection
            .query_one(schema, &[])
            .await
            .map_err(unreadable)?
            .get(0);
        self.check_sort_key(
            &inspection,
            &COMMIT_TIME_SQL.replace("$SCHEMA", &schema),
            condition,
            is_wanted,
        )
        .await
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
        let mut found = pin!(rows(transaction, &self.in_order(&columns, condition)).await?);
        let mut last: Option<(Vec<u8>, Option<String>)> = None;
        let mut named = Vec::new();
        let mut keys = 0;
        while let Some(row) = next(&mut found).await? {
            let key = row.get::<_, Option<&[u8]>>(0);
            let Some(key) = key.filter(|_| is_wanted(digest_of(&row, 1))) else {
                continue;
            };
            let value: Option<String> = row.get(2);
            let is_ambiguous = last.as_ref().is_some_and(|(before, at)| {
                before == key && (at.is_none() || *at == value || value.is_none())
            });
            if is_ambiguous
                && named
                    .last()
                    .is_none_or(|(last, _): &(Vec<u8>, String)| last != key)
            {
                keys += 1;
                named.truncate(KEYS_SHOWN);
                named.push((key.to_vec(), quote::value(&String::from_utf8_lossy(key))));
            }
            last = Some((key.to_vec(), value));
        }
        if keys == 0 {
            return Ok(());
        }
        let names: Vec<String> = named
            .into_iter()
            .take(KEYS_SHOWN)
            .map(|(_, name)| name)
            .collect();
        let more = if keys > names.len() { ", ..." } else { "" };
        let message = format!(
            "could not determine the order of each key's events in table {}",
            self.name
        );
        let keys = counted_as(keys, "key has", "keys have");
        let detail = format!(
            "{keys} several events to publish ({}{more})",
            names.join(", ")
        );
        Err(Error::usage(
            Diagnostic::new(message)
                .with_detail(detail)
                .with_hint(ORDER_HINT),
        ))
    }
}
