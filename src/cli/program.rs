//! Parses the command line, sets up logs and signals, maps errors to exit codes.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, ValueEnum as _};
use tokio::{runtime::Builder, sync::watch};

use crate::check::{Purpose, with_missing_grants};
use crate::cli::args::{Cli, Command, GlobalArgs, LogFormat};
use crate::cli::commands::{
    accept_gap, backfill, check, compare, demo, drop, handover, init, manual, parked, peek, prune,
    recover, repair, skip, status, unverified, verify,
};
use crate::cli::terminal::logs::{EscapedFields, EscapedJson};
use crate::cli::terminal::{Terminal, clean_stderr, problem};
use crate::cli::tips::with_tip;
use crate::config::{self, Config, Overrides};
use crate::error::{Error, Result};
use crate::migration::{adopt, cutover, handback};
use crate::output::{self, Sink as _, suggestions, visible};
use crate::signals;
use crate::state::tables::{Scope, expand_connecting, with_expanded};
use crate::status::page;
use crate::verification::locate;
use crate::worker::run;

/// Exit code after a second signal.
const FORCED: i32 = 5;

/// Runs the command that the command line names.
pub fn main() -> ExitCode {
    // If librdkafka initialized OpenSSL, `exit` would free it under the threads that still use it.
    openssl::init();
    let matches = Cli::command()
        .try_get_matches()
        .unwrap_or_else(|e| with_tip(e).exit());
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|e| e.exit());
    let (name, options) = matches.subcommand().unwrap_or(("", &matches));
    if Purpose::from_str(name, false).is_ok() {
        crate::postgres::errors::COMMAND.get_or_init(|| name.to_owned());
    }
    if !matches!(cli.command, Command::Run(_)) {
        // Standard output is then JSON, event data or a manual page.
        let prints_data = matches!(options.try_get_one("json"), Ok(Some(true)))
            || matches!(cli.command, Command::Peek(_) | Command::Manual(_));
        output::set_sink(if prints_data {
            &Terminal::Data
        } else {
            &Terminal::Text
        });
    }
    repeat_options_in_suggestions(&cli.common);
    if cli.common.log_format != LogFormat::Auto {
        problem::keep_on_one_line();
    }
    let result = set_up_logs(&cli).and_then(|()| {
        // One thread reads the connection and handles its rows, which avoids cross-thread wakeups.
        let mut runtime = match cli.command {
            Command::Run(_) | Command::Verify(_) => Builder::new_current_thread(),
            _ => Builder::new_multi_thread(),
        };
        let runtime = (runtime.worker_threads(2).enable_all().build())
            .map_err(|e| Error::bug("could not start the async runtime").with_source(e))?;
        let result = runtime.block_on(command(cli));
        // A blocked call into librdkafka must not hold up the exit.
        runtime.shutdown_timeout(std::time::Duration::from_secs(1));
        result
    });
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            report(&error);
            ExitCode::from(error.exit_code())
        }
    }
}

/// Runs the command and returns its exit code.
async fn command(cli: Cli) -> Result<u8> {
    if changes_something(&cli.command) {
        signals::install_handlers()?;
    }
    let mut overrides = cli.common.overrides();
    match &cli.command {
        Command::Demo(args) => {
            return demo::demo(&cli.common, args, stop_on_signals(demo::LEFTOVERS)?)
                .await
                .map(|()| 0);
        }
        Command::Adopt(args) => {
            let file = cli.common.config.as_deref();
            return adopt::adopt(file, &overrides, args).await.map(|()| 0);
        }
        Command::Manual(args) => return manual::manual(args).map(|()| 0),
        Command::Run(args) => {
            signals::handle_hangups()?;
            overrides.exit_on_refusal = args.exit_on_refusal;
        }
        _ => {}
    }
    let file = configuration_file(&cli, &overrides)?;
    if let Command::Check(args) = &cli.command
        && args.offline
    {
        return check::check_offline(file.as_deref(), &overrides, args);
    }
    if let Command::Compare(args) = &cli.command {
        return Box::pin(compare::compare(file.as_deref(), &overrides, args)).await;
    }
    let config: Config = config::load(file.as_deref(), config::environment(), &overrides)?;
    problem::link_to_runbook(&config);
    match configured_command(cli.command, &config).await {
        Err(error) => Err(with_missing_grants(&config, error).await),
        code => code,
    }
}

