//! Helpers for background tasks, and for waiting.

use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::error::{Error, Result};

/// A task handle that aborts the task when it is dropped.
pub(super) struct AbortOnDrop<T>(JoinHandle<T>);

pub(super) fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> AbortOnDrop<T> {
    AbortOnDrop(tokio::spawn(task))
}

impl<T> AbortOnDrop<Result<T>> {
    /// Waits for the task's result. This is cancel-safe, but must not be called again after it has
    /// returned.
    pub(super) async fn join(&mut self) -> Result<T> {
        let failed = |e| Error::bug("a background task panicked or was cancelled").with_source(e);
        (&mut self.0).await.map_err(failed)?
    }
}

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Sleeps for half of `pause` to all of it, so that two workers do not retry in lockstep. Returns
/// early if `stop` becomes true.
pub(super) async fn back_off(pause: Duration, stop: &mut watch::Receiver<bool>) {
    let pause = pause.mul_f64(0.5 + fastrand::f64() / 2.0);
    let _ = tokio::time::timeout(pause, stop.wait_for(|stop| *stop)).await;
}

/// Measures the time since it was created or restarted.
#[derive(Clone, Copy)]
pub(super) struct Stopwatch(pub Instant);

impl Default for Stopwatch {
    fn default() -> Self {
        Stopwatch(Instant::now())
    }
}

impl Stopwatch {
    pub(super) fn restart(&mut self) {
        self.0 = Instant::now();
    }

    pub(super) fn elapsed(self) -> Duration {
        self.0.elapsed()
    }
}
