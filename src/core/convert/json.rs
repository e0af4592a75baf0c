//! Reads the members of a JSON object without copying them.

use std::borrow::Cow;

use super::document::{JsonDocument, JsonKind, decoded};
use super::format::{ConvertError, excerpt};
use super::skim;
use super::unexpanded::UnexpandedReason;

/// The size of the largest text that is parsed. Parsing can take 16 times as much memory.
const BYTES_MAX: usize = 16 << 20;

/// Checks that `source` is one JSON value, within the limits of [`JsonObject::parse`].
pub(super) fn validate(source: &[u8]) -> Result<(), ConvertError> {
    parse(source, true).map(drop)
}

fn parse(source: &[u8], keeps_duplicates: bool) -> Result<JsonDocument<'_>, ConvertError> {
    if source.len() > BYTES_MAX {
        return Err(ConvertError::new(format!(
            "contains {} bytes, and the limit for JSON is {BYTES_MAX}",
            source.len()
        )));
    }
    let problem = match JsonDocument::parse(source, keeps_duplicates) {
        Ok(document) if document.is_complete() => return Ok(document),
        Err(UnexpandedReason::TooDeep) => "contains JSON with more than 1000 levels of nesting",
        Err(UnexpandedReason::TooLong) => {
            "contains JSON with a number of more than 1000 digits or a name of more than 50000 characters"
        }
        Ok(_) | Err(_) => "does not contain valid JSON",
    };
    Err(ConvertError::new(format!("{problem}: {}", excerpt(source))))
}

/// A parsed JSON object. As in PostgreSQL's `jsonb`, a duplicate name has its last value.
pub(in crate::core) struct JsonObject<'a>(JsonDocument<'a>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::core) enum JsonType {
    Null,
    Boolean,
    Number,
    String,
    Array,
    Object,
}

/// The value of a member, borrowed from the source text.
#[derive(Debug, Clone, Copy)]
pub(in crate::core) struct JsonValue<'a> {
    pub kind: JsonType,
    source: &'a [u8],
}

impl<'a> JsonObject<'a> {
    /// Parses `source`, which must be one object with only whitespace around it. The limits are
    /// 16 MiB, 1000 levels of nesting, 1000 digits in a number and 50000 characters in a name.
    ///
    /// The error continues a sentence whose subject is the source, such as a column.
    pub(in crate::core) fn parse(source: &'a [u8]) -> Result<Self, ConvertError> {
        Self::parse_document(source, false)
    }

    /// Works like [`Self::parse`], but is faster. [`Self::members`] returns a duplicate name once for
    /// each of its values.
    pub(in crate::core) fn parse_with_duplicates(source: &'a [u8]) -> Result<Self, ConvertError> {
        Self::parse_document(source, true)
    }

    fn parse_document(source: &'a [u8], keeps_duplicates: bool) -> Result<Self, ConvertError> {
        let document = parse(source, keeps_duplicates)?;
        if document.node(0).kind != JsonKind::Object {
            let problem = format!("does not contain a JSON object: {}", excerpt(source));
            return Err(ConvertError::new(problem));
        }
        Ok(JsonObject(document))
    }

    /// Returns the decoded name and the value of each member, in source order.
    pub(in crate::core) fn members(&self) -> impl Iterator<Item = (Cow<'a, [u8]>, JsonValue<'a>)> {
        self.0
            .children(0)
            .map(|at| (self.0.name(self.0.node(at).name), self.value(at)))
    }

    /// Returns the value at `path`, which has one member name for each level of nesting. Returns
    /// `None` if a member is missing or its parent is not an object.
    pub(in crate::core) fn get(&self, path: &[String]) -> Option<JsonValue<'a>> {
        let document = &self.0;
        let child = |parent: u32, name: &String| {
            if document.node(parent).kind != JsonKind::Object {
                return None;
            }
            let mut members = document.children(parent);
            members.find(|at| *document.name(document.node(*at).name) == *name.as_bytes())
        };
        path.iter().try_fold(0, child).map(|at| self.value(at))
    }

    fn value(&self, at: u32) -> JsonValue<'a> {
        let kind = match self.0.node(at).kind {
            JsonKind::Null => JsonType::Null,
            JsonKind::True | JsonKind::False => JsonType::Boolean,
            JsonKind::Int | JsonKind::Long | JsonKind::BigInteger | JsonKind::Double => {
                JsonType::Number
            }
            JsonKind::String => JsonType::String,
            JsonKind::Array => JsonType::Array,
            JsonKind::Object => JsonType::Object,
        };
        JsonValue {
            kind,
            source: self.0.source_of(at),
        }
    }
}

impl<'a> JsonValue<'a> {
    /// Works like [`JsonObject::get`] for an object that [`JsonObject::parse`] rejects because of a
    /// limit. Returns `None` for any other text.
    pub(in crate::core) fn beyond_limits(object: &'a [u8], path: &[String]) -> Option<Self> {
        let is_beyond = object.len() > BYTES_MAX
            || matches!(
                JsonDocument::parse(object, true),
                Err(UnexpandedReason::TooDeep | UnexpandedReason::TooLong)
            );
        let mut source = Some(object).filter(|_| is_beyond)?;
        for name in path {
            source = skim::member(source, name)?;
        }
        let kind = match source.first()? {
            b'"' => skim::content(source).map(|_| JsonType::String)?,
            b'{' => JsonType::Object,
            b'[' => JsonType::Array,
            b'n' => JsonType::Null,
            b't' | b'f' => JsonType::Boolean,
            _ => JsonType::Number,
        };
        Some(JsonValue { kind, source })
    }

    /// Returns the value as PostgreSQL's `->>` operator does: `None` for null, a string's decoded
    /// content, and otherwise the source text.
    pub(in crate::core) fn text(&self) -> Option<Cow<'a, [u8]>> {
        match self.kind {
            JsonType::Null => None,
            JsonType::String => Some(decoded(&self.source[1..self.source.len() - 1])),
            _ => Some(Cow::Borrowed(self.source)),
        }
    }

    /// Returns whether [`Self::text`] has a question mark in place of half a surrogate pair.
    pub(in crate::core) fn has_lone_surrogate(&self, decoded: &[u8]) -> bool {
        self.kind == JsonType::String && decoded.contains(&b'?') && {
            let mut other = Vec::with_capacity(decoded.len());
            super::text::decode_json(&self.source[1..self.source.len() - 1], '!', &mut other);
            other != decoded
        }
    }

    /// Returns the value's source text, which for a string includes the quotes.
    pub(in crate::core) fn json(&self) -> &'a [u8] {
        self.source
    }
}
