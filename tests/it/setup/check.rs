//! Tests that `check` reports each fault under its name, that its fixes work, and that it reports
//! nothing on a correct setup.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::Value;

use crate::support::eventually;
use crate::support::findings::{
    LATE, apply_fixes, assert_findings, findings, fix_of, grant_passes, names,
};
use crate::support::oracle::Topic;
use crate::support::servers::{self, Kafka, Postgres, before_postgres_18, is_at_least};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, OUTBOX, TestEnv};
use crate::support::users::SecuredKafka;

/// The setup is PostgreSQL 18 with `max_slot_wal_keep_size` above `max_wal_size`, and three brokers
/// with replication factor 3 and `min.insync.replicas` 2. All other settings are defaults.
#[apply(test)]
fn a_correct_setup_has_no_findings() {
    let brokers = Kafka::cluster(&[servers::LONG_SESSION, "replica.lag.time.max.ms=30000"]);
    let server = Postgres::start(&["max_slot_wal_keep_size=10GB"]);
    let mut env = TestEnv::on(Arc::new(server), Arc::clone(&brokers[0]));
    let before = env.inventory();
    assert_findings(&env, &[], &["not_set_up"]);
    assert_eq!(env.inventory(), before);
    env.init();
    let before = env.inventory();
    assert_findings(&env, &[], &[]);
    assert_eq!(env.inventory(), before);
    // A running worker causes no finding, however fast its position advances.
    let mut worker = env.start_streaming();
    let waits = worker.logged("waiting: ").len();
    let load = Load::start(&env, 2, Duration::from_millis(20));
    for _ in 0..3 {
        assert_findings(&env, &[], &[]);
    }
    load.stop();
    worker.stop();
    env.insert(1, 10);
    assert_findings(&env, &[], &[]);
    assert!(worker.logged("waiting: ").len() == waits && worker.logged("session ended").len() == 1);
}

/// Outbox tables with one fault each. `odd` has no payload column.
const FAULTY_TABLES: &str = "
    CREATE TABLE filtered (LIKE outbox_event INCLUDING ALL);
    CREATE TABLE narrowed (LIKE outbox_event INCLUDING ALL);
    CREATE TABLE left_out (LIKE outbox_event INCLUDING ALL);
    ALTER TABLE left_out ALTER order_id DROP NOT NULL;
    CREATE UNLOGGED TABLE unlogged (LIKE outbox_event INCLUDING ALL);
    CREATE TABLE parted (LIKE outbox_event, PRIMARY KEY (event_id, order_id)) PARTITION BY HASH (order_id);
    CREATE TABLE part PARTITION OF parted FOR VALUES WITH (MODULUS 1, REMAINDER 0);
    CREATE TABLE bare (LIKE outbox_event);
    CREATE UNIQUE INDEX ON bare (event_id);
    CREATE TABLE odd (LIKE outbox_event INCLUDING ALL);
    ALTER TABLE odd DROP payload;
    CREATE TABLE noise (n int);
    INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 1, 'x', '{}');
    BEGIN; INSERT INTO noise VALUES (1); PREPARE TRANSACTION 'forgot''ten'";

