//! Invalid input produces one clear line and exit code 2, and changes nothing. The worker waits for
//! resources that are not available yet.

use std::path::PathBuf;
use std::sync::Arc;

use postgres::NoTls;

use crate::support::eventually;
use crate::support::interceptor::Interceptor;
use crate::support::oracle::Topic;
use crate::support::security::{TestCa, server_with_passwords, server_with_tls};
use crate::support::servers::{self, Kafka, Postgres, shared_kafka};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, TestEnv};
use crate::support::worker::{retry_timeouts, run_in};

#[apply(test)]
#[before_release]
fn a_server_without_logical_replication_is_named_with_every_setting_that_is_wrong() {
    let server = Postgres::start(&[
        "wal_level=replica",
        "max_wal_senders=0",
        "max_replication_slots=0",
    ]);
    let mut env = TestEnv::on(Arc::new(server), shared_kafka());
    env.assert_usage_error(
        &["init"],
        &[
            "wal_level is replica",
            "max_wal_senders is 0",
            "max_replication_slots is 0, and 0 slots",
            "ALTER SYSTEM",
        ],
    );
    // Fix the settings one at a time, as an operator would.
    let fix = |env: &mut TestEnv, setting: &str| {
        env.sql(&format!("ALTER SYSTEM SET {setting}"));
        env.postgres.stop("fast");
        env.postgres.start_again();
        env.client = env.connect();
    };
    fix(&mut env, "max_replication_slots = 5");
    let output =
        env.assert_usage_error(&["init"], &["wal_level is replica", "max_wal_senders is 0"]);
    assert!(
        !output.line().contains("max_replication_slots"),
        "{}",
        output.line()
    );
    fix(&mut env, "max_wal_senders = 5");
    let output = env.assert_usage_error(&["init"], &["wal_level is replica"]);
    assert!(!output.line().contains("max_"), "{}", output.line());
    fix(&mut env, "wal_level = logical");
    fix(&mut env, "max_replication_slots = 1");
    env.assert_usage_error(&["init"], &["max_replication_slots is 1, and 0 slots"]);
    fix(&mut env, "max_replication_slots = 2");
    env.run_ok(&["init"]);
}

/// Creates a role, configures the program to log in with it, and returns its name.
fn role(env: &mut TestEnv, attributes: &str) -> String {
    let name = format!("r_{}", env.database);
    env.sql(&format!("CREATE ROLE {name} LOGIN {attributes}"));
    env.log_in_as(&name);
    name
}

#[apply(test)]
fn a_role_without_replication_is_named() {
    let mut env = TestEnv::new();
    let statement = format!(
        "ALTER ROLE \"{}\" REPLICATION;",
        role(&mut env, "NOREPLICATION")
    );
    env.assert_usage_error(&["init"], &[&statement, "SQLSTATE 42501"]);
}

#[apply(test)]
fn a_missing_sasl_password_names_its_key() {
    let mut env = TestEnv::new();
    env.configure(set().properties(
        "security.protocol = 'SASL_PLAINTEXT'\nsasl.mechanism = 'PLAIN'\nsasl.username = 'u'",
    ));
    env.assert_usage_error(&["init"], &["kafka.sasl_password_file"]);
    env.run_ok(&["init", "--dry-run"]);
}

#[apply(test)]
fn a_key_in_place_of_an_event_id_leads_to_its_option() {
    let mut env = TestEnv::new();
    env.init();
    env.assert_usage_error(&["locate", "42"], &["--key"]);
    let unknown = env.run(&["locate", "00000000-0000-0000-0000-000000000042"]);
    assert!(unknown.stdout.contains("--key"), "{unknown:#?}");
}

#[apply(test)]
#[before_release]
fn a_list_in_key_gets_a_note_if_several_of_its_columns_exist() {
    const NOTE: &str = r#"is only column "order_id", although "region" exists"#;
    let mut env = TestEnv::new();
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\nkey = ['order_id', 'region']",
        env.topic.name
    )));
    env.init();
    assert!(!env.run(&["check"]).stdout.contains("column_list"));
    env.sql("ALTER TABLE outbox_event ADD region text NOT NULL DEFAULT ''");
    let found = env.run(&["check"]).stdout;
    assert!(
        found.contains("note  column_list") && found.contains(NOTE),
        "{found}"
    );
    let noted = env.run_ok(&["init"]).stderr;
    assert!(noted.contains(NOTE), "{noted}");
    let mut worker = env.start_streaming();
    assert_eq!(worker.wait_for_log("not a composite key")["level"], "INFO");
    worker.stop();
}

#[apply(test)]
fn a_privilege_error_suggests_the_check_command() {
    let mut env = TestEnv::new();
    env.init();
    role(&mut env, "REPLICATION");
    env.assert_usage_error(
        &["run"],
        &["permission denied for schema outbox_tailer", "check --for"],
    );
    let name = format!("r_{}", env.database);
    env.sql(&format!("GRANT USAGE ON SCHEMA outbox_tailer TO {name}; GRANT SELECT ON outbox_tailer.schema_version TO {name}"));
    env.assert_usage_error(
        &["run"],
        &["permission denied for table position", "check --for"],
    );
}

