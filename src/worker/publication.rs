//! Compares the publication with its recorded definition before a session starts.

use tokio_postgres::Client;

use crate::config::Config;
use crate::core::fallback::{Doubt, FallbackReason};
use crate::error::{Error, Result};
use crate::postgres::CouldNot;
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff};
use crate::state::problem::StartProblem;
use crate::state::{diagnosis, position, tables};
use crate::worker::carry_over::CarryOver;
use crate::worker::missed_rows::accept_if_none_missed;

/// Returns the publication definition to stream with. Fails with a refusal if a change might have
/// excluded rows from the stream.
pub(super) async fn check(
    client: &Client,
    config: &Config,
    row: &position::PositionRow,
    carry: &mut CarryOver,
) -> Result<Descriptor> {
    let publication = &config.postgres.publication;
    let mut accepted = row.descriptor.clone();
    let now = position::describe(client, config).await?;
    if tables::has_changed(client, config).await? {
        return Err(Error::transient(
            "an outbox table was added or dropped while this worker was starting",
        ));
    }
    for problem in diagnosis::publication(config, row, &now) {
        let StartProblem::PublicationAltered(what) = problem else {
            return Err(problem.error());
        };
        if !accept_if_none_missed(client, config, &mut accepted, &now).await? {
            return Err(StartProblem::PublicationChanged(what).error());
        }
        tracing::warn!(
            publication,
            "{what}; the WAL shows that no row was excluded from the stream, so the worker continues"
        );
        carry.startup.changed = None;
        if config.worker.streaming {
            carry.begin_fallback(Doubt {
                xid: None,
                reason: FallbackReason::Publication,
            });
        }
    }
    if let Some(error) = carry.startup.changed.take() {
        return Err(error); // the change was reverted, and rows written in between might be missing
    }
    let existing = accepted.without(|name| config.is_dropped(name));
    match existing.difference(&now, publication) {
        DescriptorDiff::Changed(what) => {
            return Err(StartProblem::PublicationChanged(what.into()).error());
        }
        DescriptorDiff::NewPartitions(leaves) => {
            position::accept_leaves(client, &config.postgres.slot, &leaves)
                .await
                .could_not("record the outbox table's new partitions")?;
            accepted.leaves.extend(leaves);
        }
        DescriptorDiff::None => {}
    }
    if let Some(excess) = now.excess() {
        tracing::warn!(
            publication,
            "{excess}; the worker ignores and counts the changes that it does not need"
        );
    }
    if let Some(risk) = now.exclusion_risk() {
        tracing::warn!(publication, "{risk}");
    }
    Ok(accepted)
}
