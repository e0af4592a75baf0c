//! Expands the table patterns of a configuration, so that other modules see only concrete tables.
//!
//! The position row decides which matching tables are streamed: `init` records a table there, and
//! the worker removes a dropped one. The catalogs only show the current state of the recorded tables,
//! and which others match.

use std::collections::{BTreeMap, BTreeSet};

use tokio_postgres::{Client, Row};

use crate::config::{Config, DroppedTable, TableConfig, TableMatches};
use crate::core::Diagnostic;
use crate::core::plural::counted_as;
use crate::core::quote::{self, Command};
use crate::error::Result;
use crate::output::note;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::{self, sql_error};
use crate::state::{position, schema};

/// The maximum number of table names in one message.
const NAMES_SHOWN: usize = 5;

/// Which matching tables an expansion includes. Without a position row, it includes all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The tables that the position row records.
    Streamed,
    /// Also the tables that `init` has yet to add.
    Matching,
}

/// Returns the configuration with one entry in `tables` for each table of its patterns. An earlier
/// expansion is replaced.
pub(crate) async fn expand(client: &Client, config: &Config, scope: Scope) -> Result<Config> {
    if config.patterns.is_empty() {
        return Ok(config.clone());
    }
    let mut row = None;
    if schema::exists(client).await? {
        row = position::read_to_migrate(client, &config.postgres.slot).await?;
    }
    let recorded = row.as_ref().map(|row| &row.descriptor);
    let catalog = read_catalog(client, config, recorded).await?;
    Ok(resolve(config, recorded, &catalog, scope))
}

/// Works like [`expand`], and connects only if the configuration has a pattern.
pub(crate) async fn expand_connecting(config: &Config, scope: Scope) -> Result<Config> {
    if config.patterns.is_empty() {
        return Ok(config.clone());
    }
    let sql = postgres::connect(&config.postgres).await?;
    expand(&sql.client, config, scope).await
}

/// Works like [`expand`] for a check, which reports an unreadable position row itself. In that case
/// the result has all matching tables.
pub(crate) async fn expand_for_check(client: &Client, config: &Config) -> Result<Config> {
    if let Ok(expanded) = expand(client, config, Scope::Streamed).await {
        return Ok(expanded);
    }
    let catalog = read_catalog(client, config, None).await?;
    Ok(resolve(config, None, &catalog, Scope::Matching))
}

/// Runs `work` with the expanded configuration, and again if it fails and one of its tables has been
/// dropped meanwhile.
pub(crate) async fn with_expanded<T>(
    config: &Config,
    scope: Scope,
    work: impl AsyncFn(&Config) -> Result<T>,
) -> Result<T> {
    let mut config = expand_connecting(config, scope).await?;
    loop {
        let error = match Box::pin(work(&config)).await {
            Err(error) => error,
            done => return done,
        };
        match expand_connecting(&config, scope).await {
            Ok(now) if !names(&config).is_subset(&names(&now)) => config = now,
            _ => return Err(error),
        }
        note(&format!(
            "starting again, because an outbox table was dropped meanwhile: {}",
            error.cause()
        ));
    }
}

/// Returns whether the streamed tables are no longer those of the expanded configuration.
pub(crate) async fn has_changed(client: &Client, config: &Config) -> Result<bool> {
    let now = expand(client, config, Scope::Streamed).await?;
    Ok(names(&now) != names(config)
        || now.matches.dropped_names() != config.matches.dropped_names())
}

fn names(config: &Config) -> BTreeSet<String> {
    config.tables.iter().map(|table| table.name()).collect()
}

/// Returns the recorded and the current definition without the matched tables that only one of them
/// has. Such a table was added or dropped, possibly since the expansion, and that is no problem.
pub(crate) fn comparable(
    config: &Config,
    accepted: &Descriptor,
    now: &Descriptor,
) -> (Descriptor, Descriptor) {
    let named = named_tables(config);
    let came_or_went = |name: &str| {
        (accepted.table(name).is_none() || now.table(name).is_none())
            && !named.contains(name)
            && !config.matches.renamed.contains(name)
            && config.pattern_for(name).is_some()
    };
    (accepted.without(came_or_went), now.without(came_or_went))
}

