//! What the numbered migrations must leave as it is, in a state of schema version 5.

use std::collections::BTreeMap;

use serde_json::Value;

use super::baseline::VERSION_5;
use super::observations::{expect, text};
use super::{file, shop, stored};
use crate::support::test_env::{POSITIONS, TestEnv};

/// The tables whose rows are copies unless they have the `xmin` that they name.
const DATED_TABLES: &str = "SELECT attrelid::regclass::text FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
                            WHERE relnamespace = 'outbox_tailer'::regnamespace AND relkind = 'r' AND attname = 'written_by'";

fn restored() -> TestEnv {
    let mut env = shop("");
    env.exempt(POSITIONS, "no worker runs");
    stored::restore(&mut env, &|name| VERSION_5.file(name), |_| {});
    stored::remove_witness(&env);
    env
}

/// Runs the migrations alone. The other steps of `init` write rows of their own.
fn migrate(env: &mut TestEnv) {
    env.sql(&outbox_tailer::internal::upgrade_sql(5));
}

/// Returns the rows of each table of the schema.
fn rows(env: &mut TestEnv) -> BTreeMap<String, Vec<Value>> {
    let tables: Vec<String> =
        env.texts("SELECT tablename::text FROM pg_tables WHERE schemaname = 'outbox_tailer'");
    let read = |table: String| {
        let sql = format!("SELECT to_jsonb(t)::text FROM outbox_tailer.{table} t ORDER BY 1");
        let rows: Vec<String> = env.texts(&sql);
        (table, rows.iter().map(|row| row.parse().unwrap()).collect())
    };
    tables.into_iter().map(read).collect()
}

#[apply(test)]
fn the_migrations_keep_every_row_and_give_the_schema_of_a_new_database() {
    let mut env = restored();
    env.sql("UPDATE outbox_tailer.mapping SET value_before = 7, headers_before = 8");
    let mut expected = rows(&mut env);
    migrate(&mut env);
    for mapping in expected.get_mut("mapping").unwrap() {
        for hash in ["id_hash", "value_hash", "headers_hash"] {
            mapping[hash] = Value::Null;
        }
    }
    expected.insert("released_row".to_owned(), Vec::new());
    let mut found = rows(&mut env);
    for rows in [&mut expected, &mut found] {
        rows.remove("schema_version");
        rows.get_mut("mapping")
            .unwrap()
            .sort_by_key(Value::to_string);
    }
    assert_eq!(found, expected);
    // This also fails if a released file has been edited.
    expect(&file("surface", "schema.sql"), &text(&stored::schema(&env)));
}

/// An UPDATE, a rewrite or a savepoint in a migration would void the dates by which `prune` and `recover` decide.
#[apply(test)]
fn no_migration_turns_a_row_into_a_copy() {
    let mut env = restored();
    env.sql("INSERT INTO outbox_tailer.backfill (id, slot) SELECT min(id), min(slot) FROM outbox_tailer.audit");
    // A restored row is a copy.
    for table in env.texts::<Vec<_>>(DATED_TABLES) {
        let sql = format!("UPDATE {table} SET written_by = DEFAULT, written_to = DEFAULT");
        let originals = env.client.execute(&sql, &[]).unwrap();
        assert!(originals > 0, "this test needs a row in {table}");
    }
    // These show a failover or a restore.
    let position = "SELECT xmin::text FROM outbox_tailer.position
                    UNION ALL SELECT xmin::text FROM pg_constraint WHERE conrelid = 'outbox_tailer.position'::regclass AND contype = 'p'";
    let before: Vec<String> = env.texts(position);
    migrate(&mut env);
    assert_eq!(env.texts::<Vec<_>>(position), before);
    for table in env.texts::<Vec<_>>(DATED_TABLES) {
        let copies = format!(
            "SELECT count(*) FROM {table} WHERE (xmin = written_by::xid AND tableoid = written_to) IS NOT TRUE"
        );
        assert_eq!(env.value::<i64>(&copies), 0, "{table}");
    }
}
