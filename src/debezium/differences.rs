//! Predicts where the worker's records would differ from Debezium's, because of the configuration
//! or because Debezium encodes a column type differently. The connector's database supplies the
//! facts that its file lacks: its tables, and their column types.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Client;

use super::plan::{AdoptionPlan, RouterPlan};
use super::servers;
use super::settings::{ConnectSettings, SettingTracker};
use super::tables::{CapturableTable, INCLUDE_LIST};
use crate::config::{self, Config, FormatName, Overrides, PostgresConfig, TableConfig, reject_if};
use crate::core::convert::{Decimals, Format};
use crate::core::outbox_config::{Header, NullKey, Outbox};
use crate::core::outbox_event::ColumnName;
use crate::error::{Error, Result};
use crate::postgres::{self, Query, SqlSession, apply, from_row};

/// A difference that consumers would notice, as (setting or column that causes it, description).
pub(crate) type RecordDifference = (String, String);

fn router<'a>(plan: &'a AdoptionPlan, table: &TableConfig) -> Option<&'a RouterPlan> {
    match table.prefix {
        Some(_) => plan.message_router(),
        None => plan.router_for(&table.name()),
    }
}

/// Returns the table configuration that is equivalent to the connector. Returns `None` if only
/// Debezium can apply the connector's topic expression.
pub(super) fn connector_table_config(
    plan: &AdoptionPlan,
    table: &TableConfig,
) -> Option<TableConfig> {
    let router = router(plan, table)?;
    let section = match &table.prefix {
        Some(prefix) => router.outbox.prefix_section(prefix),
        None => router.outbox.sections(router.tables.get(..1)?),
    };
    load(&section).pop()
}

/// Returns the entries of generated `[[outbox]]` sections, or none if they are invalid.
fn load(sections: &str) -> Vec<TableConfig> {
    let file = format!(
        "postgres.url = 'host=localhost user=u'
         kafka.brokers = 'localhost'
         schema_registry.url = 'http://localhost'
         {sections}"
    );
    let config = config::parse(
        Some(&file),
        String::new(),
        std::iter::empty(),
        &Overrides::default(),
    );
    config.iter().flat_map(Config::entries).cloned().collect()
}

/// Returns the differences between the configuration and the one generated from the connector.
pub(crate) fn in_configuration(config: &Config, plan: &AdoptionPlan) -> Vec<RecordDifference> {
    const NOT_CONFIGURED: &str =
        "will no longer be published, because it is not in the outbox-tailer configuration";
    let mut noticed = Vec::new();
    let mut notice = |place: &str, why: String| noticed.push((place.to_owned(), why));

    let ours = config.prefix_ids();
    let theirs = plan
        .message_router()
        .map_or(&[][..], |router| &router.prefixes);
    // Debezium ignores case.
    let our_set = BTreeSet::from_iter(ours.keys().map(|prefix| prefix.to_ascii_lowercase()));
    let their_set = BTreeSet::from_iter(theirs.iter().map(|prefix| prefix.to_ascii_lowercase()));
    for prefix in theirs {
        if !prefix.is_empty() && !our_set.contains(&prefix.to_ascii_lowercase()) {
            notice(
                "message.prefix.include.list",
                format!("messages with prefix {prefix} {NOT_CONFIGURED}"),
            );
        }
    }
    for prefix in ours.keys() {
        if !their_set.contains("") && !their_set.contains(&prefix.to_ascii_lowercase()) {
            notice(
                "outbox.prefix",
                format!("Debezium does not publish messages with prefix {prefix} as events"),
            );
        }
    }

    for table in config.outboxes() {
        let Some(router) = router(plan, table) else {
            continue;
        };
        let subject = match &table.prefix {
            Some(prefix) => format!("prefix {prefix}"),
            None => format!("table {}", table.name()),
        };
        let Some(theirs) = connector_table_config(plan, table) else {
            if table.prefix.is_some() || !router.tables.is_empty() {
                notice(
                    "outbox",
                    format!(
                        "the settings for {subject} were not compared with the connector, whose translation does not load"
                    ),
                );
            }
            continue;
        };
        for (key, is_same) in compare_keys(table, &theirs) {
            // If the connector's file does not name a converter, the record comparison decides.
            let converter = key
                .replace("payload_", "value_")
                .replace("_format", ".converter");
            if is_same || plan.unconfirmed.contains(&converter) {
                continue;
            }
            let generated = router
                .outbox
                .keys()
                .into_iter()
                .find(|(name, _)| *name == key);
            let value = generated.map_or("the default".into(), |(_, value)| {
                format!("{key} = {value}")
            });
            notice(
                &format!("outbox.{key}"),
                format!(
                    "the value for {subject} does not match the connector, which corresponds to {value}"
                ),
            );
        }
    }

    let theirs = plan.routers.iter().flat_map(|router| &router.tables);
    let our_set = BTreeSet::from_iter(config.tables.iter().map(|table| table.name()));
    let their_set = BTreeSet::from_iter(theirs.clone());
    for table in &config.tables {
        let name = table.name();
        if table.pattern.is_some() && !their_set.contains(&name) {
            notice(
                "outbox.table",
                format!(
                    "the pattern also selects table {name}, whose events Debezium does not publish"
                ),
            );
        }
    }
    for name in theirs {
        if !our_set.contains(name) {
            notice(
                INCLUDE_LIST,
                format!("events of table {name} {NOT_CONFIGURED}"),
            );
        }
    }
    if plan.exactly_once && !config.kafka.exactly_once {
        notice(
            "kafka.delivery",
            r#"Debezium delivers exactly once; unless this is set to "exactly_once", consumers will see duplicates after a crash"#.into(),
        );
    }
    noticed
}

