//! Any text in a JSON column must give the members, base64 headers and envelope that `serde_json`
//! finds in it, or an unpublishable event. Its canonical format must identify the same document.
//!
//! `serde_json` cannot represent some valid JSON, such as an unpaired surrogate. For such text, only
//! the syntax is compared. The limits are 16 MiB, 1000 levels of nesting, 1000 digits in a number and 50000
//! characters in a name.

use outbox_tailer::core::canonical_json::canonical;
use outbox_tailer::core::driver::Driver;
use outbox_tailer::core::member::{Member, MemberType};
use outbox_tailer::core::outbox_config::{Header, NullKey};
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::pgoutput::{Column, Relation};
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::routing::{Router, RouterOptions, RoutingDecision};
use outbox_tailer::core::row::{Event, EventOrigin, RawRow};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{Outbox, Source, Sources};
use serde_json::Value;

const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

struct Published {
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
}

pub fn check(text: &[u8]) {
    // PostgreSQL sends only valid text.
    let Ok(json) = std::str::from_utf8(text) else {
        return;
    };
    let is_json = is_json(json);
    let parsed = serde_json::from_str::<Value>(json).ok();
    let parsed = parsed.filter(|_| text.len() <= 1000); // shorter text is within all limits

    if let Some(format) = canonical(text) {
        assert!(is_json);
        if let Some(document) = parsed.as_ref().filter(|document| is_exact(document)) {
            compare_canonical(document, &format);
        }
    }

    let envelope = publish(text, |outbox| {
        outbox.envelope = vec![Header::Column("e".to_owned(), ColumnName::new("json"))];
        outbox.embedded_json = vec!["e".to_owned()];
    });
    assert!(envelope.is_some() || parsed.is_none());
    if let Some(envelope) = envelope {
        assert!(is_json);
        let expected = format!("{{\"payload\":\"p\",\"e\":{json}}}");
        assert_eq!(envelope.value, Some(expected.into_bytes()));
    }

    use MemberType::{Base64, Bigint, Json, Text};
    for kind in [Text, Json, Bigint, Base64] {
        let found = member(text, kind);
        match &parsed {
            Some(parsed) => compare_member(parsed, kind, found),
            None => assert!(is_json || found.is_none() || text.trim_ascii() == b"null"),
        }
    }

    // An event beyond the limits must have the id that it would otherwise have.
    if let Some(rest) = json.trim_start().strip_prefix('{') {
        let beyond = format!("{{\"\":{},{rest}", "1".repeat(1001));
        let id = |text: &[u8]| definition(Text).value_in(Some(text));
        let found = id(beyond.as_bytes());
        assert!(parsed.is_none() || found == id(text));
    }

    let spread = publish(text, |outbox| {
        outbox.headers = vec![Header::SpreadBase64(ColumnName::new("json"))];
    });
    if let Some(parsed) = &parsed {
        let sorted = |mut headers: Vec<_>| {
            headers.sort();
            headers
        };
        let decode = |(name, value): (&String, &Value)| match value {
            Value::Null => Some((name.clone(), None)),
            _ => Some((name.clone(), Some(base64(value.as_str()?)?))),
        };
        let expected = match parsed {
            Value::Null => Some(Vec::new()),
            Value::Array(pairs) => pairs
                .iter()
                .map(|pair| decode((&pair["key"].as_str()?.to_owned(), pair.get("value")?)))
                .collect(),
            _ => parsed
                .as_object()
                .and_then(|all| all.iter().map(decode).collect()),
        };
        let found = spread.map(|record| record.headers[1..].to_vec());
        assert_eq!(found.map(sorted), expected.map(sorted));
    }
}

/// Returns `false` if `serde_json` finds a syntax error before it reaches one of its own limits.
fn is_json(text: &str) -> bool {
    match serde_json::from_str::<Value>(text) {
        Ok(_) => true,
        Err(error) => ["recursion", "out of range", "surrogate", "hex escape"]
            .iter()
            .any(|limit| error.to_string().contains(limit)),
    }
}

