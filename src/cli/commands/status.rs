//! The `status` command, which prints a one-screen overview whose first line summarizes the state.

use std::io::IsTerminal as _;
use std::time::Duration;

use crate::cli::args::StatusArgs;
use crate::cli::terminal::problem;
use crate::config::Config;
use crate::core::quote;
use crate::error::Result;
use crate::output::print_verbatim;
use crate::status::{self, Verdict, json, text};

/// Prints the status once, or repeatedly until Ctrl-C with `--watch`. Returns the exit code.
pub(crate) async fn status(config: &Config, args: &StatusArgs) -> Result<u8> {
    let is_terminal = std::io::stdout().is_terminal();
    let style = text::Style {
        is_colored: is_terminal && std::env::var_os("NO_COLOR").is_none(),
        is_one_line: problem::is_one_line(),
    };
    let showing = async {
        loop {
            let facts = status::gather(config, args.lag_seconds as f64).await;
            let verdict = Verdict::of(&facts);
            let output = if args.json {
                quote::lines(&json::render(&facts, &verdict)?).into_owned()
            } else if args.watch.is_some() && is_terminal {
                overwriting(&text::render(&facts, &verdict, style))
            } else {
                text::render(&facts, &verdict, style)
            };
            match (args.watch, print_verbatim(&output)?) {
                (None, _) => return Ok(verdict.level.exit_code()),
                (_, false) => return Ok(0),
                (Some(pause), _) => tokio::time::sleep(Duration::from_secs(pause)).await,
            }
        }
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c(), if args.watch.is_some() => Ok(0),
        ended = showing => ended,
    }
}

/// Makes `text` overwrite the terminal from the top and erase the leftovers. Clearing the screen
/// first would flicker.
fn overwriting(text: &str) -> String {
    format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n"))
}
