//! A cutover never breaks the application's INSERTs, and its dry run fails wherever the real run
//! would.

use crate::support::servers;
use crate::support::settings::set;
use crate::support::test_env::TestEnv;

const TABLE: &str =
    "CREATE TABLE outbox_event (event_id bigint GENERATED ALWAYS AS IDENTITY, order_id bigint NOT NULL,
    revision bigint NOT NULL DEFAULT 1, event_type text DEFAULT 'x', payload jsonb DEFAULT '{}',
    sent boolean NOT NULL DEFAULT false, published_at timestamptz)";
const INSERT: &str = "INSERT INTO outbox_event (order_id) VALUES (1)";
const FLAG: &[&str] = &["cutover", "--flag", "sent", "--drain", "--wait", "60"];

/// The table has no primary key, so that each test can choose its indexes and partitions.
fn env() -> TestEnv {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        TABLE,
        &[],
    );
    env.configure(set().without_updates());
    env
}

/// Replaces the table. `rest` follows its column list.
fn recreate(env: &mut TestEnv, rest: &str) {
    env.sql(&format!(
        "DROP SCHEMA public CASCADE; CREATE SCHEMA public; {TABLE} {rest}"
    ));
}

/// Asserts that the dry run and the real run both refuse, and that neither changes anything.
fn both_refuse(env: &mut TestEnv, arguments: &[&str], expected: &str) {
    let rows =
        "SELECT coalesce(string_agg(r::text, ',' ORDER BY event_id), '') FROM outbox_event r";
    let before: String = env.value(rows);
    env.assert_usage_error(&[arguments, &["--dry-run"]].concat(), &[expected]);
    env.assert_usage_error(arguments, &[expected]);
    assert_eq!(env.value::<String>(rows), before);
    assert!(
        !env.value::<bool>(
            "SELECT EXISTS (SELECT FROM pg_trigger WHERE tgname = '~outbox_tailer')"
        )
    );
}

#[apply(test)]
#[before_release]
fn a_flag_that_would_make_inserts_fail_is_refused() {
    let mut env = env();
    let by = |key: &str, parent: &str| {
        format!(
            "PARTITION BY LIST ({key}); CREATE TABLE waiting PARTITION OF {parent} FOR VALUES IN (false);
             CREATE TABLE done PARTITION OF {parent} FOR VALUES IN (true)"
        )
    };
    let below =
        "PARTITION BY RANGE (order_id); CREATE TABLE part PARTITION OF outbox_event DEFAULT";
    let statuses = "; CREATE TABLE status (sent boolean PRIMARY KEY); INSERT INTO status VALUES (false);
                    ALTER TABLE outbox_event ADD FOREIGN KEY (sent) REFERENCES status DEFERRABLE INITIALLY DEFERRED";
    let after = "; CREATE TABLE queue (sent boolean CHECK (NOT sent)); ALTER TABLE outbox_event ADD PRIMARY KEY (event_id);
                 CREATE FUNCTION enqueue() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO queue VALUES (NEW.sent); RETURN NULL; END';
                 CREATE TRIGGER enqueue AFTER INSERT ON outbox_event FOR EACH ROW EXECUTE FUNCTION enqueue()";
    for (rest, expected) in [
        (
            &*format!("{below} {}", by("sent", "part")),
            "partition key of public.part",
        ),
        (
            &by("(sent IS TRUE)", "outbox_event"),
            "partition key of public.outbox_event",
        ),
        (
            "; CREATE UNIQUE INDEX once ON outbox_event (order_id) WHERE sent",
            "unique index public.once",
        ),
        (
            "; ALTER TABLE outbox_event ADD EXCLUDE (order_id WITH =) WHERE (sent)",
            "exclusion constraint",
        ),
        (
            "; ALTER TABLE outbox_event ENABLE ROW LEVEL SECURITY; CREATE POLICY new ON outbox_event FOR INSERT WITH CHECK (NOT sent)",
            "row security policy new",
        ),
        (
            "; CREATE VIEW pending AS SELECT * FROM outbox_event WHERE NOT sent WITH CHECK OPTION",
            "view public.pending",
        ),
        (
            "; ALTER TABLE outbox_event ADD due int NOT NULL GENERATED ALWAYS AS (CASE WHEN NOT sent THEN 1 END) STORED",
            "violates not-null constraint",
        ),
        (statuses, "violates foreign key constraint"),
        (after, "\"queue_sent_check\""),
    ] {
        recreate(&mut env, rest);
        env.sql(INSERT);
        both_refuse(&mut env, FLAG, expected);
        env.sql(INSERT);
    }
    recreate(&mut env, statuses);
    both_refuse(&mut env, FLAG, "try again once the table has an event");
    recreate(
        &mut env,
        "; ALTER TABLE outbox_event ADD status varchar(4) DEFAULT 'NEW'",
    );
    let too_long = [
        "cutover",
        "--flag",
        "status",
        "--pending",
        "NEW",
        "--delivered",
        "DELIVERED",
    ];
    both_refuse(&mut env, &too_long, "value too long");

    // The same objects are accepted if they allow the flag, and the trial leaves no event behind.
    recreate(
        &mut env,
        &format!(
            "{statuses}; INSERT INTO status VALUES (true); {}; CREATE UNIQUE INDEX ON outbox_event (event_id, sent);
             CREATE INDEX ON outbox_event (order_id) WHERE NOT sent",
            after.replace("CHECK (NOT sent)", "")
        ),
    );
    env.sql(INSERT);
    env.run_ok(&[FLAG, &["--dry-run"]].concat());
    env.run_ok(FLAG);
    env.sql(INSERT);
    assert_eq!(
        (
            env.topic.count(),
            env.value::<i64>("SELECT count(*) FROM queue")
        ),
        (1, 2)
    );
}

