//! Tests transactions that PostgreSQL streams while they are open.
//!
//! Each test has its own server, because open transactions block slot creation. With
//! `logical_decoding_work_mem = 64kB`, [`FILL`] makes it stream everything that a transaction has
//! written so far.

use std::sync::Arc;

use postgres::Client;
use postgres::types::PgLsn;

use crate::support::eventually;
use crate::support::oracle::VISIBLE_LATER;
use crate::support::servers::{self, Postgres, no_postgres_19};
use crate::support::settings::set;
use crate::support::test_env::{Invariant, Load, OUTBOX, TestEnv};
use crate::support::worker::Worker;

const LEDGER: &str = "CREATE TABLE ledger (n bigint, note text)";
const FILL: &str = "INSERT INTO ledger SELECT n, repeat('x', 100) FROM generate_series(1, 600) n;";
const SMALL_BUFFER: &str = "streaming_buffer_bytes = 50000";
/// Inserts more events than [`SMALL_BUFFER`] holds.
const MANY: &str = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
    SELECT 7000 + n % 10, txid_current() * 10000 + n, 'OrderPaid', '{}' FROM generate_series(1, 1500) n;";

fn server(version: &str) -> Arc<Postgres> {
    let settings = [
        "logical_decoding_work_mem=64kB",
        "max_prepared_transactions=2",
    ];
    Arc::new(Postgres::start_version(version, &settings))
}

/// Returns a statement that inserts an event with key 1.
fn event(revision: u32) -> String {
    format!("INSERT INTO outbox_event VALUES (DEFAULT, 1, {revision}, 'OrderPaid', '{{}}');")
}

fn run(client: &mut Client, statements: &[&str]) {
    let sql = statements.concat();
    let result = client.batch_execute(&sql);
    result.unwrap_or_else(|e| panic!("{sql}: {e:?}"));
}

struct Scene {
    worker: Worker,
    env: TestEnv,
}

impl Scene {
    fn new(server: &Arc<Postgres>) -> Self {
        Self::with(server, |_| {})
    }

    fn with(server: &Arc<Postgres>, configure: impl FnOnce(&mut TestEnv)) -> Self {
        let tables = format!("{OUTBOX}; {LEDGER}");
        let mut env = TestEnv::with(Arc::clone(server), servers::shared_kafka(), &tables, &[]);
        configure(&mut env);
        env.write_config();
        env.init();
        let worker = env.start_streaming();
        Scene { worker, env }
    }

    /// Runs statements in a new transaction, and leaves it open.
    fn begin(&self, statements: &[&str]) -> Client {
        let mut client = self.env.connect();
        run(&mut client, &[&["BEGIN;"], statements].concat());
        client
    }

    /// Commits an event with key 2, and waits until the slot is confirmed past everything that was
    /// written before it.
    fn confirm_all(&mut self) {
        let written: PgLsn = self.env.value("SELECT pg_current_wal_insert_lsn()");
        self.env.insert(2, 1);
        eventually("the slot is confirmed past the open transactions", || {
            (self.env.positions().0 > written.into()).then_some(())
        });
    }

    /// Sums the samples of the metrics whose name and labels begin with `name`.
    fn metric(&mut self, name: &str) -> f64 {
        let (_, text) = self.worker.get("/metrics");
        let prefix = format!("outbox_tailer_{name}");
        let samples = text.lines().filter(|line| line.starts_with(&prefix));
        let values = samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
        values.reduce(|a, b| a + b).expect(name)
    }

    fn wait_for_metric(&mut self, name: &str, is_expected: impl Fn(f64) -> bool) {
        eventually(name, || is_expected(self.metric(name)).then_some(()));
    }

    /// Flushes the WAL, and waits until the worker holds rows of an open transaction.
    fn wait_until_held(&mut self) {
        self.env.sql("INSERT INTO ledger VALUES (0)");
        self.wait_for_metric("streaming_buffer_bytes", |bytes| bytes > 0.0);
    }

    fn restart(&mut self, settings: &str) {
        self.worker.stop();
        self.env.configure(set().worker(settings));
        self.worker = self.env.start_streaming();
    }

