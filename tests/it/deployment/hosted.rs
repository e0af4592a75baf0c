//! Imitates the documented behaviour of hosted services with local servers and proxies.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use outbox_tailer::internal::transactional_id;
use rdkafka::producer::Producer as _;
use serde_json::Value;

use crate::support::eventually;
use crate::support::findings::{findings, names};
use crate::support::kafka_proxy::{API_VERSIONS, Action, CREATE_TOPICS, DESCRIBE_CONFIGS};
use crate::support::oracle::{Topic, VISIBLE_LATER};
use crate::support::progress::wait_until_confirmed;
use crate::support::proxied::{hide_api, hide_describe_configs, use_kafka_proxy};
use crate::support::servers::{self, Kafka, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, OUTBOX, POSITIONS, TestEnv};
use crate::support::topics::open_transaction;
use crate::support::users::{ALL, SecuredKafka};

/// Overwrites each occurrence of `from` with `to`, which has the same length.
fn overwrite(bytes: &mut [u8], from: &str, to: &str) {
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(from.as_bytes()) {
            bytes[at..at + from.len()].copy_from_slice(to.as_bytes());
        }
    }
}

/// Reads a PostgreSQL message whose length ends at byte `head`: 4 in the startup message, and 5 in the others.
fn read_message(from: &mut TcpStream, head: usize) -> io::Result<Vec<u8>> {
    let mut message = vec![0; head];
    from.read_exact(&mut message)?;
    let length = u32::from_be_bytes(message[head - 4..].try_into().unwrap());
    message.resize(head - 4 + length as usize, 0);
    from.read_exact(&mut message[head..])?;
    Ok(message)
}

/// Connects through a proxy that puts a process id of its own into BackendKeyData, and lets `edit` change the startup message.
fn use_postgres_proxy(env: &mut TestEnv, edit: fn(&mut [u8])) {
    let (port, upstream) = (servers::free_port(), env.postgres.port);
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let serve = move |client: &mut TcpStream| -> io::Result<()> {
        let mut startup = read_message(client, 4)?;
        edit(&mut startup);
        let mut server = TcpStream::connect(("127.0.0.1", upstream))?;
        client.set_nodelay(true)?;
        server.write_all(&startup)?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        std::thread::spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            to.shutdown(Shutdown::Both)
        });
        loop {
            let mut message = read_message(&mut server, 5)?;
            if message[0] == b'K' {
                message[5] ^= 0x40;
            }
            client.write_all(&message)?;
        }
    };
    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || {
                let _ = serve(&mut client); // either side may disconnect at any time
                client.shutdown(Shutdown::Both)
            });
        }
    });
    env.configure(set().url(format!(
        "postgres://postgres@127.0.0.1:{port}/{}?sslmode=disable",
        env.database
    )));
}

/// Waits until `check` has the finding `name`, and returns all findings.
fn findings_with(env: &TestEnv, name: &str) -> Vec<Value> {
    eventually(name, || {
        Some(findings(env, &[])).filter(|found| names(found).contains(name))
    })
}

#[apply(test)]
fn the_worker_streams_through_a_proxy_that_invents_process_ids() {
    let mut env = TestEnv::new();
    use_postgres_proxy(&mut env, |_| {});
    env.init();
    let mut worker = env.start_and_deliver(10);
    let found = findings(&env, &[]);
    assert!(!names(&found).contains("pooler"), "{found:#?}");
    worker.stop();
}

#[apply(test)]
fn every_command_rejects_a_pooler_that_drops_startup_options() {
    let mut env = TestEnv::new();
    env.init();
    env.insert(1, 1);
    use_postgres_proxy(&mut env, |startup| {
        overwrite(startup, "-c row_security=off", &" ".repeat(19));
    });
    for command in [
        "verify",
        "repair",
        "locate --key 1",
        "backfill --dry-run",
        "recover",
        "prune --retention 1h",
        "init",
        "peek",
        "parked",
        "run",
    ] {
        let arguments = Vec::from_iter(command.split(' '));
        env.assert_usage_error(&arguments, &["connection pooler", "set postgres.url"]);
    }
    // `status` waits only a few seconds for a connection.
    eventually("status names the pooler", || {
        let status = env.run(&["status"]).stdout;
        let says = "MISTAKE: cannot use the connection pooler";
        status.starts_with(says).then_some(())
    });
    findings_with(&env, "pooler");
}

