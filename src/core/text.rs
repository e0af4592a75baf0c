//! Text for operators: diagnostics, their steps, and the quoting of data.

#[doc(hidden)]
pub mod diagnostic;
pub mod explanation;
#[doc(hidden)]
pub mod plural;
#[doc(hidden)]
pub mod quote;
pub mod step;
