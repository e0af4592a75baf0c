//! Splits the bytes received from the server into protocol messages, and parses them.

use bytes::{Buf, Bytes, BytesMut};
use pgwire_replication::protocol::messages::ErrorFields;

use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::errors::server_text;
use crate::postgres::sqlstate_kind;

/// The longest message that is accepted. PostgreSQL's own limit for one value is 1 GiB.
const MAX_MESSAGE_BYTES: usize = 1 << 30;

pub(crate) type TextRow = Vec<Option<String>>;

/// Removes one complete message from the buffer and returns its tag and body. On the wire, a 4-byte
/// length that includes itself follows the tag.
pub(crate) fn take_message(buffer: &mut BytesMut) -> Result<Option<(u8, Bytes)>> {
    let Some((header, _)) = buffer.split_first_chunk::<5>() else {
        return Ok(None);
    };
    let tag = header[0];
    let len = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
    if !(4..=MAX_MESSAGE_BYTES).contains(&len) {
        return Err(Error::transient(format!(
            "PostgreSQL sent a message with invalid length {len}"
        )));
    }
    if buffer.len() < 1 + len {
        return Ok(None);
    }
    let mut message = buffer.split_to(1 + len).freeze();
    message.advance(5);
    Ok(Some((tag, message)))
}

pub(crate) fn data_row(body: &[u8]) -> Option<TextRow> {
    let mut rest = body;
    let count = rest.try_get_u16().ok()?;
    (0..count)
        .map(|_| match rest.try_get_i32().ok()? {
            -1 => Some(None),
            len => {
                let (value, tail) = rest.split_at_checked(usize::try_from(len).ok()?)?;
                rest = tail;
                Some(Some(String::from_utf8_lossy(value).into_owned()))
            }
        })
        .collect()
}

pub(crate) fn server_error(what: &str, body: &[u8]) -> Error {
    let fields = ErrorFields::parse(body);
    let code = fields.code.as_deref().unwrap_or_default();
    let detail = fields
        .detail
        .as_deref()
        .map_or(String::new(), |d| format!(" ({d})"));
    let kind = match code {
        // On a replication connection these codes describe the slot's state, which the startup
        // check diagnoses.
        "42704" | "55000" => ErrorKind::Transient,
        code => sqlstate_kind(code),
    };
    let message = server_text(&format!("{}{detail}", fields.to_error_string()));
    Error::new(kind, Diagnostic::new(what).with_detail(message)).with_sqlstate(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_taken_only_when_complete() {
        let mut buffer = BytesMut::from(&b"Z\0\0\0\x05"[..]);
        assert!(take_message(&mut buffer).unwrap().is_none());
        buffer.extend_from_slice(b"Id");
        assert_eq!(
            take_message(&mut buffer).unwrap(),
            Some((b'Z', Bytes::from_static(b"I")))
        );
        assert_eq!(&buffer[..], b"d");
    }

    #[test]
    fn an_invalid_length_is_an_error() {
        for length in [&b"d\0\0\0\x03"[..], b"d\xff\xff\xff\xff"] {
            let mut buffer = BytesMut::from(length);
            assert!(take_message(&mut buffer).is_err());
        }
    }

    #[test]
    fn data_rows_are_read_with_nulls() {
        let body = b"\0\x02\xff\xff\xff\xff\0\0\0\x02ab";
        assert_eq!(data_row(body), Some(vec![None, Some("ab".into())]));
        assert_eq!(data_row(b"\0\x01\0\0\0\x09a"), None);
    }
}
