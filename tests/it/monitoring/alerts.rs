//! Runs the alert rules and the dashboard's queries in a real Prometheus, the slot queries in a
//! real exporter, and the runbook's procedure for a lost slot.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use postgres::Client;
use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::oracle::{self, Committed, Event};
use crate::support::servers::{self, Kafka, Postgres, ROOT, debian_package, no_postgres_19};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, TestEnv};

#[allow(dead_code)] // `tests/manual` uses the rest
#[path = "../../manual/rules.rs"]
mod rules;

const PROMETHEUS: &str = "prometheus";
const EXPORTER: &str = "prometheus-postgres-exporter";

/// Returns why these tests cannot run on this machine, if they cannot.
fn missing() -> Option<String> {
    [PROMETHEUS, EXPORTER]
        .into_iter()
        .find_map(|package| debian_package(package).err())
}

fn program(package: &str, name: &str) -> PathBuf {
    debian_package(package).unwrap().join("usr/bin").join(name)
}

/// A server process that never runs as root. It is killed when dropped.
struct Server {
    process: Child,
    address: String,
    folder: PathBuf,
}

impl Server {
    /// Writes `files` to a new directory and starts the server there. `{folder}` and `{address}` in
    /// the arguments are substituted.
    fn start(
        program: &Path,
        files: &[(&str, String)],
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Self {
        let folder = servers::folder("watch");
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o777)).unwrap();
        for (name, text) in files {
            std::fs::write(folder.join(name), text).unwrap();
        }
        let address = format!("127.0.0.1:{}", servers::free_port());
        let log = std::fs::File::create(folder.join("log")).unwrap();
        let mut command = unprivileged(program, &folder);
        for argument in arguments {
            let argument = argument.replace("{folder}", folder.to_str().unwrap());
            command.arg(argument.replace("{address}", &address));
        }
        command
            .envs(environment.iter().copied())
            .current_dir(&folder);
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let mut server = Server {
            process: command.spawn().unwrap(),
            address,
            folder,
        };
        eventually("the server answers", || {
            let ended = server.process.try_wait().unwrap();
            assert!(ended.is_none(), "it ended with {ended:?}: {}", server.log());
            server.get("/metrics")
        });
        server
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }

    /// Returns the response body if the status is 200.
    fn get(&self, path: &str) -> Option<String> {
        let mut connection = TcpStream::connect(&self.address).ok()?;
        connection
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        // With HTTP/1.0 the body is not chunked, and ends when the connection closes.
        write!(connection, "GET {path} HTTP/1.0\r\n\r\n").ok()?;
        let mut answer = String::new();
        connection.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        head.split(' ').nth(1)?.eq("200").then(|| body.to_owned())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

/// Returns a command that runs as `nobody` or, if that user cannot access the files, in a user
/// namespace, as `postgres.sh` does.
fn unprivileged(program: &Path, folder: &Path) -> Command {
    if std::fs::metadata("/proc/self").unwrap().uid() != 0 {
        return Command::new(program);
    }
    let nobody = [
        "setpriv",
        "--reuid=nobody",
        "--regid=nogroup",
        "--clear-groups",
        "--",
    ];
    let namespace = ["unshare", "--user", "--map-user=1000", "--"];
    let mut reaches = Command::new(nobody[0]);
    reaches
        .args(&nobody[1..])
        .arg("test")
        .arg("-x")
        .arg(program)
        .arg("-a")
        .arg("-w")
        .arg(folder);
    let way = if reaches.status().unwrap().success() {
        &nobody[..]
    } else {
        &namespace[..]
    };
    let mut command = Command::new(way[0]);
    command.args(&way[1..]).arg(program);
    command
}

struct Prometheus(Server);

impl Prometheus {
    /// Starts Prometheus with a one-second scrape interval and the shipped rules, sped up so that a
    /// minute takes two seconds.
    fn start(jobs: &[(&str, &str)]) -> Self {
        let scrape = |(job, target): &(&str, &str)| json!({ "job_name": job, "static_configs": [{ "targets": [target] }] });
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": rules::RULE_FILES,
            "scrape_configs": jobs.iter().map(scrape).collect::<Vec<_>>(),
        });
        let mut files = vec![("prometheus.yml", config.to_string())];
        for file in rules::RULE_FILES {
            let mut all = rules::rules(file);
            for rule in all.groups.iter_mut().flat_map(|group| &mut group.rules) {
                rule.expr = sped_up(&rule.expr);
                rule.hold = rule.hold.as_deref().map(sped_up);
            }
            // JSON is valid YAML.
            files.push((file, serde_json::to_string(&all).unwrap()));
        }
        let arguments = [
            "--config.file={folder}/prometheus.yml",
            "--storage.tsdb.path={folder}/data",
            "--web.listen-address={address}",
        ];
        let server = Server::start(&program(PROMETHEUS, "prometheus"), &files, &arguments, &[]);
        eventually("Prometheus has read its storage", || server.get("/-/ready"));
        Prometheus(server)
    }

    fn ask(&self, path: &str) -> Value {
        let answer = eventually(path, || self.0.get(path));
        serde_json::from_str::<Value>(&answer).unwrap()["data"].take()
    }

    /// Returns the number of series that an expression currently yields.
    fn series(&self, expr: &str) -> usize {
        let mut query = String::new();
        for byte in expr.bytes() {
            write!(query, "%{byte:02X}").unwrap();
        }
        self.ask(&format!("/api/v1/query?query={query}"))["result"]
            .as_array()
            .unwrap()
            .len()
    }

    fn firing(&self) -> BTreeSet<String> {
        let alerts = self.ask("/api/v1/alerts")["alerts"].take();
        let firing = alerts
            .as_array()
            .unwrap()
            .iter()
            .filter(|alert| alert["state"] == "firing");
        firing
            .map(|alert| alert["labels"]["alertname"].as_str().unwrap().to_owned())
            .collect()
    }

    fn fires(&self, alerts: &[&str]) {
        let what = format!("{alerts:?} fire");
        eventually(&what, || {
            let firing = self.firing();
            alerts
                .iter()
                .all(|alert| firing.contains(*alert))
                .then_some(())
        });
    }

    fn is_quiet(&self) {
        eventually("no alert fires any more", || {
            self.firing().is_empty().then_some(())
        });
    }
}

