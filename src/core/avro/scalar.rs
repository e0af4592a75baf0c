//! Encodes the types that contain no other types.

use super::binary::{self, reserve_count, set_length, write_bytes, write_long};
use super::failure::Misfit;
use super::json::{JsonString, JsonToken, is_number};
use super::limits::MAX_DIGITS;
use super::node::TypeNode;
use super::number::{DecimalText, to_long};
use super::time;
use super::types::AvroType;

/// Appends the encoding of a value from an event. On failure, `out` might end with a part of it.
#[inline]
pub(super) fn write(
    node: &TypeNode,
    token: JsonToken<'_>,
    out: &mut Vec<u8>,
) -> Result<(), Misfit> {
    match (&node.definition, token) {
        (AvroType::Null, JsonToken::Null) => {}
        (AvroType::Boolean, JsonToken::Boolean(value)) => out.push(value.into()),
        (AvroType::Boolean, JsonToken::Plain("t" | "true")) => out.push(1),
        (AvroType::Boolean, JsonToken::Plain("f" | "false")) => out.push(0),
        (AvroType::String, JsonToken::String(string)) => write_string(string, out),
        (AvroType::String, JsonToken::Plain(text)) => write_bytes(text.as_bytes(), out),
        (AvroType::Bytes(size), JsonToken::Plain(text)) if !text.starts_with("\\x") => {
            return write_binary(*size, out, |out| {
                out.extend_from_slice(text.as_bytes());
                Some(())
            });
        }
        (definition, JsonToken::Integer(text) | JsonToken::Real(text)) => {
            return write_number(definition, text, out);
        }
        (definition, JsonToken::Plain(text)) if is_number(text) => {
            return write_number(definition, text, out);
        }
        (_, JsonToken::Plain(text)) => return write_parsed(node, text, out),
        (_, JsonToken::String(string)) => return write_parsed(node, &string.text(), out),
        _ => return Err(Misfit::Type),
    }
    Ok(())
}

#[inline]
pub(super) fn write_string(string: JsonString<'_>, out: &mut Vec<u8>) {
    if !string.has_escapes {
        return write_bytes(string.raw.as_bytes(), out);
    }
    let length = reserve_count(out);
    string.unescape(|part| out.extend_from_slice(part.as_bytes()));
    set_length(length, out);
}

/// Appends the encoding of a field's default. The Avro specification ("Records") writes it as a
/// value of the underlying type, and bytes as the code points 0 to 255.
pub(super) fn write_default(
    node: &TypeNode,
    token: JsonToken<'_>,
    out: &mut Vec<u8>,
) -> Result<(), Misfit> {
    use AvroType::{BigDecimal, BinaryUuid, Bytes, Decimal};
    let JsonToken::String(string) = token else {
        return write(node, token, out);
    };
    let size = match node.definition {
        Bytes(size) | Decimal { size, .. } | BinaryUuid(size) => size,
        BigDecimal => None,
        _ => return write(node, token, out),
    };
    let text = string.text();
    // Consumers would fail to convert these bytes to the logical type.
    match node.definition {
        Decimal { .. } | BigDecimal if text.is_empty() => return Err(Misfit::Type),
        BinaryUuid(_) if text.chars().count() != 16 => return Err(Misfit::Type),
        _ => {}
    }
    write_binary(size, out, |out| {
        for character in text.chars() {
            out.push(character.try_into().ok()?);
        }
        Some(())
    })
}

