//! What commands print for people.

mod signals;
mod waiting;

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{ErrorKind, IsTerminal as _, Write as _};
use std::time::Duration;

use tokio::time::Instant;

use crate::error::{Error, Result};

pub use signals::{end_when_interrupted, interrupt_who_waits, interrupted, interruptible};
pub use waiting::Waiting;

/// Prints at once; gives whether anybody reads on (`| head` does not).
///
/// # Errors
/// When it cannot be written.
pub fn print(text: &str) -> Result<bool> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(e) => Err(Error::wait("the output cannot be written").because(e)),
    }
}

/// A line of what a command has done. It goes on where nobody reads that any more (`println!` would panic).
macro_rules! tell {
    ($($text:tt)*) => { $crate::terminal::tell_line(format_args!($($text)*)) };
}
pub(crate) use tell;

pub fn tell_line(text: std::fmt::Arguments<'_>) {
    if let Err(e) = print(&format!("{text}\n")) {
        note(&e.line());
    }
}

/// Text of others, with escapes in place of what would steer a terminal or turn the direction of
/// writing.
pub fn visible(text: &str) -> Cow<'_, str> {
    let steers = |c: char| {
        c.is_control()
            || matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if !text.contains(steers) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if steers(c) {
            // Writing to a string cannot fail.
            let _ = write!(shown, "{}", c.escape_default());
        } else {
            shown.push(c);
        }
    }
    Cow::Owned(shown)
}

/// `1.5 GiB`
pub fn bytes(count: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    let Some(power) = (1..=units.len()).rev().find(|power| count >> (10 * power) > 0) else {
        return format!("{count} B");
    };
    format!("{:.1} {}", count as f64 / 1024_f64.powi(power as i32), units[power - 1])
}

/// `3.2 s`, `45 min`
pub fn seconds(seconds: f64) -> String {
    match seconds {
        s if s < 10.0 => format!("{s:.1} s"),
        s if s < 120.0 => format!("{s:.0} s"),
        s if s < 2.0 * 3600.0 => format!("{:.0} min", s / 60.0),
        s if s < 48.0 * 3600.0 => format!("{:.0} h", s / 3600.0),
        s => format!("{:.0} days", s / 86400.0),
    }
}

/// How often progress is told: on a terminal, and elsewhere.
const TELL: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];

/// What somebody may want to know while it goes on; said beside the output.
pub fn note(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Tells now and then how far it is.
pub struct Progress {
    what: String,
    total: Option<u64>,
    began: Instant,
    told: Instant,
    on_terminal: bool,
}

impl Progress {
    pub fn new(what: impl Into<String>, total: Option<u64>) -> Self {
        let (now, on_terminal) = (Instant::now(), std::io::stderr().is_terminal());
        Progress { what: what.into(), total, began: now, told: now, on_terminal }
    }

    pub fn tell(&mut self, done: u64) {
        if self.told.elapsed() < TELL[usize::from(!self.on_terminal)] {
            return;
        }
        self.told = Instant::now();
        let line = self.line(done, self.began.elapsed());
        // A terminal shows it in place.
        let (before, after) = if self.on_terminal { ("\r\x1b[K", "") } else { ("", "\n") };
        let _ = write!(std::io::stderr(), "{before}{line}{after}");
    }

    fn line(&self, done: u64, took: Duration) -> String {
        let per_second = done as f64 / took.as_secs_f64().max(0.001);
        let what = &self.what;
        match self.total {
            Some(total) if done > 0 => {
                let left = seconds(total.saturating_sub(done) as f64 / per_second);
                format!("{what}: {done} of {total}, {per_second:.0}/s, {left} left")
            }
            Some(total) => format!("{what}: {done} of {total}"),
            None => format!("{what}: {done}, {per_second:.0}/s"),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.on_terminal && self.told > self.began {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_others_cannot_steer_the_terminal() {
        assert_eq!(visible("{\"é\": \"😀\"}"), "{\"é\": \"😀\"}");
        assert_eq!(visible("a\x1b[2J\r\nb\u{9b}c\u{202e}d"), "a\\u{1b}[2J\\r\\nb\\u{9b}c\\u{202e}d");
    }

    #[test]
    fn sizes_and_times_are_short() {
        let sizes = [0, 1023, 1024, 1_572_864, u64::MAX].map(bytes);
        assert_eq!(sizes, ["0 B", "1023 B", "1.0 KiB", "1.5 MiB", "16777216.0 TiB"]);
        let times = [0.04, 9.9, 59.6, 120.0, 5400.0, 7200.0, 200_000.0].map(seconds);
        assert_eq!(times, ["0.0 s", "9.9 s", "60 s", "2 min", "90 min", "2 h", "2 days"]);
    }

    #[test]
    fn progress_says_how_much_is_left() {
        let progress = |total| Progress::new("published", total).line(500, Duration::from_secs(5));
        assert_eq!(progress(Some(1500)), "published: 500 of 1500, 100/s, 10 s left");
        assert_eq!(progress(None), "published: 500, 100/s");
    }
}
