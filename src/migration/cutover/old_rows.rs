//! Warns of pending rows that the pollers might have abandoned, where no watch can show that: the
//! pollers are stopped, or the rows have no known age.

use crate::core::{plural::counted, quote};
use crate::error::Result;
use crate::outbox::reading;
use crate::output::note;
use crate::postgres::catalog::columns::read_columns;
use crate::postgres::catalog::creation_time::{creation_time, old_age};
use crate::setup::trigger::CutoverTable;
use crate::state::context::Context;

pub(super) async fn warn(ctx: &Context<'_>, tables: &[CutoverTable], drain: bool) -> Result<()> {
    for table in tables {
        warn_of_table(ctx, table, drain).await?;
    }
    Ok(())
}

/// Prints the number of old pending rows, or of all pending rows if no column gives their age.
async fn warn_of_table(ctx: &Context<'_>, table: &CutoverTable, drain: bool) -> Result<()> {
    let columns = read_columns(ctx.client(), &table.config).await?;
    let mut condition = table.is_pending();
    let (label, age) = match creation_time(&columns, &table.config.timestamp, &table.column.0) {
        Some(_) if !drain => return Ok(()),
        Some(column) => {
            let limit = old_age(column);
            condition += &format!(
                " AND {} < now() - interval '{limit}'",
                reading::column(&column.name)
            );
            (
                "warning: ",
                format!("older than {limit}, according to column {:?}", column.name),
            )
        }
        None => ("", "of unknown age".to_owned()),
    };
    let count = table.count(ctx.client(), &condition).await?;
    if count > 0 {
        let effect = if drain {
            "--drain also publishes those that the pollers have abandoned, possibly after newer events of their keys"
        } else {
            "once the cutover trigger exists, new events wait for every pending one, even if the pollers have abandoned it"
        };
        note(&format!(
            "{label}table {} has {} {age}; {effect}; --leave-unpublished keeps such events unpublished instead",
            quote::text(&table.config.name()),
            counted(count, "pending event")
        ));
    }
    Ok(())
}