    /// Checks that the topic has each committed event once, and these revisions of key 1.
    fn assert_published(&mut self, revisions: &[u32]) {
        self.confirm_all();
        let (messages, verdict) = self.env.wait_delivered();
        let of_key = messages.iter().filter(|message| message.key() == "1");
        let found: Vec<u32> = of_key
            .map(|message| message.header("revision").unwrap().parse().unwrap())
            .collect();
        assert_eq!((&found[..], verdict.duplicates), (revisions, 0));
    }

    fn assert_no_fallback(&mut self) {
        assert_eq!(self.metric("streaming_fallbacks_total"), 0.0);
    }
}

fn batch_job(server: &Arc<Postgres>) {
    let mut scene = Scene::new(server);
    let mut job = scene.begin(&[&FILL.repeat(10)]);
    scene.confirm_all();
    assert_eq!(scene.metric("streaming_buffer_bytes"), 0.0);
    run(&mut job, &[FILL, "COMMIT"]);
    scene.assert_published(&[]);
    scene.wait_for_metric("slot_streamed_bytes", |bytes| bytes > 1e6);
    assert_eq!(scene.metric("slot_spilled_bytes"), 0.0);

    scene.restart("streaming = false");
    scene.env.sql(&[&event(1), &*FILL.repeat(10)].concat());
    scene.assert_published(&[1]);
    scene.wait_for_metric("slot_spilled_bytes", |bytes| bytes > 1e6);
}

fn interleaving(server: &Arc<Postgres>) {
    let mut scene = Scene::new(server);
    let mut first = scene.begin(&[&event(10), FILL]);
    let mut second = scene.begin(&[&event(20), FILL]);
    let mut rolled_back = scene.begin(&[&event(30), FILL]);
    scene.env.sql(&event(1));
    run(&mut first, &[&event(11), FILL]);
    scene.wait_until_held();
    scene.assert_published(&[1]);

    run(&mut second, &[&event(21), "COMMIT"]);
    scene.env.sql(&event(2));
    run(&mut rolled_back, &["ROLLBACK"]);
    run(&mut first, &[&event(12), "COMMIT"]);
    scene.assert_published(&[1, 20, 21, 2, 10, 11, 12]);
    scene.wait_for_metric("streaming_buffer_bytes", |bytes| bytes == 0.0);
    scene.assert_no_fallback();
}

fn savepoints(server: &Arc<Postgres>) {
    let mut scene = Scene::new(server);
    // Savepoint b has no row of its own before its child, and c is released into it.
    let mut open = scene.begin(&[&event(1), "SAVEPOINT a;", &event(2), FILL]);
    run(&mut open, &["SAVEPOINT b; SAVEPOINT c;", &event(3), FILL]);
    run(&mut open, &["RELEASE c;", &event(4), FILL]);
    run(&mut open, &["SAVEPOINT d;", &event(5), FILL]);
    scene.confirm_all(); // the server skips changes that it knows to be rolled back
    run(&mut open, &["ROLLBACK TO b;", &event(6), FILL]);
    run(&mut open, &["RELEASE a;", &event(7), "COMMIT"]);
    scene.assert_published(&[1, 2, 6, 7]);
    scene.assert_no_fallback();
}

/// After a reconnect the server spills the savepoint's changes, and then streams them from disk in
/// parts of 4096. It forgets that it has done so, and sends no Stream Abort.
fn unreported_rollback(server: &Arc<Postgres>) {
    let mut scene = Scene::new(server);
    let mut open = scene.begin(&[&event(1), "SAVEPOINT a;", &event(2), &FILL.repeat(10)]);
    scene.confirm_all();
    scene.restart("");
    run(&mut open, &["INSERT INTO ledger VALUES (0)"]);
    scene.wait_until_held();
    scene.confirm_all(); // the server does report a rollback that interrupts the block
    run(&mut open, &["ROLLBACK TO a; RELEASE a; COMMIT"]);
    scene.assert_published(&[1]);
    let fallbacks = "streaming_fallbacks_total{reason=\"subtransaction\"}";
    assert_eq!(scene.metric(fallbacks), 1.0);
}