#[apply(test)]
fn a_missing_database_is_named() {
    let mut env = TestEnv::new();
    env.configure(set().url(env.postgres.url("no_such_database")));
    for command in ["init", "run"] {
        env.assert_usage_error(&[command], &["\"no_such_database\" does not exist"]);
    }
}

#[apply(test)]
fn run_before_init_says_so() {
    let mut env = TestEnv::new();
    env.assert_usage_error(&["run"], &["outbox_tailer", "outbox-tailer init"]);
    env.init();
    // Use another slot in the same database.
    env.slot = format!("other_{}", env.database);
    env.write_config();
    let slot = env.slot.clone();
    env.assert_usage_error(&["run"], &[&slot, "run `outbox-tailer init`"]);
    env.assert_usage_error(&["skip", "1"], &[&slot, "run `outbox-tailer init`"]);
}

#[apply(test)]
fn a_dropped_publication_is_a_refusal_even_at_the_first_start() {
    let mut env = TestEnv::new();
    env.init();
    let publication = env.publication.clone();
    env.sql(&format!("DROP PUBLICATION {publication}"));
    let output = env.run(&["run", "--exit-on-refusal"]);
    assert_eq!(output.code, Some(3), "{output:#?}");
    assert!(
        output
            .stderr
            .contains(&format!("publication {publication} no longer exists")),
        "{}",
        output.stderr
    );
}

/// Configures one `[[outbox]]` section for `table`, with extra lines of TOML.
fn outbox(env: &mut TestEnv, table: &str, lines: &str) {
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n{lines}\n",
        env.topic.name
    )));
}

#[apply(test)]
fn after_init_a_mistyped_table_is_not_reported_as_a_publication_change() {
    let mut env = TestEnv::new();
    env.init();
    outbox(&mut env, "public.outbox_events", "");
    env.assert_usage_error(
        &["run"],
        &["table public.outbox_events is configured in [[outbox]] but does not exist"],
    );
}

#[apply(test)]
fn bad_outbox_tables_are_named() {
    let mut env = TestEnv::new();
    outbox(&mut env, "public.outbox_events", "");
    env.assert_usage_error(&["init"], &["table public.outbox_events does not exist"]);
    outbox(&mut env, "public.outbox_event", "key = 'orderid'");
    env.assert_usage_error(
        &["init"],
        &[
            "table public.outbox_event has no column \"orderid\"",
            "order_id",
        ],
    );
    outbox(
        &mut env,
        "public.outbox_event",
        "headers = [{ name = 'x', column = ['a', 'b'] }]",
    );
    env.assert_usage_error(&["init"], &["no column \"a\" or \"b\""]);
    outbox(
        &mut env,
        "public.outbox_event",
        "timestamp_column = 'event_type'",
    );
    let why =
        "column event_type of table public.outbox_event cannot be used as the record timestamp";
    env.assert_usage_error(&["init"], &[why]);
    let found = env.run(&["check"]);
    assert!(
        found.code == Some(3) && found.stdout.contains(why),
        "{found:#?}"
    );
    env.sql("CREATE VIEW outbox_view AS SELECT * FROM outbox_event");
    outbox(&mut env, "public.outbox_view", "");
    env.assert_usage_error(&["init"], &["public.outbox_view"]);
    outbox(&mut env, "public.outbox_event", "");
    env.sql("CREATE TABLE outbox_child () INHERITS (outbox_event)");
    env.assert_usage_error(
        &["init"],
        &["public.outbox_event", "child tables (INHERITS)"],
    );
    env.sql("DROP TABLE outbox_child; ALTER TABLE outbox_event ADD g text GENERATED ALWAYS AS ('x') STORED");
    outbox(
        &mut env,
        "public.outbox_event",
        "headers = [{ name = 'g', column = 'g' }]",
    );
    env.assert_usage_error(&["init"], &["no column \"g\""]);
    env.sql("ALTER TABLE outbox_event SET UNLOGGED");
    outbox(&mut env, "public.outbox_event", "");
    env.assert_usage_error(&["init"], &["public.outbox_event", "logged"]);
}

