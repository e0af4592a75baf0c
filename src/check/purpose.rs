//! The command for which privileges are checked.

/// A command with its own set of required privileges. `status` and `peek` need those of `run`.
/// `handback`, `accept-gap`, `adopt` and `handover` need those of `cutover`. `drop` needs those
/// of `init`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Init,
    Run,
    Skip,
    Prune,
    Verify,
    Backfill,
    Recover,
    Cutover,
}
