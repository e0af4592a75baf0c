//! Sets the ownership column of rows that pollers have marked as delivered only with a flag or a
//! status. After the cutover, that column alone determines whether a row is delivered.

use std::time::Duration;

use tokio::time::sleep;

use crate::cli::args::CutoverArgs;
use crate::config::qualified;
use crate::core::Diagnostic;
use crate::core::plural::counted;
use crate::error::{Error, Result};
use crate::outbox::prune::limits::{PAGES, on_pages};
use crate::output::ProgressMeter;
use crate::setup::init::Init;
use crate::setup::locks::{COMPATIBLE_WITH_UPDATE, execute_with_retry};
use crate::setup::trigger::CutoverTable;
use crate::state::heap::Heap;

/// The pause between two update transactions.
const PAUSE: Duration = Duration::from_millis(20);
/// The maximum number of passes over a table. A rewrite during a pass (VACUUM FULL, CLUSTER) can
/// move rows to pages that were already processed.
const PASSES: usize = 3;

/// Returns the UPDATE that sets the delivery timestamps of a whole table, or `None` if its pollers
/// use no flag.
pub(crate) fn update_sql(table: &CutoverTable) -> Option<String> {
    Some(statement(&table.table, table, &table.only_flagged()?))
}

fn statement(name: &str, table: &CutoverTable, which: &str) -> String {
    format!(
        "UPDATE {name} r SET {} = now() WHERE {which}",
        table.column.quoted()
    )
}

/// Sets the delivery timestamp of rows that the pollers delivered between [`set_timestamps`] and
/// the creation of the cutover trigger. The trigger sets it for later rows.
pub(crate) async fn set_remaining_timestamps(
    init: &Init<'_>,
    args: &CutoverArgs,
    tables: &[CutoverTable],
) -> Result<()> {
    for target in tables {
        let Some(which) = target.only_flagged() else {
            continue;
        };
        let mut passes = 0;
        while let rows @ 1.. = target.count(&init.sql.client, &which).await? {
            if passes == PASSES {
                return Err(Error::transient(
                    Diagnostic::new(format!("could not set the delivery timestamp of {} in {}", counted(rows, "delivered event"), target.table))
                        .with_hint("run this command again when nothing is rewriting the table or suppressing updates"),
                ));
            }
            set_timestamps(init, args, std::slice::from_ref(target)).await?;
            passes += 1;
        }
    }
    Ok(())
}

/// Sets the delivery timestamp of rows that are flagged as delivered, a range of pages at a time,
/// so that the application and the pollers can keep running.
pub(crate) async fn set_timestamps(
    init: &Init<'_>,
    args: &CutoverArgs,
    tables: &[CutoverTable],
) -> Result<()> {
    let client = &init.sql.client;
    let config = init.config;
    let now = init.describe().await?;
    for table in &config.tables {
        let Some(target) = tables
            .iter()
            .find(|target| target.table == qualified(table))
        else {
            continue;
        };
        let Some(which) = target.only_flagged() else {
            continue;
        };
        for heap in Heap::of(client, table, &now).await? {
            let what = format!("pages of {} scanned", heap.name);
            let mut progress = ProgressMeter::new(what, Some(heap.pages.into()));
            for page in (0..heap.pages).step_by(PAGES as usize) {
                let pages = on_pages(&(page..heap.pages.min(page.saturating_add(PAGES))));
                let only = format!("ONLY {}", heap.name);
                let time = statement(&only, target, &format!("{pages} AND {which}"));
                let wait = Duration::from_secs(args.wait);
                let rows =
                    execute_with_retry(client, &config.tables, wait, COMPATIBLE_WITH_UPDATE, &time)
                        .await?;
                progress.update(page.into());
                if rows > 0 {
                    sleep(PAUSE).await;
                }
            }
        }
    }
    Ok(())
}
