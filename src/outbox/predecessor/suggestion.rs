//! Finds the settings with which the worker would write a poller's keys, headers and partitions.
//!
//! A setting is suggested only if it is the one way to explain values that vary. Any other
//! possibility becomes a comment, because the sample cannot decide it.

use std::collections::{BTreeMap, BTreeSet};

use super::comparison::Comparison;
use super::differences::{DifferenceKind, EXCERPT_BYTES, between, header_name};
use super::moved_keys::better_partitioners;
use super::pairing::Predecessor;
use super::sample::{BuiltRecord, ComparedRecord, PublishedTable, SampledRow};
use super::settings::{self, SettingChanges, string};
use crate::config::{Config, ORDER_HEADER};
use crate::core::member::MemberType;
use crate::core::{Outbox, event::Header, outbox::ColumnName, router::Partitioner};

/// The number of header names for which a column is sought.
const HEADERS_MAX: usize = 50;

#[derive(Default)]
pub(super) struct Suggestion {
    pub partitioner: Option<Partitioner>,
    /// Settings and comments, each section after a comment that names it.
    pub toml: Vec<String>,
    /// The differences that the settings leave, except minor ones.
    pub remaining: BTreeSet<DifferenceKind>,
}

/// The search for the settings of one `[[outbox]]` section, which can match several tables.
struct SectionSearch<'a> {
    comparison: &'a Comparison,
    /// One of the section's tables.
    table: &'a PublishedTable,
    pairs: Vec<(&'a ComparedRecord, &'a SampledRow)>,
    partitioner: Partitioner,
    shows_values: bool,
    changes: SettingChanges,
    comments: Vec<String>,
}

/// Returns the settings to suggest. Unless `shows_values` is set, no comment has a header's value.
pub(super) fn suggest(comparison: &Comparison, config: &Config, shows_values: bool) -> Suggestion {
    let sample = &comparison.sample;
    let mut suggestion = Suggestion::default();
    let setting = |by: &Partitioner| format!("partitioner = {}", string(by.name()));
    match &*better_partitioners(comparison, config) {
        [] => {}
        [only]
            if varies(
                sample
                    .records
                    .iter()
                    .filter_map(|record| record.key.as_ref()),
            ) =>
        {
            suggestion.partitioner = Some(*only);
            suggestion.add_section("[kafka]", vec![setting(only)]);
        }
        several => {
            let comment = undecided("the sample has too few keys", several.iter().map(setting));
            suggestion.add_section("[kafka]", vec![comment]);
        }
    }
    let mut sections = BTreeMap::new();
    for (&record, &row) in &comparison.pairs {
        let table = &sample.tables[sample.rows[row].table];
        let search = sections
            .entry(table.config.entry())
            .or_insert_with(|| SectionSearch {
                comparison,
                table,
                pairs: Vec::new(),
                partitioner: suggestion.partitioner.unwrap_or(config.kafka.partitioner),
                shows_values,
                changes: SettingChanges::default(),
                comments: Vec::new(),
            });
        search
            .pairs
            .push((&sample.records[record], &sample.rows[row]));
    }
    for (name, mut search) in sections {
        let lines = search.run();
        suggestion.add_section(&format!("the [[outbox]] of {}", string(&name)), lines);
        suggestion.remaining.extend(search.remaining());
    }
    suggestion
}

impl Suggestion {
    fn add_section(&mut self, name: &str, lines: Vec<String>) {
        if !lines.is_empty() {
            self.toml.push(format!("# in {name}"));
            self.toml.extend(lines);
        }
    }
}

impl<'a> SectionSearch<'a> {
    /// Returns the section's settings and comments.
    fn run(&mut self) -> Vec<String> {
        // An unpublishable row might only lack a value in the wrong key column.
        let before = self.remaining();
        if before.contains(&DifferenceKind::Key) || before.contains(&DifferenceKind::Unpublishable)
        {
            self.find_key();
        }
        self.find_spread();
        for name in self.wrong_headers() {
            self.find_id_header(&name);
        }
        for name in self.wrong_headers() {
            self.find_header(&name);
        }
        [
            self.changes.to_toml(&self.table.config),
            self.comments.clone(),
        ]
        .concat()
    }

