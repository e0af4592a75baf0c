//! A proxy that speaks the Kafka protocol, so that a test can delay, reject or orphan single requests.
//!
//! It works in front of any plaintext broker or cluster: it replaces the brokers' addresses in responses with its own.
//! Like a broker, it handles the requests of one connection in order. Formats are those of Kafka's protocol guide.

use std::collections::HashSet;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use super::servers::free_port;

pub const PRODUCE: i16 = 0;
pub const FETCH: i16 = 1;
pub const METADATA: i16 = 3;
pub const API_VERSIONS: i16 = 18;
pub const CREATE_TOPICS: i16 = 19;
pub const END_TXN: i16 = 26;
pub const DESCRIBE_CONFIGS: i16 = 32;
/// Produce, Metadata, FindCoordinator and DescribeCluster: their responses contain broker addresses.
const WITH_ADDRESSES: [i16; 4] = [PRODUCE, METADATA, 10, 60];

/// The `client.id` that a Java producer must have.
pub const JAVA_CLIENT_ID: &str = "java-producer";

pub const NOT_LEADER_OR_FOLLOWER: i16 = 6;
pub const POLICY_VIOLATION: i16 = 44;
pub const DUPLICATE_SEQUENCE_NUMBER: i16 = 46;
pub const UNKNOWN_PRODUCER_ID: i16 = 59;
/// The errors of a Produce response that Kafka's `Errors.java` marks as retriable: CORRUPT_MESSAGE,
/// UNKNOWN_TOPIC_OR_PARTITION, LEADER_NOT_AVAILABLE, NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT, REPLICA_NOT_AVAILABLE,
/// NETWORK_EXCEPTION, NOT_ENOUGH_REPLICAS, NOT_ENOUGH_REPLICAS_AFTER_APPEND, KAFKA_STORAGE_ERROR and
/// THROTTLING_QUOTA_EXCEEDED.
pub const RETRIABLE: [i16; 11] = [2, 3, 5, 6, 7, 9, 13, 19, 20, 56, 89];

pub struct Request {
    pub api_key: i16,
    /// The proxy's port at which the request has arrived.
    pub port: u16,
    /// The client's port, which identifies its connection.
    pub connection: u16,
    /// librdkafka sends one batch in each Produce request. The Java producer's are not parsed.
    pub batch: Option<Batch>,
}

#[derive(Debug, Clone)]
pub struct Batch {
    pub topic: String,
    pub partition: i32,
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub records: i32,
}

impl Request {
    /// Returns the batch if this is a Produce request for the topic.
    pub fn batch_for(&self, topic: &str) -> Option<&Batch> {
        self.batch.as_ref().filter(|batch| batch.topic == topic)
    }
}

/// What the proxy does with one request. To delay a request, block in the rule.
pub enum Action {
    Forward,
    /// Changes the request, which includes its length, and forwards it.
    EditRequest(fn(&mut [u8])),
    /// Forwards the request, and changes the response, which includes its length.
    EditResponse(fn(&mut [u8])),
    /// Forwards the request, and replaces the response, which includes its length.
    Rewrite(Box<Rewrite>),
    /// Answers a Produce request with this error code; the broker never sees it.
    Reject(i16),
    /// Forwards a Produce request, and answers with this error code whatever the broker has done.
    FailAfterAppend(i16),
    /// Forwards the request, and closes the connection instead of answering.
    DropResponse,
    /// Closes the client's connection, forwards the request once `until` has returned, and then calls `then`.
    Orphan {
        until: Box<dyn FnOnce() + Send>,
        then: Box<dyn FnOnce() + Send>,
    },
}

type Rewrite = dyn FnOnce(&[u8]) -> Vec<u8>;
type Rule = dyn Fn(&Request) -> Action + Send + Sync;
type Observer = dyn Fn(i16, Instant) + Send + Sync;

