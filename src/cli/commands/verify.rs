//! `verify`: compares the outbox tables with the topics, and prints the result.

use std::time::Duration;

use crate::cli::args::VerifyArgs;
use crate::config::Config;
use crate::core::{Diagnostic, Step, quote::Command};
use crate::error::{ErrorKind, Result};
use crate::output::{Report, note};
use crate::postgres;
use crate::state::slot::{diagnosis::StartProblem, snapshot::StateSnapshot};
use crate::verification::{self, advice, verdict::Verdict};

/// Returns the exit code.
pub(crate) async fn verify(config: &Config, args: &VerifyArgs) -> Result<u8> {
    let wait = Duration::from_secs(args.wait);
    let summary = verification::verify(config, &args.selection, wait, args.limit as usize).await?;
    let exit_code = summary.emit(args.json)?;
    if !args.json && summary.has(Verdict::Missing) {
        advice::for_missing(config, &summary).await.print();
    }
    if summary.has(Verdict::Pending)
        && let Some(cause) = halt_cause(config).await
    {
        let status = Step::run(Command::tailer("status")).followed_by(" for the remedy");
        let halt = Diagnostic::new("the events are pending because publishing is halted");
        note(&halt.with_detail(cause).with_step(status).to_string());
    }
    Ok(exit_code)
}

/// Returns why a worker has halted, or would. Returns `None` if the role may not read that.
async fn halt_cause(config: &Config) -> Option<String> {
    let sql = postgres::connect(&config.postgres).await.ok()?;
    let snapshot = StateSnapshot::of(&sql.client, config, None).await.ok()?;
    let error = match snapshot.problems().into_iter().next()? {
        // The worker checks this by itself, and halts only if a row was excluded.
        StartProblem::PublicationAltered(_) => return None,
        problem => problem.error(),
    };
    matches!(error.kind, ErrorKind::Refusal(_)).then(|| error.diagnostic().message().to_owned())
}
