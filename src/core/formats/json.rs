//! Scans JSON text (RFC 8259) token by token, and escapes and unescapes its strings.
//!
//! `serde_json` does not serve: Debezium's output requires lone surrogates, trailing text, 1000
//! levels of nesting and upper-case escapes, and the Avro encoder returns to earlier offsets.

use std::borrow::Cow;
use std::io::Write;

use crate::core::formats::bytes::{count_digits, parse_hex};

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantArray)]
pub(in crate::core) enum JsonKind {
    Null,
    Boolean,
    /// A number without a fraction or an exponent.
    Integer,
    /// Any other number.
    Real,
    String,
    /// The text of a column that is not JSON. The scanner never returns this.
    Plain,
    Array,
    Object,
}

/// A scalar value, or the opening bracket of an array or object, with its text. That of a string
/// has no quotes, and its escapes are valid.
pub(in crate::core) type JsonToken<'a> = (JsonKind, &'a [u8]);

/// A position in JSON text. Its methods return `None` for invalid syntax.
pub(in crate::core) struct JsonScanner<'a> {
    pub text: &'a [u8],
    pub at: usize,
    /// Whether half a surrogate pair is valid. Java's strings can hold one, but UTF-8 cannot.
    accepts_lone_surrogates: bool,
}

impl<'a> JsonScanner<'a> {
    pub(in crate::core) fn new(text: &'a [u8], at: usize) -> Self {
        JsonScanner {
            text,
            at,
            accepts_lone_surrogates: false,
        }
    }

    pub(in crate::core) fn like_jackson(text: &'a [u8]) -> Self {
        JsonScanner {
            text,
            at: 0,
            accepts_lone_surrogates: true,
        }
    }

    /// Skips whitespace, and returns the next byte without consuming it.
    #[inline]
    pub(in crate::core) fn peek(&mut self) -> Option<u8> {
        while let b' ' | b'\n' | b'\r' | b'\t' = self.text.get(self.at)? {
            self.at += 1;
        }
        Some(self.text[self.at])
    }

    /// Skips whitespace, and consumes `byte` if it is next. Returns whether it was.
    #[inline]
    pub(in crate::core) fn accept(&mut self, byte: u8) -> bool {
        self.peek();
        self.accept_any(&[byte])
    }

    #[inline]
    fn accept_any(&mut self, bytes: &[u8]) -> bool {
        let is_next = self
            .text
            .get(self.at)
            .is_some_and(|next| bytes.iter().any(|byte| byte == next));
        self.at += usize::from(is_next);
        is_next
    }

    /// Consumes the bracket `close`, or else the comma that precedes any item but the first.
    /// Returns whether an item follows.
    #[inline]
    pub(in crate::core) fn has_item(&mut self, close: u8, is_first: bool) -> Option<bool> {
        if self.accept(close) {
            return Some(false);
        }
        (is_first || self.accept(b',')).then_some(true)
    }

