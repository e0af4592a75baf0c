//! No answer from a broker may make the built-in sender panic or exhaust its memory.

use outbox_tailer::internal::read_kafka_answer;

pub fn check(frame: &[u8]) {
    let is_valid = read_kafka_answer(frame) > 0;
    assert!(
        !is_valid || frame.starts_with(&[0; 4]),
        "the answer to another request is accepted"
    );
}

#[derive(Clone, Copy)]
enum Field {
    False,
    I16(i16),
    I32(i32),
    I64(i64),
    Text(&'static str),
    /// The length of an array, or of a string of bytes.
    Count(u8),
    /// The end of a structure, where flexible versions have tagged fields (KIP-482).
    End,
}

fn encode(fields: &[Field], is_flexible: bool) -> Vec<u8> {
    let header = [Field::I32(0), Field::End];
    let fields = header.iter().chain(fields).chain(&[Field::End]);
    Vec::from_iter(fields.flat_map(|field| match (*field, is_flexible) {
        (Field::False, _) => vec![0],
        (Field::I16(number), _) => number.to_be_bytes().to_vec(),
        (Field::I32(number), _) => number.to_be_bytes().to_vec(),
        (Field::I64(number), _) => number.to_be_bytes().to_vec(),
        (Field::Text(text), false) => [&[0, text.len() as u8], text.as_bytes()].concat(),
        (Field::Text(text), true) => [&[text.len() as u8 + 1], text.as_bytes()].concat(),
        (Field::Count(count), false) => vec![0, 0, 0, count],
        (Field::Count(count), true) => vec![count + 1],
        (Field::End, false) => Vec::new(),
        (Field::End, true) => vec![1, 99, 1, 0], // one unknown field of one byte
    }))
}

/// Returns an answer to each request, in the versions on both sides of the flexible encoding.
#[allow(dead_code)] // the fuzzer reads the seeds from files
pub fn seeds() -> Vec<Vec<u8>> {
    use Field::{Count, End, I16, I32, I64, Text};
    let (throttle, no_error) = (I32(0), I16(0));
    let partition = [Count(1), Text("t"), Count(1), I32(0), no_error];
    let broker = [I32(1), Text("localhost"), I32(9092)];
    let produce = [
        &partition[..],
        &[I64(7), I64(-1), I64(0)],
        &[Count(1), I32(0), Text("record"), End],
        &[Text("batch"), End, End, throttle],
    ];
    let metadata = [
        &[throttle, Count(1)][..],
        &broker,
        &[Text("rack"), End, Text("cluster"), I32(1)],
        &[Count(1), no_error, Text("t"), Field::False],
        &[Count(1), no_error, I32(0), I32(1), I32(5)],
        &[Count(1), I32(1), Count(1), I32(1), Count(0), End],
        &[I32(0), End, I32(0)],
    ];
    let flexible = [
        produce.concat(),
        metadata.concat(),
        [&[throttle][..], &partition, &[End, End]].concat(), // AddPartitionsToTxn
        [[throttle, no_error, Text("")], broker].concat(),   // FindCoordinator
        vec![throttle, no_error, I64(1000), I16(3)],         // InitProducerId
        vec![throttle, no_error],                            // EndTxn
        vec![no_error, Text(""), Count(2), I16(1), I64(60_000)], // SaslAuthenticate
    ];
    let others = [
        vec![no_error, Count(1), Text("PLAIN")], // SaslHandshake
        vec![no_error, Count(1), I16(0), I16(3), I16(11)], // ApiVersions
    ];
    let old = flexible.iter().chain(&others).map(|it| encode(it, false));
    old.chain(flexible.iter().map(|it| encode(it, true)))
        .collect()
}

/// Almost anything begins like an answer to EndTxn, so a seed counts only if its last byte is needed.
#[test]
fn every_seed_is_a_valid_answer() {
    for seed in seeds() {
        let cut = &seed[..seed.len() - 1];
        assert!(
            read_kafka_answer(&seed) > read_kafka_answer(cut),
            "{seed:?}"
        );
    }
}

#[test]
fn a_truncated_or_damaged_answer_causes_no_panic() {
    for seed in seeds() {
        for at in 0..seed.len() {
            check(&seed[..at]);
            for damage in [&[0][..], &[0x7f], &[0x80], &[0xff; 5]] {
                check(&[&seed[..at], damage, &seed[at + 1..]].concat());
            }
        }
    }
}
