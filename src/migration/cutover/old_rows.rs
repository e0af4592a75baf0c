//! Warns of pending rows that the pollers might have abandoned. Once the trigger exists, new events
//! wait until every pending row is delivered.

use postgres_types::Type;

use crate::core::{convert::Column, outbox_config::Time, plural::counted, quote};
use crate::error::Result;
use crate::outbox::reading;
use crate::output::note;
use crate::postgres::catalog::columns::read_columns;
use crate::setup::trigger::CutoverTable;
use crate::state::context::Context;

/// Prints the number of old pending rows, or of all pending rows if no column gives their age.
pub(super) async fn warn(ctx: &Context<'_>, table: &CutoverTable, drain: bool) -> Result<()> {
    let columns = read_columns(ctx.client(), &table.config).await?;
    let mut condition = table.is_pending();
    let (label, age) = match creation_time(&columns, &table.config.timestamp, &table.column.0) {
        Some(column) => {
            // A time without a zone can be off by many hours.
            let limit = if column.type_oid == Type::TIMESTAMPTZ.oid() {
                "1 hour"
            } else {
                "1 day"
            };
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
            "{label}table {} has {} {age}; {effect}; to give up an event, which is then never published, mark its row as delivered, as the pollers would",
            quote::text(&table.config.name()),
            counted(count, "pending event")
        ));
    }
    Ok(())
}

/// Returns the column that holds the time at which a row was written: the record's timestamp, or
/// else one whose name or default suggests it.
fn creation_time<'a>(
    columns: &'a [Column],
    timestamp: &Time,
    ownership_column: &str,
) -> Option<&'a Column> {
    let types = [Type::TIMESTAMPTZ.oid(), Type::TIMESTAMP.oid()];
    let times = || {
        columns
            .iter()
            .filter(|column| types.contains(&column.type_oid) && column.name != ownership_column)
    };
    let is_configured = |column: &&Column| matches!(timestamp, Time::Column(names, _) if names.0.contains(&column.name));
    let has_usual_name = |column: &&Column| {
        let name = column.name.to_lowercase();
        ["creat", "insert", "occur", "added", "timestamp"]
            .iter()
            .any(|start| name.starts_with(start))
    };
    times()
        .find(is_configured)
        .or_else(|| times().find(has_usual_name))
        .or_else(|| times().find(|column| column.default.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{convert::Unit, outbox_event::ColumnName};

    #[test]
    fn the_configured_timestamp_is_preferred_and_the_ownership_column_is_never_used() {
        let columns = [
            ("created_by", Type::TEXT),
            ("at", Type::TIMESTAMPTZ),
            ("CreatedOn", Type::TIMESTAMP),
        ]
        .map(|(name, kind)| Column {
            name: name.into(),
            type_oid: kind.oid(),
            ..Column::default()
        });
        let chosen = |time: Time, ownership: &str| {
            creation_time(&columns, &time, ownership).map(|column| column.name.as_str())
        };
        let configured = Time::Column(ColumnName::new("at"), Unit::default());
        assert_eq!(chosen(configured, "sent"), Some("at"));
        assert_eq!(chosen(Time::Produce, "sent"), Some("CreatedOn"));
        assert_eq!(chosen(Time::Produce, "CreatedOn"), None);
    }
}