#[apply(test)]
fn a_prepared_statement_of_another_client_is_blamed_on_a_pooler() {
    let mut env = TestEnv::new();
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let (port, upstream) = (listener.local_addr().unwrap().port(), env.postgres.port);
    // Like a pooler in transaction mode, this hands out a session that another client has used.
    let serve = move |mut client: TcpStream| -> io::Result<u64> {
        let mut server = TcpStream::connect(("127.0.0.1", upstream))?;
        server.write_all(&read_message(&mut client, 4)?)?;
        let until_ready = |server: &mut TcpStream| -> io::Result<Vec<u8>> {
            let mut messages = Vec::new();
            loop {
                let message = read_message(server, 5)?;
                messages.extend(&message);
                if message[0] == b'Z' {
                    return Ok(messages);
                }
            }
        };
        let greeting = until_ready(&mut server)?;
        let sql = b"PREPARE s0 AS SELECT\0";
        server.write_all(&[&b"Q"[..], &(4 + sql.len() as u32).to_be_bytes(), sql].concat())?;
        until_ready(&mut server)?;
        client.write_all(&greeting)?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        std::thread::spawn(move || io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Both)));
        io::copy(&mut server, &mut client)
    };
    std::thread::spawn(move || listener.incoming().flatten().map(serve).count());
    env.configure(set().url(format!(
        "postgres://postgres@127.0.0.1:{port}/{}?sslmode=disable",
        env.database
    )));
    env.assert_usage_error(&["init"], &["connection pooler", "set postgres.url"]);
}

/// Crashes the server and promotes it, which keeps its slots. The buffers that recovery dirties delay the first checkpoint.
fn promote_in_place(env: &mut TestEnv) {
    // Without its history file, a server cannot recover from a segment that begins on an earlier timeline.
    env.sql("SELECT pg_switch_wal()");
    env.sql("CHECKPOINT");
    env.sql("DROP TABLE IF EXISTS noise; CREATE TABLE noise AS SELECT repeat('x', 900) FROM generate_series(1, 4000)");
    env.postgres.stop("immediate");
    std::fs::write(env.postgres.data.join("standby.signal"), "").unwrap();
    env.postgres.start_again();
    env.client = env.postgres.connect(&env.database);
    assert!(env.value::<bool>("SELECT pg_promote(true, 170)"));
}

fn on_its_own_server() -> TestEnv {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.exempt(POSITIONS, "a crash moves the slot back");
    env.configure(set().witness(format!("topic = 'witness.{}'", env.database)));
    env
}

fn remove_history(env: &mut TestEnv, timeline: u32) {
    env.sql("CHECKPOINT");
    let file = format!("pg_wal/{timeline:08X}.history");
    std::fs::remove_file(env.postgres.data.join(file)).unwrap();
}

fn last_witness_record(env: &TestEnv) -> Value {
    let name = format!("witness.{}", env.database);
    let topic = Topic::at(&env.kafka.brokers(), &name, 1);
    serde_json::from_str(&topic.read().last().unwrap().value()).unwrap()
}

#[apply(test)]
#[before_release]
fn a_missing_history_file_halts_the_worker_only_after_a_failover() {
    let mut env = on_its_own_server();
    promote_in_place(&mut env);
    remove_history(&mut env, 2);
    env.init();
    let mut worker = env.start_and_deliver(10);
    worker.wait_for_log("no history file for its timeline 2");
    findings_with(&env, "timeline_history");
    worker.stop();

    promote_in_place(&mut env);
    remove_history(&mut env, 3);
    env.exempt(EVENTS, "the observer slot cannot cross the timelines");
    let mut worker = env.start();
    let refusal = worker.wait_for_refusal("identity");
    assert!(refusal.contains("history file"), "{refusal}");
    env.insert(2, 5);
    env.run_ok(&["recover", "--accept-identity"]);
    worker.wait_until_streaming();
    env.insert(3, 1);
    eventually("the events of the new timeline arrive", || {
        let keys = Vec::from_iter(env.topic.read().iter().map(|message| message.key()));
        let count = |key: &str| keys.iter().filter(|other| *other == key).count();
        (count("2") == 5 && count("3") == 1).then_some(())
    });
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_timeline_is_known_without_pg_walfile_name_and_its_history_is_remembered() {
    let mut env = on_its_own_server();
    env.sql("ALTER FUNCTION pg_catalog.pg_walfile_name RENAME TO unavailable");
    env.init();
    promote_in_place(&mut env);
    let mut worker = env.start_and_deliver(10);
    // The last checkpoint is usually still on timeline 1, which would look like an older copy.
    let status = env.run_retrying_timeouts(&["status"]);
    assert!(matches!(status.code, Some(0 | 4 | 6)), "{status:#?}");
    eventually("status is fine", || {
        (env.run(&["status"]).code == Some(0)).then_some(())
    });
    env.run_ok(&["verify"]);
    worker.stop();

    let before = last_witness_record(&env);
    assert_eq!(before["history"][0][0], 1);
    remove_history(&mut env, 2);
    env.exempt(EVENTS, "the observer slot cannot cross the timelines");
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    let after = eventually("the new worker has written a witness record", || {
        Some(last_witness_record(&env)).filter(|record| record["epoch"] != before["epoch"])
    });
    assert_eq!(after["history"], before["history"]);
    worker.stop();
}

fn use_dead_letters(env: &mut TestEnv) -> String {
    let topic = format!("letters.{}", env.database);
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}'\non_poison = 'dead_letter'\ndead_letter_topic = '{topic}'",
        env.topic.name
    );
    topic
}

