//! What the rows of an outbox table become.

use std::borrow::Cow;
use std::ops::Range;

use crate::core::convert::{self, Column, Form, Unit};
use crate::core::outbox::{BYTEA_OID, ColumnName};
use crate::core::router::ID_HEADER;
use crate::core::topics::TopicPattern;

/// How the rows of an outbox table become records.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Outbox {
    pub schema: String,
    pub table: String,
    pub topic: TopicPattern,
    pub id: ColumnName,
    /// The header that carries the id.
    pub id_header: String,
    pub key: ColumnName,
    pub key_form: Form,
    pub null_key: NullKey,
    /// Holds the number of the record's partition.
    pub partition: Option<ColumnName>,
    pub payload: ColumnName,
    pub payload_form: Form,
    /// A payload of nothing but blanks, or none, becomes a record without a value.
    pub tombstones: bool,
    /// Stands beside the payload in the value, by these names.
    pub envelope: Vec<(String, ColumnName)>,
    /// Begins the name of its schema, where the form has one; the value that the topic is made of and `Value` follow.
    pub envelope_schema: String,
    /// In their order, after the id.
    pub headers: Vec<Header>,
    pub header_form: Form,
    /// Headers and members of the envelope whose column is missing are left out.
    pub leaves_out_missing: bool,
    pub timestamp: Time,
    pub on_poison: OnPoison,
}

/// What becomes of an event that can never be published as it is.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum OnPoison {
    /// Nothing after it is published until an operator decides.
    #[default]
    Stop,
    /// It waits in the database, and with it the later ones of its key.
    ParkKey,
    /// Its bytes go to this topic, and its key goes on without it.
    DeadLetter(String),
}

/// What becomes of an event whose key is NULL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum NullKey {
    #[default]
    Refuse,
    /// It goes to a partition that its id tells, in no order.
    Spread,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Header {
    Column(String, ColumnName),
    Constant(String, String),
    /// Each member of a JSON object.
    Spread(ColumnName),
    /// The trace that `java.util.Properties` hold, as W3C's headers.
    SpanContext(ColumnName),
}

/// The record's time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Time {
    /// When it is produced, as Debezium does.
    #[default]
    Produce,
    /// The time of the commit, by the database server's clock.
    Commit,
    /// As a column has it; where it holds no time that Kafka knows, that of the commit.
    Column(ColumnName, Unit),
}

impl Outbox {
    /// A record with the id as its only header.
    pub fn new(schema: &str, table: &str, topic: TopicPattern) -> Self {
        Outbox {
            schema: schema.to_owned(),
            table: table.to_owned(),
            topic,
            id: ColumnName::new("id"),
            id_header: ID_HEADER.to_owned(),
            key: ColumnName::new("aggregateid"),
            key_form: Form::Text,
            null_key: NullKey::Refuse,
            partition: None,
            payload: ColumnName::new("payload"),
            payload_form: Form::Text,
            tombstones: false,
            envelope: Vec::new(),
            envelope_schema: String::new(),
            headers: Vec::new(),
            header_form: Form::Text,
            leaves_out_missing: false,
            timestamp: Time::Produce,
            on_poison: OnPoison::Stop,
        }
    }

    /// A key as its column has it, out of a record.
    pub fn plain_key<'a>(&self, written: &'a [u8]) -> Cow<'a, [u8]> {
        plain(self.key_form, written)
    }

    /// An id or a header likewise.
    pub fn plain_header<'a>(&self, written: &'a [u8]) -> Cow<'a, [u8]> {
        plain(self.header_form, written)
    }

    /// Whether a record can be found by its id: of a `bytea` Java writes only the length. `columns`: as the catalogs have them.
    pub fn has_ids(&self, columns: &[Column]) -> bool {
        let id = self.id.0.iter().find_map(|name| columns.iter().find(|column| column.name == *name));
        let is_java = matches!(self.header_form, Form::Java(_) | Form::ExpandedJava { .. });
        !(is_java && id.is_some_and(|id| id.type_oid == BYTEA_OID))
    }

    /// For messages and as the key of recorded facts; not for SQL.
    pub fn name(&self) -> String {
        format!("{}.{}", self.schema, self.table)
    }

    /// The columns that a row is published by, and whether one may be missing.
    pub fn columns(&self) -> impl Iterator<Item = (ColumnName, bool)> {
        let own = [&self.id, &self.key, &self.payload].into_iter().cloned();
        own.map(|column| (column, false)).chain(self.others())
    }

    /// The columns besides id, key and payload, and whether one may be missing.
    pub(super) fn others(&self) -> impl Iterator<Item = (ColumnName, bool)> + '_ {
        let may_miss = self.leaves_out_missing;
        let headers = self.headers.iter().filter_map(Header::column).cloned();
        let envelope = self.envelope.iter().map(|(_, column)| column.clone());
        let topic = self.topic.columns().map(ColumnName::new);
        let time = match &self.timestamp {
            Time::Column(column, _) => Some(column.clone()),
            Time::Produce | Time::Commit => None,
        };
        let routing = topic.chain(self.partition.clone()).chain(time);
        headers
            .chain(envelope)
            .map(move |column| (column, may_miss))
            .chain(routing.map(|column| (column, false)))
    }
}

