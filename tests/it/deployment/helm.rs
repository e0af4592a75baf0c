//! Renders the Helm chart, and runs what its pods would run against real servers.
//! `scripts/release/check-deployments.sh` gives the objects to a Kubernetes API server.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::support::helm::{Pod, config_text, example, list, object, render, text};
use crate::support::oracle::Topic;
use crate::support::schema_4;
use crate::support::servers::{self, Postgres, ROOT};
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::worker::{self, Worker};

#[apply(test)]
fn a_network_policy_admits_only_the_listed_peers() {
    let mut values = example();
    let is_policy = |object: &Value| object["kind"] == "NetworkPolicy";
    assert!(!render(&values).unwrap().iter().any(is_policy));
    let peers = json!([{ "podSelector": { "matchLabels": { "app": "prometheus" } } }]);
    let rules = json!([{ "ports": [{ "port": 9464 }], "from": peers }]);
    for (from, ingress) in [(peers, rules), (json!([]), Value::Null)] {
        values["networkPolicy"] = json!({ "enabled": true, "from": from });
        let objects = render(&values).unwrap();
        let policy = &object(&objects, "NetworkPolicy", "outbox-orders")["spec"];
        let workers = &object(&objects, "Deployment", "outbox-orders")["spec"];
        assert_eq!(policy["podSelector"], workers["selector"]);
        assert_eq!(policy["policyTypes"], json!(["Ingress"]));
        assert_eq!(policy["ingress"], ingress);
    }
}

#[apply(test)]
fn a_stream_with_an_owner_has_a_cron_job_that_never_runs_by_itself() {
    let long = "n".repeat(50);
    let mut values = example();
    values["streams"] = json!([
        { "name": "orders", "database": "shop", "ownerSecret": "shop-owner" },
        { "name": format!("{long}1"), "database": "shop", "ownerSecret": "shop-owner" },
        { "name": format!("{long}2"), "database": "shop", "ownerSecret": "shop-owner" },
        { "name": "no-job", "database": "shop", "init": { "enabled": false } },
    ]);
    let objects = render(&values).unwrap();
    let mut names = BTreeSet::new();
    for object in &objects {
        let has_secret = object.to_string().contains("shop-owner");
        assert_eq!(has_secret, text(&object["kind"]).ends_with("Job"));
        if object["kind"] == "CronJob" {
            assert_eq!(object["spec"]["suspend"], true);
            names.insert(text(&object["metadata"]["name"]));
        }
    }
    assert_eq!(names.len(), 3, "{names:?}");
    assert!(names.iter().all(|name| name.len() <= 52), "{names:?}");
}

#[apply(test)]
fn every_alert_links_to_its_section_at_the_runbook_url() {
    let url = "https://git.example.com/operations.md";
    let mut values = example();
    values["alerts"] = json!({ "enabled": true, "slot": true, "runbookUrl": url });
    let objects = render(&values).unwrap();
    let groups = list(&object(&objects, "PrometheusRule", "outbox-invoices")["spec"]["groups"]);
    assert_eq!(groups.len(), 2);
    for rule in groups.iter().flat_map(|group| list(&group["rules"])) {
        let link = text(&rule["annotations"]["runbook_url"]);
        let (page, section) = link.split_once('#').unwrap();
        let alert = text(&rule["alert"]).to_lowercase();
        assert_eq!(page, url);
        assert!(section.split('-').any(|name| name == alert), "{link}");
        assert_eq!(rule["annotations"]["runbook"], link);
    }
}

