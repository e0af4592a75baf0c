//! Translates the transforms other than the outbox event router, and evaluates the predicates that
//! select their records.

use regex::Regex;

use super::converters::{ConverterFormat, ConverterFormats};
use super::event_router;
use super::file::ConnectSettings;
use super::outbox::{HeaderSource, OutboxSection, SectionHeader};
use super::tracker::{SettingTracker, split_list, trimmed};
use crate::output::visible;

pub(crate) const ROUTER: &str = "io.debezium.transforms.outbox.EventRouter";
pub(crate) const DECODER: &str =
    "io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent";

/// The connector's transforms in order, each identified by the prefix of its settings.
pub(crate) struct TransformChain {
    before: Vec<String>,
    pub router: String,
    after: Vec<String>,
}

/// The outbox events that a transform's predicate selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PredicateMatch {
    All,
    None,
    /// The predicate selects only some events, or cannot be evaluated in advance.
    Some,
}

/// Splits the connector's transforms at the outbox event router. Fails if there is no router.
pub(crate) fn find(tracker: &mut SettingTracker) -> Result<TransformChain, String> {
    let names = tracker.remaining.remove("transforms").unwrap_or_default();
    let mut transforms: Vec<String> = split_list(&names)
        .map(|name| format!("transforms.{name}."))
        .collect();
    let is_router = |prefix: &String| tracker.is(&format!("{prefix}type"), ROUTER);
    let at = transforms.iter().position(is_router).ok_or_else(|| {
        format!("the connector has no {ROUTER} transform, so it publishes row changes and not outbox events")
    })?;
    let after = transforms.split_off(at + 1);
    let router = transforms.pop().unwrap_or_default();
    tracker.remaining.remove(&format!("{router}type"));
    Ok(TransformChain {
        before: transforms,
        router,
        after,
    })
}

/// Translates the other transforms, and reports whether the router receives all events. `sources`
/// are the topics to which Debezium would publish the tables' change events.
pub(crate) fn read(
    tracker: &mut SettingTracker,
    chain: &TransformChain,
    sources: &[String],
    forms: ConverterFormats,
    outbox: &mut OutboxSection,
) {
    let predicates = tracker.take("predicates");
    let gets = |tracker: &mut SettingTracker, prefix: &str, topics: Option<&[String]>| {
        consume_predicate(tracker, &predicates, prefix, topics)
    };
    let name = format!("{}predicate", chain.router);
    let is_there = tracker.remaining.contains_key(&name);
    match gets(tracker, &chain.router, Some(sources)) {
        PredicateMatch::All if is_there => tracker.note(&name, "not needed: it selects all outbox events"),
        PredicateMatch::All => {}
        _ => tracker.differs(
            &name,
            "some outbox rows might bypass the event router and go to Debezium's change topics; outbox-tailer publishes all of them as events",
        ),
    }
    for prefix in &chain.before {
        let gets = gets(tracker, prefix, Some(sources));
        transform(tracker, prefix, gets, true, forms, outbox);
    }
    for prefix in &chain.after {
        let fixed = (!outbox.topic.contains('{')).then(|| vec![outbox.topic.clone()]);
        let gets = gets(tracker, prefix, fixed.as_deref());
        transform(tracker, prefix, gets, false, forms, outbox);
    }
}

/// Returns whether transform `name` applies to the change events for `topic`, or `None` if that
/// cannot be determined.
pub(crate) fn applies_to_topic(
    settings: &ConnectSettings,
    name: &str,
    topic: &str,
) -> Option<bool> {
    let mut tracker = SettingTracker::new(settings.clone());
    let predicates = tracker.take("predicates");
    match consume_predicate(
        &mut tracker,
        &predicates,
        &format!("transforms.{name}."),
        Some(&[topic.to_owned()]),
    ) {
        PredicateMatch::All => Some(true),
        PredicateMatch::None => Some(false),
        PredicateMatch::Some => None,
    }
}

fn consume_predicate(
    tracker: &mut SettingTracker,
    predicates: &ConnectSettings,
    prefix: &str,
    topics: Option<&[String]>,
) -> PredicateMatch {
    let of = |option: &str| predicates.get(option).map(|value| value.trim());
    let predicate = tracker.remaining.remove(&format!("{prefix}predicate"));
    let negated = tracker
        .remaining
        .remove(&format!("{prefix}negate"))
        .is_some_and(|value| value.trim() == "true");
    let Some(predicate) = predicate else {
        return PredicateMatch::All;
    };
    let predicate = predicate.trim();
    let kind = of(&format!(".{predicate}.type")).unwrap_or_default();
    evaluate_predicate(kind, of(&format!(".{predicate}.pattern")), topics, negated)
}

