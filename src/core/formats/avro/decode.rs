//! Decodes a datum to the plain JSON that the encoder accepts. The datum may be arbitrary bytes.

use std::fmt::{Debug, Display};
use std::io::Write;

use super::binary::read_long;
use super::limits::{MAX_DEPTH, decoded_bytes_for};
use super::node::TypeNode;
use super::number::format_decimal;
use super::time;
use super::types::AvroType;
use crate::core::formats::convert::base64;
use crate::core::formats::json::Escapes;

pub(super) fn decode(nodes: &[TypeNode], datum: &[u8]) -> Result<String, String> {
    let max_length = decoded_bytes_for(datum.len());
    let mut decoder = DatumDecoder {
        nodes,
        input: datum,
        json: Vec::new(),
        max_length,
        exceeded: None,
    };
    if decoder.value(0, 0).is_some() && decoder.input.is_empty() {
        return Ok(String::from_utf8(decoder.json).expect("only UTF-8 was written"));
    }
    let read = datum.len() - decoder.input.len();
    Err(match decoder.exceeded {
        Some(limit) => format!("the decoded record exceeds the limit of {limit}"),
        None => format!("the record does not match its schema at offset {read} of the datum"),
    })
}

/// Its methods return `None` if the datum is invalid or exceeds a limit.
struct DatumDecoder<'a> {
    nodes: &'a [TypeNode],
    input: &'a [u8],
    json: Vec<u8>,
    /// The limit for `json`. Every value adds to that, so it also limits the time.
    max_length: usize,
    exceeded: Option<String>,
}

impl<'a> DatumDecoder<'a> {
    fn size(&mut self) -> Option<usize> {
        read_long(&mut self.input)?.try_into().ok()
    }

    /// Consumes `bytes`, or a `fixed` of `size`.
    fn bytes(&mut self, size: Option<usize>) -> Option<&'a [u8]> {
        let size = size.or_else(|| self.size())?;
        self.input.split_off(..size)
    }

    fn literal(&mut self, text: impl Display) -> Option<()> {
        write!(self.json, "{text}").ok()
    }

    fn string(&mut self, text: &str) -> Option<()> {
        Escapes::Required.quote(text, &mut self.json);
        Some(())
    }

    fn float(&mut self, value: impl Into<f64> + Debug + Copy) -> Option<()> {
        match value.into() {
            f64::INFINITY => self.string("Infinity"),
            f64::NEG_INFINITY => self.string("-Infinity"),
            wide if wide.is_nan() => self.string("NaN"),
            _ => self.literal(format_args!("{value:?}")),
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
        let definition = &self.nodes[of_type].definition;
        let bytes = match (definition, definition.binary_size()) {
            (_, Some(size)) => self.bytes(size)?,
            (AvroType::String | AvroType::Uuid, _) => self.bytes(None)?,
            (AvroType::Boolean, _) => self.bytes(Some(1))?,
            (AvroType::Float, _) => self.bytes(Some(4))?,
            (AvroType::Double, _) => self.bytes(Some(8))?,
            _ => &[],
        };
        match definition {
            AvroType::Union(branches) => {
                let branch = branches.get(self.size()?)?;
                self.value(*branch, depth)
            }
            AvroType::Record { fields, .. } => {
                self.json.push(b'{');
                for field in fields {
                    self.member(&field.name, field.of_type, depth)?;
                    self.json.push(b',');
                }
                self.close('}')
            }
            AvroType::Array(items) => {
                self.blocks('[', ']', |decoder| decoder.value(*items, depth + 1))
            }
            AvroType::Map(values) => self.blocks('{', '}', |decoder| {
                let key = str::from_utf8(decoder.bytes(None)?).ok()?;
                decoder.member(key, *values, depth)
            }),
            AvroType::Null => self.literal("null"),
            AvroType::Boolean => self.literal(["false", "true"].get(usize::from(bytes[0]))?),
            AvroType::Float => self.float(f32::from_le_bytes(*bytes.first_chunk()?)),
            AvroType::Double => self.float(f64::from_le_bytes(*bytes.first_chunk()?)),
            AvroType::String | AvroType::Uuid => self.string(str::from_utf8(bytes).ok()?),
            AvroType::Bytes(_) => self.string(&base64(bytes)),
            AvroType::BinaryUuid(_) => {
                self.string(&uuid::Uuid::from_slice(bytes).ok()?.to_string())
            }
            AvroType::Enum { symbols, .. } => {
                let symbol = symbols.get(self.size()?)?;
                self.string(symbol)
            }
            AvroType::Decimal { scale, .. } => self.literal(format_decimal(bytes, *scale as i64)?),
            AvroType::BigDecimal => {
                let mut content = bytes;
                let length = usize::try_from(read_long(&mut content)?).ok()?;
                let unscaled = content.split_off(..length)?;
                let scale = read_long(&mut content).filter(|_| content.is_empty())?;
                self.literal(format_decimal(unscaled, scale)?)
            }
            integer => {
                let value = read_long(&mut self.input)?;
                match time::format(integer, value) {
                    Some(text) => self.string(&text),
                    None if matches!(integer, AvroType::Int | AvroType::Date) => {
                        self.literal(i32::try_from(value).ok()?)
                    }
                    None => self.literal(value),
                }
            }
        }
    }

    fn member(&mut self, name: &str, of_type: usize, depth: usize) -> Option<()> {
        self.string(name);
        self.json.push(b':');
        self.value(of_type, depth + 1)
    }

    /// Replaces the comma after the last item, if there is one, with `bracket`.
    fn close(&mut self, bracket: char) -> Option<()> {
        self.json.pop_if(|last| *last == b',');
        self.literal(bracket)
    }

    /// Decodes the items of an array or a map.
    fn blocks(
        &mut self,
        open: char,
        close: char,
        item: impl Fn(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.literal(open);
        while let count = read_long(&mut self.input)?
            && count != 0
        {
            // A negative count is followed by the size of the block.
            if count < 0 {
                self.size()?;
            }
            for _ in 0..count.unsigned_abs() {
                item(self)?;
                self.json.push(b',');
            }
        }
        self.close(close)
    }
}