#[apply(test)]
fn the_runbook_url_is_the_default_of_the_workers() {
    let configured = |values: &Value| {
        let objects = render(values).unwrap();
        let config = config_text(object(&objects, "Deployment", "outbox-orders"));
        let mut lines = config.lines();
        lines.find_map(|line| Some(line.strip_prefix("runbook_url = ")?.to_owned()))
    };
    let mut values = example();
    values["alerts"] = json!({ "runbookUrl": "" });
    assert_eq!(configured(&values), None);
    values["alerts"]["runbookUrl"] = json!("https://git.example.com/operations.md");
    assert_eq!(
        configured(&values).unwrap(),
        r#""https://git.example.com/operations.md""#
    );
    values["defaults"]["config"]["observe"]["runbook_url"] = json!("https://wiki");
    assert_eq!(configured(&values).unwrap(), r#""https://wiki""#);
}

#[apply(test)]
#[before_release]
fn two_databases_on_one_server_are_installed_and_upgraded_from_the_values_alone() {
    let server = Postgres::stopped("18", &[]);
    let hba = "local all all trust\nhost all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n";
    std::fs::write(server.data.join("pg_hba.conf"), hba).unwrap();
    server.start_again();
    let server = Arc::new(server);
    let mut envs = [(); 2].map(|()| TestEnv::on(Arc::clone(&server), servers::shared_kafka()));
    envs[0].sql("CREATE ROLE tailer LOGIN REPLICATION PASSWORD 'of the worker'");

    // Only the addresses and the names differ from the example, and the test's servers use neither TLS nor SASL.
    let mut values = example();
    let mut secrets =
        json!({ "tailer": { "password": "of the worker" }, "postgres-ca": {}, "kafka": {} });
    values["defaults"]["host"] = json!(format!("127.0.0.1:{}", server.port));
    values["defaults"]["config"] = json!({
        "kafka": { "brokers": envs[0].brokers },
        "worker": { "window_bytes": 16_777_216, "shutdown_timeout_ms": 100_000 },
    });
    for (number, env) in envs.iter_mut().enumerate() {
        let (owner, database) = (format!("owner{number}"), env.database.clone());
        env.sql(&format!(
            "CREATE ROLE {owner} LOGIN REPLICATION PASSWORD 'of {owner}';
             GRANT CREATE ON DATABASE {database} TO {owner}; ALTER TABLE outbox_event OWNER TO {owner}"
        ));
        env.create_observer_now();
        let stream = &mut values["streams"][number];
        stream["database"] = json!(database);
        stream["config"]["outbox"][0]["topic"] = json!(env.topic.name);
        secrets[text(&stream["ownerSecret"])] =
            json!({ "username": owner, "password": format!("of {owner}") });
    }

    // Does what Helm and Kubernetes do for one stream: runs the Job, then replaces the workers one at a time.
    let deploy = |values: &Value, stream: &str, mut old: Vec<Worker>| -> Vec<Worker> {
        let objects = render(values).unwrap();
        let job = object(&objects, "Job", &format!("outbox-{stream}-init"));
        Pod::mount(job, &secrets).complete();
        let deployment = object(&objects, "Deployment", &format!("outbox-{stream}"));
        assert!(!deployment.to_string().contains("owner"), "{deployment:#}");
        let mut workers = Vec::new();
        for _ in 0..deployment["spec"]["replicas"].as_u64().unwrap() {
            workers.push(Pod::mount(deployment, &secrets).start());
            old.pop().iter_mut().for_each(Worker::stop);
        }
        assert_eq!(workers.len(), 2);
        workers
    };
    let orders = deploy(&values, "orders", Vec::new());
    let invoices = deploy(&values, "invoices", Vec::new());
    for env in &mut envs {
        env.insert(1, 20);
        assert_eq!(env.wait_delivered().0.len(), 20);
    }

    // The upgrade adds a table that already has rows to one stream, and changes nothing in the other.
    let name = format!("{}_returns", envs[0].topic.name);
    let returns = Topic::create(&envs[0].brokers, &name, 1, &[]);
    let insert = "INSERT INTO returns (order_id, revision, event_type, payload) SELECT 1, count(*) + 1, 'Returned', '{}' FROM returns";
    envs[0].sql(&format!(
        "CREATE TABLE returns (LIKE outbox_event INCLUDING ALL); ALTER TABLE returns OWNER TO owner0; {insert}"
    ));
    let stream = &mut values["streams"][0];
    stream["init"] = json!({ "args": ["--publish-existing"] });
    let tables = stream["config"]["outbox"].as_array_mut().unwrap();
    tables.push(json!({ "table": "public.returns", "topic": name }));
    let _workers = [
        deploy(&values, "orders", orders),
        deploy(&values, "invoices", invoices),
    ];
    envs[0].sql(insert);
    let ids: Vec<String> = envs[0].value("SELECT array_agg(event_id::text) FROM returns");
    assert_eq!(ids.len(), 2);
    returns.wait_for(&ids);
    for env in &mut envs {
        env.insert(1, 20);
        env.wait_delivered();
    }

    // The Job for one command has the owner's privileges.
    values["command"] =
        json!({ "stream": "invoices", "args": ["backfill", "--key", "1", "--json"] });
    let objects = render(&values).unwrap();
    let is_command = |object: &&Value| object["metadata"]["generateName"].is_string();
    envs[1].exempt(EVENTS, "backfill publishes them again");
    Pod::mount(objects.iter().find(is_command).unwrap(), &secrets).complete();
    assert_eq!(envs[1].topic.count(), 80);
}

/// Follows "Upgrading the schema" in docs/helm.md.
#[apply(test)]
#[before_release]
fn a_failed_job_two_streams_and_a_lost_slot_each_have_a_way_to_new_workers() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the chart names the slots");
    env.sql("CREATE TABLE second (LIKE outbox_event INCLUDING ALL)");
    let role = format!("tailer_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN REPLICATION"));
    let second = Topic::create(&env.brokers, &format!("{}_second", env.topic.name), 1, &[]);
    let mut values = example();
    let mut secrets = json!({ "tailer": { "password": "unused" }, "postgres-ca": {}, "kafka": {} });
    values["defaults"]["host"] = json!(format!("127.0.0.1:{}", env.postgres.port));
    values["defaults"]["workerRole"] = json!(role);
    values["defaults"]["config"] = json!({ "kafka": { "brokers": env.brokers } });
    let outboxes = [("outbox_event", &env.topic.name), ("second", &second.name)];
    for (number, (table, topic)) in outboxes.into_iter().enumerate() {
        let stream = &mut values["streams"][number];
        stream["database"] = json!(env.database);
        stream["config"]["outbox"] = json!([{ "table": table, "topic": topic }]);
        secrets[text(&stream["ownerSecret"])] =
            json!({ "username": "postgres", "password": "unused" });
    }
    let pod = |values: &Value, kind: &str, name: &str| {
        let objects = render(values).unwrap();
        let object = object(&objects, kind, &format!("outbox-{name}"));
        let template = object["spec"].get("jobTemplate").unwrap_or(object);
        Pod::mount(template, &secrets)
    };
    let run = |pod: Pod| worker::run(&pod.config, &pod.arguments());
    let jobs = ["orders-init", "invoices-init"];
    for job in jobs {
        pod(&values, "Job", job).complete();
    }
    env.sql(schema_4::DOWNGRADE);

    // A Job that refuses its configuration leaves the schema to the old workers.
    let mut wrong = values.clone();
    wrong["streams"][0]["config"]["outbox"][0]["key"] = json!("missing");
    assert_eq!(run(pod(&wrong, "Job", jobs[0])).code, Some(2));
    assert_eq!(
        env.value::<i32>("SELECT max(version) FROM outbox_tailer.schema_version"),
        4
    );

    // The Job of a lost slot converts the schema for both streams, and fails.
    env.sql(&format!(
        "SELECT pg_drop_replication_slot('outbox_{}__orders')",
        env.database
    ));
    env.insert(1, 3);
    let failed = run(pod(&values, "Job", jobs[0]));
    assert!(
        failed.code != Some(0) && failed.stderr.contains("upgraded schema"),
        "{failed:#?}"
    );
    // Without hooks, Helm deploys the workers and the CronJob.
    let mut invoices = pod(&values, "Deployment", "invoices").start();
    let id: String = env
        .value("INSERT INTO second VALUES (DEFAULT, 1, 1, 'Test', '1') RETURNING event_id::text");
    second.wait_for([&id]);
    let recovered = run(pod(&values, "CronJob", "orders-recover"));
    assert_eq!(recovered.code, Some(0), "{recovered:#?}");
    for job in jobs {
        pod(&values, "Job", job).complete();
    }
    let mut orders = pod(&values, "Deployment", "orders").start();
    env.insert(1, 2);
    env.topic.wait_for_count(5);
    orders.stop();
    invoices.stop();
}

