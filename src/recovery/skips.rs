//! Resolves the arguments of `recover --skip` to events.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use crate::core::{Step, quote};
use crate::error::{Error, Result};
use crate::outbox::records::Digest;
use crate::output::note;
use crate::state::audit::SkipDetail;

/// An error suggests at most this many of the keys that share an id.
const KEYS_SHOWN: usize = 20;

/// A table, an id and a key.
type Named = (String, String, Option<String>);

/// The events that an operator gives up. Only rows that exist when the recovery starts can be named.
pub(super) struct Skips<'a> {
    arguments: BTreeSet<&'a str>,
    has_several_tables: bool,
    /// The events that each argument names, with their number of rows.
    named: BTreeMap<&'a str, BTreeMap<Named, u64>>,
    /// The events that are not published.
    pub events: HashSet<Digest>,
}

impl<'a> Skips<'a> {
    pub(super) fn new(arguments: &'a [String], tables: usize) -> Self {
        Skips {
            arguments: arguments.iter().map(String::as_str).collect(),
            has_several_tables: tables > 1,
            named: BTreeMap::new(),
            events: HashSet::new(),
        }
    }

    /// Returns the argument that names an event by its id.
    pub(super) fn name(&self, table: &str, id: &str) -> String {
        match self.has_several_tables {
            true => format!("{table}/{id}"),
            false => id.to_owned(),
        }
    }

    /// Returns whether an argument names this event, and if so remembers it.
    pub(super) fn resolve(
        &mut self,
        table: &str,
        id: &str,
        key: Option<&str>,
        event: Digest,
    ) -> bool {
        if self.arguments.is_empty() {
            return false;
        }
        let name = self.name(table, id);
        for name in [format!("{name}/{}", key.unwrap_or_default()), name] {
            if let Some(argument) = self.arguments.get(&*name) {
                let named = (table.to_owned(), id.to_owned(), key.map(str::to_owned));
                let events = self.named.entry(argument).or_default();
                *events.entry(named).or_default() += 1;
                self.events.insert(event);
            }
        }
        self.events.contains(&event)
    }

    /// Returns the table and id of each event. Fails if an argument names events of several keys.
    pub(super) fn check(&self) -> Result<BTreeSet<(String, String)>> {
        if let Some((argument, events)) = self.named.iter().find(|(_, events)| events.len() > 1) {
            let options = events.keys().take(KEYS_SHOWN).map(|(table, id, key)| {
                let key = key.as_deref().unwrap_or_default();
                quote::option("--skip", format!("{}/{key}", self.name(table, id)))
            });
            let option = quote::option("--skip", argument);
            let problem = format!(
                "{option} names several events, because that id occurs with {} keys",
                events.len()
            );
            let hint = format!(
                "to choose one, add the key: {}",
                Vec::from_iter(options).join(" or ")
            );
            return Err(Error::usage(problem).with_step(Step::new(hint).lossy()));
        }
        let mut events = BTreeSet::new();
        for ((table, id, _), rows) in self.named.values().flatten() {
            if *rows > 1 {
                note(&format!(
                    "{rows} events have id {} and the same key, and all are skipped",
                    quote::value(id)
                ));
            }
            events.insert((table.clone(), id.clone()));
        }
        Ok(events)
    }

    /// Returns the audit records that `skip` would write, with an LSN that no streamed event can have.
    pub(super) fn audit_records(&self) -> Vec<SkipDetail> {
        let events = BTreeSet::from_iter(self.named.values().flat_map(BTreeMap::keys)).into_iter();
        Vec::from_iter(events.map(|(table, id, key)| SkipDetail {
            table: table.clone(),
            event_id: id.clone(),
            key: key.clone(),
            commit_lsn: "0/0".to_owned(),
            reason: SkipDetail::BY_RECOVER.to_owned(),
            ..SkipDetail::default()
        }))
    }
}
