//! Encodes random values of random schemas, and reads them with `apache-avro`'s decoder.

use std::collections::HashMap;
use std::time::Duration;

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::types::Value;
use apache_avro::{BigDecimal, Decimal, Schema, Uuid};
use fastrand::Rng;
use serde_json::json;

use super::compile;

/// A value as JSON text, and as the decoder must return it.
type Sample = (String, Value);

/// A schema, and a function that creates its values.
struct Shape {
    schema: serde_json::Value,
    sample: Box<dyn Fn(&mut Rng) -> Sample>,
}

fn shape(schema: serde_json::Value, sample: impl Fn(&mut Rng) -> Sample + 'static) -> Shape {
    let sample = Box::new(sample);
    Shape { schema, sample }
}

fn name(rng: &mut Rng) -> String {
    let letters = (0..rng.usize(6..12)).map(|_| rng.uppercase());
    letters.collect()
}

/// Returns a length that usually fits in one byte of Avro's encoding, and sometimes does not.
fn length(rng: &mut Rng, usual: usize) -> usize {
    match rng.u8(..30) {
        0 => rng.usize(30..70),
        _ => rng.usize(..usual),
    }
}

/// Returns a string, and its JSON with random escapes.
fn text(rng: &mut Rng) -> (String, String) {
    let (mut text, mut json) = (String::new(), String::new());
    for _ in 0..length(rng, 20) * rng.usize(1..3) {
        let character = match rng.u8(..20) {
            0 => rng.char(..),
            1 => rng.char(..'\u{80}'),
            _ => rng.alphanumeric(),
        };
        text.push(character);
        if rng.u8(..20) == 0 {
            let units = character.encode_utf16(&mut [0; 2]).to_vec();
            json.extend(units.iter().map(|unit| format!("\\u{unit:04X}")));
        } else {
            let quoted = json!(character).to_string();
            json += &quoted[1..quoted.len() - 1];
        }
    }
    (text, format!("\"{json}\""))
}

fn integer(rng: &mut Rng) -> i64 {
    rng.i64(..) >> rng.u8(..64)
}

fn number(rng: &mut Rng) -> Shape {
    match rng.u8(..5) {
        0 => shape(json!("int"), |rng| {
            let value = integer(rng) as i32;
            (format!("{value:e}"), Value::Int(value))
        }),
        1 => shape(json!("long"), |rng| {
            let value = integer(rng);
            (value.to_string(), Value::Long(value))
        }),
        2 => shape(json!("float"), |rng| {
            let value = f32::from_bits(rng.u32(..) & !(1 << 23));
            (format!("{value:e}"), Value::Float(value))
        }),
        3 => shape(json!("double"), |rng| {
            let value = f64::from_bits(rng.u64(..) & !(1 << 52));
            (value.to_string(), Value::Double(value))
        }),
        _ => decimal(rng),
    }
}

fn decimal(rng: &mut Rng) -> Shape {
    let precision = rng.usize(1..100);
    let scale = rng.usize(..=precision) as i64;
    let mut schema = match rng.u8(..3) {
        0 => json!({ "type": "fixed", "name": name(rng), "size": precision / 2 + 1 }),
        _ => json!({ "type": "bytes" }),
    };
    let is_big = schema["type"] == "bytes" && rng.bool();
    schema["logicalType"] = json!(if is_big { "big-decimal" } else { "decimal" });
    (schema["precision"], schema["scale"]) = (json!(precision), json!(scale));
    shape(schema, move |rng| {
        let sign = if rng.bool() { "-" } else { "" };
        let digits = String::from_iter((0..rng.usize(1..=precision)).map(|_| rng.digit(10)));
        let value: BigDecimal = format!("{sign}{digits}e-{scale}").parse().unwrap();
        let json = match rng.u8(..3) {
            0 => value.to_plain_string(),
            1 => value.normalized().to_plain_string(),
            _ => value.to_scientific_notation(),
        };
        if is_big {
            return (json, Value::BigDecimal(value));
        }
        let (unscaled, _) = value.with_scale(scale).into_bigint_and_exponent();
        let decimal = Decimal::new(unscaled.to_signed_bytes_be()).unwrap();
        (json, Value::Decimal(decimal))
    })
}

