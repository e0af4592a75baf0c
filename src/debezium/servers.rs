//! Translates the connector's database and producer settings to `[postgres]` and `[kafka]`, and
//! Kafka Connect's settings for creating missing topics (`topic.creation.*`) to `[kafka.new_topics]`.
//!
//! Connect can configure groups of topics differently, but the worker creates all topics with the
//! same settings.

use super::settings::{ConnectSettings, SettingTracker, toml_string, whole_name};
use crate::config::is_listed;

/// Writes the keys of `[postgres]` that say how to connect.
pub(super) fn connection(tracker: &mut SettingTracker) {
    let mut url = Vec::new();
    for (theirs, ours) in [
        ("hostname", "host"),
        ("port", "port"),
        ("user", "user"),
        ("dbname", "dbname"),
    ] {
        let name = format!("database.{theirs}");
        let Some(value) = tracker.becomes(&name, "postgres.url") else {
            continue;
        };
        if value.contains("${") {
            tracker.lines.push(format!("  {name} contains a placeholder; write its actual value into the generated configuration"));
        }
        url.push(format!("{ours}={}", quoted(&value)));
    }
    tracker.write("url", &url.join(" "));
    if tracker.contains_key("database.password") {
        tracker.note(
            "database.password",
            "not copied; store it in a file and set postgres.password_file to that file",
        );
        tracker.file += "# password_file = \"/run/secrets/postgres\"\n";
    }
    if let Some(mode) = tracker.becomes("database.sslmode", "postgres.tls_mode") {
        // `allow` differs from `prefer` only in trying without TLS first.
        tracker.write("tls_mode", &mode.to_lowercase().replace("allow", "prefer"));
        // The connector's driver then reads a file in its own home directory.
        if mode.eq_ignore_ascii_case("verify-ca") && !tracker.contains_key("database.sslrootcert") {
            tracker.note(
                "database.sslrootcert",
                "not set, but verify-ca requires a CA; copy the connector's ~/.postgresql/root.crt, and set postgres.tls_ca_file to the copy",
            );
            tracker.file += "# tls_ca_file = \"/etc/outbox-tailer/root.crt\"\n";
        }
    }
    for (theirs, ours) in [
        ("database.sslrootcert", "tls_ca_file"),
        ("database.sslcert", "tls_certificate_file"),
        ("database.sslkey", "tls_key_file"),
    ] {
        if let Some(path) = tracker.becomes(theirs, &format!("postgres.{ours}")) {
            tracker.write(ours, &path);
        }
    }
}

/// Quotes a value for a connection string (PostgreSQL manual, "Connection Strings").
fn quoted(value: &str) -> String {
    if !value.is_empty()
        && value
            .chars()
            .all(|c| c.is_alphanumeric() || "._-/:".contains(c))
    {
        return value.to_owned();
    }
    format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'"))
}

/// Writes the keys of `[postgres]` about the replication slot, and returns the name of the connector's slot.
pub(super) fn slot(tracker: &mut SettingTracker, is_taken_over: bool) -> String {
    let outcome = if is_taken_over {
        "becomes postgres.slot"
    } else {
        "not taken over; outbox-tailer creates its own replication slot"
    };
    let slot = tracker
        .explain("slot.name", outcome)
        .unwrap_or("debezium".into());
    if is_taken_over {
        tracker.write("slot", &slot);
    }
    tracker.file += "updates = false  # like Debezium, publish each row as it was inserted\n";
    if let Some(failover) = tracker.becomes("slot.failover", "postgres.failover") {
        tracker.file += &format!("failover = {}\n", failover.trim() == "true");
    }
    slot
}

