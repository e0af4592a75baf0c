//! Keeps the automatic interval of verification current, as tables grow, topics appear and their settings change.

use std::time::{Duration, Instant};

use super::observe::status::Status;
use crate::check::pass_cost;
use crate::config::{Config, PassInterval};
use crate::output::{Throttle, seconds};
use crate::verification::schedule::automatic_interval;

/// The interval is chosen again after this long, and for each new session or topic.
const CHOOSE_AFTER: Duration = Duration::from_mins(5);
/// The timeout for each server.
const TIME_LIMIT: Duration = Duration::from_secs(30);

pub(super) struct IntervalChooser<'a> {
    config: &'a Config,
    setting: PassInterval,
    /// The written interval, or else the last choice.
    pub interval: Duration,
    /// When the interval was last chosen, and the worker's numbers of sessions and topics at that time.
    chosen: Option<(Instant, (u64, usize))>,
    failures: Throttle,
}

impl<'a> IntervalChooser<'a> {
    pub(super) fn new(config: &'a Config, setting: PassInterval) -> Self {
        IntervalChooser {
            config,
            setting,
            interval: match setting {
                PassInterval::Fixed(interval) => interval,
                PassInterval::Auto => cautious_interval(config),
            },
            chosen: None,
            failures: Throttle::default(),
        }
    }

    /// Chooses an automatic interval again if the last choice might be outdated.
    pub(super) async fn refresh(&mut self, status: &Status) {
        let counts = (status.sessions, status.topics.len());
        let is_current = (self.chosen)
            .is_some_and(|(at, earlier)| earlier == counts && at.elapsed() < CHOOSE_AFTER);
        if self.setting != PassInterval::Auto || is_current {
            return;
        }
        let topics = status.topics.keys().cloned().collect();
        match pass_cost::read(self.config, self.setting, topics, TIME_LIMIT).await {
            Ok(cost) => self.interval = cost.interval,
            Err(e) => {
                self.interval = self.interval.min(cautious_interval(self.config));
                if self.failures.allows(&e.line()) {
                    tracing::info!(
                        "using {} as the interval of verification for now: {}",
                        seconds(self.interval.as_secs_f64()),
                        e.line()
                    );
                }
            }
        }
        self.chosen = Some((Instant::now(), counts));
    }
}

/// Returns the automatic interval for as long as the tables' size and the topics' settings are unknown.
fn cautious_interval(config: &Config) -> Duration {
    automatic_interval(0.0, config.prune.retention, &[None])
}
