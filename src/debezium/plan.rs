//! The result of translating a Debezium connector.

use super::columns::ByType;
use super::outbox::Outbox;

/// A connector's translation: the per-setting report, the generated configuration, and the facts
/// that the takeover needs.
pub(crate) struct Plan {
    /// The report, with one line for each connector setting.
    pub lines: Vec<String>,
    /// The names of the settings that cause a difference that consumers would notice.
    pub differences: Vec<String>,
    /// The subset of `differences` that is only suspected, because the connector's file omits the
    /// setting.
    pub unsure: Vec<String>,
    /// The settings that cause a difference only for columns of particular types.
    pub by_type: Vec<ByType>,
    pub connector: String,
    /// Whether the connector delivers exactly once.
    pub exactly_once: bool,
    pub slot: String,
    /// The slot's output plugin if it is not pgoutput, in which case the slot cannot be taken over.
    pub other_plugin: Option<String>,
    /// Debezium's publication, which `adopt` leaves unchanged.
    pub publication: String,
    /// The database that the connector reads.
    pub database: Option<String>,
    /// The text of the generated configuration file.
    pub file: String,
    pub parts: Vec<Part>,
}

/// The tables of one event router, and the `[[outbox]]` settings that correspond to that router.
pub(crate) struct Part {
    pub tables: Vec<String>,
    pub outbox: Outbox,
}

impl Plan {
    pub(crate) fn tables(&self) -> impl Iterator<Item = &String> {
        self.parts.iter().flat_map(|part| &part.tables)
    }

    /// Returns the router that handles `table`, or the first router if the connector does not name
    /// that table.
    pub(crate) fn part(&self, table: &str) -> Option<&Part> {
        let own = self.parts.iter().find(|part| part.tables.iter().any(|name| name == table));
        own.or(self.parts.first())
    }

    /// Merges in the plan of another event router of the same connector.
    pub(crate) fn and(mut self, other: Plan) -> Self {
        fn add<T: PartialEq>(all: &mut Vec<T>, more: Vec<T>) {
            let new: Vec<T> = more.into_iter().filter(|one| !all.contains(one)).collect();
            all.extend(new);
        }
        add(&mut self.lines, other.lines);
        add(&mut self.differences, other.differences);
        add(&mut self.unsure, other.unsure);
        add(&mut self.by_type, other.by_type);
        self.parts.extend(other.parts);
        self
    }
}
