//! Random outbox histories in which `prune` runs at arbitrary times. A row may be deleted only if
//! its event is in the topic, and at the end every remaining row must have a recorded reason.
//!
//! `OUTBOX_SEED` reproduces a run, and `OUTBOX_PRUNE_HISTORIES` sets the number of histories
//! (default 2).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use postgres::Client;

use crate::support::pruning::{EAGER, watermark_passed};
use crate::support::servers::{self, Postgres};
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::worker::{self, Worker};
use crate::support::{Defer, env_number, eventually};

const STEPS: usize = 80;
const COLUMNS: &str =
    "event_id uuid NOT NULL, order_id bigint, revision bigint NOT NULL, event_type text NOT NULL,
    payload jsonb NOT NULL DEFAULT '{}', part int NOT NULL, PRIMARY KEY (event_id, part)";
/// The number of partitions at the start of a history.
const PARTS: u64 = 3;

#[apply(test)]
fn a_row_is_deleted_only_if_its_event_is_in_the_topic() {
    let histories = env_number("OUTBOX_PRUNE_HISTORIES", 2);
    let server = Arc::new(Postgres::start(&["autovacuum=off"]));
    let first = env_number("OUTBOX_SEED", fastrand::u64(..));
    eprintln!("OUTBOX_SEED={first}");
    for n in 0..histories {
        let seed = first.wrapping_add(n);
        let _print_seed = Defer(|| {
            if std::thread::panicking() {
                eprintln!("OUTBOX_SEED={seed} OUTBOX_PRUNE_HISTORIES=1 repeats this history");
            }
        });
        History::begin(Arc::clone(&server), seed).run();
    }
}

/// An open transaction, and the ids that it has inserted since each of its savepoints.
struct OpenTransaction {
    client: Client,
    frames: Vec<Vec<String>>,
}

struct History {
    env: TestEnv,
    random: Rng,
    seed: u64,
    is_partitioned: bool,
    worker: Option<Worker>,
    open: Vec<OpenTransaction>,
    /// The number of events inserted so far.
    events: u64,
    /// The ids of committed rows that have not been seen to be deleted.
    present: BTreeSet<String>,
    /// The ids of the rows that were inserted into a detached partition.
    detached: BTreeSet<String>,
    /// Each partition's number, and whether it is attached.
    parts: Vec<(u64, bool)>,
    /// The number of rows seen to be deleted so far.
    pruned: usize,
    /// The numbers of successful and unsuccessful prune runs.
    prunes: (u32, u32),
    steps: Vec<String>,
}

impl History {
    fn begin(server: Arc<Postgres>, seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        let is_partitioned = random.bool();
        let mut table = format!("CREATE TABLE outbox_event ({COLUMNS})");
        if is_partitioned {
            table.push_str(" PARTITION BY LIST (part)");
            for part in 0..PARTS {
                table.push_str(&format!(
                    "; CREATE TABLE e{part} PARTITION OF outbox_event FOR VALUES IN ({part})"
                ));
            }
        }
        let mut env = TestEnv::with(server, servers::shared_kafka(), &table, &[]);
        env.exempt(EVENTS, "gaps are accepted, and events skipped");
        env.exempt(POSITIONS, "the slot is moved manually");
        env.settings.worker = format!("{EAGER}\n[prune]\ncompare_values = false"); // rows are updated
        env.settings.witness = "kind = 'none'".to_owned(); // halves the worker's startup time
        env.write_config();
        let mut history = History {
            env,
            random,
            seed,
            is_partitioned,
            worker: None,
            open: Vec::new(),
            events: 0,
            present: BTreeSet::new(),
            detached: BTreeSet::new(),
            parts: (0..PARTS).map(|part| (part, true)).collect(),
            pruned: 0,
            prunes: (0, 0),
            steps: Vec::new(),
        };
        history.insert();
        history.env.run_ok(&["init", "--from-now"]);
        history.env.sql("SET lock_timeout = '300ms'");
        history
    }

    fn run(mut self) {
        for _ in 0..STEPS {
            self.step();
        }
        self.end();
    }

    fn log_step(&mut self, what: impl Into<String>) {
        self.steps.push(what.into());
    }

