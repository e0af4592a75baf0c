//! What is kept in the database, and what the catalogs say of the outbox.

pub mod acknowledged;
pub mod aside;
pub mod audit;
pub mod backfill;
pub mod blocked;
pub mod carrier;
pub mod columns;
pub mod descriptor;
pub mod facts;
pub mod forks;
pub mod heap;
pub mod keeper;
pub mod lost_topics;
pub mod not_streamed;
pub mod notes;
pub mod ownership;
pub mod parked;
pub mod position;
pub mod refusal;
pub mod row_filters;
pub mod schema;
pub mod slot;
pub mod start;
pub mod synchronous_standby;
pub mod tables;
pub mod watermark;
