//! The sections about the worker itself: `[worker]`, `[witness]`, `[observe]`, `[prune]`, `[recover]`
//! and `[verify]`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Deserializer};

use super::runbook::RunbookUrl;
use super::validation::{
    check_topic_name, from_text, millis, reject_if, reject_with_hint, reject_zero,
};
use crate::core::quarantine::Limit;
use crate::error::{Error, Result};

/// The default of `witness.topic`.
pub(super) const WITNESS_TOPIC: &str = "outbox-tailer.witness";

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerConfig {
    /// The name of this process in logs, in the position row and in its PostgreSQL sessions.
    #[serde(default = "default_instance")]
    pub instance: String,
    /// The maximum number of events in the in-flight window. A quarter of the default gives the
    /// same throughput with less memory.
    pub window_events: usize,
    pub window_bytes: usize,
    /// Whether PostgreSQL sends large transactions while they are open.
    pub streaming: bool,
    /// The maximum memory for the outbox rows of those transactions.
    pub streaming_buffer_bytes: usize,
    /// The size of the rows that wait for the updates of their transaction.
    pub update_buffer_bytes: usize,
    /// The minimum time between two writes of the position row.
    #[serde(rename = "position_interval_ms", deserialize_with = "millis")]
    pub position_interval: Duration,
    /// The minimum time between two position writes that only advance past WAL without outbox
    /// events.
    #[serde(rename = "idle_interval_ms", deserialize_with = "millis")]
    pub idle_interval: Duration,
    /// How long to wait for broker acknowledgements at shutdown.
    #[serde(rename = "shutdown_timeout_ms", deserialize_with = "millis")]
    pub shutdown_timeout: Duration,
    #[serde(rename = "reconnect_max_ms", deserialize_with = "millis")]
    pub reconnect_max: Duration,
    pub exit_on_refusal: bool,
    /// Whether the worker stands by, and `init` creates no stream, until a takeover from a poller is complete.
    pub wait_for_takeover: bool,
    /// The minimum time between two watermarks, from which `prune` determines the age of rows.
    #[serde(rename = "watermark_interval_ms", deserialize_with = "millis")]
    pub watermark_interval: Duration,
    /// The size above which a row halts the worker instead of being held in memory.
    pub row_bytes_max: Option<usize>,
    set_aside_max_events: u64,
    set_aside_max_bytes: u64,
    /// The limit on parked and dead-lettered events, above which the worker halts.
    #[serde(skip, default = "nothing_quarantined")]
    pub quarantine_limit: Limit,
}

impl WorkerConfig {
    pub(super) fn validate(mut self) -> Result<Self> {
        reject_zero(self.window_events, "worker.window_events")?;
        reject_zero(self.window_bytes, "worker.window_bytes")?;
        reject_zero(self.streaming_buffer_bytes, "worker.streaming_buffer_bytes")?;
        reject_zero(self.update_buffer_bytes, "worker.update_buffer_bytes")?;
        reject_zero(self.reconnect_max, "worker.reconnect_max_ms")?;
        reject_if(
            self.row_bytes_max == Some(0),
            "worker.row_bytes_max = 0: must be at least 1",
        )?;
        // A row is in memory twice while it is quarantined, and once more if it is converted.
        self.row_bytes_max = self
            .row_bytes_max
            .or_else(|| Some(super::memory::limit()? / 4));
        self.window_events = self.window_events.min(1_000_000);
        self.quarantine_limit = Limit::new(self.set_aside_max_events, self.set_aside_max_bytes);
        Ok(self)
    }
}

fn nothing_quarantined() -> Limit {
    Limit::new(0, 0)
}

fn default_instance() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
    format!(
        "{}:{}",
        host.as_deref().map_or("worker", str::trim),
        std::process::id()
    )
}

/// Where the witness record is stored. That record keeps a copy of the published position outside
/// the database, to detect events lost in a failover or a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WitnessConfig {
    /// A compacted topic in the same Kafka cluster as the events.
    Kafka {
        topic: String,
    },
    File(PathBuf),
    /// No witness record. Only a worker that keeps running through a failover or a restore can then
    /// detect lost events.
    None,
}

