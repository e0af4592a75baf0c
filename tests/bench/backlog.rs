//! A PostgreSQL server with a backlog in its WAL, loaded once. Every contender drains a copy of the
//! same slot.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Instant;

use postgres::Client;
use postgres::types::PgLsn;

use crate::processes;
use crate::site::Veth;
use crate::support::servers::Postgres;
use crate::support::{tally, test_env};

pub const PUBLICATION: &str = "outbox";
/// The prefix of the logical messages.
pub const PREFIX: &str = "orders";
/// The Avro schema of the payloads.
pub const SCHEMA: &str = r#"{"type": "record", "name": "OrderPaid",
    "fields": [{"name": "orderId", "type": "long"}, {"name": "note", "type": "string"}]}"#;
const DATABASE: &str = "bench";
/// The slot that each run copies. Nothing ever consumes it.
const BASE: &str = "base";
/// Gives each new row a sampled trace of its own.
const ADD_TRACEPARENT: &str = "ALTER TABLE outbox_event ADD traceparent text
    DEFAULT ('00-' || md5(random()::text) || '-' || left(md5(random()::text), 16) || '-01')";

#[derive(Debug, Clone, Copy)]
pub struct Workload {
    pub name: &'static str,
    pub events: u64,
    pub transaction_events: u64,
    /// The bytes of random text in the payload. 214 bytes yield a 330-byte row in the stream.
    pub fill_bytes: usize,
    /// The number of event types. All events of an order have the same type.
    pub types: u64,
    /// The number of rows that each transaction also inserts into a table that is not published.
    pub other_rows: u64,
    /// Whether the events are logical messages instead of rows.
    pub as_messages: bool,
    /// Whether each row has a sampled `traceparent`.
    pub is_traced: bool,
}

/// With this many other rows per event, the outbox is about 5 % of the WAL.
pub const OLTP_ROWS: u64 = 60;

/// Returns a statement that inserts rows into the table that is not published.
pub fn insert_other_rows(rows: u64) -> String {
    format!("INSERT INTO ledger SELECT g, repeat('x', 100) FROM generate_series(1, {rows}) g")
}

impl Workload {
    /// Returns a workload of small events with one transaction each.
    pub fn single(name: &'static str, events: u64) -> Self {
        Workload {
            name,
            events,
            transaction_events: 1,
            fill_bytes: 180,
            types: 1,
            other_rows: 0,
            as_messages: false,
            is_traced: false,
        }
    }

    /// Returns a workload of small events in transactions of 1,000.
    pub fn batched(name: &'static str, events: u64) -> Self {
        Workload {
            transaction_events: 1_000,
            ..Self::single(name, events)
        }
    }

    /// Returns the number of keys (orders) over which the events are spread round-robin.
    pub fn keys(&self) -> u64 {
        self.events.clamp(1, 10_000)
    }
}

pub struct Backlog {
    pub server: Postgres,
    pub workload: Workload,
    pub socket: PathBuf,
    pub client: Client,
    /// The end LSN of the last commit.
    pub end: PgLsn,
    copies: u32,
}

/// Server settings that keep checkpoints and vacuum out of the measurement, and that make commits
/// wait for the disk as in production.
const SETTINGS: [&str; 10] = [
    "ssl=on",
    "track_commit_timestamp=on",
    "fsync=on",
    "shared_buffers=512MB",
    "max_wal_size=64GB",
    "checkpoint_timeout=1d",
    "autovacuum=off",
    "max_replication_slots=100",
    "max_wal_senders=100",
    "wal_sender_timeout=10min",
];

impl Backlog {
    /// Creates an empty outbox and the base slot on `server`.
    pub fn empty(server: Postgres, workload: Workload) -> Self {
        server
            .connect("postgres")
            .batch_execute(&format!("CREATE DATABASE {DATABASE}"))
            .unwrap();
        let mut client = server.connect(DATABASE);
        client.batch_execute(test_env::OUTBOX).unwrap();
        client.batch_execute(test_env::RESTRICT_MESSAGES).unwrap();
        if workload.is_traced {
            client.batch_execute(ADD_TRACEPARENT).unwrap();
        }
        client
            .batch_execute("CREATE TABLE ledger (id bigint, note text)")
            .unwrap();
        let tables = if workload.as_messages {
            ""
        } else {
            "FOR TABLE outbox_event"
        };
        let publish = format!(
            "CREATE PUBLICATION {PUBLICATION} {tables} WITH (publish = 'insert, update', publish_via_partition_root = true)"
        );
        client.batch_execute(&publish).unwrap();
        client
            .execute(
                "SELECT pg_create_logical_replication_slot($1::text::name, 'pgoutput')",
                &[&BASE],
            )
            .unwrap();
        let socket = "SELECT trim(current_setting('unix_socket_directories'), '\"')";
        let socket = client
            .query_one(socket, &[])
            .unwrap()
            .get::<_, String>(0)
            .into();
        Backlog {
            server,
            workload,
            socket,
            client,
            end: PgLsn::from(0),
            copies: 0,
        }
    }

    pub fn load(server: Postgres, workload: Workload) -> Self {
        let began = Instant::now();
        let mut backlog = Self::empty(server, workload);
        let outbox_share = backlog.insert(0..workload.events);
        // Imitate a pruned outbox: the WAL has all events, and adopting the slot does not have to
        // read the rows.
        backlog
            .client
            .batch_execute("TRUNCATE outbox_event, ledger; CHECKPOINT")
            .unwrap();
        println!(
            "loaded {} events ({}) in {:.0} s; the outbox is {:.1} % of the WAL",
            workload.events,
            workload.name,
            began.elapsed().as_secs_f64(),
            outbox_share * 100.0
        );
        backlog
    }

