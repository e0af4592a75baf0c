//! Warms up the JVMs of the brokers and of Debezium. Until their JIT compilers have finished, they
//! run slower code, and the compilers take CPU time from every contender.

use std::time::Instant;

use crate::Run;
use crate::backlog::Backlog;
use crate::contenders::Contender::Tailer;
use crate::contenders::Transport::Tcp;
use crate::drain;
use crate::figures::Figure;

/// The JVMs are warm once their compilers take less than this share of the machine's CPU time.
pub const WARM_SHARE: f64 = 0.05;

impl Run<'_> {
    /// Repeats `load` until its [`Figure::compiler_share`] is low, or the time is up. The last
    /// repetition is completed. Adds a result only if one fails.
    pub(crate) fn warm_up(
        &mut self,
        experiment: &str,
        workload: &str,
        mut load: impl FnMut() -> Figure,
    ) {
        let path = format!("warm-up/{experiment}/{workload}");
        let began = Instant::now();
        loop {
            let mut figure = self.attempt(&path, &mut load);
            let (Some(share), None) = (figure.compiler_share, &figure.failed) else {
                figure.fail("found no JIT compiler threads");
                return self.add(&[figure]);
            };
            let is_warm = share < WARM_SHARE;
            if is_warm || began.elapsed() >= self.plan.warm_up_limit {
                println!(
                    "{} after {} s: the JIT compilers take {:.1} % of the machine",
                    if is_warm { "warm" } else { "NOT WARM" },
                    began.elapsed().as_secs(),
                    share * 100.0
                );
                self.was_cold |= !is_warm;
                return;
            }
        }
    }

    /// Drains the backlog until the shared broker is warm.
    pub(crate) fn warm_up_broker(&mut self, experiment: &str, backlog: &mut Backlog) {
        let site = self.site;
        let workload = backlog.workload.name;
        self.warm_up(experiment, workload, || {
            drain::drain(Tailer, Tcp, backlog, site)
        });
    }
}
