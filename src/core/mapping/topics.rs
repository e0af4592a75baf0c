//! The topics that a session knows, and the template or map that derives an event's topic from
//! its columns.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::core::mapping::record::{TopicMetadata, Unpublishable};
use crate::core::mapping::regex_router::RegexRouter;
use crate::core::mapping::template::Template;
use crate::core::mapping::value_map::{self, ValueMap};

/// The maximum number of cache entries for each table.
const CACHE_MAX: usize = 10_000;
const NAME_MAX: usize = 249;

/// The index of a topic in [`Topics`].
pub type TopicIndex = usize;

#[derive(Debug, Default)]
pub struct Topics {
    known: Vec<TopicMetadata>,
    indexes: HashMap<String, TopicIndex>,
}

impl Topics {
    /// Adds a topic and returns its index. For a known topic, this updates the size limits and
    /// keeps the partition count.
    pub fn add(&mut self, topic: TopicMetadata) -> TopicIndex {
        if let Some(&at) = self.indexes.get(&topic.name) {
            self.known[at].limits = topic.limits;
            return at;
        }
        self.indexes.insert(topic.name.clone(), self.known.len());
        self.known.push(topic);
        self.known.len() - 1
    }

    pub fn find(&self, name: &str) -> Option<TopicIndex> {
        self.indexes.get(name).copied()
    }

    pub fn get(&self, at: TopicIndex) -> &TopicMetadata {
        &self.known[at]
    }
}

/// Caches the topic that each combination of column values has resolved to.
#[derive(Default)]
pub(in crate::core) struct TopicCache {
    /// The values of the current event, as the topic pattern has joined them.
    text: Vec<u8>,
    /// The resolved topic for each joined text, by table. Many texts may resolve to one topic.
    seen: BTreeMap<u16, HashMap<Vec<u8>, TopicIndex>>,
}

impl TopicCache {
    /// Works like [`TopicPattern::topic`] for the pattern of `table`, but returns the topic's index, or
    /// else its name if it is not among `topics` yet.
    pub(in crate::core) fn resolve<'a>(
        &mut self,
        table: u16,
        pattern: &TopicPattern,
        values: impl Iterator<Item = Option<&'a [u8]>>,
        topics: &Topics,
    ) -> Result<Result<TopicIndex, String>, Unpublishable> {
        pattern.write(values, &mut self.text)?;
        let seen = self.seen.entry(table).or_default();
        if let Some(at) = seen.get(&self.text) {
            return Ok(Ok(*at));
        }
        if seen.len() >= CACHE_MAX {
            seen.clear();
        }
        let name = pattern.name(&self.text)?;
        Ok(topics
            .find(&name)
            .map(|at| *seen.entry(self.text.clone()).or_insert(at))
            .ok_or(name))
    }
}

/// A template for topic names with placeholders for columns, such as
/// `outbox.event.{aggregatetype}`, or a map from one column's values to topics.
#[derive(Debug, Clone)]
pub struct TopicPattern {
    template: Template,
    /// The topics for the values of the template's only column.
    map: Option<Arc<ValueMap>>,
    rewrite: Option<RegexRouter>,
    /// The only topics that events may go to.
    allowed: Option<Arc<BTreeSet<String>>>,
    /// The topics that no event may go to, because they have another purpose.
    reserved: Arc<BTreeSet<String>>,
    /// The topic name, if it is the same for all events.
    fixed: Option<String>,
}

impl TopicPattern {
    fn new(template: Template) -> Self {
        TopicPattern {
            fixed: template.columns.is_empty().then(|| template.source.clone()),
            template,
            map: None,
            rewrite: None,
            allowed: None,
            reserved: Arc::default(),
        }
    }

    /// Creates a pattern that always gives `topic`, without interpreting braces in it.
    pub fn constant(topic: &str) -> Self {
        Self::new(Template {
            source: topic.to_owned(),
            texts: vec![topic.to_owned()],
            columns: Vec::new(),
        })
    }

    /// Parses a template in which `{column}` stands for that column's value. The error describes
    /// the syntax problem.
    pub fn parse(text: &str) -> Result<Self, String> {
        Template::parse(text)
            .map(Self::new)
            .map_err(|what| format!("the topic template has {what}"))
    }

