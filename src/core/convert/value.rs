//! Writes a column value as a Kafka Connect converter writes the corresponding Java value.

use super::column::{Kind, Measure, Shape};
use super::digits::{self, Decimal};
use super::form::{ConvertError, Precision, shown};
use super::{array, text, time};
use std::borrow::Cow;
use std::io::Write;

/// The converter whose output is reproduced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    /// `JsonConverter`.
    Json,
    /// `SimpleHeaderConverter`. `part` is true for an element of a list, and false for a whole
    /// header value.
    Header { part: bool },
    /// Java's `toString()`.
    Java,
}

/// Returns whether the converter's output equals PostgreSQL's text output.
pub(super) fn is_unchanged(shape: Shape<'_>, style: Style) -> bool {
    match shape.kind {
        _ if shape.array => false,
        Kind::Int16 | Kind::Int32 | Kind::Int64 => true,
        Kind::Text(_) | Kind::Enum(_) => matches!(style, Style::Header { part: false } | Style::Java),
        _ => false,
    }
}

/// Returns the value, or `None` if Debezium replaces it with null. That applies to a non-finite
/// `numeric`, and to values that `TableSchemaBuilder` cannot convert, such as a timestamp beyond
/// 64-bit nanoseconds.
pub(super) fn known<'a>(shape: Shape<'_>, precision: Precision, value: Option<&'a [u8]>) -> Option<&'a [u8]> {
    let nanoseconds = shape.kind.measure(precision) == Measure::Nanoseconds;
    value.filter(|value| match shape.kind {
        _ if shape.array => true,
        Kind::Numeric | Kind::Decimal { .. } => !matches!(*value, b"NaN" | b"Infinity" | b"-Infinity"),
        Kind::Timestamp(_) if nanoseconds => {
            time::timestamp(value).map_or(true, |micros| time::nanoseconds(micros).is_some())
        }
        _ => true,
    })
}

/// Appends a value or an array of them.
pub(super) fn write(
    shape: Shape<'_>,
    precision: Precision,
    style: Style,
    value: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    if !shape.array {
        return one(shape.kind, precision, style, value, out);
    }
    let (part, comma) = match style {
        Style::Java => (style, &b", "[..]),
        Style::Header { .. } => (Style::Header { part: true }, &b","[..]),
        Style::Json => (style, &b","[..]),
    };
    out.push(b'[');
    let mut first = true;
    array::elements(value, |element| {
        if !std::mem::take(&mut first) {
            out.extend_from_slice(comma);
        }
        match element {
            Some(element) => one(shape.kind, precision, part, element, out)?,
            None => out.extend_from_slice(b"null"),
        }
        Ok(())
    })?;
    out.push(b']');
    Ok(())
}