    fn step(&mut self) {
        match self.random.u32(0..100) {
            0..20 => self.insert(),
            20..30 => self.begin_transaction(),
            30..42 => self.continue_a_transaction(),
            42..50 => self.end_a_transaction(),
            50..58 => self.change_rows(),
            58..68 => self.noise(),
            68..76 => self.change_a_partition(),
            76..78 => self.cause_a_gap(),
            78..79 => self.insert_poison(),
            79..88 => self.let_the_worker_run(),
            _ => self.prune(),
        }
    }

    fn id(&mut self) -> String {
        self.events += 1;
        format!(
            "{:08x}-0000-0000-0000-{:012x}",
            self.seed as u32, self.events
        )
    }

    fn attached(&mut self) -> u64 {
        let attached: Vec<u64> = self
            .parts
            .iter()
            .filter(|(_, is)| *is)
            .map(|(part, _)| *part)
            .collect();
        attached[self.random.usize(..attached.len())]
    }

    fn insert_into(&mut self, table: &str, part: u64, key: &str) -> (String, String) {
        let id = self.id();
        let sql = format!(
            "INSERT INTO {table} (event_id, order_id, revision, event_type, part) VALUES ('{id}', {key}, {}, 'E', {part})",
            self.events
        );
        (id, sql)
    }

    /// Runs a statement that may hit a lock timeout or a missing partition. Returns whether it
    /// succeeded.
    fn attempt(&mut self, sql: &str) -> bool {
        let done = self.env.client.batch_execute(sql);
        let outcome = done
            .as_ref()
            .err()
            .and_then(|e| e.as_db_error())
            .map(|e| e.message().to_owned());
        self.log_step(format!("{sql}: {}", outcome.as_deref().unwrap_or("done")));
        assert!(done.is_ok() || outcome.is_some(), "{done:?}");
        done.is_ok()
    }

    /// Retries a statement until it succeeds, because other sessions may briefly hold a lock.
    fn succeed(&mut self, sql: &str) {
        self.log_step(sql.to_owned());
        eventually(sql, || self.env.client.batch_execute(sql).ok());
    }

    fn insert(&mut self) {
        for _ in 0..self.random.u32(1..5) {
            let part = self.attached();
            let key = self.random.u32(0..5).to_string();
            let (id, sql) = self.insert_into("outbox_event", part, &key);
            if self.attempt(&sql) {
                self.present.insert(id);
            }
        }
    }

    fn insert_poison(&mut self) {
        let part = self.attached();
        let (id, sql) = self.insert_into("outbox_event", part, "NULL");
        if self.attempt(&sql) {
            self.present.insert(id);
        }
    }

    fn begin_transaction(&mut self) {
        if self.open.len() < 3 {
            let mut client = self.env.connect();
            client
                .batch_execute("SET lock_timeout = '300ms'; BEGIN")
                .unwrap();
            self.open.push(OpenTransaction {
                client,
                frames: vec![Vec::new()],
            });
            self.log_step("BEGIN");
            self.continue_a_transaction();
        }
    }

    fn continue_a_transaction(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let at = self.random.usize(..self.open.len());
        let part = self.attached();
        let (id, insert) = self.insert_into("outbox_event", part, "7");
        let choice = self.random.u32(0..4);
        let open = &mut self.open[at];
        let depth = open.frames.len();
        let sql = match choice {
            // The row's xmin is a subtransaction id.
            0 | 1 => format!("SAVEPOINT s{depth}; {insert}"),
            2 => insert,
            _ if depth > 1 => format!("ROLLBACK TO s{}", depth - 1),
            _ => return,
        };
        let done = open.client.batch_execute(&sql).is_ok();
        match choice {
            _ if !done => drop(self.open.remove(at)), // it is rolled back
            0 | 1 => open.frames.push(vec![id]),
            2 => open.frames.last_mut().unwrap().push(id),
            _ => drop(open.frames.pop()),
        }
        self.log_step(format!("transaction {at}: {sql}: {done}"));
    }