#[apply(test)]
fn an_error_about_a_preset_column_names_the_preset_and_the_overriding_key() {
    let mut env = TestEnv::new();
    let assert_reported = |env: &mut TestEnv, commands: &[&str], expected: &[&str]| {
        for command in commands {
            env.assert_usage_error(&[command], expected);
        }
        let check = env.run(&["check"]);
        assert!(
            check.code == Some(3) && expected.iter().all(|text| check.stdout.contains(text)),
            "{check:#?}"
        );
    };
    env.sql("ALTER TABLE outbox_event RENAME order_id TO customer_id");
    assert_reported(
        &mut env,
        &["init"],
        &["\"order_id\"", "default preset \"order\"", "key = "],
    );

    // The user wrote this name, so the preset is not to blame, although it has the same one.
    outbox(&mut env, "public.outbox_event", "key = 'order_id'");
    assert!(
        !env.assert_usage_error(&["init"], &["\"order_id\""])
            .line()
            .contains("preset")
    );

    env.sql("ALTER TABLE outbox_event RENAME customer_id TO order_id; ALTER TABLE outbox_event ADD timestamp text");
    env.init();
    outbox(
        &mut env,
        "public.outbox_event",
        "preset = 'debezium'\nid = 'event_id'\nkey = 'order_id'",
    );
    assert_reported(
        &mut env,
        &["init", "run"],
        &["\"type\"", "preset \"debezium\"", "headers = "],
    );

    // This column exists, but has an unsuitable type.
    outbox(
        &mut env,
        "public.outbox_event",
        "preset = 'quarkus'\nid = 'event_id'\nkey = 'order_id'",
    );
    assert_reported(
        &mut env,
        &["init", "run"],
        &["preset \"quarkus\"", "timestamp_column = "],
    );
}

#[apply(test)]
fn a_preset_column_that_is_missing_only_in_the_wal_names_the_preset() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the only event cannot be published");
    env.init();
    let mut worker = env.start_streaming();
    env.sql(
        "BEGIN; ALTER TABLE outbox_event RENAME order_id TO customer_id;
         INSERT INTO outbox_event (customer_id, revision, event_type, payload) VALUES (1, 1, 'x', '{}');
         ALTER TABLE outbox_event RENAME customer_id TO order_id; COMMIT",
    );
    let refusal = worker.wait_for_refusal("columns");
    assert!(
        refusal.contains("default preset \"order\"") && refusal.contains("key = "),
        "{refusal}"
    );
}
#[apply(test)]
fn bad_configuration_is_rejected_before_any_connection() {
    let mut env = TestEnv::new();
    let good = env.settings.clone();
    let mut cases: Vec<(&str, &str, &[&str])> = vec![
        (
            "postgres",
            "publicaton = 'x'",
            &["publicaton", "did you mean `publication`"],
        ),
        (
            "postgres",
            "tls_mode = 'verify_full'",
            &["verify_full", "verify-full"],
        ),
        (
            "postgres",
            "connect_timeout_ms = 'soon'",
            &["postgres.connect_timeout_ms", "write a number"],
        ),
        ("worker", "window_bytes = -1", &["worker.window_bytes"]),
        (
            "postgres",
            "password = 1",
            &["postgres.password", "quoted string"],
        ),
        (
            "postgres",
            "tls_certificate_file = '/x'",
            &["tls_certificate_file", "tls_key_file"],
        ),
        (
            "kafka",
            "broker = 'x'",
            &["broker", "did you mean `brokers`"],
        ),
        ("properties", "acks = 1", &["acks cannot be set"]),
        (
            "properties",
            "'enable.idempotence' = false",
            &["enable.idempotence cannot be set"],
        ),
        (
            "properties",
            "'max.in.flight' = 6",
            &["max.in.flight.requests.per.connection = 6", "1 to 5"],
        ),
        (
            "worker",
            "window_events = 0",
            &["worker.window_events = 0", "at least 1"],
        ),
        (
            "worker",
            "windowevents = 1",
            &["windowevents", "did you mean `window_events`"],
        ),
        (
            "outbox",
            "[[outbox]]\ntable = 'a.b.c'",
            &["a.b.c", "schema.table"],
        ),
        (
            "outbox",
            "[[outbox]]\ntable = 't'\n[[outbox]]\ntable = 'public.t'",
            &["public.t appears in more than one"],
        ),
        (
            "outbox",
            "[[outbox]]\ntable = 't'\npreset = 'debezium'",
            &["table t", "topic is missing"],
        ),
        (
            "outbox",
            "[[outbox]]\ntable = 't'\nheaders = [{ name = 'id', column = 'x' }]",
            &["\"id\" is already in use"],
        ),
    ];
    let urls = [
        "http://localhost/db",
        "postgres://u:p@localhost:port/db",
        "postgres://localhost/db",
        "user=u dbname=d",
    ];
    for url in urls {
        cases.push(("url", url, &["postgres.url"]));
    }
    cases.push((
        "url",
        "postgres://u@localhost/d?sslmode=verify_full",
        &["sslmode=verify_full", "verify-full"],
    ));
    for (place, line, expected) in cases {
        let mut settings = good.clone();
        match place {
            "postgres" => settings.postgres = line.to_owned(),
            "kafka" => settings.kafka = line.to_owned(),
            "properties" => settings.properties = line.to_owned(),
            "worker" => settings.worker = line.to_owned(),
            "outbox" => settings.outbox = line.to_owned(),
            _ => settings.url = line.to_owned(),
        }
        env.settings = settings;
        env.write_config();
        env.assert_usage_error(&["init"], expected);
    }
    env.settings = good;
    env.write_config();
    // Unknown properties are reported only when the first Kafka client is created.
    env.init();
    env.configure(set().properties("'no.such.property' = 1\n'nor.this' = 1"));
    env.assert_usage_error(&["run"], &["no.such.property", "nor.this"]);
    std::fs::write(&env.config, "[postgres\nurl = 1").unwrap();
    let place = format!("{}, line 1", env.config.display());
    env.assert_usage_error(&["init"], &[&place]);
    env.config = PathBuf::from("/no/such/file.toml");
    env.assert_usage_error(&["init"], &["/no/such/file.toml"]);
}

