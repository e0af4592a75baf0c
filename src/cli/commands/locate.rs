//! `locate`: shows where one event, or each event of one key, is in Kafka.

use std::time::Duration;

use crate::cli::args::LocateArgs;
use crate::config::Config;
use crate::error::Result;
use crate::outbox::selection::Selection;
use crate::outbox::verification::locate::{self, LocateQuery};
use crate::output::print;

/// Returns the exit code.
pub(crate) async fn locate(config: &Config, args: &LocateArgs) -> Result<u8> {
    let query = LocateQuery {
        selection: Selection {
            table: args.table.clone(),
            id: Vec::from_iter(args.id.clone()),
            key: Vec::from_iter(args.key.clone()),
            ..Selection::default()
        },
        at: args.at.clone(),
        group: args.group.clone(),
        whole_topic: args.whole_topic,
        wait: Duration::from_secs(args.wait),
    };
    query.selection.note_uncovered(config, "locate")?;
    let story = locate::locate(config, &query).await?;
    let limit = args.limit as usize;
    print(&if args.json {
        format!("{}\n", story.json(limit))
    } else {
        story.text(limit)
    })?;
    Ok(story.conclusion().exit_code())
}
