//! Event → record, where something is written in another way than PostgreSQL prints it.
//!
//! What is written goes into one buffer, which grows meanwhile: until all is there, a part is a place in it.

use std::ops::Range;

use crate::core::convert::unexpanded::Reason;
use crate::core::convert::{self, Column, ConvertError, Form, Written};
use crate::core::event::{Header, Layout, Outbox};
use crate::core::outbox::OutboxEvent;
use crate::core::router::Unpublishable;

/// An event, and what is known of the columns that it comes from.
pub(super) struct Given<'e, 'a> {
    pub outbox: &'a Outbox,
    pub layout: &'a Layout,
    /// Id, key, payload, then those of the layout; `None` where one is missing, and may be.
    pub columns: &'a [Option<Column>],
    pub event: &'e OutboxEvent<'a>,
}

/// The parts of a record.
pub(super) struct Parts<'a> {
    key: Part<'a>,
    value: Part<'a>,
    /// The id first.
    headers: Vec<(Name<'a>, Part<'a>)>,
}

enum Part<'a> {
    /// As the event has it, or nothing.
    Given(Option<&'a [u8]>),
    Made(Range<usize>),
}

impl<'a> Part<'a> {
    fn new(written: Written, value: Option<&'a [u8]>, appended: Range<usize>) -> Self {
        match written {
            Written::Null => Part::Given(None),
            Written::AsIs => Part::Given(value),
            Written::Appended => Part::Made(appended),
        }
    }
}

enum Name<'a> {
    Configured(&'a str),
    Made(Range<usize>),
}

/// Key, value and headers.
pub(super) type Composed<'a> = (Option<&'a [u8]>, Option<&'a [u8]>, Vec<(&'a str, Option<&'a [u8]>)>);

impl<'a> Given<'_, 'a> {
    /// Appends to `made` what differs from the event.
    ///
    /// # Errors
    /// The first part that has no such form.
    pub(crate) fn compose(
        &self,
        made: &mut Vec<u8>,
        unexpanded: &mut Option<Reason>,
    ) -> Result<Parts<'a>, Unpublishable> {
        let [Some(id), Some(key), Some(payload), ..] = self.columns else {
            unreachable!("binding fails if the id, key or payload column is missing")
        };
        let Given { outbox, event, .. } = self;
        let failed = |name: &str| {
            let header = name.to_owned();
            move |source| Unpublishable::Header { header, source }
        };
        let id = part(outbox.header_form, id, event.id, made).map_err(failed(&outbox.id_header))?;
        let mut headers = vec![(Name::Configured(&outbox.id_header), id)];
        self.headers(&mut headers, made)?;
        let key = part(outbox.key_form, key, event.key, made).map_err(failed("key"))?;
        let value = self.value(payload, made, unexpanded).map_err(Unpublishable::Payload)?;
        Ok(Parts { key, value, headers })
    }

    fn headers(
        &self,
        headers: &mut Vec<(Name<'a>, Part<'a>)>,
        made: &mut Vec<u8>,
    ) -> Result<(), Unpublishable> {
        let mut places = self.layout.headers.clone();
        for header in &self.outbox.headers {
            let failed = |source| Unpublishable::Header { header: header.name().to_owned(), source };
            let (column, value) = match header.column().and_then(|_| places.next()) {
                Some(at) => self.other(at),
                None => (None, None),
            };
            let mut each = |name: &str, value: Option<&[u8]>| {
                let name = Name::Made(append(made, name.as_bytes()));
                headers
                    .push((name, value.map_or(Part::Given(None), |value| Part::Made(append(made, value)))));
            };
            match header {
                Header::Constant(name, value) => {
                    headers.push((Name::Configured(name), Part::Given(Some(value.as_bytes()))));
                }
                Header::Column(name, _) => {
                    let Some(column) = column else { continue };
                    let part = part(self.outbox.header_form, column, value, made).map_err(failed)?;
                    headers.push((Name::Configured(name), part));
                }
                Header::Spread(_) => convert::spread(value.unwrap_or(b"{}"), each).map_err(failed)?,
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
        made: &mut Vec<u8>,
        unexpanded: &mut Option<Reason>,
    ) -> Result<Part<'a>, ConvertError> {
        let (form, payload) = (self.outbox.payload_form, self.event.payload);
        if self.outbox.tombstones && convert::is_blank(form, column, payload) {
            return Ok(Part::Given(None));
        }
        if self.outbox.envelope.is_empty() {
            let from = made.len();
            let written = convert::write_payload(form, column, payload, made, unexpanded)?;
            return Ok(Part::new(written, payload, from..made.len()));
        }
        let beside = self.outbox.envelope.iter().zip(self.layout.envelope.clone());
        let beside = beside.filter_map(|((name, _), at)| {
            let (column, value) = self.other(at);
            Some((name.as_str(), column?, value))
        });
        let beside: Vec<_> = beside.collect();
        let routed = self.layout.topic.clone().next().and_then(|at| self.other(at).1);
        let routed = routed.map(String::from_utf8_lossy).unwrap_or_default();
        let name = format!("{}.{routed}.Value", self.outbox.envelope_schema);
        let from = made.len();
        convert::write_payload_envelope(form, &name, (column, payload), &beside, made, unexpanded)?;
        Ok(Part::Made(from..made.len()))
    }

    /// A column of the layout, and its value.
    fn other(&self, at: usize) -> (Option<&'a Column>, Option<&'a [u8]>) {
        (self.columns[3 + at].as_ref(), self.event.headers[at].1)
    }
}

impl<'a> Parts<'a> {
    pub(crate) fn read(self, made: &'a [u8]) -> Composed<'a> {
        let bytes = |part: Part<'a>| match part {
            Part::Given(bytes) => bytes,
            Part::Made(range) => Some(&made[range]),
        };
        let name = |name: Name<'a>| match name {
            Name::Configured(name) => name,
            Name::Made(range) => std::str::from_utf8(&made[range]).unwrap_or_default(),
        };
        let headers = self.headers.into_iter().map(|(of, part)| (name(of), bytes(part))).collect();
        (bytes(self.key), bytes(self.value), headers)
    }
}

fn append(made: &mut Vec<u8>, bytes: &[u8]) -> Range<usize> {
    let from = made.len();
    made.extend_from_slice(bytes);
    from..made.len()
}

fn part<'a>(
    form: Form,
    column: &Column,
    value: Option<&'a [u8]>,
    made: &mut Vec<u8>,
) -> Result<Part<'a>, ConvertError> {
    let from = made.len();
    let written = convert::write(form, column, value, made)?;
    Ok(Part::new(written, value, from..made.len()))
}
