//! Assigns tables to outbox event routers. A connector can have several routers, and can capture
//! tables that are not outboxes.

use super::file::ConnectSettings;
use super::tables::{self, ConnectorTables};
use super::tracker::{SettingTracker, split_list};
use super::transforms::{ROUTER, applies_to_topic};

/// For each event router, the connector's settings without the other routers, and the tables that
/// the router receives.
pub(crate) type RouterAssignments = Vec<(ConnectSettings, ConnectorTables)>;

/// Assigns each table to a router, and also returns the tables that no router receives. Fails if
/// the predicates are ambiguous.
///
/// `source` returns the topic to which Debezium publishes a table's change events. `has_messages`
/// is true if a router receives logical decoding messages, so that none has to receive a table.
pub(crate) fn assign_tables(
    settings: ConnectSettings,
    tables: ConnectorTables,
    has_messages: bool,
    source: impl Fn(&ConnectSettings, &str) -> String,
) -> Result<(RouterAssignments, Vec<String>), String> {
    let routers = routers(&settings);
    if let [router] = &*routers {
        let bypasses_router = |table: &String| {
            applies_to_topic(&settings, router, &source(&settings, table)) == Some(false)
        };
        let (left, kept): (Vec<String>, Vec<String>) =
            tables.names.iter().cloned().partition(bypasses_router);
        if kept.is_empty() && has_messages {
            return Ok((Vec::new(), left));
        }
        // If partitions are captured, or no table reaches the router, keep all tables. The report
        // on the predicate covers these cases.
        if kept.is_empty() || tables.captured != tables.names {
            return Ok((vec![(settings, tables)], Vec::new()));
        }
        return Ok((
            vec![(
                settings,
                ConnectorTables {
                    captured: kept.clone(),
                    names: kept,
                },
            )],
            left,
        ));
    }
    let are_named = tables::named(&settings).is_some();
    let mut shares = vec![Vec::new(); routers.len()];
    let mut left = Vec::new();
    for table in tables.names {
        let topic = source(&settings, &table);
        // The first matching router wins, because later routers ignore a record that is already an
        // event.
        let gets = |name: &&str| applies_to_topic(&settings, name, &topic);
        match routers.iter().position(|name| gets(name) != Some(false)) {
            None => left.push(table),
            Some(at) if are_named && gets(&routers[at]).is_some() => shares[at].push(table),
            Some(_) => {
                return Err(format!(
                    "transforms {} are outbox event routers, and it is unclear which one receives the events of table {table}; in a copy of the file, name each table in table.include.list and give each router a TopicNameMatches predicate",
                    routers.join(" and ")
                ));
            }
        }
    }
    let used = routers
        .iter()
        .zip(shares)
        .filter(|(_, tables)| !tables.is_empty());
    let shares = used.map(|(router, tables)| {
        (
            settings_for_router(&settings, router),
            ConnectorTables {
                captured: tables.clone(),
                names: tables,
            },
        )
    });
    Ok((shares.collect(), left))
}

/// Returns whether a router might receive the change events for `topic`.
pub(crate) fn may_be_routed(settings: &ConnectSettings, topic: &str) -> bool {
    let gets = |router| applies_to_topic(settings, router, topic) != Some(false);
    routers(settings).into_iter().any(gets)
}

fn transforms(settings: &ConnectSettings) -> impl Iterator<Item = &str> {
    split_list(settings.get("transforms").map_or("", String::as_str))
}

fn routers(settings: &ConnectSettings) -> Vec<&str> {
    let is_router = |name: &&str| {
        settings
            .get(&format!("transforms.{name}.type"))
            .is_some_and(|class| class.trim() == ROUTER)
    };
    transforms(settings).filter(is_router).collect()
}

/// Returns the connector's settings without the other routers.
pub(crate) fn settings_for_router(settings: &ConnectSettings, router: &str) -> ConnectSettings {
    let routers = routers(settings);
    let is_other = |name: &&str| *name != router && routers.contains(name);
    let mut tracker = SettingTracker::new(settings.clone());
    for name in transforms(settings).filter(&is_other) {
        tracker.take(&format!("transforms.{name}."));
    }
    // The router receives all events of its assigned tables, so its predicate is redundant.
    for option in ["predicate", "negate"] {
        tracker
            .remaining
            .remove(&format!("transforms.{router}.{option}"));
    }
    let kept: Vec<&str> = transforms(settings)
        .filter(|name| !is_other(name))
        .collect();
    tracker
        .remaining
        .insert("transforms".to_owned(), kept.join(","));
    tracker.remaining
}
