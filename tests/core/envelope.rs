//! Tests of the fields of an envelope, and of times in RFC 3339.

use std::time::Duration;

use outbox_tailer::core::Outbox;
use outbox_tailer::core::convert::{Column, Rfc3339};
use outbox_tailer::core::driver::Outcome;
use outbox_tailer::core::outbox_config::Header;
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::value_map::ValueMap;

use crate::topics::{relay, topic};
use crate::wire;

/// Returns the value of a row's record, or `None` if the row is unpublishable.
fn value(omits_nulls: bool, kind: Option<&str>, payload: &str) -> Option<String> {
    let mut outbox = Outbox::new("public", "outbox", TopicPattern::constant("t"));
    let map = ValueMap {
        entries: [("paid".to_owned(), "OrderPaid".to_owned())].into(),
        default: None,
    };
    outbox.key = ColumnName::new("key");
    outbox.envelope = vec![
        Header::Constant("v".into(), "1".into()),
        Header::Mapped("type".into(), ColumnName::new("kind"), map),
        Header::Constant("source".into(), "shop".into()),
        Header::Column("subject".into(), ColumnName::new("key")),
    ];
    outbox.embedded_json = vec!["payload".into(), "v".into()];
    outbox.omits_null_fields = omits_nulls;
    let mut relay = relay(outbox);
    relay.add_topic(topic("t", 1));
    let row = wire::insert(7, &[Some("1"), kind, Some("k"), Some(payload)]);
    match relay.read(&row, Duration::ZERO) {
        Ok(Some(Outcome::Publish { record, .. })) => {
            Some(String::from_utf8_lossy(record.value?).into())
        }
        _ => None,
    }
}

#[test]
fn an_envelope_has_constants_mapped_values_and_an_embedded_payload() {
    let expected = |kind| {
        Some(format!(
            r#"{{"payload":[1.50],"v":1,{kind}"source":"shop","subject":"k"}}"#
        ))
    };
    assert_eq!(
        value(true, Some("paid"), "[1.50]"),
        expected(r#""type":"OrderPaid","#)
    );
    assert_eq!(value(false, None, "[1.50]"), expected(r#""type":null,"#));
    assert_eq!(value(true, None, "[1.50]"), expected(""));
    assert_eq!(value(true, Some("unlisted"), "[1.50]"), None);
    assert_eq!(value(true, Some("paid"), "not JSON"), None);
}

#[test]
fn a_time_is_written_in_utc_or_not_at_all() {
    let text = |digits, has_numeric_offset, value: &str| {
        let style = Rfc3339 {
            digits,
            has_numeric_offset,
        };
        let text = style.text(&Column::default(), value.as_bytes()).ok()?;
        String::from_utf8(text).ok()
    };
    let time = "2026-01-01 01:00:00.1299+05:30";
    assert_eq!(
        text(None, false, time).unwrap(),
        "2025-12-31T19:30:00.1299Z"
    );
    assert_eq!(
        text(Some(3), true, time).unwrap(),
        "2025-12-31T19:30:00.129+00:00"
    );
    assert_eq!(text(Some(0), false, time).unwrap(), "2025-12-31T19:30:00Z");
    assert_eq!(
        text(None, false, "2026-01-01 00:00:00").unwrap(),
        "2026-01-01T00:00:00Z"
    );
    for invalid in [
        "infinity",
        "-infinity",
        "10000-01-01 00:00:00",
        "0002-01-01 00:00:00 BC",
        "soon",
        "",
    ] {
        assert_eq!(text(None, false, invalid), None, "{invalid}");
    }
}
