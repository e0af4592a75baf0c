//! Reports table patterns that match nothing, and matching tables that are not streamed yet.

use crate::check::finding::{Finding, Severity};
use crate::check::server::InspectedServer;
use crate::error::{ErrorKind, Result};
use crate::postgres::catalog::columns::check_columns;
use crate::state::tables;

pub(crate) async fn check(server: &InspectedServer<'_>) -> Result<Vec<Finding>> {
    let config = server.config;
    let unmatched = |pattern: &String| {
        Finding::warning(
            "pattern_unmatched",
            tables::describe_unmatched(pattern),
            "at least one table for each pattern",
            "correct `table` in [[outbox]], or create the table and run `outbox-tailer init`",
        )
    };
    let mut findings = Vec::from_iter(tables::unmatched(config).iter().map(unmatched));
    let Some(mut unstreamed) = tables::describe_unstreamed(&config.matches.unstreamed_names())
    else {
        return Ok(findings);
    };
    match check_columns(&server.sql.client, &config.matches.unstreamed).await {
        Err(e) if e.kind == ErrorKind::Usage => {
            unstreamed = unstreamed.with_detail(format!("`init` will fail: {}", e.cause()));
        }
        checked => checked?,
    }
    findings.push(Finding::of(
        Severity::Warning,
        "unstreamed_tables",
        &unstreamed,
        "every matching table in the publication",
    ));
    Ok(findings)
}
