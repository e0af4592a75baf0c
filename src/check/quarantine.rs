//! Checks that the table for quarantined events exists, and reports parked events.

use crate::check::finding::Finding;
use crate::check::server::InspectedServer;
use crate::core::plural::counted_as;
use crate::error::Result;
use crate::state::quarantine;

pub(crate) async fn check(server: &InspectedServer<'_>) -> Result<Vec<Finding>> {
    let client = &server.sql.client;
    let config = server.config;
    let mut findings = Vec::new();
    if let Err(missing) = quarantine::check(client, config).await {
        let fix = "run `outbox-tailer init`";
        findings.push(Finding::fault(
            "set_aside_missing",
            missing.cause(),
            "table outbox_tailer.set_aside, which records parked and dead-lettered events",
            fix,
        ));
    }
    let waiting = quarantine::count_parked(client, &config.postgres.slot).await?;
    if waiting > 0 {
        findings.push(Finding::warning(
            "parked",
                        format!(
                            "{} parked: an unpublishable event is held back together with all later events of its key",
                            counted_as(waiting, "event is", "events are")
                        ),
            "an operator's decision on the parked events",
            "run `outbox-tailer parked` to see the cause, fix it, then run `outbox-tailer parked --retry`",
        ));
    }
    Ok(findings)
}
