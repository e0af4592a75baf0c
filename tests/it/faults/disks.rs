//! Tests disks that fill up and are freed again. They use small tmpfs file systems, which only root
//! can mount.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crate::support::progress::{wait_for_more_events, wait_until_confirmed};
use crate::support::servers::{self, Kafka, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, Load, TestEnv};
use crate::support::{eventually, oracle, worker};

/// Returns the reason why these tests cannot run on this machine, if any.
fn missing() -> Option<String> {
    Disk::new(1)
        .is_none()
        .then(|| "mounting a tmpfs needs root, and in a container also --privileged".to_owned())
}

struct Disk {
    path: PathBuf,
}

impl Disk {
    fn new(mib: u32) -> Option<Self> {
        let path = servers::folder("disk");
        let options = format!("size={mib}m,mode=777");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(&path)
            .output();
        mount
            .is_ok_and(|mount| mount.status.success())
            .then_some(Disk { path })
    }

    /// Writes a filler file until the disk is full.
    fn fill(&self) {
        let mut filler = File::options()
            .create(true)
            .append(true)
            .open(self.path.join("filler"))
            .unwrap();
        for size in [1 << 20, 4096, 1] {
            while filler.write_all(&vec![0; size]).is_ok() {}
        }
    }

    fn free(&self) {
        std::fs::remove_file(self.path.join("filler")).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(&self.path)
            .status();
        let _ = std::fs::remove_dir(&self.path);
    }
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn the_worker_survives_a_full_postgresql_disk() {
    let disk = Disk::new(160).unwrap();
    let settings = ["max_wal_size=32MB", "min_wal_size=32MB"];
    let server = Postgres::stopped_in(disk.path.clone(), "18", &settings);
    server.start_again();
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.exempt(
        &[Invariant::SlotForward],
        "a crash resets the slot to its last saved state",
    );
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    wait_for_more_events(&env, 100);
    disk.fill();
    let mut writer = env.connect();
    let grow = "CREATE TABLE IF NOT EXISTS noise (t text); INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 20000)";
    eventually("PostgreSQL cannot write", || {
        writer.batch_execute(grow).is_err().then_some(())
    });
    load.stop();
    disk.free();
    // The server crashes when it cannot write WAL, and might not have restarted.
    env.postgres.stop("immediate");
    env.postgres.start_again();
    env.client = env.connect();
    worker.wait_for_session(2);
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    assert!(worker.halts().is_empty());
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn the_worker_survives_a_full_kafka_disk() {
    let disk = Disk::new(64).unwrap();
    let kafka = Kafka::start(&[&format!("log.dirs={}/data", disk.path.display())]);
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::new(kafka));
    env.init();
    let mut worker = env.start_and_deliver(10);
    let before = env.positions();
    disk.fill();
    env.insert_many(1, 10_000);
    // The broker shuts down because it has no other log directory.
    eventually("the broker shuts down", || {
        env.kafka.is_gone().then_some(())
    });
    let end = env.committed().events.last().unwrap().end_lsn;
    assert!(env.positions().1 < end && env.positions() >= before);
    disk.free();
    env.kafka.start_again();
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
#[unless(missing)]
fn a_full_witness_disk_delays_only_the_confirmation() {
    let disk = Disk::new(1).unwrap();
    let mut env = TestEnv::new();
    env.configure(set().witness(format!(
        "kind = 'file'\nfile = '{}'",
        disk.path.join("witness.json").display()
    )));
    env.init();
    let mut worker = env.start_and_deliver(10);
    disk.fill();
    env.insert(1, 10);
    env.wait_delivered();
    let end = env.committed().events.last().unwrap().end_lsn;
    let message = worker.wait_for_log("could not write witness file");
    assert_eq!(message["ready"], false);
    assert!(
        env.positions().0 < end,
        "the slot was confirmed before the witness was written"
    );
    disk.free();
    wait_until_confirmed(&mut env);
    worker.stop();
}

/// `/dev/full` is a disk that is always full.
#[apply(test)]
fn an_unwritable_log_has_no_effect() {
    let mut env = TestEnv::new();
    env.exempt(
        EVENTS,
        "this test starts the worker and checks the events itself",
    );
    env.init();
    let full = || File::options().write(true).open("/dev/full").unwrap();
    let mut child = worker::program(&env.config, &["run"])
        .stdout(full())
        .stderr(full())
        .spawn()
        .unwrap();
    env.insert(1, 10);
    let committed = env.committed();
    oracle::check(&committed, &env.topic.wait_for(committed.ids()));
    env.wait_confirmed();
    assert!(child.try_wait().unwrap().is_none(), "the worker has ended");
    let asked = Command::new("kill")
        .args(["-s", "TERM", &child.id().to_string()])
        .status()
        .unwrap();
    assert!(asked.success());
    assert_eq!(child.wait().unwrap().code(), Some(0));
}
