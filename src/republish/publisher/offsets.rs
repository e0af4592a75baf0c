//! Compares a publisher's offsets with the stored ones and stores them, as the worker does, so that
//! a topic that loses a command's events keeps their rows: see [`crate::state::undelivered::lost_topics`].

use std::collections::BTreeSet;
use std::time::Instant;

use crate::config::Config;
use crate::error::Result;
use crate::kafka::Producer;
use crate::postgres::{self, Query as _, SqlSession};
use crate::state::undelivered::lost_topics::{self, TopicNotes};

/// Publishing does not depend on the offsets, so a failure is logged once and retried later.
#[derive(Default)]
pub(super) struct OffsetKeeper {
    /// A connection of its own, because the caller's can be in a transaction.
    sql: Option<SqlSession>,
    /// Whether the stored offsets were given to the producer's current client.
    is_loaded: bool,
    next_store: Option<Instant>,
    has_warned: bool,
    /// Set if the records go to a topic that is none of the stream's.
    pub is_disabled: bool,
    /// The topics that have lost records since this publisher began to send.
    pub lost: BTreeSet<String>,
}

impl OffsetKeeper {
    /// Call this before each record. It compares the stored offsets before a client's first record,
    /// and later stores new ones at intervals.
    pub(super) async fn before_record(&mut self, config: &Config, producer: &Producer) {
        if self.is_disabled {
            return;
        }
        if !self.is_loaded {
            self.is_loaded = true;
            let loaded = Box::pin(self.load(config, producer)).await;
            self.warn(loaded);
        } else if self.next_store.is_none_or(|at| Instant::now() >= at) {
            self.store(config, producer).await;
        }
    }

    /// Call this before the producer's client is replaced.
    pub(super) async fn end_client(&mut self, config: &Config, producer: &Producer) {
        self.store(config, producer).await;
        self.is_loaded = false;
    }

    /// Stores all offsets that were acknowledged so far.
    pub(super) async fn store(&mut self, config: &Config, producer: &Producer) {
        self.lost
            .extend(producer.offsets().unstored().lost.into_keys());
        if !self.is_disabled {
            let stored = Box::pin(self.try_store(config, producer)).await;
            self.warn(stored);
        }
    }

    async fn load(&mut self, config: &Config, producer: &Producer) -> Result<()> {
        let sql = self.connect(config).await?;
        let stored = TopicNotes::read(&sql.client, config, &config.postgres.slot).await?;
        producer.compare_offsets(&stored.marks).await;
        self.try_store(config, producer).await
    }

    async fn try_store(&mut self, config: &Config, producer: &Producer) -> Result<()> {
        let (offsets, slot) = (producer.offsets(), &config.postgres.slot);
        let new = offsets.unstored();
        self.next_store = Some(Instant::now() + new.pause());
        if new.is_empty() {
            return Ok(());
        }
        for topic in new.lost.keys() {
            let tables = Vec::from_iter(config.outboxes().cloned());
            tracing::warn!(topic, "{}", lost_topics::describe(&tables, topic));
        }
        lost_topics::store(&self.connect(config).await?.client, slot, &new).await?;
        offsets.stored(&new);
        Ok(())
    }

    async fn connect(&mut self, config: &Config) -> Result<&SqlSession> {
        let sql = match self.sql.take().filter(|sql| !sql.client.is_closed()) {
            Some(sql) => sql,
            None => {
                let sql = postgres::connect(&config.postgres).await?;
                // The caller's own transaction might hold a lock.
                let limit = "SET lock_timeout = '2s'";
                sql.client.script("set a lock timeout", limit).await?;
                sql
            }
        };
        Ok(self.sql.insert(sql))
    }

    fn warn(&mut self, result: Result<()>) {
        if let Err(e) = result
            && !std::mem::replace(&mut self.has_warned, true)
        {
            let why = e.line();
            tracing::warn!(
                "`status` and `prune` might miss a topic that loses these events: {why}"
            );
        }
    }
}