/// Returns whether `serde_json` compares a document as the canonical format does. It rounds real
/// numbers, and does not look for JSON in strings.
fn is_exact(document: &Value) -> bool {
    match document {
        Value::Null | Value::Bool(_) => true,
        Value::Number(number) => !number.is_f64(),
        Value::String(text) => !text.contains(['{', '[']),
        Value::Array(items) => items.iter().all(is_exact),
        Value::Object(members) => members.values().all(is_exact),
    }
}

/// Checks that another text of the document has the same format, and that the first two items of an
/// array have the same format only if they are equal.
fn compare_canonical(document: &Value, format: &[u8]) {
    let format_of = |value: &Value| canonical(format!("{value:#}").as_bytes()).unwrap();
    assert_eq!(format_of(document), format);
    if let Some([first, second, ..]) = document.as_array().map(Vec::as_slice) {
        assert_eq!(format_of(first) == format_of(second), first == second);
    }
}

fn definition(kind: MemberType) -> Member {
    Member {
        name: "m".to_owned(),
        column: Some(ColumnName::new("json")),
        paths: vec![vec!["a".into(), "b".into()], vec!["c".into()]],
        kind,
    }
}

/// Returns the payload if it is the member at `a.b`, or else at `c`. Returns `None` if the event is
/// unpublishable.
fn member(text: &[u8], kind: MemberType) -> Option<Option<Vec<u8>>> {
    let record = publish(text, |outbox| {
        outbox.payload = ColumnName::new("m");
        outbox.members.push(definition(kind));
    });
    record.map(|record| record.value)
}

fn compare_member(document: &Value, kind: MemberType, found: Option<Option<Vec<u8>>>) {
    if !document.is_object() && !document.is_null() {
        return assert_eq!(found, None);
    }
    let values = [&document["a"]["b"], &document["c"]];
    let Some(value) = values.into_iter().find(|value| !value.is_null()) else {
        return assert_eq!(found, Some(None));
    };
    let expected = match (kind, value) {
        (MemberType::Text, Value::String(text)) => {
            (!text.contains('\0')).then(|| text.clone().into_bytes())
        }
        (MemberType::Text | MemberType::Json, _) => {
            let found: Value = serde_json::from_slice(&found.unwrap().unwrap()).unwrap();
            return assert_eq!(found, *value);
        }
        (MemberType::Bigint, Value::String(text)) => {
            let is_plain = !text.starts_with('+') && text.trim_start_matches('-').len() <= 19;
            let number = text.parse::<i64>().ok().filter(|_| is_plain);
            number.map(|number| number.to_string().into_bytes())
        }
        // `serde_json` does not distinguish -0 from -0.0.
        (MemberType::Bigint, _) if value.as_f64() == Some(0.0) && !value.is_i64() => return,
        (MemberType::Bigint, _) => value.as_i64().map(|n| n.to_string().into_bytes()),
        (MemberType::Base64, _) => value.as_str().and_then(base64),
    };
    assert_eq!(found, expected.map(Some), "{kind:?}");
}

/// Decodes base64 bit by bit.
fn base64(text: &str) -> Option<Vec<u8>> {
    let digits = text.trim_end_matches('=');
    let padding = text.len() - digits.len();
    if digits.len() % 4 == 1 || (padding > 0 && padding != (4 - digits.len() % 4) % 4) {
        return None;
    }
    let mut bits = Vec::new();
    for digit in digits.bytes() {
        let value = DIGITS.iter().position(|known| *known == digit)?;
        bits.extend((0..6).rev().map(|bit| (value >> bit & 1) as u8));
    }
    let byte = |bits: &[u8; 8]| bits.iter().fold(0, |byte, bit| byte << 1 | bit);
    Some(bits.as_chunks().0.iter().map(byte).collect())
}

