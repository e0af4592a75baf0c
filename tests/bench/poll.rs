//! Compares the worker with the batching poller in `poller.py`: how fast the poller drains a table,
//! what each costs the server, and whether overlapping writers reorder a key.

use std::process::Command;
use std::time::Duration;

use postgres::Client;
use rdkafka::Message as _;

use crate::arrivals::{self, Counter};
use crate::backlog::{self, Backlog, Workload};
use crate::contenders::{Contender, Running, Transport};
use crate::figures::Figure;
use crate::site::BenchEnv;
use crate::steady::{Bench, Schedule};
use crate::support::servers::{self, ROOT};
use crate::support::{eventually, within};
use crate::{drain, processes};

const COLUMNS: &str = "ALTER TABLE outbox_event
        ADD IF NOT EXISTS id bigint GENERATED ALWAYS AS IDENTITY, ADD IF NOT EXISTS published_at timestamptz;
    CREATE INDEX IF NOT EXISTS outbox_pending ON outbox_event (id) WHERE published_at IS NULL";
const IDLE: Duration = Duration::from_secs(10);
/// The number of keys that two transactions write at once.
const OVERLAPS: i64 = 100;

/// Adds the columns and the index that a poller needs, and returns the command that starts it.
pub fn prepare(backlog: &Backlog, brokers: &str, topic: &str) -> Command {
    let mut client = backlog.server.connect(backlog.database());
    client.batch_execute(COLUMNS).unwrap();
    let python = Command::new(format!("{ROOT}/scripts/install/avro-readers.sh"))
        .arg("with-psycopg")
        .output();
    let python = String::from_utf8(python.unwrap().stdout).unwrap();
    let url = format!(
        "host=127.0.0.1 port={} user=postgres dbname={} sslmode=require",
        backlog.server.port,
        backlog.database()
    );
    let mut command = Command::new(python.trim());
    command.args([
        &format!("{ROOT}/tests/bench/poller.py"),
        &url,
        brokers,
        topic,
    ]);
    command
}

pub fn wait_until_connected(client: &mut Client, process: &Running) {
    let sql = "SELECT FROM pg_stat_activity WHERE application_name = 'poller'";
    eventually("the poller connects", || {
        assert!(!process.has_ended(), "{}", process.last_log_line());
        client.query_opt(sql, &[]).unwrap()
    });
}

/// Measures the poller on a table of pending rows. How they were committed makes no difference to it.
pub fn drain(workload: Workload, site: &BenchEnv) -> Figure {
    let mut backlog = Backlog::empty(backlog::server(None), workload);
    let name = format!("bench_{}_poller", backlog.server.port);
    let topics = [arrivals::create_topic(&site.kafka.brokers(), &name)];
    let command = prepare(&backlog, &topics[0].brokers, &name);
    backlog.insert(0..workload.events);
    for sql in ["VACUUM ANALYZE", "CHECKPOINT"] {
        backlog.client.batch_execute(sql).unwrap();
    }
    let mut process = Running::start(command, &servers::folder("poller"));
    wait_until_connected(&mut backlog.client, &process);
    let since_ms = drain::now_ms();
    let counter = Counter::new(&topics);
    within(Duration::from_secs(600), "the poller drains", &mut || {
        assert!(!process.has_ended(), "{}", process.last_log_line());
        std::thread::sleep(Duration::from_millis(100)); // polls a condition
        counter.count().filter(|count| *count >= workload.events)
    });
    let mut figure = Figure {
        events: workload.events,
        cpu_us_per_event: processes::usage(process.pid())
            .map(|usage| usage.cpu_s * 1e6 / workload.events as f64),
        rss_peak_bytes: processes::rss_peak_bytes(process.pid()),
        ..Figure::default()
    };
    process.kill();
    drain::check(&mut figure, &backlog, &topics, Some(since_ms));
    topics[0].delete();
    figure
}

