//! Reads a process's resource usage from /proc, so that every contender is measured in the same
//! way.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// `USER_HZ`: the unit of times in /proc, whatever the kernel's own tick.
const TICKS_PER_S: f64 = 100.0;

#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// The user and system time of all threads.
    pub cpu_s: f64,
    /// The user and system time of the children that have been reaped.
    pub children_cpu_s: f64,
}

/// Returns a process's CPU times, or `None` once it has been reaped. A zombie still has its times.
pub fn usage(pid: i32) -> Option<Usage> {
    let fields = stat(pid)?;
    let time = |at: usize| fields.get(at)?.parse::<f64>().ok();
    // `fields` starts at the state, which is field 3 in proc(5).
    let sum = |a: usize, b: usize| Some((time(a - 3)? + time(b - 3)?) / TICKS_PER_S);
    Some(Usage {
        cpu_s: sum(14, 15)?,
        children_cpu_s: sum(16, 17)?,
    })
}

/// Returns how long a single-threaded process has run, which is finer than the ticks of [`usage`].
pub fn running_s(pid: i32) -> Option<f64> {
    thread_running_s(Path::new(&format!("/proc/{pid}")))
}

/// Returns how long the thread with this directory in /proc has run.
fn thread_running_s(thread: &Path) -> Option<f64> {
    let text = fs::read_to_string(thread.join("schedstat")).ok()?;
    Some(text.split(' ').next()?.parse::<f64>().ok()? / 1e9)
}

/// Returns whether the process has exited, even if it has not been reaped yet.
pub fn has_ended(pid: i32) -> bool {
    stat(pid).is_none_or(|fields| fields.first().is_some_and(|state| state == "Z"))
}

/// The machine's total and idle CPU time, and the steal time that the hypervisor gave to other guests.
#[derive(Debug, Clone, Copy, Default)]
pub struct Host {
    all: f64,
    idle: f64,
    stolen: f64,
}

impl Host {
    /// Reads the totals since boot.
    pub fn now() -> Self {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let line = stat.lines().next().unwrap_or_default();
        // user, nice, system, idle, iowait, irq, softirq, steal: proc(5)
        let times: Vec<f64> = line
            .split_whitespace()
            .skip(1)
            .take(8)
            .filter_map(|t| t.parse().ok())
            .collect();
        Host {
            all: times.iter().sum(),
            idle: times.iter().skip(3).take(2).sum(),
            stolen: times.get(7).copied().unwrap_or_default(),
        }
    }

    /// Returns the share of idle time since this reading.
    pub fn idle_since(self) -> f64 {
        let now = Host::now();
        (now.idle - self.idle) / (now.all - self.all).max(1.0)
    }

    /// Returns the share of steal time since this reading.
    pub fn stolen_since(self) -> f64 {
        let now = Host::now();
        (now.stolen - self.stolen) / (now.all - self.all).max(1.0)
    }
}

/// A reading of the CPU time that the JIT compilers of some processes have taken.
pub struct Compilers {
    pids: Vec<i32>,
    /// The seconds of each compiler thread, by its directory in /proc.
    threads: BTreeMap<PathBuf, f64>,
    host: Host,
}

impl Compilers {
    /// Reads the totals. Processes that are not JVMs add nothing.
    pub fn now(pids: &[i32]) -> Self {
        let threads = pids
            .iter()
            .filter_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).ok())
            .flatten()
            .filter_map(|entry| {
                let thread = entry.ok()?.path();
                let seconds = compiler_s(&thread)?;
                Some((thread, seconds))
            });
        Compilers {
            pids: pids.to_vec(),
            threads: threads.collect(),
            host: Host::now(),
        }
    }

    /// Returns the compilers' share of the machine's CPU time since this reading, or `None` if there
    /// is no compiler. On a large machine, a JVM ends surplus compiler threads, which are then left out.
    pub fn share_since(&self) -> Option<f64> {
        let now = Compilers::now(&self.pids);
        let seconds: f64 = now
            .threads
            .iter()
            .map(|(thread, total)| total - self.threads.get(thread).copied().unwrap_or(0.0))
            .sum();
        let share = seconds * TICKS_PER_S / (now.host.all - self.host.all).max(1.0);
        (!now.threads.is_empty()).then_some(share)
    }
}

/// Returns how long a thread has run, if it is one of HotSpot's compilers.
fn compiler_s(thread: &Path) -> Option<f64> {
    let name = fs::read_to_string(thread.join("comm")).ok()?;
    // Linux truncates the name to 15 bytes.
    match name.trim_end() {
        "C1 CompilerThre" | "C2 CompilerThre" => thread_running_s(thread),
        _ => None,
    }
}

/// Returns the peak resident set size, or `None` once the process has exited.
pub fn rss_peak_bytes(pid: i32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|l| l.starts_with("VmHWM:"))?;
    Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
}

/// Returns the fields of /proc/PID/stat after the process name, which can contain any character.
fn stat(pid: i32) -> Option<Vec<String>> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(
        text.rsplit_once(')')?
            .1
            .split_whitespace()
            .map(str::to_owned)
            .collect(),
    )
}

/// Describes the machine for the report.
pub fn machine() -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus
        .lines()
        .find(|l| l.starts_with("model name"))
        .and_then(|l| l.split_once(": "));
    let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let memory = memory
        .split_whitespace()
        .nth(1)
        .and_then(|kib| kib.parse::<u64>().ok())
        .unwrap_or(0);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    format!(
        "{} × {}, {} GB, Linux {}",
        cpus.lines().filter(|l| l.starts_with("processor")).count(),
        model.map_or("unknown processor", |(_, name)| name.trim()),
        memory / 1_000_000,
        Vec::from_iter(kernel.trim().split('.').take(2)).join(".")
    )
}

/// Sends a signal, such as `TERM`. The process might have ended, so a failure is ignored.
pub fn signal(pid: i32, signal: &str) {
    let _ = Command::new("kill")
        .args(["-s", signal, &pid.to_string()])
        .status();
}
