//! Polls for an external condition, with a note to the user and a timeout.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::output::note_now;

pub(crate) struct Waiter {
    began: Instant,
    /// The deadline. `None` means no timeout.
    until: Option<Instant>,
    last_subject: Option<String>,
}

impl Waiter {
    pub(crate) fn new(limit: Duration) -> Self {
        let began = Instant::now();
        Waiter {
            began,
            until: began.checked_add(limit),
            last_subject: None,
        }
    }

    pub(crate) fn without_timeout() -> Self {
        Waiter::new(Duration::MAX)
    }

    pub(crate) fn has_timed_out(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() >= until)
    }

    /// Returns whether the wait has lasted for `after` without any note being printed.
    pub(crate) fn needs_note(&self, after: Duration) -> bool {
        self.last_subject.is_none() && self.began.elapsed() >= after
    }

    /// Prints `text` as a note, unless the previous note had the same subject.
    pub(crate) fn note_once(&mut self, about: &str, text: impl FnOnce() -> String) {
        if self.last_subject.as_deref() != Some(about) {
            note_now(&text());
            self.last_subject = Some(about.to_owned());
        }
    }

    /// Sleeps until the next poll, or returns a transient error with the given text after the
    /// timeout.
    pub(crate) async fn pause<D: Into<Diagnostic>>(
        &self,
        pause: Duration,
        given_up: impl FnOnce() -> D,
    ) -> Result<()> {
        if self.has_timed_out() {
            return Err(Error::transient(given_up()));
        }
        sleep(pause).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiting_fails_at_the_timeout_and_not_before() {
        let given_up = Waiter::new(Duration::ZERO)
            .pause(Duration::MAX, || "timed out".to_owned())
            .await;
        assert_eq!(given_up.unwrap_err().line(), "timed out");
        let waiting = Waiter::without_timeout();
        waiting
            .pause(Duration::from_millis(1), || "for ever is over".to_owned())
            .await
            .unwrap();
        assert!(
            waiting.needs_note(Duration::from_millis(1))
                && !waiting.needs_note(Duration::from_secs(3600))
        );
    }
}
