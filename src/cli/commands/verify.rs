//! `verify`: compares the outbox tables with the topics, and prints the result.

use std::time::Duration;

use crate::cli::args::VerifyArgs;
use crate::config::Config;
use crate::error::Result;
use crate::output::{Report, outln};
use crate::state::rows::verification::repair_step;
use crate::verification::{self, verdict::Verdict};

/// Returns the exit code.
pub(crate) async fn verify(config: &Config, args: &VerifyArgs) -> Result<u8> {
    let wait = Duration::from_secs(args.wait);
    let summary = verification::verify(config, &args.selection, wait, args.limit as usize).await?;
    let exit_code = summary.emit(args.json)?;
    if !args.json && summary.has(Verdict::Missing) {
        outln!("{}", repair_step().text());
    }
    Ok(exit_code)
}
