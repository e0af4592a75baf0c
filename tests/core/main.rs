//! Tests of the pure core from outside, without servers: real pgoutput bytes of five PostgreSQL
//! versions, and histories of any shape against a naive model.
#![allow(
    deprecated,
    reason = "the released entry points are adapters over the driver, so these tests cover both"
)]

mod asides;
mod driver;
mod golden;
mod histories;
mod line;
mod topics;
mod wire;
