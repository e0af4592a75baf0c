//! The socket of a replication session, and its read strategy.
//!
//! The walsender calls `send` once per message. While the TCP receive window is open, each message
//! becomes its own segment and often its own wake-up. While the window is closed, messages
//! accumulate in the server's send queue and leave in 64 KiB segments. A lagging reader therefore
//! lets the window close: it uses a small fixed receive buffer, reads 32 KiB at a time, and sleeps
//! briefly until the kernel's queue stops growing. That more than doubles the *server's*
//! throughput. Once the remaining WAL shows that the session has caught up, every byte is read
//! immediately.
//!
//! A read reopens the window by up to 64 KiB. If the server has queued less than that, it fills the
//! rest message by message, which slows it down further. TLS alone slows it enough for that. So if
//! the window was slow to close, the reader waits longer, and the server can get ahead again.
//! If instead the queue keeps refilling as soon as it is read, the server is far ahead, and the
//! reader stops sleeping until that ends.
//!
//! A Unix socket has no window. It holds about 160 messages, a millisecond's worth, and wakes the
//! reader for each one on the CPU that the server needs. There a lagging reader sleeps for less
//! than a millisecond, and also reads while it processes earlier messages.

use std::{io, net::SocketAddr, os::fd::AsFd, time::Duration};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::time::{Instant, timeout};
use tokio_postgres::config::Host;

use super::{Endpoint, login::Login, tls};
use crate::config::{PostgresConfig, TlsMode};
use crate::error::{Error, Result};

/// The size of one read. A larger read would open the TCP window, and the server would again send a
/// segment per message.
const READ_BYTES: usize = 32 << 10;
/// If the receive queue stops growing below this size, the TCP window is not closed: the server is
/// the bottleneck.
const WINDOW_CLOSED_MIN_BYTES: usize = 16 << 10;
/// A receive queue of this size is read without further delay, even if the kernel would accept
/// more.
const WINDOW_CLOSED_MAX_BYTES: usize = 512 << 10;
const COALESCE_DELAY: Duration = Duration::from_millis(1);
/// The extra delay after a window that was slow to close. A longer one can fill the server's send
/// buffer, and the walsender then blocks.
const HEAD_START: Duration = Duration::from_millis(8);
/// Events that trickle in, because the server is decoding other tables, never close the window.
/// They are read after this time.
const COALESCE_DELAY_MAX: Duration = Duration::from_millis(20);
/// This many prompt refills in a row are more than a head start can explain.
const REFILLS_WITHOUT_DELAY: u32 = 8;
const UNIX_COALESCE_DELAY: Duration = Duration::from_micros(400);
const RECEIVE_BUFFER_BYTES: usize = 128 << 10;
/// From this round-trip time on, a small receive buffer would limit throughput, so the system
/// default is used.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(3);
/// The time to wait for the rest of a non-PostgreSQL server's greeting. `PROBE_TIMEOUT` limits the
/// whole probe.
const GREETING_TIMEOUT: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Socket {
    transport: Transport,
    /// The bytes read since the size of the kernel's receive queue was last checked.
    bytes_since_queue_check: usize,
    /// The receive queue size at which the TCP window is assumed to be closed.
    window_closed_bytes: usize,
    delay: Option<CoalesceDelay>,
    refills: Refills,
    pub reads: ReadCounts,
}

/// A short pause before a read, during which bytes accumulate in the kernel. It continues in steps
/// for as long as the receive queue grows.
#[derive(Debug, Clone, Copy)]
struct CoalesceDelay {
    began: Instant,
    /// The end of the current step.
    until: Instant,
    /// The size of the receive queue when the current step began.
    queued_bytes: usize,
    /// The number of steps in which the queue has grown.
    growing_steps: u32,
}

impl CoalesceDelay {
    fn new(queued_bytes: usize, now: Instant) -> Self {
        CoalesceDelay {
            began: now,
            until: now + COALESCE_DELAY,
            queued_bytes,
            growing_steps: 0,
        }
    }

    /// Returns the next step, or `None` if it is time to read.
    fn next(self, queued_bytes: usize, now: Instant) -> Option<Self> {
        if queued_bytes >= WINDOW_CLOSED_MAX_BYTES || now >= self.began + COALESCE_DELAY_MAX {
            return None;
        }
        // Growth in only one step can be a full window that needed a round trip to arrive.
        let (pause, growing_steps) = if queued_bytes > self.queued_bytes {
            (COALESCE_DELAY, self.growing_steps + 1)
        } else if self.growing_steps >= 2 && queued_bytes >= WINDOW_CLOSED_MIN_BYTES {
            (HEAD_START, 0)
        } else {
            return None;
        };
        Some(CoalesceDelay {
            until: now + pause,
            queued_bytes,
            growing_steps,
            ..self
        })
    }
}

