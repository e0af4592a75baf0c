//! What the binary and the tests in `tests/` use beyond the library. Not a stable interface.

pub use crate::avro::compile as compile_avro;
pub use crate::catalog::descriptor::{Descriptor, DescriptorDiff};
pub use crate::error::{ErrorKind, Result};
pub use crate::inspect::default_partition::default_partition;
pub use crate::kafka::transactions::transactional_id;
pub use crate::kafka::witness::{WitnessRecord, WitnessSink, WitnessWriter, newer_record};
pub use crate::postgres::replication::{StreamMessage, take};
pub use crate::program::main;
pub use crate::registry::{RegisteredSchema, RegistryClient, RegistryError, RegistryErrorKind};
pub use crate::stored::topic::{ReadStart, read_topic};

pub mod cli {
    pub use crate::cli::{Cli, Command};
}

pub mod config {
    pub use crate::config::{Config, Overrides, TlsMode, load, parse};
}
