//! Detects changes to the publication and its tables since their definition was accepted.

use std::collections::BTreeMap;
use std::fmt;

use super::{Defect, Descriptor, PartitionDefinition, PublicationProblem, root_of};
use crate::core::{Diagnostic, Step, quote::Command};

const RENAMED: &str = "if it was only renamed, put its new name into [[outbox]], restart the worker, and omit any further step";

/// The result of comparing the current publication definition with the accepted one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DescriptorDiff {
    None,
    /// The only change is that partitions were created. The caller accepts and reports them.
    NewPartitions(BTreeMap<String, PartitionDefinition>),
    /// The definition changed in a way that might have kept rows from being streamed.
    Changed(Diagnostic),
}

/// The recorded and the present name of a table.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Rename {
    pub old: String,
    pub new: String,
}

impl fmt::Display for Rename {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "table {} was renamed to {}", self.old, self.new)
    }
}

impl Descriptor {
    /// Compares this accepted definition with the current one, `now`.
    pub fn difference(&self, now: &Descriptor, publication: &str) -> DescriptorDiff {
        if let Some(change) = self
            .publication_change(now, publication)
            .map(Diagnostic::new)
            .or_else(|| self.table_change(now, publication))
        {
            // The command that clears the refusal recreates a dropped publication. The operator
            // must undo any other change.
            let expected = Descriptor {
                filtered: self.has_row_filter(),
                ..now.clone()
            };
            let problem = (now.publication.as_ref()).and_then(|_| expected.problem(publication));
            return DescriptorDiff::Changed(match problem {
                Some(PublicationProblem { fix: Some(fix), .. }) => {
                    change.fixed_by(Command::sql(&fix))
                }
                Some(PublicationProblem {
                    kind: Defect::NotPublished,
                    what,
                    ..
                }) => {
                    let steps = what.steps().into_iter().filter(|step| !step.gives_up());
                    change
                        .with_detail(what.detail().unwrap_or_default())
                        .with_steps(steps)
                }
                _ => change,
            });
        }
        if let Some(change) = self
            .prefix_change(now)
            .or_else(|| self.partition_change(now))
        {
            return DescriptorDiff::Changed(change.into());
        }
        let new = now
            .leaves
            .iter()
            .filter(|(leaf, _)| !self.leaves.contains_key(*leaf));
        let new = BTreeMap::from_iter(new.map(|(leaf, found)| (leaf.clone(), found.clone())));
        if new.is_empty() {
            DescriptorDiff::None
        } else {
            DescriptorDiff::NewPartitions(new)
        }
    }

    /// Returns each accepted table that has been renamed, and is now configured under its new name.
    pub(crate) fn renames(&self, now: &Descriptor) -> Vec<Rename> {
        let new_names = now
            .tables_not_in(self)
            .filter_map(|new| Some((now.table(new)?.oid, new)));
        let new_names = BTreeMap::from_iter(new_names);
        let renames = self.tables_not_in(now).filter_map(|old| {
            Some(Rename {
                old: old.clone(),
                new: (*new_names.get(&self.table(old)?.oid)?).clone(),
            })
        });
        renames.collect()
    }

    /// Gives a table and its partitions' entries its new name.
    pub(crate) fn rename(&mut self, Rename { old, new }: &Rename) {
        if let Some(table) = self.tables.remove(old) {
            self.tables.insert(new.clone(), table);
        }
        let rename = |(leaf, partition): (String, _)| match root_of(&leaf) == old {
            true => (format!("{new}{}", &leaf[old.len()..]), partition),
            false => (leaf, partition),
        };
        self.leaves = std::mem::take(&mut self.leaves)
            .into_iter()
            .map(rename)
            .collect();
    }

    /// Describes the first prefix that only this accepted definition has, or only `now`.
    pub(crate) fn prefix_change(&self, now: &Descriptor) -> Option<String> {
        mismatch(&self.prefixes, &now.prefixes)
            .map(|(prefix, state)| format!("prefix {prefix:?} {state}"))
    }

    /// Works like [`Self::prefix_change`] for tables.
    pub(crate) fn table_mismatch(&self, now: &Descriptor) -> Option<String> {
        mismatch(&self.tables, &now.tables).map(|(table, state)| format!("table {table} {state}"))
    }