/// Runs a command that needs the configuration, and returns its exit code.
async fn configured_command(command: Command, config: &Config) -> Result<u8> {
    // `run`, `init`, `check` and `status` expand the table patterns themselves.
    let expanded = async || expand_connecting(config, Scope::Streamed).await;
    match command {
        Command::Run(_) => {
            let if_forced = "unconfirmed events are published again at the next start";
            run::run(config, page::summarize, stop_on_signals(if_forced)?).await?;
        }
        Command::Init(args) => init::init(config, &args).await?,
        Command::Parked(args) => parked::parked(config, &args).await?,
        Command::Skip(args) => skip::skip(config, &args).await?,
        Command::Check(args) => return check::check(config, &args).await,
        Command::Status(args) => return status::status(config, &args).await,
        Command::Verify(args) => return restarting(config, &*args, verify::verify).await,
        Command::Locate(args) => return restarting(config, &args, locate::locate).await,
        Command::Unverified(args) => unverified::unverified(&expanded().await?, &args).await?,
        Command::Repair(args) => restarting(config, &*args, repair::repair).await?,
        Command::Peek(args) => peek::peek(&expanded().await?, &args).await?,
        Command::Cutover(args) => cutover::cutover(&expanded().await?, &args).await?,
        Command::Handback(args) => handback::handback(&expanded().await?, &args).await?,
        Command::Recover(args) => restarting(config, &args, recover::recover).await?,
        Command::Backfill(args) => _ = backfill::backfill(&expanded().await?, &args).await?,
        Command::Prune(args) => return restarting(config, &args, prune::prune).await,
        Command::AcceptGap(args) => accept_gap::accept_gap(&expanded().await?, &args).await?,
        Command::Drop(args) => drop::drop_slot(&expanded().await?, &args).await?,
        Command::Handover(args) => handover::handover(&expanded().await?, &args).await?,
        Command::Demo(_) | Command::Adopt(_) | Command::Compare(_) | Command::Manual(_) => {
            unreachable!("handled above")
        }
    }
    Ok(0)
}

/// Runs a command that starts again if a table that matched a pattern is dropped meanwhile.
async fn restarting<A, T>(
    config: &Config,
    args: &A,
    command: impl AsyncFn(&Config, &A) -> Result<T>,
) -> Result<T> {
    with_expanded(config, Scope::Streamed, async |config| {
        command(config, args).await
    })
    .await
}

/// Makes suggested commands address the same stream. `--database-url` is left out, because it can
/// contain a password.
fn repeat_options_in_suggestions(args: &GlobalArgs) {
    // A file that the environment names applies to the next command too.
    let inherited = std::env::var_os("OUTBOX_TAILER_CONFIG").map(PathBuf::from);
    let config = args.config.as_ref().filter(|_| args.config != inherited);
    let options = [
        ("--config", config.and_then(|path| path.to_str())),
        ("--slot", args.slot.as_deref()),
        ("--publication", args.publication.as_deref()),
    ];
    suggestions::set_options(
        options
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?))),
    );
}

/// Returns whether Ctrl-C should print that the command can be rerun. `run` and `demo` handle
/// signals themselves.
fn changes_something(command: &Command) -> bool {
    use Command::{Check, Compare, Demo, Locate, Manual, Peek, Run, Status, Verify};
    !matches!(
        command,
        Run(_)
            | Demo(_)
            | Check(_)
            | Compare(_)
            | Status(_)
            | Verify(_)
            | Locate(_)
            | Peek(_)
            | Manual(_)
    )
}

/// Returns the file that `--config` names, else the one in the current directory, else the one
/// in `/etc/outbox-tailer`.
fn configuration_file(cli: &Cli, overrides: &Overrides) -> Result<Option<PathBuf>> {
    if cli.common.config.is_some() {
        return Ok(cli.common.config.clone());
    }
    let environment: Vec<_> = config::environment().collect();
    let found = config::find_config_file(&config::SEARCH_DIRECTORIES, &environment, overrides)?;
    if let Some(path) = &found {
        let line = match path.strip_prefix(".") {
            Ok(name) => format!(
                "using configuration file {} in the current directory",
                name.display()
            ),
            Err(_) => format!("using configuration file {}", path.display()),
        };
        match cli.command {
            Command::Run(_) => tracing::info!("{line}"),
            _ => say(&line),
        }
    }
    Ok(found)
}

/// Returns a flag that the first SIGTERM or SIGINT sets. The second signal exits at once.
fn stop_on_signals(if_forced: &'static str) -> Result<watch::Receiver<bool>> {
    let (stop, stopped) = watch::channel(false);
    signals::on_stop_signal(move |_| {
        if stop.send_replace(true) {
            say(&format!("forced to stop by a second signal; {if_forced}"));
            std::process::exit(FORCED);
        }
        signals::notify_waiters(); // interrupts the `init` step of `demo`
    })?;
    Ok(stopped)
}

fn report(error: &Error) {
    if problem::is_one_line() {
        return say(&error.line());
    }
    let text = format!("outbox-tailer: {}", problem::of_command(error));
    Terminal::Text.note(text.trim_end());
}

fn say(line: &str) {
    Terminal::Text.note(&format!("outbox-tailer: {}", visible(line)));
}

fn set_up_logs(cli: &Cli) -> Result<()> {
    // Commands print their own progress, so only the worker logs at the info level.
    let default = if matches!(cli.command, Command::Run(_)) {
        "info"
    } else {
        "warn"
    };
    let given = cli
        .common
        .log
        .as_deref()
        .filter(|given| !given.trim().is_empty());
    let filter = config::log_filter(given.unwrap_or(default))?;
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(clean_stderr)
        .with_target(false)
        // Otherwise a failed write to stderr is reported on stderr, which panics.
        .log_internal_errors(false);
    match cli.common.log_format {
        LogFormat::Json => logs
            .json()
            .flatten_event(true)
            .with_writer(|| EscapedJson)
            .init(),
        LogFormat::Auto | LogFormat::Text => logs
            .with_ansi(std::io::stderr().is_terminal())
            .fmt_fields(EscapedFields)
            .init(),
    }
    Ok(())
}
