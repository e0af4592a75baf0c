//! Runs the commands in the README and `docs/`, and compares their output with what the pages show.
//!
//! [`prepare_section`] creates the state that each section assumes. Commands that cannot run here
//! are only counted.
//!
//! In a `console` block, lines that start with `$` are run, and the others are the expected output,
//! where `...` matches anything. `sql` blocks go to psql, and a `toml` block with `[postgres]` and
//! `[[outbox]]` becomes the configuration file. `OUTBOX_PAGE=docs/setup.md` runs one page.

mod compare;
mod new_service;
mod production;
mod stage;

use std::collections::BTreeMap;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use outbox_tailer::internal::config::{self, Overrides};

use self::stage::{ManualEnv, OutputTrigger, TABLE};
use crate::support::blocks::{PagePart, parts_without};
use crate::support::eventually;
use crate::support::servers::{Postgres, ROOT, no_row_filters};

/// The commands that this test does not run, as (page, program, count).
const NOT_RUN: &[(&str, &str, usize)] = &[
    ("README.md", "cargo", 1), // run by scripts/release/check-install.sh
    ("README.md", "make", 2),  // a `delivery` test runs the demo
    ("docs/benchmarks.md", "make", 1), // a shard of the long tests runs a short benchmark
    ("docs/caveats.md", "kafka-console-consumer.sh", 1), // not tested
    ("docs/cluster-managers.md", "kubectl", 1), // not tested: it needs CloudNativePG
    ("docs/commit-markers.md", "kafka-console-consumer.sh", 2), // `faults::commit_markers` takes that page's steps
    ("docs/commit-markers.md", "kafka-get-offsets.sh", 1),
    ("docs/commit-markers.md", "kafka-transactions.sh", 2),
    ("docs/helm.md", "helm", 1), // run by scripts/release/check-deployments.sh
    ("docs/setup.md", "alias", 1),
    ("docs/setup.md", "docker", 2),
    ("docs/setup.md", "kubectl", 2), // `kubectl`, `mkdir` and `stack` are run by scripts/release/check-deployments.sh
    ("docs/setup.md", "mkdir", 1),
    ("docs/setup.md", "stack", 4),
    ("docs/setup.md", "sudo", 8), // `sudo` and `sudoedit` are run by scripts/release/check-service.sh
    ("docs/setup.md", "sudoedit", 1),
    ("docs/testing.md", "sort", 1),      // not tested
    (PRODUCTION, "kafka-configs.sh", 2), // not tested: these need three brokers
    (PRODUCTION, "kafka-reassign-partitions.sh", 2),
    (PRODUCTION, "sudo", 7), // these repeat the commands of the README and of docs/setup.md
    (PRODUCTION, "sudoedit", 1),
    (TUTORIAL, "cargo", 1),
    (TUTORIAL, "sudo", 1),
];

/// Adds the pollers' column and 30 pending events.
const POLLED: &str = "CREATE ROLE tailer LOGIN; ALTER TABLE outbox ADD published_at timestamptz; INSERT INTO outbox (order_id, type, payload)
    SELECT n % 5, 'OrderPaid', '{}' FROM generate_series(1, 30) n";
const MARK: &str = "UPDATE outbox SET published_at = now() WHERE published_at IS NULL";
/// Moves the slot and the position past the pending events.
const MISS_EVENTS: &str = "UPDATE outbox_tailer.position SET confirmed_lsn = (pg_replication_slot_advance(slot, pg_current_wal_flush_lsn())).end_lsn";
const TUTORIAL: &str = "docs/tutorial.md";
const PRODUCTION: &str = "docs/production.md";
const MIGRATION: &str = "docs/migration.md";
/// These sections continue the tutorial, so only the tests that follow it run them.
const COMPARE: &str = "1. Compare the records";
const CUT_OVER: &str = "3. Cut over";
const GRANT: &str = "5. Grant what the new settings need";
const MARK_SENT: &str = "UPDATE outbox_event SET status = 'SENT' WHERE status = 'NEW'";
const WRITE: &str = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
    SELECT n, txid_current(), 'OrderPaid', '{}' FROM generate_series(1, 30) n";

