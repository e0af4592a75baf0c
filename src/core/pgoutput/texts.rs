//! Finds and replaces the strings in a pgoutput message, for a stream that the server does not
//! convert to UTF-8.

use std::borrow::Cow;
use std::ops::Range;

use crate::core::pgoutput::{Cursor, DecodeError, encode};

/// The byte range of a non-ASCII string in a pgoutput message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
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
    let mut found = Finder {
        end: message.len(),
        reader: Cursor(message),
        texts: Vec::new(),
    };
    match found.reader.u8()? {
        tag @ (b'R' | b'Y') => {
            found.name_after(4)?;
            found.name_after(0)?;
            if tag == b'R' {
                found.reader.u8()?;
                for _ in 0..found.reader.u16()? {
                    found.name_after(1)?;
                    found.reader.take(8)?;
                }
            }
        }
        b'O' => found.name_after(8)?,
        b'M' => found.name_after(9)?,
        b'I' => {
            found.reader.take(5)?;
            for _ in 0..found.reader.u16()? {
                if found.reader.u8()? == b't' {
                    let value = found.reader.counted()?;
                    found.add(value, 0, Text::Value);
                }
            }
        }
        _ => {}
    }
    Ok(found.texts)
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
#[doc(hidden)]
pub fn marked(stored: &[u8]) -> Vec<u8> {
    [&[MARKER], stored].concat()
}

/// Returns a value's original bytes, without the prefix that [`marked`] adds.
pub(crate) fn unmarked(value: &[u8]) -> &[u8] {
    value.strip_prefix(&[MARKER]).unwrap_or(value)
}

/// Returns a key or an id as text. In a marked value, each byte outside of ASCII becomes `\xNN`: unlike U+FFFD, that keeps values
/// distinct and can be stored in a database of any encoding.
#[doc(hidden)]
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

struct Finder<'a> {
    /// The length of the message.
    end: usize,
    reader: Cursor<'a>,
    texts: Vec<Text>,
}

impl Finder<'_> {
    /// Skips this many bytes, and reads a name.
    fn name_after(&mut self, skipped: usize) -> Result<(), DecodeError> {
        self.reader.take(skipped)?;
        self.reader
            .terminated()
            .map(|name| self.add(name, 1, Text::Name))
    }

    /// Adds the string that was just read with `trailing` further bytes, unless it is ASCII.
    fn add(&mut self, text: &[u8], trailing: usize, kind: fn(Range<usize>) -> Text) {
        let end = self.end - self.reader.0.len() - trailing;
        if !text.is_ascii() {
            self.texts.push(kind(end - text.len()..end));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::pgoutput::{Message, Value, decode};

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
