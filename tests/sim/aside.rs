//! Events that cannot be published in some histories, what the database keeps of them, and the operator who has them
//! delivered.

use fastrand::Rng;
use outbox_tailer::core::aside::{Aside, Asides, Limit, Way};
use outbox_tailer::core::event::OnPoison;
use outbox_tailer::core::line::Report;
use outbox_tailer::core::router::partition;
use outbox_tailer::core::{Lsn, Place, Poison};

use crate::broker::{Broker, PARTITIONS};
use crate::server::{Event, Server};
use crate::wire::OUTBOX_OID;

pub const LETTERS: &str = "dead";
/// Larger than any record that a topic takes before the operator has raised its limit.
pub const TOO_LARGE: u16 = 4000;
/// Too large for the broker only.
pub const REFUSED: u16 = 1500;

/// The key under which dead letters are in the log.
const LETTER: u8 = 255;

impl Event {
    pub fn is_letter(&self) -> bool {
        self.key == LETTER
    }

    /// As it goes to the topic of dead letters.
    pub fn letter(self) -> Self {
        Event { key: LETTER, ..self }
    }
}

/// What the application and the operator do about events that cannot be published.
pub struct Poisoning {
    pub on_poison: OnPoison,
    /// The topic's limit is not known: an event that is too large comes into a batch with others.
    pub limit_unknown: bool,
    /// By its own draws: histories without poison are what they were.
    rng: Rng,
}

impl Poisoning {
    /// In one of three histories.
    pub fn new(seed: u64) -> Option<Self> {
        let mut rng = Rng::with_seed(seed.rotate_left(17) ^ 0x5eed);
        let on_poison = match rng.u8(..6) {
            0 => OnPoison::ParkKey,
            1 => OnPoison::DeadLetter(LETTERS.to_owned()),
            _ => return None,
        };
        let limit_unknown = Rng::with_seed(seed.rotate_left(31) ^ 0xba7c).u8(..3) == 0;
        Some(Poisoning { on_poison, limit_unknown, rng })
    }

    /// Of an event that is written now.
    pub fn bytes(&mut self) -> u16 {
        match self.rng.u8(..24) {
            0 => TOO_LARGE,
            1 => REFUSED,
            _ => 0,
        }
    }

    /// Now and then an operator asks for a key, or raises the limits.
    pub fn operate(&mut self, server: &mut Server, is_mended: &mut bool) {
        match self.rng.u16(..1000) {
            0 => *is_mended = true,
            1..12 => {
                if let Some(key) = self.rng.choice(&server.parked).map(|parked| parked.event.key) {
                    server.want(key);
                }
            }
            _ => {}
        }
    }
}

/// A row of `outbox_tailer.set_aside`.
#[derive(Debug, Clone)]
pub struct Parked {
    pub event: Event,
    commit_lsn: Lsn,
    pub is_wanted: bool,
}

/// An event that the broker has refused, where the next stream will come to it.
#[derive(Debug, Clone)]
pub struct Refused {
    place: Place,
    event_id: String,
    why: String,
}

impl From<Poison> for Refused {
    fn from(poison: Poison) -> Self {
        Refused { place: poison.place, event_id: poison.event_id, why: poison.why.to_string() }
    }
}

impl Server {
    fn want(&mut self, key: u8) {
        self.parked
            .iter_mut()
            .filter(|parked| parked.event.key == key)
            .for_each(|parked| parked.is_wanted = true);
    }

    pub fn want_all(&mut self) {
        self.parked.iter_mut().for_each(|parked| parked.is_wanted = true);
    }

    pub fn is_asked(&self) -> bool {
        self.parked.iter().any(|parked| parked.is_wanted)
    }

    /// With the statement that moves the position to `to`.
    ///
    /// # Panics
    /// When an event is parked although nothing of its key waits.
    pub fn keep(&mut self, asides: &[std::sync::Arc<Aside>], to: u64) {
        self.refused.retain(|refused| u64::from(refused.place.commit_lsn) >= to);
        for aside in asides.iter().filter(|aside| aside.way == Way::Parked) {
            let number = |text: &[u8]| std::str::from_utf8(text).unwrap().parse::<u32>().unwrap();
            let (id, key) = (number(aside.event_id.as_bytes()), number(aside.key.as_ref().unwrap()) as u8);
            let waits = self.parked.iter().any(|parked| parked.event.key == key);
            assert!(aside.why.is_some() || waits, "event {id} is parked, and nothing of key {key} waits");
            let (event, commit_lsn) = (Event { id, key, bytes: 0 }, aside.place.commit_lsn);
            self.parked.push(Parked { event, commit_lsn, is_wanted: false });
        }
    }

    pub fn last_kept(&self, position: Lsn) -> Option<Lsn> {
        self.parked.iter().map(|parked| parked.commit_lsn).filter(|lsn| *lsn < position).max()
    }

    /// What a stream is told before its first event.
    pub fn asides(&self) -> Asides {
        let mut asides = Asides::new(Limit::new(1_000_000, u64::MAX));
        for parked in &self.parked {
            asides.remember(OUTBOX_OID, Some(parked.event.key.to_string().into_bytes()), 1);
        }
        for Refused { place, event_id, why } in &self.refused {
            asides.remember_refused(*place, event_id.clone(), why.clone());
        }
        asides
    }
}

/// Delivers what is asked for: of each key one event after the other.
pub struct Delivery {
    pub producer: usize,
    /// Sent, and not acknowledged yet.
    sent: Option<Event>,
    events: u64,
}

impl Delivery {
    pub fn new(broker: &mut Broker) -> Self {
        Delivery { producer: broker.connect(), sent: None, events: 0 }
    }

    /// Gives whether nothing is left to do.
    ///
    /// # Errors
    /// When Kafka does not take an event.
    pub fn turn(&mut self, server: &mut Server, broker: &mut Broker) -> Result<bool, &'static str> {
        if let Some(event) = self.sent {
            match broker.take_reports(self.producer).pop() {
                None => return Ok(false),
                Some(Report::Acked(_)) => server.parked.retain(|parked| parked.event.id != event.id),
                Some(Report::Failed { .. }) => return Err("Kafka does not take what is parked"),
            }
            self.sent = None;
        }
        let Some(wanted) = server.parked.iter().find(|parked| parked.is_wanted) else { return Ok(true) };
        let key = wanted.event.key;
        let of_key = server.parked.iter_mut().filter(|parked| parked.event.key == key);
        if !broker.is_mended {
            of_key.for_each(|parked| parked.is_wanted = false); // it stays
            return Ok(false);
        }
        let event = of_key.map(|parked| parked.event).next().expect("that which is wanted");
        let at = partition(key.to_string().as_bytes(), PARTITIONS as i32) as usize;
        self.events += 1;
        broker.send(self.producer, at, self.events, event).map_err(|()| "the producer has given up")?;
        self.sent = Some(event);
        Ok(false)
    }
}
