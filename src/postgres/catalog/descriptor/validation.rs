//! Checks that the publication and its tables will stream every outbox row.

use super::{Descriptor, TableDefinition, publish_option};
use crate::core::quote::{Command, quoted_identifier};
use crate::core::{Diagnostic, Step};
use crate::error::{Error, Result, declare_final_inserts};

/// A defect of a publication or its tables, with the SQL statement that fixes it if there is one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicationProblem {
    pub kind: Defect,
    /// It has steps only if there is no `fix`.
    pub what: Diagnostic,
    pub fix: Option<String>,
}

/// The kinds of [`PublicationProblem`] that `check` reports under their own names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    Excluded,
    NotPublished,
    RowFilter,
    ColumnList,
    PartitionRoot,
    Other,
}

impl Descriptor {
    /// Describes the first problem with the publication or its tables, with the fix as the hint.
    pub fn problem_message(&self, publication: &str) -> Option<Diagnostic> {
        let PublicationProblem { what, fix, .. } = self.problem(publication)?;
        Some(what.with_steps(fix.map(|fix| Step::with("to fix it, run", Command::sql(&fix)))))
    }

    /// Returns the first problem that could keep outbox rows from being streamed.
    pub fn problem(&self, publication: &str) -> Option<PublicationProblem> {
        let without_fix = |kind, what: Diagnostic| {
            Some(PublicationProblem {
                kind,
                what,
                fix: None,
            })
        };
        let alter = format!("ALTER PUBLICATION {}", quoted_identifier(publication));
        let with_fix = |kind, what: String, change: &str| {
            Some(PublicationProblem {
                kind,
                what: what.into(),
                fix: Some(format!("{alter} {change};")),
            })
        };
        let Some(p) = &self.publication else {
            let by_hand = if self.filtered {
                ", and with postgres.row_filter you must create it yourself (see docs/scaling.md)"
            } else {
                ""
            };
            return without_fix(
                Defect::Other,
                format!("publication {publication} does not exist{by_hand}").into(),
            );
        };
        if !p.insert {
            let what = format!(
                "publication {publication} does not publish inserts (it publishes {})",
                p.operations()
            );
            return with_fix(
                Defect::Other,
                what,
                &format!("SET ({})", publish_option(p.update)),
            );
        }
        for (name, table) in &self.tables {
            let Some(table) = table else {
                return without_fix(Defect::Other, format!("table {name} does not exist").into());
            };
            if let Some(problem) = table.problem_message(name) {
                return without_fix(Defect::Other, problem);
            }
            let quoted = self.quoted_names.get(name).unwrap_or(name);
            let add = format!(
                "ADD TABLE {quoted}{}",
                if self.filtered { " WHERE (...)" } else { "" }
            );
            let drop_and_add: &str = &format!("DROP TABLE {quoted}; {alter} {add}");
            let (kind, defect, change) = match &table.member {
                Some(member) if member.excluded => {
                    return without_fix(
                        Defect::Excluded,
                        Diagnostic::new(format!(
                            "table {name} is in the EXCEPT list of publication {publication}, so its rows are not published"
                        )).with_hint("remove it from that list"),
                    );
                }
                None if !p.all_tables => {
                    let missing = format!("table {name} is not in publication {publication}");
                    let add = match &self.unsuitable {
                        Some(why) if !self.may_end_updates => {
                            let add = Command::sql(&format!("{alter} {add};"));
                            let what = (Diagnostic::new(missing).with_detail(why.message()))
                                .with_steps(why.steps())
                                .with_step(Step::with("only then run", add))
                                .with_step(declare_final_inserts("run this command again"));
                            return without_fix(Defect::NotPublished, what);
                        }
                        Some(_) if !p.delete => {
                            format!("SET ({}); {alter} {add}", publish_option(false))
                        }
                        _ => add,
                    };
                    return with_fix(Defect::NotPublished, missing, &add);
                }
                _ if table.filter().is_some() && !self.filtered => (
                    Defect::RowFilter,
                    format!(
                        "has a row filter on table {name}, so other rows would never be published (set postgres.row_filter if other slots publish them)"
                    ),
                    drop_and_add,
                ),
                _ if table.filter().is_none() && self.filtered => (
                    Defect::RowFilter,
                    format!(
                        "has no row filter on table {name}, although postgres.row_filter declares that other slots publish some of its rows"
                    ),
                    drop_and_add,
                ),
                Some(member) if member.columns.is_some() => (
                    Defect::ColumnList,
                    format!(
                        "has a column list on table {name}, so a required column might not be replicated"
                    ),
                    drop_and_add,
                ),
                _ if table.kind == "p" && !p.via_root => (
                    Defect::PartitionRoot,
                    format!(
                        "publishes the rows of partitioned table {name} under the names of its partitions"
                    ),
                    "SET (publish_via_partition_root = true)",
                ),
                _ => continue,
            };
            return with_fix(kind, format!("publication {publication} {defect}"), change);
        }
        without_fix(
            Defect::Other,
            self.leaves
                .iter()
                .find_map(|(name, leaf)| leaf.problem_message(name))?
                .into(),
        )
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
        if p.all_tables {
            return Some("the publication includes every table of the database".to_owned());
        }
        (p.delete || p.truncate || (p.update && self.filtered)).then(|| {
            format!(
                "only inserts{} are needed, but the publication publishes {}",
                if self.filtered { "" } else { " and updates" },
                p.operations()
            )
        })
    }
}

impl TableDefinition {
    pub fn problem_message(&self, name: &str) -> Option<Diagnostic> {
        let (problem, hint) = match (&*self.kind, &*self.persistence) {
            ("r", "p") if self.children => (
                format!(
                    "table {name} has child tables (INHERITS), whose rows are replicated under their own names and would be missed"
                ),
                "configure them as separate outbox tables, or convert it to a partitioned table",
            ),
            ("r" | "p", "p") if self.child => (
                format!(
                    "table {name} is a partition or child of another table, so its rows might be replicated under the parent's name"
                ),
                "configure the parent table instead",
            ),
            ("r" | "p", "p") => return None,
            ("r" | "p", _) => (
                format!(
                    "table {name} is not WAL-logged (it is UNLOGGED or temporary), so its rows cannot be replicated"
                ),
                "use ALTER TABLE ... SET LOGGED, which locks and rewrites it",
            ),
            (kind, _) => (
                format!("{name} is not a table (relkind {kind})"),
                "name the table that stores the events in [[outbox]]",
            ),
        };
        Some(Diagnostic::new(problem).with_hint(hint))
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
