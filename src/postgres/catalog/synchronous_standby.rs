//! Keeps the worker from standing in for a synchronous standby server.
//!
//! PostgreSQL counts every walsender whose application name matches `synchronous_standby_names`,
//! once its client has reported a flush position (`SyncRepGetCandidateStandbys`). The worker's
//! confirmation would then release commits to any table, of which it keeps no copy.

use tokio_postgres::Client;

use crate::core::{Diagnostic, Step, quote, quote::Command};
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::{APPLICATION_NAME, Query};

/// An SQL expression for the setting, which every role may read.
pub(crate) const NAMES_SQL: &str = "current_setting('synchronous_standby_names')";

/// Returns whether a value of `synchronous_standby_names` contains the worker's application name or
/// `*`.
pub(crate) fn matches_worker(names: &str) -> bool {
    let is_separator = |c: char| c.is_whitespace() || ",()".contains(c);
    names.split(is_separator).any(|name| {
        let name = name.trim_matches('"');
        name == "*" || name.eq_ignore_ascii_case(APPLICATION_NAME)
    })
}

/// Fails with an error of this kind if the value `names` matches the worker.
pub(crate) fn reject_match(names: &str, kind: ErrorKind) -> Result<()> {
    if !matches_worker(names) {
        return Ok(());
    }
    let names = quote::text(names);
    let problem = Diagnostic::new(format!(
        "synchronous_standby_names is {names}, which also matches the worker"
    ))
    .with_detail("no worker streams meanwhile, because its confirmations would let commits succeed that no standby server has")
    .with_hint("list the standby servers by name in synchronous_standby_names, and reload PostgreSQL's configuration; a running worker then resumes")
    .with_step(Step::run(Command::tailer("check")).followed_by(" to see how to change it on this server"));
    Err(Error::new(kind, problem))
}

/// Works like [`reject_match`] for the server's current value.
pub(crate) async fn require_no_match(client: &Client, kind: ErrorKind) -> Result<()> {
    let sql = format!("SELECT {NAMES_SQL}");
    let names: String = (client.one("read synchronous_standby_names", &sql, &[])).await?;
    reject_match(&names, kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synchronous_standby_names_can_match_the_worker() {
        for names in [
            "*",
            "\"*\"",
            "FIRST 1 (a, *)",
            "a,\t*",
            "ANY 2 (a,\"Outbox-Tailer\", b)",
            "outbox-tailer",
        ] {
            assert!(matches_worker(names), "{names}");
        }
        for names in ["", "a", "FIRST 1 (a, b)", "\"outbox-tailer-2\""] {
            assert!(!matches_worker(names), "{names}");
        }
    }
}
