//! A slot's position, and whether a worker may stream from it.

pub(crate) mod consistent_point;
pub(crate) mod diagnosis;
pub(crate) mod forks;
pub(crate) mod key_schemas;
pub(crate) mod mappings;
pub(crate) mod position;
pub(crate) mod recovery;
pub(crate) mod refusal;
pub(crate) mod renames;
pub(crate) mod session_start;
pub(crate) mod snapshot;
pub(crate) mod split;
pub(crate) mod twins;
pub(crate) mod updates;
