//! Recognizes the differences from Debezium that `docs/configuration.md` lists for expanded payloads.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::bytes::Regex;
use serde_json::Value;

/// The end of the schema of an array whose objects are required.
static REQUIRED_OBJECTS: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"\],"optional":false((?:,"name":"(?:[^"\\]|\\.)*")?\},"optional":true)"#).unwrap()
});

/// Returns the listed difference that explains two values of one payload. `is_java` says that
/// StringConverter wrote them.
pub fn excuse(payload: &str, their: &[u8], our: &[u8], is_java: bool) -> Option<&'static str> {
    if our == br#"{"schema":null,"payload":"[]"}"# && their.ends_with(br#"},"payload":"[]"}"#) {
        return Some("the schema of an empty array");
    }
    let mut arrays = Arrays::default();
    arrays.inspect(&[&serde_json::from_str(payload).ok()?], 0);
    if is_expanded(their, is_java) != is_expanded(our, is_java) {
        return arrays.have_gap.then_some("a string in place of an object");
    }
    let our = REQUIRED_OBJECTS.replace_all(our, &br#"],"optional":true$1"#[..]);
    if their == &*our {
        return Some("required objects in a schema");
    }
    let is_reordered = arrays.have_nested_objects
        && sorted(their) == sorted(&our)
        && (is_java || content(their) == content(&our));
    is_reordered.then_some("the order of nested members")
}

/// What the arrays of a payload contain.
#[derive(Default)]
struct Arrays {
    /// Whether one element has a null or an empty array where another has something else. A null
    /// among scalars in a plain array does not count.
    have_gap: bool,
    /// Whether several elements have an object at the same place inside.
    have_nested_objects: bool,
}

impl Arrays {
    /// Inspects the values that share a schema, `depth` levels below the outermost array.
    fn inspect(&mut self, values: &[&Value], depth: usize) {
        let is_blank = |it: &&Value| it.is_null() || it.as_array().is_some_and(Vec::is_empty);
        let objects = Vec::from_iter(values.iter().filter_map(|it| it.as_object()));
        let arrays = Vec::from_iter(values.iter().filter_map(|it| it.as_array()));
        let is_nested = depth > 1 || !objects.is_empty() || !arrays.is_empty();
        let differ = values.iter().any(|it| *it != values[0]);
        self.have_gap |= is_nested && differ && values.iter().any(is_blank);
        self.have_nested_objects |= depth > 1 && objects.len() > 1;

        let mut members = BTreeMap::<_, Vec<_>>::new();
        for (name, member) in objects.into_iter().flatten() {
            members.entry(name).or_default().push(member);
        }
        for same_name in members.values() {
            self.inspect(same_name, if depth == 0 { 0 } else { depth + 1 });
        }
        if !arrays.is_empty() {
            self.inspect(&Vec::from_iter(arrays.into_iter().flatten()), depth + 1);
        }
    }
}

fn is_expanded(value: &[u8], is_java: bool) -> bool {
    if is_java {
        let payload = value.strip_prefix(b"Struct{payload=").unwrap_or(value);
        return payload.starts_with(b"Struct{");
    }
    let content = content(value);
    content.get("payload").unwrap_or(&content).is_object()
}

/// Parses a JSON value, and removes its schema.
fn content(value: &[u8]) -> Value {
    let value: Value = serde_json::from_slice(value).unwrap_or_default();
    match value.get("schema") {
        Some(_) => value["payload"].clone(),
        None => value,
    }
}

fn sorted(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes.sort_unstable();
    bytes
}