impl WitnessConfig {
    pub(crate) fn topic(&self) -> Option<&str> {
        match self {
            WitnessConfig::Kafka { topic } => Some(topic),
            _ => None,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WitnessKeys {
    kind: WitnessKind,
    topic: Option<String>,
    file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum WitnessKind {
    Kafka,
    File,
    None,
}

impl WitnessKeys {
    pub(super) fn validate(self) -> Result<WitnessConfig> {
        let problem = match (self.kind, self.topic, self.file) {
            (WitnessKind::Kafka, topic, None) => {
                let topic = topic.unwrap_or(WITNESS_TOPIC.to_owned());
                check_topic_name(&topic, "witness.topic")?;
                return Ok(WitnessConfig::Kafka { topic });
            }
            (WitnessKind::File, None, Some(file)) => return Ok(WitnessConfig::File(file)),
            (WitnessKind::None, None, None) => return Ok(WitnessConfig::None),
            (WitnessKind::File, None, None) => r#"witness.kind = "file" requires witness.file"#,
            (WitnessKind::Kafka, ..) | (_, None, _) => {
                r#"witness.file requires witness.kind = "file""#
            }
            _ => r#"witness.topic requires witness.kind = "kafka""#,
        };
        Err(Error::usage(problem))
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObserveConfig {
    /// The `host:port` that serves metrics, health checks and the status page. `None` disables the
    /// HTTP server.
    #[serde(deserialize_with = "listen")]
    pub listen: Option<String>,
    /// The address of `docs/operations.md`, to which the status page and the commands link.
    pub runbook_url: Option<RunbookUrl>,
    /// Whether to serve more than metrics and probes, which can show the ids and keys of events. With
    /// `None`, that depends on the peer.
    pub status_page: Option<bool>,
    /// Whether to export a span for each event that has a sampled `traceparent` header.
    pub traces: bool,
    /// The amount of WAL that the slot is allowed to retain, for monitoring when the server sets no
    /// limit.
    pub wal_budget_bytes: Option<u64>,
}

impl ObserveConfig {
    /// Returns whether `peer` may see the ids and keys of events. The other loopback addresses do not
    /// count as local, because Istio forwards remote connections from 127.0.0.6.
    pub(crate) fn shows_events_to(&self, peer: IpAddr) -> bool {
        let peer = peer.to_canonical();
        let is_local = peer == Ipv4Addr::LOCALHOST || peer == Ipv6Addr::LOCALHOST;
        self.status_page.unwrap_or(is_local)
    }

    /// Returns the address of a section of the manual, if it is known.
    pub(crate) fn runbook_link(&self, section: Option<&str>) -> Option<String> {
        self.runbook_url.as_ref()?.link(section?)
    }
}

fn listen<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    from_text(from, |text| match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
            Ok(Some(text.to_owned()))
        }
        _ if text == "off" => Ok(None),
        _ => Err(r#"must be host:port, or "off""#.into()),
    })
}

/// The settings for the worker's automatic deletion of published outbox rows.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PruneConfig {
    /// The age after which published events are deleted. With `None`, the worker deletes nothing.
    #[serde(default, deserialize_with = "retention")]
    pub retention: Option<Duration>,
    /// Whether a row is deleted only with proof.
    pub verify: bool,
    /// Whether a record proves a row only if its value and headers are the row's too.
    pub compare_values: bool,
}

fn retention<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    from_text(from, duration).map(Some)
}

/// The settings of automatic recovery.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoverConfig {
    /// Whether the worker replaces a lost slot by itself.
    pub automatic: bool,
    /// The number of automatic recoveries that may start within 24 hours.
    pub max_per_day: u32,
}

impl RecoverConfig {
    pub(super) fn validate(self) -> Result<Self> {
        reject_with_hint(
            self.max_per_day == 0,
            "recover.max_per_day = 0: must be at least 1",
            "to turn automatic recovery off, set recover.automatic = false",
        )?;
        Ok(self)
    }
}

/// The settings of continuous verification.
#[derive(Debug, Clone, Copy)]
pub struct VerifyConfig {
    pub interval: PassInterval,
    /// The maximum number of records that a pass reads from Kafka per second. With `None`, that
    /// follows the rate of events.
    pub rate: Option<u32>,
}

/// The pause between two verification passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PassInterval {
    /// The worker chooses it.
    Auto,
    Fixed(Duration),
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct VerifyKeys {
    #[serde(default, deserialize_with = "interval")]
    interval: Option<PassInterval>,
    rate: Option<u32>,
}

impl VerifyKeys {
    /// Returns `None` if the worker runs no passes. `is_needed` says that its pruning depends on them.
    pub(super) fn validate(self, is_needed: bool) -> Result<Option<VerifyConfig>> {
        let VerifyKeys { interval, rate } = self;
        reject_if(rate == Some(0), "verify.rate = 0: must be at least 1")?;
        reject_with_hint(
            interval == Some(PassInterval::Fixed(Duration::ZERO)),
            "verify.interval must be at least 1s",
            "remove the key to turn verification off",
        )?;
        let interval = interval.or(is_needed.then_some(PassInterval::Auto));
        Ok(interval.map(|interval| VerifyConfig { interval, rate }))
    }
}

fn interval<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PassInterval>, D::Error> {
    let parse = |text: &str| match text {
        "auto" => Ok(PassInterval::Auto),
        _ => duration(text)
            .map(PassInterval::Fixed)
            .map_err(|why| format!(r#"{why}, or "auto""#)),
    };
    from_text(from, parse).map(Some)
}

/// Parses a duration such as `90s`, `45min`, `12h` or `7d`. The error describes the expected
/// syntax.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    const SYNTAX: &str = "expected a number and a unit, such as 90s, 45min, 12h or 7d";
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).ok_or(SYNTAX)?);
    let unit = match unit {
        "s" => 1,
        "min" => 60,
        "h" => 3600,
        "d" => 24 * 3600,
        _ => return Err(SYNTAX.into()),
    };
    // The cap of about a thousand years keeps the result within PostgreSQL's timestamp range.
    match number.parse::<u64>().or(Err(SYNTAX))?.saturating_mul(unit) {
        seconds if seconds <= 365_000 * 24 * 3600 => Ok(Duration::from_secs(seconds)),
        _ => Err("expected a number and a unit, up to 365000d".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of, with};
    use super::*;

    #[test]
    fn only_local_peers_see_events_by_default() {
        for (setting, expected) in [
            ("", [true, true, true, false, false]),
            ("status_page = true", [true; 5]),
            ("status_page = false", [false; 5]),
        ] {
            let file = format!("{BASE}[observe]\n{setting}");
            let observe = with(&file, &[]).unwrap().observe;
            let peers = [
                "127.0.0.1",
                "::1",
                "::ffff:127.0.0.1",
                "127.0.0.6",
                "192.0.2.1",
            ];
            let shown = peers.map(|peer| observe.shows_events_to(peer.parse().unwrap()));
            assert_eq!(shown, expected, "{setting}");
        }
    }

    #[test]
    fn durations_have_a_number_and_a_unit() {
        let seconds = |text| duration(text).map(|d| d.as_secs());
        assert_eq!(
            ["0s", "90s", "45min", "12h", "7d", "604800s"].map(seconds),
            [0, 90, 2700, 43200, 604_800, 604_800].map(Ok)
        );
        for text in [
            "",
            "7",
            "d",
            "-7d",
            "7 d",
            "1.5h",
            "7w",
            "365001d",
            "99999999999999999999d",
            "7\u{fc}",
        ] {
            assert!(seconds(text).is_err(), "{text:?}");
        }
        let config = with(&format!("{BASE}[prune]\nretention = '7d'\n"), &[]).unwrap();
        assert_eq!(config.prune.retention, Some(Duration::from_secs(604_800)));
        let message = error_of(BASE, &[("OUTBOX_TAILER_PRUNE_RETENTION", "7 days")]);
        assert!(
            message.contains("prune.retention = \"7 days\": expected a number and a unit"),
            "{message}"
        );
    }

    #[test]
    fn recovery_is_automatic_only_on_request_and_with_a_positive_limit() {
        assert!(!with(BASE, &[]).unwrap().recover.automatic);
        let on = [("OUTBOX_TAILER_RECOVER_AUTOMATIC", "true")];
        assert!(with(BASE, &on).unwrap().recover.automatic);
        let file = format!("{BASE}[recover]\nmax_per_day = 0");
        assert!(error_of(&file, &on).contains("at least 1"));
    }

    #[test]
    fn verification_is_on_only_with_a_positive_interval() {
        let file = |keys: &str| format!("{BASE}[verify]\n{keys}");
        assert!(with(&file("rate = 5"), &[]).unwrap().verify.is_none());
        let verify = with(&file("interval = '2min'"), &[])
            .unwrap()
            .verify
            .unwrap();
        let two_minutes = PassInterval::Fixed(Duration::from_mins(2));
        assert_eq!((verify.interval, verify.rate), (two_minutes, None));
        assert!(error_of(&file("interval = 'Auto'"), &[]).contains(r#"or "auto""#));
        assert!(error_of(&file("interval = '0s'"), &[]).contains("at least 1s"));
        assert!(error_of(&file("interval = '1s'\nrate = 0"), &[]).contains("at least 1"));
    }

    #[test]
    fn pruning_with_proof_implies_the_automatic_interval() {
        let verify = |sections: &str| {
            let config = with(&format!("{BASE}{sections}"), &[]).unwrap();
            config.verify.map(|verify| (verify.interval, verify.rate))
        };
        let (auto, prune) = (PassInterval::Auto, "[prune]\nretention = '7d'\n");
        assert_eq!(verify("[verify]\ninterval = 'auto'"), Some((auto, None)));
        assert_eq!(verify(prune), Some((auto, None)));
        assert_eq!(
            verify(&format!("{prune}[verify]\nrate = 5")),
            Some((auto, Some(5)))
        );
        assert_eq!(verify(&format!("{prune}verify = false")), None);
    }
}