    fn partition_change(&self, now: &Descriptor) -> Option<String> {
        now.leaves.iter().find_map(|(leaf, found)| {
            found.problem_message(leaf).or_else(|| {
                (!self.leaves.get(leaf)?.is_same(found)).then(|| {
                    format!("partition {leaf} was detached and attached again, so rows inserted while it was detached were not replicated")
                })
            })
        })
    }

    fn publication_change(&self, now: &Descriptor, name: &str) -> Option<String> {
        let change = match (&self.publication, &now.publication) {
            (_, None) => "no longer exists",
            (Some(was), Some(is)) if was.oid != is.oid => "was dropped and recreated",
            (Some(was), Some(is)) if was.xmin != is.xmin => {
                &format!("was altered (it now publishes {})", is.operations())
            }
            (was, is) if was != is => "differs from the definition recorded at setup",
            _ => return None,
        };
        Some(format!("publication {name} {change}"))
    }

    fn table_change(&self, now: &Descriptor, publication: &str) -> Option<Diagnostic> {
        for (name, was) in &self.tables {
            let change = match (was, now.tables.get(name)) {
                (_, None) => format!(
                    "table {name} is set up for this slot but missing from this worker's configuration (it might have been added with another configuration file)"
                ),
                (Some(_), Some(Some(is))) if is.kind == "v" => {
                    let change = format!("table {name} no longer exists, and a view has its name");
                    return Some(Diagnostic::new(change).with_hint(RENAMED));
                }
                (Some(was), Some(Some(is))) if was.oid != is.oid => {
                    format!(
                        "table {name} was replaced by another table of the same name (OID {}, previously {})",
                        is.oid, was.oid
                    )
                }
                (Some(was), Some(Some(is))) => {
                    match (is.problem_message(name), &was.member, &is.member) {
                        (Some(problem), ..) => return Some(problem),
                        (.., Some(is)) if is.excluded => format!(
                            "table {name} is now in the EXCEPT list of publication {publication}"
                        ),
                        (_, Some(_), None) => {
                            format!("table {name} was removed from publication {publication}")
                        }
                        (_, Some(was), Some(is)) if was.oid != is.oid => format!(
                            "table {name} was removed from publication {publication} and added again"
                        ),
                        (_, was, is) if was != is => format!(
                            "the row filter or column list of table {name} in publication {publication} was changed"
                        ),
                        _ => continue,
                    }
                }
                _ => {
                    let change = format!("table {name} no longer exists");
                    return Some(Diagnostic::new(change).with_hint(RENAMED));
                }
            };
            return Some(change.into());
        }
        let name = now.tables_not_in(self).next()?;
        let change =
            format!("table {name} is in the configuration but has not been set up for this slot");
        Some(
            Diagnostic::new(change)
                .with_step(Step::with("to add it, run", Command::tailer("init"))),
        )
    }
}

/// Returns the first name that only one of the maps has, and a description of its state.
fn mismatch<'a, T>(
    accepted: &'a BTreeMap<String, T>,
    now: &'a BTreeMap<String, T>,
) -> Option<(&'a String, &'static str)> {
    if let Some(name) = accepted.keys().find(|name| !now.contains_key(*name)) {
        return Some((
            name,
            "is set up for this replication slot but is not configured in [[outbox]]",
        ));
    }
    let name = now.keys().find(|name| !accepted.contains_key(*name))?;
    Some((
        name,
        "is configured in [[outbox]] but has not been set up for this replication slot",
    ))
}

