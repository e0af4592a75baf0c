//! The keys of an `[[outbox]]` section: a table or a prefix of logical decoding messages, and how its
//! columns map to Kafka records.

mod headers;
mod maps;
mod members;

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use self::headers::{EnvelopePayload, HeaderKeys};
use self::maps::TopicKeys;
use self::members::{DelayedKeys, MemberKeys, Names};
use super::table::{DEFAULT_TOPIC, TableConfig, split_name};
use super::validation::{
    check_identifier, check_topic_name, reject_if, reject_with_hint, usage_error, within,
};
use crate::core::convert::{Decimals, EmptyArrays, Format, Nulls, Precision, Unit};
use crate::core::hazards::OWN_PREFIX;
use crate::core::key_template::KeyTemplate;
use crate::core::member::Member;
use crate::core::outbox_config::{Header, NullKey, OnPoison, Outbox, Time};
use crate::core::outbox_event::ColumnName;
use crate::core::record::ID_HEADER;
use crate::core::subject::{SchemaChoice, SubjectTemplate};
use crate::core::topics::TopicPattern;
use crate::error::{Error, Result};

const PREFIX_BYTES_MAX: usize = 200;
/// SQL builds the key with one function call, which can have 100 arguments.
const KEY_PLACEHOLDERS_MAX: usize = 32;
pub(super) const DEFAULT_DEAD_LETTER_TOPIC: &str = "outbox-tailer.dead-letters";
/// The header whose column numbers the events of a key, unless `order` names another column.
pub(crate) const ORDER_HEADER: &str = "revision";

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct OutboxKeys {
    pub table: String,
    prefix: Option<String>,
    preset: Option<Preset>,
    topic: Option<TopicKeys>,
    topic_regex: Option<String>,
    topic_replacement: Option<String>,
    topics: Option<Vec<String>>,
    id: Option<Names>,
    id_header: Option<String>,
    key: Option<KeyColumn>,
    key_format: FormatName,
    key_subject: Option<String>,
    key_schema_version: Option<Version>,
    null_key: NullKey,
    partition: Option<Names>,
    payload: Option<Names>,
    payload_format: FormatName,
    payload_subject: Option<String>,
    payload_record: Option<String>,
    payload_schema_version: Option<Version>,
    expanded_keeps: Vec<ExpandedKeep>,
    empty_payload: Option<EmptyPayload>,
    envelope: Vec<HeaderKeys>,
    envelope_nulls: Option<NullValues>,
    envelope_payload: Option<EnvelopePayload>,
    envelope_schema: String,
    headers: Option<Vec<HeaderKeys>>,
    header_format: FormatName,
    null_headers: Option<NullValues>,
    time_precision: Precision,
    decimals: Decimals,
    missing_columns: Option<MissingColumns>,
    timestamp: Option<Timestamp>,
    timestamp_column: Option<Names>,
    timestamp_unit: Unit,
    on_poison: Option<PoisonPolicy>,
    dead_letter_topic: Option<String>,
    order: Option<Names>,
    members: BTreeMap<String, MemberKeys>,
    delayed: Option<DelayedKeys>,
    other_rows: bool,
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "expected a column name, a template, a list of names, or false"
)]
enum KeyColumn {
    Column(Names),
    /// Only `false` is valid.
    Exists(bool),
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a version number or \"latest\"")]
enum Version {
    Number(i64),
    Text(String),
}

/// The values of `key_format`, `payload_format` and `header_format`.
#[derive(Deserialize, Default, Clone, Copy, PartialEq, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum FormatName {
    #[default]
    Text,
    Bytes,
    Connect,
    Integer,
    Json,
    JsonSchema,
    /// The output of Java's `toString()`.
    Java,
    Expanded,
    ExpandedSchema,
    ExpandedJava,
    Avro,
}

impl FormatName {
    pub(crate) fn has_json_schema(&self) -> bool {
        matches!(self, Self::JsonSchema | Self::ExpandedSchema)
    }