#[apply(test)]
#[unless(no_row_filters)]
fn every_command_in_the_manual_prints_what_the_page_shows() {
    let began = Instant::now();
    let mut stage = ManualEnv::new();
    println!(
        "{:5.1} s  until the servers are there",
        began.elapsed().as_secs_f64()
    );
    let mut elsewhere: BTreeMap<(String, String), usize> = BTreeMap::new();
    let mut run = 0;
    let pages = pages();
    for page in &pages {
        let text = std::fs::read_to_string(format!("{ROOT}/{page}")).unwrap();
        let mut debezium = None;
        for part in parts_without(&text, &[COMPARE, CUT_OVER, GRANT]) {
            match part {
                PagePart::Heading(heading) => {
                    let began = Instant::now();
                    prepare_section(&mut stage, page, &heading, &mut debezium);
                    if began.elapsed() > Duration::from_secs(3) {
                        println!(
                            "{:5.1} s  until {page} is at {heading}",
                            began.elapsed().as_secs_f64()
                        );
                    }
                }
                PagePart::Sql(sql) => {
                    if sql.contains("pg_replication_slot_advance") {
                        stage.stop(); // the page tells the reader to stop the worker
                    }
                    psql(&stage, &sql);
                    run += 1;
                }
                PagePart::Toml(file, text)
                    if text.contains("[[outbox]]") && text.contains("[postgres]") =>
                {
                    if page == "docs/setup.md" {
                        assert_matches_packaged_config(&text);
                    }
                    stage.write(&file, &text);
                }
                PagePart::Toml(_, text) => assert_config_loads(&text),
                PagePart::Python(_) => {}
                PagePart::Yaml(text) => {
                    serde_saphyr::from_str::<serde_json::Value>(&text).unwrap();
                }
                PagePart::Console(steps) => {
                    for step in steps {
                        let began = Instant::now();
                        if ["--for-good", "drop"]
                            .iter()
                            .any(|word| step.command.contains(word))
                        {
                            stage.stop(); // the page tells the reader to stop the worker
                        }
                        let mut polls =
                            |client: &mut postgres::Client| client.batch_execute(MARK).unwrap();
                        let mut stops = |_: &mut postgres::Client| drop(debezium.take());
                        let cues: &mut [OutputTrigger<'_>] = &mut [
                            ("still to be delivered by the pollers", &mut polls),
                            ("stop the Debezium connector", &mut stops),
                        ];
                        stage.run_and_compare(&step, cues);
                        println!(
                            "{:5.1} s  {page}: {}",
                            began.elapsed().as_secs_f64(),
                            step.command
                        );
                        run += 1;
                    }
                }
                PagePart::NotRun(lines) => {
                    // `tests/manual/examples.rs` checks the program's own commands.
                    let is_counted = |line: &&String| {
                        !line.starts_with(' ') && !line.starts_with("outbox-tailer ")
                    };
                    for line in lines.iter().filter(is_counted) {
                        let program = line.split(' ').next().unwrap().to_owned();
                        *elsewhere.entry((page.clone(), program)).or_default() += 1;
                    }
                }
            }
        }
    }
    stage.stop();
    assert!(
        stage.mismatches.is_empty(),
        "{}",
        stage.mismatches.join("\n")
    );
    println!("{run} commands and scripts were run, and not: {elsewhere:?}");
    let of_pages = NOT_RUN
        .iter()
        .filter(|(page, ..)| pages.iter().any(|name| name == page));
    let known = of_pages
        .map(|(page, program, count)| (((*page).to_owned(), (*program).to_owned()), *count));
    assert_eq!(elsewhere, known.collect());
}

fn pages() -> Vec<String> {
    let docs = std::fs::read_dir(format!("{ROOT}/docs")).unwrap();
    let names = docs.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut pages: Vec<String> = names
        .filter(|name| name.ends_with(".md"))
        .map(|name| format!("docs/{name}"))
        .collect();
    pages.push("README.md".to_owned());
    pages.sort();
    let only = std::env::var("OUTBOX_PAGE").unwrap_or_default();
    pages.retain(|page| page.contains(&only));
    pages
}

/// Returns the tutorial's first `sql` block that contains `text`.
fn tutorial_sql(text: &str) -> String {
    let mut parts = production::page(TUTORIAL).into_iter();
    let found = parts.find_map(|part| match part {
        PagePart::Sql(sql) if sql.contains(text) => Some(sql),
        _ => None,
    });
    found.unwrap_or_else(|| panic!("the tutorial has no {text}"))
}

