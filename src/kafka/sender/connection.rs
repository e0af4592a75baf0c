//! One connection to a broker. It has one request at a time, so a new login cannot race with another request.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{ApiVersionsRequest, SaslAuthenticateRequest, SaslHandshakeRequest};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::time::{Instant, timeout};
use tokio_openssl::SslStream;

use super::messages::{self, ANSWER_BYTES_MAX, Api, text};
use super::reports::named;
use super::sasl;
use super::settings::{Address, Settings, SocketOptions};
use crate::core::sender::addresses::Rotation;
use crate::core::sender::codes::{Code, NONE};
use crate::error::blocking;
use crate::kafka::client::broker_errors::Symptom;

/// The share of a SASL session's lifetime after which the client logs in again (KIP-368).
const SESSION_SHARE: f64 = 0.8;
/// A listener without SASL answers the handshake with this.
const ILLEGAL_SASL_STATE: Code = 34;
/// The first version of ApiVersions whose answer has features.
const FEATURES_VERSION: i16 = 3;
const READ_BYTES: usize = 4096;

/// Why a connection is unusable, and the text of the underlying error.
#[derive(Debug)]
pub(super) struct Broken(pub Symptom, pub String);

fn broken<E: Display>(symptom: Symptom) -> impl Fn(E) -> Broken {
    move |error| Broken(symptom, error.to_string())
}

pub(super) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Broken>>,
) -> Result<T, Broken> {
    let late = |_| {
        Broken(
            Symptom::Silent,
            format!("timed out after {} ms", limit.as_millis()),
        )
    };
    timeout(limit, work).await.map_err(late)?
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    fn socket(&self) -> &TcpStream;
}

impl Stream for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl Stream for SslStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref()
    }
}

/// After an error or a cancelled call, it must be dropped.
pub(super) struct Connection<'a> {
    settings: &'a Settings,
    stream: Box<dyn Stream>,
    received: BytesMut,
    versions: Vec<ApiVersion>,
    correlation_id: i32,
    is_awaiting: bool,
    login_due: Option<Instant>,
}

impl<'a> Connection<'a> {
    /// Connects and logs in. `limit` is the caller's timeout, which the host's addresses share.
    pub(super) async fn open(
        address: &Address,
        settings: &'a Settings,
        rotation: &mut Rotation<Address>,
        limit: Duration,
    ) -> Result<Self, Broken> {
        let socket = connect(address, &settings.socket, rotation, limit).await?;
        let stream: Box<dyn Stream> = match &settings.tls {
            None => Box::new(socket),
            Some(tls) => {
                let session = tls.session(&address.host);
                let stream = session.and_then(|session| SslStream::new(session, socket));
                let mut stream = stream.map_err(broken(Symptom::Tls))?;
                let handshake = Pin::new(&mut stream).connect().await;
                handshake.map_err(|e| of_stream(e, Symptom::HangsUp))?;
                Box::new(stream)
            }
        };
        let mut connection = Connection {
            settings,
            stream,
            received: BytesMut::new(),
            versions: Vec::new(),
            correlation_id: 0,
            is_awaiting: false,
            login_due: None,
        };
        let versions = connection.exchange(&ApiVersionsRequest::default()).await?;
        connection.versions = versions.api_keys;
        connection.log_in().await?;
        Ok(connection)
    }

    pub(super) async fn call<R: Api>(&mut self, request: &R) -> Result<R::Response, Broken> {
        if self.login_due.is_some_and(|due| due <= Instant::now()) {
            Box::pin(self.log_in()).await?;
        }
        self.exchange(request).await
    }

    /// Returns the highest version of a feature that the broker supports (KIP-584), if it tells.
    pub(super) async fn supported(&mut self, feature: &str) -> Option<i16> {
        let request = ApiVersionsRequest::default()
            .with_client_software_name(text(env!("CARGO_PKG_NAME")))
            .with_client_software_version(text(env!("CARGO_PKG_VERSION")));
        let answer = self.exchange_as(&request, FEATURES_VERSION).await.ok()?;
        let mut features = answer.supported_features.iter();
        Some(features.find(|it| &*it.name == feature)?.max_version)
    }

    /// Completes when the broker closes an idle connection, or sends something unasked. Cancel-safe.
    pub(super) async fn closed(&mut self) {
        let _ = self.stream.read_u8().await;
    }

    async fn log_in(&mut self) -> Result<(), Broken> {
        let Some(mechanism) = self.settings.mechanism.clone() else {
            return Ok(());
        };
        let handshake = SaslHandshakeRequest::default().with_mechanism(text(&mechanism));
        let kafka = self.settings.kafka.clone();
        let begin = move || sasl::begin(&mechanism, &kafka).map(Some);
        let mut turn = in_thread(Symptom::NoCredentials, begin).await?;
        match self.exchange(&handshake).await?.error_code {
            NONE => {}
            code @ ILLEGAL_SASL_STATE => return Err(broken(Symptom::OtherProtocol)(named(code))),
            code => return Err(broken(Symptom::LoginRejected)(named(code))),
        }
        while let Some((message, expected)) = turn {
            let sent = Instant::now();
            let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
            let reply = self.exchange(&request).await?;
            if reply.error_code != NONE {
                let why = reply.error_message.map(|why| why.to_string());
                let why = why.unwrap_or_else(|| named(reply.error_code).to_string());
                return Err(Broken(Symptom::LoginRejected, why));
            }
            let lifetime = u64::try_from(reply.session_lifetime_ms).ok();
            let lifetime = lifetime.filter(|ms| *ms > 0).map(Duration::from_millis);
            self.login_due = lifetime.and_then(|it| sent.checked_add(it.mul_f64(SESSION_SHARE)));
            let next = move || expected.after(&reply.auth_bytes);
            turn = in_thread(Symptom::LoginRejected, next).await?;
        }
        Ok(())
    }