    fn find_key(&mut self) {
        let has_key = |theirs: &ComparedRecord, ours: &ComparedRecord| theirs.key == ours.key;
        if self.fits(&SettingChanges::default(), has_key) {
            return;
        }
        let with_key = |column: &str| SettingChanges {
            key: Some(column.to_owned()),
            ..SettingChanges::default()
        };
        let mut columns = self.columns();
        columns.retain(|column| self.fits(&with_key(column), has_key));
        let keys = || self.pairs.iter().map(|(theirs, _)| &theirs.key);
        let settings = columns
            .iter()
            .map(|column| format!("key = {}", string(column)));
        let comment = match columns[..] {
            _ if keys().all(Option::is_none) => {
                "# the records have no key; key = false writes none, but then events have no order"
                    .to_owned()
            }
            [] => return,
            _ if !varies(keys()) => undecided("the key never varies", settings),
            [column] => {
                self.changes.key = Some(column.to_owned());
                let Some(order) = &self.table.config.order else {
                    return;
                };
                format!(
                    "# check that column {} also orders the events of the new key, because recover relies on it",
                    string(&order.0[0])
                )
            }
            _ => undecided("several columns fit the key", settings),
        };
        self.comments.push(comment);
    }

    /// Makes this header the id header if it holds the id, and the configured one does not.
    fn find_id_header(&mut self, name: &str) {
        let config = &self.table.config;
        let is_in_use = |theirs: &ComparedRecord, ours: &ComparedRecord| {
            theirs.header(&config.id_header) == ours.header(&config.id_header)
        };
        if self.changes.id_header.is_none()
            && matches!(self.columns_of(name)[..], [column] if config.id.0.iter().any(|id| id == column))
            && self.header_varies(name)
            && !self.fits(&SettingChanges::default(), is_in_use)
        {
            self.changes.id_header = Some(name.to_owned());
        }
    }

    /// Looks for a column whose members are all headers of the records, and include a wrong one.
    fn find_spread(&mut self) {
        let wrong = self.wrong_headers();
        let mut spreads = Vec::new();
        for column in self.columns().into_iter().filter(|_| !wrong.is_empty()) {
            let spread = Header::Spread(ColumnName::new(column));
            let mut current = self.builder(|_| {});
            let mut changed = self.builder(|outbox| outbox.headers.push(spread.clone()));
            let mut is_useful = false;
            let is_right =
                self.pairs
                    .iter()
                    .all(|(theirs, row)| match (current(row), changed(row)) {
                        (Ok(current), Ok(ours)) => {
                            let mut added =
                                ours.header_names().skip(current.headers.len()).peekable();
                            is_useful |= added.peek().is_some();
                            added.all(|name| theirs.header(name) == ours.header(name))
                        }
                        (current, _) => current.is_err(),
                    });
            let is_payload = self
                .table
                .config
                .payload
                .0
                .iter()
                .any(|name| name == column);
            if is_right
                && is_useful
                && !is_payload
                && self.fits(&with_header(spread.clone()), |_, _| true)
            {
                spreads.push(spread.clone());
            }
        }
        if spreads.len() > 1 {
            let settings = spreads.iter().map(settings::header);
            self.comments
                .push(undecided("several columns hold headers", settings));
        } else {
            self.changes.headers.extend(spreads);
        }
    }

    fn find_header(&mut self, name: &str) {
        let config = &self.table.config;
        let columns = self.columns_of(name).into_iter();
        let mut options = Vec::from_iter(
            columns.map(|column| Header::Column(name.into(), ColumnName::new(column))),
        );
        let obstacle = if !self.header_varies(name) {
            let [value] = self.pairs[0].0.header(name)[..] else {
                return;
            };
            let shown = str::from_utf8(value)
                .ok()
                .filter(|_| self.shows_values && value.len() <= EXCERPT_BYTES);
            options.push(Header::Constant(name.into(), shown.unwrap_or("...").into()));
            "never varies"
        } else if options.is_empty() {
            return;
        } else if options.len() > 1 {
            "fits several columns"
        } else if name == self.changes.id_header.as_ref().unwrap_or(&config.id_header) {
            "does not hold the configured id, so first give id_header another name"
        } else if name == ORDER_HEADER && config.order.is_none() {
            "would also set the order of a key's rows, on which recover relies"
        } else {
            return self.changes.headers.extend(options);
        };
        let obstacle = format!("header {} {obstacle}", header_name(name));
        self.comments
            .push(undecided(&obstacle, options.iter().map(settings::header)));
    }

