//! Failovers between a primary and a standby with synchronized slots. The standby is promoted, and
//! a new standby replaces the old primary.

use std::sync::Arc;

use postgres::types::PgLsn;

use crate::environment::{FaultKind, TortureEnv};
use crate::support::oracle::Event;
use crate::support::servers::{self, Postgres};
use crate::support::test_env::TestEnv;
use crate::support::worker::Worker;
use crate::support::{eventually, within};

/// The settings of both servers, because each takes both roles in turn.
pub const SETTINGS: &[&str] = &[
    "hot_standby_feedback=on",
    "primary_slot_name=standby",
    "sync_replication_slots=on",
];
const ALARM: &str = "no longer in the database";

/// Creates the first standby, whose slots are not synchronized yet, and adds it to all connection
/// URLs.
pub fn first_standby(env: &mut TestEnv) -> Postgres {
    let standby = create_standby(env, servers::free_port());
    env.settings.url = format!(
        "postgres://postgres@127.0.0.1:{},127.0.0.1:{}/{}",
        env.postgres.port, standby.port, env.database
    );
    env.primary_url = format!("{}?target_session_attrs=read-write", env.settings.url);
    env.write_config();
    standby
}

fn create_standby(env: &mut TestEnv, port: u16) -> Postgres {
    env.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let mut standby = Postgres::stopped_standby_of(&env.postgres, SETTINGS);
    standby.port = port;
    standby.start_again();
    standby
}