/// Divides the durations in an expression by 30: `5m` becomes `10s`, and `300` becomes `10`.
fn sped_up(expr: &str) -> String {
    let mut text = String::new();
    for part in expr.split_inclusive(|c: char| !c.is_alphanumeric()) {
        let word = part.trim_end_matches(|c: char| !c.is_alphanumeric());
        let minutes = word.strip_suffix('m').and_then(|n| n.parse::<u32>().ok());
        match (minutes, word) {
            (Some(minutes), _) => write!(text, "{}s", minutes * 2).unwrap(),
            (None, "60" | "300" | "3600") => {
                write!(text, "{}", word.parse::<u32>().unwrap() / 30).unwrap()
            }
            _ => text.push_str(word),
        }
        text.push_str(&part[word.len()..]);
    }
    text
}

#[apply(test)]
#[unless(missing)]
fn the_alert_rules_pass_their_promtool_tests() {
    let folder = format!("{ROOT}/docker/prometheus");
    for arguments in [
        &["check", "config", "prometheus.yml"][..],
        &["test", "rules", "alerts.test.yml"],
    ] {
        let promtool = program(PROMETHEUS, "promtool");
        let output = Command::new(promtool)
            .args(arguments)
            .current_dir(&folder)
            .output()
            .unwrap();
        let message =
            String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "promtool {arguments:?}: {message}");
    }
}

/// Formats the name, label and help text of each metric in a scrape.
fn metrics_table(scrape: &str) -> String {
    let mut table = "| metric | meaning |\n|---|---|\n".to_owned();
    for family in scrape.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (_, help) = lines.next().unwrap().split_once(' ').unwrap();
        let sample = lines.find(|line| !line.starts_with('#')).unwrap();
        let name = rules::family(sample.split(['{', ' ']).next().unwrap());
        let label = sample
            .split_once('{')
            .and_then(|(_, labels)| labels.split_once('='));
        let label = label.map_or(String::new(), |(label, _)| format!("{{{label}}}"));
        table += &format!("| `{name}{label}` | {help} |\n");
    }
    table
}

