//! An old installation decides as a young one does.
//!
//! Each installation is set up, publishes, skips two events and prunes. Then the server's transaction
//! counter moves on, or the database is restored elsewhere. Events are delivered, missed and recovered
//! while the low 32 bits of the counter pass those of every record of the setup.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use postgres::types::PgLsn;
use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::failovers::restore_into;
use crate::support::findings::report_with_kafka;
use crate::support::oracle::Topic;
use crate::support::pruning::{EAGER, prune, prune_leaving_unproven, watermark_passed};
use crate::support::schema_4;
use crate::support::servers::{self, Postgres, is_at_least};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::{delete_records, recreate};
use crate::support::verification::{named, next_pass, sorted, unverified_ids, verify};

const CYCLE: i64 = 1 << 32;
/// The transaction ids in a page of `pg_xact`. That is more than an installation uses in either part of its life.
const PAGE: i64 = 32_768;

/// Its ids are not random, so only a row's age tells it from an earlier one with the same id.
const TABLE: &str = "CREATE TABLE events (id bigint PRIMARY KEY, aggregateid text NOT NULL, type text, payload text, at timestamptz)";

// These ids are used again after their rows were deleted.
const SKIPPED: i64 = 1;
const NOT_STREAMED: i64 = 2;
const PRUNED: i64 = 3;
const DEAD_LETTER: i64 = 7;
// These are used once.
const SKIPPED_AND_FORGOTTEN: i64 = 4;
const MISSED: i64 = 5;
const DELIVERED: i64 = 6;
/// Enough keys to reach every partition.
const EXPIRED: Range<i64> = 100..160;
const FIRST_UNSTREAMED: i64 = 1000;

/// The step whose audit record, entry or catalog row serves as a date.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Setup {
    InitWithRow,
    Cutover,
    AdoptSlot,
    AcceptedLoss,
    DeadLetter,
    Backfill,
    AlteredPartition,
}

/// The evidence for the age of the audit records.
#[derive(Debug, Clone, Copy)]
enum Evidence {
    StoredIds,
    /// Earlier releases stored no id, so the upgrade dates their records when they are old already.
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

fn configure_outbox(env: &mut TestEnv, more: &str) {
    let topic = &env.topic.name;
    let outbox = format!("[[outbox]]\ntable = 'events'\npreset = 'debezium'\ntopic = '{topic}'\n");
    env.configure(set().outbox(outbox + more));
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
        env.configure(set().worker(EAGER));
        configure_outbox(&mut env, "");
        let began = next_xid(&mut env);
        if setup == Setup::AlteredPartition {
            env.sql(&format!("{TABLE} PARTITION BY RANGE (id)"));
            env.sql("CREATE TABLE part PARTITION OF events DEFAULT");
            env.sql("TRUNCATE part");
            env.sql("ALTER TABLE part SET (fillfactor = 90)");
        } else {
            env.sql(TABLE);
        }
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
        if setup == Setup::DeadLetter {
            new.send_dead_letter();
        }
        new.env.sql("DELETE FROM events");
        new.let_records_expire();
        if setup == Setup::Backfill {
            new.backfill();
        }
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
                    "CREATE PUBLICATION {publication} FOR TABLE events WITH (publish = 'insert, update')"
                ));
                create_slot(&mut self.env);
                &["init", "--adopt-slot", &slot]
            }
            _ => &["init"],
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

    /// Leaves a complete dead letter, whose row `prune` may delete.
    fn send_dead_letter(&mut self) {
        let topic = format!("{}.dead", self.env.topic.name);
        Topic::create(&self.env.brokers, &topic, 1, &[]);
        let settings = format!("on_poison = 'dead_letter'\ndead_letter_topic = '{topic}'\n");
        configure_outbox(&mut self.env, &settings);
        self.env.run_ok(&["init"]);
        self.insert(DEAD_LETTER, &"x".repeat(20_000));
        self.stream();
        let is_complete = "SELECT message IS NULL FROM outbox_tailer.set_aside";
        assert!(self.env.value::<bool>(is_complete));
    }

    /// Runs a backfill, which waits for a worker, and records a watermark after it.
    fn backfill(&mut self) {
        let mut worker = self.env.start_streaming();
        self.env.run_ok(&["backfill", "--wait", "100"]);
        watermark_passed(&mut self.env);
        worker.stop();
        self.env.wait_slot_released();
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
            Evidence::StoredIds => "DELETE FROM outbox_tailer.watermark",
            Evidence::Watermarks => schema_4::DOWNGRADE,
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

    /// Makes the stream miss the events that it has not delivered yet.
    fn skip_backlog(&mut self) {
        let advanced = self.env.value(&format!(
            "SELECT end_lsn FROM pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())",
            self.env.slot
        ));
        self.set_position(advanced);
    }

    /// Delivers and misses events, and loses the slot with an event that resembles a pruned one.
    fn miss_events(&mut self) {
        self.insert(PRUNED, "first");
        self.stream();
        prune(&self.env, &[]);
        for id in [SKIPPED, NOT_STREAMED, DEAD_LETTER, MISSED] {
            self.insert(id, "missed");
        }
        self.skip_backlog();
        self.insert(DELIVERED, "delivered");
        self.stream();
        self.env.drop_slot();
        self.insert(PRUNED, "second");
    }

    /// Runs `statement` in each transaction that is `age` after one of the installation's youth.
    fn pass_youth(&mut self, age: i64, statement: &str) {
        let (first, end) = (self.youth.start + age, self.youth.end + age);
        let next = next_xid(&mut self.env);
        assert!(next < first, "{next} has passed {first} too early");
        repeat_until(&mut self.env, first - 2, "NULL");
        repeat_until(&mut self.env, end, statement);
    }

    /// Writes an event in each of the transactions of [`Self::pass_youth`].
    fn write_through_youth(&mut self, age: i64) {
        let first = self.youth.start + age;
        let id = format!("pg_current_xact_id()::text::bigint - {first} + 10 + {FIRST_UNSTREAMED}");
        let insert =
            format!("INSERT INTO events SELECT id, id, 'Test', 'new' FROM (SELECT {id}) s (id)");
        self.pass_youth(age, &insert);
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
            match setup {
                Setup::DeadLetter => in_doubt(DEAD_LETTER),
                _ => missing(DEAD_LETTER),
            },
            missing(MISSED),
        ]);
        assert_eq!(named(&verify(&self.env, &[], 3)), expected, "{setup:?}");

        prune_leaving_unproven(&self.env, &[]);
        let kept: BTreeSet<String> = self.env.texts("SELECT id::text FROM events");
        let expected = [SKIPPED, NOT_STREAMED, DEAD_LETTER, MISSED].map(|id| id.to_string());
        assert_eq!(kept, BTreeSet::from(expected), "{setup:?}");
    }
}