#[apply(test)]
fn an_invalid_topic_is_rejected_by_name() {
    let mut env = TestEnv::new();
    let long = "t".repeat(250);
    for topic in ["bad topic", "a/b", "créé", "..", "", &long] {
        env.configure(set().outbox(format!(
            "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\n"
        )));
        env.assert_usage_error(
            &["init"],
            &[&format!("topic {topic:?} is not a valid Kafka topic name")],
        );
        env.assert_usage_error(&["run"], &["is not a valid Kafka topic name"]);
    }
}

#[apply(test)]
fn slot_names_follow_the_servers_rule() {
    let mut env = TestEnv::new();
    let good = env.slot.clone();
    let a64 = "a".repeat(64);
    let b64 = format!("{}b", "a".repeat(63));
    for slot in ["MySlot", "orders-cdc", &a64, &b64, ""] {
        env.slot = slot.to_owned();
        env.write_config();
        env.assert_usage_error(&["init"], &["postgres.slot", "1 to 63 characters"]);
    }
    // The flag is validated too.
    env.slot = good;
    env.write_config();
    env.assert_usage_error(
        &["--slot", "MySlot", "init"],
        &["MySlot", "1 to 63 characters"],
    );
    env.slot = env.database.replace(|c: char| !c.is_ascii_digit(), "");
    env.write_config();
    env.init();
    env.insert(1, 1);
    let _worker = env.start_streaming();
    env.wait_delivered();
}

#[apply(test)]
fn only_exact_names_are_used() {
    let tables = format!(
        "CREATE SCHEMA a_b; CREATE SCHEMA axb; {}; {}",
        OUTBOX.replace("outbox_event (", "a_b.outbox_event ("),
        OUTBOX.replace("outbox_event (", "axb.outbox_event (")
    );
    let mut env = TestEnv::with(servers::shared_postgres(), shared_kafka(), &tables, &[]);
    let of_sibling = |env: &mut TestEnv| {
        let slot = format!("{}x1yx", env.database.replace('_', "z"));
        let state = "SELECT s.slot_name || ' ' || s.restart_lsn || ' ' || s.confirmed_flush_lsn || ' ' || p::text
                     FROM pg_replication_slots s JOIN outbox_tailer.position p ON p.slot = s.slot_name WHERE s.slot_name = $1";
        let state: String = env.client.query_one(state, &[&slot]).unwrap().get(0);
        state
    };
    let database = env.database.clone();
    env.slot = format!("{}x1yx", database.replace('_', "z"));
    env.publication = "pxub".to_owned();
    outbox(&mut env, "axb.outbox_event", "");
    env.init();
    let before = of_sibling(&mut env);

    env.exempt(EVENTS, "the observer slot streams the sibling table");
    // As LIKE patterns, these names would match the sibling's names.
    env.slot = format!("{database}_1_x");
    env.publication = "p_ub".to_owned();
    outbox(&mut env, "a_b.outbox_event", "");
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let insert = |schema: &str, key: i64| {
        format!(
            "INSERT INTO {schema}.outbox_event (order_id, revision, event_type, payload) VALUES ({key}, 1, 'x', '{{}}')"
        )
    };
    env.sql(&insert("axb", 1));
    env.sql(&insert("a_b", 2));
    let messages = env.topic.wait_for_count(1);
    assert_eq!(messages.iter().map(|m| m.key()).collect::<Vec<_>>(), ["2"]);
    worker.stop();
    env.wait_slot_released();
    env.run(&["skip", "none"]);
    env.run_ok(&["init", "--start-over", "--from-now", "--wait", "100"]);
    assert_eq!(of_sibling(&mut env), before);
}

