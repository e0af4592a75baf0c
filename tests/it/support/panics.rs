//! Repeats all panic messages at the end of the test output, where they are visible even in a
//! truncated log.

use std::panic::{PanicHookInfo, set_hook, take_hook};
use std::sync::Mutex;
use std::thread::{Builder, current, scope};

static MESSAGES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// The name of the threads whose panics a self-test has planted.
const EXPECTED: &str = "expected panic";

/// Installs a panic hook that records messages from all threads, including those that tests spawn.
pub fn install_hook() {
    let usual = take_hook();
    set_hook(Box::new(move |panic: &PanicHookInfo<'_>| {
        if current().name() == Some(EXPECTED) {
            return;
        }
        let at = panic
            .location()
            .map(ToString::to_string)
            .unwrap_or_default();
        let message = panic.payload_as_str().unwrap_or("?");
        MESSAGES
            .lock()
            .unwrap()
            .push(format!("{at}: {}", shortened(message)));
        usual(panic);
    }));
}

/// Runs `job` in a thread whose panics are not printed, so that a planted loss does not look real.
pub fn quietly<T: Send>(job: impl FnOnce() -> T + Send) -> T {
    in_thread(Builder::new().name(EXPECTED.to_owned()), job).unwrap()
}

/// Runs `job` in another thread with this one's name, so that it is quiet if this one is.
pub fn catch_in_thread<T: Send>(job: impl FnOnce() -> T + Send) -> std::thread::Result<T> {
    let name = current().name().unwrap_or_default().to_owned();
    in_thread(Builder::new().name(name), job)
}

fn in_thread<T: Send>(builder: Builder, job: impl FnOnce() -> T + Send) -> std::thread::Result<T> {
    scope(|scope| builder.spawn_scoped(scope, job).unwrap().join())
}

/// Prints the recorded messages, including those of tests that timed out and then passed on retry.
pub fn print_summary() {
    eprintln!("\npanic messages of the failed tests:");
    MESSAGES
        .lock()
        .unwrap()
        .iter()
        .for_each(|said| eprintln!("- {said}"));
}

/// Shortens a long message to its beginning and end.
fn shortened(message: &str) -> String {
    const PART: usize = 600;
    let message: Vec<char> = message
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .chars()
        .collect();
    let text = |part: &[char]| part.iter().collect::<String>();
    match message.len() {
        0..=1200 => text(&message),
        length => format!(
            "{} […] {}",
            text(&message[..PART]),
            text(&message[length - PART..])
        ),
    }
}