#[apply(test)]
#[before_release]
fn a_cutover_and_its_dry_run_refuse_before_anything_is_created() {
    let mut env = env();
    // Two events of one key, and no column that gives their order.
    env.sql(
        "ALTER TABLE outbox_event ALTER event_id DROP IDENTITY, DROP revision, ADD revision bigint",
    );
    env.sql("INSERT INTO outbox_event (event_id, order_id) VALUES (1, 1), (2, 1)");
    let topic = env.topic.name.clone();
    let outbox = |more: &str| {
        format!(
            "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\npreset = 'debezium'\nid = 'event_id'\n{more}\n"
        )
    };
    let after_id = ["cutover", "--after-id", "0"];
    env.configure(set().outbox(outbox("key = 'order_id'\nheaders = []")));
    both_refuse(&mut env, FLAG, "could not determine the order");
    both_refuse(&mut env, &after_id, "could not determine the order");
    env.configure(set().outbox(outbox("key = 'missing'\nheaders = []")));
    both_refuse(&mut env, &after_id, "missing");

    env.settings.outbox.clear();
    recreate(
        &mut env,
        "; CREATE PUBLICATION updates FOR TABLE outbox_event; INSERT INTO outbox_event (order_id, sent) VALUES (1, true)",
    );
    env.write_config();
    both_refuse(&mut env, FLAG, "does not have a replica identity");

    // An event without a key is a refusal, with exit code 3.
    env.sql("ALTER TABLE outbox_event ALTER order_id DROP NOT NULL; INSERT INTO outbox_event (order_id) VALUES (2), (NULL)");
    env.sql("ALTER TABLE outbox_event REPLICA IDENTITY FULL");
    let before = env.inventory();
    for arguments in [FLAG, &after_id] {
        for dry_run in [&["--dry-run"][..], &[]] {
            let output = env.run_retrying_timeouts(&[arguments, dry_run].concat());
            assert_eq!(
                output.code,
                Some(3),
                "{arguments:?} {dry_run:?}: {output:#?}"
            );
            assert!(
                output
                    .line()
                    .contains("event 3 of public.outbox_event cannot be published"),
                "{}",
                output.line()
            );
        }
    }

    // The refusal of an oversized event names the command that raises the topic's limit.
    env.sql("UPDATE outbox_event SET order_id = 3, payload = to_jsonb(repeat('x', 2000000)) WHERE order_id IS NULL");
    let hint = format!(
        "raise the limit of topic {topic} with `kafka-configs.sh --bootstrap-server {} --alter --topic {topic} --add-config max.message.bytes=2031616`",
        env.brokers
    );
    let output = env.run_retrying_timeouts(FLAG);
    assert!(
        output.code == Some(3) && output.line().contains(&hint),
        "{output:#?}"
    );
    assert_eq!((env.inventory(), env.topic.count()), (before, 0));

    let role = format!("stranger_{}", env.database);
    env.sql(&format!(
        "DROP PUBLICATION updates; CREATE ROLE {role} LOGIN REPLICATION; GRANT ALL ON DATABASE {} TO {role};
         GRANT ALL ON SCHEMA public TO {role}; GRANT ALL ON outbox_event TO {role}",
        env.database
    ));
    env.log_in_as(&role);
    both_refuse(&mut env, FLAG, "ownership of table public.outbox_event");
    both_refuse(
        &mut env,
        &after_id,
        "ownership of table public.outbox_event",
    );
}

