//! Checks that the Prometheus and Grafana files, the runbook and the worker's metrics agree with
//! each other.

use std::collections::BTreeSet;

use serde::Deserialize;

use crate::files::{Compose, Service, anchor, files_under, headings, read, root};
use crate::rules::{self, Rule};

const MANUAL: &str = "docs/operations.md";
const RUNBOOK_LINK: &str = r#"{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#"#;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Prometheus {
    #[serde(rename = "global")]
    _global: serde::de::IgnoredAny,
    rule_files: Vec<String>,
    scrape_configs: Vec<Scrape>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Scrape {
    job_name: String,
    static_configs: Vec<Targets>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Targets {
    targets: Vec<String>,
}

fn prometheus() -> Prometheus {
    serde_saphyr::from_str(&read("docker/prometheus/prometheus.yml")).unwrap()
}

/// Returns the port on which the Compose stack's worker listens.
fn worker_port() -> String {
    let config: toml::Table = read("docker/outbox-tailer.toml").parse().unwrap();
    let listen = config["observe"]["listen"].as_str().unwrap();
    listen
        .strip_prefix("0.0.0.0:")
        .expect("other containers must reach it")
        .to_owned()
}

/// Returns the repository file that is mounted at `path` in a service's container.
fn mounted(service: &Service, path: &str) -> Option<String> {
    let source = |m: crate::files::Mount| Some(m.source + path.strip_prefix(&m.target)?);
    service
        .mounts()
        .into_iter()
        .find_map(source)
        .map(|file| format!("docker/{file}"))
}

#[test]
fn rules_and_dashboard_query_only_existing_metrics() {
    let known: BTreeSet<String> = rules::documented()
        .union(&rules::exported())
        .cloned()
        .collect();
    let asked = rules::queried();
    let unknown: Vec<_> = asked.difference(&known).collect();
    assert!(unknown.is_empty(), "unknown metrics: {unknown:?}");
    assert!(asked.len() > 20);
    // Every query uses a metric of the worker, of the slot exporter or of Prometheus itself.
    let exprs = rules::alerts()
        .into_iter()
        .map(|rule| (rule.alert, rule.expr))
        .chain(rules::dashboard());
    for (name, expr) in exprs {
        let of_prometheus = expr.contains("up{") || expr.contains("ALERTS{");
        assert!(
            of_prometheus || !rules::metrics(&expr).is_empty(),
            "{name}: {expr}"
        );
    }
}

#[test]
fn every_alert_has_its_section_in_the_runbook() {
    let manual = read(MANUAL);
    let runbook = manual
        .split("\n## Runbook\n")
        .nth(1)
        .unwrap()
        .split("\n## ")
        .next()
        .unwrap();
    let mut without_alert: BTreeSet<&str> = headings(runbook)
        .flat_map(|names| names.split(", "))
        .collect();
    for Rule {
        alert,
        annotations,
        labels,
        ..
    } in rules::alerts()
    {
        let place = annotations["runbook"]
            .strip_prefix(RUNBOOK_LINK)
            .expect(&alert)
            .to_owned();
        let section = headings(runbook).find(|heading| anchor(heading) == place);
        let section = section.unwrap_or_else(|| panic!("{alert}: no section #{place}"));
        assert!(
            section.split(", ").any(|name| name == alert),
            "{alert} leads to {section}"
        );
        without_alert.remove(alert.as_str());
        assert!(annotations.contains_key("summary"), "{alert}");
        assert!(
            ["page", "warning"].contains(&labels["severity"].as_str()),
            "{alert}"
        );
    }
    assert!(
        without_alert.is_empty(),
        "no such alerts: {without_alert:?}"
    );
}

/// `tests/it/monitoring/alerts.rs` runs these rule tests with `promtool`.
#[test]
fn every_alert_has_a_test_in_which_it_fires() {
    let tests = read("docker/prometheus/alerts.test.yml");
    for Rule { alert, .. } in rules::alerts() {
        let fires = |part: &str| {
            let mut lines = part.lines();
            lines.next() == Some(&alert)
                && lines
                    .nth(1)
                    .is_some_and(|line| line.trim() == "exp_alerts:")
        };
        assert!(tests.split("alertname: ").any(fires), "{alert}");
    }
}

#[test]
fn prometheus_finds_the_worker_the_exporter_and_the_rules() {
    let compose = Compose::read();
    let config = prometheus();
    assert_eq!(config.rule_files, rules::RULE_FILES);
    let service = &compose.services["prometheus"];
    for file in ["prometheus.yml", "alerts.yml", "alerts-slot.yml"] {
        // The Prometheus image reads its configuration from this directory.
        let found = mounted(service, &format!("/etc/prometheus/{file}")).expect(file);
        assert!(root(&found).is_file(), "{found}");
    }
    let ports = [
        ("worker", worker_port()),
        ("postgres-exporter", "9187".to_owned()),
    ];
    let targets = config
        .scrape_configs
        .iter()
        .flat_map(|s| &s.static_configs)
        .flat_map(|s| &s.targets);
    let targets: BTreeSet<&str> = targets.map(String::as_str).collect();
    let expected: Vec<String> = ports
        .iter()
        .map(|(service, port)| format!("{service}:{port}"))
        .collect();
    assert_eq!(targets, expected.iter().map(String::as_str).collect());
    for (service, _) in ports {
        assert!(compose.services.contains_key(service), "{service}");
    }
    // The rules select the worker's job by its name.
    let ours: Vec<&str> = config
        .scrape_configs
        .iter()
        .map(|s| s.job_name.as_str())
        .collect();
    assert_eq!(ours, ["outbox-tailer", "postgres"]);
    let exporter = &compose.services["postgres-exporter"];
    let [argument] = &exporter.command.as_ref().unwrap()[..] else {
        panic!("one argument")
    };
    let file = mounted(
        exporter,
        argument.strip_prefix("--extend.query-path=").unwrap(),
    )
    .unwrap();
    assert!(root(&file).is_file(), "{file}");
}

#[test]
fn grafana_finds_prometheus_and_its_dashboard() {
    let compose = Compose::read();
    let grafana = &compose.services["grafana"];
    let home = grafana.environment["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"].text();
    let home = mounted(grafana, &home).unwrap();
    assert!(root(&home).is_file(), "{home}");
    let provider: serde_json::Value =
        serde_saphyr::from_str(&read("docker/grafana/dashboards/provider.yaml")).unwrap();
    let folder = provider["providers"][0]["options"]["path"]
        .as_str()
        .unwrap();
    assert_eq!(
        root(&mounted(grafana, folder).unwrap())
            .canonicalize()
            .unwrap(),
        root("docker/grafana/dashboards")
    );
    let sources: serde_json::Value =
        serde_saphyr::from_str(&read("docker/grafana/datasources/prometheus.yaml")).unwrap();
    let url = sources["datasources"][0]["url"].as_str().unwrap();
    assert_eq!(
        url, "http://prometheus:9090",
        "the service, and the image's port"
    );
    assert!(compose.services.contains_key("prometheus"));
    assert_eq!(
        files_under(&root("docker/grafana")).len(),
        3,
        "a file that this test does not know"
    );
}

#[test]
fn published_ports_are_bound_to_localhost() {
    let compose = Compose::read();
    let mut published = BTreeSet::new();
    for (name, service) in &compose.services {
        for port in &service.ports {
            let ports = port
                .strip_prefix("127.0.0.1:")
                .unwrap_or_else(|| panic!("{name}: {port}"));
            let (outside, inside) = ports.split_once(':').unwrap();
            assert_eq!(outside, inside, "{name}");
            assert!(published.insert((name.as_str(), inside.to_owned())));
        }
    }
    let worker = worker_port();
    let expected = [
        ("grafana", "3000"),
        ("prometheus", "9090"),
        ("worker", worker.as_str()),
    ];
    assert_eq!(
        published,
        expected.map(|(name, port)| (name, port.to_owned())).into()
    );
    let how = crate::files::section_text("docs/setup.md", "### Containers");
    assert!(
        expected.iter().all(|(_, port)| how.contains(port)),
        "the page does not name the ports"
    );
}
