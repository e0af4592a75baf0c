//! Encodes the types that contain no other types.

use std::str::FromStr;

use uuid::Uuid;

use super::binary::{insert_count, parse_bytes, write_bytes, write_long};
use super::failure::Misfit;
use super::limits::MAX_DIGITS;
use super::node::TypeNode;
use super::number::{scale_of, significant_digits, to_long, unscaled};
use super::time;
use super::types::AvroType;
use crate::core::formats::bytes::parse;
use crate::core::formats::json::{JsonKind, JsonToken, is_number, unescape, unescaped};

type Written = Result<(), Misfit>;

/// Appends the encoding of a value from an event. On failure, `out` might end with a part of it.
#[inline]
pub(super) fn write(node: &TypeNode, (kind, text): JsonToken<'_>, out: &mut Vec<u8>) -> Written {
    use JsonKind::{Boolean, Integer, Null, Plain, Real, String};
    match (&node.definition, kind, text) {
        (AvroType::Null, Null, _) => {}
        (AvroType::Boolean, Boolean | Plain, b"t" | b"true") => out.push(1),
        (AvroType::Boolean, Boolean | Plain, b"f" | b"false") => out.push(0),
        (AvroType::String, String, _) if text.contains(&b'\\') => {
            let start = out.len();
            unescape(text, out);
            insert_count(start, out.len() - start, out);
        }
        (AvroType::String, String | Plain, _) => write_bytes(text, out),
        (AvroType::Bytes(size), Plain, _) if !text.starts_with(b"\\x") => {
            write_binary(*size, text, out)?
        }
        (definition, Integer | Real, _) => write_number(definition, text, out)?,
        (definition, Plain, _) if is_number(text) => write_number(definition, text, out)?,
        (_, Plain, _) => write_parsed(node, text, out)?,
        (_, String, _) => write_parsed(node, &unescaped(text), out)?,
        _ => return Err(Misfit::Type),
    }
    Ok(())
}

/// Appends the encoding of a field's default. The Avro specification ("Records") writes it as a
/// value of the underlying type, and bytes as the code points 0 to 255.
pub(super) fn write_default(node: &TypeNode, token: JsonToken<'_>, out: &mut Vec<u8>) -> Written {
    let (Some(size), (JsonKind::String, raw)) = (node.definition.binary_size(), token) else {
        return write(node, token, out);
    };
    let bytes: Result<Vec<u8>, _> = String::from_utf8_lossy(&unescaped(raw))
        .chars()
        .map(u8::try_from)
        .collect();
    let bytes = bytes.or(Err(Misfit::Type))?;
    match node.definition {
        // Consumers would fail to convert these bytes to the logical type.
        AvroType::Decimal { .. } | AvroType::BigDecimal if bytes.is_empty() => Err(Misfit::Type),
        AvroType::BinaryUuid(_) if bytes.len() != 16 => Err(Misfit::Type),
        _ => write_binary(size, &bytes, out),
    }
}

/// Encodes `text`, which is a JSON number.
fn write_number(definition: &AvroType, text: &[u8], out: &mut Vec<u8>) -> Written {
    match *definition {
        _ if definition.is_integer() => write_integer(definition, to_long(text)?, out)?,
        AvroType::Float => out.extend(to_float::<f32>(text)?.to_le_bytes()),
        AvroType::Double => out.extend(to_float::<f64>(text)?.to_le_bytes()),
        AvroType::Decimal {
            precision,
            scale,
            size,
        } => {
            let mut bytes = unscaled(text, scale as i64, precision)?.to_signed_bytes_be();
            // A `fixed` is filled by extending the sign.
            while size.is_some_and(|size| bytes.len() < size) {
                bytes.insert(0, if bytes[0] < 0x80 { 0 } else { 0xff });
            }
            write_binary(size, &bytes, out).or(Err(Misfit::Range))?;
        }
        AvroType::BigDecimal => {
            // The bytes contain the unscaled value as `bytes`, and then the scale as an `int`.
            let (start, scale) = (out.len(), scale_of(text));
            write_bytes(
                &unscaled(text, scale, MAX_DIGITS)?.to_signed_bytes_be(),
                out,
            );
            write_integer(&AvroType::Int, scale, out)?;
            insert_count(start, out.len() - start, out);
        }
        _ => return Err(Misfit::Type),
    }
    Ok(())
}

/// Parses a JSON number. One that overflows, or that underflows to zero, is out of range.
fn to_float<T: FromStr + Into<f64> + Copy>(text: &[u8]) -> Result<T, Misfit> {
    let value: T = parse(text).ok_or(Misfit::Type)?;
    let is_lost = value.into().is_infinite()
        || (value.into() == 0.0 && significant_digits(text).next().is_some());
    if is_lost {
        Err(Misfit::Range)
    } else {
        Ok(value)
    }
}

#[inline]
fn write_integer(definition: &AvroType, value: i64, out: &mut Vec<u8>) -> Written {
    let is_in_range = match definition {
        AvroType::Int | AvroType::Date => i32::try_from(value).is_ok(),
        AvroType::Time(unit) => time::is_time_of_day(value, *unit),
        _ => true,
    };
    is_in_range
        .then(|| write_long(value, out))
        .ok_or(Misfit::Range)
}

/// Encodes a value that has to be parsed from a string.
fn write_parsed(node: &TypeNode, text: &[u8], out: &mut Vec<u8>) -> Written {
    let definition = &node.definition;
    // These are PostgreSQL's spellings, also in `to_jsonb`.
    let not_finite = || match text {
        b"NaN" => Ok((f32::NAN, f64::NAN)),
        b"Infinity" => Ok((f32::INFINITY, f64::INFINITY)),
        b"-Infinity" => Ok((f32::NEG_INFINITY, f64::NEG_INFINITY)),
        _ => Err(Misfit::Type),
    };
    // Only the hyphenated format of RFC 9562 is accepted, in either case.
    let uuid = || {
        Uuid::try_parse_ascii(text)
            .ok()
            .filter(|_| text.len() == uuid::fmt::Hyphenated::LENGTH)
            .ok_or(Misfit::Type)
    };
    match *definition {
        AvroType::Enum { .. } => write_long(node.find(text).ok_or(Misfit::Type)? as i64, out),
        AvroType::Uuid => uuid().map(|_| write_bytes(text, out))?,
        AvroType::BinaryUuid(size) => write_binary(size, uuid()?.as_bytes(), out)?,
        AvroType::Bytes(size) => write_binary(size, &parse_bytes(text).ok_or(Misfit::Type)?, out)?,
        AvroType::Decimal { .. } | AvroType::BigDecimal if is_number(text) => {
            write_number(definition, text, out)?
        }
        AvroType::Float => out.extend(not_finite()?.0.to_le_bytes()),
        AvroType::Double => out.extend(not_finite()?.1.to_le_bytes()),
        _ => write_integer(definition, time::parse(definition, text)?, out)?,
    }
    Ok(())
}

/// Encodes `bytes`, or a `fixed` of `size`.
fn write_binary(size: Option<usize>, bytes: &[u8], out: &mut Vec<u8>) -> Written {
    match size {
        None => write_bytes(bytes, out),
        Some(size) if size == bytes.len() => out.extend(bytes),
        Some(_) => return Err(Misfit::Type),
    }
    Ok(())
}
