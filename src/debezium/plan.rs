//! The result of translating a Debezium connector, including its `[[outbox]]` sections.

use std::collections::BTreeSet;

use super::settings::toml_string;
use crate::config::FormatName;

/// A connector's translation: the per-setting report, the generated configuration, and the facts
/// that the takeover needs.
pub(crate) struct AdoptionPlan {
    /// The report, with one line for each connector setting.
    pub lines: Vec<String>,
    /// The names of the settings that cause a difference that consumers would notice.
    pub differences: Vec<String>,
    /// The subset of `differences` that is only suspected, because the connector's file omits the
    /// setting.
    pub unconfirmed: Vec<String>,
    /// The settings that cause a difference only for columns of particular types.
    pub(super) type_settings: Vec<TypeSetting>,
    pub connector: String,
    /// Whether the connector delivers exactly once.
    pub exactly_once: bool,
    pub slot: String,
    /// The slot's output plugin if it is not pgoutput, in which case the slot cannot be taken over.
    pub other_plugin: Option<String>,
    /// Debezium's publication, which `adopt` leaves unchanged.
    pub publication: String,
    /// The database that the connector reads, if the file shows it.
    pub database: Option<String>,
    /// The text of the generated configuration file.
    pub file: String,
    pub(super) routers: Vec<RouterPlan>,
}