/// Counts how often in a row the receive queue was refilled by a read, and not during a delay. Linux
/// can keep the window closed until the queue is empty, so a delay before that only loses time.
#[derive(Debug, Default)]
struct Refills {
    count: u32,
    was_low: bool,
}

impl Refills {
    /// Takes the result of a check of the queue, and returns whether to delay the next read.
    fn should_delay(&mut self, is_low: bool) -> bool {
        if std::mem::replace(&mut self.was_low, is_low) {
            self.count = if is_low {
                0
            } else {
                self.count.saturating_add(1)
            };
        }
        is_low && self.count < REFILLS_WITHOUT_DELAY
    }
}

/// Counts all socket reads, and those that followed a coalescing delay.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct ReadCounts {
    pub all: u64,
    pub coalesced: u64,
}

enum Transport {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<tls::BufferedTlsStream<TcpStream>>),
}

impl Socket {
    /// Connects, and negotiates TLS according to the login's mode. An unreachable server is a transient
    /// error. Required TLS that is unavailable is a configuration error.
    pub(super) async fn open(login: &Login) -> Result<Self> {
        let endpoint = &login.endpoint;
        let unreachable = |e| {
            Error::transient(format!("could not connect to PostgreSQL at {endpoint}"))
                .with_source(e)
        };
        let transport = match &endpoint.host {
            Host::Unix(directory) => {
                let path = directory.join(format!(".s.PGSQL.{}", endpoint.port));
                Transport::Unix(UnixStream::connect(path).await.map_err(unreachable)?)
            }
            Host::Tcp(name) => {
                let tcp = connect_tcp(&login.settings, name, endpoint.port)
                    .await
                    .map_err(unreachable)?;
                negotiate(login, tcp).await?
            }
        };
        Ok(Socket {
            transport,
            bytes_since_queue_check: READ_BYTES,
            window_closed_bytes: WINDOW_CLOSED_MAX_BYTES,
            delay: None,
            refills: Refills::default(),
            reads: ReadCounts::default(),
        })
    }

    /// Returns the SCRAM channel binding data if the socket uses TLS. See
    /// [`tls::BufferedTlsStream::server_end_point`].
    pub(crate) fn channel_binding(&self) -> Option<Vec<u8>> {
        let Transport::Tls(stream) = &self.transport else {
            return None;
        };
        stream.server_end_point()
    }

    pub(crate) fn is_unix(&self) -> bool {
        matches!(self.transport, Transport::Unix(_))
    }

    /// Returns whether bytes have arrived that no read has returned yet.
    pub(crate) fn has_unread(&self) -> bool {
        matches!(&self.transport, Transport::Tls(stream) if stream.has_buffered())
            || self.transport.queued_bytes().is_ok_and(|bytes| bytes > 0)
    }

    /// Reads the available bytes of a Unix socket without waiting, so that the server does not
    /// block. The next [`Self::fill`] reports any connection error.
    pub(crate) fn try_read(&mut self, buffer: &mut BytesMut) {
        let Transport::Unix(unix) = &self.transport else {
            return;
        };
        let held = buffer.len();
        buffer.resize(held + READ_BYTES, 0);
        // Bypass tokio, which updates readiness only between tasks.
        let read = rustix::io::read(unix, &mut buffer[held..]).unwrap_or(0);
        buffer.truncate(held + read);
        self.reads.all += u64::from(read > 0);
    }

    /// Waits for bytes and appends them to `buffer`. It is cancel-safe.
    pub(crate) async fn fill(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        buffer.reserve(READ_BYTES);
        let read = self
            .transport
            .io()
            .read_buf(&mut buffer.limit(READ_BYTES))
            .await?;
        self.bytes_since_queue_check += read;
        self.reads.all += 1;
        if read == 0 {
            Err(io::ErrorKind::UnexpectedEof.into())
        } else {
            Ok(())
        }
    }

