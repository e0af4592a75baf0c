//! Reads the publication, its tables, the replication slot and server state from PostgreSQL's
//! system catalogs.

mod attributes;
pub(crate) mod columns;
pub(crate) mod creation_time;
pub(crate) mod delayed;
pub(crate) mod descriptor;
pub(crate) mod event;
pub(crate) mod id_column;
pub(crate) mod members;
pub(crate) mod row_filters;
pub(crate) mod slot;
pub(crate) mod synchronous_standby;
pub(crate) mod table_sample;
pub(crate) mod tables;
pub(crate) mod updates;
