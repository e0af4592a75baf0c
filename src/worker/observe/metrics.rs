//! Encodes the metrics in Prometheus's text format. Every metric is present in every scrape: an
//! unknown value is NaN, an unlimited one is +Inf, and a lost slot is reported through its
//! `wal_status`.

use std::fmt;
use std::time::{Duration, SystemTime};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::registry::Registry;

use crate::check::worker::document::SlotMetrics;
use crate::core::convert::unexpanded::UnexpandedReason;
use crate::core::fallback::FallbackReason;
use crate::core::hazards::Hazard;
use crate::error::Refusal;
use crate::state::verification::VerificationStatus;
use crate::worker::observe::entries::EntryCounts;
use crate::worker::observe::latency::BOUNDS_S;
use crate::worker::observe::sampler::SamplerState;
use crate::worker::observe::slot::DecodingStats;
use crate::worker::observe::{StatusSnapshot, WorkerState};

const WAL_STATUS: [&str; 5] = ["reserved", "extended", "unreserved", "lost", "missing"];

/// The values for one scrape.
#[derive(Debug)]
struct Scrape {
    snapshot: StatusSnapshot,
    sampled_at: f64,
    failures: u64,
    not_streamed_events: Option<u64>,
    unstreamed_tables: Option<u64>,
    verification: Option<(VerificationStatus, Duration)>,
    safe_wal_bytes: Option<u64>,
    /// Unlike the status page's estimate, this one does not wait for a steady trend: gaps would reset the alert's `for` timer.
    seconds_until_lost: Option<f64>,
    slot: Option<SlotMetrics>,
    decoding: DecodingStats,
}

/// Returns the response body for `/metrics`.
pub(crate) fn text(
    snapshot: StatusSnapshot,
    seen: &SamplerState,
    budget_bytes: Option<u64>,
) -> String {
    let sample = seen.sample.as_ref();
    let scrape = Scrape {
        sampled_at: sample.map_or(0.0, |s| since_1970(s.at)),
        failures: seen.failures,
        verification: seen.verification.clone(),
        unstreamed_tables: seen.unstreamed_tables,
        not_streamed_events: seen.not_streamed.map(|count| count.events),
        safe_wal_bytes: sample
            .and_then(|s| Some(s.slot.as_ref()?.safe_wal_bytes?.max(0).unsigned_abs())),
        seconds_until_lost: seen.until_lost(budget_bytes).map(|left| left.as_secs_f64()),
        slot: seen.slot_metrics(&snapshot, budget_bytes),
        decoding: sample.map(|s| s.decoding).unwrap_or_default(),
        snapshot,
    };
    let mut registry = Registry::with_prefix("outbox_tailer");
    registry.register_collector(Box::new(scrape));
    let mut text = String::with_capacity(8 << 10);
    // Writing to a string cannot fail.
    let _ = prometheus_text::encode(&mut text, &registry);
    text
}

fn since_1970(at: SystemTime) -> f64 {
    at.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64()
}

fn known(count: Option<u64>) -> f64 {
    count.map_or(f64::NAN, |count| count as f64)
}

type Encoded = Result<(), fmt::Error>;

fn gauge(to: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: f64) -> Encoded {
    to.encode_descriptor(name, help, None, MetricType::Gauge)?
        .encode_gauge(&value)
}

