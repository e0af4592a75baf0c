//! The `[verify]` section.

use std::time::Duration;

use serde::Deserialize;

use super::worker::duration;
use crate::error::{Error, Result};

/// The settings of continuous verification.
#[derive(Debug, Clone, Copy)]
pub struct VerifyConfig {
    /// The pause between two passes.
    pub interval: Duration,
    /// The maximum number of records that a pass reads from Kafka per second.
    pub rate: u32,
}

#[derive(Debug, Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RawVerify {
    interval: Option<String>,
    rate: Option<u32>,
}

/// Returns `None` if continuous verification is off.
pub(super) fn validate(raw: RawVerify) -> Result<Option<VerifyConfig>> {
    let rate = raw.rate.unwrap_or(10_000);
    if rate == 0 {
        return Err(Error::usage("verify.rate = 0: must be at least 1"));
    }
    let Some(text) = raw.interval else {
        return Ok(None);
    };
    let invalid = |why: &str| Error::usage(format!("verify.interval = {text:?}: {why}"));
    match duration(&text).map_err(|why| invalid(&why))? {
        Duration::ZERO => Err(invalid(
            "must be at least 1s; remove the key to turn verification off",
        )),
        interval => Ok(Some(VerifyConfig { interval, rate })),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of, with};

    #[test]
    fn verification_is_on_only_with_a_positive_interval() {
        let file = |keys: &str| format!("{BASE}[verify]\n{keys}");
        assert!(with(&file("rate = 5"), &[]).unwrap().verify.is_none());
        let verify = with(&file("interval = '2min'"), &[])
            .unwrap()
            .verify
            .unwrap();
        assert_eq!((verify.interval.as_secs(), verify.rate), (120, 10_000));
        assert!(error_of(&file("interval = '0s'"), &[]).contains("at least 1s"));
        assert!(error_of(&file("interval = '1s'\nrate = 0"), &[]).contains("at least 1"));
    }
}
