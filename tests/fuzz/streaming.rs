//! Streamed transactions must give the relay's caller what protocol version 1 would have given:
//! the same records, positions, row numbers and counts. Any other bytes must give an error or a
//! fallback, without a panic and within the memory limit.

use std::time::Duration;

use arbitrary::{Result, Unstructured};
use outbox_tailer::core::driver::Outcome;
use outbox_tailer::core::logical::prefix_id;
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::pgoutput::logical::LogicalMessage;
use outbox_tailer::core::pgoutput::stream::Control;
use outbox_tailer::core::pgoutput::{Begin, Commit};
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::streaming::{Replay, StreamMode, StreamedTransactions};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{Ignored, Outbox, Relay, RelayError, Source, Sources};

use crate::wire::{self, Encode, OTHER_OID, OUTBOX_OID, with_xid};

const PREFIX: &str = "orders";

pub fn check(bytes: &[u8]) {
    let _ = run(&mut Unstructured::new(bytes));
}

fn run(u: &mut Unstructured<'_>) -> Result<()> {
    let limit = *u.choose(&[1 << 20, 1 << 20, 3000])?;
    let is_garbled = u.ratio(1, 4)?;
    let mut server = Server {
        next_xid: u32::MAX - u32::from(u.arbitrary::<u8>()?),
        has_prefix: limit == 1 << 20 && u.ratio(1, 3)?,
        ..Server::default()
    };
    let mut streamed = Client::new(StreamMode::On(limit));
    let mut plain = Client::new(StreamMode::Off);
    while !u.is_empty() {
        server.step(u)?;
        for mut message in server.streamed.drain(..) {
            if is_garbled && u.ratio(1, 16)? {
                let at = u.choose_index(message.len())?;
                message.splice(at..=at, u.arbitrary::<[u8; 1]>()?);
                message.truncate(message.len() - usize::from(u.ratio(1, 8)?));
            }
            let read = streamed.read(&message, &server.rolled_back);
            assert!(streamed.streams.held_bytes() <= limit);
            assert!(is_garbled || read.is_ok(), "{read:?}");
            if read != Ok(true) {
                let is_expected = is_garbled || limit < 1 << 20 || server.needs_fallback;
                assert!(is_expected, "{:?}", streamed.streams.doubt());
                assert!(is_garbled || streamed.seen == plain.seen);
                return Ok(());
            }
        }
        for message in server.plain.drain(..) {
            assert_eq!(plain.read(&message, &[]), Ok(true));
        }
        if !is_garbled {
            assert_eq!(streamed.seen, plain.seen);
            assert_eq!(streamed.ignored(), plain.ignored());
            assert_eq!(streamed.relay.published(), plain.relay.published());
            let is_idle = server.open.iter().all(Option::is_none);
            assert!(!is_idle || streamed.streams.held_bytes() == 0);
        }
        streamed.seen.clear();
        plain.seen.clear();
    }
    Ok(())
}

struct Client {
    streams: StreamedTransactions,
    relay: Relay,
    /// Each record, with its position and the witness record that names it.
    seen: Vec<String>,
}

impl Client {
    fn new(mode: StreamMode) -> Self {
        let mut outbox = Outbox::new("public", "outbox", TopicPattern::constant("t"));
        outbox.key = ColumnName::new("key");
        let limits = Limits {
            topic: None,
            client: 1 << 20,
            compressed: false,
        };
        let topic = TopicMetadata {
            name: "t".into(),
            partitions: 3,
            limits,
        };
        let mut emitted = outbox.clone();
        (emitted.schema, emitted.table) = Default::default();
        emitted.prefix = Some(PREFIX.into());
        let outboxes = vec![
            Source::new(outbox, OUTBOX_OID),
            Source::new(emitted, prefix_id(PREFIX)),
        ];
        let sources = Sources::new(outboxes, vec![topic]);
        let mut relay = Relay::with_options(sources, Default::default());
        relay.track_last_published(1, None);
        Client {
            streams: StreamedTransactions::new(mode),
            relay,
            seen: vec![],
        }
    }

    /// Returns the counts without the messages of other prefixes, which a block does not count.
    fn ignored(&self) -> Ignored {
        Ignored {
            logical_messages: 0,
            ..self.relay.ignored()
        }
    }