/// Returns each configuration key, and whether its values are equivalent. Differences that depend on
/// stored rows or column types are checked elsewhere.
fn compare_keys(ours: &TableConfig, theirs: &TableConfig) -> [(&'static str, bool); 16] {
    // Every field is named, so that a new one must be considered here.
    let Outbox {
        topic,
        id,
        id_header,
        key,
        key_form,
        key_schema,
        partition,
        payload,
        payload_form,
        payload_schema,
        tombstones,
        envelope,
        omits_null_fields,
        envelope_payload,
        headers,
        header_form,
        timestamp,
        schema: _,
        table: _,
        prefix: _,
        null_key: _,
        partitioner: _,
        payload_record: _,
        embedded_json: _,
        envelope_schema: _,
        omits_null_headers: _,
        decimals,
        leaves_out_missing: _,
        on_poison: _,
        members: _,
        delayed: _,
    } = &ours.outbox;
    // The worker's configuration can give a column several alternative names.
    let column =
        |ours: &ColumnName, theirs: &ColumnName| theirs.0.iter().all(|name| ours.0.contains(name));
    let header = |(ours, theirs): (&Header, &Header)| match (ours, theirs) {
        (Header::Column(name, ours), Header::Column(theirs_name, theirs)) => {
            name == theirs_name && column(ours, theirs)
        }
        _ => ours == theirs,
    };
    // The connector's files need not show that Debezium traces. So the record comparison decides
    // on a trace context that only the worker's configuration forwards.
    let is_context = |header: &&Header| matches!(header, Header::SpanContext(_));
    let (our_context, our_others): (Vec<_>, Vec<_>) = headers.iter().partition(is_context);
    let (their_context, their_others): (Vec<_>, Vec<_>) =
        theirs.headers.iter().partition(is_context);
    let same_headers = (their_context.is_empty() || our_context == their_context)
        && our_others.len() == their_others.len()
        && our_others.into_iter().zip(their_others).all(header);
    // The text formats differ only for some column types, which `in_database` checks.
    let is_text =
        |format: Format| matches!(format, Format::Text | Format::Connect(_) | Format::Java(_));
    let same_form =
        |ours: Format, theirs: Format| ours == theirs || (is_text(ours) && is_text(theirs));
    let same_topic = topic.route() == theirs.topic.route()
        || topic
            .fixed()
            .is_some_and(|topic| theirs.topic.may_route_to(topic)); // the record comparison verifies this
    let same_payload = *payload_form == theirs.payload_form
        || (theirs.envelope.is_empty() && same_form(*payload_form, theirs.payload_form));
    [
        ("topic", same_topic),
        ("id", column(id, &theirs.id)),
        ("id_header", *id_header == theirs.id_header),
        ("key", column(key, &theirs.key)),
        (
            "key_format",
            same_form(*key_form, theirs.key_form)
                && key_schema.is_some() == theirs.key_schema.is_some(),
        ),
        ("partition", *partition == theirs.partition),
        ("payload", column(payload, &theirs.payload)),
        (
            "payload_format",
            same_payload && payload_schema.is_some() == theirs.payload_schema.is_some(),
        ),
        ("empty_payload", *tombstones == theirs.tombstones),
        ("envelope", *envelope == theirs.envelope),
        (
            "envelope_nulls",
            *omits_null_fields == theirs.omits_null_fields,
        ),
        (
            "envelope_payload",
            *envelope_payload == theirs.envelope_payload,
        ),
        ("headers", same_headers),
        ("header_format", same_form(*header_form, theirs.header_form)),
        ("decimals", *decimals == theirs.decimals),
        ("timestamp_column", *timestamp == theirs.timestamp),
    ]
}

#[apply(from_row)]
struct ColumnType {
    name: String,
    /// The type with its modifiers, such as `numeric(10,2)`.
    kind: String,
    type_name: String,
    is_nullable: bool,
    /// Whether Debezium writes values as PostgreSQL prints them.
    is_verbatim: bool,
    has_constant_default: bool,
    /// Whether Debezium's encoding differs from every format.
    always_differs: bool,
}

/// Returns the differences that the table's column types cause, and those that Debezium's publication
/// causes unless the worker's own `is_filtered` too.
pub(crate) async fn in_database(
    client: &Client,
    table: &TableConfig,
    oid: u32,
    plan: &AdoptionPlan,
    is_filtered: bool,
) -> Result<Vec<RecordDifference>> {
    let sql = "SELECT a.attname::text AS name, format_type(a.atttypid, a.atttypmod) AS kind, t.typname::text AS type_name,
                      NOT a.attnotnull AS is_nullable,
                      t.typcategory IN ('S', 'E', 'I') OR t.typname IN ('int2', 'int4', 'int8', 'uuid', 'json', 'jsonb')
                        OR (t.typname = 'numeric' AND a.atttypmod > 0) AS is_verbatim,
                      (a.atthasdef AND a.attgenerated = '' -- Debezium knows constants only
                        AND pg_get_expr(d.adbin, d.adrelid) ~ '^(''|-?[0-9]|true|false)') IS TRUE AS has_constant_default,
                      t.typname IN ('hstore', 'point', 'name') OR (t.typcategory = 'A' AND t.typelem >= 16384) AS always_differs
               FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid
               LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
               WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";
    let columns: Vec<ColumnType> = client
        .rows("read the columns of an outbox table", sql, &[&oid])
        .await?;

    // Debezium misreads these output formats. The worker's sessions override the settings.
    let sql = "SELECT bool_or(lower(name) = 'bytea_output' AND lower(value) = 'escape'),
                      bool_or(lower(name) = 'intervalstyle' AND lower(value) <> 'postgres')
               FROM pg_db_role_setting, unnest(setconfig) AS set, split_part(set, '=', 1) AS name, split_part(set, '=', 2) AS value
               WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
                 AND setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = current_user))";
    let (bytea, interval): (Option<bool>, Option<bool>) =
        client.one("read the database's settings", sql, &[]).await?;
    let mut type_settings = plan.type_settings.clone();
    for (is_set, setting, type_name) in [
        (bytea, "bytea_output", "bytea"),
        (interval, "intervalstyle", "interval"),
    ] {
        if is_set == Some(true) {
            type_settings.push((setting, type_name, "this database or role setting changes the type's text output, so Debezium writes a different value"));
        }
    }

    // A byte converter for keys is translated to "text".
    let theirs = plan.router_for(&table.name()).map(|router| &router.outbox);
    let key_is_bytes = theirs.is_some_and(|theirs| theirs.key_format == FormatName::Text);
    let value_is_bytes = theirs.is_some_and(|theirs| theirs.payload_format == FormatName::Bytes);
    let is_precise = table.decimals == Decimals::Precise;
    let mut noticed = Vec::new();
    for column in columns {
        let kind = &column.kind;
        let is_bytea = column.type_name == "bytea";
        let is_this = |other: &ColumnName| other.0.contains(&column.name);
        let in_envelope = table
            .envelope
            .iter()
            .filter_map(Header::column)
            .any(is_this);
        let in_header = table.headers.iter().filter_map(Header::column).any(is_this);
        let mut converters = Vec::new();
        let [mut is_avro, mut is_text, mut is_java, mut is_bytes] = [false; 4];
        for (is_used, converter, format, schema, has_byte_converter) in [
            (
                is_this(&table.key),
                "key",
                table.key_form,
                &table.key_schema,
                key_is_bytes,
            ),
            (
                is_this(&table.payload),
                "value",
                table.payload_form,
                &table.payload_schema,
                value_is_bytes,
            ),
            (
                in_envelope,
                "value",
                table.payload_form,
                &table.payload_schema,
                false,
            ),
            (in_header, "header", table.header_form, &None, false),
        ] {
            if is_used {
                converters.push(converter);
                is_avro |= schema.is_some();
                is_text |=
                    format == Format::Text && schema.is_none() && !(is_bytea && has_byte_converter);
                is_java |= matches!(format, Format::Java(_));
                is_bytes |= has_byte_converter;
            }
        }
        if converters.is_empty() {
            continue;
        }
        let place = &format!("{}.{}", table.name(), column.name);
        let mut notice_if = |differs, place: &str, why: &str| {
            if differs {
                noticed.push((place.to_owned(), why.to_owned()));
            }
        };
        let replaces_null = column.has_constant_default && column.is_nullable;
        notice_if(
            is_avro && replaces_null,
            place,
            r#"Debezium replaces NULL in this column with the column's DEFAULT, but format "avro" does not"#,
        );
        notice_if(
            column.always_differs,
            place,
            &format!(
                "Debezium encodes type {kind} in a way that no outbox-tailer format reproduces"
            ),
        );
        notice_if(
            is_text && !column.is_verbatim && !column.always_differs,
            place,
            &format!(
                r#"Debezium might encode type {kind} differently from format "text"; format "java" matches StringConverter"#
            ),
        );
        notice_if(
            is_bytes && !is_bytea && is_this(&table.payload),
            place,
            &format!(
                "the connector's byte converter does not write a value of type {kind} unchanged, so the payload might differ"
            ),
        );
        notice_if(
            is_java && is_precise && kind == "numeric",
            place,
            r#"StringConverter does not write a numeric without a declared scale as a number, and outbox-tailer halts at such a value; set decimals = "string" to write the number"#,
        );
        for &(setting, type_name, why) in &type_settings {
            // A converter's `decimal.format` affects only numerics with a declared scale (Connect's `Decimal`).
            let applies = setting
                .strip_suffix(".converter.decimal.format")
                .is_none_or(|converter| {
                    converters.contains(&converter) && is_precise && kind != "numeric"
                });
            notice_if(
                applies && type_name == column.type_name,
                setting,
                &format!("column {place} has type {kind}: {why}"),
            );
        }
        notice_if(
            is_text && replaces_null,
            place,
            r#"Debezium replaces NULL in this column with the column's DEFAULT; use format "java" to do the same"#,
        );
        notice_if(
            column.is_nullable && is_this(&table.key) && table.null_key == NullKey::Refuse,
            place,
            "the key column allows NULL: Debezium publishes an event with a NULL key, but outbox-tailer halts at it",
        );
    }
    if !is_filtered {
        noticed.extend(in_publication(client, table, oid, &plan.publication).await?);
    }
    Ok(noticed)
}