#[apply(test)]
#[unless(missing)]
fn a_live_worker_has_the_metrics_of_the_manual() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    env.wait_delivered();
    let (status, text) = worker.get("/metrics");
    assert_eq!(status, 200);
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    let there: BTreeSet<String> = samples
        .map(|line| rules::family(line.split(['{', ' ']).next().unwrap()))
        .collect();
    rules::assert_reference("Metrics", &metrics_table(&text));
    assert_eq!(there, rules::documented());
    // Request the probe paths of the Kubernetes example.
    let manifest = rules::text("docker/kubernetes.yaml");
    let probes: Vec<&str> = manifest.split("httpGet: { path: ").skip(1).collect();
    for probe in &probes {
        let path = probe.split(", port").next().unwrap().trim_matches('"');
        eventually(path, || (worker.get(path).0 == 200).then_some(())); // fails while Kafka is slow
    }
    assert_eq!(probes.len(), 2);
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn alerts_fire_and_clear_and_the_dashboard_has_data() {
    // Use dedicated servers, because the WAL of other tests would look like lag.
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), Arc::new(Kafka::start(&[])));
    let port = servers::free_port();
    env.configure(set().observe(format!("listen = '127.0.0.1:{port}'")));
    env.init();
    let mut worker = env.start_streaming();
    let exporter = exporter(&env);
    let prometheus = Prometheus::start(&[
        ("outbox-tailer", &format!("127.0.0.1:{port}")),
        ("postgres", &exporter.address),
    ]);
    for metric in rules::exported() {
        eventually(&metric, || (prometheus.series(&metric) == 1).then_some(()));
    }
    env.insert(1, 10);
    env.wait_delivered();
    for (title, expr) in rules::dashboard() {
        // The alerts panel is empty while nothing fires, and a slot without a limit has no headroom
        // to draw.
        let may_be_empty = expr.contains("ALERTS") || expr.ends_with("< Inf");
        let expr = expr
            .replace("$job", "outbox-tailer")
            .replace("$__rate_interval", "1m");
        eventually(&format!("{title} ({expr})"), || {
            (prometheus.series(&expr) > 0 || may_be_empty).then_some(())
        });
    }
    prometheus.is_quiet();

    // Kill the broker instead of suspending it: one that is its own controller may not survive a 30
    // s suspension.
    env.kafka.stop("KILL");
    env.insert(2, 10);
    prometheus.fires(&[
        "OutboxTailerLag",
        "OutboxTailerOldEvent",
        "OutboxTailerNotReady",
    ]);
    env.kafka.start_again();
    env.wait_delivered();
    prometheus.is_quiet();

    worker.kill();
    prometheus.fires(&["OutboxTailerAbsent", "OutboxSlotUnread"]);
    let mut worker = env.start_streaming();
    prometheus.is_quiet();

    env.sql("ALTER TABLE outbox_event RENAME payload TO body");
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, body) VALUES (3, 1, 'x', '{}')",
    );
    prometheus.fires(&["OutboxTailerRefused"]);
    env.exempt(EVENTS, "the last event is never published");
    worker.stop();
}

/// Starts postgres_exporter with the shipped queries, applied to the test's slot.
fn exporter(env: &TestEnv) -> Server {
    let queries = rules::text("docker/prometheus/slot-queries.yaml")
        .replace("'outbox_tailer'", &format!("'{}'", env.slot));
    let arguments = [
        "--extend.query-path={folder}/queries.yaml",
        "--disable-default-metrics",
        "--web.listen-address={address}",
    ];
    let source = format!("{}?sslmode=disable", env.postgres.url(&env.database));
    let environment = [("DATA_SOURCE_NAME", source.as_str())];
    Server::start(
        &program(EXPORTER, EXPORTER),
        &[("queries.yaml", queries)],
        &arguments,
        &environment,
    )
}

/// Runs the exporter's slot query. NULL becomes NaN, as in the exporter.
fn slot_metrics(client: &mut Client) -> Option<BTreeMap<String, f64>> {
    let query = &rules::slot_queries()["outbox_slot"];
    let row = client.query_opt(&query.query, &[]).unwrap()?;
    let names: BTreeSet<String> = row
        .columns()
        .iter()
        .map(|column| column.name().to_owned())
        .collect();
    assert_eq!(names, query.columns());
    let value = |name: &str| match row
        .columns()
        .iter()
        .find(|c| c.name() == name)?
        .type_()
        .name()
    {
        "int4" => row
            .get::<_, Option<i32>>(name)
            .map(f64::from)
            .or(Some(f64::NAN)),
        "float8" => row.get::<_, Option<f64>>(name).or(Some(f64::NAN)),
        _ => None,
    };
    Some(
        names
            .iter()
            .filter_map(|name| Some((name.clone(), value(name)?)))
            .collect(),
    )
}

