//! Parses `--log`, which takes a log level or `tracing` filter directives.

use tracing_subscriber::EnvFilter;

use super::messages::usage_error;
use crate::error::Result;

/// Common aliases of the log levels.
const LEVEL_ALIASES: &[(&str, &str)] = &[
    ("critical", "error"),
    ("disabled", "off"),
    ("err", "error"),
    ("fatal", "error"),
    ("information", "info"),
    ("none", "off"),
    ("notice", "info"),
    ("verbose", "debug"),
    ("warning", "warn"),
];
/// The crates that write logs. `tracing` would treat any other bare word as a target, which would
/// silence all logs.
const TARGETS: &[&str] = &[
    "axum",
    "hyper",
    "hyper_util",
    "librdkafka",
    "mio",
    "outbox_tailer",
    "rdkafka",
    "refinery_core",
    "rustls",
    "tokio",
    "tokio_postgres",
    "tokio_util",
];

/// Parses a log filter. Rejects a filter that `tracing` would accept but that is probably a typo.
pub(crate) fn log_filter(given: &str) -> Result<EnvFilter> {
    let invalid = || {
        usage_error(
            format!("--log {given:?} is not a valid log filter"),
            "use error, warn, info, debug, trace or off, or directives such as info,outbox_tailer::worker=debug",
        )
    };
    let given_directives = given
        .split(',')
        .map(str::trim)
        .filter(|directive| !directive.is_empty());
    let directives: Vec<String> = given_directives.map(directive).collect();
    let is_known = |directive: &String| {
        let (target, has_level) = directive
            .split_once('=')
            .map_or((&**directive, false), |(t, _)| (t, true));
        let level = target
            .parse::<tracing::level_filters::LevelFilter>()
            .is_ok();
        let crate_name = target.split("::").next().unwrap_or_default();
        // Square brackets introduce a span filter.
        has_level || level || target.contains('[') || TARGETS.contains(&crate_name)
    };
    if directives.is_empty() || !directives.iter().all(is_known) {
        return Err(invalid());
    }
    EnvFilter::try_new(directives.join(",")).map_err(|e| invalid().with_source(e))
}

fn directive(given: &str) -> String {
    let level = |text: &str| {
        let known = LEVEL_ALIASES
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(text.trim()));
        known.map_or(text.trim(), |(_, level)| level).to_owned()
    };
    match given.rsplit_once('=') {
        // Log targets use underscores where crate names have hyphens.
        Some((target, text)) if !target.contains('[') => {
            format!("{}={}", target.trim().replace('-', "_"), level(text))
        }
        Some(_) => given.to_owned(),
        None => level(given),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_level_aliases_are_accepted() {
        for (given, means) in [
            ("warning", "warn"),
            ("WARNING", "warn"),
            ("Warn", "warn"),
            ("err", "error"),
            ("none", "off"),
            ("info,", "info"),
            ("info, outbox-tailer=Warning", "outbox_tailer=warn,info"),
            ("librdkafka=debug,warn", "librdkafka=debug,warn"),
            ("outbox_tailer::session", "outbox_tailer::session=trace"),
        ] {
            assert_eq!(log_filter(given).unwrap().to_string(), means, "{given}");
        }
    }

    #[test]
    fn an_invalid_filter_is_rejected_instead_of_silencing_the_log() {
        for given in [
            "inof",
            "warn info",
            "info,sesion",
            "outbox_tailer=loud",
            "",
            ",",
        ] {
            let message = log_filter(given).expect_err(given).line();
            assert!(
                message.contains("is not a valid log filter; use error, warn, info"),
                "{message}"
            );
        }
    }
}
