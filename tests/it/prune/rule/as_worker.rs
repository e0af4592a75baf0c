//! Prunes once as a worker would. `scripts/mutants.sh` compiles this file into its program too.

use std::time::Duration;

use outbox_tailer::internal::config::{Overrides, parse};
use outbox_tailer::internal::prune_as_worker;

/// `file` is the text of the configuration.
pub fn prune(file: &str, retention_hours: u32) {
    let overrides = Overrides::default();
    let config = parse(
        Some(file),
        "test".to_owned(),
        std::iter::empty(),
        &overrides,
    )
    .unwrap();
    let attempt = prune_as_worker(&config, Duration::from_secs(3600) * retention_hours);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    runtime.block_on(attempt).unwrap();
}
