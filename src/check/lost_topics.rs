//! Reports topics that have lost acknowledged events.

use std::time::Duration;

use tokio::time::timeout;

use crate::check::{Finding, Severity};
use crate::config::Config;
use crate::postgres;
use crate::state::lost_topics::{TopicNotes, describe};

const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Returns a warning for each topic that has lost events. Other checks report an unreachable
/// server.
pub(crate) async fn check(config: &Config) -> Vec<Finding> {
    let read = async {
        let sql = postgres::connect(&config.postgres).await?;
        TopicNotes::read(&sql.client, config, &config.postgres.slot).await
    };
    let Ok(Ok(notes)) = timeout(TIME_LIMIT, read).await else {
        return Vec::new();
    };
    let warning = |topic: &String| {
        let needed = "a topic that still contains the events it has acknowledged";
        Finding::of(
            Severity::Warning,
            "topic_lost_events",
            &describe(&Vec::from_iter(config.outboxes().cloned()), topic),
            needed,
        )
    };
    notes
        .compare(config, TIME_LIMIT)
        .await
        .lost
        .iter()
        .map(warning)
        .collect()
}
