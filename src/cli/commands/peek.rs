//! The `peek` command, which prints the next records as they would be published, without consuming
//! them.
//!
//! It streams a temporary copy of the replication slot through the same decoder and relay as the
//! worker. PostgreSQL drops the copy when the connection ends. The real slot and the position row
//! do not change, so a running worker is unaffected.
//!
//! A topic whose name comes from a column is added without its size limit, so `peek` can show a
//! record that the worker would find too large.

use std::{fmt, time::Duration};

use bytes::Bytes;
use postgres_protocol::escape::escape_literal;
use serde::{Serialize, Serializer};
use tokio::time::timeout;

use crate::cli::args::PeekArgs;
use crate::config::Config;
use crate::core::driver::{self, IgnoreReason, Outcome};
use crate::core::record::{Record, Unpublishable};
use crate::core::routing::{Router, RouterOptions};
use crate::core::schemas::{InputKind, encode_column_key};
use crate::core::start_check::consistent_point::ConsistencyCheck;
use crate::core::updates::{Released, UpdateError, WaitingRows};
use crate::core::{Lsn, Relay, RelayError, Sources, UnpublishableEvent};
use crate::core::{
    avro::schema_id, pgoutput::texts, plural::counted, quarantine::QuarantinedEvent, quote,
};
use crate::error::{Error, Refusal, Result, from_relay_error, poison_error};
use crate::kafka::{self, ClusterMetadata, TopicDescription};
use crate::outbox::records::unlimited_topic;
use crate::outbox::schemas::{FetchError, SchemaFetcher};
use crate::output::{Report, print, visible};
use crate::postgres::Query;
use crate::postgres::catalog::tables::{add_unstored, tables};
use crate::postgres::replication::{Protocol, ReplicationStream, StreamMessage};
use crate::postgres::{catalog::slot::read_slot, encoding::Utf8Converter};
use crate::state::context::Context;
use crate::state::rows::ownership::Ownership;
use crate::state::slot::consistent_point::{self, print_warning};
use crate::state::slot::diagnosis::{self, StartProblem};
use crate::state::slot::position::{self, PositionRow};
use crate::state::slot::renames;
use crate::state::slot::snapshot::StateSnapshot;
use crate::state::slot::updates;
use crate::state::undelivered::{quarantine, skips};

/// After this long without a message, `peek` requests a keepalive from the server.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(1);
/// The minimum read timeout. While it decodes a large transaction, the server replies only after
/// half of `wal_sender_timeout`.
const SILENCE_MIN: Duration = Duration::from_secs(60);

/// Prints the records after the persisted position, up to `--limit` or the current end of WAL.
///
/// Fails with a refusal if the slot is lost or the next event is unpublishable, and with a
/// transient error if a server is unreachable or no replication slot is free.
pub(crate) async fn peek(config: &Config, args: &PeekArgs) -> Result<()> {
    let (ctx, kafka) = tokio::join!(
        Context::open(config, &[], false, 0),
        kafka::preflight(&config.kafka, config.topics())
    );
    let ctx = &ctx?;
    let name = ctx.slot_name();
    let snapshot = StateSnapshot::of(ctx.client(), config, None).await?;
    let is_usable = |slot| diagnosis::unusable(name, slot, &snapshot.server.database).is_none();
    let is_readable = snapshot.row.is_some() && snapshot.slot.as_ref().is_some_and(is_usable);
    // This is the error that keeps the worker from publishing.
    let obstacle = match snapshot.problems().into_iter().next() {
        Some(problem) if !is_readable => return Err(problem.error()),
        // The unpublishable event is the next one in the stream, so decoding it reports the problem.
        Some(StartProblem::Recorded(record)) if record.is(Refusal::Poison) => None,
        problem => problem.map(StartProblem::error),
    };
    let row = snapshot
        .row
        .ok_or_else(|| Error::transient(format!("replication slot {name} has no position row")))?;
    let shown = show_records(ctx, args, &row, kafka).await;
    if let Some(obstacle) = obstacle {
        // Decoding can fail as the worker did. The worker's error may have a further hint.
        if let Err(e) = &shown
            && e.kind == obstacle.kind
            && obstacle.line().starts_with(&e.line())
        {
            return Err(obstacle);
        }
        note(format!("the worker cannot publish: {}", obstacle.line()));
    }
    shown
}

