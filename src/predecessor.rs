//! Compares the newest records of a poller or of Debezium with those that the worker would write for
//! the same rows. `compare` does only that. `cutover`, the first `init` and `adopt` do it before they
//! change anything.
//!
//! | module | job |
//! |---|---|
//! | `sampling` | reads the newest records, and their rows |
//! | `comparison` | pairs them, and finds their differences and the poller's kind |
//! | `settings` | finds the settings that remove those differences |
//! | `pending` | examines the rows that the poller has not delivered |
//!
//! `survey` runs the first three for `compare`, and `report` describes the result.

mod columns;
mod comparison;
mod excerpts;
mod pending;
mod report;
mod sampling;
mod settings;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use tokio_postgres::Client;

pub(crate) use self::comparison::differences::DifferenceKind;
pub(crate) use self::comparison::marking::{FlagMark, PollerKind};
pub(crate) use self::comparison::pairing::Predecessor;
pub(crate) use self::comparison::{Comparison, moved_keys};
pub(crate) use self::pending::account::Account;
pub(crate) use self::pending::backlog::{BacklogRequest, Poller, pause_after};
pub(crate) use self::pending::scheduled_rows::delayed_rows;
use self::pending::undelivered;
pub(crate) use self::report::{BUILT_AT_COMMIT, TakeoverReport};
use self::report::{ReportOptions, report};
pub(crate) use self::sampling::sample::PublishedTable;
use self::sampling::sample::Sample;
pub(crate) use self::survey::{Subject, Survey};
use crate::config::Config;
use crate::config::accept::{Acceptable, Accepted, Difference};
use crate::core::{Diagnostic, Step};
use crate::error::Result;
use crate::state::context::Context;

/// What `cutover` and the first `init` learn about a poller before they change anything.
pub(crate) struct Review {
    pub report: TakeoverReport,
    /// A finding for each table with rows that the poller will not deliver soon.
    pub stuck: Vec<Diagnostic>,
    /// The ids of the delivered rows that have no record, by the name of their table.
    pub unrecorded: BTreeMap<String, Vec<String>>,
}

impl Review {
    /// Returns [`Self::stuck`] for a command that would publish those rows.
    pub(crate) fn stuck_rows(&self) -> Vec<Difference> {
        let stuck = self.stuck.iter().cloned();
        stuck.map(|it| Acceptable::PassedOverRows.of(it)).collect()
    }
}

/// Compares the worker with a poller, if there is one. If the command publishes the rows that a stopped poller has left, `leftovers` is the SQL
/// condition for them.
pub(crate) async fn review(
    ctx: &Context<'_>,
    tables: Vec<PublishedTable>,
    leftovers: Option<&str>,
    accepted: &Accepted,
) -> Result<Review> {
    // No setting is suggested for what the user has accepted.
    let is_accepted =
        accepted.includes(Acceptable::Records) && accepted.includes(Acceptable::MovedKeys);
    let options = ReportOptions {
        is_dry_run: ctx.dry_run,
        is_too_late: (is_accepted && !ctx.dry_run) || ctx.slot().await?.is_some(),
    };
    let (config, client) = (ctx.config, ctx.client());
    let mut comparison = compare(config, client, tables, Predecessor::Poller).await;
    if let Some(condition) = leftovers {
        undelivered::read_leftovers(config, client, &mut comparison, condition).await?;
    }
    let mut report = report(&comparison, config, options);
    let (delayed, _) = delayed_rows(client, config).await?;
    report.differences.extend(delayed);
    let account = Account::of(&comparison);
    if comparison.sampled() > 0 && account.rows() > 0 {
        report.lines.insert(0, format!("note: {account}"));
    }
    let stuck = comparison.sample.tables.iter().filter_map(|table| {
        let backlog = table.backlog.as_ref()?;
        let finding = backlog.finding(&table.config, "this command")?;
        Some(finding.with_steps(backlog.poison_choice(&table.config).map(Step::new)))
    });
    let unrecorded = comparison.unrecorded.iter();
    Ok(Review {
        report,
        stuck: stuck.collect(),
        unrecorded: unrecorded
            .map(|rows| (rows.table.clone(), rows.ids.clone()))
            .collect(),
    })
}

/// Completes a survey with the rows that the poller has not delivered. Returns the account of all rows,
/// and the choices that it leaves open. `left_out` is the value of `--leave-unpublished`.
pub(crate) async fn account(
    survey: &mut Survey,
    left_out: Option<&str>,
) -> Result<(Account, Vec<String>)> {
    let choices = undelivered::watch(&survey.config, &mut survey.comparison, left_out).await?;
    Ok((Account::of(&survey.comparison), choices))
}

/// Returns the value of `--leave-unpublished`, or a placeholder, if [`account()`] has found stuck rows.
pub(crate) fn leave_unpublished(survey: &Survey) -> Option<String> {
    let tables = survey.comparison.sample.tables.iter();
    let mut backlogs = tables.filter_map(|table| table.backlog.as_ref());
    let backlog = backlogs.find(|backlog| backlog.stuck() > 0)?;
    Some((backlog.stuck_condition()).unwrap_or_else(|| "SQL_CONDITION".to_owned()))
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
