//! Reports the connector settings that become no configuration key, and translates those that
//! exclude columns or change how their values are encoded.
//!
//! The source is Debezium's manual: "Connector properties" of the PostgreSQL connector. Most of
//! these settings matter only if they have a non-default value.

use super::name_list::NameList;
use super::plan::{OutboxSection, TypeSetting};
use super::settings::Outcome::{self, Differs, Note};
use super::settings::{ConnectSettings, SettingTracker};
use crate::config::{FormatName, is_listed};
use crate::output::visible;

const NOT_FLUSHED: &str = "Debezium does not advance the slot's confirmed_flush_lsn, but the takeover waits for that, and outbox-tailer publishes everything after it; let the connector flush its LSN first";

/// The settings whose value matters: their names, those values in lower case, the outcome and the
/// explanation. [`has_effect`] has further conditions.
const RULES: &[(&str, &str, Outcome, &str)] = &[
    (
        "skipped.operations",
        "*",
        Differs,
        "Debezium skips inserts, but outbox-tailer publishes every insert",
    ),
    (
        "slot.stream.params",
        "*",
        Differs,
        "outbox-tailer does not pass these parameters to pgoutput, so it also publishes rows that were replicated from another server",
    ),
    (
        "snapshot.mode",
        "always",
        Differs,
        "Debezium republishes all stored rows at each start, but outbox-tailer does not; `outbox-tailer backfill` does that on request",
    ),
    (
        "snapshot.mode",
        "initial_only",
        Differs,
        "Debezium stops after its snapshot, but outbox-tailer publishes every new event",
    ),
    (
        "snapshot.mode",
        "custom configuration_based",
        Differs,
        "this mode can take snapshots or turn streaming off; outbox-tailer takes no snapshot and always streams",
    ),
    (
        "snapshot.mode",
        "when_needed",
        Note,
        "outbox-tailer takes no snapshot: if the replication slot is lost, it halts until `outbox-tailer recover` has published the missing events",
    ),
    ("lsn.flush.mode", "manual", Differs, NOT_FLUSHED),
    ("flush.lsn.source", "false", Differs, NOT_FLUSHED),
    (
        "topic.naming.strategy",
        "*",
        Differs,
        "predicates and schema names were translated assuming SchemaTopicNamingStrategy; check the tables and envelope_schema in [[outbox]]",
    ),
    (
        "event.processing.failure.handling.mode",
        "warn skip ignore",
        Note,
        "Debezium skips an event that it cannot process; outbox-tailer halts at such an event, unless on_poison in [[outbox]] is set",
    ),
    (
        "include.unknown.datatypes",
        "true",
        Note,
        "Debezium writes a column of an unknown type as bytes, and outbox-tailer might write it differently; the record comparison of --dry-run shows whether it does",
    ),
    (
        "signal.data.collection signal.enabled.channels signal.kafka.topic",
        "*",
        Note,
        "outbox-tailer reads no signals; use `outbox-tailer backfill` instead of an ad hoc snapshot",
    ),
    (
        "notification.enabled.channels notification.sink.topic.name",
        "*",
        Note,
        "outbox-tailer sends no notifications",
    ),
    (
        "openlineage.integration.enabled",
        "true",
        Note,
        "outbox-tailer sends no lineage events",
    ),
    (
        "*.table.op.invalid.behavior",
        "fatal",
        Note,
        "an UPDATE of the outbox table stops Debezium; outbox-tailer ignores it",
    ),
];

/// The settings that have no effect on event consumers, unless one of the [`RULES`] applies. hstore
/// columns are reported individually.
const NOT_NEEDED: &str = "
    config.action.reload config.providers connection.validation.timeout.ms connector.class
    connector.plugin.version custom.metric.tags custom.sanitize.pattern database.initial.statements
    database.query.timeout.ms database.server.name database.shutdown.drain.timeout.ms
    database.tcpKeepAlive errors.* event.processing.failure.handling.mode executor.*
    flush.lsn.source guardrail.* heartbeat.* hstore.handling.mode include.schema.changes
    include.schema.comments include.unknown.datatypes incremental.snapshot.* internal.*
    legacy.snapshot.max.threads lsn.flush.* max.batch.size max.queue.size max.queue.size.in.bytes
    memory.management.* message.prefix.exclude.list message.prefix.include.list name notification.*
    offset.* offsets.storage.topic openlineage.* plugin.name poll.interval.ms
    provide.transaction.metadata publication.autocreate.mode publish.via.partition.root
    query.fetch.size read.only record.processing.* replica.identity.autoset.values
    retriable.restart.connector.wait.ms schema.exclude.list schema.include.list schema.refresh.mode
    signal.* skipped.operations slot.drop.on.stop slot.max.retries slot.retry.delay.ms
    slot.stream.params snapshot.* sourceinfo.struct.maker statistics.metrics.enabled
    status.update.interval.ms streaming.delay.ms table.exclude.list table.filter.excluded.cache.size
    table.ignore.builtin table.whitelist tasks.max tasks.max.enforce tombstones.on.delete
    topic.cache.size topic.delimiter topic.heartbeat.prefix topic.naming.strategy topic.prefix
    topic.transaction transaction.* unavailable.value.placeholder wal.search.warning.interval.ms
    xmin.fetch.interval.ms";