fn configure(env: &mut TestEnv, tables: &[&str]) {
    let entry = |table: &&str| {
        format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    env.configure(set().outbox(tables.iter().map(entry).collect::<String>()));
}

/// Combines every fault of the server's settings with every fault of a publication's tables.
#[apply(test)]
#[before_release]
#[unless(before_postgres_18)]
fn faults_of_server_and_tables_are_found_and_gone_after_their_fix() {
    let settings = [
        "wal_level=replica",
        "max_replication_slots=1",
        "max_wal_senders=0",
        "idle_replication_slot_timeout=1h",
        "max_prepared_transactions=5",
        "autovacuum=off", // its transactions would be reported as old
    ];
    let server = Arc::new(Postgres::start(&settings));
    let mut env = TestEnv::with(Arc::clone(&server), servers::shared_kafka(), OUTBOX, &[]);
    // There is no standby server, so a synchronous commit would wait forever.
    env.sql("ALTER ROLE postgres SET synchronous_commit = local");
    env.client = env.connect();
    for statement in FAULTY_TABLES.split(';') {
        env.sql(statement);
    }
    let publication = env.publication.clone();
    env.sql(&format!(
        "CREATE PUBLICATION {publication} FOR TABLE outbox_event, filtered WHERE (event_type = 'A'),
           narrowed (event_id, order_id), parted, bare, odd WITH (publish = 'update, delete')"
    ));
    env.sql("SELECT pg_create_physical_replication_slot('standby')");
    env.sql("ALTER SYSTEM SET synchronized_standby_slots = 'standby'");
    env.reload("SET synchronous_standby_names = '*'");
    eventually("the settings are in force", || {
        env.connect()
            .query_one("SHOW synchronous_standby_names", &[])
            .unwrap()
            .get::<_, String>(0)
            .contains('*')
            .then_some(())
    });
    let mut forgotten = env.connect();
    forgotten
        .batch_execute("BEGIN; INSERT INTO noise VALUES (2)")
        .unwrap();
    let tables = [
        "outbox_event",
        "filtered",
        "narrowed",
        "left_out",
        "unlogged",
        "parted",
        "bare",
        "odd",
        "gone",
    ];
    configure(&mut env, &tables);

    let arguments = ["--old-transaction", "0"];
    let remain = [
        "column",
        "not_set_up",
        "nullable_column",
        "replication_factor",
        "rows_before_slot",
        "table_missing",
        "updates_missing",
    ];
    let mended = [
        "idle_timeout",
        "old_transaction",
        "prepared_transaction",
        "publication_columns",
        "publication_excess",
        "publication_filter",
        "publication_root",
        "publication_without_inserts",
        "publication_without_table",
        "replica_identity",
        "replication_slots",
        "synchronized_standby",
        "synchronous_standby",
        "table_kind",
        "wal_level",
        "wal_senders",
        "wal_unlimited",
    ];
    let mut found = assert_findings(&env, &arguments, &[&remain[..], &mended].concat());
    // The finding must also appear for a role without pg_read_all_stats, which cannot see
    // sync_state.
    let role = format!("sees_little_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN"));
    env.log_in_as(&role);
    assert!(names(&findings(&env, &arguments)).contains("synchronous_standby"));
    env.log_in_as("postgres");
    for finding in &mut found {
        if finding["name"] == "synchronous_standby" {
            let fix = fix_of(finding).replace("<the names of your standbys, or ''>", "''");
            finding["steps"] = serde_json::json!([{ "text": fix }]); // fill in the fix's placeholder
        }
    }
    found.retain(|finding| finding["name"] != "replica_identity"); // it ends with the excess
    apply_fixes(&server.url(&env.database), &found, &mended);
    server.stop("fast");
    server.start_again();
    // The formerly unlogged table can now be added to the publication.
    let found = assert_findings(
        &env,
        &arguments,
        &[&remain[..], &["publication_without_table"]].concat(),
    );
    apply_fixes(&server.url(&env.database), &found, &mended);
    assert_findings(&env, &arguments, &remain);

    // The remaining findings need a configuration change and `init --from-now`.
    configure(&mut env, &tables[..7]);
    env.configure(set().without_updates()); // `bare` has no primary key
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    // Without updates, a NULL key is final, so that finding now has a statement.
    let found = assert_findings(&env, &arguments, &["nullable_column", "replication_factor"]);
    apply_fixes(&server.url(&env.database), &found, &["nullable_column"]);
    assert_findings(&env, &arguments, &["replication_factor"]);
}

/// A fault in the objects that `init` creates: the finding's name, the SQL that causes it, and the
/// SQL that undoes it.
struct Fault {
    name: &'static str,
    seed: &'static str,
    undo: &'static str,
}

