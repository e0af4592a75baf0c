//! `init --accept-lost-topic`: an operator declares that a topic's lost events are republished, or not needed.

use std::time::Duration;

use serde_json::json;

use crate::core::Diagnostic;
use crate::core::quote::{self, Command};
use crate::error::{Error, Result};
use crate::output::{Waiter, note, outln};
use crate::postgres::sql_error;
use crate::setup::init::Init;
use crate::state::audit::AuditAction;
use crate::state::lost_topics::{self, TopicNotes};

const KAFKA_LIMIT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TopicLossState {
    /// The topic is missing or ends before its recorded offsets. A worker deletes those offsets
    /// when it records the loss.
    Unrecorded,
    /// A worker has recorded the loss. `keep_mark` is set if the stored offsets belong to the
    /// recreated topic.
    Recorded { keep_mark: bool },
}

impl Init<'_> {
    /// Accepts that a topic has lost events, which lets `prune` delete their rows again. The worker
    /// may keep running.
    pub(crate) async fn accept_lost_topic(&mut self, topic: &str) -> Result<()> {
        let config = self.config;
        let slot = &self.config.postgres.slot;
        if self.row().await?.is_none() {
            return Err(Error::usage(
                Diagnostic::new(format!(
                    "replication slot {slot} has no position row in this database"
                ))
                .with_hint("run this command without --accept-lost-topic to set it up"),
            ));
        }
        let given_up = if lost_topics::has_dead_letters(&config.tables, topic) {
            "the outbox rows of its dead letters, which are the last copy because backfill does not republish dead letters"
        } else {
            "their outbox rows, which are the last copy of any event that was not republished"
        };
        let mut loss = self.find_loss(topic).await?;
        if self.args.dry_run {
            outln!(
                "-- accept that topic {topic} has lost events; prune could then delete {given_up}"
            );
            return Ok(());
        }
        let waiting = Waiter::new(Duration::from_secs(self.args.wait));
        let mut is_announced = false;
        while !self.try_accept(topic, loss).await? {
            if !std::mem::replace(&mut is_announced, true) {
                note("waiting for the running worker to record that the topic has lost events");
            }
            let timed_out = || {
                format!(
                    "the running worker has not recorded the loss of topic {topic}, so nothing was accepted; run this command again, if necessary with the worker stopped"
                )
            };
            waiting.pause(RETRY_INTERVAL, timed_out).await?;
            loss = self.find_loss(topic).await?;
        }
        outln!("accepted that topic {topic} has lost events; prune can now delete {given_up}");
        Ok(())
    }

    /// Compares the topic with its recorded offsets, even if a loss is already recorded, because it
    /// might have been recreated again.
    async fn find_loss(&self, topic: &str) -> Result<TopicLossState> {
        let config = self.config;
        let mut notes = TopicNotes::read(&self.sql.client, config, &config.postgres.slot).await?;
        notes.marks.retain(|name, _| name == topic);
        let is_recorded = std::mem::take(&mut notes.lost).contains(topic);
        let has_mark = !notes.marks.is_empty();
        let compared = notes.compare(config, KAFKA_LIMIT).await;
        if compared.lost.contains(topic) {
            return Ok(TopicLossState::Unrecorded);
        }
        if is_recorded {
            // Without recorded offsets there is nothing to delete, and the worker might be storing
            // new ones.
            return Ok(TopicLossState::Recorded {
                keep_mark: !has_mark || compared.unknown.is_empty(),
            });
        }
        if compared.unknown.contains(topic) {
            return Err(Error::transient(format!(
                "could not read the offsets of topic {topic}: no response from Kafka at {}",
                config.kafka.brokers
            )));
        }
        Err(Error::usage(
            Diagnostic::new(format!(
                "cannot apply --accept-lost-topic: topic {} is not known to have lost events",
                quote::text(topic)
            ))
            .with_hint("run `outbox-tailer status` to list the topics that have")
            .suggesting(Command::tailer("status")),
        ))
    }

    /// Returns `false`, and changes nothing, if a running worker has yet to notice the loss. That worker has the old offsets in
    /// memory, and would record the loss after it was accepted.
    async fn try_accept(&mut self, topic: &str, loss: TopicLossState) -> Result<bool> {
        let slot = &self.config.postgres.slot;
        let failed = |e| sql_error("could not accept the lost topic", e);
        let transaction = self.sql.client.transaction().await.map_err(failed)?;
        if loss == TopicLossState::Unrecorded
            && lost_topics::has_worker(&transaction, slot)
                .await
                .map_err(failed)?
        {
            transaction.rollback().await.map_err(failed)?;
            return Ok(false);
        }
        let keep_mark = loss == TopicLossState::Recorded { keep_mark: true };
        lost_topics::accept(&transaction, slot, topic, keep_mark)
            .await
            .map_err(failed)?;
        AuditAction::AcceptLostTopic
            .record(&transaction, slot, &json!({ "topic": topic }))
            .await?;
        transaction.commit().await.map_err(failed)?;
        Ok(true)
    }
}