async fn show_records(
    ctx: &Context<'_>,
    args: &PeekArgs,
    row: &PositionRow,
    kafka: Result<ClusterMetadata>,
) -> Result<()> {
    let (config, client, slot) = (ctx.config, ctx.client(), ctx.slot_name());
    let has_kafka = kafka.is_ok();
    let (what, sql) = (
        "read the current WAL position",
        "SELECT pg_current_wal_insert_lsn()",
    );
    let catalogs_checked_at = client.one(what, sql, &[]).await?;
    let mut sources = bind(ctx, row, kafka).await?;
    add_unstored(&mut sources, config);
    if let Some(ownership) = Ownership::read(client, slot).await? {
        ownership.apply(&mut sources.tables);
    }
    let encoding = Utf8Converter::of(&config.postgres).await?;
    let options = RouterOptions {
        skips: skips::read(client, slot).await?,
        check_text: encoding.is_some(),
        apply_on_poison: true,
        former_names: renames::former_names(client, slot).await?,
        catalogs_checked_at,
    };
    let mut relay = Relay::with_options(sources, options);
    relay.set_quarantine(quarantine::read(client, slot, config.worker.quarantine_limit).await?);
    let oids = row.descriptor.table_oids();
    let rows = updates::waiting_rows(client, config, &row.descriptor, oids).await?;
    let (mut stream, end) = stream_slot_copy(ctx, encoding.is_some()).await?;
    let schemas = SchemaFetcher::new(config);
    let mut preview = Preview {
        config,
        args,
        rows,
        relay,
        encoding,
        has_kafka,
        schemas,
        shown: 0,
    };
    let read = preview.read(&mut stream, end).await;
    stream.finish().await;
    let of_key = args
        .key
        .as_ref()
        .map(|key| format!(" with key {}", visible(key)))
        .unwrap_or_default();
    let rest = format!("records{of_key} up to the current end of WAL ({end})");
    let shown = counted(preview.shown, "record");
    let last = match (preview.shown, read?) {
        _ if args.json => return Ok(()),
        (0, true) => return Ok(()), // stdout is closed
        (0, _) => format!("no pending {rest}\n"),
        (_, true) => shown + " shown; there may be more, raise --limit to see them\n",
        _ => format!("{shown} shown; no more {rest}\n"),
    };
    print(&last).map(drop)
}

/// Prints a note to standard error, so that it stays out of redirected records.
fn note(text: impl fmt::Display) {
    crate::output::note(&format!("note: {text}"));
}

/// Resolves the outbox tables and their topics as the worker does. If Kafka is unreachable, uses
/// the recorded partition counts and does not check record sizes.
async fn bind(
    ctx: &Context<'_>,
    row: &PositionRow,
    kafka: Result<ClusterMetadata>,
) -> Result<Sources> {
    let config = ctx.config;
    let now = ctx.describe().await?;
    if config
        .tables
        .iter()
        .any(|table| row.descriptor.table(&table.name()).is_none())
        && let Some(problem) = diagnosis::publication(config, row, &now).into_iter().next()
    {
        return Err(problem.error());
    }
    let mut fixed = config.outboxes().filter_map(|table| table.topic.fixed());
    let are_recorded = fixed.all(|topic| row.partitions.contains_key(topic));
    let (placement, mut kafka) =
        match kafka.and_then(|kafka| Ok((row.placement(config, &kafka)?, kafka))) {
            Err(e) if are_recorded => {
                note(format!(
                    "using the recorded partition counts and not checking record sizes: {}",
                    e.line()
                ));
                (row.partitions.clone(), ClusterMetadata::default())
            }
            placed => placed?,
        };
    // This includes the topics that column values have selected so far.
    for (topic, &partitions) in &row.partitions {
        kafka
            .topics
            .entry(topic.clone())
            .or_insert(TopicDescription {
                partitions,
                ..TopicDescription::default()
            });
    }
    let limit_bytes = kafka::max_message_bytes(config, &kafka.topics)?;
    tables(
        ctx.client(),
        config,
        &row.descriptor,
        &kafka,
        &placement,
        limit_bytes,
    )
    .await
}