/// Where an event has the columns besides id, key and payload: the order is that of [`Outbox::others`].
#[derive(Debug, Clone)]
pub(super) struct Layout {
    pub headers: Range<usize>,
    pub envelope: Range<usize>,
    pub topic: Range<usize>,
    pub partition: Option<usize>,
    pub time: Option<usize>,
}

impl Layout {
    pub(crate) fn new(outbox: &Outbox) -> Self {
        let mut next = 0;
        let mut take = |count: usize| {
            next += count;
            next - count..next
        };
        Layout {
            headers: take(outbox.headers.iter().filter_map(Header::column).count()),
            envelope: take(outbox.envelope.len()),
            topic: take(outbox.topic.columns().count()),
            partition: outbox.partition.as_ref().map(|_| take(1).start),
            time: matches!(outbox.timestamp, Time::Column(..)).then(|| take(1).start),
        }
    }
}

impl Header {
    /// Empty where the column holds the names.
    pub fn name(&self) -> &str {
        match self {
            Header::Column(name, _) | Header::Constant(name, _) => name,
            Header::Spread(_) | Header::SpanContext(_) => "",
        }
    }

    pub fn column(&self) -> Option<&ColumnName> {
        match self {
            Header::Column(_, column) | Header::Spread(column) | Header::SpanContext(column) => Some(column),
            Header::Constant(..) => None,
        }
    }
}

/// The text in what a JSON converter has written; all else as it is.
fn plain(form: Form, written: &[u8]) -> Cow<'_, [u8]> {
    let (object, member) = match form {
        Form::Integer if matches!(written.len(), 2 | 4 | 8) => {
            let sign = if written[0] < 0x80 { 0 } else { -1 };
            let number = written.iter().fold(sign, |number: i64, byte| number << 8 | i64::from(*byte));
            return Cow::Owned(number.to_string().into_bytes());
        }
        Form::Json { schema: true, .. } | Form::Expanded { schema: true, .. } => {
            (written.to_vec(), "payload")
        }
        Form::Json { schema: false, .. } | Form::Expanded { schema: false, .. } => {
            ([b"{\"v\":", written, b"}"].concat(), "v")
        }
        _ => return Cow::Borrowed(written),
    };
    let mut text = None;
    let found = convert::spread(&object, |name, value| {
        if name == member {
            text = Some(value.unwrap_or_default().to_vec());
        }
    });
    text.filter(|_| found.is_ok()).map_or(Cow::Borrowed(written), Cow::Owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_key_is_found_again_in_every_form() {
        let json = |schema| Form::Json { schema, precision: convert::Precision::default() };
        let text = |form, written: &str| String::from_utf8(plain(form, written.as_bytes()).into()).unwrap();
        assert_eq!(text(Form::Text, "\"a\""), "\"a\"");
        assert_eq!(text(json(false), r#""R-\"x\"""#), "R-\"x\"");
        assert_eq!(text(json(false), "42"), "42");
        assert_eq!(text(json(true), r#"{"schema":{"type":"int64","optional":false},"payload":-1}"#), "-1");
        assert_eq!(text(json(true), "no json"), "no json");
        let number = |written: &[u8]| String::from_utf8(plain(Form::Integer, written).into()).unwrap();
        assert_eq!(number(&(-42_i64).to_be_bytes()), "-42");
        assert_eq!(number(&258_i32.to_be_bytes()), "258");
    }
}
