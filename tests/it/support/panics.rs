//! Why tests have failed, once more at the end of a long output, of which somebody may see the last lines only.

use std::panic::{PanicHookInfo, UnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Mutex;
use std::thread::{ThreadId, current};

static SAID: Mutex<Vec<(ThreadId, String)>> = Mutex::new(Vec::new());

/// A test may have threads of its own, and what their panic says is not in the test's.
pub fn remember() {
    let usual = take_hook();
    set_hook(Box::new(move |panic: &PanicHookInfo<'_>| {
        let at = panic.location().map(ToString::to_string).unwrap_or_default();
        let said = panic.payload_as_str().unwrap_or("?");
        SAID.lock().unwrap().push((current().id(), format!("{at}: {}", shortened(said))));
        usual(panic);
    }));
}

/// Whether the job panics. It is meant to, so what it says is not told.
pub fn on_purpose(job: impl FnOnce() + UnwindSafe) -> bool {
    let before = SAID.lock().unwrap().len();
    let panics = catch_unwind(job).is_err();
    let mut said = SAID.lock().unwrap();
    let since = said.split_off(before);
    said.extend(since.into_iter().filter(|(thread, _)| *thread != current().id()));
    panics
}

/// Those of tests that ran out of time and passed alone are among them.
pub fn tell() {
    eprintln!("\nwhat the tests said that did not pass:");
    SAID.lock().unwrap().iter().for_each(|(_, said)| eprintln!("- {said}"));
}

/// Beginning and end.
fn shortened(said: &str) -> String {
    const PART: usize = 600;
    let said: Vec<char> = said.split_whitespace().collect::<Vec<_>>().join(" ").chars().collect();
    let text = |part: &[char]| part.iter().collect::<String>();
    match said.len() {
        0..=1200 => text(&said),
        length => format!("{} […] {}", text(&said[..PART]), text(&said[length - PART..])),
    }
}
