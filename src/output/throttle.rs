//! Limits how often a repeated log line is written.

use std::time::{Duration, Instant};

const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// Lets a line through at once when its subject changes, and otherwise once a minute.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    last: Option<(Instant, String)>,
}

impl Throttle {
    /// Starts as if a line about `subject` had just been logged.
    pub(crate) fn after(subject: &str) -> Self {
        Throttle {
            last: Some((Instant::now(), subject.to_owned())),
        }
    }

    /// Returns whether to log a line about `subject` now. A constant subject limits all lines to one a minute.
    pub(crate) fn allows(&mut self, subject: &str) -> bool {
        let is_due = self
            .last
            .as_ref()
            .is_none_or(|(at, last)| last != subject || at.elapsed() >= REPEAT_AFTER);
        if is_due {
            *self = Throttle::after(subject);
        }
        is_due
    }

    /// Lets the next line through. Returns whether any line was logged since the previous reset.
    pub(crate) fn reset(&mut self) -> bool {
        self.last.take().is_some()
    }
}
