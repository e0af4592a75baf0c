//! The topics that a session knows, and the template that derives an event's topic from its
//! columns.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use regex::Regex;

use crate::core::router::{TopicMetadata, Unpublishable};

/// The index of a topic in [`Topics`].
pub type TopicIndex = usize;

#[derive(Debug, Default)]
pub struct Topics {
    known: Vec<TopicMetadata>,
    indexes: HashMap<String, TopicIndex>,
}

/// Caches the topic that each combination of column values has resolved to.
#[derive(Default)]
pub(super) struct TopicCache {
    /// The values of the current event, as the topic pattern has joined them.
    pub text: Vec<u8>,
    /// The resolved topic for each joined text, by table. Many texts may resolve to one topic.
    seen: Vec<HashMap<Box<[u8]>, TopicIndex>>,
}

/// The maximum number of cache entries for each table.
const CACHE_MAX: usize = 10_000;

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

impl TopicCache {
    pub(super) fn get(&self, table: u16) -> Option<TopicIndex> {
        self.seen.get(usize::from(table))?.get(&*self.text).copied()
    }

    pub(super) fn insert(&mut self, table: u16, at: TopicIndex) {
        let table = usize::from(table);
        if self.seen.len() <= table {
            self.seen.resize_with(table + 1, HashMap::new);
        }
        let seen = &mut self.seen[table];
        if seen.len() >= CACHE_MAX {
            seen.clear();
        }
        seen.insert(self.text.as_slice().into(), at);
    }
}

/// A template for topic names with placeholders for columns, such as
/// `outbox.event.{aggregatetype}`.
#[derive(Debug, Clone)]
pub struct TopicPattern {
    parts: Vec<TemplatePart>,
    rewrite: Option<Rewrite>,
    /// The only topics that events may go to.
    allowed: Option<Arc<BTreeSet<String>>>,
    /// The topic name, if it is the same for all events.
    fixed: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum TemplatePart {
    Text(String),
    Column(String),
}

/// A topic name rewrite that works like Kafka's `RegexRouter`. If the expression matches the whole
/// name, its first match is replaced (`Matcher.replaceFirst`), which need not cover the whole name.
#[derive(Debug, Clone)]
struct Rewrite {
    whole: Regex,
    first: Regex,
    replacement: Vec<ReplacementPart>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ReplacementPart {
    Text(String),
    Group(usize),
}

impl TopicPattern {
    /// Creates a pattern that always gives `topic`, without interpreting braces in it.
    pub fn constant(topic: &str) -> Self {
        let text = topic.to_owned();
        let fixed = Some(topic.to_owned());
        TopicPattern {
            parts: vec![TemplatePart::Text(text)],
            rewrite: None,
            allowed: None,
            fixed,
        }
    }

    /// Parses a template in which `{column}` stands for that column's value. The error describes
    /// the syntax problem.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('{') {
            let (column, after) = after
                .split_once('}')
                .ok_or("the topic template has a { without a closing }")?;
            if column.is_empty() {
                return Err("the topic template has a {} without a column name".to_owned());
            }
            if !before.is_empty() {
                parts.push(TemplatePart::Text(before.to_owned()));
            }
            parts.push(TemplatePart::Column(column.to_owned()));
            rest = after;
        }
        if rest.contains('}') {
            return Err("the topic template has a } without an opening {".to_owned());
        }
        if !rest.is_empty() || parts.is_empty() {
            parts.push(TemplatePart::Text(rest.to_owned()));
        }
        let fixed = match &parts[..] {
            [TemplatePart::Text(text)] => Some(text.clone()),
            _ => None,
        };
        Ok(TopicPattern {
            parts,
            rewrite: None,
            allowed: None,
            fixed,
        })
    }

    /// Adds a rewrite like that of Kafka's `RegexRouter`. `replacement` may contain `$1`, `${name}`
    /// and `\$`. The error describes what is wrong with the expression or the replacement.
    pub fn rewritten(self, regex: &str, replacement: &str) -> Result<Self, String> {
        let regex = ascii(regex);
        let [whole, first] = [format!("^(?:{regex})$"), regex].map(|regex| Regex::new(&regex));
        let whole = whole.map_err(|e| last_line(&e.to_string()))?;
        let first = first.map_err(|e| last_line(&e.to_string()))?;
        let replacement = pieces(replacement, &first)?;
        let mut pattern = TopicPattern {
            rewrite: Some(Rewrite {
                whole,
                first,
                replacement,
            }),
            ..self
        };
        pattern.fixed = pattern
            .fixed
            .map(|text| rewritten(pattern.rewrite.as_ref(), &text));
        Ok(pattern)
    }