    /// Consumes the name of a member and the colon after it.
    #[inline]
    pub(in crate::core) fn name(&mut self) -> Option<&'a [u8]> {
        self.string().filter(|_| self.accept(b':'))
    }

    #[inline]
    pub(in crate::core) fn token(&mut self) -> Option<JsonToken<'a>> {
        let (kind, word): JsonToken<'_> = match self.peek()? {
            b'"' => return Some((JsonKind::String, self.string()?)),
            b'{' => (JsonKind::Object, b"{"),
            b'[' => (JsonKind::Array, b"["),
            b'n' => (JsonKind::Null, b"null"),
            b't' => (JsonKind::Boolean, b"true"),
            b'f' => (JsonKind::Boolean, b"false"),
            _ => return self.number(),
        };
        self.text[self.at..].strip_prefix(word)?;
        self.at += word.len();
        Some((kind, word))
    }

    /// Consumes a string, and returns the text between its quotes.
    #[inline]
    pub(in crate::core) fn string(&mut self) -> Option<&'a [u8]> {
        let start = self.accept(b'"').then_some(self.at)?;
        loop {
            self.at += plain_length(&self.text[self.at..]);
            if self.accept_any(b"\"") {
                return Some(&self.text[start..self.at - 1]);
            }
            let (character, length) = escape_at(&self.text[self.at..])?;
            self.at += (character.is_ok() || self.accepts_lone_surrogates).then_some(length)?;
        }
    }

    #[inline]
    fn number(&mut self) -> Option<JsonToken<'a>> {
        let (start, mut kind) = (self.at, JsonKind::Integer);
        self.accept_any(b"-");
        if !self.accept_any(b"0") {
            self.digits()?;
        }
        if self.accept_any(b".") {
            kind = JsonKind::Real;
            self.digits()?;
        }
        if self.accept_any(b"eE") {
            kind = JsonKind::Real;
            self.accept_any(b"+-");
            self.digits()?;
        }
        Some((kind, &self.text[start..self.at]))
    }

    #[inline]
    fn digits(&mut self) -> Option<()> {
        let count = count_digits(&self.text[self.at..]);
        self.at += count;
        (count > 0).then_some(())
    }

    /// Consumes a value of any size and depth in constant memory, and returns its text. It only
    /// counts brackets, so the result is meaningful only if the text is valid.
    pub(in crate::core) fn skip_value(&mut self) -> Option<&'a [u8]> {
        self.peek();
        let (start, mut depth) = (self.at, 0_usize);
        while depth > 0 || self.at == start {
            self.peek();
            if self.accept_any(b"]}") {
                depth = depth.checked_sub(1)?;
            } else if !self.accept_any(b",:")
                && let (JsonKind::Array | JsonKind::Object, _) = self.token()?
            {
                depth += 1;
            }
        }
        Some(&self.text[start..self.at])
    }
}

/// Returns whether all of `text` is a JSON number.
pub(in crate::core) fn is_number(text: &[u8]) -> bool {
    let number = JsonScanner::new(text, 0).number();
    number.is_some_and(|(_, number)| number.len() == text.len())
}

/// The character that an escape denotes, or else half a surrogate pair.
type Escaped = Result<char, u16>;

/// Returns the value and the length of the escape that `bytes` begins with.
fn escape_at(bytes: &[u8]) -> Option<(Escaped, usize)> {
    let unit = |at: usize| parse_hex(bytes.get(at..at + 6)?.strip_prefix(b"\\u")?);
    let character = match bytes.strip_prefix(b"\\")?.first()? {
        byte @ (b'"' | b'\\' | b'/') => char::from(*byte),
        b'b' => '\x08',
        b'f' => '\x0c',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => {
            let first = unit(0)?;
            let character = char::decode_utf16([first].into_iter().chain(unit(6)))
                .next()?
                .or(Err(first));
            return Some((character, 6 * character.map_or(1, char::len_utf16)));
        }
    };
    Some((Ok(character), 2))
}

/// Passes the value of a scanned string to `each` in parts: UTF-8, or half a surrogate pair.
fn for_each_part(mut raw: &[u8], mut each: impl FnMut(Result<&[u8], u16>)) {
    loop {
        let (plain, rest) = raw.split_at(plain_length(raw));
        each(Ok(plain));
        let Some((character, length)) = escape_at(rest) else {
            return;
        };
        let mut buffer = [0; 4];
        each(character.map(|character| character.encode_utf8(&mut buffer).as_bytes()));
        raw = &rest[length..];
    }
}

/// Appends the value of a scanned string. As in Java, half a surrogate pair becomes a question mark.
pub(in crate::core) fn unescape(raw: &[u8], out: &mut Vec<u8>) {
    for_each_part(raw, |part| out.extend_from_slice(part.unwrap_or(b"?")));
}

/// Returns the value of a scanned string, which is copied only if it has escapes.
#[inline]
pub(in crate::core) fn unescaped(raw: &[u8]) -> Cow<'_, [u8]> {
    if !raw.contains(&b'\\') {
        return raw.into();
    }
    let mut text = Vec::with_capacity(raw.len());
    unescape(raw, &mut text);
    text.into()
}

