//! Counts what the worker writes to its own tables and reads from them, beside an old snapshot.

use std::time::{Duration, Instant};

use super::Setup;
use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::servers;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::timeouts::fail_timed_out;

const PARTITIONS: i32 = 50;
const DEAD_ROWS_PER_SECOND_MAX: f64 = 2.0;
const PAGES_PER_POSITION_WRITE_MAX: f64 = 100.0;
/// What eight hours leave, at one dead row a second.
const OLD_DEAD_ROWS: usize = 8 * 3600;

/// The dead rows and the pages read of our other tables, with their indexes, and the position writes.
const COUNTERS: &str = "
    SELECT ARRAY[sum(n_tup_upd + n_tup_del) FILTER (WHERE t.relname <> 'position'),
                 sum(heap_blks_hit + heap_blks_read + coalesce(idx_blks_hit + idx_blks_read, 0)) FILTER (WHERE t.relname <> 'position'),
                 sum(n_tup_upd) FILTER (WHERE t.relname = 'position')]::float8[]
    FROM pg_stat_user_tables t JOIN pg_statio_user_tables USING (relid) WHERE t.schemaname = 'outbox_tailer'";

fn counters(env: &mut TestEnv) -> [f64; 3] {
    env.value::<Vec<f64>>(COUNTERS).try_into().unwrap()
}

/// Keeps all partitions active until the worker has recorded this many watermarks, and the
/// statistics include the last one.
fn write_until_watermark(env: &mut TestEnv, watermarks: i64) {
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
                  SELECT (random() * 1e12)::bigint, 1, 'T', '1' FROM generate_series(1, 5)";
    // These reads are counted too, and the index keeps them small.
    let recorded = format!(
        "SELECT count(*) >= {watermarks} FROM outbox_tailer.watermark WHERE slot = '{}'",
        env.slot
    );
    eventually("a watermark is recorded", || {
        env.sql(insert);
        env.value::<bool>(&recorded).then_some(())
    });
    // One session writes both, and reports its statistics at most once a second.
    let [.., writes] = counters(env);
    eventually("the statistics are current", || {
        env.sql(insert);
        (counters(env)[2] >= writes + 25.0).then_some(())
    });
}

/// This takes a minute, because that is the default interval of all periodic work. Explicit
/// verification writes the same rows as implicit verification.
#[apply(test)]
#[before_release]
fn few_rows_die_and_few_pages_are_read_beside_an_old_snapshot() {
    let mut env = TestEnv::on(servers::shared_postgres(), servers::shared_kafka());
    env.exempt(EVENTS, "checking fifty partitions would only add load");
    env.topic.delete();
    let name = format!("{}_wide", env.database);
    env.topic = Topic::create(&env.brokers, &name, PARTITIONS, &[]);
    env.configure(set().worker(Setup::Implicit.sections("7d")));
    super::init(&mut env);

    let mut dump = env.connect();
    let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    dump.batch_execute(snapshot).unwrap();
    env.sql(&format!(
        "INSERT INTO outbox_tailer.topic_offset SELECT '{}', '{name}', generate_series(0, {PARTITIONS} - 1), 0",
        env.slot
    ));
    let update = "UPDATE outbox_tailer.topic_offset SET end_offset = 0;";
    env.sql(&update.repeat(OLD_DEAD_ROWS / PARTITIONS as usize));
    env.sql_counted("ANALYZE outbox_tailer.topic_offset");
    env.sql("SET enable_seqscan = off");

    let mut worker = env.start_streaming();
    env.insert_many(1, 1000);
    write_until_watermark(&mut env, 1);
    let (began, before) = (Instant::now(), counters(&mut env));
    write_until_watermark(&mut env, 2);
    let (elapsed, after) = (began.elapsed(), counters(&mut env));
    worker.stop();
    drop(env); // dropped in a panic, an environment without event checks would forbid the retry

    let [dead_rows, pages, writes] = [0, 1, 2].map(|at| after[at] - before[at]);
    assert!(dead_rows > 30.0, "the offsets were not stored: {dead_rows}");
    let seconds = elapsed.max(Duration::from_secs(60)).as_secs_f64();
    let dead_rows = dead_rows / seconds;
    // A higher rate would have left a larger table.
    let pages = pages / writes * dead_rows.max(1.0);
    println!("{dead_rows:.2} dead rows a second, {pages:.1} pages for each of {writes} writes");
    assert!(dead_rows <= DEAD_ROWS_PER_SECOND_MAX, "{dead_rows}");
    // The periodic reads are spread over the writes, of which a starved machine completes few.
    if pages > PAGES_PER_POSITION_WRITE_MAX && writes / seconds < 5.0 {
        fail_timed_out(&format!("only {writes} position writes in {seconds} s"));
    }
    assert!(pages <= PAGES_PER_POSITION_WRITE_MAX, "{pages}");
}
