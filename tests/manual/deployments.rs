//! Checks that the Kubernetes example and the systemd unit are consistent with the program and its
//! configuration.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clap::Parser;
use outbox_tailer::internal::cli::{self, Cli};
use outbox_tailer::internal::config::{self, Config, Overrides};
use serde_json::{Value, json};

use crate::files::{Dockerfile, read, root};

fn manifests() -> Vec<Value> {
    let text = read("docker/kubernetes.yaml");
    serde_saphyr::from_multiple(&text).unwrap_or_else(|e| panic!("kubernetes.yaml: {e}"))
}

fn manifest(kind: &str) -> Value {
    manifests()
        .into_iter()
        .find(|m| m["kind"] == kind)
        .unwrap_or_else(|| panic!("no {kind}"))
}

fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
    value.pointer(path).unwrap_or_else(|| panic!("no {path}"))
}

fn texts(value: &Value) -> Vec<String> {
    value
        .as_array()
        .unwrap()
        .iter()
        .map(|text| text.as_str().unwrap().to_owned())
        .collect()
}

/// Returns the list entry that has this `name` field.
fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    let found = list
        .as_array()
        .unwrap()
        .iter()
        .find(|entry| entry["name"] == name);
    found.unwrap_or_else(|| panic!("no {name}"))
}

fn load(text: &str) -> Config {
    config::parse(
        Some(text),
        "the example".to_owned(),
        std::iter::empty(),
        &Overrides::default(),
    )
    .unwrap_or_else(|e| panic!("{}", e.line()))
}

#[test]
fn pods_run_the_worker_with_the_mounted_configuration() {
    let deployment = manifest("Deployment");
    let pod = at(&deployment, "/spec/template/spec");
    let container = at(pod, "/containers/0");
    let arguments = [vec!["outbox-tailer".to_owned()], texts(&container["args"])].concat();
    let cli = Cli::try_parse_from(arguments).unwrap();
    assert!(matches!(cli.command, cli::Command::Run(_)));
    let file = cli.common.config.unwrap();
    let mounts = &container["volumeMounts"];
    assert_eq!(
        file.parent().unwrap(),
        Path::new(named(mounts, "config")["mountPath"].as_str().unwrap())
    );
    let map = manifest("ConfigMap");
    assert_eq!(
        named(&pod["volumes"], "config")["configMap"]["name"],
        map["metadata"]["name"]
    );
    let text = map["data"][file.file_name().unwrap().to_str().unwrap()]
        .as_str()
        .expect("the file");
    let config = load(text);

    // The probes and Prometheus must use the port that the worker listens on.
    let listen = text
        .lines()
        .find_map(|line| line.strip_prefix("listen = \"0.0.0.0:"))
        .unwrap();
    let port = listen.trim_end_matches('"').parse::<u64>().unwrap();
    assert_eq!(
        *named(&container["ports"], "http"),
        json!({ "name": "http", "containerPort": port })
    );
    for probe in ["livenessProbe", "readinessProbe"] {
        assert_eq!(container[probe]["httpGet"]["port"], "http", "{probe}");
    }
    let service = manifest("Service");
    assert_eq!(
        *at(&service, "/spec/ports/0"),
        json!({ "name": "http", "port": port, "targetPort": "http" })
    );

    // The `kubectl create secret` command in the manifest's comment must create every secret file.
    let folder = named(mounts, "secrets")["mountPath"].as_str().unwrap();
    let secrets: BTreeSet<&str> = text
        .split(&format!("\"{folder}/"))
        .skip(1)
        .map(|rest| rest.split('"').next().unwrap())
        .collect();
    let manifests = read("docker/kubernetes.yaml");
    let command = manifests
        .lines()
        .find(|line| line.contains("kubectl create secret generic"))
        .unwrap();
    let made: BTreeSet<&str> = command
        .split("--from-file=")
        .skip(1)
        .map(|rest| rest.split(' ').next().unwrap())
        .collect();
    assert_eq!(secrets, made);
    let secret = named(&pod["volumes"], "secrets")["secret"]["secretName"]
        .as_str()
        .unwrap();
    assert!(command.contains(&format!("generic {secret} ")), "{command}");

    let grace = Duration::from_secs(pod["terminationGracePeriodSeconds"].as_u64().unwrap());
    assert!(grace >= config.worker.shutdown_timeout + Duration::from_secs(5));
}

#[test]
fn both_pods_match_the_selectors_and_run_unprivileged() {
    let deployment = manifest("Deployment");
    assert_eq!(at(&deployment, "/spec/replicas"), 2);
    let labels = at(&deployment, "/spec/template/metadata/labels");
    let pod = at(&deployment, "/spec/template/spec");
    for selector in [
        at(&deployment, "/spec/selector/matchLabels"),
        at(
            pod,
            "/topologySpreadConstraints/0/labelSelector/matchLabels",
        ),
        at(&manifest("Service"), "/spec/selector"),
        at(
            &manifest("PodDisruptionBudget"),
            "/spec/selector/matchLabels",
        ),
    ] {
        assert_eq!(selector, labels);
    }
    let user = Dockerfile::read().words("USER")[0].clone();
    let security = &pod["securityContext"];
    assert_eq!(
        format!("{}:{}", security["runAsUser"], security["runAsGroup"]),
        user
    );
    assert_eq!(security["fsGroup"], security["runAsGroup"]);
    assert_eq!(security["runAsNonRoot"], true);
    let expected = json!({
        "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": { "drop": ["ALL"] },
    });
    assert_eq!(*at(pod, "/containers/0/securityContext"), expected);
    let mounts = at(pod, "/containers/0/volumeMounts");
    assert_eq!(named(mounts, "tmp")["mountPath"], "/tmp");
    assert!(named(&pod["volumes"], "tmp")["emptyDir"].is_object());
}