/// Tests the installations on one server, each shortly before it is `age` transactions past its youth.
fn test_at(age: i64, kinds: &[(Setup, Evidence)], test: impl Fn(&mut Installation)) {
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
        installations.push((installation, evidence));
    }
    let steps = age / (CYCLE / 3) + 1;
    for step in 1..=steps {
        let next = PAGE + age / PAGE * step / steps * PAGE;
        server.skip_transactions(next.unsigned_abs());
    }
    for (mut installation, evidence) in installations {
        let env = &mut installation.env;
        env.client = server.connect(&env.database);
        if matches!(evidence, Evidence::Watermarks) {
            // It then fails, because the slot is missing.
            assert!(env.run(&["init"]).stdout.contains("upgraded schema"));
        }
        let start = create_slot(env);
        installation.set_position(start);
        test(&mut installation);
    }
}

fn assert_decisions_at(age: i64, kinds: &[(Setup, Evidence)]) {
    test_at(age, kinds, |installation| {
        installation.miss_events();
        installation.write_through_youth(age);
        installation.assert_decisions();
    });
}

fn with_each_evidence(setup: Setup) -> [(Setup, Evidence); 2] {
    [(setup, Evidence::StoredIds), (setup, Evidence::Watermarks)]
}

fn all_kinds() -> Vec<(Setup, Evidence)> {
    let setups = [
        Setup::InitWithRow,
        Setup::Cutover,
        Setup::AdoptSlot,
        Setup::AcceptedLoss,
    ];
    setups.into_iter().flat_map(with_each_evidence).collect()
}