/// PostgreSQL 18 sends a Stream Abort for this transaction even with protocol version 1, if it
/// decodes it after the rollback.
fn stray_abort(server: &Arc<Postgres>) {
    let mut scene = Scene::new(server);
    scene.worker.stop();
    let savepoint = "BEGIN; SAVEPOINT a; INSERT INTO ledger VALUES (0); RELEASE a;";
    scene.env.sql(&[savepoint, FILL, "ROLLBACK"].concat());
    scene.env.sql(&event(1));
    let aborts = format!(
        "SELECT count(*) FROM pg_logical_slot_peek_binary_changes('{}', NULL, NULL, 'proto_version', '1',
           'publication_names', '{}') WHERE get_byte(data, 0) = ascii('A')",
        scene.env.observer(),
        scene.env.publication
    );
    assert_eq!(scene.env.value::<i64>(&aborts) > 0, server.version == "18");
    scene.env.run_ok(&["peek"]);
    // The worker checks this change with `test_decoding`, which the same message would crash.
    let publication = &scene.env.publication;
    let alter = format!("ALTER PUBLICATION {publication} SET (publish = 'insert, update')");
    scene.env.sql(&alter);
    scene.env.configure(set().worker("streaming = false"));
    scene.worker = scene.env.start_streaming();
    scene.worker.wait_for_log("no row was excluded");
    scene.assert_published(&[1]);
}

fn reconnects(server: &Arc<Postgres>) {
    let mut scene = Scene::new(server);
    let mut open = scene.begin(&[&event(1), FILL]);
    scene.confirm_all();
    scene.env.terminate("walsender");
    scene.worker.wait_for_session(2);
    run(&mut open, &[&event(2), FILL]);
    scene.wait_until_held();
    scene.confirm_all();
    scene.worker.kill();
    run(&mut open, &[&event(3), FILL, "COMMIT"]);
    scene.worker = scene.env.start_streaming();
    scene.assert_published(&[1, 2, 3]);
    scene.assert_no_fallback();
}

fn prepared_transactions(server: &Arc<Postgres>) {
    let mut scene = Scene::new(server);
    let savepoint = ["SAVEPOINT a;", &event(2), FILL].concat();
    scene.begin(&[&event(1), &savepoint, "PREPARE TRANSACTION 'kept'"]);
    scene.begin(&[&event(3), FILL, "PREPARE TRANSACTION 'dropped'"]);
    scene.wait_until_held();
    scene.assert_published(&[]);
    scene.env.sql(&event(4));
    scene.env.sql("ROLLBACK PREPARED 'dropped'");
    scene.env.sql("COMMIT PREPARED 'kept'");
    scene.assert_published(&[4, 1, 2]);
    scene.wait_for_metric("streaming_buffer_bytes", |bytes| bytes == 0.0);
    scene.assert_no_fallback();
}

/// The WAL has no abort record for a transaction that was open in a crash.
fn crash(server: &Arc<Postgres>) {
    let mut scene = Scene::new(server);
    let why = "a crash reverts confirmed_flush_lsn to its saved value";
    scene.env.exempt(&[Invariant::SlotForward], why);
    scene.worker.stop();
    let _open = scene.begin(&[&event(1), FILL]);
    scene.env.sql(&event(2));
    server.stop("immediate");
    server.start_again();
    scene.env.client = scene.env.connect();
    scene.worker = scene.env.start_streaming();
    scene.env.sql(&[&event(3), FILL].concat());
    scene.env.sql("CHECKPOINT"); // logs the running transactions
    scene.assert_published(&[2, 3]);
    scene.wait_for_metric("streaming_buffer_bytes", |bytes| bytes == 0.0);
    scene.assert_no_fallback();
}

fn ddl(server: &Arc<Postgres>) {
    let mut scene = Scene::new(server);
    // The server describes the table only inside this transaction, and not again for the next.
    scene.env.sql(&[&event(1), FILL].concat());
    scene.env.sql(&event(2));

    // With this name the worker would halt.
    let rename = "ALTER TABLE outbox_event RENAME payload TO body;";
    let mut open = scene.begin(&[rename, &event(3), FILL]);
    scene.wait_until_held();
    run(&mut open, &["ROLLBACK"]);
    scene.env.sql(&event(4));

    let add = "ALTER TABLE outbox_event ADD extra text;";
    let drop = "ALTER TABLE outbox_event DROP extra;";
    scene.wait_for_metric("streaming_buffer_bytes", |bytes| bytes == 0.0);
    let mut open = scene.begin(&["SAVEPOINT a;", rename, &event(5), FILL]);
    scene.wait_until_held();
    run(&mut open, &["ROLLBACK TO a;", &event(6), FILL, add]);
    run(&mut open, &[&event(7), FILL, drop, &event(8), FILL, add]);
    run(&mut open, &["COMMIT"]);
    scene.env.sql(&event(9));
    scene.assert_published(&[1, 2, 4, 6, 7, 8, 9]);
    scene.assert_no_fallback();
}

