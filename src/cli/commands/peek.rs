//! The `peek` command, which prints the next records as they would be published, without consuming
//! them.
//!
//! It streams a temporary copy of the replication slot through the same decoder and relay as the
//! worker. PostgreSQL drops the copy when the connection ends. The real slot and the position row
//! do not change, so a running worker is unaffected.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use serde::{Serialize, Serializer};
use tokio::time::timeout;
use tokio_postgres::Client;

use crate::cli::args::PeekArgs;
use crate::config::{Config, KafkaConfig};
use crate::core::avro::schema_id;
use crate::core::driver::{IgnoreReason, Outcome, Report};
use crate::core::pgoutput::texts;
use crate::core::plural::counted;
use crate::core::quarantine::QuarantinedEvent;
use crate::core::quote;
use crate::core::router::{Limits, Record, TopicMetadata, Unpublishable};
use crate::core::routing::{Router, RouterOptions};
use crate::core::schemas::{InputKind, encode_column_key};
use crate::core::start_check::consistent_point::ConsistencyCheck;
use crate::core::{Lsn, Relay, RelayError, Sources, UnpublishableEvent};
use crate::error::{Error, Refusal, Result, from_relay_error};
use crate::kafka::{self, ClusterMetadata, TopicDescription};
use crate::outbox::schemas::{FetchError, SchemaFetcher};
use crate::output::{print, visible};
use crate::postgres;
use crate::postgres::catalog::slot::read_slot;
use crate::postgres::catalog::tables::{add_unstored, tables};
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::replication::{self, Protocol, ReplicationStream, StreamMessage};
use crate::state::consistent_point::{self, ConsistentPointSearch, print_warning};
use crate::state::diagnosis;
use crate::state::ownership::Ownership;
use crate::state::problem::StartProblem;
use crate::state::snapshot::StateSnapshot;
use crate::state::{audit, position, quarantine};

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
    let topics = config.topics();
    let (sql, kafka) = tokio::join!(
        postgres::connect(&config.postgres),
        kafka::preflight(&config.kafka, topics)
    );
    let sql = sql?;
    let (row, obstacle) = read_position(&sql.client, config).await?;
    let shown = show_records(config, args, &sql, &row, kafka).await;
    let Some(obstacle) = obstacle else {
        return shown;
    };
    // Decoding can fail as the worker did. The worker's error may have a further hint.
    if matches!(&shown, Err(e) if e.kind == obstacle.kind && obstacle.line().starts_with(&e.line()))
    {
        return Err(obstacle);
    }
    note(&format!("the worker cannot publish: {}", obstacle.line()));
    shown
}

async fn show_records(
    config: &Config,
    args: &PeekArgs,
    sql: &postgres::SqlSession,
    row: &position::PositionRow,
    kafka: Result<ClusterMetadata>,
) -> Result<()> {
    let brokers = kafka.is_ok().then_some(&config.kafka);
    let mut tables = bind(&sql.client, config, row, kafka).await?;
    add_unstored(&mut tables, config);
    if let Some(ownership) = Ownership::read(&sql.client, &config.postgres.slot).await? {
        ownership.apply(&mut tables.tables);
    }
    let encoding = Utf8Converter::of(&config.postgres).await?;
    let skips = audit::skips(&sql.client, &config.postgres.slot).await?;
    let options = RouterOptions {
        skips,
        check_text: encoding.is_some(),
        apply_on_poison: true,
    };
    let mut relay = Relay::with_options(tables, options, true);
    relay.set_quarantine(
        quarantine::read(
            &sql.client,
            &config.postgres.slot,
            config.worker.quarantine_limit,
        )
        .await?,
    );
    let (mut stream, end) = stream_slot_copy(sql, config, encoding.is_some()).await?;
    let mut preview = Preview {
        relay,
        encoding,
        brokers,
        schemas: SchemaFetcher::new(config),
        args,
        shown: 0,
    };
    let read = preview
        .read(
            &mut stream,
            end,
            config.postgres.silence_timeout.max(SILENCE_MIN),
        )
        .await;
    stream.finish().await;
    let more = read?;
    if !args.json {
        let of_key = args
            .key
            .as_ref()
            .map_or(String::new(), |key| format!(" with key {}", visible(key)));
        let shown = counted(preview.shown, "record");
        let last = match preview.shown {
            0 if more => return Ok(()), // stdout is closed
            0 => format!("no pending records{of_key} up to the current end of WAL ({end})\n"),
            _ if more => format!("{shown} shown; there may be more, raise --limit to see them\n"),
            _ => format!(
                "{shown} shown; no more records{of_key} up to the current end of WAL ({end})\n"
            ),
        };
        print(&last)?;
    }
    Ok(())
}