struct Shared {
    /// Each broker's port, and the proxy's port for it.
    ports: Vec<(u16, u16)>,
    rule: RwLock<Arc<Rule>>,
    observer: OnceLock<Box<Observer>>,
    round_trip_micros: AtomicU64,
    overlaps: AtomicU64,
    connections: AtomicU64,
    connections_max: AtomicU64,
}

#[derive(Clone)]
pub struct KafkaProxy(Arc<Shared>);

impl KafkaProxy {
    /// Starts a proxy for `brokers`, a list of `127.0.0.1:port`. It serves until the process ends.
    pub fn start(brokers: &str) -> Self {
        let port = |broker: &str| broker.rsplit_once(':').unwrap().1.parse().unwrap();
        let shared = Arc::new(Shared {
            ports: brokers
                .split(',')
                .map(|broker| (port(broker), free_port()))
                .collect(),
            rule: RwLock::new(Arc::new(|_: &Request| Action::Forward)),
            observer: OnceLock::new(),
            round_trip_micros: AtomicU64::new(0),
            overlaps: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            connections_max: AtomicU64::new(u64::MAX),
        });
        for &(broker, own) in &shared.ports {
            let listener = TcpListener::bind(("127.0.0.1", own)).unwrap();
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                for client in listener.incoming().map_while(Result::ok) {
                    let shared = Arc::clone(&shared);
                    thread::spawn(move || {
                        let open = shared.connections.fetch_add(1, Ordering::Relaxed);
                        if open < shared.connections_max.load(Ordering::Relaxed) {
                            let _ = serve(&shared, &client, broker); // either side may disconnect at any time
                        }
                        shared.connections.fetch_sub(1, Ordering::Relaxed);
                        let _ = client.shutdown(Shutdown::Both);
                    });
                }
            });
        }
        KafkaProxy(shared)
    }

    /// Returns the bootstrap list for clients.
    pub fn brokers(&self) -> String {
        self.0
            .ports
            .iter()
            .map(|(_, own)| format!("127.0.0.1:{own}"))
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Replaces the rule that decides what happens to each request.
    pub fn set_rule(&self, rule: impl Fn(&Request) -> Action + Send + Sync + 'static) {
        *self.0.rule.write().unwrap() = Arc::new(rule);
    }

    /// Calls `observer` with each request's API key and time of arrival, just before its response is sent.
    pub fn observe(&self, observer: impl Fn(i16, Instant) + Send + Sync + 'static) {
        assert!(self.0.observer.set(Box::new(observer)).is_ok());
    }

    /// Adds network latency: requests on one connection wait at the same time, not one after the other.
    pub fn set_round_trip(&self, time: Duration) {
        self.0
            .round_trip_micros
            .store(time.as_micros().try_into().unwrap(), Ordering::Relaxed);
    }

    /// Closes new connections while this many are open, as a broker does at `max.connections.per.ip`.
    pub fn limit_connections(&self, most: u64) {
        self.0.connections_max.store(most, Ordering::Relaxed);
    }

    /// Returns how often a batch arrived while an earlier one for its partition was unanswered on the same connection.
    pub fn overlaps(&self) -> u64 {
        self.0.overlaps.load(Ordering::Relaxed)
    }
}

