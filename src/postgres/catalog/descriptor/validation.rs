//! Checks that the publication and its tables will stream every outbox row.

use crate::core::Diagnostic;
use crate::core::quote::{self, Command};
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::{Descriptor, TableDefinition};

/// A defect of a publication or its tables, with the SQL statement that fixes it if there is one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicationProblem {
    pub what: String,
    pub fix: Option<String>,
}

impl Descriptor {
    /// Describes the first problem with the publication or its tables, with the fix as the hint.
    pub fn problem_message(&self, publication: &str) -> Option<Diagnostic> {
        let PublicationProblem { what, fix } = self.problem(publication)?;
        let problem = Diagnostic::new(what);
        Some(match fix.as_deref().map(Command::sql) {
            Some(fix) => problem
                .with_hint(format!("to fix it, run `{fix}`"))
                .suggesting(fix),
            None => problem,
        })
    }

    /// Returns the first problem that could keep outbox rows from being streamed.
    pub fn problem(&self, publication: &str) -> Option<PublicationProblem> {
        let without_fix = |what| Some(PublicationProblem { what, fix: None });
        let Some(p) = &self.publication else {
            let by_hand =
                "with postgres.row_filter you must create it yourself (see docs/scaling.md)";
            let by_hand = if self.filtered {
                format!(", and {by_hand}")
            } else {
                String::new()
            };
            return without_fix(format!("publication {publication} does not exist{by_hand}"));
        };
        let alter = format!(
            "ALTER PUBLICATION {}",
            quote::quoted_identifier(publication)
        );
        if !p.insert {
            let what = format!(
                "publication {publication} does not publish inserts (it publishes {})",
                p.operations()
            );
            return Some(PublicationProblem {
                what,
                fix: Some(format!("{alter} SET (publish = 'insert');")),
            });
        }
        for (name, table) in &self.tables {
            let Some(table) = table else {
                return without_fix(format!("table {name} does not exist"));
            };
            if let Some(problem) = table.problem_message(name) {
                return without_fix(problem);
            }
            let filter = if self.filtered { " WHERE (...)" } else { "" };
            let add = format!("{alter} ADD TABLE {}{filter};", self.quoted(name));
            let drop_and_add = format!("{alter} DROP TABLE {}; {add}", self.quoted(name));
            let member = table.member.as_ref();
            if member.is_some_and(|member| member.excluded) {
                return without_fix(format!(
                    "table {name} is in the EXCEPT list of publication {publication}, so its rows are not published; remove it from that list"
                ));
            }
            let has_filter = member.is_some_and(|member| member.filter.is_some());
            let (what, fix) = if member.is_none() && !p.all_tables {
                (
                    format!("table {name} is not in publication {publication}"),
                    add,
                )
            } else if has_filter && !self.filtered {
                let what = format!(
                    "publication {publication} has a row filter on table {name}, so other rows would never be published (set postgres.row_filter if other slots publish them)"
                );
                (what, drop_and_add)
            } else if self.filtered && !has_filter {
                let what = format!(
                    "publication {publication} has no row filter on table {name}, although postgres.row_filter declares that other slots publish some of its rows"
                );
                (what, drop_and_add)
            } else if member.is_some_and(|member| member.columns.is_some()) {
                let what = format!(
                    "publication {publication} has a column list on table {name}, so a required column might not be replicated"
                );
                (what, drop_and_add)
            } else if table.kind == "p" && !p.via_root {
                let what = format!(
                    "publication {publication} publishes the rows of partitioned table {name} under the names of its partitions"
                );
                (
                    what,
                    format!("{alter} SET (publish_via_partition_root = true);"),
                )
            } else {
                continue;
            };
            return Some(PublicationProblem {
                what,
                fix: Some(fix),
            });
        }
        let (name, _) = self.leaves.iter().find(|(_, leaf)| !leaf.is_logged())?;
        without_fix(format!(
            "partition {name} is not WAL-logged, so its rows are not replicated"
        ))
    }

