//! Events that a topic rejects, and outboxes for them.

use super::eventually;
use super::servers::{self, free_port, shared_kafka, shared_postgres};
use super::settings::set;
use super::test_env::{EVENTS, Invariant, OUTBOX, TestEnv};

/// Configures `on_poison`, without running `init`.
pub fn configure_on_poison(env: &mut TestEnv, on_poison: &str) {
    let topic = &env.topic.name;
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\non_poison = '{on_poison}'\n"
    );
    if on_poison == "dead_letter" {
        env.settings.outbox += &format!("dead_letter_topic = '{topic}.dead'\n");
    }
    env.write_config();
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "the position passes quarantined events",
    );
}

pub fn small_limit(properties: &str) -> TestEnv {
    let limit = [("max.message.bytes", "100000")];
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &limit,
    );
    env.configure(set().properties(properties.to_owned()));
    env
}

/// Inserts a row with an incompressible payload of about 200 kB, and returns its id.
pub fn insert_large(env: &mut TestEnv) -> String {
    env.value(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 2, 100, 'OrderPaid', jsonb_build_object('large', string_agg(md5(random()::text), ''))
         FROM generate_series(1, 6250) RETURNING event_id::text",
    )
}

/// A key that imitates a suggested command, clears the screen, starts a new line and mirrors the text.
pub const ODD_KEY: &str = "k: run `echo INJECTED`\x1b[2J\u{9b}\nFINE \u{202e}k";

/// Returns a test environment whose outbox `texts` has text ids and keys, and whose topic rejects a
/// record above 10 kB.
pub fn text_outbox(settings: &str) -> TestEnv {
    let table =
        "CREATE TABLE texts (id text NOT NULL, aggregateid text NOT NULL, type text, payload text);
                 ALTER TABLE texts REPLICA IDENTITY FULL";
    let limit = [("max.message.bytes", "10000")];
    let mut env = TestEnv::with(
        shared_postgres(),
        shared_kafka(),
        &format!("{OUTBOX}; {table}"),
        &limit,
    );
    env.exempt(
        EVENTS,
        "the events are in another table than the order outbox",
    );
    let topic = &env.topic.name;
    env.configure(
        set()
            .outbox(format!(
                "[[outbox]]\ntable = 'texts'\npreset = 'debezium'\ntopic = '{topic}'\n{settings}\n"
            ))
            .observe(format!("listen = '127.0.0.1:{}'", free_port())),
    );
    env.init();
    env
}

pub fn insert(env: &mut TestEnv, id: &str, key: &str, payload: &str) {
    env.client
        .execute(
            "INSERT INTO texts VALUES ($1, $2, 'Test', $3)",
            &[&id, &key, &payload],
        )
        .unwrap();
}

pub fn insert_too_large(env: &mut TestEnv, id: &str, key: &str) {
    insert(env, id, key, &"x".repeat(20_000));
}

/// Counts the parked events. Until the position passes them, their rows are only staged under another
/// name than the slot's, and no command lists them.
pub const COUNT_PARKED: &str = "SELECT count(*) FROM outbox_tailer.set_aside JOIN outbox_tailer.position USING (slot) WHERE way = 'parked'";

pub fn wait_for_parked(env: &mut TestEnv, events: i64) {
    eventually(&format!("{events} events are parked"), || {
        (env.value::<i64>(COUNT_PARKED) == events).then_some(())
    });
}
