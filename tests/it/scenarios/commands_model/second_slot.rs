//! A second slot, which streams table `t0` to a topic of its own. Its worker runs only when a step
//! says so, and `prune` has to wait for it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::history::History;
use super::ledger::{Row, Verdict};
use super::plan::Action::Stop;
use super::topics::{FollowedTopic, RAISED_LIMIT_BYTES};
use crate::support::eventually;
use crate::support::worker::{self, Worker};

pub struct SecondSlot {
    name: String,
    config: PathBuf,
    pub topic: FollowedTopic,
    /// The serials of the events whose rows were gone when the topic lost their records.
    forgotten: BTreeSet<usize>,
    has_lost_records: bool,
}

impl History<'_> {
    pub fn set_up_second_slot(&mut self) {
        let name = format!("{}_second", self.name);
        let config = self.folder.join("second.toml");
        let servers = [&*self.server.url(&self.name), &self.brokers];
        let schema = self.schema.of_second_slot();
        let text = schema.config(&name, servers, &self.folder, &[0].into(), "");
        std::fs::write(&config, text).unwrap();
        let topic = FollowedTopic::create(&self.brokers, &format!("{name}-0"), RAISED_LIMIT_BYTES);
        succeed(&config, &["init"]);
        self.second = Some(SecondSlot {
            name,
            config,
            topic,
            forgotten: BTreeSet::new(),
            has_lost_records: false,
        });
    }

    /// Starts the second slot's worker, and returns it once it has caught up.
    pub fn run_second_slot(&mut self) -> Option<Worker> {
        let second = self.second.as_ref()?;
        let (slot, worker) = (second.name.clone(), Worker::start(&second.config, &[]));
        for _ in 0..3 {
            let target = Some(self.lsn());
            eventually("the second slot catches up", || {
                self.write_noise();
                (self.position_of(&slot) > target).then_some(())
            });
        }
        Some(worker)
    }

    /// Releases the rows that the second slot cannot compare, which only its lost topic may cause.
    pub fn release_in_second_slot(&self) {
        if let Some(second) = self.second.as_ref().filter(|it| it.has_lost_records) {
            let release = [
                "unverified",
                "--release",
                "--incomparable",
                "--reason",
                "test",
            ];
            succeed(&second.config, &release);
        }
    }

    pub fn recreate_second_topic(&mut self) -> Verdict {
        let was_running = self.stop_worker(Stop);
        self.judge()?;
        if let Some(second) = &mut self.second {
            second.topic.read(true);
            let mut lost = self.events.iter().filter(|e| second.topic.has(e.serial));
            second.has_lost_records |= lost.next().is_some();
            second.topic.recreate(RAISED_LIMIT_BYTES);
            let pruned = self.events.iter().filter(|e| e.row == Row::Pruned);
            second.forgotten.extend(pruned.map(|e| e.serial));
        }
        if was_running {
            self.start_worker();
        }
        Ok(())
    }

    /// Follows the runbook if the second slot's topic has lost records. Its worker must be running.
    pub fn restore_second_topic(&mut self) {
        if let Some(second) = self.second.as_ref().filter(|it| it.has_lost_records) {
            succeed(&second.config, &["backfill"]);
            let topic = &second.topic.topic.name;
            succeed(&second.config, &["init", "--accept-lost-topic", topic]);
        }
    }

    pub fn judge_second_slot(&mut self) -> Verdict {
        let Some(second) = &mut self.second else {
            return Ok(());
        };
        second.topic.read(true);
        let is_owed =
            |serial: &usize| !second.topic.has(*serial) && !second.forgotten.contains(serial);
        let owed = BTreeSet::from_iter(self.events.iter().map(|e| e.serial).filter(is_owed));
        self.forbid("a row was deleted although the second slot owes it", |e| {
            e.table == 0 && e.row == Row::Pruned && owed.contains(&e.serial)
        })
    }
}

/// Runs a command until its result is not temporary, and fails unless it has succeeded.
fn succeed(config: &Path, arguments: &[&str]) {
    let output = eventually("the second slot's command ends", || {
        Some(worker::run(config, arguments)).filter(|output| output.code != Some(4))
    });
    assert_eq!(output.code, Some(0), "{arguments:?}: {}", output.stderr);
}
