//! Detects changes to the publication and its tables since their definition was accepted.

use std::collections::BTreeMap;

use crate::core::Diagnostic;
use crate::core::quote::Command;
use crate::postgres::catalog::descriptor::{Descriptor, PartitionDefinition, TableDefinition};

/// The result of comparing the current publication definition with the accepted one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DescriptorDiff {
    None,
    /// The only change is that partitions were created. The caller accepts and reports them.
    NewPartitions(BTreeMap<String, PartitionDefinition>),
    /// The definition changed in a way that might have kept rows from being streamed.
    Changed(Diagnostic),
}

impl Descriptor {
    /// Compares this accepted definition with the current one, `now`.
    pub fn difference(&self, now: &Descriptor, publication: &str) -> DescriptorDiff {
        if let Some(change) = self
            .publication_change(now, publication)
            .or_else(|| self.table_change(now, publication))
        {
            // The command that clears the refusal recreates a dropped publication. The operator
            // must undo any other change.
            let expected = Descriptor {
                filtered: self.has_filters(),
                ..now.clone()
            };
            let fix = now
                .publication
                .as_ref()
                .and_then(|_| expected.problem(publication)?.fix);
            return DescriptorDiff::Changed(match fix {
                Some(fix) => Diagnostic::new(change).fixed_by(Command::sql(&fix)),
                None => change.into(),
            });
        }
        if let Some(change) = self.prefix_change(now) {
            return DescriptorDiff::Changed(change.into());
        }
        let mut new = BTreeMap::new();
        for (leaf, found) in &now.leaves {
            match self.leaves.get(leaf) {
                _ if !found.is_logged() => {
                    return DescriptorDiff::Changed(
                        format!(
                            "partition {leaf} is not WAL-logged, so its rows are not replicated"
                        )
                        .into(),
                    );
                }
                Some(accepted) if accepted.is_same(found) => {}
                Some(_) => {
                    return DescriptorDiff::Changed(format!(
                        "partition {leaf} was detached and attached again, so rows inserted while it was detached were not replicated"
                    ).into());
                }
                None => {
                    new.insert(leaf.clone(), found.clone());
                }
            }
        }
        if new.is_empty() {
            DescriptorDiff::None
        } else {
            DescriptorDiff::NewPartitions(new)
        }
    }

    /// Returns a message if an accepted table has been renamed and is now configured under its new
    /// name.
    pub fn renamed(&self, now: &Descriptor) -> Option<String> {
        let others = |descriptor: &Descriptor, other: &Descriptor| {
            let is_other =
                |(name, _): &(&String, &Option<TableDefinition>)| !other.tables.contains_key(*name);
            let oid = |(name, table): (&String, &Option<TableDefinition>)| {
                Some((table.as_ref()?.oid, name.clone()))
            };
            descriptor
                .tables
                .iter()
                .filter(is_other)
                .filter_map(oid)
                .collect::<BTreeMap<_, _>>()
        };
        let new = others(now, self);
        let (old, new) = others(self, now)
            .into_iter()
            .find_map(|(oid, old)| Some((old, new.get(&oid)?)))?;
        Some(format!("table {old} was renamed to {new}"))
    }

    /// Describes the first prefix that only this accepted definition has, or only `now`.
    pub(crate) fn prefix_change(&self, now: &Descriptor) -> Option<String> {
        let only_in = |one: &Descriptor, other: &Descriptor| {
            let mut prefixes = one.prefixes.keys();
            prefixes
                .find(|prefix| !other.prefixes.contains_key(*prefix))
                .cloned()
        };
        let removed = only_in(self, now).map(|prefix| {
            format!("prefix {prefix:?} is set up for this replication slot but is not configured in [[outbox]]")
        });
        removed.or(only_in(now, self).map(|prefix| {
            format!("prefix {prefix:?} is configured in [[outbox]] but has not been set up for this replication slot")
        }))
    }

    fn publication_change(&self, now: &Descriptor, name: &str) -> Option<String> {
        match (&self.publication, &now.publication) {
            (_, None) => Some(format!("publication {name} no longer exists")),
            (Some(was), Some(is)) if was.oid != is.oid => {
                Some(format!("publication {name} was dropped and recreated"))
            }
            (Some(was), Some(is)) if was.xmin != is.xmin => Some(format!(
                "publication {name} was altered (it now publishes {})",
                is.operations()
            )),
            (was, is) if was != is => Some(format!(
                "publication {name} differs from the definition recorded at setup"
            )),
            _ => None,
        }
    }

    fn table_change(&self, now: &Descriptor, publication: &str) -> Option<String> {
        for (name, was) in &self.tables {
            let Some(is) = now.tables.get(name) else {
                return Some(format!(
                    "table {name} is set up for this slot but missing from this worker's configuration (it might have been added with another configuration file)"
                ));
            };
            let (Some(was), Some(is)) = (was, is) else {
                return Some(format!(
                    "table {name} no longer exists (if it was renamed, put its new name into [[outbox]] and restart the worker)"
                ));
            };
            if was.oid != is.oid {
                return Some(format!(
                    "table {name} was replaced by another table of the same name (OID {}, previously {})",
                    is.oid, was.oid
                ));
            }
            if let Some(problem) = is.problem_message(name) {
                return Some(problem);
            }
            match (&was.member, &is.member) {
                (_, Some(is)) if is.excluded => {
                    return Some(format!(
                        "table {name} is now in the EXCEPT list of publication {publication}"
                    ));
                }
                (Some(_), None) => {
                    return Some(format!(
                        "table {name} was removed from publication {publication}"
                    ));
                }
                (Some(was), Some(is)) if was.oid != is.oid => {
                    return Some(format!(
                        "table {name} was removed from publication {publication} and added again"
                    ));
                }
                (was, is) if was != is => {
                    return Some(format!(
                        "the row filter or column list of table {name} in publication {publication} was changed"
                    ));
                }
                _ => {}
            }
        }
        let added = now
            .tables
            .keys()
            .find(|name| !self.tables.contains_key(*name));
        added.map(|name| {
            format!("table {name} is in the configuration but has not been set up for this slot (`outbox-tailer init` adds it)")
        })
    }
}

/// Returns whether the publication or a table was dropped and recreated, judging by their OIDs.
pub(crate) fn is_recreated(accepted: &Descriptor, now: &Descriptor) -> bool {
    let oids = |descriptor: &Descriptor| {
        let tables = descriptor
            .tables
            .values()
            .map(|table| table.as_ref().map(|table| table.oid));
        (
            descriptor
                .publication
                .as_ref()
                .map(|publication| publication.oid),
            tables.collect::<Vec<_>>(),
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
            traced: false,
        };
        let new = leaf.clone();
        assert_eq!(
            changed(|d| drop(d.leaves.insert("public.o/9".into(), new))),
            DescriptorDiff::NewPartitions([("public.o/9".to_owned(), leaf)].into())
        );
        assert_eq!(changed(|d| d.leaves.clear()), DescriptorDiff::None);
    }
}
