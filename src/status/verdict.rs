//! Judges the facts. It does no I/O and reads no clock.

pub(super) mod advice;
pub(super) mod alarms;
pub(super) mod failure;
pub(super) mod headline;
pub(super) mod lag;
mod publishing;

use self::advice::Advice;
use self::alarms::Alarm;
use self::failure::Failure;
use self::headline::{Headline, StatusLevel};
use super::facts::Facts;

/// The state of a stream, and what an operator should do about it.
pub(crate) struct Verdict {
    pub level: StatusLevel,
    /// The first line of the output, after the level.
    pub line: String,
    /// The advice for whatever has determined the level. `None` only for `Fine`.
    pub advice: Option<Advice>,
    pub failure: Option<Failure>,
    /// The most urgent alarm is first.
    pub alarms: Vec<Alarm>,
}

impl Verdict {
    pub(crate) fn of(facts: &Facts<'_>) -> Self {
        let (headline, failure) = match publishing::judge(facts) {
            Ok(headline) => (headline, None),
            Err(failure) => (failure.headline(), Some(*failure)),
        };
        let Headline {
            mut level,
            mut line,
            mut advice,
        } = headline;
        let alarms = alarms::find(facts);
        for alarm in &alarms {
            if let Some(remark) = &alarm.remark {
                line += &format!("; {remark}");
            }
            if level == StatusLevel::Fine && alarm.level != StatusLevel::Fine {
                let steps = alarm.diagnostic.steps();
                level = alarm.level;
                advice = alarm.runbook.map(|runbook| Advice::new(steps, runbook));
            }
        }
        Verdict {
            level,
            line,
            advice,
            failure,
            alarms,
        }
    }
}
