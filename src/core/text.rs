//! Text for operators: diagnostics, their steps, and the quoting of data.

pub mod diagnostic;
pub mod explanation;
pub mod plural;
pub mod quote;
pub mod step;
