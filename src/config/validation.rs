//! Validation of values that several configuration sections share.

use std::time::Duration;

use crate::core::topics::is_legal;
use crate::error::{Error, Result};

pub(super) fn positive_ms(given: Option<u64>, default: u64, key: &str) -> Result<Duration> {
    match given.unwrap_or(default) {
        0 => Err(Error::usage(format!("{key} = 0: must be at least 1"))),
        ms => Ok(Duration::from_millis(ms)),
    }
}

pub(super) fn check_topic_name(topic: &str, context: &str) -> Result<()> {
    if !is_legal(topic) {
        return Err(Error::usage(format!(
            "{context} {topic:?} is not a valid Kafka topic name: it must have 1 to 249 characters from a-z, A-Z, 0-9, '.', '_' and '-'"
        )));
    }
    Ok(())
}

pub(super) fn check_identifier(name: &str, key: &str) -> Result<()> {
    // The limit is NAMEDATALEN - 1. The server would truncate a longer name with only a notice.
    if name.is_empty() || name.len() > 63 || name.contains('\0') {
        return Err(Error::usage(format!(
            "{key} = {name:?}: a PostgreSQL identifier must have 1 to 63 bytes, and no NUL character"
        )));
    }
    Ok(())
}
