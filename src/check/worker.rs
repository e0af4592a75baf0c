//! Reads the status that a running worker serves over HTTP.

pub(crate) mod document;

use std::time::Duration;

use document::{WorkerState, WorkerStatus};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::check::{Finding, Severity};
use crate::config::Config;
use crate::error::{Error, Refusal, Result};
use crate::kafka::tools;

const CONNECT_LIMIT: Duration = Duration::from_secs(1);
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
const WORKER_ANSWER_MAX_BYTES: u64 = 8 << 20;

pub(crate) struct WorkerReply {
    pub status: Result<WorkerStatus>,
    /// Whether the connection was accepted but not answered, as happens when the process is
    /// suspended.
    pub is_frozen: bool,
}

/// Returns a fault if the running worker reports that it is blocked. Some causes appear only on
/// writing, which `check` never does.
pub(crate) async fn blocked(config: &Config) -> Option<Finding> {
    let WorkerStatus {
        state,
        diagnostic,
        refusal,
        ..
    } = fetch_status(config).await.status.ok()?;
    // Only the WAL shows which columns a row had, so no other check finds this.
    if state == WorkerState::Refused && refusal.as_deref() == Some(Refusal::Columns.name()) {
        return Some(Finding::of(
            Severity::Fault,
            "worker_blocked",
            &diagnostic,
            "rows that have the configured columns",
        ));
    }
    let needed = "a worker that can publish; it retries automatically";
    let finding = Finding::of(Severity::Fault, "worker_blocked", &diagnostic, needed);
    // Only a write reveals a missing ACL. `check` examines the other causes of a disconnection
    // itself, and its result is newer than the worker's.
    let lacks_acl = diagnostic.commands().iter().any(tools::changes_acls);
    let is_blocked =
        state == WorkerState::Blocked || (state == WorkerState::Disconnected && lacks_acl);
    is_blocked.then(|| Finding {
        found: format!("the worker reports: {}", finding.found),
        ..finding
    })
}

/// Reads `/status.json` from the worker of this configuration, if it runs on this machine.
pub(crate) async fn fetch_status(config: &Config) -> WorkerReply {
    let mut is_frozen = false;
    let asked = async {
        let Some(address) = &config.observe.listen else {
            return Err(Error::transient(
                "the worker's status is unavailable because observe.listen is off",
            ));
        };
        let no_worker =
            || Error::transient(format!("no worker responds at {address} (observe.listen)"));
        let connected = timeout(CONNECT_LIMIT, TcpStream::connect(address))
            .await
            .map_err(|_| no_worker())?;
        let answer = timeout(
            ANSWER_LIMIT,
            get(connected.map_err(|e| no_worker().with_source(e))?, address),
        )
        .await;
        is_frozen = answer.is_err();
        let answer = answer
            .map_err(|_| no_worker())?
            .map_err(|e| no_worker().with_source(e))?;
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
    };
    WorkerReply {
        status: asked.await,
        is_frozen,
    }
}

async fn get(mut stream: TcpStream, address: &str) -> std::io::Result<Vec<u8>> {
    // With HTTP/1.0 the body is not chunked, and ends when the connection closes.
    let request =
        format!("GET /status.json HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream
        .take(WORKER_ANSWER_MAX_BYTES)
        .read_to_end(&mut answer)
        .await?;
    Ok(answer)
}
