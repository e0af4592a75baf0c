//! Shortens a failing plan.

use std::time::{Duration, Instant};

use super::history::Outcome;
use super::plan::Plan;
use super::run_all;
use crate::support::servers::Postgres;

/// Removes ever smaller runs of steps, as long as the plan still breaks the same rule. Starts no
/// further attempt after `limit`.
pub fn shrink(
    servers: &[Postgres],
    mut plan: Plan,
    mut outcome: Outcome,
    limit: Duration,
) -> (Plan, Outcome) {
    let began = Instant::now();
    let rule = |outcome: &Outcome| outcome.violation.as_ref().map(|violation| violation.rule);
    let mut size = plan.steps.len().div_ceil(4);
    // The steps from this index on have been tried at the current size.
    let mut end = plan.steps.len();
    while size > 0 && began.elapsed() < limit {
        let ends = Vec::from_iter((1..=end).rev().step_by(size).take(servers.len()));
        let without = |end: &usize| plan.without(end.saturating_sub(size)..*end);
        let candidates = Vec::from_iter(ends.iter().map(without));
        let tried = run_all(servers, &candidates).into_iter().zip(candidates);
        for ((result, candidate), tried_end) in tried.zip(ends) {
            end = tried_end.saturating_sub(size);
            if rule(&result) == rule(&outcome) {
                (plan, outcome) = (candidate.prefix(result.steps), result);
                end = end.min(plan.steps.len());
                break;
            }
        }
        if end == 0 {
            (size, end) = (size / 2, plan.steps.len());
        }
    }
    (plan, outcome)
}