    /// Creates a pattern that gives the topic which `map` has for the value of `column`.
    pub fn mapped(column: &str, map: ValueMap) -> Self {
        let pattern = Self::new(Template {
            source: format!(
                "{} by {{{column}}}",
                Vec::from_iter(map.texts()).join(" or ")
            ),
            texts: vec![String::new(); 2],
            columns: vec![column.to_owned()],
        });
        let pattern = pattern.only(map.texts().into_iter().map(str::to_owned));
        TopicPattern {
            map: Some(Arc::new(map)),
            ..pattern
        }
    }

    /// Returns the column and the map, if a map chooses the topic.
    pub fn map(&self) -> Option<(&str, &ValueMap)> {
        Some((self.template.columns.first()?, self.map.as_deref()?))
    }

    /// Returns the fixed topic, or the topics of the map. A template with a column has none.
    pub fn named(&self) -> impl Iterator<Item = &str> {
        let mapped = self.map.iter().flat_map(|map| map.texts());
        mapped.chain(self.fixed())
    }

    /// Adds a rewrite like that of Kafka's `RegexRouter`. `replacement` may contain `$1`, `${name}`
    /// and `\$`. The error describes what is wrong with the expression or the replacement.
    pub fn rewritten(self, regex: &str, replacement: &str) -> Result<Self, String> {
        let rewrite = RegexRouter::new(regex, replacement)?;
        Ok(TopicPattern {
            fixed: self.fixed.map(|name| rewrite.rewrite(&name)),
            rewrite: Some(rewrite),
            ..self
        })
    }

    #[must_use]
    pub fn only(self, topics: impl IntoIterator<Item = String>) -> Self {
        TopicPattern {
            allowed: Some(Arc::new(topics.into_iter().collect())),
            ..self
        }
    }

    /// Makes an event unpublishable if its columns name one of these topics.
    pub fn reserve(&mut self, topics: Arc<BTreeSet<String>>) {
        self.reserved = topics;
    }

    /// Checks that the constant text can be part of a Kafka topic name. With a rewrite, only the
    /// replacement's text is checked, because it may remove any part of the template.
    pub fn check_constant_text(&self) -> Result<(), String> {
        let constant = match &self.rewrite {
            Some(rewrite) => rewrite.replacement(|_| ""),
            None => self.template.texts.concat(),
        };
        match constant.chars().find(|c| !is_legal_char(*c)) {
            Some(c) => Err(format!(
                "the name contains {c:?} (U+{:04X}), but a Kafka topic name may contain only a-z, A-Z, 0-9, '.', '_' and '-'",
                u32::from(c)
            )),
            None if constant.len() > NAME_MAX => Err(format!(
                "the name is longer than the {NAME_MAX} characters that Kafka allows in a topic name"
            )),
            None => Ok(()),
        }
    }

    /// Returns whether this pattern might route an event to `topic`.
    pub fn may_route_to(&self, topic: &str) -> bool {
        match (&self.fixed, &self.allowed) {
            (Some(fixed), _) => fixed == topic,
            (None, Some(allowed)) => allowed.contains(topic),
            (None, None) => {
                let texts = &self.template.texts;
                self.rewrite.is_some()
                    || topic
                        .strip_prefix(&texts[0])
                        .is_some_and(|rest| rest.ends_with(&texts[texts.len() - 1]))
            }
        }
    }

    /// Returns whether this pattern and `other` might route events to the same topic.
    pub fn may_overlap(&self, other: &TopicPattern) -> bool {
        for (one, another) in [(self, other), (other, self)] {
            if one.named().next().is_some() {
                return one.named().any(|topic| another.may_route_to(topic));
            }
        }
        (self.prefix().zip(other.prefix()))
            .is_none_or(|(a, b)| a.starts_with(b) || b.starts_with(a))
    }

    /// Returns the prefix that all of this pattern's topic names share, if it is known.
    pub fn prefix(&self) -> Option<&str> {
        let prefix = &self.template.texts[0];
        (self.rewrite.is_none() && !prefix.is_empty()).then_some(prefix)
    }

