//! The configuration that maps the rows of an outbox table to Kafka records.

use std::borrow::Cow;
use std::ops::Range;

use num_bigint::BigInt;

use crate::core::formats::convert::{self, Column, Decimals, Format, Rfc3339, Unit};
use crate::core::formats::subject::{SchemaChoice, SubjectTemplate};
use crate::core::mapping::key_template::KeyTemplate;
use crate::core::mapping::member::{Delayed, Member};
use crate::core::mapping::outbox_event::{BYTEA_OID, ColumnName};
use crate::core::mapping::record::{ID_HEADER, Partitioner};
use crate::core::mapping::topics::TopicPattern;
use crate::core::mapping::value_map::ValueMap;

/// Returns the [name](Outbox::name) of the outbox that has this prefix instead of a table.
pub fn prefix_name(prefix: &str) -> String {
    format!("prefix:{prefix}")
}

/// The configuration of one outbox table: which columns make up a record, in which format, and for
/// which topic.
#[derive(Debug, Clone)]
pub struct Outbox {
    pub schema: String,
    pub table: String,
    /// The prefix of the logical decoding messages that take the place of a table's rows. If it is
    /// set, `schema` and `table` are empty.
    pub prefix: Option<String>,
    pub topic: TopicPattern,
    pub id: ColumnName,
    /// The name of the header that carries the event id.
    pub id_header: String,
    /// The key's column. If the table has none of that name, the name can be a template such as
    /// `{tenant_id}:{user_id}`.
    pub key: ColumnName,
    pub key_form: Format,
    /// The schema with which the key is encoded as Avro.
    pub key_schema: Option<SchemaChoice>,
    pub null_key: NullKey,
    /// The algorithm that assigns the keys to partitions.
    pub partitioner: Partitioner,
    /// The column that holds the record's partition number, overriding the partitioner.
    pub partition: Option<ColumnName>,
    pub payload: ColumnName,
    pub payload_form: Format,
    /// The schema with which the record value is encoded as Avro.
    pub payload_schema: Option<SchemaChoice>,
    /// The name of the record at the root of that schema as which the value is encoded.
    pub payload_record: Option<SubjectTemplate>,
    /// Whether a NULL or blank payload becomes a tombstone (a record with a null value).
    pub tombstones: bool,
    /// The fields that are placed next to the payload in the record value. Each is a
    /// [`Header::Column`], [`Header::Constant`], [`Header::Mapped`] or [`Header::Time`].
    pub envelope: Vec<Header>,
    /// Whether one of those fields is omitted if it has no value.
    pub omits_null_fields: bool,
    /// The name of the payload's field in the envelope.
    pub envelope_payload: String,
    /// The names of the envelope's fields whose text is embedded as JSON. The payload can be one.
    pub embedded_json: Vec<String>,
    /// The prefix of the envelope's schema name, for formats that have a schema. The full name is
    /// this prefix, the value of the topic's first column, and `Value`, joined by dots.
    pub envelope_schema: String,
    /// The headers that follow the id header, in record order.
    pub headers: Vec<Header>,
    pub header_form: Format,
    /// Whether a header is omitted if its value is null after the conversion to `header_form`.
    pub omits_null_headers: bool,
    /// How the formats other than text write a `numeric`. The catalog's columns carry it to the converters.
    pub decimals: Decimals,
    /// Whether headers and envelope fields are omitted, rather than an error, if their column does
    /// not exist.
    pub leaves_out_missing: bool,
    pub timestamp: Time,
    pub on_poison: OnPoison,
    /// The values inside JSON columns, each of which can be named like a column.
    pub members: Vec<Member>,
    /// The condition for rows that are unpublishable because they are meant for later.
    pub delayed: Option<Delayed>,
}

/// The policy for an event that cannot be published (the `on_poison` setting).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum OnPoison {
    /// The worker halts at the event and publishes nothing more until an operator intervenes.
    #[default]
    Stop,
    /// The event is parked in the database, together with all later events of its key.
    ParkKey,
    /// The event's raw bytes go to this dead-letter topic, and later events of its key are
    /// published normally.
    DeadLetter(String),
}

/// The policy for an event whose key is NULL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(
    feature = "worker",
    derive(serde::Deserialize),
    serde(rename_all = "snake_case")
)]
pub enum NullKey {
    #[default]
    Refuse,
    /// The event is partitioned by its id, so it has no ordering guarantee.
    Spread,
}

