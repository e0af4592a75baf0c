//! Reads the replication stream of a slot, and sends status updates to the server.

use std::time::{Duration, SystemTime};

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use pgwire_replication::protocol::messages::ErrorFields;
use pgwire_replication::protocol::replication::{ReplicationCopyData, parse_copy_data};
use postgres_protocol::message::frontend;
use tokio::time::{Instant, timeout, timeout_at};

use super::messages::{self, server_error, take_message};
use super::trim::Trimmer;
use crate::core::{Lsn, start_check::consistent_point::Signal};
use crate::error::{Error, Refusal, Result};
use crate::postgres::socket::{ReadCounts, Socket};
use crate::postgres::time::postgres_micros;

/// An empty buffer with more capacity than this, left over from a large row, is freed.
const KEEP_BUFFER_BYTES: usize = 1 << 20;
/// A lagging reader accumulates up to this many bytes, or for up to `COALESCE_TIME`, before it
/// yields messages. That gives the producer larger batches and causes fewer thread switches.
const COALESCE_BYTES: usize = 1 << 20;
const COALESCE_TIME: Duration = Duration::from_millis(20);
/// The accumulation limit for a Unix socket. It is lower because the server soon blocks while the
/// worker processes a batch (see [`Socket::try_read`]).
const COALESCE_UNIX_BYTES: usize = 256 << 10;
const MESSAGES_PER_TRY_READ: usize = 50;
/// While publishing is paused, the stream reads this much at a time, and buffers at most
/// `PAUSED_BUFFER_BYTES_MAX`.
const PAUSED_READ_BYTES: usize = 64 << 10;
const PAUSED_BUFFER_BYTES_MAX: usize = 8 << 20;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the server gets to close the connection at the end of a stream.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const INTERRUPT_TIMEOUT: Duration = Duration::from_millis(50);

/// A walsender session that is streaming. Call `fill` to read bytes, then `take` until it returns
/// `None`.
pub(crate) struct ReplicationStream {
    socket: Socket,
    buffer: BytesMut,
    /// The deadline for accumulating bytes. It is set while a `fill` is in progress or was
    /// cancelled.
    coalesce_until: Option<Instant>,
    taken_messages: usize,
    /// The number of bytes to drop from the start of the buffer, as they arrive.
    unwanted_bytes: usize,
    /// It is set while the message at the start of the buffer is being shortened.
    trimmer: Option<Trimmer>,
    /// The process id of the walsender.
    pub walsender: i32,
    /// The slot's `restart_lsn`; `None` if the server did not report it.
    restart: Option<Lsn>,
}

/// A message received from the server while streaming.
#[derive(Debug, PartialEq, Eq)]
pub enum StreamMessage {
    /// One pgoutput message with its LSN, which is 0 if the server reports none.
    Wal {
        lsn: Lsn,
        data: Bytes,
    },
    Keepalive {
        wal_end: Lsn,
        reply_requested: bool,
    },
    /// A notice of severity WARNING.
    Notice {
        /// Whether PostgreSQL 18 skipped rows because the publication did not exist when they were
        /// written.
        rows_skipped: bool,
        text: String,
    },
}

impl ReplicationStream {
    /// Creates the stream. `buffer` holds the bytes already received after the response to
    /// `START_REPLICATION`.
    pub(crate) fn new(
        socket: Socket,
        buffer: BytesMut,
        walsender: i32,
        restart: Option<Lsn>,
    ) -> Self {
        ReplicationStream {
            socket,
            buffer,
            coalesce_until: None,
            taken_messages: 0,
            unwanted_bytes: 0,
            trimmer: None,
            walsender,
            restart,
        }
    }

    /// Takes the next message about the search for the consistent point from the buffer, without
    /// waiting, and returns it with whether the server requests a reply. A pgoutput message stays in
    /// the buffer, and `warn` receives the server's warnings.
    ///
    /// Fails if the server ends the stream or violates the protocol.
    pub(crate) fn take_signal(
        &mut self,
        mut warn: impl FnMut(&str),
    ) -> Result<Option<(Signal, bool)>> {
        let Some(restart) = self.restart else {
            return Ok(Some((Signal::Silent, false)));
        };
        // Match a CopyData header (tag and length) followed by the XLogData tag.
        while !matches!(self.buffer[..], [b'd', _, _, _, _, b'w', ..]) {
            let Some((tag, body)) = take_message(&mut self.buffer)? else {
                return Ok(None);
            };
            if tag == b'N'
                && let Some(signal) = messages::signal(&body, restart)
            {
                return Ok(Some((signal, false)));
            }
            match parse(tag, body)? {
                None => {}
                Some(StreamMessage::Notice { text, .. }) => warn(&text),
                Some(StreamMessage::Keepalive {
                    wal_end,
                    reply_requested,
                }) => return Ok(Some((Signal::ReadUpTo(wal_end), reply_requested))),
                Some(StreamMessage::Wal { .. }) => {
                    return Err(Error::bug(
                        "received a pgoutput message while waiting for the slot's consistent point",
                    ));
                }
            }
        }
        Ok(Some((Signal::Decoded, false)))
    }

