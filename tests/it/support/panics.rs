//! Repeats all panic messages at the end of the test output, where they are visible even in a
//! truncated log.

use std::panic::{PanicHookInfo, UnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Mutex;
use std::thread::{ThreadId, current};

static MESSAGES: Mutex<Vec<(ThreadId, String)>> = Mutex::new(Vec::new());

/// Installs a panic hook that records messages from all threads, including those that tests spawn.
pub fn install_hook() {
    let usual = take_hook();
    set_hook(Box::new(move |panic: &PanicHookInfo<'_>| {
        let at = panic
            .location()
            .map(ToString::to_string)
            .unwrap_or_default();
        let message = panic.payload_as_str().unwrap_or("?");
        MESSAGES
            .lock()
            .unwrap()
            .push((current().id(), format!("{at}: {}", shortened(message))));
        usual(panic);
    }));
}

/// Returns whether `job` panics. The panic is expected, so its message is omitted from the summary.
pub fn expect_panic(job: impl FnOnce() + UnwindSafe) -> bool {
    let before = MESSAGES.lock().unwrap().len();
    let panics = catch_unwind(job).is_err();
    let mut message = MESSAGES.lock().unwrap();
    let since = message.split_off(before);
    message.extend(
        since
            .into_iter()
            .filter(|(thread, _)| *thread != current().id()),
    );
    panics
}

/// Prints the recorded messages, including those of tests that timed out and then passed on retry.
pub fn print_summary() {
    eprintln!("\npanic messages of the failed tests:");
    MESSAGES
        .lock()
        .unwrap()
        .iter()
        .for_each(|(_, said)| eprintln!("- {said}"));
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