/// Returns whether the connector delivers exactly once (Debezium's manual, "Exactly once delivery").
/// `worker` is empty if the Connect worker's settings are unknown.
pub(super) fn exactly_once(tracker: &mut SettingTracker, worker: &ConnectSettings) -> bool {
    const OF_CONNECTOR: &str = "exactly.once.support";
    /// This setting applies to every source connector of the worker (KIP-618).
    const OF_WORKER: &str = "exactly.once.source.support";
    let is_set = tracker.contains_key(OF_CONNECTOR);
    let is_enabled = worker.is(OF_WORKER, "enabled") || tracker.is(OF_CONNECTOR, "required");
    if is_enabled {
        tracker.differs(
            if is_set { OF_CONNECTOR } else { OF_WORKER },
            r#"becomes kafka.delivery = "exactly_once", but the takeover itself is at least once: events that Debezium has published and not yet confirmed to the slot are published again. To avoid that, pause the producers until the slot has caught up"#,
        );
    } else if is_set && worker.is_empty() {
        tracker.differs(
            OF_CONNECTOR,
            r#"Debezium delivers exactly once if the Kafka Connect worker has exactly.once.source.support = enabled; pass that worker's configuration file with --worker, or set kafka.delivery = "exactly_once""#,
        );
    }
    tracker.note_if_set(
        OF_CONNECTOR,
        "has no effect: the Connect worker does not enable exactly-once delivery",
    );
    is_enabled
}

/// Writes `[kafka]` and `[kafka.properties]`.
pub(super) fn kafka(tracker: &mut SettingTracker, brokers: Option<&str>, exactly_once: bool) {
    tracker.file += "\n[kafka]\n";
    if brokers.is_none() {
        tracker.file += "# Set this to bootstrap.servers of the Kafka Connect worker\n";
    }
    tracker.write("brokers", brokers.unwrap_or_default());
    if exactly_once {
        tracker.write("delivery", "exactly_once");
    }
    let mut heading = Some("\n[kafka.properties]\n");
    // These have the same name in Kafka Connect and in librdkafka.
    for name in ["batch.size", "compression.type", "linger.ms"] {
        if let Some(value) =
            tracker.becomes(&format!("producer.override.{name}"), "kafka.properties")
        {
            tracker.file.extend(heading.take());
            tracker.write(&format!("{name:?}"), &value);
        }
    }
    for name in tracker.names("producer.override.*") {
        if name.starts_with("producer.override.partitioner.") {
            tracker.differs(&name, "keys might move to other partitions, because outbox-tailer uses the Java client's default partitioner");
        } else {
            tracker.note(&name, "not copied: if you need it, add the equivalent librdkafka property to kafka.properties");
        }
    }
}

pub(super) const TOPIC_CREATION: &str = "topic.creation.";
const DEFAULT_GROUP: &str = "topic.creation.default.";

/// Writes the `[kafka.new_topics]` section. `topics` are the outbox topic patterns, with columns in braces.
pub(super) fn new_topics(tracker: &mut SettingTracker, topics: &[&str]) {
    let group = group(tracker, topics);
    if tracker.under(DEFAULT_GROUP).is_empty() {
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
            name = format!("{DEFAULT_GROUP}{theirs}");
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
    tracker.take(TOPIC_CREATION);
}

/// Returns the settings prefix of the group that applies to all outbox topics. Connect uses the
/// first group that matches a topic.
fn group(tracker: &mut SettingTracker, topics: &[&str]) -> String {
    let mut chosen = None;
    for group in tracker
        .under(TOPIC_CREATION)
        .list("groups")
        .into_iter()
        .filter(|group| *group != "default")
    {
        let prefix = format!("{TOPIC_CREATION}{group}.");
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
    chosen.unwrap_or(DEFAULT_GROUP.into())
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

    use super::*;

    const TOPICS: &[&str] = &["outbox.event.{aggregatetype}"];

    /// Returns the generated section and the settings that are reported as differences.
    fn read(settings: &str, topics: &[&str]) -> (String, Vec<String>) {
        let settings = settings
            .split_whitespace()
            .map(|line| line.split_once('=').unwrap());
        let settings =
            settings.map(|(name, value)| (format!("{TOPIC_CREATION}{name}"), value.to_owned()));
        let mut tracker = SettingTracker::new(ConnectSettings(settings.collect()));
        new_topics(&mut tracker, topics);
        assert!(tracker.is_empty(), "{:?}", *tracker);
        (
            tracker.file.trim_start().replace('\n', ";"),
            tracker.differences,
        )
    }

    #[test]
    fn a_connector_with_verify_ca_and_the_default_ca_is_asked_for_the_file() {
        let settings = [("database.sslmode".to_owned(), "verify-ca".to_owned())];
        let mut tracker = SettingTracker::new(ConnectSettings(settings.into_iter().collect()));
        connection(&mut tracker);
        assert!(tracker.file.contains("# tls_ca_file"), "{}", tracker.file);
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
