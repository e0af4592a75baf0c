//! Results, notes and progress for the user. They go to the [`Sink`] that a command supplies. The
//! worker supplies none, so there they go to the log.

pub(crate) mod problem;
pub(crate) mod suggestions;
mod throttle;
mod ticker;
mod waiting;

use std::fmt::Display;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::core::quote;
use crate::error::{Error, Result};

pub(crate) use crate::core::quote::visible;
pub(crate) use throttle::Throttle;
pub(crate) use ticker::Ticker;
pub(crate) use waiting::Waiter;

/// Receives text in which hidden characters are already escaped.
pub(crate) trait Sink: Sync {
    /// Returns `false` if the reader has closed the pipe, as `| head` does.
    fn print(&self, text: &str) -> Result<bool>;
    fn note(&self, line: &str);
    /// Replaces the previous line of progress if the sink is interactive.
    fn progress(&self, line: &str);
    fn is_interactive(&self) -> bool;
}

struct LogSink;

impl Sink for LogSink {
    fn print(&self, text: &str) -> Result<bool> {
        self.note(text.trim_end());
        Ok(true)
    }

    fn note(&self, line: &str) {
        tracing::info!("{line}");
    }

    fn progress(&self, line: &str) {
        tracing::debug!("{line}");
    }

    fn is_interactive(&self) -> bool {
        false
    }
}

static SINK: OnceLock<&dyn Sink> = OnceLock::new();

pub(crate) fn set_sink(sink: &'static dyn Sink) {
    assert!(SINK.set(sink).is_ok(), "a process has one sink");
}

fn sink() -> &'static dyn Sink {
    SINK.get().copied().unwrap_or(&LogSink)
}

/// Prints lines of text or JSON with hidden characters escaped. Returns `false` if the pipe is closed, as by `| head`.
pub(crate) fn print(text: &str) -> Result<bool> {
    print_verbatim(&quote::lines(text))
}

/// Works like [`print()`], for text that has terminal escapes of its own and whose data is already escaped.
pub(crate) fn print_verbatim(text: &str) -> Result<bool> {
    sink().print(text)
}

/// The result of a command. It is serialized for `--json`, and displayed otherwise.
pub(crate) trait Report: Serialize + Display {
    fn exit_code(&self) -> u8 {
        0
    }

    fn render(&self, as_json: bool) -> Result<String> {
        if !as_json {
            return Ok(self.to_string());
        }
        let failed = |e| Error::bug("could not serialize the report as JSON").with_source(e);
        Ok(serde_json::to_string(self).map_err(failed)? + "\n")
    }

    /// Prints the report, and returns its exit code.
    fn emit(&self, as_json: bool) -> Result<u8> {
        print(&self.render(as_json)?)?;
        Ok(self.exit_code())
    }
}

/// Prints one line of a command's result. Unlike `println!`, it does not panic on a closed pipe.
macro_rules! outln {
    ($($text:tt)*) => { $crate::output::print_line(format_args!($($text)*)) };
}
pub(crate) use outln;

/// Prints the SQL of a dry run, which may have several lines. `outln!` would escape the newlines.
macro_rules! out_sql {
    ($($text:tt)*) => { $crate::output::print_lines(&$crate::core::quote::sql_script(&format!($($text)*))) };
}
pub(crate) use out_sql;

pub(crate) fn print_line(text: std::fmt::Arguments<'_>) {
    print_lines(&visible(&text.to_string()));
}

/// The lines that [`outln!`] and [`out_sql!`] have printed as notes, while they are being diverted.
static DIVERTED: Mutex<Option<Vec<String>>> = Mutex::new(None);

/// Prints the lines of a result as notes from now on, which keeps standard output free for JSON.
pub(crate) fn divert_lines() {
    *DIVERTED.lock() = Some(Vec::new());
}

/// Ends [`divert_lines`], and returns the lines.
pub(crate) fn take_diverted_lines() -> Vec<String> {
    DIVERTED.lock().take().unwrap_or_default()
}

pub(crate) fn print_lines(text: &str) {
    if let Some(lines) = DIVERTED.lock().as_mut() {
        text.lines().for_each(note);
        lines.extend(text.lines().map(str::to_owned));
        return;
    }
    if let Err(e) = print(&format!("{text}\n")) {
        note(&e.line());
    }
}

/// Formats a size in binary units, such as `1.5 GiB`.
pub(crate) fn bytes(count: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    let Some(power) = (1..=units.len())
        .rev()
        .find(|power| count >> (10 * power) > 0)
    else {
        return format!("{count} B");
    };
    format!(
        "{:.1} {}",
        count as f64 / 1024_f64.powi(power as i32),
        units[power - 1]
    )
}

/// Formats a duration in a suitable unit, such as `3.2 s` or `45 min`.
pub(crate) fn seconds(seconds: f64) -> String {
    match seconds {
        s if s < 10.0 => format!("{s:.1} s"),
        s if s < 120.0 => format!("{s:.0} s"),
        s if s < 2.0 * 3600.0 => format!("{:.0} min", s / 60.0),
        s if s < 48.0 * 3600.0 => format!("{:.0} h", s / 3600.0),
        s => format!("{:.0} days", s / 86400.0),
    }
}

/// How often progress is printed: on a terminal, and elsewhere.
const PROGRESS_INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];

/// The remaining time is estimated only after this long, and once 1% of the work is done.
const ESTIMATE_AFTER: Duration = Duration::from_secs(5);

const BAR_WIDTH: usize = 20;

