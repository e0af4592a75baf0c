#![no_main]

#[path = "../../tests/fuzz/avro.rs"]
mod avro;

libfuzzer_sys::fuzz_target!(|input: &[u8]| avro::check(input));
