//! Compares the rows that no pass has covered with Kafka, for the command `prune`, and records the missing ones.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio_postgres::{Client, Transaction};

use super::limits::{PruneLimits, PruneReport};
use super::rules::{AbsentIds, TableRules};
use crate::config::Config;
use crate::core::plural::counted_as;
use crate::core::quote::Command;
use crate::core::{Diagnostic, Lsn};
use crate::error::Result;
use crate::outbox::rows::StoredTable;
use crate::output::note;
use crate::postgres::CouldNot;
use crate::state::rows::condition::Condition;
use crate::state::rows::pruning::KeepReason;
use crate::state::rows::verification::{self, VerificationMode};
use crate::state::undelivered::unverified::{self, BATCH, Recheck, UnverifiedEvent};
use crate::verification::before_pruning::compare_old_rows;
use crate::verification::pass::within_implicit_limit;
use crate::verification::summary::Summary;
use crate::verification::verdict::Verdict;

/// The number of ids that a table's rules can hold. Beyond it, they keep more rows.
const IDS_MAX: usize = 100_000;

/// No Kafka transaction lasts longer than this by default (`transaction.max.timeout.ms`).
const TRANSACTION_MAX: Duration = Duration::from_secs(900);

/// Compares the rows, and adds the result to the rules of their tables. If that is not possible,
/// says so and leaves the rules as they are.
pub(super) async fn compare(
    config: &Config,
    client: &mut Client,
    tables: &mut [TableRules<'_>],
    committed_before: Lsn,
    limits: &PruneLimits,
    report: &mut PruneReport,
) -> Result<()> {
    let name = VerificationMode::Implicit.name(&config.postgres.slot);
    let may_store = !limits.dry_run && verification::may_store(client).await?;
    let has_listed = may_store && Recheck::Repairable.oldest(client, &name).await?.is_some();
    let mut config = config.clone();
    config.tables = tables.iter().map(|rules| rules.table.clone()).collect();
    if has_listed {
        unverified::polled::clear(&config, &name).await?;
    }
    let rows = |stored: &StoredTable| {
        let rules = tables.iter().find(|rules| rules.oid == stored.oid);
        let rules = rules.filter(|rules| rules.blocks.is_empty());
        let uncompared = rules.map_or(Condition::FALSE, TableRules::uncompared);
        let is_delayed = Condition::new(&stored.is_delayed);
        uncompared.and(&!is_delayed).to_string()
    };
    // Older rows than that have their records before any open transaction.
    let can_be_hidden = limits.retention < TRANSACTION_MAX;
    let must_keep = |verdict| match verdict {
        Verdict::Missing | Verdict::Pending => true,
        Verdict::OpenTransaction => !can_be_hidden,
        _ => false,
    };
    let is_final = match has_listed || tables.iter().any(TableRules::needs_records) {
        true => Verdict::is_found,
        false => |verdict| !matches!(verdict, Verdict::Missing | Verdict::OpenTransaction),
    };
    let keep = match has_listed {
        true => |_| true,
        false => |verdict: Verdict| !verdict.is_found(),
    };
    let age = limits.retention;
    let compared = compare_old_rows(&config, &rows, committed_before, age, is_final, keep);
    let summary = match within_implicit_limit(compared).await {
        Ok(summary) => summary,
        Err(e) => {
            report.go_unchecked(&e.line());
            return Ok(());
        }
    };
    if can_be_hidden && summary.has(Verdict::OpenTransaction) {
        report.go_unchecked("an open Kafka transaction hides the end of a topic");
    }
    report.without_record = summary.count(|verdict| verdict.lacks_record() && !must_keep(verdict));
    report.missing = summary.count(|verdict| verdict == Verdict::Missing);
    if report.missing > 0 {
        let events = counted_as(
            report.missing,
            "acknowledged event is",
            "acknowledged events are",
        );
        let release = Command::tailer("unverified --release --verdict missing");
        let warning = Diagnostic::new(format!(
            "{events} missing from Kafka, so their rows are kept"
        ))
        .with_step(verification::repair_step())
        .with_step(verification::release_step(release));
        note(&format!("warning: {warning}"));
        if !may_store && !limits.dry_run {
            note(&format!("warning: {}", verification::not_prepared().line()));
        }
    }
    let what = "record the missing events";
    let transaction = client.transaction().await.could_not(what)?;
    let list = (may_store && (has_listed || report.missing > 0)).then_some(&*name);
    apply(summary, must_keep, tables, &transaction, list).await?;
    transaction.commit().await.could_not(what)
}

/// Adds the events without a record to the rules. In `list`, it records the missing ones and
/// deletes those that were found.
async fn apply(
    summary: Summary,
    must_keep: impl Fn(Verdict) -> bool,
    tables: &mut [TableRules<'_>],
    transaction: &Transaction<'_>,
    list: Option<&str>,
) -> Result<()> {
    let mut absent = Vec::from_iter(tables.iter().map(|rules| AbsentIds {
        missing: BTreeSet::new(),
        others: rules.needs_records().then(BTreeSet::new),
    }));
    let mut events = summary.into_kept()?.peekable();
    while events.peek().is_some() {
        let (mut missing, mut found) = (Vec::<UnverifiedEvent>::new(), Vec::new());
        for event in events.by_ref().take(BATCH) {
            let event = event?;
            let (ids, oid) = (
                &mut absent[event.table_index],
                tables[event.table_index].oid,
            );
            if must_keep(event.verdict) && ids.missing.len() <= IDS_MAX {
                ids.missing.insert(event.id.clone());
            } else if let Some(others) = ids.others.as_mut().filter(|_| !event.verdict.is_found()) {
                others.insert(event.id.clone());
                ids.others.take_if(|others| others.len() > IDS_MAX);
            }
            match event.verdict {
                Verdict::Missing => missing.push(event.into_entry(oid)),
                verdict if verdict.is_found() => found.push(event.into_entry(oid)),
                _ => {}
            }
        }
        if let Some(list) = list {
            unverified::delete(transaction, list, &found).await?;
            unverified::store(transaction, list, &missing).await?;
        }
    }
    if let Some(list) = list {
        verification::insert(transaction, list).await?;
        unverified::recount(transaction, list).await?;
    }
    for (rules, absent) in tables.iter_mut().zip(absent) {
        if absent.missing.len() > IDS_MAX {
            let why = format!("all events, because more than {IDS_MAX} are missing from Kafka");
            rules.blocks.push((KeepReason::Unverified, why));
        }
        rules.absent = Some(absent);
    }
    Ok(())
}
