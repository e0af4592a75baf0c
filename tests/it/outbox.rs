//! The commands that publish, compare or delete stored rows.

pub mod backfill;
pub mod continuous_verification;
pub mod footprint;
pub mod gaps;
pub mod implicit_verification;
pub mod locate;
pub mod open_transactions;
pub mod peek;
pub mod prune;
pub mod prune_histories;
pub mod realistic_tables;
pub mod recover;
pub mod repeated_ids;
pub mod verify;