/// Returns the differences caused by row filters and column lists in Debezium's publication.
async fn in_publication(
    client: &Client,
    table: &TableConfig,
    oid: u32,
    publication: &str,
) -> Result<Vec<RecordDifference>> {
    // `rowfilter` and `attnames` exist from PostgreSQL 15 on. The publication might list the
    // partitions instead of the table.
    let sql = "SELECT to_jsonb(t)->>'rowfilter', ARRAY(
                 SELECT a.attname::text FROM pg_attribute a
                 WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
                   AND NOT coalesce(to_jsonb(t)->'attnames' ? a.attname::text, true))
               FROM pg_publication_tables t JOIN pg_namespace n ON n.nspname = t.schemaname
               JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
               WHERE t.pubname = $1::text AND (c.oid = $2 OR c.oid IN (SELECT relid FROM pg_partition_tree($2)))";
    let rows: Vec<(Option<String>, Vec<String>)> = client
        .rows("read Debezium's publication", sql, &[&publication, &oid])
        .await?;
    let name = table.name();
    let mut noticed = Vec::new();
    let mut omits = |what| {
        noticed.push((
            "publication.name".into(),
            format!("Debezium's publication {publication} omits {what}"),
        ))
    };
    for (filter, hidden) in rows {
        if let Some(filter) = filter {
            omits(format!(
                "the rows of {name} that do not match WHERE {filter}, but outbox-tailer publishes all rows"
            ));
        }
        for (column, _) in table.columns() {
            if column.0.iter().any(|name| hidden.contains(name)) {
                omits(format!(
                    "column {column} of {name}, but outbox-tailer publishes it"
                ));
            }
        }
    }
    noticed.dedup(); // each partition yields the same differences
    Ok(noticed)
}

