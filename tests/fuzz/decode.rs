//! Any bytes must decode to a message or give an error. A message must account for all of its
//! bytes: encoding it gives them back, and one byte more or less is an error.

use outbox_tailer::core::pgoutput::stream::{Change, Control};
use outbox_tailer::core::pgoutput::{Message, Value, decode, encode};

use crate::wire::{Encode, with_xid};

pub fn check(bytes: &[u8]) {
    if let Ok(Some(control)) = Control::decode(bytes) {
        let again = control.encode();
        assert_eq!(
            (again.len(), Control::decode(&again)),
            (bytes.len(), Ok(Some(control)))
        );
        assert!(Control::decode(&bytes[..bytes.len() - 1]).is_err());
        assert!(Control::decode(&[bytes, &[0]].concat()).is_err());
    }
    if let Ok(change) = Change::decode(bytes) {
        assert_eq!(with_xid(&change.to_plain(), change.xid), bytes);
    }
    let Ok(message) = decode(bytes) else { return };
    for cut in [bytes.len() - 1, bytes.len() / 2] {
        assert!(
            decode(&bytes[..cut]).is_err(),
            "{cut} of {} bytes decode, too",
            bytes.len()
        );
    }
    assert!(
        decode(&[bytes, &[0]].concat()).is_err(),
        "trailing bytes are ignored"
    );
    match message {
        Message::Begin(begin) => assert_eq!(begin.encode(), bytes),
        Message::Commit(commit) => {
            assert_eq!(
                commit.encode()[2..],
                bytes[2..],
                "after the tag and the flags"
            )
        }
        Message::Relation(relation) => {
            assert_eq!(relation.oid.to_be_bytes(), bytes[1..5]);
            let names: usize = relation.columns.iter().map(|c| c.name.len()).sum();
            let schema = if bytes[5] == 0 {
                0
            } else {
                relation.schema.len()
            };
            // Each name ends with a NUL. Then come the replica identity, the column count, and each
            // column's flags, type and modifier.
            let len =
                5 + schema + 1 + relation.name.len() + 1 + 3 + names + 10 * relation.columns.len();
            assert_eq!(len, bytes.len());
        }
        Message::Insert { relation, new } => {
            let values: Vec<_> = new.values().collect();
            assert_eq!(
                (values.len(), values.is_empty()),
                (new.len(), new.is_empty())
            );
            let text = |value| {
                if let Value::Text(text) = value {
                    Some(text)
                } else {
                    None
                }
            };
            let mut again = Vec::new();
            encode::insert(relation, values.into_iter().map(text), &mut again);
            assert_eq!(again, bytes);
        }
        Message::Truncate { relations } => assert_eq!(bytes.len(), 6 + 4 * relations as usize),
        Message::Logical { transactional } => assert_eq!(transactional, bytes[1] & 1 == 1),
        _ => {}
    }
}
