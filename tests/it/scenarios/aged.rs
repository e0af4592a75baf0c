//! An old installation decides as a young one does.
//!
//! Each installation is set up, publishes, skips two events and prunes. Then the server's transaction
//! counter moves on, or the database is restored elsewhere. Events are delivered, missed and recovered
//! while the low 32 bits of the counter pass those of every record of the setup.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use postgres::types::PgLsn;
use serde_json::Value;

use crate::support::failovers::restore_into;
use crate::support::pruning::{EAGER, prune, watermark_passed};
use crate::support::servers::{self, Postgres, is_at_least};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::{delete_records, recreate};
use crate::support::verification::{named, sorted, verify};

const CYCLE: i64 = 1 << 32;
/// The transaction ids in a page of `pg_xact`. That is more than an installation uses in either part of its life.
const PAGE: i64 = 32_768;

/// Its ids are not random, so only a row's age tells it from an earlier one with the same id.
const TABLE: &str = "CREATE TABLE events (id bigint PRIMARY KEY, aggregateid text NOT NULL, type text, payload text)";

// These ids are used again after their rows were deleted.
const SKIPPED: i64 = 1;
const NOT_STREAMED: i64 = 2;
const PRUNED: i64 = 3;
// These are used once.
const SKIPPED_AND_FORGOTTEN: i64 = 4;
const MISSED: i64 = 5;
const DELIVERED: i64 = 6;
/// Enough keys to reach every partition.
const EXPIRED: Range<i64> = 100..160;
const FIRST_UNSTREAMED: i64 = 1000;

/// The command whose audit record serves as a date.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Setup {
    InitWithRow,
    Cutover,
    AdoptSlot,
    AcceptedLoss,
}

/// What shows the age of the audit records.
#[derive(Debug, Clone, Copy)]
enum Evidence {
    StoredIds,
    /// Earlier releases stored no id.
    Watermarks,
}

struct Installation {
    env: TestEnv,
    setup: Setup,
    /// The transactions of its youth.
    youth: Range<i64>,
}

fn next_xid(env: &mut TestEnv) -> i64 {
    env.value::<i64>("SELECT pg_current_xact_id()::text::bigint") + 1
}

/// Runs `statement` in one transaction after another, until one has the id `last`.
fn repeat_until(env: &mut TestEnv, last: i64, statement: &str) {
    env.sql("SET synchronous_commit = off");
    env.sql(&format!(
        "DO $$ BEGIN WHILE pg_current_xact_id()::text::bigint < {last} LOOP {statement}; COMMIT; END LOOP; END $$"
    ));
    env.sql("RESET synchronous_commit");
}

fn create_slot(env: &mut TestEnv) -> PgLsn {
    let failover = if is_at_least(17) {
        ", failover => true"
    } else {
        ""
    };
    env.value(&format!(
        "SELECT lsn FROM pg_create_logical_replication_slot('{}', 'pgoutput'{failover})",
        env.slot
    ))
}

impl Installation {
    fn new(server: &Arc<Postgres>, setup: Setup) -> Self {
        let limit = [("max.message.bytes", "10000")];
        let mut env = TestEnv::with(Arc::clone(server), servers::shared_kafka(), "", &limit);
        env.exempt(EVENTS, "the stream misses events");
        env.exempt(POSITIONS, "the test advances the position");
        let topic = &env.topic.name;
        let outbox =
            format!("[[outbox]]\ntable = 'events'\npreset = 'debezium'\ntopic = '{topic}'\n");
        env.configure(set().worker(EAGER).outbox(outbox));
        let began = next_xid(&mut env);
        env.sql(TABLE);
        let youth = began..began;
        let mut new = Installation { env, setup, youth };
        new.set_up();
        new.skip_two_events();
        if setup == Setup::AcceptedLoss {
            new.insert(DELIVERED, "lost");
            new.stream();
            recreate(&mut new.env, 6);
            let topic = &new.env.topic.name;
            new.env.run_ok(&["init", "--accept-lost-topic", topic]);
        }
        new.env.sql("DELETE FROM events");
        new.let_records_expire();
        new.youth.end = next_xid(&mut new.env);
        new
    }

