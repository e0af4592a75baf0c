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
/// `source` returns the topic to which Debezium publishes a table's change events.
pub(crate) fn assign_tables(
    settings: ConnectSettings,
    tables: ConnectorTables,
    source: impl Fn(&ConnectSettings, &str) -> String,
) -> Result<(RouterAssignments, Vec<String>), String> {
    let transforms = settings.get("transforms").cloned().unwrap_or_default();
    let is_router = |name: &&str| {
        settings
            .get(&format!("transforms.{name}.type"))
            .is_some_and(|class| class.trim() == ROUTER)
    };
    let routers: Vec<&str> = split_list(&transforms).filter(is_router).collect();
    if let [router] = &*routers {
        let bypasses_router = |table: &String| {
            applies_to_topic(&settings, router, &source(&settings, table)) == Some(false)
        };
        let (left, kept): (Vec<String>, Vec<String>) =
            tables.names.iter().cloned().partition(bypasses_router);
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
        let others = |name: &&str| name != router && routers.contains(name);
        (
            settings_for_router(&settings, &transforms, router, others),
            ConnectorTables {
                captured: tables.clone(),
                names: tables,
            },
        )
    });
    Ok((shares.collect(), left))
}

/// Returns the connector's settings without the other routers.
fn settings_for_router(
    settings: &ConnectSettings,
    transforms: &str,
    router: &str,
    is_other: impl Fn(&&str) -> bool,
) -> ConnectSettings {
    let mut tracker = SettingTracker::new(settings.clone());
    for name in split_list(transforms).filter(&is_other) {
        tracker.take(&format!("transforms.{name}."));
    }
    // The router receives all events of its assigned tables, so its predicate is redundant.
    for option in ["predicate", "negate"] {
        tracker
            .remaining
            .remove(&format!("transforms.{router}.{option}"));
    }
    let kept: Vec<&str> = split_list(transforms)
        .filter(|name| !is_other(name))
        .collect();
    tracker
        .remaining
        .insert("transforms".to_owned(), kept.join(","));
    tracker.remaining
}
