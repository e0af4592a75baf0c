//! Checks that programs, configurations and command lines written for the released version still
//! work. Its stored data and its monitoring interfaces need servers, and are tested in
//! `tests/it/compat.rs`.
//!
//! `released/` holds the release's own files and is never edited; see the README beside this file.

#![allow(
    deprecated,
    reason = "the released code uses the released entry points"
)]
#![allow(clippy::duplicate_mod)] // each benchmark includes its own copy of the module

// The release's `tests/core` refers to these modules from the crate root.
#[rustfmt::skip]
#[path = "released/tests/core/golden.rs"]
mod golden;
#[rustfmt::skip]
#[path = "released/tests/core/histories.rs"]
mod histories;
#[rustfmt::skip]
#[path = "released/tests/core/line.rs"]
mod line;
#[rustfmt::skip]
#[path = "released/tests/core/wire.rs"]
mod wire;

// The released benchmarks must build. The test below runs their stages.
#[allow(dead_code)]
#[rustfmt::skip]
#[path = "released/benches/core.rs"]
mod bench_core;
#[allow(dead_code)]
#[rustfmt::skip]
#[path = "released/benches/instructions.rs"]
mod bench_instructions;
#[rustfmt::skip]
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