    /// Waits for bytes and appends them to the buffer. It is cancel-safe, because partial messages
    /// stay in the buffer.
    ///
    /// Set `behind` if the worker lags behind the WAL, so that reads are coalesced (see
    /// [`crate::postgres::socket`]).
    pub(crate) async fn fill(&mut self, behind: bool) -> Result<()> {
        if self.buffer.is_empty() && self.buffer.capacity() > KEEP_BUFFER_BYTES {
            self.buffer = BytesMut::new();
        }
        let filled = if behind {
            self.read_coalesced().await
        } else if self.coalesce_until.is_none() {
            self.socket.fill(&mut self.buffer).await
        } else {
            Ok(()) // a cancelled call has already read bytes
        };
        self.coalesce_until = None;
        filled.map_err(connection_lost)
    }

    /// Reads a little from the socket, without waiting, while publishing is paused.
    ///
    /// From Linux 6.17 on, a full receive buffer can drop TCP acknowledgements that follow data for
    /// which it has no space (`TcpExtBeyondWindow`). The worker's status updates would then stall,
    /// and the server would time out the connection.
    pub(crate) async fn read_while_paused(&mut self) -> Result<()> {
        let enough = PAUSED_BUFFER_BYTES_MAX.min(self.buffer.len() + PAUSED_READ_BYTES);
        while self.buffer.len() < enough
            && let Ok(filled) = timeout(Duration::ZERO, self.socket.fill(&mut self.buffer)).await
        {
            filled.map_err(connection_lost)?;
        }
        Ok(())
    }

    async fn read_coalesced(&mut self) -> std::io::Result<()> {
        if self.coalesce_until.is_none() {
            self.socket.fill_coalesced(&mut self.buffer).await?;
        }
        let until = *self
            .coalesce_until
            .get_or_insert_with(|| Instant::now() + COALESCE_TIME);
        let enough = if self.socket.is_unix() {
            COALESCE_UNIX_BYTES
        } else {
            COALESCE_BYTES
        };
        // Ignore a read error here, so that the server's final messages are processed first.
        // The next `fill` reports the error.
        while self.buffer.len() < enough
            && let Ok(Ok(())) =
                timeout_at(until, self.socket.fill_coalesced(&mut self.buffer)).await
        {}
        Ok(())
    }

    /// Frees the memory of a large message that the caller has copied. The buffer shares it.
    pub(crate) fn free(&mut self, message: Bytes) {
        if message.len() > KEEP_BUFFER_BYTES.max(self.buffer.len()) {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
    }

    /// Returns whether every byte that has arrived was taken, including those in the socket.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.buffer.is_empty() && !self.socket.has_unread()
    }

    pub(crate) fn reads(&self) -> ReadCounts {
        self.socket.reads
    }

    /// Takes the next complete message from the buffer, without waiting. Fails if the server ends
    /// the stream or violates the protocol.
    pub(crate) fn take(&mut self) -> Result<Option<StreamMessage>> {
        if self.coalesce_until.is_some() {
            return Ok(None);
        }
        self.taken_messages += 1;
        if self.taken_messages.is_multiple_of(MESSAGES_PER_TRY_READ)
            && self.buffer.len() < COALESCE_UNIX_BYTES
        {
            self.socket.try_read(&mut self.buffer);
        }
        if self.unwanted_bytes > 0 {
            let arrived = self.unwanted_bytes.min(self.buffer.len());
            self.buffer.advance(arrived);
            self.unwanted_bytes -= arrived;
        }
        if let Some(trimmer) = &mut self.trimmer {
            if trimmer.advance(&mut self.buffer).is_none() {
                return Ok(None);
            }
            self.trimmer = None;
        }
        take(&mut self.buffer)
    }