fn evaluate_predicate(
    kind: &str,
    pattern: Option<&str>,
    topics: Option<&[String]>,
    negated: bool,
) -> PredicateMatch {
    let picks = match kind.rsplit('.').next().unwrap_or_default() {
        // The router drops deletes and the tombstones that follow them.
        "RecordIsTombstone" if topics.is_some() => Some(false),
        "TopicNameMatches" => {
            let whole = pattern.and_then(|pattern| Regex::new(&format!("^(?:{pattern})$")).ok());
            whole.zip(topics).and_then(|(whole, topics)| {
                let matching = topics.iter().filter(|topic| whole.is_match(topic)).count();
                (matching == 0 || matching == topics.len()).then_some(matching > 0)
            })
        }
        _ => None,
    };
    match picks {
        Some(picks) if picks != negated => PredicateMatch::All,
        Some(_) => PredicateMatch::None,
        None => PredicateMatch::Some,
    }
}

fn transform(
    tracker: &mut SettingTracker,
    prefix: &str,
    gets: PredicateMatch,
    before: bool,
    forms: ConverterFormats,
    outbox: &mut OutboxSection,
) {
    let settings = tracker.take(prefix);
    let of = |name: &str| settings.get(name).map(String::as_str).unwrap_or_default();
    let setting = prefix.trim_end_matches('.');
    let class = of("type").trim();
    let kind = class
        .rsplit('.')
        .next()
        .unwrap_or_default()
        .trim_end_matches("$Value")
        .to_owned();
    match (kind.as_str(), gets) {
        // It does not change rows, and is reported together with the prefixes.
        _ if class == DECODER => {}
        (_, PredicateMatch::None) => tracker.note(
            setting,
            "not needed: its predicate selects no outbox events",
        ),
        ("InsertHeader", PredicateMatch::All)
            if !settings.contains_key("header") || !settings.contains_key("value.literal") =>
        {
            tracker.differs(setting, "InsertHeader requires the settings header and value.literal, so this transform is left out of outbox.headers");
        }
        ("InsertHeader", PredicateMatch::All) => {
            // Connect trims every setting (`ConfigDef.parseType`).
            let name = of("header").trim().to_owned();
            let literal = of("value.literal").trim();
            tracker.note(setting, "becomes outbox.headers");
            let value = constant(literal, forms.header).unwrap_or_else(|| {
                tracker.differs(
                    setting,
                    &format!(
                        "Kafka Connect might format the literal {} differently from outbox-tailer",
                        visible(literal)
                    ),
                );
                literal.to_owned()
            });
            event_router::header(
                tracker,
                setting,
                SectionHeader {
                    name,
                    from: HeaderSource::Constant(value),
                },
                outbox,
            );
            if before {
                tracker.differs(setting, "Debezium writes this header before the id header, but outbox-tailer writes it after");
            }
        }
        ("DropHeaders", PredicateMatch::All) if before => tracker.note(
            setting,
            "not needed: records have no headers before the event router",
        ),
        ("DropHeaders", PredicateMatch::All) => {
            let dropped: Vec<&str> = split_list(of("headers")).collect();
            outbox
                .headers
                .retain(|header| !dropped.contains(&header.name.as_str()));
            if dropped.contains(&"id") {
                tracker.differs(setting, "outbox-tailer keeps the id header, because `outbox-tailer recover` identifies events by it");
            } else {
                tracker.note(
                    setting,
                    "the dropped headers are left out of outbox.headers",
                );
            }
        }
        ("RegexRouter", PredicateMatch::All) if !before && outbox.rewrite.is_none() => {
            tracker.note(setting, "becomes outbox.topic_regex");
            let regex = trimmed(of("regex")).to_owned();
            let replacement = trimmed(of("replacement")).to_owned();
            event_router::rewrite(tracker, setting, regex, replacement, outbox);
        }
        ("RegexRouter" | "TimestampRouter" | "ByLogicalTableRouter", _) if before => {
            tracker.note(
                setting,
                "not needed: the outbox event router chooses the topic",
            );
        }
        // This transform unwraps change events and leaves outbox events unchanged.
        ("ExtractNewRecordState", _) if !before => {
            tracker.note(setting, "not needed: it does not change events")
        }
        ("SetSchemaMetadata" | "SetSchemaMetadata$Key", _) if !has_schema(class, forms) => {
            tracker.note(setting, "not needed: the records have no schemas")
        }
        _ if class.is_empty() => tracker.differs(
            setting,
            "this transform has no type setting, so its effect is unknown",
        ),
        _ => tracker.differs(
            setting,
            &format!("transform {} is not supported", visible(class)),
        ),
    }
}