/// Encodes `text`, which is a JSON number.
fn write_number(definition: &AvroType, text: &str, out: &mut Vec<u8>) -> Result<(), Misfit> {
    // A number that overflows, or that underflows to zero, is out of range.
    let check = |value: f64| {
        let is_lost = value.is_infinite() || (value == 0.0 && !DecimalText::new(text).is_zero());
        if is_lost { Err(Misfit::Range) } else { Ok(()) }
    };
    match *definition {
        AvroType::Int
        | AvroType::Long
        | AvroType::Date
        | AvroType::Time(_)
        | AvroType::Timestamp(_)
        | AvroType::LocalTimestamp(_) => return write_integer(definition, to_long(text)?, out),
        AvroType::Float => {
            let value: f32 = text.parse().map_err(|_| Misfit::Type)?;
            check(value.into())?;
            out.extend_from_slice(&value.to_le_bytes());
        }
        AvroType::Double => {
            let value: f64 = text.parse().map_err(|_| Misfit::Type)?;
            check(value)?;
            out.extend_from_slice(&value.to_le_bytes());
        }
        AvroType::Decimal {
            precision,
            scale,
            size,
        } => {
            let length = size.is_none().then(|| reserve_count(out));
            DecimalText::new(text).write_unscaled(scale as i64, precision, size, out)?;
            if let Some(length) = length {
                set_length(length, out);
            }
        }
        AvroType::BigDecimal => {
            // The bytes contain the unscaled value as `bytes`, and then the scale as an `int`.
            let number = DecimalText::new(text);
            let (outer, inner) = (reserve_count(out), reserve_count(out));
            number.write_unscaled(number.scale(), MAX_DIGITS, None, out)?;
            set_length(inner, out);
            write_integer(&AvroType::Int, number.scale(), out)?;
            set_length(outer, out);
        }
        _ => return Err(Misfit::Type),
    }
    Ok(())
}

#[inline]
fn write_integer(definition: &AvroType, value: i64, out: &mut Vec<u8>) -> Result<(), Misfit> {
    let is_in_range = match definition {
        AvroType::Int | AvroType::Date => i32::try_from(value).is_ok(),
        AvroType::Time(unit) => time::is_time_of_day(value, *unit),
        _ => true,
    };
    if !is_in_range {
        return Err(Misfit::Range);
    }
    write_long(value, out);
    Ok(())
}

/// Encodes a value that has to be parsed from a string.
fn write_parsed(node: &TypeNode, text: &str, out: &mut Vec<u8>) -> Result<(), Misfit> {
    let definition = &node.definition;
    // These are PostgreSQL's spellings, also in `to_jsonb`.
    let not_finite = || match text {
        "NaN" => Ok((f32::NAN, f64::NAN)),
        "Infinity" => Ok((f32::INFINITY, f64::INFINITY)),
        "-Infinity" => Ok((f32::NEG_INFINITY, f64::NEG_INFINITY)),
        _ => Err(Misfit::Type),
    };
    match *definition {
        AvroType::Enum { .. } => write_long(node.names.find(text).ok_or(Misfit::Type)? as i64, out),
        AvroType::Uuid => {
            binary::parse_uuid(text).ok_or(Misfit::Type)?;
            write_bytes(text.as_bytes(), out);
        }
        AvroType::BinaryUuid(size) => write_binary(size, out, |out| {
            binary::parse_uuid(text).map(|bytes| out.extend_from_slice(&bytes))
        })?,
        AvroType::Bytes(size) => write_binary(size, out, |out| match text.strip_prefix("\\x") {
            Some(digits) => binary::from_hex(digits, out),
            None => binary::from_base64(text, out),
        })?,
        AvroType::Decimal { .. } | AvroType::BigDecimal if is_number(text) => {
            write_number(definition, text, out)?;
        }
        AvroType::Float => out.extend_from_slice(&not_finite()?.0.to_le_bytes()),
        AvroType::Double => out.extend_from_slice(&not_finite()?.1.to_le_bytes()),
        AvroType::Date => write_integer(definition, time::parse_date(text)?, out)?,
        AvroType::Time(unit) => write_integer(definition, time::parse_time(text, unit)?, out)?,
        AvroType::Timestamp(unit) => write_long(time::parse_timestamp(text, unit, false)?, out),
        AvroType::LocalTimestamp(unit) => write_long(time::parse_timestamp(text, unit, true)?, out),
        _ => return Err(Misfit::Type),
    }
    Ok(())
}

/// Encodes the output of `content` as `bytes`, or as a `fixed` of `size`.
fn write_binary(
    size: Option<usize>,
    out: &mut Vec<u8>,
    content: impl FnOnce(&mut Vec<u8>) -> Option<()>,
) -> Result<(), Misfit> {
    let start = match size {
        Some(_) => out.len(),
        None => reserve_count(out),
    };
    content(out).ok_or(Misfit::Type)?;
    match size {
        Some(size) if out.len() - start != size => return Err(Misfit::Type),
        Some(_) => {}
        None => set_length(start, out),
    }
    Ok(())
}
