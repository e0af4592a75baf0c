//! The command for which privileges are checked.

/// The commands that need privileges of their own. `status` and `peek` need those of `run`; `handback`, `accept-gap`,
/// `adopt` and `handover` those of `cutover`; `drop` is for the role that has run `init`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Init,
    Run,
    Skip,
    Prune,
    Backfill,
    Recover,
    Cutover,
}