/// The characters that a written string escapes, and how.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::core) enum Escapes {
    /// As by `UTF8JsonGenerator`, which also escapes the characters that need a surrogate pair.
    Jackson,
    /// Only quotes, backslashes and control characters.
    Required,
}

impl Escapes {
    /// Appends `text` as a JSON string.
    pub(in crate::core) fn quote(self, text: impl AsRef<[u8]>, out: &mut Vec<u8>) {
        out.push(b'"');
        self.escape(text.as_ref(), out);
        out.push(b'"');
    }

    /// Appends a scanned string as if it had been parsed and written again.
    pub(in crate::core) fn requote(self, raw: &[u8], out: &mut Vec<u8>) {
        out.push(b'"');
        for_each_part(raw, |part| match part {
            Ok(text) => self.escape(text, out),
            Err(unit) => self.escape_unit(unit, out),
        });
        out.push(b'"');
    }

    fn escape(self, mut text: &[u8], out: &mut Vec<u8>) {
        let is_special = |byte: &u8| matches!(byte, ..b' ' | b'"' | b'\\' | 0xf0..);
        while let Some(at) = text.iter().position(is_special) {
            let (plain, rest) = text.split_at(at);
            out.extend_from_slice(plain);
            text = &rest[1..];
            match (rest[0], self) {
                (byte @ (b'"' | b'\\'), _) => out.extend([b'\\', byte]),
                (b'\n', _) => out.extend(br"\n"),
                (b'\x08', Escapes::Jackson) => out.extend(br"\b"),
                (b'\x0c', Escapes::Jackson) => out.extend(br"\f"),
                (b'\r', Escapes::Jackson) => out.extend(br"\r"),
                (b'\t', Escapes::Jackson) => out.extend(br"\t"),
                (byte @ ..b' ', _) => self.escape_unit(byte.into(), out),
                (byte, _) => match rest.get(..4).map(str::from_utf8) {
                    Some(Ok(pair)) if self == Escapes::Jackson => {
                        pair.encode_utf16()
                            .for_each(|unit| self.escape_unit(unit, out));
                        text = &rest[4..];
                    }
                    _ => out.push(byte), // invalid UTF-8 is copied unchanged
                },
            }
        }
        out.extend_from_slice(text);
    }

    fn escape_unit(self, unit: u16, out: &mut Vec<u8>) {
        let _ = match self {
            Escapes::Jackson => write!(out, "\\u{unit:04X}"),
            Escapes::Required => write!(out, "\\u{unit:04x}"),
        };
    }
}

/// Returns the number of bytes before the first quote, backslash or control character.
/// It tests eight bytes at a time.
#[inline]
fn plain_length(bytes: &[u8]) -> usize {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    // Sets the high bit of each byte below `limit`. A borrow can only set bits after the first.
    let below = |word: u64, limit: u8| word.wrapping_sub(ONES * u64::from(limit)) & !word;
    let equal = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
    let (words, rest) = bytes.as_chunks::<8>();
    for (at, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let found = (below(word, b' ') | equal(word, b'"') | equal(word, b'\\')) & (ONES << 7);
        if found != 0 {
            return at * 8 + found.trailing_zeros() as usize / 8;
        }
    }
    let is_plain = |byte: &&u8| !matches!(byte, b'"' | b'\\' | ..b' ');
    words.len() * 8 + rest.iter().take_while(is_plain).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_special_bytes_end_the_plain_text_at_any_offset() {
        for byte in 0..=u8::MAX {
            let is_special = byte < b' ' || byte == b'"' || byte == b'\\';
            for at in 0..20 {
                let mut text = [b'a'; 20];
                text[at] = byte;
                let expected = if is_special { at } else { text.len() };
                assert_eq!(plain_length(&text), expected, "{byte} at {at}");
            }
        }
    }
}
