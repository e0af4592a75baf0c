//! What PostgreSQL's system catalogs say about the publication, its tables, the slot and the server.

pub(crate) mod columns;
pub(crate) mod descriptor;
pub(crate) mod row_filters;
pub(crate) mod slot;
pub(crate) mod synchronous_standby;
pub(crate) mod tables;