    fn end_a_transaction(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let at = self.random.usize(..self.open.len());
        let mut open = self.open.remove(at);
        let commits = self.random.u32(0..4) > 0;
        let sql = if commits { "COMMIT" } else { "ROLLBACK" };
        open.client.batch_execute(sql).unwrap();
        if commits {
            self.present.extend(open.frames.into_iter().flatten());
        }
        self.log_step(format!("transaction {at}: {sql}"));
    }

    /// Gives existing rows new xmins and ctids.
    fn change_rows(&mut self) {
        let part = self.attached();
        let sql = match self.random.u32(0..8) {
            0..3 => "UPDATE outbox_event SET event_type = 'U' WHERE random() < 0.3".to_owned(),
            3 => format!("UPDATE outbox_event SET part = {part} WHERE random() < 0.1"),
            4 => "ALTER TABLE outbox_event ADD COLUMN noise float DEFAULT random(); ALTER TABLE outbox_event DROP COLUMN noise".to_owned(),
            5 => "VACUUM FULL outbox_event".to_owned(),
            6 => "VACUUM outbox_event".to_owned(),
            _ => "VACUUM FREEZE outbox_event".to_owned(),
        };
        self.attempt(&sql);
    }

    /// Writes unrelated WAL, so that the position advances past watermarks.
    fn noise(&mut self) {
        self.attempt("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
    }

    fn change_a_partition(&mut self) {
        if !self.is_partitioned {
            return;
        }
        if self.random.u32(0..3) == 0 {
            let part = self.parts.len() as u64;
            let attach =
                format!("ALTER TABLE outbox_event ATTACH PARTITION e{part} FOR VALUES IN ({part})");
            if !self.attempt(&format!("CREATE TABLE e{part} ({COLUMNS})")) {
                return;
            }
            self.parts.push((part, false));
            if self.random.bool() {
                self.insert_detached(part);
            }
            self.parts.last_mut().unwrap().1 = self.attempt(&attach);
            return;
        }
        let at = self.random.usize(..self.parts.len());
        let (part, is_attached) = self.parts[at];
        let change = if is_attached {
            if self.parts.iter().filter(|(_, is)| *is).count() < 2 {
                return;
            }
            format!("ALTER TABLE outbox_event DETACH PARTITION e{part}")
        } else {
            format!("ALTER TABLE outbox_event ATTACH PARTITION e{part} FOR VALUES IN ({part})")
        };
        if self.attempt(&change) {
            self.parts[at].1 = !is_attached;
        }
        if !self.parts[at].1 {
            self.insert_detached(part);
        }
    }

    /// Inserts a row into a detached partition, which is never streamed.
    fn insert_detached(&mut self, part: u64) {
        let (id, sql) = self.insert_into(&format!("e{part}"), part, "8");
        if self.attempt(&sql) {
            self.detached.insert(id.clone());
            self.present.insert(id);
        }
    }

    /// Starts a worker if none is running, resolves its refusal, and lets it run briefly.
    fn let_the_worker_run(&mut self) {
        if self.worker.is_none() {
            let mut worker = self.env.start();
            worker.wait_for_log("outbox-tailer is starting"); // it handles stop signals from then on
            self.worker = Some(worker);
            self.log_step("the worker starts");
        }
        self.resolve_refusal();
        // Rows in not_streamed can be published later, and are then prunable like any other.
        if self.random.u32(0..6) == 0 {
            let ended = self.env.run(&["backfill", "--not-streamed", "--wait", "1"]);
            self.log_step(format!(
                "backfill: {:?} {}{}",
                ended.code, ended.stdout, ended.stderr
            ));
        }
        for _ in 0..self.random.u32(0..10) {
            self.noise();
            std::thread::sleep(Duration::from_millis(50)); // randomizes the worker's progress
        }
    }

    fn end_the_worker(&mut self) {
        let Some(mut worker) = self.worker.take() else {
            return;
        };
        if self.random.bool() {
            worker.stop();
            self.log_step("the worker stops");
        } else {
            worker.kill();
            self.log_step("the worker is killed");
        }
    }

    fn cause_a_gap(&mut self) {
        let slot = self.env.slot.clone();
        let publication = self.env.publication.clone();
        match self.random.u32(0..3) {
            0 => {
                let hide = format!("ALTER PUBLICATION {publication} SET (publish = 'update')");
                if self.attempt(&hide) {
                    self.insert();
                    self.succeed(&hide.replace("'update'", "'insert, update'"));
                }
            }
            1 => {
                self.attempt(&format!(
                    "SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())"
                ));
            }
            _ if self.open.is_empty() => {
                let drop = format!("SELECT pg_drop_replication_slot('{slot}')");
                if self.attempt(&drop) {
                    self.insert();
                    self.succeed(&format!(
                        "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
                    ));
                }
            }
            _ => {}
        }
    }

    /// Runs the command that clears the worker's refusal. Returns whether there was a refusal.
    fn resolve_refusal(&mut self) -> bool {
        let refusal = "SELECT coalesce(refusal->>'kind', ''), coalesce(refusal->'detail'->>'event_id', '') FROM outbox_tailer.position";
        let row = self.env.client.query_one(refusal, &[]).unwrap();
        let (kind, event): (String, String) = (row.get(0), row.get(1));
        let arguments = match &*kind {
            "" => return false,
            "poison" => vec!["skip", &event],
            _ => vec!["accept-gap", "--wait", "1"],
        };
        let ended = self.env.run(&arguments);
        self.log_step(format!(
            "{kind}: {arguments:?}: {:?} {}{}",
            ended.code, ended.stdout, ended.stderr
        ));
        // Exit code 4: an open writer blocks the command. Exit code 2: the worker has already
        // resumed.
        assert!(
            [Some(0), Some(2), Some(4)].contains(&ended.code),
            "{ended:#?}"
        );
        true
    }

    fn prune(&mut self) {
        // Stop the worker, so that the following commits are not published.
        if self.random.u32(0..3) > 0 {
            self.end_the_worker();
            for _ in 0..self.random.u32(0..3) {
                self.end_a_transaction();
            }
            self.insert();
        }
        let batch = self.random.u32(1..20).to_string();
        let arguments = [
            "prune",
            "--retention",
            "0s",
            "--pause-ms",
            "0",
            "--batch-rows",
            &batch,
        ];
        let mut pruning = worker::spawn(&self.env.config, &arguments);
        self.log_step("prune begins");
        if self.random.bool() {
            for _ in 0..self.random.u32(1..6) {
                match self.random.u32(0..5) {
                    0 => self.insert(),
                    1 => self.end_a_transaction(),
                    2 => self.noise(),
                    3 => self.change_a_partition(),
                    _ => self.change_rows(),
                }
            }
        }
        if self.random.u32(0..10) == 0 {
            let _ = pruning.kill();
        }
        let output = pruning.wait_with_output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        self.log_step(format!(
            "prune: {:?} {}{}",
            output.status.code(),
            text(&output.stdout),
            text(&output.stderr)
        ));
        // The run was killed, succeeded, refused because delivery is uncertain, or timed out on a
        // lock.
        assert!(
            [None, Some(0), Some(3), Some(4)].contains(&output.status.code()),
            "{:#?}",
            self.last()
        );
        if output.status.success() {
            self.prunes.0 += 1;
        } else {
            self.prunes.1 += 1;
        }
        self.check_deleted_rows();
    }

    /// Asserts that every row deleted since the last check is in the topic.
    fn check_deleted_rows(&mut self) {
        let now = self.stored();
        let gone: BTreeSet<String> = self.present.difference(&now).cloned().collect();
        if !gone.is_empty() {
            self.pruned += gone.len();
            let there = self.published();
            let lost: Vec<&String> = gone.difference(&there).collect();
            assert!(
                lost.is_empty(),
                "deleted and never published: {lost:?}\n{:#?}",
                self.last()
            );
        }
        let unknown: Vec<&String> = now.difference(&self.present).collect();
        assert!(
            unknown.is_empty(),
            "the test has lost count of {unknown:?}\n{:#?}",
            self.last()
        );
        self.present = now;
    }

    fn last(&self) -> &[String] {
        &self.steps[self.steps.len().saturating_sub(60)..]
    }

    fn stored(&mut self) -> BTreeSet<String> {
        let mut all = ids(
            &mut self.env.client,
            "SELECT event_id::text FROM outbox_event",
        );
        if self.is_partitioned {
            for (part, _) in self.parts.iter().filter(|(_, is_attached)| !is_attached) {
                all.extend(ids(
                    &mut self.env.client,
                    &format!("SELECT event_id::text FROM e{part}"),
                ));
            }
        }
        all
    }

    fn published(&self) -> BTreeSet<String> {
        self.env
            .topic
            .read()
            .iter()
            .map(|message| message.id())
            .collect()
    }

    /// Lets the system settle, then asserts that every unpublished row is recorded as such and
    /// every other row is pruned.
    fn end(mut self) {
        while !self.open.is_empty() {
            self.end_a_transaction();
        }
        if self.is_partitioned {
            for at in 0..self.parts.len() {
                let (part, is_attached) = self.parts[at];
                if !is_attached {
                    let attach = format!(
                        "ALTER TABLE outbox_event ATTACH PARTITION e{part} FOR VALUES IN ({part})"
                    );
                    self.succeed(&attach);
                    self.parts[at].1 = true;
                }
            }
        }
        let pruned = self.pruned;
        self.let_the_worker_run();
        eventually("the worker streams and has no refusal", || {
            let worker = self.worker.as_ref().unwrap();
            let last_line = |matches: fn(&str) -> bool| {
                worker
                    .log()
                    .iter()
                    .rposition(|l| l["message"].as_str().is_some_and(matches))
            };
            let streams = last_line(|m| m == "streaming" || m.starts_with("streaming: "));
            let refuses = last_line(|m| m.starts_with("the worker halts: "));
            if self.resolve_refusal() || streams <= refuses {
                return None;
            }
            // Every commit so far precedes this LSN.
            let last = "SELECT pg_current_wal_insert_lsn()";
            let last: postgres::types::PgLsn = self.env.value(last);
            self.noise();
            std::thread::sleep(std::time::Duration::from_millis(100)); // polls a condition
            (self.env.positions().0 >= last.into()).then_some(())
        });
        watermark_passed(&mut self.env);
        self.check_deleted_rows();
        let known = "SELECT event_id FROM outbox_tailer.not_streamed
             UNION SELECT detail->>'event_id' FROM outbox_tailer.audit WHERE action = 'skip'";
        let mut known = ids(&mut self.env.client, known);
        let untraced = "SELECT e.event_id::text FROM outbox_event e, outbox_tailer.position p, jsonb_each(p.descriptor->'leaves') leaf
                   WHERE leaf.key = 'public.outbox_event/' || e.tableoid::bigint AND NOT coalesce((leaf.value->>'traced')::boolean, false)";
        let untraced = ids(&mut self.env.client, untraced);
        let there = self.published();
        let silent: Vec<&String> = self
            .present
            .iter()
            .filter(|id| !there.contains(*id) && !known.contains(*id))
            .filter(|id| !(self.detached.contains(*id) && untraced.contains(*id)))
            .collect();
        assert!(
            silent.is_empty(),
            "neither published nor known to be missing: {silent:?}\n{:#?}",
            self.last()
        );
        known.extend(untraced);
        let ended = self
            .env
            .run(&["prune", "--retention", "0s", "--pause-ms", "0"]);
        // A row that was inserted into a detached partition has no record.
        let has_listed = self.present.intersection(&known).next().is_some();
        assert!(
            ended.code == Some(0) || (ended.code == Some(3) && has_listed),
            "{ended:#?}"
        );
        self.check_deleted_rows();
        let idle: Vec<&String> = self.present.difference(&known).collect();
        assert!(
            idle.is_empty(),
            "delivered and not deleted: {idle:?}\n{ended:#?}\n{:#?}",
            self.last()
        );
        let (done, refused) = self.prunes;
        eprintln!(
            "history {}: {} events, {pruned} gone on the way, {} left; {done} prunes, {refused} refused or killed",
            self.seed,
            self.events,
            self.present.len()
        );
        self.worker.take().unwrap().stop();
    }
}

fn ids(client: &mut Client, sql: &str) -> BTreeSet<String> {
    client
        .query(sql, &[])
        .unwrap()
        .iter()
        .map(|row| row.get(0))
        .collect()
}
