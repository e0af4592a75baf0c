//! Finds and replaces the strings in a pgoutput message, for a stream that the server does not
//! convert to UTF-8.

use std::borrow::Cow;
use std::ops::Range;

use crate::core::wal::pgoutput::{Cursor, DecodeError, encode};

/// The byte range of a non-ASCII string in a pgoutput message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Text {
    /// A name, which is followed by a NUL byte.
    Name(Range<usize>),
    /// A column value, which is preceded by its four-byte length.
    Value(Range<usize>),
}

impl Text {
    pub fn range(&self) -> Range<usize> {
        let (Text::Name(range) | Text::Value(range)) = self;
        range.clone()
    }
}

/// Finds the non-ASCII strings in a Relation, Type, Origin, Message or Insert message. Fails if the
/// message is truncated; other defects are left for the decoder to report.
pub fn texts(message: &[u8]) -> Result<Vec<Text>, DecodeError> {
    let (mut r, mut found) = (Cursor(message), Vec::new());
    let offset = |r: &Cursor<'_>| message.len() - r.0.len();
    let mut name_after = |r: &mut Cursor<'_>, skipped| {
        r.take(skipped)?;
        let start = offset(r);
        r.terminated().map(|name| {
            if !name.is_ascii() {
                found.push(Text::Name(start..start + name.len()));
            }
        })
    };
    match r.u8()? {
        tag @ (b'R' | b'Y') => {
            name_after(&mut r, 4)?;
            name_after(&mut r, 0)?;
            if tag == b'R' {
                r.u8()?;
                for _ in 0..r.u16()? {
                    name_after(&mut r, 1)?;
                    r.take(8)?;
                }
            }
        }
        b'O' => name_after(&mut r, 8)?,
        b'M' => name_after(&mut r, 9)?,
        b'I' => {
            r.take(5)?;
            for _ in 0..r.u16()? {
                if r.u8()? == b't'
                    && let value = r.counted()?
                    && !value.is_ascii()
                {
                    found.push(Text::Value(offset(&r) - value.len()..offset(&r)));
                }
            }
        }
        _ => {}
    }
    Ok(found)
}

/// Returns a copy of `message` in which each string found by [`texts`] is replaced with the given
/// bytes.
pub fn replace(message: &[u8], with: &[(Text, Vec<u8>)]) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.len());
    let mut copied = 0;
    for (text, new) in with {
        let Range { start, end } = text.range();
        out.extend(&message[copied..start]);
        if let Text::Value(_) = text {
            out.truncate(out.len() - 4);
            out.extend(encode::length(new));
        }
        out.extend_from_slice(new);
        copied = end;
    }
    out.extend_from_slice(&message[copied..]);
    out
}

/// The prefix of a value that cannot be converted to UTF-8, whose bytes might otherwise happen to
/// be valid UTF-8. It is never published or shown: [`unmarked`] and [`display`] remove it.
const MARKER: u8 = 0xff;

/// Marks the bytes of a value that cannot be converted to UTF-8.
pub fn marked(stored: &[u8]) -> Vec<u8> {
    [&[MARKER], stored].concat()
}

/// Returns a value's original bytes, without the prefix that [`marked`] adds.
pub(crate) fn unmarked(value: &[u8]) -> &[u8] {
    value.strip_prefix(&[MARKER]).unwrap_or(value)
}

/// Returns a key or an id as text. In a marked value, each byte outside of ASCII becomes `\xNN`: unlike U+FFFD, that keeps values
/// distinct and can be stored in a database of any encoding.
pub fn display(value: &[u8]) -> Cow<'_, str> {
    let Some(stored) = value.strip_prefix(&[MARKER]) else {
        return String::from_utf8_lossy(value);
    };
    let text = |byte: &u8| {
        if byte.is_ascii() {
            char::from(*byte).to_string()
        } else {
            format!("\\x{byte:02x}")
        }
    };
    Cow::Owned(stored.iter().map(text).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::wal::pgoutput::{Message, Value, decode};

    #[test]
    fn texts_are_found_and_replaced_by_longer_and_shorter_ones() {
        let insert = b"I\0\0\0\x07N\0\x04nt\0\0\0\x02abt\0\0\0\x02c\xe9t\0\0\0\x03\xe4\xf6\xfc";
        let found = texts(insert).unwrap();
        let values_found: Vec<&[u8]> = found.iter().map(|text| &insert[text.range()]).collect();
        assert_eq!(values_found, [&b"c\xe9"[..], b"\xe4\xf6\xfc"]);
        let new: Vec<_> = found
            .into_iter()
            .zip(["cé".into(), b"-".to_vec()])
            .collect();
        let message = replace(insert, &new);
        let Ok(Message::Insert { new, .. }) = decode(&message) else {
            panic!("{message:?}")
        };
        let values: Vec<_> = new.values().collect();
        assert_eq!(
            values,
            [
                Value::Null,
                Value::Text(b"ab"),
                Value::Text("cé".as_bytes()),
                Value::Text(b"-")
            ]
        );
    }

    #[test]
    fn names_of_tables_and_columns_are_texts_too() {
        let relation = b"R\0\0\0\x07public\0\xe9t\xe9\0d\0\x01\0cl\xe9\0\0\0\0\x19\xff\xff\xff\xff";
        let new: Vec<_> = texts(relation)
            .unwrap()
            .into_iter()
            .zip(["été".into(), "clé".into()])
            .collect();
        let message = replace(relation, &new);
        let Ok(Message::Relation(relation)) = decode(&message) else {
            panic!("{message:?}")
        };
        assert_eq!(
            (&*relation.name, &*relation.columns[0].name),
            ("été", "clé")
        );
        assert_eq!(texts(b"B\xff\xff"), Ok(vec![]));
        assert!(texts(b"I\0\0").is_err());
    }
}