fn no_exporter_or_19() -> Option<String> {
    missing().or_else(no_postgres_19)
}

#[apply(test)]
#[before_release]
#[unless(no_exporter_or_19)]
fn the_slot_query_is_correct_on_every_version() {
    for version in ["14", "15", "16", "17", "18", "19"] {
        let mut settings = vec![
            "max_slot_wal_keep_size=64MB",
            "max_wal_size=32MB",
            "min_wal_size=32MB",
        ];
        if version >= "18" {
            settings.push("idle_replication_slot_timeout=1h");
        }
        let server = Postgres::start_version(version, &settings);
        let mut client = server.connect("postgres");
        // The query needs no privileges.
        let mut watcher = server.connect("postgres");
        watcher
            .batch_execute("CREATE ROLE watcher; SET ROLE watcher")
            .unwrap();
        let mut look = || slot_metrics(&mut watcher).unwrap();
        let missing = look();
        assert_eq!(
            (
                missing["lost"],
                missing["active"],
                missing["headroom_bytes"]
            ),
            (1.0, 0.0, 0.0),
            "{version}"
        );

        let make = "SELECT pg_create_logical_replication_slot('outbox_tailer', 'pgoutput'); CREATE TABLE noise (t text)";
        client.batch_execute(make).unwrap();
        let before = look();
        assert_eq!(
            (before["lost"], before["unreserved"]),
            (0.0, 0.0),
            "{version}: {before:?}"
        );
        let idle = before["seconds_until_idle_timeout"];
        let expected = if version >= "18" {
            3540.0..=3600.0
        } else {
            f64::INFINITY..=f64::INFINITY
        };
        assert!(expected.contains(&idle), "{version}: {idle}");

        let write = "INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 10000)";
        client.batch_execute(write).unwrap();
        let after = look();
        let written = after["wal_end_lsn"] - before["wal_end_lsn"];
        assert!(written > 9e6, "{version}: {written}");
        for (name, change) in [
            ("unconfirmed_bytes", written),
            ("retained_bytes", written),
            ("headroom_bytes", -written),
        ] {
            assert_eq!(after[name] - before[name], change, "{version}: {name}");
        }
        assert_eq!(
            after["unconfirmed_bytes"],
            after["wal_end_lsn"] - after["confirmed_lsn"],
            "{version}"
        );

        eventually("the slot is lost", || {
            client.batch_execute(write).unwrap();
            client.batch_execute("CHECKPOINT").unwrap();
            (look()["lost"] == 1.0).then_some(())
        });
        let lost = look();
        assert!(
            lost["retained_bytes"].is_nan() && lost["headroom_bytes"] == 0.0,
            "{version}: {lost:?}"
        );
    }
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn the_slot_query_returns_no_row_on_a_standby() {
    let primary = Postgres::start(&[]);
    let standby = Postgres::standby_of(&primary, &[]);
    assert!(slot_metrics(&mut primary.connect("postgres")).is_some());
    assert!(
        slot_metrics(&mut standby.connect("postgres")).is_none(),
        "a row would report the slot as missing"
    );
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn the_runbook_recovers_the_unstreamed_events_of_a_lost_slot() {
    let mut env = TestEnv::with_small_wal_limit();
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is created before the new position is written",
    );
    env.init();
    let mut worker = env.start_and_deliver(5);
    worker.stop();
    env.insert(1, 5);
    env.insert(2, 5);
    env.lose_slot();
    let mut worker = env.start();
    worker.wait_for_refusal("gap");

    let manual = rules::text("docs/operations.md");
    let section = manual
        .split("\n### ")
        .find(|section| section.starts_with("OutboxTailerSlotLost"))
        .unwrap();
    let command = section
        .split("`outbox-tailer ")
        .nth(1)
        .unwrap()
        .split('`')
        .next()
        .unwrap();
    let output = env.run(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(output.code, Some(0), "{command}: {}", output.stderr);

    let rows = env.client.query(
        "SELECT order_id::text, event_id::text FROM outbox_event ORDER BY order_id, revision",
        &[],
    );
    let event = |row: &postgres::Row| Event {
        key: row.get(0),
        id: row.get(1),
        end_lsn: 0,
    };
    let committed = Committed {
        events: rows.unwrap().iter().map(event).collect(),
    };
    assert_eq!(committed.events.len(), 15);
    let messages = env.topic.wait_for(committed.ids());
    oracle::check(&committed, &messages);
    worker.stop();
}