#[apply(test)]
fn flags_override_the_environment_which_overrides_the_file() {
    let mut env = TestEnv::new();
    let url = env.settings.url.clone();
    let slot = env.slot.clone();
    let publication = env.publication.clone();
    let config = env.config.to_str().unwrap().to_owned();
    let outbox = format!(
        "[{{ table = 'outbox_event', topic = '{}' }}]",
        env.topic.name
    );
    let brokers = env.kafka.brokers();
    let all = [
        ("OUTBOX_TAILER_POSTGRES_URL", url.as_str()),
        ("OUTBOX_TAILER_POSTGRES_SLOT", &slot),
        ("OUTBOX_TAILER_POSTGRES_PUBLICATION", &publication),
        ("OUTBOX_TAILER_KAFKA_BROKERS", &brokers),
        ("OUTBOX_TAILER_OUTBOX", &outbox),
        ("OUTBOX_TAILER_WORKER_WINDOW_EVENTS", "100"),
    ];
    let works = |environment: &[(&str, &str)], arguments: &[&str]| {
        let output = retry_timeouts(arguments, || run_in(environment, arguments));
        assert_eq!(output.code, Some(0), "{}", output.stderr);
    };
    // (a) The environment alone is enough.
    works(&all, &["init", "--wait", "100"]);
    // (b) The environment overrides the file, and a flag overrides both.
    env.configure(set().url("postgres://nobody@127.0.0.1:1/nowhere"));
    works(&[("OUTBOX_TAILER_CONFIG", &config), all[0]], &["init"]);
    works(
        &[
            ("OUTBOX_TAILER_CONFIG", &config),
            (
                "OUTBOX_TAILER_POSTGRES_URL",
                "postgres://nobody@127.0.0.1:1/nowhere",
            ),
        ],
        &["--database-url", &url, "init"],
    );
    // (c) libpq's variables are ignored.
    let foreign = [
        ("PGHOST", "10.9.9.9"),
        ("PGSSLMODE", "verify-full"),
        ("PGUSER", "x"),
        ("PGDATABASE", "y"),
        ("PGOPTIONS", "-c x"),
    ];
    works(&[&all[..], &foreign].concat(), &["init"]);
    // (d) An unknown variable is a configuration error.
    let output = run_in(
        &[&all[..], &[("OUTBOX_TAILER_POSTGRES_PUBLICATON", "x")]].concat(),
        &["init"],
    );
    assert_eq!(output.code, Some(2), "{output:?}");
    assert!(
        output
            .line()
            .contains("did you mean `OUTBOX_TAILER_POSTGRES_PUBLICATION`"),
        "{}",
        output.line()
    );
}

/// A password with characters that are special in shells, SQL and URLs.
const PASSWORD: &str = "p@s:s/w#o%r$d{ü}'\"\\ x";

fn percent_encoded(text: &str) -> String {
    text.bytes().map(|b| format!("%{b:02X}")).collect()
}

fn owner_with_password(env: &mut TestEnv, password: &str) -> String {
    let name = format!("app_{}", env.database);
    let create = "SELECT format('CREATE ROLE %I LOGIN SUPERUSER REPLICATION PASSWORD %L', $1::text, $2::text)";
    let create: String = env
        .client
        .query_one(create, &[&name, &password])
        .unwrap()
        .get(0);
    env.sql(&create);
    name
}

#[apply(test)]
#[before_release]
fn passwords_of_any_characters_log_in() {
    let server = server_with_passwords("18", &[]);
    server.start_again();
    let mut env = TestEnv::on(Arc::new(server), shared_kafka());
    let user = owner_with_password(&mut env, PASSWORD);
    let port = env.postgres.port;
    let database = env.database.clone();
    let file = env.config.with_file_name("password");
    std::fs::write(&file, format!("{PASSWORD}\n")).unwrap();
    let plain = format!("postgres://{user}@127.0.0.1:{port}/{database}");
    let escaped = PASSWORD.replace('\\', "\\\\").replace('\'', "\\'");
    let ways = [
        (
            format!(
                "postgres://{user}:{}@127.0.0.1:{port}/{database}",
                percent_encoded(PASSWORD)
            ),
            String::new(),
        ),
        (
            plain.clone(),
            format!("password_file = '{}'", file.display()),
        ),
        (plain.clone(), format!("password = {PASSWORD:?}")),
        (
            format!(
                "host=127.0.0.1 port={port} user={user} dbname='{database}' password = '{escaped}'"
            ),
            String::new(),
        ),
    ];
    for (url, settings) in &ways {
        env.settings.url.clone_from(url);
        env.settings.postgres.clone_from(settings);
        env.write_config();
        let output = env.run(&["init"]);
        assert_eq!(output.code, Some(0), "{settings}: {}", output.stderr);
        // This tests both connections: replication for streaming, and SQL for the position row.
        let mut worker = env.start_streaming();
        env.insert(1, 1);
        env.topic.wait_for_count(1);
        worker.stop();
    }
    // A password from the environment is not expanded.
    let literal = "a$HOME$b";
    env.sql(&format!("ALTER ROLE {user} PASSWORD '{literal}'"));
    env.settings.url = plain;
    env.settings.postgres.clear();
    env.write_config();
    let config = env.config.to_str().unwrap().to_owned();
    let output = run_in(
        &[
            ("HOME", "/root"),
            ("OUTBOX_TAILER_CONFIG", &config),
            ("OUTBOX_TAILER_POSTGRES_PASSWORD", literal),
        ],
        &["init"],
    );
    assert_eq!(output.code, Some(0), "{}", output.stderr);

    // A missing or wrong password is rejected.
    env.assert_usage_error(&["init"], &["password", "127.0.0.1"]);
    for (settings, expected) in [
        ("password = 'wrong'", "password authentication failed"),
        ("password_file = '/no/file'", "/no/file"),
    ] {
        env.configure(set().postgres(settings.to_owned()));
        env.assert_usage_error(&["init"], &[expected]);
        env.assert_usage_error(&["run"], &[expected]);
    }
}

