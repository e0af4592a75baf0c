//! Writes one value, or several values in an envelope, in the requested format.

use super::column::{Column, Kind, Shape};
use super::expand::{self, Expanded, Root};
use super::form::{ConvertError, Form, Precision, Written};
use super::value::{self, Style};
use super::{default, schema, text};
use crate::core::convert::unexpanded::Reason;
use std::borrow::Cow;

/// Writes a column value in the given format. The output is appended to `out` only if it differs
/// from `value`; see [`Written`].
///
/// Fails, and leaves `out` unchanged, if the value is invalid for the column's type or Debezium's
/// converter would fail on it.
pub fn write(
    form: Form,
    column: &Column,
    value: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Result<Written, ConvertError> {
    write_payload(form, column, value, out, &mut None)
}

/// Works like [`write()`], and sets `unexpanded` if an expanded format leaves the value a string.
pub(in crate::core) fn write_payload(
    form: Form,
    column: &Column,
    value: Option<&[u8]>,
    out: &mut Vec<u8>,
    unexpanded: &mut Option<Reason>,
) -> Result<Written, ConvertError> {
    let begin = out.len();
    let written = match form {
        Form::Text => Ok(plain(column, value, out)),
        Form::Connect(precision) => bare(precision, Style::Header { part: false }, column, value, out),
        Form::Java(precision) => bare(precision, Style::Java, column, value, out),
        Form::Integer => integer(column, value, out),
        Form::Json { schema: false, precision } => {
            let (shape, given) = (column.shape(), value);
            let value = given.filter(|_| value::is_unchanged(shape, Style::Json));
            if value.is_some() {
                Ok(Written::AsIs)
            } else {
                json(form, precision, column, given, out, unexpanded)
            }
        }
        Form::Json { precision, .. } | Form::Expanded { precision, .. } => {
            json(form, precision, column, value, out, unexpanded)
        }
        Form::ExpandedJava { precision, .. } => match Content::new(form, column, value, unexpanded) {
            Content::Expanded { expanded, .. } if expanded.write(false, 0, out).is_ok() => {
                Ok(Written::Appended)
            }
            content => {
                if matches!(content, Content::Expanded { .. }) {
                    *unexpanded = Some(Reason::NoSchema);
                }
                out.truncate(begin);
                bare(precision, Style::Java, column, value, out)
            }
        },
    };
    written.map_err(|error| {
        out.truncate(begin);
        error.of(&column.name)
    })
}

/// Returns whether a payload is null, or a string that Java's `trim()` would make empty, as in
/// Debezium's `EventRouterDelegate`. Binary and numeric values are never blank.
pub fn is_blank(form: Form, column: &Column, value: Option<&[u8]>) -> bool {
    let value = match form {
        Form::Text => value.map(Cow::Borrowed),
        _ => known(column, column.shape(), precision(form), value),
    };
    value.is_none_or(|value| column.is_string() && value.iter().all(|byte| *byte <= b' '))
}

/// Writes a value in PostgreSQL's text format, or as raw bytes for a `bytea`.
fn plain(column: &Column, value: Option<&[u8]>, out: &mut Vec<u8>) -> Written {
    const BYTEA: u32 = 17;
    match value {
        None => Written::Null,
        Some(value) if column.type_oid == BYTEA => {
            text::bytea(value, out);
            Written::Appended
        }
        Some(_) => Written::AsIs,
    }
}

/// Writes a value without JSON quoting or a schema.
fn bare(
    precision: Precision,
    style: Style,
    column: &Column,
    given: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Result<Written, ConvertError> {
    let shape = column.shape();
    if given.is_some() && value::is_unchanged(shape, style) {
        return Ok(Written::AsIs);
    }
    let Some(value) = known(column, shape, precision, given) else { return Ok(Written::Null) };
    value::write(shape, precision, style, &value, out)?;
    Ok(Written::Appended)
}

fn integer(column: &Column, given: Option<&[u8]>, out: &mut Vec<u8>) -> Result<Written, ConvertError> {
    let shape = column.shape();
    let bytes = match shape.kind {
        Kind::Int16 if !shape.array => 2,
        Kind::Int32 if !shape.array => 4,
        Kind::Int64 if !shape.array => 8,
        _ => return Err(ConvertError::new("is not of type smallint, integer or bigint")),
    };
    let Some(value) = known(column, shape, Precision::default(), given) else { return Ok(Written::Null) };
    let number: i64 = value::parse(&value)?;
    out.extend_from_slice(&number.to_be_bytes()[8 - bytes..]);
    Ok(Written::Appended)
}

/// Returns the value as Debezium's struct would, with the column's DEFAULT in place of a null.
fn known<'a>(
    column: &'a Column,
    shape: Shape<'_>,
    precision: Precision,
    value: Option<&'a [u8]>,
) -> Option<Cow<'a, [u8]>> {
    value::known(shape, precision, value).map(Cow::Borrowed).or_else(|| default::value(column, shape))
}

