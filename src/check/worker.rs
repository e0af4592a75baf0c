//! Reads the status that a running worker serves over HTTP.

pub(crate) mod document;

use std::time::Duration;

use document::{WorkerState, WorkerStatus};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::{net::TcpStream, time::timeout};

use super::{finding::Finding, kinds::Fault};
use crate::config::Config;
use crate::error::{Error, Refusal, Result};
use crate::kafka::tools;

const CONNECT_LIMIT: Duration = Duration::from_secs(1);
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
const ANSWER_MAX_BYTES: u64 = 8 << 20;

/// Returns a fault if the running worker reports that it is blocked. Some causes appear only on
/// writing, which `check` never does.
pub(super) async fn blocked(config: &Config) -> Option<Finding> {
    let worker = fetch_status(config, &mut false).await.ok()?;
    let fault = |needed| Finding::of(Fault::WorkerBlocked, &worker.diagnostic, needed);
    match worker.state {
        // Only the WAL shows which columns a row had, so no other check finds this.
        WorkerState::Refused if worker.refusal.as_deref() == Some(Refusal::Columns.name()) => {
            return Some(fault("rows that have the configured columns"));
        }
        // Only a write reveals a missing ACL. `check` examines the other causes of a disconnection
        // itself, and its result is newer than the worker's.
        WorkerState::Disconnected
            if worker.diagnostic.commands().iter().any(tools::changes_acls) => {}
        WorkerState::Blocked => {}
        _ => return None,
    }
    let mut finding = fault("a worker that can publish; it retries automatically");
    finding.found.insert_str(0, "the worker reports: ");
    Some(finding)
}

/// Reads `/status.json` from the worker of this configuration, if it runs on this machine. Sets
/// `is_frozen` if the connection was accepted but not answered, as happens when the process is suspended.
pub(crate) async fn fetch_status(config: &Config, is_frozen: &mut bool) -> Result<WorkerStatus> {
    let Some(address) = &config.observe.listen else {
        return Err(Error::transient(
            "the worker's status is unavailable because observe.listen is off",
        ));
    };
    let no_worker =
        || Error::transient(format!("no worker responds at {address} (observe.listen)"));
    let failed = |e: std::io::Error| no_worker().with_source(e);
    let connected = timeout(CONNECT_LIMIT, TcpStream::connect(address)).await;
    let mut stream = connected.map_err(|_| no_worker())?.map_err(failed)?;
    // With HTTP/1.0 the body is not chunked, and ends when the connection closes.
    let request =
        format!("GET /status.json HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let mut answer = Vec::new();
    let get = async {
        stream.write_all(request.as_bytes()).await?;
        stream.take(ANSWER_MAX_BYTES).read_to_end(&mut answer).await
    };
    let answered = timeout(ANSWER_LIMIT, get).await;
    *is_frozen = answered.is_err();
    answered.map_err(|_| no_worker())?.map_err(failed)?;
    let head = answer
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .ok_or_else(no_worker)?;
    let status: WorkerStatus =
        serde_json::from_slice(&answer[head + 4..]).map_err(|e| no_worker().with_source(e))?;
    match status.slot.as_str() {
        "" => Err(no_worker()),
        slot if slot == config.postgres.slot => Ok(status),
        other => Err(Error::transient(format!(
            "the worker at {address} uses another replication slot, {other}"
        ))),
    }
}
