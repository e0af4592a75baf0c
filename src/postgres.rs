//! All connections to PostgreSQL, for SQL and for replication, and the queries of its system catalogs.

pub(crate) mod catalog;
pub(crate) mod copy;
pub(crate) mod encoding;
pub(crate) mod endpoint;
pub(crate) mod errors;
pub(crate) mod login;
pub(crate) mod page_ranges;
pub(crate) mod query;
pub(crate) mod repeated;
pub(crate) mod replication;
pub(crate) mod socket;
pub(crate) mod sql;
pub(crate) mod time;
pub(crate) mod tls;
pub(crate) mod xid;

pub(crate) use endpoint::{Endpoint, endpoints};
pub(crate) use errors::{setting_up, sql_error};
pub(crate) use macro_rules_attribute::apply;
pub(crate) use query::{CouldNot, FromRow, Query, SqlResult, from_row};
pub(crate) use sql::*;
