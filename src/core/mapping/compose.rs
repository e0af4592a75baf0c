//! Builds the key, value and headers of a record whose format differs from PostgreSQL's text
//! output.
//!
//! All converted bytes go into one buffer. It may reallocate while it grows, so the parts refer to
//! it by range until it is complete.

use std::borrow::Cow;
use std::ops::Range;

use crate::core::formats::convert::unexpanded::UnexpandedReason;
use crate::core::formats::convert::{self, Column, ConvertError, Converter, Format, Written};
use crate::core::mapping::member::MemberType;
use crate::core::mapping::outbox_config::{ColumnLayout, Header, Outbox};
use crate::core::mapping::outbox_event::OutboxEvent;
use crate::core::mapping::plan::TablePlan;
use crate::core::mapping::record::{Headers, Unpublishable};
use crate::core::mapping::row::RowFormat;
use crate::core::mapping::value_map::{self, ValueMap};

type Converted<T> = Result<T, ConvertError>;

/// The key, value and headers of a record, and the reason why its payload was not expanded.
type Composed<'a> = (
    Option<&'a [u8]>,
    Option<&'a [u8]>,
    Headers<'a>,
    Option<UnexpandedReason>,
);

/// The name, type and text of a field beside the payload.
type EnvelopeField<'e, 'a> = (&'a str, &'e Column, Option<Cow<'a, [u8]>>);

/// A key, a value, or the name or value of a header.
enum Part<'a> {
    /// Bytes that are not converted. `None` is null.
    Borrowed(Option<&'a [u8]>),
    Buffered(Range<usize>),
}

/// Converts an event's `fields` into `buffer`. Fails at the first part that cannot be converted.
#[inline(never)]
pub(in crate::core) fn compose<'a>(
    plan: &'a TablePlan,
    format: &RowFormat,
    fields: &OutboxEvent<'a>,
    buffer: &'a mut Vec<u8>,
) -> Result<Composed<'a>, Unpublishable> {
    let (outbox, layout) = (plan.outbox(), &plan.layout);
    buffer.clear();
    let mut composer = Composer {
        outbox,
        format,
        fields,
        buffer,
        headers: Vec::new(),
        unexpanded: None,
    };
    let failed = |name: &'a str| {
        move |source| Unpublishable::Header {
            header: name.to_owned(),
            source,
        }
    };
    composer
        .column_header(&outbox.id_header, &format.id, fields.id)
        .map_err(failed(&outbox.id_header))?;
    let mut indexes = layout.headers.clone();
    for header in &outbox.headers {
        match (header, header.column().and_then(|_| indexes.next())) {
            (Header::Mapped(name, _, map), Some(at)) => composer.mapped_header(name, map, at)?,
            (_, at) => composer.header(header, at).map_err(failed(header.name()))?,
        }
    }
    if outbox.omits_null_headers {
        composer
            .headers
            .retain(|(_, value)| !matches!(value, Part::Borrowed(None)));
    }
    let key = composer
        .write(outbox.key_form, fields.key, |converter| {
            converter.write_key(&format.key, fields.key)
        })
        .map_err(failed("key"))?;
    let value = composer.value(layout)?;

    let (buffer, headers): (&[u8], _) = (composer.buffer, composer.headers.into_iter());
    let bytes = |part| match part {
        Part::Borrowed(bytes) => bytes,
        Part::Buffered(range) => Some(&buffer[range]),
    };
    let text = |part| str::from_utf8(bytes(part)?).ok();
    let headers = headers.map(|(name, value)| (text(name).unwrap_or_default(), bytes(value)));
    Ok((
        bytes(key),
        bytes(value),
        headers.collect(),
        composer.unexpanded,
    ))
}

struct Composer<'e, 'a> {
    outbox: &'a Outbox,
    format: &'e RowFormat,
    fields: &'e OutboxEvent<'a>,
    buffer: &'a mut Vec<u8>,
    headers: Vec<(Part<'a>, Part<'a>)>,
    /// The reason why the last converted value, which is the payload, was not expanded.
    unexpanded: Option<UnexpandedReason>,
}

impl<'e, 'a> Composer<'e, 'a> {
    /// Returns the type and value of the layout's column at index `at`, unless the table lacks it.
    fn column(&self, at: usize) -> Option<(&'e Column, Option<&'a [u8]>)> {
        Some((self.format.others[at].as_ref()?, self.fields.headers[at].1))
    }

    /// Calls `write`, and returns where its output is.
    fn write(
        &mut self,
        form: Format,
        value: Option<&'a [u8]>,
        write: impl FnOnce(&mut Converter<'_>) -> Converted<Written>,
    ) -> Converted<Part<'a>> {
        let from = self.buffer.len();
        let mut converter = Converter::new(form, self.buffer);
        let written = write(&mut converter)?;
        self.unexpanded = converter.unexpanded;
        Ok(match written {
            Written::Null => Part::Borrowed(None),
            Written::AsIs => Part::Borrowed(value),
            Written::Appended => Part::Buffered(from..self.buffer.len()),
        })
    }