/// `{slot}`, `{publication}` and `{topic}` are substituted. `kept_{slot}` is a copy of the slot,
/// and `kept_position` a copy of the position row.
const FAULTS: &[Fault] = &[
    Fault { name: "slot_missing", seed: "SELECT pg_drop_replication_slot('{slot}')", undo: COPY_BACK },
    Fault {
        name: "slot_kind",
        seed: "SELECT pg_drop_replication_slot('{slot}');
               SELECT pg_create_physical_replication_slot('{slot}')",
        undo: "SELECT pg_drop_replication_slot('{slot}'); SELECT pg_copy_logical_replication_slot('kept_{slot}', '{slot}')",
    },
    Fault {
        name: "gap",
        seed: "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 1, 'x', '{}');
               SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())",
        undo: "SELECT pg_drop_replication_slot('{slot}'); SELECT pg_copy_logical_replication_slot('kept_{slot}', '{slot}')",
    },
    Fault {
        name: "position_missing",
        seed: "DELETE FROM outbox_tailer.position",
        undo: "INSERT INTO outbox_tailer.position SELECT * FROM kept_position",
    },
    Fault {
        name: "identity",
        seed: "UPDATE outbox_tailer.position SET system_identifier = '1'",
        undo: RESTORE_POSITION,
    },
    Fault {
        name: "publication_name",
        seed: "UPDATE outbox_tailer.position SET publication = 'other'",
        undo: RESTORE_POSITION,
    },
    Fault {
        name: "outbox_tables",
        seed: "UPDATE outbox_tailer.position SET descriptor = jsonb_set(descriptor, '{tables,public.other}', 'null')",
        undo: RESTORE_POSITION,
    },
    Fault {
        name: "another_kafka_cluster",
        seed: "UPDATE outbox_tailer.position SET kafka_cluster = 'other'",
        undo: RESTORE_POSITION,
    },
    Fault {
        name: "partitions_gone",
        seed: "UPDATE outbox_tailer.position SET partitions = '{\"{topic}\": 12}'",
        undo: RESTORE_POSITION,
    },
    Fault {
        name: "partitions_grown",
        seed: "UPDATE outbox_tailer.position SET partitions = '{\"{topic}\": 3}'",
        undo: RESTORE_POSITION,
    },
    Fault {
        name: "poison",
        seed: "UPDATE outbox_tailer.position SET refusal = jsonb_build_object('kind', 'poison', 'message', 'event 1',
                 'decision', (SELECT max(id) FROM outbox_tailer.audit))",
        undo: RESTORE_POSITION,
    },
    Fault {
        name: "schema_version",
        seed: "INSERT INTO outbox_tailer.schema_version VALUES (99)",
        undo: "DELETE FROM outbox_tailer.schema_version WHERE version = 99",
    },
    Fault {
        name: "publication_changed",
        seed: "ALTER PUBLICATION {publication} SET (publish = 'insert, update')",
        undo: "",
    },
];

const COPY_BACK: &str = "SELECT pg_copy_logical_replication_slot('kept_{slot}', '{slot}')";
const RESTORE_POSITION: &str = "DELETE FROM outbox_tailer.position; INSERT INTO outbox_tailer.position SELECT * FROM kept_position";

