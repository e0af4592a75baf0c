//! An error text that consists of a cause and an optional hint.

use std::fmt;

/// A one-line explanation of a problem: its cause, optionally followed by a hint on how to fix it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    text: String,
    /// The byte offset in `text` at which the hint begins.
    at: usize,
}

impl Explanation {
    /// Joins a cause and a hint. The hint includes its leading separator, as in `; run this`.
    pub fn new(cause: impl Into<String>, remedy: &str) -> Self {
        let cause = cause.into();
        Explanation {
            at: cause.len(),
            text: cause + remedy,
        }
    }

    pub fn cause(&self) -> &str {
        &self.text[..self.at]
    }

    pub fn hint(&self) -> Option<&str> {
        let remedy = self.text[self.at..].trim_start_matches([':', ';', ' ']);
        (!remedy.is_empty()).then_some(remedy)
    }
}

impl<T: Into<String>> From<T> for Explanation {
    fn from(cause: T) -> Self {
        Explanation::new(cause, "")
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