fn json(
    form: Form,
    precision: Precision,
    column: &Column,
    value: Option<&[u8]>,
    out: &mut Vec<u8>,
    unexpanded: &mut Option<Reason>,
) -> Result<Written, ConvertError> {
    let schema = has_schema(form);
    let content = Content::new(form, column, value, unexpanded);
    if schema {
        out.extend_from_slice(b"{\"schema\":");
        content.schema(precision, None, 1, out)?;
        out.extend_from_slice(b",\"payload\":");
    }
    content.value(precision, usize::from(schema), out)?;
    if schema {
        out.push(b'}');
    }
    Ok(Written::Appended)
}

fn precision(form: Form) -> Precision {
    match form {
        Form::Text | Form::Integer => Precision::default(),
        Form::Connect(precision) | Form::Java(precision) => precision,
        Form::Json { precision, .. }
        | Form::Expanded { precision, .. }
        | Form::ExpandedJava { precision, .. } => precision,
    }
}

fn has_schema(form: Form) -> bool {
    matches!(form, Form::Json { schema: true, .. } | Form::Expanded { schema: true, .. })
}

/// The input of a converter: a column value, or an expanded JSON payload.
enum Content<'a> {
    Column {
        column: &'a Column,
        shape: Shape<'a>,
        value: Option<Cow<'a, [u8]>>,
    },
    Expanded {
        column: &'a Column,
        expanded: Expanded<'a>,
    },
    /// An empty JSON array in an expanded format, which is written as a string without a schema.
    EmptyArray(&'a [u8]),
}

impl<'a> Content<'a> {
    fn new(form: Form, column: &'a Column, value: Option<&'a [u8]>, unexpanded: &mut Option<Reason>) -> Self {
        let shape = column.shape();
        let value = known(column, shape, precision(form), value);
        let (Form::Expanded { nulls, empty_arrays, .. } | Form::ExpandedJava { nulls, empty_arrays, .. }) =
            form
        else {
            return Content::Column { column, shape, value };
        };
        let text = match &value {
            Some(Cow::Borrowed(text)) if column.is_string() => Some(*text),
            _ => None,
        };
        match text.and_then(|text| expand::read(text, column.is_jsonb(), nulls, empty_arrays, unexpanded)) {
            None => Content::Column { column, shape, value },
            Some(Root::EmptyArray(text)) => Content::EmptyArray(text),
            Some(Root::Value(expanded)) => Content::Expanded { column, expanded },
        }
    }

    /// Writes the schema. `depth` is the number of enclosing JSON objects and arrays.
    fn schema(
        &self,
        precision: Precision,
        field: Option<&str>,
        depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), ConvertError> {
        match self {
            Content::Column { column, .. } => schema::write(column, precision, field, out),
            Content::Expanded { column, expanded } => Ok(expanded.schema(&column.name, field, depth, out)?),
            Content::EmptyArray(_) => {
                out.extend_from_slice(b"null");
                Ok(())
            }
        }
    }

