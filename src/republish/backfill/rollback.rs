//! Guards against publishing an event behind a newer one of its key. On a compacted topic, the older
//! event would become the key's state.

use std::collections::BTreeSet;

use crate::config::KafkaConfig;
use crate::core::{Diagnostic, Step};
use crate::error::{Error, Result};
use crate::kafka::admin::cluster::retention;
use crate::outbox::records::REPUBLISHED_HEADER;
use crate::output::note;
use crate::state::tables::list;

const ROLLBACK: &str = "an event that arrives behind a newer one rolls its key back, and compaction then deletes the newer one";

/// Warns of events that are out of order. `events` begins the sentence, as "3 events will" does.
pub(crate) fn warn_of_order(events: &str) {
    note(&format!(
        "warning: {events} arrive after newer events with the same key; consumers must not let a record with the header {REPUBLISHED_HEADER} overwrite newer state, and may discard and rebuild a key's state only if all of its events are republished while the application is paused"
    ));
}

/// The topics that one table's rows are about to be published to.
pub(crate) struct Destination {
    pub topics: BTreeSet<String>,
    /// The step that gives these rows up, if they must not go to a compacted topic.
    pub release: Option<Step>,
}

/// Warns of the topics that are or might be compacted.
///
/// A compacted topic of a destination with a `release` is a usage error instead, which a dry run
/// only prints.
pub(crate) async fn check(
    kafka: &KafkaConfig,
    destinations: &[Destination],
    dry_run: bool,
) -> Result<()> {
    let topics = BTreeSet::from_iter(destinations.iter().flat_map(|to| &to.topics));
    if topics.is_empty() {
        return Ok(());
    }
    let topics = Vec::from_iter(topics.into_iter().cloned());
    let policies = match retention(kafka, &topics).await {
        Err(_) if dry_run => Default::default(),
        policies => policies?,
    };
    let (mut compacted, unknown): (Vec<_>, Vec<_>) =
        (topics.into_iter()).partition(|topic| policies.contains_key(topic));
    compacted.retain(|topic| policies[topic].is_compacted);

    if !compacted.is_empty() {
        let fact = match &compacted[..] {
            [topic] => format!("topic {topic} is compacted"),
            topics => format!("topics {} are compacted", list(topics)),
        };
        let mut problem = Diagnostic::new(fact).with_detail(ROLLBACK);
        let affected = (destinations.iter())
            .filter(|to| compacted.iter().any(|topic| to.topics.contains(topic)));
        let releases = Vec::from_iter(affected.filter_map(|to| to.release.clone()));
        if !releases.is_empty() {
            problem = problem
                .with_hint("if consumers lack the state of a key, let the application write a new event for it")
                .with_steps(releases)
                .with_step(Step::new("or, if you accept that this can roll keys back, add --allow-rollback").lossy());
            if !dry_run {
                return Err(Error::usage(problem));
            }
        }
        note(&format!("warning: {problem}"));
    }
    if !unknown.is_empty() {
        note(&format!(
            "warning: could not read the cleanup policy of {}: on a compacted topic, {ROLLBACK}",
            list(&unknown)
        ));
    }
    Ok(())
}
