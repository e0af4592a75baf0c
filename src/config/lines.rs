//! Points a configuration error to its line in the file, or to its variable or flag.

use std::collections::BTreeMap;
use std::fmt;

use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

use super::layers::{Origin, Origins, dotted, env_name, variables};
use crate::error::Error;

/// Where the file sets the values that are in effect.
#[derive(Clone, Default)]
pub(super) struct Lines {
    file: String,
    /// The values that do not come from the file.
    pub origins: Origins,
    /// The line of every key of the file, even if another layer overrides it.
    pub by_path: BTreeMap<String, usize>,
    /// The name and the line of each section.
    sections: Vec<(String, usize)>,
    /// The section, the name and the line of each key outside `[[outbox]]`.
    keys: Vec<(String, String, usize)>,
    /// The first line of each `[[outbox]]` section.
    outboxes: Vec<usize>,
    /// For each line whose value looks like `${NAME}` or `$NAME`, the variable that does set its key.
    unexpanded: BTreeMap<usize, String>,
}

impl Lines {
    /// `text` is the content of `file`, and `own` its values. `merged` has the other layers applied,
    /// whose values are not the file's fault.
    pub(super) fn new(
        file: &str,
        text: &str,
        own: &Table,
        merged: &Table,
        origins: Origins,
    ) -> Self {
        let Ok(document) = DeTable::parse(text) else {
            return Lines::default();
        };
        let breaks = Vec::from_iter(text.match_indices('\n').map(|(at, _)| at));
        let line_at = |offset| 1 + breaks.partition_point(|at| *at < offset);
        let mut lines = Lines {
            file: file.to_owned(),
            origins,
            ..Lines::default()
        };
        for (section, content) in document.get_ref() {
            let line = line_at(section.span().start);
            let (section, content): (&str, _) = (section.get_ref(), content.get_ref());
            lines.sections.push((section.to_owned(), line));
            if let Some(entries) = content.as_array()
                && section == "outbox"
                && own.get(section) == merged.get(section)
            {
                let starts = entries.iter().map(|entry| line_at(entry.span().start));
                lines.outboxes = starts.collect();
            }
            for (key, _) in content.as_table().into_iter().flatten() {
                let name: &str = key.get_ref();
                let [written, effective] = [own, merged].map(|table| table.get(section)?.get(name));
                if written == effective {
                    let line = line_at(key.span().start);
                    lines.keys.push((section.to_owned(), name.to_owned(), line));
                    if written.is_some_and(has_variable)
                        && variables().iter().any(|(key, _)| *key == (section, name))
                    {
                        lines.unexpanded.insert(line, env_name((section, name)));
                    }
                }
            }
        }
        lines.by_path = key_lines(document.into_inner(), line_at);
        lines
    }

    /// Names the variable, the flag or the line that sets the key at `path`.
    pub(super) fn place(&self, path: &str) -> Option<String> {
        Some(match self.origins.get(path) {
            Some(origin) => origin.name.clone(),
            None => format!("line {} of {}", self.by_path.get(path)?, self.file),
        })
    }

    /// Adds the line of the first key that the error names. If the file has none of them, it adds a variable or flag.
    pub(super) fn at_key(&self, mut error: Error) -> Error {
        let cause = error.cause();
        let is_in_key = |c: char| c.is_alphanumeric() || "_-.".contains(c);
        let words = Vec::from_iter(cause.split(|c| !is_in_key(c)));
        let named = self.keys.iter().filter_map(|(section, name, line)| {
            let path = format!("{section}.{name}");
            let is_path = |word: &&str| *word == path || word.starts_with(&format!("{path}."));
            let is_unknown = cause.contains(&format!("`{section}`: unknown field `{name}`"));
            let at = words.iter().position(is_path).or(is_unknown.then_some(0))?;
            Some((at, line))
        });
        let unknown_section = self.sections.iter().find_map(|(name, line)| {
            let unknown = format!("{}: unknown field `{name}`", self.file);
            cause.starts_with(&unknown).then_some(line)
        });
        let Some(line) = named.min().map(|(_, line)| line).or(unknown_section) else {
            return match words.iter().find_map(|word| self.origins.get(*word)) {
                Some(Origin {
                    name,
                    is_empty: true,
                }) => error.with_hint(format!("correct or remove {name}, which is set but empty")),
                Some(Origin { name, .. }) => error.with_hint(format!("correct {name}")),
                None => error,
            };
        };
        if let Some(variable) = self.unexpanded.get(line) {
            let hint =
                format!("set {variable} instead, because variables in the file are not expanded");
            error = Error::usage(&cause)
                .with_hint(hint)
                .with_steps(error.diagnostic().steps());
        }
        error.with_hint(format!("correct line {line} of {}", self.file))
    }

    /// Adds the line of the `[[outbox]]` section with this index.
    pub(super) fn at_outbox(&self, index: usize, error: Error) -> Error {
        match self.outbox(index) {
            OutboxSection(None) => error,
            section => error.with_hint(format!("correct {section}")),
        }
    }

    pub(super) fn outbox(&self, index: usize) -> OutboxSection {
        let line = self.outboxes.get(index);
        OutboxSection(line.map(|line| (self.file.clone(), *line)))
    }
}

/// Returns the line of each key of the file, by its path.
fn key_lines(document: DeTable<'_>, line_at: impl Fn(usize) -> usize) -> BTreeMap<String, usize> {
    let mut lines = BTreeMap::new();
    let root = DeValue::Table(document);
    let mut left = vec![(String::new(), &root)];
    while let Some((parent, value)) = left.pop() {
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            left.push((format!("{parent}[{index}]"), item.get_ref()));
        }
        for (key, value) in value.as_table().into_iter().flatten() {
            let path = dotted(&parent, key.get_ref());
            lines.insert(path.clone(), line_at(key.span().start));
            left.push((path, value.get_ref()));
        }
    }
    lines
}

fn has_variable(value: &Value) -> bool {
    match value {
        Value::String(text) => text.starts_with('$') || text.contains("${"),
        Value::Array(items) => items.iter().any(has_variable),
        _ => false,
    }
}

/// Names an `[[outbox]]` section in a hint, with its file and line if it has them.
#[derive(Clone, Default)]
pub(crate) struct OutboxSection(Option<(String, usize)>);

impl fmt::Display for OutboxSection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some((file, line)) => write!(f, "the [[outbox]] section at line {line} of {file}"),
            None => f.write_str("[[outbox]]"),
        }
    }
}

/// Omits the place, which is not a setting.
impl fmt::Debug for OutboxSection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutboxSection").finish_non_exhaustive()
    }
}
