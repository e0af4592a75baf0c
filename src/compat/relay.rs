//! Re-exports of the core under the paths of the first release, for programs that were written
//! against it.

pub use crate::core::{
    Checks, Ignored, Input, Lsn, Output, Place, Poison, Relay, RelayError, Table,
};
pub use crate::core::{line, outbox, pgoutput, progress, router};

pub mod truth {
    pub use crate::core::flush::Flush as Truth;
}
