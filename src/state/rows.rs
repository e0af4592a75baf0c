//! Whether a stored row is delivered and may be deleted. Start with [`standing`].

pub(crate) mod acknowledged;
pub(crate) mod ages;
pub(crate) mod condition;
pub(crate) mod deletes;
pub(crate) mod ownership;
pub(crate) mod pruning;
pub(crate) mod standing;
pub(crate) mod verification;
pub(crate) mod watermark;
