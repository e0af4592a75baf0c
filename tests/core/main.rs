//! Tests of the core through its public interface, without servers. They use pgoutput bytes
//! captured from five PostgreSQL versions, and random histories that are compared with a simple
//! model.

mod batches;
mod driver;
mod envelope;
mod fallback;
mod golden;
mod histories;
mod logical;
mod quarantine;
mod rejections;
mod sender;
mod session_state;
mod topics;
mod updates;
mod wire;
