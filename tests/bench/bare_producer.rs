//! The least that any relay must do: a producer that publishes each row which `pg_recvlogical`
//! writes to a pipe. It is the reference for latency. It stores no position and does not wait for
//! commits, so it is neither safe nor a competitor.

use std::io::{self, BufRead, BufReader};
use std::process::ChildStdout;

use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, ThreadedProducer};

use crate::support::oracle::Topic;

pub struct BareProducer {
    producer: ThreadedProducer<DefaultProducerContext>,
    topic: String,
}

impl BareProducer {
    pub fn new(topic: &Topic) -> Self {
        let producer = ClientConfig::new()
            .set("bootstrap.servers", &topic.brokers)
            .set("enable.idempotence", "true") // implies acks=all
            .set("linger.ms", "0")
            .create()
            .unwrap();
        BareProducer {
            producer,
            topic: topic.name.clone(),
        }
    }

    /// Publishes rows until the pipe is closed.
    pub fn publish(&self, output: ChildStdout) {
        let mut messages = Messages {
            input: BufReader::new(output),
            in_stream: false,
        };
        while let Ok(row) = messages.next_row() {
            let [id, key, revision, event_type, payload] = &row[..] else {
                panic!("not an outbox row: {row:?}");
            };
            let headers = [
                ("id", id),
                ("eventType", event_type),
                ("revision", revision),
            ];
            let headers = headers
                .into_iter()
                .fold(OwnedHeaders::new(), |all, (key, value)| {
                    let value = Some(value);
                    all.insert(Header { key, value })
                });
            let record = BaseRecord::to(&self.topic).key(key).payload(payload);
            self.producer.send(record.headers(headers)).unwrap();
        }
    }
}

/// Splits the output of `pg_recvlogical` into pgoutput messages. It writes a newline after each
/// message but no length, so each is measured by its fields (PostgreSQL manual, "Logical
/// Replication Message Formats").
struct Messages<R> {
    input: R,
    /// Whether a Stream Start is open, inside which messages begin with a transaction id.
    in_stream: bool,
}

impl<R: BufRead> Messages<R> {
    /// Returns the values of the next Insert, none of which may be null.
    fn next_row(&mut self) -> io::Result<Vec<Vec<u8>>> {
        loop {
            let tag = self.bytes(1)?[0];
            let xid = if self.in_stream { 4 } else { 0 };
            let mut row = Vec::new();
            let rest = match tag {
                b'B' => 20,
                b'C' => 25,
                b'c' => 29,
                b'A' => 8,
                b'S' | b'E' => {
                    self.in_stream = tag == b'S';
                    if self.in_stream { 5 } else { 0 }
                }
                b'R' => {
                    self.bytes(xid + 4)?;
                    self.input.skip_until(0)?; // the schema
                    self.input.skip_until(0)?; // the table
                    self.bytes(1)?;
                    for _ in 0..self.number(2)? {
                        self.bytes(1)?;
                        self.input.skip_until(0)?; // the column
                        self.bytes(8)?;
                    }
                    0
                }
                b'I' => {
                    self.bytes(xid + 5)?;
                    for _ in 0..self.number(2)? {
                        self.bytes(1)?;
                        let length = self.number(4)?;
                        row.push(self.bytes(length)?);
                    }
                    0
                }
                other => panic!("unexpected pgoutput message {:?}", char::from(other)),
            };
            assert_eq!(self.bytes(rest + 1)?[rest], b'\n');
            if !row.is_empty() {
                return Ok(row);
            }
        }
    }

    fn bytes(&mut self, count: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; count];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn number(&mut self, width: usize) -> io::Result<usize> {
        let bytes = self.bytes(width)?;
        Ok(bytes.iter().fold(0, |n, byte| n << 8 | usize::from(*byte)))
    }
}
