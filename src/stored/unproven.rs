//! Stored rows of which nothing in the database proves that they are delivered, when nobody streams.
//!
//! The position alone does not: a row's xmin tells when its transaction began, and one that began before
//! the position was reached may have committed after it. A watermark that the position has passed does (see
//! [`crate::state::watermark`]). An update gives a row a new xmin, which makes it look younger: such a row is looked for in
//! the topic, as those after the watermark are (see [`crate::stored::topic_events`]).

use std::time::{Duration, SystemTime};

use tokio_postgres::Client;

use crate::core::Lsn;
use crate::error::Result;
use crate::ownership::OwnerColumn;
use crate::state::watermark::Watermark;
use crate::stored::rows::Stored;
use crate::stored::topic::CLOCKS;

/// What the newest watermark proves that the position has passed.
pub(crate) struct Passed {
    watermark: Watermark,
    /// No event that it does not prove was published before this time; `None` where that is not known.
    pub since: Option<SystemTime>,
    /// Partitions that were detached for a while: what was written to them then was never streamed.
    pub doubtful: Vec<u32>,
}

impl Passed {
    pub(crate) async fn by(
        client: &Client,
        slot: &str,
        position: Lsn,
        doubtful: Vec<u32>,
    ) -> Result<Option<Self>> {
        let Some(watermark) = Watermark::find(client, slot, position, Duration::ZERO).await? else {
            return Ok(None);
        };
        // It proves nothing of transactions that were open then. When none of them had begun yet, nothing of
        // theirs and of later ones was published.
        let taken_at = watermark.proves_all_until(client, slot).await?;
        let since = taken_at.filter(|_| doubtful.is_empty()).map(|taken_at| taken_at - CLOCKS);
        Ok(Some(Passed { watermark, since, doubtful }))
    }
}

/// The condition for rows that were to be delivered and that no watermark proves. Those that the slot never
/// had to stream are left alone, and so are those of pollers; `astray`: they deliver no more, and what is pending
/// was written past the trigger.
pub(crate) fn unproven(table: &Stored, passed: Option<&Passed>, astray: bool) -> String {
    let ours = table.shared.as_ref().map_or("true".to_owned(), OwnerColumn::is_ours);
    let unproven = match passed {
        None => ours,
        Some(Passed { watermark, doubtful, .. }) => {
            let doubtful = doubtful.iter().map(|oid| format!(" OR r.tableoid = {oid}")).collect::<String>();
            format!("{ours} AND (NOT ({}){doubtful})", watermark.covers("r"))
        }
    };
    let astray = table.shared.as_ref().filter(|_| astray);
    let astray = astray.map_or(String::new(), |column| format!(" OR {}", column.is_pending()));
    format!("({unproven}{astray}) AND NOT {}", table.on_record)
}
