//! The steady load: each transaction updates orders and writes their events, as rows or as logical
//! messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use postgres::{Client, NoTls, Statement};

use crate::support::collector::TRACEPARENT;
use crate::support::test_env;

const TRANSACTIONS_PER_S: u32 = 300;
const WRITERS: u32 = 4;
pub const ORDERS: i64 = 50;

/// The prefix of the logical messages.
const PREFIX: &str = "orders";

/// Returns the statements that create the load's tables. The worker does not know `emitted`, which
/// has a row for each committed message, so the oracle does not depend on decoding messages.
pub fn tables() -> String {
    format!(
        "CREATE TABLE sales_order (order_id bigint PRIMARY KEY, revision bigint NOT NULL DEFAULT 0);
         INSERT INTO sales_order SELECT generate_series(1, {ORDERS}); {};
         CREATE TABLE emitted (LIKE outbox_event INCLUDING ALL);
         CREATE VIEW all_events AS TABLE outbox_event UNION ALL TABLE emitted",
        test_env::OUTBOX
    )
}

/// Returns a statement that updates an order and writes its event. The row lock is held until
/// commit, so revisions are in commit order. `more` adds members to the payload.
fn event(is_message: bool, more: &str) -> String {
    let changed = "WITH changed AS (UPDATE sales_order SET revision = revision + 1 WHERE order_id = $1 RETURNING *)";
    let row = format!(
        "(order_id, revision, event_type, payload)
         SELECT order_id, revision, 'OrderPaid', jsonb_build_object('order', order_id, 'revision', revision{more}) FROM changed"
    );
    if is_message {
        format!(
            "{changed}, event AS (INSERT INTO emitted {row} RETURNING *)
             SELECT pg_logical_emit_message(true, '{PREFIX}', to_jsonb(event)::text) FROM event"
        )
    } else {
        format!("{changed} INSERT INTO outbox_event {row}")
    }
}

/// Returns a transaction that inserts an event with a wrong payload, and corrects that before it
/// commits.
fn updated_event(order: i64, fill: &str) -> String {
    let set_revision = |revision| {
        format!(
            "UPDATE outbox_event e SET payload = jsonb_build_object('order', e.order_id, 'revision', {revision})
             FROM sales_order o WHERE (e.order_id, e.revision) = (o.order_id, o.revision) AND o.order_id = {order}"
        )
    };
    let insert = event(false, ", 'revision', 0").replace("$1", &order.to_string());
    let (right, wrong) = (set_revision("e.revision"), set_revision("0"));
    format!(
        "BEGIN; {insert}; {fill}; {right}; SAVEPOINT undone; {wrong}; ROLLBACK TO undone; COMMIT"
    )
}

/// Only orders up to this id get unpublishable events, so that the others keep flowing.
const POISONED: i64 = 10;
/// A member that makes the payload exceed the topic's limit.
const LARGE: &str =
    ", 'large', (SELECT string_agg(md5(n || random()::text), '') FROM generate_series(1, $2) n)";
/// Payload sizes, in md5 hashes. The worker detects the first (above 1 MB); only the broker rejects
/// the second.
const POISON_SIZES: [i32; 2] = [40_000, 6_250];

/// Exceeds `logical_decoding_work_mem = 64kB`, so that the transaction is streamed.
const FILL: &str = "INSERT INTO ledger SELECT repeat('x', 1000) FROM generate_series(1, 70)";

/// The unusual transactions that the load includes.
#[derive(Debug, Default, Clone, Copy)]
pub struct Mix {
    /// One in this many events is unpublishable.
    pub poison: Option<u32>,
    /// Whether some transactions also write much to table `ledger`.
    pub is_streamed: bool,
    /// Whether half of the events are logical messages.
    pub has_messages: bool,
    /// Whether the worker encodes the payloads as Avro.
    pub is_avro: bool,
    /// Whether every event has a sampled `traceparent`, and the worker exports spans.
    pub is_traced: bool,
}

impl Mix {
    /// Returns the `[[outbox]]` sections that publish this load.
    pub fn outboxes(self, topic: &str) -> String {
        let format = if self.is_avro { "avro" } else { "text" };
        let on_poison = self.poison.map_or("stop", |_| "park_key");
        let headers = if self.is_traced {
            format!(
                "headers = [{{ name = 'revision', column = 'revision' }}, {{ name = 'traceparent', value = '{TRACEPARENT}' }}]\n"
            )
        } else {
            String::new()
        };
        let section = |source: &str| {
            format!(
                "[[outbox]]\n{source}\npreset = 'order'\ntopic = '{topic}'\npayload_format = '{format}'\non_poison = '{on_poison}'\n{headers}"
            )
        };
        let mut text = section("table = 'public.outbox_event'");
        if self.has_messages {
            text += &section(&format!("prefix = '{PREFIX}'"));
        }
        text
    }