/// Creates the state that the section under this heading assumes.
fn prepare_section(
    stage: &mut ManualEnv,
    page: &str,
    heading: &str,
    debezium: &mut Option<FakeDebezium>,
) {
    if page == "docs/commands.md" {
        *debezium = None; // the sections of this page are independent
    }
    match (page, heading) {
        ("README.md", "outbox-tailer") => stage.reset("DROP ROLE shop_owner"), // the example creates it
        (TUTORIAL, "Tutorial") => stage.reset(""),
        (_, COMPARE) => {
            stage.topic();
            stage.sql("ALTER TABLE outbox_event ADD status text NOT NULL DEFAULT 'NEW'");
            stage.sql(WRITE);
            stage.sql(WRITE);
            production::poll_once(&mut stage.connect(), &stage.localize("localhost:9092"));
        }
        (_, CUT_OVER) => stage.sql(WRITE),
        (TUTORIAL, "4. Start the worker") => stage.sql(WRITE),
        ("docs/setup.md", "Setup") => {
            stage.reset(TABLE);
            stage.sql(&tutorial_sql("CREATE ROLE"));
        }
        ("docs/commands.md", "check") => {
            stage.reset(TABLE);
            stage.topic();
        }
        ("docs/commands.md", "handover" | "drop") => stage.set_up(TABLE),
        ("docs/commands.md", "status") => {
            stage.set_up(TABLE);
            stage.start_worker();
        }
        ("docs/committed-rows.md", "Rows that change before their commit") => stage.set_up(TABLE),
        ("docs/records.md", "Records") => {
            stage.set_up(TABLE);
            stage.sql(
                "INSERT INTO outbox (order_id, type, payload) VALUES (42, 'OrderPaid', '{\"total\": 19.90}')",
            );
        }
        ("docs/operations.md", "An unpublishable event") => {
            stage.set_up(TABLE);
            stage.start_worker();
            stage.sql("INSERT INTO outbox (order_id, type, payload) VALUES (1, 'Large', to_jsonb(repeat('x', 2000000)))");
            stage.wait_for_refusal();
        }
        ("docs/commands.md", "parked") => {
            stage.reset(TABLE);
            stage.topic();
            let parks = "[[outbox]]\non_poison = \"park_key\"\n";
            stage.copy(
                "outbox-tailer.toml",
                "outbox-tailer.toml",
                &[("[[outbox]]\n", parks)],
            );
            stage.run("outbox-tailer init");
            stage.start_worker();
            stage.sql("INSERT INTO outbox (order_id, type, payload) VALUES (42, 'Large', to_jsonb(repeat('x', 2000000))), (42, 'OrderPaid', '1'), (42, 'OrderSent', '2'), (43, 'Large', to_jsonb(repeat('x', 2000000)))");
            stage.wait_for_parked(4);
        }
        ("docs/operations.md", "A lost slot") | ("docs/recovery.md", "Recovery") => {
            stage.set_up(TABLE);
            stage.insert(3);
            stage.sql("SELECT pg_drop_replication_slot('outbox_tailer')");
        }
        ("docs/commands.md", "accept-gap") => {
            stage.set_up(TABLE);
            stage.insert(3);
            stage.sql("SELECT pg_replication_slot_advance('outbox_tailer', pg_current_wal_lsn())");
        }
        ("docs/commands.md", "locate" | "backfill") => {
            stage.set_up(TABLE);
            stage.start_worker();
            stage.insert(3);
        }
        ("docs/commands.md", "prune") => {
            stage.set_up(TABLE);
            stage.start_worker();
            stage.insert(3);
            stage.backdate_watermarks();
        }
        ("docs/commands.md", "cutover") | (MIGRATION, "Pollers that set a timestamp") => {
            stage.reset(&format!("{TABLE}; {POLLED}"));
            stage.topic();
        }
        ("docs/commands.md", "handback") | (MIGRATION, "Back to the pollers") => {
            stage.reset(&format!("{TABLE}; {POLLED}; {MARK}"));
            stage.topic();
            stage.run("outbox-tailer cutover");
            stage.start_worker();
        }
        ("docs/commands.md", "adopt") | ("docs/debezium.md", "Replacing Debezium") => {
            stage.reset(DEBEZIUM);
            stage.write(
                "connector.json",
                &CONNECTOR.replace("PORT", &stage.postgres.port.to_string()),
            );
            stage.remove("outbox-tailer.toml");
            stage.sql("SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')");
            *debezium = Some(FakeDebezium::start(stage));
        }
        (MIGRATION, "Make the cutover permanent") => {
            stage.run("outbox-tailer cutover");
            stage.insert(1); // on an idle server the position would advance much later
            stage.wait_past_cutover();
        }
        (MIGRATION, "Pollers that track the highest id") => {
            stage.reset(TABLE);
            stage.topic();
            stage.insert(30);
        }
        ("docs/handover.md", "Moving to another server")
        | ("docs/scaling.md", "Several workers") => {
            stage.set_up(TABLE);
            stage.start_worker();
            stage.insert(3);
        }
        ("docs/scaling.md", "Migrating from a single worker") => stage.copy(
            "outbox_1.toml",
            "outbox_0.toml",
            &[("_1", "_0"), ("9465", "9464")],
        ),
        ("docs/operations.md", "An outage") => {
            stage.set_up(TABLE);
            let file = "outbox-tailer.toml";
            stage.copy(file, file, &[("localhost:9092", "localhost:1")]);
        }
        ("docs/operations.md", "A missing event") => {
            stage.set_up(TABLE);
            stage.insert(1);
            stage.sql(MISS_EVENTS);
            stage.start_worker();
        }
        ("docs/verification.md", "Verification and pruning") => {
            stage.set_up(TABLE);
            stage
                .sql("INSERT INTO outbox (order_id, type, payload) VALUES (42, 'OrderPaid', '{}')");
            stage.sql(MISS_EVENTS);
            stage.start_worker();
            stage.insert(3);
        }
        ("docs/operations.md", "Operations") => stage.reset(""),
        ("docs/changes.md", "Changes to the database") => stage.reset(PARTITIONED),
        _ => {}
    }
}