    /// Returns the columns that the template refers to, in order.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.template.columns.iter().map(String::as_str)
    }

    /// Returns a text that differs between patterns that give a row different topics.
    pub fn route(&self) -> String {
        if let Some((column, map)) = self.map() {
            return map_heading(column) + &map.stored_text();
        }
        match self.rewrite.as_ref().filter(|_| self.fixed.is_none()) {
            Some(rewrite) => format!("{self} {} {:?}", rewrite.first, rewrite.replacement),
            None => self.to_string(),
        }
    }

    /// Returns whether every row that had a topic under the [`TopicPattern::route`] `earlier` still has
    /// that topic. A map may have gained values that were unpublishable.
    pub fn keeps_route(&self, earlier: &str) -> bool {
        match self.map() {
            Some((column, map)) => (earlier.strip_prefix(&map_heading(column)))
                .is_some_and(|entries| map.extends(entries)),
            None => self.route() == earlier,
        }
    }

    /// Returns the topic name if it is the same for all events.
    pub fn fixed(&self) -> Option<&str> {
        self.fixed.as_deref()
    }

    /// Returns the configured list of allowed topics, which is empty if there is no restriction.
    pub fn allowed(&self) -> impl Iterator<Item = &str> {
        self.allowed
            .iter()
            .flat_map(|topics| topics.iter())
            .map(String::as_str)
    }

    /// Returns the topic for a row with these values in [`TopicPattern::columns`]. Fails if a value
    /// is NULL or not in the map, or if the name is invalid or not allowed.
    pub fn topic<'a>(
        &self,
        values: impl Iterator<Item = Option<&'a [u8]>>,
    ) -> Result<Cow<'_, str>, Unpublishable> {
        if let Some(fixed) = &self.fixed {
            return Ok(Cow::Borrowed(fixed));
        }
        let mut text = Vec::new();
        self.write(values, &mut text)?;
        self.name(&text).map(Cow::Owned)
    }

    /// Writes the template with the column `values` filled in, before any rewrite, or the map's topic.
    fn write<'a>(
        &self,
        mut values: impl Iterator<Item = Option<&'a [u8]>>,
        out: &mut Vec<u8>,
    ) -> Result<(), Unpublishable> {
        let no_topic = |column: &str| Unpublishable::NoTopic {
            column: column.to_owned(),
        };
        if let Some((column, map)) = self.map() {
            let value = values.next().flatten();
            let topic = map.get(value).ok_or_else(|| match value {
                Some(value) => value_map::unlisted("the topic", column, value),
                None => no_topic(column),
            })?;
            topic.as_bytes().clone_into(out);
            return Ok(());
        }
        let written = self
            .template
            .write(values, |text, out| out.extend(text.as_bytes()), out);
        written.map_err(no_topic)
    }

    /// Rewrites and validates the output of [`TopicPattern::write`], and returns the topic name.
    fn name(&self, text: &[u8]) -> Result<String, Unpublishable> {
        let illegal = |topic, why| Err(Unpublishable::Topic { topic, why });
        let topic = match (String::from_utf8_lossy(text), &self.rewrite) {
            (Cow::Owned(lossy), _) => return illegal(lossy, "is not valid UTF-8"),
            (text, Some(rewrite)) => rewrite.rewrite(&text),
            (text, None) => text.into_owned(),
        };
        match &self.allowed {
            _ if !is_legal(&topic) => illegal(topic, "is not a valid Kafka topic name"),
            _ if self.reserved.contains(&topic) => illegal(
                topic,
                "is reserved for witness records, dead letters or Kafka itself",
            ),
            Some(allowed) if !allowed.contains(&topic) => {
                illegal(topic, "is not one of the configured topics")
            }
            _ => Ok(topic),
        }
    }
}

impl std::fmt::Display for TopicPattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.fixed().unwrap_or(&self.template.source))
    }
}

/// Returns the first line of a map's route.
fn map_heading(column: &str) -> String {
    format!("map of {}\n", column.as_bytes().escape_ascii())
}

/// Returns whether `topic` is a valid Kafka topic name (`org.apache.kafka.common.internals.Topic`).
pub fn is_legal(topic: &str) -> bool {
    !matches!(topic, "" | "." | "..") && topic.len() <= NAME_MAX && topic.chars().all(is_legal_char)
}