/// Encodes one gauge for each label value.
fn gauges<'a>(
    to: &mut DescriptorEncoder<'_>,
    (name, label): (&str, &'static str),
    help: &str,
    values: impl IntoIterator<Item = (&'a str, f64)>,
) -> Encoded {
    let mut metric = to.encode_descriptor(name, help, None, MetricType::Gauge)?;
    values
        .into_iter()
        .try_for_each(|(of, value)| metric.encode_family(&[(label, of)])?.encode_gauge(&value))
}

/// Encodes one gauge for each state, with 1 for the current state and 0 for the others.
fn states<'a>(
    to: &mut DescriptorEncoder<'_>,
    name: (&str, &'static str),
    help: &str,
    all: impl IntoIterator<Item = &'a str>,
    now: Option<&str>,
) -> Encoded {
    gauges(
        to,
        name,
        help,
        all.into_iter()
            .map(|state| (state, f64::from(u8::from(Some(state) == now)))),
    )
}

fn counter(to: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: u64) -> Encoded {
    let mut metric = to.encode_descriptor(name, help, None, MetricType::Counter)?;
    metric.encode_counter(&value, None::<&Exemplar<NoLabelSet, f64>>)
}

/// Encodes one counter for each label value.
fn counters<'a>(
    to: &mut DescriptorEncoder<'_>,
    (name, label): (&str, &'static str),
    help: &str,
    values: impl IntoIterator<Item = (&'a str, u64)>,
) -> Encoded {
    let mut metric = to.encode_descriptor(name, help, None, MetricType::Counter)?;
    values.into_iter().try_for_each(|(of, value)| {
        metric
            .encode_family(&[(label, of)])?
            .encode_counter(&value, None::<&Exemplar<NoLabelSet, f64>>)
    })
}

impl Collector for Scrape {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> Encoded {
        self.state(&mut to)?;
        self.recovery(&mut to)?;
        self.slot(&mut to)?;
        self.stream(&mut to)?;
        self.entries(&mut to)?;
        self.large_transactions(&mut to)?;
        self.verification(&mut to)?;
        self.schemas(&mut to)?;
        self.kafka(&mut to)
    }
}

impl Scrape {
    fn state(&self, to: &mut DescriptorEncoder<'_>) -> Encoded {
        let snapshot = &self.snapshot;
        gauges(
            to,
            ("build_info", "version"),
            "Always 1; the label is the version of outbox-tailer.",
            [(env!("CARGO_PKG_VERSION"), 1.0)],
        )?;
        let ready = f64::from(u8::from(snapshot.state.is_ready()));
        gauge(
            to,
            "ready",
            "1 if the worker is publishing events (streaming or catching up).",
            ready,
        )?;
        let all = WorkerState::ALL.map(WorkerState::name);
        states(
            to,
            ("state", "state"),
            "1 for the worker's current state, 0 for the others.",
            all,
            Some(snapshot.state.name()),
        )?;
        let refusal = snapshot.refusal.map(Refusal::name);
        let all = Refusal::ALL.map(Refusal::name);
        states(
            to,
            ("refusal", "refusal"),
            "1 for the reason why the worker has halted until an operator intervenes.",
            all,
            refusal,
        )?;
        let refusals = Refusal::ALL.map(|r| {
            (
                r.name(),
                snapshot.refusals.get(r.name()).copied().unwrap_or(0),
            )
        });
        counters(
            to,
            ("refusals", "refusal"),
            "Times that the worker has halted, by reason.",
            refusals,
        )?;
        let reconnects = snapshot.sessions.saturating_sub(1);
        counter(
            to,
            "reconnects",
            "Streaming sessions started after the first one.",
            reconnects,
        )
    }

    fn schemas(&self, to: &mut DescriptorEncoder<'_>) -> Encoded {
        let waited = self.snapshot.progress.schema_wait.as_secs_f64();
        let help = "Time for which the next event has been waiting for its Avro schema.";
        gauge(to, "schema_wait_seconds", help, waited)?;
        let help = "Published objects that fit several branches of an Avro union.";
        let objects = self.snapshot.counts().ambiguous_objects;
        counter(to, "ambiguous_objects", help, objects)?;
        let help = "Attempts to fetch a schema from the registry that have failed.";
        counter(
            to,
            "schema_registry_errors",
            help,
            self.snapshot.registry_errors,
        )
    }

    fn recovery(&self, to: &mut DescriptorEncoder<'_>) -> Encoded {
        let is_on = f64::from(u8::from(self.snapshot.recoveries.is_some()));
        let help = "1 if the worker recovers a lost slot by itself (recover.automatic).";
        gauge(to, "automatic_recovery", help, is_on)?;
        let counts = self.snapshot.recoveries.unwrap_or_default();
        let results = [
            ("completed", counts.completed),
            ("failed", counts.failed),
            ("declined", counts.declined),
        ];
        let help = "Attempts to recover a lost slot automatically, by result.";
        counters(to, ("recoveries", "result"), help, results)?;
        let help =
            "Events that completed automatic recoveries have published from the outbox tables.";
        counter(to, "events_recovered", help, counts.published)
    }

    fn slot(&self, to: &mut DescriptorEncoder<'_>) -> Encoded {
        let unknown = SlotMetrics::default();
        let slot = self.slot.as_ref().unwrap_or(&unknown);
        // A missing value is NaN if there is no sample, and otherwise means that there is no limit.
        let limit = |n: Option<f64>| {
            n.unwrap_or(if self.slot.is_some() {
                f64::INFINITY
            } else {
                f64::NAN
            })
        };
        for (name, help, value) in [
            (
                "slot_unconfirmed_bytes",
                "Bytes of WAL after the slot's confirmed_flush_lsn.",
                known(slot.unconfirmed_bytes),
            ),
            (
                "slot_retained_bytes",
                "Bytes of WAL that PostgreSQL retains for the slot.",
                known(slot.retained_bytes),
            ),
            (
                "slot_lag_seconds",
                "Age of the oldest WAL whose events Kafka has not acknowledged yet.",
                slot.lag_seconds.unwrap_or(f64::NAN),
            ),
            (
                "slot_safe_wal_bytes",
                "safe_wal_size of the slot; NaN where the server has no limit.",
                known(self.safe_wal_bytes),
            ),
            (
                "slot_headroom_bytes",
                "Bytes of WAL that can be written before the slot is invalidated or exceeds observe.wal_budget_bytes.",
                limit(slot.headroom_bytes.map(|n| n as f64)),
            ),
            (
                "slot_seconds_until_lost",
                "Time until the slot's WAL headroom is used up, at the growth rate of the last two minutes.",
                limit(self.seconds_until_lost),
            ),
            (
                "slot_seconds_until_idle_timeout",
                "Time until idle_replication_slot_timeout invalidates the inactive slot.",
                limit(slot.seconds_until_idle_timeout),
            ),
            (
                "slot_active",
                "1 if a walsender is using the slot.",
                f64::from(u8::from(slot.active)),
            ),
            (
                "slot_sampled_timestamp_seconds",
                "Unix time at which the slot metrics were last sampled; 0 if never.",
                self.sampled_at,
            ),
        ] {
            gauge(to, name, help, value)?;
        }
        let wal_status = slot.wal_status.as_deref();
        states(
            to,
            ("slot_wal_status", "wal_status"),
            "1 for the slot's current wal_status, or for missing if the slot does not exist.",
            WAL_STATUS,
            wal_status,
        )?;
        counter(
            to,
            "slot_sample_failures",
            "Failed attempts to query the replication slot.",
            self.failures,
        )
    }

    fn stream(&self, to: &mut DescriptorEncoder<'_>) -> Encoded {
        let flow = &self.snapshot.progress;
        let counts = self.snapshot.counts();
        let place = |lsn| u64::from(lsn) as f64;
        let positions = [
            ("received", place(flow.received)),
            ("published", place(flow.published)),
            ("acknowledged", place(flow.acknowledged)),
            ("confirmed", place(flow.confirmed)),
        ];
        gauges(
            to,
            ("position_lsn", "position"),
            "LSN that each stage of the pipeline has reached, as a byte offset.",
            positions,
        )?;
        let events = flow.in_flight_events as f64;
        let bytes = flow.in_flight_bytes as f64;
        gauge(
            to,
            "in_flight_events",
            "Events sent to the producer that Kafka has not acknowledged yet.",
            events,
        )?;
        gauge(
            to,
            "in_flight_bytes",
            "Total size of the keys, values and headers of the unacknowledged events.",
            bytes,
        )?;
        gauge(
            to,
            "oldest_unacknowledged_seconds",
            "Time since the oldest unacknowledged event was committed.",
            self.snapshot.oldest_seconds(),
        )?;
        counter(
            to,
            "events_published",
            "Events sent to the producer, including duplicates.",
            counts.published,
        )?;
        counter(
            to,
            "events_acknowledged",
            "Events that Kafka has acknowledged with acks=all.",
            counts.acknowledged,
        )?;
        counter(
            to,
            "events_repeated",
            "Events published again after a reconnect.",
            counts.duplicates,
        )?;
        let ignored = counts.ignored;
        let ignored = [
            ("update", ignored.updates),
            ("delete", ignored.deletes),
            ("truncate", ignored.truncates),
            ("other_table", ignored.other_tables),
            ("logical_message", ignored.logical_messages),
            ("non_transactional_message", counts.non_transactional),
            ("skipped", ignored.skipped),
            ("pollers", ignored.pollers),
        ];
        counters(
            to,
            ("ignored", "kind"),
            "Changes received from the slot that produced no Kafka record, by kind.",
            ignored,
        )?;
        let parked = flow.parked_events as f64;
        gauge(
            to,
            "parked_events",
            "Events held back in PostgreSQL until an operator retries them.",
            parked,
        )?;
        let quarantined = [
            ("parked", counts.quarantined.parked),
            ("dead_letter", counts.quarantined.dead_letters),
        ];
        counters(
            to,
            ("set_aside", "way"),
            "Events that were parked or dead-lettered instead of being published to their topic.",
            quarantined,
        )?;
        let help = "Events in outbox_tailer.not_streamed, which this slot has not published.";
        gauge(
            to,
            "not_streamed_events",
            help,
            known(self.not_streamed_events),
        )?;
        let unexpanded =
            UnexpandedReason::ALL.map(|reason| (reason.name(), counts.unexpanded.get(reason)));
        let help = "Payloads that could not be expanded and were published as a string.";
        counters(to, ("unexpanded_payloads", "reason"), help, unexpanded)?;
        let hazards = Hazard::ALL.map(|kind| (kind.name(), self.snapshot.hazards.count(kind)));
        let help = "Events that a likely configuration error can keep from the consumers.";
        counters(to, ("hazards", "kind"), help, hazards)?;
        let latency = counts.latency;
        let buckets: Vec<(f64, u64)> = BOUNDS_S.into_iter().zip(latency.buckets).collect();
        let mut metric = to.encode_descriptor(
            "commit_to_acknowledgement_seconds",
            "Time from an event's commit in PostgreSQL to its acknowledgement by Kafka.",
            None,
            MetricType::Histogram,
        )?;
        let sum = latency.sum_micros as f64 / 1e6;
        metric.encode_histogram::<NoLabelSet>(sum, latency.count(), &buckets, None)
    }

    fn entries(&self, to: &mut DescriptorEncoder<'_>) -> Encoded {
        gauge(
            to,
            "unstreamed_tables",
            "Tables that match a pattern in [[outbox]] and that init has not added yet.",
            known(self.unstreamed_tables),
        )?;
        let mut by_entry = |name: &str, what: &str, count: fn(&EntryCounts) -> u64| {
            let entries = self.snapshot.entries.iter();
            let values = entries.map(|(name, counts)| (name.as_str(), count(counts)));
            let help = format!("{what}, by [[outbox]] entry.");
            counters(to, (name, "outbox"), &help, values)
        };
        by_entry(
            "entry_events_published",
            "Events sent to the producer, including duplicates",
            |counts| counts.published,
        )?;
        by_entry(
            "entry_events_acknowledged",
            "Events that Kafka has acknowledged",
            |counts| counts.acknowledged,
        )?;
        by_entry(
            "entry_events_repeated",
            "Events published again after a reconnect",
            |counts| counts.duplicates,
        )?;
        by_entry("entry_events_parked", "Events that were parked", |counts| {
            counts.parked
        })?;
        by_entry(
            "entry_events_dead_lettered",
            "Events that were replaced by a dead letter",
            |counts| counts.dead_letters,
        )
    }

    fn large_transactions(&self, to: &mut DescriptorEncoder<'_>) -> Encoded {
        let snapshot = &self.snapshot;
        for (name, help, value) in [
            (
                "slot_spilled_bytes",
                "Decoded changes of any table that PostgreSQL has written to its disk for the slot (spill_bytes).",
                known(self.decoding.spilled_bytes),
            ),
            (
                "slot_streamed_bytes",
                "Decoded changes of any table that PostgreSQL has processed before their commit (stream_bytes).",
                known(self.decoding.streamed_bytes),
            ),
            (
                "streaming_buffer_bytes",
                "Memory that the outbox rows of open streamed transactions take.",
                snapshot.progress.held_bytes as f64,
            ),
            (
                "streaming_fallback",
                "1 while the worker temporarily reads the slot without streamed transactions.",
                f64::from(u8::from(snapshot.progress.is_in_fallback)),
            ),
        ] {
            gauge(to, name, help, value)?;
        }
        let count = |reason| snapshot.fallbacks.get(&reason).copied().unwrap_or(0);
        counters(
            to,
            ("streaming_fallbacks", "reason"),
            "Times that the worker has switched to reading the slot without streamed transactions, by reason.",
            FallbackReason::ALL.map(|reason| (reason.name(), count(reason))),
        )
    }

    fn verification(&self, to: &mut DescriptorEncoder<'_>) -> Encoded {
        let status = self.verification.as_ref().map(|(status, _)| status);
        let unverified = ["missing", "different", "out_of_order", "cannot_tell"].map(|verdict| {
            let count =
                status.map(|status| status.unverified_events.get(verdict).copied().unwrap_or(0));
            (verdict, known(count))
        });
        let help = "Events that continuous verification could not verify in Kafka, by verdict.";
        gauges(to, ("unverified_events", "verdict"), help, unverified)?;
        for (name, help, value) in [
            (
                "verified_timestamp_seconds",
                "Unix time before which all committed events have been compared with Kafka; 0 before the first pass.",
                status.map_or(f64::NAN, |status| status.verified_until.unwrap_or(0.0)),
            ),
            (
                "verification_compared_events",
                "Events that the verification passes of all workers have compared with Kafka.",
                known(status.map(|status| status.compared_events)),
            ),
            (
                "verification_interval_seconds",
                "The configured pause between two verification passes.",
                known(
                    self.verification
                        .as_ref()
                        .map(|(_, interval)| interval.as_secs()),
                ),
            ),
        ] {
            gauge(to, name, help, value)?;
        }
        Ok(())
    }

    fn kafka(&self, to: &mut DescriptorEncoder<'_>) -> Encoded {
        let topics = &self.snapshot.topics;
        let kafka = self.snapshot.kafka;
        let there = topics
            .iter()
            .map(|(topic, p)| (topic.as_str(), f64::from(p.current)));
        gauges(
            to,
            ("topic_partitions", "topic"),
            "Current number of partitions of the topic.",
            there,
        )?;
        let placed = topics
            .iter()
            .map(|(topic, p)| (topic.as_str(), f64::from(p.used)));
        gauges(
            to,
            ("topic_placed_partitions", "topic"),
            "Number of the topic's partitions that the partitioner uses.",
            placed,
        )?;
        let lost = self.snapshot.lost_topics as f64;
        gauge(
            to,
            "lost_topics",
            "Topics that have lost acknowledged events; counted until an operator accepts the loss.",
            lost,
        )?;
        let queue = kafka.queue_messages as f64;
        gauge(
            to,
            "kafka_queue_messages",
            "Messages in librdkafka's queues.",
            queue,
        )?;
        counter(
            to,
            "kafka_request_errors",
            "Kafka requests that failed or timed out.",
            kafka.request_errors,
        )?;
        counter(
            to,
            "kafka_retries",
            "Kafka requests that were retried.",
            kafka.retries,
        )?;
        let round_trip = kafka.round_trip_micros as f64 / 1e6;
        gauge(
            to,
            "kafka_round_trip_seconds",
            "Mean round-trip time to the slowest broker.",
            round_trip,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::observe::SharedStatus;

    #[test]
    fn every_metric_is_present_and_not_negative_before_the_first_sample() {
        let text = text(
            SharedStatus::new().snapshot(),
            &SamplerState::default(),
            None,
        );
        for line in [
            "slot_lag_seconds NaN",
            "slot_sampled_timestamp_seconds 0.0",
            "events_published_total 0",
        ] {
            assert!(
                text.contains(&format!("\noutbox_tailer_{line}\n")),
                "{line}: {text}"
            );
        }
        assert!(
            text.contains("outbox_tailer_state{state=\"starting\"} 1"),
            "{text}"
        );
        assert!(!text.contains(" -"), "{text}");
    }
}
