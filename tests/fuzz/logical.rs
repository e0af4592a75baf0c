//! Any content of a logical decoding message must give a record, or else a dead letter or a parked
//! copy with exactly that content. Generated objects must give the record that their members describe.

use std::time::Duration;

use arbitrary::{Result, Unstructured};
use outbox_tailer::core::convert::{Format, Precision, Unit};
use outbox_tailer::core::driver::Outcome;
use outbox_tailer::core::logical::prefix_id;
use outbox_tailer::core::outbox_config::{Header, OnPoison, Time};
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::pgoutput::logical::LogicalMessage;
use outbox_tailer::core::pgoutput::{Message, Value, decode};
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::routing::RouterOptions;
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{Outbox, Relay, Source, Sources};

use crate::wire::{self, Encode};

/// The key, the value, and the values of the headers.
type Parts = (Vec<u8>, Option<Vec<u8>>, Vec<Option<Vec<u8>>>);

pub fn check(bytes: &[u8]) {
    let mut converted = outbox(OnPoison::ParkKey);
    converted.header_form = Format::Connect(Precision::default());
    converted.payload_form = Format::Json {
        schema: true,
        precision: Precision::default(),
    };
    converted.leaves_out_missing = true;
    for outbox in [outbox(OnPoison::DeadLetter("t".into())), converted] {
        publish(outbox, bytes);
    }
    let _ = generated(&mut Unstructured::new(bytes));
}

fn outbox(on_poison: OnPoison) -> Outbox {
    let mut outbox = Outbox::new("", "", TopicPattern::constant("t"));
    outbox.prefix = Some("p".into());
    outbox.headers = vec![Header::Column("at".into(), ColumnName::new("at"))];
    outbox.timestamp = Time::Column(ColumnName::new("at"), Unit::Milliseconds);
    outbox.on_poison = on_poison;
    outbox
}

/// Returns the message's record, or `None` if it is quarantined.
fn publish(outbox: Outbox, content: &[u8]) -> Option<Parts> {
    let limits = Limits {
        topic: None,
        client: usize::MAX,
        compressed: false,
    };
    let topic = TopicMetadata {
        name: "t".into(),
        partitions: 3,
        limits,
    };
    let sources = Sources::new(vec![Source::new(outbox, prefix_id("p"))], vec![topic]);
    let options = RouterOptions {
        apply_on_poison: true,
        ..RouterOptions::default()
    };
    let mut relay = Relay::with_options(sources, options);
    relay.read(&wire::begin(9), Duration::ZERO).unwrap();
    let message = LogicalMessage {
        is_transactional: true,
        lsn: 1.into(),
        prefix: b"p",
        content,
    };
    let bytes = message.encode();
    assert_eq!(LogicalMessage::decode(&bytes[1..]), Ok(message));
    match relay.read(&bytes, Duration::ZERO) {
        Ok(Some(Outcome::Publish { record, .. })) => {
            assert!(std::str::from_utf8(content).is_ok());
            let copy = |value: Option<&[u8]>| value.map(<[u8]>::to_vec);
            let headers = record.headers.iter().map(|(_, value)| copy(*value));
            return Some((record.key.to_vec(), copy(record.value), headers.collect()));
        }
        Ok(Some(Outcome::DeadLetter { record, .. })) => assert_eq!(record.value, Some(content)),
        Ok(Some(Outcome::Parked(event))) => {
            assert!(!event.event_id.contains('\0'));
            let (_, insert) = event.messages.as_ref().expect("a copy");
            let Ok(Message::Insert { new, .. }) = decode(insert) else {
                panic!("the copy is damaged")
            };
            // Only a first byte that is never valid UTF-8 is stored twice.
            let stored = [
                &[0xff][..usize::from(content.starts_with(&[0xff]))],
                content,
            ]
            .concat();
            assert_eq!(Vec::from_iter(new.values()), [Value::Text(&stored)]);
        }
        other => panic!("{other:?}"),
    }
    None
}

/// Returns a JSON value and the text of the column that it stands for.
fn value(u: &mut Unstructured<'_>) -> Result<(String, Option<String>)> {
    let plain = [
        "true",
        "-7",
        "1.50",
        "1e3",
        "12345678901234567890",
        "[ 1,{}]",
        r#"{"id":"}"}"#,
    ];
    Ok(match u.int_in_range(0..=4)? {
        0 => ("null".to_owned(), None),
        1 | 2 => {
            let json = *u.choose(&plain)?;
            (json.to_owned(), Some(json.to_owned()))
        }
        _ => {
            let (mut json, mut text) = (String::new(), String::new());
            for _ in 0..u.int_in_range(0..=4)? {
                let character = *u.choose(&['a', '"', '\\', '\n', 'é', '🎉'])?;
                text.push(character);
                if matches!(character, '"' | '\\' | '\n') || u.arbitrary()? {
                    let units = character.encode_utf16(&mut [0; 2]).to_vec();
                    json.extend(units.iter().map(|unit| format!("\\u{unit:04x}")));
                } else {
                    json.push(character);
                }
            }
            (format!("\"{json}\""), Some(text))
        }
    })
}

fn generated(u: &mut Unstructured<'_>) -> Result<()> {
    let names = ["id", "aggregateid", "payload", "at", "other"];
    let mut columns: [Option<Option<Vec<u8>>>; 5] = Default::default();
    let mut members = Vec::new();
    for _ in 0..u.int_in_range(0..=16)? {
        let at = u.choose_index(names.len())?;
        let (json, text) = value(u)?;
        let name = names[at].replace('a', u.choose(&["a", "\\u0061"])?);
        members.push(format!(" \"{name}\" : {json}"));
        columns[at] = Some(text.map(String::into_bytes)); // the last duplicate counts
    }
    let content = format!("\n{{{}}} ", members.join(","));
    let expected = match columns {
        [Some(Some(id)), Some(Some(key)), Some(payload), Some(at), _] => {
            Some((key, payload, vec![Some(id), at]))
        }
        _ => None,
    };
    let record = publish(outbox(OnPoison::ParkKey), content.as_bytes());
    assert_eq!(record, expected, "{content}");
    Ok(())
}
