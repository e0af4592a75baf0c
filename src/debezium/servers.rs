//! Translates the connector's database and producer settings to `[postgres]` and `[kafka]`.

use super::settings::{ConnectSettings, SettingTracker};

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