#[apply(test)]
fn no_secret_is_printed() {
    const SECRETS: [&str; 2] = ["S3cr3t%40x", "S3cr3t@x"];
    let server = server_with_passwords("18", &[]);
    server.start_again();
    let mut env = TestEnv::on(Arc::new(server), shared_kafka());
    let user = owner_with_password(&mut env, SECRETS[1]);
    let url = |port: u16, database: &str| {
        format!(
            "postgres://{user}:{}@127.0.0.1:{port}/{database}",
            SECRETS[0]
        )
    };
    let good = url(env.postgres.port, &env.database);
    let hides = |what: &str, printed: &str| {
        assert!(
            !SECRETS.iter().any(|secret| printed.contains(secret)),
            "{what}: {printed}"
        );
    };
    let runs = |env: &mut TestEnv, what: &str, code: i32, arguments: &[&str]| {
        env.write_config();
        for log in ["info", "trace"] {
            let arguments = [&["--log", log], arguments].concat();
            let output = match code {
                0 => env.run_retrying_timeouts(&arguments),
                _ => env.run(&arguments),
            };
            assert_eq!(output.code, Some(code), "{what}: {output:#?}");
            hides(what, &output.stderr);
            hides(what, &output.stdout);
        }
    };
    env.settings.url = url(1, "nowhere");
    runs(&mut env, "a wrong port", 4, &["init"]);
    env.settings.url = format!("postgres://u:{}@127.0.0.1:port/x", SECRETS[0]);
    runs(&mut env, "a bad URL", 2, &["init"]);
    env.settings.url = format!("host=127.0.0.1 user=u password='{} dbname=x", SECRETS[1]);
    runs(&mut env, "an open quote", 2, &["init"]);
    env.settings.url = url(env.postgres.port, "no_such_database");
    runs(&mut env, "a missing database", 2, &["init"]);
    env.settings.url.clone_from(&good);
    env.settings.postgres = format!("pasword = '{}'", SECRETS[1]);
    runs(&mut env, "a misspelt key", 2, &["init"]);
    env.settings.postgres = format!("password = ['{}']", SECRETS[1]);
    runs(&mut env, "a password of another type", 2, &["init"]);
    env.configure(set().postgres("password = 2718281828"));
    assert!(
        !env.assert_usage_error(&["init"], &["password"])
            .line()
            .contains("2718281828")
    );
    env.settings.postgres = format!("password = '{}", SECRETS[1]);
    runs(&mut env, "a password whose quote is open", 2, &["init"]);
    env.settings.postgres.clear();
    env.settings.properties = format!("'sasl.password' = '{}'", SECRETS[1]);
    runs(
        &mut env,
        "a SASL password among the properties",
        2,
        &["init"],
    );
    env.settings.properties.clear();
    env.sql(&format!("ALTER ROLE {user} PASSWORD 'another'"));
    runs(&mut env, "a wrong password", 2, &["run"]);
    env.sql(&format!("ALTER ROLE {user} PASSWORD '{}'", SECRETS[1]));
    runs(&mut env, "help", 0, &["--help"]);
    runs(&mut env, "a dry run", 0, &["init", "--dry-run"]);
    runs(&mut env, "init", 0, &["init"]);

    // Check the log of a worker that streams, and of one that fails SASL authentication.
    let mut worker = env.start_with(&["--log", "trace"]);
    worker.wait_until_streaming();
    env.insert(1, 1);
    env.topic.wait_for_count(1);
    worker.stop();
    hides("a worker", &format!("{:?}", worker.log()));
    env.configure(set().kafka(format!("sasl_password = '{}'", SECRETS[1])).properties("'security.protocol' = 'SASL_PLAINTEXT'\n'sasl.mechanisms' = 'PLAIN'\n'sasl.username' = 'u'\ndebug = 'security,broker'"));
    let mut worker = env.start_with(&["--log", "trace"]);
    worker.wait_for_log("waiting: no answer from Kafka");
    worker.stop();
    hides(
        "a worker without access to Kafka",
        &format!("{:?}", worker.log()),
    );
}

