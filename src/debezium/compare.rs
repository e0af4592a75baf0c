//! Judges the comparison with Debezium's newest records. The worker promises the same bytes, so no
//! difference is minor.

use std::fmt;

use tokio_postgres::Client;

use super::differences::{RecordDifference, connector_table_config};
use super::plan::AdoptionPlan;
use crate::config::Config;
use crate::core::plural::{counted, counted_as};
use crate::output::visible;
use crate::predecessor::{self, DifferenceKind, Predecessor, PublishedTable, moved_keys};

/// The result of comparing Debezium's records with the worker's. It is displayed without `differences`.
#[derive(Default)]
pub(crate) struct RecordComparison {
    /// The number of records compared.
    pub records: usize,
    /// The number of records that differ.
    pub differ: usize,
    pub differences: Vec<RecordDifference>,
    notes: Vec<String>,
    summary: String,
}

impl fmt::Display for RecordComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for note in &self.notes {
            writeln!(f, "{}", visible(note))?;
        }
        f.write_str(&self.summary)
    }
}

/// Compares the records without changing anything. A failure to read is reported in the result.
pub(crate) async fn compare(
    config: &Config,
    client: &Client,
    plan: &AdoptionPlan,
) -> RecordComparison {
    let tables = config.tables.iter().map(|table| {
        let mut published = PublishedTable::new(table, "NULL");
        if let Some(connector) = connector_table_config(plan, table) {
            published.topic = connector.outbox.topic;
        }
        published
    });
    let comparison =
        predecessor::compare(config, client, tables.collect(), Predecessor::Debezium).await;
    let reordered = comparison.differences.get(&DifferenceKind::ExpandedOrder);
    let verdict = match (comparison.differing, reordered) {
        (0, None) => {
            "all are equal, byte for byte, ignoring null headers and the values of trace headers"
                .to_owned()
        }
        (0, Some(reordered)) => format!(
            "all are equal, except for the order of JSON fields in {}, which also varies between Debezium restarts",
            counted(reordered.records, "record")
        ),
        (differing, _) => counted_as(differing, "differs", "differ"),
    };
    let mut differences = Vec::new();
    for (kind, found) in comparison.shown() {
        if *kind != DifferenceKind::ExpandedOrder {
            let (what, [before, after]) = (kind.describe(found.records), &found.example);
            let mut what =
                format!("{what}: Debezium wrote {before}, but outbox-tailer would write {after}");
            if !found.members.is_empty() {
                what += &format!(" ({})", found.members);
            }
            differences.push((found.event.clone(), what));
        }
    }
    RecordComparison {
        records: comparison.compared(),
        differ: comparison.differing,
        differences,
        notes: [
            moved_keys::warnings(&comparison, config, None),
            comparison.notes(),
        ]
        .concat(),
        summary: comparison.summary(&verdict),
    }
}
