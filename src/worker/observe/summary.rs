//! The first word and the steps of `status`, for the status page.
//!
//! The command's own code decides them, so that the two cannot drift apart. It queries the servers,
//! so it runs only on request, and all readers share one result.

use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

use crate::check::worker::WorkerStatus;
use crate::config::Config;
use crate::core::Step;

/// How long a result is reused, unless the worker's readiness changes.
const LIFETIME: Duration = Duration::from_secs(5);

/// The `/summary.json` document.
#[derive(Clone, Serialize)]
pub(crate) struct Summary {
    pub word: String,
    pub message: String,
    pub detail: Option<String>,
    pub steps: Vec<Step>,
    pub runbook: Option<&'static str>,
}

/// Returns what `status` would say, given this worker's own status.
pub(crate) type Summarize = for<'a> fn(&'a Config, WorkerStatus) -> LocalBoxFuture<'a, Summary>;

type Request = oneshot::Sender<Summary>;

/// Asks [`serve`] for a recent summary.
pub(super) async fn request(requests: &mpsc::Sender<Request>) -> Option<Summary> {
    let (request, reply) = oneshot::channel();
    requests.send(request).await.ok()?;
    reply.await.ok()
}

/// Answers one request after another. A reader that disconnects does not cancel the queries.
pub(super) async fn serve(
    mut requests: mpsc::Receiver<Request>,
    summarize: Summarize,
    config: &Config,
    worker: impl Fn() -> WorkerStatus,
) {
    let mut last: Option<(Instant, bool, Summary)> = None;
    while let Some(request) = requests.recv().await {
        let worker = worker();
        let is_ready = worker.ready;
        last.take_if(|(at, was_ready, _)| at.elapsed() >= LIFETIME || *was_ready != is_ready);
        let (.., summary) = match &last {
            Some(recent) => recent,
            None => {
                let summary = summarize(config, worker).await;
                &*last.insert((Instant::now(), is_ready, summary))
            }
        };
        let _ = request.send(summary.clone());
    }
}