/// Starts streaming a temporary copy of the slot from the persisted position. Also returns the
/// current end of WAL.
async fn stream_slot_copy(ctx: &Context<'_>, as_stored: bool) -> Result<(ReplicationStream, Lsn)> {
    let (config, client, name) = (ctx.config, ctx.client(), ctx.slot_name());
    let mut replication = ctx.replication().await?;
    let copy = format!("outbox_tailer_peek_{:016x}", fastrand::u64(..));
    let command = format!(
        "SELECT pg_copy_logical_replication_slot({}, '{copy}', true)",
        escape_literal(name)
    );
    let what = format!(
        "could not create a temporary copy of replication slot {name} (this needs a free slot under max_replication_slots)"
    );
    replication.query(&what, &command).await?;
    // Read the position after copying the slot, so that it cannot be behind the copy.
    let row = position::read(client, name).await?.ok_or_else(|| {
        Error::transient("the position row was deleted while the slot was being copied")
    })?;
    // A slot that was advanced manually starts after the position.
    let confirmed = read_slot(client, &copy)
        .await?
        .and_then(|slot| slot.confirmed);
    let from = confirmed.unwrap_or(row.confirmed).max(row.confirmed);
    let system = replication.identify_system().await?;
    if as_stored {
        Utf8Converter::disable_conversion(&mut replication).await?;
    }
    let messages = !config.prefixes.is_empty();
    let mut stream = replication
        .start_with(
            Protocol::Committed,
            messages,
            &copy,
            ctx.publication(),
            from,
        )
        .await?;
    let check = ConsistencyCheck::new(from, row.timeline, system.timeline);
    if let Some(gap) =
        consistent_point::verify(&mut stream, client, config, check, print_warning).await?
    {
        consistent_point::release(stream, client, config, &copy).await?;
        return Err(consistent_point::refusal(gap, name, from));
    }
    Ok((stream, system.wal_end))
}

struct Preview<'a> {
    config: &'a Config,
    args: &'a PeekArgs,
    rows: WaitingRows,
    relay: Relay,
    /// Converts text to UTF-8 if the server sends it in the database's own encoding.
    encoding: Option<Utf8Converter>,
    /// Whether the brokers are reachable.
    has_kafka: bool,
    schemas: SchemaFetcher,
    shown: u64,
}