fn publication_changes(server: &Arc<Postgres>) {
    let mut scene = Scene::with(server, TestEnv::use_separate_publication);
    let publication = scene.env.publication.clone();
    // Decoding these rows fails, or from version 18 on reports that it omits them.
    let drop = format!("DROP PUBLICATION {publication};");
    let mut open = scene.begin(&[&drop, &event(1), FILL]);
    scene.env.sql("INSERT INTO ledger VALUES (0)");
    scene.worker.wait_for_log("could not stream an open");
    run(&mut open, &["ROLLBACK"]);
    scene.env.sql(&event(2));
    scene.assert_published(&[2]);

    scene.restart("");
    let alter = |how| format!("ALTER PUBLICATION {publication} {how} TABLE outbox_event;");
    let statements = [FILL, &alter("DROP"), &event(3), FILL, &alter("ADD"), FILL];
    let mut open = scene.begin(&statements);
    let last_change: PgLsn = scene.env.value("SELECT pg_current_wal_insert_lsn()");
    run(&mut open, &["COMMIT"]);
    scene.worker.wait_for_refusal("publication");
    assert!(scene.env.positions().1 <= last_change.into());
}

fn overflow(server: &Arc<Postgres>) {
    let mut scene = Scene::with(server, |env| env.settings.worker = SMALL_BUFFER.to_owned());
    let load = Load::start_writers(&scene.env, 1..2, std::time::Duration::from_millis(10));
    let mut open = scene.begin(&[&event(1), MANY]);
    scene.wait_for_metric("streaming_fallback ", |active| active == 1.0);
    scene.confirm_all(); // other events continue meanwhile
    run(&mut open, &[&event(2), "COMMIT"]);
    load.stop();
    scene.wait_for_metric("streaming_fallback ", |active| active == 0.0);
    let mut open = scene.begin(&[&event(3), FILL]);
    scene.wait_until_held();
    run(&mut open, &["COMMIT"]);
    scene.assert_published(&[1, 2, 3]);
}

fn overflow_and_rollback(server: &Arc<Postgres>) {
    let mut scene = Scene::with(server, |env| env.settings.worker = SMALL_BUFFER.to_owned());
    let mut open = scene.begin(&[&event(1), MANY]);
    scene.env.sql("INSERT INTO ledger VALUES (0)");
    scene.wait_for_metric("streaming_fallback ", |active| active == 1.0);
    run(&mut open, &["ROLLBACK"]);
    scene.wait_for_metric("streaming_fallback ", |active| active == 0.0);
    scene.assert_published(&[]);

    // One switch covers a series of large transactions.
    scene.worker.stop();
    (0..4).for_each(|_| scene.env.sql(MANY));
    scene.worker = scene.env.start_streaming();
    scene.assert_published(&[]);
    assert_eq!(scene.metric("streaming_fallbacks_total"), 1.0);
}

/// Publishes all changes of both tables, in which the inserts into the ledger count as rows.
fn publish_everything(env: &mut TestEnv) {
    env.sql(&format!(
        "ALTER TABLE ledger REPLICA IDENTITY FULL; CREATE PUBLICATION {} FOR TABLE outbox_event, ledger",
        env.publication
    ));
}

/// A skip names an event by its ordinal, and applies to it in the other protocol version.
fn ordinals(server: &Arc<Postgres>) {
    let mut scene = Scene::with(server, publish_everything);
    let poison = "INSERT INTO outbox_event VALUES (DEFAULT, 1, 3, 'OrderPaid', to_jsonb(repeat('x', 1100000)));";
    let mut open = scene.begin(&[FILL, &event(1), "SAVEPOINT a;", &event(2), FILL]);
    scene.wait_until_held();
    run(&mut open, &["ROLLBACK TO a;", poison, &event(4), "COMMIT"]);
    scene.worker.wait_for_refusal("poison");
    scene.assert_no_fallback();
    scene.env.wait_refusal_recorded();
    scene.worker.stop();
    let id = "SELECT event_id::text FROM outbox_event WHERE revision = 3";
    let id: String = scene.env.value(id);
    scene.env.run_ok(&["skip", &id, "--reason", "a test"]);
    scene.env.skipped_ids.insert(id);
    scene.env.configure(set().worker("streaming = false"));
    scene.worker = scene.env.start_streaming();
    scene.env.wait_delivered_except_skipped();
}

