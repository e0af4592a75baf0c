//! The checks that need no server, run no command and create no Kafka client.

use super::{finding::Finding, kinds::Note, security, traces};
use crate::config::{Config, offline::Unchecked};
use crate::error::Result;
use crate::kafka::client::check_properties;

/// Fails if librdkafka rejects a property. Returns the findings, the most severe first.
pub(crate) fn run(config: &Config, mut unchecked: Unchecked) -> Result<Vec<Finding>> {
    check_properties(&config.kafka)?;
    let mut findings = traces::check(config, |settings| {
        let files = settings.files.iter();
        let absent = files.filter(|(name, file)| unchecked.is_absent(name, file));
        // Without any file, only this machine's own CAs would be checked.
        if absent.count() > 0 || settings.files.is_empty() {
            return Ok(());
        }
        settings.check_tls()
    });
    findings.extend(security::settings(config));
    findings.extend(unchecked.0.into_iter().map(|found| {
        Finding::new(
            Note::NotChecked,
            found,
            "nothing, if it is available where the worker runs",
            "run this command there without --offline",
        )
    }));
    Ok(findings)
}