    /// Returns the columns that give a header its value in every record.
    fn columns_of(&self, name: &str) -> Vec<&'a str> {
        let id_header = self
            .changes
            .id_header
            .as_ref()
            .unwrap_or(&self.table.config.id_header);
        let has_value = |theirs: &ComparedRecord, ours: &ComparedRecord| {
            let without_id = ours
                .header(name)
                .into_iter()
                .skip(usize::from(name == id_header));
            without_id.eq(theirs.header(name))
        };
        let mut columns = self.columns();
        columns.retain(|column| {
            let header = Header::Column(name.into(), ColumnName::new(column));
            self.fits(&with_header(header), has_value)
        });
        columns
    }

    /// Returns the columns and members that may be suggested.
    fn columns(&self) -> Vec<&'a str> {
        let PublishedTable {
            config,
            columns,
            late_columns,
            ..
        } = self.table;
        let members = config
            .members
            .iter()
            .filter(|member| member.column.is_some() && member.kind != MemberType::Base64);
        let names = columns
            .iter()
            .map(|column| &column.name)
            .chain(members.map(|member| &member.name));
        names
            .filter(|name| !late_columns.contains(name))
            .map(String::as_str)
            .collect()
    }

    /// Rebuilds the section's rows with `more` changes. Returns whether each pair `is_right`, and no
    /// row, paired or not, has become unpublishable.
    fn fits(
        &self,
        more: &SettingChanges,
        is_right: impl Fn(&ComparedRecord, &ComparedRecord) -> bool,
    ) -> bool {
        let sample = &self.comparison.sample;
        let (mut current, mut changed) = (
            self.builder(|_| {}),
            self.builder(|outbox| more.apply(outbox)),
        );
        let mut built = self
            .pairs
            .iter()
            .filter_map(|(theirs, row)| Some((theirs, changed(row).ok()?)))
            .peekable();
        let section = self.table.config.entry();
        let mut rows = sample
            .rows
            .iter()
            .filter(|row| sample.tables[row.table].config.entry() == section);
        built.peek().is_some()
            && built.all(|(theirs, ours)| is_right(theirs, &ours))
            && rows.all(|row| changed(row).is_ok() || current(row).is_err())
    }

    /// Returns the differences that the changes so far leave, except minor ones.
    fn remaining(&self) -> BTreeSet<DifferenceKind> {
        let mut build = self.builder(|_| {});
        let kinds = self.pairs.iter().flat_map(|(theirs, row)| {
            between(theirs, &build(row), &self.table.config, Predecessor::Poller).into_keys()
        });
        kinds.filter(|kind| !kind.is_minor()).collect()
    }

    fn wrong_headers(&self) -> Vec<String> {
        let names = self.remaining().into_iter().filter_map(|kind| match kind {
            DifferenceKind::RemovedHeader(name) | DifferenceKind::ChangedHeader(name) => Some(name),
            _ => None,
        });
        let names =
            BTreeSet::from_iter(names.filter(|name| (1..=EXCERPT_BYTES).contains(&name.len())));
        names.into_iter().take(HEADERS_MAX).collect()
    }

    fn header_varies(&self, name: &str) -> bool {
        varies(self.pairs.iter().map(|(theirs, _)| theirs.header(name)))
    }

    /// Builds records with the changes so far, and `more`.
    fn builder(&self, more: impl Fn(&mut Outbox)) -> impl FnMut(&SampledRow) -> BuiltRecord {
        self.comparison.sample.builder(move |outbox| {
            outbox.partitioner = self.partitioner;
            self.changes.apply(outbox);
            more(outbox);
        })
    }
}

fn with_header(header: Header) -> SettingChanges {
    SettingChanges {
        headers: vec![header],
        ..SettingChanges::default()
    }
}

fn varies<T: PartialEq>(mut values: impl Iterator<Item = T>) -> bool {
    values
        .next()
        .is_some_and(|first| values.any(|value| value != first))
}

/// Returns a comment that leaves the choice to the user.
fn undecided(reason: &str, settings: impl Iterator<Item = String>) -> String {
    format!(
        "# {reason}; it might be {}",
        Vec::from_iter(settings).join(" or ")
    )
}
