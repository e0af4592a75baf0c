//! A statement that runs for each range of pages, or for each batch of rows.
//!
//! A statement that has the standing of a row contains every skip and dead letter, and nothing
//! retires those. So it is sent and parsed only once.

use std::pin::pin;

use futures_util::TryStreamExt as _;
use tokio_postgres::{Portal, Row, Statement, Transaction};

use super::query::{Params, SqlResult};

/// All runs must be in the same session.
pub(crate) struct RepeatedStatement {
    sql: String,
    /// Preparing locks the statement's tables, so it is left to the first run.
    prepared: Option<Statement>,
}

impl RepeatedStatement {
    pub(crate) fn new(sql: String) -> Self {
        RepeatedStatement {
            sql,
            prepared: None,
        }
    }

    /// Plans a run for these parameters. After five runs, the server might otherwise change to a generic
    /// plan (PostgreSQL's manual, "PREPARE"), which has to guess how many rows they select.
    pub(crate) async fn bind(
        &mut self,
        transaction: &Transaction<'_>,
        params: Params<'_>,
    ) -> SqlResult<Portal> {
        let statement = match &mut self.prepared {
            Some(statement) => statement,
            unprepared => unprepared.insert(transaction.prepare(&self.sql).await?),
        };
        let force = "SET LOCAL plan_cache_mode = force_custom_plan";
        transaction.batch_execute(force).await?;
        let portal = transaction.bind(&*statement, params).await?;
        // The queries of triggers and foreign keys would be planned for each row.
        let reset = "SET LOCAL plan_cache_mode = DEFAULT";
        transaction.batch_execute(reset).await?;
        Ok(portal)
    }

    pub(crate) async fn query(
        &mut self,
        transaction: &Transaction<'_>,
        params: Params<'_>,
    ) -> SqlResult<Vec<Row>> {
        let portal = self.bind(transaction, params).await?;
        transaction.query_portal(&portal, 0).await
    }

    /// Runs the statement, and returns the number of rows that it changed.
    pub(crate) async fn execute(
        &mut self,
        transaction: &Transaction<'_>,
        params: Params<'_>,
    ) -> SqlResult<u64> {
        let portal = self.bind(transaction, params).await?;
        let mut rows = pin!(transaction.query_portal_raw(&portal, 0).await?);
        while rows.try_next().await?.is_some() {}
        Ok(rows.rows_affected().unwrap_or(0))
    }
}
