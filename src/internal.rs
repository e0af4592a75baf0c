//! The items outside `core` that the binary and the tests in `tests/` use.

pub use crate::check::tables::default_partition;
pub use crate::cli::program::main;
pub use crate::error::{ErrorKind, Result};
#[cfg(feature = "bare-producer")]
pub use crate::kafka::producer::bare::{BareEvent, publish_bare};
pub use crate::kafka::producer::transactions::transactional_id;
pub use crate::kafka::registry::avro::compile as compile_avro;
pub use crate::kafka::registry::{RegistryClient, RegistryError, RegistryErrorKind};
pub use crate::kafka::sender::messages::read_kafka_answer;
pub use crate::kafka::witness::{WitnessRecord, WitnessSink, WitnessWriter, newer_record};
pub use crate::outbox::topic::{ReadStart, read_topic};
pub use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff};
pub use crate::postgres::replication::{StreamMessage, take};
pub use crate::prune::background::prune_as_worker;
pub use crate::state::schema::files::upgrade_sql;
pub use crate::verification::verdict::verdicts;

pub mod cli {
    pub use crate::cli::args::{Cli, Command};
}

pub mod config {
    pub use crate::config::{Config, Overrides, TlsMode, load, parse};
}
