//! `verify`: compares the outbox tables with the topics, and prints the result.

use std::time::Duration;

use crate::cli::args::VerifyArgs;
use crate::config::Config;
use crate::error::Result;
use crate::outbox::selection::Selection;
use crate::outbox::verification;
use crate::outbox::verification::verdict::Verdict;
use crate::output::print;

/// Returns the exit code.
pub(crate) async fn verify(config: &Config, args: &VerifyArgs) -> Result<u8> {
    let selection = Selection::from(args.selection.clone());
    let summary = verification::verify(
        config,
        &selection,
        Duration::from_secs(args.wait),
        args.limit as usize,
    )
    .await?;
    if args.json {
        let mut report = summary.json();
        report["slot"] = config.postgres.slot.clone().into();
        report["selection"] = serde_json::json!(selection);
        print(&format!("{report}\n"))?;
    } else {
        print(&summary.text())?;
        if summary.verdicts.contains_key(&Verdict::Pending) {
            print("if events stay pending, run `outbox-tailer status` to see why\n")?;
        }
        if summary.verdicts.contains_key(&Verdict::Missing) {
            print(
                "run `outbox-tailer repair` to publish the missing events again, before `prune` deletes their rows\n",
            )?;
        }
    }
    Ok(summary.conclusion().exit_code())
}
