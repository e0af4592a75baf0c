//! Translates the transforms other than the outbox event router, and evaluates the predicates that
//! select their records. Predicates also assign tables to routers: a connector can have several routers,
//! and can capture tables that are not outboxes.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;

use super::event_router::EventRouter;
use super::plan::Field;
use super::settings::Outcome::{Differs, Note};
use super::settings::{ConnectSettings, trimmed, unqualified, whole_name};
use super::tables::{self, ConnectorTables};
use crate::config::FormatName;
use crate::output::visible;

pub(super) const DECODER: &str =
    "io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent";

/// The names of the connector's transforms, in order.
pub(super) struct TransformChain {
    before: Vec<String>,
    pub router: String,
    after: Vec<String>,
}

/// Consumes the list of transforms, and splits it at the outbox event router. Fails if there is no router.
pub(super) fn find(settings: &mut ConnectSettings) -> Result<TransformChain, String> {
    let mut before = Vec::from_iter(settings.list("transforms").into_iter().map(str::to_owned));
    let at = before
        .iter()
        .position(|name| settings.is(&format!("transforms.{name}.type"), ROUTER));
    let mut after = before.split_off(at.ok_or(format!(
        "the connector has no {ROUTER} transform, so it publishes row changes and not outbox events"
    ))?);
    let router = after.remove(0);
    settings.remove("transforms");
    settings.remove(&format!("transforms.{router}.type"));
    Ok(TransformChain {
        before,
        router,
        after,
    })
}

/// Translates the other transforms, and reports whether the router receives all events. `sources`
/// are the topics to which Debezium would publish the tables' change events.
pub(super) fn read(router: &mut EventRouter<'_>, chain: &TransformChain, sources: &[String]) {
    let predicate = format!("{}predicate", router.prefix);
    if applies(router.tracker, &chain.router, Some(sources)) != Some(true) {
        router.tracker.differs(
            &predicate,
            "some outbox rows might bypass the event router and go to Debezium's change topics; outbox-tailer publishes all of them as events",
        );
    }
    router
        .tracker
        .note_if_set(&predicate, "not needed: it selects all outbox events");
    router.tracker.remove(&format!("{}negate", router.prefix));
    for name in &chain.before {
        transform(router, name, Some(sources), true);
    }
    for name in &chain.after {
        let topic = [router.outbox.topic.clone()];
        transform(
            router,
            name,
            (!topic[0].contains('{')).then_some(&topic),
            false,
        );
    }
    router.tracker.take("predicates");
}

/// Translates a transform that sees records in `topics`, before or after the router.
fn transform(router: &mut EventRouter<'_>, name: &str, topics: Option<&[String]>, is_before: bool) {
    let selects = applies(router.tracker, name, topics);
    let setting = &format!("transforms.{name}");
    let options = router.tracker.take(&format!("{setting}."));
    let class = options.text("type");
    let format = if class.ends_with("$Key") {
        router.outbox.key_format
    } else {
        router.outbox.payload_format
    };
    let (outcome, why) = match (unqualified(class).trim_end_matches("$Value"), selects) {
        // It does not change rows, and is reported together with the prefixes.
        _ if class == DECODER => return,
        (_, Some(false)) => (Note, "not needed: its predicate selects no outbox events"),
        ("InsertHeader", Some(true)) => {
            // Connect trims every setting (`ConfigDef.parseType`).
            match options.value("header").zip(options.value("value.literal")) {
                Some((header, literal)) => insert_header(router, setting, header, literal),
                None => return router.tracker.differs(setting, "InsertHeader requires the settings header and value.literal, so this transform is left out of outbox.headers"),
            }
            if !is_before {
                return;
            }
            (
                Differs,
                "Debezium writes this header before the id header, but outbox-tailer writes it after",
            )
        }
        ("DropHeaders", Some(true)) if is_before => (
            Note,
            "not needed: records have no headers before the event router",
        ),
        ("DropHeaders", Some(true)) => {
            let dropped = options.list("headers");
            for name in &dropped {
                router.headers.remove(name);
            }
            if dropped.contains(&"id") {
                (
                    Differs,
                    "outbox-tailer keeps the id header, because `outbox-tailer recover` identifies events by it",
                )
            } else {
                (Note, "the dropped headers are left out of outbox.headers")
            }
        }
        ("RegexRouter" | "TimestampRouter" | "ByLogicalTableRouter", _) if is_before => (
            Note,
            "not needed: the outbox event router chooses the topic",
        ),
        ("RegexRouter", Some(true)) if router.outbox.rewrite.is_none() => {
            router.tracker.note(setting, "becomes outbox.topic_regex");
            return router.rewrite(
                setting,
                trimmed(options.text("regex")),
                trimmed(options.text("replacement")),
            );
        }
        // This transform unwraps change events and leaves outbox events unchanged.
        ("ExtractNewRecordState", _) if !is_before => {
            (Note, "not needed: it does not change events")
        }
        ("SetSchemaMetadata" | "SetSchemaMetadata$Key", _)
            if format != FormatName::Avro && !format.has_json_schema() =>
        {
            (Note, "not needed: the records have no schemas")
        }
        _ if class.is_empty() => (
            Differs,
            "this transform has no type setting, so its effect is unknown",
        ),
        _ => (
            Differs,
            &*format!("transform {} is not supported", visible(class)),
        ),
    };
    router.tracker.report(setting, outcome, why);
}

