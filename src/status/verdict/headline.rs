//! The first line of the status, and the level with which it begins.

use super::advice::Advice;

/// The overall state, which is the first word of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum StatusLevel {
    /// Events are being published, and none is known to be missing from Kafka.
    Fine,
    /// Events are being published, but some are parked, lost or unverified.
    Incomplete,
    /// Publishing has stalled or cannot be verified, but not for long yet; or the worker has yet to
    /// check an altered publication, or `init` to add a table.
    Waiting,
    Lagging,
    /// PostgreSQL, Kafka or a topic is unavailable, or the worker is blocked.
    Unreachable,
    /// The worker has halted until an operator intervenes, for example because the slot is lost.
    Refused,
    #[strum(serialize = "mistake")]
    ConfigError,
}

impl StatusLevel {
    /// Returns the first word of the output.
    pub(crate) fn word(self) -> String {
        self.to_string().to_uppercase()
    }

    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Self::Fine | Self::Waiting => 0,
            Self::ConfigError => 2,
            Self::Refused => 3,
            Self::Unreachable => 4,
            Self::Incomplete | Self::Lagging => 6,
        }
    }
}

/// The first line of the output, and what to do about it.
pub(super) struct Headline {
    pub level: StatusLevel,
    pub line: String,
    /// `None` only for `Fine`.
    pub advice: Option<Advice>,
}

impl Headline {
    pub(super) fn new(level: StatusLevel, line: String, advice: Advice) -> Self {
        Headline {
            level,
            line,
            advice: Some(advice),
        }
    }

    pub(super) fn fine(line: String) -> Self {
        Headline {
            level: StatusLevel::Fine,
            line,
            advice: None,
        }
    }
}
