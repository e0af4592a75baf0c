//! Translates a Debezium connector's configuration, and reports the outcome for each setting.

use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;

use super::differences::ConnectorDatabase;
use super::event_router::{EventRouter, HeaderList};
use super::file::{self, ConnectorFile};
use super::plan::{AdoptionPlan, OutboxSection, RouterPlan};
use super::settings::{ConnectSettings, SettingTracker};
use super::tables::{self, CapturableTable, ConnectorTables, INCLUDE_LIST, UNRESOLVED_TABLES};
use super::{converters, logical_messages, rules, servers, trace_context, transforms};
use crate::config::{FormatName, PostgresConfig};
use crate::error::Result;
use crate::output::visible;

const CONNECTOR: &str = "io.debezium.connector.postgresql.PostgresConnector";

/// Reads and translates a connector's configuration. Also returns the database connection, or the
/// reason why there is none.
///
/// `brokers` goes into the generated file and overrides the brokers of the connector or Connect
/// worker. Table names are looked up on the server `ours`, or on the connector's own if that is
/// `None`. It is a configuration error if the connector is not Debezium for PostgreSQL with the
/// outbox event router, or if its tables cannot be determined.
pub(crate) async fn read(
    path: &Path,
    worker: Option<&Path>,
    brokers: Option<&str>,
    ours: Option<&PostgresConfig>,
) -> Result<(AdoptionPlan, Result<ConnectorDatabase>)> {
    let mut connector = file::read(path, worker)?;
    connector.brokers = brokers.map(str::to_owned).or(connector.brokers);
    let settings = &mut connector.settings;
    // Debezium 1 called this setting `table.whitelist`.
    if let Some(list) = settings.get("table.whitelist").cloned() {
        settings.entry(INCLUDE_LIST.into()).or_insert(list);
    }
    let invalid = |why: String| file::invalid(path, why);
    require_values(&connector.worker).map_err(invalid)?;
    check(settings).map_err(invalid)?;
    let database = match ours {
        Some(ours) => Ok(ConnectorDatabase::open(ours).await?),
        None => ConnectorDatabase::connect_as_connector(settings).await,
    };
    let has_messages = logical_messages::transforms(settings).is_some();
    let existing = database.as_ref().map(|database| &database.tables[..]);
    let tables = match (tables::named(settings), existing) {
        (Some(names), _) => Ok(tables::with_actual_case(
            names,
            existing.unwrap_or_default(),
        )),
        (None, Ok(existing)) if has_messages => {
            Ok(tables::find(settings, existing).unwrap_or_default())
        }
        (None, Ok(existing)) => tables::find(settings, existing),
        // The takeover queries the connector's tables, and reports any that are not configured.
        _ if has_messages && !settings.contains_key(INCLUDE_LIST) => Ok(ConnectorTables::default()),
        (None, Err(e)) => tables::unchecked_patterns(settings)
            .map(ConnectorTables::new)
            .ok_or(format!(
                "{UNRESOLVED_TABLES} (the tables could not be looked up in the database: {})",
                e.line()
            )),
    };
    let plan = plan(&connector, tables.map_err(invalid)?, existing.ok());
    Ok((plan.map_err(invalid)?, database))
}

/// Checks that this is a kind of connector whose slot can be taken over.
fn check(settings: &ConnectSettings) -> Result<(), String> {
    if !settings.is("connector.class", CONNECTOR)
        && !settings.is("connector.class", "PostgresConnector")
    {
        return Err(format!("connector.class is not {CONNECTOR}"));
    }
    require_values(settings)?;
    if settings.is("slot.drop.on.stop", "true") {
        return Err("slot.drop.on.stop is true, so stopping Debezium would drop the replication slot; set it to false and restart the connector first".into());
    }
    transforms::find(&mut settings.clone()).map(drop)
}

/// Fails if a setting that decides the records or the takeover has an unresolved placeholder. It would
/// otherwise be taken for the setting's default, or for a name.
fn require_values(settings: &ConnectSettings) -> Result<(), String> {
    static NEEDED: LazyLock<Regex> = LazyLock::new(|| {
        let pattern = r"(?x)^( slot\.(name|drop\.on\.stop) | (plugin|publication)\.name | (table|schema)\.(in|ex)clude\.list | exactly\.once\..*
            | \w+\.(handling|precision)\.mode | (key|value|header)\.converter(\..*schemas\.enable)?
            | transforms\.[^.]+\.(table\..*|route\.by\.field|route\.tombstone.*) )$";
        Regex::new(pattern).expect("the expression is valid")
    });
    let mut settings = settings.iter();
    match settings.find(|(name, value)| NEEDED.is_match(name) && value.contains("${")) {
        Some((name, _)) => Err(format!(
            "{} has a placeholder that only the connector can resolve; write its value into a copy of the file, and use that",
            visible(name)
        )),
        None => Ok(()),
    }
}

