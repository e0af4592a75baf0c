#![no_main]

#[path = "../../tests/fuzz/answers.rs"]
mod answers;

libfuzzer_sys::fuzz_target!(|input: &[u8]| answers::check(input));
