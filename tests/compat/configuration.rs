//! The configurations in the released documentation still load, with the same meaning.

use outbox_tailer::internal::config::{self, Config, Overrides};

use crate::released::{blocks, read};

fn load(text: &str, env: &[(String, String)]) -> Config {
    config::parse(
        Some(text),
        "the file".to_owned(),
        env.iter().cloned(),
        &Overrides::default(),
    )
    .unwrap_or_else(|e| panic!("{}\n{text}\n{env:?}", e.line()))
}

fn readme() -> String {
    let [all] = &blocks(&read("README.md"), "toml")[..] else {
        panic!("one block of TOML")
    };
    all.join("\n")
}

#[test]
fn the_readmes_configuration_loads() {
    let config = load(&readme(), &[]);
    assert_eq!(config.postgres.slot, "outbox_tailer");
    assert_eq!(config.kafka.brokers, "kafka1:9092,kafka2:9092");
    assert_eq!(config.tables.len(), 1);
    assert_eq!(config.tables[0].topic.to_string(), "outbox.event.order");
}

/// The README shows most keys commented out, with a value.
#[test]
fn each_key_that_the_readme_shows_in_a_comment_loads() {
    let text = readme();
    let lines: Vec<&str> = text.lines().collect();
    let mut keys = 0;
    for (at, line) in lines.iter().enumerate() {
        let Some(setting) = line.strip_prefix("# ") else {
            continue;
        };
        let is_key = |key: &str| key.chars().all(|c| c.is_ascii_lowercase() || c == '_');
        if !setting
            .split_once(" = ")
            .is_some_and(|(key, _)| is_key(key))
        {
            continue;
        }
        let mut shown = lines.clone();
        shown[at] = setting;
        load(&shown.join("\n"), &[]);
        keys += 1;
    }
    assert!(keys >= 10, "{keys}");
}

/// The variable `OUTBOX_TAILER_<SECTION>_<KEY>` is equivalent to the key in the file.
#[test]
fn each_key_of_the_readme_may_be_given_as_a_variable() {
    let text = readme();
    let expected = format!("{:?}", load(&text, &[]));
    let table: toml::Table = text.parse().unwrap();
    let mut env = Vec::new();
    for (section, value) in &table {
        let section = section.to_uppercase();
        let toml::Value::Table(keys) = value else {
            env.push((format!("OUTBOX_TAILER_{section}"), value.to_string()));
            continue;
        };
        for (key, value) in keys {
            let text = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
            env.push((
                format!("OUTBOX_TAILER_{section}_{}", key.to_uppercase()),
                text,
            ));
        }
    }
    assert!(env.len() > 15, "{env:?}");
    assert_eq!(format!("{:?}", load("", &env)), expected);
}

#[test]
fn the_containers_configurations_load() {
    load(&read("docker/outbox-tailer.toml"), &[]);
    let manifests = read("docker/kubernetes.yaml");
    let (_, rest) = manifests.split_once("  outbox-tailer.toml: |\n").unwrap();
    let lines = rest
        .lines()
        .take_while(|line| line.is_empty() || line.starts_with("    "));
    let config = load(&lines.collect::<Vec<_>>().join("\n"), &[]);
    assert_eq!(config.kafka.brokers, "kafka.shop.svc:9093");
}