/// The source of one or more headers, or of a field of the envelope.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Header {
    Column(String, ColumnName),
    Constant(String, String),
    /// A column that holds a JSON object or a list of pairs, which [`convert::spread`] turns into
    /// headers.
    Spread(ColumnName),
    /// A column that holds a trace context in `java.util.Properties` format, which becomes W3C
    /// trace headers.
    SpanContext(ColumnName),
    /// A column whose text is the header's value in base64.
    Base64(String, ColumnName),
    /// A column like that of [`Header::Spread`], whose values are in base64.
    SpreadBase64(ColumnName),
    /// A column whose value chooses the header's value.
    Mapped(String, ColumnName, ValueMap),
    /// A column that holds a timestamp.
    Time(String, ColumnName, Rfc3339),
}

/// The source of a record's Kafka timestamp.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Time {
    /// The record carries the time at which it is produced, as with Debezium.
    #[default]
    Produce,
    /// The record carries the transaction's commit time, by the database server's clock.
    Commit,
    /// The record carries the time in this column, or the commit time if the value is not a valid
    /// Kafka timestamp.
    Column(ColumnName, Unit),
}

impl Outbox {
    /// Creates a configuration with the default column names and text formats, whose records have
    /// the event id as their only header.
    pub fn new(schema: &str, table: &str, topic: TopicPattern) -> Self {
        Outbox {
            schema: schema.to_owned(),
            table: table.to_owned(),
            prefix: None,
            topic,
            id: ColumnName::new("id"),
            id_header: ID_HEADER.to_owned(),
            key: ColumnName::new("aggregateid"),
            key_form: Format::Text,
            key_schema: None,
            null_key: NullKey::Refuse,
            partitioner: Partitioner::default(),
            partition: None,
            payload: ColumnName::new("payload"),
            payload_form: Format::Text,
            payload_schema: None,
            payload_record: None,
            tombstones: false,
            envelope: Vec::new(),
            omits_null_fields: false,
            envelope_payload: convert::ENVELOPE_PAYLOAD.to_owned(),
            embedded_json: Vec::new(),
            envelope_schema: String::new(),
            headers: Vec::new(),
            header_form: Format::Text,
            omits_null_headers: false,
            decimals: Decimals::default(),
            leaves_out_missing: false,
            timestamp: Time::Produce,
            on_poison: OnPoison::Stop,
            members: Vec::new(),
            delayed: None,
        }
    }

