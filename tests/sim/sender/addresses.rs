//! One connection's search for a broker that answers, among addresses that fail in different ways.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use outbox_tailer::core::sender::Backoff;
use outbox_tailer::core::sender::addresses::{AVOIDED_FOR, Rotation, Silences};

const TIMEOUTS: Backoff = Backoff {
    first: Duration::from_secs(5),
    max: Duration::from_secs(30),
};
/// How long a slow broker takes to answer.
const SLOW: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(100);
const ATTEMPTS_MAX: usize = 300;

/// What listens at an IP address.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Listener {
    Healthy,
    Slow,
    Frozen,
    Refusing,
    HangingUp,
    OnlyErrors,
}

/// A name is an index into `hosts`, and the port of an IP address is an index into that name's listeners.
struct Search {
    rng: Rng,
    hosts: Vec<Vec<Listener>>,
    listed: Vec<usize>,
    bootstrap: Vec<usize>,
    rotation: Rotation<usize>,
    silences: Silences<usize>,
    now: Duration,
    /// The names that have failed, in order.
    failed: Vec<usize>,
}

pub fn run(seed: u64) {
    let mut search = Search::new(seed);
    let is_answered = (0..ATTEMPTS_MAX).any(|_| search.attempt());
    assert!(is_answered, "no broker is found among {:?}", search.hosts);
}

impl Search {
    fn new(seed: u64) -> Self {
        use Listener::{Frozen, HangingUp, Healthy, OnlyErrors, Refusing, Slow};
        let mut rng = Rng::with_seed(seed);
        let count = rng.usize(1..8);
        let mut hosts = vec![Vec::new(); count];
        // An answer with an error shows that the network is not slow.
        let (working, broken) = match rng.bool() {
            true => (Healthy, &[Frozen, Refusing, HangingUp, OnlyErrors][..]),
            false => (Slow, &[Frozen, Refusing, HangingUp][..]),
        };
        for listeners in &mut hosts {
            listeners.resize_with(rng.usize(1..4), || *rng.choice(broken).unwrap());
        }
        *hosts[rng.usize(..count)].last_mut().unwrap() = working;
        let first_configured = rng.usize(..count);
        let mut bootstrap = Vec::from_iter(first_configured..count);
        rng.shuffle(&mut bootstrap);
        Search {
            hosts,
            listed: (0..rng.usize(first_configured..=count)).collect(),
            bootstrap,
            rotation: Rotation::default(),
            // Another connection has waited in vain, perhaps for a broker that has recovered.
            silences: [(rng.usize(..count), Duration::ZERO)].into(),
            now: Duration::ZERO,
            failed: Vec::new(),
            rng,
        }
    }

    /// Returns whether a broker has given a useful answer.
    fn attempt(&mut self) -> bool {
        let name = self
            .rotation
            .choose(&self.listed, &self.bootstrap, &self.silences, self.now)
            .unwrap();
        let timeout = self.rotation.timeout(TIMEOUTS);
        self.check_choice(name, timeout);
        match self.connect(name) {
            Listener::Healthy => return true,
            Listener::Slow if timeout >= SLOW => return true,
            Listener::Slow | Listener::Frozen => {
                self.now += timeout;
                self.rotation.timed_out(&mut self.silences, self.now);
            }
            Listener::Refusing | Listener::HangingUp => self.rotation.failed(),
            Listener::OnlyErrors => {
                self.rotation.answered(&mut self.silences);
                self.rotation.failed();
            }
        }
        self.failed.push(name);
        self.now += PAUSE;
        false
    }

    fn connect(&mut self, name: usize) -> Listener {
        let ip = |port| SocketAddr::from(([127, 0, 0, name as u8], port as u16));
        let mut resolved = Vec::from_iter((0..self.hosts[name].len()).map(ip));
        // Some name servers change the order with every answer.
        if name % 2 == 1 {
            self.rng.shuffle(&mut resolved);
        }
        self.rotation.sort(&mut resolved);
        for ip in resolved {
            self.rotation.dial(ip);
            let listener = self.hosts[name][usize::from(ip.port())];
            if listener != Listener::Refusing {
                return listener;
            }
        }
        Listener::Refusing
    }

    fn check_choice(&self, name: usize, timeout: Duration) {
        let is_silent = |name: &usize| {
            self.silences
                .get(name)
                .is_some_and(|at| self.now < *at + AVOIDED_FOR)
        };
        let untried =
            BTreeSet::from_iter((0..self.hosts.len()).filter(|it| !self.failed.contains(it)));
        assert!(
            untried.is_empty() || timeout == TIMEOUTS.first,
            "the timeout grows before a full round"
        );
        assert!(
            !is_silent(&name) || untried.iter().all(is_silent),
            "a silent broker is not asked last"
        );
        let Some(previous) = self.failed.last() else {
            return;
        };
        assert!(
            name != *previous || self.hosts.len() == 1,
            "a broker is asked twice in a row"
        );
        let has_bootstrapped = self.bootstrap.contains(&name) || self.bootstrap.contains(previous);
        assert!(
            has_bootstrapped || self.bootstrap.iter().all(is_silent),
            "the bootstrap addresses wait for the listed brokers"
        );
    }
}