impl Preview<'_> {
    /// Prints the records committed before `end`. Returns `true` if it stopped early at `--limit`.
    async fn read(&mut self, stream: &mut ReplicationStream, end: Lsn) -> Result<bool> {
        // Always report LSN 0, so that the copy does not advance and this connection cannot count
        // as a synchronous standby.
        let nothing = Lsn::from(0);
        let mut silence = Duration::ZERO;
        let failed = |error: UpdateError| from_relay_error(error.into());
        loop {
            while let Some(received) = stream.take()? {
                match received {
                    StreamMessage::Wal { lsn, .. } if lsn > end => return Ok(false),
                    StreamMessage::Wal { lsn, data } => {
                        let waits = self.rows.hold(lsn, &data).map_err(failed)?;
                        if !waits && !self.show(data, None).await? {
                            return Ok(true);
                        }
                        while let Some(released) = self.rows.release().map_err(failed)? {
                            if let Released::Message {
                                bytes, inserted, ..
                            } = released
                                && !self.show(bytes.into(), inserted.as_deref()).await?
                            {
                                return Ok(true);
                            }
                        }
                    }
                    StreamMessage::Keepalive { wal_end, .. } if wal_end >= end => return Ok(false),
                    StreamMessage::Keepalive {
                        reply_requested: true,
                        ..
                    } => stream.status(nothing, nothing, false).await?,
                    StreamMessage::Notice { text, .. } => {
                        note(format!("notice from PostgreSQL: {}", quote::text(&text)))
                    }
                    StreamMessage::Keepalive { .. } => {}
                }
            }
            if let Ok(filled) = timeout(KEEPALIVE_AFTER, stream.fill(false)).await {
                filled?;
                silence = Duration::ZERO;
            } else if silence < self.config.postgres.silence_timeout.max(SILENCE_MIN) {
                silence += KEEPALIVE_AFTER;
                stream.status(nothing, nothing, true).await?;
            } else {
                return Err(Error::transient(format!(
                    "PostgreSQL has not responded for {} s",
                    silence.as_secs()
                )));
            }
        }
    }

    /// Prints the record of a pgoutput message, if it has one. Returns whether more are wanted.
    async fn show(&mut self, mut data: Bytes, inserted: Option<&[u8]>) -> Result<bool> {
        if let Some(encoding) = &self.encoding {
            data = encoding.utf8(data).await?;
        }
        let Some(record) = self.record(&data, inserted).await? else {
            return Ok(true);
        };
        let is_open = print(&record.render(self.args.json)?)?;
        self.shown += u64::from(is_open);
        Ok(is_open && self.shown < self.args.limit)
    }

    /// Returns the current partition count of a topic that has had no event yet, which the worker
    /// would also use.
    async fn partitions(&self, topic: &str) -> i32 {
        if self.has_kafka {
            match kafka::existing_topics(&self.config.kafka, vec![topic.to_owned()]).await {
                Ok(found) if found.topics.contains_key(topic) => {
                    return found.topics[topic].partitions;
                }
                Ok(_) => {}
                Err(e) => note(e.line()),
            }
        }
        note(format!(
            "topic {topic} was not found in Kafka; its records are shown as if it had one partition"
        ));
        1
    }

    /// Processes one pgoutput message, and returns its record if it has one that is to be shown.
    async fn record(
        &mut self,
        data: &[u8],
        inserted: Option<&[u8]>,
    ) -> Result<Option<PeekedRecord>> {
        let Some(mut outcome) = self
            .relay
            .read_updated(data, inserted, Duration::ZERO)
            .map_err(from_relay_error)?
        else {
            return Ok(None);
        };
        let (seq, mut record, encoded) = loop {
            match outcome {
                Outcome::NeedsTopic(name) => {
                    let partitions = self.partitions(&name).await;
                    self.relay.add_topic(unlimited_topic(name, partitions));
                }
                Outcome::NeedsSchema(request) => {
                    let schema = self
                        .schemas
                        .fetch(&request.name)
                        .await
                        .map_err(FetchError::into_error)?;
                    // Every event that is shown was committed before this request.
                    (self.relay.driver.router.schemas).add(request.name, schema, u64::MAX.into());
                }
                Outcome::Publish { seq, record } => {
                    let encoded = (record.key.to_vec(), record.value.map(<[u8]>::to_vec));
                    break (seq, PeekedRecord::new(&record), Some(encoded));
                }
                Outcome::DeadLetter {
                    seq, record, event, ..
                } => {
                    note_quarantine(&event);
                    break (seq, PeekedRecord::new(&record), None);
                }
                Outcome::Unpublishable(poison) => {
                    let topic = self.relay.driver.halted_topic();
                    let raise =
                        kafka::admin::tools::raise_limit(&self.config.kafka, topic, &poison.why);
                    return Err(poison_error(&poison, raise));
                }
                Outcome::Blocked { .. } => unreachable!("no record is in flight"),
                omitted => {
                    match omitted {
                        Outcome::Parked(event) => note_quarantine(&event),
                        Outcome::Ignored(IgnoreReason::Skipped(place)) => {
                            note(format!(
                                "the event at {place} is omitted because an operator has skipped it"
                            ));
                        }
                        Outcome::Ignored(IgnoreReason::NonTransactional { lsn, .. }) => {
                            note(format!(
                                "the message at {lsn} is omitted because it is not transactional"
                            ));
                        }
                        _ => {}
                    }
                    return Ok(None);
                }
            }
            outcome = self.relay.resume(Duration::ZERO);
        };
        let driver = &mut self.relay.driver;
        let event = driver
            .progress()
            .in_flight(seq)
            .expect("the event was just submitted");
        record.commit_lsn = event.place.commit_lsn.to_string();
        let mut is_wanted = self.args.key.is_none();
        if let Some((key, value)) = encoded {
            record.decode_avro(&driver.router, event.table, &key, value.as_deref());
            if let (Some(wanted), Some(_)) = (&self.args.key, record.key_schema_id) {
                is_wanted = is_avro_key(&driver.router, wanted, &key);
            }
        }
        if let (Some(wanted), Some(key)) = (&self.args.key, &record.key) {
            is_wanted |= quote::denotes(wanted, key);
        }
        let unexpanded = driver.unexpanded.take_reports();
        // Acknowledge the record at once, or the in-flight window would grow with every event.
        driver
            .report(driver::Report::Acked(seq))
            .expect("reporting an acknowledgement cannot fail");
        self.relay.persisted(self.relay.published());
        if is_wanted {
            unexpanded.into_iter().for_each(note);
        }
        Ok(is_wanted.then_some(record))
    }
}

/// Returns whether an Avro key is the encoding of a column's text. Decoding does not always restore
/// that text: a record adds braces.
fn is_avro_key(router: &Router, text: &str, key: &[u8]) -> bool {
    router.schemas.schema_of(key, true).is_some_and(|schema| {
        [InputKind::Text, InputKind::Bytes].into_iter().any(|kind| {
            encode_column_key(kind, text.as_bytes(), &schema.avro, schema.id).as_deref()
                == Some(key)
        })
    })
}

