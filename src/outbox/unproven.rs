//! Selects the stored rows whose delivery the database can prove, while no worker is streaming.
//!
//! The position alone is no proof: a row's xmin shows when its transaction began, and that
//! transaction may have committed after the position. A watermark that the position has passed is
//! proof (see [`crate::state::rows::watermark`]). An update gives a row a newer xmin, so such a row is
//! searched for in the topic, like the rows after the watermark.

use std::time::{Duration, SystemTime};

use postgres_protocol::escape::escape_literal;
use tokio_postgres::Client;

use crate::core::Lsn;
use crate::error::Result;
use crate::state::rows::watermark::STATISTICS_RESET;
use crate::state::rows::watermark::Watermark;
use crate::state::slot::forks::CLOCK_SKEW;

/// The newest watermark that the position has passed, which proves that older rows were delivered.
pub(crate) struct PassedWatermark {
    watermark: Watermark,
    /// A time before which the watermark covers every transaction that had begun, if one is known.
    pub covers_until: Option<SystemTime>,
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
        reattached: Vec<u32>,
    ) -> Result<Option<Self>> {
        let Some(watermark) = Watermark::find(client, slot, position, Duration::ZERO).await? else {
            return Ok(None);
        };
        // The watermark proves nothing about transactions that were open when it was taken. Before
        // the first of those began, none of their events or later ones can have been published.
        let taken_at = watermark.proves_all_until(client, slot).await?;
        let covers_until = taken_at.map(|taken_at| taken_at - CLOCK_SKEW);
        Ok(Some(PassedWatermark {
            watermark,
            covers_until,
            since: covers_until.filter(|_| reattached.is_empty()),
            reattached,
        }))
    }

    pub(crate) fn lsn(&self) -> Lsn {
        self.watermark.lsn
    }

    /// Returns the SQL condition that the server's statistics were reset after the watermark was
    /// taken. A crash resets them all, including the archiver's.
    pub(crate) fn precedes_statistics(&self) -> String {
        format!(
            "coalesce(({STATISTICS_RESET}) >= {}::timestamptz, false)",
            escape_literal(&self.watermark.taken_at)
        )
    }

    /// Returns the SQL condition that the slot has streamed past the commit of row `r`.
    pub(crate) fn covers(&self) -> String {
        let reattached = self.reattached.iter();
        let others = String::from_iter(reattached.map(|oid| format!(" AND r.tableoid <> {oid}")));
        format!("({}){others}", self.watermark.covers("r"))
    }
}
