//! `prune`: deletes outbox rows that Kafka has acknowledged and that are older than the retention
//! period.

use std::time::Duration;

use serde_json::json;

use crate::check::{Purpose, require_privileges};
use crate::cli::args::PruneArgs;
use crate::config::Config;
use crate::error::Result;
use crate::outbox::prune::limits::PruneLimits;
use crate::outbox::prune::{RETENTION, connect, pass};
use crate::output::Report;
use crate::state::audit::AuditAction;

/// Deletes the eligible rows and prints a report.
///
/// Returns a refusal if it is uncertain which rows were published: the slot is missing, there is a
/// gap, or the publication has changed.
pub(crate) async fn prune(config: &Config, args: &PruneArgs) -> Result<()> {
    config.require_table("prune")?;
    let limits = PruneLimits {
        retention: args
            .retention
            .or(config.prune.retention)
            .unwrap_or(RETENTION),
        rows_max: args.max_rows.unwrap_or(u64::MAX),
        batch_rows: args.batch_rows,
        pause: Duration::from_millis(args.pause_ms),
        dry_run: args.dry_run,
    };
    let mut client = connect(config).await?;
    if !args.dry_run {
        require_privileges(config, Purpose::Prune).await?;
    }
    let report = pass(config, &mut client.client, &limits, None).await?;
    if !args.dry_run && (report.rows > 0 || !report.partitions.is_empty()) {
        let detail = json!({ "before": report.before, "rows": report.rows, "partitions": report.partitions });
        AuditAction::Prune
            .record(&client.client, &config.postgres.slot, &detail)
            .await?;
    }
    report.emit(args.json).map(drop)
}
