//! The steps for events that Kafka might lack, as `status`, `check` and the commands print them.

mod obstacle;

use std::collections::{BTreeMap, BTreeSet};

use self::obstacle::{Events, Obstacle};
use super::{summary::Summary, verdict::Verdict};
use crate::config::Config;
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Step};
use crate::output::outln;
use crate::state::rows::verification::{VerificationStatus, release_step};

/// What an operator can do.
#[derive(Default)]
pub(crate) struct Advice {
    /// Why the usual command is not among the steps.
    obstacle: Option<String>,
    steps: Vec<Step>,
}

impl Advice {
    fn plain(step: Step) -> Self {
        Advice {
            obstacle: None,
            steps: vec![step],
        }
    }

    /// Returns the advice that replaces the command `usual`.
    fn instead_of(usual: &'static str, obstacle: Obstacle) -> Self {
        let (obstacle, steps) = match obstacle {
            Obstacle::UnrecordedChange(entry) => (
                format!(
                    "init has not recorded a change of topic, key or id header in {}, so repair would publish the earlier events again",
                    quote::text(&entry)
                ),
                vec![
                    Step::with("if the change is intended, run", Command::tailer("init"))
                        .followed_by(" and restart the worker"),
                    Step::new("otherwise correct [[outbox]]"),
                ],
            ),
            Obstacle::Compacted(topic) => (
                format!("topic {topic} is compacted, so a late event would roll its key back"),
                vec![
                    Step::with(
                        "to see whether that affects these events, and how to release them, run",
                        Command::tailer(usual).flag("--dry-run"),
                    )
                    .followed_by("; if it does not, omit --dry-run"),
                    Step::new(
                        "if consumers lack the state of a key, let the application write a new event for it",
                    ),
                ],
            ),
            Obstacle::LostDeadLetters(ids) => (
                "Kafka has lost dead letters, whose events repair does not publish".to_owned(),
                steps_for_dead_letters(&ids),
            ),
            Obstacle::WithoutRows { has_partitions } => (
                "no row has the id and the key of a listed event, so repair cannot clear it"
                    .to_owned(),
                steps_without_rows(has_partitions),
            ),
        };
        Advice {
            obstacle: Some(obstacle),
            steps,
        }
    }

    /// Returns a diagnostic with `message`, the obstacle as its detail, and the steps.
    fn describe(self, message: &str) -> Diagnostic {
        let mut problem = Diagnostic::new(message);
        if let Some(obstacle) = self.obstacle {
            problem = problem.with_detail(obstacle);
        }
        problem.with_steps(self.steps)
    }

    /// Prints the obstacle and each step on a line of its own.
    pub(crate) fn print(&self) {
        let steps = self.steps.iter().map(Step::text);
        for line in self.obstacle.as_deref().into_iter().chain(steps) {
            outln!("{line}");
        }
    }
}

/// Describes the listed events with all their steps, if there are any.
pub(crate) async fn describe_unverified(
    config: &Config,
    status: &VerificationStatus,
) -> Option<Diagnostic> {
    let listed = status.problem()?;
    let verdicts = status.unverified_events.keys().collect();
    let mut advice = for_listed(config, verdicts).await.unwrap_or_default();
    advice.steps.splice(..0, listed.steps());
    let release = release_step(Command::tailer("unverified --release"));
    Some(advice.describe(listed.message()).with_step(release))
}

/// Returns how to clear listed events with these verdicts. Nothing clears a wrong order.
pub(crate) async fn for_listed(config: &Config, verdicts: BTreeSet<&String>) -> Option<Advice> {
    let has = |wanted: &str| verdicts.iter().any(|verdict| *verdict == wanted);
    let may_be_changed = has("different") || has("cannot_tell");
    let usual = if has("missing") {
        repair_step().followed_by("; it also clears the events that Kafka has")
    } else if may_be_changed {
        let lead =
            "to clear those that Kafka has, for example after correcting the configuration, run";
        Step::with(lead, Command::tailer("repair"))
            .giving_up("also publishes any missing events, after newer ones of their key")
    } else {
        return None;
    };
    let obstacle = obstacle::find(config, Events::Listed).await;
    let may_match_rows = matches!(obstacle, None | Some(Obstacle::Compacted(_)));
    let mut advice = obstacle.map_or(Advice::plain(usual), |it| Advice::instead_of("repair", it));
    if may_be_changed && may_match_rows && config.prune.compare_values {
        let setting = Step::new(
            "if the application changes rows after their publication, set prune.compare_values = false and restart the worker",
        );
        let setting = setting.giving_up(
            "lets prune delete a row whose record has another value, even if that is another event with the same key and id",
        );
        advice.steps.insert(0, setting);
    }
    Some(advice)
}

/// Returns how to publish the events that a comparison has found missing.
pub(crate) async fn for_missing(config: &Config, summary: &Summary) -> Advice {
    let missing = (summary.events.iter()).filter(|event| event.verdict == Verdict::Missing);
    let mut tables = Vec::from_iter(missing.map(|event| event.table.clone()));
    // The events that the summary does not name can be of any table.
    if (tables.len() as u64) < summary.count(|verdict| verdict == Verdict::Missing) {
        tables.clone_from(&summary.tables);
    }
    match obstacle::find(config, Events::MissingFrom(&tables)).await {
        Some(obstacle) => Advice::instead_of("repair", obstacle),
        None => Advice::plain(repair_step()),
    }
}

/// Replaces the step of a diagnostic that advises `backfill --not-streamed`, if that might refuse.
pub(crate) async fn revise_not_streamed(config: &Config, found: Diagnostic) -> Diagnostic {
    if !found.steps().is_empty()
        && let Some(obstacle) = obstacle::find(config, Events::NotStreamed).await
    {
        let advice = Advice::instead_of("backfill --not-streamed", obstacle);
        return advice.describe(found.message());
    }
    found
}

/// Returns the step for missing events. Records that expired under an earlier retention setting cannot
/// be distinguished from lost ones.
fn repair_step() -> Step {
    Step::run(Command::tailer("repair")).followed_by(
        " to publish the missing events again, behind newer ones, unless their records expired before the topic's retention was raised",
    ).lossy()
}

fn steps_without_rows(has_partitions: bool) -> Vec<Step> {
    let attach = Step::with(
        "if its partition was detached, attach that again, and then run",
        Command::tailer("repair"),
    );
    let attach = has_partitions.then(|| attach.giving_up("puts the event behind newer ones"));
    let resend = Step::new(
        "if consumers need an event whose row is gone, let the application send its key's current state",
    );
    attach.into_iter().chain([resend]).collect()
}

/// Returns the steps that publish these events, whose `ids` are grouped by table, and then clear them.
fn steps_for_dead_letters(ids: &BTreeMap<String, Vec<String>>) -> Vec<Step> {
    let publish = |(table, ids): (&String, &Vec<String>)| {
        let command = Command::tailer("backfill --include-dead-letters").option("--table", table);
        let command = ids.iter().fold(command, |it, id| it.option("--id", id));
        Step::with("once the events can be published, run", command)
            .giving_up("puts them behind newer events")
    };
    let clear = Step::with("then clear them with", Command::tailer("repair"))
        .giving_up("also publishes any missing events, after newer ones of their key");
    ids.iter().map(publish).chain([clear]).collect()
}
