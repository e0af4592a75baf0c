//! Compares the events that the demo committed with those that its consumer receives.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio_postgres::Client;
use uuid::Uuid;

use super::topic::{ConsumedEvent, NAME};
use crate::error::{Error, Result};
use crate::output::outln;
use crate::postgres::Query;

/// The demo fails if no message arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Verifier {
    expected: Option<u64>,
    events: mpsc::UnboundedReceiver<Uuid>,
    messages: mpsc::Receiver<ConsumedEvent>,
    committed: HashSet<String>,
    seen: HashSet<String>,
    revisions: HashMap<String, u64>,
    duplicates: u64,
    inverted: u64,
    last: Vec<String>,
}

impl Verifier {
    pub(super) fn new(
        expected: Option<u64>,
        events: mpsc::UnboundedReceiver<Uuid>,
        messages: mpsc::Receiver<ConsumedEvent>,
    ) -> Self {
        Verifier {
            expected,
            events,
            messages,
            committed: HashSet::new(),
            seen: HashSet::new(),
            revisions: HashMap::new(),
            duplicates: 0,
            inverted: 0,
            last: Vec::new(),
        }
    }

    /// Prints a status line every second until the expected events have arrived or, after a stop
    /// request, all committed ones.
    pub(super) async fn watch(
        &mut self,
        client: &Client,
        mut stop: watch::Receiver<bool>,
        stop_producer: &watch::Sender<bool>,
        failed: impl Fn() -> bool,
    ) -> Result<()> {
        let mut second = tokio::time::interval(Duration::from_secs(1));
        let mut before = 0;
        let mut last_progress = Instant::now();
        let mut stopping = false;
        loop {
            tokio::select! {
                Some(id) = self.events.recv() => drop(self.committed.insert(id.to_string())),
                Some(message) = self.messages.recv() => {
                    last_progress = Instant::now();
                    self.take(message);
                }
                _ = stop.changed(), if !stopping => {
                    stopping = true;
                    outln!("stopping the producer and waiting for the remaining events");
                    let _ = stop_producer.send(true);
                    last_progress = Instant::now();
                }
                _ = second.tick() => {
                    self.print(client, self.seen.len() - before).await?;
                    before = self.seen.len();
                }
            }
            let all = self.seen.len() >= self.committed.len();
            let enough = self.expected.is_some_and(|n| self.seen.len() as u64 >= n)
                || stopping && self.events.is_closed() && self.events.is_empty();
            // `summary` reports a failure.
            if all && enough || failed() && !stopping || last_progress.elapsed() > IDLE_TIMEOUT {
                return Ok(());
            }
        }
    }

    fn take(&mut self, message: ConsumedEvent) {
        if !self.seen.insert(message.id) {
            self.duplicates += 1;
            return;
        }
        let newest = self.revisions.entry(message.key).or_insert(0);
        if message.revision <= *newest {
            self.inverted += 1;
        }
        *newest = message.revision;
        self.last.push(message.line);
    }

    async fn print(&mut self, client: &Client, per_second: usize) -> Result<()> {
        let sql = "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn)::bigint,
                          pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint
                   FROM pg_replication_slots WHERE slot_name = $1";
        let lag: Option<(Option<i64>, _)> = client
            .optional("read the replication slot", sql, &[&NAME])
            .await?;
        let [unconfirmed, retained] = <[_; 2]>::from(lag.unwrap_or_default()).map(|bytes| {
            bytes.map_or("?".to_owned(), |bytes| {
                format!("{:.1}", bytes.max(0) as f64 / 1024.0)
            })
        });
        outln!(
            "{per_second:>6} events/s   {:>8} published   slot lag {unconfirmed:>8} KiB unconfirmed, {retained:>8} KiB retained   duplicates: {}",
            self.seen.len(),
            self.duplicates
        );
        for line in self.last.drain(..).rev().take(2).rev() {
            outln!("         {line}");
        }
        Ok(())
    }

    pub(super) fn summary(mut self) -> Result<()> {
        while let Ok(id) = self.events.try_recv() {
            self.committed.insert(id.to_string());
        }
        let lost = self.committed.difference(&self.seen).count();
        let invented = self.seen.difference(&self.committed).count();
        outln!(
            "events={} published={} lost={lost} inverted={} repeats={}",
            self.committed.len(),
            self.seen.len(),
            self.inverted,
            self.duplicates
        );
        let short = self
            .expected
            .is_some_and(|n| (self.committed.len() as u64) < n);
        if lost + invented > 0 || self.inverted > 0 || short {
            return Err(Error::bug(format!(
                "the demo's consumer did not receive exactly the committed events: {lost} lost, {invented} unexpected, {} out of order",
                self.inverted
            )));
        }
        Ok(())
    }
}