    #[must_use]
    pub fn only(self, topics: impl IntoIterator<Item = String>) -> Self {
        TopicPattern {
            allowed: Some(Arc::new(topics.into_iter().collect())),
            ..self
        }
    }

    /// Checks that the constant text can be part of a Kafka topic name. With a rewrite, only the
    /// replacement's text is checked, because it may remove any part of the template.
    #[doc(hidden)]
    pub fn check_constant_text(&self) -> Result<(), String> {
        let constant: String = match &self.rewrite {
            Some(rewrite) => (rewrite.replacement.iter())
                .filter_map(|piece| {
                    if let ReplacementPart::Text(text) = piece {
                        Some(&**text)
                    } else {
                        None
                    }
                })
                .collect(),
            None => (self.parts.iter())
                .filter_map(|part| {
                    if let TemplatePart::Text(text) = part {
                        Some(&**text)
                    } else {
                        None
                    }
                })
                .collect(),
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
            (None, None) => self.rewrite.is_some() || self.has_prefix_and_suffix(topic),
        }
    }

    /// Returns whether this pattern and `other` might route events to the same topic.
    pub fn may_overlap(&self, other: &TopicPattern) -> bool {
        match (self.fixed(), other.fixed()) {
            (Some(topic), _) => other.may_route_to(topic),
            (None, Some(topic)) => self.may_route_to(topic),
            (None, None) => (self.prefix().zip(other.prefix()))
                .is_none_or(|(a, b)| a.starts_with(b) || b.starts_with(a)),
        }
    }

    /// Returns whether `topic` has the template's constant prefix and suffix.
    fn has_prefix_and_suffix(&self, topic: &str) -> bool {
        let text = |part: Option<&TemplatePart>| match part {
            Some(TemplatePart::Text(text)) => text.clone(),
            _ => String::new(),
        };
        let first = text(self.parts.first());
        let last = text(self.parts.last());
        topic.len() >= first.len() + last.len()
            && topic.starts_with(&first)
            && topic.ends_with(&last)
    }

    /// Returns the prefix that all of this pattern's topic names share, if it is known.
    pub fn prefix(&self) -> Option<&str> {
        match self.parts.first() {
            Some(TemplatePart::Text(text)) if self.rewrite.is_none() => Some(text),
            _ => None,
        }
    }

    /// Returns the columns that the template refers to, in order.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            TemplatePart::Column(name) => Some(name.as_str()),
            TemplatePart::Text(_) => None,
        })
    }

    /// Returns a text that differs between patterns that give a row different topics.
    #[doc(hidden)]
    pub fn route(&self) -> String {
        match self.rewrite.as_ref().filter(|_| self.fixed.is_none()) {
            Some(rewrite) => format!("{self} {} {:?}", rewrite.first, rewrite.replacement),
            None => self.to_string(),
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
    /// is NULL, or if the name is invalid or not allowed.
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

    /// Writes the template with the column `values` filled in, before any rewrite.
    pub(super) fn write<'a>(
        &self,
        mut values: impl Iterator<Item = Option<&'a [u8]>>,
        out: &mut Vec<u8>,
    ) -> Result<(), Unpublishable> {
        for part in &self.parts {
            match part {
                TemplatePart::Text(text) => out.extend_from_slice(text.as_bytes()),
                TemplatePart::Column(column) => match values.next().flatten() {
                    Some(value) => out.extend_from_slice(value),
                    None => {
                        return Err(Unpublishable::NoTopic {
                            column: column.clone(),
                        });
                    }
                },
            }
        }
        Ok(())
    }

    /// Rewrites and validates the output of [`TopicPattern::write`], and returns the topic name.
    pub(super) fn name(&self, text: &[u8]) -> Result<String, Unpublishable> {
        let illegal = |topic: &str, why| Unpublishable::Topic {
            topic: topic.to_owned(),
            why,
        };
        let Ok(text) = std::str::from_utf8(text) else {
            return Err(illegal(
                &String::from_utf8_lossy(text),
                "is not valid UTF-8",
            ));
        };
        let topic = rewritten(self.rewrite.as_ref(), text);
        if !is_legal(&topic) {
            return Err(illegal(&topic, "is not a valid Kafka topic name"));
        }
        match &self.allowed {
            Some(allowed) if !allowed.contains(&topic) => {
                Err(illegal(&topic, "is not one of the configured topics"))
            }
            _ => Ok(topic),
        }
    }
}