impl TortureEnv<'_> {
    /// Waits until the standby has the slots, then makes the primary stream only WAL that the
    /// standby has received.
    pub fn synchronise(&mut self) {
        let standby = self.standby.as_ref().expect("there is a standby");
        let env = &mut self.env;
        let mut standby_client = standby.connect("postgres");
        let slots = [env.slot.clone(), env.observer()];
        within(
            crate::environment::LIMIT,
            "the slots are on the standby",
            &mut || {
                // The standby persists a slot only once the slot needs no WAL from before the base
                // backup.
                env.take_committed();
                env.sql("SELECT pg_log_standby_snapshot()");
                std::thread::sleep(std::time::Duration::from_millis(100)); // polls a condition
                let synced = "SELECT count(*) FROM pg_replication_slots
                          WHERE synced AND NOT temporary AND slot_name::text = ANY($1)";
                (standby_client
                    .query_one(synced, &[&&slots[..]])
                    .unwrap()
                    .get::<_, i64>(0)
                    == 2)
                    .then_some(())
            },
        );
        self.env
            .reload("SET synchronized_standby_slots = 'standby'");
    }

    /// Promotes the standby, which is lagging every second time. Some workers are killed with the
    /// primary; the others must find the new one.
    pub fn promotion(&mut self) {
        let promoted = self
            .figures
            .by_kind
            .get(&FaultKind::Promotion)
            .map_or(0, |of| of.faults);
        let lags = promoted % 2 == 1;
        let dies = self.random.bool();
        let standby = self.standby.take().expect("there is a standby");
        if lags {
            self.fall_behind(&standby);
        }
        self.random_pause(400);
        self.env.postgres.stop("immediate");
        let samples = self.env.stop_sampling();
        self.figures.samples += samples.count();
        if dies {
            self.worker.kill();
        }
        let alarms = self.worker.logged(ALARM).len();
        let old = std::mem::replace(&mut self.env.postgres, Arc::new(standby));
        let port = old.port;
        let mut committed = None;
        if lags {
            committed = Some(self.committed_on_old_primary(old));
            self.env.postgres.start_again();
        }

        self.record_fault(FaultKind::Promotion);
        self.env.client = self.env.postgres.connect(&self.env.database);
        self.env.sql("SELECT pg_promote()");
        self.env.reload("RESET synchronized_standby_slots");
        if dies {
            self.worker = Worker::start(&self.env.config, &[]);
        }
        self.wait_for_recovery(false);

        let committed = committed.unwrap_or_else(|| self.env.take_committed());
        let messages = self.messages();
        self.env.check_samples(&samples, &committed, &messages);
        // If the standby was in sync, no event may be lost.
        if lags {
            let end = self.switch_point();
            let gone = self.env.forget_past(end);
            let alarms = if dies { 0 } else { alarms };
            let there = messages.iter().map(|message| message.id()).collect();
            self.check_phantoms(gone, &there, samples.confirmed(), alarms);
        }
        self.env.start_sampling();
        self.standby = Some(create_standby(&mut self.env, port));
        self.synchronise();
        self.wait_for_catch_up();
    }

    /// Stops the standby, and waits until the worker has confirmed WAL that the standby lacks.
    fn fall_behind(&mut self, standby: &Postgres) {
        self.env.reload("RESET synchronized_standby_slots");
        standby.stop("fast");
        let end: PgLsn = self.env.value("SELECT pg_current_wal_flush_lsn()");
        eventually("the worker is ahead of the standby", || {
            (self.env.positions().0 > end.into()).then_some(())
        });
    }

    /// Returns everything that the old primary had committed. It is restarted on a port that
    /// neither the worker nor the load knows.
    fn committed_on_old_primary(
        &mut self,
        primary: Arc<Postgres>,
    ) -> crate::support::oracle::Committed {
        let mut primary =
            Arc::into_inner(primary).expect("no other reference to the old primary remains");
        primary.port = servers::free_port();
        primary.start_again();
        self.env.client = primary.connect(&self.env.database);
        let committed = self.env.take_committed();
        primary.stop("immediate");
        committed
    }

    /// Returns the LSN at which the new primary's timeline forks from the old one.
    fn switch_point(&mut self) -> u64 {
        let sql = "SELECT pg_read_file('pg_wal/' || lpad(upper(to_hex(timeline_id)), 8, '0') || '.history') FROM pg_control_checkpoint()";
        self.env.sql("CHECKPOINT"); // updates the timeline in the control file
        let history: String = self.env.value(sql);
        let last = history
            .lines()
            .rev()
            .find(|line| !line.trim().is_empty())
            .expect("a history");
        last.split_whitespace()
            .nth(1)
            .unwrap()
            .parse::<PgLsn>()
            .unwrap()
            .into()
    }

    /// Checks that the worker has reported the published events that were lost with the old
    /// primary. It must report all that were confirmed to the slot, but may miss those published
    /// just before the failure.
    fn check_phantoms(
        &mut self,
        lost: Vec<Event>,
        in_topic: &std::collections::HashSet<String>,
        confirmed: u64,
        alarms: usize,
    ) {
        let ids: Vec<&String> = lost.iter().map(|event| &event.id).collect();
        let sql = "SELECT count(*) FROM all_events WHERE event_id::text = ANY($1)";
        let left: i64 = self.env.client.query_one(sql, &[&ids]).unwrap().get(0);
        assert_eq!(
            left, 0,
            "an event past the end of the old history is still in the table"
        );
        let said = self.worker.logged(ALARM);
        assert!(
            said.len() > alarms,
            "the worker did not report the events lost with the old primary: {:#?}",
            self.worker.log()
        );
        let lsn = |name: &str| {
            u64::from(
                said[alarms][name]
                    .as_str()
                    .unwrap()
                    .parse::<PgLsn>()
                    .unwrap(),
            )
        };
        let named = lsn("phantom_from") + 1..=lsn("phantom_to");
        for event in lost.iter().filter(|event| in_topic.contains(&event.id)) {
            self.figures.phantoms += 1;
            if !named.contains(&event.end_lsn) {
                assert!(
                    event.end_lsn > confirmed,
                    "{:X} was confirmed, not in {named:X?}",
                    event.end_lsn
                );
                self.figures.unnamed += 1;
            }
        }
        self.phantoms.extend(lost.into_iter().map(|event| event.id));
    }
}
