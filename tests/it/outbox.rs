//! What the commands share when they read stored rows and their records.

mod open_transactions;
mod peek;
mod realistic_tables;
mod repeated_ids;
