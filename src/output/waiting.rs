//! Waiting for what others do: looked at again and again, said after a while, given up when it takes too long.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};
use crate::output::note;

pub(crate) struct Waiting {
    began: Instant,
    /// `None`: for ever.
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

    /// Whether it has taken so long that somebody may wonder, who was told nothing yet.
    pub(crate) fn is_long(&self, after: Duration) -> bool {
        self.said.is_none() && self.began.elapsed() >= after
    }

    /// Says `text` when it is about something else than the last one was.
    pub(crate) fn say(&mut self, about: &str, text: impl FnOnce() -> String) {
        if self.said.as_deref() != Some(about) {
            note(&text());
            self.said = Some(about.to_owned());
        }
    }

    /// Until the next look.
    ///
    /// # Errors
    /// A wait with the text of `given_up`, when it has taken too long.
    pub(crate) async fn pause(&self, pause: Duration, given_up: impl FnOnce() -> String) -> Result<()> {
        if self.is_over() {
            return Err(Error::wait(given_up()));
        }
        sleep(pause).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn it_is_given_up_at_its_limit_and_not_before() {
        let given_up = Waiting::new(Duration::ZERO).pause(Duration::MAX, || "nobody came".to_owned()).await;
        assert_eq!(given_up.unwrap_err().line(), "nobody came");
        let waiting = Waiting::for_ever();
        waiting.pause(Duration::from_millis(1), || "for ever is over".to_owned()).await.unwrap();
        assert!(waiting.is_long(Duration::from_millis(1)) && !waiting.is_long(Duration::from_secs(3600)));
    }
}