    /// Starts to [shorten](super::trim) the incomplete message in the buffer, if it exceeds `limit`.
    /// Call this when [`Self::take_foreign`] has returned `None`.
    pub(crate) fn trim_above(&mut self, limit: usize, has_xid: bool) {
        if self.trimmer.is_none() && self.unwanted_bytes == 0 && self.coalesce_until.is_none() {
            self.trimmer = Trimmer::start(&self.buffer, limit, has_xid);
        }
    }

    /// Takes a large logical decoding message without its content, as soon as its prefix has arrived
    /// and `is_foreign` accepts that. Call this when [`Self::take`] has returned `None`.
    ///
    /// `has_xid` says whether the message is part of a streamed transaction.
    pub(crate) fn take_foreign(
        &mut self,
        has_xid: bool,
        is_foreign: impl FnOnce(&[u8]) -> bool,
    ) -> Option<StreamMessage> {
        // The headers of CopyData and XLogData.
        let (header, message) = self.buffer.split_first_chunk::<30>()?;
        let bytes = 1 + (&header[1..]).get_u32() as usize;
        let is_large_message = (header[0], header[5], message.first()) == (b'd', b'w', Some(&b'M'))
            && bytes > KEEP_BUFFER_BYTES;
        if !is_large_message || self.unwanted_bytes > 0 || self.trimmer.is_some() {
            return None;
        }
        // The type byte, the xid, the flags and the LSN precede the prefix.
        let start = 10 + 4 * usize::from(has_xid);
        let end = start + message.get(start..)?.iter().position(|byte| *byte == 0)?;
        is_foreign(&message[start..end]).then(|| {
            self.unwanted_bytes = bytes;
            StreamMessage::Wal {
                lsn: Lsn::from((&header[6..]).get_u64()),
                data: [&message[..=end], &[0; 4]].concat().into(),
            }
        })
    }

    /// Sends a standby status update. `flushed` must not exceed the stored position. Fails if the
    /// write blocks for ten seconds.
    pub(crate) async fn status(
        &mut self,
        received: Lsn,
        flushed: Lsn,
        ask_reply: bool,
    ) -> Result<()> {
        let mut out = BytesMut::with_capacity(39);
        out.put_u8(b'd');
        out.put_i32(4 + 34);
        out.put_u8(b'r');
        out.put_u64(received.max(flushed).into());
        out.put_u64(flushed.into());
        out.put_u64(flushed.into()); // applied: the broker has acknowledged it
        out.put_i64(postgres_micros(SystemTime::now()));
        out.put_u8(ask_reply.into());
        self.send(&out).await
    }

    /// Runs `work`, and meanwhile sends status updates that confirm nothing, so that
    /// `wal_sender_timeout` does not expire. The next use of the stream reports a lost connection.
    pub(crate) async fn keep_alive_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            if let Ok(done) = timeout(KEEPALIVE_INTERVAL, &mut work).await {
                return done;
            }
            if self
                .status(Lsn::from(0), Lsn::from(0), false)
                .await
                .is_err()
                || self.read_while_paused().await.is_err()
            {
                return work.await;
            }
        }
    }

    /// Ends the stream cleanly with CopyDone and Terminate.
    pub(crate) async fn finish(self) {
        self.finish_within(CLOSE_TIMEOUT).await;
    }

    /// Ends a stream in which the server is sending a large transaction.
    ///
    /// The walsender then reads nothing unless its own writes block (`WalSndWriteData` in
    /// walsender.c), so waiting for it would only delay the next session. It can miss the last
    /// status update, which the next session repeats.
    pub(crate) async fn interrupt(self) {
        self.finish_within(INTERRUPT_TIMEOUT).await;
    }

    async fn finish_within(mut self, limit: Duration) {
        let mut out = BytesMut::new();
        frontend::copy_done(&mut out);
        frontend::terminate(&mut out);
        let _ = self.send(&out).await;
        // Closing a socket with unread data resets the connection, and the server might then miss
        // the last status update.
        let ended = async {
            while self.socket.fill(&mut self.buffer).await.is_ok() {
                self.buffer.clear();
            }
            self.socket.shutdown().await
        };
        let _ = timeout(limit, ended).await;
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        timeout(WRITE_TIMEOUT, self.socket.write_all(bytes))
            .await
            .map_err(|_| {
                Error::transient("timed out sending a status update on the replication connection")
            })?
            .map_err(connection_lost)
    }
}