fn serve(shared: &Arc<Shared>, mut client: &TcpStream, broker: u16) -> io::Result<()> {
    let mut broker = TcpStream::connect(("127.0.0.1", broker))?;
    client.set_nodelay(true)?;
    broker.set_nodelay(true)?;
    let unanswered = Arc::new(Mutex::new(HashSet::new()));
    let (arrived, requests) = mpsc::channel();
    let mut reader = client.try_clone()?;
    let ports = (client.local_addr()?.port(), client.peer_addr()?.port());
    let counter = Arc::clone(shared);
    let pending = Arc::clone(&unanswered);
    thread::spawn(move || {
        while let Ok(frame) = read_frame(&mut reader) {
            let request = parse(&frame, ports);
            if let Some(batch) = &request.batch
                && !pending
                    .lock()
                    .unwrap()
                    .insert((batch.topic.clone(), batch.partition))
            {
                counter.overlaps.fetch_add(1, Ordering::Relaxed);
            }
            if arrived.send((Instant::now(), frame, request)).is_err() {
                return;
            }
        }
    });
    for (at, mut frame, request) in requests {
        let due = at + Duration::from_micros(shared.round_trip_micros.load(Ordering::Relaxed));
        thread::sleep(due.saturating_duration_since(Instant::now())); // simulated latency
        let rule = Arc::clone(&shared.rule.read().unwrap());
        let action = rule(&request);
        if let Action::EditRequest(edit) = &action {
            edit(&mut frame);
        }
        let mut forward = || {
            broker
                .write_all(&frame)
                .and_then(|()| read_frame(&mut broker))
        };
        let failure = |code| {
            error_response(
                &frame,
                request.batch.as_ref().expect("a Produce request"),
                code,
            )
        };
        let mut response = match action {
            Action::Forward | Action::EditRequest(_) => forward()?,
            Action::EditResponse(edit) => {
                let mut response = forward()?;
                edit(&mut response);
                response
            }
            Action::Rewrite(rewrite) => rewrite(&forward()?),
            Action::Reject(code) => failure(code),
            Action::FailAfterAppend(code) => forward().map(|_| failure(code))?,
            Action::DropResponse => return forward().map(drop),
            Action::Orphan { until, then } => {
                client.shutdown(Shutdown::Both)?;
                until();
                return forward().map(|_| then());
            }
        };
        if WITH_ADDRESSES.contains(&request.api_key) {
            replace_addresses(&mut response, &shared.ports);
        }
        if let Some(batch) = request.batch {
            unanswered
                .lock()
                .unwrap()
                .remove(&(batch.topic, batch.partition));
        }
        if let Some(observer) = shared.observer.get() {
            observer(request.api_key, at);
        }
        client.write_all(&response)?;
    }
    Ok(())
}

/// Reads one message, with its length.
fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut frame = length.to_vec();
    frame.resize(4 + u32::from_be_bytes(length) as usize, 0);
    stream.read_exact(&mut frame[4..])?;
    Ok(frame)
}

/// In every version of these responses a broker's port directly follows its host.
fn replace_addresses(response: &mut [u8], ports: &[(u16, u16)]) {
    const HOST: &[u8] = b"127.0.0.1\0\0";
    for at in 0..response.len().saturating_sub(HOST.len() + 1) {
        if response[at..].starts_with(HOST) {
            let port = &mut response[at + HOST.len()..][..2];
            if let Some((_, own)) = ports
                .iter()
                .find(|(broker, _)| broker.to_be_bytes() == *port)
            {
                port.copy_from_slice(&own.to_be_bytes());
            }
        }
    }
}

struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn bytes(&mut self, count: usize) -> &'a [u8] {
        self.0.split_off(..count).expect("a complete request")
    }

    fn array<const N: usize>(&mut self) -> [u8; N] {
        self.bytes(N).try_into().unwrap()
    }

    fn varint(&mut self) -> usize {
        let [byte] = self.array();
        usize::from(byte & 0x7f) | if byte < 0x80 { 0 } else { self.varint() << 7 }
    }

    fn compact(&mut self) -> &'a [u8] {
        let length = self.varint().saturating_sub(1);
        self.bytes(length)
    }
}

