//! Chooses the sender of a new stream, and stores the choice.

use crate::config::{Config, SenderChoice, SenderReason};
use crate::error::Result;
use crate::kafka::{self, sender_choice};
use crate::outbox::topics::routed_topics;
use crate::output::{note, outln};
use crate::setup::split;
use crate::state::audit::{self, SenderDetail};
use crate::state::context::Context;

/// A pattern can match every topic of a cluster. This many show whether a broker leads many partitions.
const ROUTED_TOPICS_MAX: usize = 200;

/// Returns `false` if the stream exists, or if the configuration leaves no choice.
pub(super) async fn has_choice(ctx: &Context<'_>) -> Result<bool> {
    Ok(ctx.config.kafka.required_sender().is_none() && ctx.row().await?.is_none())
}

/// Call this once the topics and the schema exist.
pub(super) async fn choose(ctx: &Context<'_>) -> Result<()> {
    let (config, client, slot) = (ctx.config, ctx.client(), ctx.slot_name());
    if !has_choice(ctx).await? {
        return Ok(());
    }
    let choice = match split::find_origin(ctx).await? {
        // The copy of a slot continues a part of its stream.
        Some(origin) => config.kafka.effective_sender(origin.row.sender),
        None => try_cluster(config).await.unwrap_or_else(|e| {
            note(&format!(
                "note: the built-in sender is not used: {}",
                e.line()
            ));
            SenderChoice::librdkafka(SenderReason::TrialFailed)
        }),
    };
    if audit::chosen_sender(client, slot).await? != Some(choice) {
        let detail = SenderDetail {
            choice: Some(choice),
        };
        audit::record(client, slot, &detail).await?;
        outln!("chose sender {choice}");
    }
    Ok(())
}

/// Chooses for the existing topics to which the stream can publish.
async fn try_cluster(config: &Config) -> Result<SenderChoice> {
    let routed = routed_topics(config).await?;
    let mut names = config.topics();
    names.retain(|name| !routed.contains(name));
    names.extend(routed.into_iter().take(ROUTED_TOPICS_MAX));
    let cluster = kafka::existing_topics(&config.kafka, names).await?;
    sender_choice::choose(config, &cluster).await
}