    /// Decodes a record's key back to the text of its column.
    pub fn plain_key<'a>(&self, written: &'a [u8]) -> Cow<'a, [u8]> {
        plain(self.key_form, written)
    }

    /// Decodes a header value, such as the event id, back to the text of its column.
    pub fn plain_header<'a>(&self, written: &'a [u8]) -> Cow<'a, [u8]> {
        plain(self.header_form, written)
    }

    /// Returns whether a record's id header identifies its row. It does not for a `bytea` id in a
    /// Java format, which shows only the length. `columns` are the table's columns from the
    /// catalog.
    pub fn has_ids(&self, columns: &[Column]) -> bool {
        let id = self
            .id
            .0
            .iter()
            .find_map(|name| columns.iter().find(|column| column.name == *name));
        let is_java = matches!(
            self.header_form,
            Format::Java(_) | Format::ExpandedJava { .. }
        );
        !(is_java && id.is_some_and(|id| id.type_oid == BYTEA_OID))
    }

    /// Returns `schema.table` or `prefix:PREFIX`, for messages and as a key in stored state. The
    /// name is not quoted for SQL.
    pub fn name(&self) -> String {
        match &self.prefix {
            Some(prefix) => prefix_name(prefix),
            None => format!("{}.{}", self.schema, self.table),
        }
    }

    /// Returns whether the key or the value is encoded as Avro.
    pub(crate) fn uses_avro(&self) -> bool {
        self.key_schema.is_some() || self.payload_schema.is_some()
    }

    /// Returns the member that `column` names, if it is not a column of the table.
    pub(crate) fn member(&self, column: &ColumnName) -> Option<&Member> {
        let name = column.0.first()?;
        self.members.iter().find(|member| member.name == *name)
    }

    /// Returns the template from which the key is built, unless the table has a column of that name.
    pub fn key_template(&self) -> Option<KeyTemplate> {
        KeyTemplate::parse(&self.key).filter(|_| self.member(&self.key).is_none())
    }

    /// Returns the columns and members that make up the key. A template's column also has the
    /// template as its first name, because a column of that name replaces the template.
    pub fn key_parts(&self) -> Vec<ColumnName> {
        let Some(template) = self.key_template() else {
            return vec![self.key.clone()];
        };
        let part = |name: &String| match self.member(&ColumnName::new(name)) {
            Some(_) => ColumnName::new(name),
            None => ColumnName(vec![template.name().to_owned(), name.clone()]),
        };
        template.columns().iter().map(part).collect()
    }

    /// Returns the column that `column` names, or the one that contains the member of that name.
    pub fn container<'a>(&'a self, column: &'a ColumnName) -> Option<&'a ColumnName> {
        self.member(column)
            .map_or(Some(column), |member| member.column.as_ref())
    }

    /// Returns the text of a column, a member or the key in one row. `position` finds a column of the
    /// row, and `value` returns the text at a position. A missing column counts as NULL.
    pub fn value_in<'a>(
        &self,
        column: &ColumnName,
        position: &impl Fn(&ColumnName) -> Option<usize>,
        value: &impl Fn(usize) -> Option<&'a [u8]>,
    ) -> Option<Vec<u8>> {
        if let Some(member) = self.member(column) {
            return member.value_in(value(position(member.column.as_ref()?)?));
        }
        if let Some(at) = position(column) {
            return value(at).map(Vec::from);
        }
        let template = self.key_template().filter(|_| *column == self.key)?;
        let part = |name: &String| self.value_in(&ColumnName::new(name), position, value);
        let parts = Vec::from_iter(template.columns().iter().map(part));
        template.key(parts.iter().map(Option::as_deref))
    }

    /// Returns every column that publishing reads, each with whether it is optional. In place of a
    /// member, that is the column which contains it.
    pub fn columns(&self) -> impl Iterator<Item = (ColumnName, bool)> {
        // A message that is not delayed need not have the member that would say so.
        let delayed = self
            .delayed
            .clone()
            .map(|delayed| (delayed.column, self.prefix.is_some()));
        let named = self.named_columns().chain(delayed);
        let containers = self.members.iter().filter_map(|m| m.column.clone());
        named
            .filter(|(column, _)| self.member(column).is_none())
            .chain(containers.map(|column| (column, false)))
    }

    /// Returns whether `missing_columns = "ignore"` would let a row lack this column.
    pub fn can_omit(&self, column: &ColumnName) -> bool {
        let ignoring = Outbox {
            leaves_out_missing: true,
            ..self.clone()
        };
        let mut uses = ignoring.columns().filter(|(used, _)| used == column);
        uses.all(|(_, is_optional)| is_optional)
    }

    /// Returns the columns and members that make up a record, starting with id, key and payload,
    /// each with whether it is optional.
    pub(crate) fn named_columns(&self) -> impl Iterator<Item = (ColumnName, bool)> {
        let own = [
            vec![self.id.clone()],
            self.key_parts(),
            vec![self.payload.clone()],
        ];
        let (layout, extra) = ColumnLayout::new(self);
        let extra = extra.into_iter().enumerate();
        own.into_iter()
            .flatten()
            .map(|column| (column, false))
            .chain(extra.map(move |(at, (_, column))| (column, at < layout.optional)))
    }
}

/// The indexes of the columns other than id, key and payload, by their role.
pub(in crate::core) struct ColumnLayout {
    pub headers: Range<usize>,
    pub envelope: Range<usize>,
    /// This many of the first columns may be missing from the table.
    pub optional: usize,
    pub topic: Range<usize>,
    pub partition: Option<usize>,
    pub time: Option<usize>,
    /// The columns that subjects and `payload_record` refer to, each under its own name.
    pub subjects: Range<usize>,
}