/// Prints a note to standard error, so that it stays out of redirected records.
fn note(text: &str) {
    crate::output::note(&format!("note: {text}"));
}

/// Returns the position row, and the error that keeps the worker from publishing, if any. Fails if
/// the slot cannot be streamed.
async fn read_position(
    client: &Client,
    config: &Config,
) -> Result<(position::PositionRow, Option<Error>)> {
    let name = &config.postgres.slot;
    let snapshot = StateSnapshot::of(client, config, None).await?;
    let is_usable = |slot| diagnosis::unusable(name, slot, &snapshot.server.database).is_none();
    let is_readable = snapshot.row.is_some() && snapshot.slot.as_ref().is_some_and(is_usable);
    let obstacle = match snapshot.problems().into_iter().next() {
        Some(problem) if !is_readable => return Err(problem.error()),
        // The unpublishable event is the next one in the stream, so decoding it reports the
        // problem.
        Some(StartProblem::Recorded(record)) if record.is(Refusal::Poison) => None,
        problem => problem.map(|problem| problem.error()),
    };
    let row = snapshot
        .row
        .ok_or_else(|| Error::transient(format!("replication slot {name} has no position row")))?;
    Ok((row, obstacle))
}

/// Resolves the outbox tables and their topics as the worker does. If Kafka is unreachable, uses
/// the recorded partition counts and does not check record sizes.
async fn bind(
    client: &Client,
    config: &Config,
    row: &position::PositionRow,
    kafka: Result<ClusterMetadata>,
) -> Result<Sources> {
    let now = position::describe(client, config).await?;
    if config
        .tables
        .iter()
        .any(|table| row.descriptor.table(&table.name()).is_none())
        && let Some(problem) = diagnosis::publication(config, row, &now).into_iter().next()
    {
        return Err(problem.error());
    }
    let placed = kafka.and_then(|kafka| {
        let placement = row.placement(config, &kafka)?;
        Ok((kafka, placement))
    });
    let (kafka, placement) = match placed {
        Ok(placed) => placed,
        Err(e)
            if config.outboxes().any(|table| {
                table
                    .topic
                    .fixed()
                    .is_some_and(|topic| !row.partitions.contains_key(topic))
            }) =>
        {
            return Err(e); // a topic has no recorded partition count
        }
        Err(e) => {
            note(&format!(
                "using the recorded partition counts and not checking record sizes: {}",
                e.line()
            ));
            let facts = |&partitions: &i32| TopicDescription {
                partitions,
                ..TopicDescription::default()
            };
            let topics: BTreeMap<_, _> = row
                .partitions
                .iter()
                .map(|(topic, partitions)| (topic.clone(), facts(partitions)))
                .collect();
            (
                ClusterMetadata {
                    cluster: String::new(),
                    topics,
                },
                row.partitions.clone(),
            )
        }
    };
    let mut kafka = kafka;
    for (topic, &partitions) in &row.partitions {
        // Include the topics that column values have selected so far.
        let facts = TopicDescription {
            partitions,
            ..TopicDescription::default()
        };
        kafka.topics.entry(topic.clone()).or_insert(facts);
    }
    let client_limit_bytes =
        kafka::max_message_bytes(&config.kafka, &config.worker, &kafka.topics)?;
    tables(
        client,
        config,
        &row.descriptor,
        &kafka,
        &placement,
        client_limit_bytes,
    )
    .await
}

/// Starts streaming a temporary copy of the slot from the persisted position. Also returns the
/// current end of WAL.
async fn stream_slot_copy(
    sql: &postgres::SqlSession,
    config: &Config,
    as_stored: bool,
) -> Result<(ReplicationStream, Lsn)> {
    let name = &config.postgres.slot;
    let mut replication =
        replication::ReplicationSession::connect(&config.postgres, &sql.endpoint).await?;
    let copy = format!("outbox_tailer_peek_{:016x}", fastrand::u64(..));
    let command = format!(
        "SELECT pg_copy_logical_replication_slot({}, {}, true)",
        escape_literal(name),
        escape_literal(&copy)
    );
    let what = format!(
        "could not create a temporary copy of replication slot {name} (this needs a free slot under max_replication_slots)"
    );
    replication.query(&what, &command).await?;
    // Read the position after copying the slot, so that it cannot be behind the copy.
    let row = position::read(&sql.client, name).await?;
    let row = row.ok_or_else(|| {
        Error::transient("the position row was deleted while the slot was being copied")
    })?;
    // A slot that was advanced manually starts after the position.
    let from = read_slot(&sql.client, &copy)
        .await?
        .and_then(|slot| slot.confirmed)
        .unwrap_or(row.confirmed)
        .max(row.confirmed);
    let system = replication.identify_system().await?;
    if as_stored {
        Utf8Converter::disable_conversion(&mut replication).await?;
    }
    let mut stream = replication
        .start_with(
            Protocol::Committed,
            !config.prefixes.is_empty(),
            &copy,
            &config.postgres.publication,
            from,
        )
        .await?;
    let check = ConsistencyCheck::new(from, row.timeline, system.timeline);
    let mut search = ConsistentPointSearch {
        stream: &mut stream,
        client: &sql.client,
        config,
    };
    if let Some(gap) = search.verify(check, print_warning).await? {
        consistent_point::release(stream, &sql.client, config, &copy).await?;
        return Err(consistent_point::refusal(gap, name, from));
    }
    Ok((stream, system.wal_end))
}

