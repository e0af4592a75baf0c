//! The widening searches of `locate`.

use tokio_postgres::Client;

use super::story::Story;
use super::target::Target;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::outbox::verification::verdict::Verdict;
use crate::postgres::sql_error;
use crate::state::{schema, watermark};

/// How far a record's timestamp is assumed to be from the event's time, in the first searches.
const MARGINS_MS: [i64; 2] = [2_000, 120_000];

/// The earliest and the latest time of an event, in milliseconds since 1970.
pub(super) type Times = (i64, i64);

#[derive(Debug, Clone, Copy)]
pub(super) enum Search {
    /// Around a time, with one of [`MARGINS_MS`].
    Around(Times, usize),
    /// The partitions of the key. Waiting for an idle worker takes seconds, so it is done only if necessary.
    Partitions {
        waits: bool,
    },
    Everything,
}

impl Search {
    pub(super) fn first(times: Option<Times>, whole_topic: bool) -> Self {
        match times {
            _ if whole_topic => Search::Everything,
            Some(times) => Search::Around(times, 0),
            None => Search::Partitions { waits: false },
        }
    }

    /// Returns a wider search if that can change the result. `has_key`: the user has named a key.
    pub(super) fn next(self, story: &Story, has_key: bool) -> Option<Self> {
        let is_found = story.has_records() && !story.has(|verdict| !verdict.has_record());
        let is_unexplained =
            |verdict: Verdict| verdict.needs_operator() || verdict == Verdict::NotSetUp;
        match self {
            _ if is_found => None,
            Search::Around(times, margin) if margin + 1 < MARGINS_MS.len() => {
                Some(Search::Around(times, margin + 1))
            }
            Search::Around(..) => Some(Search::Partitions { waits: false }),
            Search::Partitions { waits: false }
                if story.has(|verdict| verdict == Verdict::Pending) =>
            {
                Some(Search::Partitions { waits: true })
            }
            Search::Partitions { .. } if story.has(is_unexplained) => Some(Search::Everything),
            // Another producer, or this stream before its setup, can have put the key elsewhere.
            Search::Partitions { .. } if has_key && story.is_empty() => Some(Search::Everything),
            Search::Partitions { .. } | Search::Everything => None,
        }
    }

    pub(super) fn window(self) -> Option<Times> {
        let Search::Around((earliest, latest), margin) = self else {
            return None;
        };
        Some((
            earliest.saturating_sub(MARGINS_MS[margin]),
            latest.saturating_add(MARGINS_MS[margin]),
        ))
    }

    pub(super) fn reads_all_partitions(self) -> bool {
        matches!(self, Search::Everything)
    }

    pub(super) fn waits(self) -> bool {
        matches!(
            self,
            Search::Partitions { waits: true } | Search::Everything
        )
    }
}

/// Returns when the event with the wanted id was written, according to `at`, its commit timestamp
/// or the watermarks. The events of a key have no time, because their older rows might be gone.
pub(super) async fn event_times(
    client: &Client,
    config: &Config,
    targets: &[Target],
    has_id: bool,
    at: Option<&str>,
) -> Result<Option<Times>> {
    if let Some(at) = at {
        let sql = "SELECT floor(extract(epoch FROM $1::text::timestamptz) * 1000)::bigint";
        let row = client.query_one(sql, &[&at]).await;
        let at_ms = row
            .map_err(|e| Error::usage(sql_error("invalid time in --at", e).line()))?
            .get(0);
        return Ok(Some((at_ms, at_ms)));
    }
    let selected = targets.iter().filter(|target| target.is_selected);
    let rows = Vec::from_iter(selected.flat_map(|target| &target.rows));
    let ([row], true) = (&rows[..], has_id) else {
        return Ok(None);
    };
    if let Some(at_ms) = row.committed_ms {
        return Ok(Some((at_ms, at_ms)));
    }
    if !schema::exists(client).await? {
        return Ok(None);
    }
    let watermarks = watermark::times(client, &config.postgres.slot).await?;
    let (earlier, later) =
        watermarks.split_at(watermarks.partition_point(|(xmax, _)| *xmax <= row.xid));
    let latest = later.first().map_or(i64::MAX, |(_, at_ms)| *at_ms);
    Ok(earlier.last().map(|(_, at_ms)| (*at_ms, latest)))
}
