//! A proxy that speaks the Kafka protocol, so that a test can delay, reject or orphan single requests.
//!
//! It works in front of any plaintext broker or cluster: it replaces the brokers' addresses in responses with its own.
//! Like a broker, it handles the requests of one connection in order. Formats are those of Kafka's protocol guide.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use super::servers::free_port;

pub const PRODUCE: i16 = 0;
pub const FETCH: i16 = 1;
pub const LIST_OFFSETS: i16 = 2;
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
    pub version: i16,
    pub correlation_id: i32,
    /// The proxy's port at which the request has arrived.
    pub port: u16,
    /// The client's port, which identifies its connection.
    pub connection: u16,
    /// The batches of a Produce request. librdkafka sends one. The Java producer's are not parsed, nor those of versions without zstd.
    pub batches: Vec<Batch>,
    /// Where the topics of a Produce request begin.
    topics_at: usize,
}

#[derive(Debug, Clone)]
pub struct Batch {
    pub topic: String,
    pub partition: i32,
    pub producer_id: i64,
    pub producer_epoch: i16,
    sequence: i32,
    pub records: i32,
    /// The compression type in the batch's attributes.
    pub codec: u8,
    /// Where the request has the partition's entry.
    entry: Range<usize>,
}

impl Batch {
    pub fn bytes(&self) -> usize {
        self.entry.len()
    }

    fn shares_partition(&self, other: &Batch) -> bool {
        self.partition == other.partition && self.topic == other.topic
    }
}

impl Request {
    /// Returns the first batch for the topic. [`KafkaProxy::set_batch_rule`] sees each one.
    pub fn batch_for(&self, topic: &str) -> Option<&Batch> {
        self.batches.iter().find(|batch| batch.topic == topic)
    }

    /// Returns the action that fails the batch at `index`, and forwards the others.
    pub fn fail_one(&self, index: usize, outcome: Outcome) -> Action {
        let mut outcomes = vec![Outcome::Forwarded; self.batches.len()];
        outcomes[index] = outcome;
        Action::PerBatch(outcomes)
    }
}

/// What happens to one batch of a Produce request; see the [`Action`]s of similar names.
#[derive(Clone, Copy)]
pub enum Outcome {
    Forwarded,
    Rejected(i16),
    FailedAfterAppend(i16),
}

/// What the proxy does with one request. To delay a request, block in the rule.
pub enum Action {
    Forward,
    /// Changes the request, which includes its length, and forwards it.
    EditRequest(fn(&mut [u8])),
    /// Forwards the request, and changes the response, which includes its length.
    EditResponse(fn(&mut [u8])),
    /// Forwards the request, and replaces the response, given with its length and its version.
    Rewrite(Box<Rewrite>),
    /// Answers a Produce request with this error code; the broker never sees it.
    Reject(i16),
    /// Forwards a Produce request, and answers with this error code whatever the broker has done.
    FailAfterAppend(i16),
    /// Has an outcome for each batch of a Produce request.
    PerBatch(Vec<Outcome>),
    /// Forwards the request, and closes the connection instead of answering.
    DropResponse,
    /// Closes the client's connection, forwards the request once `until` has returned, and then calls `then`.
    Orphan {
        until: Box<dyn FnOnce() + Send>,
        then: Box<dyn FnOnce() + Send>,
    },
}

/// The proxy's port and the client's.
type Connection = (u16, u16);
type Rewrite = dyn FnOnce(&[u8], i16) -> Vec<u8>;
type Rule = dyn Fn(&Request) -> Action + Send + Sync;
type Observer = dyn Fn(i16, Instant) + Send + Sync;

struct Shared {
    /// Each broker's port, and the proxy's port for it.
    ports: Vec<(u16, u16)>,
    rule: RwLock<Arc<Rule>>,
    observer: OnceLock<Box<Observer>>,
    round_trip_micros: AtomicU64,
    overlaps: AtomicU64,
    /// The batches that wait for an answer, each with its open connection.
    unanswered: Mutex<Vec<(Connection, Batch)>>,
    connections: AtomicU64,
    connections_max: AtomicU64,
}

impl Shared {
    fn note_arrival(&self, connection: Connection, batch: &Batch) {
        let producer = |batch: &Batch| (batch.producer_id, batch.producer_epoch);
        let mut unanswered = self.unanswered.lock().unwrap();
        let overlaps = unanswered.iter().any(|(other, earlier)| {
            let follows = producer(earlier) == producer(batch) && earlier.sequence < batch.sequence;
            earlier.shares_partition(batch) && (*other == connection || follows)
        });
        self.overlaps.fetch_add(overlaps.into(), Ordering::Relaxed);
        unanswered.push((connection, batch.clone()));
    }

