//! What a connector becomes here.

use super::columns::ByType;
use super::outbox::Outbox;

/// What the connector's configuration says.
pub(crate) struct Plan {
    /// One for each setting.
    pub lines: Vec<String>,
    /// What consumers would notice, by the names of the settings.
    pub differences: Vec<String>,
    /// Those among them that depend on what the file does not hold.
    pub unsure: Vec<String>,
    /// What they would notice with columns of some types.
    pub by_type: Vec<ByType>,
    pub connector: String,
    /// Whether the connector delivers exactly once.
    pub exactly_once: bool,
    pub slot: String,
    /// Of the slot, where that is not pgoutput: then it cannot become ours.
    pub other_plugin: Option<String>,
    /// Debezium's own; it stays as it is.
    pub publication: String,
    /// The database that it reads.
    pub database: Option<String>,
    /// The configuration file that all this becomes.
    pub file: String,
    pub parts: Vec<Part>,
}

/// Tables whose events one router gets, and what it makes of them.
pub(crate) struct Part {
    pub tables: Vec<String>,
    pub outbox: Outbox,
}

impl Plan {
    pub(crate) fn tables(&self) -> impl Iterator<Item = &String> {
        self.parts.iter().flat_map(|part| &part.tables)
    }

    /// For a table that the connector does not name it is any.
    pub(crate) fn part(&self, table: &str) -> Option<&Part> {
        let own = self.parts.iter().find(|part| part.tables.iter().any(|name| name == table));
        own.or(self.parts.first())
    }

    /// With what another router makes of its tables.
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
