//! Shows the progress of a recovery: on the terminal or in the log, and to `status` on any host.
//!
//! For `status`, a session of its own holds a lock that names the slot, and keeps the progress in its
//! `application_name`. Every role can read that (`pg_stat_get_activity` in pgstatfuncs.c). Nothing is
//! stored, so a recovery that was killed leaves nothing behind.
//! If that session cannot be opened, the recovery logs a warning and continues.

use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::config::PostgresConfig;
use crate::error::Result;
use crate::output::{Throttle, Ticker};
use crate::postgres::{self, Query, SqlSession};
use crate::recovery::progress::{ProgressTracker, RecoveryProgress};
use crate::state::slot::recovery;

const NAME_PREFIX: &str = "outbox-tailer recovery ";
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const RECONNECT_PAUSE: Duration = Duration::from_secs(5);

/// Makes the server release the locks within a minute if the client's host dies. The operating
/// system's default is usually two hours.
const KEEPALIVES: &str =
    "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3";

/// Reports the progress of its tracker until it is dropped.
pub(crate) struct ProgressReporter {
    pub(super) tracker: ProgressTracker,
    _ticker: Ticker,
    announcer: Option<JoinHandle<()>>,
}

impl ProgressReporter {
    /// Prints lines that begin with `subject`, for work that `status` must not call a recovery.
    pub(crate) fn local(subject: &'static str) -> Self {
        let tracker = ProgressTracker::new();
        let shown = tracker.clone();
        let ticker = Ticker::start(move || {
            let progress = shown.now();
            (format!("{subject}: {progress}"), progress.share())
        });
        ProgressReporter {
            tracker,
            _ticker: ticker,
            announcer: None,
        }
    }

    /// Prints the progress, and shows it to `status`. A failure of that does not end the recovery.
    pub(crate) fn announced(settings: &PostgresConfig) -> Self {
        let mut reporter = Self::local("recovery");
        let (settings, tracker) = (settings.clone(), reporter.tracker.clone());
        reporter.announcer = Some(tokio::spawn(async move {
            let mut warnings = Throttle::default();
            loop {
                if let Err(e) = announce(&settings, &tracker).await
                    && warnings.allows("")
                {
                    tracing::warn!("status cannot show the progress: {}", e.cause());
                }
                sleep(RECONNECT_PAUSE).await;
            }
        }));
        reporter
    }
}

impl Drop for ProgressReporter {
    fn drop(&mut self) {
        if let Some(announcer) = &self.announcer {
            announcer.abort();
        }
    }
}

/// Opens a session whose locks do not outlast this host for long.
pub(super) async fn connect(settings: &PostgresConfig) -> Result<SqlSession> {
    let sql = postgres::connect(settings).await?;
    sql.client
        .script("set the server's TCP keepalives", KEEPALIVES)
        .await?;
    Ok(sql)
}

/// Keeps the progress in a new session's name, until that session fails.
async fn announce(settings: &PostgresConfig, tracker: &ProgressTracker) -> Result<()> {
    let sql = connect(settings).await?;
    recovery::announce(&sql.client, &settings.slot).await?;
    loop {
        let name = escape_literal(&session_name(tracker.now()));
        let rename = format!("SET application_name = {name}");
        sql.client.script("set application_name", &rename).await?;
        sleep(UPDATE_INTERVAL).await;
    }
}

/// Returns the progress of the slot's recovery, if one is running.
pub(crate) async fn running_recovery(
    client: &impl Query,
    slot: &str,
) -> Result<Option<RecoveryProgress>> {
    let name = recovery::announcer_name(client, slot).await?;
    // A session that has only just taken the lock still has the usual name.
    Ok(name.map(|name| parse_session_name(&name).unwrap_or_default()))
}

/// Formats the progress briefly, because PostgreSQL truncates the name to 63 bytes.
fn session_name(progress: RecoveryProgress) -> String {
    let RecoveryProgress { done, seconds, .. } = progress;
    let phase = <&str>::from(progress.phase);
    let total = progress.total.map(|total| format!("/{total}"));
    let total = total.unwrap_or_default();
    format!("{NAME_PREFIX}{phase} {done}{total} {seconds}s")
}

fn parse_session_name(name: &str) -> Option<RecoveryProgress> {
    let mut words = name.strip_prefix(NAME_PREFIX)?.split(' ');
    let (phase, counts, time) = (words.next()?, words.next()?, words.next()?);
    let mut counts = counts.split('/').map(str::parse);
    Some(RecoveryProgress {
        phase: phase.parse().ok()?,
        done: counts.next()?.ok()?,
        total: counts.next().transpose().ok()?,
        seconds: time.strip_suffix('s')?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::progress::RecoveryPhase;

    #[test]
    fn the_progress_of_a_long_recovery_fits_into_a_session_name() {
        for total in [None, Some(9_999_999_999)] {
            let progress = RecoveryProgress {
                phase: RecoveryPhase::Publish,
                done: 9_999_999_998,
                total,
                seconds: 9_999_999,
            };
            let name = session_name(progress);
            assert!(name.len() <= 63, "{name}");
            assert_eq!(parse_session_name(&name), Some(progress));
        }
        assert_eq!(parse_session_name("outbox-tailer"), None);
    }
}
