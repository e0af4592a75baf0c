//! An outbox whose rows have given histories. It writes to the worker's tables what a worker would have.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::process::Command;

use postgres::Client;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;

use super::as_worker;
use super::manual::{
    BATCH_AGE_HOURS, Filter, Partition, Passes, Pruner, RETENTION_HOURS, Row, Situation, Slot,
};
use crate::support::test_env::unique;
use crate::support::{servers, worker};

pub struct Outbox {
    client: Client,
    url: String,
    /// Only `init` contacts it.
    broker: MockCluster<'static, DefaultProducerContext>,
    file: PathBuf,
    slots: Vec<String>,
    filter: Filter,
}

impl Outbox {
    /// Creates a slot for each element of `confirmed_batches`.
    pub fn create(rows: &[Row], filter: Filter, confirmed_batches: &[usize]) -> Self {
        let (server, database) = (servers::shared_postgres(), unique());
        server.create_database(&database);
        let mut outbox = Outbox {
            client: server.connect(&database),
            url: server.url(&database),
            broker: MockCluster::new(1).unwrap(),
            file: servers::folder("config").join("outbox-tailer.toml"),
            slots: confirmed_batches.iter().map(|_| unique()).collect(),
            filter,
        };
        let partitions = BTreeSet::from_iter(rows.iter().filter_map(|row| row.partition));
        let partitioning = match partitions.is_empty() {
            true => "",
            false => "PARTITION BY RANGE (at)",
        };
        outbox.sql(&format!(
            "CREATE TABLE outbox (n int, id bigint, key int NOT NULL, kind int NOT NULL, at timestamptz,
                                  owner timestamptz, due timestamptz, payload text) {partitioning}"
        ));
        outbox.add_partitions(partitions.iter().filter(|it| !it.had_rows));
        (0..confirmed_batches.len()).for_each(|slot| outbox.init(slot));
        outbox.add_partitions(partitions.iter().filter(|it| it.had_rows));
        outbox.sql(include_str!("outbox.sql"));
        outbox.plan(rows);
        outbox.write(confirmed_batches);
        outbox
    }

    fn sql(&mut self, sql: &str) {
        let result = self.client.batch_execute(sql);
        result.unwrap_or_else(|e| panic!("{sql:.500}: {e:?}"));
    }

    fn add_partitions<'a>(&mut self, partitions: impl Iterator<Item = &'a Partition>) {
        for hours in partitions.map(|partition| partition.ended_hours_ago) {
            let end = format!("now() - interval '{hours} h'");
            self.sql(&format!(
                "CREATE TABLE part_{hours} PARTITION OF outbox FOR VALUES FROM ({end} - interval '50 min') TO ({end})"
            ));
        }
    }

    fn config(&self, slot: usize, compares: bool) -> String {
        let (url, name) = (&self.url, &self.slots[slot]);
        let (brokers, has_filter) = (self.broker.bootstrap_servers(), self.filter != Filter::None);
        format!(
            "postgres = {{ url = '{url}', slot = '{name}', publication = '{name}', row_filter = {has_filter}, updates = false, connect_timeout_ms = 30000 }}
             kafka.brokers = '{brokers}'
             witness.kind = 'none'
             prune = {{ retention = '{RETENTION_HOURS}h', verify = {compares} }}
             [[outbox]]
             table = 'public.outbox'
             topic = '{name}'
             id = 'id'
             key = 'key'
             headers = []
             delayed.column = 'due'
             on_poison = 'park_key'"
        )
    }

    fn run(&self, config: &str, arguments: &[&str]) {
        std::fs::write(&self.file, config).unwrap();
        let output = worker::retry_timeouts(arguments, || worker::run(&self.file, arguments));
        let has_kept_rows = output.stderr.contains("old rows are kept");
        assert!(output.code == Some(0) || has_kept_rows, "{output:#?}");
    }

    fn init(&mut self, slot: usize) {
        let name = self.slots[slot].clone();
        let filter = match self.filter {
            Filter::None => String::new(),
            Filter::Key => format!("WHERE ((key >> {slot}) & 1 = 1)"),
            _ => format!("WHERE ((kind >> {slot}) & 1 = 1)"),
        };
        self.sql(&format!(
            "CREATE PUBLICATION {name} FOR TABLE outbox {filter} WITH (publish = 'insert', publish_via_partition_root = true)"
        ));
        self.broker.create_topic(&name, 1, 1).unwrap();
        self.run(&self.config(slot, true), &["init", "--wait", "100"]);
    }

    /// Fills the table `planned`. Rows with the same entries share an id, so that those are few.
    fn plan(&mut self, rows: &[Row]) {
        let mut ids = HashMap::new();
        let values = rows.iter().enumerate().map(|(n, row)| {
            let (slot, batch, kind) = (&self.slots[row.slot], row.batch, row.matches);
            let namesake = row.namesake.map_or(String::new(), |it| format!("{it:?}"));
            let (standing, verdict) = (row.standing, row.verdict);
            let entries = format!("'{slot}', '{standing:?}', '{namesake}', '{verdict:?}'");
            let id = *ids.entry(entries.clone()).or_insert(n);
            let key = if self.filter == Filter::Key { kind } else { 0 };
            let hours = row.partition.map_or(0, |it| it.ended_hours_ago);
            format!("({n}, {id}, {key}, {kind}, {batch}, {hours}, {entries})")
        });
        let values = Vec::from_iter(values).join(", ");
        self.sql(&format!("INSERT INTO planned VALUES {values}"));
    }

    /// Writes the planned rows with their entries and watermarks. Each step needs its own transaction id.
    fn write(&mut self, confirmed_batches: &[usize]) {
        let slots = self.slots.clone();
        self.sql(&format!("CALL begin_history('{}')", slots[0]));
        if self.filter != Filter::OtherColumnAfterCrash {
            // The backdated watermarks precede the server's statistics, as after a crash. This one
            // shows that the statistics cover the rows. It is postdated so that it has no other effect.
            self.sql("CALL take_watermark(-24)");
        }
        self.sql("CALL record_standings(of_namesakes => true)");
        for (batch, hours) in BATCH_AGE_HOURS.into_iter().enumerate() {
            self.sql(&format!("CALL write_batch({batch})"));
            self.sql(&format!("CALL take_watermark({hours})"));
            for (slot, &confirmed) in slots.iter().zip(confirmed_batches) {
                if batch + 1 == confirmed {
                    self.sql(&format!("CALL confirm('{slot}')"));
                }
            }
        }
        self.sql("CALL record_standings(of_namesakes => false); CALL record_verdicts(); ANALYZE outbox_tailer.unverified");
        if matches!(self.filter, Filter::Key | Filter::OtherColumnWithUpdates) {
            self.sql("BEGIN; UPDATE outbox SET n = n WHERE n = 0; ROLLBACK");
            self.sql("SELECT pg_stat_force_next_flush()");
        }
    }

    fn record(&mut self, name: &str, slot: Slot) {
        let (since, until, incomparable_until) = match slot.passes {
            Passes::None | Passes::Behind => ("0", "first_xid()", "0"),
            Passes::BegunLater => ("txid_current()", "txid_current()", "0"),
            Passes::Done => ("0", "txid_current()", "0"),
            Passes::Incomparable | Passes::Released => ("0", "txid_current()", "txid_current()"),
        };
        if slot.passes != Passes::None {
            self.sql(&format!(
                "CALL record_passes('{name}', {since}, {until}, {incomparable_until})"
            ));
        }
        if slot.passes == Passes::Released {
            self.sql(&format!("CALL record_release('{name}')"));
        }
        if slot.has_lost_topic {
            self.sql(&format!("CALL record_lost_topic('{name}')"));
        }
    }

    /// Prunes, and returns the indexes of the rows that a DELETE has reached. They stay in the table.
    pub fn prune(&mut self, situation: &Situation) -> BTreeSet<usize> {
        self.sql("CALL reset_situation()");
        for (name, &slot) in self.slots.clone().iter().zip(&situation.slots) {
            self.record(name, slot);
        }
        if situation.pruner == Pruner::WithoutProof {
            self.run(&self.config(0, false), &["prune"]);
        } else {
            prune_as_worker(&self.config(0, true));
        }
        // The next attempt must not have to wait for this one's session to end.
        self.sql("SELECT pg_advisory_xact_lock(hashtextextended('outbox-tailer prune', 0))");
        let deleted = self.client.query("SELECT n FROM deleted", &[]).unwrap();
        BTreeSet::from_iter(deleted.iter().map(|row| row.get::<_, i32>(0) as usize))
    }

    pub fn is_dropped(&mut self, partition: Partition) -> bool {
        let hours = partition.ended_hours_ago;
        let sql = format!("SELECT to_regclass('part_{hours}') IS NULL");
        self.client.query_one(&sql, &[]).unwrap().get(0)
    }
}

/// Prunes in this process, unless the code to test is a mutant's.
fn prune_as_worker(file: &str) {
    let hours = RETENTION_HOURS.unsigned_abs();
    let Some(mutant) = std::env::var_os("OUTBOX_MUTANT") else {
        return as_worker::prune(file, hours);
    };
    let arguments = ["prune-as-worker", file, &hours.to_string()];
    let status = Command::new(mutant).args(arguments).status().unwrap();
    assert!(status.success());
}
