//! Handles Ctrl-C and SIGTERM in commands. A task that awaits the signal cleans up first; otherwise
//! the process exits at once. Also handles SIGHUP in the worker.

use std::sync::LazyLock;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::error::{Error, Result};
use crate::output::note;

const RUN_AGAIN: &str = "interrupted; run the command again to resume";

static SENT: LazyLock<watch::Sender<()>> = LazyLock::new(Default::default);

static HANGUPS: LazyLock<watch::Sender<()>> = LazyLock::new(Default::default);

/// Makes SIGHUP notify the receivers of [`hangups`] instead of ending the process.
pub(crate) fn handle_hangups() -> Result<()> {
    let mut hangup = signal(SignalKind::hangup())
        .map_err(|e| Error::bug("could not install the SIGHUP handler").with_source(e))?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            tracing::info!(
                "received SIGHUP: the stream reconnects with the current credentials; a change to the configuration itself requires a restart"
            );
            HANGUPS.send_replace(());
        }
    });
    Ok(())
}

/// Returns a receiver that changes at each later SIGHUP. Requires [`handle_hangups`].
pub(crate) fn hangups() -> watch::Receiver<()> {
    HANGUPS.subscribe()
}

/// Calls `handle` at each SIGINT and SIGTERM.
pub(crate) fn on_stop_signal(mut handle: impl FnMut(SignalKind) + Send + 'static) -> Result<()> {
    let failed = |e| Error::bug("could not install signal handlers").with_source(e);
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    tokio::spawn(async move {
        loop {
            handle(tokio::select! {
                _ = interrupt.recv() => SignalKind::interrupt(),
                _ = terminate.recv() => SignalKind::terminate(),
            });
        }
    });
    Ok(())
}

/// Installs a command's signal handlers. An unhandled signal exits with 128 plus its number, as
/// shells expect.
pub(crate) fn install_handlers() -> Result<()> {
    on_stop_signal(|kind| {
        if !notify_waiters() {
            note(&format!("outbox-tailer: {RUN_AGAIN}"));
            std::process::exit(128 + kind.as_raw_value());
        }
    })
}

/// Wakes the tasks that await [`interrupted`]. Returns whether there were any.
pub(crate) fn notify_waiters() -> bool {
    SENT.send(()).is_ok()
}

/// Waits for a signal, so that the caller can clean up. Requires [`install_handlers`].
pub(crate) async fn interrupted() {
    // The sender is never dropped.
    let _ = SENT.subscribe().changed().await;
}

/// Runs resumable work, and returns a transient error if a signal interrupts it.
pub(crate) async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        done = work => done,
        () = interrupted() => Err(Error::transient(RUN_AGAIN)),
    }
}