fn parse(frame: &[u8], (port, connection): (u16, u16)) -> Request {
    let mut fields = Fields(&frame[4..]);
    let api_key = i16::from_be_bytes(fields.array());
    let version = i16::from_be_bytes(fields.array());
    // The correlation id and the length of the client id precede it.
    let is_from_java = fields.0[6..].starts_with(JAVA_CLIENT_ID.as_bytes());
    if api_key != PRODUCE || is_from_java {
        return Request {
            api_key,
            port,
            connection,
            batch: None,
        };
    }
    assert!(
        (9..=12).contains(&version),
        "Produce version {version} has another format"
    );
    fields.bytes(4); // correlation id
    let client_id = i16::from_be_bytes(fields.array());
    fields.bytes(client_id.max(0) as usize + 1); // and no tagged fields
    fields.compact(); // transactional id
    fields.bytes(2 + 4 + 1); // acks, timeout, one topic
    let topic = String::from_utf8(fields.compact().to_vec()).unwrap();
    fields.bytes(1); // one partition
    let partition = i32::from_be_bytes(fields.array());
    let mut header = Fields(&fields.compact()[43..]);
    let producer_id = i64::from_be_bytes(header.array());
    let producer_epoch = i16::from_be_bytes(header.array());
    header.bytes(4); // base sequence
    let records = i32::from_be_bytes(header.array());
    Request {
        api_key,
        port,
        connection,
        batch: Some(Batch {
            topic,
            partition,
            producer_id,
            producer_epoch,
            records,
        }),
    }
}

/// Makes a Metadata response (version 12 or later) list a broker at each of these ports, numbered
/// from 1, and name `leader` as the controller and the leader of every partition.
pub fn rewrite_metadata(response: &[u8], ports: &[u16], leader: i32) -> Vec<u8> {
    let (header, rest) = response[4..].split_at(4 + 1 + 4); // correlation id, no tagged fields, throttle time
    let mut fields = Fields(rest);
    for _ in 1..fields.varint() {
        fields.bytes(4); // id
        fields.compact(); // host
        fields.bytes(4); // port
        fields.compact(); // rack
        fields.bytes(1); // no tagged fields
    }
    let mut body = [header, &[u8::try_from(ports.len() + 1).unwrap()]].concat();
    for (id, &port) in (1_i32..).zip(ports) {
        body.extend(id.to_be_bytes());
        body.extend(b"\x0a127.0.0.1");
        body.extend(i32::from(port).to_be_bytes());
        body.extend([0, 0]); // no rack or tagged fields
    }
    body.extend(fields.0);
    let mut replace_broker_id = |fields: &mut Fields<'_>| {
        let at = body.len() - fields.0.len();
        body[at..at + 4].copy_from_slice(&leader.to_be_bytes());
        fields.bytes(4);
    };
    fields.compact(); // cluster id
    replace_broker_id(&mut fields);
    for _ in 1..fields.varint() {
        fields.bytes(2); // error code
        fields.compact(); // name
        fields.bytes(16 + 1); // id, whether it is internal
        for _ in 1..fields.varint() {
            fields.bytes(2 + 4); // error code, partition
            replace_broker_id(&mut fields);
            fields.bytes(4); // leader epoch
            for _ in ["replicas", "in-sync replicas", "offline replicas"] {
                let count = fields.varint().saturating_sub(1);
                fields.bytes(4 * count);
            }
            fields.bytes(1); // no tagged fields
        }
        fields.bytes(4 + 1); // authorized operations, no tagged fields
    }
    [&u32::try_from(body.len()).unwrap().to_be_bytes()[..], &body].concat()
}

fn error_response(request: &[u8], batch: &Batch, code: i16) -> Vec<u8> {
    let name_length = u8::try_from(batch.topic.len() + 1)
        .ok()
        .filter(|n| *n < 0x80)
        .expect("a short name");
    let body = [
        &request[8..12], // correlation id
        &[0, 2, name_length],
        batch.topic.as_bytes(),
        &[2],
        &batch.partition.to_be_bytes(),
        &code.to_be_bytes(),
        &[0xff; 24],   // no base offset, append time or log start offset
        &[1, 0, 0, 0], // no record errors, message or tagged fields
        &[0; 5],       // no throttle time or tagged fields
    ]
    .concat();
    [&u32::try_from(body.len()).unwrap().to_be_bytes()[..], &body].concat()
}