#[apply(test)]
fn a_status_column_without_its_values_is_refused_with_the_options_that_give_them() {
    let mut env = env();
    env.sql("ALTER TABLE outbox_event DROP sent, ADD status text DEFAULT 'NEW'");
    let plan = env.run_ok(&["cutover", "--dry-run"]).stderr;
    assert!(plan.contains("--pending and --delivered"), "{plan}");

    let flag = ["cutover", "--flag", "status"];
    let advice = "specify the pollers' values with --pending and --delivered";
    env.assert_usage_error(&flag, &["its default is 'NEW'", advice]);
    env.sql("ALTER TABLE outbox_event ADD CHECK (status IN ('NEW', 'SENT'))");
    let refused = env.assert_usage_error(&flag, &["'SENT'", advice]).stderr;
    assert!(!refused.contains("change the constraint"), "{refused}");
    let values = ["--pending", "NEW", "--delivered", "SENT", "--dry-run"];
    env.run_ok(&[&flag[..], &values].concat());
}

#[apply(test)]
fn the_refusals_name_the_path_for_pollers_that_delete_their_rows() {
    let mut env = env();
    env.sql("ALTER TABLE outbox_event DROP published_at");
    env.sql(INSERT);
    let advice = "delete the rows that they publish, stop them";
    for command in ["cutover", "init"] {
        env.assert_usage_error(&[command], &[advice, "--publish-existing"]);
    }
}

/// A poller with SKIP LOCKED would pass over such a row, and send later events of its key first.
#[apply(test)]
fn the_test_insert_locks_a_pending_row_only_while_pollers_wait() {
    let mut env = env();
    // A sequence keeps its count after a rollback.
    env.sql(
        "CREATE SEQUENCE deleted; CREATE SEQUENCE skippable;
         CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           PERFORM nextval('deleted');
           IF OLD.published_at IS NULL AND NOT EXISTS (
             SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation = TG_RELID AND mode = 'ExclusiveLock')
           THEN PERFORM nextval('skippable'); END IF;
           RETURN OLD;
         END $$;
         CREATE TRIGGER watch BEFORE DELETE ON outbox_event FOR EACH ROW EXECUTE FUNCTION watch()",
    );
    let delivered = "INSERT INTO outbox_event (order_id, published_at) VALUES (2, now())";
    for insert in [INSERT, delivered] {
        env.sql(&format!("{insert}; ALTER SEQUENCE deleted RESTART"));
        env.run_ok(&["cutover", "--no-flag", "--drain", "--dry-run"]);
        assert!(env.value::<bool>("SELECT is_called FROM deleted"));
        assert!(!env.value::<bool>("SELECT is_called FROM skippable"));
    }
}