const PARTITIONED: &str = "CREATE TABLE outbox_event (id bigint, created_at timestamptz NOT NULL) PARTITION BY RANGE (created_at);
    CREATE TABLE outbox_default PARTITION OF outbox_event DEFAULT; INSERT INTO outbox_event VALUES (1, '2025-06-01')";

const DEBEZIUM: &str =
    "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text NOT NULL,
      aggregateid text NOT NULL, type text NOT NULL, payload jsonb);
    CREATE PUBLICATION dbz_publication FOR TABLE outbox";

const CONNECTOR: &str = r#"{ "name": "shop-outbox", "config": {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "database.hostname": "localhost", "database.port": "PORT", "database.user": "postgres",
    "database.password": "secret", "database.dbname": "shop", "topic.prefix": "shop",
    "plugin.name": "pgoutput", "slot.name": "debezium", "publication.name": "dbz_publication",
    "table.include.list": "public.outbox",
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "value.converter": "org.apache.kafka.connect.storage.StringConverter",
    "transforms": "outbox", "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter" } }"#;

/// A `pg_recvlogical` process that holds Debezium's slot and confirms what it reads.
struct FakeDebezium(Child);

impl FakeDebezium {
    fn start(stage: &ManualEnv) -> Self {
        let child = Command::new(Postgres::programs().join("pg_recvlogical"))
            .args([
                "--start",
                "-f",
                "/dev/null",
                "-U",
                "postgres",
                "-h",
                "127.0.0.1",
                "-d",
                "shop",
                "--slot",
                "debezium",
            ])
            .args([
                "-p",
                &stage.postgres.port.to_string(),
                "--status-interval",
                "1",
                "--fsync-interval",
                "1",
            ])
            .args([
                "-o",
                "proto_version=1",
                "-o",
                "publication_names=dbz_publication",
            ])
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut client = stage.connect();
        let active = "SELECT FROM pg_replication_slots WHERE slot_name = 'debezium' AND active";
        eventually("pg_recvlogical holds the slot", || {
            client.query_opt(active, &[]).unwrap()
        });
        FakeDebezium(child)
    }
}

impl Drop for FakeDebezium {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn psql(stage: &ManualEnv, sql: &str) {
    let mut psql = Command::new(Postgres::programs().join("psql"));
    psql.args([
        "-X",
        "-q",
        "-v",
        "ON_ERROR_STOP=1",
        "-d",
        &stage.postgres.url("shop"),
    ]);
    // With a script file, psql runs each statement separately, as it does interactively.
    let script = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&script, sql).unwrap();
    let output = psql
        .arg("-f")
        .arg(&script)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{sql}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Asserts that the packages ship the configuration that the page shows.
fn assert_matches_packaged_config(shown: &str) {
    let text = std::fs::read_to_string(format!("{ROOT}/packaging/outbox-tailer.toml")).unwrap();
    let (_, configuration) = text.split_once("\n\n").unwrap();
    assert_eq!(
        configuration.trim_end(),
        shown,
        "packaging/outbox-tailer.toml"
    );
}

/// Asserts that a configuration fragment is valid.
fn assert_config_loads(text: &str) {
    let flags = Overrides {
        url: Some("postgres://tailer@localhost/shop".to_owned()),
        brokers: Some("localhost:9092".to_owned()),
        ..Overrides::default()
    };
    let loaded = config::parse(
        Some(text),
        "the page".to_owned(),
        std::iter::empty(),
        &flags,
    );
    loaded.unwrap_or_else(|e| panic!("{text}\n{}", e.line()));
}