/// The connection timeout. It is short because the host might be reachable only from where the
/// connector runs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct ConnectorDatabase {
    sql: SqlSession,
    pub(super) tables: Vec<CapturableTable>,
}

impl ConnectorDatabase {
    /// Connects with the connector's own credentials. Fails if they contain unresolved
    /// placeholders.
    pub(super) async fn connect_as_connector(settings: &ConnectSettings) -> Result<Self> {
        for part in ["hostname", "port", "user", "dbname"] {
            let name = format!("database.{part}");
            reject_if(
                settings.text(&name).contains("${"),
                format!(
                    "{name} contains a ${{...}} placeholder that only the connector can resolve"
                ),
            )?;
        }
        let mut login = SettingTracker::new(settings.clone());
        login.file += "[postgres]\n";
        if let Some(password) = settings
            .get("database.password")
            .filter(|password| !password.contains("${"))
        {
            login.write("password", password);
        }
        servers::connection(&mut login);
        login.file += "\n[kafka]\nbrokers = 'localhost:9092'\n";
        let place = "the connector's database".into();
        let config = config::parse(
            Some(&login.file),
            place,
            config::environment(),
            &Overrides::default(),
        )?;
        let late = Error::transient(format!(
            "the server did not respond within {} s",
            CONNECT_TIMEOUT.as_secs()
        ));
        timeout(CONNECT_TIMEOUT, Self::open(&config.postgres))
            .await
            .or(Err(late))?
    }