fn insert_header(router: &mut EventRouter<'_>, setting: &str, name: &str, literal: &str) {
    router.tracker.note(setting, "becomes outbox.headers");
    let source = constant(literal, router.outbox.header_format).unwrap_or_else(|| {
        let why = format!(
            "Kafka Connect might format the literal {} differently from outbox-tailer",
            visible(literal)
        );
        router.tracker.differs(setting, why);
        literal.into()
    });
    router.add_header(
        setting,
        Field {
            name: name.into(),
            source,
            is_constant: true,
        },
    );
}

/// Returns the header value that Connect writes for a literal, which it parses
/// (`Values.parseString`) and formats again. Returns `None` if the result cannot be predicted.
fn constant(literal: &str, format: FormatName) -> Option<String> {
    let shape = literal.replace(|c: char| c.is_ascii_digit(), "0");
    // Connect parses this as a date, and only `SimpleHeaderConverter` formats a date the same way.
    if (shape == "0000-00-00" && format != FormatName::Connect) || format == FormatName::Integer {
        return None;
    }
    let starts_number = shape.starts_with(['0', '+', '-']);
    let is_number =
        starts_number && !literal.ends_with('.') && literal.parse().is_ok_and(f64::is_finite);
    let (kind, printed) = match literal {
        "true" | "false" => ("boolean", literal.into()),
        _ if literal == "null" || literal.starts_with(['[', '{']) => return None,
        _ if starts_number && literal.contains([':', ',', '{', '[']) => return None,
        _ if is_number => number(literal)?,
        _ => ("string", literal.into()),
    };
    let json = if kind == "string" {
        serde_json::to_string(&printed).ok()?
    } else {
        printed.clone()
    };
    Some(match format {
        FormatName::JsonSchema => {
            format!(r#"{{"schema":{{"type":"{kind}","optional":false}},"payload":{json}}}"#)
        }
        FormatName::Json => json,
        _ => printed,
    })
}

/// Parses a number as `java.math.BigDecimal` does, and returns the smallest Connect type that holds
/// it and its formatted text. Returns `None` if Java might format it differently.
fn number(text: &str) -> Option<(&'static str, String)> {
    if text.contains(['e', 'E']) {
        return None;
    }
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if fraction.contains(|digit| digit != '0') {
        let float: f32 = text.parse().ok()?;
        // Outside this range Java uses an exponent (`Float.toString`).
        return (1e-3..1e7)
            .contains(&float.abs())
            .then(|| ("float", format!("{float:?}")));
    }
    let whole: i64 = whole.parse().ok()?;
    let kind = match whole {
        -128..=127 => "int8",
        -32768..=32767 => "int16",
        -2_147_483_648..=2_147_483_647 => "int32",
        _ => "int64",
    };
    Some((kind, whole.to_string()))
}

pub(super) const ROUTER: &str = "io.debezium.transforms.outbox.EventRouter";

/// For each event router, the connector's settings without the other routers, and the tables that
/// the router receives.
type RouterAssignments = Vec<(ConnectSettings, ConnectorTables)>;

/// Returns whether a transform applies to all events in `topics` (`true`) or to none (`false`). Returns
/// `None` if it applies to only some, or if that cannot be determined, as for unknown topics.
pub(super) fn applies(
    settings: &ConnectSettings,
    transform: &str,
    topics: Option<&[String]>,
) -> Option<bool> {
    Predicate::of(settings, transform).selects(topics)
}

/// The condition under which a transform applies.
enum Predicate {
    Absent,
    Unknown,
    Constant(bool),
    Topic { whole: Regex, is_negated: bool },
}

impl Predicate {
    fn of(settings: &ConnectSettings, transform: &str) -> Self {
        let Some(name) = settings.value(&format!("transforms.{transform}.predicate")) else {
            return Predicate::Absent;
        };
        let is_negated = settings.text(&format!("transforms.{transform}.negate")) == "true";
        match unqualified(settings.text(&format!("predicates.{name}.type"))) {
            // The router drops deletes and the tombstones that follow them.
            "RecordIsTombstone" => Predicate::Constant(is_negated),
            "TopicNameMatches" => settings
                .value(&format!("predicates.{name}.pattern"))
                .and_then(whole_name)
                .map_or(Predicate::Unknown, |whole| Predicate::Topic {
                    whole,
                    is_negated,
                }),
            _ => Predicate::Unknown,
        }
    }

    /// Returns the result of [`applies`].
    fn selects(&self, topics: Option<&[String]>) -> Option<bool> {
        match (self, topics) {
            (Predicate::Absent, _) => Some(true),
            (Predicate::Unknown, _) | (_, None) => None,
            (Predicate::Constant(selects), _) => Some(*selects),
            (Predicate::Topic { whole, is_negated }, Some(topics)) => {
                let matching = topics.iter().filter(|topic| whole.is_match(topic)).count();
                (matching == 0 || matching == topics.len()).then_some((matching > 0) != *is_negated)
            }
        }
    }
}

/// Returns what the names of Debezium's own topics begin with.
pub(super) fn topic_prefix(settings: &ConnectSettings) -> &str {
    settings
        .value("topic.prefix")
        .unwrap_or(settings.text("database.server.name"))
}

/// Returns the topic to which Debezium would publish a table's change events (`SchemaTopicNamingStrategy`).
pub(super) fn source_topic(settings: &ConnectSettings, table: &str) -> String {
    let delimiter = settings.value("topic.delimiter").unwrap_or(".");
    let topic = [topic_prefix(settings), &table.replacen('.', delimiter, 1)].join(delimiter);
    topic.replace(
        |c: char| !c.is_ascii_alphanumeric() && !".-".contains(c),
        "_",
    )
}

/// The connector's event routers, in order, each with its predicate.
pub(super) struct Routers<'a> {
    settings: &'a ConnectSettings,
    predicates: Vec<(&'a str, Predicate)>,
}

impl<'a> Routers<'a> {
    pub(super) fn new(settings: &'a ConnectSettings) -> Self {
        let names = router_names(settings).into_iter();
        let predicates = names
            .map(|name| (name, Predicate::of(settings, name)))
            .collect();
        Routers {
            settings,
            predicates,
        }
    }

    /// Returns the first router that might receive the change events of a table, and whether it
    /// certainly does. Later routers ignore a record that is already an event.
    pub(super) fn first_for(&self, table: &str) -> Option<(&'a str, bool)> {
        let topics = [source_topic(self.settings, table)];
        self.predicates.iter().find_map(|(name, predicate)| {
            let selects = predicate.selects(Some(&topics));
            (selects != Some(false)).then_some((*name, selects.is_some()))
        })
    }
}

fn router_names(settings: &ConnectSettings) -> Vec<&str> {
    let mut names = settings.list("transforms");
    names.retain(|name| settings.text(&format!("transforms.{name}.type")) == ROUTER);
    names
}

/// Assigns each table to a router, and also returns the tables that no router receives. Fails if
/// the predicates are ambiguous.
///
/// `has_messages` is true if a router receives logical decoding messages, so that none has to receive a table.
pub(super) fn assign_tables(
    settings: &ConnectSettings,
    tables: ConnectorTables,
    has_messages: bool,
) -> Result<(RouterAssignments, Vec<String>), String> {
    let (routers, names) = (Routers::new(settings), router_names(settings));
    let are_named = tables::named(settings).is_some();
    let mut by_router = BTreeMap::<_, Vec<String>>::new();
    for table in &tables.names {
        let found = routers.first_for(table);
        if names.len() > 1 && found.is_some_and(|(_, is_certain)| !are_named || !is_certain) {
            return Err(format!(
                "transforms {} are outbox event routers, and it is unclear which one receives the events of table {table}; in a copy of the file, name each table in table.include.list and give each router a TopicNameMatches predicate",
                names.join(" and ")
            ));
        }
        let router = found.map(|(name, _)| name);
        by_router.entry(router).or_default().push(table.clone());
    }
    let left = by_router.remove(&None).unwrap_or_default();
    if let [router] = names[..] {
        let kept = by_router.remove(&Some(router)).unwrap_or_default();
        return Ok(if kept.is_empty() && has_messages {
            (Vec::new(), left)
        } else if kept.is_empty() || tables.captured != tables.names {
            // If partitions are captured, or no table reaches the router, keep all tables. The report
            // on the predicate covers these cases.
            (vec![(settings.clone(), tables)], Vec::new())
        } else {
            (vec![(settings.clone(), ConnectorTables::new(kept))], left)
        });
    }
    let assignments = names.into_iter().filter_map(|router| {
        let tables = ConnectorTables::new(by_router.remove(&Some(router))?);
        Some((settings_for_router(settings, router), tables))
    });
    Ok((assignments.collect(), left))
}

/// Returns the connector's settings without the other routers.
pub(super) fn settings_for_router(settings: &ConnectSettings, router: &str) -> ConnectSettings {
    let mut own = settings.clone();
    let mut others = BTreeSet::from_iter(router_names(settings));
    others.remove(router);
    for other in &others {
        own.take(&format!("transforms.{other}."));
    }
    let mut transforms = settings.list("transforms");
    transforms.retain(|name| !others.contains(name));
    own.set("transforms", transforms.join(","));
    // The router receives all events of its assigned tables, so its predicate is redundant.
    own.remove(&format!("transforms.{router}.predicate"));
    own.remove(&format!("transforms.{router}.negate"));
    own
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_literals_are_parsed_and_formatted_as_in_connect() {
        for (literal, printed) in [
            ("plant-service", "plant-service"),
            ("1", "1"),
            ("1.0", "1"),
            ("007", "7"),
            ("2.10", "2.1"),
            ("1.2.3", "1.2.3"),
            ("2024-01-01", "2024-01-01"),
            ("v1: a", "v1: a"),
            ("", ""),
        ] {
            assert_eq!(
                constant(literal, FormatName::Connect).as_deref(),
                Some(printed),
                "{literal}"
            );
        }
        for unknown in ["null", "[1,2]", "{}", "10:30", "1e3", "2024-01-01"] {
            assert_eq!(constant(unknown, FormatName::Java), None, "{unknown}");
        }
        assert_eq!(constant("a", FormatName::Json).as_deref(), Some("\"a\""));
        let schema = constant("300", FormatName::JsonSchema);
        assert_eq!(
            schema.as_deref(),
            Some(r#"{"schema":{"type":"int16","optional":false},"payload":300}"#)
        );
    }

    #[test]
    fn a_predicate_selects_all_some_or_no_events() {
        let topics = ["grid.public.outbox", "grid.public.returns"].map(str::to_owned);
        let evaluate = |kind: &str, pattern: &str, negated: bool| {
            let mut settings = ConnectSettings::default();
            settings.set("transforms.t.predicate", "p");
            settings.set("transforms.t.negate", negated.to_string());
            settings.set(
                "predicates.p.type",
                format!("org.apache.kafka.connect.transforms.predicates.{kind}"),
            );
            settings.set("predicates.p.pattern", pattern);
            applies(&settings, "t", Some(&topics))
        };
        let by = |pattern, negated| evaluate("TopicNameMatches", pattern, negated);
        assert_eq!(by(r"grid\.public\..*", false), Some(true));
        assert_eq!(by(r"grid\.public\..*", true), Some(false));
        assert_eq!(by("__debezium-heartbeat.*", true), Some(true));
        assert_eq!(by("grid.public.outbox", false), None);
        assert_eq!(by("(?!x)", false), None);
        assert_eq!(evaluate("RecordIsTombstone", "", true), Some(true));
        assert_eq!(evaluate("HasHeaderKey", "", false), None);
    }
}
