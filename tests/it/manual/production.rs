//! Replaces a poller as the manual does, goes to production, and then follows the Helm page's continuation. The configurations come from the pages.
//! `scripts/release/check-service.sh` follows the same steps under systemd.

use std::collections::BTreeMap;
use std::time::Duration;

use postgres::Client;
use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::{Value, json};

use super::stage::ManualEnv;
use super::{
    COMPARE, CUT_OVER, MARK_SENT, MIGRATION, PRODUCTION, TUTORIAL, WRITE, prepare_section, psql,
};
use crate::support::blocks::{PagePart, parts};
use crate::support::eventually;
use crate::support::helm::{Pod, example, object, render};
use crate::support::oracle::Topic;
use crate::support::pages::yaml_blocks;
use crate::support::servers::{self, ROOT};
use crate::support::worker::{self, Worker};

/// Publishes the pending rows with librdkafka's default partitioner, which is not the worker's.
pub(super) fn poll_once(client: &mut Client, brokers: &str) {
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", "true")
        .create()
        .unwrap();
    let pending = "SELECT event_id::text, order_id::text, revision::text FROM outbox_event e
        WHERE status = 'NEW' ORDER BY e.revision";
    for row in client.query(pending, &[]).unwrap() {
        let header = |key, column| Header {
            key,
            value: Some(row.get::<_, &str>(column)),
        };
        let headers = OwnedHeaders::new()
            .insert(header("id", 0))
            .insert(header("revision", 2));
        let record = BaseRecord::to("orders").key(row.get::<_, &str>(1));
        producer
            .send(record.payload("{}").headers(headers))
            .unwrap();
    }
    producer.flush(Duration::from_secs(60)).unwrap();
    client.batch_execute(MARK_SENT).unwrap();
}

/// Asserts that the topic has every row exactly once, and each key's events in one partition and in order.
pub(super) fn assert_delivered(stage: &ManualEnv) {
    let ids = "SELECT array_agg(event_id::text) FROM outbox_event";
    let ids: Vec<String> = stage.connect().query_one(ids, &[]).unwrap().get(0);
    let records = Topic::at(&stage.localize("localhost:9092"), "orders", 6).wait_for(&ids);
    assert_eq!(records.len(), ids.len());
    let mut latest = BTreeMap::new();
    for record in records {
        let revision: u64 = record.header("revision").unwrap().parse().unwrap();
        if let Some((partition, earlier)) =
            latest.insert(record.key(), (record.partition, revision))
        {
            assert!(
                partition == record.partition && earlier < revision,
                "{record:?}"
            );
        }
    }
}

pub(super) fn page(name: &str) -> Vec<PagePart> {
    parts(&std::fs::read_to_string(format!("{ROOT}/{name}")).unwrap())
}

/// Returns the parts of a page from this heading to the next.
fn section(name: &str, heading: &str) -> Vec<PagePart> {
    let mut parts = page(name);
    let mut is_inside = false;
    parts.retain(|part| {
        if let PagePart::Heading(found) = part {
            is_inside = found == heading;
        }
        is_inside
    });
    assert!(!parts.is_empty(), "{name} has no section {heading}");
    parts
}

/// Returns the way from a poller to production, which alternates between two pages.
fn takeover() -> Vec<PagePart> {
    let sections = [
        (TUTORIAL, "Tutorial"),
        (MIGRATION, COMPARE),
        (TUTORIAL, "1. Prepare PostgreSQL"),
        (TUTORIAL, "2. Configure"),
        (MIGRATION, CUT_OVER),
        (TUTORIAL, "4. Start the worker"),
    ];
    let parts = sections
        .into_iter()
        .flat_map(|(name, heading)| section(name, heading));
    parts.chain(page(PRODUCTION)).collect()
}