#[apply(test)]
#[before_release]
fn faults_of_slot_and_position_are_found() {
    let mut env = TestEnv::new();
    env.init();
    let slot = env.slot.clone();
    let publication = env.publication.clone();
    let topic = env.topic.name.clone();
    let sql = |env: &mut TestEnv, text: &str| {
        let text = text
            .replace("{slot}", &slot)
            .replace("{publication}", &publication);
        env.sql(&text.replace("{topic}", &topic));
    };
    sql(
        &mut env,
        "SELECT pg_copy_logical_replication_slot('{slot}', 'kept_{slot}')",
    );
    sql(
        &mut env,
        "CREATE TABLE kept_position AS SELECT * FROM outbox_tailer.position",
    );
    // The shared test servers always cause these warnings.
    let always = ["replication_factor", "wal_unlimited"];
    assert_findings(&env, &[], &always);
    if is_at_least(17) {
        // A copied slot does not have the failover option.
        sql(&mut env, "SELECT pg_drop_replication_slot('{slot}')");
        sql(&mut env, COPY_BACK);
        let found = assert_findings(&env, &[], &[&always[..], &["slot_failover"]].concat());
        apply_fixes(
            &format!("{}?replication=database", env.settings.url),
            &found,
            &["slot_failover"],
        );
        assert_findings(&env, &[], &always);
    }

    env.configure(set().postgres("failover = false"));
    for Fault { name, seed, undo } in FAULTS {
        sql(&mut env, seed);
        let found = assert_findings(&env, &[], &[&always[..], &[name]].concat());
        assert!(!found.iter().any(|f| fix_of(f).contains("{")), "{found:#?}");
        sql(&mut env, undo);
    }
    // The problem that stopped the stream is listed before the privileges needed to repair it.
    let role = format!("sees_little_{}", env.database);
    sql(&mut env, "SELECT pg_drop_replication_slot('{slot}')");
    env.sql(&format!("CREATE ROLE {role} LOGIN REPLICATION; GRANT USAGE ON SCHEMA outbox_tailer TO {role}; GRANT SELECT ON ALL TABLES IN SCHEMA outbox_tailer TO {role}"));
    env.log_in_as(&role);
    let found = findings(&env, &[]);
    assert!(
        found[0]["name"] == "slot_missing" && names(&found).contains("privileges"),
        "{found:#?}"
    );
    assert!(
        found.iter().any(|found| found["needed"]
            .as_str()
            .unwrap()
            .contains("`outbox-tailer recover`")),
        "{found:#?}"
    );
    env.log_in_as("postgres");
    sql(&mut env, COPY_BACK);
    env.run_ok(&["recover", "--wait", "100"]); // the fix of the last fault above
    env.configure(set().witness("topic = 'none'"));
    assert_findings(&env, &[], &[&always[..], &["witness_topic"]].concat());
    env.configure(set().witness("kind = 'file'\nfile = '/no/folder/witness'"));
    assert_findings(&env, &[], &[&always[..], &["witness"]].concat());
}

#[apply(test)]
#[before_release]
fn an_unreserved_slot_and_a_lost_slot_have_different_findings() {
    let server = Arc::new(Postgres::start(&["max_slot_wal_keep_size=16MB"]));
    let mut env = TestEnv::on(server, servers::shared_kafka());
    env.run_ok(&["init", "--wait", "100"]);
    let always = ["replication_factor", "wal_limit"];
    assert_findings(&env, &[], &always);
    for _ in 0..4 {
        env.insert(1, 1);
        env.sql("SELECT pg_switch_wal()");
    }
    assert_findings(&env, &[], &[&always[..], &["slot_unreserved"]].concat());
    env.sql("CHECKPOINT");
    assert_findings(&env, &[], &[&always[..], &["slot_lost"]].concat());
}

#[apply(test)]
fn other_inactive_slots_are_noted_once_they_retain_more_than_max_wal_size() {
    let server = Postgres::start(&["max_wal_size=32MB", "min_wal_size=32MB"]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.run_ok(&["init", "--wait", "100"]);
    env.sql("SELECT pg_create_logical_replication_slot('left_behind', 'pgoutput')");
    env.sql("SELECT pg_create_physical_replication_slot('paused', true)");
    let noted = |env: &TestEnv| {
        let report = env.run_retrying_timeouts(&["check", "--json"]).json();
        let notes = report["notes"].as_array().unwrap().iter();
        let notes = notes.filter(|note| note["name"] == "inactive_slot");
        String::from_iter(notes.map(Value::to_string))
    };
    assert_eq!(noted(&env), "");
    for _ in 0..4 {
        env.insert(1, 1);
        env.sql("SELECT pg_switch_wal()");
    }
    let notes = noted(&env);
    assert!(notes.contains("slot left_behind (pgoutput, "), "{notes}");
    assert!(notes.contains("slot paused (physical)"), "{notes}");
    assert!(!notes.contains(&format!("slot {} ", env.slot)), "{notes}");
    assert!(!notes.contains("drop"), "{notes}");
}

/// Produces a record in the wrong partition for its key, as a different partitioner would.
fn misplace(topic: &Topic) {
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &topic.brokers)
        .create()
        .unwrap();
    let right = outbox_tailer::core::record::partition(b"1", topic.partitions);
    let wrong = (right + 1) % topic.partitions;
    producer
        .send(
            BaseRecord::to(&topic.name)
                .partition(wrong)
                .key("1")
                .payload("x"),
        )
        .unwrap();
    producer.flush(Duration::from_secs(20)).unwrap();
}