/// The witness record names the last event by its row number, and a worker with the other protocol
/// version must find it there.
fn exactly_once(server: &Arc<Postgres>) {
    let mut scene = Scene::with(server, |env| {
        publish_everything(env);
        env.settings.kafka = "delivery = 'exactly_once'".to_owned();
        env.exempt(&[Invariant::PositionBehindTopic], VISIBLE_LATER);
    });
    for (first, next) in [(1, "streaming = false"), (11, "")] {
        let mut lock = scene.begin(&["LOCK TABLE outbox_tailer.position IN SHARE MODE"]);
        let mut open = scene.begin(&[FILL, &event(first), "DELETE FROM ledger WHERE n < 9;"]);
        run(&mut open, &["SAVEPOINT a;", &event(first + 1), FILL]);
        if first == 1 {
            scene.wait_until_held();
        }
        run(&mut open, &["ROLLBACK TO a;", FILL, &event(first + 2)]);
        run(&mut open, &[FILL, "COMMIT"]);
        scene.env.wait_delivered();
        scene.assert_no_fallback();
        scene.worker.kill();
        let waiting = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
                       WHERE application_name = 'outbox-tailer'";
        eventually("the blocked position write is terminated", || {
            (scene.env.value::<i64>(waiting) == 0).then_some(())
        });
        run(&mut lock, &["ROLLBACK"]);
        scene.env.configure(set().worker(next.to_owned()));
        scene.worker = scene.env.start_streaming();
        scene.worker.wait_for_log("already published");
        scene.confirm_all();
    }
    scene.assert_published(&[1, 3, 11, 13]);
    scene.assert_no_fallback();
}

/// Defines a test for each scenario on the newest version, and one for all of them on the others.
macro_rules! scenarios {
    ($($(#[$when:ident])? $test:ident => $scenario:ident,)*) => {
        $(
            #[apply(test)]
            $(#[$when])?
            fn $test() {
                $scenario(&server(&crate::support::servers::DEFAULT_VERSION));
            }
        )*

        fn run_all(version: &str) {
            let server = server(version);
            $($scenario(&server);)*
        }
    };
}

scenarios! {
    #[before_release]
    a_batch_job_takes_no_memory_and_no_disk => batch_job,
    interleaved_transactions_are_published_in_commit_order => interleaving,
    a_rollback_to_a_savepoint_discards_its_children_too => savepoints,
    a_rollback_without_a_stream_abort_is_detected => unreported_rollback,
    a_stream_abort_without_streaming_is_ignored => stray_abort,
    #[before_release]
    a_reconnect_inside_a_transaction_loses_nothing => reconnects,
    #[before_release]
    a_prepared_transaction_is_held_until_it_ends => prepared_transactions,
    #[before_release]
    a_transaction_that_a_crash_ended_is_discarded => crash,
    ddl_takes_effect_only_with_its_transaction => ddl,
    #[before_release]
    a_publication_change_halts_the_worker_only_if_it_commits => publication_changes,
    #[before_release]
    too_many_rows_cause_a_fallback_without_duplicates => overflow,
    #[before_release]
    a_fallback_ends_after_a_rollback_and_covers_a_series => overflow_and_rollback,
    #[before_release]
    a_skip_finds_its_event_without_streaming => ordinals,
    the_witness_is_valid_with_and_without_streaming => exactly_once,
}

#[apply(test)]
#[before_release]
fn every_scenario_passes_on_14_and_15() {
    ["14", "15"].into_iter().for_each(run_all);
}

#[apply(test)]
#[before_release]
fn every_scenario_passes_on_16_and_17() {
    ["16", "17"].into_iter().for_each(run_all);
}

#[apply(test)]
#[before_release]
#[unless(no_postgres_19)]
fn every_scenario_passes_on_19() {
    run_all("19");
}
