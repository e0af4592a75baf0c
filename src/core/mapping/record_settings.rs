//! Says which settings determine which part of a record.
//!
//! Workers store hashes of these descriptions, so that verification can distinguish a change of the
//! settings from a wrong record. Equal settings must therefore have the same description in every release.
//! A description has one line for each setting that is not at its default, so a new setting changes none.
//! A line has the setting's name, and then each of its values in double quotes, with escapes for all but
//! printable ASCII.

use crate::core::formats::convert::{
    Decimals, ENVELOPE_PAYLOAD, EmptyArrays, Format, Nulls, Precision, Rfc3339,
};
use crate::core::mapping::member::{Member, MemberType};
use crate::core::mapping::outbox_config::{Header, Outbox};
use crate::core::mapping::outbox_event::ColumnName;

/// The settings of an outbox, by the part of the record that they determine.
pub struct RecordSettings<'a> {
    pub identity: Identity<'a>,
    /// Describes where the event id comes from.
    pub id: String,
    /// Describes the value.
    pub value: String,
    /// Describes the headers, apart from what `identity` and `id` have.
    pub headers: String,
    /// Whether the settings can make a record differ from the text of the row's columns.
    pub converts: bool,
}

/// The settings by which the record of a row is recognized. `init` must accept a change of them.
pub struct Identity<'a> {
    pub key: &'a ColumnName,
    pub key_format: &'static str,
    pub id_header: &'a str,
    pub header_format: &'static str,
}

impl<'a> RecordSettings<'a> {
    pub fn of(outbox: &'a Outbox) -> Self {
        // Every field is named, so that a new one must be considered here.
        let Outbox {
            id,
            id_header,
            key,
            key_form,
            key_schema,
            payload,
            payload_form,
            payload_schema,
            payload_record,
            tombstones,
            envelope,
            omits_null_fields,
            envelope_payload,
            embedded_json,
            envelope_schema,
            headers,
            header_form,
            omits_null_headers,
            decimals,
            // A member is described wherever it is used.
            members: _,
            // These say where the events come from, and where their records go.
            schema: _,
            table: _,
            prefix: _,
            topic: _,
            partitioner: _,
            partition: _,
            // These say which rows are publishable, and change no record of a row that was.
            null_key: _,
            leaves_out_missing: _,
            on_poison: _,
            delayed: _,
            // No comparison includes the timestamp.
            timestamp: _,
        } = outbox;

        let mut of_id = Description::new(outbox);
        of_id.column("id", id, Some("id"));

        let mut value = Description::new(outbox);
        value.column("payload", payload, Some("payload"));
        value.setting("format", format_name(*payload_form), "text");
        value.format_options(*payload_form);
        if *payload_form != Format::Text || !envelope.is_empty() {
            value.decimals(*decimals);
        }
        // A comparison encodes the payload with the schema that the record names, whatever its subject and version.
        value.flag("avro", payload_schema.is_some());
        if let Some(record) = payload_record {
            value.line("payload_record", [&*record.to_string()]);
        }
        value.flag("tombstones", *tombstones);
        if !envelope.is_empty() {
            envelope.iter().for_each(|field| value.field(field));
            value.flag("omit_nulls", *omits_null_fields);
            value.setting("envelope_payload", envelope_payload, ENVELOPE_PAYLOAD);
            value.setting("envelope_schema", envelope_schema, "");
            for name in embedded_json {
                value.line("embedded_json", [&**name]);
            }
        }

        let mut of_headers = Description::new(outbox);
        headers.iter().for_each(|header| of_headers.field(header));
        of_headers.format_options(*header_form);
        if *header_form != Format::Text {
            of_headers.decimals(*decimals);
        }
        of_headers.flag("omit_nulls", *omits_null_headers);

        RecordSettings {
            identity: Identity {
                key,
                key_format: match key_schema {
                    Some(_) => "avro",
                    None => format_name(*key_form),
                },
                id_header,
                header_format: format_name(*header_form),
            },
            id: of_id.text,
            value: value.text,
            headers: of_headers.text,
            converts: *tombstones
                || *omits_null_headers
                || !envelope.is_empty()
                || [*key_form, *payload_form, *header_form] != [Format::Text; 3]
                || (headers.iter()).any(|header| !matches!(header, Header::Column(..))),
        }
    }
}

fn format_name(format: Format) -> &'static str {
    match format {
        Format::Text => "text",
        Format::Connect(_) => "connect",
        Format::Java(_) => "java",
        Format::Integer => "integer",
        Format::Json { schema: false, .. } => "json",
        Format::Json { schema: true, .. } => "json_schema",
        Format::Expanded { .. } | Format::ExpandedJava { .. } => "expanded",
    }
}

/// The description of one part of a record.
struct Description<'a> {
    outbox: &'a Outbox,
    text: String,
}

