//! Standard output and standard error. Nothing else writes to them.

pub(crate) mod logs;
pub(crate) mod problem;

use std::io::{ErrorKind, IsTerminal as _, StderrLock, Write as _, stderr, stdout};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::{Error, Result};
use crate::output::{Sink, suggestions::with_options};

/// Whether the terminal's last line shows progress.
static SHOWS_PROGRESS: AtomicBool = AtomicBool::new(false);

/// Locks standard error and erases any line of progress, so that the next text does not continue it.
pub(crate) fn clean_stderr() -> StderrLock<'static> {
    let mut stderr = stderr().lock();
    if SHOWS_PROGRESS.swap(false, Ordering::Relaxed) {
        let _ = stderr.write_all(b"\r\x1b[K");
    }
    stderr
}

/// Writes to the standard streams without `println!` and `eprintln!`, which panic on a closed pipe.
#[derive(PartialEq)]
pub(crate) enum Terminal {
    /// Standard output is text for people.
    Text,
    /// Standard output is JSON or event data, and is written unchanged.
    Data,
}

impl Sink for Terminal {
    fn print(&self, text: &str) -> Result<bool> {
        let text = if *self == Terminal::Text {
            with_options(text)
        } else {
            text.into()
        };
        drop(clean_stderr());
        let mut out = stdout().lock();
        match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == ErrorKind::BrokenPipe => Ok(false),
            Err(e) => Err(Error::transient("could not write to standard output").with_source(e)),
        }
    }

    fn note(&self, line: &str) {
        let _ = writeln!(clean_stderr(), "{}", with_options(line));
    }

    fn progress(&self, line: &str) {
        let mut stderr = clean_stderr();
        let _ = if self.is_interactive() {
            SHOWS_PROGRESS.store(!line.is_empty(), Ordering::Relaxed);
            // Turns off wrapping (DECAWM) meanwhile, because a carriage return could not replace a wrapped line.
            stderr.write_all(format!("\x1b[?7l{line}\x1b[?7h").as_bytes())
        } else {
            writeln!(stderr, "{line}")
        };
    }

    fn is_interactive(&self) -> bool {
        stderr().is_terminal()
    }
}