/// Translates the connector. `existing` has the tables of its database, if that could be queried.
fn plan(
    connector: &ConnectorFile,
    mut tables: ConnectorTables,
    existing: Option<&[CapturableTable]>,
) -> Result<AdoptionPlan, String> {
    let settings = &connector.settings;
    let messages = logical_messages::transforms(settings);
    let auxiliary = tables::take_auxiliary(
        settings,
        &mut tables,
        existing.unwrap_or_default(),
        messages.is_some(),
    );
    let patterns = match existing {
        // A predicate might send the events of a future table elsewhere.
        _ if tables.names.is_empty() || settings.contains_key("predicates") => None,
        Some(existing) => tables::patterns(settings, &tables.names, existing),
        None => tables::named(settings)
            .is_none()
            .then(|| tables.names.clone()),
    };
    let (assignments, unrouted) = transforms::assign_tables(settings, tables, messages.is_some())?;
    let mut plans = Vec::new();
    for (own, tables) in assignments {
        plans.push(translate_router(
            connector,
            own,
            tables,
            existing.unwrap_or_default(),
            None,
        )?);
    }
    if let Some((decoder, router)) = messages {
        let mut own = transforms::settings_for_router(settings, router);
        // A predicate that cannot be evaluated is kept, so that it is reported.
        if logical_messages::receives(settings, router).is_none() {
            let name = format!("transforms.{router}.predicate");
            own.set(&name, settings.text(&name));
        }
        plans.push(translate_router(
            connector,
            own,
            ConnectorTables::default(),
            &[],
            Some(decoder),
        )?);
    }
    let plan = plans.into_iter().reduce(AdoptionPlan::merge);
    let mut plan =
        plan.ok_or("no outbox event router receives the events of the connector's tables")?;

    let mut tracker = SettingTracker::new(settings.clone());
    let routers = transforms::Routers::new(settings);
    for table in auxiliary {
        if existing.is_none() && routers.first_for(&table).is_some() {
            tracker.differs("transforms", format!("table {table} is left out because heartbeats or signals use it, but the outbox event router receives its rows; if it also holds events, add it to [[outbox]]"));
        } else {
            tracker.lines.push(format!(
                "  {table}: not needed: Debezium uses this table for its heartbeats or signals"
            ));
        }
    }
    for table in unrouted {
        tracker.differs("transforms", format!("Debezium also publishes change events for table {table}, which does not go through the outbox event router; outbox-tailer will not publish them"));
    }
    tables::report(&mut tracker, patterns.as_deref(), existing.is_some());
    // A regex replacement can produce any name, so it counts as a bare placeholder.
    let topics = plan
        .routers
        .iter()
        .map(|router| match router.outbox.rewrite {
            Some(_) => "{topic}",
            None => &router.outbox.topic,
        });
    servers::new_topics(&mut tracker, &Vec::from_iter(topics));
    plan.lines.extend(tracker.lines);
    plan.differences.extend(tracker.differences);
    plan.file += &tracker.file;
    for RouterPlan {
        tables,
        prefixes,
        outbox,
        ..
    } in &plan.routers
    {
        plan.file
            .extend(prefixes.iter().map(|prefix| outbox.prefix_section(prefix)));
        if prefixes.is_empty() {
            plan.file += &outbox.sections(patterns.as_ref().unwrap_or(tables));
        }
    }
    Ok(plan)
}

