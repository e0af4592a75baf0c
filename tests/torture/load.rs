//! The steady load: each transaction updates orders and inserts their outbox events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use postgres::{Client, NoTls, Statement};

const TRANSACTIONS_PER_S: u32 = 300;
const WRITERS: u32 = 4;
pub const ORDERS: i64 = 50;

/// Updates an order and inserts its event. The row lock is held until commit, so revisions are in
/// commit order.
const EVENT: &str = "WITH changed AS (UPDATE sales_order SET revision = revision + 1 WHERE order_id = $1 RETURNING *)
    INSERT INTO outbox_event (order_id, revision, event_type, payload)
    SELECT order_id, revision, 'OrderPaid', jsonb_build_object('order', order_id, 'revision', revision) FROM changed";

/// Only orders up to this id get unpublishable events, so that the others keep flowing.
const POISONED: i64 = 10;
/// Works like `EVENT`, with a payload that exceeds the topic's limit.
const POISON: &str =
    "WITH changed AS (UPDATE sales_order SET revision = revision + 1 WHERE order_id = $1 RETURNING *)
    INSERT INTO outbox_event (order_id, revision, event_type, payload)
    SELECT order_id, revision, 'OrderPaid', jsonb_build_object('large',
      (SELECT string_agg(md5(n || random()::text), '') FROM generate_series(1, $2) n)) FROM changed";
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
                let event = client.prepare(EVENT).ok()?;
                Some((client, event))
            });
        }
        let is_poison = mix.poison.is_some_and(|one_of| random.u32(0..one_of) == 0);
        let written = session.as_mut().map(|(client, event)| match is_poison {
            true => client
                .execute(
                    POISON,
                    &[
                        &random.i64(1..=POISONED),
                        random.choice(&POISON_SIZES).unwrap(),
                    ],
                )
                .map(drop),
            false => transaction(client, event, mix.is_streamed, &mut random),
        });
        if !matches!(written, Some(Ok(()))) {
            session = None; // the server may be restarting
        }
        // Missed transactions are not caught up on, so that the load stays steady.
        due = (due + PERIOD).max(Instant::now());
        std::thread::sleep(due.saturating_duration_since(Instant::now())); // paces the load
    }
}

/// Runs one random transaction. Nine out of ten insert a single event.
fn transaction(
    client: &mut Client,
    event: &Statement,
    is_streamed: bool,
    random: &mut fastrand::Rng,
) -> Result<(), postgres::Error> {
    let order = random.i64(1..=ORDERS);
    let shape = random.u8(0..40);
    if shape > 3 {
        return client.execute(event, &[&order]).map(drop);
    }
    let mut transaction = client.transaction()?;
    let fill = if is_streamed && random.u8(..3) == 0 {
        FILL
    } else {
        ""
    };
    transaction.execute(event, &[&order])?;
    transaction.batch_execute(fill)?;
    match shape {
        0 => {
            // Orders are locked in ascending order, so that two writers never deadlock.
            for order in order..=(order + random.i64(0..4)).min(ORDERS) {
                transaction.execute(event, &[&order])?;
                transaction.execute(event, &[&order])?;
            }
        }
        1 => return transaction.rollback(),
        _ => {
            let mut savepoint = transaction.transaction()?;
            savepoint.execute(event, &[&order])?;
            savepoint.batch_execute(fill)?;
            if is_streamed && random.bool() {
                savepoint.commit()?;
            } else {
                savepoint.rollback()?;
            }
            transaction.execute(event, &[&order])?;
        }
    }
    transaction.commit()
}
