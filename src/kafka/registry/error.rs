//! The errors of the registry client, classified by their remedy.

use crate::core::Diagnostic;

pub(super) type Result<T> = std::result::Result<T, RegistryError>;

/// Says why a schema could not be fetched. It never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{diagnostic}")]
pub struct RegistryError {
    pub kind: RegistryErrorKind,
    pub diagnostic: Box<Diagnostic>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryErrorKind {
    /// No instance gave a registry's answer.
    Unavailable,
    /// The registry says that the subject, version or id does not exist.
    NotFound,
    /// The credentials or a certificate were rejected, or their files are unusable.
    Denied,
    /// The schema is not Avro, is invalid or exceeds a limit, or the request for it is invalid.
    Unusable,
}

impl RegistryErrorKind {
    pub(super) fn because(self, diagnostic: impl Into<Diagnostic>) -> RegistryError {
        RegistryError {
            kind: self,
            diagnostic: Box::new(diagnostic.into()),
        }
    }
}

impl RegistryError {
    /// Returns whether the registry has answered that it has no such Avro schema.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(
            self.kind,
            RegistryErrorKind::NotFound | RegistryErrorKind::Unusable
        )
    }

    /// Makes `message` the primary message, and the previous message its detail.
    pub(crate) fn within(self, message: String) -> Self {
        let diagnostic = Diagnostic::new(message).with_detail(self.diagnostic.cause());
        let diagnostic = diagnostic.with_steps(self.diagnostic.steps());
        self.kind.because(diagnostic.printable())
    }
}
