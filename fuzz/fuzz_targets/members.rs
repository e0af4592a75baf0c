#![no_main]

#[path = "../../tests/fuzz/members.rs"]
mod members;

libfuzzer_sys::fuzz_target!(|input: &[u8]| members::check(input));
