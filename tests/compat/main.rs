//! What was released goes on working: programs written against that release, its configuration and its command
//! lines. What it has stored, and what its watchers ask for, needs servers: `tests/it/compat.rs`.
//!
//! `released/` holds the release's own files and is never edited; see the README beside this file.

#![allow(deprecated, reason = "the released code uses the released entry points")]
#![allow(clippy::duplicate_mod)] // each bench brings its own

// The release's `tests/core`, which names its modules from the root.
#[path = "released/tests/core/golden.rs"]
mod golden;
#[path = "released/tests/core/histories.rs"]
mod histories;
#[path = "released/tests/core/line.rs"]
mod line;
#[path = "released/tests/core/wire.rs"]
mod wire;

// Its benches must build; what they measure runs below.
#[allow(dead_code)]
#[path = "released/benches/core.rs"]
mod bench_core;
#[allow(dead_code)]
#[path = "released/benches/instructions.rs"]
mod bench_instructions;
#[path = "released/benches/stages/mod.rs"]
mod stages;

#[cfg(feature = "worker")]
mod command_lines;
#[cfg(feature = "worker")]
mod configuration;
#[cfg(feature = "worker")]
mod released;
#[cfg(feature = "worker")]
mod witness;

#[test]
fn each_stage_of_the_released_benches_runs() {
    for (_, stage) in stages::STAGES {
        let mut rounds = 0;
        stage(&mut |round| {
            round();
            rounds += 1;
        });
        assert_eq!(rounds, 1);
    }
}
