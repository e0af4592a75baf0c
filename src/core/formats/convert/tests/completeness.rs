//! Expansion loses no value. This needs no Debezium, which can lose values too.

use fastrand::Rng;
use serde_json::{Value, json};

use super::super::write_key;
use super::{form, payload_column, written};

/// The special values that a format keeps.
#[derive(Clone, Copy)]
struct Keeps {
    nulls: bool,
    empty_arrays: bool,
}

/// Generates payloads in which a name usually has one type, so that most can be expanded.
struct Payloads {
    random: Rng,
    /// The last scalar. Each is unique.
    serial: u32,
}

impl Payloads {
    fn object(&mut self, depth: u32) -> Value {
        let names = ["n", "s", "d", "o", "p", "list", "grid", "tags"];
        let names = &names[..if depth == 0 { 3 } else { names.len() }];
        let members = (0..self.random.usize(..4)).map(|_| {
            let name = names[self.random.usize(..names.len())];
            (name.to_owned(), self.value(name, depth.saturating_sub(1)))
        });
        Value::Object(members.collect())
    }

    fn value(&mut self, name: &str, depth: u32) -> Value {
        self.serial += 1;
        match (self.random.u8(..60), name) {
            (0..3, _) => Value::Null,
            (3, _) => json!([]),
            (4, _) | (_, "n") => json!(self.serial),
            (_, "s") => json!(format!("s{}", self.serial)),
            (_, "d") => json!(f64::from(self.serial) + 0.5),
            (_, "list") => self.array("o", depth),
            (_, "grid") => self.array("list", depth),
            (_, "tags") => self.array("s", depth),
            _ => self.object(depth),
        }
    }

    fn array(&mut self, element: &str, depth: u32) -> Value {
        let count = self.random.usize(1..4);
        (0..count).map(|_| self.value(element, depth)).collect()
    }
}

/// Returns whether each value of `payload` is at the same place in `record`. A number may be reformatted.
fn is_contained(payload: &Value, record: &Value, keeps: Keeps) -> bool {
    match (payload, record) {
        (Value::Object(members), Value::Object(found)) => members.iter().all(|(name, member)| {
            let is_discarded =
                (member.is_null() && !keeps.nulls) || (*member == json!([]) && !keeps.empty_arrays);
            is_discarded || (found.get(name)).is_some_and(|it| is_contained(member, it, keeps))
        }),
        (Value::Array(elements), Value::Array(found)) => {
            let mut pairs = elements.iter().zip(found);
            elements.len() == found.len() && pairs.all(|(one, it)| is_contained(one, it, keeps))
        }
        (Value::Number(number), Value::Number(found)) => number.as_f64() == found.as_f64(),
        _ => payload == record,
    }
}

/// Returns whether Java's text of a struct has each scalar of `payload`.
fn has_scalars(payload: &Value, record: &str) -> bool {
    match payload {
        Value::Object(members) => members.values().all(|it| has_scalars(it, record)),
        Value::Array(elements) => elements.iter().all(|it| has_scalars(it, record)),
        Value::Null => true,
        scalar => record.contains(scalar.to_string().trim_matches('"')),
    }
}

/// Returns whether a record in the format `name` has the whole payload, expanded or as a string.
fn is_complete(payload: &Value, name: &str, record: &str) -> bool {
    if name.starts_with("java") {
        return has_scalars(payload, record);
    }
    let record: Value = serde_json::from_str(record).unwrap();
    let record = record.get("payload").unwrap_or(&record);
    let keeps = Keeps {
        nulls: name.contains("+nulls"),
        empty_arrays: name.contains("+arrays"),
    };
    record.as_str() == Some(&payload.to_string()) || is_contained(payload, record, keeps)
}

fn as_key(name: &str, text: &str) -> String {
    let mut out = Vec::new();
    write_key(
        form(name),
        &payload_column(),
        Some(text.as_bytes()),
        &mut out,
    )
    .unwrap();
    // Java's text of an unexpanded value is the value itself, which is not copied.
    Some(String::from_utf8(out).unwrap())
        .filter(|it| !it.is_empty())
        .unwrap_or(text.to_owned())
}

#[test]
fn every_value_of_a_payload_is_in_its_record() {
    let mut merged = 0;
    for seed in 0..1500 {
        let mut payloads = Payloads {
            random: Rng::with_seed(seed),
            serial: 100_000,
        };
        let payload = json!({ "list": payloads.array("o", 2), "o": payloads.object(2) });
        let text = payload.to_string();
        for keeps in ["", "+nulls", "+arrays", "+arrays+nulls"] {
            for converter in ["json", "schema", "java"] {
                let name = &format!("{converter}{keeps}");
                let record = written(form(name), &payload_column(), Some(&text));
                let record = record.unwrap().unwrap();
                assert!(
                    is_complete(&payload, name, &record),
                    "seed {seed}, {name}: {text} became {record}"
                );
                // A key has the bytes of earlier releases. Java's text does not show a lost empty object.
                let released = as_key(name, &text);
                if converter != "java" && is_complete(&payload, name, &released) {
                    assert_eq!(record, released, "seed {seed}, {name}: {text}");
                }
                merged +=
                    usize::from(name == "json" && record != released && record.starts_with('{'));
            }
        }
    }
    assert!(merged > 100, "only {merged} payloads needed a merge");
}

#[test]
fn only_a_dropped_value_changes_the_bytes_of_earlier_releases() {
    for (name, payload, key, value) in [
        (
            "json",
            r#"{"a":[{"o":{"x":1}},{"o":{"y":2}}]}"#,
            r#"{"a":[{"o":{"x":1}},{"o":{"x":null}}]}"#,
            Some(r#"{"a":[{"o":{"x":1,"y":null}},{"o":{"x":null,"y":2}}]}"#),
        ),
        (
            "json+nulls",
            r#"{"a":[[{"x":1}],[{"y":null}]]}"#,
            r#"{"a":[[{"x":1}],[{"x":null}]]}"#,
            Some(r#"{"a":[[{"x":1,"y":null}],[{"x":null,"y":null}]]}"#),
        ),
        (
            "java+nulls",
            r#"{"a":[{"o":{"y":1,"z":null}},{"o":{"w":null,"x":2,"y":3}}]}"#,
            "Struct{a=[Struct{o=Struct{y=1}}, Struct{o=Struct{x=2,y=3}}]}",
            None,
        ),
        // The null keeps it a string, which has every value.
        (
            "java",
            r#"{"a":[{"o":{"x":1}},null,{"o":{"y":2}}]}"#,
            r#"{"a":[{"o":{"x":1}},null,{"o":{"y":2}}]}"#,
            None,
        ),
    ] {
        assert_eq!(as_key(name, payload), key);
        let record = written(form(name), &payload_column(), Some(payload));
        assert_eq!(record.unwrap().unwrap(), value.unwrap_or(key));
    }
}
