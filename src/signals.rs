//! Ctrl-C and SIGTERM for commands. Whoever waits for them ends in order; where nobody does, the process ends at once.

use std::sync::LazyLock;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::error::{Error, Result};
use crate::output::note;

const RUN_AGAIN: &str = "interrupted; run the command again to resume";

static SENT: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::channel(()).0);

/// From now on this process ends by itself, as a shell expects it: with 128 and the signal's number.
///
/// # Errors
/// A bug when the system does not let us listen.
pub(crate) fn end_when_interrupted() -> Result<()> {
    let failed = |e| Error::bug("could not install signal handlers").because(e);
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    tokio::spawn(async move {
        loop {
            let kind = tokio::select! {
                _ = interrupt.recv() => SignalKind::interrupt(),
                _ = terminate.recv() => SignalKind::terminate(),
            };
            if !interrupt_who_waits() {
                note(&format!("outbox-tailer: {RUN_AGAIN}"));
                std::process::exit(128 + kind.as_raw_value());
            }
        }
    });
    Ok(())
}

/// Gives whether anybody did.
pub(crate) fn interrupt_who_waits() -> bool {
    SENT.send(()).is_ok()
}

/// For what has to be cleaned up before the end. Comes once [`end_when_interrupted`] listens.
pub(crate) async fn interrupted() {
    // The sender is never dropped.
    let _ = SENT.subscribe().changed().await;
}

/// For work that the next run goes on with.
///
/// # Errors
/// Those of the work, and a wait when it was interrupted.
pub(crate) async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        done = work => done,
        () = interrupted() => Err(Error::wait(RUN_AGAIN)),
    }
}
