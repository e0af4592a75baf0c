//! Compares the newest records of a poller or of Debezium with those that the worker would write for
//! the same rows. `compare` does only that. `cutover`, the first `init` and `adopt` do it before they
//! change anything.
//!
//! | step | files |
//! |---|---|
//! | read a [`Sample`] | `sampling`, `newest_records`, `stored_rows`; only these and `survey` do I/O |
//! | find each record's row | `pairing` |
//! | compare the two | `differences`, `json_members`, `timestamps` |
//! | judge the records and rows that have no pair | `moved_keys`, `unrecorded` |
//! | find the poller's kind | `marking` |
//! | find the settings | `discovery` for a new configuration, `suggestion` for any, `routing`, `equal_columns`, `recipes` |

mod columns;
mod comparison;
mod differences;
mod discovery;
mod equal_columns;
mod excerpts;
mod json_members;
mod marking;
pub(crate) mod moved_keys;
mod newest_records;
mod pairing;
mod recency;
mod recipes;
mod report;
mod routing;
mod sample;
mod sampling;
mod settings;
mod stored_rows;
mod suggestion;
mod survey;
#[cfg(test)]
mod tests;
mod timestamps;
mod unrecorded;

use tokio_postgres::Client;

pub(crate) use self::comparison::Comparison;
pub(crate) use self::differences::DifferenceKind;
pub(crate) use self::marking::{FlagMark, PollerKind};
pub(crate) use self::pairing::Predecessor;
pub(crate) use self::report::{BUILT_AT_COMMIT, TakeoverReport};
use self::report::{ReportOptions, report};
pub(crate) use self::sample::PublishedTable;
use self::sample::Sample;
pub(crate) use self::survey::{Subject, Survey};
use crate::config::Config;
use crate::error::Result;
use crate::state::context::Context;

/// Compares the worker with a poller, if there is one, and returns what to print. `is_accepted` says
/// that the command continues whatever it finds.
pub(crate) async fn review(
    ctx: &Context<'_>,
    tables: Vec<PublishedTable>,
    is_accepted: bool,
) -> Result<TakeoverReport> {
    let options = ReportOptions {
        is_dry_run: ctx.dry_run,
        is_too_late: (is_accepted && !ctx.dry_run) || ctx.slot().await?.is_some(),
    };
    let comparison = compare(ctx.config, ctx.client(), tables, Predecessor::Poller).await;
    Ok(report(&comparison, ctx.config, options))
}

/// Reads and compares a sample. What cannot be read becomes one of the [`Comparison::notes`].
pub(crate) async fn compare(
    config: &Config,
    client: &Client,
    tables: Vec<PublishedTable>,
    predecessor: Predecessor,
) -> Comparison {
    let sample = Sample {
        tables,
        ..Sample::default()
    };
    Comparison::new(sampling::read(config, client, sample).await, predecessor)
}