    fn set_up(&mut self) {
        let slot = self.env.slot.clone();
        let command: &[&str] = match self.setup {
            Setup::InitWithRow => {
                self.insert(NOT_STREAMED, "old");
                &["init", "--from-now"]
            }
            Setup::Cutover => &["cutover", "--after-id", "0"],
            Setup::AdoptSlot => {
                let publication = self.env.publication.clone();
                self.env.sql(&format!(
                    "CREATE PUBLICATION {publication} FOR TABLE events WITH (publish = 'insert')"
                ));
                create_slot(&mut self.env);
                &["init", "--adopt-slot", &slot]
            }
            Setup::AcceptedLoss => &["init"],
        };
        self.env.run_ok(&[command, &["--wait", "100"]].concat());
    }

    fn skip_two_events(&mut self) {
        for id in [SKIPPED, SKIPPED_AND_FORGOTTEN] {
            self.insert(id, &"x".repeat(20_000));
            let mut worker = self.env.start();
            worker.wait_for_refusal("poison");
            self.env.wait_refusal_recorded();
            worker.stop();
            let id = id.to_string();
            self.env.run_ok(&["skip", &id, "--reason", "too large"]);
            self.stream();
        }
    }

    /// Lets retention explain the absence of a record, unless its row is known to be new.
    fn let_records_expire(&mut self) {
        for id in EXPIRED {
            self.insert(id, "expired");
        }
        self.stream();
        prune(&self.env, &[]);
        self.env.topic.set("retention.ms", "3600000");
        delete_records(&self.env, 0);
        self.env.sql(&format!(
            "INSERT INTO outbox_tailer.audit (at, slot, action) VALUES (now() - interval '1 year', '{}', 'prune')",
            self.env.slot
        ));
    }

    fn keep_only(&mut self, evidence: Evidence) {
        self.env.sql(match evidence {
            Evidence::StoredIds => "DELETE FROM outbox_tailer.watermark WHERE slot NOT LIKE '%/%'",
            Evidence::Watermarks => "UPDATE outbox_tailer.audit SET detail = detail - 'writer'",
        });
        self.youth.end = next_xid(&mut self.env);
    }

    fn insert(&mut self, id: i64, payload: &str) {
        self.env.sql(&format!(
            "INSERT INTO events VALUES ({id}, '{id}', 'Test', '{payload}')"
        ));
    }

    /// Runs a worker until a watermark proves all rows.
    fn stream(&mut self) {
        let mut worker = self.env.start_streaming();
        watermark_passed(&mut self.env);
        worker.stop();
        self.env.wait_slot_released();
    }

    fn set_position(&mut self, lsn: PgLsn) {
        self.env.sql(&format!(
            "UPDATE outbox_tailer.position SET confirmed_lsn = '{lsn}'"
        ));
    }

    /// Delivers and misses events, and loses the slot with an event that resembles a pruned one.
    fn miss_events(&mut self) {
        self.insert(PRUNED, "first");
        self.stream();
        prune(&self.env, &[]);
        for id in [SKIPPED, NOT_STREAMED, MISSED] {
            self.insert(id, "missed");
        }
        let advanced = self.env.value(&format!(
            "SELECT end_lsn FROM pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())",
            self.env.slot
        ));
        self.set_position(advanced);
        self.insert(DELIVERED, "delivered");
        self.stream();
        self.env.drop_slot();
        self.insert(PRUNED, "second");
    }

    /// Writes an event in each transaction that is `age` after one of the installation's youth.
    fn write_through_youth(&mut self, age: i64) {
        let (first, end) = (self.youth.start + age, self.youth.end + age);
        let next = next_xid(&mut self.env);
        assert!(next < first, "{next} has passed {first} too early");
        repeat_until(&mut self.env, first - 2, "NULL");
        let id = format!("pg_current_xact_id()::text::bigint - {first} + 10 + {FIRST_UNSTREAMED}");
        let insert =
            format!("INSERT INTO events SELECT id, id, 'Test', 'new' FROM (SELECT {id}) s (id)");
        repeat_until(&mut self.env, end, &insert);
    }

    fn recover(&self, arguments: &[&str]) -> Value {
        let output = self
            .env
            .run_ok(&[&["recover", "--json", "--wait", "100"], arguments].concat());
        output.stdout.lines().last().unwrap().parse().unwrap()
    }

