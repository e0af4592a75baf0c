//! Finds and counts the differences between two records of the same row.

use std::collections::BTreeMap;

use serde_json::Value;

use super::json_members::MemberChanges;
use super::pairing::Predecessor;
use crate::core::{Outbox, avro::schema_id, canonical_json::canonical, convert::Format};
use crate::core::{plural::counted, quote};
use crate::outbox::records::is_trace_header;
use crate::predecessor::excerpts::{BeforeAndAfter, excerpts, header_name};
use crate::predecessor::sampling::sample::{BuildError, BuiltRecord, ComparedRecord};

/// A kind of difference. The most serious comes first. `compare --json` prints its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum DifferenceKind {
    Unpublishable,
    Topic,
    KeySchema,
    Key,
    Partition,
    ValueSchema,
    Value,
    JsonNotation,
    Timestamp,
    RemovedHeader(String),
    ChangedHeader(String),
    /// The worker would write a header with a null value, on which many consumers fail.
    NullHeader(String),
    AddedHeader(String),
    HeaderOrder,
    JsonLayout,
    /// The order of an expanded payload's fields, which Debezium itself changes at each start.
    ExpandedOrder,
}

/// The records that have one kind of difference, with the first as an example.
pub(crate) struct Occurrences {
    pub records: usize,
    /// Names the example's event and topic.
    pub event: String,
    pub example: BeforeAndAfter,
    /// The JSON members that differ in any of the records.
    pub members: MemberChanges,
}

impl DifferenceKind {
    /// Returns whether a consumer that parses JSON, and finds headers by name, cannot notice it.
    pub(crate) fn is_minor(&self) -> bool {
        use DifferenceKind::*;
        matches!(
            self,
            AddedHeader(_) | HeaderOrder | JsonLayout | ExpandedOrder
        )
    }

    /// Returns whether its example has excerpts of a key, a value or a header's value.
    pub(crate) fn has_excerpts(&self) -> bool {
        use DifferenceKind::*;
        !matches!(
            self,
            Unpublishable | Topic | KeySchema | Partition | ValueSchema | Timestamp
        )
    }

    /// Names the part of a record that differs.
    pub(crate) fn part(&self) -> String {
        use DifferenceKind::*;
        match self {
            Unpublishable => "the row",
            Topic => "the topic",
            KeySchema => "the key's schema",
            Key => "the key",
            Partition => "the partition",
            ValueSchema => "the value's schema",
            Value | JsonNotation | JsonLayout | ExpandedOrder => "the value",
            Timestamp => "the timestamp",
            HeaderOrder => "the order of the headers",
            RemovedHeader(name) | ChangedHeader(name) | NullHeader(name) | AddedHeader(name) => {
                return format!("header {}", header_name(name));
            }
        }
        .to_owned()
    }

    pub(crate) fn describe(&self, records: usize) -> String {
        use DifferenceKind::*;
        let change = match self {
            Unpublishable => "cannot be published by the worker",
            KeySchema => "differs, which key_schema_version selects",
            ValueSchema => "differs, which payload_schema_version selects",
            JsonNotation => "has another notation for JSON numbers or strings",
            RemovedHeader(_) => "disappears",
            NullHeader(_) => "is added with a null value, which null_headers can prevent",
            AddedHeader(_) => "is added",
            JsonLayout | ExpandedOrder => "differs only in JSON spacing, escapes or member order",
            Topic | Key | Partition | Value | Timestamp | ChangedHeader(_) | HeaderOrder => {
                "differs"
            }
        };
        format!("{} {change} ({})", self.part(), counted(records, "record"))
    }
}

