//! Compares the publication with its recorded definition before a session starts.

use crate::config::Config;
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff};
use crate::postgres::{SqlSession, sql_error};
use crate::state::problem::StartProblem;
use crate::state::{diagnosis, position, tables};
use crate::worker::missed_rows;

/// Returns the publication definition to stream with. Fails with a refusal if a change might have
/// excluded rows from the stream.
///
/// `changed` is the error of the last session, if a publication change ended it. `on_harmless_change`
/// is called if there was a change that excluded no row.
pub(crate) async fn check(
    sql: &SqlSession,
    config: &Config,
    row: &position::PositionRow,
    changed: &mut Option<Error>,
    mut on_harmless_change: impl FnMut(),
) -> Result<Descriptor> {
    let publication = &config.postgres.publication;
    let mut accepted = row.descriptor.clone();
    let now = position::describe(&sql.client, config).await?;
    if tables::has_changed(&sql.client, config).await? {
        return Err(Error::transient(
            "an outbox table was added or dropped while this worker was starting",
        ));
    }
    for problem in diagnosis::publication(config, row, &now) {
        let StartProblem::PublicationAltered(what) = problem else {
            return Err(problem.error());
        };
        let Some(settled) =
            missed_rows::accept_if_none_missed(&sql.client, config, &accepted, &now).await?
        else {
            return Err(StartProblem::PublicationChanged(what).error());
        };
        tracing::warn!(
            publication,
            "{what}; the WAL shows that no row was excluded from the stream, so the worker continues"
        );
        (accepted, *changed) = (settled, None);
        on_harmless_change();
    }
    if let Some(error) = changed.take() {
        return Err(error); // the change was reverted, and rows written in between might be missing
    }
    let existing = accepted.without(|name| config.is_dropped(name));
    match existing.difference(&now, publication) {
        DescriptorDiff::Changed(what) => {
            return Err(StartProblem::PublicationChanged(what.into()).error());
        }
        DescriptorDiff::NewPartitions(leaves) => {
            let failed = |e| sql_error("could not record the outbox table's new partitions", e);
            position::accept_leaves(&sql.client, &config.postgres.slot, &leaves)
                .await
                .map_err(failed)?;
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
