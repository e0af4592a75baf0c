//! The catalogs of PostgreSQL 19, imitated in one database of an older server.

use crate::check::{findings, names};
use crate::support::test_env::{EVENTS, TestEnv};

#[apply(test)]
fn a_table_in_the_except_list_of_a_publication_is_not_published() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "nothing is streamed");
    let publication = env.publication.clone();
    env.sql(&format!(
        "CREATE PUBLICATION {publication} FOR ALL TABLES WITH (publish = 'insert'); CREATE TABLE other (id int);
         SET allow_system_table_mods = on; ALTER TABLE pg_catalog.pg_publication_rel ADD prexcept boolean"
    ));
    let exclude = |env: &mut TestEnv, table: &str| {
        env.sql(&format!(
            "DELETE FROM pg_publication_rel; INSERT INTO pg_publication_rel (oid, prpubid, prrelid, prexcept)
             SELECT 4000000000, oid, '{table}'::regclass, true FROM pg_publication"
        ));
    };
    exclude(&mut env, "outbox_event");
    env.assert_usage_error(&["init"], &["public.outbox_event is in the EXCEPT list"]);
    assert!(names(&findings(&env, &[])).contains("publication_except"));

    exclude(&mut env, "other");
    env.init();
    let mut worker = env.start_streaming();
    exclude(&mut env, "outbox_event");
    let refusal = worker.wait_for_refusal("publication");
    assert!(refusal.contains("EXCEPT list"), "{refusal}");
    env.assert_usage_error(&["recover"], &["EXCEPT list"]);
}

#[apply(test)]
fn check_warns_of_a_major_version_that_was_not_tested() {
    let mut env = TestEnv::new();
    assert!(!names(&findings(&env, &[])).contains("untested_version"));
    env.sql(
        "SET allow_system_table_mods = on;
         DO $$ BEGIN EXECUTE 'CREATE OR REPLACE VIEW pg_catalog.pg_settings AS ' || regexp_replace(pg_get_viewdef('pg_settings'),
           'setting,', 'CASE name WHEN ''server_version_num'' THEN ''190000'' ELSE setting END AS setting,'); END $$",
    );
    let found = findings(&env, &[]);
    let warning = found
        .iter()
        .find(|found| found["name"] == "untested_version")
        .unwrap();
    assert_eq!(warning["severity"], "warning");
    assert!(
        warning["found"].as_str().unwrap().contains("PostgreSQL 19"),
        "{warning}"
    );
}
