//! Tracks which connector settings are still untranslated, and records the outcome for each
//! translated one.
//!
//! The report contains setting names, and only those values that cannot be secret.

use super::file::ConnectSettings;
use crate::output::visible;

pub(crate) struct SettingTracker {
    pub remaining: ConnectSettings,
    pub lines: Vec<String>,
    /// The names of the settings that cause a difference that consumers would notice.
    pub differences: Vec<String>,
}

impl SettingTracker {
    pub(crate) fn new(left: ConnectSettings) -> Self {
        SettingTracker {
            remaining: left,
            lines: Vec::new(),
            differences: Vec::new(),
        }
    }

    /// Removes a setting, reports that it maps to the configuration key `ours`, and returns its
    /// value.
    pub(crate) fn becomes(&mut self, name: &str, ours: &str) -> Option<String> {
        self.explain(name, &format!("becomes {ours}"))
    }

    /// Removes a setting, reports it with its value and `outcome`, and returns the value, trimmed
    /// as by Kafka Connect (`ConfigDef.parseType`).
    pub(crate) fn explain(&mut self, name: &str, outcome: &str) -> Option<String> {
        let value = self.remaining.remove(name)?;
        let note = if trimmed(&value) == value {
            ""
        } else {
            " (without the surrounding white space)"
        };
        let value = trimmed(&value).to_owned();
        self.lines
            .push(format!("  {name} = {}: {outcome}{note}", visible(&value)));
        Some(value)
    }

    /// Removes a setting and reports it, marked with `!`, as a difference that consumers would
    /// notice.
    pub(crate) fn differs(&mut self, name: &str, why: &str) {
        self.remaining.remove(name);
        self.lines.push(format!("! {}: {why}", visible(name)));
        if !self.differences.iter().any(|known| known == name) {
            self.differences.push(name.to_owned());
        }
    }

    pub(crate) fn note(&mut self, name: &str, why: &str) {
        self.remaining.remove(name);
        self.lines.push(format!("  {}: {why}", visible(name)));
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.remaining.get(name).map(|value| value.trim())
    }

    pub(crate) fn is(&self, name: &str, value: &str) -> bool {
        self.get(name)
            .is_some_and(|found| found.eq_ignore_ascii_case(value))
    }

    /// Removes all settings whose names start with `prefix`, and returns them without the prefix.
    pub(crate) fn take(&mut self, prefix: &str) -> ConnectSettings {
        let names: Vec<String> = self
            .remaining
            .keys()
            .filter(|name| name.starts_with(prefix))
            .cloned()
            .collect();
        let taken = names
            .into_iter()
            .filter_map(|name| self.remaining.remove_entry(&name));
        taken
            .map(|(name, value)| (name[prefix.len()..].to_owned(), value))
            .collect()
    }
}

/// Trims a value like Java's `String.trim`.
pub(crate) fn trimmed(value: &str) -> &str {
    value.trim_matches(|c| c <= ' ')
}

/// Splits a comma-separated list in Kafka's and Debezium's configuration syntax.
pub(crate) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}