fn one(
    kind: Kind<'_>,
    precision: Precision,
    style: Style,
    value: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    match kind {
        Kind::Text(_) | Kind::Enum(_) => string(style, value, out),
        Kind::Int16 | Kind::Int32 | Kind::Int64 => out.extend_from_slice(value),
        Kind::Boolean | Kind::Bit => {
            let text: &[u8] = if matches!(value, b"t" | b"1") { b"true" } else { b"false" };
            out.extend_from_slice(text);
        }
        Kind::Float32 => {
            let value = parse::<f32>(value)?;
            in_quotes(style == Style::Json && !value.is_finite(), out, |out| digits::float(value, out));
        }
        Kind::Float64 => {
            let value = parse::<f64>(value)?;
            in_quotes(style == Style::Json && !value.is_finite(), out, |out| digits::double(value, out));
        }
        Kind::Bytes => {
            let mut bytes = Vec::with_capacity(value.len() / 2);
            text::bytea(value, &mut bytes);
            return binary(style, &bytes, out);
        }
        Kind::Numeric => return variable(style, value, out),
        Kind::Digits(_) => string(style, digits(value), out),
        Kind::Decimal { precision, scale } => return decimal(style, precision.is_none(), scale, value, out),
        Kind::Date => date(kind.measure(precision), style, time::date(value)?, out),
        Kind::Time(_) => {
            let micros = time::time(value)?;
            time_or_timestamp(
                kind.measure(precision),
                style,
                micros,
                |out| time::iso_time(micros, None, out),
                out,
            )?;
        }
        Kind::Timestamp(_) => {
            let micros = time::timestamp(value)?;
            let iso = |out: &mut Vec<u8>| time::iso_timestamp(micros, None, out);
            time_or_timestamp(kind.measure(precision), style, micros, iso, out)?;
        }
        Kind::TimeTz => {
            let micros = time::time(value)?;
            in_quotes(style.quotes(), out, |out| time::iso_time(micros, None, out));
        }
        Kind::TimestampTz(_) if value.ends_with(b"infinity") => string(style, value, out),
        Kind::TimestampTz(digits) => {
            let micros = time::timestamp(value)?;
            in_quotes(style.quotes(), out, |out| time::iso_timestamp(micros, Some(digits), out));
        }
        Kind::Interval => digits::integer(time::interval(value)?, out),
        Kind::Bits(_) if style == Style::Java => return Err(lost("a bit string")),
        Kind::Bits(_) => in_quotes(style.quotes(), out, |out| text::base64(&bits(value), out)),
    }
    Ok(())
}

/// Appends a value as JSON that is as close as possible to PostgreSQL's text output. JSON and
/// numbers are unchanged, booleans become `true` or `false`, and other types become strings.
pub(super) fn as_json(shape: Shape<'_>, value: Option<&[u8]>, out: &mut Vec<u8>) {
    const JSON: Kind<'_> = Kind::Text(Some("io.debezium.data.Json"));
    let Some(value) = value else { return out.extend_from_slice(b"null") };
    let is_number = || value.last().is_some_and(u8::is_ascii_digit);
    match shape.kind {
        _ if shape.array => text::json_string(value, out),
        JSON => out.extend_from_slice(value),
        Kind::Int16 | Kind::Int32 | Kind::Int64 => out.extend_from_slice(value),
        Kind::Float32
        | Kind::Float64
        | Kind::Numeric
        | Kind::Digits(_)
        | Kind::Decimal { precision: Some(_), .. }
            if is_number() =>
        {
            out.extend_from_slice(value);
        }
        Kind::Boolean => out.extend_from_slice(if value == b"t" { b"true" } else { b"false" }),
        Kind::Bytes => {
            let mut bytes = Vec::with_capacity(value.len() / 2);
            text::bytea(value, &mut bytes);
            in_quotes(true, out, |out| text::base64(&bytes, out));
        }
        _ => text::json_string(value, out),
    }
}

impl Style {
    /// Returns whether strings are quoted in this style.
    fn quotes(self) -> bool {
        matches!(self, Style::Json | Style::Header { part: true })
    }
}

/// Calls `write`, and surrounds its output with quotes if `quotes` is true. The output must not
/// need escaping.
fn in_quotes(quotes: bool, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let quote: &[u8] = if quotes { b"\"" } else { b"" };
    out.extend_from_slice(quote);
    write(out);
    out.extend_from_slice(quote);
}

pub(super) fn string(style: Style, value: &[u8], out: &mut Vec<u8>) {
    match style {
        Style::Json => text::json_string(value, out),
        Style::Header { part: true } => text::quoted(value, out),
        Style::Header { part: false } | Style::Java => out.extend_from_slice(value),
    }
}

fn binary(style: Style, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), ConvertError> {
    if style == Style::Java {
        let _ = write!(out, "java.nio.HeapByteBuffer[pos=0 lim={0} cap={0}]", bytes.len());
    } else {
        in_quotes(style.quotes(), out, |out| text::base64(bytes, out));
    }
    Ok(())
}

pub(super) fn parse<T: std::str::FromStr>(value: &[u8]) -> Result<T, ConvertError> {
    let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| ConvertError::new(format!("does not contain a valid number: {}", shown(value))))
}