#[apply(test)]
fn a_takeover_keeps_its_age_after_a_whole_cycle() {
    assert_decisions_at(CYCLE, &with_each_evidence(Setup::Cutover));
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
fn an_old_dead_letter_does_not_stand_for_a_new_row() {
    for age in [CYCLE / 2, CYCLE] {
        assert_decisions_at(age, &with_each_evidence(Setup::DeadLetter));
    }
}

#[apply(test)]
#[before_release]
fn an_old_change_to_a_partition_excuses_no_missing_event() {
    let kinds = [(Setup::AlteredPartition, Evidence::Watermarks)];
    test_at(CYCLE, &kinds, |installation| {
        installation.stream();
        installation.write_through_youth(CYCLE);
        // The slot can only be advanced to WAL that is flushed.
        installation.insert(MISSED, "missed");
        installation.skip_backlog();
        installation.stream();
        let (env, count) = (&mut installation.env, "SELECT count(*) FROM events");
        let missed: i64 = env.value(count);
        assert_eq!(verify(env, &[], 3)["verdicts"]["missing"], missed);
        prune_leaving_unproven(env, &[]);
        assert_eq!(env.value::<i64>(count), missed);
    });
}

/// The events of the gap seem to precede the truncation in the first case, and to follow it in the second.
#[apply(test)]
#[before_release]
fn an_old_truncation_gives_a_recovery_no_doubt() {
    let cases: [fn(&mut Installation); 2] = [
        |installation| installation.write_through_youth(CYCLE),
        |installation| installation.pass_youth(CYCLE, "NULL"),
    ];
    for pass_youth in cases {
        let kinds = [(Setup::AlteredPartition, Evidence::Watermarks)];
        test_at(CYCLE, &kinds, |installation| {
            installation.stream();
            installation.env.drop_slot();
            pass_youth(installation);
            installation.insert(MISSED, "missed");
            let env = &mut installation.env;
            let dry_run = env.run_ok(&["recover", "--dry-run"]);
            let printed = dry_run.stdout + &dry_run.stderr;
            assert!(!printed.contains("truncated"), "{printed}");
            let missed: i64 = env.value("SELECT count(*) FROM events");
            assert_eq!(installation.recover(&[])["published"], missed);
        });
    }
}

#[apply(test)]
#[before_release]
fn an_old_backfill_does_not_make_up_for_a_new_loss() {
    test_at(
        CYCLE,
        &with_each_evidence(Setup::Backfill),
        |installation| {
            installation.insert(DELIVERED, "lost");
            installation.stream();
            let env = &mut installation.env;
            recreate(env, 6);
            let mut worker = env.start();
            let is_recorded = "SELECT EXISTS (SELECT FROM outbox_tailer.lost_topic)";
            eventually("the loss is recorded", || {
                env.value::<bool>(is_recorded).then_some(())
            });
            worker.stop();
            installation.pass_youth(CYCLE, "NULL");

            let warns = |env: &TestEnv| {
                let accept = ["init", "--accept-lost-topic", &env.topic.name, "--dry-run"];
                env.run_ok(&accept)
                    .stderr
                    .contains("no backfill of all rows")
            };
            assert!(warns(&installation.env));
            installation.backfill();
            assert!(!warns(&installation.env));
        },
    );
}

/// Only a search of the whole topic finds the record of the listed event, which precedes the last pass.
#[apply(test)]
#[before_release]
fn only_a_newly_accepted_loss_makes_a_pass_search_the_whole_topic() {
    test_at(
        CYCLE,
        &with_each_evidence(Setup::AcceptedLoss),
        |installation| {
            installation.insert(DELIVERED, "delivered");
            installation.stream();
            let env = &mut installation.env;
            env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
            env.run_ok(&["init"]);
            let mut worker = env.start_streaming();
            next_pass(env);
            worker.stop();
            installation.pass_youth(CYCLE, "NULL");

            let env = &mut installation.env;
            // A worker's first pass also reads the records since shortly before `found_at`.
            env.sql(&format!(
            "INSERT INTO outbox_tailer.unverified (slot, table_oid, event_id, key, verdict, found_at)
             VALUES ('{}', 'events', '{DELIVERED}', '{DELIVERED}', 'missing', now() + interval '1 day')",
            env.slot
        ));
            let mut worker = env.start_streaming();
            next_pass(env);
            assert_eq!(unverified_ids(env), [DELIVERED.to_string()]);
            env.sql(
            "INSERT INTO outbox_tailer.audit (slot, action, detail)
             SELECT slot, action, detail FROM outbox_tailer.audit WHERE action = 'accept-lost-topic'",
        );
            assert_eq!(next_pass(env)["unverified_events"], json!({}));
            worker.stop();
        },
    );
}

/// Without a watermark, the backlog consists of the rows that are newer than the last command.
#[apply(test)]
#[before_release]
fn check_samples_the_backlog_after_an_old_command() {
    for age in [CYCLE / 2, CYCLE] {
        test_at(
            age,
            &[(Setup::Backfill, Evidence::StoredIds)],
            |installation| {
                installation.env.sql(&format!(
                "INSERT INTO events VALUES ({MISSED}, 'key', 'Test', 'late', now() - interval '1 day')"
            ));
                installation.pass_youth(age, "NULL");
                configure_outbox(&mut installation.env, "timestamp_column = 'at'\n");
                let report = report_with_kafka(&installation.env);
                assert!(report.contains("\"expired_timestamp\""), "{age}: {report}");
            },
        );
    }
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
