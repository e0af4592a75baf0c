//! Background tasks that end with their owner.

use tokio::task::JoinHandle;

use crate::error::{Error, Result};

/// A task handle that aborts the task when it is dropped.
pub(crate) struct AbortOnDrop<T>(pub JoinHandle<Result<T>>);

impl<T> AbortOnDrop<T> {
    pub(crate) async fn result(mut self) -> Result<T> {
        self.join().await
    }

    /// Waits for the task's result. This is cancel-safe, but must not be called again after it has
    /// returned.
    pub(crate) async fn join(&mut self) -> Result<T> {
        (&mut self.0)
            .await
            .map_err(|e| Error::bug("a background task panicked or was cancelled").with_source(e))?
    }
}

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