    /// Reads a message, and returns whether the stream can continue.
    fn read(&mut self, message: &[u8], rolled_back: &[u32]) -> Result<bool, RelayError> {
        if !self.streams.hold(message, &self.relay)? {
            return self.relay(message);
        }
        while self.streams.is_readable() {
            match self.streams.replay() {
                None => return Ok(true),
                Some(Replay::Ignored(changes)) => self.relay.ignore(changes)?,
                Some(Replay::Message(_, message)) if self.relay(&message)? => {}
                Some(Replay::Message(..)) => break,
                Some(Replay::Verify(xids)) => {
                    let is_intact = !xids.iter().any(|xid| rolled_back.contains(xid));
                    self.streams.verified(is_intact);
                }
            }
        }
        Ok(false)
    }

    fn relay(&mut self, message: &[u8]) -> Result<bool, RelayError> {
        let (seq, record) = match self.relay.read(message, Duration::ZERO)? {
            Some(Outcome::Publish { seq, record }) => (seq, format!("{record:?}")),
            None | Some(Outcome::Ignored(_)) => return Ok(true),
            Some(_) => return Ok(false),
        };
        let event = self.relay.driver.progress().in_flight(seq);
        let witness = self.relay.last_published();
        self.seen.push(format!("{record} {event:?} {witness:?}"));
        Ok(true)
    }
}

/// Produces the same history in both protocol versions.
#[derive(Default)]
struct Server {
    streamed: Vec<Vec<u8>>,
    plain: Vec<Vec<u8>>,
    open: [Option<Transaction>; 3],
    next_xid: u32,
    lsn: u64,
    /// Whether the outbox table currently has its columns in reverse order.
    is_reversed: bool,
    /// The column order that the streaming client is assumed to know outside a block.
    described: Option<bool>,
    rolled_back: Vec<u32>,
    /// Whether some logical decoding messages have the configured prefix.
    has_prefix: bool,
    /// Whether such a message was streamed, or a Stream Abort was omitted.
    needs_fallback: bool,
}

#[derive(Default)]
struct Transaction {
    /// The transaction's id and those of its open subtransactions.
    xids: Vec<u32>,
    /// Each change with its subtransaction and the column order at that time.
    changes: Vec<(u32, bool, Vec<u8>)>,
    /// The number of changes that are streamed, and the ids of which a block was sent.
    sent: usize,
    streamed_xids: Vec<u32>,
    described: Option<bool>,
}

fn descriptions(is_reversed: bool) -> [Vec<u8>; 2] {
    let mut columns = ["id", "key", "payload"];
    if is_reversed {
        columns.reverse();
    }
    [
        wire::relation(OUTBOX_OID, "outbox", &columns),
        wire::relation(OTHER_OID, "other", &["n"]),
    ]
}