/// Returns the patterns of an expanded configuration that select no existing table.
pub(crate) fn unmatched(config: &Config) -> Vec<String> {
    let tables = config.tables.iter().chain(&config.matches.unstreamed);
    let used = BTreeSet::from_iter(tables.filter_map(|table| table.pattern.as_ref()));
    let patterns = config.wildcard_patterns().map(|entry| entry.mapping.name());
    patterns.filter(|text| !used.contains(text)).collect()
}

pub(crate) fn describe_unmatched(pattern: &str) -> String {
    format!("pattern {} selects no table", quote::text(pattern))
}

/// Describes the matching tables that `init` has not added yet, if there are any.
pub(crate) fn describe_unstreamed(names: &[String]) -> Option<Diagnostic> {
    let count = counted_as(
        names.len(),
        "table matches [[outbox]] but is",
        "tables match [[outbox]] but are",
    );
    let message = format!("{count} not streamed yet ({})", list(names));
    (!names.is_empty()).then(|| Diagnostic::new(message).run(Command::tailer("init")))
}

/// Lists the first few table names.
pub(crate) fn list(names: &[String]) -> String {
    let shown = names.iter().take(NAMES_SHOWN).map(|name| quote::text(name));
    let more = if names.len() > NAMES_SHOWN {
        ", ..."
    } else {
        ""
    };
    Vec::from_iter(shown).join(", ") + more
}

fn named_tables(config: &Config) -> BTreeSet<String> {
    let named = config.tables.iter().filter(|table| table.pattern.is_none());
    named.map(|table| table.name()).collect()
}

/// A relation whose name matches a pattern, or whose OID is recorded.
struct Relation {
    oid: u32,
    schema: String,
    table: String,
    /// Whether a pattern may select it: it is a user's table, and not a partition.
    is_candidate: bool,
}

impl Relation {
    fn name(&self) -> String {
        format!("{}.{}", self.schema, self.table)
    }
}

async fn read_catalog(
    client: &Client,
    config: &Config,
    recorded: Option<&Descriptor>,
) -> Result<Vec<Relation>> {
    let sql = "WITH found AS (
                 SELECT c.oid FROM unnest($1::text[], $2::text[]) AS p(schema, name)
                 JOIN pg_namespace n ON n.nspname LIKE p.schema
                 JOIN pg_class c ON c.relnamespace = n.oid AND c.relname LIKE p.name AND c.relkind IN ('r', 'p', 'v', 'm', 'f')
                 UNION SELECT oid FROM pg_class WHERE oid = ANY ($3::oid[]) AND relkind IN ('r', 'p'))
               SELECT c.oid, n.nspname::text, c.relname::text,
                      c.relkind IN ('r', 'p') AND NOT c.relispartition AND NOT starts_with(n.nspname, 'pg_')
                        AND n.nspname NOT IN ('information_schema', 'outbox_tailer')
               FROM found JOIN pg_class c USING (oid) JOIN pg_namespace n ON n.oid = c.relnamespace";
    let (schemas, tables): (Vec<String>, Vec<String>) =
        config.patterns.iter().map(|pattern| pattern.like()).unzip();
    let recorded = recorded.iter().flat_map(|all| all.tables.values());
    let oids = Vec::from_iter(recorded.flatten().map(|table| table.oid));
    let rows = client.query(sql, &[&schemas, &tables, &oids]).await;
    let rows = rows.map_err(|e| sql_error("could not list the tables that match [[outbox]]", e))?;
    let relation = |row: &Row| Relation {
        oid: row.get(0),
        schema: row.get(1),
        table: row.get(2),
        is_candidate: row.get(3),
    };
    Ok(rows.iter().map(relation).collect())
}