    /// Connects with `settings` and lists the tables that a connector could capture.
    pub(super) async fn open(settings: &PostgresConfig) -> Result<Self> {
        let sql = postgres::connect(settings).await?;
        let tables = "SELECT n.nspname::text AS schema, n.nspname || '.' || c.relname AS name,
                             coalesce(rn.nspname || '.' || r.relname, n.nspname || '.' || c.relname) AS root,
                             array(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) AS columns,
                             array(SELECT attname::text FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
                                   WHERE attrelid = c.oid AND t.typoutput = 'pg_catalog.byteaout'::regproc) AS binary_columns
                      FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
                      LEFT JOIN pg_class r ON c.relispartition AND r.oid = pg_partition_root(c.oid)
                      LEFT JOIN pg_namespace rn ON rn.oid = r.relnamespace
                      WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
                      ORDER BY n.nspname, c.relname";
        let tables = sql
            .client
            .rows("list the database's tables", tables, &[])
            .await?;
        Ok(ConnectorDatabase { sql, tables })
    }

    /// Returns how the worker's records would differ from Debezium's with the generated
    /// configuration.
    pub(crate) async fn differences(&self, plan: &AdoptionPlan) -> Result<Vec<RecordDifference>> {
        let client = &self.sql.client;
        let mut noticed = Vec::new();
        for router in plan
            .routers
            .iter()
            .filter(|router| !router.tables.is_empty())
        {
            for table in load(&router.outbox.sections(&router.tables)) {
                let sql = "SELECT to_regclass(format('%I.%I', $1::text, $2::text))::oid";
                let oid = client
                    .one(
                        "look up an outbox table",
                        sql,
                        &[&table.schema, &table.table],
                    )
                    .await?;
                let Some(oid) = oid else {
                    let why = format!(
                        "table {} does not exist in the connector's database",
                        table.name()
                    );
                    noticed.push((INCLUDE_LIST.into(), why));
                    continue;
                };
                noticed.extend(in_database(client, &table, oid, plan, false).await?);
            }
        }
        Ok(noticed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_may_add_the_trace_context_but_not_drop_it() {
        let [traced, plain] = ["{ column = 'c', span_context = true }", ""].map(|header| {
            load(&format!("[[outbox]]\ntable = 'o'\nheaders = [{header}]")).remove(0)
        });
        assert!(compare_keys(&traced, &traced).contains(&("headers", true)));
        assert!(compare_keys(&traced, &plain).contains(&("headers", true)));
        assert!(compare_keys(&plain, &traced).contains(&("headers", false)));
    }

    #[test]
    fn topics_differ_only_if_an_event_would_go_elsewhere() {
        let table = |keys: &str| {
            load(&format!(
                "[[outbox]]\ntable = 'o'\ntopic = 'e.{{kind}}'\n{keys}"
            ))
            .remove(0)
        };
        for (keys, is_same) in [
            ("[witness]\ntopic = 'ours'", true),
            (
                "on_poison = 'dead_letter'\ndead_letter_topic = 'ours'",
                true,
            ),
            ("topics = ['e.order']", true),
            ("topic_regex = 'e(.*)'\ntopic_replacement = 'f$1'", false),
        ] {
            let compared = compare_keys(&table(keys), &table(""));
            assert!(compared.contains(&("topic", is_same)), "{keys}");
        }
    }
}
