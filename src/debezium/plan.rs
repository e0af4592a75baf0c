//! The result of translating a Debezium connector.

use super::columns::TypeSetting;
use super::outbox::OutboxSection;

/// A connector's translation: the per-setting report, the generated configuration, and the facts
/// that the takeover needs.
pub(crate) struct AdoptionPlan {
    /// The report, with one line for each connector setting.
    pub lines: Vec<String>,
    /// The names of the settings that cause a difference that consumers would notice.
    pub differences: Vec<String>,
    /// The subset of `differences` that is only suspected, because the connector's file omits the
    /// setting.
    pub unconfirmed: Vec<String>,
    /// The settings that cause a difference only for columns of particular types.
    pub(super) type_settings: Vec<TypeSetting>,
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
    pub(super) routers: Vec<RouterPlan>,
}

/// The tables or the prefixes of one event router, and the `[[outbox]]` settings that correspond to that router.
pub(super) struct RouterPlan {
    pub tables: Vec<String>,
    /// The prefixes of logical decoding messages. An empty one stands for those that are unknown.
    pub prefixes: Vec<String>,
    pub outbox: OutboxSection,
}

impl AdoptionPlan {
    /// Returns the router that handles `table`, or the first router of tables if the connector does not name
    /// that table.
    pub(super) fn router_for(&self, table: &String) -> Option<&RouterPlan> {
        let own = self
            .routers
            .iter()
            .find(|router| router.tables.contains(table));
        own.or(self
            .routers
            .iter()
            .find(|router| router.prefixes.is_empty()))
    }

    /// Returns the router that receives logical decoding messages.
    pub(super) fn message_router(&self) -> Option<&RouterPlan> {
        self.routers
            .iter()
            .find(|router| !router.prefixes.is_empty())
    }

    /// Merges in the plan of another event router of the same connector.
    pub(super) fn merge(mut self, other: AdoptionPlan) -> Self {
        fn add<T: PartialEq>(all: &mut Vec<T>, mut more: Vec<T>) {
            more.retain(|one| !all.contains(one));
            all.extend(more);
        }
        add(&mut self.lines, other.lines);
        add(&mut self.differences, other.differences);
        add(&mut self.unconfirmed, other.unconfirmed);
        add(&mut self.type_settings, other.type_settings);
        self.routers.extend(other.routers);
        self
    }
}