fn lost(what: &str) -> ConvertError {
    ConvertError::new(format!("is {what}, for which Kafka Connect's StringConverter writes only a memory address"))
}

/// Returns a `numeric` as a string. Non-finite values get the names from Debezium's
/// `SpecialValueDecimal`.
fn digits(value: &[u8]) -> &[u8] {
    match value {
        b"NaN" => b"NAN",
        b"Infinity" => b"POSITIVE_INFINITY",
        b"-Infinity" => b"NEGATIVE_INFINITY",
        number => number,
    }
}

/// Appends a `numeric` without a declared scale as Debezium's `VariableScaleDecimal`.
fn variable(style: Style, value: &[u8], out: &mut Vec<u8>) -> Result<(), ConvertError> {
    if style == Style::Java {
        return Err(lost("a numeric without a scale"));
    }
    let Some(number) = Decimal::parse(value).map(Decimal::stripped) else {
        out.extend_from_slice(b"null");
        return Ok(());
    };
    let _ = write!(out, r#"{{"scale":{},"value":""#, number.scale());
    number.base64(out);
    out.extend_from_slice(b"\"}");
    Ok(())
}

fn decimal(
    style: Style,
    money: bool,
    scale: u32,
    value: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    let text: Cow<'_, [u8]> = if money {
        // The server formats money according to lc_monetary, as in `-$1,234.50`.
        value.iter().copied().filter(|byte| byte.is_ascii_digit() || matches!(byte, b'-' | b'.')).collect()
    } else {
        value.into()
    };
    let Some(number) = Decimal::parse(&text) else {
        out.extend_from_slice(b"null");
        return Ok(());
    };
    if number.scale() != scale as usize {
        return Err(ConvertError::new(format!(
            "does not contain a number with scale {scale}: {}",
                        shown(value)
        )));
    }
    match style {
        Style::Json => in_quotes(true, out, |out| number.base64(out)),
        _ => number.print(out),
    }
    Ok(())
}

fn date(measure: Measure, style: Style, days: i64, out: &mut Vec<u8>) {
    match (measure, style) {
        (Measure::Iso, _) => in_quotes(style.quotes(), out, |out| {
            time::iso_date(days, out);
            out.push(b'Z');
        }),
        (Measure::Java, Style::Header { .. }) => time::connect_date(days.saturating_mul(86_400_000), out),
        (Measure::Java, Style::Java) => time::java_date(days.saturating_mul(86_400_000), out),
        _ => digits::integer(days, out),
    }
}

fn time_or_timestamp(
    measure: Measure,
    style: Style,
    micros: i64,
    iso: impl FnOnce(&mut Vec<u8>),
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    let milliseconds = micros.div_euclid(1000);
    match (measure, style) {
        (Measure::Iso, _) => in_quotes(style.quotes(), out, iso),
        (Measure::Java, Style::Header { .. }) => time::connect_date(milliseconds, out),
        (Measure::Java, Style::Java) => time::java_date(milliseconds, out),
        (Measure::Milliseconds | Measure::Java, _) => digits::integer(milliseconds, out),
        (Measure::Microseconds, _) => digits::integer(micros, out),
        (Measure::Nanoseconds, _) => {
            let beyond = || ConvertError::new("contains a timestamp that does not fit in 64-bit nanoseconds");
            digits::integer(time::nanoseconds(micros).ok_or_else(beyond)?, out);
        }
    }
    Ok(())
}

/// Converts a bit string to bytes as Debezium does: the last bit is the lowest bit of the first
/// byte, and trailing zero bytes are dropped.
fn bits(value: &[u8]) -> Vec<u8> {
    let byte = |bits: &[u8]| bits.iter().fold(0, |byte, bit| byte << 1 | u8::from(*bit == b'1'));
    let mut bytes: Vec<u8> = value.rchunks(8).map(byte).collect();
    while bytes.last() == Some(&0) {
        bytes.pop();
    }
    bytes
}
