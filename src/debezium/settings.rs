//! Kafka Connect's settings, and the record of what becomes of each.
//!
//! The report contains setting names, and only those values that cannot be secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::{Deref, DerefMut};

use regex::Regex;

use crate::config::is_listed;
use crate::output::visible;

/// The settings of a connector or of a Connect worker, keyed by their Kafka Connect names.
#[derive(Debug, Default, Clone)]
pub(super) struct ConnectSettings(pub BTreeMap<String, String>);

impl ConnectSettings {
    /// Returns a setting without the surrounding white space.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        Some(self.get(name)?.trim())
    }

    /// Works like [`Self::value`], but returns an empty string for a missing setting.
    pub(super) fn text(&self, name: &str) -> &str {
        self.value(name).unwrap_or_default()
    }

    pub(super) fn is(&self, name: &str, value: &str) -> bool {
        self.text(name).eq_ignore_ascii_case(value)
    }

    /// Returns the items of a comma-separated list.
    pub(super) fn list(&self, name: &str) -> Vec<&str> {
        let items = self.text(name).split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).collect()
    }

    pub(super) fn set(&mut self, name: impl Into<String>, value: impl Into<String>) {
        self.insert(name.into(), value.into());
    }

    /// Returns the names that are in a list for [`is_listed`].
    pub(super) fn names(&self, list: &str) -> Vec<String> {
        self.keys()
            .filter(|name| is_listed(list, name))
            .cloned()
            .collect()
    }

    /// Returns the settings whose names start with `prefix`, without that prefix.
    pub(super) fn under(&self, prefix: &str) -> Self {
        let own = self
            .range(prefix.to_owned()..)
            .map_while(|(name, value)| Some((name.strip_prefix(prefix)?.into(), value.clone())));
        Self(own.collect())
    }

    /// Works like [`Self::under`], and removes those settings.
    pub(super) fn take(&mut self, prefix: &str) -> Self {
        let taken = self.under(prefix);
        for name in taken.keys() {
            self.remove(&format!("{prefix}{name}"));
        }
        taken
    }
}

impl Deref for ConnectSettings {
    type Target = BTreeMap<String, String>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for ConnectSettings {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// A translation in progress. It dereferences to the settings that are still untranslated.
#[derive(Default)]
pub(super) struct SettingTracker {
    remaining: ConnectSettings,
    pub lines: Vec<String>,
    /// The names of the settings that cause a difference that consumers would notice.
    pub differences: Vec<String>,
    /// An index of `differences`.
    differing: BTreeSet<String>,
    /// The text of the generated configuration file.
    pub file: String,
}

/// How a setting is reported: [`SettingTracker::note`] or [`SettingTracker::differs`].
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Note,
    Differs,
}

impl SettingTracker {
    pub(super) fn new(remaining: ConnectSettings) -> Self {
        SettingTracker {
            remaining,
            ..Self::default()
        }
    }

    /// Removes a setting, reports that it maps to the configuration key `ours`, and returns its
    /// value.
    pub(super) fn becomes(&mut self, name: &str, ours: &str) -> Option<String> {
        self.explain(name, &format!("becomes {ours}"))
    }

    /// Removes a setting, reports it with its value and `outcome`, and returns the value, trimmed
    /// as by Kafka Connect (`ConfigDef.parseType`).
    pub(super) fn explain(&mut self, name: &str, outcome: &str) -> Option<String> {
        let given = self.remove(name)?;
        let value = trimmed(&given);
        let note = if value == given {
            ""
        } else {
            " (without the surrounding white space)"
        };
        self.lines
            .push(format!("  {name} = {}: {outcome}{note}", visible(value)));
        Some(value.to_owned())
    }

    /// Removes a setting and reports it, marked with `!`, as a difference that consumers would
    /// notice.
    pub(super) fn differs(&mut self, name: &str, why: impl Display) {
        self.remove(name);
        self.lines.push(format!("! {}: {why}", visible(name)));
        if self.differing.insert(name.into()) {
            self.differences.push(name.into());
        }
    }

    /// Removes a setting and reports it, as something that consumers would not notice.
    pub(super) fn note(&mut self, name: &str, why: impl Display) {
        self.remove(name);
        self.lines.push(format!("  {}: {why}", visible(name)));
    }

    pub(super) fn note_if_set(&mut self, name: &str, why: &str) {
        if self.contains_key(name) {
            self.note(name, why);
        }
    }

    pub(super) fn report(&mut self, name: &str, outcome: Outcome, why: &str) {
        match outcome {
            Outcome::Note => self.note(name, why),
            Outcome::Differs => self.differs(name, why),
        }
    }

    /// Appends a key with a string to the generated file.
    pub(super) fn write(&mut self, key: &str, value: &str) {
        self.file += &format!("{key} = {}\n", toml_string(value));
    }
}

impl Deref for SettingTracker {
    type Target = ConnectSettings;

    fn deref(&self) -> &ConnectSettings {
        &self.remaining
    }
}

impl DerefMut for SettingTracker {
    fn deref_mut(&mut self) -> &mut ConnectSettings {
        &mut self.remaining
    }
}

/// Trims a value like Java's `String.trim`.
pub(super) fn trimmed(value: &str) -> &str {
    value.trim_matches(|c| c <= ' ')
}

/// Returns what follows the last dot, such as a class name without its package.
pub(super) fn unqualified(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or_default()
}

/// Compiles an expression that has to match a whole name, as in Java's `Matcher.matches`.
pub(super) fn whole_name(pattern: &str) -> Option<Regex> {
    Regex::new(&format!("^(?:{pattern})$")).ok()
}

/// Quotes `text` as a TOML string.
pub(super) fn toml_string(text: &str) -> String {
    toml::Value::from(text).to_string()
}
