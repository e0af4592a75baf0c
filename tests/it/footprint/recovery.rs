//! What `recover` reads of the rows that it publishes.

use std::sync::Arc;

use super::statements;
use crate::support::recovery::drop_slot;
use crate::support::servers;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

const KEYS: u64 = 100;
const REVISIONS: u64 = 5;

/// A recovery reads a row to search for its record, and to publish it.
#[apply(test)]
fn a_recovery_reads_each_missing_row_twice() {
    let postgres = Arc::new(statements::logging_server());
    let mut env = TestEnv::on(postgres, servers::shared_kafka());
    env.exempt(EVENTS, "only the reads are of interest");
    env.exempt(POSITIONS, "the slot is replaced");
    env.run_ok(&["init", "--wait", "100"]);
    drop_slot(&mut env);
    for revision in 1..=REVISIONS {
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload)
             SELECT n, {revision}, 'T', '1' FROM generate_series(1, {KEYS}) n"
        ));
    }
    let log_start = env.postgres.log().len();
    env.run_ok(&["recover", "--wait", "100"]);
    let statements = statements::parse(&env.postgres.log()[log_start..]);
    let rows: u64 = statements.iter().map(|s| s.returned_rows).sum();
    assert_eq!(rows / (KEYS * REVISIONS), 2, "{rows} rows");
}
