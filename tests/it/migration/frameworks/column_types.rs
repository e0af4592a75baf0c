//! Columns whose type does not suit their role, such as Hibernate's `oid` for a `@Lob`.

use super::{findings, with_tables};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;

fn configure(env: &mut TestEnv, settings: &str) {
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'events'\ntopic = '{}'\nid = 'id'\nkey = 'id'\n{settings}\n",
        env.topic.name
    )));
}

#[apply(test)]
fn a_large_object_payload_or_a_spread_array_is_refused_only_in_a_new_table() {
    let mut env = with_tables(
        "CREATE TABLE events (id text PRIMARY KEY, payload text, lob oid, tags text[], published_at timestamptz)",
    );
    let warns = |env: &TestEnv| findings(env).iter().any(|found| found == "column_type");
    let large_object = "payload = 'lob'\nheaders = []";
    for (settings, says) in [
        (large_object, "large object"),
        ("headers = [{ column = 'tags', spread = true }]", "text[]"),
    ] {
        configure(&mut env, settings);
        env.assert_usage_error(&["init"], &[says]);
        env.assert_usage_error(&["cutover"], &[says]);
        assert!(warns(&env));
    }

    configure(&mut env, "headers = []");
    assert!(!warns(&env));
    env.run_ok(&["init", "--wait", "100"]);
    configure(&mut env, large_object);
    assert!(env.run_ok(&["init"]).stderr.contains("large object"));
    let mut worker = env.start_streaming();
    assert_eq!(worker.wait_for_log("large object")["level"], "WARN");
    worker.stop();
}

#[apply(test)]
fn a_time_setting_that_cannot_take_effect_is_refused() {
    let mut env = with_tables(
        "CREATE TABLE events (id text PRIMARY KEY, payload text, n int, at timestamptz)",
    );
    for (settings, says) in [
        (
            "headers = [{ name = 'at', column = 'at' }]\ntime_precision = 'isostring'",
            "add rfc3339 = true",
        ),
        (
            "headers = []\nenvelope = [{ name = 'at', column = 'n', rfc3339 = true }]",
            "rfc3339 needs a timestamp",
        ),
    ] {
        configure(&mut env, settings);
        env.assert_usage_error(&["init"], &[says]);
    }
    configure(
        &mut env,
        "headers = [{ name = 'at', column = 'at', rfc3339 = true }]\ntime_precision = 'isostring'",
    );
    assert!(!findings(&env).iter().any(|found| found == "column_type"));
}
