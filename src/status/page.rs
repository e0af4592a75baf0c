//! Renders the head of the status for the worker's status page.

use futures_util::future::LocalBoxFuture;

use super::facts::Facts;
use super::gather::gather_in_worker;
use super::verdict::Verdict;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::worker::observe::summary::Summary;
use crate::worker_status::WorkerStatus;

/// Returns what `status` would say, given the worker's own status.
pub(crate) fn summarize(config: &Config, worker: WorkerStatus) -> LocalBoxFuture<'_, Summary> {
    Box::pin(async move {
        let facts = gather_in_worker(config, worker).await;
        render(&facts, Verdict::of(&facts))
    })
}

fn render(facts: &Facts<'_>, verdict: Verdict) -> Summary {
    let config = facts.config;
    let cause = match verdict.failure {
        Some(failure) => failure.diagnostic,
        None => Diagnostic::new(verdict.line),
    };
    let runbook = verdict.advice.as_ref().map(|advice| advice.runbook);
    let mut summary = Summary {
        word: verdict.level.word(),
        message: cause.message().to_owned(),
        detail: cause.detail().map(str::to_owned),
        runbook,
        runbook_url: config.observe.runbook_link(runbook),
        recovery: facts.recovery(),
        steps: verdict
            .advice
            .map(|advice| advice.steps)
            .unwrap_or_default(),
        other_problems: Vec::new(),
    };
    if let Err(e) = &facts.kafka {
        summary.add(config, &e.diagnostic(), None);
    }
    for alarm in verdict.alarms {
        summary.add(config, &alarm.diagnostic, alarm.runbook);
    }
    summary
}