#[apply(test)]
#[before_release]
fn every_command_works_without_describe_configs() {
    let mut env = TestEnv::new();
    let letters = use_dead_letters(&mut env);
    hide_describe_configs(&mut env);
    env.init();
    let mut worker = env.start_and_deliver(10);
    worker.wait_for_log("the brokers do not support DescribeConfigs");
    let found = findings_with(&env, "topic_settings_unsupported");
    assert!(names(&found).contains("replication_factor"), "{found:#?}");
    let verified = env.run_ok(&["verify"]);
    assert!(
        verified.stderr.contains("retention settings are unknown"),
        "{verified:#?}"
    );

    // Only the broker can tell that this event is too large.
    env.exempt(EVENTS, "an event is dead-lettered, and the slot is dropped");
    env.exempt(POSITIONS, "the slot is dropped");
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'Large', to_jsonb(repeat('x', 1500000)))");
    env.insert(3, 1);
    let letters = Topic::at(&env.kafka.brokers(), &letters, 1);
    assert!(letters.wait_for_count(1)[0].value().len() > 1_500_000);
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    env.insert(4, 5);
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    env.run_ok(&["recover", "--wait", "100"]);
    let messages = env.topic.read();
    let recovered = messages.iter().filter(|message| message.key() == "4");
    assert_eq!(recovered.count(), 5);
}

#[apply(test)]
#[before_release]
fn without_create_topics_init_asks_for_the_topics() {
    let mut env = TestEnv::new();
    env.settings.witness = format!("topic = 'witness.{}'", env.database);
    use_kafka_proxy(&mut env, API_VERSIONS, || {
        Action::EditResponse(hide_api::<CREATE_TOPICS>)
    });
    env.assert_usage_error(&["init"], &["witness topic", "create it manually"]);
    env.settings.witness = "kind = 'none'".to_owned();
    use_dead_letters(&mut env);
    env.write_config();
    env.assert_usage_error(&["init"], &["dead-letter", "create the topic manually"]);
}

/// The proxy garbles the size limits that the service would not allow, so that the broker rejects them.
#[apply(test)]
#[before_release]
fn the_dead_letter_topic_gets_the_highest_size_limit_that_is_allowed() {
    fn allow_8_mib(request: &mut [u8]) {
        overwrite(request, "10485760", "too much");
    }
    fn allow_only_the_default(request: &mut [u8]) {
        overwrite(request, "max.message.bytes", "not.allowed.bytes");
    }
    type Policy = fn() -> Action;
    let cases: [(Policy, &str); 2] = [
        (|| Action::EditRequest(allow_8_mib), "is 8388608"),
        (
            || Action::EditRequest(allow_only_the_default),
            "is the broker's default",
        ),
    ];
    for (action, expected) in cases {
        let mut env = TestEnv::new();
        let letters = use_dead_letters(&mut env);
        use_kafka_proxy(&mut env, CREATE_TOPICS, action);
        let output = env.run_ok(&["init", "--wait", "100"]);
        assert!(output.stderr.contains(expected), "{output:#?}");
        let letters = Topic::at(&env.kafka.brokers(), &letters, 1);
        assert!(letters.exists());
        let found = findings_with(&env, "replication_factor");
        assert!(!names(&found).contains("dead_letter_retention"));
    }
}

#[apply(test)]
#[before_release]
fn a_broker_without_min_insync_replicas_causes_no_warning() {
    let cluster = Kafka::cluster(&[]);
    // The finding about compaction shows that the settings were read.
    let settings = [("min.insync.replicas", "1"), ("cleanup.policy", "compact")];
    let (postgres, kafka) = (servers::shared_postgres(), Arc::clone(&cluster[0]));
    let mut env = TestEnv::with(postgres, kafka, OUTBOX, &settings);
    let warns = |env: &TestEnv| {
        names(&findings_with(env, "topic_compacted")).contains("min_insync_replicas")
    };
    assert!(warns(&env));
    use_kafka_proxy(&mut env, DESCRIBE_CONFIGS, || {
        Action::EditResponse(|response| overwrite(response, "min.insync", "not.listed"))
    });
    assert!(!warns(&env));
}

