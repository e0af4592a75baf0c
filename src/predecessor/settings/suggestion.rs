//! Finds the settings with which the worker would write a poller's records.
//!
//! A setting is suggested only if it is the one way to explain values that vary. Any other
//! possibility becomes a comment, because the sample cannot decide it.

use std::collections::{BTreeMap, BTreeSet};

use super::changes;
use super::changes::{SettingChanges, string, undecided};
use super::equal_columns::prefer;
use super::routing;
use crate::config::{Config, ORDER_HEADER};
use crate::core::member::MemberType;
use crate::core::outbox_config::{Header, Time};
use crate::core::{Outbox, outbox_event::ColumnName, record::Partitioner};
use crate::predecessor::columns::varies;
use crate::predecessor::comparison::Comparison;
use crate::predecessor::comparison::differences::{DifferenceKind, between};
use crate::predecessor::comparison::moved_keys::better_partitioners;
use crate::predecessor::comparison::pairing::Predecessor;
use crate::predecessor::comparison::timestamps::{rfc3339_columns, timestamp_columns};
use crate::predecessor::excerpts::{EXCERPT_BYTES, header_name};
use crate::predecessor::sampling::sample::{
    BuiltRecord, ComparedRecord, Pair, PublishedTable, SampledRow,
};

/// The number of header names for which a column is sought.
pub(crate) const HEADERS_MAX: usize = 50;
/// The number of records that do not all have one header value by chance.
pub(crate) const CONSTANT_MIN: usize = 10;

#[derive(Default)]
pub(crate) struct Suggestion {
    pub partitioner: Option<Partitioner>,
    /// The settings and comments for `[kafka]`.
    pub kafka: Vec<String>,
    /// The settings and comments for each `[[outbox]]` section, by its table.
    pub outboxes: BTreeMap<String, Vec<String>>,
    /// What the sample cannot decide. Each is also one of the comments.
    pub choices: Vec<String>,
    /// The differences that the settings leave, except minor ones.
    pub remaining: BTreeSet<DifferenceKind>,
}

/// The search for the settings of one `[[outbox]]` section, which can match several tables.
struct SectionSearch<'a> {
    comparison: &'a Comparison,
    /// One of the section's tables.
    table: &'a PublishedTable,
    pairs: Vec<Pair<'a>>,
    partitioner: Partitioner,
    shows_values: bool,
    changes: SettingChanges,
    choices: Vec<String>,
    /// What the user should check about a suggested setting.
    cautions: Vec<String>,
}

/// Returns the settings to suggest. Unless `shows_values` is set, no comment has a header's value.
pub(crate) fn suggest(comparison: &Comparison, config: &Config, shows_values: bool) -> Suggestion {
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
            suggestion.kafka.push(setting(only));
        }
        several => {
            let choice = undecided("the sample has too few keys", several.iter().map(setting));
            suggestion.kafka.push(format!("# {choice}"));
            suggestion.choices.push(choice);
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
                choices: Vec::new(),
                cautions: Vec::new(),
            });
        search
            .pairs
            .push((&sample.records[record], &sample.rows[row]));
    }
    for (name, mut search) in sections {
        suggestion.outboxes.insert(name, search.run());
        suggestion.remaining.extend(search.remaining());
        suggestion.choices.append(&mut search.choices);
    }
    suggestion
}

impl Suggestion {
    /// Returns the settings and comments, each section after a comment that names it.
    pub(crate) fn toml(&self) -> Vec<String> {
        let outboxes = (self.outboxes.iter())
            .map(|(table, lines)| (format!("the [[outbox]] of {}", string(table)), lines));
        let mut toml = Vec::new();
        for (name, lines) in [("[kafka]".to_owned(), &self.kafka)]
            .into_iter()
            .chain(outboxes)
        {
            if !lines.is_empty() {
                toml.push(format!("# in {name}"));
                toml.extend_from_slice(lines);
            }
        }
        toml
    }
}

