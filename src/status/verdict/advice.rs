//! The steps and the section of the manual that follow the first line of `status`.

use crate::config::Config;
use crate::core::{Step, quote::Command, step::Role};
use crate::setup::open_transactions::OpenTransaction;

pub(super) const UPDATES_FAIL: &str = "docs/operations.md#outboxtailerupdatesfail";
pub(super) const UPDATES_MISSING: &str = "docs/committed-rows.md#a-stream-without-updates";
pub(super) const CONFIGURATION: &str = "docs/configuration.md";
pub(super) const FAULTS: &str = "docs/reference.md#faults";
pub(super) const HANDBACK: &str = "docs/commands.md#handback";
pub(super) const LOST_COMMITS: &str = "docs/operations.md#outboxtailerlostcommits";
pub(crate) const LOST_TOPIC: &str = "docs/operations.md#a-lost-topic";
pub(super) const NOT_READY: &str = "docs/operations.md#outboxtailernotready";
pub(super) const PARKED: &str = "docs/operations.md#outboxtailersetaside";
pub(super) const UNSTREAMED_TABLES: &str = "docs/operations.md#outboxtailerunstreamedtables";
pub(super) const UNVERIFIED: &str = "docs/operations.md#outboxtailerunverified";

pub(crate) struct Advice {
    pub steps: Vec<Step>,
    pub runbook: &'static str,
}

impl Advice {
    pub(super) fn new(
        steps: impl IntoIterator<Item = impl Into<Step>>,
        runbook: &'static str,
    ) -> Self {
        Advice {
            steps: steps.into_iter().map(Into::into).collect(),
            runbook,
        }
    }

    pub(super) fn no_worker() -> Self {
        Advice::new(
            ["start a worker; if one is running or has exited, read the end of its log"],
            "docs/operations.md#outboxtailerabsent-outboxslotunread",
        )
    }

    pub(super) fn draining() -> Self {
        Advice::new(
            [
                "keep the pollers running until they have delivered their remaining rows",
                "if cutover has warned of a row that changes before its commit, start no worker, and follow that warning; otherwise have a worker running to take over",
            ],
            "docs/migration.md",
        )
    }

    pub(super) fn recovering(config: &Config) -> Self {
        Advice::new(
            [
                "wait; if the count stands still, the output of recover or the worker's log says what the recovery is waiting for",
            ],
            match config.recover.automatic {
                true => "docs/operations.md#automatic-recovery",
                false => "docs/operations.md#a-lost-slot",
            },
        )
    }

    pub(super) fn stalled() -> Self {
        let steps = [
            Step::new(
                "read the worker's log; a start, a stop or a large transaction only needs time",
            ),
            Step::with("if this lasts, run", Command::tailer("check")),
            Step::new("if the worker does not respond, restart it"),
        ];
        Advice::new(steps, "docs/operations.md#outboxtailernoprogress")
    }

    pub(super) fn lag() -> Self {
        let steps = [
            "if the lag is falling, wait",
            "if events are in flight, check the brokers' load and quotas",
            "if none are, check PostgreSQL for a batch job, or for a lagging server in synchronized_standby_slots",
        ];
        Advice::new(steps, "docs/operations.md#outboxtailerlag-outboxslotlag")
    }

    /// Begins the advice with ending the transaction that is the cause, if one is.
    pub(super) fn after_ending(mut self, cause: Option<&OpenTransaction>) -> Self {
        if let Some(transaction) = cause {
            self.steps.insert(0, transaction.step());
        }
        self
    }

    /// Extends the advice for a slot that is close to its limit. Without a limit on the server,
    /// that is the configured budget.
    pub(super) fn with_little_headroom(mut self, has_server_limit: bool) -> Self {
        self.steps.push(Step::new(
            "if WAL is retained although nothing lags, find the old transaction that retains it",
        ));
        if has_server_limit {
            self.steps.insert(0, raise_limit());
        } else {
            self.steps.push(Step::new(
                "if the disk has space, raise observe.wal_budget_bytes",
            ));
        }
        self.runbook = "docs/operations.md#outboxtailerheadroom-outboxslotheadroom";
        self
    }

    /// Extends the advice for a slot that the next checkpoint can invalidate.
    pub(super) fn with_unreserved_slot(mut self) -> Self {
        let raise =
            raise_limit().followed_by(" at once; do not run CHECKPOINT or restart PostgreSQL");
        self.steps.insert(0, raise);
        self.runbook = "docs/operations.md#outboxtailerslotunreserved-outboxslotunreserved";
        self
    }
}

/// Returns the step for a recorded halt whose worker does not respond, perhaps only on this host.
pub(super) fn start_after_halt() -> Step {
    Step::new(
        "start a worker if none is running, because this halt is shown until a worker finds its cause gone",
    )
}

/// Returns a step without a statement, because the free disk space is unknown.
fn raise_limit() -> Step {
    Step::new("if the disk has space, raise max_slot_wal_keep_size and reload the configuration")
        .by(Role::Superuser)
}