    fn value(&self, precision: Precision, depth: usize, out: &mut Vec<u8>) -> Result<(), ConvertError> {
        match self {
            Content::Column { value: None, .. } => out.extend_from_slice(b"null"),
            Content::Column { shape, value: Some(value), .. } => {
                value::write(*shape, precision, Style::Json, value, out)?;
            }
            Content::Expanded { expanded, .. } => expanded.write(true, depth, out)?,
            Content::EmptyArray(text) => text::json_string(text, out),
        }
        Ok(())
    }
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
/// Fails in the same cases as [`write()`], and if an expanded payload is an empty array.
pub fn write_envelope(
    form: Form,
    name: &str,
    payload: (&Column, Option<&[u8]>),
    others: &[(&str, &Column, Option<&[u8]>)],
    out: &mut Vec<u8>,
) -> Result<Written, ConvertError> {
    write_payload_envelope(form, name, payload, others, out, &mut None)
}

/// Works like [`write_envelope`], and sets `unexpanded` if an expanded format leaves the payload a string.
pub(in crate::core) fn write_payload_envelope(
    form: Form,
    name: &str,
    payload: (&Column, Option<&[u8]>),
    others: &[(&str, &Column, Option<&[u8]>)],
    out: &mut Vec<u8>,
    unexpanded: &mut Option<Reason>,
) -> Result<Written, ConvertError> {
    let begin = out.len();
    let written = envelope(form, name, payload, others, out, unexpanded);
    written.inspect_err(|_| out.truncate(begin))
}

fn envelope(
    form: Form,
    name: &str,
    (column, value): (&Column, Option<&[u8]>),
    others: &[(&str, &Column, Option<&[u8]>)],
    out: &mut Vec<u8>,
    unexpanded: &mut Option<Reason>,
) -> Result<Written, ConvertError> {
    let payload = || std::iter::once(("payload", column, value, form));
    let fields = || {
        payload()
            .chain(others.iter().map(|&(name, column, value)| (name, column, value, without_expansion(form))))
    };
    let precision = match form {
        Form::Text => return text_envelope(fields(), out),
        Form::Integer => {
            return Err(ConvertError::new("is part of an envelope, which cannot be written in the integer format").of(&column.name));
        }
        Form::Connect(precision) | Form::Java(precision) | Form::ExpandedJava { precision, .. } => {
            return struct_envelope(precision, fields(), out, unexpanded);
        }
        Form::Json { precision, .. } | Form::Expanded { precision, .. } => precision,
    };
    let schema = has_schema(form);
    let contents: Vec<_> = fields()
        .map(|(name, column, value, form)| (name, column, Content::new(form, column, value, unexpanded)))
        .collect();
    if let Some((_, column, _)) =
        contents.iter().find(|(.., content)| matches!(content, Content::EmptyArray(_)))
    {
        return Err(empty_array().of(&column.name));
    }
    if schema {
        out.extend_from_slice(b"{\"schema\":{\"type\":\"struct\",\"fields\":");
        list(b'[', &contents, out, |(name, _, content), out| content.schema(precision, Some(name), 3, out))?;
        out.extend_from_slice(b",\"optional\":false,\"name\":");
        text::json_string(name.as_bytes(), out);
        out.extend_from_slice(b"},\"payload\":");
    }
    list(b'{', &contents, out, |(name, _, content), out| {
        text::json_string(name.as_bytes(), out);
        out.push(b':');
        content.value(precision, 1 + usize::from(schema), out)
    })?;
    if schema {
        out.push(b'}');
    }
    Ok(Written::Appended)
}

/// Returns the format for the envelope's other fields, because only the payload is expanded.
fn without_expansion(form: Form) -> Form {
    match form {
        Form::Expanded { schema, precision, .. } => Form::Json { schema, precision },
        Form::ExpandedJava { precision, .. } => Form::Java(precision),
        form => form,
    }
}

fn empty_array() -> ConvertError {
    ConvertError::new(
        "contains an empty JSON array, so it cannot be expanded in an envelope (a Debezium task fails on it too)",
    )
}

/// Writes the fields, separated by commas, between the bracket `open` and its counterpart.
fn list<'a>(
    open: u8,
    fields: &[(&str, &Column, Content<'a>)],
    out: &mut Vec<u8>,
    mut write: impl FnMut(&(&str, &Column, Content<'a>), &mut Vec<u8>) -> Result<(), ConvertError>,
) -> Result<(), ConvertError> {
    out.push(open);
    for (at, field) in fields.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        write(field, out).map_err(|error| error.of(&field.1.name))?;
    }
    out.push(open + 2); // in ASCII, ] and } come two after [ and {
    Ok(())
}

type Field<'a> = (&'a str, &'a Column, Option<&'a [u8]>, Form);

fn text_envelope<'a>(
    fields: impl Iterator<Item = Field<'a>>,
    out: &mut Vec<u8>,
) -> Result<Written, ConvertError> {
    let mut before = b'{';
    for (name, column, value, _) in fields {
        out.push(std::mem::replace(&mut before, b','));
        text::json_string(name.as_bytes(), out);
        out.push(b':');
        value::as_json(column.shape(), value, out);
    }
    out.push(b'}');
    Ok(Written::Appended)
}

/// Writes an envelope like Java's `Struct.toString()`, which omits null fields.
fn struct_envelope<'a>(
    precision: Precision,
    fields: impl Iterator<Item = Field<'a>>,
    out: &mut Vec<u8>,
    unexpanded: &mut Option<Reason>,
) -> Result<Written, ConvertError> {
    out.extend_from_slice(b"Struct");
    let mut before = b'{';
    for (name, column, value, form) in fields {
        let shape = column.shape();
        let content = Content::new(form, column, value, unexpanded);
        if let Content::Column { value: None, .. } = content {
            continue;
        }
        out.push(std::mem::replace(&mut before, b','));
        out.extend_from_slice(name.as_bytes());
        out.push(b'=');
        match content {
            Content::Column { value: Some(value), .. } => {
                value::write(shape, precision, Style::Java, &value, out)
            }
            Content::Column { value: None, .. } => Ok(()),
            Content::Expanded { expanded, .. } => expanded.write(false, 1, out).map_err(Into::into),
            Content::EmptyArray(_) => Err(empty_array()),
        }
        .map_err(|error| error.of(&column.name))?;
    }
    if before == b'{' {
        out.push(before);
    }
    out.push(b'}');
    Ok(Written::Appended)
}
