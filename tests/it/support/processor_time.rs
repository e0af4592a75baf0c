//! Reports where a run has spent its processor time.

use std::time::Instant;

/// `/proc` counts time in these units.
const TICKS_PER_SECOND: u64 = 100;

fn seconds<'a>(ticks: impl Iterator<Item = &'a str>) -> u64 {
    ticks.map(|n| n.parse::<u64>().unwrap()).sum::<u64>() / TICKS_PER_SECOND
}

/// Returns the seconds that a process has used, and those of its children that have ended.
fn of_process(pid: i32) -> [u64; 2] {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields = stat.rsplit(')').next().unwrap_or_default();
    [11, 13].map(|first| seconds(fields.split_whitespace().skip(first).take(2)))
}

/// Returns the seconds for which the machine's processors have been busy, and idle.
fn of_machine() -> [u64; 2] {
    let stat = std::fs::read_to_string("/proc/stat").unwrap();
    let fields = || stat.split_whitespace().skip(1).take(7);
    let idle = seconds(fields().skip(3).take(2));
    [seconds(fields()) - idle, idle]
}

pub struct ProcessorTime {
    began: Instant,
    machine: [u64; 2],
}

impl ProcessorTime {
    pub fn start() -> Self {
        ProcessorTime {
            began: Instant::now(),
            machine: of_machine(),
        }
    }

    /// Prints the time of each consumer. The shared servers must still be running.
    pub fn print(&self) {
        let [busy, idle] = [0, 1].map(|at| of_machine()[at].saturating_sub(self.machine[at]));
        let [harness, children] = of_process(std::process::id().cast_signed());
        let (broker, servers) = super::servers::shared_pids();
        let broker: u64 = broker.into_iter().flat_map(of_process).sum();
        let servers: u64 = servers.into_iter().flat_map(of_process).sum();
        let rest = busy.saturating_sub(harness + children + broker + servers);
        eprintln!(
            "processor time in {} s, with {} starts of the program:",
            self.began.elapsed().as_secs(),
            super::worker::starts()
        );
        for (seconds, consumer) in [
            (harness, "the harness"),
            (children, "its children: the program, scripts and tools"),
            (broker, "the shared broker"),
            (servers, "the leased PostgreSQL servers"),
            (rest, "other servers, and the rest of the machine"),
            (idle, "idle"),
        ] {
            eprintln!("{seconds:4} s  {consumer}");
        }
    }
}
