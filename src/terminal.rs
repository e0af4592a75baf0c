//! Standard output and standard error. Nothing else writes to them.

pub(crate) mod logs;

use std::io::{ErrorKind, IsTerminal as _, Write as _, stderr, stdout};

use crate::error::{Error, Result};
use crate::output::Sink;

/// Nobody may be there to read it, so `println!` and `eprintln!`, which would panic, are not used.
pub(crate) struct Terminal;

impl Sink for Terminal {
    fn print(&self, text: &str) -> Result<bool> {
        let mut out = stdout().lock();
        match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == ErrorKind::BrokenPipe => Ok(false),
            Err(e) => Err(Error::wait("the output cannot be written").because(e)),
        }
    }

    fn note(&self, line: &str) {
        let _ = writeln!(stderr(), "{line}");
    }

    fn progress(&self, line: &str) {
        let _ = if self.is_interactive() {
            write!(stderr(), "\r\x1b[K{line}")
        } else {
            writeln!(stderr(), "{line}")
        };
    }

    fn is_interactive(&self) -> bool {
        stderr().is_terminal()
    }
}
