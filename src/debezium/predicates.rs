//! Evaluates the predicates of transforms, and assigns tables to outbox event routers. A connector can
//! have several routers, and can capture tables that are not outboxes.

use super::settings::{ConnectSettings, unqualified, whole_name};
use super::tables::{self, ConnectorTables};

pub(super) const ROUTER: &str = "io.debezium.transforms.outbox.EventRouter";

/// For each event router, the connector's settings without the other routers, and the tables that
/// the router receives.
type RouterAssignments = Vec<(ConnectSettings, ConnectorTables)>;

/// Returns whether a transform applies to all events in `topics` (`true`) or to none (`false`). Returns
/// `None` if it applies to only some, or if that cannot be determined, as for unknown topics.
pub(super) fn applies(
    settings: &ConnectSettings,
    transform: &str,
    topics: Option<&[String]>,
) -> Option<bool> {
    let transform = settings.under(&format!("transforms.{transform}."));
    let Some(predicate) = transform.value("predicate") else {
        return Some(true);
    };
    let predicate = settings.under(&format!("predicates.{predicate}."));
    let topics = topics?;
    let selects = match unqualified(predicate.text("type")) {
        // The router drops deletes and the tombstones that follow them.
        "RecordIsTombstone" => false,
        "TopicNameMatches" => {
            let whole = whole_name(predicate.value("pattern")?)?;
            let matching = topics.iter().filter(|topic| whole.is_match(topic)).count();
            (matching == 0 || matching == topics.len()).then_some(matching > 0)?
        }
        _ => return None,
    };
    Some(selects != (transform.text("negate") == "true"))
}

/// Returns what the names of Debezium's own topics begin with.
pub(super) fn topic_prefix(settings: &ConnectSettings) -> &str {
    settings
        .value("topic.prefix")
        .unwrap_or(settings.text("database.server.name"))
}

/// Returns the topic to which Debezium would publish a table's change events (`SchemaTopicNamingStrategy`).
pub(super) fn source_topic(settings: &ConnectSettings, table: &str) -> String {
    let delimiter = settings.value("topic.delimiter").unwrap_or(".");
    let topic = [topic_prefix(settings), &table.replacen('.', delimiter, 1)].join(delimiter);
    topic.replace(
        |c: char| !c.is_ascii_alphanumeric() && !".-".contains(c),
        "_",
    )
}

/// Works like [`applies`], for the change events of a table.
fn receives(settings: &ConnectSettings, router: &str, table: &str) -> Option<bool> {
    applies(settings, router, Some(&[source_topic(settings, table)]))
}

/// Returns the first router that might receive the change events of a table. Later routers ignore a
/// record that is already an event.
pub(super) fn router_of<'a>(settings: &'a ConnectSettings, table: &str) -> Option<&'a str> {
    routers(settings)
        .into_iter()
        .find(|router| receives(settings, router, table) != Some(false))
}

fn routers(settings: &ConnectSettings) -> Vec<&str> {
    let mut names = settings.list("transforms");
    names.retain(|name| settings.text(&format!("transforms.{name}.type")) == ROUTER);
    names
}

/// Assigns each table to a router, and also returns the tables that no router receives. Fails if
/// the predicates are ambiguous.
///
/// `has_messages` is true if a router receives logical decoding messages, so that none has to receive a table.
pub(super) fn assign_tables(
    settings: &ConnectSettings,
    tables: ConnectorTables,
    has_messages: bool,
) -> Result<(RouterAssignments, Vec<String>), String> {
    let routers = routers(settings);
    let tables_of = |router| {
        Vec::from_iter(
            tables
                .names
                .iter()
                .filter(|table| router_of(settings, table) == router)
                .cloned(),
        )
    };
    let left = tables_of(None);
    if let [router] = routers[..] {
        let kept = tables_of(Some(router));
        return Ok(if kept.is_empty() && has_messages {
            (Vec::new(), left)
        } else if kept.is_empty() || tables.captured != tables.names {
            // If partitions are captured, or no table reaches the router, keep all tables. The report
            // on the predicate covers these cases.
            (vec![(settings.clone(), tables)], Vec::new())
        } else {
            (vec![(settings.clone(), ConnectorTables::new(kept))], left)
        });
    }
    let are_named = tables::named(settings).is_some();
    for table in &tables.names {
        if router_of(settings, table)
            .is_some_and(|router| !are_named || receives(settings, router, table).is_none())
        {
            return Err(format!(
                "transforms {} are outbox event routers, and it is unclear which one receives the events of table {table}; in a copy of the file, name each table in table.include.list and give each router a TopicNameMatches predicate",
                routers.join(" and ")
            ));
        }
    }
    let assign = |router| {
        (
            settings_for_router(settings, router),
            ConnectorTables::new(tables_of(Some(router))),
        )
    };
    let assignments = routers
        .into_iter()
        .map(assign)
        .filter(|(_, tables)| !tables.names.is_empty());
    Ok((assignments.collect(), left))
}

/// Returns the connector's settings without the other routers.
pub(super) fn settings_for_router(settings: &ConnectSettings, router: &str) -> ConnectSettings {
    let mut own = settings.clone();
    let mut transforms = settings.list("transforms");
    for other in routers(settings)
        .into_iter()
        .filter(|other| *other != router)
    {
        own.take(&format!("transforms.{other}."));
        transforms.retain(|name| *name != other);
    }
    own.set("transforms", transforms.join(","));
    // The router receives all events of its assigned tables, so its predicate is redundant.
    own.remove(&format!("transforms.{router}.predicate"));
    own.remove(&format!("transforms.{router}.negate"));
    own
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_predicate_selects_all_some_or_no_events() {
        let topics = ["grid.public.outbox", "grid.public.returns"].map(str::to_owned);
        let evaluate = |kind: &str, pattern: &str, negated: bool| {
            let mut settings = ConnectSettings::default();
            settings.set("transforms.t.predicate", "p");
            settings.set("transforms.t.negate", negated.to_string());
            settings.set(
                "predicates.p.type",
                format!("org.apache.kafka.connect.transforms.predicates.{kind}"),
            );
            settings.set("predicates.p.pattern", pattern);
            applies(&settings, "t", Some(&topics))
        };
        let by = |pattern, negated| evaluate("TopicNameMatches", pattern, negated);
        assert_eq!(by(r"grid\.public\..*", false), Some(true));
        assert_eq!(by(r"grid\.public\..*", true), Some(false));
        assert_eq!(by("__debezium-heartbeat.*", true), Some(true));
        assert_eq!(by("grid.public.outbox", false), None);
        assert_eq!(by("(?!x)", false), None);
        assert_eq!(evaluate("RecordIsTombstone", "", true), Some(true));
        assert_eq!(evaluate("HasHeaderKey", "", false), None);
    }
}