    /// Works like [`Self::fill`], but first lets the TCP window close, which speeds up a lagging
    /// reader. It is cancel-safe: an interrupted delay resumes.
    pub(crate) async fn fill_coalesced(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        if self.is_unix() {
            if self.transport.queued_bytes()? < WINDOW_CLOSED_MIN_BYTES {
                std::thread::sleep(UNIX_COALESCE_DELAY); // tokio's timer has millisecond resolution
                self.reads.coalesced += 1;
            }
            return self.fill(buffer).await;
        }
        // Check the queue by bytes read and not at every read, because a TLS read returns half as
        // much as a plain one.
        if self.delay.is_none() && self.bytes_since_queue_check >= READ_BYTES {
            self.bytes_since_queue_check = 0;
            let queued = self.transport.queued_bytes()?;
            self.delay = (self.refills.should_delay(queued < self.window_closed_bytes))
                .then(|| CoalesceDelay::new(queued, Instant::now()));
            self.reads.coalesced += u64::from(self.delay.is_some());
        }
        while let Some(delay) = self.delay {
            tokio::time::sleep_until(delay.until).await;
            let queued = self.transport.queued_bytes()?;
            let is_growing = queued > delay.queued_bytes && queued < WINDOW_CLOSED_MAX_BYTES;
            if queued > delay.queued_bytes {
                self.refills = Refills::default();
            }
            if !is_growing && queued >= WINDOW_CLOSED_MIN_BYTES {
                self.window_closed_bytes = queued - queued / 8;
            }
            self.delay = delay.next(queued, Instant::now());
        }
        self.fill(buffer).await
    }

    pub(crate) async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.transport.io().write_all(bytes).await?;
        self.transport.io().flush().await
    }

    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        self.transport.io().shutdown().await
    }
}

/// Connects to the first address of `name` that accepts. The name is resolved again for every
/// connection.
async fn connect_tcp(settings: &PostgresConfig, name: &str, port: u16) -> io::Result<TcpStream> {
    let mut last = io::Error::new(
        io::ErrorKind::NotFound,
        "the host name resolves to no address",
    );
    for address in tokio::net::lookup_host((name, port)).await? {
        match connect_address(settings, address).await {
            Ok(stream) => return Ok(stream),
            Err(e) => last = e,
        }
    }
    Err(last)
}

async fn connect_address(settings: &PostgresConfig, address: SocketAddr) -> io::Result<TcpStream> {
    if let Some(bytes) = settings.receive_buffer_bytes {
        return connect_with(settings, address, bytes).await;
    }
    // The TCP handshake measures one round trip. Try three times, because a busy machine can
    // delay one attempt.
    for _ in 0..3 {
        let asked = Instant::now();
        let stream = connect_with(settings, address, RECEIVE_BUFFER_BYTES).await?;
        if asked.elapsed() < LONG_ROUND_TRIP {
            return Ok(stream);
        }
    }
    connect_with(settings, address, 0).await
}

/// Connects with a receive buffer of this size, or with the system's default if that is 0.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
async fn connect_with(
    settings: &PostgresConfig,
    address: SocketAddr,
    receive_buffer_bytes: usize,
) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    let options = socket2::SockRef::from(&socket);
    if receive_buffer_bytes > 0 {
        // Set the size before connecting, because it also determines the window scale.
        options.set_recv_buffer_size(receive_buffer_bytes)?;
    }
    options.set_tcp_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(5));
    options.set_tcp_keepalive(&keepalive.with_retries(3))?;
    #[cfg(target_os = "linux")]
    options.set_tcp_user_timeout(Some(settings.silence_timeout))?;
    socket.connect(address).await
}

/// Sends an SSLRequest and returns the server's one-byte response (PostgreSQL manual, "SSL Session
/// Encryption").
async fn request_tls(endpoint: &Endpoint, tcp: &mut TcpStream) -> Result<u8> {
    let lost =
        |e| Error::transient(format!("could not negotiate TLS with {endpoint}")).with_source(e);
    let mut request = BytesMut::new();
    postgres_protocol::message::frontend::ssl_request(&mut request);
    tcp.write_all(&request).await.map_err(lost)?;
    tcp.read_u8().await.map_err(lost)
}

fn no_tls(endpoint: &Endpoint) -> Error {
    Error::usage(format!(
        "PostgreSQL at {endpoint} does not support TLS, but postgres.tls_mode (sslmode) requires it"
    ))
    .with_hint(
        "set ssl = on on the server or, on a trusted network only, set tls_mode = \"disable\"",
    )
}

