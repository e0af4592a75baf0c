//! Polls for an external condition, with a note to the user and a timeout.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};
use crate::output::note;

pub(crate) struct Waiting {
    began: Instant,
    /// The deadline. `None` means no timeout.
    until: Option<Instant>,
    said: Option<String>,
}

impl Waiting {
    pub(crate) fn new(limit: Duration) -> Self {
        let began = Instant::now();
        Waiting { began, until: began.checked_add(limit), said: None }
    }

    pub(crate) fn for_ever() -> Self {
        Waiting::new(Duration::MAX)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() >= until)
    }

    /// Returns whether the wait has lasted for `after` without any note being printed.
    pub(crate) fn is_long(&self, after: Duration) -> bool {
        self.said.is_none() && self.began.elapsed() >= after
    }

    /// Prints `text` as a note, unless the previous note had the same subject.
    pub(crate) fn say(&mut self, about: &str, text: impl FnOnce() -> String) {
        if self.said.as_deref() != Some(about) {
            note(&text());
            self.said = Some(about.to_owned());
        }
    }

    /// Sleeps until the next poll, or returns a transient error with the given text after the
    /// timeout.
    pub(crate) async fn pause(&self, pause: Duration, given_up: impl FnOnce() -> String) -> Result<()> {
        if self.is_over() {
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
        let given_up = Waiting::new(Duration::ZERO).pause(Duration::MAX, || "timed out".to_owned()).await;
        assert_eq!(given_up.unwrap_err().line(), "timed out");
        let waiting = Waiting::for_ever();
        waiting.pause(Duration::from_millis(1), || "for ever is over".to_owned()).await.unwrap();
        assert!(waiting.is_long(Duration::from_millis(1)) && !waiting.is_long(Duration::from_secs(3600)));
    }
}