/// Runs all that needs no `sudo`, stops the worker, and returns the last configuration.
pub(super) fn follow(stage: &mut ManualEnv, parts: Vec<PagePart>) -> toml::Table {
    let brokers = stage.localize("localhost:9092");
    let mut config = toml::Table::new();
    for part in parts {
        match part {
            PagePart::Heading(heading) => prepare_section(stage, TUTORIAL, &heading, &mut None),
            PagePart::Sql(sql) => psql(stage, &sql),
            PagePart::Toml(file, text) => {
                for (name, section) in text.parse::<toml::Table>().unwrap() {
                    match (config.get_mut(&name), section) {
                        (Some(toml::Value::Table(old)), toml::Value::Table(new)) => old.extend(new),
                        (_, section) => drop(config.insert(name, section)),
                    }
                }
                stage.write(&file, &config.to_string());
            }
            PagePart::Console(steps) => {
                for step in steps {
                    let mut poll = |client: &mut Client| poll_once(client, &brokers);
                    let pending = "still to be delivered by the pollers";
                    stage.run_and_compare(&step, &mut [(pending, &mut poll)]);
                    if step.command.ends_with("--dry-run") {
                        let printed = stage.printed("output");
                        let remedies = ["\"crc32\"", "--accept moved-keys"];
                        assert!(remedies.iter().all(|it| printed.contains(it)), "{printed}");
                        let kafka = config["kafka"].as_table_mut().unwrap();
                        kafka.insert("partitioner".into(), "crc32".into());
                        stage.write("outbox-tailer.toml", &config.to_string());
                    }
                }
            }
            PagePart::NotRun(_) => {}
            other => panic!("this test does not follow {other:?}"),
        }
    }
    assert!(stage.mismatches.is_empty(), "{:#?}", stage.mismatches);
    stage.stop();
    config
}

#[apply(test)]
#[before_release]
fn the_tutorial_leads_to_production_on_hosts_and_then_with_the_chart() {
    let mut stage = ManualEnv::new();
    let config = follow(&mut stage, takeover());

    // The workers of both hosts.
    let config = config.to_string().replace("0.0.0.0:9464", "127.0.0.1:0");
    let config = stage.localize(&config);
    let file = servers::folder("production").join("outbox-tailer.toml");
    std::fs::write(&file, &config).unwrap();
    let mut on_hosts = [(); 2].map(|()| Worker::start(&file, &[]));
    for worker in &mut on_hosts {
        eventually("the worker streams or stands by", || {
            (worker.get("/readyz?standby=ok").0 == 200).then_some(())
        });
    }
    stage.sql(WRITE);
    assert_delivered(&stage);
    let checked = worker::run(&file, &["check"]);
    assert!(matches!(checked.code, Some(0 | 6)), "{checked:#?}");

    // The Helm page. The test's servers use neither TLS nor SASL.
    let mut config = json!(config.parse::<toml::Table>().unwrap());
    config.as_object_mut().unwrap().remove("postgres");
    config["observe"].as_object_mut().unwrap().remove("listen");
    let continuation: Value = serde_saphyr::from_str(&yaml_blocks("docs/helm.md")[0]).unwrap();
    let mut values = example();
    values["defaults"]["host"] = json!(stage.localize("pg1:5432,pg2:5432"));
    values["defaults"]["config"] = json!({});
    values["streams"] = continuation["streams"].clone();
    values["streams"][0]["config"] = config;
    let objects = render(&values).unwrap();
    let secrets = json!({
        "shop-owner": { "username": "shop_owner", "password": "secret" },
        "tailer": { "password": "secret" }, "postgres-ca": {}, "kafka": {},
    });
    Pod::mount(object(&objects, "Job", "outbox-orders-init"), &secrets).complete();
    let deployment = object(&objects, "Deployment", "outbox-orders");
    let start_pods = || [(); 2].map(|()| Pod::mount(deployment, &secrets).start());
    let mut pods = start_pods();
    on_hosts.iter_mut().for_each(Worker::stop);
    stage.sql(WRITE);
    assert_delivered(&stage);
    let slots = "SELECT string_agg(slot_name, ' ') FROM pg_replication_slots";
    let slots: String = stage.connect().query_one(slots, &[]).unwrap().get(0);
    assert_eq!(slots, "outbox_tailer");

    // The CronJob's Job recovers from a lost slot. With the plugin's arguments, it makes the cutover permanent.
    let job = &object(&objects, "CronJob", "outbox-orders-recover")["spec"]["jobTemplate"];
    let job = Pod::mount(job, &secrets);
    let run_job = |arguments: &[&str]| {
        let ended = worker::retry_timeouts(arguments, || worker::run(&job.config, arguments));
        assert_eq!(ended.code, Some(0), "{ended:#?}");
    };
    pods.iter_mut().for_each(Worker::stop);
    stage.sql(WRITE);
    eventually("the slot is released", || {
        let lose = "SELECT pg_drop_replication_slot('outbox_tailer')";
        stage.connect().batch_execute(lose).ok()
    });
    run_job(&job.arguments());
    assert_delivered(&stage);
    run_job(&["cutover", "--for-good"]);

    // The next upgrade works without the trigger.
    Pod::mount(object(&objects, "Job", "outbox-orders-init"), &secrets).complete();
    let mut pods = start_pods();
    stage.sql(WRITE);
    assert_delivered(&stage);
    pods.iter_mut().for_each(Worker::stop);
}