/// Returns the record of a row without a key whose column `json` has `text`, or `None` if the event
/// is unpublishable.
fn publish(text: &[u8], configure: impl FnOnce(&mut Outbox)) -> Option<Published> {
    let mut outbox = Outbox::new("s", "outbox", TopicPattern::constant("t"));
    outbox.key = ColumnName::new(&Member::no_key().name);
    outbox.members = vec![Member::no_key()];
    outbox.null_key = NullKey::Spread;
    configure(&mut outbox);
    let topic = TopicMetadata {
        name: "t".to_owned(),
        partitions: 3,
        limits: Limits {
            topic: None,
            client: usize::MAX,
            compressed: false,
        },
    };
    let sources = Sources::new(vec![Source::new(outbox, 7)], vec![topic]);
    let mut driver = Driver::new(Router::new(sources, RouterOptions::default()), None);
    let columns = ["id", "payload", "json"].map(|name| Column {
        name: name.to_owned(),
        type_oid: 25,
    });
    let relation = Relation {
        oid: 7,
        schema: "s".to_owned(),
        name: "outbox".to_owned(),
        columns: columns.into(),
    };
    let format = driver.router.bind(relation).unwrap().unwrap();
    let values = [Some(&b"1"[..]), Some(b"p"), Some(text)];
    let event = Event::new(&format, RawRow::Values(&values), EventOrigin::stored(1, 0)).unwrap();
    match driver.preview(&event) {
        RoutingDecision::Publish(routed) => {
            assert!(!routed.record.has_key);
            let headers = routed.record.headers.iter();
            let owned = |value: Option<&[u8]>| value.map(<[u8]>::to_vec);
            Some(Published {
                value: owned(routed.record.value),
                headers: Vec::from_iter(headers.map(|(name, v)| (name.to_string(), owned(*v)))),
            })
        }
        RoutingDecision::Unpublishable(_) => None,
        _ => panic!("the event is neither published nor unpublishable"),
    }
}

/// Returns documents with each kind of value and defect, every truncation of them, and documents at
/// and beyond each limit.
#[allow(dead_code)] // the fuzzer reads the seeds from files
pub fn seeds() -> Vec<Vec<u8>> {
    let documents = [
        r#" {"a": {"b": "x\"\u00e9\ud83d\ude00"}, "c": 1} x"#,
        r#"{"a":[{"b":1}],"c":1,"\u0063":{"d":[1.5e3,true]}}"#,
        r#"{"a":{"b":null},"c":"9223372036854775807"}"#,
        r#"{"c":-9223372036854775809}"#,
        r#"{"c":"a\u0000","d":"\ud800"}"#,
        r#"{"c":"a\u0000"}"#,
        r#"{"c":"AP8=","d":"","e":null,"f":"+/9z","g":"QQ"}"#,
        r#"{"c":"QQ="}"#,
        r#"{"c":"QUJDR"}"#,
        r#"{"c":1234}"#,
        "null",
        "[1]",
        r#"[{"a":10,"b":[]},{"b":[],"a":10}]"#,
        r#"[{"a":10,"b":[]},{"b":[],"a":1}]"#,
    ];
    let cuts = |text: &'static str| (0..=text.len()).map(move |end| text[..end].into());
    let limits = [0, 1].into_iter().flat_map(at_limits);
    documents.into_iter().flat_map(cuts).chain(limits).collect()
}

/// Returns a document for each limit, which exceeds it by `excess`.
fn at_limits(excess: usize) -> [Vec<u8>; 3] {
    let levels = 999 + excess;
    [
        format!(
            r#"{{"c":1,"d":{}{}}}"#,
            "[".repeat(levels),
            "]".repeat(levels)
        ),
        format!(r#"{{"c":1,"d":{}}}"#, "1".repeat(1000 + excess)),
        format!(r#"{{"c":1,"{}":1}}"#, "n".repeat(50_000 + excess)),
    ]
    .map(String::into_bytes)
}

#[test]
fn a_document_at_a_limit_is_read_and_one_beyond_it_is_unpublishable() {
    for text in at_limits(0) {
        assert_eq!(member(&text, MemberType::Text), Some(Some(b"1".to_vec())));
    }
    let sized = |bytes: usize| format!("{{\"c\":1}}{}", " ".repeat(bytes - 7)).into_bytes();
    assert!(member(&sized(16 << 20), MemberType::Text).is_some());
    for text in at_limits(1).into_iter().chain([sized((16 << 20) + 1)]) {
        assert_eq!(member(&text, MemberType::Text), None);
    }
}
