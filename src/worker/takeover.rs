//! Keeps a worker with `worker.wait_for_takeover` on standby until the takeover is complete.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::kafka;
use crate::postgres::{self, SqlSession, catalog::columns::check_columns};
use crate::state::slot::snapshot;
use crate::state::takeover::Unfinished;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Polls the takeover's stage between two attempts to start, so that the backoff delays no event.
#[derive(Default)]
pub(super) struct TakeoverWatch {
    /// The stage that has ended the last attempt, and the connection that read it.
    waiting: Option<(Unfinished, SqlSession)>,
    has_checked_access: bool,
}

impl TakeoverWatch {
    /// Fails with a standby error while the takeover is unfinished.
    pub(super) async fn require_complete(&mut self, config: &Config) -> Result<()> {
        self.waiting = None;
        let sql = postgres::connect(&config.postgres).await?;
        let Some(stage) = Unfinished::read(&sql.client, &config.postgres.slot).await? else {
            return Ok(());
        };
        if !self.has_checked_access {
            check_access(config, &sql).await?;
            self.has_checked_access = true;
        }
        self.waiting = Some((stage, sql));
        Err(Error::new(ErrorKind::Standby, stage.describe()))
    }

    /// Returns once the stage has changed, or could not be read. Never returns unless the last attempt
    /// found the takeover unfinished.
    pub(super) async fn advanced(&mut self, config: &Config) {
        let Some((stage, sql)) = &self.waiting else {
            return std::future::pending().await;
        };
        loop {
            sleep(POLL_INTERVAL).await;
            let read = Unfinished::read(&sql.client, &config.postgres.slot);
            match timeout(QUERY_TIMEOUT, read).await {
                Ok(Ok(now)) if now == Some(*stage) => {}
                _ => break,
            }
        }
        self.waiting = None;
    }
}

/// Tests what needs no stream, so that a wrong login shows while the poller still delivers.
async fn check_access(config: &Config, sql: &SqlSession) -> Result<()> {
    check_columns(&sql.client, &config.tables).await?;
    snapshot::connect(&config.postgres, sql).await?;
    let topics = kafka::existing_topics(&config.kafka, config.topics());
    topics.await.map(drop)
}
