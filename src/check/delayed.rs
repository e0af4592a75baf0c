//! Checks for rows that are meant for later: those that the worker would publish early, and those
//! that the cutover trigger has left to the pollers.

use crate::check::finding::{Finding, Severity};
use crate::check::server::InspectedServer;
use crate::core::plural::counted_as;
use crate::error::Result;
use crate::postgres::catalog::delayed::warnings;
use crate::setup::trigger::overwritten_delayed_values;
use crate::state::ownership::{Ownership, OwnershipPhase};

pub(crate) async fn check(server: &InspectedServer<'_>) -> Result<Vec<Finding>> {
    let client = &server.sql.client;
    let needed = "no event is published before it is due";
    let mut warnings = warnings(client, server.config).await?;
    warnings.extend(overwritten_delayed_values(client, &server.config.tables).await?);
    let finding = |warning| Finding::of(Severity::Warning, "delayed_rows", warning, needed);
    Ok(warnings.iter().map(finding).collect())
}

/// Reports the rows that wait for a poller although the cutover is complete.
pub(crate) async fn left_to_pollers(
    server: &InspectedServer<'_>,
    ownership: &Ownership,
) -> Result<Option<Finding>> {
    let client = &server.sql.client;
    if ownership.phase != OwnershipPhase::Streaming || !ownership.may_count(client).await? {
        return Ok(None);
    }
    let rows = ownership.held(client).await?;
    Ok((rows > 0).then(|| {
        Finding::warning(
            "left_to_pollers",
            format!(
                "{} for a poller: a row that is inserted with a status that delayed names is not streamed",
                counted_as(rows, "event waits", "events wait")
            ),
            "a running poller for as long as the application writes such rows",
            "keep a poller running, and accept this warning",
        )
    }))
}
