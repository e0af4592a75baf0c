//! The maps from a column's values, with which `[[outbox]]` chooses a topic or a value.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::config::validation::{check_identifier, check_topic_name, reject_if, within};
use crate::core::topics::TopicPattern;
use crate::core::value_map::ValueMap;
use crate::error::Result;

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = r#"expected a topic name, or { column = "type", map = { "order.paid" = "orders" } } with an optional default"#
)]
pub(super) enum TopicKeys {
    Template(String),
    Map(TopicMapKeys),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TopicMapKeys {
    column: String,
    map: BTreeMap<String, String>,
    default: Option<String>,
}

impl TopicMapKeys {
    pub(super) fn validate(&self) -> Result<TopicPattern> {
        check_identifier(&self.column, "topic.column")?;
        let map = within("topic", value_map(&self.map, &self.default))?;
        for topic in map.texts() {
            check_topic_name(topic, "topic")?;
        }
        Ok(TopicPattern::mapped(&self.column, map))
    }
}

pub(super) fn value_map(
    entries: &BTreeMap<String, String>,
    default: &Option<String>,
) -> Result<ValueMap> {
    reject_if(entries.is_empty(), "the map is empty")?;
    reject_if(
        entries.keys().any(|value| value.contains('\0')),
        "the map lists a value with a NUL character, which no column can have",
    )?;
    Ok(ValueMap {
        entries: entries.clone(),
        default: default.clone(),
    })
}

#[cfg(test)]
mod tests {
    use crate::config::TableConfig;
    use crate::config::tests::{BASE, error_of, with};
    use crate::core::outbox_event::ColumnName;

    fn file(lines: &str) -> String {
        format!("{BASE}[[outbox]]\ntable = 'o'\n{lines}")
    }

    fn table(lines: &str) -> TableConfig {
        with(&file(lines), &[]).unwrap().tables.remove(0)
    }

    #[test]
    fn the_configuration_names_each_topic_of_a_map() {
        let lines = "[outbox.topic]\ncolumn = 'type'\ndefault = 'rest'\nmap = { a = 'x', b = 'x', 'c.d' = 'y' }";
        assert_eq!(
            with(&file(lines), &[]).unwrap().topics(),
            ["rest", "x", "y"]
        );
        let topic = table(lines).outbox.topic;
        assert!(topic.may_route_to("y") && !topic.may_route_to("a"));
        assert!(topic.may_overlap(&table("topic = 're{type}'").topic));
        assert!(!table("topic = 'z{type}'").topic.may_overlap(&topic));
    }

    #[test]
    fn routes_keep_their_stored_text() {
        let route = |lines| table(lines).topic.route();
        assert_eq!(route("topic = 'a.{type}'"), "a.{type}");
        let mapped = route("topic = { column = 'type', map = { 'é' = 'x' }, default = 'y' }");
        assert_eq!(mapped, "map of type\n\"\\xc3\\xa9\" => x\ndefault => y");
        let keeps = |lines| table(lines).topic.keeps_route(&mapped);
        assert!(keeps(
            "topic = { column = 'type', map = { 'é' = 'x', b = 'y' }, default = 'y' }"
        ));
        assert!(!keeps(
            "topic = { column = 'kind', map = { 'é' = 'x' }, default = 'y' }"
        ));
        assert!(!keeps("topic = '{type}'"));
    }

    #[test]
    fn only_a_key_with_placeholders_is_a_template() {
        let parts = |lines| table(lines).key_parts();
        let names = |names: &[&str]| ColumnName(names.iter().map(|it| it.to_string()).collect());
        assert_eq!(
            parts("key = '{a}:{m}'\nmembers.m = { column = 'c', path = 'p' }"),
            [names(&["{a}:{m}", "a"]), names(&["m"])]
        );
        assert_eq!(parts("key = 'a{'"), [names(&["a{"])]);
        assert_eq!(parts("key = ['{a}', 'b']"), [names(&["{a}", "b"])]);
        assert_eq!(
            parts("key = '{a}'\nmembers.'{a}' = { column = 'c', path = 'p' }"),
            [names(&["{a}"])]
        );
    }

    #[test]
    fn invalid_maps_and_templates_are_rejected() {
        let topic = "topic = { column = 't', map = { a = 'x' } }";
        let too_many = format!("key = '{}'", "{a}".repeat(33));
        for (lines, says) in [
            ("topic = { column = 't', map = {} }", "the map is empty"),
            ("topic = { column = 't' }", "expected a topic name, or"),
            (
                "topic = { column = 't', map = { a.b = 'x' } }",
                "\"order.paid\"",
            ),
            (
                "topic = { column = 't', map = { a = '{b}' } }",
                "not a valid Kafka topic",
            ),
            (
                "topic = { column = 't', map = { a = 'x' }, default = '' }",
                "not a valid Kafka topic",
            ),
            (
                "topic = { column = 't', map = { a = '__consumer_offsets' } }",
                "is reserved",
            ),
            (
                &format!("{topic}\ntopics = ['y']"),
                "does not include the configured topic x",
            ),
            (
                &format!("{topic}\ntopic_regex = 'a'\ntopic_replacement = 'b'"),
                "cannot be combined",
            ),
            (
                &format!("{topic}\non_poison = 'dead_letter'\ndead_letter_topic = 'x'"),
                "already used",
            ),
            (
                "headers = [{ name = 'h', map = { a = 'x' } }]",
                "{ name, column, map }",
            ),
            (
                "headers = [{ name = 'h', column = 'c', default = 'x' }]",
                "default requires map",
            ),
            (
                "headers = [{ name = 'h', column = 'c', map = { a = 'x' }, base64 = true }]",
                "{ name, column, map }",
            ),
            (
                "key = '{m}:{b}'\nmembers.m = { column = 'c', path = 'p', type = 'base64' }",
                "cannot be used for the key",
            ),
            ("key = \"{a}\\u0000\"", "NUL"),
            (&too_many, "32 placeholders"),
        ] {
            let error = error_of(&file(lines), &[]);
            assert!(error.contains(says), "{lines}: {error}");
        }
    }
}