    fn convert(
        &mut self,
        form: Format,
        column: &Column,
        value: Option<&'a [u8]>,
    ) -> Converted<Part<'a>> {
        self.write(form, value, |converter| converter.write(column, value))
    }

    fn column_header(
        &mut self,
        name: &'a str,
        column: &Column,
        value: Option<&'a [u8]>,
    ) -> Converted<()> {
        let value = self.convert(self.outbox.header_form, column, value)?;
        self.headers
            .push((Part::Borrowed(Some(name.as_bytes())), value));
        Ok(())
    }

    /// Adds the text that `map` has for the layout's column at index `at`. Like a constant, it is not converted.
    fn mapped_header(
        &mut self,
        name: &'a str,
        map: &'a ValueMap,
        at: usize,
    ) -> Result<(), Unpublishable> {
        let Some((column, value)) = self.column(at) else {
            return Ok(());
        };
        let text = mapped(map, column, value, || format!("header {name}"))?;
        self.headers
            .push((Part::Borrowed(Some(name.as_bytes())), Part::Borrowed(text)));
        Ok(())
    }

    /// Adds the headers of one configured entry, whose column has index `at` in the layout.
    fn header(&mut self, header: &'a Header, at: Option<usize>) -> Converted<()> {
        let column = at.and_then(|at| self.column(at));
        let mut append = |bytes: &[u8]| {
            self.buffer.extend(bytes);
            Part::Buffered(self.buffer.len() - bytes.len()..self.buffer.len())
        };
        let mut add = |name: &str, value: Option<&[u8]>| {
            self.headers.push((
                append(name.as_bytes()),
                value.map_or(Part::Borrowed(None), &mut append),
            ));
        };
        match (header, column) {
            (Header::Constant(name, value), _) => add(name, Some(value.as_bytes())),
            (Header::Column(name, _), Some((column, value))) => {
                self.column_header(name, column, value)?
            }
            (Header::Base64(name, _), Some((_, value))) => add(
                name,
                value.map(convert::base64_header).transpose()?.as_deref(),
            ),
            (Header::Time(name, _, style), Some((column, value))) => {
                let text = value.map(|value| style.text(column, value)).transpose()?;
                add(name, text.as_deref())
            }
            (Header::Spread(_), Some((_, Some(value)))) => convert::spread(value, add)?,
            (Header::SpreadBase64(_), Some((_, Some(value)))) => {
                convert::spread_base64(value, add)?
            }
            (Header::SpanContext(_), Some((_, Some(value)))) => convert::span_context(value, add)?,
            _ => {} // the column is missing, or is a NULL that holds no headers
        }
        Ok(())
    }

    fn value(&mut self, layout: &ColumnLayout) -> Result<Part<'a>, Unpublishable> {
        let (outbox, column, payload) = (self.outbox, &self.format.payload, self.fields.payload);
        if outbox.tombstones && convert::is_blank(outbox.payload_form, column, payload) {
            self.unexpanded = None;
            return Ok(Part::Borrowed(None));
        }
        if outbox.envelope.is_empty() {
            return self
                .convert(outbox.payload_form, column, payload)
                .map_err(Unpublishable::Payload);
        }
        let text = Column {
            type_oid: MemberType::Text.type_oid(),
            type_modifier: -1,
            optional: true,
            ..Column::default()
        };
        let others = self.envelope_fields(layout, &text)?;
        let others = others
            .iter()
            .map(|(name, column, value)| (*name, *column, value.as_deref()));
        let others = Vec::from_iter(others);
        let routed = layout
            .topic
            .clone()
            .next()
            .and_then(|at| self.fields.headers[at].1);
        let name = format!(
            "{}.{}.Value",
            outbox.envelope_schema,
            String::from_utf8_lossy(routed.unwrap_or_default())
        );
        let payload = (&*outbox.envelope_payload, column, payload);
        self.write(outbox.payload_form, None, |converter| {
            converter.write_envelope(&name, payload, &others, &outbox.embedded_json)
        })
        .map_err(Unpublishable::Payload)
    }

    /// Returns the fields beside the payload. `text` is the type of those that are not a column's value.
    fn envelope_fields(
        &self,
        layout: &ColumnLayout,
        text: &'e Column,
    ) -> Result<Vec<EnvelopeField<'e, 'a>>, Unpublishable> {
        let (mut fields, mut indexes) = (Vec::new(), layout.envelope.clone());
        for field in &self.outbox.envelope {
            let at = field.column().and_then(|_| indexes.next());
            let (column, value) = match (field, at.and_then(|at| self.column(at))) {
                (Header::Constant(_, value), _) => (text, Some(Cow::from(value.as_bytes()))),
                (_, None) => continue, // the column is missing
                (Header::Mapped(name, _, map), Some((column, value))) => {
                    let value = mapped(map, column, value, || format!("envelope field {name}"))?;
                    (text, value.map(Cow::from))
                }
                (Header::Time(_, _, style), Some((column, value))) => {
                    let time = value.map(|value| style.text(column, value)).transpose();
                    (text, time.map_err(Unpublishable::Payload)?.map(Cow::from))
                }
                (_, Some((column, value))) => (column, value.map(Cow::from)),
            };
            if value.is_some() || !self.outbox.omits_null_fields {
                fields.push((field.name(), column, value));
            }
        }
        Ok(fields)
    }
}

/// Returns the text that the map of `setting` has for a value. Only NULL need not have one.
fn mapped<'a>(
    map: &'a ValueMap,
    column: &Column,
    value: Option<&[u8]>,
    setting: impl Fn() -> String,
) -> Result<Option<&'a [u8]>, Unpublishable> {
    match (map.get(value), value) {
        (None, Some(value)) => Err(value_map::unlisted(&setting(), &column.name, value)),
        (text, _) => Ok(text.map(str::as_bytes)),
    }
}
