//! Writes one value, or several values in an envelope, in the requested format.

use std::borrow::Cow;

use super::column::{Column, ColumnType, ScalarType};
use super::expand::{ExpandError, ExpandOptions, Expanded};
use super::format::{ConvertError, EmptyArrays, Format, Result, Written};
use super::unexpanded::UnexpandedReason;
use super::value::{self, Style};
use super::{default, number, object, schema, text};
use crate::core::formats::json::Escapes::Jackson;
use crate::core::mapping::outbox_event::BYTEA_OID;

/// The OID of `jsonb`, from `pg_type.dat`.
const JSONB: u32 = 3802;

/// The name of the payload's field in Debezium's envelope.
pub(in crate::core) const ENVELOPE_PAYLOAD: &str = "payload";

/// The name, column and value of a field in an envelope.
type EnvelopeField<'a> = (&'a str, &'a Column, Option<&'a [u8]>);

/// Writes a column value in the given format. The output is appended to `out` only if it differs
/// from `value`; see [`Written`].
///
/// Fails, and leaves `out` unchanged, if the value is invalid for the column's type or Debezium's
/// converter would fail on it.
pub fn write(
    form: Format,
    column: &Column,
    value: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Result<Written> {
    Converter::new(form, out).write(column, value)
}

/// Works like [`write()`], for a record's key. The two differ only in the expanded formats.
#[cfg(feature = "worker")]
pub(crate) fn write_key(
    form: Format,
    column: &Column,
    value: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Result<Written> {
    Converter::new(form, out).write_key(column, value)
}

/// Writes the payload and other columns as an envelope like Debezium's:
/// `{"payload":...,"eventType":...}`.
///
/// `name` names the schema, in formats that have one: `<topic.prefix>.<schema>.<table>.<value of
/// the topic column>.Value`. (Debezium keeps the name from the first event with the same payload
/// schema.)
///
/// With [`Format::Text`], JSON and numbers appear as PostgreSQL prints them, and other values as
/// strings. The non-JSON formats write Java's `Struct{payload=...,eventType=...}`.
///
/// Fails in the same cases as [`write()`].
pub fn write_envelope(
    form: Format,
    name: &str,
    payload: (&Column, Option<&[u8]>),
    others: &[EnvelopeField<'_>],
    out: &mut Vec<u8>,
) -> Result<Written> {
    let (column, value) = payload;
    Converter::new(form, out).write_envelope(name, (ENVELOPE_PAYLOAD, column, value), others, &[])
}

/// Returns whether a payload is null, or a string that Java's `trim()` would make empty, as in
/// Debezium's `EventRouterDelegate`. Binary and numeric values are never blank.
pub fn is_blank(format: Format, column: &Column, value: Option<&[u8]>) -> bool {
    let shape = column.column_type();
    value_or_default(format, column, shape, value)
        .is_none_or(|value| shape.is_string() && value.iter().all(|byte| *byte <= b' '))
}

/// Returns the value as Debezium's struct would, with the column's DEFAULT in place of a null.
/// [`Format::Text`] is not Debezium's, and takes the value as it is.
fn value_or_default<'a>(
    format: Format,
    column: &'a Column,
    shape: ColumnType<'_>,
    value: Option<&'a [u8]>,
) -> Option<Cow<'a, [u8]>> {
    if format == Format::Text
        || value.is_some_and(|value| !value::becomes_null(shape, format.precision(), value))
    {
        return value.map(Cow::Borrowed);
    }
    default::value(column, shape)
}

/// The input of a converter.
enum Content<'a> {
    Null,
    Value(ColumnType<'a>, Cow<'a, [u8]>),
    Expanded(Expanded<'a>),
    /// An envelope field whose text is JSON, which is written unchanged. It has no schema.
    Embedded(&'a [u8]),
}

/// Appends one value or envelope to a buffer.
pub(in crate::core) struct Converter<'o> {
    format: Format,
    style: Style,
    out: &'o mut Vec<u8>,
    is_key: bool,
    /// The reason why an expanded format has left a payload a string.
    pub unexpanded: Option<UnexpandedReason>,
}

impl<'o> Converter<'o> {
    pub(in crate::core) fn new(format: Format, out: &'o mut Vec<u8>) -> Self {
        let style = match format {
            Format::Connect(_) => Style::Header,
            Format::Java(_) | Format::ExpandedJava { .. } => Style::Java,
            _ => Style::Json,
        };
        Converter {
            format,
            style,
            out,
            is_key: false,
            unexpanded: None,
        }
    }

    /// Works like [`write()`].
    pub(in crate::core) fn write(
        &mut self,
        column: &Column,
        value: Option<&[u8]>,
    ) -> Result<Written> {
        self.with_fallback(|converter| converter.convert(column, value))
            .map_err(|error| error.in_column(&column.name))
    }

    /// Works like [`write()`], for a record's key.
    pub(in crate::core) fn write_key(
        &mut self,
        column: &Column,
        value: Option<&[u8]>,
    ) -> Result<Written> {
        self.is_key = true;
        self.write(column, value)
    }

    /// Calls `write`, and again if it finds that the payload must stay a string. Only writing shows
    /// that, because a separate check would slow down every payload. A failure appends nothing.
    fn with_fallback(&mut self, write: impl Fn(&mut Self) -> Result<Written>) -> Result<Written> {
        let begin = self.out.len();
        let mut written = write(self);
        if written.is_err() && self.unexpanded.is_some() {
            self.out.truncate(begin);
            written = write(self);
        }
        written.inspect_err(|_| self.out.truncate(begin))
    }

    /// Records a mismatch for [`Self::with_fallback`], and returns the error that ends this attempt.
    fn expansion_failed(&mut self, error: ExpandError) -> ConvertError {
        match error {
            ExpandError::Mismatch => {
                self.unexpanded = Some(UnexpandedReason::NoSchema);
                ConvertError::new("cannot be expanded")
            }
            ExpandError::Unpublishable(error) => error,
        }
    }

    fn convert(&mut self, column: &Column, value: Option<&[u8]>) -> Result<Written> {
        match (self.format, value) {
            (Format::Text, None) => return Ok(Written::Null),
            (Format::Text, Some(value)) if column.type_oid == BYTEA_OID => {
                text::bytea(value, self.out)
            }
            (Format::Text, _) => return Ok(Written::AsIs),
            (Format::Integer, _) => return self.integer(column, value),
            (Format::Json { schema: false, .. }, Some(_))
                if self.style.keeps(column.column_type()) =>
            {
                return Ok(Written::AsIs);
            }
            (Format::Json { schema, .. } | Format::Expanded { schema, .. }, _) => {
                let content = self.content(column, value, true);
                if schema {
                    self.out.extend(br#"{"schema":"#);
                    self.schema(column, &content, None, 1)?;
                    self.out.extend(br#","payload":"#);
                }
                self.value(&content, schema.into())?;
                self.out.extend(schema.then_some(b'}'));
            }
            _ => return self.unquoted(column, value),
        }
        Ok(Written::Appended)
    }

    /// Writes a value without JSON quoting or a schema.
    fn unquoted(&mut self, column: &Column, value: Option<&[u8]>) -> Result<Written> {
        match self.content(column, value, true) {
            Content::Null => return Ok(Written::Null),
            Content::Value(shape, _) if value.is_some() && self.style.keeps(shape) => {
                return Ok(Written::AsIs);
            }
            // Here a payload also stays a string if its expansion would be too large.
            Content::Expanded(expanded) => expanded
                .write(false, 0, self.out)
                .map_err(|_| self.expansion_failed(ExpandError::Mismatch))?,
            content => self.value(&content, 0)?,
        }
        Ok(Written::Appended)
    }

    fn integer(&mut self, column: &Column, value: Option<&[u8]>) -> Result<Written> {
        let shape @ ColumnType {
            kind: ScalarType::Int(bits),
            array: false,
        } = column.column_type()
        else {
            return Err(ConvertError::new(
                "is not of type smallint, integer or bigint",
            ));
        };
        let Some(value) = value_or_default(self.format, column, shape, value) else {
            return Ok(Written::Null);
        };
        self.out
            .extend(&number::parse::<i64>(&value)?.to_be_bytes()[8 - bits / 8..]);
        Ok(Written::Appended)
    }

    fn content<'a>(
        &mut self,
        column: &'a Column,
        value: Option<&'a [u8]>,
        may_expand: bool,
    ) -> Content<'a> {
        let shape = column.column_type();
        let Some(value) = value_or_default(self.format, column, shape, value) else {
            return Content::Null;
        };
        if let Format::Expanded {
            nulls,
            empty_arrays,
            ..
        }
        | Format::ExpandedJava {
            nulls,
            empty_arrays,
            ..
        } = self.format
            && let Cow::Borrowed(text @ [b'{' | b'[', ..]) = value
            && may_expand
            && self.unexpanded.is_none()
            && shape.is_string()
        {
            let options = ExpandOptions {
                nulls,
                empty_arrays,
                is_json: self.style == Style::Json,
                is_key: self.is_key,
            };
            match Expanded::new(text, column.type_oid == JSONB, options) {
                Ok(expanded) => return Content::Expanded(expanded),
                Err(reason) => self.unexpanded = Some(reason),
            }
        }
        Content::Value(shape, value)
    }

    /// Returns whether a payload is an empty array that expansion discards. Debezium 3.8.0 gives it
    /// the column's schema, but earlier releases published a null one, as Debezium 3.6.1 does.
    fn has_null_schema(&self, payload: &[u8]) -> bool {
        matches!(
            self.format,
            Format::Expanded {
                empty_arrays: EmptyArrays::Ignore,
                ..
            }
        ) && self.unexpanded == Some(UnexpandedReason::NoSchema)
            && matches!(payload, [b'[', rest @ ..] if rest.trim_ascii_start().starts_with(b"]"))
    }

    /// Writes a schema. `field` is its name in a struct, and `depth` is the number of enclosing JSON
    /// objects and arrays.
    fn schema(
        &mut self,
        column: &Column,
        content: &Content<'_>,
        field: Option<&str>,
        depth: usize,
    ) -> Result {
        match content {
            Content::Value(_, text) if field.is_none() && self.has_null_schema(text) => {
                return self.value(&Content::Null, depth);
            }
            Content::Null | Content::Value(..) => {
                schema::write(column, self.format.precision(), self.out)?
            }
            Content::Expanded(expanded) => expanded
                .write_schema(&column.name, depth, self.out)
                .map_err(|error| self.expansion_failed(error))?,
            Content::Embedded(_) => return self.value(&Content::Null, depth),
        }
        if let Some(field) = field {
            self.out.extend(br#","field":"#);
            Jackson.quote(field, self.out);
        }
        self.out.push(b'}');
        Ok(())
    }

    fn value(&mut self, content: &Content<'_>, depth: usize) -> Result {
        match content {
            Content::Null => self.out.extend(b"null"),
            Content::Value(shape, value) if self.format == Format::Text => {
                value::write_as_printed(*shape, value, self.out)?
            }
            Content::Value(shape, value) => {
                value::write(*shape, self.format.precision(), self.style, value, self.out)?
            }
            Content::Expanded(expanded) => expanded
                .write(self.style == Style::Json, depth, self.out)
                .map_err(|error| self.expansion_failed(error))?,
            Content::Embedded(text) => self.out.extend(*text),
        }
        Ok(())
    }

    /// Works like [`write_envelope`]. The fields that `embedded` names must contain JSON, which the
    /// formats without a schema write unchanged.
    pub(in crate::core) fn write_envelope(
        &mut self,
        name: &str,
        payload: EnvelopeField<'_>,
        others: &[EnvelopeField<'_>],
        embedded: &[String],
    ) -> Result<Written> {
        self.with_fallback(|converter| converter.envelope(name, payload, others, embedded))
    }

    fn envelope(
        &mut self,
        name: &str,
        payload: EnvelopeField<'_>,
        others: &[EnvelopeField<'_>],
        embedded: &[String],
    ) -> Result<Written> {
        let (is_json, has_schema) = (
            self.style == Style::Json,
            self.format.json_schema() == Some(true),
        );
        // Only the payload is expanded.
        let mut fields = Vec::with_capacity(others.len() + 1);
        let all = std::iter::once(&payload).chain(others);
        for (index, &(name, column, value)) in all.enumerate() {
            let is_embedded = embedded.iter().any(|field| field == name);
            let mut content = self.content(column, value, index == 0 && !is_embedded);
            if is_embedded {
                let json = value.unwrap_or(b"null");
                object::parse_strictly(json, true)
                    .map_err(|error| error.in_column(&column.name))?;
                if is_json {
                    content = Content::Embedded(json);
                }
            }
            fields.push((name, column, content));
        }
        if self.format == Format::Integer {
            let problem = "is combined with the `envelope` fields into a structure, which the \"integer\" format cannot represent";
            return Err(ConvertError::new(problem).in_column(&payload.1.name));
        }
        if has_schema {
            self.out.extend(br#"{"schema":{"type":"struct","fields":["#);
            for (index, (name, column, content)) in fields.iter().enumerate() {
                self.out.extend((index > 0).then_some(b','));
                self.schema(column, content, Some(name), 3)
                    .map_err(|error| error.in_column(&column.name))?;
            }
            self.out.extend(br#"],"optional":false,"name":"#);
            Jackson.quote(name, self.out);
            self.out.extend(br#"},"payload":"#);
        }
        if !is_json {
            // The other formats use Java's `Struct.toString()`, which omits null fields.
            self.style = Style::Java;
            self.out.extend(b"Struct");
            fields.retain(|(.., content)| !matches!(content, Content::Null));
        }
        self.out.push(b'{');
        for (index, (name, column, content)) in fields.iter().enumerate() {
            self.out.extend((index > 0).then_some(b','));
            if is_json {
                Jackson.quote(name, self.out)
            } else {
                self.out.extend(name.as_bytes())
            }
            self.out.push(if is_json { b':' } else { b'=' });
            self.value(content, 1 + usize::from(has_schema))
                .map_err(|error| error.in_column(&column.name))?;
        }
        self.out
            .extend_from_slice(if has_schema { b"}}" } else { b"}" });
        Ok(Written::Appended)
    }
}
