//! The worker's monitoring endpoints: metrics, health checks and a status page.
//!
//! ```text
//! run, session ──▶ SharedStatus ──▶ /metrics  /healthz  /readyz  /  /status.json  /summary.json
//!                                     ▲
//!                            sampler ─┘ queries the slot every 5 s on its own connection
//! ```
//!
//! The streaming session writes to [`SharedStatus`] and never waits for a reader. The endpoints run
//! on their own thread, so they keep working while Kafka is stalled, PostgreSQL is down or the
//! worker has halted.

mod http;
mod latency;
mod lost_commits;
mod metrics;
mod sampler;
pub(crate) mod slot;
pub(super) mod status;
pub(crate) mod summary;
pub(crate) mod trend;

pub(crate) use status::unix_seconds;

use std::net::TcpListener;
use std::time::Duration;

use crate::config::Config;
use crate::error::{Error, Result};
use status::SharedStatus;
use summary::Summarize;

/// Starts the monitoring thread, unless `observe.listen` is off.
///
/// Fails with a configuration error if the address cannot be bound. An address that is merely in
/// use is retried in the background, because publishing matters more than metrics.
pub(super) fn start(config: &Config, status: &SharedStatus, summarize: Summarize) -> Result<()> {
    let Some(address) = config.observe.listen.clone() else {
        return Ok(());
    };
    let mut bound = match TcpListener::bind(&address) {
        Err(e) if e.kind() != std::io::ErrorKind::AddrInUse => {
            return Err(
                Error::usage(format!("could not listen on {address} (observe.listen)"))
                    .with_hint("choose another address, or \"off\" to disable the HTTP server")
                    .with_source(e),
            );
        }
        bound => bound,
    };
    if bound.is_err() {
        tracing::warn!(
            address,
            "observe.listen is already in use; metrics and health checks are unavailable until the address becomes free"
        );
    }
    let (config, status) = (config.clone(), status.clone());
    let observe = move || {
        while bound.is_err() {
            std::thread::sleep(Duration::from_secs(1));
            bound = TcpListener::bind(&address);
        }
        if let Err(e) = bound.and_then(|listener| http::run(listener, config, status, summarize)) {
            tracing::error!(error = %e, "could not start the HTTP server; metrics and health checks are unavailable");
        }
    };
    let thread = std::thread::Builder::new()
        .name("observer".to_owned())
        .spawn(observe);
    thread.map_err(|e| Error::bug("could not start the monitoring thread").with_source(e))?;
    Ok(())
}