impl<'a> Description<'a> {
    fn new(outbox: &'a Outbox) -> Self {
        let text = String::new();
        Description { outbox, text }
    }

    fn line<'v>(&mut self, name: &str, values: impl IntoIterator<Item = &'v str>) {
        self.text += name;
        for value in values {
            self.text += &format!(" \"{}\"", value.as_bytes().escape_ascii());
        }
        self.text.push('\n');
    }

    fn setting(&mut self, name: &str, value: &str, default: &str) {
        if value != default {
            self.line(name, [value]);
        }
    }

    fn flag(&mut self, name: &str, is_set: bool) {
        if is_set {
            self.line(name, []);
        }
    }

    /// Describes a column by its names, and a member by its definition, because its name is in no record.
    fn column(&mut self, name: &str, column: &ColumnName, default: Option<&str>) {
        let Some(member) = self.outbox.member(column) else {
            if default.is_none_or(|default| column.0 != [default]) {
                self.line(name, column.0.iter().map(String::as_str));
            }
            return;
        };
        let Member {
            name: _,
            column,
            paths,
            kind,
        } = member;
        let containers = column.iter().flat_map(|column| &column.0);
        self.line(name, containers.map(String::as_str));
        for path in paths {
            self.line("path", path.iter().map(String::as_str));
        }
        let kind = match kind {
            MemberType::Text => "text",
            MemberType::Bigint => "bigint",
            MemberType::Json => "json",
            MemberType::Base64 => "base64",
        };
        self.setting("type", kind, "text");
    }

    /// Describes a header, or a field of the envelope.
    fn field(&mut self, field: &Header) {
        match field {
            Header::Column(name, _) => self.line("field", [&**name]),
            Header::Constant(name, value) => self.line("constant", [&**name, value]),
            Header::Spread(_) => self.line("spread", []),
            Header::SpanContext(_) => self.line("span_context", []),
            Header::Base64(name, _) => self.line("base64", [&**name]),
            Header::SpreadBase64(_) => self.line("spread_base64", []),
            Header::Mapped(name, _, map) => self.line("map", [&**name, &map.stored_text()]),
            Header::Time(name, _, style) => {
                let Rfc3339 {
                    digits,
                    has_numeric_offset,
                } = style;
                self.line("rfc3339", [&**name]);
                if let Some(digits) = digits {
                    self.line("digits", [&*digits.to_string()]);
                }
                self.flag("numeric_offset", *has_numeric_offset);
            }
        }
        if let Some(column) = field.column() {
            self.column("column", column, None);
        }
    }

    /// Describes what [`format_name`] leaves out.
    fn format_options(&mut self, format: Format) {
        match format {
            Format::Text | Format::Integer => {}
            Format::Connect(precision)
            | Format::Java(precision)
            | Format::Json {
                schema: _,
                precision,
            } => self.precision(precision),
            Format::Expanded {
                schema,
                precision,
                nulls,
                empty_arrays,
            } => {
                self.flag("schema", schema);
                self.precision(precision);
                self.expansion(nulls, empty_arrays);
            }
            Format::ExpandedJava {
                precision,
                nulls,
                empty_arrays,
            } => {
                self.line("java", []);
                self.precision(precision);
                self.expansion(nulls, empty_arrays);
            }
        }
    }

    fn expansion(&mut self, nulls: Nulls, empty_arrays: EmptyArrays) {
        match nulls {
            Nulls::Ignore => {}
            Nulls::OptionalBytes => self.line("keep_nulls", []),
        }
        match empty_arrays {
            EmptyArrays::Ignore => {}
            EmptyArrays::OptionalString => self.line("keep_empty_arrays", []),
        }
    }

    fn precision(&mut self, precision: Precision) {
        let name = match precision {
            Precision::Adaptive => "adaptive",
            Precision::AdaptiveTimeMicroseconds => "adaptive_time_microseconds",
            Precision::Connect => "connect",
            Precision::Isostring => "isostring",
            Precision::Microseconds => "microseconds",
            Precision::Nanoseconds => "nanoseconds",
        };
        self.setting("time_precision", name, "adaptive");
    }

    fn decimals(&mut self, decimals: Decimals) {
        let name = match decimals {
            Decimals::Precise => "precise",
            Decimals::String => "string",
            Decimals::Double => "double",
        };
        self.setting("decimals", name, "precise");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::formats::subject::{SchemaChoice, SubjectTemplate};
    use crate::core::mapping::topics::TopicPattern;
    use crate::core::mapping::value_map::ValueMap;

    fn outbox() -> Outbox {
        Outbox::new("public", "events", TopicPattern::constant("events"))
    }

    fn described(outbox: &Outbox) -> [String; 3] {
        let settings = RecordSettings::of(outbox);
        [settings.id, settings.value, settings.headers]
    }

    fn member(name: &str, kind: MemberType) -> Member {
        let path = |names: &[&str]| Vec::from_iter(names.iter().map(|name| name.to_string()));
        Member {
            name: name.to_owned(),
            column: Some(ColumnName::new("meta")),
            paths: vec![path(&["a", "b"]), path(&["c"])],
            kind,
        }
    }

    #[test]
    fn settings_at_their_defaults_are_left_out() {
        assert_eq!(described(&outbox()), ["", "", ""]);
    }

    /// Users' databases have hashes of these texts. A release that fails this test would count as a change
    /// of their records.
    #[test]
    fn the_description_of_a_value_never_changes() {
        let subject = SubjectTemplate::parse("com.example.{type}").unwrap();
        let mut outbox = Outbox {
            payload: ColumnName(vec!["body".into(), "payload".into()]),
            payload_form: Format::Expanded {
                schema: true,
                precision: Precision::Isostring,
                nulls: Nulls::OptionalBytes,
                empty_arrays: EmptyArrays::OptionalString,
            },
            payload_record: Some(subject.clone()),
            payload_schema: Some(SchemaChoice {
                subject,
                version: Some(2),
            }),
            tombstones: true,
            envelope: vec![Header::Column("sum".into(), ColumnName::new("amount"))],
            omits_null_fields: true,
            envelope_payload: "data".into(),
            embedded_json: vec!["data".into()],
            envelope_schema: "shop".into(),
            decimals: Decimals::String,
            ..outbox()
        };
        let expected = r#"payload "body" "payload"
format "expanded"
schema
time_precision "isostring"
keep_nulls
keep_empty_arrays
decimals "string"
avro
payload_record "com.example.{type}"
tombstones
field "sum"
column "amount"
omit_nulls
envelope_payload "data"
envelope_schema "shop"
embedded_json "data"
"#;
        assert_eq!(described(&outbox), ["", expected, ""]);

        outbox.payload_form = Format::ExpandedJava {
            precision: Precision::Nanoseconds,
            nulls: Nulls::Ignore,
            empty_arrays: EmptyArrays::Ignore,
        };
        let format = "format \"expanded\"\njava\ntime_precision \"nanoseconds\"\ndecimals";
        assert!(RecordSettings::of(&outbox).value.contains(format));
    }

    #[test]
    fn the_descriptions_of_the_id_and_the_headers_never_change() {
        let column = || ColumnName::new("c");
        let map = ValueMap {
            entries: [("1".to_owned(), "one".to_owned())].into(),
            default: Some("many".into()),
        };
        let style = Rfc3339 {
            digits: Some(3),
            has_numeric_offset: true,
        };
        let outbox = Outbox {
            id: ColumnName::new("number"),
            members: vec![
                member("number", MemberType::Bigint),
                member("tenant", MemberType::Text),
            ],
            headers: vec![
                Header::Column("tenant".into(), ColumnName::new("tenant")),
                Header::Constant("from".into(), "\"é\"\n".into()),
                Header::Spread(column()),
                Header::SpanContext(column()),
                Header::Base64("token".into(), column()),
                Header::SpreadBase64(column()),
                Header::Mapped("count".into(), column(), map),
                Header::Time("at".into(), column(), style),
            ],
            header_form: Format::Connect(Precision::Microseconds),
            omits_null_headers: true,
            decimals: Decimals::Double,
            ..outbox()
        };
        let id = r#"id "meta"
path "a" "b"
path "c"
type "bigint"
"#;
        let headers = r#"field "tenant"
column "meta"
path "a" "b"
path "c"
constant "from" "\"\xc3\xa9\"\n"
spread
column "c"
span_context
column "c"
base64 "token"
column "c"
spread_base64
column "c"
map "count" "\"1\" => one\ndefault => many"
column "c"
rfc3339 "at"
digits "3"
numeric_offset
column "c"
time_precision "microseconds"
decimals "double"
omit_nulls
"#;
        assert_eq!(described(&outbox), [id, "", headers]);
    }

    #[test]
    fn decimals_change_only_the_parts_that_are_converted() {
        let changed = |change: fn(&mut Outbox)| {
            let mut outbox = outbox();
            change(&mut outbox);
            let before = described(&outbox);
            outbox.decimals = Decimals::String;
            let after = described(&outbox);
            [1, 2].map(|part| before[part] != after[part])
        };
        const JAVA: Format = Format::Java(Precision::Adaptive);
        assert_eq!(changed(|_| {}), [false, false]);
        assert_eq!(changed(|it| it.payload_form = JAVA), [true, false]);
        assert_eq!(changed(|it| it.header_form = JAVA), [false, true]);
        let wrap = |it: &mut Outbox| it.envelope = vec![Header::Column("a".into(), it.key.clone())];
        assert_eq!(changed(wrap), [true, false]);
    }
}