/// Measures the server's CPU time while nothing is written, and its WAL and dead rows under a
/// steady load, including the INSERTs. Then counts the keys that overlapping writers reorder.
pub fn costs(contender: Contender, seconds: u64, site: &BenchEnv) -> Figure {
    let events = 1_000 * seconds;
    let mut figure = Figure::new("costs", contender.name(), Transport::Tls.name(), "steady");
    figure.events = events;
    let mut bench = Bench::new(Workload::single("steady", events), site);
    let process = bench.start(contender, site);
    bench.wait_until_streaming(contender, &process);

    let busy_before = backends_cpu_s(&mut bench.backlog);
    std::thread::sleep(IDLE); // the length of the measurement
    let busy = backends_cpu_s(&mut bench.backlog) - busy_before;
    figure.idle_server_cpu_share = Some(busy / IDLE.as_secs_f64());

    let wal_before = number(&mut bench.backlog, "pg_current_wal_insert_lsn() - '0/0'");
    let schedule = Schedule::new(events, 1_000);
    std::thread::scope(|scope| schedule.write(scope, &bench.backlog));
    let counter = Counter::new(std::slice::from_ref(&bench.topic));
    eventually("the events arrive", || {
        counter.count().filter(|count| *count >= events)
    });
    let wal = number(&mut bench.backlog, "pg_current_wal_insert_lsn() - '0/0'") - wal_before;
    figure.wal_bytes_per_event = Some(wal / events as f64);
    let topics = std::slice::from_ref(&bench.topic);
    let mut tally = crate::support::tally::Tally::new(events, crate::steady::KEYS);
    arrivals::Arrivals::read(topics, &mut tally);
    figure.count(tally.counts());

    figure.reordered_share = Some(reordered_share(&bench));
    bench.end(process, &mut figure);
    // A backend reports its statistics when it exits.
    let others = "(SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = current_database())";
    eventually("the sessions end", || {
        (number(&mut bench.backlog, others) == 0.0).then_some(())
    });
    let dead = "(SELECT sum(n_tup_upd + n_tup_del) FROM pg_stat_user_tables)";
    let published = (events + 2 * OVERLAPS.cast_unsigned()) as f64;
    figure.dead_rows_per_event = Some(number(&mut bench.backlog, dead) / published);
    figure
}

fn number(backlog: &mut Backlog, expression: &str) -> f64 {
    let sql = format!("SELECT ({expression})::float8");
    backlog.client.query_one(&sql, &[]).unwrap().get(0)
}

/// Returns the CPU time of the contender's sessions, including those that have ended.
fn backends_cpu_s(backlog: &mut Backlog) -> f64 {
    let sql = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
    let pids = backlog.client.query(sql, &[]).unwrap();
    let running = pids
        .iter()
        .filter_map(|row| processes::running_s(row.get(0)));
    running.sum::<f64>() + backlog.ended_cpu_s()
}

/// For each of some keys, lets the transaction that inserts first commit second. Returns the share
/// of those keys whose records are not in commit order.
fn reordered_share(bench: &Bench) -> f64 {
    let connect = || bench.backlog.server.connect(bench.backlog.database());
    let (mut slow, mut fast) = (connect(), connect());
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
                  VALUES ($1, $2::bigint, 'OrderPaid', to_jsonb($2::bigint))";
    for key in -OVERLAPS..0 {
        let mut open = slow.transaction().unwrap();
        open.execute(insert, &[&key, &2_i64]).unwrap();
        fast.execute(insert, &[&key, &1_i64]).unwrap();
        open.commit().unwrap();
    }
    let consumer = arrivals::consumer(std::slice::from_ref(&bench.topic));
    let mut first_of_key = std::collections::BTreeMap::new();
    eventually("every key arrives", || {
        while let Some(Ok(record)) = consumer.poll(Duration::from_millis(100)) {
            if let Some(key @ [b'-', ..]) = record.key() {
                let is_second = record.payload() == Some(b"2");
                first_of_key.entry(key.to_vec()).or_insert(is_second);
            }
        }
        (first_of_key.len() as i64 == OVERLAPS).then_some(())
    });
    first_of_key
        .values()
        .filter(|is_second| **is_second)
        .count() as f64
        / OVERLAPS as f64
}