/// Returns every difference between the predecessor's record and the worker's.
pub(crate) fn between(
    theirs: &ComparedRecord,
    ours: &BuiltRecord,
    outbox: &Outbox,
    predecessor: Predecessor,
) -> BTreeMap<DifferenceKind, BeforeAndAfter> {
    use DifferenceKind::*;
    let unpublishable = |why: &str| {
        let after = format!("none, because {}", quote::text(why));
        [(Unpublishable, ["a record".to_owned(), after])].into()
    };
    let ours = match ours {
        Ok(ours) => ours,
        Err(BuildError::Unpublishable(why)) => return unpublishable(why),
        Err(BuildError::NeedsSchema(name)) => return unpublishable(&format!("it needs {name}")),
    };
    let (both, is_debezium) = ([theirs, ours], predecessor == Predecessor::Debezium);
    let mut found = in_headers(both, outbox, !is_debezium);
    // A record without a key can go to any partition, unless a column chooses it.
    let has_partition = theirs.key.is_some() || (outbox.partition.is_some() && !is_debezium);
    if theirs.topic != ours.topic {
        found.insert(Topic, both.map(|record| record.topic.clone()));
    } else if theirs.partition != ours.partition && has_partition {
        found.insert(Partition, both.map(|record| record.partition.to_string()));
    }
    let keys = both.map(|record| record.key.as_deref());
    if let Some(ids) = outbox.key_schema.as_ref().and(other_schemas(keys)) {
        found.insert(KeySchema, ids);
    } else if theirs.key != ours.key {
        found.insert(Key, excerpts(keys));
    }
    let values = both.map(|record| record.value.as_deref());
    if let Some(ids) = outbox.payload_schema.as_ref().and(other_schemas(values)) {
        found.insert(ValueSchema, ids);
    } else if theirs.value != ours.value {
        let is_expanded = is_debezium && matches!(outbox.payload_form, Format::Expanded { .. });
        let texts = values.map(Option::unwrap_or_default);
        found.insert(in_values(texts, is_expanded), excerpts(values));
    }
    let has_own_time = is_debezium || !theirs.has_append_time;
    if has_own_time && ours.timestamp_ms.is_some() && theirs.timestamp_ms != ours.timestamp_ms {
        let time = |record: &ComparedRecord| record.timestamp_ms.unwrap_or(-1).to_string();
        found.insert(Timestamp, both.map(time));
    }
    found
}

/// Compares the headers. Of a trace header, only the presence counts, because tracers rewrite it.
fn in_headers(
    both: [&ComparedRecord; 2],
    outbox: &Outbox,
    with_nulls: bool,
) -> BTreeMap<DifferenceKind, BeforeAndAfter> {
    let is_traced = |name: &str| is_trace_header(name, std::slice::from_ref(&outbox.id_header));
    let headers = both.map(|record| {
        let all = record.headers.iter();
        Vec::from_iter(all.filter(|(_, value)| with_nulls || value.is_some()))
    });
    let mut by_name = BTreeMap::<_, [Vec<Option<&[u8]>>; 2]>::new();
    for (side, headers) in headers.iter().enumerate() {
        for (name, value) in headers {
            by_name.entry(name).or_default()[side].push(value.as_deref());
        }
    }
    let mut found = BTreeMap::new();
    for (name, values) in by_name {
        let kind = match &values {
            [_, ours] if ours.is_empty() => DifferenceKind::RemovedHeader,
            [theirs, ours] if theirs.is_empty() && ours.contains(&None) => {
                DifferenceKind::NullHeader
            }
            [theirs, _] if theirs.is_empty() => DifferenceKind::AddedHeader,
            [theirs, ours] if theirs != ours && !is_traced(name) => DifferenceKind::ChangedHeader,
            _ => continue,
        };
        let joined = values.map(|all| {
            let all = Vec::from_iter(all.into_iter().map(|value| value.unwrap_or(b"(null)")));
            (!all.is_empty()).then(|| all.join(&b", "[..]))
        });
        found.insert(
            kind(name.clone()),
            excerpts(joined.each_ref().map(Option::as_deref)),
        );
    }
    let names = headers.map(|headers| {
        let names = headers.into_iter().map(|(name, _)| &**name);
        Vec::from_iter(names.filter(|name| !is_traced(name))).join(", ")
    });
    if found.is_empty() && names[0] != names[1] {
        let names = names.each_ref().map(|names| Some(names.as_bytes()));
        found.insert(DifferenceKind::HeaderOrder, excerpts(names));
    }
    found
}

