//! `init --accept-lost-topic`: an operator declares that a topic's lost events are republished, or not needed.

use std::time::Duration;

use crate::config::qualified;
use crate::core::Step;
use crate::core::plural::counted;
use crate::core::quote::{self, Command};
use crate::error::{Error, Result};
use crate::output::{note, outln};
use crate::postgres::{CouldNot, Query};
use crate::state::audit::{self, AcceptLostTopicDetail};
use crate::state::undelivered::lost_topics::{self, TopicNotes};
use crate::state::{context::Context, tables::list};

const KAFKA_LIMIT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(PartialEq)]
enum TopicLoss {
    /// The topic is missing or ends before its recorded offsets. A worker deletes those offsets
    /// when it records the loss.
    Unrecorded,
    /// Only a stored last record shows the loss, so a worker's offsets cannot.
    Refilled,
    /// A worker has recorded the loss. `keep_mark` is set if the stored offsets belong to the
    /// recreated topic.
    Recorded { keep_mark: bool },
}

/// Accepts that a topic has lost events, which lets `prune` delete their rows again. The worker may
/// keep running.
pub(crate) async fn accept(ctx: &mut Context<'_>, topic: &str) -> Result<()> {
    let (slot, what) = (ctx.slot_name(), "accept the lost topic");
    if ctx.row().await?.is_none() {
        return Err(Error::usage(format!(
            "replication slot {slot} has no position row in this database"
        ))
        .with_hint("run this command without --accept-lost-topic to set it up"));
    }
    let given_up = if lost_topics::has_dead_letters(&ctx.config.tables, topic) {
        "the outbox rows of its dead letters, which are the last copy unless backfill --include-dead-letters has published them"
    } else {
        "their outbox rows, which are the last copy of any event that was not republished"
    };
    // Counting can take long, and the loss must be current when it is accepted.
    let released = describe_rows(ctx, topic).await?;
    let mut loss = find_loss(ctx, topic).await?;
    warn_without_backfill(ctx, topic, &loss).await?;
    if ctx.dry_run {
        outln!("-- accept that topic {topic} has lost events; prune could then delete {given_up}");
        outln!("-- that would release {released}");
        return Ok(());
    }
    let mut waiting = ctx.waiter();
    loop {
        let transaction = ctx.sql.client.transaction().await.could_not(what)?;
        // A running worker that has yet to notice the loss has the old offsets in memory, and would
        // record the loss after it was accepted.
        if loss != TopicLoss::Unrecorded || !lost_topics::has_worker(&transaction, slot).await? {
            let keep_mark = loss == TopicLoss::Recorded { keep_mark: true };
            lost_topics::accept(&transaction, slot, topic, keep_mark).await?;
            let detail = AcceptLostTopicDetail {
                topic: topic.to_owned(),
            };
            audit::record(&transaction, slot, &detail).await?;
            transaction.commit().await.could_not(what)?;
            outln!("accepted that topic {topic} has lost events; prune can now delete {given_up}");
            outln!("released {released}");
            return Ok(());
        }
        transaction.rollback().await.could_not(what)?;
        waiting.note_once("", || {
            "waiting for the running worker to record that the topic has lost events".into()
        });
        let timed_out = || {
            format!(
                "the running worker has not recorded the loss of topic {topic}, so nothing was accepted"
            )
        };
        waiting
            .pause(RETRY_INTERVAL, timed_out)
            .await
            .map_err(|e| {
                e.with_hint("run this command again, if necessary with the worker stopped")
            })?;
        loss = find_loss(ctx, topic).await?;
    }
}

/// Counts the rows that the loss keeps from `prune`, which include those for a table's other topics.
async fn describe_rows(ctx: &Context<'_>, topic: &str) -> Result<String> {
    const TABLES: &str =
        "of the tables that publish to this topic; prune's other rules still apply to them";
    ctx.disable_statement_timeout().await?;
    let mut rows = 0;
    for table in &ctx.config.tables {
        if !lost_topics::publishes_to(table, topic) {
            continue;
        }
        let sql = format!("SELECT count(*) FROM {}", qualified(table));
        match ctx
            .client()
            .one::<u64>("count the outbox rows", &sql, &[])
            .await
        {
            Ok(count) => rows += count,
            // Accepting a loss needs no access to the table.
            Err(error) => {
                note(&format!("warning: {}", error.line()));
                return Ok(format!("the rows {TABLES}"));
            }
        }
    }
    Ok(format!("{} {TABLES}", counted(rows, "row")))
}

/// Warns of the tables whose events might not have been republished to the topic.
async fn warn_without_backfill(ctx: &Context<'_>, topic: &str, loss: &TopicLoss) -> Result<()> {
    let backfilled = match loss {
        TopicLoss::Recorded { .. } => {
            lost_topics::backfilled_tables(ctx.client(), ctx.slot_name(), topic).await?
        }
        TopicLoss::Unrecorded | TopicLoss::Refilled => Vec::new(),
    };
    let tables = ctx.config.tables.iter();
    let others: Vec<String> = tables
        .filter(|table| table.topic.may_route_to(topic))
        .map(|table| table.name())
        .filter(|name| !backfilled.contains(name))
        .collect();
    if !others.is_empty() {
        note(&format!(
            "warning: no backfill of all rows of {} has completed since the loss was detected; once prune has deleted a row, its event cannot be republished",
            list(&others)
        ));
    }
    Ok(())
}

/// Compares the topic with its recorded offsets, even if a loss is already recorded, because it
/// might have been recreated again.
async fn find_loss(ctx: &Context<'_>, topic: &str) -> Result<TopicLoss> {
    let mut notes = TopicNotes::read_all(ctx.client(), ctx.slot_name()).await?;
    notes.marks.retain(|name, _| name == topic);
    let is_recorded = std::mem::take(&mut notes.lost).contains(topic);
    let has_mark = !notes.marks.is_empty();
    let compared = notes.compare_offsets(ctx.config, KAFKA_LIMIT).await;
    if compared.lost.contains(topic) {
        Ok(TopicLoss::Unrecorded)
    } else if is_recorded {
        // Without recorded offsets there is nothing to delete, and the worker might be storing new
        // ones.
        Ok(TopicLoss::Recorded {
            keep_mark: !has_mark || compared.unknown.is_empty(),
        })
    } else if compared.unknown.contains(topic) {
        Err(Error::transient(format!(
            "could not read the offsets of topic {topic}: no response from Kafka at {}",
            ctx.config.kafka.brokers
        )))
    } else if (notes.compare(ctx.config, KAFKA_LIMIT).await.lost).contains(topic) {
        Ok(TopicLoss::Refilled)
    } else {
        Err(Error::usage(format!(
            "cannot apply --accept-lost-topic: topic {} is not known to have lost events",
            quote::text(topic)
        ))
        .with_step(
            Step::run(Command::tailer("status")).followed_by(" to list the topics that have"),
        ))
    }
}