#[apply(test)]
fn faults_of_topics_are_found_and_gone_after_their_fix() {
    let mut env = TestEnv::new();
    env.init();
    let faults = [
        ("topic_size_limit", "max.message.bytes", "50000"),
        ("topic_compacted", "cleanup.policy", "compact"),
        ("unclean_election", "unclean.leader.election.enable", "true"),
        ("min_insync_replicas", "min.insync.replicas", "2"),
    ];
    let brokers = env.kafka.brokers();
    let topics: Vec<Topic> = faults
        .iter()
        .map(|(name, setting, value)| {
            Topic::create(
                &brokers,
                &format!("{}-{name}", env.database),
                2,
                &[(setting, value)],
            )
        })
        .collect();
    misplace(&env.topic);
    // The tables do not exist either, which causes separate findings.
    let entry =
        |(n, topic): (usize, &str)| format!("[[outbox]]\ntable = 'outbox{n}'\ntopic = '{topic}'\n");
    let of_faults = topics.iter().map(|topic| topic.name.as_str());
    let all = of_faults.chain([env.topic.name.as_str(), "no-such-topic"]);
    env.configure(
        set()
            .outbox(all.enumerate().map(entry).collect::<String>())
            .properties("\"message.max.bytes\" = 40000"),
    );
    let of_kafka = |found: &[Value]| {
        let others = [
            "table_missing",
            "outbox_tables",
            "wal_unlimited",
            "publication_changed",
        ];
        names(found)
            .into_iter()
            .filter(|name| !others.contains(name))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let remain = [
        "client_size_limit",
        "partitioner",
        "replication_factor",
        "topic_missing",
    ];
    let mut expected: Vec<&str> = faults
        .iter()
        .map(|(name, ..)| *name)
        .chain(remain)
        .collect();
    expected.sort_unstable();
    let found = eventually("all of them are found", || {
        let found = findings(&env, &[]);
        (of_kafka(&found) == expected).then_some(found)
    });
    // The test broker's distribution has no kafka-configs.sh, so apply each fix through the admin
    // API.
    for topic in &topics {
        let of_topic = found.iter().map(fix_of);
        let mut fixes =
            of_topic.filter(|fix| fix.contains(&format!("--alter --topic {} ", topic.name)));
        let fix = fixes.next().unwrap();
        let change = fix.split("--add-config ").nth(1).unwrap();
        let (setting, value) = change.split(' ').next().unwrap().split_once('=').unwrap();
        topic.set(setting, value);
    }
    eventually("the topics are fixed", || {
        (of_kafka(&findings(&env, &[])) == remain).then_some(())
    });
    env.configure(set().properties("\"no.such.property\" = 1"));
    assert!(names(&findings(&env, &[])).contains("kafka_settings"));
}

#[apply(test)]
fn a_missing_topic_is_not_reported_once_its_only_event_is_skipped() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the only event is skipped");
    let typo = format!("{}.typo", env.topic.name);
    env.configure(
        set()
            .outbox("[[outbox]]\ntable = 'outbox_event'\ntopic = '{event_type}'\n")
            .observe(format!("listen = '127.0.0.1:{}'", servers::free_port())),
    );
    env.init();
    let mut worker = env.start_streaming();
    let id: String = env.value(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         VALUES (1, 1, '{typo}', '1') RETURNING event_id::text"
    ));
    // `check` reports nothing about topics if Kafka times out.
    let is_reported = |env: &TestEnv| {
        let found = findings(env, &[]);
        (!names(&found).contains("kafka_unreachable"))
            .then(|| names(&found).contains("topic_missing"))
    };
    eventually("the topic is reported", || {
        is_reported(&env).filter(|reported| *reported)
    });
    eventually("the event is skipped", || {
        (env.run(&["skip", &id]).code == Some(0)).then_some(())
    });
    assert!(!eventually("Kafka responds in time", || is_reported(&env)));
    worker.stop();
}