/// Returns whether the publication or a table was dropped and recreated, judging by their OIDs.
pub(crate) fn is_recreated(accepted: &Descriptor, now: &Descriptor) -> bool {
    let oids = |of: &Descriptor| {
        let tables = of.tables.values().map(|table| Some(table.as_ref()?.oid));
        (
            of.publication.as_ref().map(|publication| publication.oid),
            Vec::from_iter(tables),
        )
    };
    oids(accepted) != oids(now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::catalog::descriptor::PublicationMember;
    use crate::postgres::catalog::descriptor::tests::descriptor;

    fn changed(edit: impl FnOnce(&mut Descriptor)) -> DescriptorDiff {
        let mut now = descriptor();
        edit(&mut now);
        descriptor().difference(&now, "p")
    }

    fn check(edit: impl FnOnce(&mut Descriptor), expected: &str) {
        match changed(edit) {
            DescriptorDiff::Changed(what) => assert!(what.to_string().contains(expected), "{what}"),
            other => panic!("{other:?} instead of {expected:?}"),
        }
    }

    #[test]
    fn every_change_that_can_lose_rows_is_reported() {
        assert_eq!(changed(|_| {}), DescriptorDiff::None);
        check(|d| d.publication = None, "publication p no longer exists");
        check(
            |d| d.publication.as_mut().unwrap().oid = 9,
            "dropped and recreated",
        );
        check(
            |d| d.publication.as_mut().unwrap().xmin = "701".into(),
            "was altered",
        );
        let member = |d: &mut Descriptor, m: Option<PublicationMember>| {
            d.tables
                .get_mut("public.o")
                .unwrap()
                .as_mut()
                .unwrap()
                .member = m
        };
        check(|d| member(d, None), "removed from publication");
        let again = PublicationMember {
            oid: 5,
            xmin: "701".into(),
            filter: None,
            columns: None,
            excluded: false,
        };
        check(|d| member(d, Some(again)), "added again");
        let filtered = PublicationMember {
            oid: 2,
            xmin: "701".into(),
            filter: Some("x".into()),
            columns: None,
            excluded: false,
        };
        check(|d| member(d, Some(filtered)), "row filter");
        check(
            |d| d.tables.get_mut("public.o").unwrap().as_mut().unwrap().oid = 8,
            "replaced by another table",
        );
        check(
            |d| *d.tables.get_mut("public.o").unwrap() = None,
            "table public.o no longer exists",
        );
        check(
            |d| d.tables.get_mut("public.o").unwrap().as_mut().unwrap().kind = "v".into(),
            "a view has its name; if it was only renamed, put its new name",
        );
        check(
            |d| drop(d.tables.insert("public.new".into(), None)),
            "has not been set up",
        );
        check(
            |d| d.tables.clear(),
            "missing from this worker's configuration",
        );
        check(
            |d| d.leaves.get_mut("public.o/4").unwrap().xmin = "702".into(),
            "attached again",
        );
        check(
            |d| d.leaves.get_mut("public.o/4").unwrap().persistence = "u".into(),
            "not WAL-logged",
        );
    }

    #[test]
    fn a_change_is_reported_with_the_statement_that_fixes_it() {
        check(
            |d| {
                d.tables
                    .get_mut("public.o")
                    .unwrap()
                    .as_mut()
                    .unwrap()
                    .member = None
            },
            r#"`ALTER PUBLICATION "p" ADD TABLE "public"."o";`"#,
        );
        check(
            |d| d.publication.as_mut().unwrap().xmin = "701".into(),
            "it now publishes insert)",
        );
    }

    #[test]
    fn a_renamed_table_keeps_its_partitions() {
        let mut now = descriptor();
        let rename = Rename {
            old: "public.o".into(),
            new: "shop.events".into(),
        };
        now.rename(&rename);
        assert_eq!(Vec::from_iter(now.leaves.keys()), ["shop.events/4"]);
        assert_eq!(descriptor().renames(&now), [rename]);
        now.tables
            .get_mut("shop.events")
            .unwrap()
            .as_mut()
            .unwrap()
            .oid = 9;
        assert_eq!(descriptor().renames(&now), []);
    }

    #[test]
    fn the_traced_flag_of_a_partition_is_not_compared() {
        assert_eq!(
            changed(|d| d.leaves.get_mut("public.o/4").unwrap().traced = false),
            DescriptorDiff::None
        );
        let mut accepted = descriptor();
        accepted.leaves.get_mut("public.o/4").unwrap().traced = false;
        assert_eq!(
            accepted.difference(&descriptor(), "p"),
            DescriptorDiff::None
        );
        assert_eq!(accepted.with_partitions_traced(), descriptor());
    }

    #[test]
    fn new_partitions_are_accepted_and_dropped_ones_are_ignored() {
        let leaf = PartitionDefinition {
            kind: "r".into(),
            persistence: "p".into(),
            xmin: "705".into(),
            ..PartitionDefinition::default()
        };
        let new = leaf.clone();
        assert_eq!(
            changed(|d| drop(d.leaves.insert("public.o/9".into(), new))),
            DescriptorDiff::NewPartitions([("public.o/9".to_owned(), leaf)].into())
        );
        assert_eq!(changed(|d| d.leaves.clear()), DescriptorDiff::None);
    }
}
