//! What the running worker says of itself.

use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::config::Config;
use crate::error::{Error, Result};
use crate::inspect::Finding;

const WORKER_LIMIT: Duration = Duration::from_secs(1);
const WORKER_ANSWER_MAX_BYTES: u64 = 8 << 20;

/// Why nothing gets through, where that shows only to whoever writes.
pub(crate) async fn blocked(config: &Config) -> Option<Finding> {
    let said = ask(config).await.ok()?;
    let reason = said["reason"].as_str()?;
    // The fix is one of the worker's typed commands, never a part of the reason, which may contain data.
    let mut commands = said["commands"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let remedy = commands.find_map(|command| {
        Some((reason.split_once(&format!(" (`{command}` puts that right)"))?.0, command))
    });
    let (found, fix) = match (said["state"].as_str()?, remedy) {
        ("blocked" | "disconnected", Some(told)) => told,
        ("blocked", None) => (reason, "see `outbox-tailer status`"),
        _ => return None,
    };
    let needed = "events that get through; the worker tries again by itself";
    Some(Finding::fault("worker_blocked", format!("the worker says: {found}"), needed, fix))
}

/// `/status.json` of the worker of this configuration, if it runs on this machine.
///
/// # Errors
/// A wait when nobody answers, or somebody else.
pub(crate) async fn ask(config: &Config) -> Result<Value> {
    let Some(address) = &config.observe.listen else {
        return Err(Error::wait("not asked, observe.listen is off"));
    };
    let asked = async {
        let mut stream = TcpStream::connect(address).await?;
        // With 1.0 the body comes in one piece, up to the end of the connection.
        let request = format!("GET /status.json HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.take(WORKER_ANSWER_MAX_BYTES).read_to_end(&mut answer).await?;
        std::io::Result::Ok(answer)
    };
    let nobody = || Error::wait(format!("none answers at {address} (observe.listen)"));
    let answer =
        timeout(WORKER_LIMIT, asked).await.map_err(|_| nobody())?.map_err(|e| nobody().because(e))?;
    let head = answer.windows(4).position(|four| four == b"\r\n\r\n").ok_or_else(nobody)?;
    let said: Value = serde_json::from_slice(&answer[head + 4..]).map_err(|e| nobody().because(e))?;
    match said["slot"].as_str() {
        Some(slot) if slot == config.postgres.slot => Ok(said),
        Some(other) => Err(Error::wait(format!("at {address} is that of slot {other}"))),
        None => Err(nobody()),
    }
}