fn string(rng: &mut Rng) -> Shape {
    let logical = |base: &str, name: &str| json!({ "type": base, "logicalType": name });
    // Returns a time before the year 10000, in microseconds and in RFC 3339.
    let instant = |rng: &mut Rng| {
        let micros = rng.u64(..253_402_300_800_000_000);
        let time = time::UtcDateTime::UNIX_EPOCH + Duration::from_micros(micros);
        let (date, (hour, minute, second, fraction)) = (time.date(), time.as_hms_micro());
        let text = format!("{date}T{hour:02}:{minute:02}:{second:02}.{fraction:06}Z");
        (micros as i64, text)
    };
    let uuid = |rng: &mut Rng| {
        let uuid = Uuid::from_u128(rng.u128(..));
        (format!("\"{uuid}\""), Value::Uuid(uuid))
    };
    match rng.u8(..12) {
        0 => shape(json!("bytes"), |rng| {
            let bytes = Vec::from_iter((0..length(rng, 9)).map(|_| rng.u8(..)));
            let base64 = openssl::base64::encode_block(&bytes);
            (format!("\"{base64}\""), Value::Bytes(bytes))
        }),
        1 => shape(
            json!({ "type": "fixed", "name": name(rng), "size": 2 }),
            |rng| {
                let value = rng.u16(..);
                (
                    format!(r#""\\x{value:04x}""#),
                    Value::Fixed(2, value.to_be_bytes().into()),
                )
            },
        ),
        2 => {
            let symbols = Vec::from_iter((0..=length(rng, 5)).map(|_| name(rng)));
            let schema = json!({ "type": "enum", "name": name(rng), "symbols": symbols });
            shape(schema, move |rng| {
                let at = rng.usize(..symbols.len());
                (
                    format!("\"{}\"", symbols[at]),
                    Value::Enum(at as u32, symbols[at].clone()),
                )
            })
        }
        3 => shape(logical("string", "uuid"), uuid),
        4 => shape(
            json!({ "type": "fixed", "name": name(rng), "size": 16, "logicalType": "uuid" }),
            uuid,
        ),
        5 => shape(logical("long", "timestamp-millis"), move |rng| {
            let (micros, text) = instant(rng);
            (format!("\"{text}\""), Value::TimestampMillis(micros / 1000))
        }),
        6 => shape(logical("long", "local-timestamp-micros"), move |rng| {
            let (micros, text) = instant(rng);
            (
                format!("\"{}\"", &text[..26]),
                Value::LocalTimestampMicros(micros),
            )
        }),
        7 => shape(logical("int", "date"), move |rng| {
            let (micros, text) = instant(rng);
            (
                format!("\"{}\"", &text[..10]),
                Value::Date((micros / 86_400_000_000) as i32),
            )
        }),
        8 => shape(logical("long", "time-micros"), move |rng| {
            let (micros, text) = instant(rng);
            (
                format!("\"{}\"", &text[11..26]),
                Value::TimeMicros(micros % 86_400_000_000),
            )
        }),
        _ => shape(json!("string"), |rng| {
            let (text, json) = text(rng);
            (json, Value::String(text))
        }),
    }
}

fn array(items: Shape) -> Shape {
    shape(
        json!({ "type": "array", "items": items.schema }),
        move |rng| {
            let samples = (0..length(rng, 3)).map(|_| (items.sample)(rng));
            let (json, values): (Vec<_>, Vec<_>) = samples.unzip();
            (format!("[ {}\n]", json.join(",")), Value::Array(values))
        },
    )
}

fn map(values: Shape) -> Shape {
    shape(
        json!({ "type": "map", "values": values.schema }),
        move |rng| {
            let (mut members, mut entries) = (Vec::new(), HashMap::new());
            for _ in 0..length(rng, 3) {
                let ((key, key_json), (json, value)) = (text(rng), (values.sample)(rng));
                entries.entry(key).or_insert_with(|| {
                    members.push(format!("{key_json} :{json}"));
                    value
                });
            }
            (format!("{{{}}}", members.join("\t,")), Value::Map(entries))
        },
    )
}

/// Returns a record. Its first field is required, and some of the others have a default.
fn record(rng: &mut Rng, depth: usize) -> Shape {
    let count = 1 + length(rng, 6);
    let depth = if count > 6 { 0 } else { depth };
    let (mut fields, mut definitions) = (Vec::new(), Vec::new());
    for at in 0..count {
        let (name, of) = (name(rng), any(rng, depth));
        let mut definition = json!({ "name": name, "type": of.schema });
        let has_default = at > 0 && (of.schema == "string" || of.schema == "long");
        let default = has_default.then(|| (of.sample)(rng));
        if let Some((json, _)) = &default {
            definition["default"] = serde_json::from_str(json).unwrap();
        }
        definitions.push(definition);
        fields.push((name, of, default));
    }
    let schema = json!({ "type": "record", "name": name(rng), "fields": definitions });
    shape(schema, move |rng| {
        let (mut members, mut values) = (Vec::new(), Vec::new());
        for (name, of, default) in &fields {
            let default = default.clone().filter(|_| rng.bool());
            let is_present = default.is_none();
            let (json, value) = default.unwrap_or_else(|| (of.sample)(rng));
            members.extend(is_present.then(|| format!("\"{name}\": {json}")));
            values.push((name.clone(), value));
        }
        let in_order = rng.usize(..=members.len());
        rng.shuffle(&mut members[in_order..]);
        (format!("{{{}}}", members.join(", ")), Value::Record(values))
    })
}

/// Returns a union in which each value fits only one branch.
fn union(rng: &mut Rng, depth: usize) -> Shape {
    let mut branches = vec![
        shape(json!("null"), |_| ("null".to_owned(), Value::Null)),
        if rng.bool() { number(rng) } else { string(rng) },
        array(any(rng, depth)),
        record(rng, depth),
        record(rng, depth),
    ];
    rng.shuffle(&mut branches);
    branches.truncate(rng.usize(2..=5));
    shape(
        branches.iter().map(|of| of.schema.clone()).collect(),
        move |rng| {
            let at = rng.usize(..branches.len());
            let (json, value) = (branches[at].sample)(rng);
            (json, Value::Union(at as u32, Box::new(value)))
        },
    )
}

fn any(rng: &mut Rng, depth: usize) -> Shape {
    match rng.u8(..if depth == 0 { 5 } else { 10 }) {
        0 => shape(json!("boolean"), |rng| {
            let value = rng.bool();
            (value.to_string(), Value::Boolean(value))
        }),
        1 | 2 => number(rng),
        3 | 4 => string(rng),
        5 => array(any(rng, depth - 1)),
        6 => map(any(rng, depth - 1)),
        7 => union(rng, depth - 1),
        _ => record(rng, depth - 1),
    }
}

#[test]
fn another_implementation_decodes_what_was_encoded() {
    for seed in 0..500 {
        let rng = &mut Rng::with_seed(seed);
        let shape = any(rng, 3);
        let text = shape.schema.to_string();
        let (ours, theirs) = (
            compile(&text, &[]).unwrap(),
            Schema::parse_str(&text).unwrap(),
        );
        let reader = GenericDatumReader::builder(&theirs).build().unwrap();
        for _ in 0..8 {
            let (json, expected) = (shape.sample)(rng);
            let encode = |json: &str| {
                let mut record = Vec::new();
                let result = ours.encode_json(1, json.as_bytes(), &mut record);
                result.unwrap_or_else(|e| panic!("seed {seed}: {e}\n{text}\n{json}"));
                record
            };
            let record = encode(&json);
            let mut plain = Vec::new();
            let prefixed = ours.with_length_prefix();
            prefixed
                .encode_json(1, json.as_bytes(), &mut plain)
                .unwrap();
            assert!(plain.ends_with(&record[5..]), "seed {seed}");
            assert_eq!(plain != record, ours.is_bytes(), "seed {seed}");
            let mut datum = &plain[5..];
            let actual = reader.read_value(&mut datum).ok();
            assert_eq!(actual, Some(expected), "seed {seed}\n{text}\n{json}");
            assert!(datum.is_empty(), "seed {seed}");
            let decoded = ours.decode(&record).unwrap();
            assert_eq!(encode(&decoded), record, "seed {seed}\n{json}\n{decoded}");
        }
    }
}
