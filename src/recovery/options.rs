//! The options of a recovery.

/// The options of `outbox-tailer recover`, whose help text describes them.
#[derive(Debug, Default)]
pub(crate) struct RecoverOptions {
    pub dry_run: bool,
    pub json: bool,
    pub rate: Option<u32>,
    pub skip: Vec<String>,
    pub whole_topic: bool,
    pub repeat_unproven: bool,
    pub accept_identity: bool,
    pub abandon_messages: bool,
    pub wait: u64,
}