/// The event router's settings that have no effect on consumers if no earlier step has consumed them.
const NOT_NEEDED_OF_ROUTER: &str = "
    table.op.invalid.behavior table.json.payload.null.behavior
    table.json.payload.empty.array.behavior table.field.event.schema.version";
/// The settings that adjust schema and field names. The default is `none`.
const NAMING: &str = "field.name.adjustment.mode schema.name.adjustment.mode sanitize.field.names";

/// Reports the settings for Debezium's additional output, such as heartbeats and transaction
/// metadata.
pub(super) fn report_auxiliary_records(tracker: &mut SettingTracker) {
    let prefix = visible(tracker.text("topic.prefix")).into_owned();
    if !matches!(tracker.value("heartbeat.interval.ms"), None | Some("0")) {
        let topic = visible(
            tracker
                .value("topic.heartbeat.prefix")
                .unwrap_or("__debezium-heartbeat"),
        );
        let why =
            format!("not needed: outbox-tailer writes no heartbeats to topic {topic}.{prefix}");
        tracker.note("heartbeat.interval.ms", why);
    }
    tracker.note_if_set(
        "heartbeat.action.query",
        "not needed: outbox-tailer does not run this statement",
    );
    if tracker.is("provide.transaction.metadata", "true") {
        let topic = visible(tracker.value("topic.transaction").unwrap_or("transaction"));
        let why = format!("outbox-tailer writes no transaction metadata to topic {prefix}.{topic}");
        tracker.note("provide.transaction.metadata", why);
    }
    tracker.note_if_set("message.key.columns", "not needed: it only sets the key of change events. If an UPDATE changes that key, Debezium publishes the event again and outbox-tailer does not");
    let why = if tracker.is("extended.headers.enabled", "false") {
        "not needed"
    } else {
        "outbox-tailer does not write the __debezium.context.* headers that newer Debezium versions add"
    };
    tracker.note("extended.headers.enabled", why);
}

/// Reports every remaining setting: those with a rule, and then the others as not needed, unsupported
/// or unknown. `router` is the prefix of the event router's settings.
pub(super) fn report_remaining(
    tracker: &mut SettingTracker,
    router: &str,
    outbox: &OutboxSection,
    has_predicates: bool,
) {
    for name in tracker.names("*") {
        let value = tracker.text(&name).to_ascii_lowercase();
        let rule = RULES
            .iter()
            .find(|(names, values, ..)| is_listed(names, &name) && is_listed(values, &value));
        if let Some(&(.., outcome, why)) = rule
            && has_effect(
                &name,
                &value,
                has_predicates || outbox.has_envelope_schema(),
            )
        {
            tracker.report(&name, outcome, why);
        }
    }
    if tracker.is("errors.tolerance", "all") {
        tracker.note("errors.tolerance", "Kafka Connect skips a record that it cannot convert; outbox-tailer halts at such an event and reports it, until you run `outbox-tailer skip`");
    }
    let formats = [
        outbox.key_format,
        outbox.payload_format,
        outbox.header_format,
    ];
    let has_schemas = formats.iter().any(FormatName::has_json_schema);
    let has_names = has_schemas
        || matches!(
            outbox.payload_format,
            FormatName::Expanded | FormatName::ExpandedJava
        );
    for name in tracker.names("*") {
        let (own, not_needed) = name
            .strip_prefix(router)
            .map_or((&*name, NOT_NEEDED), |own| (own, NOT_NEEDED_OF_ROUTER));
        let is_on = !tracker.is(&name, "none") && !tracker.is(&name, "false");
        let adds_types = own.ends_with(".propagate.source.type");
        let (outcome, why) = if is_on
            && own == "field.name.adjustment.mode"
            && formats.contains(&FormatName::Avro)
        {
            (
                Differs,
                "outbox-tailer does not adjust the names of members, so each must be the name of a field in the Avro schema",
            )
        } else if is_on && has_names && is_listed(NAMING, own) {
            (
                Differs,
                "outbox-tailer does not adjust field or schema names",
            )
        } else if is_listed(not_needed, own)
            || is_listed(NAMING, own)
            || (adds_types && !has_schemas)
        {
            (Note, "not needed")
        } else if adds_types {
            (
                Differs,
                "outbox-tailer does not add the source column types to schemas",
            )
        } else {
            (
                Differs,
                "unknown setting; check whether it affects the records",
            )
        };
        tracker.report(&name, outcome, why);
    }
}