/// Classifies two values whose bytes differ.
fn in_values([theirs, ours]: [&[u8]; 2], is_expanded: bool) -> DifferenceKind {
    let document = |text| {
        let mut value: Value = serde_json::from_slice(text).ok()?;
        if let Some(schema) = value.get_mut("schema").filter(|_| is_expanded) {
            sort_fields(schema);
        }
        Some(value)
    };
    let is_same_document = document(theirs).is_some_and(|theirs| Some(theirs) == document(ours));
    // A parser reads 1.50 as 1.5, so the characters are compared too.
    let has_same = |characters: fn(&[u8]) -> Vec<u8>| {
        let counts = |text| {
            let mut counts = [0_usize; 256];
            let visible = characters(text).into_iter();
            for byte in visible.filter(|byte| !byte.is_ascii_whitespace()) {
                counts[usize::from(byte)] += 1;
            }
            counts
        };
        is_same_document && counts(theirs) == counts(ours)
    };
    if is_expanded && has_same(<[u8]>::to_vec) {
        DifferenceKind::ExpandedOrder
    } else if canonical(theirs).is_none_or(|theirs| Some(theirs) != canonical(ours)) {
        DifferenceKind::Value
    } else if has_same(outside_of_strings) {
        DifferenceKind::JsonLayout
    } else {
        DifferenceKind::JsonNotation
    }
}

/// Returns a JSON text without its strings.
fn outside_of_strings(json: &[u8]) -> Vec<u8> {
    let (mut outside, mut is_inside, mut bytes) = (Vec::new(), false, json.iter());
    while let Some(&byte) = bytes.next() {
        match byte {
            b'"' => is_inside = !is_inside,
            b'\\' => _ = bytes.next(),
            _ if !is_inside => outside.push(byte),
            _ => {}
        }
    }
    outside
}

/// Sorts the lists of fields in a Kafka Connect schema.
fn sort_fields(schema: &mut Value) {
    match schema {
        Value::Array(all) => {
            all.iter_mut().for_each(sort_fields);
            all.sort_by_cached_key(|field| field["field"].to_string());
        }
        Value::Object(members) => members.values_mut().for_each(sort_fields),
        _ => {}
    }
}

/// Returns the schema ids of two Avro values, if they differ.
fn other_schemas([theirs, ours]: [Option<&[u8]>; 2]) -> Option<BeforeAndAfter> {
    let ids = [schema_id(theirs?)?, schema_id(ours?)?];
    (ids[0] != ids[1]).then(|| ids.map(|id| format!("schema id {id}")))
}

#[cfg(test)]
mod tests {
    use super::DifferenceKind::{ExpandedOrder, JsonLayout, JsonNotation, Value};
    use super::in_values;

    #[test]
    fn only_spacing_escapes_and_member_order_are_layout() {
        for (theirs, ours, expected) in [
            (r#"{"b":[1],"a":2}"#, r#"{"a": 2, "b": [1]}"#, JsonLayout),
            (r#"{"\u00e9":"\/\""}"#, r#"{"é": "/\u0022"}"#, JsonLayout),
            (r#"["\u00e9",1.50]"#, r#"["é",1.5]"#, JsonNotation),
            (r#"{"a":10.0}"#, r#"{"a": 10}"#, JsonNotation),
            (r#"{"a":"[1,2]"}"#, r#"{"a":"[1, 2]"}"#, JsonNotation),
            ("[1,2]", "[2,1]", Value),
            (r#""a b""#, r#""ab""#, Value),
            (
                "123456789012345678901212",
                "123456789012345678901221",
                Value,
            ),
            ("a b", "ab", Value),
        ] {
            assert_eq!(
                in_values([theirs, ours].map(str::as_bytes), false),
                expected,
                "{theirs}"
            );
        }
    }

    #[test]
    fn debezium_may_reorder_the_schema_of_an_expanded_payload() {
        let both = [
            r#"{"schema":{"fields":[{"field":"x"},{"field":"y"}]},"payload":{"x":1,"y":2}}"#,
            r#"{"schema":{"fields":[{"field":"y"},{"field":"x"}]},"payload":{"y":2,"x":1}}"#,
        ]
        .map(str::as_bytes);
        assert_eq!(in_values(both, true), ExpandedOrder);
        assert_eq!(in_values(both, false), Value);
    }
}