fn rewritten(rewrite: Option<&Rewrite>, text: &str) -> String {
    let matching = rewrite.filter(|rewrite| rewrite.whole.is_match(text));
    let found = matching.and_then(|rewrite| Some((rewrite, rewrite.first.captures(text)?)));
    let Some((Rewrite { replacement, .. }, found)) = found else {
        return text.to_owned();
    };
    let (begin, end) = found
        .get(0)
        .map_or((0, text.len()), |all| (all.start(), all.end()));
    let mut topic = text[..begin].to_owned();
    for piece in replacement {
        topic.push_str(match piece {
            ReplacementPart::Text(text) => text,
            ReplacementPart::Group(group) => found.get(*group).map_or("", |group| group.as_str()),
        });
    }
    topic + &text[end..]
}

/// Returns whether `topic` is a valid Kafka topic name (`org.apache.kafka.common.internals.Topic`).
pub fn is_legal(topic: &str) -> bool {
    !topic.is_empty()
        && topic.len() <= NAME_MAX
        && topic != "."
        && topic != ".."
        && topic.chars().all(is_legal_char)
}

const NAME_MAX: usize = 249;

fn is_legal_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')
}

/// Restricts `\w`, `\d`, `\s` and `\b` in a regular expression to ASCII, which is their meaning in
/// Java.
fn ascii(regex: &str) -> String {
    let mut out = String::with_capacity(regex.len());
    let mut rest = regex;
    while let Some(at) = rest.find('\\') {
        let end = rest[at + 1..]
            .chars()
            .next()
            .map_or(rest.len(), |escaped| at + 1 + escaped.len_utf8());
        out.push_str(&rest[..at]);
        out.push_str(match &rest[at..end] {
            r"\w" => "[0-9A-Za-z_]",
            r"\W" => "[^0-9A-Za-z_]",
            r"\d" => "[0-9]",
            r"\D" => "[^0-9]",
            r"\s" => r"[\x20\t-\r]",
            r"\S" => r"[^\x20\t-\r]",
            r"\b" => r"(?-u:\b)",
            other => other,
        });
        rest = &rest[end..];
    }
    out + rest
}

fn last_line(text: &str) -> String {
    text.lines()
        .last()
        .unwrap_or_default()
        .trim_start_matches("error: ")
        .to_owned()
}

impl std::fmt::Display for TopicPattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.fixed {
            Some(topic) => f.write_str(topic),
            None => self.parts.iter().try_for_each(|part| match part {
                TemplatePart::Text(text) => f.write_str(text),
                TemplatePart::Column(column) => write!(f, "{{{column}}}"),
            }),
        }
    }
}

/// Parses a replacement as `java.util.regex.Matcher` does: a further digit extends a group number
/// only if that group exists.
fn pieces(text: &str, regex: &Regex) -> Result<Vec<ReplacementPart>, String> {
    let names: Vec<Option<&str>> = regex.capture_names().collect();
    let mut pieces = vec![ReplacementPart::Text(String::new())];
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let group = match (c, chars.peek()) {
            ('\\', _) => {
                let escaped = chars
                    .next()
                    .ok_or("the replacement ends with a backslash")?;
                literal(&mut pieces, escaped);
                continue;
            }
            ('$', Some('{')) => {
                chars.next();
                let name: String = chars.by_ref().take_while(|c| *c != '}').collect();
                let at = names.iter().position(|known| *known == Some(name.as_str()));
                at.ok_or_else(|| format!("the regular expression has no group {name:?}"))?
            }
            ('$', Some(digit)) if digit.is_ascii_digit() => {
                let mut group = 0;
                while let Some(digit) = chars.peek().and_then(|c| c.to_digit(10)) {
                    let longer = group * 10 + digit as usize;
                    if group > 0 && longer >= names.len() {
                        break;
                    }
                    group = longer;
                    chars.next();
                }
                if group >= names.len() {
                    return Err(format!("the regular expression has no group {group}"));
                }
                group
            }
            ('$', _) => {
                return Err("a $ in the replacement is not followed by a group number or name (write \\$ for a literal dollar sign)".to_owned());
            }
            _ => {
                literal(&mut pieces, c);
                continue;
            }
        };
        pieces.push(ReplacementPart::Group(group));
    }
    Ok(pieces)
}

fn literal(pieces: &mut Vec<ReplacementPart>, c: char) {
    match pieces.last_mut() {
        Some(ReplacementPart::Text(text)) => text.push(c),
        _ => pieces.push(ReplacementPart::Text(c.into())),
    }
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