#[apply(test)]
fn missing_privileges_are_reported_for_each_command() {
    let mut env = TestEnv::new();
    let role = format!("r_{}", env.database);
    let superuser = env.settings.url.clone();
    env.sql(&format!("CREATE ROLE {role} LOGIN"));
    env.log_in_as(&role);
    let always = ["replication_factor", "wal_unlimited"];
    env.sql(&format!("ALTER TABLE outbox_event OWNER TO {role}"));
    let lacks = ["privileges", "role_replication"];
    let found = assert_findings(&env, &[], &[&always[..], &["not_set_up"], &lacks].concat());
    apply_fixes(&superuser, &found, &lacks);
    assert_findings(&env, &[], &[&always[..], &["not_set_up"]].concat());
    env.init();
    assert_findings(&env, &[], &always);

    let worker = format!("w_{}", env.database);
    env.sql(&format!("CREATE ROLE {worker} LOGIN REPLICATION"));
    env.log_in_as(&worker);
    for command in ["run", "skip", "prune", "recover"] {
        let found = assert_findings(
            &env,
            &["--for", command],
            &[&always[..], &["privileges"]].concat(),
        );
        apply_fixes(&superuser, &found, &["privileges"]);
        if command == "prune" {
            grant_passes(&mut env);
        }
        assert_findings(&env, &["--for", command], &always);
    }
    // These commands need the same sets.
    for command in ["backfill", "init"] {
        assert_findings(&env, &["--for", command], &always);
    }
    let mut worker = env.start_streaming();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn missing_kafka_acls_are_reported() {
    let broker = SecuredKafka::start(&["tailer"], &[]);
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&broker.kafka));
    broker.log_in(&mut env, "tailer");
    let found = assert_findings(
        &env,
        &[],
        &[
            "kafka_write",
            "not_set_up",
            "topic_denied",
            "wal_unlimited",
            "witness_topic",
        ],
    );
    let allow = format!(
        "'User:tailer' --operation Write --operation Describe --operation DescribeConfigs --topic {}",
        env.topic.name
    );
    assert!(
        found
            .iter()
            .any(|finding| fix_of(finding).ends_with(&allow)),
        "{found:#?}"
    );
    let write = found
        .iter()
        .find(|finding| finding["name"] == "kafka_write")
        .unwrap();
    assert_eq!(
        fix_of(write).matches("--operation Write").count(),
        2,
        "for the witness, too: {write}"
    );
    env.configure(set().kafka("sasl_password = 'wr0ng'"));
    let found = assert_findings(&env, &[], &["kafka_refused", "not_set_up", "wal_unlimited"]);
    assert!(!format!("{found:?}").contains("wr0ng"), "{found:#?}");
}

/// Listens on a free port and answers every PostgreSQL startup message with `says`. If that is
/// empty, it never responds.
fn listener(expected: Vec<u8>) -> u16 {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let mut kept = Vec::new();
        for connection in listener.incoming() {
            let mut connection = connection.unwrap();
            if !expected.is_empty() {
                let mut request = [0; 8192];
                let asked = connection.read(&mut request).unwrap();
                if asked == 8 {
                    connection.write_all(b"N").unwrap(); // no TLS
                    let _ = connection.read(&mut request);
                }
                let _ = connection.write_all(&expected);
                continue;
            }
            kept.push(connection);
        }
    });
    port
}

#[apply(test)]
#[before_release]
fn an_unreachable_server_is_reported_and_the_other_is_still_checked() {
    let mut env = TestEnv::new();
    env.init();
    // It never responds, so `check` ends only if it gives up.
    let silent = listener(Vec::new());
    let good = env.settings.url.clone();
    env.configure(
        set()
            .url(format!("postgres://postgres@127.0.0.1:{silent}/x"))
            .postgres("connect_timeout_ms = 1000"),
    );
    assert_findings(&env, &[], &["postgres_unreachable", "replication_factor"]);
    env.settings.url = good.clone();
    env.settings.postgres.clear();
    env.brokers = format!("127.0.0.1:{silent}");
    env.write_config();
    assert_findings(&env, &[], &["kafka_unreachable", "wal_unlimited"]);
    env.brokers = env.kafka.brokers();
    env.configure(set().url(good.replace(&env.database, "no_such_database")));
    assert_findings(&env, &[], &["postgres_refused", "replication_factor"]);
}

