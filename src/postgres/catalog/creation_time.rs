//! Finds the column that says how old a row is.

use postgres_types::Type;

use crate::core::{convert::Column, outbox_config::Time};

/// Returns the age, as an SQL interval, from which a pending row is old according to this column.
pub(crate) fn old_age(column: &Column) -> &'static str {
    // A time without a zone can be off by many hours.
    match column.type_oid == Type::TIMESTAMPTZ.oid() {
        true => "1 hour",
        false => "1 day",
    }
}

/// Returns the column that holds the time at which a row was written: the record's timestamp, or
/// else one whose name or default suggests it. It never returns the column `excluded`.
pub(crate) fn creation_time<'a>(
    columns: &'a [Column],
    timestamp: &Time,
    excluded: &str,
) -> Option<&'a Column> {
    let types = [Type::TIMESTAMPTZ.oid(), Type::TIMESTAMP.oid()];
    let times = || {
        columns
            .iter()
            .filter(|column| types.contains(&column.type_oid) && column.name != excluded)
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
    fn the_configured_timestamp_is_preferred_and_the_excluded_is_never_used() {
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
