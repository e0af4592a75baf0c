//! Writes one value, or several values in an envelope, in the requested format.

use super::column::{Column, ColumnType, ScalarType};
use super::expand::{self, Expanded, ExpandedRoot};
use super::format::{ConvertError, Format, Precision, Written};
use super::value::{self, ConverterStyle};
use super::{default, json, schema, text};
use crate::core::convert::unexpanded::UnexpandedReason;
use std::borrow::Cow;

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
) -> Result<Written, ConvertError> {
    write_payload(form, column, value, out, &mut None)
}

/// Works like [`write()`], and sets `unexpanded` if an expanded format leaves the value a string.
pub(in crate::core) fn write_payload(
    form: Format,
    column: &Column,
    value: Option<&[u8]>,
    out: &mut Vec<u8>,
    unexpanded: &mut Option<UnexpandedReason>,
) -> Result<Written, ConvertError> {
    let begin = out.len();
    let written = match form {
        Format::Text => Ok(write_text(column, value, out)),
        Format::Connect(precision) => write_unquoted(
            precision,
            ConverterStyle::Header { part: false },
            column,
            value,
            out,
        ),
        Format::Java(precision) => {
            write_unquoted(precision, ConverterStyle::Java, column, value, out)
        }
        Format::Integer => integer(column, value, out),
        Format::Json {
            schema: false,
            precision,
        } => {
            let shape = column.column_type();
            let given = value;
            let value = given.filter(|_| value::is_unchanged(shape, ConverterStyle::Json));
            if value.is_some() {
                Ok(Written::AsIs)
            } else {
                json(form, precision, column, given, out, unexpanded)
            }
        }
        Format::Json { precision, .. } | Format::Expanded { precision, .. } => {
            json(form, precision, column, value, out, unexpanded)
        }
        Format::ExpandedJava { precision, .. } => {
            match ConverterInput::new(form, column, value, unexpanded) {
                ConverterInput::Expanded { expanded, .. }
                    if expanded.write(false, 0, out).is_ok() =>
                {
                    Ok(Written::Appended)
                }
                content => {
                    if matches!(content, ConverterInput::Expanded { .. }) {
                        *unexpanded = Some(UnexpandedReason::NoSchema);
                    }
                    out.truncate(begin);
                    write_unquoted(precision, ConverterStyle::Java, column, value, out)
                }
            }
        }
    };
    written.map_err(|error| {
        out.truncate(begin);
        error.in_column(&column.name)
    })
}

/// Returns whether a payload is null, or a string that Java's `trim()` would make empty, as in
/// Debezium's `EventRouterDelegate`. Binary and numeric values are never blank.
pub fn is_blank(format: Format, column: &Column, value: Option<&[u8]>) -> bool {
    let value = match format {
        Format::Text => value.map(Cow::Borrowed),
        _ => value_or_default(column, column.column_type(), precision(format), value),
    };
    value.is_none_or(|value| column.is_string() && value.iter().all(|byte| *byte <= b' '))
}

