//! Translates Kafka Connect's settings for creating missing topics (`topic.creation.*`) to
//! `kafka.new_topics`.
//!
//! Connect can configure groups of topics differently, but the worker creates all topics with the
//! same settings.

use std::fmt::Write as _;

use regex::Regex;

use super::outbox::toml_string;
use super::tracker::{SettingTracker, split_list};

pub(crate) const PREFIX: &str = "topic.creation.";
const DEFAULT: &str = "topic.creation.default.";
const COMMENTED_OUT: &str = "\n# Uncomment to create missing topics with the brokers' defaults, like auto.create.topics.enable\n# [kafka.new_topics]\n";

/// Returns the `[kafka.new_topics]` section of the generated file. `topics` are the outbox topic
/// patterns, with columns in braces.
pub(crate) fn read(tracker: &mut SettingTracker, topics: &[&str]) -> String {
    let group = group(tracker, topics);
    let mut section = String::from("\n[kafka.new_topics]\n");
    if !tracker
        .remaining
        .keys()
        .any(|name| name.starts_with(DEFAULT))
    {
        // Without these settings Connect creates no topics, but its producer lets the brokers
        // auto-create them. The worker's producer never does.
        tracker.note(
            "topic.creation.*",
            "not set. If the brokers create your topics (auto.create.topics.enable), add [kafka.new_topics] to the configuration; without it, publishing waits at the first event whose topic does not exist",
        );
        section = COMMENTED_OUT.to_owned();
    }
    for (theirs, ours) in [
        ("partitions", "partitions"),
        ("replication.factor", "replication_factor"),
    ] {
        let own = format!("{group}{theirs}");
        let name = if tracker.remaining.contains_key(&own) {
            own
        } else {
            format!("{DEFAULT}{theirs}")
        };
        let Some(value) = tracker.becomes(&name, &format!("kafka.new_topics.{ours}")) else {
            continue;
        };
        match value.trim().parse::<i32>() {
            Ok(-1) => {} // -1 means the brokers' default, which the worker also uses
            Ok(count) => drop(writeln!(section, "{ours} = {count}")),
            Err(_) => {
                tracker.lines.push(format!("  {name} is a placeholder, not a number; write its actual value into the generated configuration"))
            }
        }
    }
    let mut settings = tracker.take(&group);
    settings.retain(|name, _| {
        !["include", "exclude", "partitions", "replication.factor"].contains(&&**name)
    });
    if !settings.is_empty() {
        let settings: Vec<String> = settings
            .iter()
            .map(|(name, value)| format!("{} = {}", toml_string(name), toml_string(value)))
            .collect();
        tracker
            .lines
            .push(format!("  {group}*: becomes kafka.new_topics.settings"));
        let _ = writeln!(section, "settings = {{ {} }}", settings.join(", "));
    }
    tracker.take(PREFIX);
    section
}

/// Returns the settings prefix of the group that applies to all outbox topics. Connect uses the
/// first group that matches a topic.
fn group(tracker: &mut SettingTracker, topics: &[&str]) -> String {
    let groups = tracker
        .remaining
        .remove(&format!("{PREFIX}groups"))
        .unwrap_or_default();
    let mut chosen = None;
    for group in split_list(&groups).filter(|group| *group != "default") {
        let before = format!("{PREFIX}{group}.");
        let list = |name: &str| tracker.get(&format!("{before}{name}")).unwrap_or_default();
        let means = if chosen.is_some() {
            Some(false)
        } else {
            group_matches(list("include"), list("exclude"), topics)
        };
        if means == Some(true) {
            chosen = Some(before);
            continue;
        }
        tracker.take(&before);
        let name = format!("{before}*");
        if means == Some(false) {
            tracker.note(&name, "not needed: this group applies to no outbox topic");
        } else {
            tracker.differs(
                &name,
                "this group might match only some outbox topics, but outbox-tailer creates all topics with the same settings; create the group's topics manually",
            );
        }
    }
    chosen.unwrap_or_else(|| DEFAULT.to_owned())
}

/// Returns whether a group matches all topics (`true`) or none (`false`). Returns `None` if it
/// matches only some, or if that cannot be determined.
fn group_matches(include: &str, exclude: &str, topics: &[&str]) -> Option<bool> {
    let one = |topic: &&str| match (matches(include, topic), matches(exclude, topic)) {
        (Some(false), _) | (_, Some(true)) => Some(false),
        (Some(true), Some(false)) => Some(true),
        _ => None,
    };
    let first = one(topics.first()?);
    first.filter(|_| topics.iter().all(|topic| one(topic) == first))
}

