//! Fuzzes the Avro encoder, its decoder and the compilation of schemas. The encoder must agree with
//! serde_json on what is JSON, and its records must decode.
//!
//! The input is a value for a schema with every type. If it contains a zero byte, the part before
//! that is also tried as a schema, and the rest as its value.

use std::sync::LazyLock;

use outbox_tailer::core::avro::AvroSchema;
use outbox_tailer::internal::compile_avro;

const SCHEMA: &str = r#"{"type": "record", "name": "R", "namespace": "n", "fields": [
    {"name": "s", "type": "string", "default": "x", "aliases": ["t"]},
    {"name": "n", "type": ["null", "boolean", "int", "long", "double", "bytes"]},
    {"name": "f", "type": "float", "default": 1},
    {"name": "e", "type": {"type": "enum", "name": "E", "symbols": ["A", "BB"]}, "default": "A"},
    {"name": "d", "type": ["null", {"type": "bytes", "logicalType": "decimal", "precision": 50, "scale": 3}]},
    {"name": "b", "type": ["null", {"type": "bytes", "logicalType": "big-decimal"}]},
    {"name": "u", "type": ["null", {"type": "fixed", "name": "U", "size": 16, "logicalType": "uuid"}]},
    {"name": "day", "type": {"type": "int", "logicalType": "date"}, "default": 0},
    {"name": "time", "type": {"type": "long", "logicalType": "time-micros"}, "default": 0},
    {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}, "default": 0},
    {"name": "ns", "type": {"type": "long", "logicalType": "local-timestamp-nanos"}, "default": 0},
    {"name": "m", "type": ["null", {"type": "map", "values": "long"}]},
    {"name": "a", "default": [], "type": {"type": "array", "items": ["R",
        {"type": "record", "name": "P", "fields": [{"name": "r", "type": "R"}, {"name": "z", "type": "int"}]},
        {"type": "record", "name": "Q", "fields": [{"name": "r", "type": "R"}, {"name": "z", "type": "string"}]}]}}
]}"#;

static EVERY_TYPE: LazyLock<AvroSchema> = LazyLock::new(|| compile_avro(SCHEMA, &[]).unwrap());

pub fn check(input: &[u8]) {
    if let Some((record, decoded)) = encode(&EVERY_TYPE, input) {
        let again = encode(&EVERY_TYPE, decoded.as_bytes());
        assert_eq!(again.map(|(record, _)| record), Some(record), "{decoded}");
    }
    let mut parts = input.splitn(2, |byte| *byte == 0);
    if let (Some(schema), Some(value)) = (parts.next(), parts.next())
        && let Ok(schema) = compile_avro(&String::from_utf8_lossy(schema), &[])
    {
        encode(&schema, value);
        let _ = schema.encode_text(1, value, true, &mut Vec::new());
        let _ = schema.encode_bytes(1, value, true, &mut Vec::new());
    }
}

/// Returns the record for `input` and its decoding, unless one of them fails as it may.
fn encode(schema: &AvroSchema, input: &[u8]) -> Option<(Vec<u8>, String)> {
    let _ = schema.decode(&[&[0; 5], input].concat());
    // serde_json stops at a number that does not fit in a double, which a decimal can hold.
    let is_json = match serde_json::from_slice::<serde_json::Value>(input) {
        Err(e) if e.to_string().starts_with("number out of range") => None,
        parsed => Some(parsed.is_ok()),
    };
    let mut record = Vec::new();
    if let Err(error) = schema.encode_json(1, input, &mut record) {
        assert!(error.starts_with('$'));
        assert!(!error.contains(char::is_control), "{error}");
        let offset = error.rsplit_once(": invalid JSON at byte ");
        let blames_syntax = offset.is_some_and(|(_, offset)| offset.parse::<usize>().is_ok());
        assert!(!(blames_syntax && is_json == Some(true)), "{error}");
        return None;
    }
    assert_ne!(is_json, Some(false));
    match schema.decode(&record) {
        Ok(decoded) => Some((record, decoded)),
        // Defaults add nesting and size. A fuzzed schema's default can be an invalid `big-decimal`.
        Err(error) => {
            let is_limit = error.contains("exceeds the limit");
            assert!(is_limit || *schema != *EVERY_TYPE, "{error}");
            None
        }
    }
}

/// Returns values that fit the schema, and one input that includes a schema.
pub fn seeds() -> Vec<Vec<u8>> {
    let values = [
        r#"{"t": "a\n\u00e4\ud83d\ude00", "n": "AAE=", "f": -1.5e3, "e": "BB", "m": {"b": 1, "a": 2.0}}"#,
        r#"{"d": -1234567890123456789012345678901.250, "b": "1.50e-7", "n": 9007199254740993}"#,
        r#"{"u": "0a0b0c0d-0000-4000-8000-000000000001", "day": "2024-02-29", "time": "08:30:00.5"}"#,
        r#"{"at": "2026-03-01 10:00:00.123456+01:30", "ns": "1999-12-31T23:59:59.123456789", "n": "\\x00ff"}"#,
        r#"{"a": [{"n": true}, {"r": {"a": [{"r": {}, "z": ""}]}, "z": "q"}, {"n.P": {"z": 1, "r": {}}}]}"#,
    ];
    let mut seeds = Vec::from_iter(values.map(|value| value.as_bytes().to_vec()));
    assert!(seeds.iter().all(|seed| encode(&EVERY_TYPE, seed).is_some()));
    seeds.push(format!("{SCHEMA}\0{}", values[4]).into_bytes());
    seeds
}
