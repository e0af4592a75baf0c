//! The position writer's SQL connection. Its statements have a client-side timeout, because it can
//! be dead while the replication connection still works.

use std::time::Duration;

use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, ToStatement};

use crate::config::Config;
use crate::error::{Error, Result};
use crate::postgres::query::{FromRow, Params};
use crate::postgres::{CouldNot, STATEMENT_TIMEOUT, SqlSession};

pub(super) struct Connection {
    pub sql: SqlSession,
    pub slot: String,
    timeout: Duration,
}

/// The connection while it serves one purpose, which the errors of its statements name.
#[derive(Clone, Copy)]
pub(super) struct Operation<'a> {
    connection: &'a Connection,
    pub client: &'a Client,
    pub slot: &'a str,
    what: &'a str,
}

impl Connection {
    pub(super) fn new(sql: SqlSession, config: &Config) -> Self {
        Connection {
            sql,
            slot: config.postgres.slot.clone(),
            timeout: STATEMENT_TIMEOUT + config.postgres.silence_timeout,
        }
    }

    pub(super) fn client(&self) -> &Client {
        &self.sql.client
    }

    /// Begins an operation whose errors say "could not {what}".
    pub(super) fn to(&self, what: &'static str) -> Operation<'_> {
        Operation {
            connection: self,
            client: self.client(),
            slot: &self.slot,
            what,
        }
    }

    pub(super) async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        tokio::time::timeout(self.timeout, work).await.map_err(|_| {
            Error::transient(format!(
                "PostgreSQL did not answer within {} s on the connection that updates the position row",
                self.timeout.as_secs()
            ))
        })
    }
}

impl Operation<'_> {
    /// Runs a query that returns exactly one row.
    pub(super) async fn one<T: FromRow>(
        self,
        query: &(impl ToStatement + ?Sized),
        params: Params<'_>,
    ) -> Result<T> {
        let row = self
            .connection
            .in_time(self.client.query_one(query, params))
            .await?;
        row.and_then(T::from_row).could_not(self.what)
    }

    pub(super) async fn run<T>(self, statement: impl Future<Output = Result<T>>) -> Result<T> {
        self.connection.in_time(statement).await?
    }
}

/// Returns whether a statement has failed only because it had to wait for a lock.
pub(super) fn is_busy(error: &Error) -> bool {
    [
        SqlState::LOCK_NOT_AVAILABLE,
        SqlState::QUERY_CANCELED,
        SqlState::T_R_DEADLOCK_DETECTED,
    ]
    .iter()
    .any(|busy| error.sqlstate() == Some(busy.code()))
}
