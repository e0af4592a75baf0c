//! Encodes the metrics in Prometheus's text format. Every metric is present in every scrape: an
//! unknown value is NaN, an unlimited one is +Inf, and a lost slot is reported through its
//! `wal_status`.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use strum::VariantArray;

use super::latency::{BOUNDS_S, LatencyHistogram};
use super::sampler::SamplerState;
use super::status::{EntryCounts, PartitionCounts, Status, WorkerState, unix_seconds};
use crate::core::convert::unexpanded::UnexpandedReason;
use crate::core::fallback::FallbackReason;
use crate::core::hazards::Hazard;
use crate::error::Refusal;
use crate::state::rows::pruning::KeepReason;
use crate::version;
use Value::{Counter, Gauge};

/// Returns the response body for `/metrics`.
pub(super) fn text(status: &Status, sampled: &SamplerState) -> String {
    let mut registry = Registry::with_prefix("outbox_tailer");
    registry.register_collector(Box::new(table(status, sampled)));
    let mut text = String::new();
    let _ = prometheus_text::encode(&mut text, &registry); // writing to a string cannot fail
    text
}

/// The name, value and help text of each metric.
#[derive(Debug)]
struct Table(Vec<(&'static str, Value, &'static str)>);

#[rustfmt::skip]
fn table(status: &Status, sampled: &SamplerState) -> Table {
    let Status { progress, counts, recoveries, kafka, .. } = status;
    let (window, ignored) = (progress.window, counts.ignored);
    let sample = sampled.sample.as_ref();
    let slot = sampled.slot_metrics(status).unwrap_or_default();
    let decoding = sample.map(|sample| sample.decoding).unwrap_or_default();
    let safe_wal_bytes = sample.and_then(|sample| Some(sample.slot.as_ref()?.safe_wal_bytes?.max(0).unsigned_abs()));
    let verified = sampled.verification.as_ref();
    let pruning = sampled.pruning.as_ref();
    let spans = status.spans.lock().counts;
    // A missing value is NaN if there is no sample, and otherwise means that there is no limit.
    let limit = |value: Option<f64>| Gauge(value.unwrap_or(sample.map_or(f64::NAN, |_| f64::INFINITY)));
    let by_entry = |count: fn(&EntryCounts) -> u64| counters("outbox", status.entries.iter().map(|entry| (&*entry.name, count(entry))));
    let by_topic = |count: fn(&PartitionCounts) -> i32| gauges("topic", status.topics.iter().map(|(name, topic)| (&**name, Gauge(count(topic).into()))));
    Table(vec![
        ("build_info", gauges("version", [(env!("CARGO_PKG_VERSION"), Gauge(1.0))]),
            "Always 1; the label is the version of outbox-tailer."),
        ("build_commit_info", gauges("commit", [(version::COMMIT.unwrap_or("unknown"), Gauge(1.0))]),
            "Always 1; the label is the git commit of this build, or unknown."),
        ("sender_info", gauges("sender", status.sender.map(|it| (it.kind.into(), Gauge(1.0)))),
            "Always 1; the label is the stream's sender."),
        ("sender_reason_info", gauges("reason", status.sender.map(|it| (it.reason.into(), Gauge(1.0)))),
            "Always 1; the label says why the stream has that sender."),
        ("ready", flag(status.state.is_ready()),
            "1 if the worker is publishing events (streaming or catching up)."),
        ("state", gauges("state", WorkerState::VARIANTS.iter().map(|&state| (state.into(), flag(state == status.state)))),
            "1 for the worker's current state, 0 for the others."),
        ("refusal", gauges("refusal", Refusal::ALL.map(|refusal| (refusal.name(), flag(Some(refusal) == status.refusal)))),
            "1 for the reason why the worker has halted until an operator intervenes."),
        ("refusals", counters("refusal", Refusal::ALL.map(Refusal::name).map(|name| (name, *status.refusals.get(name).unwrap_or(&0)))),
            "Times that the worker has halted, by reason."),
        ("reconnects", Counter(status.sessions.saturating_sub(1)),
            "Streaming sessions started after the first one."),

        ("automatic_recovery", flag(status.recovers_automatically),
            "1 if the worker recovers a lost slot by itself (recover.automatic)."),
        ("recoveries", counters("result", [("completed", recoveries.completed), ("failed", recoveries.failed), ("declined", recoveries.declined)]),
            "Attempts to recover a lost slot automatically, by result."),
        ("events_recovered", Counter(recoveries.published),
            "Events that completed automatic recoveries have published from the outbox tables."),
        ("lost_commit_incidents", Counter(status.lost_commits.count),
            "Failovers or restores after which the database might lack commits that are in Kafka."),

        ("slot_unconfirmed_bytes", known(slot.unconfirmed_bytes),
            "Bytes of WAL after the slot's confirmed_flush_lsn."),
        ("slot_retained_bytes", known(slot.retained_bytes),
            "Bytes of WAL that PostgreSQL retains for the slot."),
        ("slot_lag_seconds", Gauge(slot.lag_seconds.unwrap_or(f64::NAN)),
            "Age of the oldest WAL whose events Kafka has not acknowledged yet."),
        ("slot_safe_wal_bytes", known(safe_wal_bytes),
            "safe_wal_size of the slot; NaN where the server has no limit."),
        ("slot_headroom_bytes", limit(slot.headroom_bytes.map(|bytes| bytes as f64)),
            "Bytes of WAL that can be written before the slot is invalidated or exceeds observe.wal_budget_bytes."),
        // Unlike the status page's estimate, this one does not wait for a steady trend: gaps would reset the alert's `for` timer.
        ("slot_seconds_until_lost", limit(sampled.seconds_until_lost()),
            "Time until the slot's WAL headroom is used up, at the growth rate of the last two minutes."),
        ("slot_seconds_until_idle_timeout", limit(slot.seconds_until_idle_timeout),
            "Time until idle_replication_slot_timeout invalidates the inactive slot."),
        ("slot_active", flag(slot.active),
            "1 if a walsender is using the slot."),
        ("slot_sampled_timestamp_seconds", Gauge(sample.map_or(0.0, |sample| unix_seconds(sample.at))),
            "Unix time at which the slot metrics were last sampled; 0 if never."),
        ("slot_wal_status", gauges("wal_status", ["reserved", "extended", "unreserved", "lost", "missing"].map(|name| (name, flag(slot.wal_status.as_deref() == Some(name))))),
            "1 for the slot's current wal_status, or for missing if the slot does not exist."),
        ("slot_sample_failures", Counter(sampled.failures),
            "Failed attempts to query the replication slot."),

        ("position_lsn", gauges("position", [
            ("received", progress.received), ("published", progress.published),
            ("acknowledged", progress.acknowledged), ("confirmed", progress.confirmed),
        ].map(|(stage, lsn)| (stage, Gauge(lsn as f64)))),
            "LSN that each stage of the pipeline has reached, as a byte offset."),
        ("in_flight_events", Gauge(window.events as f64),
            "Events sent to the producer that Kafka has not acknowledged yet."),
        ("in_flight_bytes", Gauge(window.bytes as f64),
            "Total size of the keys, values and headers of the unacknowledged events."),
        ("oldest_unacknowledged_seconds", Gauge(status.oldest_age().as_secs_f64()),
            "Time since the oldest unacknowledged event was committed."),
        ("events_published", Counter(counts.published),
            "Events sent to the producer, including duplicates."),
        ("events_acknowledged", Counter(counts.acknowledged),
            "Events that Kafka has acknowledged with acks=all."),
        ("events_repeated", Counter(counts.duplicates),
            "Events published again after a reconnect."),
        ("ignored", counters("kind", [
            ("update", ignored.updates), ("delete", ignored.deletes), ("truncate", ignored.truncates),
            ("other_table", ignored.other_tables), ("logical_message", ignored.logical_messages),
            ("non_transactional_message", counts.non_transactional), ("skipped", ignored.skipped), ("pollers", ignored.pollers),
        ]),
            "Changes received from the slot that produced no Kafka record, by kind."),
        ("parked_events", Gauge(progress.parked_events as f64),
            "Events held back in PostgreSQL until an operator retries them."),
        ("set_aside", counters("way", [("parked", counts.quarantined.parked), ("dead_letter", counts.quarantined.dead_letters)]),
            "Events that were parked or dead-lettered instead of being published to their topic."),
        ("not_streamed_events", known(sampled.not_streamed_events),
            "Events in outbox_tailer.not_streamed, which this slot has not published."),
        ("unexpanded_payloads", counters("reason", UnexpandedReason::ALL.map(|reason| (reason.name(), counts.unexpanded.get(reason)))),
            "Payloads that could not be expanded and were published as a string."),
        ("hazards", counters("kind", Hazard::ALL.map(|kind| (kind.name(), status.hazards.count(kind)))),
            "Events that a likely configuration error can keep from the consumers."),
        ("tables_without_replica_identity", known(sampled.failing_tables),
            "Published tables on which the application's UPDATE statements fail, up to 20."),
        ("commit_to_acknowledgement_seconds", Value::Histogram(Box::new(counts.latency)),
            "Time from an event's commit in PostgreSQL to its acknowledgement by Kafka."),

        ("unstreamed_tables", known(sampled.unstreamed_tables),
            "Tables that match a pattern in [[outbox]] and that init has not added yet."),
        ("entry_events_published", by_entry(|entry| entry.published),
            "Events sent to the producer, including duplicates, by [[outbox]] entry."),
        ("entry_events_acknowledged", by_entry(|entry| entry.acknowledged),
            "Events that Kafka has acknowledged, by [[outbox]] entry."),
        ("entry_events_repeated", by_entry(|entry| entry.duplicates),
            "Events published again after a reconnect, by [[outbox]] entry."),
        ("entry_events_parked", by_entry(|entry| entry.parked),
            "Events that were parked, by [[outbox]] entry."),
        ("entry_events_dead_lettered", by_entry(|entry| entry.dead_letters),
            "Events that were replaced by a dead letter, by [[outbox]] entry."),

        ("slot_spilled_bytes", known(decoding.spilled_bytes),
            "Decoded changes of any table that PostgreSQL has written to its disk for the slot (spill_bytes)."),
        ("slot_streamed_bytes", known(decoding.streamed_bytes),
            "Decoded changes of any table that PostgreSQL has processed before their commit (stream_bytes)."),
        ("streaming_buffer_bytes", Gauge(window.held_bytes as f64),
            "Memory that the outbox rows of open streamed transactions take."),
        ("streaming_fallback", flag(progress.is_in_fallback),
            "1 while the worker temporarily reads the slot without streamed transactions."),
        ("streaming_fallbacks", counters("reason", FallbackReason::ALL.map(|reason| (reason.name(), *status.fallbacks.get(&reason).unwrap_or(&0)))),
            "Times that the worker has switched to reading the slot without streamed transactions, by reason."),

        ("unverified_events", gauges("verdict", ["missing", "different", "out_of_order", "cannot_tell"].map(|verdict| {
            (verdict, known(verified.map(|verified| *verified.unverified_events.get(verdict).unwrap_or(&0))))
        })),
            "Events that continuous verification could not verify in Kafka, by verdict."),
        ("verified_timestamp_seconds", Gauge(verified.map_or(f64::NAN, |verified| verified.verified_until.unwrap_or(0.0))),
            "Unix time before which all committed events have been compared with Kafka; 0 before the first pass."),
        ("verification_compared_events", known(verified.map(|verified| verified.compared_events)),
            "Events that the verification passes of all workers have compared with Kafka."),
        ("verification_interval_seconds", known(status.pass_interval.map(|pause| pause.as_secs())),
            "Pause between two verification passes: the written or chosen interval, or more while scans are slow."),
        ("prune_kept_rows", gauges("reason", KeepReason::VARIANTS.iter().map(|reason| {
            (reason.name(), known(pruning.map(|pruning| *pruning.kept.get(reason.name()).unwrap_or(&0))))
        })),
            "Rows older than prune.retention that the last attempt to prune has kept, by reason."),
        ("prune_failing", known(pruning.map(|pruning| pruning.failure.is_some().into())),
            "1 if the last attempt to prune has failed for a table or partition, or rows wait for passes that fail."),

        ("schema_wait_seconds", Gauge(window.schema_wait.as_secs_f64()),
            "Time for which the next event has been waiting for its Avro schema."),
        ("ambiguous_objects", Counter(counts.ambiguous_objects),
            "Published objects that fit several branches of an Avro union."),
        ("schema_registry_errors", Counter(status.registry_errors),
            "Attempts to fetch a schema from the registry that have failed."),

        ("topic_partitions", by_topic(|topic| topic.current),
            "Current number of partitions of the topic."),
        ("topic_placed_partitions", by_topic(|topic| topic.used),
            "Number of the topic's partitions that the partitioner uses."),
        ("lost_topics", Gauge(status.lost_topics.len() as f64),
            "Topics that have lost acknowledged events; counted until an operator accepts the loss."),
        ("kafka_queue_messages", Gauge(kafka.queue_messages as f64),
            "Messages in librdkafka's queues."),
        ("kafka_request_errors", Counter(kafka.request_errors),
            "Kafka requests that failed or timed out."),
        ("kafka_retries", Counter(kafka.retries),
            "Kafka requests that were retried."),
        ("kafka_round_trip_seconds", Gauge(kafka.round_trip_micros as f64 / 1e6),
            "Mean round-trip time to the slowest broker."),

        ("spans_exported", Counter(spans.exported),
            "Trace spans that the collector has received."),
        ("spans_dropped", Counter(spans.dropped),
            "Trace spans that were discarded because the queue was full or the export failed."),
    ])
}

