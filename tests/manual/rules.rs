//! Parses the alert rules, the dashboard and the exporter's queries. `tests/it/monitoring/alerts.rs` includes
//! this module too.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The rule files in `docker/prometheus`.
pub const RULE_FILES: [&str; 2] = ["alerts.yml", "alerts-slot.yml"];

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Rules {
    pub groups: Vec<Group>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    pub name: String,
    pub rules: Vec<Rule>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    pub alert: String,
    pub expr: String,
    /// How long the condition must hold before the alert fires.
    #[serde(rename = "for", default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
}

/// A custom query of postgres_exporter, with the mapping of its columns to metrics.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Query {
    #[serde(rename = "master")]
    _once_a_server: bool,
    pub query: String,
    metrics: Vec<BTreeMap<String, Column>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Column {
    usage: String,
    #[serde(rename = "description")]
    _description: String,
}

pub fn text(path: &str) -> String {
    std::fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR")))
        .unwrap_or_else(|e| panic!("{path}: {e}"))
}

fn yaml<T: serde::de::DeserializeOwned>(path: &str) -> T {
    serde_saphyr::from_str(&text(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

pub fn rules(file: &str) -> Rules {
    yaml(&format!("docker/prometheus/{file}"))
}

pub fn alerts() -> Vec<Rule> {
    RULE_FILES
        .into_iter()
        .flat_map(|file| rules(file).groups)
        .flat_map(|group| group.rules)
        .collect()
}

/// Returns the panel title and expression of every query in the dashboard.
pub fn dashboard() -> Vec<(String, String)> {
    let dashboard: Value =
        serde_json::from_str(&text("docker/grafana/dashboards/outbox-tailer.json")).unwrap();
    let of_panel = |panel: &Value| {
        let title = panel["title"].as_str().unwrap().to_owned();
        let expr = |target: &Value| (title.clone(), target["expr"].as_str().unwrap().to_owned());
        panel["targets"]
            .as_array()
            .unwrap()
            .iter()
            .map(expr)
            .collect::<Vec<_>>()
    };
    dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(of_panel)
        .collect()
}

/// Returns the names of this project's metrics that an expression uses.
pub fn metrics(expr: &str) -> BTreeSet<String> {
    let outside_of_texts = expr.split('"').step_by(2);
    let words =
        outside_of_texts.flat_map(|part| part.split(|c: char| !(c.is_alphanumeric() || c == '_')));
    words
        .filter(|word| word.starts_with("outbox_"))
        .map(family)
        .collect()
}

/// Returns a sample's metric name without the suffixes of a histogram.
pub fn family(sample: &str) -> String {
    let parts = ["_bucket", "_sum", "_count"];
    parts
        .into_iter()
        .find_map(|part| sample.strip_suffix(part))
        .unwrap_or(sample)
        .to_owned()
}

/// Returns all metrics that the rules and the dashboard query.
pub fn queried() -> BTreeSet<String> {
    let rules = alerts().into_iter().map(|rule| rule.expr);
    rules
        .chain(dashboard().into_iter().map(|(_, expr)| expr))
        .flat_map(|expr| metrics(&expr))
        .collect()
}

/// Asserts that a section of `docs/reference.md` has this content. With `OUTBOX_WRITE_PAGES=1`, it
/// writes the section instead.
pub fn assert_reference(heading: &str, content: &str) {
    let page = text("docs/reference.md");
    let heading = format!("\n## {heading}\n\n");
    let (before, rest) = page.split_once(&heading).unwrap();
    let (shown, after) = rest.split_at(rest.find("\n## ").unwrap_or(rest.len()));
    if std::env::var_os("OUTBOX_WRITE_PAGES").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference.md");
        std::fs::write(path, [before, &heading, content, after].concat()).unwrap();
    } else {
        assert_eq!(shown, content, "OUTBOX_WRITE_PAGES=1 corrects the page");
    }
}

/// Returns the worker's metrics that the manual lists.
pub fn documented() -> BTreeSet<String> {
    let manual = text("docs/reference.md");
    let rows = manual
        .lines()
        .filter_map(|line| line.strip_prefix("| `outbox_tailer_"));
    rows.map(|row| format!("outbox_tailer_{}", row.split(['`', '{']).next().unwrap()))
        .collect()
}

/// Returns the exporter's slot queries, keyed by the prefix of their metric names.
pub fn slot_queries() -> BTreeMap<String, Query> {
    yaml("docker/prometheus/slot-queries.yaml")
}

impl Query {
    pub fn columns(&self) -> BTreeSet<String> {
        self.metrics
            .iter()
            .flat_map(|column| column.keys().cloned())
            .collect()
    }
}

/// Returns the metrics that the exporter's slot queries produce.
pub fn exported() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (prefix, query) in slot_queries() {
        for (name, column) in query.metrics.iter().flatten() {
            match column.usage.as_str() {
                "GAUGE" => drop(names.insert(format!("{prefix}_{name}"))),
                "LABEL" => {}
                other => panic!("{name}: {other}"),
            }
        }
    }
    names
}
