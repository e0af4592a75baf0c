//! Builds the key, value and headers of a record whose format differs from PostgreSQL's text
//! output.
//!
//! All converted bytes go into one buffer. It may reallocate while it grows, so the parts refer to
//! it by range until it is complete.

use std::ops::Range;

use crate::core::convert::unexpanded::UnexpandedReason;
use crate::core::convert::{self, Column, ConvertError, Format, Written};
use crate::core::event::{ColumnLayout, Header, Outbox};
use crate::core::outbox::OutboxEvent;
use crate::core::router::Unpublishable;

/// An event together with its table's configuration and column types.
pub(super) struct RecordComposer<'e, 'a> {
    pub outbox: &'a Outbox,
    pub layout: &'a ColumnLayout,
    /// The id, key and payload columns, followed by the layout's. `None` is an optional column that
    /// the table lacks.
    pub columns: &'a [Option<Column>],
    pub event: &'e OutboxEvent<'a>,
}

/// The key, value and headers of a record, before their ranges are resolved against the buffer.
pub(super) struct RecordParts<'a> {
    key: RecordPart<'a>,
    value: RecordPart<'a>,
    /// The headers, starting with the event id.
    headers: Vec<(HeaderName<'a>, RecordPart<'a>)>,
}

enum RecordPart<'a> {
    /// The event's bytes, unconverted. `None` is a null value.
    Borrowed(Option<&'a [u8]>),
    Buffered(Range<usize>),
}

impl<'a> RecordPart<'a> {
    fn new(written: Written, value: Option<&'a [u8]>, appended: Range<usize>) -> Self {
        match written {
            Written::Null => RecordPart::Borrowed(None),
            Written::AsIs => RecordPart::Borrowed(value),
            Written::Appended => RecordPart::Buffered(appended),
        }
    }
}

enum HeaderName<'a> {
    Configured(&'a str),
    Buffered(Range<usize>),
}

/// The key, value and headers of a record, as byte slices.
pub(super) type Composed<'a> = (
    Option<&'a [u8]>,
    Option<&'a [u8]>,
    Vec<(&'a str, Option<&'a [u8]>)>,
);