impl<'a> SectionSearch<'a> {
    /// Returns the section's settings and comments.
    fn run(&mut self) -> Vec<String> {
        // Otherwise, `discovery` has looked for these.
        if self.table.is_configured() {
            self.find_topic();
            // An unpublishable row might only lack a value in the wrong key column.
            let before = self.remaining();
            if before.contains(&DifferenceKind::Key)
                || before.contains(&DifferenceKind::Unpublishable)
            {
                self.find_key();
            }
        }
        self.find_spread();
        for name in self.wrong_headers() {
            self.find_id_header(&name);
        }
        for name in self.wrong_headers() {
            self.find_header(&name);
        }
        self.find_timestamp();
        if !self.changes.to_toml(&self.table.config).is_empty() {
            self.changes.removed_headers = self.unwritten_headers();
        }
        self.find_null_headers();
        let comments = self.choices.iter().chain(&self.cautions);
        let mut lines = self.changes.to_toml(&self.table.config);
        lines.extend(comments.map(|comment| format!("# {comment}")));
        lines
    }

    /// Looks for a column that names the topic, and another one for the rows without a record.
    fn find_topic(&mut self) {
        let config = &self.table.config;
        let mut unrecorded = self.comparison.unrecorded.iter();
        let Some(unrecorded) = unrecorded.find(|rows| rows.table == config.name()) else {
            return;
        };
        // These keys would restrict or rewrite a template.
        if config.topic.fixed().is_some() && config.topic.allowed().next().is_none() {
            let mut templates = routing::templates(self.table, &self.pairs).into_iter();
            let sets_apart = |column: &str| unrecorded.columns.iter().any(|name| name == column);
            let found = templates.find(|template| template.columns().any(sets_apart));
            self.changes.topic = found.map(|template| template.to_toml());
        }
    }

    fn find_timestamp(&mut self) {
        let is_different = self
            .comparison
            .differences
            .contains_key(&DifferenceKind::Timestamp);
        if !is_different || self.table.config.timestamp == Time::Commit {
            return;
        }
        let mut columns = timestamp_columns(self.table, &self.pairs);
        if let Time::Column(configured, unit) = &self.table.config.timestamp
            && (columns.iter()).any(|found| configured.0.contains(&found.0) && found.1 == *unit)
        {
            return;
        }
        self.narrow(&mut columns, |(name, _)| name);
        if columns.len() > 1 {
            let settings =
                (columns.iter()).map(|(name, _)| format!("timestamp_column = {}", string(name)));
            self.choices
                .push(undecided("several columns fit the timestamp", settings));
        } else {
            self.changes.timestamp = columns.pop();
        }
    }

    /// Returns the configured headers that the worker would write, and the poller never has.
    fn unwritten_headers(&self) -> Vec<String> {
        let records = self.comparison.sample.records.iter();
        let written = BTreeSet::from_iter(records.flat_map(ComparedRecord::header_names));
        let is_added = |name: &str| {
            let added = DifferenceKind::AddedHeader(name.to_owned());
            self.comparison.differences.contains_key(&added) && !written.contains(name)
        };
        let names = self.table.config.headers.iter().map(Header::name);
        names
            .filter(|name| is_added(name))
            .map(String::from)
            .collect()
    }

