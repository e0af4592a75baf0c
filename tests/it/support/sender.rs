//! Chooses `kafka.sender` for the workers and commands that a thread starts.

use std::cell::Cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    /// Only the commands that create a stream get the setting, so that they store no choice.
    Librdkafka,
    Builtin,
    /// The program's own choice.
    Unset,
}

thread_local! {
    static CURRENT: Cell<Sender> = const { Cell::new(Sender::Librdkafka) };
}

impl Sender {
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Runs `scenario` with this sender. The threads of `run_parallel` inherit it; others do not.
    pub fn run<T>(self, scenario: impl FnOnce() -> T) -> T {
        let previous = CURRENT.replace(self);
        let _reset = super::Defer(|| CURRENT.set(previous));
        scenario()
    }
}

pub fn is_builtin() -> bool {
    Sender::current() == Sender::Builtin
}