    /// Quotes a key of `tables` for a suggested SQL statement.
    fn quoted(&self, name: &str) -> String {
        let (schema, table) = self
            .schemas
            .get(name)
            .and_then(|schema| Some((schema.as_str(), name.get(schema.len() + 1..)?)))
            .or_else(|| name.split_once('.'))
            .unwrap_or(("public", name));
        format!(
            "{}.{}",
            quote::quoted_identifier(schema),
            quote::quoted_identifier(table)
        )
    }

    pub(super) fn has_filters(&self) -> bool {
        let mut members = self
            .tables
            .values()
            .flatten()
            .filter_map(|table| table.member.as_ref());
        members.any(|member| member.filter.is_some())
    }

    /// Returns a warning if an outbox table can be excluded from the publication unnoticed.
    /// `ALTER PUBLICATION ... SET ALL TABLES EXCEPT` leaves the row in `pg_publication` unchanged,
    /// so reverting it restores the catalogs exactly.
    pub(crate) fn exclusion_risk(&self) -> Option<&'static str> {
        (self.supports_except && self.publication.as_ref()?.all_tables).then_some(
            "the publication is FOR ALL TABLES, so the worker cannot detect that an outbox table was temporarily in its EXCEPT list; rows inserted meanwhile would not be published",
        )
    }

    /// Describes the unneeded tables or operations that a user-created publication publishes, if
    /// any.
    pub fn excess(&self) -> Option<String> {
        let p = self.publication.as_ref()?;
        let operations = p.update || p.delete || p.truncate;
        match (p.all_tables, operations) {
            (true, _) => Some("the publication includes every table of the database".to_owned()),
            (false, true) => Some(format!(
                "only inserts are needed, but the publish option includes {}",
                p.operations().trim_start_matches("insert, ")
            )),
            _ => None,
        }
    }
}

impl TableDefinition {
    pub fn problem_message(&self, name: &str) -> Option<String> {
        match (self.kind.as_str(), self.persistence.as_str()) {
            ("r", "p") if self.children => Some(format!(
                "table {name} has child tables (INHERITS), whose rows are replicated under their own names and would be missed; configure them as separate outbox tables, or convert {name} to a partitioned table"
            )),
            ("r" | "p", "p") if self.child => Some(format!(
                "table {name} is a partition or child of another table, so its rows might be replicated under the parent's name; configure the parent table instead"
            )),
            ("r" | "p", "p") => None,
            ("r" | "p", _) => Some(format!(
                "table {name} is not WAL-logged (it is UNLOGGED or temporary), so its rows cannot be replicated"
            )),
            _ => Some(format!(
                "{name} is not a table (relkind {}); name the table that stores the events in [[outbox]]",
                self.kind
            )),
        }
    }
}

/// Returns a configuration error if the rows of a configured table cannot be streamed, for example
/// because it is unlogged.
pub(crate) fn check_table_kinds(now: &Descriptor) -> Result<()> {
    let problem = now
        .tables
        .iter()
        .find_map(|(name, table)| table.as_ref()?.problem_message(name));
    problem.map_or(Ok(()), |problem| Err(Error::usage(problem)))
}

#[cfg(test)]
mod tests {
    use crate::postgres::catalog::descriptor::Descriptor;
    use crate::postgres::catalog::descriptor::tests::descriptor;

    #[test]
    fn a_row_filter_must_match_the_row_filter_setting() {
        let check = |filter: Option<&str>, filtered, expected: Option<&str>| {
            let mut now = Descriptor {
                filtered,
                ..descriptor()
            };
            let member = now
                .tables
                .get_mut("public.o")
                .unwrap()
                .as_mut()
                .unwrap()
                .member
                .as_mut()
                .unwrap();
            member.filter = filter.map(str::to_owned);
            let problem = now.problem_message("p");
            assert_eq!(problem.is_some(), expected.is_some(), "{problem:?}");
            assert!(problem.is_none_or(|p| p.message().contains(expected.unwrap_or_default())));
        };
        check(None, false, None);
        check(Some("x"), true, None);
        check(Some("x"), false, Some("has a row filter"));
        check(None, true, Some("has no row filter"));
    }
}