    /// Chooses whether an order's next event is a message. A parked key holds back only the events
    /// of its own outbox, so an order that can be parked always uses the same one.
    fn is_message(self, order: i64, random: &mut fastrand::Rng) -> bool {
        match self.poison {
            _ if !self.has_messages => false,
            Some(_) if order <= POISONED => order % 2 == 1,
            _ => random.bool(),
        }
    }
}

pub struct Load {
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<()>>,
}

impl Load {
    pub fn start(url: &str, mix: Mix, random: &mut fastrand::Rng) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let writer = |_| {
            let stop = Arc::clone(&stop);
            let url = url.to_owned();
            let random = random.fork();
            std::thread::spawn(move || write(&url, mix, random, &stop))
        };
        let writers = (0..WRITERS).map(writer).collect();
        Load { stop, writers }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for writer in self.writers.drain(..) {
            let _ = writer.join();
        }
    }
}

fn write(url: &str, mix: Mix, mut random: fastrand::Rng, stop: &AtomicBool) {
    const PERIOD: Duration = Duration::from_secs(1)
        .checked_div(TRANSACTIONS_PER_S / WRITERS)
        .unwrap();
    let mut session = None;
    let mut due = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        if session.is_none() {
            session = Client::connect(url, NoTls).ok().and_then(|mut client| {
                let [row, message] =
                    [false, true].map(|is_message| client.prepare(&event(is_message, "")).ok());
                Some((client, [row?, message?]))
            });
        }
        let is_poison = mix.poison.is_some_and(|one_of| random.u32(0..one_of) == 0);
        let written = session.as_mut().map(|(client, statements)| {
            if !is_poison {
                return transaction(client, statements, mix, &mut random);
            }
            let order = random.i64(1..=POISONED);
            let poison = event(mix.is_message(order, &mut random), LARGE);
            let size = random.choice(&POISON_SIZES).unwrap();
            client.execute(&poison, &[&order, size]).map(drop)
        });
        if !matches!(written, Some(Ok(()))) {
            session = None; // the server may be restarting
        }
        // Missed transactions are not caught up on, so that the load stays steady.
        due = (due + PERIOD).max(Instant::now());
        std::thread::sleep(due.saturating_duration_since(Instant::now())); // paces the load
    }
}

/// Runs one random transaction. Most write a single event. `statements` write a row and
/// a message, respectively.
fn transaction(
    client: &mut Client,
    statements: &[Statement; 2],
    mix: Mix,
    random: &mut fastrand::Rng,
) -> Result<(), postgres::Error> {
    let is_streamed = mix.is_streamed;
    let mut sources = random.fork();
    let mut event = |order| &statements[usize::from(mix.is_message(order, &mut sources))];
    let order = random.i64(1..=ORDERS);
    let shape = random.u8(0..40);
    // An order that can be parked keeps to one outbox, which can be that of the messages.
    if (4..8).contains(&shape) && order > POISONED {
        let fill = if is_streamed && shape == 4 { FILL } else { "" };
        return client.batch_execute(&updated_event(order, fill));
    }
    if shape > 3 {
        return client.execute(event(order), &[&order]).map(drop);
    }
    let mut transaction = client.transaction()?;
    let fill = if is_streamed && random.u8(..3) == 0 {
        FILL
    } else {
        ""
    };
    transaction.execute(event(order), &[&order])?;
    transaction.batch_execute(fill)?;
    match shape {
        0 => {
            // Orders are locked in ascending order, so that two writers never deadlock.
            for order in order..=(order + random.i64(0..4)).min(ORDERS) {
                transaction.execute(event(order), &[&order])?;
                transaction.execute(event(order), &[&order])?;
            }
        }
        1 => {
            if mix.has_messages {
                // A non-transactional message survives the rollback, and must not be published.
                let sql =
                    "SELECT pg_logical_emit_message(false, $1, to_jsonb(e)::text) FROM all_events e
                           WHERE order_id = $2 ORDER BY revision DESC LIMIT 1";
                transaction.execute(sql, &[&PREFIX, &order])?;
            }
            return transaction.rollback();
        }
        _ => {
            let mut savepoint = transaction.transaction()?;
            savepoint.execute(event(order), &[&order])?;
            savepoint.batch_execute(fill)?;
            if is_streamed && random.bool() {
                savepoint.commit()?;
            } else {
                savepoint.rollback()?;
            }
            transaction.execute(event(order), &[&order])?;
        }
    }
    transaction.commit()
}
