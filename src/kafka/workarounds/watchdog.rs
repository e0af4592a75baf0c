//! Abandons a Kafka consumer that has deadlocked.
//!
//! librdkafka's consumer can deadlock if a broker fails while it reads
//! (<https://github.com/confluentinc/librdkafka/issues/5476>). Calls that wait for its threads, such as
//! those that pause a partition or destroy the client, then never return and cannot be interrupted.
//! [`reading`] therefore gives up the whole thread, and its caller gets an error.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::error::{Error, Result, blocking};

/// A consumer is abandoned if one call lasts this long. Every call's own timeout must be shorter.
const CALL_LIMIT_SECONDS: u32 = 35;

static STUCK_THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Counts the beginnings and ends of this thread's calls, so it is odd during a call.
    static CALLS: RefCell<Arc<AtomicU64>> = RefCell::default();
}

/// Returns the number of abandoned threads that have not ended. Each keeps its consumer's memory.
pub(crate) fn stuck_threads() -> usize {
    STUCK_THREADS.load(Relaxed)
}

/// Works like [`blocking`] for `work` that creates, uses and drops Kafka consumers. Fails with a
/// transient error if one of them deadlocks; the result of `work` is then never used.
///
/// Only the time inside a consumer counts, so `work` may take as long as it needs.
pub(crate) async fn reading<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let (result, receiver) = oneshot::channel();
    // A task of its own also counts a thread that gets stuck after the caller has stopped waiting.
    tokio::spawn(async move {
        let calls = Arc::new(AtomicU64::new(0));
        let counted = calls.clone();
        let mut thread = pin!(blocking(what, move || {
            CALLS.set(counted);
            work()
        }));
        tokio::select! {
            done = &mut thread => drop(result.send(done)),
            () = call_hangs(&calls) => {
                STUCK_THREADS.fetch_add(1, Relaxed);
                let abandoned = Error::transient(format!("abandoned the Kafka consumer that {what}"))
                    .because(format!("the client library has not returned for {CALL_LIMIT_SECONDS} s"));
                if let Err(Err(unreported)) = result.send(Err(abandoned)) {
                    tracing::warn!("{}", unreported.line());
                }
                let _ = thread.await;
                STUCK_THREADS.fetch_sub(1, Relaxed);
            }
        }
    });
    let ended = |_| Error::bug(format!("the task that {what} ended without a result"));
    receiver.await.map_err(ended)?
}

/// Makes one call into a consumer, which [`reading`] times. Calls must not be nested.
pub(in crate::kafka) fn timed<T>(call: impl FnOnce() -> T) -> T {
    let count = || CALLS.with_borrow(|calls| calls.fetch_add(1, Relaxed));
    count();
    let result = call();
    count();
    result
}

/// Completes once a call has reached the limit. It counts samples, so the time for which the
/// process was suspended does not count.
async fn call_hangs(calls: &AtomicU64) {
    let (mut last, mut seconds) = (0, 0);
    while seconds < CALL_LIMIT_SECONDS {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let now = calls.load(Relaxed);
        let is_same_call = now == last && !now.is_multiple_of(2);
        seconds = if is_same_call { seconds + 1 } else { 0 };
        last = now;
    }
}