fn resolve(
    config: &Config,
    recorded: Option<&Descriptor>,
    catalog: &[Relation],
    scope: Scope,
) -> Config {
    let by_name = BTreeMap::from_iter(catalog.iter().map(|found| (found.name(), found)));
    let by_oid = BTreeMap::from_iter(catalog.iter().map(|found| (found.oid, found)));
    let oids: BTreeMap<&str, u32> = recorded
        .iter()
        .flat_map(|all| &all.tables)
        .filter_map(|(name, table)| Some((name.as_str(), table.as_ref()?.oid)))
        .collect();
    let mut config = with_literal_names(config, &oids, &by_name);
    let named = named_tables(&config);
    let configure = |found: &Relation| {
        let pattern = config
            .wildcard_patterns()
            .find(|pattern| pattern.matches(&found.schema, &found.table));
        let pattern = pattern.filter(|_| !named.contains(&found.name()))?;
        Some(pattern.apply(&found.schema, &found.table))
    };

    let mut tables: Vec<TableConfig> = Vec::new();
    let mut matches = TableMatches::default();
    let mut renamed = Vec::new();
    for (&name, &oid) in oids.iter().filter(|(name, _)| !named.contains(**name)) {
        // A table that has taken over the name is included, so that the swap is reported.
        match (by_name.get(name), by_oid.get(&oid)) {
            (Some(found), _) => tables.extend(configure(found)),
            (None, Some(found)) => {
                matches.renamed.extend([name.to_owned(), found.name()]);
                renamed.push(*found);
            }
            (None, None) => {
                let table = config.pattern_for(name).and_then(|pattern| {
                    let (schema, table) = pattern.split(name)?;
                    Some(pattern.apply(schema, table))
                });
                let dropped = table.map(|table| DroppedTable { table, oid });
                matches.dropped.extend(dropped);
            }
        }
    }
    let renamed = renamed
        .into_iter()
        .filter(|found| !oids.contains_key(found.name().as_str()));
    tables.extend(renamed.filter_map(configure));

    // The rows of a renamed table or a detached partition are published already.
    let leaves = recorded.iter().flat_map(|all| all.leaves.keys());
    let known: BTreeSet<u32> = leaves
        .filter_map(|leaf| leaf.rsplit('/').next()?.parse().ok())
        .chain(oids.values().copied())
        .collect();
    let new = by_name.iter().filter(|(name, found)| {
        found.is_candidate && !known.contains(&found.oid) && !oids.contains_key(name.as_str())
    });
    let new = Vec::from_iter(new.filter_map(|(_, found)| configure(found)));
    if recorded.is_none() || scope == Scope::Matching {
        tables.extend(new);
    } else {
        matches.unstreamed = new;
    }
    config.tables.extend(tables);
    config.matches = matches;
    config
}

/// Returns the configuration with only the tables that it names exactly.
///
/// That includes a pattern whose text is the name of a table, which is what such a value meant before
/// there were patterns. A table that gets that name later does not displace those already streamed.
fn with_literal_names(
    config: &Config,
    recorded: &BTreeMap<&str, u32>,
    existing: &BTreeMap<String, &Relation>,
) -> Config {
    let mut config = config.clone();
    let texts = BTreeSet::from_iter(config.patterns.iter().map(|entry| entry.mapping.name()));
    config
        .tables
        .retain(|table| table.pattern.is_none() && !texts.contains(&table.name()));
    let named = named_tables(&config);
    for pattern in &mut config.patterns {
        let text = pattern.mapping.name();
        let is_matched = |name: &&str| {
            !named.contains(*name) && !texts.contains(*name) && pattern.split(name).is_some()
        };
        let is_literal = (recorded.contains_key(text.as_str()) || existing.contains_key(&text))
            && !recorded.keys().any(is_matched);
        pattern.is_literal = is_literal;
        if is_literal {
            config.tables.push(pattern.mapping.clone());
        }
    }
    config
}