fn is_legal_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(pattern: &TopicPattern, values: &[&str]) -> Result<String, Unpublishable> {
        pattern
            .topic(values.iter().map(|value| Some(value.as_bytes())))
            .map(Cow::into_owned)
    }

    #[test]
    fn a_topic_is_built_from_columns_with_their_case_kept() {
        let pattern = TopicPattern::parse("outbox.event.{aggregatetype}").unwrap();
        assert_eq!(topic(&pattern, &["Order"]).unwrap(), "outbox.event.Order");
        assert_eq!(pattern.columns().collect::<Vec<_>>(), ["aggregatetype"]);
        assert_eq!(pattern.fixed(), None);
        assert_eq!(
            TopicPattern::parse("orders").unwrap().fixed(),
            Some("orders")
        );
        assert!(pattern.may_route_to("outbox.event.x") && !pattern.may_route_to("outbox.even"));
        assert_eq!(
            topic(&TopicPattern::parse("{a}-{b}").unwrap(), &["x", "y"]).unwrap(),
            "x-y"
        );
        for wrong in ["a{", "a}", "{}", "{a"] {
            assert!(TopicPattern::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_whole_name_that_matches_is_rewritten_as_java_does() {
        let pattern = |regex, replacement| {
            TopicPattern::parse("{aggregatetype}")
                .unwrap()
                .rewritten(regex, replacement)
                .unwrap()
        };
        let loyalty = pattern(r"com\.example\.loyalty\.(.*)", "loyalty.$1");
        assert_eq!(
            topic(&loyalty, &["com.example.loyalty.Voucher"]).unwrap(),
            "loyalty.Voucher"
        );
        assert_eq!(topic(&loyalty, &["Tier"]).unwrap(), "Tier");
        let named = pattern("(?<routedByValue>.*)", "outbox.event.${routedByValue}");
        assert_eq!(topic(&named, &["user"]).unwrap(), "outbox.event.user");
        assert_eq!(
            topic(&pattern("(.)(.*)", r"$12\-$2"), &["abc"]).unwrap(),
            "a2-bc"
        );
        // The classes for letters, digits and whitespace match only ASCII.
        for (regex, replacement, text, expected) in [
            (
                r"(?<kind>.*?)(Event)?",
                "alt.${kind}",
                "OrderEvent",
                "alt.OrderEvent",
            ),
            ("(a|ab)", "$1.x", "ab", "a.xb"),
            ("b|a.*", "x", "ab", "x"),
        ] {
            assert_eq!(
                topic(&pattern(regex, replacement), &[text]).unwrap(),
                expected,
                "{regex}"
            );
        }
        for (regex, matching, other) in [
            (r"[\w-]+\.(.*)", "gr-2.a", "größe.a"),
            (r"\d+(.*)", "12a", "٣a"),
            (r"\s(.*)", "\ta", "\u{a0}a"),
            (r"\W(.*)", "ßa", "ba!"),
        ] {
            let pattern = pattern(regex, "$1");
            assert_eq!(topic(&pattern, &[matching]).unwrap(), "a", "{regex}");
            assert!(topic(&pattern, &[other]).is_err(), "{regex}");
        }
        assert_eq!(topic(&pattern(r"\\d(.*)", "$1"), &[r"\dab"]).unwrap(), "ab");
        assert!(
            TopicPattern::parse("{a}")
                .unwrap()
                .rewritten("(", "x")
                .is_err()
        );
        assert!(
            TopicPattern::parse("{a}")
                .unwrap()
                .rewritten("a", "$1")
                .is_err()
        );
    }

    #[test]
    fn an_invalid_or_disallowed_topic_makes_the_event_unpublishable() {
        let pattern = TopicPattern::parse("{t}").unwrap();
        for wrong in ["", "..", "a b", "é", &"x".repeat(250)] {
            assert!(
                matches!(topic(&pattern, &[wrong]), Err(Unpublishable::Topic { .. })),
                "{wrong}"
            );
        }
        let one = pattern.only(["orders".to_owned()]);
        assert_eq!(topic(&one, &["orders"]).unwrap(), "orders");
        let why = topic(&one, &["Orders"]).unwrap_err().to_string();
        assert_eq!(
            why,
            "destination topic \"Orders\" is not one of the configured topics"
        );
    }
}