#[apply(test)]
#[before_release]
fn standbys_poolers_and_multiple_primaries_are_reported() {
    let server = Arc::new(Postgres::start(&[]));
    let mut env = TestEnv::on(Arc::clone(&server), servers::shared_kafka());
    let other = servers::shared_postgres();
    // Both servers have the database `postgres`.
    let both = |first: u16, second: u16| {
        format!("host=127.0.0.1,127.0.0.1 port={first},{second} user=postgres dbname=postgres")
    };
    let mut named = |url: String, expected: &str, exists: bool| {
        env.configure(set().url(url));
        let found = findings(&env, &[]);
        assert_eq!(
            names(&found).contains(expected),
            exists,
            "{expected}: {found:#?}"
        );
    };
    named(both(server.port, other.port), "several_primaries", true);
    named(both(server.port, server.port), "several_primaries", false);
    // This is how PgBouncer rejects the startup parameters `options` and `replication`.
    let refusal = b"SFATAL\0C08P01\0Munsupported startup parameter: options\0\0";
    let length = u32::try_from(4 + refusal.len()).unwrap().to_be_bytes();
    let says = [&b"E"[..], &length, refusal].concat();
    named(
        format!("postgres://postgres@127.0.0.1:{}/x", listener(says)),
        "pooler",
        true,
    );

    server.stop("fast");
    std::fs::write(server.data.join("standby.signal"), "").unwrap();
    server.start_again();
    named(server.url("postgres"), "standby_endpoint", true);
    named(both(server.port, other.port), "standby_endpoint", false);
}

#[apply(test)]
fn the_text_output_shows_found_needed_and_fix() {
    let env = TestEnv::new();
    let output = eventually("both servers respond in time", || {
        let output = env.run(&["check"]);
        let has_fault = |name: &&str| output.stdout.contains(&format!("FAULT  {name}\n"));
        (!LATE.iter().any(has_fault)).then_some(output)
    });
    assert_eq!((output.code, output.stderr.as_str()), (Some(3), ""));
    let fault = format!(
        "FAULT  not_set_up\n  found   neither replication slot {} nor its position row exists in database {}",
        env.slot, env.database
    );
    assert!(output.stdout.starts_with(&fault), "{}", output.stdout);
    for text in [
        "\n  needed  ",
        "\n  fix     run `outbox-tailer init`;",
        "warning  wal_unlimited\n",
        "\n1 fault, ",
    ] {
        assert!(
            output.stdout.contains(text),
            "{text:?} is not in {}",
            output.stdout
        );
    }
}

#[apply(test)]
fn ids_that_can_repeat_within_a_topic_are_a_warning() {
    let mut env = crate::support::outboxes::two_tenants();
    let warning = |env: &TestEnv| {
        let mut found = findings(env, &[]).into_iter();
        let found = found.find(|finding| finding["name"] == "repeated_ids")?;
        assert_eq!(found["severity"], "warning");
        Some(found["found"].as_str().unwrap().to_owned())
    };
    assert!(
        warning(&env)
            .unwrap()
            .contains(" in a.events, b.events, so")
    );
    env.sql("ALTER TABLE b.events ALTER id SET DEFAULT nextval('a.events_id_seq')");
    assert_eq!(warning(&env), None);

    env.sql("DROP SCHEMA b CASCADE; DROP SEQUENCE a.events_id_seq CASCADE");
    assert_eq!(warning(&env), None);
    env.sql("ALTER TABLE a.events DROP CONSTRAINT events_pkey, ADD PRIMARY KEY (aggregateid, id)");
    assert!(warning(&env).unwrap().contains(" in a.events, so"));
}
