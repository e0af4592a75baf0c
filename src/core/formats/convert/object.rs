//! Reads the members of a JSON object without copying them.

use std::borrow::Cow;

use super::document::JsonDocument;
use super::format::{ConvertError, Result};
use super::text::decode_base64;
use super::unexpanded::UnexpandedReason::{TooDeep, TooLong};
use crate::core::formats::json::{JsonKind, JsonScanner, unescaped};

/// The size of the largest text that is parsed. Parsing can take 16 times as much memory.
const BYTES_MAX: usize = 16 << 20;

/// Parses one JSON value with only whitespace around it. The limits are 16 MiB, 1000 levels of
/// nesting, 1000 digits in a number and 50000 characters in a name.
pub(super) fn parse_strictly(source: &[u8], keeps_duplicates: bool) -> Result<JsonDocument<'_>> {
    let bytes = source.len();
    if bytes > BYTES_MAX {
        return Err(ConvertError::new(format!(
            "contains {bytes} bytes, and the limit for JSON is {BYTES_MAX}"
        )));
    }
    let problem = match JsonDocument::parse(source, keeps_duplicates) {
        Ok(document) if document.is_complete => return Ok(document),
        Err(TooDeep) => "contains JSON with more than 1000 levels of nesting",
        Err(TooLong) => {
            "contains JSON with a number of more than 1000 digits or a name of more than 50000 characters"
        }
        _ => "does not contain valid JSON",
    };
    Err(ConvertError::new(problem))
}

/// A parsed JSON object. As in PostgreSQL's `jsonb`, a duplicate name has its last value.
pub(in crate::core) struct JsonObject<'a>(JsonDocument<'a>);

impl<'a> JsonObject<'a> {
    /// Parses `source` with [`parse_strictly`]. With `keeps_duplicates`, which is faster,
    /// [`Self::members`] returns a duplicate name once for each of its values.
    ///
    /// The error continues a sentence whose subject is the source, such as a column.
    pub(in crate::core) fn parse(source: &'a [u8], keeps_duplicates: bool) -> Result<Self> {
        let document = parse_strictly(source, keeps_duplicates)?;
        if document.kind(0) != JsonKind::Object {
            return Err(ConvertError::invalid("a JSON object"));
        }
        Ok(JsonObject(document))
    }

    /// Returns the decoded name and the value of each member, in source order.
    pub(in crate::core) fn members(&self) -> impl Iterator<Item = (Cow<'a, [u8]>, JsonValue<'a>)> {
        self.0
            .children(0)
            .map(|at| (self.0.name(at), JsonValue(self.0.text(at))))
    }

    /// Returns the value at `path`, which has one member name for each level of nesting. Returns
    /// `None` if a member is missing or its parent is not an object.
    pub(in crate::core) fn get(&self, path: &[String]) -> Option<JsonValue<'a>> {
        let document = &self.0;
        let at = path
            .iter()
            .try_fold(0, |parent, name| document.member(parent, name));
        Some(JsonValue(document.text(at?)))
    }
}

/// The source text of a value, which for a string includes the quotes.
#[derive(Clone, Copy)]
pub(in crate::core) struct JsonValue<'a>(pub &'a [u8]);

impl<'a> JsonValue<'a> {
    /// Works like [`JsonObject::get`], in constant memory, for an object that [`JsonObject::parse`]
    /// rejects because of a limit. Returns `None` for any other text.
    pub(in crate::core) fn beyond_limits(object: &'a [u8], path: &[String]) -> Option<Self> {
        let is_beyond = object.len() > BYTES_MAX
            || matches!(JsonDocument::parse(object, true), Err(TooDeep | TooLong));
        path.iter()
            .try_fold(is_beyond.then_some(JsonValue(object))?, JsonValue::member)
    }

    fn member(self, name: &String) -> Option<Self> {
        let (mut json, mut found) = (JsonScanner::like_jackson(self.0), None);
        let mut has_member = json.accept(b'{');
        while has_member && let Some(raw) = json.name() {
            let value = json.skip_value()?;
            if unescaped(raw) == name.as_bytes() {
                found = Some(JsonValue(value));
            }
            has_member = json.has_item(b'}', false)?;
        }
        found
    }

    /// Returns the value as PostgreSQL's `->>` operator does: `None` for null, a string's decoded
    /// content, and otherwise the source text.
    pub(in crate::core) fn text(self) -> Option<Cow<'a, [u8]>> {
        match self.0 {
            b"null" => None,
            [b'"', raw @ .., _] => Some(unescaped(raw)),
            other => Some(other.into()),
        }
    }

    /// Returns the bytes that the value encodes, if it is a string in base64.
    pub(in crate::core) fn base64(self) -> Option<Vec<u8>> {
        decode_base64(&self.text()?).filter(|_| self.0[0] == b'"')
    }

    /// Returns whether this string has half a surrogate pair, for which [`Self::text`] has a question mark.
    pub(in crate::core) fn has_lone_surrogate(self) -> bool {
        JsonScanner::new(self.0, 0).token().is_none()
    }
}