fn note_quarantine(event: &QuarantinedEvent) {
    let Some(why) = event.why.clone() else {
        return note(
            "an event will be parked because an earlier event with the same key is parked",
        );
    };
    let poison = RelayError::Poison(Box::new(UnpublishableEvent {
        table: event.table_name.clone(),
        event_id: event.event_id.clone(),
        key: event
            .key
            .as_deref()
            .map(|key| texts::display(key).into_owned()),
        place: event.place,
        why: Unpublishable::Refused(why),
    }));
    note(format!(
        "{poison}; the worker will park it or send it to the dead-letter topic"
    ));
}

/// A Kafka record as text. Invalid UTF-8, which only an SQL_ASCII database can send, is replaced.
#[derive(Default, Serialize)]
struct PeekedRecord {
    topic: String,
    partition: i32,
    /// The record key, or `None` if the event has no key.
    key: Option<String>,
    #[serde(serialize_with = "in_order")]
    headers: Vec<(String, Option<String>)>,
    value: Option<String>,
    /// The record timestamp, or `None` if the producer sets it when sending.
    timestamp_ms: Option<i64>,
    id: String,
    commit_lsn: String,
    /// The ids of the Avro schemas with which the key and the value were decoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_schema_id: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_schema_id: Option<u32>,
}

impl Report for PeekedRecord {}

impl PeekedRecord {
    fn new(record: &Record<'_>) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let headers = Vec::from_iter(
            record
                .headers
                .iter()
                .map(|(name, value)| (name.to_string(), value.map(text))),
        );
        PeekedRecord {
            topic: record.topic.to_owned(),
            partition: record.partition,
            key: record.has_key.then(|| text(record.key)),
            id: headers
                .first()
                .and_then(|(_, id)| id.clone())
                .unwrap_or_default(),
            headers,
            value: record.value.map(text),
            timestamp_ms: record.timestamp_ms,
            ..PeekedRecord::default()
        }
    }

    /// Replaces an Avro key with its text, and an Avro value with JSON.
    fn decode_avro(&mut self, router: &Router, table: u16, key: &[u8], value: Option<&[u8]>) {
        let outbox = router.outbox(table);
        if outbox.key_schema.is_some() && self.key.is_some() {
            self.key = Some(router.shown_key(table, key));
            self.key_schema_id = schema_id(key);
        }
        if let Some(value) = value.filter(|_| outbox.payload_schema.is_some())
            && let Some(schema) = router.schemas.schema_of(value, false)
        {
            let decoded = schema.avro.decode(value);
            self.value = Some(decoded.unwrap_or_else(|why| format!("(not decoded: {why})")));
            self.value_schema_id = Some(schema.id);
        }
    }
}

fn in_order<S: Serializer>(headers: &[(String, Option<String>)], to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(headers.iter().map(|(name, value)| (name, value)))
}

impl fmt::Display for PeekedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown =
            |text: &Option<String>| visible(text.as_deref().unwrap_or("(null)")).into_owned();
        let PeekedRecord {
            topic,
            partition,
            commit_lsn,
            ..
        } = self;
        write!(
            f,
            "{topic}  partition {partition}  key {}  commit {commit_lsn}",
            shown(&self.key)
        )?;
        for (part, id) in [("key", self.key_schema_id), ("value", self.value_schema_id)] {
            id.map_or(Ok(()), |id| write!(f, "  {part} schema {id}"))?;
        }
        writeln!(f)?;
        for (name, value) in &self.headers {
            writeln!(f, "  {}: {}", visible(name), shown(value))?;
        }
        writeln!(f, "  {}\n", shown(&self.value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(key: &str, value: Option<&[u8]>) -> PeekedRecord {
        PeekedRecord::new(&Record {
            topic: "t",
            partition: 3,
            key: key.as_bytes(),
            has_key: true,
            value,
            headers: vec![("id", Some(b"x")), ("eventType", None)],
            timestamp_ms: None,
            batch_bytes: 0,
        })
    }

    #[test]
    fn text_output_shows_every_field_and_escapes_control_characters() {
        let text = message("k\x1b]0;", Some(b"{\"a\": 1}\x07")).to_string();
        assert_eq!(
            text,
            "t  partition 3  key k\\u{1b}]0;  commit \n  id: x\n  eventType: (null)\n  {\"a\": 1}\\u{7}\n\n"
        );
        assert!(message("k", None).to_string().ends_with("  (null)\n\n"));
    }

    #[test]
    fn json_output_keeps_the_header_order() {
        let json = serde_json::to_string(&message("k", Some(b"v"))).unwrap();
        assert!(
            json.contains(r#""headers":{"id":"x","eventType":null},"value":"v""#),
            "{json}"
        );
    }
}