impl ColumnLayout {
    /// Returns the layout and its columns, each with its name in the record or in a template.
    pub(in crate::core) fn new(outbox: &Outbox) -> (Self, Vec<(String, ColumnName)>) {
        let mut all = Vec::new();
        let mut add = |columns: Vec<(String, ColumnName)>| {
            let start = all.len();
            all.extend(columns);
            start..all.len()
        };
        let of_header =
            |header: &Header| Some((header.name().to_owned(), header.column()?.clone()));
        let placeholder = |name: &str| (name.to_owned(), ColumnName::new(name));
        let unnamed = |column: &ColumnName| vec![(String::new(), column.clone())];
        let schemas = outbox.key_schema.iter().chain(&outbox.payload_schema);
        let subjects = schemas
            .map(|schema| &schema.subject)
            .chain(&outbox.payload_record);
        let headers = add(outbox.headers.iter().filter_map(of_header).collect());
        let envelope = add(outbox.envelope.iter().filter_map(of_header).collect());
        let layout = ColumnLayout {
            optional: if outbox.leaves_out_missing {
                envelope.end
            } else {
                0
            },
            headers,
            envelope,
            topic: add(outbox.topic.columns().map(placeholder).collect()),
            partition: (outbox.partition.as_ref()).map(|column| add(unnamed(column)).start),
            time: match &outbox.timestamp {
                Time::Column(column, _) => Some(add(unnamed(column)).start),
                Time::Produce | Time::Commit => None,
            },
            subjects: add(subjects
                .flat_map(SubjectTemplate::columns)
                .map(placeholder)
                .collect()),
        };
        (layout, all)
    }
}

impl Header {
    /// Returns the header's name, or an empty string if the names come from the column's value.
    pub fn name(&self) -> &str {
        match self {
            Header::Column(name, _)
            | Header::Constant(name, _)
            | Header::Base64(name, _)
            | Header::Mapped(name, ..)
            | Header::Time(name, ..) => name,
            Header::Spread(_) | Header::SpanContext(_) | Header::SpreadBase64(_) => "",
        }
    }

    pub fn column(&self) -> Option<&ColumnName> {
        match self {
            Header::Column(_, column)
            | Header::Spread(column)
            | Header::SpanContext(column)
            | Header::Base64(_, column)
            | Header::Mapped(_, column, _)
            | Header::Time(_, column, _)
            | Header::SpreadBase64(column) => Some(column),
            Header::Constant(..) => None,
        }
    }
}

/// Decodes a value in an integer or JSON format back to its column text. Other formats are returned
/// unchanged.
fn plain(format: Format, written: &[u8]) -> Cow<'_, [u8]> {
    if format == Format::Integer && matches!(written.len(), 2 | 4 | 8) {
        return BigInt::from_signed_bytes_be(written)
            .to_string()
            .into_bytes()
            .into();
    }
    let (object, member) = match format.json_schema() {
        Some(true) => (written.to_vec(), "payload"),
        Some(false) => ([b"{\"v\":", written, b"}"].concat(), "v"),
        None => return written.into(),
    };
    let mut text = Cow::Borrowed(written);
    let _ = convert::spread(&object, |name, value| {
        if name == member {
            text = value.unwrap_or_default().to_vec().into();
        }
    });
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_gives_the_key_unless_a_column_has_its_name() {
        let mut outbox = Outbox::new("public", "o", TopicPattern::constant("t"));
        outbox.key = ColumnName::new("<{a}:{b}>");
        let key = |row: &[(&str, Option<&'static str>)]| {
            let position = |column: &ColumnName| row.iter().position(|it| it.0 == column.0[0]);
            let key = outbox.value_in(&outbox.key, &position, &|at| row[at].1.map(str::as_bytes));
            key.map(|key| String::from_utf8(key).unwrap())
        };
        let a = ("a", Some("x"));
        assert_eq!(key(&[("b", Some("")), a]).unwrap(), "<x:>");
        assert_eq!(key(&[a, ("b", None)]), None);
        assert_eq!(key(&[a, ("<{a}:{b}>", Some("own"))]).unwrap(), "own");
    }

    #[test]
    fn a_key_is_decoded_from_every_format() {
        let json = |schema| Format::Json {
            schema,
            precision: convert::Precision::default(),
        };
        let text = |form, written: &str| {
            String::from_utf8(plain(form, written.as_bytes()).into()).unwrap()
        };
        assert_eq!(text(Format::Text, "\"a\""), "\"a\"");
        assert_eq!(text(json(false), r#""R-\"x\"""#), "R-\"x\"");
        assert_eq!(text(json(false), "42"), "42");
        assert_eq!(
            text(
                json(true),
                r#"{"schema":{"type":"int64","optional":false},"payload":-1}"#
            ),
            "-1"
        );
        assert_eq!(text(json(true), "no json"), "no json");
        let number =
            |written: &[u8]| String::from_utf8(plain(Format::Integer, written).into()).unwrap();
        assert_eq!(number(&(-42_i64).to_be_bytes()), "-42");
        assert_eq!(number(&258_i32.to_be_bytes()), "258");
    }
}