    /// Commits the workload's events with these numbers, and returns their share of the WAL that
    /// this wrote.
    pub fn insert(&mut self, numbers: Range<u64>) -> f64 {
        let Range { start, end } = numbers;
        let Workload {
            transaction_events,
            fill_bytes,
            types,
            other_rows,
            as_messages,
            ..
        } = self.workload;
        let event_type = match types {
            1 => "'OrderPaid'".to_owned(),
            _ => format!("'Order' || lpad((n % keys % {types})::text, 4, '0')"),
        };
        let other = match other_rows {
            0 => String::new(),
            rows => format!(
                "mark := pg_current_wal_insert_lsn(); {};
                 other_bytes := other_bytes + (pg_current_wal_insert_lsn() - mark);",
                insert_other_rows(rows)
            ),
        };
        let columns = "(event_id, order_id, revision, event_type, payload)";
        let events = format!(
            "SELECT {}, {event_type}, jsonb_build_object('orderId', n % keys, 'note', fill)
             FROM generate_series(i, least(i + {transaction_events}, {end}) - 1) n",
            tally::NUMBERED
        );
        let write = if as_messages {
            format!(
                "PERFORM pg_logical_emit_message(true, '{PREFIX}', to_json(event)::text) FROM ({events}) event {columns}"
            )
        } else {
            format!("INSERT INTO outbox_event {columns} {events}")
        };
        self.client
            .batch_execute("SET synchronous_commit = off")
            .unwrap();
        self.client
            .batch_execute(&format!(
                "DO $do$ DECLARE
                   keys bigint := {keys};
                   fill text := (SELECT left(string_agg(md5(g::text), ''), {fill_bytes}) FROM generate_series(0, {fill_bytes} / 32) g);
                   began pg_lsn := pg_current_wal_insert_lsn();
                   mark pg_lsn;
                   other_bytes numeric := 0;
                 BEGIN
                   FOR i IN {start}..{end} - 1 BY {transaction_events} LOOP
                     {other}
                     {write};
                     COMMIT;
                   END LOOP;
                   PERFORM set_config('bench.share', (1 - other_bytes / (pg_current_wal_insert_lsn() - began))::text, false);
                 END $do$",
                keys = self.workload.keys(),
            ))
            .unwrap();
        let result = "SELECT pg_current_wal_insert_lsn(), current_setting('bench.share')::float8";
        let row = self.client.query_one(result, &[]).unwrap();
        self.end = row.get(0);
        row.get(1)
    }

    /// Copies the base slot for one run. The copy starts at the beginning of the backlog.
    pub fn copy_slot(&mut self) -> String {
        self.copies += 1;
        // Kafka Connect keeps a deleted connector's offsets, so no other backlog may reuse the name.
        let slot = format!("run_{}_{}", self.server.port, self.copies);
        let copy = "SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name)";
        self.client.execute(copy, &[&BASE, &slot]).unwrap();
        slot
    }

    /// Drops a run's slot and the worker's tables, whose schema version can differ between builds.
    pub fn drop_slot(&mut self, slot: &str) {
        let drop = "SELECT pg_drop_replication_slot($1::text::name)";
        crate::support::eventually("the slot is dropped", || {
            self.client.execute(drop, &[&slot]).ok()
        });
        self.client
            .batch_execute("DROP SCHEMA IF EXISTS outbox_tailer CASCADE")
            .unwrap();
    }

    /// Returns the PID of the walsender that is using the slot.
    pub fn walsender(&mut self, slot: &str) -> Option<i32> {
        let sql = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = $1";
        self.client.query_opt(sql, &[&slot]).unwrap()?.get(0)
    }

    pub fn confirmed(&mut self, slot: &str) -> PgLsn {
        let sql = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = $1";
        self.client.query_one(sql, &[&slot]).unwrap().get(0)
    }

    /// Returns the CPU time of the server's processes that have ended.
    pub fn ended_cpu_s(&self) -> f64 {
        let file = std::fs::read_to_string(self.server.data.join("postmaster.pid")).unwrap();
        let postmaster = file.lines().next().unwrap().parse().unwrap();
        processes::usage(postmaster).map_or(0.0, |usage| usage.children_cpu_s)
    }

    pub fn database(&self) -> &'static str {
        DATABASE
    }
}

/// Starts a server that accepts connections with and without TLS. Clients do not verify its
/// self-signed certificate. With `veth`, it is also reachable from the other network namespace.
pub fn server(veth: Option<&Veth>) -> Postgres {
    let listen = veth.map(|veth| format!("listen_addresses=127.0.0.1,{}", veth.address));
    let settings: Vec<&str> = SETTINGS.into_iter().chain(listen.as_deref()).collect();
    let server = Postgres::stopped("18", &settings);
    if veth.is_some() {
        append(
            &server,
            "pg_hba.conf",
            "host all,replication all samenet trust\n",
        );
    }
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    append(&server, "server.crt", &made.cert.pem());
    append(&server, "server.key", &made.signing_key.serialize_pem());
    std::fs::set_permissions(
        server.data.join("server.key"),
        std::fs::Permissions::from_mode(0o600),
    )
    .unwrap();
    server.start_again();
    server
}

fn append(server: &Postgres, file: &str, text: &str) {
    let mut file = OpenOptions::new()
        .create(true)
        .append(true)
        .open(server.data.join(file))
        .unwrap();
    file.write_all(text.as_bytes()).unwrap();
}