/// Returns whether a list of patterns matches the topic for any column values, or `None` if that
/// depends on the values.
fn matches(list: &str, topic: &str) -> Option<bool> {
    /// A stand-in for column values that only a wildcard is likely to match.
    const ANYTHING: &str = "Zq7";
    let whole = Regex::new(&format!(
        "^(?:{})$",
        split_list(list).collect::<Vec<_>>().join("|")
    ))
    .ok()?;
    let Some((before, _)) = topic.split_once('{') else {
        return Some(whole.is_match(topic));
    };
    let mut filled = String::new();
    for part in topic.split('}') {
        let (text, column) = part
            .split_once('{')
            .map_or((part, ""), |(text, _)| (text, ANYTHING));
        filled.extend([text, column]);
    }
    let may_begin = |pattern: &str| {
        let literal = literal_prefix(pattern);
        before.starts_with(&literal) || literal.starts_with(before)
    };
    match whole.is_match(&filled) {
        true => Some(true),
        false if !split_list(list).any(may_begin) => Some(false),
        false => None,
    }
}

/// Returns the literal prefix that every match of `pattern` starts with.
fn literal_prefix(pattern: &str) -> String {
    if pattern.contains('|') {
        return String::new();
    }
    let mut literal = String::new();
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(escaped) if !escaped.is_alphanumeric() => literal.push(escaped),
                _ => return literal,
            },
            '*' | '?' | '{' => {
                literal.pop(); // the quantifier makes the last character optional
                return literal;
            }
            '.' | '[' | '(' | '+' | '^' | '$' => return literal,
            _ => literal.push(c),
        }
    }
    literal
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPICS: &[&str] = &["outbox.event.{aggregatetype}"];

    /// Returns the generated section and the settings that are reported as differences.
    fn read(settings: &str, topics: &[&str]) -> (String, Vec<String>) {
        let settings = settings
            .split_whitespace()
            .map(|line| line.split_once('=').unwrap());
        let settings = settings.map(|(name, value)| (format!("{PREFIX}{name}"), value.to_owned()));
        let mut tracker = SettingTracker::new(settings.collect());
        let section = super::read(&mut tracker, topics);
        assert!(tracker.remaining.is_empty(), "{:?}", tracker.remaining);
        (section.trim_start().replace('\n', ";"), tracker.differences)
    }

    #[test]
    fn topics_are_created_with_the_settings_of_their_group() {
        let of = |settings: &str| read(settings, TOPICS);
        let default =
            "default.partitions=12 default.replication.factor=-1 default.cleanup.policy=compact";
        let as_default =
            "[kafka.new_topics];partitions = 12;settings = { \"cleanup.policy\" = \"compact\" };"
                .to_owned();
        assert_eq!(of(default), (as_default.clone(), vec![]));
        assert_eq!(
            of("default.partitions=-1 default.replication.factor=-1").0,
            "[kafka.new_topics];"
        );
        assert!(of("").0.ends_with(";# [kafka.new_topics];") && of("").1.is_empty());
        let group = |include: &str| {
            of(&format!(
                "{default} groups=g g.include={include} g.retention.ms=9 g.replication.factor=3"
            ))
        };
        let as_group = "[kafka.new_topics];partitions = 12;replication_factor = 3;settings = { \"retention.ms\" = \"9\" };";
        assert_eq!(group(r"outbox\.event\..*"), (as_group.to_owned(), vec![]));
        assert_eq!(
            group("__debezium-heartbeat.*"),
            (as_default.clone(), vec![])
        );
        assert_eq!(
            group(r"outbox\.event\.(Order|User)"),
            (as_default, vec!["topic.creation.g.*".to_owned()])
        );
    }

    #[test]
    fn a_group_applies_only_if_it_matches_all_outbox_topics() {
        let group = "default.partitions=1 groups=g g.include=a.* g.partitions=2";
        assert!(read(group, &["a1", "a2"]).0.contains("partitions = 2"));
        let (section, named) = read(group, &["a1", "b"]);
        assert!(
            section.contains("partitions = 1") && named.len() == 1,
            "{section} {named:?}"
        );
    }
}