    /// Asserts what `recover` publishes, what `verify` finds, and what `prune` deletes.
    fn assert_decisions(&mut self) {
        let setup = self.setup;
        let unstreamed: i64 = self.env.value(&format!(
            "SELECT count(*) FROM events WHERE id = {PRUNED} OR id >= {FIRST_UNSTREAMED}"
        ));
        let report = self.recover(&[]);
        assert_eq!(report["published"], unstreamed, "{setup:?}: {report}");
        self.stream();

        let in_doubt = |id| format!("cannot_tell repeated_id {id}");
        let missing = |id| format!("missing - {id}");
        let expected = sorted([
            in_doubt(SKIPPED),
            match setup {
                Setup::InitWithRow => in_doubt(NOT_STREAMED),
                _ => missing(NOT_STREAMED),
            },
            missing(MISSED),
        ]);
        assert_eq!(named(&verify(&self.env, &[], 3)), expected, "{setup:?}");

        prune(&self.env, &[]);
        let kept: BTreeSet<String> = self.env.texts("SELECT id::text FROM events");
        let expected = [SKIPPED, NOT_STREAMED, MISSED].map(|id| id.to_string());
        assert_eq!(kept, BTreeSet::from(expected), "{setup:?}");
    }
}

/// Tests the installations on one server, each at `age` transactions after its youth.
fn assert_decisions_at(age: i64, kinds: &[(Setup, Evidence)]) {
    let server = Arc::new(Postgres::start(&["autovacuum=off"]));
    let mut installations = Vec::new();
    // Each youth begins a page, so the page before it has room for the events that precede its ids.
    let mut page = 2 * PAGE;
    server.skip_transactions(page.unsigned_abs());
    for &(setup, evidence) in kinds {
        let mut installation = Installation::new(&server, setup);
        installation.keep_only(evidence);
        // The counter can only be set without a slot. Nothing happens until the new one exists.
        installation.env.drop_slot();
        page += PAGE;
        repeat_until(&mut installation.env, page, "NULL");
        installations.push(installation);
    }
    let steps = age / (CYCLE / 3) + 1;
    for step in 1..=steps {
        let next = PAGE + age / PAGE * step / steps * PAGE;
        server.skip_transactions(next.unsigned_abs());
    }
    for mut installation in installations {
        let env = &mut installation.env;
        env.client = server.connect(&env.database);
        let start = create_slot(env);
        installation.set_position(start);
        installation.miss_events();
        installation.write_through_youth(age);
        installation.assert_decisions();
    }
}

fn all_kinds() -> Vec<(Setup, Evidence)> {
    let setups = [
        Setup::InitWithRow,
        Setup::Cutover,
        Setup::AdoptSlot,
        Setup::AcceptedLoss,
    ];
    let both = |setup| [(setup, Evidence::StoredIds), (setup, Evidence::Watermarks)];
    setups.into_iter().flat_map(both).collect()
}

#[apply(test)]
fn a_takeover_keeps_its_age_after_a_whole_cycle() {
    let kinds = [Evidence::StoredIds, Evidence::Watermarks].map(|it| (Setup::Cutover, it));
    assert_decisions_at(CYCLE, &kinds);
}

#[apply(test)]
#[before_release]
fn every_record_keeps_its_age_after_half_a_cycle() {
    assert_decisions_at(CYCLE / 2, &all_kinds());
}

#[apply(test)]
#[before_release]
fn every_record_keeps_its_age_after_a_whole_cycle() {
    assert_decisions_at(CYCLE, &all_kinds());
}

#[apply(test)]
#[before_release]
fn a_young_installation_decides_alike() {
    for setup in [Setup::InitWithRow, Setup::Cutover] {
        let mut installation = Installation::new(&servers::shared_postgres(), setup);
        installation.miss_events();
        installation.assert_decisions();
    }
}

/// Restores an installation from a shared server, which is in epoch 3, to a server in `epoch`.
fn assert_decisions_after_restore(epoch: u32) {
    let mut installation = Installation::new(&servers::shared_postgres(), Setup::Cutover);
    let server = Postgres::start_in_epoch(epoch);
    restore_into(&server, &installation.env, "--create");
    installation.env.drop_slot();
    installation.env.move_to(Arc::new(server));
    assert_eq!(installation.recover(&["--accept-identity"])["published"], 0);
    installation.miss_events();
    installation.assert_decisions();
}

#[apply(test)]
fn a_dump_brings_no_dates_to_a_server_with_a_lower_counter() {
    assert_decisions_after_restore(0);
}

#[apply(test)]
#[before_release]
fn a_dump_brings_no_dates_to_a_server_with_a_higher_counter() {
    assert_decisions_after_restore(7);
}
