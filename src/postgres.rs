//! Everything that talks to PostgreSQL goes through here.

pub mod encoding;
pub mod endpoint;
pub mod errors;
pub mod login;
pub mod replication;
pub mod socket;
pub mod sql;
pub mod time;
pub mod tls;

pub use endpoint::{AFTER_LOGIN, Endpoint, endpoints, options, plain_is_left};
pub use errors::{login_kind, sql_error, sqlstate_kind, tls_error};
pub use sql::*;
