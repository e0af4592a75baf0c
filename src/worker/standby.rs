//! Lets a standby worker notice at once that the slot has become free.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::config::PostgresConfig;
use crate::error::Result;
use crate::postgres::{self, SqlSession, catalog::slot::active_pid};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Polls `pg_replication_slots` between two attempts to start.
#[derive(Default)]
pub(super) struct SlotWatch {
    /// Whether the slot was in use when it was last read.
    pub is_in_use: bool,
    session: Option<SqlSession>,
}

impl SlotWatch {
    /// Returns once the slot is no longer in use. Never returns if it is free all along, or if a poll
    /// fails: the next attempt then finds the cause.
    pub(super) async fn released(&mut self, config: &PostgresConfig) {
        while let Ok(Ok(is_in_use)) = timeout(Self::limit(config), self.poll(config)).await {
            if std::mem::replace(&mut self.is_in_use, is_in_use) && !is_in_use {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Closes the connection.
    pub(super) fn end(&mut self) {
        self.session = None;
    }

    fn limit(config: &PostgresConfig) -> Duration {
        QUERY_TIMEOUT + config.password_timeout()
    }

    /// Returns whether the slot is in use. The connection is kept only if it answers.
    async fn poll(&mut self, config: &PostgresConfig) -> Result<bool> {
        let sql = match self.session.take() {
            Some(sql) => sql,
            None => postgres::connect(config).await?,
        };
        let holder = active_pid(&sql.client, &config.slot).await?;
        self.session = Some(sql);
        Ok(holder.is_some())
    }
}
