//! All connections to PostgreSQL, for SQL and for replication, and the queries of its system catalogs.

pub(crate) mod catalog;
pub(crate) mod credentials;
pub(crate) mod encoding;
pub(crate) mod endpoint;
pub(crate) mod errors;
pub(crate) mod login;
pub(crate) mod query;
pub(crate) mod replication;
pub(crate) mod socket;
pub(crate) mod sql;
pub(crate) mod time;
pub(crate) mod tls;

pub(crate) use endpoint::{AFTER_LOGIN, Endpoint, endpoints, options, should_retry_without_tls};
pub(crate) use errors::{login_kind, setting_up, sql_error, sqlstate_kind};
pub(crate) use macro_rules_attribute::apply;
pub(crate) use query::{CouldNot, FromRow, Query, SqlResult, from_row};
pub(crate) use sql::*;
