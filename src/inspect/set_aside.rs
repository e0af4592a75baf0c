//! Events that wait for an operator, and the table that holds them.

use crate::error::Result;
use crate::inspect::finding::Finding;
use crate::inspect::server::Server;
use crate::state::aside;

pub(crate) async fn look(server: &Server<'_>) -> Result<Vec<Finding>> {
    let (client, config) = (&server.sql.client, server.config);
    let mut findings = Vec::new();
    if let Err(missing) = aside::check(client, config).await {
        let fix = "outbox-tailer init";
        findings.push(Finding::fault(
            "set_aside_missing",
            missing.line(),
            "a table for what is set aside",
            fix,
        ));
    }
    let waiting = aside::waiting(client, &config.postgres.slot).await?;
    if waiting > 0 {
        findings.push(Finding::warning(
            "parked",
            format!("{waiting} events are parked: one of their key could not be published"),
            "somebody who decides",
            "`outbox-tailer parked` says why; `outbox-tailer parked --retry` delivers them once that is mended",
        ));
    }
    Ok(findings)
}
