//! An outbox whose rows name their topics.

use super::test_env::{EVENTS, TestEnv, unique};

pub const TABLE: &str = "CREATE TABLE outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, aggregatetype text, aggregateid text, payload text)";

/// Returns a test environment whose topics are named `PREFIX.AGGREGATETYPE`, and the unique prefix.
pub fn routed_env(kafka: &str) -> (TestEnv, String) {
    let mut env = TestEnv::new();
    let prefix = unique();
    env.sql(TABLE);
    kafka.clone_into(&mut env.settings.kafka);
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'outbox'\npreset = 'debezium-router'\ntopic = '{prefix}.{{aggregatetype}}'\n"
    );
    env.exempt(EVENTS, "they are in topics of their own");
    env.write_config();
    env.init();
    (env, prefix)
}

pub fn insert(env: &mut TestEnv, kind: &str, keys: std::ops::Range<u32>) {
    env.sql(&format!(
        "INSERT INTO outbox (aggregatetype, aggregateid, payload) SELECT '{kind}', k, k FROM generate_series({}, {}) k",
        keys.start,
        keys.end - 1
    ));
}