/// Estimates and formats the remaining time. An estimate from the first few seconds, or from the first
/// few items, would be noise.
pub(crate) fn time_left(done: u64, total: u64, took: Duration) -> Option<String> {
    (took >= ESTIMATE_AFTER && done.saturating_mul(100) >= total.max(1))
        .then(|| seconds(took.as_secs_f64() * total.saturating_sub(done) as f64 / done as f64))
}

fn with_bar(share: f64, line: &str) -> String {
    let filled = "#".repeat((share.min(1.0) * BAR_WIDTH as f64) as usize);
    format!("[{filled:-<BAR_WIDTH$}] {line}")
}

/// Prints a remark about the work in progress to standard error.
pub(crate) fn note(text: &str) {
    match POSTPONED.lock().as_mut() {
        Some(notes) => notes.ordinary.push(text.to_owned()),
        None => note_now(text),
    }
}

/// Works like [`note`], but follows all other notes that are being postponed.
pub(crate) fn closing_note(text: &str) {
    match POSTPONED.lock().as_mut() {
        Some(notes) => notes.closing.push(text.to_owned()),
        None => note_now(text),
    }
}

/// Works like [`note`], but is never postponed.
fn note_now(text: &str) {
    sink().note(&visible(text));
}

/// The notes of all threads, while they are being postponed.
static POSTPONED: Mutex<Option<PostponedNotes>> = Mutex::new(None);

#[derive(Default)]
struct PostponedNotes {
    ordinary: Vec<String>,
    closing: Vec<String>,
}

/// Prints the notes of `work` after it has ended, so that a long result does not scroll them away.
pub(crate) async fn with_notes_last<T>(work: impl Future<Output = T>) -> T {
    *POSTPONED.lock() = Some(PostponedNotes::default());
    let result = work.await;
    let notes = POSTPONED.lock().take().unwrap_or_default();
    for text in notes.ordinary.iter().chain(&notes.closing) {
        note(text);
    }
    result
}

/// Prints the progress of a long operation periodically.
pub(crate) struct ProgressMeter {
    label: String,
    total: Option<u64>,
    is_estimate: bool,
    began: Instant,
    last_printed: Instant,
    on_terminal: bool,
}

impl ProgressMeter {
    pub(crate) fn new(what: impl Into<String>, total: Option<u64>) -> Self {
        let now = Instant::now();
        let on_terminal = sink().is_interactive();
        ProgressMeter {
            label: what.into(),
            total,
            is_estimate: false,
            began: now,
            last_printed: now,
            on_terminal,
        }
    }

    /// Creates a meter whose total is only an estimate, which the work might exceed.
    pub(crate) fn estimated(what: impl Into<String>, total: u64) -> Self {
        let mut meter = ProgressMeter::new(what, Some(total));
        meter.is_estimate = true;
        meter
    }

    pub(crate) fn update(&mut self, done: u64) {
        let interval = PROGRESS_INTERVALS[usize::from(!self.on_terminal)];
        if self.last_printed.elapsed() < interval || Ticker::exists() {
            return;
        }
        self.last_printed = Instant::now();
        sink().progress(&self.line(done, self.began.elapsed()));
    }

    fn line(&self, done: u64, took: Duration) -> String {
        let per_second = done as f64 / took.as_secs_f64().max(0.001);
        let what = visible(&self.label);
        let Some(total) = self
            .total
            .filter(|total| done <= *total || !self.is_estimate)
        else {
            return format!("{what}: {done}, {per_second:.0}/s");
        };
        let about = if self.is_estimate { "about " } else { "" };
        let mut line = format!("{what}: {done} of {about}{total}");
        if let Some(left) = time_left(done, total, took) {
            line = format!("{line}, {per_second:.0}/s, {left} left");
        }
        if self.on_terminal {
            line = with_bar(done as f64 / total.max(1) as f64, &line);
        }
        line
    }
}

impl Drop for ProgressMeter {
    fn drop(&mut self) {
        if self.on_terminal && self.last_printed > self.began {
            sink().progress("");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_times_are_short() {
        let sizes = [0, 1023, 1024, 1_572_864, u64::MAX].map(bytes);
        assert_eq!(
            sizes,
            ["0 B", "1023 B", "1.0 KiB", "1.5 MiB", "16777216.0 TiB"]
        );
        let times = [0.04, 9.9, 59.6, 120.0, 5400.0, 7200.0, 200_000.0].map(seconds);
        assert_eq!(
            times,
            ["0.0 s", "9.9 s", "60 s", "2 min", "90 min", "2 h", "2 days"]
        );
    }

    #[test]
    fn progress_says_how_much_is_left() {
        let progress =
            |total| ProgressMeter::new("published", total).line(500, Duration::from_secs(5));
        assert_eq!(
            progress(Some(1500)),
            "published: 500 of 1500, 100/s, 10 s left"
        );
        assert_eq!(progress(None), "published: 500, 100/s");
        assert_eq!(progress(Some(60_000)), "published: 500 of 60000");
        let early = ProgressMeter::new("published", Some(1500)).line(500, Duration::from_secs(1));
        assert_eq!(early, "published: 500 of 1500");
    }

    #[test]
    fn a_terminal_gets_a_bar_until_the_estimate_is_exceeded() {
        let mut meter = ProgressMeter::estimated("read", 1000);
        meter.on_terminal = true;
        let line = |done| meter.line(done, Duration::from_secs(1));
        assert_eq!(line(250), "[#####---------------] read: 250 of about 1000");
        assert_eq!(
            line(1000),
            "[####################] read: 1000 of about 1000"
        );
        assert_eq!(line(1001), "read: 1001, 1001/s");
    }
}