#[apply(test)]
#[before_release]
fn the_usual_values_reach_the_objects() {
    let mut values = example();
    let spread = json!([{ "maxSkew": 2, "topologyKey": "zone" }]);
    values["commonLabels"] = json!({ "team": "shop", "app.kubernetes.io/name": "other" });
    values["alerts"]["slot"] = json!(true);
    values["defaults"]["topologySpreadConstraints"] = spread.clone();
    values["defaults"]["securityContext"] = json!({ "readOnlyRootFilesystem": false });
    values["streams"][1]["volumeMounts"] = json!([{ "name": "own", "mountPath": "/tmp/" }]);
    let objects = render(&values).unwrap();
    for labels in objects.iter().map(|object| &object["metadata"]["labels"]) {
        assert_eq!(labels["team"], "shop");
        assert_eq!(labels["app.kubernetes.io/name"], "outbox-tailer");
    }
    for name in ["outbox-orders", "outbox-invoices"] {
        let pod = &object(&objects, "Deployment", name)["spec"]["template"]["spec"];
        assert_eq!(pod["topologySpreadConstraints"], spread);
        let container = &pod["containers"][0];
        assert_eq!(
            container["securityContext"]["readOnlyRootFilesystem"],
            false
        );
        assert_eq!(
            container["securityContext"]["allowPrivilegeEscalation"],
            false
        );
        assert_eq!(
            container["volumeMounts"]
                .to_string()
                .matches("/tmp")
                .count(),
            1
        );
    }
    let rules = object(&objects, "PrometheusRule", "outbox-orders").to_string();
    assert!(
        rules.contains(r#"absent(outbox_slot_lost{slot=\"outbox_shop__orders\"})"#),
        "{rules}"
    );
}

#[apply(test)]
#[before_release]
fn default_slot_names_are_valid_distinct_and_stable() {
    let long = "d".repeat(60);
    let streams = [
        ("shop", "eu-orders"),
        ("shop_eu", "orders"),
        ("Shop EU", "a"),
        (long.as_str(), "b"),
        (long.as_str(), "c"),
    ];
    let mut values = example();
    values["streams"] = streams
        .iter()
        .map(|(database, name)| json!({ "name": name, "database": database, "ownerSecret": "o" }))
        .collect();
    let objects = render(&values).unwrap();
    let slots = streams.map(|(_, name)| {
        let config = config_text(object(&objects, "Deployment", &format!("outbox-{name}")));
        let config: toml::Table = config.parse().unwrap();
        config["postgres"]["slot"].as_str().unwrap().to_owned()
    });
    let cut = &long[..47];
    assert_eq!(
        slots,
        [
            "outbox_shop__eu_orders".to_owned(),
            "outbox_shop_eu__orders".to_owned(),
            "outbox_shop_eu__a_14b741f7".to_owned(),
            format!("outbox_{cut}_5f4c2135"),
            format!("outbox_{cut}_6b11f8d2"),
        ]
    );
}

#[apply(test)]
#[before_release]
fn values_that_would_share_a_slot_or_expose_a_credential_are_rejected() {
    let rejects = |says: &str, change: &dyn Fn(&mut Value)| {
        let mut values = example();
        change(&mut values);
        let error = render(&values).expect_err(says);
        assert!(error.contains(says), "{error}");
    };
    rejects("both use the name orders", &|values| {
        values["streams"][1]["name"] = json!("orders");
    });
    rejects("both use replication slot outbox_shop__orders", &|values| {
        values["streams"][1]["slot"] = json!("outbox_shop__orders");
        values["streams"][1]["host"] = json!("other,postgres.shop.svc");
    });
    rejects("both use publication outbox_shop__orders", &|values| {
        values["streams"][1]["database"] = json!("shop");
        values["streams"][1]["publication"] = json!("outbox_shop__orders");
    });
    rejects("/defaults/slot", &|values| {
        values["defaults"]["slot"] = json!("shared");
    });
    rejects("/config/postgres/slot", &|values| {
        values["defaults"]["config"]["postgres"]["slot"] = json!("shared");
    });
    rejects("/config/postgres/password", &|values| {
        values["defaults"]["config"]["postgres"]["password"] = json!("secret");
    });
    rejects("shop-owner is also given to workers", &|values| {
        values["streams"][1]["workerSecret"] = json!("shop-owner");
    });
    rejects("shop-owner is also given to workers", &|values| {
        values["defaults"]["secrets"]["shop-owner"] = json!(["password"]);
    });
    rejects("/init/args/0", &|values| {
        values["streams"][0]["init"] = json!({ "args": ["--start-over"] });
    });
    rejects("/init/args/0", &|values| {
        values["streams"][0]["init"] = json!({ "args": ["--accept", "records"] });
    });
    rejects("would take over while the poller runs", &|values| {
        values["defaults"]["config"]["worker"]["wait_for_takeover"] = json!(true);
        values["streams"][0]["init"] = json!({ "args": ["--publish-existing"] });
    });
    rejects("databse", &|values| {
        values["streams"][0]["databse"] = json!("shop");
    });
    rejects("requires serviceMonitor.enabled", &|values| {
        values["serviceMonitor"]["enabled"] = json!(false);
    });
}

#[apply(test)]
#[before_release]
fn each_stream_has_all_alerts_restricted_to_its_own_job() {
    let objects = render(&example()).unwrap();
    let source = std::fs::read_to_string(format!("{ROOT}/docker/prometheus/alerts.yml")).unwrap();
    let source: Value = serde_saphyr::from_str(&source).unwrap();
    let rules_of = |file: &Value| -> Vec<Value> {
        let groups = list(&file["groups"]).iter();
        groups.flat_map(|g| list(&g["rules"]).to_vec()).collect()
    };
    for name in ["outbox-orders", "outbox-invoices"] {
        let monitor = &object(&objects, "ServiceMonitor", name)["spec"];
        let labels = &object(&objects, "Service", name)["metadata"]["labels"];
        for (label, value) in monitor["selector"]["matchLabels"].as_object().unwrap() {
            assert_eq!(labels[label], *value);
        }
        let job = &monitor["endpoints"][0]["relabelings"][0]["replacement"];
        assert_eq!(*job, format!("outbox-tailer/shop/{name}"));

        let spec = &object(&objects, "PrometheusRule", name)["spec"];
        assert_eq!(rules_of(spec).len(), rules_of(&source).len());
        for (rule, original) in rules_of(spec).iter().zip(rules_of(&source)) {
            let (expr, matcher) = (text(&rule["expr"]), format!("{{job={job}"));
            let selectors = expr.matches("outbox_tailer_").count() + expr.matches("up{").count();
            assert_eq!(expr.matches(&matcher).count(), selectors, "{expr}");
            let unrestricted = expr
                .replace(&format!("up{matcher}"), r#"up{job=~".*outbox-tailer.*""#)
                .replace(&format!("{matcher}}}"), "")
                .replace(&format!("{matcher},"), "{");
            assert_eq!(original["expr"], unrestricted);
            assert_eq!(rule["labels"]["severity"], original["labels"]["severity"]);
        }
        let file = servers::folder("rules").join("rules.json");
        std::fs::write(&file, spec.to_string()).unwrap();
        let prometheus = servers::debian_package("prometheus").unwrap();
        let checked = Command::new(prometheus.join("usr/bin/promtool"))
            .args(["check", "rules"])
            .arg(file)
            .output()
            .unwrap();
        assert!(checked.status.success(), "{checked:?}");
    }
}
