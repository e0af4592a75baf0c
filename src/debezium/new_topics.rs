//! Translates Kafka Connect's settings for creating missing topics (`topic.creation.*`) to
//! `kafka.new_topics`.
//!
//! Connect can configure groups of topics differently, but the worker creates all topics with the
//! same settings.

use super::settings::{SettingTracker, toml_string, whole_name};
use crate::config::is_listed;

pub(super) const PREFIX: &str = "topic.creation.";
const DEFAULT: &str = "topic.creation.default.";

/// Writes the `[kafka.new_topics]` section. `topics` are the outbox topic patterns, with columns in braces.
pub(super) fn read(tracker: &mut SettingTracker, topics: &[&str]) {
    let group = group(tracker, topics);
    if tracker.under(DEFAULT).is_empty() {
        // Without these settings Connect creates no topics, but its producer lets the brokers
        // auto-create them. The worker's producer never does.
        tracker.note(
            "topic.creation.*",
            "not set. If the brokers create your topics (auto.create.topics.enable), add [kafka.new_topics] to the configuration; without it, publishing waits at the first event whose topic does not exist",
        );
        tracker.file += "\n# Uncomment to create missing topics with the brokers' defaults, like auto.create.topics.enable\n# [kafka.new_topics]\n";
    } else {
        tracker.file += "\n[kafka.new_topics]\n";
    }
    for theirs in ["partitions", "replication.factor"] {
        let ours = theirs.replace('.', "_");
        let mut name = format!("{group}{theirs}");
        if !tracker.contains_key(&name) {
            name = format!("{DEFAULT}{theirs}");
        }
        match tracker.becomes(&name, &format!("kafka.new_topics.{ours}")).map(|value| value.trim().parse::<i32>()) {
            None | Some(Ok(-1)) => {} // -1 means the brokers' default, which the worker also uses
            Some(Ok(count)) => tracker.file += &format!("{ours} = {count}\n"),
            Some(Err(_)) => tracker.lines.push(format!("  {name} is a placeholder, not a number; write its actual value into the generated configuration")),
        }
    }
    let mut settings = tracker.take(&group);
    settings.retain(|name, _| !is_listed("include exclude partitions replication.factor", name));
    if !settings.is_empty() {
        let pairs = settings
            .iter()
            .map(|(name, value)| format!("{} = {}", toml_string(name), toml_string(value)));
        tracker.note(&format!("{group}*"), "becomes kafka.new_topics.settings");
        tracker.file += &format!("settings = {{ {} }}\n", Vec::from_iter(pairs).join(", "));
    }
    tracker.take(PREFIX);
}

/// Returns the settings prefix of the group that applies to all outbox topics. Connect uses the
/// first group that matches a topic.
fn group(tracker: &mut SettingTracker, topics: &[&str]) -> String {
    let mut chosen = None;
    for group in tracker
        .under(PREFIX)
        .list("groups")
        .into_iter()
        .filter(|group| *group != "default")
    {
        let prefix = format!("{PREFIX}{group}.");
        let settings = tracker.under(&prefix);
        let applies = |topic: &&str| match ["include", "exclude"]
            .map(|list| matches(&settings.list(list), topic))
        {
            [Some(false), _] | [_, Some(true)] => Some(false),
            [Some(true), Some(false)] => Some(true),
            _ => None,
        };
        let applies_to_all = |wanted| topics.iter().all(|topic| applies(topic) == Some(wanted));
        let name = format!("{prefix}*");
        if chosen.is_some() || applies_to_all(false) {
            tracker.note(&name, "not needed: this group applies to no outbox topic");
        } else if applies_to_all(true) {
            chosen = Some(prefix);
        } else {
            tracker.differs(
                &name,
                "this group might match only some outbox topics, but outbox-tailer creates all topics with the same settings; create the group's topics manually",
            );
        }
    }
    chosen.unwrap_or(DEFAULT.into())
}

/// Returns whether one of the patterns matches the topic for any column values, or `None` if that
/// depends on the values.
fn matches(patterns: &[&str], topic: &str) -> Option<bool> {
    /// A stand-in for column values that only a wildcard is likely to match.
    const ANYTHING: &str = "Zq7";
    let fill = |part: &str| {
        part.split_once('{')
            .map_or(part.into(), |(text, _)| text.to_owned() + ANYTHING)
    };
    let whole = whole_name(&patterns.join("|"))?;
    let Some((before, _)) = topic.split_once('{') else {
        return Some(whole.is_match(topic));
    };
    let is_match = whole.is_match(&String::from_iter(topic.split('}').map(fill)));
    let may_begin = |literal: String| before.starts_with(&literal) || literal.starts_with(before);
    (is_match || !patterns.iter().copied().map(literal_prefix).any(may_begin)).then_some(is_match)
}

/// Returns the literal prefix that every match of `pattern` starts with.
fn literal_prefix(pattern: &str) -> String {
    let mut literal = String::new();
    let mut chars = pattern.chars().filter(|_| !pattern.contains('|'));
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(escaped) if !escaped.is_alphanumeric() => literal.push(escaped),
                _ => break,
            },
            '*' | '?' | '{' => {
                literal.pop(); // the quantifier makes the last character optional
                break;
            }
            '.' | '[' | '(' | '+' | '^' | '$' => break,
            _ => literal.push(c),
        }
    }
    literal
}

#[cfg(test)]
mod tests {
    use super::super::settings::ConnectSettings;
    use super::*;

    const TOPICS: &[&str] = &["outbox.event.{aggregatetype}"];

    /// Returns the generated section and the settings that are reported as differences.
    fn read(settings: &str, topics: &[&str]) -> (String, Vec<String>) {
        let settings = settings
            .split_whitespace()
            .map(|line| line.split_once('=').unwrap());
        let settings = settings.map(|(name, value)| (format!("{PREFIX}{name}"), value.to_owned()));
        let mut tracker = SettingTracker::new(ConnectSettings(settings.collect()));
        super::read(&mut tracker, topics);
        assert!(tracker.is_empty(), "{:?}", *tracker);
        (
            tracker.file.trim_start().replace('\n', ";"),
            tracker.differences,
        )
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
