//! The state of a stream, for the `status` command and the worker's status page.
//!
//! ```text
//! PostgreSQL, Kafka, worker ──gather──▶ Facts ──▶ Verdict ──▶ text, json, page
//! ```
//!
//! - `gather` does all the queries, and changes nothing.
//! - `facts` holds the responses, and the estimates that follow from them.
//! - `verdict` decides the level, the first line and the advice, without I/O or a clock.
//! - `text`, `json` and `page` render the facts and the verdict.

mod facts;
mod gather;
pub(crate) mod json;
pub(crate) mod page;
#[cfg(test)]
mod tests;
pub(crate) mod text;
mod verdict;

pub(crate) use facts::LAG_SECONDS;
pub(crate) use gather::gather;
pub(crate) use verdict::Verdict;
