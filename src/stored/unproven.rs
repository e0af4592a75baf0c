//! Selects the stored rows whose delivery the database cannot prove, while no worker is streaming.
//!
//! The position alone is no proof: a row's xmin shows when its transaction began, and that
//! transaction may have committed after the position. A watermark that the position has passed is
//! proof (see [`crate::state::watermark`]). An update gives a row a newer xmin, so such a row is
//! searched for in the topic, like the rows after the watermark (see
//! [`crate::stored::topic_events`]).

use std::time::{Duration, SystemTime};

use tokio_postgres::Client;

use crate::core::Lsn;
use crate::error::Result;
use crate::ownership::OwnerColumn;
use crate::state::forks::CLOCK_SKEW;
use crate::state::watermark::Watermark;
use crate::stored::rows::StoredTable;

/// The newest watermark that the position has passed, which proves that older rows were delivered.
pub(crate) struct PassedWatermark {
    watermark: Watermark,
    /// A time before which no event that the watermark does not cover was published, if one is
    /// known.
    pub since: Option<SystemTime>,
    /// The OIDs of partitions that were temporarily detached. Rows written to them meanwhile were
    /// never streamed.
    pub reattached: Vec<u32>,
}

impl PassedWatermark {
    pub(crate) async fn find(
        client: &Client,
        slot: &str,
        position: Lsn,
        doubtful: Vec<u32>,
    ) -> Result<Option<Self>> {
        let Some(watermark) = Watermark::find(client, slot, position, Duration::ZERO).await? else {
            return Ok(None);
        };
        // The watermark proves nothing about transactions that were open when it was taken. Before
        // the first of those began, none of their events or later ones can have been published.
        let taken_at = watermark.proves_all_until(client, slot).await?;
        let since = taken_at
            .filter(|_| doubtful.is_empty())
            .map(|taken_at| taken_at - CLOCK_SKEW);
        Ok(Some(PassedWatermark {
            watermark,
            since,
            reattached: doubtful,
        }))
    }
}

/// Returns the SQL condition for rows that had to be delivered and that no watermark covers. It
/// excludes poller-owned rows and rows that the slot never had to stream. If `unstamped` is set,
/// the pollers have stopped, so pending rows bypassed the cutover trigger and are included.
pub(crate) fn unproven(
    table: &StoredTable,
    passed: Option<&PassedWatermark>,
    unstamped: bool,
) -> String {
    let ours = table
        .owner_column
        .as_ref()
        .map_or("true".to_owned(), OwnerColumn::is_stream_owned);
    let unproven = match passed {
        None => ours,
        Some(PassedWatermark {
            watermark,
            reattached: doubtful,
            ..
        }) => {
            let doubtful = doubtful
                .iter()
                .map(|oid| format!(" OR r.tableoid = {oid}"))
                .collect::<String>();
            format!("{ours} AND (NOT ({}){doubtful})", watermark.covers("r"))
        }
    };
    let astray = table.owner_column.as_ref().filter(|_| unstamped);
    let unstamped = astray.map_or(String::new(), |column| {
        format!(" OR {}", column.is_pending())
    });
    format!("({unproven}{unstamped}) AND NOT {}", table.not_streamed)
}
