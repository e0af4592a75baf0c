//! Decodes a datum to the plain JSON that the encoder accepts. The datum may be arbitrary bytes.

use std::fmt::{Debug, Write as _};

use super::binary::read_long;
use super::error::AvroError;
use super::limits::{MAX_DEPTH, decoded_bytes_for};
use super::node::TypeNode;
use super::number::format_decimal;
use super::time;
use super::types::AvroType;
use crate::core::convert::base64;

pub(super) fn decode(nodes: &[TypeNode], datum: &[u8]) -> Result<String, AvroError> {
    let mut decoder = DatumDecoder {
        nodes,
        input: datum,
        json: String::new(),
        max_length: decoded_bytes_for(datum.len()),
        exceeded: None,
    };
    if decoder.value(0, 0).is_some() && decoder.input.is_empty() {
        return Ok(decoder.json);
    }
    let read = datum.len() - decoder.input.len();
    Err(AvroError::new(match decoder.exceeded {
        Some(limit) => format!("the decoded record exceeds the limit of {limit}"),
        None => format!("the record does not match its schema at offset {read} of the datum"),
    }))
}

/// Its methods return `None` if the datum is invalid or exceeds a limit.
struct DatumDecoder<'a> {
    nodes: &'a [TypeNode],
    input: &'a [u8],
    json: String,
    /// The limit for `json`. Every value adds to that, so it also limits the time.
    max_length: usize,
    exceeded: Option<String>,
}

impl<'a> DatumDecoder<'a> {
    fn long(&mut self) -> Option<i64> {
        read_long(&mut self.input)
    }

    fn int(&mut self) -> Option<i64> {
        self.long().filter(|value| i32::try_from(*value).is_ok())
    }

    fn size(&mut self) -> Option<usize> {
        self.long()?.try_into().ok()
    }

    /// Consumes `bytes`, or a `fixed` of `size`.
    fn bytes(&mut self, size: Option<usize>) -> Option<&'a [u8]> {
        let size = size.or_else(|| self.size())?;
        self.input.split_off(..size)
    }

    fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes(None)?).ok()
    }

    fn push_string(&mut self, text: &str) {
        self.json.push('"');
        for character in text.chars() {
            match character {
                '"' | '\\' => self.json.extend(['\\', character]),
                '\n' => self.json.push_str("\\n"),
                ..' ' => drop(write!(self.json, "\\u{:04x}", u32::from(character))),
                _ => self.json.push(character),
            }
        }
        self.json.push('"');
    }

    fn push_float(&mut self, value: impl Into<f64> + Debug + Copy) {
        match value.into() {
            f64::INFINITY => self.push_string("Infinity"),
            f64::NEG_INFINITY => self.push_string("-Infinity"),
            wide if wide.is_nan() => self.push_string("NaN"),
            _ => self.json += &format!("{value:?}"),
        }
    }

    /// Appends a number, as a string if `format` can format it.
    fn push_long(&mut self, value: i64, format: impl FnOnce(i64) -> Option<String>) {
        match format(value) {
            Some(text) => self.push_string(&text),
            None => self.json += &value.to_string(),
        }
    }

    fn value(&mut self, of_type: usize, depth: usize) -> Option<()> {
        if depth > MAX_DEPTH {
            self.exceeded = Some(format!("{MAX_DEPTH} levels"));
            return None;
        }
        if self.json.len() > self.max_length {
            self.exceeded = Some(format!("{} bytes", self.max_length));
            return None;
        }
        match &self.nodes[of_type].definition {
            AvroType::Union(branches) => {
                let branch = *branches.get(self.size()?)?;
                self.value(branch, depth)?;
            }
            AvroType::Record { fields, .. } => {
                self.json.push('{');
                for field in fields {
                    self.push_string(&field.name);
                    self.json.push(':');
                    self.value(field.of_type, depth + 1)?;
                    self.json.push(',');
                }
                self.close('}');
            }
            AvroType::Array(items) => {
                self.json.push('[');
                self.blocks(|decoder| decoder.value(*items, depth + 1))?;
                self.close(']');
            }
            AvroType::Map(values) => {
                self.json.push('{');
                self.blocks(|decoder| {
                    let key = decoder.text()?;
                    decoder.push_string(key);
                    decoder.json.push(':');
                    decoder.value(*values, depth + 1)
                })?;
                self.close('}');
            }
            scalar => self.scalar(scalar)?,
        }
        Some(())
    }

    /// Replaces the comma after the last item, if there is one, with `bracket`.
    fn close(&mut self, bracket: char) {
        if self.json.ends_with(',') {
            self.json.pop();
        }
        self.json.push(bracket);
    }

    fn blocks(&mut self, mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        loop {
            let count = self.long()?;
            if count == 0 {
                return Some(());
            }
            // A negative count is followed by the size of the block.
            if count < 0 {
                self.size()?;
            }
            for _ in 0..count.unsigned_abs() {
                item(self)?;
                self.json.push(',');
            }
        }
    }

    fn scalar(&mut self, definition: &AvroType) -> Option<()> {
        match definition {
            AvroType::Null => self.json += "null",
            AvroType::Boolean => {
                let byte = *self.input.split_off_first()?;
                self.json += ["false", "true"].get(usize::from(byte))?;
            }
            AvroType::Int => self.int().map(|value| self.push_long(value, |_| None))?,
            AvroType::Long => self.long().map(|value| self.push_long(value, |_| None))?,
            AvroType::Float => {
                let bytes = self.bytes(Some(4))?.try_into().ok()?;
                self.push_float(f32::from_le_bytes(bytes));
            }
            AvroType::Double => {
                let bytes = self.bytes(Some(8))?.try_into().ok()?;
                self.push_float(f64::from_le_bytes(bytes));
            }
            AvroType::String | AvroType::Uuid => self.text().map(|text| self.push_string(text))?,
            AvroType::Bytes(size) => {
                let mut text = Vec::new();
                base64(self.bytes(*size)?, &mut text);
                self.push_string(std::str::from_utf8(&text).ok()?);
            }
            AvroType::Enum { symbols, .. } => {
                let symbol = symbols.get(self.size()?)?;
                self.push_string(symbol);
            }
            AvroType::Decimal { scale, size, .. } => {
                let unscaled = self.bytes(*size)?;
                self.json += &format_decimal(unscaled, *scale as i64)?;
            }
            AvroType::BigDecimal => {
                let mut content = self.bytes(None)?;
                let length = usize::try_from(read_long(&mut content)?).ok()?;
                let unscaled = content.split_off(..length)?;
                let scale = read_long(&mut content).filter(|_| content.is_empty())?;
                self.json += &format_decimal(unscaled, scale)?;
            }
            AvroType::BinaryUuid(size) => {
                let bytes = self.bytes(*size)?.try_into().ok()?;
                self.push_string(&uuid::Uuid::from_bytes(bytes).to_string());
            }
            AvroType::Date => {
                let days = self.int()?;
                self.push_long(days, time::format_date);
            }
            AvroType::Time(unit) => {
                let value = self.long()?;
                self.push_long(value, |value| time::format_time(value, *unit));
            }
            AvroType::Timestamp(unit) => {
                let value = self.long()?;
                let in_utc = |value| Some(time::format_timestamp(value, *unit)? + "Z");
                self.push_long(value, in_utc);
            }
            AvroType::LocalTimestamp(unit) => {
                let value = self.long()?;
                self.push_long(value, |value| time::format_timestamp(value, *unit));
            }
            AvroType::Array(_)
            | AvroType::Map(_)
            | AvroType::Union(_)
            | AvroType::Record { .. } => {
                return None;
            }
        }
        Some(())
    }
}