    /// Omits null headers unless the poller writes some, because many consumers fail on them.
    fn find_null_headers(&mut self) {
        let is_null = |(_, value): &(String, Option<Vec<u8>>)| value.is_none();
        let has_nulls = (self.pairs.iter()).any(|(theirs, _)| theirs.headers.iter().any(is_null));
        let is_nullable = |header: &Header| {
            let at = header.column().and_then(|name| self.table.position(name));
            at.is_some_and(|at| self.table.columns[at].optional)
        };
        let mut remaining = self.remaining().into_iter();
        let may_write_nulls = self.changes.headers.iter().any(is_nullable)
            || remaining.any(|kind| matches!(kind, DifferenceKind::NullHeader(_)));
        self.changes.omits_null_headers = match self.table.config.omits_null_headers {
            true => has_nulls.then_some(false),
            false => (may_write_nulls && !has_nulls).then_some(true),
        };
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
        if varies(self.pairs.iter().map(|(theirs, _)| &theirs.key)) {
            self.narrow(&mut columns, |name| name);
        }
        let keys = || self.pairs.iter().map(|(theirs, _)| &theirs.key);
        let settings = columns
            .iter()
            .map(|column| format!("key = {}", string(column)));
        let choice = match columns[..] {
            _ if keys().all(Option::is_none) => {
                "the records have no key; key = false writes none, but then events have no order"
                    .to_owned()
            }
            [] => return,
            _ if !varies(keys()) => undecided("the key never varies", settings),
            [column] => {
                self.changes.key = Some(column.to_owned());
                let caution = |order: &ColumnName| {
                    format!(
                        "check that column {} also orders the events of the new key, because recover relies on it",
                        string(&order.0[0])
                    )
                };
                return self
                    .cautions
                    .extend(self.table.config.order.iter().map(caution));
            }
            _ => undecided("several columns fit the key", settings),
        };
        self.choices.push(choice);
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
            let settings = spreads.iter().map(changes::header);
            self.choices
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
        if options.is_empty() {
            let texts = self
                .pairs
                .iter()
                .map(|(theirs, row)| (*row, theirs.header(name).pop()));
            options = rfc3339_columns(self.table, name, &Vec::from_iter(texts));
        }
        if self.header_varies(name) {
            self.narrow(&mut options, |header| {
                header.column().map_or("", |column| &column.0[0])
            });
        }
        let is_id = name == self.changes.id_header.as_ref().unwrap_or(&config.id_header);
        let obstacle = if !self.header_varies(name) {
            // A constant would give every event the same id.
            if is_id {
                return;
            }
            let [value] = self.pairs[0].0.header(name)[..] else {
                return;
            };
            let shown = str::from_utf8(value)
                .ok()
                .filter(|_| self.shows_values && value.len() <= EXCERPT_BYTES);
            options.push(Header::Constant(name.into(), shown.unwrap_or("...").into()));
            if options.len() == 1 && shown.is_some() && self.pairs.len() >= CONSTANT_MIN {
                let name = header_name(name);
                self.cautions.push(format!("check that header {name} is the same for the kinds of events that are not in the sample"));
                return self.changes.headers.extend(options);
            }
            "never varies"
        } else if options.is_empty() {
            return;
        } else if options.len() > 1 {
            "fits several columns"
        } else if is_id {
            "does not hold the configured id, so first give id_header another name"
        } else if name == ORDER_HEADER && config.order.is_none() && !self.increases(name) {
            "would also set the order of a key's rows, on which recover relies"
        } else {
            return self.changes.headers.extend(options);
        };
        let obstacle = format!("header {} {obstacle}", header_name(name));
        self.choices
            .push(undecided(&obstacle, options.iter().map(changes::header)));
    }

    /// Keeps only the option whose column the rows favor, if there is one, and says so.
    fn narrow<T>(&mut self, options: &mut Vec<T>, column: impl Fn(&T) -> &str) {
        let sample = &self.comparison.sample;
        let is_own = |row: &&SampledRow| std::ptr::eq(&sample.tables[row.table], self.table);
        let columns = Vec::from_iter(options.iter().map(column));
        if let Some(preferred) = prefer(self.table, sample.rows.iter().filter(is_own), &columns) {
            *options = vec![options.swap_remove(preferred.index)];
            self.cautions.push(preferred.reason);
        }
    }

    /// Returns whether a header is a number that increases with each of a key's records.
    fn increases(&self, name: &str) -> bool {
        let (mut last, mut seen) = (BTreeMap::new(), BTreeSet::new());
        // A duplicate repeats an earlier number.
        let mut originals = self.pairs.iter().filter(|(_, row)| seen.insert(*row));
        originals.all(|(theirs, _)| {
            let text = theirs.header(name).concat();
            let number = String::from_utf8_lossy(&text).parse::<i64>().ok();
            let stream = (&theirs.topic, theirs.partition, &theirs.key);
            last.insert(stream, number).flatten() < number
        })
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
