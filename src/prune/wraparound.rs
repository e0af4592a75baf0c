//! Warns of a retention period in which the server's transaction ids wrap around.
//!
//! A row's `xmin` has 32 bits, so no row appears to be more than 2^32 transactions old. If the
//! retention period is longer than that, no row ever expires.

use std::time::Duration;

use crate::config::Config;
use crate::core::{Diagnostic, Step};
use crate::error::Result;
use crate::output::seconds;
use crate::postgres::Query;
use crate::state::rows::watermark::{self, WatermarkAge};

const ALL_XIDS: f64 = (1_u64 << 32) as f64;
/// The ids in one retention period from which it is too long. Rows outlive that period by up to a
/// twentieth, which is the distance between two watermarks.
const XIDS_MAX: f64 = 0.9 * ALL_XIDS;
/// The ids in an advised retention period, which leaves room for growth.
const XIDS_ADVISED: f64 = 0.5 * ALL_XIDS;

/// Returns a warning if `retention` is too long for this server.
pub(super) async fn check(
    client: &impl Query,
    slot: &str,
    retention: Duration,
) -> Result<Option<Diagnostic>> {
    let ages = watermark::ages(client, slot).await?;
    let retention = retention.as_secs_f64();
    Ok(shorter_retention(&ages, retention).map(|shorter| {
        let step = Step::new(format!("set prune.retention or --retention to {shorter} or less"));
        Diagnostic::new(format!("a retention of {} is too long to prune on this server", seconds(retention)))
            .with_detail("the server uses nearly 2^32 transaction ids in that time, or more, and beyond 2^32 no row appears to be old enough")
            .with_step(step.giving_up("deletes older rows that backfill could still republish"))
    }))
}

/// Works like [`check`] for `prune.retention`, if that is set.
pub(crate) async fn check_configured(
    client: &impl Query,
    config: &Config,
) -> Result<Option<Diagnostic>> {
    match config.prune.retention {
        Some(retention) => check(client, &config.postgres.slot, retention).await,
        None => Ok(None),
    }
}

/// Returns a setting that works, if `retention` seconds are too long. `ages` starts with the newest.
///
/// It counts only the ids that have been used, so that a short burst raises no warning.
fn shorter_retention(ages: &[WatermarkAge], retention: f64) -> Option<String> {
    let young = ages.partition_point(|age| age.seconds < retention);
    // The first expired watermark can be far older than the retention period, as after a long stop.
    let is_too_old = |age: &WatermarkAge| age.xids * (retention / age.seconds).min(1.0) >= XIDS_MAX;
    if !ages.iter().take(young + 1).any(is_too_old) {
        return None;
    }
    let recent = ages.iter().find(|age| age.xids >= XIDS_ADVISED)?;
    let hours = (recent.seconds * XIDS_ADVISED / recent.xids / 3600.0) as u64;
    Some(match hours {
        ..48 => format!("{}h", hours.max(1)),
        _ => format!("{}d", hours / 24),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: f64 = 86_400.0;

    /// Each watermark has its age in days, and the average number of ids a second since then.
    fn advice(retention_days: u32, watermarks: &[(u32, u32)]) -> Option<String> {
        let ages = watermarks.iter().map(|&(days, rate)| WatermarkAge {
            seconds: f64::from(days) * DAY,
            xids: f64::from(days) * DAY * f64::from(rate),
        });
        shorter_retention(&Vec::from_iter(ages), f64::from(retention_days) * DAY)
    }

    #[test]
    fn the_advised_retention_ends_the_warning() {
        let watermarks = Vec::from_iter((1..60).map(|days| (days, 1660)));
        assert_eq!(advice(30, &watermarks).unwrap(), "14d");
        assert_eq!(advice(14, &watermarks), None);
    }

    #[test]
    fn the_warning_precedes_the_wraparound_and_uses_the_recent_rate() {
        assert_eq!(advice(90, &[(28, 1660)]).unwrap(), "14d");
        assert_eq!(advice(30, &[(1, 30_000), (31, 2000)]).unwrap(), "19h");
    }

    #[test]
    fn a_burst_a_long_stop_and_a_busy_past_raise_no_warning() {
        assert_eq!(advice(30, &[]), None);
        assert_eq!(advice(30, &[(1, 20_000)]), None);
        assert_eq!(advice(7, &[(365, 1000)]), None);
        assert_eq!(advice(7, &[(8, 100), (20, 50_000)]), None);
    }
}