#[apply(test)]
#[before_release]
fn an_unusable_kind_of_slot_is_rejected_and_not_modified() {
    let mut env = TestEnv::new();
    let slot = env.slot.clone();
    let database = env.database.clone();
    let refuses = |env: &mut TestEnv, expected: &str| {
        for arguments in [
            &["init"][..],
            &["init", "--adopt-slot", &slot],
            &["init", "--start-over"],
        ] {
            env.assert_usage_error(arguments, &[&format!("slot {slot}"), expected]);
        }
        env.assert_usage_error(&["run"], &["init"]);
    };
    let drop_slot =
        |env: &mut TestEnv| env.sql(&format!("SELECT pg_drop_replication_slot('{slot}')"));

    env.sql(&format!(
        "SELECT pg_create_physical_replication_slot('{slot}')"
    ));
    refuses(&mut env, "physical");
    drop_slot(&mut env);
    env.sql(&format!(
        "SELECT pg_create_logical_replication_slot('{slot}', 'test_decoding')"
    ));
    refuses(&mut env, "test_decoding");
    drop_slot(&mut env);
    env.sql(&format!(
        "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput', false, true)"
    ));
    refuses(&mut env, "two_phase");
    drop_slot(&mut env);
    let mut other = env.connect();
    other
        .batch_execute(&format!(
            "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput', true)"
        ))
        .unwrap();
    refuses(&mut env, "temporary");
    drop(other);
    crate::support::eventually("the temporary slot is gone", || {
        env.value::<bool>(&format!(
            "SELECT NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}')"
        ))
        .then_some(())
    });
    let other = TestEnv::new();
    other
        .connect()
        .batch_execute(&format!(
            "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
        ))
        .unwrap();
    refuses(
        &mut env,
        &format!("belongs to database {}, not {database}", other.database),
    );
    env.assert_usage_error(
        &["init"],
        &[&format!("connect to database {}", other.database)],
    );
    drop(other); // this also drops its slots

    // After `init`, the slot is replaced with a physical one.
    env.init();
    drop_slot(&mut env);
    env.sql(&format!(
        "SELECT pg_create_physical_replication_slot('{slot}')"
    ));
    let output = env.run(&["run", "--exit-on-refusal"]);
    assert_eq!(output.code, Some(3), "{output:#?}");
    assert!(
        output
            .stderr
            .contains(&format!("slot {slot} is a physical slot")),
        "{}",
        output.stderr
    );
    drop_slot(&mut env);
}

#[apply(test)]
#[before_release]
fn tls_modes_mean_what_they_mean_in_libpq() {
    let folder = servers::folder("certificates");
    let right = TestCa::new(&folder, "right");
    let wrong = TestCa::new(&folder, "wrong");
    let mut env = TestEnv::on(Arc::new(server_with_tls(&right)), shared_kafka());
    env.settings.observe = "listen = 'off'".to_owned(); // the monitoring session would connect at an unpredictable time
    let user = owner_with_password(&mut env, PASSWORD);
    let port = env.postgres.port;
    let database = env.database.clone();
    let set = |env: &mut TestEnv, mode: &str, ca: Option<&TestCa>, host: &str| {
        env.settings.url = format!(
            "postgres://{user}:{}@{host}:{port}/{database}",
            percent_encoded(PASSWORD)
        );
        let ca = ca.map_or(String::new(), |ca| {
            format!("tls_ca_file = '{}'", ca.file.display())
        });
        env.configure(set().postgres(format!("tls_mode = '{mode}'\n{ca}")));
    };
    let right_file = right.file.clone();
    let right = Some(&right);
    let wrong = Some(&wrong);
    let cases = [
        // mode, CA, host, whether it connects
        ("disable", None, "localhost", true),
        ("disable", wrong, "127.0.0.1", true),
        ("prefer", None, "localhost", true),
        ("prefer", wrong, "127.0.0.1", true),
        ("require", None, "127.0.0.1", true),
        ("require", right, "127.0.0.1", true),
        ("require", wrong, "127.0.0.1", false), // libpq: with a CA file it is verify-ca
        ("verify-ca", right, "127.0.0.1", true),
        ("verify-ca", wrong, "localhost", false),
        ("verify-full", right, "localhost", true),
        ("verify-full", right, "127.0.0.1", false),
        ("verify-full", wrong, "localhost", false),
        ("verify-full", None, "localhost", false), // the system's CAs do not include the test CA
    ];
    for (mode, ca, host, connects) in cases {
        set(&mut env, mode, ca, host);
        if connects {
            let output = env.run(&["init"]);
            assert_eq!(output.code, Some(0), "{mode} {host}: {output:#?}");
        } else {
            env.assert_usage_error(&["init"], &[host, "certificate"]);
        }
    }
    // Both sessions of a running worker obey the same setting.
    for (mode, ca, encrypted) in [
        ("disable", None, false),
        ("prefer", None, true),
        ("require", None, true),
        ("verify-full", right, true),
    ] {
        set(&mut env, mode, ca, "localhost");
        let mut worker = env.start_streaming();
        let sql = format!(
            "SELECT a.backend_type || ' ' || s.ssl FROM pg_stat_ssl s JOIN pg_stat_activity a USING (pid) WHERE a.usename = '{user}' ORDER BY 1"
        );
        let expected = [
            format!("client backend {encrypted}"),
            format!("walsender {encrypted}"),
        ];
        // The previous worker's sessions might still be closing.
        eventually(mode, || {
            let sessions = env.client.query(&sql, &[]).unwrap();
            sessions
                .iter()
                .map(|row| row.get::<_, String>(0))
                .eq(expected.iter().cloned())
                .then_some(())
        });
        worker.stop();
    }
    // Use the TLS parameters of a URL, as copied from psql.
    set(&mut env, "verify-full", None, "localhost");
    env.settings.postgres.clear();
    env.settings.url.push_str(&format!(
        "?sslmode=verify-full&sslrootcert={}",
        right_file.display()
    ));
    env.write_config();
    env.run_ok(&["init"]);
    // Make the server reject connections without TLS.
    let rules = format!(
        "local all all trust\nhostnossl all {user} all reject\nhost all postgres all trust\nhost all all all scram-sha-256\n"
    );
    std::fs::write(env.postgres.data.join("pg_hba.conf"), rules).unwrap();
    env.sql("SELECT pg_reload_conf()");
    crate::support::eventually("plain connections are rejected", || {
        set(&mut env, "disable", None, "localhost");
        let output = env.run(&["init"]);
        (output.code == Some(2) && output.line().contains("pg_hba.conf")).then_some(())
    });
    set(&mut env, "require", None, "localhost");
    env.run_ok(&["init"]);
    let _ = std::fs::remove_dir_all(folder);
}