impl Server {
    fn step(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let index = u.choose_index(self.open.len())?;
        self.next_xid = self.next_xid.wrapping_add(1);
        self.lsn += 100;
        let mut open = self.open[index].take().unwrap_or_else(|| Transaction {
            xids: vec![self.next_xid],
            ..Transaction::default()
        });
        self.next_xid = self.next_xid.wrapping_add(1);
        let (xid, subxid) = (open.xids[0], open.xids[open.xids.len() - 1]);
        let mut change = |message| open.changes.push((subxid, self.is_reversed, message));
        let oid = OUTBOX_OID.to_be_bytes();
        match u.int_in_range(0..=15)? {
            0..=3 => change(wire::insert(
                OUTBOX_OID,
                &[Some(&self.lsn.to_string()), Some("k"), Some("{}")],
            )),
            4 => change(wire::insert(OTHER_OID, &[None])),
            5 => {
                let prefix = if self.has_prefix && u.arbitrary()? {
                    PREFIX
                } else {
                    "other"
                };
                let content = format!(r#"{{"id":{},"key":"k","payload":1}}"#, self.lsn);
                let message = LogicalMessage {
                    is_transactional: true,
                    lsn: self.lsn.into(),
                    prefix: prefix.as_bytes(),
                    content: content.as_bytes(),
                };
                change(message.encode());
            }
            6 => change(match u.int_in_range(0..=2)? {
                0 => [&b"U"[..], &oid, b"N\0\0"].concat(),
                1 => [&b"D"[..], &oid, b"K\0\0"].concat(),
                _ => [&b"T\0\0\0\x01\0"[..], &oid].concat(),
            }),
            7 => open.xids.push(self.next_xid),
            8 if subxid != xid => drop(open.xids.pop()),
            9 if subxid != xid => self.roll_back_to(&mut open, u.ratio(1, 8)?),
            10 => {
                // The invalidation makes the server forget what it has described.
                self.is_reversed = !self.is_reversed;
                self.described = None;
                open.described = None;
                let others = self.open.iter_mut().flatten();
                others.for_each(|other| other.described = None);
            }
            11 | 12 => {
                self.commit(open);
                return Ok(());
            }
            13 if u.arbitrary()? => {
                let abort = Control::Abort { xid, subxid: xid };
                self.streamed.push(abort.encode());
                return Ok(());
            }
            _ => self.stream(&mut open),
        }
        self.open[index] = Some(open);
        Ok(())
    }

    fn stream(&mut self, open: &mut Transaction) {
        let (xid, is_first) = (open.xids[0], open.streamed_xids.is_empty());
        self.streamed
            .push(Control::Start { xid, is_first }.encode());
        open.streamed_xids.push(xid);
        for (subxid, is_reversed, message) in &open.changes[open.sent..] {
            if let [b'M', body @ ..] = &message[..] {
                let prefix = LogicalMessage::decode(body).unwrap().prefix;
                self.needs_fallback |= prefix == PREFIX.as_bytes();
                open.streamed_xids.push(*subxid);
                self.streamed.push(with_xid(message, xid));
                continue;
            }
            if open.described.replace(*is_reversed) != Some(*is_reversed) {
                let described = descriptions(*is_reversed);
                self.streamed
                    .extend(described.map(|message| with_xid(&message, *subxid)));
                // Rebuilding the cache entry for another catalog snapshot is an invalidation too.
                let others = self.open.iter_mut().flatten();
                for described in others
                    .map(|o| &mut o.described)
                    .chain([&mut self.described])
                {
                    described.take_if(|order| order != is_reversed);
                }
            }
            open.streamed_xids.push(*subxid);
            self.streamed.push(with_xid(message, *subxid));
        }
        open.sent = open.changes.len();
        self.streamed.push(Control::Stop.encode());
    }

    fn roll_back_to(&mut self, open: &mut Transaction, omits_abort: bool) {
        let xid = open.xids[0];
        let parent = open.xids.pop().expect("a subtransaction is open");
        let is_inside = |subxid: &u32| subxid.wrapping_sub(xid) >= parent.wrapping_sub(xid);
        let mut subxids: Vec<u32> = open
            .streamed_xids
            .extract_if(.., |x| is_inside(x))
            .collect();
        subxids.sort_by_key(|subxid| (*subxid == parent, subxid.wrapping_sub(xid)));
        subxids.dedup();
        open.changes.retain(|(subxid, ..)| !is_inside(subxid));
        open.sent = open.sent.min(open.changes.len());
        self.rolled_back.extend(&subxids);
        self.needs_fallback |= omits_abort && !subxids.is_empty();
        for subxid in subxids.into_iter().filter(|_| !omits_abort) {
            self.streamed.push(Control::Abort { xid, subxid }.encode());
            open.described = None;
        }
    }

    fn commit(&mut self, mut open: Transaction) {
        let xid = open.xids[0];
        let commit = Commit {
            commit_lsn: self.lsn.into(),
            end_lsn: (self.lsn + 40).into(),
            commit_time_micros: self.lsn.cast_signed(),
        };
        let begin = Begin {
            commit_lsn: commit.commit_lsn,
            commit_time_micros: commit.commit_time_micros,
            xid,
        };
        self.plain.push(begin.encode());
        for (_, is_reversed, message) in &open.changes {
            self.plain.extend(descriptions(*is_reversed));
            self.plain.push(message.clone());
        }
        self.plain.push(commit.encode());
        if !open.streamed_xids.is_empty() {
            self.stream(&mut open);
            self.described = open.described.or(self.described);
            return self.streamed.push(Control::Commit { xid, commit }.encode());
        }
        self.streamed.push(begin.encode());
        for (_, is_reversed, message) in open.changes {
            if self.described.replace(is_reversed) != Some(is_reversed) {
                self.streamed.extend(descriptions(is_reversed));
                for other in self.open.iter_mut().flatten() {
                    other.described.take_if(|order| *order != is_reversed);
                }
            }
            self.streamed.push(message);
        }
        self.streamed.push(commit.encode());
    }
}
