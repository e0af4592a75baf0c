//! Publishes rows from the tables instead of the WAL.

mod backfill;
