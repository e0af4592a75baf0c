//! Scans JSON text (RFC 8259) token by token, without allocating.

use std::borrow::Cow;

use crate::core::json_string::plain_length;

/// A scalar value, or the opening bracket of an array or object.
#[derive(Debug, Clone, Copy)]
pub(super) enum JsonToken<'a> {
    Null,
    Boolean(bool),
    /// A number without a fraction or an exponent.
    Integer(&'a str),
    /// Any other number.
    Real(&'a str),
    String(JsonString<'a>),
    Array,
    Object,
    /// The text of a column that is not JSON. The scanner never returns this.
    Plain(&'a str),
}

impl JsonToken<'_> {
    /// One token of each variant, in the order of [`JsonToken::class`].
    pub(super) const CLASSES: [JsonToken<'static>; 8] = [
        JsonToken::Null,
        JsonToken::Boolean(false),
        JsonToken::Integer(""),
        JsonToken::Real(""),
        JsonToken::String(JsonString {
            raw: "",
            has_escapes: false,
        }),
        JsonToken::Array,
        JsonToken::Object,
        JsonToken::Plain(""),
    ];

    pub(super) fn class(&self) -> usize {
        match self {
            JsonToken::Null => 0,
            JsonToken::Boolean(_) => 1,
            JsonToken::Integer(_) => 2,
            JsonToken::Real(_) => 3,
            JsonToken::String(_) => 4,
            JsonToken::Array => 5,
            JsonToken::Object => 6,
            JsonToken::Plain(_) => 7,
        }
    }
}

/// The text between the quotes of a string. Its escapes are valid.
#[derive(Debug, Clone, Copy)]
pub(super) struct JsonString<'a> {
    pub raw: &'a str,
    pub has_escapes: bool,
}

impl<'a> JsonString<'a> {
    /// Returns the string's value, which is copied only if it has escapes.
    #[inline]
    pub(super) fn text(self) -> Cow<'a, str> {
        if !self.has_escapes {
            return self.raw.into();
        }
        let mut text = String::with_capacity(self.raw.len());
        self.unescape(|part| text.push_str(part));
        text.into()
    }

    /// Passes the string's value to `push` in parts.
    pub(super) fn unescape(self, mut push: impl FnMut(&str)) {
        let mut rest = self.raw;
        loop {
            let plain = plain_length(rest.as_bytes());
            push(&rest[..plain]);
            let Some((character, length)) = escape(&rest.as_bytes()[plain..]) else {
                return;
            };
            push(character.encode_utf8(&mut [0; 4]));
            rest = &rest[plain + length..];
        }
    }
}

/// Returns the character and the length of the escape that `bytes` begins with. Half a surrogate
/// pair is invalid, because UTF-8 cannot represent it.
fn escape(bytes: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = bytes.get(at..at + 6)?.strip_prefix(b"\\u")?;
        let add = |sum: u32, digit: &u8| Some(sum * 16 + char::from(*digit).to_digit(16)?);
        digits.iter().try_fold(0, add)
    };
    let character = match bytes.strip_prefix(b"\\")?.first()? {
        byte @ (b'"' | b'\\' | b'/') => char::from(*byte),
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => {
            let first = unit(0)?;
            if !(0xd800..0xdc00).contains(&first) {
                return Some((char::from_u32(first)?, 6));
            }
            let second = unit(6).filter(|second| (0xdc00..0xe000).contains(second))?;
            let code = 0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00);
            return Some((char::from_u32(code)?, 12));
        }
    };
    Some((character, 2))
}

/// The usual text of a member's name: in quotes, without escapes, and followed by a colon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct QuotedName {
    bytes: Vec<u8>,
    /// The bytes as one integer, and the bits that they occupy. Both are zero if they do not fit.
    word: u128,
    mask: u128,
}

impl QuotedName {
    /// Returns `None` if the name cannot be written without escapes.
    pub(super) fn new(name: &str) -> Option<Self> {
        let bytes = format!("\"{name}\":").into_bytes();
        let (mut word, mut mask) = (0, 0);
        for byte in bytes.iter().rev().filter(|_| bytes.len() <= 16) {
            (word, mask) = (word << 8 | u128::from(*byte), mask << 8 | 0xff);
        }
        (plain_length(name.as_bytes()) == name.len()).then_some(QuotedName { bytes, word, mask })
    }
}

/// A position in JSON text. Its methods return `None` for invalid syntax.
pub(super) struct JsonScanner<'a> {
    pub text: &'a str,
    pub at: usize,
}

impl<'a> JsonScanner<'a> {
    pub(super) fn new(text: &'a str, at: usize) -> Self {
        JsonScanner { text, at }
    }

