//! Expands the table patterns of a configuration, so that other modules see only concrete tables.
//!
//! The position row decides which matching tables are streamed: `init` records a table there, and
//! the worker removes a dropped one. The catalogs only show the current state of the recorded tables,
//! and which others match.

use std::collections::{BTreeMap, BTreeSet};

use tokio_postgres::Client;

use super::slot::position;
use crate::config::{Config, DroppedTable, TableConfig, TableMatches};
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, plural::counted_as};
use crate::error::Result;
use crate::output::note;
use crate::postgres::{self, Query, apply, catalog::descriptor::Descriptor, from_row};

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
    let row = position::read_to_migrate(client, &config.postgres.slot).await?;
    resolve(
        client,
        config,
        row.as_ref().map(|row| &row.descriptor),
        scope,
    )
    .await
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
    match expand(client, config, Scope::Streamed).await {
        Err(_) => resolve(client, config, None, Scope::Matching).await,
        expanded => expanded,
    }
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
#[apply(from_row)]
struct Relation {
    oid: u32,
    nspname: String,
    relname: String,
    /// The qualified name.
    name: String,
    /// Whether a pattern may select it: it is a user's table, and not a partition.
    is_candidate: bool,
}

/// Finds each [`Relation`] whose schema and name are LIKE `$1` and `$2`, or whose OID is among `$3`.
const RELATIONS_SQL: &str = "
WITH found AS (
  SELECT c.oid FROM unnest($1::text[], $2::text[]) AS p(schema, name)
  JOIN pg_namespace n ON nspname LIKE schema
  JOIN pg_class c ON relnamespace = n.oid AND relname LIKE name AND relkind IN ('r', 'p', 'v', 'm', 'f')
  UNION SELECT oid FROM pg_class WHERE oid = ANY ($3::oid[]) AND relkind IN ('r', 'p'))
SELECT c.oid, nspname, relname, nspname || '.' || relname AS name,
       relkind IN ('r', 'p') AND NOT relispartition AND NOT starts_with(nspname, 'pg_')
         AND nspname NOT IN ('information_schema', 'outbox_tailer') AS is_candidate
FROM found JOIN pg_class c USING (oid) JOIN pg_namespace n ON n.oid = relnamespace";

async fn resolve(
    client: &Client,
    config: &Config,
    recorded: Option<&Descriptor>,
    scope: Scope,
) -> Result<Config> {
    let oids: BTreeMap<&str, u32> = recorded
        .iter()
        .flat_map(|all| &all.tables)
        .filter_map(|(name, table)| Some((name.as_str(), table.as_ref()?.oid)))
        .collect();
    let (schemas, names): (Vec<_>, Vec<_>) =
        config.patterns.iter().map(|pattern| pattern.like()).unzip();
    let what = "list the tables that match [[outbox]]";
    let catalog: Vec<Relation> = client
        .rows(
            what,
            RELATIONS_SQL,
            &[&schemas, &names, &Vec::from_iter(oids.values())],
        )
        .await?;
    let by_name = BTreeMap::from_iter(catalog.iter().map(|found| (&*found.name, found)));
    let by_oid = BTreeMap::from_iter(catalog.iter().map(|found| (found.oid, found)));
    let mut config = with_literal_names(config, &oids, &by_name);
    let named = named_tables(&config);
    let configure = |found: &Relation| {
        let pattern = config
            .wildcard_patterns()
            .find(|pattern| pattern.matches(&found.nspname, &found.relname));
        let pattern = pattern.filter(|_| !named.contains(&found.name))?;
        Some(pattern.apply(&found.nspname, &found.relname))
    };

    let mut tables: Vec<TableConfig> = Vec::new();
    let mut matches = TableMatches::default();
    let mut renamed = Vec::new();
    for (&name, &oid) in oids.iter().filter(|(name, _)| !named.contains(**name)) {
        // A table that has taken over the name is included, so that the swap is reported.
        match (by_name.get(name), by_oid.get(&oid)) {
            (Some(found), _) => tables.extend(configure(found)),
            (None, Some(found)) => {
                matches
                    .renamed
                    .extend([name.to_owned(), found.name.clone()]);
                if !oids.contains_key(&*found.name) {
                    renamed.push(*found);
                }
            }
            (None, None) => {
                if let Some(pattern) = config.pattern_for(name)
                    && let Some((schema, table)) = pattern.split(name)
                {
                    let table = pattern.apply(schema, table);
                    matches.dropped.push(DroppedTable { table, oid });
                }
            }
        }
    }
    tables.extend(renamed.into_iter().filter_map(configure));

    // The rows of a renamed table or a detached partition are published already.
    let leaves = recorded.iter().flat_map(|all| all.leaves.keys());
    let known: BTreeSet<u32> = leaves
        .filter_map(|leaf| leaf.rsplit('/').next()?.parse().ok())
        .chain(oids.values().copied())
        .collect();
    let new = by_name.into_values().filter(|found| {
        found.is_candidate && !known.contains(&found.oid) && !oids.contains_key(&*found.name)
    });
    let new = Vec::from_iter(new.filter_map(configure));
    if recorded.is_none() || scope == Scope::Matching {
        tables.extend(new);
    } else {
        matches.unstreamed = new;
    }
    config.tables.extend(tables);
    config.matches = matches;
    Ok(config)
}

/// Returns the configuration with only the tables that it names exactly.
///
/// That includes a pattern whose text is the name of a table, which is what such a value meant before
/// there were patterns. A table that gets that name later does not displace those already streamed.
fn with_literal_names(
    config: &Config,
    recorded: &BTreeMap<&str, u32>,
    existing: &BTreeMap<&str, &Relation>,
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
        pattern.is_literal = (recorded.contains_key(text.as_str())
            || existing.contains_key(&*text))
            && !recorded.keys().any(is_matched);
        if pattern.is_literal {
            config.tables.push(pattern.mapping.clone());
        }
    }
    config
}