    fn forget(&self, connection: Connection, is_over: impl Fn(&Batch) -> bool) {
        let mut unanswered = self.unanswered.lock().unwrap();
        unanswered.retain(|(other, batch)| *other != connection || !is_over(batch));
    }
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
            unanswered: Mutex::default(),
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

    /// Sets a rule that sees each batch as a request of its own, and can fail it alone. Any other
    /// action applies to the whole request.
    pub fn set_batch_rule(&self, rule: impl Fn(&Request) -> Action + Send + Sync + 'static) {
        self.set_rule(move |request| {
            if request.batches.len() < 2 {
                return rule(request);
            }
            let mut outcomes = Vec::new();
            for batch in &request.batches {
                let alone = Request {
                    batches: vec![batch.clone()],
                    ..*request
                };
                outcomes.push(match rule(&alone) {
                    Action::Forward => Outcome::Forwarded,
                    Action::Reject(code) => Outcome::Rejected(code),
                    Action::FailAfterAppend(code) => Outcome::FailedAfterAppend(code),
                    other => return other,
                });
            }
            Action::PerBatch(outcomes)
        });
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

    /// Returns how often a batch arrived while an earlier one for its partition was unanswered, on the
    /// same connection or from the same producer and epoch. A batch that is merely sent again on
    /// another connection does not count.
    pub fn overlaps(&self) -> u64 {
        self.0.overlaps.load(Ordering::Relaxed)
    }

    /// Makes the partitions look empty in the next ListOffsets response of each connection, as a new
    /// leader can. Returns the number of responses in which the broker has reported records.
    pub fn outdate_first_end_offsets(&self) -> Arc<AtomicU64> {
        let answers = Arc::new(AtomicU64::new(0));
        let (counted, misled) = (answers.clone(), Arc::new(Mutex::new(BTreeSet::new())));
        self.set_rule(move |request| {
            if request.api_key != LIST_OFFSETS {
                return Action::Forward;
            }
            let (counted, misled, connection) =
                (counted.clone(), misled.clone(), request.connection);
            Action::Rewrite(Box::new(move |response, _| {
                let outdated = without_offsets(response);
                if outdated != response {
                    counted.fetch_add(1, Ordering::SeqCst);
                    if misled.lock().unwrap().insert(connection) {
                        return outdated;
                    }
                }
                response.to_vec()
            }))
        });
        answers
    }

    /// Fails the next `times` ListOffsets responses for `topic` with an error code. Returns the number
    /// of those that are left.
    pub fn withhold_offsets(&self, topic: &str, code: i16, times: u64) -> Arc<AtomicU64> {
        let left = Arc::new(AtomicU64::new(times));
        let (counted, topic) = (left.clone(), topic.to_owned());
        self.set_rule(move |request| {
            if request.api_key != LIST_OFFSETS {
                return Action::Forward;
            }
            let (left, topic) = (counted.clone(), topic.clone());
            Action::Rewrite(Box::new(move |response, _| {
                let (mut changed, mut fields) = (response.to_vec(), Fields(response));
                fields.bytes(4 + 4 + 1 + 4); // length, correlation id, no tagged fields, throttle time
                fields.varint(); // topics
                let is_topic = fields.compact() == topic.as_bytes();
                fields.varint(); // partitions
                fields.bytes(4); // the first one's index
                if is_topic && left.load(Ordering::SeqCst) > 0 {
                    left.fetch_sub(1, Ordering::SeqCst);
                    let at = response.len() - fields.0.len();
                    changed[at..at + 2].copy_from_slice(&code.to_be_bytes());
                }
                changed
            }))
        });
        left
    }
}

fn serve(shared: &Arc<Shared>, mut client: &TcpStream, broker: u16) -> io::Result<()> {
    let broker = TcpStream::connect(("127.0.0.1", broker))?;
    client.set_nodelay(true)?;
    broker.set_nodelay(true)?;
    let (arrived, requests) = mpsc::channel();
    let reader = client.try_clone()?;
    let ports = (client.local_addr()?.port(), client.peer_addr()?.port());
    let counter = Arc::clone(shared);
    thread::spawn(move || {
        while let Ok(frame) = read_frame(&reader) {
            let request = parse(&frame, ports);
            for batch in &request.batches {
                counter.note_arrival(ports, batch);
            }
            if arrived.send((Instant::now(), frame, request)).is_err() {
                break;
            }
        }
        counter.forget(ports, |_| true);
    });
    for (at, mut frame, request) in requests {
        let due = at + Duration::from_micros(shared.round_trip_micros.load(Ordering::Relaxed));
        thread::sleep(due.saturating_duration_since(Instant::now())); // simulated latency
        let rule = Arc::clone(&shared.rule.read().unwrap());
        let action = rule(&request);
        if let Action::EditRequest(edit) = &action {
            edit(&mut frame);
        }
        let forward = || exchange(&broker, &frame);
        let produce = |outcomes: &[Outcome]| produce(&broker, &frame, &request, outcomes);
        let fail_all = |outcome: Outcome| produce(&vec![outcome; request.batches.len()]);
        let mut response = match action {
            Action::Forward | Action::EditRequest(_) => forward()?,
            Action::EditResponse(edit) => {
                let mut response = forward()?;
                edit(&mut response);
                response
            }
            Action::Rewrite(rewrite) => rewrite(&forward()?, request.version),
            Action::Reject(code) => fail_all(Outcome::Rejected(code))?,
            Action::FailAfterAppend(code) => fail_all(Outcome::FailedAfterAppend(code))?,
            Action::PerBatch(outcomes) => produce(&outcomes)?,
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
        for batch in &request.batches {
            shared.forget(ports, |other| other.shares_partition(batch));
        }
        if let Some(observer) = shared.observer.get() {
            observer(request.api_key, at);
        }
        client.write_all(&response)?;
    }
    Ok(())
}

fn exchange(mut broker: &TcpStream, request: &[u8]) -> io::Result<Vec<u8>> {
    broker.write_all(request)?;
    read_frame(broker)
}

/// Reads one message, with its length.
fn read_frame(mut stream: &TcpStream) -> io::Result<Vec<u8>> {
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

    fn skip_tagged(&mut self) {
        for _ in 0..self.varint() {
            self.varint(); // tag
            let length = self.varint();
            self.bytes(length);
        }
    }
}

fn parse(frame: &[u8], (port, connection): Connection) -> Request {
    let mut fields = Fields(&frame[4..]);
    let api_key = i16::from_be_bytes(fields.array());
    let version = i16::from_be_bytes(fields.array());
    let correlation_id = i32::from_be_bytes(*fields.0.first_chunk().unwrap());
    // The correlation id and the length of the client id precede it.
    let is_from_java = fields.0[6..].starts_with(JAVA_CLIENT_ID.as_bytes());
    let mut request = Request {
        api_key,
        version,
        correlation_id,
        port,
        connection,
        batches: Vec::new(),
        topics_at: 0,
    };
    if api_key != PRODUCE || is_from_java || version < 7 {
        return request;
    }
    assert!(
        (9..=12).contains(&version),
        "Produce version {version} has another format"
    );
    fields.bytes(4); // correlation id
    let client_id = i16::from_be_bytes(fields.array());
    fields.bytes(client_id.max(0) as usize + 1); // and no tagged fields
    fields.compact(); // transactional id
    fields.bytes(2 + 4); // acks, timeout
    request.topics_at = frame.len() - fields.0.len();
    for _ in 1..fields.varint() {
        let topic = str::from_utf8(fields.compact()).unwrap();
        for _ in 1..fields.varint() {
            let start = frame.len() - fields.0.len();
            let partition = i32::from_be_bytes(fields.array());
            let batch = fields.compact();
            fields.skip_tagged();
            let mut header = Fields(&batch[43..]);
            request.batches.push(Batch {
                topic: topic.to_owned(),
                partition,
                producer_id: i64::from_be_bytes(header.array()),
                producer_epoch: i16::from_be_bytes(header.array()),
                sequence: i32::from_be_bytes(header.array()),
                records: i32::from_be_bytes(header.array()),
                codec: batch[22] & 7,
                entry: start..frame.len() - fields.0.len(),
            });
        }
        fields.skip_tagged();
    }
    request
}

/// Makes a Metadata response (version 9 or later) list a broker at each of these ports, numbered
/// from 1, and name `leader` as the controller and the leader of every partition.
pub fn rewrite_metadata(response: &[u8], version: i16, ports: &[u16], leader: i32) -> Vec<u8> {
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
        fields.bytes(if version < 10 { 0 } else { 16 }); // id
        fields.bytes(1); // whether it is internal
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
    with_length(&body)
}

/// Replaces the start and end offsets of a ListOffsets response (version 6 or later) with 0.
fn without_offsets(response: &[u8]) -> Vec<u8> {
    let mut changed = response.to_vec();
    let mut fields = Fields(response);
    fields.bytes(4 + 4 + 1 + 4); // length, correlation id, no tagged fields, throttle time
    for _ in 1..fields.varint() {
        fields.compact(); // name
        for _ in 1..fields.varint() {
            fields.bytes(4 + 2); // partition, error code
            let has_timestamp = i64::from_be_bytes(fields.array()) >= 0;
            let at = response.len() - fields.0.len();
            if i64::from_be_bytes(fields.array()) > 0 && !has_timestamp {
                changed[at..at + 8].fill(0);
            }
            fields.bytes(4 + 1); // leader epoch, no tagged fields
        }
        fields.skip_tagged();
    }
    changed
}

fn with_length(body: &[u8]) -> Vec<u8> {
    [&u32::try_from(body.len()).unwrap().to_be_bytes()[..], body].concat()
}

/// A topic, and the bytes for one of its partitions in a Produce request or response.
type Entry<'a> = (&'a str, Vec<u8>);

/// Forwards the batches that are not rejected, and returns the response for all of them.
fn produce(
    broker: &TcpStream,
    frame: &[u8],
    request: &Request,
    outcomes: &[Outcome],
) -> io::Result<Vec<u8>> {
    assert!(!request.batches.is_empty(), "not a Produce request");
    let batches = || request.batches.iter().zip(outcomes);
    let forwarded: Vec<Entry<'_>> = batches()
        .filter(|(_, outcome)| !matches!(outcome, Outcome::Rejected(_)))
        .map(|(batch, _)| (batch.topic.as_str(), frame[batch.entry.clone()].to_vec()))
        .collect();
    let header = [&frame[8..12], &[0]].concat(); // correlation id, no tagged fields
    let response = if forwarded.is_empty() {
        encode_entries(&header, &[], &[0; 5]) // no throttle time or tagged fields
    } else {
        exchange(
            broker,
            &encode_entries(&frame[4..request.topics_at], &forwarded, &[0]),
        )?
    };
    let mut fields = Fields(&response[4 + header.len()..]);
    let mut answers = read_answers(&mut fields);
    for (batch, outcome) in batches() {
        if let Outcome::Rejected(code) | Outcome::FailedAfterAppend(code) = outcome {
            let partition = batch.partition.to_be_bytes();
            answers
                .retain(|(topic, bytes)| *topic != batch.topic || !bytes.starts_with(&partition));
            let failure = [
                &partition[..],
                &code.to_be_bytes(),
                &[0xff; 24], // no base offset, append time or log start offset
                &[1, 0, 0],  // no record errors, message or tagged fields
            ]
            .concat();
            answers.push((batch.topic.as_str(), failure));
        }
    }
    answers.sort();
    Ok(encode_entries(&header, &answers, fields.0))
}

fn read_answers<'a>(fields: &mut Fields<'a>) -> Vec<Entry<'a>> {
    let mut answers = Vec::new();
    for _ in 1..fields.varint() {
        let topic = str::from_utf8(fields.compact()).unwrap();
        for _ in 1..fields.varint() {
            let start = fields.0;
            fields.bytes(4 + 2 + 24); // partition, error code, offsets and time
            for _ in 1..fields.varint() {
                fields.bytes(4); // index of the record
                fields.compact(); // its error message
                fields.skip_tagged();
            }
            fields.compact(); // error message
            fields.skip_tagged();
            answers.push((topic, start[..start.len() - fields.0.len()].to_vec()));
        }
        fields.skip_tagged();
    }
    answers
}

/// Encodes a Produce request or response. The entries of a topic must be adjacent.
fn encode_entries(before: &[u8], entries: &[Entry<'_>], after: &[u8]) -> Vec<u8> {
    let topics = Vec::from_iter(entries.chunk_by(|a, b| a.0 == b.0));
    let mut body = before.to_vec();
    push_compact_length(&mut body, topics.len());
    for partitions in topics {
        let name = partitions[0].0;
        push_compact_length(&mut body, name.len());
        body.extend(name.as_bytes());
        push_compact_length(&mut body, partitions.len());
        for (_, bytes) in partitions {
            body.extend(bytes);
        }
        body.push(0); // no tagged fields
    }
    body.extend(after);
    with_length(&body)
}

fn push_compact_length(body: &mut Vec<u8>, length: usize) {
    let mut rest = length + 1;
    while rest >= 0x80 {
        body.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    body.push(rest as u8);
}
