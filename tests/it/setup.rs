//! The configuration, `init` and `check`.

pub mod check;
pub mod existing_rows;
mod fresh_machine;
pub mod hazards;
pub mod init;
pub mod inputs;
mod offline;
mod plans;
mod schema_changes;
pub mod settings;
pub mod standbys;
mod upgrade;
pub mod usage_errors;