    /// Returns the highest version of a request that both sides know.
    pub(super) fn version<R: Api>(&self) -> Result<i16, Broken> {
        if R::KEY == ApiVersionsRequest::KEY {
            return Ok(0);
        }
        let offered = self.versions.iter().find(|api| api.api_key == R::KEY);
        let is_offered = |version: &i16| {
            offered.is_some_and(|api| (api.min_version..=api.max_version).contains(version))
        };
        R::VERSIONS.rev().find(is_offered).ok_or_else(|| {
            let why = format!("it takes no {} of versions {:?}", R::NAME, R::VERSIONS);
            Broken(Symptom::Unsupported, why)
        })
    }

    async fn exchange<R: Api>(&mut self, request: &R) -> Result<R::Response, Broken> {
        self.exchange_as(request, self.version::<R>()?).await
    }

    async fn exchange_as<R: Api>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<R::Response, Broken> {
        self.correlation_id = self.correlation_id.checked_add(1).unwrap_or(0);
        let id = self.correlation_id;
        let frame = messages::frame(request, version, id, &self.settings.client_id);
        let frame = frame.map_err(broken(Symptom::Unsupported))?;
        let answer = self.round_trip(frame).await?;
        messages::decode::<R>(answer, version, id)
            .map_err(|e| Broken(Symptom::OtherProtocol, format!("invalid answer: {e}")))
    }

    async fn round_trip(&mut self, frame: BytesMut) -> Result<Bytes, Broken> {
        let closed = match self.versions.is_empty() {
            true => Symptom::HangsUp,
            false => Symptom::Closed,
        };
        let failed = |e: io::Error| of_stream(e, closed);
        self.is_awaiting = true;
        self.stream.write_all(&frame).await.map_err(failed)?;
        drop(frame);
        loop {
            if let Some(length) = self.received.first_chunk() {
                let length = u32::from_be_bytes(*length) as usize;
                if length > ANSWER_BYTES_MAX {
                    let why = format!("an answer of {length} bytes exceeds {ANSWER_BYTES_MAX}");
                    return Err(Broken(Symptom::OtherProtocol, why));
                }
                if self.received.len() >= 4 + length {
                    self.is_awaiting = false;
                    self.received.advance(4);
                    return Ok(self.received.split_to(length).freeze());
                }
            }
            self.received.reserve(READ_BYTES);
            let read = self.stream.read_buf(&mut self.received).await;
            if read.map_err(failed)? == 0 {
                return Err(Broken(closed, "disconnected".to_owned()));
            }
        }
    }
}

impl Drop for Connection<'_> {
    /// Makes the kernel discard an abandoned request, which it would otherwise deliver after an outage.
    fn drop(&mut self) {
        if self.is_awaiting {
            let _ = SockRef::from(self.stream.socket()).set_linger(Some(Duration::ZERO));
        }
    }
}

/// Classifies an error of a socket or of OpenSSL. `closed` is the symptom if the broker has hung up.
fn of_stream(error: impl Display, closed: Symptom) -> Broken {
    let reason = error.to_string();
    let tls = Symptom::of_tls(&reason).filter(|_| !reason.contains("unexpected eof"));
    Broken(tls.unwrap_or(closed), reason)
}

async fn in_thread<T: Send + 'static, E: Display + Send + 'static>(
    symptom: Symptom,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Broken> {
    let result = blocking("logs in to Kafka", work).await;
    result.map_err(broken(symptom))?.map_err(broken(symptom))
}

/// Tries each of a host's addresses, until one accepts the connection.
async fn connect(
    address: &Address,
    options: &SocketOptions,
    rotation: &mut Rotation<Address>,
    limit: Duration,
) -> Result<TcpStream, Broken> {
    let found = lookup_host((&*address.host, address.port)).await;
    let found = found.map_err(broken(Symptom::Unresolved))?;
    let mut allowed = Vec::from_iter(found.filter(|found| match found {
        SocketAddr::V4(_) => options.allows_ipv4,
        SocketAddr::V6(_) => options.allows_ipv6,
    }));
    let mut failure = broken(Symptom::Unresolved)("no address of broker.address.family");
    rotation.sort(&mut allowed);
    for &found in &allowed {
        rotation.dial(found);
        let attempt = async {
            connect_to(found, options)
                .await
                .map_err(broken(Symptom::Refused))
        };
        match within(limit / allowed.len() as u32, attempt).await {
            Ok(stream) => return Ok(stream),
            Err(why) => failure = why,
        }
    }
    Err(failure)
}

async fn connect_to(address: SocketAddr, options: &SocketOptions) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_keepalive(options.keepalive)?;
    socket.set_nodelay(options.no_delay)?;
    if options.send_bytes > 0 {
        socket.set_send_buffer_size(options.send_bytes)?;
    }
    if options.receive_bytes > 0 {
        socket.set_recv_buffer_size(options.receive_bytes)?;
    }
    socket.connect(address).await
}
