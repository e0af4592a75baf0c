//! Splits the bytes received from the server into protocol messages, and parses them.
//!
//! A walsender reports in LOG messages where decoding begins. Their text is translated. The name of the reporting routine
//! is not, and every translation keeps the LSNs and numbers.

use bytes::{Buf, Bytes, BytesMut};
use pgwire_replication::protocol::messages::ErrorFields;

use crate::core::{Lsn, start_check::consistent_point::Signal};
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::errors::{server_text, sqlstate_kind};

/// The longest message that is accepted. PostgreSQL's own limit for one value is 1 GiB.
const MAX_MESSAGE_BYTES: usize = 1 << 30;

pub(crate) type TextRow = Vec<Option<String>>;

/// Removes one complete message from the buffer and returns its tag and body. On the wire, a 4-byte
/// length that includes itself follows the tag.
pub(crate) fn take_message(buffer: &mut BytesMut) -> Result<Option<(u8, Bytes)>> {
    let [tag, a, b, c, d, ..] = buffer[..] else {
        return Ok(None);
    };
    let len = u32::from_be_bytes([a, b, c, d]) as usize;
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
    Error::new(kind, what).because(message).with_sqlstate(code)
}

/// Returns whether a notice is less severe than a warning. Field `V` is the untranslated severity (PostgreSQL manual,
/// "Error and Notice Message Fields").
pub(crate) fn is_informational(body: &[u8]) -> bool {
    body.split(|byte| *byte == 0)
        .any(|field| matches!(field, b"VLOG" | b"VNOTICE"))
}

/// Returns the slot's `restart_lsn` if this is the notice "starting logical decoding for slot" (`logical.c`).
pub(crate) fn restart_lsn(body: &[u8]) -> Option<Lsn> {
    let fields = ErrorFields::parse(body);
    // The detail also has `confirmed_flush_lsn`, which is never smaller. Their order depends on the language.
    let detail = fields
        .detail
        .filter(|_| fields.routine.as_deref() == Some("CreateDecodingContext"))?;
    lsns(&detail).min()
}

/// Parses a notice about the search for the consistent point (`snapbuild.c`). Returns `None` for
/// any other notice.
pub(crate) fn signal(body: &[u8], restart: Lsn) -> Option<Signal> {
    let fields = ErrorFields::parse(body);
    let at = lsns(fields.message.as_deref()?).next()?;
    match fields.routine.as_deref()? {
        "SnapBuildRestore" => Some(Signal::Restored { at, restart }),
        // The details of the two "initial" points count the transactions to wait for. Those of a final one have no digit.
        "SnapBuildFindSnapshot" if fields.detail?.contains(|c: char| c.is_ascii_digit()) => {
            Some(Signal::Searching(at))
        }
        "SnapBuildFindSnapshot" => Some(Signal::Built(at)),
        _ => None,
    }
}

/// Finds the LSNs in a text. Some languages put no spaces around them.
fn lsns(text: &str) -> impl Iterator<Item = Lsn> {
    text.split(|c| !matches!(c, '0'..='9' | 'A'..='F' | '/'))
        .filter_map(|word| word.parse().ok())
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

    fn notice(routine: &str, message: &str, detail: &str) -> Vec<u8> {
        format!("SСООБЩЕНИЕ\0VLOG\0C00000\0M{message}\0D{detail}\0R{routine}\0\0").into_bytes()
    }

    #[test]
    fn consistent_point_notices_are_distinguished_in_any_language() {
        let at = Lsn::from(0x1A_0000_0B28);
        let restart = Lsn::from(7);
        let parse = |routine, message, detail| signal(&notice(routine, message, detail), restart);
        for message in [
            "Der Punkt ist 1A/B28",
            "点を1A/B28で",
            "在 1A/00000B28处",
            "1A/B28 de nokta",
        ] {
            assert_eq!(
                parse("SnapBuildFindSnapshot", message, "なし"),
                Some(Signal::Built(at))
            );
            assert_eq!(
                parse("SnapBuildFindSnapshot", message, "745より(2個)"),
                Some(Signal::Searching(at))
            );
            assert_eq!(
                parse("SnapBuildRestore", message, "saved"),
                Some(Signal::Restored { at, restart })
            );
            assert_eq!(parse("exec_replication_command", message, ""), None);
        }
        assert_eq!(parse("SnapBuildFindSnapshot", "no LSN", "none"), None);
        assert_eq!(
            signal(b"VLOG\0Mat 1/2\0RSnapBuildFindSnapshot\0\0", restart),
            None
        );
    }

    #[test]
    fn the_restart_lsn_is_found_in_either_order() {
        for detail in ["after 0/20, WAL from 0/10.", "0/10からWALを、0/20以降"] {
            assert_eq!(
                restart_lsn(&notice("CreateDecodingContext", "slot", detail)),
                Some(Lsn::from(0x10))
            );
            assert_eq!(
                restart_lsn(&notice("StartLogicalReplication", "slot", detail)),
                None
            );
        }
    }

    #[test]
    fn a_warning_is_not_informational() {
        assert!(is_informational(&notice("f", "m", "d")));
        assert!(!is_informational(b"SWARNING\0VWARNING\0MVLOG\0\0"));
    }
}
