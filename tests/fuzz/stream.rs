//! A replication stream must give the same messages however its bytes are split into reads, and
//! those must match a reference parser.
//!
//! The first byte of the input is the number of pieces, and the following bytes are their lengths.

use bytes::BytesMut;
use outbox_tailer::core::Lsn;
use outbox_tailer::internal::ErrorKind;
use outbox_tailer::internal::{StreamMessage, take};

pub fn check(input: &[u8]) {
    let Some((&pieces, rest)) = input.split_first() else {
        return;
    };
    let Some((lengths, stream)) = rest.split_at_checked(usize::from(pieces)) else {
        return;
    };
    let mut buffer = BytesMut::new();
    let mut received = Vec::new();
    let mut ended = None;
    let mut left = stream;
    for length in lengths
        .iter()
        .map(|length| usize::from(*length))
        .chain([usize::MAX])
    {
        let (piece, rest) = left.split_at(length.min(left.len()));
        left = rest;
        buffer.extend_from_slice(piece);
        if ended.is_none() {
            ended = take_all(&mut buffer, &mut received);
        }
    }
    let mut whole = BytesMut::from(stream);
    let mut at_once = Vec::new();
    let end = take_all(&mut whole, &mut at_once);
    assert_eq!(received, at_once);
    assert_eq!(ended, end);
    assert!(ended.is_some() || buffer == whole, "the rest is kept");
    check_against_reference(stream, &received, ended.as_deref());
}

/// Parses all complete messages in `buffer`, and returns the text of the error that ends the
/// stream, if any.
fn take_all(buffer: &mut BytesMut, received: &mut Vec<StreamMessage>) -> Option<String> {
    loop {
        let before = buffer.len();
        match take(buffer) {
            Ok(Some(message)) => received.push(message),
            Ok(None) => return None,
            Err(error) => {
                let line = error.line();
                assert!(
                    matches!(
                        error.kind,
                        ErrorKind::Transient | ErrorKind::Usage | ErrorKind::Refusal(_)
                    ),
                    "{line}"
                );
                assert!(!line.chars().any(char::is_control), "{line:?}");
                return Some(line);
            }
        }
        assert!(buffer.len() < before, "a message consumed no bytes");
    }
}

/// Checks the messages against a reference parser (PostgreSQL manual, "Message Formats" and
/// "Streaming Replication Protocol").
fn check_against_reference(stream: &[u8], received: &[StreamMessage], ended: Option<&str>) {
    let mut rest = stream;
    let mut received = received.iter();
    let u64_at =
        |body: &[u8], at: usize| u64::from_be_bytes(body[at..at + 8].try_into().expect("eight"));
    while rest.len() >= 5 {
        let len = u32::from_be_bytes(rest[1..5].try_into().expect("four")) as usize;
        if !(4..=1 << 30).contains(&len) {
            assert!(
                ended.is_some_and(|line| line.contains("invalid length")),
                "{ended:?}"
            );
            break;
        }
        let Some(body) = rest.get(5..1 + len) else {
            break;
        };
        let tag = rest[0];
        rest = &rest[1 + len..];
        match (tag, body.first()) {
            (b'S', _) => {}
            (b'd', Some(b'w')) if body.len() >= 25 => {
                let Some(StreamMessage::Wal { lsn, data }) = received.next() else {
                    panic!("no WAL")
                };
                assert_eq!((*lsn, &data[..]), (Lsn::from(u64_at(body, 1)), &body[25..]));
            }
            (b'd', Some(b'k')) if body.len() >= 18 => {
                let Some(StreamMessage::Keepalive {
                    wal_end,
                    reply_requested,
                }) = received.next()
                else {
                    panic!("no keepalive")
                };
                assert_eq!(
                    (*wal_end, *reply_requested),
                    (Lsn::from(u64_at(body, 1)), body[17] != 0)
                );
            }
            (b'N', _) => {
                let Some(StreamMessage::Notice { .. }) = received.next() else {
                    panic!("no notice")
                };
            }
            _ => {
                assert!(
                    ended.is_some(),
                    "message type {:?} was ignored",
                    char::from(tag)
                );
                break;
            }
        }
    }
    assert_eq!(received.next(), None);
}