struct Preview<'a> {
    relay: Relay,
    /// Converts text to UTF-8 if the server sends it in the database's own encoding.
    encoding: Option<Utf8Converter>,
    /// The Kafka settings, or `None` if the brokers are unreachable.
    brokers: Option<&'a KafkaConfig>,
    schemas: SchemaFetcher,
    args: &'a PeekArgs,
    shown: u64,
}

impl Preview<'_> {
    /// Prints the records committed before `end`. Returns `true` if it stopped early at `--limit`.
    async fn read(
        &mut self,
        stream: &mut ReplicationStream,
        end: Lsn,
        silence_max: Duration,
    ) -> Result<bool> {
        // Always report LSN 0, so that the copy does not advance and this connection cannot count
        // as a synchronous standby.
        let nothing = Lsn::from(0);
        let mut silence = Duration::ZERO;
        loop {
            while let Some(received) = stream.take()? {
                match received {
                    StreamMessage::Wal { lsn, .. } if lsn > end => return Ok(false),
                    StreamMessage::Wal { data, .. } => {
                        let data = match &self.encoding {
                            Some(encoding) => encoding.utf8(data).await?,
                            None => data,
                        };
                        if !self.process_message(&data).await? {
                            return Ok(true);
                        }
                    }
                    StreamMessage::Keepalive { wal_end, .. } if wal_end >= end => return Ok(false),
                    StreamMessage::Keepalive {
                        reply_requested: true,
                        ..
                    } => {
                        stream.status(nothing, nothing, false).await?;
                    }
                    StreamMessage::Keepalive { .. } => {}
                    StreamMessage::Notice { text, .. } => {
                        note(&format!("notice from PostgreSQL: {}", quote::text(&text)))
                    }
                }
            }
            match timeout(KEEPALIVE_AFTER, stream.fill(false)).await {
                Ok(filled) => {
                    filled?;
                    silence = Duration::ZERO;
                }
                Err(_) if silence >= silence_max => {
                    let silence = silence.as_secs();
                    return Err(Error::transient(format!(
                        "PostgreSQL has not responded for {silence} s"
                    )));
                }
                Err(_) => {
                    silence += KEEPALIVE_AFTER;
                    stream.status(nothing, nothing, true).await?;
                }
            }
        }
    }

    /// Adds a topic that has had no event yet, with its current partition count, which the worker
    /// would also use.
    async fn add_topic(&mut self, name: String) {
        let found = match self.brokers {
            Some(brokers) => kafka::existing_topics(brokers, vec![name.clone()])
                .await
                .inspect_err(|e| note(&e.line()))
                .ok(),
            None => None,
        };
        let partitions = found.and_then(|found| Some(found.topics.get(&name)?.partitions));
        if partitions.is_none() {
            note(&format!(
                "topic {name} was not found in Kafka; its records are shown as if it had one partition"
            ));
        }
        let limits = Limits {
            topic: None,
            client: usize::MAX,
            compressed: false,
        };
        self.relay.driver.router.add_topic(TopicMetadata {
            name,
            partitions: partitions.unwrap_or(1),
            limits,
        });
    }

    /// Processes one pgoutput message and prints its record, if any. Returns whether to continue.
    async fn process_message(&mut self, data: &[u8]) -> Result<bool> {
        let Some(mut outcome) = self
            .relay
            .read(data, Duration::ZERO)
            .map_err(from_relay_error)?
        else {
            return Ok(true);
        };
        loop {
            match outcome {
                Outcome::NeedsTopic(name) => self.add_topic(name).await,
                Outcome::NeedsSchema(request) => {
                    let schema = self.schemas.fetch(&request.name).await;
                    let schema = schema.map_err(FetchError::into_error)?;
                    // Every event that is shown was committed before this request.
                    (self.relay.driver.router.schemas).add(request.name, schema, u64::MAX.into());
                }
                _ => break,
            }
            outcome = self.relay.resume(Duration::ZERO);
        }
        if let Outcome::Parked(event) | Outcome::DeadLetter { event, .. } = &outcome {
            note(&quarantine_note(event));
        }
        let (seq, mut message, encoded) = match outcome {
            Outcome::Publish { seq, record } => {
                let encoded = (record.key.to_vec(), record.value.map(<[u8]>::to_vec));
                (seq, PeekedRecord::new(&record), Some(encoded))
            }
            Outcome::DeadLetter { seq, record, .. } => (seq, PeekedRecord::new(&record), None),
            Outcome::Ignored(IgnoreReason::Skipped(place)) => {
                note(&format!(
                    "the event at {place} is omitted because an operator has skipped it"
                ));
                return Ok(true);
            }
            Outcome::Ignored(IgnoreReason::NonTransactional { lsn, .. }) => {
                note(&format!(
                    "the message at {lsn} is omitted because it is not transactional"
                ));
                return Ok(true);
            }
            Outcome::Parked(_) | Outcome::Ignored(_) => return Ok(true),
            Outcome::Unpublishable(poison) => {
                return Err(from_relay_error(RelayError::Poison(poison)));
            }
            Outcome::NeedsTopic(_) | Outcome::NeedsSchema(_) | Outcome::Blocked { .. } => {
                unreachable!("no record is in flight and the topic and the schemas are resolved")
            }
        };
        let driver = &mut self.relay.driver;
        let event = driver
            .progress()
            .in_flight(seq)
            .expect("the event was just submitted");
        message.commit_lsn = event.place.commit_lsn.to_string();
        let mut encodes_to_key = false;
        if let Some((key, value)) = encoded {
            message.decode_avro(&driver.router, event.table, &key, value.as_deref());
            let wanted = self.args.key.as_ref();
            encodes_to_key = message.key_schema_id.is_some()
                && wanted.is_some_and(|text| is_avro_key(&driver.router, text, &key));
        }
        let unexpanded = driver.unexpanded.take_reports();
        // Acknowledge the record at once, or the in-flight window would grow with every event.
        driver
            .report(Report::Acked(seq))
            .expect("reporting an acknowledgement cannot fail");
        self.relay.persisted(self.relay.published());
        if self.args.key.as_ref().is_some_and(|key| {
            !encodes_to_key
                && !message
                    .key
                    .as_ref()
                    .is_some_and(|its| quote::denotes(key, its))
        }) {
            return Ok(true);
        }
        for report in unexpanded {
            note(&report.to_string());
        }
        let text = if self.args.json {
            let line = serde_json::to_string(&message);
            line.map_err(|e| Error::bug("could not serialize a record as JSON").with_source(e))?
                + "\n"
        } else {
            message.to_string()
        };
        if !print(&text)? {
            return Ok(false);
        }
        self.shown += 1;
        Ok(self.shown < self.args.limit)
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

fn quarantine_note(event: &QuarantinedEvent) -> String {
    let Some(why) = event.why.clone() else {
        return "an event will be parked because an earlier event with the same key is parked"
            .to_owned();
    };
    let unpublishable = UnpublishableEvent {
        table: event.table_name.clone(),
        event_id: event.event_id.clone(),
        key: event
            .key
            .as_deref()
            .map(|key| texts::display(key).into_owned()),
        place: event.place,
        why: Unpublishable::Refused(why),
    };
    format!(
        "{}; the worker will park it or send it to the dead-letter topic",
        RelayError::Poison(Box::new(unpublishable))
    )
}

/// A Kafka record as text. Invalid UTF-8, which only an SQL_ASCII database can send, is replaced.
#[derive(Serialize)]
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

impl PeekedRecord {
    fn new(record: &Record<'_>) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let headers: Vec<_> = record
            .headers
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.map(text)))
            .collect();
        let id = headers.first().and_then(|(_, id)| id.clone());
        PeekedRecord {
            topic: record.topic.to_owned(),
            partition: record.partition,
            key: record.has_key.then(|| text(record.key)),
            headers,
            value: record.value.map(text),
            timestamp_ms: record.timestamp_ms,
            id: id.unwrap_or_default(),
            commit_lsn: String::new(),
            key_schema_id: None,
            value_schema_id: None,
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
        let shown = |text: &Option<String>| {
            text.as_deref()
                .map_or("(null)".to_owned(), |text| visible(text).into_owned())
        };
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