/// A setting that affects records only if a published column has a particular type: its name, that
/// type as in `pg_type.typname`, and the effect.
pub(super) type TypeSetting = (&'static str, &'static str, &'static str);

/// The tables or the prefixes of one event router, and the `[[outbox]]` settings that correspond to that router.
pub(super) struct RouterPlan {
    pub tables: Vec<String>,
    /// The prefixes of logical decoding messages. An empty one stands for those that are unknown.
    pub prefixes: Vec<String>,
    pub outbox: OutboxSection,
    /// An index of `tables`.
    table_set: BTreeSet<String>,
}

impl RouterPlan {
    pub(super) fn new(tables: Vec<String>, prefixes: Vec<String>, outbox: OutboxSection) -> Self {
        RouterPlan {
            table_set: tables.iter().cloned().collect(),
            tables,
            prefixes,
            outbox,
        }
    }
}

impl AdoptionPlan {
    /// Returns the router that handles `table`, or the first router of tables if the connector does not name
    /// that table.
    pub(super) fn router_for(&self, table: &str) -> Option<&RouterPlan> {
        let own = self
            .routers
            .iter()
            .find(|router| router.table_set.contains(table));
        own.or(self
            .routers
            .iter()
            .find(|router| router.prefixes.is_empty()))
    }

    /// Returns the router that receives logical decoding messages.
    pub(super) fn message_router(&self) -> Option<&RouterPlan> {
        self.routers
            .iter()
            .find(|router| !router.prefixes.is_empty())
    }

    /// Merges in the plan of another event router of the same connector, whose other fields are equal.
    pub(super) fn merge(mut self, other: AdoptionPlan) -> Self {
        fn add(all: &mut Vec<String>, mut more: Vec<String>) {
            let known = BTreeSet::from_iter(&*all);
            more.retain(|one| !known.contains(one));
            all.extend(more);
        }
        add(&mut self.lines, other.lines);
        add(&mut self.differences, other.differences);
        add(&mut self.unconfirmed, other.unconfirmed);
        self.routers.extend(other.routers);
        self
    }
}

/// The `[[outbox]]` settings that apply to all tables, or all prefixes, of one event router.
#[derive(Default)]
pub(super) struct OutboxSection {
    pub topic: String,
    /// The column by which Debezium chooses the topic.
    pub routed_by: String,
    /// A regular expression, and the replacement for topic names that match it.
    pub rewrite: Option<(String, String)>,
    pub id: String,
    pub key: String,
    pub key_format: FormatName,
    pub key_subject: Option<String>,
    pub partition: Option<String>,
    pub payload: String,
    pub payload_format: FormatName,
    pub payload_subject: Option<String>,
    /// Whether the router expands a payload that contains JSON.
    pub is_expanded: bool,
    /// The JSON values that an expanded payload keeps instead of dropping.
    pub expanded_keeps: Vec<&'static str>,
    /// Whether empty payloads become tombstones too.
    pub tombstones: bool,
    pub envelope: Vec<Field>,
    /// The prefix that precedes the table name in the name of the envelope's schema.
    pub prefix: String,
    pub headers: Vec<Field>,
    /// The entry of `headers` that forwards the trace context. It follows the others.
    pub span_context: Option<String>,
    pub header_format: FormatName,
    pub time_precision: Option<String>,
    pub decimals: Option<String>,
    pub missing_ignored: bool,
    pub timestamp_column: Option<String>,
}

/// A header, or a field of the envelope.
pub(super) struct Field {
    pub name: String,
    /// The name of the column, or the constant value.
    pub source: String,
    pub is_constant: bool,
}

impl Field {
    pub(super) fn column(&self) -> Option<&str> {
        (!self.is_constant).then_some(&self.source)
    }

    fn to_toml(&self) -> String {
        let key = if self.is_constant { "value" } else { "column" };
        format!(
            "{{ name = {}, {key} = {} }}",
            toml_string(&self.name),
            toml_string(&self.source)
        )
    }
}

/// Returns the entry of `headers` that forwards the trace context in a column.
pub(super) fn span_context_header(column: &str, is_json: bool) -> String {
    let reading = if is_json { "spread" } else { "span_context" };
    format!("{{ column = {}, {reading} = true }}", toml_string(column))
}

impl OutboxSection {
    pub(super) fn has_envelope_schema(&self) -> bool {
        !self.envelope.is_empty() && self.payload_format.has_json_schema()
    }

    /// Rewrites a fixed topic as a pattern with a replacement if there is an envelope schema. The
    /// schema's name includes the routing value even when all events go to one topic.
    pub(super) fn keep_routing_value_for_schema(&mut self) {
        if self.has_envelope_schema() && !self.topic.contains('{') {
            let column = format!("{{{}}}", self.routed_by);
            self.rewrite = Some((".*".to_owned(), std::mem::replace(&mut self.topic, column)));
        }
    }

    /// Returns the columns that appear in the records, except for the key.
    pub(super) fn published_columns(&self) -> impl Iterator<Item = &str> {
        let fields = self.headers.iter().chain(&self.envelope);
        fields
            .filter_map(Field::column)
            .chain([&*self.id, &self.payload])
    }

    /// Returns the keys of an `[[outbox]]` section with their TOML values. Defaults are omitted,
    /// except for column names.
    pub(super) fn keys(&self) -> Vec<(&'static str, String)> {
        let text = |text: &str| Some(toml_string(text));
        let optional = |text: &Option<String>| text.as_deref().map(toml_string);
        let format = |format| (format != FormatName::Text).then(|| format!("\"{format}\""));
        let list = |entries: &[String]| Some(format!("[{}]", entries.join(", ")));
        let envelope = Vec::from_iter(self.envelope.iter().map(Field::to_toml));
        let mut headers = Vec::from_iter(self.headers.iter().map(Field::to_toml));
        headers.extend(self.span_context.clone());
        let (regex, replacement) = self.rewrite.clone().unzip();
        // All text formats print an id identically, so the format matters only for other headers.
        let converts_headers =
            !matches!(self.header_format, FormatName::Connect | FormatName::Java)
                || self.headers.iter().any(|header| !header.is_constant);
        let keys = [
            ("topic", text(&self.topic)),
            ("topic_regex", optional(&regex)),
            ("topic_replacement", optional(&replacement)),
            ("id", text(&self.id)),
            ("key", text(&self.key)),
            ("key_format", format(self.key_format)),
            ("key_subject", optional(&self.key_subject)),
            ("null_key", text("spread")), // Debezium also publishes events without a key
            ("partition", optional(&self.partition)),
            ("payload", text(&self.payload)),
            ("payload_format", format(self.payload_format)),
            ("payload_subject", optional(&self.payload_subject)),
            (
                "expanded_keeps",
                (!self.expanded_keeps.is_empty()).then(|| format!("{:?}", self.expanded_keeps)),
            ),
            (
                "empty_payload",
                text("tombstone").filter(|_| self.tombstones),
            ),
            ("envelope", list(&envelope).filter(|_| !envelope.is_empty())),
            ("headers", list(&headers)),
            (
                "header_format",
                format(self.header_format).filter(|_| converts_headers),
            ),
            ("time_precision", optional(&self.time_precision)),
            ("decimals", optional(&self.decimals)),
            (
                "missing_columns",
                text("ignore").filter(|_| self.missing_ignored),
            ),
            ("timestamp_column", optional(&self.timestamp_column)),
        ];
        keys.into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
            .collect()
    }

    fn lines(&self) -> String {
        self.keys()
            .iter()
            .map(|(key, value)| format!("{key} = {value}\n"))
            .collect()
    }

    /// Renders one `[[outbox]]` section for each table.
    pub(super) fn sections(&self, tables: &[String]) -> String {
        let (mut file, lines) = (String::new(), self.lines());
        for table in tables {
            file += &format!("\n[[outbox]]\ntable = {}\n", toml_string(table));
            if self.has_envelope_schema() {
                let schema = toml_string(&format!("{}.{table}", self.prefix));
                file += &format!("envelope_schema = {schema}\n");
            }
            file += &lines;
            if self.headers.iter().all(|header| header.name != "revision") {
                file += "# A column that increases with each event of a key. recover, backfill and handover sort stored rows by it.\n# order = \"\"\n";
            }
        }
        file
    }

    /// Renders the `[[outbox]]` section for a prefix of logical decoding messages.
    pub(super) fn prefix_section(&self, prefix: &str) -> String {
        let advice = match prefix {
            "" => {
                "# Set this to a prefix that the application passes to pg_logical_emit_message, and copy the section for each further one\n"
            }
            _ => "",
        };
        format!(
            "\n[[outbox]]\n{advice}prefix = {}\n{}",
            toml_string(prefix),
            self.lines()
        )
    }
}