/// Without a CA file, only SCRAM channel binding detects a man in the middle.
#[apply(test)]
#[before_release]
fn scram_is_bound_to_the_tls_channel() {
    let folder = servers::folder("certificates");
    let right = TestCa::new(&folder, "right");
    let wrong = TestCa::new(&folder, "wrong");
    let mut env = TestEnv::on(Arc::new(server_with_tls(&right)), shared_kafka());
    let user = owner_with_password(&mut env, PASSWORD);
    let database = env.database.clone();
    // With a fixed buffer size the program connects once. Otherwise a slow response makes it
    // reconnect, which shifts the connection numbers.
    env.settings.postgres = "tls_mode = 'require'\nreceive_buffer_bytes = 131072".to_owned();
    let mut intercepted = |user: &str, connection| {
        let interceptor = Interceptor {
            server_port: env.postgres.port,
            ca_certificate: std::fs::read_to_string(&right.file).unwrap(),
            presented: wrong.certify("localhost"),
            connection,
        };
        let port = interceptor.start();
        env.configure(set().url(format!(
            "postgres://{user}:{}@localhost:{port}/{database}",
            percent_encoded(PASSWORD)
        )));
        env.run(&["init"])
    };
    // The interception works: it goes unnoticed if the server asks for no password.
    let trusted = intercepted("postgres", None);
    assert_eq!(trusted.code, Some(0), "{}", trusted.stderr);
    // The SQL session comes first, the replication session second.
    for connection in [0, 1] {
        let output = intercepted(&user, Some(connection));
        assert_eq!(output.code, Some(2), "connection {connection}: {output:#?}");
        assert!(
            output.line().contains("channel binding"),
            "{}",
            output.line()
        );
    }
    let untouched = intercepted(&user, Some(usize::MAX));
    assert_eq!(untouched.code, Some(0), "{}", untouched.stderr);
    let _ = std::fs::remove_dir_all(folder);
}

#[apply(test)]
#[before_release]
fn a_missing_topic_is_waited_for() {
    let mut env = TestEnv::new();
    env.init();
    let name = format!("late-{}", env.database);
    env.settings.outbox = format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{name}'\n");
    env.topic.name.clone_from(&name);
    env.write_config();
    env.insert(1, 5);
    let before = env.positions();
    let mut worker = env.start();
    let line = worker.wait_for_log(&format!("waiting: topic {name} does not exist"));
    assert_eq!(line["ready"], false);
    // The worker retries, but does not log each attempt.
    let connections = "SELECT sessions FROM pg_stat_database WHERE datname = current_database()";
    let first: i64 = env.value(connections);
    crate::support::eventually("the worker has retried several times", || {
        (env.value::<i64>(connections) > first + 8).then_some(())
    });
    let logged = worker.logged("waiting: ").len();
    assert!(logged < 5, "logged {logged} times"); // a slow broker adds lines with a different cause
    assert_eq!(env.positions(), before);
    env.topic = Topic::create(&env.kafka.brokers(), &name, 6, &[]);
    worker.wait_until_streaming();
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    env.wait_confirmed();
}

#[apply(test)]
#[before_release]
fn an_unreachable_server_is_waited_for() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), shared_kafka());
    env.init();
    env.postgres.stop("fast");
    let output = env.run(&["init"]);
    assert_eq!(output.code, Some(4), "{output:#?}");
    assert!(
        output
            .line()
            .contains(&format!("127.0.0.1:{}", env.postgres.port)),
        "{}",
        output.line()
    );
    let mut worker = env.start();
    let line = worker.wait_for_log("waiting: ");
    assert_eq!(line["ready"], false);
    assert!(
        line["message"]
            .as_str()
            .unwrap()
            .contains(&format!("127.0.0.1:{}", env.postgres.port)),
        "{line}"
    );
    env.postgres.start_again();
    worker.wait_until_streaming();
    env.client = postgres::Client::connect(&env.postgres.url(&env.database), NoTls).unwrap();
    env.insert(1, 1);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_unreachable_broker_is_waited_for() {
    let kafka = Arc::new(Kafka::start(&[]));
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&kafka));
    env.init();
    env.insert(1, 1);
    kafka.stop("TERM");
    let mut worker = env.start();
    let line = worker.wait_for_log("waiting: ");
    assert_eq!(line["ready"], false);
    assert!(
        line["message"].as_str().unwrap().contains(&kafka.brokers()),
        "{line}"
    );
    kafka.start_again();
    worker.wait_until_streaming();
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    worker.stop();
}