/// Translates `settings`, which are the connector's with exactly one event router. That router receives
/// either `tables`, or the logical decoding messages from the transform `decoder`.
fn translate_router(
    connector: &ConnectorFile,
    settings: ConnectSettings,
    tables: ConnectorTables,
    existing: &[CapturableTable],
    decoder: Option<&str>,
) -> Result<AdoptionPlan, String> {
    let ConnectorFile {
        settings: all,
        worker,
        ..
    } = connector;
    let has_messages = logical_messages::transforms(all).is_some();
    let mut report = SettingTracker::new(settings);
    let tracker = &mut report;
    let mut outbox = OutboxSection::default();
    tracker.take(servers::TOPIC_CREATION); // topic creation is translated once, for all routers
    let chain = transforms::find(tracker)?;

    let plugin = all.value("plugin.name").unwrap_or("decoderbufs");
    tracker.file += "[postgres]\n";
    servers::connection(tracker);
    let slot = servers::slot(tracker, plugin == "pgoutput");
    let publication = tracker.explain("publication.name", "left unchanged so that you can switch back to Debezium; outbox-tailer uses its own publication (postgres.publication)");
    let exactly_once = servers::exactly_once(tracker, worker);
    servers::kafka(tracker, connector.brokers.as_deref(), exactly_once);

    let mut sources = Vec::from_iter(
        tables
            .captured
            .iter()
            .map(|table| transforms::source_topic(all, table)),
    );
    let mut prefixes = Vec::new();
    if decoder.is_some() {
        sources.push(logical_messages::source_topic(all));
        prefixes = logical_messages::prefixes(tracker);
        // These settings affect only rows.
        tracker.take(INCLUDE_LIST);
        tracker.take("column.");
    } else if has_messages {
        tracker.take("message.prefix.");
    }
    tracker.becomes(INCLUDE_LIST, "outbox.table");

    let type_settings = rules::type_settings(tracker, &mut outbox);
    let mut avro = Vec::new();
    let prefix = &format!("transforms.{}.", chain.router);
    let is_binary = |field: &str, default| {
        let column = tracker.value(&format!("{prefix}table.field.event.{field}"));
        match decoder {
            Some(_) => Some(false), // a message is JSON
            None => tables::is_binary(existing, &tables.names, column.unwrap_or(default)),
        }
    };
    let placements = tracker.text(&format!("{prefix}table.fields.additional.placement"));
    let is_value_binary = match placements.to_lowercase().contains(":envelope") {
        true => Some(false),
        false => is_binary("payload", "payload"),
    };
    let parts = [
        ("key.converter", is_binary("key", "aggregateid")),
        ("value.converter", is_value_binary),
        ("header.converter", None),
    ];
    let [key, value, header] = parts.map(|part| converters::read(tracker, worker, part, &mut avro));
    // Comparing records can settle a setting that the files omit. A sample proves nothing about
    // one that they have, such as a partitioner or a delivery guarantee.
    let mut unconfirmed = tracker.differences.clone();
    unconfirmed.retain(|name| !all.contains_key(name) && !worker.contains_key(name));
    // The format "text" writes a bytea key as raw bytes.
    outbox.key_format = if key == FormatName::Bytes {
        FormatName::Text
    } else {
        key
    };
    outbox.header_format = header;
    outbox.prefix = all.text("topic.prefix").into();

    let mut router = EventRouter {
        tracker,
        outbox: &mut outbox,
        prefix,
        is_server: connector.is_server,
        headers: HeaderList::default(),
    };
    router.read(value);
    if let Some(decoder) = decoder {
        logical_messages::adapt(router.tracker, decoder, value, router.outbox);
    }
    converters::read_avro(
        router.tracker,
        avro,
        router.outbox.is_expanded || decoder.is_some(),
        router.outbox,
    );
    transforms::read(&mut router, &chain, &sources);
    router.check_topic();
    trace_context::read(&mut router, connector, &tables.names, existing);
    outbox.headers = router.headers.into_vec();

    rules::column_lists(tracker, &tables.names, &mut outbox);
    outbox.keep_routing_value_for_schema();
    let precision = tracker.becomes("time.precision.mode", "outbox.time_precision");
    outbox.time_precision = precision
        .map(|mode| mode.to_lowercase())
        .filter(|mode| mode != "adaptive");
    rules::report_auxiliary_records(tracker);
    if !has_messages {
        logical_messages::report_unrouted(tracker);
    }
    rules::report_remaining(tracker, prefix, &outbox, all.contains_key("predicates"));
    Ok(AdoptionPlan {
        lines: report.lines,
        differences: report.differences,
        unconfirmed,
        type_settings,
        connector: all.get("name").cloned().unwrap_or("?".into()),
        exactly_once,
        slot,
        other_plugin: (plugin != "pgoutput").then(|| plugin.into()),
        publication: publication.unwrap_or("dbz_publication".into()),
        database: (all.get("database.dbname").cloned()).filter(|name| !name.contains("${")),
        file: report.file,
        routers: vec![RouterPlan::new(tables.names, prefixes, outbox)],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::wide_tests::{WIDE, in_time, repeated};

    const SETTINGS: &str = "
        name=shop
        connector.class=io.debezium.connector.postgresql.PostgresConnector
        plugin.name=pgoutput
        topic.prefix=shop
        table.include.list=public.outbox
        key.converter=org.apache.kafka.connect.storage.StringConverter
        value.converter=org.apache.kafka.connect.storage.StringConverter
        transforms=outbox
        transforms.outbox.type=io.debezium.transforms.outbox.EventRouter
        ";

    /// Translates `SETTINGS` followed by `more`, which overrides them.
    fn planned(more: &str) -> AdoptionPlan {
        let mut connector = file::parse(&format!("{SETTINGS}\n{more}")).unwrap();
        connector.brokers = Some("k:9092".to_owned());
        let tables = ConnectorTables::new(tables::named(&connector.settings).unwrap());
        plan(&connector, tables, None).unwrap()
    }

    fn planned_in_time(more: String) -> AdoptionPlan {
        in_time(move || planned(&more))
    }

    /// Asserts that a router setting translates to the given configuration keys.
    fn becomes(setting: &str, keys: &[(&str, &str)]) {
        let plan = planned(&format!("transforms.outbox.{setting}"));
        let found = plan.routers[0].outbox.keys();
        for (key, value) in keys {
            let is = found
                .iter()
                .find(|(name, _)| name == key)
                .map(|(_, value)| value.trim_matches(['"', '\'']));
            assert_eq!(is, Some(*value), "{setting}: {key}");
        }
        assert!(plan.differences.is_empty(), "{setting}: {:?}", plan.lines);
    }

    #[test]
    fn an_unresolved_placeholder_is_unknown_and_never_the_default() {
        assert_eq!(planned("database.dbname=${DB_NAME}").database, None);
        let checked = |more| {
            check(
                &file::parse(&format!("{SETTINGS}\n{more}"))
                    .unwrap()
                    .settings,
            )
        };
        for name in [
            "value.converter.schemas.enable",
            "transforms.outbox.table.expand.json.payload",
            "slot.name",
            "table.include.list",
        ] {
            let refusal = checked(format!("{name}=${{env:X}}")).unwrap_err();
            assert!(refusal.starts_with(name), "{refusal}");
        }
        let routed = "transforms.outbox.route.topic.replacement=${routedByValue}";
        assert_eq!(checked(routed.to_owned()), Ok(()));
    }

    #[test]
    fn a_long_list_of_headers_is_translated_in_time() {
        let placements = repeated(WIDE, |n| format!("c{n}:header:h{},", n % (WIDE / 2)));
        let dropped = repeated(WIDE / 2 - 2, |n| format!("h{n},"));
        let plan = planned_in_time(format!(
            "transforms.outbox.table.fields.additional.placement={placements}
             transforms=outbox,drop
             transforms.drop.type=DropHeaders
             transforms.drop.headers={dropped}"
        ));
        let columns = plan.routers[0].outbox.headers.iter().map(|it| &*it.source);
        assert_eq!(Vec::from_iter(columns), ["c74998", "c74999"]);
    }

    #[test]
    fn a_long_list_of_transforms_is_translated_in_time() {
        let names = repeated(WIDE, |n| format!(",t{n}"));
        let types = repeated(WIDE, |n| format!("transforms.t{n}.type=Unknown\n"));
        let plan = planned_in_time(format!("transforms=outbox{names}\n{types}"));
        assert_eq!(plan.differences.len(), WIDE);
    }

    #[test]
    fn long_lists_of_tables_and_columns_are_translated_in_time() {
        let tables = repeated(WIDE, |n| format!("public.t{n},"));
        let excluded = repeated(WIDE, |n| format!("PUBLIC.T{},", WIDE - 1 + n));
        let columns = repeated(WIDE, |n| format!("public.t{n}.secret,"));
        let plan = planned_in_time(format!(
            "table.include.list={tables}\ntable.exclude.list={excluded}\ncolumn.exclude.list={columns}"
        ));
        assert_eq!(plan.routers[0].tables.len(), WIDE);
        let marked = Vec::from_iter(plan.lines.iter().filter(|line| line.starts_with('!')));
        assert!(
            matches!(marked[..], [line] if line.contains("exclude public.t74999,")),
            "{marked:?}"
        );
    }

    #[test]
    fn an_unsupported_converter_is_not_called_string_converter() {
        let plan = planned(
            "value.converter=io.confluent.connect.protobuf.ProtobufConverter\ntransforms.outbox.table.expand.json.payload=true",
        );
        let line = plan
            .lines
            .iter()
            .find(|line| line.contains("Struct{"))
            .unwrap();
        assert!(!line.contains("StringConverter"), "{line}");
    }

    #[test]
    fn matching_records_do_not_settle_a_partitioner_or_a_delivery_guarantee() {
        for (name, value) in [
            ("producer.override.partitioner.class", "a.Custom"),
            ("exactly.once.support", "required"),
        ] {
            let plan = planned(&format!("{name}={value}"));
            assert_eq!(plan.differences, [name]);
            assert!(plan.unconfirmed.is_empty(), "{name}");
        }
    }

    #[test]
    fn the_new_settings_of_debezium_3_8_are_no_differences() {
        let plan = planned(
            "database.shutdown.drain.timeout.ms=5000
             signal.data.collection.validation.enabled=true
             table.filter.excluded.cache.size=100
             wal.search.warning.interval.ms=1000",
        );
        assert!(plan.differences.is_empty(), "{:?}", plan.lines);
    }

    #[test]
    fn a_delegate_writes_what_is_not_bytes_and_every_option_gets_a_line() {
        let more = "key.converter=io.debezium.converters.BinaryDataConverter
                    key.converter.delegate.converter.type=a.JsonConverter
                    key.converter.delegate.converter.type.schemas.enable=false
                    key.converter.delegate.converter.type.schemas.cache.size=5
                    key.converter.unknown=secret
                    value.converter.schemas.enable=false
                    header.converter=a.JsonConverter
                    header.converter.replace.null.with.default=false";
        let connector = file::parse(&format!("{SETTINGS}\n{more}")).unwrap();
        let table = |binary: &str| CapturableTable {
            schema: "public".into(),
            name: "public.outbox".into(),
            root: "public.outbox".into(),
            columns: Vec::new(),
            binary_columns: vec![binary.into()],
        };
        let delegate = ["key.converter.delegate.converter.type"];
        for (existing, format, differences) in [
            (vec![table("payload")], "json", &[][..]),
            (vec![table("aggregateid")], "text", &[]),
            (Vec::new(), "text", &delegate),
        ] {
            let tables = ConnectorTables::new(vec!["public.outbox".into()]);
            let plan = plan(&connector, tables, Some(&existing[..])).unwrap();
            let report = plan.lines.join("\n");
            assert_eq!(plan.routers[0].outbox.key_format.to_string(), format);
            assert_eq!(plan.differences, differences, "{report}");
            for (name, _) in more.lines().filter_map(|line| line.trim().split_once('=')) {
                let has_line = |end| report.contains(&format!(" {name}{end}"));
                assert!(has_line(":") || has_line(" = "), "{name}: {report}");
            }
            assert!(!report.contains("secret"));
        }
    }

    #[test]
    fn a_trace_context_in_json_is_spread() {
        let more = "transforms.outbox.tracing.span.context.format=JSON";
        let connector = file::parse(&format!("{SETTINGS}\n{more}")).unwrap();
        let existing = [CapturableTable {
            schema: "public".into(),
            name: "public.outbox".into(),
            root: "public.outbox".into(),
            columns: vec!["tracingspancontext".into()],
            binary_columns: Vec::new(),
        }];
        let tables = ConnectorTables::new(vec!["public.outbox".into()]);
        let plan = plan(&connector, tables, Some(&existing[..])).unwrap();
        let headers = r#"headers = [{ column = "tracingspancontext", spread = true }]"#;
        assert!(plan.file.contains(headers), "{}", plan.file);
        assert!(plan.differences.is_empty(), "{:?}", plan.lines);
    }

    #[test]
    fn an_incomplete_insert_header_transform_is_reported() {
        for setting in ["", "transforms.x.header=a", "transforms.x.value.literal=a"] {
            let plan = planned(&format!(
                "transforms=outbox,x\ntransforms.x.type=org.apache.kafka.connect.transforms.InsertHeader\n{setting}"
            ));
            assert_eq!(plan.differences, ["transforms.x"], "{setting}");
            assert!(plan.routers[0].outbox.headers.is_empty(), "{setting}");
        }
    }

    #[test]
    fn router_settings_are_translated() {
        becomes(
            "table.op.invalid.behavior=warn",
            &[
                ("topic", "outbox.event.{aggregatetype}"),
                ("headers", "[]"),
                ("null_key", "spread"),
            ],
        );
        becomes("route.by.field=kind", &[("topic", "outbox.event.{kind}")]);
        becomes("route.topic.replacement=orders", &[("topic", "orders")]);
        becomes(
            "route.topic.replacement=${routedByValue}.v${routedByValue}",
            &[("topic", "{aggregatetype}.v{aggregatetype}")],
        );
        becomes(
            "route.topic.regex=(.*)\ntransforms.outbox.route.topic.replacement=a.$1",
            &[("topic", "a.{aggregatetype}")],
        );
        becomes(
            "route.topic.regex=(?<a>.)(.*)\ntransforms.outbox.route.topic.replacement=${a}-$2",
            &[
                ("topic", "{aggregatetype}"),
                ("topic_regex", "(?<a>.)(.*)"),
                ("topic_replacement", "${a}-$2"),
            ],
        );
        becomes("table.field.event.type=anything", &[("payload", "payload")]);
        becomes(
            "table.field.event.timestamp=at",
            &[("timestamp_column", "at")],
        );
        becomes(
            "route.tombstone.on.empty.payload=true",
            &[("empty_payload", "tombstone")],
        );
        becomes("table.expand.json.payload=false", &[("payload", "payload")]);
        becomes(
            "table.expand.json.payload=true\ntransforms.outbox.table.json.payload.null.behavior=optional_bytes\n\
             transforms.outbox.table.json.payload.empty.array.behavior=optional_string",
            &[
                ("payload_format", "expanded-java"),
                ("expanded_keeps", r#"["nulls", "empty_arrays"]"#),
            ],
        );
        becomes(
            "table.field.additional.missing=ignore",
            &[("missing_columns", "ignore")],
        );
        becomes(
            "table.fields.additional.placement= type:Header , n:partition ,a:header:b",
            &[
                (
                    "headers",
                    r#"[{ name = "type", column = "type" }, { name = "b", column = "a" }]"#,
                ),
                ("partition", "n"),
            ],
        );
    }

    #[test]
    fn converters_determine_the_formats() {
        let of = |more: &str| {
            let mut plan = planned(more);
            let OutboxSection {
                key_format,
                payload_format,
                header_format,
                ..
            } = plan.routers.remove(0).outbox;
            (
                [key_format, payload_format, header_format]
                    .map(|format| &*format.to_string().leak()),
                plan.differences,
            )
        };
        let json = "value.converter=a.JsonConverter\n";
        let expand = "transforms.outbox.table.expand.json.payload=true\n";
        let envelope = "transforms.outbox.table.fields.additional.placement=type:envelope\n";
        for (more, formats) in [
            (String::new(), ["java", "java", "connect"]),
            (json.to_owned(), ["java", "json-schema", "connect"]),
            (
                format!("{json}value.converter.schemas.enable=false"),
                ["java", "json", "connect"],
            ),
            (
                format!("{json}{expand}"),
                ["java", "expanded-schema", "connect"],
            ),
            (
                format!("{json}{expand}value.converter.schemas.enable=false"),
                ["java", "expanded", "connect"],
            ),
            (
                "value.converter=a.ByteArrayConverter".to_owned(),
                ["java", "bytes", "connect"],
            ),
            (
                "key.converter=a.JsonConverter".to_owned(),
                ["json-schema", "java", "connect"],
            ),
            (
                "header.converter=a.JsonConverter".to_owned(),
                ["java", "java", "json-schema"],
            ),
            (
                "header.converter=a.StringConverter".to_owned(),
                ["java", "java", "java"],
            ),
        ] {
            assert_eq!(of(&more), (formats, Vec::new()), "{more}");
        }
        assert!(
            planned("decimal.handling.mode=String")
                .file
                .contains("decimals = \"string\"")
        );
        for (more, payload) in [(expand, "expanded-java"), (envelope, "java")] {
            assert_eq!(of(more), (["java", payload, "connect"], Vec::new()));
        }
    }

    #[test]
    fn an_unset_converter_is_reported_unless_the_connect_workers_settings_are_known() {
        let unset = SETTINGS.replace("key.converter=", "not.a.key=");
        let read = |worker: ConnectSettings| {
            let mut connector =
                file::parse(&format!("{unset}\nkey.converter.schemas.enable=false")).unwrap();
            connector.settings.remove("not.a.key");
            connector.worker = worker;
            let tables = ConnectorTables::new(tables::named(&connector.settings).unwrap());
            plan(&connector, tables, None).unwrap()
        };
        let alone = read(ConnectSettings::default());
        assert_eq!(
            (
                &*alone.routers[0].outbox.key_format.to_string(),
                &*alone.unconfirmed
            ),
            ("json-schema", &["key.converter".to_owned()][..])
        );
        let worker = [
            ("key.converter", "a.JsonConverter"),
            ("key.converter.schemas.enable", "false"),
        ];
        let known = read(ConnectSettings(
            worker
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        ));
        assert_eq!(
            (
                &*known.routers[0].outbox.key_format.to_string(),
                known.differences.len()
            ),
            ("json", 0),
            "{:?}",
            known.lines
        );
    }

    #[test]
    fn only_differences_visible_to_consumers_are_reported() {
        for (more, named) in [
            (
                "transforms=outbox,mask\ntransforms.mask.type=a.MaskField",
                &["transforms.mask"][..],
            ),
            (
                "transforms.outbox.table.fields.additional.placement=id:header",
                &["transforms.outbox.table.fields.additional.placement"],
            ),
            (
                "column.exclude.list=public.outbox.payload",
                &["column.exclude.list"],
            ),
            ("column.exclude.list=public.outbox.note", &[]),
            (
                "column.mask.with.4.chars=public.outbox.aggregate.*",
                &["column.mask.with.4.chars"],
            ),
            ("heartbeat.interval.ms=1000", &[]),
            (
                "max.queue.size.in.bytes=1\ninternal.a=1\ntasks.max.enforce=true",
                &[],
            ),
            (
                "transforms=outbox,named\ntransforms.named.type=a.SetSchemaMetadata$Value",
                &[],
            ),
            (
                "value.converter=a.JsonConverter\ntransforms=outbox,named\ntransforms.named.type=a.SetSchemaMetadata$Value",
                &["transforms.named"],
            ),
            ("decimal.handling.mode=double", &[]),
            ("schema.name.adjustment.mode=avro", &[]),
            (
                "predicates=p\npredicates.p.type=a.TopicNameMatches\npredicates.p.pattern=shop.public.outbox\ntransforms.outbox.predicate=p",
                &[],
            ),
            (
                "predicates=p\npredicates.p.type=a.TopicNameMatches\npredicates.p.pattern=other\ntransforms.outbox.predicate=p",
                &["transforms.outbox.predicate"],
            ),
            (
                "value.converter=io.confluent.connect.avro.AvroConverter",
                &["value.converter"],
            ),
            ("something.new=1", &["something.new"]),
        ] {
            assert_eq!(planned(more).differences, named, "{more}");
        }
    }

    #[test]
    fn each_router_is_assigned_the_tables_that_its_predicate_selects() {
        let class = "io.debezium.transforms.outbox.EventRouter";
        let two = format!(
            "table.include.list=public.orders,public.users,public.notes\ntransforms=outbox,users\n\
             transforms.users.type={class}\ntransforms.users.table.field.event.key=user_id\n\
             predicates=o,u\npredicates.o.type=a.TopicNameMatches\npredicates.o.pattern=shop.public.orders\n\
             predicates.u.type=a.TopicNameMatches\npredicates.u.pattern=shop.public.users\n\
             transforms.outbox.predicate=o\ntransforms.users.predicate=u"
        );
        let plan = planned(&two);
        let keys: Vec<_> = plan
            .routers
            .iter()
            .map(|part| (&*part.tables[0], &*part.outbox.key))
            .collect();
        assert_eq!(
            keys,
            [
                ("public.orders", "aggregateid"),
                ("public.users", "user_id")
            ]
        );
        assert_eq!(
            plan.differences,
            ["transforms"],
            "no router receives public.notes: {:?}",
            plan.lines
        );
        assert!(plan.file.contains("table = \"public.users\"\ntopic = \"outbox.event.{aggregatetype}\"\nid = \"id\"\nkey = \"user_id\""));

        let unclear = two.replace(
            "predicates.o.type=a.TopicNameMatches",
            "predicates.o.type=a.HasHeaderKey",
        );
        let connector = file::parse(&format!("{SETTINGS}\n{unclear}")).unwrap();
        let tables = ConnectorTables::new(tables::named(&connector.settings).unwrap());
        let refused = super::plan(&connector, tables, None).err().unwrap();
        assert!(
            refused.starts_with("transforms outbox and users are outbox event routers"),
            "{refused}"
        );
    }

    #[test]
    fn a_captured_table_that_bypasses_the_router_is_not_an_outbox() {
        let predicate = "predicates=o,h\npredicates.o.type=a.TopicNameMatches\npredicates.o.pattern=shop.public.outbox\n\
                         transforms.outbox.predicate=o\n";
        let beats = "table.include.list=public.outbox,public.beats\nheartbeat.action.query=UPDATE beats SET at = now()\n";
        let dropped = "transforms=drop,outbox\ntransforms.drop.type=org.apache.kafka.connect.transforms.Filter\n\
                       transforms.drop.predicate=h\npredicates.h.type=a.TopicNameMatches\npredicates.h.pattern=.*beats";
        let orders = format!("table.include.list=public.orders,public.outbox\n{predicate}");
        for (more, named) in [
            (beats.to_owned(), &["transforms"][..]),
            (format!("{beats}{predicate}{dropped}"), &[]),
            (orders, &["transforms"]),
        ] {
            let plan = planned(&more);
            assert_eq!(plan.routers[0].tables, ["public.outbox"], "{more}");
            assert_eq!(plan.differences, named, "{more}: {:?}", plan.lines);
        }
    }

    #[test]
    fn an_envelope_schema_is_named_after_the_routing_value_even_with_a_fixed_topic() {
        let plan = planned(
            "value.converter=a.JsonConverter\ntransforms.outbox.route.topic.replacement=orders\n\
             transforms.outbox.table.fields.additional.placement=type:envelope",
        );
        let rewrite = Some((".*".to_owned(), "orders".to_owned()));
        assert_eq!(
            (
                &*plan.routers[0].outbox.topic,
                plan.routers[0].outbox.rewrite.clone()
            ),
            ("{aggregatetype}", rewrite)
        );
        assert!(
            plan.file
                .contains("envelope_schema = \"shop.public.outbox\""),
            "{}",
            plan.file
        );
    }

    #[test]
    fn the_trace_context_is_forwarded_if_its_column_exists_and_debezium_traces() {
        const COLUMN: &str = "tracingspancontext";
        const INTERCEPTOR: &str = "a.Other, io.debezium.tracing.DebeziumTracingProducerInterceptor";
        let named = "transforms.outbox.tracing.span.context.field=span";
        let operation = "transforms.outbox.tracing.operation.name=read";
        let overridden = &*format!("producer.override.interceptor.classes={INTERCEPTOR}");
        let excluded = "column.exclude.list=public.outbox.tracing.*";
        let cancelled = "producer.override.interceptor.classes=";
        let notes @ [untraced, no_column] = ["only if OpenTelemetry", "missing or excluded"];
        for (more, interceptors, column, is_forwarded, note) in [
            (named, "", "span", true, None),
            (operation, "", COLUMN, true, None),
            (overridden, "", COLUMN, true, None),
            ("", INTERCEPTOR, COLUMN, true, None),
            ("", "a.Other", COLUMN, false, Some(untraced)),
            (cancelled, INTERCEPTOR, COLUMN, false, Some(untraced)),
            (named, "", COLUMN, false, Some(no_column)),
            (excluded, INTERCEPTOR, COLUMN, false, Some(no_column)),
            ("", "", "span", false, None),
        ] {
            let mut connector = file::parse(&format!("{SETTINGS}\n{more}")).unwrap();
            connector
                .worker
                .set("producer.interceptor.classes", interceptors);
            let existing = [CapturableTable {
                schema: "public".into(),
                name: "public.outbox".into(),
                root: "public.outbox".into(),
                columns: vec![column.into()],
                binary_columns: Vec::new(),
            }];
            let tables = ConnectorTables::new(vec!["public.outbox".into()]);
            let plan = plan(&connector, tables, Some(&existing[..])).unwrap();
            let report = plan.lines.join("\n");
            let headers = format!("headers = [{{ column = {column:?}, span_context = true }}]");
            assert_eq!(plan.file.contains(&headers), is_forwarded, "{report}");
            let printed = notes.into_iter().find(|note| report.contains(note));
            assert_eq!(printed, note, "{report}");
            assert!(plan.differences.is_empty(), "{report}");
        }
    }
}
