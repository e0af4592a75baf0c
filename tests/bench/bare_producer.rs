//! `pg_recvlogical ... | bare-producer CONFIG`: the least that any relay must do, which is the
//! reference for latency. It hands each inserted row to the built-in sender, and does not even wait
//! for the row's commit. It is a program of its own, so that it is optimized like the worker.

use std::io::{self, BufRead};
use std::path::PathBuf;

use outbox_tailer::internal::config::{self, Overrides};
use outbox_tailer::internal::{BareEvent, Result, publish_bare};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let file = PathBuf::from(std::env::args_os().nth(1).expect("a configuration file"));
    let config = config::load(Some(&file), std::iter::empty(), &Overrides::default())?;
    let (events, received) = tokio::sync::mpsc::unbounded_channel();
    std::thread::spawn(move || {
        let mut messages = Messages {
            input: io::stdin().lock(),
            in_stream: false,
        };
        while let Ok(row) = messages.next_row() {
            let [id, key, revision, event_type, value] = row.try_into().expect("an outbox row");
            let headers = vec![
                ("id", id),
                ("eventType", event_type),
                ("revision", revision),
            ];
            let _ = events.send(BareEvent {
                key,
                value,
                headers,
            });
        }
    });
    publish_bare(&config, received).await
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
