//! The subcommands of the command line, one module each. [`crate::migration`] has the others.

pub(crate) mod accept_gap;
pub(crate) mod backfill;
pub(crate) mod check;
pub(crate) mod compare;
pub(crate) mod demo;
pub(crate) mod drop;
pub(crate) mod handover;
pub(crate) mod init;
pub(crate) mod manual;
pub(crate) mod parked;
pub(crate) mod peek;
pub(crate) mod prune;
pub(crate) mod recover;
pub(crate) mod repair;
pub(crate) mod skip;
pub(crate) mod status;
pub(crate) mod unverified;
pub(crate) mod verify;