    /// Returns the variant of this format that expands a JSON payload, if there is one.
    pub(crate) fn expanded(self) -> Option<Self> {
        match self {
            Self::Java => Some(Self::ExpandedJava),
            Self::Json => Some(Self::Expanded),
            Self::JsonSchema => Some(Self::ExpandedSchema),
            _ => None,
        }
    }
}

/// The fields that an expanded payload keeps, although Debezium omits them by default.
#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum ExpandedKeep {
    Nulls,
    EmptyArrays,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum EmptyPayload {
    Keep,
    Tombstone,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum NullValues {
    Keep,
    Omit,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum MissingColumns {
    Refuse,
    Ignore,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Timestamp {
    Produce,
    Commit,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum PoisonPolicy {
    Stop,
    ParkKey,
    DeadLetter,
}

#[derive(Deserialize, Clone, Copy, PartialEq, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
enum Preset {
    Order,
    Debezium,
    /// The defaults of Debezium's outbox event router.
    DebeziumRouter,
    /// The table that Debezium's outbox extension for Quarkus writes.
    Quarkus,
    /// The CloudEvents Kafka protocol binding, in binary content mode.
    Cloudevents,
}

impl Preset {
    /// Returns the preset's `topic`, its `id`, `key` and `id_header`, and its `headers`.
    fn defaults(self) -> (Option<&'static str>, [&'static str; 3], Vec<Header>) {
        let column = |name: &str, column| Header::Column(name.into(), ColumnName::new(column));
        let constant = |name: &str, value: &str| Header::Constant(name.into(), value.into());
        let routed = Some("outbox.event.{aggregatetype}");
        let debezium = ["id", "aggregateid", ID_HEADER];
        let event_type = column("eventType", "type");
        match self {
            Preset::Order => (
                Some(DEFAULT_TOPIC),
                ["event_id", "order_id", ID_HEADER],
                vec![
                    column("eventType", "event_type"),
                    column(ORDER_HEADER, "revision"),
                ],
            ),
            Preset::Debezium => (None, debezium, vec![event_type]),
            Preset::DebeziumRouter => (routed, debezium, vec![]),
            Preset::Quarkus => (
                routed,
                debezium,
                vec![
                    event_type,
                    Header::SpanContext(ColumnName::new("tracingspancontext")),
                ],
            ),
            Preset::Cloudevents => (
                routed,
                ["id", "aggregateid", "ce_id"],
                vec![
                    constant("ce_specversion", "1.0"),
                    column("ce_source", "aggregatetype"),
                    column("ce_type", "type"),
                    column("ce_subject", "aggregateid"),
                    constant("content-type", "application/json"),
                ],
            ),
        }
    }
}

/// Returns the configuration of the outbox table that `init --sample` creates. It applies if there is no
/// `[[outbox]]` section.
pub(crate) fn sample_table() -> Result<TableConfig> {
    let mut table = OutboxKeys::of("public.outbox_event").validate()?;
    table.is_default = true;
    Ok(table)
}

impl OutboxKeys {
    /// Returns a section that only names a table.
    pub(super) fn of(table: &str) -> Self {
        OutboxKeys {
            table: table.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn validate(self) -> Result<TableConfig> {
        let Some(prefix) = &self.prefix else {
            reject_with_hint(
                self.table.is_empty(),
                "[[outbox]]: table is missing",
                r#"write table = "public.outbox", or prefix = "..." for logical decoding messages"#,
            )?;
            let (schema, table) = split_name(&self.table)?;
            return within(
                &format!("outbox table {}", self.table),
                self.mapping(&schema, &table, Preset::Order),
            );
        };
        reject_with_hint(
            !self.table.is_empty(),
            "[[outbox]]: table and prefix are both set",
            "write one section for each",
        )?;
        // The server does not always convert a prefix to UTF-8, and ASCII is the same in its encodings.
        reject_if(
            prefix.contains(|c| !matches!(c, ' '..='~'))
                || !(1..=PREFIX_BYTES_MAX).contains(&prefix.len()),
            format!(
                "[[outbox]]: prefix must consist of 1 to {PREFIX_BYTES_MAX} printable ASCII characters"
            ),
        )?;
        reject_with_hint(
            prefix.contains('*'),
            "[[outbox]]: prefix cannot be a pattern, because a message must have exactly that prefix",
            "write one section for each prefix",
        )?;
        reject_with_hint(
            prefix == OWN_PREFIX,
            format!(
                "[[outbox]]: prefix {OWN_PREFIX:?} is reserved for this program's own messages"
            ),
            "choose another prefix",
        )?;
        within(
            &format!("outbox prefix {prefix:?}"),
            self.mapping("", "", Preset::DebeziumRouter),
        )
    }

    fn mapping(self, schema: &str, table: &str, default: Preset) -> Result<TableConfig> {
        if self.prefix.is_some() {
            reject_with_hint(
                self.order.is_some(),
                "order applies only to the stored rows of a table",
                "remove it",
            )?;
            reject_if(self.other_rows, "other_rows is only for tables")?;
        }
        let preset = self.preset.unwrap_or(default);
        let (topic, [id, key, id_header], headers) = preset.defaults();
        let mut outbox = Outbox::new(schema, table, TopicPattern::constant(""));
        let mut preset_columns = Vec::new();
        let mut from_preset = |key, column: &str| {
            preset_columns.push((key, ColumnName::new(column)));
            ColumnName::new(column)
        };

        outbox.members = members::members(&self.members)?;
        outbox.null_key = self.null_key;
        outbox.id = column(&self.id, "id")?.unwrap_or_else(|| from_preset("id", id));
        outbox.key = match &self.key {
            None => from_preset("key", key),
            Some(KeyColumn::Column(names)) => key_column(names)?,
            Some(KeyColumn::Exists(exists)) => {
                reject_with_hint(
                    *exists,
                    "key = true is invalid",
                    "name the key's column, or write key = false if the table has none",
                )?;
                reject_if(
                    self.key_format != FormatName::Text,
                    "key_format cannot be set together with key = false",
                )?;
                outbox.members.push(Member::no_key());
                outbox.null_key = NullKey::Spread;
                ColumnName::new(&Member::no_key().name)
            }
        };
        outbox.payload =
            column(&self.payload, "payload")?.unwrap_or_else(|| from_preset("payload", "payload"));
        outbox.partition = column(&self.partition, "partition")?;

        outbox.headers = match &self.headers {
            Some(given) => given
                .iter()
                .map(HeaderKeys::header)
                .collect::<Result<_>>()?,
            None => {
                for column in headers.iter().filter_map(Header::column) {
                    from_preset("headers", &column.0[0]);
                }
                headers
            }
        };
        outbox.id_header = self.id_header.as_deref().unwrap_or(id_header).to_owned();
        let mut names = BTreeSet::from([&*outbox.id_header]);
        for name in outbox.headers.iter().map(Header::name) {
            reject_if(
                !name.is_empty() && !names.insert(name),
                format!("header name {name:?} is already in use"),
            )?;
        }
        self.set_envelope(&mut outbox)?;

        let is_commit = self.timestamp == Some(Timestamp::Commit);
        let mut time_column = column(&self.timestamp_column, "timestamp_column")?;
        if preset == Preset::Quarkus && !is_commit {
            time_column.get_or_insert_with(|| from_preset("timestamp_column", "timestamp"));
        }
        reject_with_hint(
            time_column.is_some() && is_commit,
            r#"timestamp = "commit" and timestamp_column are both set"#,
            "remove one of them",
        )?;
        reject_if(
            time_column.is_none() && self.timestamp_unit != Unit::default(),
            "timestamp_unit requires timestamp_column",
        )?;
        outbox.timestamp = match time_column {
            Some(column) => Time::Column(column, self.timestamp_unit),
            None if is_commit => Time::Commit,
            None => Time::Produce,
        };

        outbox.topic = self.topic(topic)?;
        for column in outbox.topic.columns().filter(|_| self.topic.is_none()) {
            from_preset("topic", column);
        }
        self.set_formats(&mut outbox)?;
        outbox.on_poison = match (self.on_poison, self.dead_letter_topic) {
            (Some(PoisonPolicy::DeadLetter), topic) => {
                let topic = topic.unwrap_or(DEFAULT_DEAD_LETTER_TOPIC.to_owned());
                check_topic_name(&topic, "dead_letter_topic")?;
                OnPoison::DeadLetter(topic)
            }
            (_, Some(_)) => {
                return Err(Error::usage(
                    r#"dead_letter_topic requires on_poison = "dead_letter""#,
                ));
            }
            (Some(PoisonPolicy::ParkKey), None) => OnPoison::ParkKey,
            (Some(PoisonPolicy::Stop) | None, None) => OnPoison::Stop,
        };
        outbox.prefix = self.prefix;
        outbox.decimals = self.decimals;
        outbox.envelope_schema = self.envelope_schema;
        outbox.tombstones = self.empty_payload == Some(EmptyPayload::Tombstone);
        outbox.omits_null_headers = self.null_headers == Some(NullValues::Omit);
        outbox.leaves_out_missing =
            self.missing_columns == Some(MissingColumns::Ignore) || preset == Preset::Quarkus;
        outbox.delayed = within(
            "delayed",
            self.delayed.map(DelayedKeys::validate).transpose(),
        )?;
        let revision = outbox
            .headers
            .iter()
            .find(|header| header.name() == ORDER_HEADER);
        let order = column(&self.order, "order")?.or_else(|| revision?.column().cloned());
        members::check_uses(&outbox, order.as_ref())?;
        let default = if preset == Preset::Order {
            "the default "
        } else {
            ""
        };
        Ok(TableConfig {
            outbox,
            order,
            time_precision: self.time_precision,
            has_other_rows: self.other_rows,
            pattern: None,
            preset: format!("{default}preset \"{preset}\""),
            preset_columns,
            is_default: false,
            section: Default::default(),
        })
    }

    fn topic(&self, default: Option<&str>) -> Result<TopicPattern> {
        let pattern = match &self.topic {
            Some(TopicKeys::Map(keys)) => {
                reject_with_hint(
                    self.topic_regex.is_some() || self.topic_replacement.is_some(),
                    "topic_regex and topic_replacement cannot be combined with a map of topics",
                    "write the final names in the map",
                )?;
                keys.validate()?
            }
            Some(TopicKeys::Template(text)) => self.topic_template(text)?,
            None => self.topic_template(default.ok_or(Error::usage("topic is missing"))?)?,
        };
        let Some(only) = self.topics.clone() else {
            return Ok(pattern);
        };
        for topic in &only {
            check_topic_name(topic, "topics")?;
        }
        let only = BTreeSet::from_iter(only);
        for topic in pattern.named() {
            reject_if(
                !only.contains(topic),
                format!("topics: the list does not include the configured topic {topic}"),
            )?;
        }
        Ok(pattern.only(only))
    }

    fn topic_template(&self, text: &str) -> Result<TopicPattern> {
        let invalid = |key, text: &str, why| Error::usage(format!("{key}: {text:?}: {why}"));
        let mut pattern = TopicPattern::parse(text).map_err(|why| invalid("topic", text, why))?;
        for column in pattern.columns() {
            check_identifier(column, "topic")?;
        }
        let (key, constant) = match (&self.topic_regex, &self.topic_replacement) {
            (None, None) => ("topic", text),
            (Some(regex), Some(replacement)) => {
                pattern = within(
                    "topic_regex",
                    pattern.rewritten(regex, replacement).map_err(Error::usage),
                )?;
                ("topic_replacement", &**replacement)
            }
            _ => {
                return Err(Error::usage(
                    "topic_regex: must be set together with topic_replacement",
                ));
            }
        };
        match pattern.fixed() {
            Some(fixed) => check_topic_name(fixed, "topic"),
            None => pattern
                .check_constant_text()
                .map_err(|why| invalid(key, constant, why)),
        }?;
        Ok(pattern)
    }

    fn set_envelope(&self, outbox: &mut Outbox) -> Result<()> {
        if let Some(payload) = &self.envelope_payload {
            let (name, is_json) = payload.name_and_is_json();
            reject_if(name.is_empty(), "envelope_payload is empty")?;
            reject_if(
                self.envelope.is_empty() && (is_json || name != outbox.envelope_payload),
                "envelope_payload requires envelope",
            )?;
            outbox.envelope_payload = name.to_owned();
            outbox
                .embedded_json
                .extend(is_json.then(|| name.to_owned()));
        }
        outbox.omits_null_fields = self.envelope_nulls == Some(NullValues::Omit);
        reject_if(
            self.envelope.is_empty() && outbox.omits_null_fields,
            "envelope_nulls requires envelope",
        )?;
        let mut names = BTreeSet::from([outbox.envelope_payload.clone()]);
        for keys in &self.envelope {
            let field = keys.envelope_field()?;
            let name = field.name();
            reject_if(
                !names.insert(name.to_owned()),
                format!("envelope: field name {name:?} is already in use"),
            )?;
            outbox
                .embedded_json
                .extend(keys.json.then(|| name.to_owned()));
            outbox.envelope.push(field);
        }
        Ok(())
    }

    /// Sets the formats of the key, the payload and the headers, and their Avro schemas.
    fn set_formats(&self, outbox: &mut Outbox) -> Result<()> {
        outbox.key_form = self.format(self.key_format);
        outbox.payload_form = self.format(self.payload_format);
        outbox.header_form = self.format(self.header_format);
        reject_if(
            self.header_format == FormatName::Avro,
            r#"header_format cannot be "avro", which is only for keys and payloads"#,
        )?;
        outbox.key_schema = schema(
            "key",
            self.key_format,
            &self.key_subject,
            &self.key_schema_version,
        )?;
        if let Some(text) = &self.payload_record {
            reject_if(
                self.payload_format != FormatName::Avro,
                r#"payload_record requires payload_format = "avro""#,
            )?;
            reject_if(
                text.contains("<topic>"),
                "payload_record cannot contain <topic>",
            )?;
            outbox.payload_record = Some(template(text, "payload_record", "{column}")?);
        }
        outbox.payload_schema = schema(
            "payload",
            self.payload_format,
            &self.payload_subject,
            &self.payload_schema_version,
        )?;
        Ok(())
    }

    fn format(&self, name: FormatName) -> Format {
        let keeps = |kept| self.expanded_keeps.contains(&kept);
        let nulls = if keeps(ExpandedKeep::Nulls) {
            Nulls::OptionalBytes
        } else {
            Nulls::Ignore
        };
        let empty_arrays = if keeps(ExpandedKeep::EmptyArrays) {
            EmptyArrays::OptionalString
        } else {
            EmptyArrays::Ignore
        };
        let precision = self.time_precision;
        let schema = name.has_json_schema();
        match name {
            // The text format already writes a `bytea` column as raw bytes. For Avro, the text is encoded
            // afterwards, with the schema that the event's subject has.
            FormatName::Text | FormatName::Bytes | FormatName::Avro => Format::Text,
            FormatName::Connect => Format::Connect(precision),
            FormatName::Integer => Format::Integer,
            FormatName::Json | FormatName::JsonSchema => Format::Json { schema, precision },
            FormatName::Java => Format::Java(precision),
            FormatName::Expanded | FormatName::ExpandedSchema => Format::Expanded {
                schema,
                precision,
                nulls,
                empty_arrays,
            },
            FormatName::ExpandedJava => Format::ExpandedJava {
                precision,
                nulls,
                empty_arrays,
            },
        }
    }
}

/// Validates the column that `key` names, if the key is set.
fn column(names: &Option<Names>, key: &str) -> Result<Option<ColumnName>> {
    names.as_ref().map(|names| names.column(key)).transpose()
}

/// Validates the key's column, or its template, which may be longer than a column's name.
fn key_column(names: &Names) -> Result<ColumnName> {
    let key = ColumnName(names.to_vec());
    let Some(template) = KeyTemplate::parse(&key) else {
        return names.column("key");
    };
    reject_if(
        template.columns().len() > KEY_PLACEHOLDERS_MAX || template.name().contains('\0'),
        format!(
            "key: a template can have at most {KEY_PLACEHOLDERS_MAX} placeholders, and no NUL character"
        ),
    )?;
    for column in template.columns() {
        check_identifier(column, "key")?;
    }
    Ok(key)
}

/// Returns the Avro schema of `part`, which is `key` or `payload`, or `None` if it has another format.
fn schema(
    part: &str,
    format: FormatName,
    subject: &Option<String>,
    version: &Option<Version>,
) -> Result<Option<SchemaChoice>> {
    if format != FormatName::Avro {
        let key = if subject.is_some() {
            "subject"
        } else {
            "schema_version"
        };
        reject_if(
            subject.is_some() || version.is_some(),
            format!("{part}_{key} requires {part}_format = \"avro\""),
        )?;
        return Ok(None);
    }
    let default = if part == "key" {
        "<topic>-key"
    } else {
        "<topic>-value"
    };
    let subject = template(
        subject.as_deref().unwrap_or(default),
        &format!("{part}_subject"),
        default,
    )?;
    let number = match version {
        Some(Version::Number(number)) => Some(*number),
        Some(Version::Text(text)) if text != "latest" => Some(text.parse().unwrap_or(0)),
        _ => None,
    };
    reject_with_hint(
        !matches!(number, None | Some(1..=2_147_483_647)),
        format!("{part}_schema_version is not a version"),
        r#"write a number from 1 to 2147483647, or "latest""#,
    )?;
    Ok(Some(SchemaChoice {
        subject,
        version: number.map(|number| number as u32),
    }))
}

fn template(text: &str, key: &str, example: &str) -> Result<SubjectTemplate> {
    let template = SubjectTemplate::parse(text).map_err(|why| {
        usage_error(
            format!("{key}: {text:?} {why}"),
            format!(r#"write "{example}", or "com.example.{{column}}""#),
        )
    })?;
    for column in template.columns() {
        check_identifier(column, key)?;
    }
    Ok(template)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of, with};
    use super::*;

    #[test]
    fn the_default_table_is_the_order_outbox() {
        let config = with(BASE, &[]).unwrap();
        assert_eq!(config.tables[0].name(), "public.outbox_event");
        assert_eq!(config.tables[0].topic.fixed(), Some("outbox.event.order"));
        let headers: Vec<_> = config.tables[0].headers.iter().map(Header::name).collect();
        assert_eq!(headers, ["eventType", "revision"]);
    }

    #[test]
    fn stored_events_are_ordered_by_their_revision_or_as_configured_or_by_the_primary_key() {
        let order = |table: &str| {
            let file = format!("{BASE}[[outbox]]\ntable = 'o'\ntopic = 't'\n{table}");
            with(&file, &[]).unwrap().tables[0].order.clone()
        };
        assert_eq!(order(""), Some(ColumnName::new("revision")));
        assert_eq!(order("order = 'seq'"), Some(ColumnName::new("seq")));
        assert_eq!(
            order("headers = [{ name = 'revision', column = 'rev' }]"),
            Some(ColumnName::new("rev"))
        );
        assert_eq!(order("preset = 'debezium'"), None);
    }

    #[test]
    fn a_missing_table_is_called_the_default_only_if_it_is_not_configured() {
        let has_hint = |file: &str| {
            with(file, &[]).unwrap().tables[0]
                .not_found()
                .hint()
                .is_some_and(|hint| hint.contains("default table"))
        };
        assert!(has_hint(BASE));
        assert!(!has_hint(&format!(
            "{BASE}[[outbox]]\ntable = 'public.outbox_event'"
        )));
    }

    #[test]
    fn the_preset_hint_names_the_keys_that_override_a_column() {
        let hint = |table: &str, column: &str| {
            let config = with(&format!("{BASE}[[outbox]]\ntable = 'o'\n{table}"), &[]).unwrap();
            config.tables[0]
                .with_preset_hint(&ColumnName::new(column), "missing")
                .hint()
        };
        for (table, column, expected) in [
            (
                "",
                "order_id",
                "the default preset \"order\": set key = ... in",
            ),
            ("", "revision", "set headers = ... in"),
            (
                "preset = 'debezium-router'",
                "aggregatetype",
                "from preset \"debezium-router\": set topic = ... in",
            ),
            (
                "preset = 'quarkus'",
                "timestamp",
                "set timestamp_column = ... in",
            ),
            (
                "preset = 'cloudevents'",
                "aggregateid",
                "set key = ... and headers = ... in",
            ),
        ] {
            assert!(
                hint(table, column).is_some_and(|hint| hint.contains(expected)),
                "{table}: {column}"
            );
        }
        assert_eq!(hint("key = 'order_id'", "order_id"), None);
        assert_eq!(
            hint(
                "headers = [{ name = 'revision', column = 'revision' }]",
                "revision"
            ),
            None
        );
    }
    #[test]
    fn table_names_may_be_quoted() {
        assert_eq!(
            split_name("outbox").unwrap(),
            ("public".into(), "outbox".into())
        );
        assert_eq!(
            split_name("a.\"b.c\"\"d\"").unwrap(),
            ("a".into(), "b.c\"d".into())
        );
        assert_eq!(
            split_name("out\\box").unwrap(),
            ("public".into(), "out\\box".into())
        );
        assert!(split_name("a.b.c").is_err());
        assert!(split_name("a.\"b").is_err());
    }

    #[test]
    fn conflicting_keys_are_rejected() {
        let message = |table: &str| {
            error_of(
                &format!(
                    "{BASE}[[outbox]]\ntable = 'o'\ntopic = 't'\npreset = 'debezium'\n{table}"
                ),
                &[],
            )
        };
        let member = "envelope = [{ name = 'payload', column = 'type' }]";
        assert!(message(member).contains("\"payload\" is already in use"));
        let renamed = "envelope = [{ name = 'data', column = 'type' }]\nenvelope_payload = 'data'";
        assert!(message(renamed).contains("\"data\" is already in use"));
        assert!(message("envelope_payload = 'data'").contains("requires envelope"));
        assert!(message("envelope_payload = ''").contains("is empty"));
        assert!(message("timestamp = 'commit'\ntimestamp_column = 'at'").contains("both set"));
        assert!(message("timestamp_unit = 'us'").contains("requires timestamp_column"));
    }

    #[test]
    fn invalid_topics_and_reserved_headers_are_rejected() {
        let file = format!("{BASE}[[outbox]]\ntable = 'o'\ntopic = 'bad topic'\n");
        assert!(error_of(&file, &[]).contains("is not a valid Kafka topic name"));
        let file =
            format!("{BASE}[[outbox]]\ntable = 'o'\nheaders = [{{ name = 'id', column = 'x' }}]\n");
        assert!(error_of(&file, &[]).contains("is already in use"));
    }

    #[test]
    fn null_headers_are_kept_by_default() {
        let omits = |setting: &str| {
            let file = format!("{BASE}[[outbox]]\ntable = 'o'\n{setting}");
            with(&file, &[]).unwrap().tables[0].omits_null_headers
        };
        assert!(!omits(""));
        assert!(!omits("null_headers = 'keep'"));
        assert!(omits("null_headers = 'omit'"));
    }
}