/// They are copies, because Flux and some archives omit symbolic links.
#[test]
fn the_chart_has_the_current_alerts() {
    for file in ["alerts.yml", "alerts-slot.yml"] {
        let (source, copy) = ("docker/prometheus", "packaging/helm/outbox-tailer/files");
        assert!(
            read(&format!("{source}/{file}")) == read(&format!("{copy}/{file}")),
            "run: cp {source}/{file} {copy}/"
        );
    }
}

/// Returns the `Key=value` lines of the systemd unit.
fn unit() -> Vec<(String, String)> {
    let text = read("packaging/outbox-tailer.service");
    let lines = text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with(['#', '[']));
    lines
        .map(|line| line.split_once('=').unwrap_or_else(|| panic!("{line}")))
        .map(|(k, v)| (k.into(), v.into()))
        .collect()
}

/// The soak shows that memory stays flat only with this setting.
#[test]
fn the_unit_and_the_image_use_one_malloc_arena() {
    let setting = "MALLOC_ARENA_MAX=1";
    assert!(unit().contains(&("Environment".into(), setting.into())));
    assert!(read("docker/Dockerfile").contains(&format!("\nENV {setting}\n")));
}

/// `/tmp` can be a tmpfs, whose files count against `MemoryMax`.
#[test]
fn the_unit_keeps_temporary_files_on_a_disk() {
    assert!(unit().contains(&("Environment".into(), "TMPDIR=/var/tmp".into())));
    assert!(unit().contains(&("PrivateTmp".into(), "yes".into())));
}

#[test]
fn the_unit_runs_the_program_and_gives_it_time_to_stop() {
    let unit = unit();
    let value = |key: &str| {
        &unit
            .iter()
            .find(|(k, _)| k == key)
            .unwrap_or_else(|| panic!("no {key}"))
            .1
    };
    let cli = Cli::try_parse_from(value("ExecStart").split(' ')).unwrap();
    assert!(matches!(cli.command, cli::Command::Run(_)));
    let seconds: u64 = value("TimeoutStopSec").parse().unwrap();
    let defaults = load(
        "[postgres]\nurl = 'postgres://tailer@localhost/shop'\n[kafka]\nbrokers = 'localhost:9092'",
    );
    assert!(
        Duration::from_secs(seconds) >= defaults.worker.shutdown_timeout + Duration::from_secs(5)
    );
    assert_eq!(
        value("StateDirectory"),
        "outbox-tailer",
        "the manual has the witness in /var/lib/outbox-tailer"
    );
    assert!(read("docs/configuration.md").contains("`/var/lib/outbox-tailer/"));
}

#[test]
fn the_package_has_a_configuration_where_the_unit_looks_for_it() {
    let (_, command) = unit()
        .into_iter()
        .find(|(key, _)| key == "ExecStart")
        .unwrap();
    let file = Cli::try_parse_from(command.split(' '))
        .unwrap()
        .common
        .config
        .unwrap();
    assert!(
        read("scripts/release/dist.sh")
            .lines()
            .any(|line| line.contains(&format!("{} >", file.display())))
    );
    let config = load(&read("packaging/outbox-tailer.toml"));
    // The password file must be in the configuration directory, which the package's user can read.
    let line = config
        .postgres
        .password()
        .expect_err("no secret is here")
        .line();
    assert!(
        line.contains(file.parent().unwrap().to_str().unwrap()),
        "{line}"
    );
}

/// Debian's buildah and Podman have no registry in which to search for a short name.
#[test]
fn every_image_that_is_pulled_names_its_registry() {
    let files = ["docker/Dockerfile", "docker/compose.yaml"]
        .map(read)
        .concat();
    let images = files.lines().filter_map(|line| {
        let named = line
            .strip_prefix("FROM ")
            .or(line.trim().strip_prefix("image: "));
        named?
            .split(' ')
            .next()
            .filter(|image| *image != "outbox-tailer")
    });
    let images = Vec::from_iter(images);
    assert!(images.len() > 2, "{images:?}");
    for image in images {
        let registry = image.split_once('/').map(|(first, _)| first);
        assert!(registry.is_some_and(|host| host.contains('.')), "{image}");
    }
}

#[test]
fn a_tag_needs_the_version_of_every_file_and_a_released_changelog() {
    let complaints = |tag: &str| {
        let mut script = std::process::Command::new(root("scripts/release/check-tag.sh"));
        let output = script.arg(tag).output().unwrap();
        assert_eq!(output.status.success(), output.stderr.is_empty());
        String::from_utf8(output.stderr).unwrap()
    };
    assert_eq!(
        complaints("v0.0.1")
            .matches("does not have the version")
            .count(),
        6
    );
    let own = complaints(concat!("v", env!("CARGO_PKG_VERSION")));
    assert!(!own.contains("does not have the version"), "{own}");
    assert_eq!(
        own.contains("unreleased"),
        read("CHANGELOG.md").contains("(unreleased)")
    );
}
