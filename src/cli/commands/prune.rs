//! `prune`: deletes outbox rows whose delivery is proven, and that are older than the retention
//! period.

use std::time::Duration;

use crate::check::{Purpose, require_privileges};
use crate::cli::args::PruneArgs;
use crate::config::Config;
use crate::error::Result;
use crate::output::{Report, note};
use crate::prune::floors::Floors;
use crate::prune::limits::PruneLimits;
use crate::prune::pass::{Pruner, connect, pass};
use crate::state::audit::{self, PruneDetail};

/// The retention period if neither `--retention` nor `prune.retention` is set.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Deletes the eligible rows and prints a report. Returns the exit code.
///
/// Returns a refusal if it is uncertain which rows were published: the slot is missing, there is a
/// gap, or the publication has changed.
pub(crate) async fn prune(config: &Config, args: &PruneArgs) -> Result<u8> {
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
    let mut report = pass(
        config,
        &mut client.client,
        &limits,
        Pruner::Command,
        None,
        &mut Floors::default(),
    )
    .await?;
    if let Some(warning) = &report.wraparound {
        note(&format!("warning: {warning}"));
    }
    let has_pruned = report.rows > 0 || !report.partitions.is_empty();
    if !args.dry_run && has_pruned {
        let detail = PruneDetail {
            before: report.before.clone(),
            rows: report.rows,
            partitions: report.partitions.clone(),
            unchecked: (!config.prune.verify).then(|| "prune.verify is false".to_owned()),
            ..PruneDetail::default()
        };
        audit::record(&client.client, &config.postgres.slot, &detail).await?;
    }
    if let Some(failure) = report.failure.take() {
        if has_pruned {
            report.to_string().lines().for_each(note);
        }
        return Err(failure);
    }
    let code = report.emit(args.json)?;
    match report.waiting() {
        Some(waiting) => note(&waiting),
        None if code != 0 => note("some old rows are kept, because their delivery is not proven"),
        None => {}
    }
    Ok(code)
}
