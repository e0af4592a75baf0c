//! Checks the `OTEL_*` variables.

use super::finding::{Finding, error_text};
use super::kinds::{Note, Warning};
use crate::config::Config;
use crate::error::Result;
use crate::traces::settings::TraceSettings;

/// Warns if no spans can be exported, and otherwise notes each ignored value.
pub(super) fn check(
    config: &Config,
    check_tls: impl FnOnce(&TraceSettings) -> Result<()>,
) -> Vec<Finding> {
    const NEEDED: &str = "usable OTEL_* variables, because observe.traces is true";
    const FIX: &str = "correct the variable, and restart the worker";
    if !config.observe.traces {
        return Vec::new();
    }
    let ignored = TraceSettings::from_environment().and_then(|settings| match settings {
        Some(settings) => check_tls(&settings).map(|()| settings.ignored),
        None => Ok(Vec::new()),
    });
    let note = |found| Finding::new(Note::TraceSettings, found, NEEDED, FIX);
    match ignored {
        Ok(ignored) => ignored.into_iter().map(note).collect(),
        Err(e) => vec![Finding::new(
            Warning::TraceSettings,
            error_text(&e),
            NEEDED,
            FIX,
        )],
    }
}