/// Returns whether a rule's setting has the effect that the rule describes. `uses_source_topics` is
/// true if predicates or schema names depend on the names of Debezium's change topics.
fn has_effect(name: &str, value: &str, uses_source_topics: bool) -> bool {
    match name {
        "skipped.operations" => value.split(',').any(|operation| operation.trim() == "c"),
        "slot.stream.params" => value.replace(' ', "").split(';').any(|parameter| {
            !parameter.is_empty() && !is_listed("origin=any debug-mode=*", parameter)
        }),
        "topic.naming.strategy" => {
            uses_source_topics && !value.ends_with(".schematopicnamingstrategy")
        }
        _ => true,
    }
}

const AS_NUMBER: &str = "Debezium writes numeric as a number";

/// The type-dependent settings, each with its default, which the worker's output matches.
const TYPE_SETTINGS: [(TypeSetting, &str); 6] = [
    (
        (
            "binary.handling.mode",
            "bytea",
            "Debezium writes bytea as text",
        ),
        "bytes",
    ),
    (
        (
            "interval.handling.mode",
            "interval",
            "Debezium writes interval as text",
        ),
        "numeric",
    ),
    (
        (
            "money.fraction.digits",
            "money",
            "Debezium writes money with a different number of fraction digits",
        ),
        "2",
    ),
    (
        ("header.converter.decimal.format", "numeric", AS_NUMBER),
        "BASE64",
    ),
    (
        ("key.converter.decimal.format", "numeric", AS_NUMBER),
        "BASE64",
    ),
    (
        ("value.converter.decimal.format", "numeric", AS_NUMBER),
        "BASE64",
    ),
];

/// Consumes the type-dependent settings and returns those with a non-default value. Call it before
/// the converters consume their options.
pub(super) fn type_settings(
    tracker: &mut SettingTracker,
    outbox: &mut OutboxSection,
) -> Vec<TypeSetting> {
    const DECIMALS: &str = "decimal.handling.mode";
    let mut found = Vec::new();
    for (setting @ (name, type_name, why), default) in TYPE_SETTINGS {
        if tracker.is(name, default) {
            tracker.note(name, "not needed");
        } else if tracker.contains_key(name) {
            tracker.note(
                name,
                format!("matters only if a published column has type {type_name}: {why}"),
            );
            found.push(setting);
        }
    }
    if tracker.is(DECIMALS, "precise") {
        tracker.note(DECIMALS, "not needed");
    } else if let Some(mode) = tracker.becomes(DECIMALS, "outbox.decimals") {
        outbox.decimals = Some(mode.trim().to_lowercase());
        // The worker has no equivalent for this.
        found.push((
            DECIMALS,
            "money",
            "Debezium encodes money differently in this mode",
        ));
    }
    found
}

/// The lists of columns, each with whether Debezium captures the columns that it matches.
const COLUMN_LISTS: [(&str, bool); 2] = [
    ("column.include.list", true),
    ("column.exclude.list", false),
];

/// Returns a test of whether the setting `name` matches a column of one of the tables.
fn column_filter<'a>(
    settings: &ConnectSettings,
    name: &str,
    tables: &'a [String],
) -> impl Fn(&str) -> bool + use<'a> {
    let list = NameList::new(&settings.list(name));
    // Assume that a pattern matches if the regex crate cannot parse it.
    move |column| {
        list.has_unparsed
            || tables
                .iter()
                .any(|table| list.matches(&format!("{table}.{column}")))
    }
}

/// Returns whether the lists of columns let a column of the tables reach the event router.
pub(super) fn captures_column(settings: &ConnectSettings, tables: &[String], column: &str) -> bool {
    COLUMN_LISTS.iter().all(|&(name, shows)| {
        !settings.contains_key(name) || column_filter(settings, name, tables)(column) == shows
    })
}

/// Translates the lists of columns, and reports masking and truncation settings, such as
/// `column.mask.with.12.chars`.
pub(super) fn column_lists(
    tracker: &mut SettingTracker,
    tables: &[String],
    outbox: &mut OutboxSection,
) {
    for (name, shows) in COLUMN_LISTS {
        let (is_set, matches) = (
            tracker.contains_key(name),
            column_filter(tracker, name, tables),
        );
        let hides = |column: &str| is_set && matches(column) != shows;
        if !outbox.published_columns().any(hides) {
            tracker.note_if_set(
                name,
                "not needed: it excludes no column that the records use",
            );
        } else if outbox.missing_ignored && !hides(&outbox.payload) && !hides(&outbox.id) {
            for fields in [&mut outbox.headers, &mut outbox.envelope] {
                fields.retain(|field| !field.column().is_some_and(hides));
            }
            tracker.note(
                name,
                "the excluded columns are also left out of outbox.headers and outbox.envelope",
            );
        } else {
            tracker.differs(
                name,
                "excludes a column that the records use; outbox-tailer will publish that column",
            );
        }
    }
    for name in tracker.names("column.mask.* column.truncate.*") {
        let matches = column_filter(tracker, &name, tables);
        if matches(&outbox.key) || outbox.published_columns().any(matches) {
            tracker.differs(
                &name,
                "not supported: outbox-tailer does not mask or truncate values",
            );
        } else {
            tracker.note(
                &name,
                "not needed: it matches no column that the records use",
            );
        }
    }
}