/// Probes the port after a failed connection. Returns a configuration error if the peer is not
/// PostgreSQL or lacks required TLS, and `None` if the failure might be transient.
pub(super) async fn probe_for_misconfiguration(
    Login {
        settings,
        endpoint,
        tls_mode,
        ..
    }: &Login,
) -> Option<Error> {
    let Host::Tcp(name) = &endpoint.host else {
        return None;
    };
    let asking = async {
        let mut tcp = connect_tcp(settings, name, endpoint.port).await.ok()?;
        let mut answer = vec![request_tls(endpoint, &mut tcp).await.ok()?];
        // PostgreSQL responds with one byte and waits, or sends an error.
        let _ = timeout(GREETING_TIMEOUT, tcp.read_buf(&mut answer)).await;
        let needs_tls = !matches!(tls_mode, TlsMode::Disable | TlsMode::Prefer);
        match answer[..] {
            [b'E', ..] | [b'S'] => None,
            [b'N'] => needs_tls.then(|| no_tls(endpoint)),
            _ => {
                let text = answer.utf8_chunks().next()?.valid().chars();
                let text = String::from_iter(text.take_while(|c| !c.is_control()).take(40));
                Some(
                    Error::usage(format!("{endpoint} is not a PostgreSQL server"))
                        .because(format!("it responded with {text:?}"))
                        .with_hint("correct the host and port in postgres.url"),
                )
            }
        }
    };
    timeout(PROBE_TIMEOUT, asking).await.ok()?
}

async fn negotiate(login: &Login, mut tcp: TcpStream) -> Result<Transport> {
    let (endpoint, mode) = (&login.endpoint, login.tls_mode);
    if mode == TlsMode::Disable {
        return Ok(Transport::Tcp(tcp));
    }
    match request_tls(endpoint, &mut tcp).await? {
        b'S' => {
            let stream = tls::connector(&login.settings.tls, mode, endpoint)?
                .handshake(tcp)
                .await
                .map_err(|e| {
                    let what = format!("could not connect to PostgreSQL at {endpoint}");
                    tls::configuration_error(&what, &e).unwrap_or_else(|| {
                        Error::transient(format!("{what}: the TLS handshake was interrupted"))
                            .with_source(e)
                    })
                })?;
            Ok(Transport::Tls(Box::new(stream)))
        }
        b'N' if mode == TlsMode::Prefer => Ok(Transport::Tcp(tcp)),
        b'N' => Err(no_tls(endpoint)),
        _ => Err(Error::transient(format!(
            "PostgreSQL at {endpoint} sent an invalid response to the TLS request"
        ))),
    }
}

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Io for S {}

impl Transport {
    fn io(&mut self) -> &mut dyn Io {
        match self {
            Self::Tcp(stream) => stream,
            Self::Unix(stream) => stream,
            Self::Tls(stream) => stream,
        }
    }

    /// Returns the number of bytes in the kernel's receive queue.
    fn queued_bytes(&self) -> io::Result<usize> {
        let socket = match self {
            Self::Unix(unix) => unix.as_fd(),
            Self::Tcp(tcp) => tcp.as_fd(),
            Self::Tls(stream) => stream.socket().as_fd(),
        };
        Ok(rustix::io::ioctl_fionread(socket)? as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how long a read is delayed if the receive queue has `queued(t)` bytes after `t` ms.
    fn delay_ms(queued: impl Fn(usize) -> usize) -> usize {
        let began = Instant::now();
        let mut delay = CoalesceDelay::new(queued(0), began);
        loop {
            let ms = (delay.until - began).as_millis() as usize;
            match delay.next(queued(ms), delay.until) {
                Some(next) => delay = next,
                None => return ms,
            }
        }
    }

    #[test]
    fn only_a_window_that_closes_slowly_gives_the_server_a_head_start() {
        assert_eq!(delay_ms(|_| 100_000), 1);
        assert_eq!(delay_ms(|ms| 100_000 + ms.min(1) * 60_000), 2);
        assert_eq!(delay_ms(|ms| 100_000 + ms.min(3) * 20_000), 4 + 8);
        assert_eq!(delay_ms(|ms| ms.min(3) * 400), 4, "the server went idle");
    }

    #[test]
    fn events_that_trickle_in_do_not_wait_for_the_window_to_close() {
        assert_eq!(delay_ms(|ms| ms * 400), 20);
    }

    #[test]
    fn delays_stop_while_every_read_refills_the_queue() {
        let mut refills = Refills::default();
        for cycle in 0..20 {
            assert!(!refills.should_delay(false));
            assert_eq!(refills.should_delay(true), cycle < REFILLS_WITHOUT_DELAY);
        }
        assert!(refills.should_delay(true), "the server has nothing queued");
        assert!(!refills.should_delay(false));
        assert!(refills.should_delay(true));
    }
}
