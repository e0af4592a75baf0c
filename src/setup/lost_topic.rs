//! `init --accept-lost-topic`: an operator declares that a topic's lost events are republished, or not needed.

use std::time::Duration;

use serde_json::json;

use crate::core::quote;
use crate::error::{Error, Result};
use crate::postgres::sql_error;
use crate::setup::init::Init;
use crate::state::audit::Action;
use crate::state::lost_topics::{self, TopicNotes};
use crate::terminal::tell;

const KAFKA_LIMIT: Duration = Duration::from_secs(10);

impl Init<'_> {
    /// Lets `prune` delete the topic's rows again. The worker may keep running.
    pub async fn accept_lost_topic(&mut self, topic: &str) -> Result<()> {
        let (config, slot) = (self.config, &self.config.postgres.slot);
        if self.row().await?.is_none() {
            return Err(Error::mistake(format!("slot {slot} has no position row: run `outbox-tailer init`")));
        }
        let mut notes = TopicNotes::read(&self.sql.client, config, slot).await?;
        notes.marks.retain(|name, _| name == topic);
        let compared = notes.compare(config, KAFKA_LIMIT).await;
        if compared.unknown.contains(topic) {
            return Err(Error::wait(format!(
                "no answer from Kafka at {} about the offsets of topic {topic}",
                config.kafka.brokers
            )));
        }
        if !compared.lost.contains(topic) {
            return Err(Error::mistake(format!(
                "--accept-lost-topic: topic {} is not known to have lost events; `outbox-tailer status` lists those that have",
                quote::text(topic)
            )));
        }
        if self.args.dry_run {
            tell!("-- accept that topic {topic} has lost events");
            return Ok(());
        }
        let failed = |e| sql_error("cannot accept the lost topic", e);
        let transaction = self.sql.client.transaction().await.map_err(failed)?;
        lost_topics::accept(&transaction, slot, topic).await.map_err(failed)?;
        Action::AcceptLostTopic.record(&transaction, slot, &json!({ "topic": topic })).await?;
        transaction.commit().await.map_err(failed)?;
        tell!("accepted that topic {topic} has lost events; prune deletes their rows again");
        Ok(())
    }
}
