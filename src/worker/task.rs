//! Tasks that belong to somebody.

use tokio::task::JoinHandle;

use crate::error::{Error, Result};

/// A task that ends with whoever waits for it.
pub(crate) struct AbortOnDrop<T>(pub JoinHandle<Result<T>>);

impl<T> AbortOnDrop<T> {
    pub(crate) async fn result(mut self) -> Result<T> {
        self.ended().await
    }

    /// The same, cancel-safe; not to be asked again afterwards.
    pub(crate) async fn ended(&mut self) -> Result<T> {
        (&mut self.0).await.map_err(|e| Error::bug("a background task panicked or was cancelled").because(e))?
    }
}

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