/// Returns whether the part of the record that the transform applies to (key or value) has a
/// schema.
fn has_schema(class: &str, forms: ConverterFormats) -> bool {
    let format = if class.ends_with("$Key") {
        forms.key
    } else {
        forms.value
    };
    matches!(
        format,
        ConverterFormat::Json { schema: true } | ConverterFormat::Avro
    )
}

/// Returns the header value that Connect writes for a literal, which it parses
/// (`Values.parseString`) and formats again. Returns `None` if the result cannot be predicted.
fn constant(literal: &str, format: ConverterFormat) -> Option<String> {
    // Connect parses this as a date, and only `SimpleHeaderConverter` formats a date the same way.
    let is_date = literal.len() == 10
        && literal.char_indices().all(|(at, c)| {
            if matches!(at, 4 | 7) {
                c == '-'
            } else {
                c.is_ascii_digit()
            }
        });
    if (is_date && format != ConverterFormat::Header) || format == ConverterFormat::Integer {
        return None;
    }
    let is_number = literal.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-'));
    let (kind, printed) = match literal {
        "true" | "false" => ("boolean", literal.to_owned()),
        "null" => return None,
        _ if literal.starts_with(['[', '{']) => return None,
        _ if is_number && literal.contains([':', ',', '{', '[']) => return None,
        _ if is_number => match number(literal) {
            Some(Some(number)) => number,
            Some(None) => return None,
            None => ("string", literal.to_owned()),
        },
        _ => ("string", literal.to_owned()),
    };
    let ConverterFormat::Json { schema } = format else {
        return Some(printed);
    };
    let json = if kind == "string" {
        serde_json::Value::from(printed).to_string()
    } else {
        printed
    };
    Some(if schema {
        format!("{{\"schema\":{{\"type\":\"{kind}\",\"optional\":false}},\"payload\":{json}}}")
    } else {
        json
    })
}

/// Parses a number as `java.math.BigDecimal` does, and returns the smallest Connect type that holds
/// it and its formatted text. Returns `None` if `text` is not a number, and `Some(None)` if Java
/// might format it differently.
fn number(text: &str) -> Option<Option<(&'static str, String)>> {
    text.parse::<f64>()
        .ok()
        .filter(|number| number.is_finite() && !text.ends_with('.'))?;
    let plain = text.trim_start_matches('+');
    let (whole, fraction) = plain.split_once('.').unwrap_or((plain, ""));
    if plain.contains(['e', 'E']) {
        return Some(None);
    }
    if fraction.bytes().all(|b| b == b'0') {
        let Ok(whole) = whole.parse::<i64>() else {
            return Some(None);
        };
        let kind = match whole {
            -128..=127 => "int8",
            -32768..=32767 => "int16",
            -2_147_483_648..=2_147_483_647 => "int32",
            _ => "int64",
        };
        return Some(Some((kind, whole.to_string())));
    }
    let float = plain.parse::<f32>().ok()?;
    // Outside this range Java uses an exponent (`Float.toString`).
    Some(
        (1e-3..1e7)
            .contains(&float.abs())
            .then(|| ("float", format!("{float:?}"))),
    )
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
                constant(literal, ConverterFormat::Header).as_deref(),
                Some(printed),
                "{literal}"
            );
        }
        for unknown in ["null", "[1,2]", "{}", "10:30", "1e3", "2024-01-01"] {
            assert_eq!(constant(unknown, ConverterFormat::Text), None, "{unknown}");
        }
        assert_eq!(
            constant("a", ConverterFormat::Json { schema: false }).as_deref(),
            Some("\"a\"")
        );
        let schema = constant("300", ConverterFormat::Json { schema: true });
        assert_eq!(
            schema.as_deref(),
            Some(r#"{"schema":{"type":"int16","optional":false},"payload":300}"#)
        );
    }

    #[test]
    fn a_predicate_selects_all_some_or_no_events() {
        let topics = [
            "grid.public.outbox".to_owned(),
            "grid.public.returns".to_owned(),
        ];
        let by = |pattern, negated| {
            evaluate_predicate(
                "org.apache.kafka.connect.transforms.predicates.TopicNameMatches",
                Some(pattern),
                Some(&topics),
                negated,
            )
        };
        assert_eq!(by(r"grid\.public\..*", false), PredicateMatch::All);
        assert_eq!(by(r"grid\.public\..*", true), PredicateMatch::None);
        assert_eq!(by("__debezium-heartbeat.*", true), PredicateMatch::All);
        assert_eq!(by("grid.public.outbox", false), PredicateMatch::Some);
        assert_eq!(by("(?!x)", false), PredicateMatch::Some);
        assert_eq!(
            evaluate_predicate("a.RecordIsTombstone", None, Some(&topics), true),
            PredicateMatch::All
        );
        assert_eq!(
            evaluate_predicate("a.HasHeaderKey", None, Some(&topics), false),
            PredicateMatch::Some
        );
    }
}