fn set_prefix(env: &mut TestEnv, login: &str, prefix: &str) {
    env.configure(set().kafka(format!(
        "{login}\ndelivery = 'exactly_once'\ntransactional_id_prefix = '{prefix}'"
    )));
}

fn with_transactions(kafka: Arc<Kafka>) -> TestEnv {
    let mut env = TestEnv::on(servers::shared_postgres(), kafka);
    env.exempt(&[Invariant::PositionBehindTopic], VISIBLE_LATER);
    env.settings.witness = format!("topic = 'witness.{}'", env.database);
    env
}

/// A producer with the previous worker's transactional id stands in for a worker that has stalled in a transaction.
#[apply(test)]
#[before_release]
fn a_new_prefix_fences_the_previous_one_and_aborts_its_transaction() {
    let mut env = with_transactions(servers::shared_kafka());
    env.write_config();
    env.init();
    let system: String = env.value("SELECT system_identifier::text FROM pg_control_system()");
    let prefixes = ["outbox-tailer", "billing.", "shop.", "outbox-tailer"];
    for (previous, prefix) in prefixes.iter().zip(&prefixes[1..]) {
        let id = transactional_id(previous, &system, &env.slot);
        let stalled = open_transaction(&env.topic, &id, "stalled");
        set_prefix(&mut env, "", prefix);
        let mut worker = env.start_streaming();
        assert!(stalled.commit_transaction(Duration::from_secs(60)).is_err());
        // This worker publishes nothing, so the next one relies on the record that it wrote when it started.
        if *prefix != "billing." {
            env.insert(1, 10);
            assert_eq!(wait_until_confirmed(&mut env), 0);
        }
        worker.kill();
    }

    // `recover` fences the previous prefix too.
    env.wait_slot_released();
    let id = transactional_id("outbox-tailer", &system, &env.slot);
    let stalled = open_transaction(&env.topic, &id, "stalled");
    env.exempt(POSITIONS, "the slot is dropped");
    env.insert(1, 5);
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    set_prefix(&mut env, "", "billing.");
    env.run_ok(&["recover", "--wait", "100"]);
    assert!(stalled.commit_transaction(Duration::from_secs(60)).is_err());
    assert_eq!(env.wait_delivered().1.duplicates, 0);
}

#[apply(test)]
#[before_release]
fn a_team_needs_acls_only_on_its_own_prefix() {
    let broker = SecuredKafka::start(&["billing", "shop"], &[]);
    let mut env = with_transactions(Arc::clone(&broker.kafka));
    env.write_config();
    env.init();
    for team in ["billing", "shop"] {
        broker.allow(team, &env.topic.name, &[ALL]);
        broker.allow(team, &format!("witness.{}", env.database), &[ALL]);
        broker.allow_transactions(team, &format!("{team}."));
    }
    let login = "sasl_password = 'S3cr3t'";
    broker.log_in(&mut env, "billing");
    set_prefix(&mut env, login, "billing.");
    env.start_and_deliver(10).stop();

    // A user who cannot fence the previous worker does not publish.
    broker.log_in(&mut env, "shop");
    set_prefix(&mut env, login, "shop.");
    env.insert(1, 10);
    let mut worker = env.start();
    worker.wait_for_log("transactional ids that begin with billing.");
    assert!(worker.stream_starts().is_empty());
    worker.stop();
    let found = findings_with(&env, "transactions_denied");
    assert!(format!("{found:?}").contains("--transactional-id billing."));

    // The way out that the hint gives.
    broker.log_in(&mut env, "shop");
    env.start_and_deliver(1).stop();
    set_prefix(&mut env, login, "shop.");
    env.start_and_deliver(10).stop();
    assert_eq!(wait_until_confirmed(&mut env), 0);
}

#[apply(test)]
#[before_release]
fn invalid_prefixes_and_unsendable_extensions_are_rejected() {
    let mut env = TestEnv::new();
    for prefix in ["", "two words", &"x".repeat(129)] {
        set_prefix(&mut env, "", prefix);
        env.assert_usage_error(&["init"], &["kafka.transactional_id_prefix is invalid"]);
    }
    env.settings.properties = "'sasl.oauthbearer.extensions' = 'logicalCluster=lkc-1'".to_owned();
    for source in ["oauth_token_file = 'f'", "oauth_token_command = ['true']"] {
        env.configure(set().kafka(source.to_owned()));
        env.assert_usage_error(&["init"], &["extensions cannot be sent", "oidc"]);
    }
}