/// Takes the next complete stream message from a buffer of received bytes. Fails if the server ends
/// the stream or violates the protocol.
pub fn take(buffer: &mut BytesMut) -> Result<Option<StreamMessage>> {
    while let Some((tag, body)) = take_message(buffer)? {
        if let Some(received) = parse(tag, body)? {
            return Ok(Some(received));
        }
    }
    Ok(None)
}

/// Parses one message of a stream. Returns `None` for one that is to be ignored.
#[inline]
fn parse(tag: u8, body: Bytes) -> Result<Option<StreamMessage>> {
    const ENDED: &str = "PostgreSQL ended the replication stream";
    Ok(Some(match tag {
        b'd' => match parse_copy_data(body) {
            Ok(ReplicationCopyData::XLogData {
                wal_start, data, ..
            }) => StreamMessage::Wal {
                lsn: wal_start.0.into(),
                data,
            },
            Ok(ReplicationCopyData::KeepAlive {
                wal_end,
                reply_requested,
                ..
            }) => StreamMessage::Keepalive {
                wal_end: wal_end.0.into(),
                reply_requested,
            },
            Err(e) => {
                return Err(Error::transient("the replication stream is malformed").with_source(e));
            }
        },
        b'N' if messages::is_informational(&body) => return Ok(None),
        b'N' => {
            let fields = ErrorFields::parse(&body);
            // Match on the SQLSTATE (object_not_in_prerequisite_state) and the routine, because the
            // text is translated. The code alone is also used for an unavailable standby in
            // `synchronized_standby_slots`.
            let rows_skipped = fields.code.as_deref() == Some("55000")
                && fields.routine.as_deref() == Some("LoadPublications");
            StreamMessage::Notice {
                rows_skipped,
                text: fields.to_error_string(),
            }
        }
        b'E' => {
            let error = server_error(ENDED, &body);
            return Err(match error.sqlstate() {
                // undefined_object: before version 18, decoding fails if the publication did not exist
                // when the row was written.
                Some("42704") => Error::refusal(Refusal::Publication, error.line()),
                _ => error,
            });
        }
        b'c' => return Err(Error::transient(ENDED)),
        b'S' => return Ok(None), // ParameterStatus after a configuration reload
        _ => {
            return Err(Error::transient(format!(
                "unexpected message {:?} in the replication stream",
                tag as char
            )));
        }
    }))
}

fn connection_lost(e: std::io::Error) -> Error {
    Error::transient("lost the replication connection").with_source(e)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use tokio_postgres::config::Host;

    use super::*;
    use crate::config::{Overrides, TlsMode, parse};
    use crate::postgres::{Endpoint, login::Login};

    /// The server's error arrives together with the end of the connection, and a lagging reader
    /// keeps reading past it.
    #[tokio::test]
    async fn a_lagging_reader_receives_the_error_that_ended_the_stream() {
        let directory =
            std::env::temp_dir().join(format!("outbox-tailer-end-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let server =
            std::os::unix::net::UnixListener::bind(directory.join(".s.PGSQL.5432")).unwrap();
        let file = format!(
            "[postgres]\nurl = 'host={} user=tailer dbname=shop'\n[kafka]\nbrokers = 'kafka:9092'",
            directory.display()
        );
        let config = parse(
            Some(&file),
            String::new(),
            std::iter::empty(),
            &Overrides::default(),
        )
        .unwrap();
        let endpoint = Endpoint {
            host: Host::Unix(directory.clone()),
            port: 5432,
        };
        let login = Login {
            settings: config.postgres,
            endpoint,
            password: None,
            tls_mode: TlsMode::Disable,
        };
        let socket = Socket::open(&login).await.unwrap();
        let fields = b"SFATAL\0C57P01\0Mthe server is shutting down\0\0";
        let length = u32::try_from(fields.len() + 4).unwrap().to_be_bytes();
        let (mut connection, _) = server.accept().unwrap();
        connection
            .write_all(&[b"E", &length[..], fields].concat())
            .unwrap();
        drop(connection);
        std::fs::remove_dir_all(directory).unwrap();

        let mut stream = ReplicationStream::new(socket, BytesMut::new(), 0, None);
        stream.fill(true).await.unwrap();
        let error = stream.take().unwrap_err().line();
        assert!(error.contains("the server is shutting down"), "{error}");
        assert!(
            stream.fill(true).await.is_err(),
            "the closed connection is reported too"
        );
    }
}
