//! Prints progress by the clock, so that work which waits or sorts is not silent.

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::output::{PROGRESS_INTERVALS, sink, with_bar};

/// Whether a [`Ticker`] exists. It prints while holding this lock, so no line follows its drop.
static IS_TICKING: Mutex<bool> = Mutex::new(false);

/// Prints a line at intervals until it is dropped. A terminal shows only the latest one, and the
/// worker logs each at the info level. A process can have one at a time, which silences every
/// [`ProgressMeter`](super::ProgressMeter).
pub(crate) struct Ticker(JoinHandle<()>);

impl Ticker {
    /// `describe` returns the line, and the share of the work that is done if that is known.
    pub(crate) fn start(describe: impl Fn() -> (String, Option<f64>) + Send + 'static) -> Self {
        *IS_TICKING.lock() = true;
        let on_terminal = sink().is_interactive();
        Ticker(tokio::spawn(async move {
            loop {
                sleep(PROGRESS_INTERVALS[usize::from(!on_terminal)]).await;
                let (line, share) = describe();
                let is_ticking = IS_TICKING.lock();
                match share {
                    _ if !*is_ticking => return,
                    _ if !on_terminal => sink().note(&line),
                    Some(share) => sink().progress(&with_bar(share, &line)),
                    None => sink().progress(&line),
                }
            }
        }))
    }

    pub(super) fn exists() -> bool {
        *IS_TICKING.lock()
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.0.abort();
        *IS_TICKING.lock() = false;
        if sink().is_interactive() {
            sink().progress("");
        }
    }
}