    #[inline]
    fn byte(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    /// Skips whitespace, and returns the next byte without consuming it.
    #[inline]
    pub(super) fn peek(&mut self) -> Option<u8> {
        loop {
            let byte = self.byte()?;
            if byte > b' ' || !(byte == b' ' || matches!(byte, b'\n' | b'\r' | b'\t')) {
                return Some(byte);
            }
            self.at += 1;
        }
    }

    /// Consumes `byte` if it is next, and returns whether it was.
    #[inline]
    pub(super) fn accept(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    /// Consumes a comma or the bracket `close`, and returns whether it was a comma.
    #[inline]
    pub(super) fn has_more(&mut self, close: u8) -> Option<bool> {
        let byte = self.peek().filter(|byte| *byte == b',' || *byte == close)?;
        self.at += 1;
        Some(byte == b',')
    }

    /// Consumes the name of a member and the colon after it.
    #[inline]
    pub(super) fn name(&mut self) -> Option<JsonString<'a>> {
        self.peek().filter(|byte| *byte == b'"')?;
        let name = self.string()?;
        self.accept(b':').then_some(name)
    }

    /// Consumes a name and its colon if they are written exactly as `expected`.
    #[inline]
    pub(super) fn accept_name(&mut self, expected: &QuotedName) -> bool {
        let rest = &self.text.as_bytes()[self.at..];
        let is_next = match rest.first_chunk() {
            Some(chunk) if expected.mask != 0 => {
                u128::from_le_bytes(*chunk) & expected.mask == expected.word
            }
            _ => rest.starts_with(&expected.bytes),
        };
        if is_next {
            self.at += expected.bytes.len();
        }
        is_next
    }

    /// Consumes the next number if it is a positive integer of at most `max_digits`, up to 18.
    #[inline]
    pub(super) fn small_integer(&mut self, max_digits: usize) -> Option<i64> {
        let mut value = 0;
        for (digits, byte) in self.text.as_bytes()[self.at..].iter().enumerate() {
            match byte {
                b'0'..=b'9' if digits < max_digits => value = value * 10 + i64::from(byte - b'0'),
                b',' | b'}' | b']' if value > 0 => {
                    self.at += digits;
                    return Some(value);
                }
                _ => break,
            }
            // A leading zero is invalid.
            if value == 0 {
                break;
            }
        }
        None
    }

    #[inline]
    pub(super) fn token(&mut self) -> Option<JsonToken<'a>> {
        match self.peek()? {
            b'"' => self.string().map(JsonToken::String),
            b'{' => self.word("{", JsonToken::Object),
            b'[' => self.word("[", JsonToken::Array),
            b'n' => self.word("null", JsonToken::Null),
            b't' => self.word("true", JsonToken::Boolean(true)),
            b'f' => self.word("false", JsonToken::Boolean(false)),
            _ => self.number(),
        }
    }

    #[inline]
    fn word(&mut self, word: &str, token: JsonToken<'a>) -> Option<JsonToken<'a>> {
        let is_next = self.text.as_bytes()[self.at..].starts_with(word.as_bytes());
        is_next.then(|| {
            self.at += word.len();
            token
        })
    }

    /// Consumes the string whose opening quote is next.
    #[inline]
    pub(super) fn string(&mut self) -> Option<JsonString<'a>> {
        let bytes = self.text.as_bytes();
        self.at += 1;
        let start = self.at;
        let mut has_escapes = false;
        loop {
            self.at += plain_length(&bytes[self.at..]);
            if self.byte()? == b'"' {
                let raw = &self.text[start..self.at];
                self.at += 1;
                return Some(JsonString { raw, has_escapes });
            }
            self.at += escape(&bytes[self.at..])?.1;
            has_escapes = true;
        }
    }

    #[inline]
    fn number(&mut self) -> Option<JsonToken<'a>> {
        let start = self.at;
        self.at += usize::from(self.byte() == Some(b'-'));
        if self.byte() == Some(b'0') {
            self.at += 1;
        } else {
            self.digits()?;
        }
        let end_of_integer = self.at;
        if self.byte() == Some(b'.') {
            self.at += 1;
            self.digits()?;
        }
        if matches!(self.byte(), Some(b'e' | b'E')) {
            self.at += 1;
            self.at += usize::from(matches!(self.byte(), Some(b'+' | b'-')));
            self.digits()?;
        }
        let text = &self.text[start..self.at];
        Some(if self.at == end_of_integer {
            JsonToken::Integer(text)
        } else {
            JsonToken::Real(text)
        })
    }

    #[inline]
    fn digits(&mut self) -> Option<()> {
        let rest = &self.text.as_bytes()[self.at..];
        let count = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.at += count;
        (count > 0).then_some(())
    }
}

/// Returns whether all of `text` is a JSON number.
pub(super) fn is_number(text: &str) -> bool {
    let mut scanner = JsonScanner::new(text, 0);
    scanner.number().is_some() && scanner.at == text.len()
}