impl<'a> RecordComposer<'_, 'a> {
    /// Converts the event and appends the converted bytes to `buffer`. Fails at the first part that
    /// cannot be converted.
    pub(crate) fn compose(
        &self,
        buffer: &mut Vec<u8>,
        unexpanded: &mut Option<UnexpandedReason>,
    ) -> Result<RecordParts<'a>, Unpublishable> {
        let [Some(id), Some(key), Some(payload), ..] = self.columns else {
            unreachable!("binding fails if the id, key or payload column is missing")
        };
        let RecordComposer { outbox, event, .. } = self;
        let failed = |name: &str| {
            let header = name.to_owned();
            move |source| Unpublishable::Header { header, source }
        };
        let id =
            part(outbox.header_form, id, event.id, buffer).map_err(failed(&outbox.id_header))?;
        let mut headers = vec![(HeaderName::Configured(&outbox.id_header), id)];
        self.headers(&mut headers, buffer)?;
        let key = part(outbox.key_form, key, event.key, buffer).map_err(failed("key"))?;
        let value = self
            .value(payload, buffer, unexpanded)
            .map_err(Unpublishable::Payload)?;
        Ok(RecordParts {
            key,
            value,
            headers,
        })
    }

    fn headers(
        &self,
        headers: &mut Vec<(HeaderName<'a>, RecordPart<'a>)>,
        buffer: &mut Vec<u8>,
    ) -> Result<(), Unpublishable> {
        let mut indexes = self.layout.headers.clone();
        for header in &self.outbox.headers {
            let failed = |source| Unpublishable::Header {
                header: header.name().to_owned(),
                source,
            };
            let (column, value) = match header.column().and_then(|_| indexes.next()) {
                Some(at) => self.extra_column(at),
                None => (None, None),
            };
            let mut each = |name: &str, value: Option<&[u8]>| {
                let name = HeaderName::Buffered(append(buffer, name.as_bytes()));
                headers.push((
                    name,
                    value.map_or(RecordPart::Borrowed(None), |value| {
                        RecordPart::Buffered(append(buffer, value))
                    }),
                ));
            };
            match header {
                Header::Constant(name, value) => {
                    headers.push((
                        HeaderName::Configured(name),
                        RecordPart::Borrowed(Some(value.as_bytes())),
                    ));
                }
                Header::Column(name, _) => {
                    let Some(column) = column else { continue };
                    let part =
                        part(self.outbox.header_form, column, value, buffer).map_err(failed)?;
                    headers.push((HeaderName::Configured(name), part));
                }
                Header::Spread(_) => {
                    convert::spread(value.unwrap_or(b"{}"), each).map_err(failed)?
                }
                Header::SpreadBase64(_) => {
                    convert::spread_base64(value.unwrap_or(b"{}"), each).map_err(failed)?
                }
                Header::Base64(name, _) if column.is_some() => {
                    let bytes = value.map(convert::base64_header).transpose();
                    each(name, bytes.map_err(failed)?.as_deref());
                }
                Header::Base64(..) => {}
                Header::SpanContext(_) => {
                    convert::span_context(value.unwrap_or_default(), &mut each).map_err(failed)?;
                }
            }
        }
        Ok(())
    }

    fn value(
        &self,
        column: &Column,
        buffer: &mut Vec<u8>,
        unexpanded: &mut Option<UnexpandedReason>,
    ) -> Result<RecordPart<'a>, ConvertError> {
        let format = self.outbox.payload_form;
        let payload = self.event.payload;
        if self.outbox.tombstones && convert::is_blank(format, column, payload) {
            return Ok(RecordPart::Borrowed(None));
        }
        if self.outbox.envelope.is_empty() {
            let from = buffer.len();
            let written = convert::write_payload(format, column, payload, buffer, unexpanded)?;
            return Ok(RecordPart::new(written, payload, from..buffer.len()));
        }
        let fields = self
            .outbox
            .envelope
            .iter()
            .zip(self.layout.envelope.clone());
        let fields = fields.filter_map(|((name, _), at)| {
            let (column, value) = self.extra_column(at);
            Some((name.as_str(), column?, value))
        });
        let fields: Vec<_> = fields.collect();
        let routed = self
            .layout
            .topic
            .clone()
            .next()
            .and_then(|at| self.extra_column(at).1);
        let routed = routed.map(String::from_utf8_lossy).unwrap_or_default();
        let name = format!("{}.{routed}.Value", self.outbox.envelope_schema);
        let from = buffer.len();
        convert::write_payload_envelope(
            format,
            &name,
            (column, payload),
            &fields,
            &self.outbox.embedded_json,
            buffer,
            unexpanded,
        )?;
        Ok(RecordPart::Buffered(from..buffer.len()))
    }

    /// Returns the type and value of the layout's column at index `at`.
    fn extra_column(&self, at: usize) -> (Option<&'a Column>, Option<&'a [u8]>) {
        (self.columns[3 + at].as_ref(), self.event.headers[at].1)
    }
}

impl<'a> RecordParts<'a> {
    pub(crate) fn read(self, buffer: &'a [u8]) -> Composed<'a> {
        let bytes = |part: RecordPart<'a>| match part {
            RecordPart::Borrowed(bytes) => bytes,
            RecordPart::Buffered(range) => Some(&buffer[range]),
        };
        let name = |name: HeaderName<'a>| match name {
            HeaderName::Configured(name) => name,
            HeaderName::Buffered(range) => std::str::from_utf8(&buffer[range]).unwrap_or_default(),
        };
        let headers = self
            .headers
            .into_iter()
            .map(|(of, part)| (name(of), bytes(part)))
            .collect();
        (bytes(self.key), bytes(self.value), headers)
    }
}

fn append(buffer: &mut Vec<u8>, bytes: &[u8]) -> Range<usize> {
    let from = buffer.len();
    buffer.extend_from_slice(bytes);
    from..buffer.len()
}

fn part<'a>(
    form: Format,
    column: &Column,
    value: Option<&'a [u8]>,
    buffer: &mut Vec<u8>,
) -> Result<RecordPart<'a>, ConvertError> {
    let from = buffer.len();
    let written = convert::write(form, column, value, buffer)?;
    Ok(RecordPart::new(written, value, from..buffer.len()))
}
