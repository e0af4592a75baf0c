//! The `EXCEPT` lists of PostgreSQL 19, and later versions.

use std::sync::Arc;

use crate::support::findings::{findings, names};
use crate::support::servers::{Postgres, no_postgres_19, shared_kafka};
use crate::support::test_env::{OUTBOX, POSITIONS, TestEnv};
use crate::support::verification::verify;

/// Creates an environment whose publication has all tables except `other`.
fn all_tables_but_one() -> TestEnv {
    let server = Arc::new(Postgres::start_version("19", &[]));
    let tables = format!("{OUTBOX}; CREATE TABLE other (id int)");
    let mut env = TestEnv::with(server, shared_kafka(), &tables, &[]);
    env.sql(&format!(
        "CREATE PUBLICATION {} FOR ALL TABLES EXCEPT (TABLE other) WITH (publish = 'insert, update')",
        env.publication
    ));
    env
}

fn exclude(env: &mut TestEnv, table: &str) {
    env.sql(&format!(
        "ALTER PUBLICATION {} SET ALL TABLES EXCEPT (TABLE {table})",
        env.publication
    ));
}

#[apply(test)]
#[before_release]
#[unless(no_postgres_19)]
fn a_table_in_the_except_list_of_a_publication_is_not_published() {
    let mut env = all_tables_but_one();
    env.exempt(POSITIONS, "recover replaces the slot");
    exclude(&mut env, "outbox_event");
    env.assert_usage_error(&["init"], &["public.outbox_event is in the EXCEPT list"]);
    assert!(names(&findings(&env, &[])).contains("publication_except"));

    exclude(&mut env, "other");
    env.create_observer_now();
    env.run_ok(&["init"]);
    let mut worker = env.start_and_deliver(1);
    exclude(&mut env, "outbox_event");
    env.insert(1, 1);
    let refusal = worker.wait_for_refusal("publication");
    assert!(refusal.contains("EXCEPT list"), "{refusal}");
    env.wait_refusal_recorded();
    env.assert_usage_error(&["recover"], &["EXCEPT list"]);

    exclude(&mut env, "other");
    env.run_ok(&["recover"]);
    assert_eq!(env.wait_delivered().0.len(), 2);
    worker.stop();
}

/// A reverted exclusion leaves no trace in the catalogs, so the worker cannot halt.
#[apply(test)]
#[before_release]
#[unless(no_postgres_19)]
fn a_reverted_exclusion_is_warned_of_and_verify_finds_its_row() {
    let mut env = all_tables_but_one();
    let warning = "cannot detect";
    let init = env.run_ok(&["init"]);
    assert!(init.stdout.contains(warning), "{init:#?}");
    assert!(names(&findings(&env, &[])).contains("publication_all_tables"));
    exclude(&mut env, "outbox_event");
    env.insert(2, 1);
    exclude(&mut env, "other");
    let mut worker = env.start_and_deliver(1);
    worker.wait_for_log(warning);
    assert_eq!(verify(&env, &[], 3)["verdicts"]["missing"], 1);
    worker.stop();
}

#[apply(test)]
fn check_warns_of_a_major_version_that_was_not_tested() {
    let mut env = TestEnv::new();
    assert!(!names(&findings(&env, &[])).contains("untested_version"));
    env.sql(
        "SET allow_system_table_mods = on;
         DO $$ BEGIN EXECUTE 'CREATE OR REPLACE VIEW pg_catalog.pg_settings AS ' || regexp_replace(pg_get_viewdef('pg_settings'),
           '(a[.])?setting,', 'CASE name WHEN ''server_version_num'' THEN ''200000'' ELSE setting END AS setting,'); END $$",
    );
    let found = findings(&env, &[]);
    let warning = found
        .iter()
        .find(|found| found["name"] == "untested_version")
        .unwrap();
    assert_eq!(warning["severity"], "warning");
    assert!(
        warning["found"].as_str().unwrap().contains("PostgreSQL 20"),
        "{warning}"
    );
}
