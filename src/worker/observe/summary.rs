//! The first word and the steps of `status`, for the status page.
//!
//! The command's own code decides them, so that the two cannot drift apart. It queries the servers,
//! so it runs only on request, and all readers share one result.

use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

use crate::config::Config;
use crate::core::{Diagnostic, Step};
use crate::recovery::RecoveryProgress;
use crate::worker_status::{WorkerState, WorkerStatus};

/// How long a result is reused, unless the worker's readiness changes.
const LIFETIME: Duration = Duration::from_secs(5);
/// A standby worker does not know whether events are pending. To find out, it decodes a temporary
/// copy of the slot, which takes one of the server's free slots.
const STANDBY_LIFETIME: Duration = Duration::from_secs(60);

/// The `/summary.json` document.
#[derive(Clone, Serialize)]
pub(crate) struct Summary {
    pub word: String,
    pub message: String,
    pub detail: Option<String>,
    pub steps: Vec<Step>,
    pub runbook: Option<&'static str>,
    pub runbook_url: Option<String>,
    pub recovery: Option<RecoveryProgress>,
    pub other_problems: Vec<OtherProblem>,
}

/// A problem that needs attention besides the headline's.
#[derive(Clone, Serialize)]
pub(crate) struct OtherProblem {
    cause: String,
    steps: Vec<Step>,
    runbook: Option<&'static str>,
    runbook_url: Option<String>,
}

impl Summary {
    /// Adds the parts of a problem that the headline does not have.
    pub(crate) fn add(
        &mut self,
        config: &Config,
        problem: &Diagnostic,
        runbook: Option<&'static str>,
    ) {
        let mut steps = problem.steps();
        if steps == self.steps {
            steps.clear();
        }
        if !steps.is_empty() || !self.message.contains(problem.message()) {
            let runbook = runbook.filter(|_| runbook != self.runbook);
            self.other_problems.push(OtherProblem {
                cause: problem.cause(),
                steps,
                runbook,
                runbook_url: config.observe.runbook_link(runbook),
            });
        }
    }
}

/// Returns what `status` would say, given this worker's own status.
pub(crate) type Summarize = for<'a> fn(&'a Config, WorkerStatus) -> LocalBoxFuture<'a, Summary>;

type Request = oneshot::Sender<Summary>;

/// How the worker was running when a summary was computed.
#[derive(Clone, Copy, PartialEq)]
enum Readiness {
    Ready,
    Standby,
    NotReady,
}

impl Readiness {
    fn of(state: WorkerState) -> Self {
        match state {
            WorkerState::Standby => Self::Standby,
            _ if state.is_ready() => Self::Ready,
            _ => Self::NotReady,
        }
    }

    /// Returns how long that summary can be reused, given the current readiness.
    fn lifetime(self, now: Self) -> Duration {
        match self {
            _ if self != now => Duration::ZERO,
            Self::Standby => STANDBY_LIFETIME,
            Self::Ready | Self::NotReady => LIFETIME,
        }
    }
}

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
    let mut last: Option<(Instant, Readiness, Summary)> = None;
    while let Some(request) = requests.recv().await {
        let worker = worker();
        let readiness = Readiness::of(worker.state);
        last.take_if(|(at, then, summary)| {
            // During a recovery, a standby worker needs no temporary slot either.
            let has_old_count = summary.recovery.is_some() && at.elapsed() >= LIFETIME;
            has_old_count || at.elapsed() >= then.lifetime(readiness)
        });
        let (.., summary) = match &last {
            Some(recent) => recent,
            None => {
                let summary = summarize(config, worker).await;
                &*last.insert((Instant::now(), readiness, summary))
            }
        };
        let _ = request.send(summary.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use WorkerState::{CatchingUp, Refused, Standby, Streaming};

    #[test]
    fn a_summary_lasts_a_minute_only_while_the_worker_stays_on_standby() {
        let seconds = |then, now| Readiness::of(then).lifetime(Readiness::of(now)).as_secs();
        assert_eq!(seconds(Standby, Standby), 60);
        assert_eq!(seconds(Standby, Refused), 0);
        assert_eq!(seconds(Standby, Streaming), 0);
        assert_eq!(seconds(CatchingUp, Streaming), 5);
    }
}