/// Writes a value in PostgreSQL's text format, or as raw bytes for a `bytea`.
fn write_text(column: &Column, value: Option<&[u8]>, out: &mut Vec<u8>) -> Written {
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
fn write_unquoted(
    precision: Precision,
    style: ConverterStyle,
    column: &Column,
    given: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Result<Written, ConvertError> {
    let shape = column.column_type();
    if given.is_some() && value::is_unchanged(shape, style) {
        return Ok(Written::AsIs);
    }
    let Some(value) = value_or_default(column, shape, precision, given) else {
        return Ok(Written::Null);
    };
    value::write(shape, precision, style, &value, out)?;
    Ok(Written::Appended)
}

fn integer(
    column: &Column,
    given: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Result<Written, ConvertError> {
    let shape = column.column_type();
    let bytes = match shape.kind {
        ScalarType::Int16 if !shape.array => 2,
        ScalarType::Int32 if !shape.array => 4,
        ScalarType::Int64 if !shape.array => 8,
        _ => {
            return Err(ConvertError::new(
                "is not of type smallint, integer or bigint",
            ));
        }
    };
    let Some(value) = value_or_default(column, shape, Precision::default(), given) else {
        return Ok(Written::Null);
    };
    let number: i64 = value::parse(&value)?;
    out.extend_from_slice(&number.to_be_bytes()[8 - bytes..]);
    Ok(Written::Appended)
}

/// Returns the value as Debezium's struct would, with the column's DEFAULT in place of a null.
fn value_or_default<'a>(
    column: &'a Column,
    shape: ColumnType<'_>,
    precision: Precision,
    value: Option<&'a [u8]>,
) -> Option<Cow<'a, [u8]>> {
    value::representable(shape, precision, value)
        .map(Cow::Borrowed)
        .or_else(|| default::value(column, shape))
}

fn json(
    form: Format,
    precision: Precision,
    column: &Column,
    value: Option<&[u8]>,
    out: &mut Vec<u8>,
    unexpanded: &mut Option<UnexpandedReason>,
) -> Result<Written, ConvertError> {
    let schema = has_schema(form);
    let content = ConverterInput::new(form, column, value, unexpanded);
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

fn precision(format: Format) -> Precision {
    match format {
        Format::Text | Format::Integer => Precision::default(),
        Format::Connect(precision) | Format::Java(precision) => precision,
        Format::Json { precision, .. }
        | Format::Expanded { precision, .. }
        | Format::ExpandedJava { precision, .. } => precision,
    }
}

fn has_schema(format: Format) -> bool {
    matches!(
        format,
        Format::Json { schema: true, .. } | Format::Expanded { schema: true, .. }
    )
}

/// The input of a converter: a column value, or an expanded JSON payload.
enum ConverterInput<'a> {
    Column {
        column: &'a Column,
        shape: ColumnType<'a>,
        value: Option<Cow<'a, [u8]>>,
    },
    Expanded {
        column: &'a Column,
        expanded: Expanded<'a>,
    },
    /// An empty JSON array in an expanded format, which is written as a string without a schema.
    EmptyArray(&'a [u8]),
    /// An envelope field whose text is JSON, which is written unchanged. It has no schema.
    Embedded(&'a [u8]),
}

impl<'a> ConverterInput<'a> {
    fn new(
        format: Format,
        column: &'a Column,
        value: Option<&'a [u8]>,
        unexpanded: &mut Option<UnexpandedReason>,
    ) -> Self {
        let shape = column.column_type();
        let value = value_or_default(column, shape, precision(format), value);
        let (Format::Expanded {
            nulls,
            empty_arrays,
            ..
        }
        | Format::ExpandedJava {
            nulls,
            empty_arrays,
            ..
        }) = format
        else {
            return ConverterInput::Column {
                column,
                shape,
                value,
            };
        };
        let text = match &value {
            Some(Cow::Borrowed(text)) if column.is_string() => Some(*text),
            _ => None,
        };
        match text
            .and_then(|text| expand::read(text, column.is_jsonb(), nulls, empty_arrays, unexpanded))
        {
            None => ConverterInput::Column {
                column,
                shape,
                value,
            },
            Some(ExpandedRoot::EmptyArray(text)) => ConverterInput::EmptyArray(text),
            Some(ExpandedRoot::Value(expanded)) => ConverterInput::Expanded { column, expanded },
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
            ConverterInput::Column { column, .. } => schema::write(column, precision, field, out),
            ConverterInput::Expanded { column, expanded } => {
                Ok(expanded.schema(&column.name, field, depth, out)?)
            }
            ConverterInput::EmptyArray(_) | ConverterInput::Embedded(_) => {
                out.extend_from_slice(b"null");
                Ok(())
            }
        }
    }

    fn value(
        &self,
        precision: Precision,
        depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), ConvertError> {
        match self {
            ConverterInput::Column { value: None, .. } => out.extend_from_slice(b"null"),
            ConverterInput::Column {
                shape,
                value: Some(value),
                ..
            } => {
                value::write(*shape, precision, ConverterStyle::Json, value, out)?;
            }
            ConverterInput::Expanded { expanded, .. } => expanded.write(true, depth, out)?,
            ConverterInput::EmptyArray(text) => text::json_string(text, out),
            ConverterInput::Embedded(text) => out.extend_from_slice(text),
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
    form: Format,
    name: &str,
    payload: (&Column, Option<&[u8]>),
    others: &[(&str, &Column, Option<&[u8]>)],
    out: &mut Vec<u8>,
) -> Result<Written, ConvertError> {
    write_payload_envelope(form, name, payload, others, &[], out, &mut None)
}

/// Works like [`write_envelope`], and sets `unexpanded` if an expanded format leaves the payload a string.
/// The fields that `embedded` names must contain JSON, which the formats without a schema write unchanged.
pub(in crate::core) fn write_payload_envelope(
    form: Format,
    name: &str,
    payload: (&Column, Option<&[u8]>),
    others: &[(&str, &Column, Option<&[u8]>)],
    embedded: &[String],
    out: &mut Vec<u8>,
    unexpanded: &mut Option<UnexpandedReason>,
) -> Result<Written, ConvertError> {
    let begin = out.len();
    let written = envelope(form, name, payload, others, embedded, out, unexpanded);
    written.inspect_err(|_| out.truncate(begin))
}

fn envelope(
    form: Format,
    name: &str,
    (column, value): (&Column, Option<&[u8]>),
    others: &[(&str, &Column, Option<&[u8]>)],
    embedded: &[String],
    out: &mut Vec<u8>,
    unexpanded: &mut Option<UnexpandedReason>,
) -> Result<Written, ConvertError> {
    let is_embedded = |name: &str| embedded.iter().any(|field| field == name);
    for (_, column, value) in others.iter().filter(|(name, ..)| is_embedded(name)) {
        let checked = value.map_or(Ok(()), json::validate);
        checked.map_err(|error| error.in_column(&column.name))?;
    }
    let payload = || std::iter::once(("payload", column, value, form));
    let fields = || {
        payload().chain(
            others
                .iter()
                .map(|&(name, column, value)| (name, column, value, without_expansion(form))),
        )
    };
    let precision = match form {
        Format::Text => return text_envelope(fields(), is_embedded, out),
        Format::Integer => {
            return Err(ConvertError::new(
                "is combined with the `envelope` fields into a structure, which the \"integer\" format cannot represent",
            )
            .in_column(&column.name));
        }
        Format::Connect(precision)
        | Format::Java(precision)
        | Format::ExpandedJava { precision, .. } => {
            return struct_envelope(precision, fields(), out, unexpanded);
        }
        Format::Json { precision, .. } | Format::Expanded { precision, .. } => precision,
    };
    let schema = has_schema(form);
    let contents: Vec<_> = fields()
        .map(|(name, column, value, form)| {
            let content = if is_embedded(name) {
                ConverterInput::Embedded(value.unwrap_or(b"null"))
            } else {
                ConverterInput::new(form, column, value, unexpanded)
            };
            (name, column, content)
        })
        .collect();
    if let Some((_, column, _)) = contents
        .iter()
        .find(|(.., content)| matches!(content, ConverterInput::EmptyArray(_)))
    {
        return Err(empty_array().in_column(&column.name));
    }
    if schema {
        out.extend_from_slice(b"{\"schema\":{\"type\":\"struct\",\"fields\":");
        list(b'[', &contents, out, |(name, _, content), out| {
            content.schema(precision, Some(name), 3, out)
        })?;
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
fn without_expansion(format: Format) -> Format {
    match format {
        Format::Expanded {
            schema, precision, ..
        } => Format::Json { schema, precision },
        Format::ExpandedJava { precision, .. } => Format::Java(precision),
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
    fields: &[(&str, &Column, ConverterInput<'a>)],
    out: &mut Vec<u8>,
    mut write: impl FnMut(
        &(&str, &Column, ConverterInput<'a>),
        &mut Vec<u8>,
    ) -> Result<(), ConvertError>,
) -> Result<(), ConvertError> {
    out.push(open);
    for (at, field) in fields.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        write(field, out).map_err(|error| error.in_column(&field.1.name))?;
    }
    out.push(open + 2); // in ASCII, ] and } come two after [ and {
    Ok(())
}

type EnvelopeField<'a> = (&'a str, &'a Column, Option<&'a [u8]>, Format);

fn text_envelope<'a>(
    fields: impl Iterator<Item = EnvelopeField<'a>>,
    is_embedded: impl Fn(&str) -> bool,
    out: &mut Vec<u8>,
) -> Result<Written, ConvertError> {
    let mut separator = b'{';
    for (name, column, value, _) in fields {
        out.push(std::mem::replace(&mut separator, b','));
        text::json_string(name.as_bytes(), out);
        out.push(b':');
        match value.filter(|_| is_embedded(name)) {
            Some(embedded) => out.extend_from_slice(embedded),
            None => value::as_json(column.column_type(), value, out),
        }
    }
    out.push(b'}');
    Ok(Written::Appended)
}

/// Writes an envelope like Java's `Struct.toString()`, which omits null fields.
fn struct_envelope<'a>(
    precision: Precision,
    fields: impl Iterator<Item = EnvelopeField<'a>>,
    out: &mut Vec<u8>,
    unexpanded: &mut Option<UnexpandedReason>,
) -> Result<Written, ConvertError> {
    out.extend_from_slice(b"Struct");
    let mut separator = b'{';
    for (name, column, value, format) in fields {
        let shape = column.column_type();
        let content = ConverterInput::new(format, column, value, unexpanded);
        if let ConverterInput::Column { value: None, .. } = content {
            continue;
        }
        out.push(std::mem::replace(&mut separator, b','));
        out.extend_from_slice(name.as_bytes());
        out.push(b'=');
        match content {
            ConverterInput::Column {
                value: Some(value), ..
            } => value::write(shape, precision, ConverterStyle::Java, &value, out),
            ConverterInput::Column { value: None, .. } => Ok(()),
            ConverterInput::Expanded { expanded, .. } => {
                expanded.write(false, 1, out).map_err(Into::into)
            }
            ConverterInput::EmptyArray(_) => Err(empty_array()),
            ConverterInput::Embedded(_) => unreachable!("only a JSON envelope embeds a field"),
        }
        .map_err(|error| error.in_column(&column.name))?;
    }
    if separator == b'{' {
        out.push(separator);
    }
    out.push(b'}');
    Ok(Written::Appended)
}
