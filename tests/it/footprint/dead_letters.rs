//! What the dead letters of many years add to a scan.

use crate::support::proxied::postgres_through_a_proxy;
use crate::support::pruning::{calm, prune, watermark_passed};
use crate::support::unpublishable::configure_on_poison;

const DEAD_LETTERS: u64 = 10_000;
const BYTES_MAX: u64 = 10_000;

/// Returns the bytes that `prune` sends to compare and delete one row in each range of pages.
fn bytes_to_prune(ranges: u64) -> u64 {
    let mut env = calm();
    configure_on_poison(&mut env, "dead_letter");
    env.init();
    let mut worker = env.start_streaming();
    // Each row takes a page.
    env.sql(
        "ALTER TABLE outbox_event SET (fillfactor = 10), ADD padding text DEFAULT repeat('x', 800)",
    );
    for range in 0..ranges {
        env.insert(1, 1);
        if range + 1 < ranges {
            env.sql(
                "BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload)
                 SELECT 2, n, 'T', '1' FROM generate_series(1, 1024) n; ROLLBACK",
            );
        }
    }
    watermark_passed(&mut env);
    worker.stop();
    env.sql(&format!(
        "INSERT INTO outbox_tailer.set_aside (slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, bytes, way)
         SELECT '{}', 'outbox_event', gen_random_uuid(), '3', '0/1', n, now(), 0, 'dead_letter'
         FROM generate_series(1, {DEAD_LETTERS}) n",
        env.slot
    ));
    let proxy = postgres_through_a_proxy(&mut env);
    let report = prune(&env, &["--json"]).json();
    assert_eq!(report["rows"], ranges, "{report:#}");
    proxy.client_bytes()
}

#[apply(test)]
#[before_release]
fn prune_sends_the_dead_letters_once_however_large_the_table_is() {
    let [small, large] = [1, 8].map(bytes_to_prune);
    println!("sent {small} and {large} bytes");
    assert!(small > DEAD_LETTERS * 36, "they were not sent: {small}");
    assert!(large < small + 7 * BYTES_MAX, "{small}, {large}");
}
