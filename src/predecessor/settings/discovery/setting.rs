//! One setting of a new configuration, which the sample has decided or left open.

use crate::predecessor::sampling::sample::Sample;
use crate::predecessor::settings::changes::{string, undecided};
use crate::predecessor::settings::equal_columns::prefer;

/// The value of a setting that the user must choose. No command accepts it.
const PLACEHOLDER: &str = "CHOOSE ONE";

/// A key of `[[outbox]]`, and the TOML values that the sample allows for it, the most likely first.
#[derive(Default)]
pub(crate) struct Discovered {
    pub(super) key: String,
    pub(super) options: Vec<String>,
    /// The value to compare with if there is no option.
    pub(super) fallback: String,
    /// The evidence that leaves the setting open, even if there is exactly one option.
    pub(super) doubt: Option<String>,
    /// The comments on a setting that is not open: why it was chosen, and what to check.
    pub(super) cautions: Vec<String>,
}

impl Discovered {
    pub(super) fn new(key: &str, options: Vec<String>) -> Self {
        Discovered {
            key: key.to_owned(),
            options,
            ..Discovered::default()
        }
    }

    pub(super) fn fixed(key: &str, value: &str) -> Self {
        Self::new(key, vec![string(value)])
    }

    /// Creates a setting that one of these columns fits. The rows decide between equal ones.
    pub(super) fn columns(key: &str, names: &[String], sample: &Sample) -> Self {
        let table = &sample.tables[0];
        let names = Vec::from_iter(names.iter().map(String::as_str));
        let mut found = Self::new(key, names.iter().map(|name| string(name)).collect());
        found.fallback = string(&table.columns[0].name);
        if let Some(preferred) = prefer(table, sample.rows.iter(), &names) {
            found.options = vec![string(names[preferred.index])];
            found.cautions.push(preferred.reason);
        }
        found
    }

    /// Returns the most likely option, if it is a string.
    pub(super) fn first_string(&self) -> Option<String> {
        let value: toml::Value = self.options.first()?.parse().ok()?;
        value.as_str().map(String::from)
    }

    /// Returns the line with which the records are compared.
    pub(crate) fn assumed(&self) -> String {
        let value = self.options.first().unwrap_or(&self.fallback);
        format!("{} = {value}", self.key)
    }

    /// Describes what the user has to decide, if anything.
    pub(crate) fn choice(&self) -> Option<String> {
        let reason = match (self.options.len(), &self.doubt) {
            (0, _) => format!(
                "found no column that fits {}; docs/configuration.md also has members of JSON columns, maps and templates",
                self.key
            ),
            (_, Some(doubt)) => format!("the sample cannot decide {}, because {doubt}", self.key),
            (1, None) => return None,
            (_, None) => format!("the sample cannot decide {}", self.key),
        };
        let settings = self
            .options
            .iter()
            .map(|value| format!("{} = {value}", self.key));
        Some(undecided(&reason, settings))
    }

    /// Returns the lines for the configuration file.
    pub(crate) fn lines(&self) -> Vec<String> {
        if let Some(choice) = self.choice() {
            let open = format!("{} = {}", self.key, string(PLACEHOLDER));
            return vec![format!("# {choice}"), open];
        }
        let comments = self.cautions.iter().map(|caution| format!("# {caution}"));
        comments.chain([self.assumed()]).collect()
    }
}