#[derive(Debug)]
enum Value {
    Gauge(f64),
    Counter(u64),
    Histogram(Box<LatencyHistogram>),
    /// The name of a label, and a metric of this type for each of its values.
    Family(MetricType, &'static str, Vec<(String, Value)>),
}

fn flag(is_set: bool) -> Value {
    Gauge(is_set.into())
}

fn known(count: Option<u64>) -> Value {
    Gauge(count.map_or(f64::NAN, |count| count as f64))
}

fn gauges<'a>(label: &'static str, values: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    let values = values.into_iter().map(|(of, value)| (of.into(), value));
    Value::Family(MetricType::Gauge, label, values.collect())
}

fn counters<'a>(label: &'static str, counts: impl IntoIterator<Item = (&'a str, u64)>) -> Value {
    let values = counts
        .into_iter()
        .map(|(of, count)| (of.into(), Counter(count)));
    Value::Family(MetricType::Counter, label, values.collect())
}

impl Collector for Table {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, value, help)| {
            let kind = match value {
                Gauge(_) => MetricType::Gauge,
                Counter(_) => MetricType::Counter,
                Value::Histogram(_) => MetricType::Histogram,
                Value::Family(kind, ..) => *kind,
            };
            value.encode(to.encode_descriptor(name, help, None, kind)?)
        })
    }
}

impl Value {
    fn encode(&self, mut to: MetricEncoder<'_>) -> fmt::Result {
        match self {
            Gauge(value) => to.encode_gauge(value),
            Counter(count) => to.encode_counter::<NoLabelSet, _, f64>(count, None),
            Value::Histogram(latency) => {
                let buckets = Vec::from_iter(BOUNDS_S.into_iter().zip(latency.buckets));
                to.encode_histogram::<NoLabelSet>(
                    latency.sum_micros as f64 / 1e6,
                    latency.count(),
                    &buckets,
                    None,
                )
            }
            Value::Family(_, label, values) => (values.iter()).try_for_each(|(of, value)| {
                value.encode(to.encode_family(&[(*label, of.as_str())])?)
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_is_present_and_not_negative_before_the_first_sample() {
        let text = text(&Status::default(), &SamplerState::default());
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
