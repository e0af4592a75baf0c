//! Parses `--log`, which takes a log level or `tracing` filter directives.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

use super::validation::{is_listed, usage_error};
use crate::error::Result;

/// The crates that write logs. `tracing` would treat any other bare word as a target, which would
/// silence all logs.
const TARGETS: &str = "axum hyper hyper_util librdkafka mio outbox_tailer rdkafka refinery_core
                       rustls tokio tokio_postgres tokio_util";

/// These modules log each statement with its parameters, which can be payloads.
const NO_PAYLOADS: &str = ",tokio_postgres::query=off,tokio_postgres::simple_query=off";

/// Parses a log filter. Rejects a filter that `tracing` would accept but that is probably a typo.
pub(crate) fn log_filter(given: &str) -> Result<EnvFilter> {
    let invalid = usage_error(
        format!("--log {given:?} is not a valid log filter"),
        "use error, warn, info, debug, trace or off, or directives such as info,outbox_tailer::worker=debug",
    );
    let directives = given
        .split(',')
        .map(str::trim)
        .filter(|text| !text.is_empty());
    let directives = Vec::from_iter(directives.map(directive));
    let is_known = |directive: &String| {
        // Square brackets introduce a span filter.
        directive.contains(['=', '['])
            || directive.parse::<LevelFilter>().is_ok()
            || is_listed(TARGETS, directive.split("::").next().unwrap_or_default())
    };
    if directives.is_empty() || !directives.iter().all(is_known) {
        return Err(invalid);
    }
    EnvFilter::try_new(directives.join(",") + NO_PAYLOADS).map_err(|e| invalid.with_source(e))
}

fn directive(given: &str) -> String {
    match given.rsplit_once('=') {
        // Log targets use underscores where crate names have hyphens.
        Some((target, text)) if !target.contains('[') => {
            format!("{}={}", target.trim().replace('-', "_"), text.trim())
        }
        _ => given.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_directives_are_accepted() {
        for (given, means) in [
            ("Warn", "warn"),
            ("off", "off"),
            ("info,", "info"),
            ("info, outbox-tailer=WARN", "outbox_tailer=warn,info"),
            ("librdkafka=debug,warn", "librdkafka=debug,warn"),
            ("outbox_tailer::session", "outbox_tailer::session=trace"),
        ] {
            let meant = EnvFilter::new(means.to_owned() + NO_PAYLOADS).to_string();
            assert_eq!(log_filter(given).unwrap().to_string(), meant, "{given}");
        }
    }

    #[test]
    fn an_invalid_filter_is_rejected_instead_of_silencing_the_log() {
        for given in [
            "inof",
            "warning",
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
